//! Expands an HTTPRoute or GRPCRoute into one gogate route for each combination of host and match.

use gogate_config::spec::{MatchSpec, RouteSpec};

use super::{
    backends::BackendResolver,
    denials::Denial,
    external_auth::{FORWARD_AUTH_ANNOTATION, has_backend_with_external_auth},
    listeners::ResolvedListener,
    matches::{covering_match, translate_match, widen},
    ports::Port,
    precedence::PathRank,
    references::gogate_annotations,
    rules::translate_rule,
    shared_hosts::{Collision, SharedHosts},
};
use crate::{
    part::{names::entry_name, values::fixed_response},
    resources::{
        object::Object,
        routes::{Match, Route, Rule},
    },
};

pub(super) fn add_routes<'a>(
    resolver: &mut BackendResolver<'a, '_>,
    listener: &ResolvedListener<'a>,
    port: &Port<'a>,
    shared_hosts: &SharedHosts<'a>,
    denials: &mut Vec<Denial<'a>>,
) {
    let route = resolver.route;
    let hosts = port.route_hosts(listener, &route.spec.hostnames);
    let match_all = [Match::default()];
    for (rule_index, rule) in route.spec.rules.iter().enumerate() {
        // An invalid rule keeps its matches, because its requests must not reach a rule with less protection.
        let action = translate_rule(resolver, rule, rule_index, listener.spec).unwrap_or_else(|problem| {
            resolver.report.reject_rule(rule_index, problem);
            fixed_response(500)
        });
        if has_shared_policies(route, rule) {
            mark_optional_kinds(resolver, listener);
        }
        let label =
            format!("{}/{}", route.id.name, rule.name.clone().unwrap_or_else(|| rule_index.to_string()));
        let matches = if rule.matches.is_empty() { &match_all[..] } else { &rule.matches };
        for (match_index, source) in matches.iter().enumerate() {
            let (conditions, rank) = match translate_match(source) {
                Ok(translated) => translated,
                Err(problem) => {
                    resolver.report.reject_rule(rule_index, problem);
                    continue;
                }
            };
            for host in &hosts {
                let name =
                    entry_name(&label, &(route.id.kind, &port.listener_name, host, rule_index, match_index));
                let placement = Placement { port, host, label: &label, name };
                let Err(Collision { mut problem, exposes_requests }) =
                    placement.serve(resolver, shared_hosts, (&conditions, rank), &action)
                else {
                    continue;
                };
                if exposes_requests && has_shared_policies(route, rule) {
                    denials.push(placement.deny(route, widen(conditions.clone()), rank));
                    problem += "; because the rule has policies, this namespace's routes respond with 500 to the requests that it might match";
                }
                resolver.report.reject_rule(rule_index, problem);
            }
        }
    }
}

/// Denies the paths of the protected rules of a route that is too large to be served.
pub(super) fn deny_oversized<'a>(
    route: &'a Object<Route>,
    listener: &ResolvedListener<'a>,
    port: &Port<'a>,
    denials: &mut Vec<Denial<'a>>,
) {
    let protected = route.spec.rules.iter().filter(|rule| has_shared_policies(route, rule));
    let Some(conditions) = covering_match(protected) else { return };
    for host in port.route_hosts(listener, &route.spec.hostnames) {
        let (label, name) = ("oversized", entry_name("oversized", &(&route.id, &port.listener_name, host)));
        denials.push(Placement { port, host, label, name }.deny(route, conditions.clone(), PathRank::Exact));
    }
}

/// Records in the part that a protected route depends on a kind whose permission is optional.
fn mark_optional_kinds(resolver: &mut BackendResolver<'_, '_>, listener: &ResolvedListener<'_>) {
    for kind in [resolver.route.id.kind, listener.owner.kind].into_iter().filter(|kind| kind.is_optional()) {
        resolver.builder.mark_protection_by(kind);
    }
}

/// The place of one match of a rule at one host.
struct Placement<'s, 'a> {
    port: &'s Port<'a>,
    host: &'a str,
    label: &'s str,
    name: String,
}

impl<'a> Placement<'_, 'a> {
    fn serve(
        &self,
        resolver: &mut BackendResolver<'a, '_>,
        shared_hosts: &SharedHosts<'a>,
        (conditions, rank): (&MatchSpec, PathRank),
        action: &RouteSpec,
    ) -> Result<(), Collision> {
        let shared =
            shared_hosts.get(self.port.node_port, self.host).filter(|_| matches!(rank, PathRank::Regex));
        let matches = match shared {
            Some(shared) => shared.rank_expression(resolver.route, conditions)?,
            None => vec![(conditions.clone(), rank)],
        };
        // A refused route must not keep the others out, because each leaves a denial in its place.
        let mut result = Ok(());
        for (index, (conditions, rank)) in matches.into_iter().enumerate() {
            let name = if index == 0 {
                self.name.clone()
            } else {
                entry_name(self.label, &(&self.name, &conditions))
            };
            let route = self.port.place_route(action.clone(), self.host, conditions, rank);
            result =
                result.and(resolver.builder.add_route(RouteSpec { name: Some(name), ..route }).map(drop));
        }
        result.map_err(|problem| Collision {
            problem,
            exposes_requests: resolver.builder.has_invalid_match(self.host, conditions),
        })
    }

    /// Returns the denial for `conditions`, in place of a match of `route` that has this `rank`.
    fn deny(&self, route: &'a Object<Route>, conditions: MatchSpec, rank: PathRank) -> Denial<'a> {
        let name = Some(entry_name(self.label, &(&self.name, &conditions)));
        let response = RouteSpec { name, ..fixed_response(500) };
        Denial::new(route, self.port.place_route(response, self.host, conditions, rank.raised()), rank)
    }
}

pub(super) fn has_shared_policies(route: &Object<Route>, rule: &Rule) -> bool {
    gogate_annotations(route).any(|name| name != FORWARD_AUTH_ANNOTATION)
        || has_backend_with_external_auth(rule)
        || rule.filters.iter().any(|filter| matches!(filter.r#type.as_str(), "ExtensionRef" | "ExternalAuth"))
}
