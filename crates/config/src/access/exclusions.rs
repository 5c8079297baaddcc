//! Finds requests that a route's `match` has kept away from its service or files, and that reach them in the new version.
//!
//! Operators use `not` to hide a path, and a required header as a shared secret.

use super::{
    conditions::{Conditions, Intersection, drops_value_condition, has_exclusions},
    opening::{Loss, Opening, Subject},
    route_table::{RankedRoute, RouteTable},
};
use crate::document::{Action, Match, Route};

/// Compares the routes of one listener before and after a change.
pub(super) struct ExclusionComparison<'t, 'a> {
    pub(super) old: &'t RouteTable<'a>,
    pub(super) new: &'t RouteTable<'a>,
    pub(super) conditions: &'t Conditions,
    /// Counts the examined routes.
    pub(super) steps: &'t mut usize,
}

impl<'a> ExclusionComparison<'_, 'a> {
    /// Stops early once the count of steps exceeds `steps_max`.
    pub(super) fn run(mut self, steps_max: usize) -> Vec<Opening> {
        let (old_table, new_table, mut openings) = (self.old, self.new, Vec::new());
        if !old_table.routes.iter().any(|own| has_exclusions(&own.route.matches)) {
            return openings;
        }
        for new in new_table
            .routes
            .iter()
            .filter(|own| !is_unchanged_in(old_table, own) && own.route.refusal().is_none())
        {
            for old in old_table.near(&new.route.matches).into_iter().chain(old_table.get(&new.route.name)) {
                *self.steps += 1;
                if *self.steps > steps_max {
                    return openings;
                }
                if self.bypasses_exclusion(old, new) {
                    let served_by = Some(new.route.name.clone()).filter(|name| *name != old.route.name);
                    openings.push(Opening {
                        served_by,
                        ..Opening::new(Subject::Route(old.route.name.clone()), "match", Loss::Reach)
                    });
                }
            }
        }
        openings
    }

    fn bypasses_exclusion(&mut self, old: &RankedRoute<'a>, new: &RankedRoute<'a>) -> bool {
        let (before, after, conditions) = (&old.route.matches, &new.route.matches, self.conditions);
        let (is_same_route, overlaps) =
            (old.route.name == new.route.name, conditions.may_overlap(before, after));
        if !has_exclusions(before) || !(is_same_route || (overlaps && shares_target(old.route, new.route))) {
            return false;
        }
        // Whatever the reverse change would lose is a protection that takes the place of the exclusion.
        let gained = self.new.protection_of(new).losses(self.old.protection_of(old));
        if gained.iter().any(|(_, loss)| matches!(loss, Loss::Public | Loss::Removed)) {
            return false;
        }
        // The exclusions of a route that has moved may have moved too, so only their number can be compared.
        if !overlaps {
            return after.not.len() < before.not.len() || drops_value_condition(before, after);
        }
        let excluded = before.not.iter().filter(|excluded| conditions.may_overlap(excluded, after));
        excluded
            .chain(drops_value_condition(before, after).then_some(after))
            .any(|requests| self.newly_serves(new, requests))
    }

    /// Returns whether `new` may receive some of the `requests` that no route has passed to the same target before.
    fn newly_serves(&mut self, new: &RankedRoute<'a>, requests: &'a Match) -> bool {
        let both = [&new.route.matches, requests];
        let (earlier, rivals) = (self.old.around(both), self.new.around(both));
        *self.steps += earlier.len() + rivals.len();
        let earlier = earlier.into_iter().filter(|own| shares_target(own.route, new.route));
        let rivals = rivals.into_iter().filter(|own| own.rank > new.rank && !own.is_maintenance_page());
        let handled: Vec<_> =
            earlier.chain(rivals).map(|own| &own.route.matches).chain(&new.route.matches.not).collect();
        Intersection::by_method(both)
            .into_iter()
            .any(|requests| !handled.iter().any(|outer| self.conditions.includes(outer, requests)))
    }
}

fn shares_target(one: &Route, other: &Route) -> bool {
    match (&one.action, &other.action) {
        (Action::Files(one), Action::Files(other)) => one.source == other.source,
        _ => one.action == other.action || one.shares_application(other),
    }
}

fn is_unchanged_in(table: &RouteTable<'_>, own: &RankedRoute<'_>) -> bool {
    table
        .get(&own.route.name)
        .is_some_and(|same| same.route.matches == own.route.matches && same.route.action == own.route.action)
}
