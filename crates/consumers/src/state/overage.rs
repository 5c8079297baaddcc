//! Computes the overage of a period, and maintains the [records](super::overage_records) that this needs.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    calendar::{PlanQuota, PlanQuotas},
    catalog::Catalog,
    consumer::{Consumer, ConsumerId},
    overage_records::{RequestsAndTokens, pairwise},
    plan_terms::{PlanTerm, overage_by_term},
};
use crate::period::{Hour, Period, PeriodUnit};

/// Returns the limits of a consumer in periods of the length `unit`. `u64::MAX` stands for no limit.
fn limits(plan: Option<PlanQuota>, own_quota: Option<u64>, unit: PeriodUnit) -> RequestsAndTokens {
    let plan = plan.filter(|plan| plan.unit == unit);
    plan.map_or([None; 2], |plan| [own_quota.or(plan.requests), plan.tokens])
        .map(|limit| limit.unwrap_or(u64::MAX))
}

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
        total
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
        let quota_of = |plan: &str| quota_at_end_of(plan, period).filter(|quota| quota.unit == period.unit);
        if quota_of(plan).is_none() {
            return [0; 2];
        }
        let statement = self.statement(consumer, period);
        let mut plans = self.former_plans(consumer.id, period).to_vec();
        let remainder = plans.iter().fold(statement.used, |rest, (_, used)| rest.minus(*used));
        plans.push((statement.settings.plan, remainder));
        let covered = self.ledger.additions.overage.covered_in(consumer.id, period);
        std::array::from_fn(|index| {
            let limit =
                |quota| limits(Some(quota), statement.settings.quota, period.unit)[index].max(covered[index]);
            let terms = plans.iter().map(|(name, used)| PlanTerm {
                used: used.requests_and_tokens()[index],
                quota: quota_of(name).map(limit),
            });
            // A consumer that has returned to a plan has two terms with it.
            let by_term = plans.iter().zip(overage_by_term(&terms.collect::<Vec<_>>()));
            by_term.filter(|((name, _), _)| **name == *plan).map(|(_, overage)| overage).sum()
        })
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
            if first >= end || !plans.any(|(_, quota)| quota.unit == unit) {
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

    fn consumers_active_since(&self, hour: Hour) -> Vec<&Arc<Consumer>> {
        let series = [&self.usage, &self.ledger.input_tokens, &self.ledger.output_tokens];
        let ids: BTreeSet<_> = series.into_iter().flat_map(|usage| usage.active_since(hour)).collect();
        let deleted = self.ledger.deleted.after("").filter(|consumer| ids.contains(&consumer.id));
        ids.iter().filter_map(|id| self.directory.with_id(*id)).chain(deleted).collect()
    }

    /// Records the covered usage of all consumers whose plans have changed from the `earlier` quotas to those of the calendar.
    pub(super) fn cover_usage_under_edited_plans(&mut self, earlier: &PlanQuotas, now: Hour) {
        let before = self.clone();
        let Some(current) = before.ledger.calendar.current_quotas().filter(|current| *current != earlier)
        else {
            return;
        };
        for consumer in before.consumers_active_since(now.period(PeriodUnit::Month).first_hour()) {
            let Some(&plan) = current.get(&*consumer.plan) else { continue };
            let own = self.ledger.own_quota(consumer.id);
            let versions = [earlier.get(&*consumer.plan).copied(), Some(plan)];
            self.cover_usage(
                consumer.id,
                now.period(plan.unit),
                versions.map(|version| limits(version, own, plan.unit)),
            );
        }
    }

    /// Records the covered usage of a consumer whose own quota is about to change to `quota`.
    pub(super) fn cover_usage_under_own_quota(
        &mut self,
        consumer: &Consumer,
        quota: Option<u64>,
        hour: Hour,
    ) {
        let plan =
            self.ledger.calendar.current_quotas().and_then(|quotas| quotas.get(&*consumer.plan).copied());
        let Some(unit) = plan.map(|plan| plan.unit) else { return };
        let period = self.ledger.effective_hour(consumer.id, hour).period(unit);
        let own_quotas = [self.ledger.own_quota(consumer.id), quota];
        self.cover_usage(consumer.id, period, own_quotas.map(|own| limits(plan, own, unit)));
    }

    fn cover_usage(&mut self, consumer: ConsumerId, period: Period, [old, new]: [RequestsAndTokens; 2]) {
        let within_old = pairwise(self.amounts_used(consumer, period).requests_and_tokens(), old, u64::min);
        if within_old[0] > new[0] || within_old[1] > new[1] {
            let records = &mut self.ledger.additions.overage;
            records.set_covered(
                consumer,
                period,
                pairwise(records.covered_in(consumer, period), within_old, u64::max),
            );
        }
    }
}
