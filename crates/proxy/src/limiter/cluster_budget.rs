//! The control plane's interface to cluster-wide rate limits, for setting this node's share and reading its
//! usage.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use gogate_config::document::Budget;
use tokio::sync::mpsc;

use super::{BudgetShare, FULL_BUDGET_SHARE, Limiter, LimiterUsage, OwnerQuestion};

/// A handle to this node's limiter for one cluster-wide rate or concurrency limit (a budget).
#[derive(Debug, Clone)]
pub struct ClusterBudget {
    /// The rate limit's configured name, followed by `@` and the route name if each route is limited
    /// separately.
    pub name: Arc<str>,
    pub(super) limiter: Arc<Limiter>,
}

/// The cluster-wide rate and concurrency limits of one gateway configuration, indexed by name.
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

    /// Returns all cluster-wide limits, sorted by name.
    #[must_use]
    pub fn all(&self) -> &[ClusterBudget] {
        &self.all
    }

    /// Returns the rate limits that have a separate token bucket per key, such as a client address.
    #[must_use]
    pub fn by_key(&self) -> &[ClusterBudget] {
        &self.by_key
    }

    /// Looks up a cluster-wide limit by its [`ClusterBudget::name`].
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ClusterBudget> {
        self.all.binary_search_by(|budget| (*budget.name).cmp(name)).ok().map(|index| &self.all[index])
    }

    /// Returns whether this set contains `budget`, with the same name and the same limiter instance.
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

    /// Returns the configuration of this rate or concurrency limit.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        self.limiter.budget()
    }

    /// Sets the fraction of the cluster-wide limit that this node may use from `now` on.
    pub fn share(&self, share: BudgetShare, now: Instant) {
        self.limiter.set_node_share(share, now);
    }

    /// Sets the number of nodes by which `on_partition: share` divides the limit. Call this before [`Self::share`].
    pub fn set_node_count(&self, nodes: u32) {
        self.limiter.nodes.store(nodes, Ordering::Relaxed);
    }

    /// Returns whether the rate limit has a separate token bucket per key, such as a client address.
    #[must_use]
    pub fn is_by_key(&self) -> bool {
        matches!(self.limiter.spent, LimiterUsage::ByKey(_))
    }

    /// Sets the channel to the node that enforces this rate limit for the whole cluster. Does nothing unless
    /// the limit is too small to divide among nodes.
    pub fn ask_at(&self, owner: &mpsc::Sender<OwnerQuestion>) {
        if self.budget().is_small() {
            self.limiter.owner.get_or_init(|| (Arc::clone(&self.name), owner.clone()));
        }
    }

    /// Decides on `requests` requests for a rate limit that this node enforces for the whole cluster, and
    /// returns how many are allowed. Returns `None` if this node's rate limit lease has expired, as in a
    /// network partition.
    #[must_use]
    pub fn admit(&self, requests: u32, now: Instant) -> Option<u32> {
        let (schedule, now_ns) =
            (self.limiter.schedule.as_ref()?.load(), self.limiter.nanos_since_epoch(now));
        if now_ns > schedule.until_ns {
            return None;
        }
        let credit = schedule.bucket_snapshot_at(now_ns);
        let admitted = (0..requests).take_while(|_| self.limiter.try_take_token((), credit).allowed).count();
        Some(u32::try_from(admitted).unwrap_or(requests))
    }

    /// Drains the refunded tokens of a small rate limit, which the caller must return to the limit's owner.
    #[doc(hidden)]
    #[must_use]
    pub fn take_refunds(&self) -> u32 {
        u32::try_from(self.limiter.refunded.swap(0, Ordering::AcqRel)).unwrap_or(u32::MAX)
    }

    /// Returns refunded tokens to the bucket of a small rate limit that this node enforces for the whole cluster.
    #[doc(hidden)]
    pub fn accept_refunds(&self, tokens: u32) {
        self.limiter.return_tokens(tokens);
    }

    /// Returns the peak demand on a concurrency limit since the last call, and its current usage. Both are
    /// fractions of the limit, where 2^24 is 100 %. Returns `None` for a rate limit.
    #[must_use]
    pub fn under_way(&self, places: u32) -> Option<(u32, u32)> {
        let LimiterUsage::InFlight(slots) = &self.limiter.spent else { return None };
        let now = slots.now.load(Ordering::Acquire);
        let peak = slots.peak.swap(now, Ordering::Relaxed) + slots.rejected.swap(0, Ordering::Relaxed);
        // Compute the portion of the concurrency limit that is distributed by demand. It excludes the one
        // request that each node is always allowed.
        let shared = self.limiter.burst_ns.saturating_sub(self.limiter.nodes_with_one_request(places)).max(1);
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
            LimiterUsage::ByKey(keys) => keys.take_recent_admissions(),
            LimiterUsage::One(_) | LimiterUsage::InFlight(_) => Vec::new(),
        }
    }

    /// Charges a key's token bucket for requests that another node admitted. Returns the bucket's usage, as
    /// the nanoseconds needed to refill it. The usage exceeds the bucket size if the nodes together admitted
    /// too many requests.
    #[must_use]
    pub fn count(&self, key: u64, requests: u32, now: Instant) -> u64 {
        let more = self.limiter.interval_ns.saturating_mul(u64::from(requests));
        self.limiter.update_key_usage(key, now, |used| used.saturating_add(more))
    }

    /// Like [`Self::count`], for requests that were admitted up to `age` before `now`. The bucket has been refilling since.
    #[doc(hidden)]
    #[must_use]
    pub fn count_earlier(&self, key: u64, requests: u32, age: Duration, now: Instant) -> u64 {
        let more = self.limiter.interval_ns.saturating_mul(u64::from(requests));
        self.limiter.charge_key_earlier(key, more, age, now)
    }

    /// Returns the number of requests that this node's bucket of a divided rate limit holds, and the number that it can hold.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_requests(&self, now: Instant) -> (u64, u64) {
        let limiter = &*self.limiter;
        let (Some(schedule), LimiterUsage::One(spent)) = (&limiter.schedule, &limiter.spent) else {
            return (0, 0);
        };
        let bucket = schedule.load().bucket_snapshot_at(limiter.nanos_since_epoch(now));
        let credit = bucket.total.saturating_sub(spent.load(Ordering::Relaxed)).min(bucket.refill.burst);
        (credit / limiter.interval_ns, bucket.refill.burst / limiter.interval_ns)
    }

    /// Raises a key's local token bucket usage to `used`, the usage that was reported for the whole cluster.
    pub fn learn(&self, key: u64, used: u64, now: Instant) {
        self.limiter.update_key_usage(key, now, |own| own.max(used));
    }

    /// Marks the rate limit budget as not yet used by any node, or clears the mark. An unused budget starts
    /// with a full token bucket.
    pub fn set_unspent(&self, is_unspent: bool) {
        self.limiter.is_unspent.store(is_unspent, Ordering::Relaxed);
        if is_unspent {
            self.limiter.spent_without_owner.store(0, Ordering::Release);
        }
    }

    /// Returns whether this node has ever been granted a share of this cluster-wide limit.
    #[must_use]
    pub fn was_leased(&self) -> bool {
        self.limiter.schedule.as_ref().is_none_or(|schedule| schedule.load().was_leased)
    }

    /// Returns the numbers of requests that this node has admitted and refused.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.limiter.admitted.load(Ordering::Relaxed), self.limiter.refused.load(Ordering::Relaxed))
    }

    /// Expresses a rate of `requests` per `time` as a fraction of the rate limit, where 2^24 is 100 %. The
    /// result may exceed 100 %.
    #[must_use]
    pub fn part_of(&self, requests: u64, time: Duration) -> u32 {
        let credit =
            u128::from(requests) * u128::from(self.limiter.interval_ns) * u128::from(FULL_BUDGET_SHARE);
        u32::try_from(credit / time.as_nanos().max(1)).unwrap_or(u32::MAX)
    }

    /// Converts a fraction of the limit (2^24 is 100 %) to requests per second, or to concurrent requests for
    /// a concurrency limit.
    #[must_use]
    pub fn rate_of(&self, part: u32) -> f64 {
        let whole = match self.budget().in_flight {
            Some(most) => most as f64,
            None => 1e9 / self.limiter.interval_ns as f64,
        };
        f64::from(part) / f64::from(FULL_BUDGET_SHARE) * whole
    }

    /// Returns the fraction of the cluster-wide limit that this node may use at `now`, where 2^24 is 100 %.
    /// For a per-key rate limit, the fraction applies to each key.
    #[must_use]
    pub fn part(&self, now: Instant) -> u32 {
        let schedule = self
            .limiter
            .schedule
            .as_ref()
            .map(|schedule| schedule.load().bucket_snapshot_at(self.limiter.nanos_since_epoch(now)));
        schedule.map_or(FULL_BUDGET_SHARE, |credit| credit.refill.part)
    }

    /// Returns whether this node's rate limit lease is missing or expired, in which case the `on_partition`
    /// setting decides about requests.
    #[must_use]
    pub fn is_on_floor(&self, now: Instant) -> bool {
        self.limiter
            .schedule
            .as_ref()
            .is_some_and(|schedule| schedule.load().until_ns < self.limiter.nanos_since_epoch(now))
    }
}
