//! Expands an HTTPRoute or GRPCRoute into one gogate route for each combination of host and match.

use gogate_config::spec::RouteSpec;

use super::{
    backends::BackendResolver, listeners::ResolvedListener, matches::translate_match, ports::Port,
    rules::translate_rule,
};
use crate::{
    part::{names::entry_name, values::fixed_response},
    resources::routes::Match,
};

pub(super) fn add_routes<'a>(
    resolver: &mut BackendResolver<'a, '_>,
    listener: &ResolvedListener<'a>,
    port: &Port<'a>,
) {
    let route = resolver.route;
    let hosts = port.route_hosts(listener, &route.spec.hostnames);
    let match_all = [Match::default()];
    for (rule_index, rule) in route.spec.rules.iter().enumerate() {
        // An invalid rule keeps its matches, because its requests must not reach a rule with less protection.
        let action = translate_rule(resolver, rule, listener.spec).unwrap_or_else(|problem| {
            resolver.report.reject_rule(rule_index, problem);
            fixed_response(500)
        });
        let label =
            format!("{}/{}", route.id.name, rule.name.clone().unwrap_or_else(|| rule_index.to_string()));
        let matches = if rule.matches.is_empty() { &match_all[..] } else { &rule.matches };
        for (match_index, source) in matches.iter().enumerate() {
            for host in &hosts {
                let added = translate_match(source).and_then(|(conditions, rank)| {
                    let name = entry_name(
                        &label,
                        &(route.id.kind, &port.listener_name, host, rule_index, match_index),
                    );
                    resolver.builder.add_route(RouteSpec {
                        name: Some(name),
                        ..port.place_route(action.clone(), host, conditions, rank)
                    })
                });
                if let Err(problem) = added {
                    resolver.report.reject_rule(rule_index, problem);
                }
            }
        }
    }
}
