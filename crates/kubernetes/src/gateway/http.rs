//! Expands an HTTPRoute or GRPCRoute into one gogate route for each combination of host and match.

use gogate_config::spec::{MatchSpec, RouteSpec};

use super::{
    attachment::DeniedHostname,
    backends::BackendResolver,
    blocks::{BlockedPaths, blocking_matches, blocks, can_be_widened},
    denials::{Denial, DenialCause},
    exclusions::EXCLUSIONS_MAX,
    hostnames::is_wildcard,
    listeners::ResolvedListener,
    matches::{covering_match, is_catch_all, matches_of_rule, translate_match, widen},
    named_hosts::{Contender, NamedHost, NamedHosts},
    overrides::SharedExpression,
    ports::Port,
    precedence::PathRank,
    rules::{has_policies, is_protected_rule, translate_rule},
    shared_hosts::SharedHosts,
};
use crate::{
    part::{
        PartBuilder, Tier,
        names::{derived_name, entry_name},
        values::fixed_response,
    },
    resources::{
        object::Object,
        routes::{Match, Route},
    },
};

/// The effects of one object on the other routes of its namespace, which apply once all routes are known.
#[derive(Default)]
pub(super) struct Adjustments {
    pub expressions: Vec<SharedExpression>,
    pub denials: Vec<Denial>,
}

/// The other routes on which the translation of a route depends.
pub(super) struct Neighbours<'a> {
    pub shared_hosts: SharedHosts<'a>,
    pub named_hosts: NamedHosts<'a>,
}

pub(super) fn add_routes<'a>(
    resolver: &mut BackendResolver<'a, '_>,
    listener: &ResolvedListener<'a>,
    port: &Port<'a>,
    Neighbours { shared_hosts, named_hosts }: &Neighbours<'a>,
    adjustments: &mut Adjustments,
) {
    let route = resolver.route;
    let hosts = port.route_hosts(&listener.spec.hostname, &route.spec.hostnames);
    for (rule_index, rule) in route.spec.rules.iter().enumerate() {
        // An invalid rule keeps its matches, because its requests must not reach a rule with less protection.
        let action = translate_rule(resolver, rule, rule_index, listener.spec).unwrap_or_else(|problem| {
            resolver.report.reject_rule(rule_index, problem);
            fixed_response(500)
        });
        let label =
            format!("{}/{}", route.id.name, rule.name.clone().unwrap_or_else(|| rule_index.to_string()));
        for (match_index, source) in matches_of_rule(rule).iter().enumerate() {
            let is_restricted = has_policies(route, rule);
            let is_blocked = blocks(resolver.builder, route, rule, source);
            if is_restricted || is_blocked {
                mark_optional_kinds(resolver, listener);
            }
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
                let action = RouteSpec { name: Some(name), ..action.clone() };
                let placement = Placement {
                    port,
                    host,
                    named_host: named_hosts.get(port.node_port, host),
                    shared_hosts,
                    is_protected: is_protected_rule(route, rule),
                    needs_denial: is_restricted || is_blocked && can_be_widened(source),
                };
                let Err(problem) = placement.serve(resolver, action, (&conditions, rank), adjustments) else {
                    continue;
                };
                resolver.report.reject_rule(rule_index, problem);
            }
        }
    }
}

/// Denies the requests that a route restricts or blocks, while it cannot be served through the `denied` listener.
pub(super) fn deny_unserved_rules<'a>(
    builder: &PartBuilder<'_>,
    route: &'a Object<Route>,
    denied: &DeniedHostname<'a>,
    port: &Port<'a>,
    tier: Tier,
    adjustments: &mut Adjustments,
) {
    // The routes that name a host precede a catch-all without host names on a working listener too.
    let counts = |source: &&Match| denied.cause != DenialCause::WiderHost || !is_catch_all(source);
    let with_policies = route.spec.rules.iter().filter(|rule| has_policies(route, rule));
    let restricted = covering_match(with_policies.flat_map(matches_of_rule).filter(counts));
    let blocked = BlockedPaths::group(blocking_matches(builder, route).filter(counts));
    let matches = (restricted.into_iter().map(|own| (own, None)))
        .chain(blocked.into_iter().map(|own| (own.to_match(), Some(own))));
    let label = format!("{}/unserved", route.id.name);
    let is_behind_named_routes = denied.cause == DenialCause::WiderHostBehindNamedRoutes;
    let mut hosts = port.route_hosts(denied.hostname, &route.spec.hostnames);
    // The route is served under each exact host that it names below the absent listener's host name.
    let is_served = |host: &str| !is_wildcard(host) && route.spec.hostnames.iter().any(|own| own == host);
    hosts.retain(|host| !(is_behind_named_routes && is_served(host)));
    for (index, (conditions, blocked)) in matches.enumerate() {
        for host in &hosts {
            let name =
                entry_name(&label, &(&route.id, &port.listener_name, host, is_behind_named_routes, index));
            let mut denial = denial(port, host, name, conditions.clone(), (tier, PathRank::Exact));
            (denial.cause, denial.blocked) = (denied.cause, blocked.clone());
            denial.listener_hostname = denied.hostname.to_owned();
            adjustments.denials.push(denial);
        }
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
    /// Is `None` if the host has only one tier.
    named_host: Option<&'s NamedHost<'a>>,
    shared_hosts: &'s SharedHosts<'a>,
    is_protected: bool,
    /// Whether the requests of the match are denied if the match is invalid.
    needs_denial: bool,
}

impl<'a> Placement<'_, 'a> {
    fn serve(
        &self,
        resolver: &mut BackendResolver<'a, '_>,
        action: RouteSpec,
        (conditions, rank): (&MatchSpec, PathRank),
        adjustments: &mut Adjustments,
    ) -> Result<(), String> {
        let Self { port, host, named_host, is_protected, needs_denial, .. } = *self;
        let (route, merges_namespaces) = (resolver.route, resolver.builder.settings.merge_namespaces);
        let group = named_host.map(|named| named.sharing_group_of(route)).unwrap_or_default();
        let shared =
            self.shared_hosts.get(port.node_port, host, group).filter(|_| matches!(rank, PathRank::Regex));
        let share = shared.map(|shared| shared.share_of(route, conditions)).transpose();
        let own_rank = if let Ok(Some(Some(share))) = &share { share.rank } else { rank };
        let contender =
            Contender { route, conditions, rank, shared_rank: own_rank, is_protected, merges_namespaces };
        let (tier, exclusions) = named_host.map(|named| named.place(&contender)).unwrap_or_default();
        let name = action.name.clone().unwrap_or_default();
        let denial_of =
            |conditions| denial(port, host, derived_name(&name, "denial"), conditions, (tier, rank));
        let share = share
            .inspect_err(|_| adjustments.denials.extend(needs_denial.then(|| denial_of(conditions.clone()))))?
            .flatten();
        let mut own_conditions =
            share.as_ref().map_or_else(|| Some(conditions.clone()), |share| share.conditions.clone());
        if let Some(own) = &mut own_conditions {
            for exclusion in exclusions {
                if own.not.len() < EXCLUSIONS_MAX && !own.not.contains(&exclusion) {
                    own.not.push(exclusion);
                }
            }
        }
        let expression = share.map(|share| {
            SharedExpression::new(
                port.place_route(action.clone(), host, conditions.clone(), (tier, own_rank)),
                &share,
                is_protected,
            )
        });
        let route = own_conditions.map(|own| port.place_route(action, host, own, (tier, own_rank)));
        match route.map(|route| resolver.builder.add_route(route)).transpose() {
            Err(problem) if needs_denial && resolver.builder.has_invalid_match(host, conditions) => {
                adjustments.denials.push(denial_of(widen(conditions.clone())));
                Err(problem
                    + "; because the rule has policies or blocks a path, this namespace's routes respond with 500 to the requests that it might match")
            }
            result => {
                adjustments.expressions.extend(expression);
                result.map(drop)
            }
        }
    }
}

/// Returns the denial for `conditions`, in place of a match that has this `rank`.
fn denial(
    port: &Port<'_>,
    host: &str,
    name: String,
    conditions: MatchSpec,
    (tier, rank): (Tier, PathRank),
) -> Denial {
    let response = RouteSpec { name: Some(name), ..fixed_response(500) };
    Denial::new(port.place_route(response, host, conditions, (tier, rank.raised())), rank)
}
