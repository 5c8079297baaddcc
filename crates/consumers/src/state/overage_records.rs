//! The facts about overage that the usage alone no longer shows. They are stored since format 9.
//!
//! A month has more days than the usage retains, so the overage of an hourly or daily quota is added up when its period becomes final.
//! A [change of a quota](super::quota_changes) during a period leaves an adjustment of that period.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    consumer::ConsumerId,
    model_usage::{ExportedUsage, UsageByName},
    period_records::PeriodRecords,
};
use crate::{
    period::{Hour, Period},
    shared_map::SharedMap,
};

/// A number of requests and a number of tokens.
pub(super) type RequestsAndTokens = [u64; 2];

/// The stored facts about the overage of all consumers. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OverageRecords {
    /// The overage of final hours and days, by plan.
    of_final_periods: UsageByName<Arc<str>, 2>,
    adjustments: SharedMap<ConsumerId, Arc<PeriodRecords<Adjustment>>>,
}

/// The effects that the earlier quotas of one period still have on a consumer's overage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Adjustment {
    /// The usage up to which there is no overage, whatever the quota is now.
    pub(super) covered: RequestsAndTokens,
    pub(super) ended_quotas: Vec<EndedQuota>,
    pub(super) last_raise: Option<Raise>,
    /// The hour in which the consumer last left a plan whose quota it had exceeded, with the index of that plan's term.
    pub(super) left_with_overage: Option<(Hour, usize)>,
    /// The indexes of the terms that were undone soon, and whose quotas therefore do not apply to earlier usage.
    pub(super) undone_terms: BTreeSet<usize>,
}

/// An increase of a quota that has reduced the overage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Raise {
    pub(super) hour: Hour,
    /// The period's usage at that time.
    pub(super) used: RequestsAndTokens,
    pub(super) forgiven: RequestsAndTokens,
}

/// The last quota of a plan that was removed, or whose periods now have another length.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndedQuota {
    pub(super) plan: Arc<str>,
    pub(super) limits: RequestsAndTokens,
    /// The plan's overage at that time, which later requests do not increase.
    pub(super) overage_max: RequestsAndTokens,
}

impl Adjustment {
    pub(super) fn ended_quota_of(&self, plan: &str) -> Option<&EndedQuota> {
        self.ended_quotas.iter().find(|ended| *ended.plan == *plan)
    }
}

/// The records of one consumer, as a restore transfers them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExportedOverage {
    of_final_periods: ExportedUsage<Arc<str>, 2>,
    adjustments: Option<Arc<PeriodRecords<Adjustment>>>,
}

impl ExportedOverage {
    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        let adjustments = self.adjustments.iter().flat_map(|records| records.iter());
        self.of_final_periods.bytes() + adjustments.map(size_of_val).sum::<usize>()
    }
}

impl OverageRecords {
    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        self.of_final_periods.remove(consumer);
        self.adjustments.remove(&consumer);
    }

    pub(super) fn export(&self, consumer: ConsumerId) -> ExportedOverage {
        ExportedOverage {
            of_final_periods: self.of_final_periods.export(consumer),
            adjustments: self.adjustments.get(&consumer).cloned(),
        }
    }

    pub(super) fn restore(&mut self, consumer: ConsumerId, exported: ExportedOverage) {
        self.of_final_periods.restore(consumer, exported.of_final_periods);
        if let Some(adjustments) = exported.adjustments {
            self.adjustments.insert(consumer, adjustments);
        }
    }

    pub(super) fn has_adjustments(&self) -> bool {
        self.adjustments.len() > 0
    }

    pub(super) fn adjustment(&self, consumer: ConsumerId, period: Period) -> Adjustment {
        self.adjustments.get(&consumer).and_then(|records| records.get(period)).cloned().unwrap_or_default()
    }

    pub(super) fn set_adjustment(&mut self, consumer: ConsumerId, period: Period, adjustment: Adjustment) {
        if adjustment == self.adjustment(consumer, period) {
            return;
        }
        let mut shared = self.adjustments.get(&consumer).cloned().unwrap_or_default();
        let records = Arc::make_mut(&mut shared);
        records.newest(period, Adjustment::default);
        if let Some(record) = records.get_mut(period) {
            *record = adjustment;
        }
        self.adjustments.insert(consumer, shared);
    }

    /// Follows a credit that has reduced the usage to `used`. Otherwise an earlier quota would also cover the requests that take the
    /// place of the credited ones.
    pub(super) fn limit_adjustment(&mut self, consumer: ConsumerId, period: Period, used: RequestsAndTokens) {
        let mut adjustment = self.adjustment(consumer, period);
        let retained = adjustment.ended_quotas.iter_mut().map(|ended| &mut ended.overage_max);
        let forgiven = adjustment.last_raise.iter_mut().map(|raise| &mut raise.forgiven);
        for amount in retained.chain(forgiven).chain([&mut adjustment.covered]) {
            *amount = pairwise(*amount, used, u64::min);
        }
        self.set_adjustment(consumer, period, adjustment);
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
