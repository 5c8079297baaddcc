//! Budgets that the cluster shares, as the control plane sees them: it gives shares, and reads what was spent.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use tokio::sync::mpsc;

use super::{BudgetShare, Limiter, OwnerQuestion, Spent, WHOLE};
use crate::config::document::Budget;

/// A budget that the cluster shares, for whoever brings this node's share.
#[derive(Debug, Clone)]
pub struct ClusterBudget {
    /// Its name in the document, and the route's behind an `@` where each has a budget of its own.
    pub name: Arc<str>,
    pub(super) limiter: Arc<Limiter>,
}

/// All of them in one document, by name.
#[derive(Debug, Default)]
pub struct ClusterBudgets {
    all: Vec<ClusterBudget>,
    by_key: Vec<ClusterBudget>,
}

// === impl ClusterBudgets ===

impl ClusterBudgets {
    pub(crate) fn new(mut all: Vec<ClusterBudget>) -> Self {
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Self { by_key: all.iter().filter(|budget| budget.is_by_key()).cloned().collect(), all }
    }

    /// In the order of their names.
    #[must_use]
    pub fn all(&self) -> &[ClusterBudget] {
        &self.all
    }

    /// Those that every key has for itself.
    #[must_use]
    pub fn by_key(&self) -> &[ClusterBudget] {
        &self.by_key
    }

    /// `name`: as [`ClusterBudget::name`].
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ClusterBudget> {
        self.all.binary_search_by(|budget| (*budget.name).cmp(name)).ok().map(|place| &self.all[place])
    }

    /// Whether one of them spends from the same place as `budget`.
    #[must_use]
    pub fn contains(&self, budget: &ClusterBudget) -> bool {
        self.get(&budget.name).is_some_and(|own| Arc::ptr_eq(&own.limiter, &budget.limiter))
    }
}

// === impl ClusterBudget ===

impl ClusterBudget {
    pub(crate) fn new(budget: &str, route: Option<&str>, limiter: &Arc<Limiter>) -> Self {
        let name = route.map_or_else(|| budget.into(), |route| format!("{budget}@{route}").into());
        Self { name, limiter: Arc::clone(limiter) }
    }

    /// What the document says of it.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        self.limiter.budget()
    }

    /// Puts this node's share into force from `now` on.
    pub fn share(&self, share: BudgetShare, now: Instant) {
        self.limiter.share(share, now);
    }

    /// Whether every key has a budget of its own.
    #[must_use]
    pub fn is_by_key(&self) -> bool {
        matches!(self.limiter.spent, Spent::ByKey(_))
    }

    /// Says where to ask the node that has all of this budget, if it is a small one.
    pub fn ask_at(&self, owner: &mpsc::Sender<OwnerQuestion>) {
        if self.budget().is_small() {
            self.limiter.owner.get_or_init(|| (Arc::clone(&self.name), owner.clone()));
        }
    }

    /// Admits requests of a small budget, which this node has for all: how many. None: it cannot have it now, for it is
    /// cut off.
    #[must_use]
    pub fn admit(&self, requests: u32, now: Instant) -> Option<u32> {
        let (pace, now_ns) = (self.limiter.pace.as_ref()?.load(), self.limiter.ns(now));
        if now_ns > pace.until_ns {
            return None;
        }
        let credit = pace.at(now_ns);
        let admitted = (0..requests).take_while(|_| self.limiter.spend_of((), credit).allowed).count();
        Some(u32::try_from(admitted).unwrap_or(requests))
    }

    /// Of a budget of requests at a time: the part that there was use for since this was last asked, and the part that is
    /// held now.
    #[must_use]
    pub fn under_way(&self, places: u32) -> Option<(u32, u32)> {
        let Spent::AtATime(slots) = &self.limiter.spent else { return None };
        let now = slots.now.load(Ordering::Acquire);
        let peak = slots.peak.swap(now, Ordering::Relaxed) + slots.in_vain.swap(0, Ordering::Relaxed);
        // Beside its lease each node has a floor of one.
        let shared = self.limiter.burst_ns.saturating_sub(u64::from(places)).max(1);
        let part = |requests: u64| {
            let part = u128::from(requests.saturating_sub(1)) * u128::from(WHOLE);
            u32::try_from(part.div_ceil(u128::from(shared))).unwrap_or(u32::MAX)
        };
        Some((part(peak), part(now)))
    }

    /// How many requests of which keys this node admitted lately. Each is told once.
    #[must_use]
    pub fn take_recent(&self) -> Vec<(u64, u32)> {
        match &self.limiter.spent {
            Spent::ByKey(keys) => keys.take_recent(),
            Spent::One(_) | Spent::AtATime(_) => Vec::new(),
        }
    }

    /// Counts requests of a key that another node admitted; returns how much of the key's burst is spent with them, in
    /// nanoseconds of the budget's rate: more than all of it if nodes admitted too much together.
    #[must_use]
    pub fn count(&self, key: u64, requests: u32, now: Instant) -> u64 {
        let more = self.limiter.interval_ns.saturating_mul(u64::from(requests));
        self.limiter.change(key, now, |used| used.saturating_add(more))
    }

    /// Learns how much of a key's burst all nodes together have spent.
    pub fn learn(&self, key: u64, used: u64, now: Instant) {
        self.limiter.change(key, now, |own| own.max(used));
    }

    /// Says whether nobody can have spent anything of it yet: then its first lease brings the whole share of the burst.
    pub fn set_unspent(&self, is_unspent: bool) {
        self.limiter.is_unspent.store(is_unspent, Ordering::Relaxed);
    }

    /// Whether this node ever had a lease of it.
    #[must_use]
    pub fn was_leased(&self) -> bool {
        self.limiter.pace.as_ref().is_none_or(|pace| pace.load().was_leased)
    }

    /// Requests admitted and refused by this node.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.limiter.admitted.load(Ordering::Relaxed), self.limiter.refused.load(Ordering::Relaxed))
    }

    /// So many requests in `time`, as parts of the whole budget: more than all of it if they are too many.
    #[must_use]
    pub fn part_of(&self, requests: u64, time: Duration) -> u32 {
        let credit = u128::from(requests) * u128::from(self.limiter.interval_ns) * u128::from(WHOLE);
        u32::try_from(credit / time.as_nanos().max(1)).unwrap_or(u32::MAX)
    }

    /// A part of the whole as requests a second, or at a time.
    #[must_use]
    pub fn rate_of(&self, part: u32) -> f64 {
        let whole = match self.budget().in_flight {
            Some(most) => most as f64,
            None => 1e9 / self.limiter.interval_ns as f64,
        };
        f64::from(part) / f64::from(WHOLE) * whole
    }

    /// What this node may admit now, in parts of the whole; of a budget that every client has for itself, of each.
    #[must_use]
    pub fn part(&self, now: Instant) -> u32 {
        let pace = self.limiter.pace.as_ref().map(|pace| pace.load().at(self.limiter.ns(now)));
        pace.map_or(WHOLE, |credit| credit.growth.part)
    }

    /// Whether this node has no lease of it: `on_partition` applies.
    #[must_use]
    pub fn is_on_floor(&self, now: Instant) -> bool {
        self.limiter.pace.as_ref().is_some_and(|pace| pace.load().until_ns < self.limiter.ns(now))
    }
}
