//! The control plane's interface to cluster-wide rate limits, for setting this node's share and reading its
//! usage.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use tokio::sync::mpsc;

use super::{BudgetShare, FULL_BUDGET_SHARE, Limiter, OwnerQuestion, Usage};
use crate::config::document::Budget;

/// A handle to this node's limiter for a cluster-wide budget.
#[derive(Debug, Clone)]
pub struct ClusterBudget {
    /// The configured name of the budget, or `budget@route` for a per-route budget.
    pub name: Arc<str>,
    pub(super) limiter: Arc<Limiter>,
}

/// The cluster-wide budgets of one gateway document, indexed by name.
#[derive(Debug, Default)]
pub struct ClusterBudgets {
    all: Vec<ClusterBudget>,
    by_key: Vec<ClusterBudget>,
}

impl ClusterBudgets {
    pub(crate) fn new(mut all: Vec<ClusterBudget>) -> Self {
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Self { by_key: all.iter().filter(|budget| budget.is_by_key()).cloned().collect(), all }
    }

    /// Returns all budgets, sorted by name.
    #[must_use]
    pub fn all(&self) -> &[ClusterBudget] {
        &self.all
    }

    /// Returns the budgets that limit each key separately.
    #[must_use]
    pub fn by_key(&self) -> &[ClusterBudget] {
        &self.by_key
    }

    /// Looks up a budget by its [`ClusterBudget::name`].
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ClusterBudget> {
        self.all.binary_search_by(|budget| (*budget.name).cmp(name)).ok().map(|index| &self.all[index])
    }

    /// Returns whether this set has a budget with the same name and limiter as `budget`.
    #[must_use]
    pub fn contains(&self, budget: &ClusterBudget) -> bool {
        self.get(&budget.name).is_some_and(|own| Arc::ptr_eq(&own.limiter, &budget.limiter))
    }
}

impl ClusterBudget {
    pub(crate) fn new(budget: &str, route: Option<&str>, limiter: &Arc<Limiter>) -> Self {
        let name = route.map_or_else(|| budget.into(), |route| format!("{budget}@{route}").into());
        Self { name, limiter: Arc::clone(limiter) }
    }

    /// Returns the budget's configuration.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        self.limiter.budget()
    }

    /// Applies this node's share of the budget, starting at `now`.
    pub fn share(&self, share: BudgetShare, now: Instant) {
        self.limiter.share(share, now);
    }

    /// Returns whether the budget limits each key separately.
    #[must_use]
    pub fn is_by_key(&self) -> bool {
        matches!(self.limiter.spent, Usage::ByKey(_))
    }

    /// Sets the channel for admission queries to the owner node, if the budget is too small to divide among
    /// nodes.
    pub fn ask_at(&self, owner: &mpsc::Sender<OwnerQuestion>) {
        if self.budget().is_small() {
            self.limiter.owner.get_or_init(|| (Arc::clone(&self.name), owner.clone()));
        }
    }

    /// Admits up to `requests` requests as the owner node of an undivided budget, and returns the number
    /// admitted. Returns `None` if this node's lease has expired, as in a partition.
    #[must_use]
    pub fn admit(&self, requests: u32, now: Instant) -> Option<u32> {
        let (schedule, now_ns) =
            (self.limiter.schedule.as_ref()?.load(), self.limiter.nanos_since_epoch(now));
        if now_ns > schedule.until_ns {
            return None;
        }
        let credit = schedule.credit_at(now_ns);
        let admitted = (0..requests).take_while(|_| self.limiter.spend_credit((), credit).allowed).count();
        Some(u32::try_from(admitted).unwrap_or(requests))
    }

    /// Returns a concurrency budget's peak demand since the last call and its current usage, as shares out of
    /// 2^24. Returns `None` for a rate budget.
    #[must_use]
    pub fn under_way(&self, places: u32) -> Option<(u32, u32)> {
        let Usage::InFlight(slots) = &self.limiter.spent else { return None };
        let now = slots.now.load(Ordering::Acquire);
        let peak = slots.peak.swap(now, Ordering::Relaxed) + slots.rejected.swap(0, Ordering::Relaxed);
        // Exclude the one concurrent request that is reserved for each node, because only the rest of the
        // limit is leased.
        let shared = self.limiter.burst_ns.saturating_sub(u64::from(places)).max(1);
        let part = |requests: u64| {
            let part = u128::from(requests.saturating_sub(1)) * u128::from(FULL_BUDGET_SHARE);
            u32::try_from(part.div_ceil(u128::from(shared))).unwrap_or(u32::MAX)
        };
        Some((part(peak), part(now)))
    }

    /// Drains the recent counts of admitted requests, as pairs of key hash and count.
    #[must_use]
    pub fn take_recent(&self) -> Vec<(u64, u32)> {
        match &self.limiter.spent {
            Usage::ByKey(keys) => keys.take_recent(),
            Usage::One(_) | Usage::InFlight(_) => Vec::new(),
        }
    }

    /// Charges a key for requests that another node admitted. Returns the key's used burst, in nanoseconds at
    /// the budget's rate. The result exceeds the burst if the nodes together admitted too many requests.
    #[must_use]
    pub fn count(&self, key: u64, requests: u32, now: Instant) -> u64 {
        let more = self.limiter.interval_ns.saturating_mul(u64::from(requests));
        self.limiter.update_key_usage(key, now, |used| used.saturating_add(more))
    }

    /// Raises a key's local token bucket usage to `used`, the usage that was reported for the whole cluster.
    pub fn learn(&self, key: u64, used: u64, now: Instant) {
        self.limiter.update_key_usage(key, now, |own| own.max(used));
    }

    /// Marks the rate limit budget as not yet used by any node, or clears the mark. An unused budget starts
    /// with a full token bucket.
    pub fn set_unspent(&self, is_unspent: bool) {
        self.limiter.is_unspent.store(is_unspent, Ordering::Relaxed);
    }

    /// Returns whether this node has ever held a lease of the budget.
    #[must_use]
    pub fn was_leased(&self) -> bool {
        self.limiter.schedule.as_ref().is_none_or(|schedule| schedule.load().was_leased)
    }

    /// Returns the numbers of requests that this node has admitted and refused.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.limiter.admitted.load(Ordering::Relaxed), self.limiter.refused.load(Ordering::Relaxed))
    }

    /// Converts `requests` per `time` to a share of the budget, where 2^24 is the whole. The result may
    /// exceed the whole.
    #[must_use]
    pub fn part_of(&self, requests: u64, time: Duration) -> u32 {
        let credit =
            u128::from(requests) * u128::from(self.limiter.interval_ns) * u128::from(FULL_BUDGET_SHARE);
        u32::try_from(credit / time.as_nanos().max(1)).unwrap_or(u32::MAX)
    }

    /// Converts a share of the budget to requests per second, or to concurrent requests for a concurrency
    /// budget.
    #[must_use]
    pub fn rate_of(&self, part: u32) -> f64 {
        let whole = match self.budget().in_flight {
            Some(most) => most as f64,
            None => 1e9 / self.limiter.interval_ns as f64,
        };
        f64::from(part) / f64::from(FULL_BUDGET_SHARE) * whole
    }

    /// Returns this node's current share, out of 2^24. For a keyed budget, the share applies to each key.
    #[must_use]
    pub fn part(&self, now: Instant) -> u32 {
        let schedule = self
            .limiter
            .schedule
            .as_ref()
            .map(|schedule| schedule.load().credit_at(self.limiter.nanos_since_epoch(now)));
        schedule.map_or(FULL_BUDGET_SHARE, |credit| credit.refill.part)
    }

    /// Returns whether this node has no valid lease, so that `on_partition` applies.
    #[must_use]
    pub fn is_on_floor(&self, now: Instant) -> bool {
        self.limiter
            .schedule
            .as_ref()
            .is_some_and(|schedule| schedule.load().until_ns < self.limiter.nanos_since_epoch(now))
    }
}
