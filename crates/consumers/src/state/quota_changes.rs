//! Keeps a change of a quota from rewriting the overage of the usage before that change.
//!
//! Only a higher quota has an effect on earlier usage. That effect ends again if the increase turns out to be a mistake, because it
//! is undone before the end of the next hour, or before the consumer's next request.

use std::sync::Arc;

use super::{
    amounts::Amounts,
    calendar::PlanQuotas,
    catalog::Catalog,
    consumer::Consumer,
    overage_records::{Adjustment, EndedQuota, Raise, RequestsAndTokens, pairwise},
    plan_terms::{limits, overage_by_plan},
};
use crate::period::{Hour, PeriodUnit};

/// The quotas of all plans, and one consumer's own quota.
#[derive(Clone, Copy)]
struct Quotas<'a> {
    plans: &'a PlanQuotas,
    own: Option<u64>,
}

impl Catalog {
    /// Adjusts the open periods of all consumers, after the plans have changed from the `earlier` quotas to those of the calendar.
    pub(super) fn adjust_to_edited_plans(&mut self, earlier: &PlanQuotas, now: Hour) {
        let before = self.clone();
        let Some(current) = before.ledger.calendar.current_quotas().filter(|current| *current != earlier)
        else {
            return;
        };
        for consumer in before.consumers_active_since(now.period(PeriodUnit::Month).first_hour()) {
            let own = self.ledger.own_quota(consumer.id);
            self.adjust(consumer, now, [earlier, current].map(|plans| Quotas { plans, own }));
        }
    }

    /// Adjusts the open periods of a consumer whose own quota is about to change to `quota`.
    pub(super) fn adjust_to_own_quota(&mut self, consumer: &Consumer, quota: Option<u64>, hour: Hour) {
        let calendar = Arc::clone(&self.ledger.calendar);
        let Some(plans) = calendar.current_quotas() else { return };
        let versions = [self.ledger.own_quota(consumer.id), quota].map(|own| Quotas { plans, own });
        self.adjust(consumer, self.ledger.effective_hour(consumer.id, hour), versions);
    }

    /// Adjusts the open periods of a consumer that has just left its plan for `next_plan`.
    pub(super) fn adjust_to_plan_change(&mut self, consumer: &Consumer, next_plan: &str, hour: Hour) {
        let hour = self.ledger.effective_hour(consumer.id, hour);
        let quota =
            self.ledger.calendar.current_quotas().and_then(|plans| plans.get(&*consumer.plan).copied());
        for period in PeriodUnit::ALL.map(|unit| hour.period(unit)) {
            let terms = self.former_plans(consumer.id, period);
            let mut adjustment = self.ledger.additions.overage.adjustment(consumer.id, period);
            let used = self.amounts_used(consumer.id, period).requests_and_tokens();
            let has_overage = limits(quota, self.ledger.own_quota(consumer.id), period.unit)
                .is_some_and(|limits| pairwise(used, limits, u64::saturating_sub) != [0; 2]);
            match adjustment.left_with_overage.filter(|(left_at, _)| hour.previous() <= *left_at) {
                Some((_, index)) if terms.get(index).is_some_and(|(plan, _)| **plan == *next_plan) => {
                    adjustment.undone_terms.extend(index + 1..terms.len());
                    adjustment.left_with_overage = None;
                }
                Some(_) => {}
                None => {
                    adjustment.left_with_overage =
                        terms.len().checked_sub(1).filter(|_| has_overage).map(|index| (hour, index));
                }
            }
            self.ledger.additions.overage.set_adjustment(consumer.id, period, adjustment);
        }
    }

    fn adjust(&mut self, consumer: &Consumer, hour: Hour, versions: [Quotas<'_>; 2]) {
        for period in PeriodUnit::ALL.map(|unit| hour.period(unit)) {
            let [old, new] = versions.map(|Quotas { plans, own }| {
                move |plan: &str| limits(plans.get(plan).copied(), own, period.unit)
            });
            let former = self.former_plans(consumer.id, period).iter().map(|(plan, _)| plan);
            if former.chain([&consumer.plan]).all(|plan| old(plan) == new(plan)) {
                continue;
            }
            let terms = self.terms(consumer.id, &consumer.plan, period);
            let records = &mut self.ledger.additions.overage;
            let adjustment = adjusted(records.adjustment(consumer.id, period), &terms, hour, [&old, &new]);
            records.set_adjustment(consumer.id, period, adjustment);
        }
    }
}

fn sum(amounts: impl IntoIterator<Item = RequestsAndTokens>) -> RequestsAndTokens {
    amounts.into_iter().fold([0; 2], |sum, amount| pairwise(sum, amount, u64::saturating_add))
}

fn adjusted(
    mut adjustment: Adjustment,
    terms: &[(Arc<str>, Amounts)],
    hour: Hour,
    [old, new]: [&impl Fn(&str) -> Option<RequestsAndTokens>; 2],
) -> Adjustment {
    let by_plan = overage_by_plan(terms, old, &adjustment);
    adjustment.ended_quotas.retain(|ended| new(&ended.plan).is_none());
    for (plan, _) in terms.iter().filter(|(plan, used)| *used != Amounts::default() && new(plan).is_none()) {
        if let Some(limits) = old(plan).filter(|_| adjustment.ended_quota_of(plan).is_none()) {
            let overage_max = by_plan.get(&**plan).copied().unwrap_or_default();
            adjustment.ended_quotas.push(EndedQuota { plan: Arc::clone(plan), limits, overage_max });
        }
    }

    let unchanged = adjustment.clone();
    let overage_with = |covered| {
        let candidate = Adjustment { covered, ..unchanged.clone() };
        sum(overage_by_plan(terms, new, &candidate).into_values())
    };
    let (before, after) = (sum(by_plan.into_values()), overage_with(adjustment.covered));
    let used = sum(terms.iter().map(|(_, used)| used.requests_and_tokens()));
    let is_recent = |raise: &Raise| hour.previous() <= raise.hour || raise.used == used;
    let recently_forgiven = adjustment.last_raise.filter(is_recent).map_or([0; 2], |raise| raise.forgiven);
    let allowed = sum([before, recently_forgiven]);
    for index in 0..2 {
        // The overage shrinks as the covered usage grows, so a binary search finds the least that is enough.
        let (mut low, mut high) = (adjustment.covered[index], used[index]);
        while after[index] > allowed[index] && low < high {
            let middle = low.midpoint(high);
            if overage_with([middle; 2])[index] > allowed[index] {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        adjustment.covered[index] = low;
    }
    if before != after {
        let forgiven = pairwise(allowed, overage_with(adjustment.covered), u64::saturating_sub);
        adjustment.last_raise = (forgiven != [0; 2]).then_some(Raise { hour, used, forgiven });
    }
    adjustment
}
