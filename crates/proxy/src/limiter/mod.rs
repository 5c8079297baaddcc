//! Rate and concurrency limiters, shared by all workers of a node. A *budget* is one configured limit.
//!
//! Rate limits use the generic cell rate algorithm (GCRA, ITU-T I.371), which stores a token bucket in one
//! number. Tokens, called *credit* here, are measured in nanoseconds: a request costs the interval between
//! two requests at the configured rate, rounded up. Unused credit accumulates up to the burst size.
//!
//! A node-local limit gains one credit per nanosecond. Of a cluster-wide limit, each node is granted a
//! fraction for a limited time (a *lease*, see [`BudgetShare`]), and gains credit in proportion. When the
//! lease expires, the node falls back to a guaranteed minimum fraction (the *floor*).
//!
//! Admitting a request is one compare-and-swap, so in any time window a key gets at most its burst plus the
//! credit of that window. Raising a node's fraction does not restore credit that overflowed the smaller
//! bucket. A request waits for another node only if its limit is too small to divide among the nodes.

pub(crate) mod client_rates;
mod cluster_budget;
mod keys;

use std::{
    hash::Hash,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tokio::sync::{mpsc, oneshot};

pub use self::cluster_budget::{ClusterBudget, ClusterBudgets};
use gogate_config::document::{Budget, BudgetScope, OnPartition};

use self::keys::{KeyedBuckets, key_table_pages, update_atomically};

/// Maximum time to fill a bucket, about 146 years, so that the arithmetic cannot overflow.
const BUCKET_FILL_NS_MAX: u128 = 1 << 62;
/// Maximum usage of a key's token bucket, as a multiple of the burst size. A bucket is overdrawn when several
/// nodes each admit a full burst before they exchange counts.
const BUCKET_OVERDRAFT_FACTOR_MAX: u64 = 64;
/// The starting value of the token bucket's credit counter, large enough that subtracting a burst cannot
/// underflow.
const CREDIT_COUNTER_START: u64 = 1 << 62;
/// Leases change the size of a bucket only if it fills within this time, which is the duration of a lease.
const MOVABLE_BUCKET_FILL_NS_MAX: u64 = 3_000_000_000;
/// The number of nodes until the control plane has set it. It makes each node's share as small as possible.
const UNKNOWN_NODE_COUNT: u32 = u32::MAX;
/// The fixed-point value that represents 100 % of a cluster-wide limit.
const FULL_BUDGET_SHARE: u32 = 1 << 24;

/// Enforces one rate limit or concurrency limit on this node.
#[derive(Debug)]
pub(crate) struct Limiter {
    budget: Budget,
    /// The origin of all nanosecond timestamps in this limiter.
    epoch: Instant,
    interval_ns: u64,
    burst_ns: u64,
    /// The refill schedule for this node's share of a cluster-wide rate limit. `None` for a node-local limit.
    schedule: Option<ArcSwap<RefillSchedule>>,
    /// Whether no node has used this rate limit yet, in which case this node starts with a full token bucket.
    is_unspent: AtomicBool,
    spent: LimiterUsage,
    /// The channel to the node that enforces this rate limit centrally. Set only if the limit is too small to
    /// divide among nodes.
    owner: OnceLock<OwnerNodeChannel>,
    /// The number of nodes in the cluster, by which `on_partition: share` divides the limit.
    nodes: AtomicU32,
    /// The bucket from which `on_partition: share` admits requests while the owner of a small limit is unreachable.
    spent_without_owner: AtomicU64,
    /// The number of refunded tokens of a small limit. This node uses them first, until the control plane returns them to the owner.
    refunded: AtomicU64,
    /// The number of admitted requests. It stays 0 for a node-local rate limit.
    admitted: AtomicU64,
    refused: AtomicU64,
}

/// The result of a rate limit check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) allowed: bool,
    /// The number of further requests that would be admitted immediately.
    pub(crate) remaining: u64,
    /// The time until the bucket is full again or, after a refusal, until the next request is admitted.
    pub(crate) wait: Duration,
}

/// The fraction of a cluster-wide rate or concurrency limit that one node may use, where 2^24 is 100 %.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetShare {
    /// The fraction of the limit that the node is granted temporarily, in addition to `floor`.
    pub part: u32,
    /// When the node's rate limit lease expires, or `None` if the node has no lease.
    pub until: Option<Instant>,
    /// The guaranteed minimum fraction of the limit, which the node may use even without a lease.
    pub floor: u32,
    /// The number of nodes that are each guaranteed a minimum fraction of the limit. It is 1 in a single-node
    /// cluster.
    pub places: u32,
}

/// The refill rates of a token bucket from `from_ns` on, before and after this node's rate limit lease
/// expires.
#[derive(Debug, Clone, Copy)]
struct RefillSchedule {
    from_ns: u64,
    /// The cumulative credit that had been added to the token bucket at time `from_ns`.
    credit: u64,
    lease: RefillRate,
    until_ns: u64,
    /// The guaranteed minimum refill rate, which applies after this node's rate limit lease expires.
    floor: RefillRate,
    /// Whether this node has ever been granted a share of the cluster-wide limit.
    was_leased: bool,
}

/// A token bucket's size and refill rate. The rate is a fraction of the configured rate limit.
#[derive(Debug, Clone, Copy)]
struct RefillRate {
    part: u32,
    burst: u64,
}

/// The total tokens ever added to a token bucket, and its refill rate, at one instant.
#[derive(Debug, Clone, Copy)]
struct TokenBucketSnapshot {
    total: u64,
    refill: RefillRate,
}

#[derive(Debug)]
enum LimiterUsage {
    One(AtomicU64),
    ByKey(KeyedBuckets),
    InFlight(Arc<InFlightCounters>),
}

/// A request for permission to admit one client request. It goes to the single node that enforces a rate
/// limit too small to divide among nodes.
#[derive(Debug)]
pub struct OwnerQuestion {
    /// The [`ClusterBudget::name`] of the rate limit to check.
    pub budget: Arc<str>,
    /// Receives whether the request is admitted, or `None` if the node that enforces the limit is
    /// unreachable.
    pub reply: oneshot::Sender<Option<bool>>,
}

/// A rate limit's name, and the channel to the node that enforces the limit for the whole cluster.
type OwnerNodeChannel = (Arc<str>, mpsc::Sender<OwnerQuestion>);

#[derive(Debug, Default)]
struct InFlightCounters {
    now: AtomicU64,
    /// The highest number of concurrent requests since the control plane last read this counter.
    peak: AtomicU64,
    rejected: AtomicU64,
}

impl Limiter {
    /// Creates a rate limiter with a single bucket.
    pub(crate) fn single(budget: Budget) -> Limiter {
        Self::new(budget, LimiterUsage::One(AtomicU64::new(0)))
    }

    /// Creates a rate limiter with one bucket per key.
    pub(crate) fn keyed(budget: Budget) -> Limiter {
        let keys = KeyedBuckets::new(budget.scope == BudgetScope::Cluster, key_table_pages());
        Self::new(budget, LimiterUsage::ByKey(keys))
    }

    /// Creates a concurrency limiter. It shares the counters of `before`, so that requests in flight still
    /// count after a configuration change.
    pub(crate) fn concurrency(budget: Budget, before: Option<&Limiter>) -> Limiter {
        let slots = match before.map(|before| &before.spent) {
            Some(LimiterUsage::InFlight(slots)) => Arc::clone(slots),
            _ => Arc::default(),
        };
        Self::new(budget, LimiterUsage::InFlight(slots))
    }

    fn new(budget: Budget, spent: LimiterUsage) -> Limiter {
        let rate = u128::from(budget.rate.max(1));
        let interval = budget.per.as_nanos().div_ceil(rate).clamp(1, BUCKET_FILL_NS_MAX);
        let burst = (interval * u128::from(budget.burst.max(1))).min(BUCKET_FILL_NS_MAX);
        let (interval, burst) = budget.in_flight.map_or((interval, burst), |most| (1, most.into()));
        let ns = |ns: u128| u64::try_from(ns).unwrap_or(u64::MAX);
        let (interval_ns, burst_ns) = (ns(interval), ns(burst));
        let none = RefillRate { part: 0, burst: 0 };
        let nothing_yet = || RefillSchedule {
            from_ns: 0,
            credit: CREDIT_COUNTER_START,
            lease: none,
            until_ns: 0,
            floor: none,
            was_leased: false,
        };
        let schedule = (budget.scope == BudgetScope::Cluster).then(|| ArcSwap::from_pointee(nothing_yet()));
        Limiter {
            budget,
            epoch: Instant::now(),
            interval_ns,
            burst_ns,
            schedule,
            is_unspent: AtomicBool::new(false),
            spent,
            owner: OnceLock::new(),
            nodes: AtomicU32::new(UNKNOWN_NODE_COUNT),
            spent_without_owner: AtomicU64::new(CREDIT_COUNTER_START),
            refunded: AtomicU64::new(0),
            admitted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        }
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Admits one request if the token bucket of `key` has a token left. A limiter with a single bucket
    /// ignores `key`.
    pub(crate) fn spend(&self, key: impl Hash, at: Instant) -> Decision {
        let now = self.nanos_since_epoch(at);
        let Some(schedule) = &self.schedule else {
            return self.try_take_token(key, self.whole_bucket_at(now));
        };
        let schedule = schedule.load();
        let mut decision = match self.budget.on_partition {
            OnPartition::Allow if now > schedule.until_ns => Decision::ALLOWED,
            OnPartition::Deny if now > schedule.until_ns => Decision::REFUSED,
            _ => match &self.spent {
                LimiterUsage::ByKey(keys) if now > schedule.until_ns => {
                    self.spend_without_lease(keys, key, schedule.bucket_snapshot_at(now), now)
                }
                LimiterUsage::ByKey(_) => self.try_take_token(key, self.whole_bucket_at(now)),
                _ => self.try_take_token(key, schedule.bucket_snapshot_at(now)),
            },
        };
        if !decision.allowed && matches!(self.spent, LimiterUsage::One(_)) {
            // Cap the retry delay reported to the client, because this node's share of the rate limit will
            // grow with demand.
            decision.wait = decision.wait.min(self.request_interval() + Duration::from_secs(1));
        }
        let counter = if decision.allowed { &self.admitted } else { &self.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        decision
    }

    /// Returns the token of a request that a later limit has refused. Only a limiter with a single bucket does so.
    #[cold]
    pub(crate) fn refund(&self) {
        if self.budget.is_small() {
            self.refunded.fetch_add(1, Ordering::Relaxed);
        } else {
            self.return_tokens(1);
        }
    }

    fn return_tokens(&self, tokens: u32) {
        if let LimiterUsage::One(spent) = &self.spent {
            let credit = self.interval_ns.saturating_mul(u64::from(tokens));
            update_atomically(spent, |spent| (Some(spent.saturating_sub(credit)), ()));
        }
    }

    fn whole_bucket_at(&self, now_ns: u64) -> TokenBucketSnapshot {
        let refill = RefillRate { part: FULL_BUDGET_SHARE, burst: self.burst_ns };
        TokenBucketSnapshot { total: CREDIT_COUNTER_START + now_ns, refill }
    }

    /// Admits a request that fits both into its key's whole bucket and into this node's `share` of that bucket. The share has a counter
    /// of its own. Otherwise the rest of the burst would count as spent, on all nodes and long after the lease has returned.
    #[cold]
    fn spend_without_lease(
        &self,
        keys: &KeyedBuckets,
        key: impl Hash,
        share: TokenBucketSnapshot,
        now_ns: u64,
    ) -> Decision {
        let whole = self.whole_bucket_at(now_ns);
        let preview =
            keys.update_counter(keys.hash(&key), |spent| (None, self.check_token_bucket(spent, whole).1));
        if !preview.allowed {
            return preview;
        }
        let of_share =
            keys.update_counter(keys.hash((&key, "share")), |spent| self.check_token_bucket(spent, share));
        if !of_share.allowed {
            return of_share;
        }
        let of_whole = self.try_take_token(key, whole);
        Decision { remaining: of_whole.remaining.min(of_share.remaining), ..of_whole }
    }

    /// Requests admission from the node that enforces this rate limit for the whole cluster. If that node
    /// does not reply, the `on_partition` setting decides.
    pub(crate) async fn request_admission_from_owner(&self) -> Decision {
        if update_atomically(&self.refunded, |tokens| (tokens.checked_sub(1), tokens > 0)) {
            self.admitted.fetch_add(1, Ordering::Relaxed);
            return Decision::ALLOWED;
        }
        let (reply, replied) = oneshot::channel();
        let asked = self.owner.get().is_some_and(|(name, owner)| {
            owner.try_send(OwnerQuestion { budget: Arc::clone(name), reply }).is_ok()
        });
        let admitted = if asked { replied.await.ok().flatten() } else { None };
        if admitted == Some(true) {
            // The share of a restarted node is empty until the owner has shown that the budget is not used up.
            update_atomically(&self.spent_without_owner, |spent| {
                ((spent == CREDIT_COUNTER_START).then_some(0), ())
            });
        }
        let allowed = admitted.unwrap_or_else(|| self.admits_without_owner(Instant::now()));
        let counter = if allowed { &self.admitted } else { &self.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        if allowed {
            Decision::ALLOWED
        } else {
            Decision { wait: self.request_interval(), ..Decision::REFUSED }
        }
    }

    fn admits_without_owner(&self, at: Instant) -> bool {
        // A process that hands over to its successor has left the cluster, but is not partitioned.
        let is_handing_over = self.owner.get().is_some_and(|(_, owner)| owner.is_closed())
            && self.schedule.as_ref().is_some_and(|own| self.nanos_since_epoch(at) <= own.load().until_ns);
        let refill = match self.budget.on_partition {
            OnPartition::Allow => return true,
            OnPartition::Floor | OnPartition::Deny if !is_handing_over => return false,
            _ => self.share_of_each_node(),
        };
        let total = CREDIT_COUNTER_START + scale_by_share(self.nanos_since_epoch(at), refill.part);
        update_atomically(&self.spent_without_owner, |spent| {
            self.check_token_bucket(spent, TokenBucketSnapshot { total, refill })
        })
        .allowed
    }

    /// Returns the rate and the burst of a node without a lease, if the limit has `on_partition: share`.
    fn equal_share(&self) -> Option<RefillRate> {
        (self.budget.on_partition == OnPartition::Share).then(|| self.share_of_each_node())
    }

    fn share_of_each_node(&self) -> RefillRate {
        let nodes = self.nodes.load(Ordering::Relaxed).max(1);
        RefillRate {
            part: (FULL_BUDGET_SHARE / nodes).max(1),
            burst: (self.burst_ns / u64::from(nodes)).max(self.interval_ns),
        }
    }

    /// Returns the time between two requests at the configured rate limit.
    fn request_interval(&self) -> Duration {
        Duration::from_nanos(self.interval_ns)
    }

    /// Tries to acquire a concurrency slot. On success, the caller must release it with [`Self::release_concurrency_slot`].
    pub(crate) fn try_acquire_concurrency_slot(&self, at: Instant) -> bool {
        let LimiterUsage::InFlight(slots) = &self.spent else { return true };
        let now = self.nanos_since_epoch(at);
        let most = match &self.schedule {
            None => self.burst_ns,
            Some(schedule) => match (schedule.load(), self.budget.on_partition) {
                (schedule, OnPartition::Allow) if now > schedule.until_ns => u64::MAX,
                (schedule, OnPartition::Deny) if now > schedule.until_ns => 0,
                (schedule, _) => schedule.bucket_snapshot_at(now).refill.burst,
            },
        };
        let before = slots.now.fetch_add(1, Ordering::AcqRel);
        if before < most {
            slots.peak.fetch_max(before + 1, Ordering::Relaxed);
            self.admitted.fetch_add(1, Ordering::Relaxed);
            return true;
        }
        self.release_concurrency_slot();
        slots.rejected.fetch_add(1, Ordering::Relaxed);
        self.refused.fetch_add(1, Ordering::Relaxed);
        false
    }

    /// Releases a concurrency slot.
    pub(crate) fn release_concurrency_slot(&self) {
        if let LimiterUsage::InFlight(slots) = &self.spent {
            slots.now.fetch_sub(1, Ordering::AcqRel);
        }
    }

    fn try_take_token(&self, key: impl Hash, credit: TokenBucketSnapshot) -> Decision {
        match &self.spent {
            LimiterUsage::One(spent) => {
                update_atomically(spent, |spent| self.check_token_bucket(spent, credit))
            }
            LimiterUsage::ByKey(keys) => {
                let key = keys.hash(key);
                let decision = keys.update_counter(key, |spent| self.check_token_bucket(spent, credit));
                if decision.allowed {
                    keys.record_admission(key);
                }
                decision
            }
            // A concurrency limit has no token bucket to charge. `Limiter::try_acquire_concurrency_slot` enforces such limits.
            LimiterUsage::InFlight(_) => Decision::ALLOWED,
        }
    }

    /// Applies `change` to the amount that a key has used of its token bucket, and returns the new amount.
    fn update_key_usage(&self, key: u64, now: Instant, change: impl Fn(u64) -> u64) -> u64 {
        let LimiterUsage::ByKey(keys) = &self.spent else { return 0 };
        let TokenBucketSnapshot { total, refill } = self.whole_bucket_at(self.nanos_since_epoch(now));
        let full = total - refill.burst.min(total);
        keys.update_counter(key, |spent| {
            let used = change(spent.max(full) - full)
                .min(refill.burst.saturating_mul(BUCKET_OVERDRAFT_FACTOR_MAX).min(1 << 62));
            (Some(full + used), used)
        })
    }

    /// Charges `credit` that a key has spent up to `age` ago, and returns the amount that the key has used of its bucket now.
    fn charge_key_earlier(&self, key: u64, credit: u64, age: Duration, now: Instant) -> u64 {
        let LimiterUsage::ByKey(keys) = &self.spent else { return 0 };
        let full = self.whole_bucket_at(self.nanos_since_epoch(now)).total - self.burst_ns;
        let full_then = full.saturating_sub(u64::try_from(age.as_nanos()).unwrap_or(u64::MAX));
        let spent_max = full + self.burst_ns.saturating_mul(BUCKET_OVERDRAFT_FACTOR_MAX).min(1 << 62);
        keys.update_counter(key, |spent| {
            let spent = spent.max(full_then).saturating_add(credit).min(spent_max);
            (Some(spent), spent.saturating_sub(full))
        })
    }

    fn nanos_since_epoch(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.epoch).as_nanos()).unwrap_or(0)
    }

    /// Decides whether a token bucket admits one request (GCRA). If it does, also returns the new value of
    /// the bucket's `spent` counter.
    fn check_token_bucket(&self, spent: u64, credit: TokenBucketSnapshot) -> (Option<u64>, Decision) {
        let TokenBucketSnapshot { total, refill } = credit;
        let full = total - refill.burst.min(total);
        let next = spent.max(full) + self.interval_ns;
        if next > total {
            return (
                None,
                Decision { allowed: false, remaining: 0, wait: refill.time_to_refill(next - total) },
            );
        }
        let remaining = (total - next) / self.interval_ns;
        (Some(next), Decision { allowed: true, remaining, wait: refill.time_to_refill(next - full) })
    }

    /// Sets the fraction of the cluster-wide limit that this node may use from `now` on.
    fn set_node_share(&self, share: BudgetShare, now: Instant) {
        let Some(schedule) = &self.schedule else { return };
        let now_ns = self.nanos_since_epoch(now);
        let before = schedule.load();
        let is_alone = share.places == 1;
        let part = share.part.saturating_add(share.floor).min(FULL_BUDGET_SHARE);
        let (leased, until_ns) = match share.until {
            _ if is_alone => (FULL_BUDGET_SHARE, u64::MAX),
            Some(until) => (part, self.nanos_since_epoch(until)),
            None => (0, 0),
        };
        let is_leased = is_alone || until_ns > 0 && share.part > 0;
        let credit = before.bucket_snapshot_at(now_ns);
        let nothing = AtomicU64::new(0);
        let spent = match &self.spent {
            LimiterUsage::One(_) if self.budget.is_small() => None,
            LimiterUsage::One(spent) => Some(spent),
            LimiterUsage::InFlight(_) => Some(&nothing),
            LimiterUsage::ByKey(_) => None,
        };
        let Some(spent) = spent else {
            // This rate limit is per key or very small, so it is not divided among nodes and refills at the
            // full rate. During a network partition, a per-key limit is split equally among the nodes, and a
            // small limit admits nothing locally.
            let all = RefillRate { part: FULL_BUDGET_SHARE, burst: self.burst_ns };
            let alone = match self.budget.is_small() {
                true => RefillRate { part: 1, burst: 0 },
                false => self.equal_share().unwrap_or_else(|| RefillRate {
                    part: FULL_BUDGET_SHARE / share.places,
                    burst: self.burst_for_share(0, share.places),
                }),
            };
            let (from_ns, credit) = (now_ns, credit.total);
            let was_leased = before.was_leased || until_ns > 0;
            schedule.store(Arc::new(RefillSchedule {
                from_ns,
                credit,
                lease: all,
                until_ns,
                floor: alone,
                was_leased,
            }));
            return;
        };
        if !before.was_leased && is_leased && (is_alone || self.is_unspent.load(Ordering::Relaxed)) {
            spent.store(0, Ordering::Release);
        } else {
            // Discard the tokens that exceed the old size of the token bucket. Otherwise enlarging the bucket
            // would allow an extra burst.
            spent.fetch_max(credit.total - credit.refill.burst.min(credit.total), Ordering::AcqRel);
        }
        let floor = self
            .equal_share()
            .unwrap_or(RefillRate { part: share.floor, burst: self.burst_for_share(0, share.places) });
        let lease = RefillRate { part: leased, burst: self.burst_for_share(share.part, share.places) };
        let fixed_burst = self.fixed_burst().filter(|_| !is_alone && (before.was_leased || is_leased));
        let [lease, floor] =
            [lease, floor].map(|refill| RefillRate { burst: fixed_burst.unwrap_or(refill.burst), ..refill });
        schedule.store(Arc::new(RefillSchedule {
            from_ns: now_ns,
            credit: credit.total,
            lease,
            until_ns,
            floor,
            was_leased: before.was_leased || is_leased,
        }));
    }

    /// Returns the size of a bucket that leases do not change, because it takes long to fill. A bucket that shrinks loses its
    /// credit, and the node that receives the share would take too long to gain that credit again.
    fn fixed_burst(&self) -> Option<u64> {
        let is_slow = self.budget.in_flight.is_none() && self.burst_ns > MOVABLE_BUCKET_FILL_NS_MAX;
        (is_slow && self.nodes.load(Ordering::Relaxed) != UNKNOWN_NODE_COUNT)
            .then(|| self.share_of_each_node().burst)
    }

    /// Returns the number of nodes that each get one request of the burst, whatever their share.
    fn nodes_with_one_request(&self, places: u32) -> u64 {
        places.min(self.nodes.load(Ordering::Relaxed).max(2)).into()
    }

    /// Returns the size of this node's token bucket. Each node gets one request of the
    /// cluster-wide burst, and this node also gets the fraction `part` of the rest.
    fn burst_for_share(&self, part: u32, places: u32) -> u64 {
        if places == 1 {
            return self.burst_ns;
        }
        let shared = self
            .burst_ns
            .saturating_sub(self.interval_ns.saturating_mul(self.nodes_with_one_request(places)));
        self.interval_ns + scale_by_share(shared, part)
    }
}

fn scale_by_share(credit: u64, part: u32) -> u64 {
    // The cast cannot truncate, because `part` is at most `FULL_BUDGET_SHARE`.
    ((u128::from(credit) * u128::from(part)) / u128::from(FULL_BUDGET_SHARE)) as u64
}

impl RefillSchedule {
    fn bucket_snapshot_at(&self, now_ns: u64) -> TokenBucketSnapshot {
        let leased_ns = now_ns.min(self.until_ns).saturating_sub(self.from_ns);
        let after_ns = now_ns.saturating_sub(self.until_ns.max(self.from_ns));
        let total = self.credit
            + scale_by_share(leased_ns, self.lease.part)
            + scale_by_share(after_ns, self.floor.part);
        TokenBucketSnapshot { total, refill: if now_ns <= self.until_ns { self.lease } else { self.floor } }
    }
}

impl RefillRate {
    fn time_to_refill(self, credit: u64) -> Duration {
        let ns = u128::from(credit) * u128::from(FULL_BUDGET_SHARE) / u128::from(self.part.max(1));
        Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
    }
}

impl Decision {
    const ALLOWED: Decision = Decision { allowed: true, remaining: 0, wait: Duration::ZERO };
    const REFUSED: Decision = Decision { allowed: false, remaining: 0, wait: Duration::from_secs(1) };
}

#[cfg(test)]
mod tests;
