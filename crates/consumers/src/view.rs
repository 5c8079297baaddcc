//! The data from which a node decides on a request, and the quota decision.
//!
//! A consumer's usage on a node is the sum of the usage in the replicated state and the node's own batches that this state does
//! not contain yet. A view holds both and is replaced as a whole, so that no request sees a batch twice or misses it.

use std::{
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Instant,
};

use crate::{
    batch_counts::{BatchCounts, Column},
    period::{Hour, Period, PeriodUnit},
    request_counts::RequestCounts,
    shared_map::SharedMap,
    state::{
        catalog::Catalog,
        consumer::{Consumer, ConsumerId},
        directory::index_key,
    },
};

/// The interval at which a node reports the use of a key again.
pub(crate) const KEY_USE_INTERVAL_S: u64 = 60;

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
    /// The id of this node.
    pub(crate) node: u64,
    /// The number of nodes that may admit requests.
    pub(crate) nodes: u64,
    /// Whether the cluster records the details of batches.
    pub(crate) has_ledger: bool,
    /// The restriction revision of `catalog`.
    pub(crate) revision: u64,
    /// The time at which each recently used key was last added to a batch, by the key's shortened hash.
    pub(crate) reported_keys: Arc<RequestCounts>,
    pub(crate) reported_keys_since_s: u64,
    /// The batch to which admitted requests are added.
    pub(crate) open: Arc<BatchCounts>,
    /// A token that all views with the same open batch share.
    pub(crate) write_permit: Arc<()>,
    /// The earlier batches that `catalog` does not contain, oldest first.
    pub(crate) closed: Vec<ClosedBatch>,
    /// Without a ledger, the refunds that came after their request's batch was closed. Each pays for a later request on this node.
    pub(crate) credits: Arc<RequestCounts>,
    /// The tokens that this process had reserved at the end of the last batch that `catalog` contains.
    pub(crate) recorded_reservations: SharedMap<ConsumerId, u64>,
}

#[derive(Debug, Clone)]
pub(crate) struct ClosedBatch {
    pub(crate) hour: Hour,
    pub(crate) revision: u64,
    pub(crate) counts: Arc<BatchCounts>,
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
    /// Returns the owner and the id of the valid key with this hash, and records that the key was used.
    #[must_use]
    pub fn use_key(&self, sha256: &[u8; 32], now: Instant) -> Option<(&Arc<Consumer>, u32)> {
        let now_ms = self.clock.unix_ms_at(now);
        let (consumer, key) = self.catalog.directory.find_key(sha256, now_ms)?;
        let (index, now_s) = (index_key(sha256), now_ms / 1000);
        if self.has_ledger && now_s.abs_diff(self.reported_keys.get(index)) >= KEY_USE_INTERVAL_S {
            self.reported_keys.counter(index).store(now_s, Relaxed);
            self.open.column(Column::KeyUses).counter(index).store(now_s, Relaxed);
        }
        Some((consumer, key.id))
    }

    /// Returns the revision that a refund needs for a request that this view admits.
    #[doc(hidden)]
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Counts a request without checking a quota.
    pub fn count(&self, consumer: ConsumerId) {
        if self.has_ledger || !self.credits.try_decrement(consumer) {
            self.open.column(Column::Requests).counter(consumer).fetch_add(1, Relaxed);
        }
    }

    /// Takes back the count of a request that was admitted in `hour`, and is not billed.
    pub fn refund(&self, consumer: ConsumerId, hour: Hour) {
        if hour == self.hour && self.open.column(Column::Requests).try_decrement(consumer) {
            return;
        }
        // A closed batch must not change, because the cluster may have recorded it.
        let refunds = match (self.has_ledger, hour == self.hour) {
            (true, true) => self.open.column(Column::Refunds),
            (true, false) => self.open.column(Column::LateRefunds),
            (false, _) => &*self.credits,
        };
        refunds.counter(consumer).fetch_add(1, Relaxed);
    }

    /// Sums a column of the closed batches in `period`.
    pub(crate) fn closed_sum(&self, column: Column, consumer: ConsumerId, period: Period) -> u64 {
        let batches = self.closed.iter().filter(|batch| batch.hour.period(period.unit) == period);
        batches.map(|batch| batch.counts.column(column).get(consumer)).sum()
    }

    /// Returns the refunds in `period` that the cluster has not recorded yet.
    #[cold]
    fn unreported_refunds(&self, consumer: ConsumerId, period: Period) -> u64 {
        self.closed_sum(Column::Refunds, consumer, period) + self.open.column(Column::Refunds).get(consumer)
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
        let is_denied = (self.contact, quota.on_partition) == (Contact::Partitioned, PartitionRule::Deny);
        let (closed, requests) =
            (self.closed_sum(Column::Requests, consumer, period), self.open.column(Column::Requests));
        let fits = |open: u64| {
            closed + open < allowance
                || (!is_denied && closed + open - allowance < self.unreported_refunds(consumer, period))
        };
        let (open, credits) =
            (requests.get(consumer), if self.has_ledger { 0 } else { self.credits.get(consumer) });
        let has_credit = credits > 0 && !is_denied;
        let (counted, credits) = if !((fits(open) || has_credit) && other_limits()) {
            (Err(open), credits)
        } else if has_credit && self.credits.try_decrement(consumer) {
            (Ok(open), credits - 1)
        } else {
            let counter = requests.counter(consumer);
            let before = counter.try_update(Relaxed, Relaxed, |open| fits(open).then_some(open + 1));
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
        batches.flat_map(|counts| counts.column(Column::Requests).iter()).map(|(_, requests)| requests).sum()
    }
}
