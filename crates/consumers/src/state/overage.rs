//! Computes the overage of a period, and records the overage of final hours and days.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    amounts::Amounts,
    calendar::PlanQuota,
    catalog::Catalog,
    consumer::{Consumer, ConsumerId},
    overage_records::{RequestsAndTokens, pairwise},
    plan_terms::{limits, overage_by_plan},
};
use crate::period::{Hour, Period, PeriodUnit};

impl Catalog {
    /// Returns a consumer's overage under `plan` in `period`, including that of the shorter periods in it. `quota_at_end_of` returns
    /// the quotas that a plan had at the end of a period.
    #[doc(hidden)]
    #[must_use]
    pub fn overage(
        &self,
        consumer: &Consumer,
        (plan, period): (&str, Period),
        quota_at_end_of: impl Fn(&str, Period) -> Option<PlanQuota>,
    ) -> RequestsAndTokens {
        let own = self.overage_of_own_length(consumer, plan, period, &quota_at_end_of);
        let recorded = self.ledger.additions.overage.recorded(consumer.id, period, plan);
        // A final hour or day has recorded its own overage too.
        let mut total = pairwise(own, recorded, u64::max);
        for unit in PeriodUnit::ALL.into_iter().filter(|unit| *unit < period.unit) {
            let first_open = self.ledger.calendar.final_before().max(period.first_hour()).period(unit);
            for open in self.active_periods(consumer.id, first_open, period.next().first_hour().period(unit))
            {
                let unrecorded = self.unrecorded_overage(consumer, plan, open, &quota_at_end_of);
                total = pairwise(total, unrecorded, u64::saturating_add);
            }
        }
        if total == [0; 2] {
            return total;
        }
        // A credit under a monthly plan does not reach the days before the consumer moved to that plan.
        let used = self.statement(consumer, period).by_plan.into_iter().find(|(own, _)| **own == *plan);
        pairwise(total, used.map(|(_, used)| used.requests_and_tokens()).unwrap_or_default(), u64::min)
    }

    /// Returns the retained periods from `first` to before `end` in which a consumer had usage.
    fn active_periods(&self, consumer: ConsumerId, first: Period, end: Period) -> Vec<Period> {
        let series = [&self.usage, &self.ledger.input_tokens, &self.ledger.output_tokens];
        let latest = series.into_iter().filter_map(|usage| usage.latest_hour(consumer)).max();
        if first >= end || latest.is_none_or(|latest| latest < first.first_hour()) {
            return Vec::new();
        }
        let periods = self.amounts_before(consumer, end).into_iter().map(|(period, _)| period);
        periods.filter(|period| *period >= first).collect()
    }

    /// Some overage of a period is already recorded if the cluster's clock was set back, so that the period has opened again.
    fn unrecorded_overage(
        &self,
        consumer: &Consumer,
        plan: &str,
        period: Period,
        quota_at_end_of: &impl Fn(&str, Period) -> Option<PlanQuota>,
    ) -> RequestsAndTokens {
        let recorded = self.ledger.additions.overage.recorded(consumer.id, period, plan);
        pairwise(
            self.overage_of_own_length(consumer, plan, period, quota_at_end_of),
            recorded,
            u64::saturating_sub,
        )
    }

    /// Returns the overage under `plan`, if that plan's periods have the length of `period`.
    fn overage_of_own_length(
        &self,
        consumer: &Consumer,
        plan: &str,
        period: Period,
        quota_at_end_of: &impl Fn(&str, Period) -> Option<PlanQuota>,
    ) -> RequestsAndTokens {
        let adjustment = self.ledger.additions.overage.adjustment(consumer.id, period);
        let has_quota = quota_at_end_of(plan, period).is_some_and(|quota| quota.unit == period.unit);
        if !has_quota && adjustment.ended_quota_of(plan).is_none() {
            return [0; 2];
        }
        let settings = self.statement(consumer, period).settings;
        let terms = self.terms(consumer.id, &settings.plan, period);
        let limits = |plan: &str| limits(quota_at_end_of(plan, period), settings.quota, period.unit);
        overage_by_plan(&terms, limits, &adjustment).remove(plan).unwrap_or_default()
    }

    /// Returns the usage under each plan that a consumer had in `period`, in order.
    pub(super) fn terms(
        &self,
        consumer: ConsumerId,
        last_plan: &Arc<str>,
        period: Period,
    ) -> Vec<(Arc<str>, Amounts)> {
        let mut terms = self.former_plans(consumer, period).to_vec();
        let remainder =
            terms.iter().fold(self.amounts_used(consumer, period), |rest, (_, used)| rest.minus(*used));
        terms.push((Arc::clone(last_plan), remainder));
        terms
    }

    /// Adds up the overage of the hours and days that were open from `first_open`, and have become final.
    pub(super) fn record_final_overage(&mut self, first_open: Hour) {
        let before = self.clone();
        let calendar = &before.ledger.calendar;
        let quota_at_end_of = |plan: &str, period| calendar.quotas_at_end_of(period)?.get(plan).copied();
        for unit in [PeriodUnit::Hour, PeriodUnit::Day] {
            let (first, end) = (first_open.period(unit), calendar.final_before().period(unit));
            let mut plans =
                [first, end].into_iter().filter_map(|period| calendar.quotas_at_end_of(period)).flatten();
            let may_have_overage = plans.any(|(_, quota)| quota.unit == unit)
                || before.ledger.additions.overage.has_adjustments();
            if first >= end || !may_have_overage {
                continue;
            }
            for consumer in before.consumers_active_since(first.first_hour()) {
                for period in before.active_periods(consumer.id, first, end) {
                    for (plan, _) in before.statement(consumer, period).by_plan {
                        let overage = self.unrecorded_overage(consumer, &plan, period, &quota_at_end_of);
                        if overage != [0; 2] {
                            self.ledger.additions.overage.record(consumer.id, period, &plan, overage);
                        }
                    }
                }
            }
        }
    }

    pub(super) fn consumers_active_since(&self, hour: Hour) -> Vec<&Arc<Consumer>> {
        let series = [&self.usage, &self.ledger.input_tokens, &self.ledger.output_tokens];
        let ids: BTreeSet<_> = series.into_iter().flat_map(|usage| usage.active_since(hour)).collect();
        let deleted = self.ledger.deleted.after("").filter(|consumer| ids.contains(&consumer.id));
        ids.iter().filter_map(|id| self.directory.with_id(*id)).chain(deleted).collect()
    }
}
