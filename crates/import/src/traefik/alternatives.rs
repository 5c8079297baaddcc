//! Rewrites a rule as a list of alternatives, each of which is the `match` of one route.
//!
//! A rule in this form can be placed before other routers without intersecting its paths with theirs, which is
//! impossible for most regular expressions.

use crate::{
    cases::{Condition, Match},
    paths::Intersection,
};

/// Maximum number of alternatives that `&&` may produce.
const COMBINATIONS_MAX: usize = 128;
/// Maximum number of items that a gateway document accepts in `match.not`.
const EXCLUSIONS_MAX: usize = 64;

/// A conjunction: the conditions that fit into one route, and the remaining ones.
type Alternative = (Match, Vec<Condition>);

/// Returns an equivalent condition in disjunctive normal form, or `condition` itself if that form is too large.
pub(super) fn flatten(condition: Condition) -> Condition {
    let Some(alternatives) = expand(&condition, false) else { return condition };
    let conjunction = |(matches, rest): Alternative| {
        Condition::all([Condition::Is(matches)].into_iter().chain(rest).collect())
    };
    Condition::Any(alternatives.into_iter().map(conjunction).collect())
}

fn expand(condition: &Condition, is_negated: bool) -> Option<Vec<Alternative>> {
    Some(match (condition, is_negated) {
        (Condition::Not(inner), _) => expand(inner, !is_negated)?,
        (Condition::Is(matches), false) => vec![(matches.clone(), Vec::new())],
        (Condition::Is(matches), true) if *matches == Match::default() => Vec::new(),
        (Condition::Is(matches), true) => {
            vec![(Match { not: vec![matches.clone()], ..Match::default() }, Vec::new())]
        }
        (Condition::Any(all), false) | (Condition::All(all), true) => {
            all.iter().map(|one| expand(one, is_negated)).collect::<Option<Vec<_>>>()?.concat()
        }
        (Condition::All(all), false) | (Condition::Any(all), true) => all
            .iter()
            .try_fold(vec![Alternative::default()], |left, one| combine(&left, &expand(one, is_negated)?))?,
        (Condition::Client(..) | Condition::Unknown(_), _) => {
            let rest = if is_negated { condition.clone().not() } else { condition.clone() };
            vec![(Match::default(), vec![rest])]
        }
    })
}

fn combine(left: &[Alternative], right: &[Alternative]) -> Option<Vec<Alternative>> {
    if left.len() * right.len() > COMBINATIONS_MAX {
        return None;
    }
    let mut combined = Vec::new();
    for ((one, own_rest), (other, other_rest)) in
        left.iter().flat_map(|one| right.iter().map(move |other| (one, other)))
    {
        match other.intersect(one) {
            Intersection::Empty => {}
            Intersection::Overlap(both) if both.not.len() <= EXCLUSIONS_MAX => {
                combined.push((both, own_rest.iter().chain(other_rest).cloned().collect()));
            }
            Intersection::Overlap(_) | Intersection::Unknown => return None,
        }
    }
    Some(combined)
}
