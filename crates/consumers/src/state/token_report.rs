//! The part of a usage report that concerns language models.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{amounts::Amounts, consumer::ConsumerId};
use crate::token_bucket::RateCost;

/// The tokens that a process has settled in one batch, and those that it has reserved. This type is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenReport {
    /// The cluster's Unix time in milliseconds at which the report was made.
    pub at_ms: u64,
    /// The usage of the requests that have ended, by model.
    pub models: BTreeMap<Arc<str>, Vec<(ConsumerId, Amounts)>>,
    /// The amount that these requests take from each consumer's token rate.
    pub rate_costs: Vec<(ConsumerId, RateCost)>,
    /// The reservations of all running requests of the process, sorted by consumer. They replace those of its earlier reports.
    /// The reservations that count only for a quota have the consumer's number with its highest bit set.
    pub reserved: Vec<(ConsumerId, u64)>,
}

impl TokenReport {
    /// Returns the tokens of each consumer over all models. The amounts have no requests, because the plan has counted those.
    pub(super) fn totals(&self) -> BTreeMap<ConsumerId, Amounts> {
        let mut totals = BTreeMap::<_, Amounts>::new();
        for (consumer, amounts) in self.models.values().flatten() {
            let total = totals.entry(*consumer).or_default();
            *total = total.plus(Amounts { requests: 0, ..*amounts });
        }
        totals
    }

    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        let models = self.models.iter().map(|(name, usage)| name.len() + size_of_val(&usage[..]));
        models.sum::<usize>() + size_of_val(&self.rate_costs[..]) + size_of_val(&self.reserved[..])
    }
}
