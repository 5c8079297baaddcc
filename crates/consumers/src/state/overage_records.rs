//! The facts about overage that the usage alone no longer shows. They are stored since format 9.
//!
//! A month has more days than the usage retains, so the overage of an hourly or daily quota is added up when its period becomes final.
//! When a quota is lowered, the usage that the earlier quota has covered is recorded, so that it does not turn into overage.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    consumer::ConsumerId,
    model_usage::{ExportedUsage, UsageByName},
    period_records::PeriodRecords,
};
use crate::{period::Period, shared_map::SharedMap};

/// A number of requests and a number of tokens.
pub(super) type RequestsAndTokens = [u64; 2];

/// The stored facts about the overage of all consumers. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OverageRecords {
    /// The overage of final hours and days, by plan.
    of_final_periods: UsageByName<Arc<str>, 2>,
    /// The usage of each period that was within a quota before that quota was lowered.
    covered: SharedMap<ConsumerId, Arc<PeriodRecords<RequestsAndTokens>>>,
}

/// The records of one consumer, as a restore transfers them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExportedOverage {
    of_final_periods: ExportedUsage<Arc<str>, 2>,
    covered: Option<Arc<PeriodRecords<RequestsAndTokens>>>,
}

impl ExportedOverage {
    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        let covered = self.covered.iter().flat_map(|records| records.iter());
        self.of_final_periods.bytes() + covered.map(size_of_val).sum::<usize>()
    }
}

impl OverageRecords {
    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        self.of_final_periods.remove(consumer);
        self.covered.remove(&consumer);
    }

    pub(super) fn export(&self, consumer: ConsumerId) -> ExportedOverage {
        ExportedOverage {
            of_final_periods: self.of_final_periods.export(consumer),
            covered: self.covered.get(&consumer).cloned(),
        }
    }

    pub(super) fn restore(&mut self, consumer: ConsumerId, exported: ExportedOverage) {
        self.of_final_periods.restore(consumer, exported.of_final_periods);
        if let Some(covered) = exported.covered {
            self.covered.insert(consumer, covered);
        }
    }

    pub(super) fn covered_in(&self, consumer: ConsumerId, period: Period) -> RequestsAndTokens {
        self.covered.get(&consumer).and_then(|records| records.get(period)).copied().unwrap_or_default()
    }

    pub(super) fn set_covered(&mut self, consumer: ConsumerId, period: Period, covered: RequestsAndTokens) {
        if covered == self.covered_in(consumer, period) {
            return;
        }
        let mut shared = self.covered.get(&consumer).cloned().unwrap_or_default();
        let records = Arc::make_mut(&mut shared);
        records.newest(period, Default::default);
        records.get_mut(period).into_iter().for_each(|record| *record = covered);
        self.covered.insert(consumer, shared);
    }

    /// Follows a credit. Otherwise the earlier quota would also cover the requests that take the place of the credited ones.
    pub(super) fn limit_covered(&mut self, consumer: ConsumerId, period: Period, used: RequestsAndTokens) {
        self.set_covered(consumer, period, pairwise(self.covered_in(consumer, period), used, u64::min));
    }

    /// Adds the overage of a final hour or day.
    pub(super) fn record(
        &mut self,
        consumer: ConsumerId,
        period: Period,
        plan: &Arc<str>,
        overage: RequestsAndTokens,
    ) {
        self.of_final_periods.add(period.first_hour(), plan, &[(consumer, overage)]);
    }

    pub(super) fn recorded(&self, consumer: ConsumerId, period: Period, plan: &str) -> RequestsAndTokens {
        let mut by_plan = self.of_final_periods.used(consumer, period).into_iter();
        by_plan.find(|(own, _)| **own == *plan).map(|(_, overage)| overage).unwrap_or_default()
    }
}

pub(super) fn pairwise(
    one: RequestsAndTokens,
    other: RequestsAndTokens,
    combine: fn(u64, u64) -> u64,
) -> RequestsAndTokens {
    [combine(one[0], other[0]), combine(one[1], other[1])]
}
