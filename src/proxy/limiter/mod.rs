//! How much of a budget is spent, and whether there is more: answers at once, for all workers of the node.
//!
//! Job: the generic cell rate algorithm (ITU-T I.371; a token bucket in one number) over credit instead of time. Of a
//! budget that is this node's alone, credit grows by one with each nanosecond; of one that the cluster shares, by the
//! part that is leased to this node ([`BudgetShare`]), and by its floor once the lease is over. A request costs the
//! interval between two requests of the whole budget. What counts as `spent` never falls behind the credit by more than
//! the burst.
//!
//! Invariants: over any window no key admits more than its burst and the credit that the window brings, however many
//! workers spend, for every admission moves one number by compare-and-swap; a larger share of the burst brings nothing
//! back that was beyond the smaller one; integers only, the interval rounded up; nothing here waits for the cluster.
//! Keys live in a table of fixed size: no allocation for a key, and the longest idle one is evicted first. Neighbours:
//! `policy::rate_limit` chooses the key; `table` carries limiters over; `control::leases` gives shares by way of
//! [`ClusterBudget`].

pub(crate) mod client_rates;
mod cluster_budget;
mod keys;

use std::{
    hash::Hash,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tokio::sync::{mpsc, oneshot};

pub use self::cluster_budget::{ClusterBudget, ClusterBudgets};
use self::keys::{Keys, PAGES, update};
use crate::config::document::{Budget, BudgetScope, OnPartition};

/// A bucket takes no longer to fill: a century and a half, far from any overflow.
const FILL_NS_MAX: u128 = 1 << 62;
/// Bursts of one key that nodes can have admitted at the same time, each before it heard of the others.
const BURSTS_MAX: u64 = 64;
/// What there is at the beginning, so that a whole burst can be behind it.
const FIRST_CREDIT: u64 = 1 << 62;
/// A whole budget, as parts.
const WHOLE: u32 = 1 << 24;

/// A budget, or one route's share of it, as this node spends it.
#[derive(Debug)]
pub(crate) struct Limiter {
    budget: Budget,
    /// What times count from.
    epoch: Instant,
    interval_ns: u64,
    burst_ns: u64,
    /// None: all of it is this node's.
    pace: Option<ArcSwap<Pace>>,
    /// Whether its first lease brings the whole share of the burst: nobody can have spent it before.
    is_unspent: AtomicBool,
    spent: Spent,
    /// Who asks the node that has all of a small budget.
    owner: OnceLock<OwnerQueue>,
    /// Of a budget that the cluster shares.
    admitted: AtomicU64,
    refused: AtomicU64,
}

/// What became of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) allowed: bool,
    /// Requests that would be admitted at once after this one.
    pub(crate) remaining: u64,
    /// Until the whole burst is there again; if refused, until the next request is admitted.
    pub(crate) wait: Duration,
}

/// What a node may spend of a budget that the cluster shares, in parts of 2^24.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetShare {
    /// Its lease.
    pub part: u32,
    /// When that is over; none: it is.
    pub until: Option<Instant>,
    /// What is its own whatever happens.
    pub floor: u32,
    /// Among how many floors the burst is divided; 1: the node is alone.
    pub places: u32,
}

/// How credit grows from a moment on.
#[derive(Debug, Clone, Copy)]
struct Pace {
    from_ns: u64,
    /// What there was then.
    credit: u64,
    lease: Growth,
    until_ns: u64,
    /// After the lease.
    floor: Growth,
    /// Whether there was a lease at any time.
    was_leased: bool,
}

/// Parts of a credit for each nanosecond, and how much of what is not spent is kept.
#[derive(Debug, Clone, Copy)]
struct Growth {
    part: u32,
    burst: u64,
}

/// What there is at a moment.
#[derive(Debug, Clone, Copy)]
struct Credit {
    total: u64,
    growth: Growth,
}

#[derive(Debug)]
enum Spent {
    One(AtomicU64),
    ByKey(Keys),
    AtATime(Arc<Slots>),
}

/// A request of a small budget that waits to be admitted.
#[derive(Debug)]
pub struct OwnerQuestion {
    /// The budget's name, as [`ClusterBudget::name`].
    pub budget: Arc<str>,
    /// Whether it is admitted; none: nobody who could say so responds.
    pub reply: oneshot::Sender<Option<bool>>,
}

/// The budget's name, and where its questions go.
type OwnerQueue = (Arc<str>, mpsc::Sender<OwnerQuestion>);

/// Requests that are under way.
#[derive(Debug, Default)]
struct Slots {
    now: AtomicU64,
    /// The most that there were since it was last asked, and how many more came in vain.
    peak: AtomicU64,
    in_vain: AtomicU64,
}

// === impl Limiter ===

impl Limiter {
    /// For a budget of which there is one, or one for each route.
    pub(crate) fn single(budget: Budget) -> Limiter {
        Self::new(budget, Spent::One(AtomicU64::new(0)))
    }

    /// For a budget that every key has for itself.
    pub(crate) fn keyed(budget: Budget) -> Limiter {
        let keys = Keys::new(budget.scope == BudgetScope::Cluster, PAGES);
        Self::new(budget, Spent::ByKey(keys))
    }

    /// For a budget of requests at a time, whose burst is how many.
    /// With those that are under way by what was the budget before.
    pub(crate) fn at_a_time(budget: Budget, before: Option<&Limiter>) -> Limiter {
        let slots = match before.map(|before| &before.spent) {
            Some(Spent::AtATime(slots)) => Arc::clone(slots),
            _ => Arc::default(),
        };
        Self::new(budget, Spent::AtATime(slots))
    }

    fn new(budget: Budget, spent: Spent) -> Limiter {
        let rate = u128::from(budget.rate.max(1));
        let interval = budget.per.as_nanos().div_ceil(rate).clamp(1, FILL_NS_MAX);
        let burst = (interval * u128::from(budget.burst.max(1))).min(FILL_NS_MAX);
        let (interval, burst) = budget.in_flight.map_or((interval, burst), |most| (1, most.into()));
        let ns = |ns: u128| u64::try_from(ns).unwrap_or(u64::MAX);
        let (interval_ns, burst_ns) = (ns(interval), ns(burst));
        let none = Growth { part: 0, burst: 0 };
        let nothing_yet = || Pace {
            from_ns: 0,
            credit: FIRST_CREDIT,
            lease: none,
            until_ns: 0,
            floor: none,
            was_leased: false,
        };
        let pace = (budget.scope == BudgetScope::Cluster).then(|| ArcSwap::from_pointee(nothing_yet()));
        Limiter {
            budget,
            epoch: Instant::now(),
            interval_ns,
            burst_ns,
            pace,
            is_unspent: AtomicBool::new(false),
            spent,
            owner: OnceLock::new(),
            admitted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        }
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Spends one request of the key's at this moment, if there is one. Without keys the key does not matter.
    pub(crate) fn spend(&self, key: impl Hash, at: Instant) -> Decision {
        let now = self.ns(at);
        let Some(pace) = &self.pace else {
            let growth = Growth { part: WHOLE, burst: self.burst_ns };
            return self.spend_of(key, Credit { total: FIRST_CREDIT + now, growth });
        };
        let pace = pace.load();
        let mut decision = match self.budget.on_partition {
            OnPartition::Allow if now > pace.until_ns => Decision::ALLOWED,
            OnPartition::Deny if now > pace.until_ns => Decision::REFUSED,
            _ => self.spend_of(key, pace.at(now)),
        };
        if !decision.allowed && matches!(self.spent, Spent::One(_)) {
            // The lease grows with the demand: what it is now says little of when there is more.
            decision.wait = decision.wait.min(self.interval() + Duration::from_secs(1));
        }
        let counter = if decision.allowed { &self.admitted } else { &self.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        decision
    }

    /// Asks the node that has all of a small budget for one request. The only decision that waits, and not for long.
    pub(crate) async fn ask(&self) -> Decision {
        let (reply, replied) = oneshot::channel();
        let asked = self.owner.get().is_some_and(|(name, owner)| {
            owner.try_send(OwnerQuestion { budget: Arc::clone(name), reply }).is_ok()
        });
        let admitted = if asked { replied.await.ok().flatten() } else { None };
        let allowed = admitted.unwrap_or(self.budget.on_partition == OnPartition::Allow);
        let counter = if allowed { &self.admitted } else { &self.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        if allowed { Decision::ALLOWED } else { Decision { wait: self.interval(), ..Decision::REFUSED } }
    }

    /// Between two requests.
    fn interval(&self) -> Duration {
        Duration::from_nanos(self.interval_ns)
    }

    /// Whether one more request may be under way; it is until [`Self::leave`].
    pub(crate) fn enter(&self, at: Instant) -> bool {
        let Spent::AtATime(slots) = &self.spent else { return true };
        let now = self.ns(at);
        let most = match &self.pace {
            None => self.burst_ns,
            Some(pace) => match (pace.load(), self.budget.on_partition) {
                (pace, OnPartition::Allow) if now > pace.until_ns => u64::MAX,
                (pace, OnPartition::Deny) if now > pace.until_ns => 0,
                (pace, _) => pace.at(now).growth.burst,
            },
        };
        let before = slots.now.fetch_add(1, Ordering::AcqRel);
        if before < most {
            slots.peak.fetch_max(before + 1, Ordering::Relaxed);
            self.admitted.fetch_add(1, Ordering::Relaxed);
            return true;
        }
        self.leave();
        slots.in_vain.fetch_add(1, Ordering::Relaxed);
        self.refused.fetch_add(1, Ordering::Relaxed);
        false
    }

    /// A request that entered is over.
    pub(crate) fn leave(&self) {
        if let Spent::AtATime(slots) = &self.spent {
            slots.now.fetch_sub(1, Ordering::AcqRel);
        }
    }

    fn spend_of(&self, key: impl Hash, credit: Credit) -> Decision {
        match &self.spent {
            Spent::One(spent) => update(spent, |spent| self.decide(spent, credit)),
            Spent::ByKey(keys) => {
                let key = keys.hash(key);
                let decision = keys.update(key, |spent| self.decide(spent, credit));
                if decision.allowed {
                    keys.note(key);
                }
                decision
            }
            // It is entered, not spent.
            Spent::AtATime(_) => Decision::ALLOWED,
        }
    }

    /// Changes how much of a key's burst is spent, and returns it.
    fn change(&self, key: u64, now: Instant, change: impl Fn(u64) -> u64) -> u64 {
        let (Some(pace), Spent::ByKey(keys)) = (&self.pace, &self.spent) else { return 0 };
        let Credit { total, growth } = pace.load().at(self.ns(now));
        let full = total - growth.burst.min(total);
        keys.update(key, |spent| {
            let used =
                change(spent.max(full) - full).min(growth.burst.saturating_mul(BURSTS_MAX).min(1 << 62));
            (Some(full + used), used)
        })
    }

    fn ns(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.epoch).as_nanos()).unwrap_or(0)
    }

    /// The rule: what would be spent then, and whether there is so much.
    fn decide(&self, spent: u64, credit: Credit) -> (Option<u64>, Decision) {
        let Credit { total, growth } = credit;
        let full = total - growth.burst.min(total);
        let next = spent.max(full) + self.interval_ns;
        if next > total {
            return (None, Decision { allowed: false, remaining: 0, wait: growth.time_for(next - total) });
        }
        let remaining = (total - next) / self.interval_ns;
        (Some(next), Decision { allowed: true, remaining, wait: growth.time_for(next - full) })
    }

    /// Puts this node's share into force.
    fn share(&self, share: BudgetShare, now: Instant) {
        let Some(pace) = &self.pace else { return };
        let now_ns = self.ns(now);
        let before = pace.load();
        let is_alone = share.places == 1;
        let part = share.part.saturating_add(share.floor).min(WHOLE);
        let (leased, until_ns) = match share.until {
            _ if is_alone => (WHOLE, u64::MAX),
            Some(until) => (part, self.ns(until)),
            None => (0, 0),
        };
        let is_leased = is_alone || until_ns > 0 && share.part > 0;
        let credit = before.at(now_ns);
        let nothing = AtomicU64::new(0);
        let spent = match &self.spent {
            Spent::One(_) if self.budget.is_small() => None,
            Spent::One(spent) => Some(spent),
            Spent::AtATime(_) => Some(&nothing),
            Spent::ByKey(_) => None,
        };
        let Some(spent) = spent else {
            // One node has all of it, or each key has, as long as the others can be reached. Else each key has what it
            // would have if all nodes were cut off alike, and of a small one there is nothing to divide.
            let all = Growth { part: WHOLE, burst: self.burst_ns };
            let alone = match self.budget.is_small() {
                true => Growth { part: 1, burst: 0 },
                false => Growth { part: WHOLE / share.places, burst: self.burst_of(0, share.places) },
            };
            let (from_ns, credit) = (now_ns, credit.total);
            let was_leased = before.was_leased || until_ns > 0;
            pace.store(Arc::new(Pace { from_ns, credit, lease: all, until_ns, floor: alone, was_leased }));
            return;
        };
        if !before.was_leased && is_leased && (is_alone || self.is_unspent.load(Ordering::Relaxed)) {
            spent.store(0, Ordering::Release);
        } else {
            // What lay beyond the burst until now stays lost.
            spent.fetch_max(credit.total - credit.growth.burst.min(credit.total), Ordering::AcqRel);
        }
        pace.store(Arc::new(Pace {
            from_ns: now_ns,
            credit: credit.total,
            lease: Growth { part: leased, burst: self.burst_of(share.part, share.places) },
            until_ns,
            floor: Growth { part: share.floor, burst: self.burst_of(0, share.places) },
            was_leased: before.was_leased || is_leased,
        }));
    }

    /// One request for each floor, and the rest of the burst by parts.
    fn burst_of(&self, part: u32, places: u32) -> u64 {
        if places == 1 {
            return self.burst_ns;
        }
        let shared = self.burst_ns.saturating_sub(self.interval_ns.saturating_mul(u64::from(places)));
        self.interval_ns + scaled(shared, part)
    }
}

fn scaled(credit: u64, part: u32) -> u64 {
    // A part is not more than the whole.
    ((u128::from(credit) * u128::from(part)) / u128::from(WHOLE)) as u64
}

// === impl Pace, Growth ===

impl Pace {
    fn at(&self, now_ns: u64) -> Credit {
        let leased_ns = now_ns.min(self.until_ns).saturating_sub(self.from_ns);
        let after_ns = now_ns.saturating_sub(self.until_ns.max(self.from_ns));
        let total = self.credit + scaled(leased_ns, self.lease.part) + scaled(after_ns, self.floor.part);
        Credit { total, growth: if now_ns <= self.until_ns { self.lease } else { self.floor } }
    }
}

impl Growth {
    fn time_for(self, credit: u64) -> Duration {
        let ns = u128::from(credit) * u128::from(WHOLE) / u128::from(self.part.max(1));
        Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
    }
}

// === impl Decision ===

impl Decision {
    const ALLOWED: Decision = Decision { allowed: true, remaining: 0, wait: Duration::ZERO };
    const REFUSED: Decision = Decision { allowed: false, remaining: 0, wait: Duration::from_secs(1) };
}

#[cfg(test)]
mod tests;
