//! Expands an HTTPRoute or GRPCRoute into one gogate route for each combination of host and match.

use gogate_config::spec::{MatchSpec, RouteSpec};

use super::{
    backends::BackendResolver,
    external_auth::{FORWARD_AUTH_ANNOTATION, has_backend_with_external_auth},
    listeners::ResolvedListener,
    matches::{PathRank, translate_match, widen},
    ports::Port,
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
        let label =
            format!("{}/{}", route.id.name, rule.name.clone().unwrap_or_else(|| rule_index.to_string()));
        let matches = if rule.matches.is_empty() { &match_all[..] } else { &rule.matches };
        for (match_index, source) in matches.iter().enumerate() {
            for host in &hosts {
                let name =
                    entry_name(&label, &(route.id.kind, &port.listener_name, host, rule_index, match_index));
                let shared = shared_hosts.get(port.node_port, host);
                let placement = Placement { port, host, shared, label: &label, name };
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

/// The place of one match of a rule at one host.
struct Placement<'s, 'a> {
    port: &'s Port<'a>,
    host: &'a str,
    shared: Option<&'s SharedHost<'a>>,
    label: &'s str,
    name: String,
}

impl Placement<'_, '_> {
    fn serve(
        &self,
        resolver: &mut BackendResolver<'_, '_>,
        source: &Match,
        action: &RouteSpec,
    ) -> Result<(), Collision> {
        let matched =
            translate_match(source).map_err(|problem| Collision { problem, exposed: Vec::new() })?;
        self.add(resolver, matched, action, Purpose::Serve)
    }

    /// Responds with 500 to the requests that a match would have protected. Returns whether there are any.
    fn deny(
        &self,
        resolver: &mut BackendResolver<'_, '_>,
        source: &Match,
        mut exposed: Vec<(MatchSpec, usize)>,
    ) -> bool {
        if let Ok((conditions, rank)) = translate_match(source)
            && resolver.builder.has_invalid_match(self.host, &conditions)
        {
            match self.add(resolver, widen(conditions, rank), &fixed_response(500), Purpose::Deny) {
                Ok(()) => return true,
                Err(collision) => exposed = collision.exposed,
            }
        }
        let mut is_denied = false;
        for (conditions, length) in exposed {
            let denial = self.place_copy(fixed_response(500), conditions, PathRank::Prefix(length + 1));
            is_denied |= resolver.builder.add_route(denial).is_ok();
        }
        is_denied
    }

    fn add(
        &self,
        resolver: &mut BackendResolver<'_, '_>,
        (conditions, rank): (MatchSpec, PathRank),
        action: &RouteSpec,
        purpose: Purpose,
    ) -> Result<(), Collision> {
        let Remainder { general, contested } = match self.shared {
            Some(shared) => shared.yield_to_older(resolver.route, &conditions, rank, purpose)?,
            None => Remainder { general: Some(conditions), contested: Vec::new() },
        };
        let general = general.map(|conditions| RouteSpec {
            name: Some(self.name.clone()),
            ..self.port.place_route(action.clone(), self.host, conditions, rank)
        });
        let copy_rank = if matches!(rank, PathRank::Regex) { PathRank::RegexCopy } else { rank };
        let copies =
            contested.into_iter().map(|conditions| self.place_copy(action.clone(), conditions, copy_rank));
        // A refused route must not keep the others out, because each leaves a denial in its place.
        let mut result = Ok(());
        for route in general.into_iter().chain(copies) {
            result = result.and(resolver.builder.add_route(route).map(drop));
        }
        result.map_err(|problem| Collision { problem, exposed: Vec::new() })
    }

    fn place_copy(&self, action: RouteSpec, conditions: MatchSpec, rank: PathRank) -> RouteSpec {
        let name = Some(entry_name(self.label, &(&self.name, &conditions)));
        RouteSpec { name, ..self.port.place_route(action, self.host, conditions, rank) }
    }
}

fn has_shared_policies(route: &Object<Route>, rule: &Rule) -> bool {
    gogate_annotations(route).any(|name| name != FORWARD_AUTH_ANNOTATION)
        || has_backend_with_external_auth(rule)
        || rule.filters.iter().any(|filter| matches!(filter.r#type.as_str(), "ExtensionRef" | "ExternalAuth"))
}
