//! Divides the overage of a period among the plans that a consumer had in it.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    amounts::Amounts,
    calendar::PlanQuota,
    overage_records::{Adjustment, RequestsAndTokens},
};
use crate::period::PeriodUnit;

/// Returns the limits of a consumer in periods of the length `unit`, where `u64::MAX` stands for no limit. Returns `None` if the plan
/// does not exist, or has periods of another length.
pub(super) fn limits(
    plan: Option<PlanQuota>,
    own_quota: Option<u64>,
    unit: PeriodUnit,
) -> Option<RequestsAndTokens> {
    let plan = plan.filter(|plan| plan.unit == unit)?;
    Some([own_quota.or(plan.requests), plan.tokens].map(|limit| limit.unwrap_or(u64::MAX)))
}

/// Returns the overage under each plan among `terms`.
pub(super) fn overage_by_plan<'a>(
    terms: &'a [(Arc<str>, Amounts)],
    limits_of: impl Fn(&str) -> Option<RequestsAndTokens>,
    adjustment: &Adjustment,
) -> BTreeMap<&'a str, RequestsAndTokens> {
    let mut by_plan = BTreeMap::<&str, RequestsAndTokens>::new();
    for index in 0..2 {
        let with_quotas = terms.iter().enumerate().map(|(term, (plan, used))| {
            let limits = limits_of(plan).or_else(|| Some(adjustment.ended_quota_of(plan)?.limits));
            let quota = limits.map(|limits| limits[index].max(adjustment.covered[index]));
            PlanTerm {
                used: used.requests_and_tokens()[index],
                quota,
                is_undone: adjustment.undone_terms.contains(&term),
            }
        });
        for ((plan, _), overage) in terms.iter().zip(overage_by_term(&with_quotas.collect::<Vec<_>>())) {
            let ended = adjustment.ended_quota_of(plan).filter(|_| limits_of(plan).is_none());
            let sum = &mut by_plan.entry(plan).or_default()[index];
            *sum = sum.saturating_add(overage).min(ended.map_or(u64::MAX, |ended| ended.overage_max[index]));
        }
    }
    by_plan
}

/// A time in which a consumer had one plan.
#[derive(Debug, Clone, Copy)]
struct PlanTerm {
    used: u64,
    /// The quota, which is `u64::MAX` for an unlimited plan. It is `None` if the plan has periods of another length.
    quota: Option<u64>,
    is_undone: bool,
}

/// Returns the usage of each term that took the period's total beyond the term's quota. A later upgrade raises that quota, but a
/// downgrade neither lowers it nor removes its overage.
fn overage_by_term(terms: &[PlanTerm]) -> Vec<u64> {
    let mut total: u64 = 0;
    let overage = |(index, term): (usize, &PlanTerm)| {
        total = total.saturating_add(term.used);
        // An upgrade that was undone soon, or before its first use, has probably been a mistake.
        let later = terms[index + 1..].iter().filter(|own| own.used > 0 && !own.is_undone);
        let in_effect = later.chain([term]).chain(terms.last());
        let largest_quota = term.quota.and(in_effect.filter_map(|own| own.quota).max());
        largest_quota.map_or(0, |quota| total.saturating_sub(quota).min(term.used))
    };
    terms.iter().enumerate().map(overage).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_reduces_the_overage_and_a_downgrade_does_not() {
        let overage = |terms: &[(u64, Option<u64>)]| {
            overage_by_term(
                &terms
                    .iter()
                    .map(|&(used, quota)| PlanTerm { used, quota, is_undone: false })
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(overage(&[(30, Some(10)), (2, Some(5))]), [20, 2]);
        assert_eq!(overage(&[(30, Some(10)), (2, None)]), [20, 0]);
        assert_eq!(overage(&[(30, Some(10)), (2, Some(25))]), [5, 2]);
        assert_eq!(overage(&[(30, Some(10)), (2, Some(u64::MAX))]), [0, 0]);
        assert_eq!(overage(&[(3, Some(5)), (30, Some(100)), (0, Some(5))]), [0, 0, 0]);
        assert_eq!(overage(&[(30, Some(10)), (0, Some(100)), (0, Some(10))]), [20, 0, 0]);
    }
}
