//! Expands an HTTPRoute or GRPCRoute into one gogate route for each combination of host and match.

use gogate_config::spec::{MatchSpec, RouteSpec};

use super::{
    backends::BackendResolver,
    external_auth::{FORWARD_AUTH_ANNOTATION, has_backend_with_external_auth},
    listeners::ResolvedListener,
    matches::{covering_match, translate_match, widen},
    ports::Port,
    precedence::PathRank,
    references::gogate_annotations,
    rules::translate_rule,
    shared_hosts::{Collision, Purpose, Remainder, SharedHost, SharedHosts},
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
            for host in &hosts {
                let name =
                    entry_name(&label, &(route.id.kind, &port.listener_name, host, rule_index, match_index));
                let placement = Placement { port, host, shared_hosts, label: &label, name };
                let Err(Collision { mut problem, exposed }) = placement.serve(resolver, source, &action)
                else {
                    continue;
                };
                if has_shared_policies(route, rule) && placement.deny(resolver, source, exposed) {
                    problem +=
                        "; because the rule has policies, the requests that it might match receive 500";
                }
                resolver.report.reject_rule(rule_index, problem);
            }
        }
    }
}

/// Denies the paths of the protected rules of a route that is too large to be served.
pub(super) fn deny_oversized<'a>(
    resolver: &mut BackendResolver<'a, '_>,
    listener: &ResolvedListener<'a>,
    port: &Port<'a>,
    shared_hosts: &SharedHosts<'a>,
) {
    let route = resolver.route;
    let protected = route.spec.rules.iter().filter(|rule| has_shared_policies(route, rule));
    let Some(conditions) = covering_match(protected) else { return };
    for host in port.route_hosts(listener, &route.spec.hostnames) {
        let (label, name) = ("oversized", entry_name("oversized", &(&route.id, &port.listener_name, host)));
        Placement { port, host, shared_hosts, label, name }.deny_match(
            resolver,
            &conditions,
            PathRank::RegexCopy,
        );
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
    shared_hosts: &'s SharedHosts<'a>,
    label: &'s str,
    name: String,
}

impl<'a> Placement<'_, 'a> {
    fn serve(
        &self,
        resolver: &mut BackendResolver<'a, '_>,
        source: &Match,
        action: &RouteSpec,
    ) -> Result<(), Collision> {
        let (conditions, rank) =
            translate_match(source).map_err(|problem| Collision { problem, exposed: Vec::new() })?;
        let levels = if matches!(rank, PathRank::Regex) { self.levels() } else { Vec::new() };
        let Remainder { general, contested } = match levels.first() {
            Some(shared) => shared.yield_to_others(resolver.route, &conditions, rank, Purpose::Serve)?,
            None => Remainder { general: Some(conditions), contested: Vec::new() },
        };
        let general = general.map(|conditions| self.place(action.clone(), conditions, rank));
        let copies = contested
            .into_iter()
            .map(|conditions| self.place_copy(action.clone(), conditions, PathRank::RegexCopy));
        // A refused route must not keep the others out, because each leaves a denial in its place.
        let mut result = Ok(());
        for route in general.into_iter().chain(copies) {
            result = result.and(resolver.builder.add_route(route).map(drop));
        }
        result.map_err(|problem| Collision { problem, exposed: Vec::new() })
    }

    /// Responds with 500 to the requests that a match would have protected. Returns whether there are any.
    fn deny(
        &self,
        resolver: &mut BackendResolver<'a, '_>,
        source: &Match,
        exposed: Vec<(MatchSpec, usize)>,
    ) -> bool {
        match translate_match(source) {
            Ok((conditions, rank)) if resolver.builder.has_invalid_match(self.host, &conditions) => {
                let (conditions, rank) = widen(conditions, rank);
                self.deny_match(resolver, &conditions, rank)
            }
            _ => {
                let denials = exposed
                    .into_iter()
                    .map(|(conditions, length)| (conditions, PathRank::Prefix(length + 1)));
                add_all(
                    resolver,
                    denials.map(|(conditions, rank)| self.place_copy(fixed_response(500), conditions, rank)),
                )
            }
        }
    }

    fn deny_match(
        &self,
        resolver: &mut BackendResolver<'a, '_>,
        conditions: &MatchSpec,
        rank: PathRank,
    ) -> bool {
        let levels = self.levels();
        if levels.is_empty() {
            return add_all(resolver, [self.place(fixed_response(500), conditions.clone(), rank)]);
        }
        let (mut denials, mut seen) = (Vec::new(), Vec::new());
        for level in levels {
            let (purpose, level_rank) = if level.name == self.host {
                (Purpose::Deny, rank)
            } else {
                (Purpose::DenyAtWiderHost, PathRank::First)
            };
            let matches: Vec<_> = match level.yield_to_others(resolver.route, conditions, rank, purpose) {
                Ok(Remainder { general, contested }) => {
                    general.into_iter().chain(contested).map(|own| (own, level_rank)).collect()
                }
                Err(Collision { exposed, .. }) => {
                    exposed.into_iter().map(|(own, length)| (own, PathRank::Prefix(length + 1))).collect()
                }
            };
            // The gateway refuses two routes with the same conditions, whatever their precedence.
            for (conditions, rank) in matches {
                if !seen.contains(&conditions) {
                    seen.push(conditions.clone());
                    let denial =
                        RouteSpec { name: Some(self.name_of_copy(&conditions)), ..fixed_response(500) };
                    // A denial has the precedence of the host whose routes it shields, so that more specific routes keep their requests.
                    denials.push(self.port.place_route_among(
                        denial,
                        [self.host, level.name],
                        conditions,
                        rank,
                    ));
                }
            }
        }
        add_all(resolver, denials)
    }

    fn levels(&self) -> Vec<&SharedHost<'a>> {
        self.shared_hosts.levels(self.port.node_port, self.host)
    }

    fn place(&self, action: RouteSpec, conditions: MatchSpec, rank: PathRank) -> RouteSpec {
        RouteSpec {
            name: Some(self.name.clone()),
            ..self.port.place_route(action, self.host, conditions, rank)
        }
    }

    fn place_copy(&self, action: RouteSpec, conditions: MatchSpec, rank: PathRank) -> RouteSpec {
        RouteSpec { name: Some(self.name_of_copy(&conditions)), ..self.place(action, conditions, rank) }
    }

    fn name_of_copy(&self, conditions: &MatchSpec) -> String {
        entry_name(self.label, &(&self.name, conditions))
    }
}

/// Returns whether any of the routes was added.
fn add_all(resolver: &mut BackendResolver<'_, '_>, routes: impl IntoIterator<Item = RouteSpec>) -> bool {
    routes.into_iter().filter_map(|route| resolver.builder.add_route(route).ok()).count() > 0
}

pub(super) fn has_shared_policies(route: &Object<Route>, rule: &Rule) -> bool {
    gogate_annotations(route).any(|name| name != FORWARD_AUTH_ANNOTATION)
        || has_backend_with_external_auth(rule)
        || rule.filters.iter().any(|filter| matches!(filter.r#type.as_str(), "ExtensionRef" | "ExternalAuth"))
}
