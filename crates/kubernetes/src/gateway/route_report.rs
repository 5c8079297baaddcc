//! Collects the problems of a route on one parent, and turns them into conditions.

use std::collections::BTreeMap;

use crate::{
    resources::{gateway_api::Reference, object::Object, routes::Route},
    status::{Condition, Failure, ParentStatus},
};

#[derive(Default)]
pub(super) struct RouteReport {
    /// The first reference that could not be resolved.
    pub invalid_reference: Option<Failure>,
    pub has_running_listener: bool,
    /// The first host of the route whose requests go to the listener of another object.
    pub lost_host: Option<Failure>,
    /// The first problem of each invalid rule, by the index of the rule.
    invalid_rules: BTreeMap<usize, String>,
}

impl RouteReport {
    pub fn reject_rule(&mut self, index: usize, problem: String) {
        self.invalid_rules.entry(index).or_insert(problem);
    }

    /// `not_attached` is the reason why no listener of `parent` admits the route.
    pub fn into_status(
        self,
        route: &Object<Route>,
        parent: &Reference,
        not_attached: Option<Failure>,
    ) -> ParentStatus {
        // The Gateway API prescribes the words "Dropped Rule".
        let problems: Vec<_> = self
            .invalid_rules
            .iter()
            .map(|(index, problem)| format!("Dropped Rule {index}: {problem}"))
            .collect();
        let invalid = (!problems.is_empty()).then(|| Failure::new("UnsupportedValue", problems.join("; ")));
        let refusal =
            not_attached.or_else(|| invalid.clone().filter(|_| problems.len() == route.spec.rules.len()));
        let not_running = (!self.has_running_listener).then(|| {
            Failure::new(
                "Pending",
                "none of the route's listeners is programmed; see the status of the parent",
            )
        });
        let mut conditions = vec![
            Condition::unless("Accepted", refusal.as_ref()),
            Condition::unless("ResolvedRefs", self.invalid_reference.as_ref()),
            Condition::unless(
                "Programmed",
                refusal.as_ref().or(not_running.as_ref()).or(self.lost_host.as_ref()),
            ),
        ];
        conditions.extend(
            invalid
                .filter(|_| refusal.is_none())
                .map(|invalid| Condition::because("PartiallyInvalid", &invalid)),
        );
        ParentStatus { parent: parent.clone(), conditions }
    }
}
