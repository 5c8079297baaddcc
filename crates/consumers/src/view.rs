//! The data from which a node decides on a request, and the quota decision.
//!
//! A consumer's usage on a node is the sum of the usage in the replicated state and the node's own batches that this state does
//! not contain yet. A view holds both and is replaced as a whole, so that no request sees a batch twice or misses it.

use std::{
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Instant,
};

use crate::{
    period::{Hour, Period, PeriodUnit},
    request_counts::RequestCounts,
    state::{catalog::Catalog, consumer::ConsumerId},
};

/// A Unix time that advances with the monotonic clock, so that a jump of the machine's wall clock does not affect it.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// A reading of the monotonic clock.
    pub at: Instant,
    /// The Unix time at that reading.
    pub unix_ms: u64,
}

/// The state of a node's exchange of usage with the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// The node's reports are recorded promptly.
    Connected,
    /// The cluster is slow to respond, as during an election.
    Delayed,
    /// The node cannot reach a majority.
    Partitioned,
}

/// The requests that a node admits while it does not know the other nodes' usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionRule {
    /// The node admits an equal share of the remaining quota.
    Share,
    /// The node admits all requests.
    Allow,
    /// The node admits no request.
    Deny,
}

/// The number of requests that a consumer may send in each period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The number of requests.
    pub limit: u64,
    /// The length of the period.
    pub unit: PeriodUnit,
    /// The behaviour during a partition.
    pub on_partition: PartitionRule,
}

/// The result of checking a request against a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaDecision {
    /// Whether the request was admitted and counted.
    pub is_admitted: bool,
    /// The rest of the quota, as far as this node knows. During a partition, a request can be refused although this is not 0.
    pub remaining: u64,
    /// The current period.
    pub period: Period,
}

/// A consistent snapshot of a node's consumers, usage and bans. Do not hold it across an `await`, because the requests that are
/// counted through a view are reported only after the view has been dropped.
#[derive(Debug, Clone)]
pub struct EnforcerView {
    /// The replicated state.
    pub catalog: Catalog,
    /// The cluster's time.
    pub clock: Clock,
    /// The hour in which requests are now counted.
    pub hour: Hour,
    /// The state of the exchange of usage with the cluster.
    pub contact: Contact,
    /// The number of nodes that may admit requests.
    pub(crate) nodes: u64,
    /// The batch to which admitted requests are added.
    pub(crate) open: Arc<RequestCounts>,
    /// A token that all views with the same open batch share.
    pub(crate) write_permit: Arc<()>,
    /// The earlier batches that `catalog` does not contain, oldest first.
    pub(crate) closed: Vec<ClosedBatch>,
    /// The refunds that came after their request's batch was closed. Each pays for a later request on this node.
    pub(crate) credits: Arc<RequestCounts>,
}

#[derive(Debug, Clone)]
pub(crate) struct ClosedBatch {
    pub(crate) hour: Hour,
    pub(crate) counts: Arc<RequestCounts>,
    /// The token of the views in which this batch is still open. The counts are final once the last of these views is dropped.
    pub(crate) writers: Weak<()>,
}

impl Clock {
    /// Returns the Unix time at `now`, or the time of the clock's own reading if `now` is earlier.
    #[must_use]
    pub fn unix_ms_at(&self, now: Instant) -> u64 {
        self.unix_ms.saturating_add(now.saturating_duration_since(self.at).as_millis() as u64)
    }
}

impl EnforcerView {
    /// Counts a request of a consumer that has no quota.
    pub fn count(&self, consumer: ConsumerId) {
        if !self.credits.try_decrement(consumer) {
            self.open.counter(consumer).fetch_add(1, Relaxed);
        }
    }

    /// Takes back the count of a request that the gateway failed before any service had received it.
    pub fn refund(&self, consumer: ConsumerId) {
        // A closed batch must not change, because the cluster may have recorded it.
        if !self.open.try_decrement(consumer) {
            self.credits.counter(consumer).fetch_add(1, Relaxed);
        }
    }

    /// Counts a request if the quota permits it and `other_limits` returns true. That callback runs only if the quota permits
    /// the request, so that a client with an exhausted quota learns the time of the quota's reset.
    pub fn admit(
        &self,
        consumer: ConsumerId,
        quota: Quota,
        other_limits: impl FnOnce() -> bool,
    ) -> QuotaDecision {
        let period = self.hour.period(quota.unit);
        let left = quota.limit.saturating_sub(self.catalog.usage.used(consumer, period));
        let allowance = match (self.contact, quota.on_partition) {
            (Contact::Partitioned, PartitionRule::Allow) => u64::MAX,
            (Contact::Partitioned, PartitionRule::Deny) => 0,
            (Contact::Connected, _) | (Contact::Delayed, PartitionRule::Allow) => left,
            (Contact::Delayed | Contact::Partitioned, _) => left.div_ceil(self.nodes),
        };
        let closed = self.closed.iter().filter(|batch| batch.hour.period(quota.unit) == period);
        let closed: u64 = closed.map(|batch| batch.counts.get(consumer)).sum();
        let fits = |open: u64| closed + open < allowance;
        let (open, credits) = (self.open.get(consumer), self.credits.get(consumer));
        let has_credit =
            credits > 0 && (self.contact, quota.on_partition) != (Contact::Partitioned, PartitionRule::Deny);
        let (counted, credits) = if !((fits(open) || has_credit) && other_limits()) {
            (Err(open), credits)
        } else if has_credit && self.credits.try_decrement(consumer) {
            (Ok(open), credits - 1)
        } else {
            let counter = self.open.counter(consumer);
            let before = counter.fetch_update(Relaxed, Relaxed, |open| fits(open).then_some(open + 1));
            (before.map(|open| open + 1), credits)
        };
        let (Ok(open) | Err(open)) = counted;
        let remaining = left.saturating_sub(closed + open).saturating_add(credits).min(quota.limit);
        QuotaDecision { is_admitted: counted.is_ok(), remaining, period }
    }

    /// Returns the number of requests that this node has admitted and the cluster has not recorded yet.
    #[must_use]
    pub fn unreported_requests(&self) -> u64 {
        let batches = self.closed.iter().map(|batch| &batch.counts).chain([&self.open]);
        batches.flat_map(|counts| counts.iter()).map(|(_, requests)| requests).sum()
    }
}
