//! Divides the overage of a period among the plans that a consumer had in it.

use std::sync::Arc;

use super::{amounts::Amounts, calendar::PlanQuota, overage_records::RequestsAndTokens};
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

/// Returns the overage of each term. The period's usage up to `covered` is never overage.
pub(super) fn overage_of_terms(
    terms: &[(Arc<str>, Amounts)],
    limits_of: impl Fn(&str) -> Option<RequestsAndTokens>,
    covered: RequestsAndTokens,
) -> Vec<RequestsAndTokens> {
    let [requests, tokens] = [0, 1].map(|index| {
        let terms = terms.iter().map(|(plan, used)| PlanTerm {
            used: used.requests_and_tokens()[index],
            quota: limits_of(plan).map(|limits| limits[index].max(covered[index])),
        });
        overage_by_term(&terms.collect::<Vec<_>>())
    });
    requests.into_iter().zip(tokens).map(RequestsAndTokens::from).collect()
}

/// A time in which a consumer had one plan.
#[derive(Debug, Clone, Copy)]
struct PlanTerm {
    used: u64,
    /// The quota, which is `u64::MAX` for an unlimited plan. It is `None` if the plan has periods of another length.
    quota: Option<u64>,
}

/// Returns the usage of each term that took the period's total beyond the term's quota. A later upgrade raises that quota, but a
/// downgrade neither lowers it nor removes its overage.
fn overage_by_term(terms: &[PlanTerm]) -> Vec<u64> {
    let mut total: u64 = 0;
    let overage = |(index, term): (usize, &PlanTerm)| {
        total = total.saturating_add(term.used);
        // An upgrade that was undone before its first use has probably been a mistake.
        let in_effect = terms[index..].iter().filter(|own| own.used > 0).chain(terms.last());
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
            overage_by_term(&terms.iter().map(|&(used, quota)| PlanTerm { used, quota }).collect::<Vec<_>>())
        };
        assert_eq!(overage(&[(30, Some(10)), (2, Some(5))]), [20, 2]);
        assert_eq!(overage(&[(30, Some(10)), (2, None)]), [20, 0]);
        assert_eq!(overage(&[(30, Some(10)), (2, Some(25))]), [5, 2]);
        assert_eq!(overage(&[(30, Some(10)), (2, Some(u64::MAX))]), [0, 0]);
        assert_eq!(overage(&[(3, Some(5)), (30, Some(100)), (0, Some(5))]), [0, 0, 0]);
        assert_eq!(overage(&[(30, Some(10)), (0, Some(100)), (0, Some(10))]), [20, 0, 0]);
    }
}
