//! The tables in which the workers count one batch, and their conversion to a report.

use std::{
    array,
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
};

use crate::{
    model_names::ModelNames,
    request_counts::RequestCounts,
    shared_map::SharedMap,
    state::{
        amounts::Amounts,
        consumer::ConsumerId,
        model_usage::{CountsByName, UsageName},
        target_usage::TARGET_COUNTS,
        token_report::TokenReport,
        usage::BatchDetails,
    },
    token_bucket::{REFILL_MAX_US, RateCost, time_until_full_us},
};

/// Usage of this age is still charged to the cluster's token bucket in full. A node that was partitioned reports older usage,
/// for which its share of the rate has already paid.
const RATE_COST_AGE_MAX_US: u64 = 2_000_000;

/// The meaning of a table's entries. The order is that in which the entries of a split batch are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Column {
    Requests,
    Refunds,
    /// The refunds of requests that were admitted in an earlier hour.
    LateRefunds,
    /// The time of use in Unix seconds, by the shortened hash of the key.
    KeyUses,
    ReservedTokens,
    /// The requests to language models that have ended, by the key from [`ModelNames`].
    ModelRequests,
    ModelInputTokens,
    ModelOutputTokens,
    /// The microseconds in which the token rate provides the used tokens.
    RateCosts,
    /// The highest token rate of the requests that have ended. `RateCosts` and `ShareFullAt` are computed for this rate.
    Rates,
    /// The Unix time in microseconds at which this node's share of the token rate has provided the used tokens.
    ShareFullAt,
    /// The input and output tokens of all models. Only the node's own decisions need this sum.
    UsedTokens,
    ReleasedTokens,
    /// The requests for which a target was charged, by the key from [`ModelNames`]. The columns of targets follow those of models,
    /// so that the recorded tokens of targets never exceed those of models while a split batch is reported.
    TargetRequests,
    TargetInputTokens,
    TargetCachedInputTokens,
    TargetCacheWriteTokens,
    TargetOutputTokens,
}

const COLUMNS: [Column; 18] = [
    Column::Requests,
    Column::Refunds,
    Column::LateRefunds,
    Column::KeyUses,
    Column::ReservedTokens,
    Column::ModelRequests,
    Column::ModelInputTokens,
    Column::ModelOutputTokens,
    Column::RateCosts,
    Column::Rates,
    Column::ShareFullAt,
    Column::UsedTokens,
    Column::ReleasedTokens,
    Column::TargetRequests,
    Column::TargetInputTokens,
    Column::TargetCachedInputTokens,
    Column::TargetCacheWriteTokens,
    Column::TargetOutputTokens,
];

pub(crate) const TARGET_COLUMNS: [Column; TARGET_COUNTS] = [
    Column::TargetRequests,
    Column::TargetInputTokens,
    Column::TargetCachedInputTokens,
    Column::TargetCacheWriteTokens,
    Column::TargetOutputTokens,
];

/// The number of columns before the first column of tokens.
const REQUEST_COLUMNS: usize = Column::ReservedTokens as usize;

/// A column, a key that is usually a consumer's id, and a value.
pub(crate) type BatchEntry = (Column, u64, u64);

/// One table for each [`Column`].
#[derive(Debug)]
pub(crate) struct BatchCounts {
    requests: [RequestCounts; REQUEST_COLUMNS],
    /// The tables of tokens are allocated on first use, because most clusters serve no language model.
    tokens: OnceLock<[RequestCounts; COLUMNS.len() - REQUEST_COLUMNS]>,
}

impl BatchCounts {
    /// Creates empty tables with the capacity for `entries`.
    pub(crate) fn with_capacity_for(entries: impl Iterator<Item = BatchEntry>) -> Self {
        let mut lengths = [0; COLUMNS.len()];
        entries.for_each(|(column, ..)| lengths[column as usize] += 1);
        let table = |index: usize| RequestCounts::with_capacity(lengths[index]);
        let tokens = match lengths[REQUEST_COLUMNS..].iter().any(|length| *length > 0) {
            true => OnceLock::from(array::from_fn(|index| table(REQUEST_COLUMNS + index))),
            false => OnceLock::new(),
        };
        Self { requests: array::from_fn(table), tokens }
    }

    pub(crate) fn from_entries(entries: &[BatchEntry]) -> Self {
        let counts = Self::with_capacity_for(entries.iter().copied());
        for (column, id, value) in entries {
            let counter = counts.column(*column).counter(*id);
            match column {
                Column::KeyUses | Column::Rates | Column::ShareFullAt => counter.fetch_max(*value, Relaxed),
                _ => counter.fetch_add(*value, Relaxed),
            };
        }
        counts
    }

    #[inline]
    pub(crate) fn column(&self, column: Column) -> &RequestCounts {
        match (column as usize).checked_sub(REQUEST_COLUMNS) {
            None => &self.requests[column as usize],
            Some(index) => {
                &self.tokens.get_or_init(|| array::from_fn(|_| RequestCounts::with_capacity(0)))[index]
            }
        }
    }

    /// Returns the keys and values of a column, without allocating its table.
    fn column_entries(&self, column: Column) -> impl Iterator<Item = (u64, u64)> {
        let exists = (column as usize) < REQUEST_COLUMNS || self.tokens.get().is_some();
        exists.then(|| self.column(column).iter()).into_iter().flatten()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = BatchEntry> {
        COLUMNS
            .into_iter()
            .flat_map(|column| self.column_entries(column).map(move |(id, value)| (column, id, value)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries().next().is_none()
    }

    /// Returns the consumers that have requests, refunds or tokens. A consumer may appear several times.
    pub(crate) fn billed_consumers(&self) -> impl Iterator<Item = ConsumerId> {
        let columns = [Column::Requests, Column::Refunds, Column::LateRefunds, Column::UsedTokens];
        columns.into_iter().flat_map(|column| self.column_entries(column)).map(|(consumer, _)| consumer)
    }

    /// Adds the batch's reservations to `reserved`, and subtracts its releases.
    pub(crate) fn apply_reservations(&self, reserved: &mut SharedMap<ConsumerId, u64>) {
        for (consumer, tokens) in self.column_entries(Column::ReservedTokens) {
            reserved.insert(consumer, reserved.get(&consumer).map_or(tokens, |sum| sum.wrapping_add(tokens)));
        }
        for (consumer, tokens) in self.column_entries(Column::ReleasedTokens) {
            match reserved.get(&consumer).map_or(0, |sum| sum.wrapping_sub(tokens)) {
                0 => _ = reserved.remove(&consumer),
                rest => reserved.insert(consumer, rest),
            }
        }
    }

    /// Returns the counts in `columns`, whose keys are from `names`.
    pub(crate) fn by_name<Name: UsageName, const N: usize>(
        &self,
        names: &ModelNames<Name>,
        columns: [Column; N],
    ) -> CountsByName<Name, N> {
        let mut by_key = BTreeMap::<u64, [u64; N]>::new();
        for (index, column) in columns.into_iter().enumerate() {
            self.column_entries(column)
                .for_each(|(key, count)| by_key.entry(key).or_insert([0; N])[index] = count);
        }
        let mut by_name = CountsByName::<Name, N>::new();
        for (key, counts) in by_key {
            let (consumer, name) = names.resolve(key);
            by_name.entry(name).or_default().push((consumer, counts));
        }
        by_name
    }

    /// Returns the batch's usage of models as a report without reservations. `nodes` is the number of nodes that share a rate.
    pub(crate) fn token_report(&self, names: &ModelNames<Arc<str>>, nodes: u64, at_ms: u64) -> TokenReport {
        let columns = [Column::ModelRequests, Column::ModelInputTokens, Column::ModelOutputTokens];
        let mut report = TokenReport { at_ms, ..TokenReport::default() };
        for (model, usage) in self.by_name(names, columns) {
            let usage = usage.into_iter().map(|(consumer, counts)| (consumer, Amounts::from_counts(counts)));
            report.models.insert(model, usage.collect());
        }
        let costs = self.column_entries(Column::RateCosts).map(|(consumer, cost_us)| {
            let full_at_us = self.column(Column::ShareFullAt).get(consumer);
            let unpaid_us = time_until_full_us(full_at_us, at_ms.saturating_mul(1000));
            // The share's bucket holds less than the cost if it has reached its maximum, or is in another part of a split batch.
            let is_share_exact = full_at_us > 0 && unpaid_us + RATE_COST_AGE_MAX_US < REFILL_MAX_US;
            let refill_us =
                if is_share_exact { cost_us.min(unpaid_us / nodes + RATE_COST_AGE_MAX_US) } else { cost_us };
            (consumer, RateCost { refill_us, rate: self.column(Column::Rates).get(consumer) })
        });
        report.rate_costs = costs.collect();
        report
    }
}

/// Returns the counts of requests, and the other entries as details, except those of tokens.
pub(crate) fn split_entries(entries: &[BatchEntry], revision: u64) -> (Vec<(u64, u64)>, BatchDetails) {
    let (mut counts, mut details) = (Vec::new(), BatchDetails { revision, ..BatchDetails::default() });
    for &(column, id, value) in entries {
        match column {
            Column::Requests => counts.push((id, value)),
            Column::Refunds => details.refunds.push((id, value)),
            Column::LateRefunds => details.late_refunds.push((id, value)),
            Column::KeyUses => details.key_uses.push((id, u32::try_from(value).unwrap_or(u32::MAX))),
            _ => {}
        }
    }
    (counts, details)
}
