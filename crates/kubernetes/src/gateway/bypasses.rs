//! Warns about a path that a route protects for many hosts, if an open route that names one of these hosts serves the path instead.
//!
//! The Gateway API prescribes this precedence. The author of the protected route expects its protection on all hosts, however.

use std::collections::{BTreeMap, HashMap};

use gogate_config::path_regex;

use super::{
    attachment::{Attachment, listeners_of},
    copies::ListenerIndex,
    hostnames::{covers, intersect},
    instance::GatewayInstance,
    matches::specificity_of,
    precedence::PathRank,
    rules::is_protected_rule,
    shared_hosts::valid_matches,
};
use crate::{
    resources::{
        Kind, ObjectId,
        object::Object,
        routes::{Route, Rule},
    },
    status::Warning,
};

/// One match of a route.
struct RoutePath<'a> {
    route: &'a Object<Route>,
    rule: &'a Rule,
    rank: PathRank,
    /// The path or prefix, or the texts with which the matches of an expression begin.
    texts: Vec<String>,
    has_conditions: bool,
}

impl<'a> RoutePath<'a> {
    fn all_of(route: &'a Object<Route>) -> impl Iterator<Item = Self> {
        route.spec.rules.iter().flat_map(move |rule| {
            valid_matches(rule).map(move |(_, conditions, rank)| {
                let has_conditions = specificity_of(&conditions) != [0; 3];
                let literal = || vec![conditions.path.or(conditions.path_prefix).unwrap_or_default()];
                let texts = conditions.path_regex.as_deref().map_or_else(literal, path_regex::beginnings);
                Self { route, rule, rank, texts, has_conditions }
            })
        })
    }

    /// An expression is assumed to accept every path that has one of its beginnings.
    fn accepts(&self, path: &str) -> bool {
        self.texts.iter().filter_map(|text| path.strip_prefix(text)).any(|rest| match self.rank {
            PathRank::Exact => rest.is_empty(),
            PathRank::Prefix(_) => rest.is_empty() || rest.starts_with('/'),
            PathRank::Regex => true,
        })
    }

    fn is_protected(&self) -> bool {
        is_protected_rule(self.route, self.rule)
    }

    /// Returns whether this match forwards to the application of `guard`. A rule without backends guards its whole namespace.
    fn reaches_application_of(&self, guard: &Self) -> bool {
        let services = |own: &Self| {
            let references = own.rule.backend_refs.iter().map(|backend| &backend.reference);
            Vec::from_iter(
                references.filter_map(|reference| reference.target(Kind::Service, own.route.namespace())),
            )
        };
        let guarded = services(guard);
        services(self).iter().any(|own| {
            guarded.contains(own) || guarded.is_empty() && own.name.namespace == guard.route.namespace()
        })
    }
}

/// Returns at most one warning for each protected route. `attachments` has those of each of the `routes`.
pub(super) fn warnings(
    routes: &[&Object<Route>],
    attachments: &[Vec<Attachment<'_>>],
    gateways: &[GatewayInstance<'_>],
) -> Vec<Warning> {
    let attached = || routes.iter().copied().zip(attachments);
    let hosts_of = |route, (gateway, listener): ListenerIndex| {
        let route: &Object<Route> = route;
        intersect(&gateways[gateway].listeners[listener].spec.hostname, &route.spec.hostnames)
    };
    let is_wildcard = |host: &str| host.is_empty() || host.starts_with('*');
    let mut guards = HashMap::<_, Vec<_>>::new();
    for (route, attachments) in attached() {
        if !route.spec.rules.iter().any(|rule| is_protected_rule(route, rule)) {
            continue;
        }
        for listener in listeners_of(attachments) {
            for wildcard in hosts_of(route, listener).into_iter().filter(|host| is_wildcard(host)) {
                // A protected `/` is a default, to which a named host is a deliberate exception.
                let paths = RoutePath::all_of(route).filter(|own| own.is_protected() && !own.accepts("/"));
                guards.entry(listener).or_default().extend(paths.map(|path| (wildcard, path)));
            }
        }
    }
    if guards.values().all(Vec::is_empty) {
        return Vec::new();
    }

    let mut named = BTreeMap::<_, Vec<_>>::new();
    for (route, attachments) in attached().filter(|(route, _)| !route.spec.hostnames.is_empty()) {
        for listener in listeners_of(attachments).filter(|listener| guards.contains_key(listener)) {
            hosts_of(route, listener)
                .into_iter()
                .for_each(|host| named.entry((listener, host)).or_default().push(route));
        }
    }
    let mut messages = BTreeMap::new();
    for ((listener, host), routes) in named {
        let paths = Vec::from_iter(routes.into_iter().flat_map(RoutePath::all_of));
        for (wildcard, guard) in &guards[&listener] {
            if *wildcard == host || !covers(wildcard, host) || messages.contains_key(&guard.route.id) {
                continue;
            }
            if let Some((open, path)) = find_bypass(guard, &paths) {
                let message = format!(
                    "the route does not protect {host}{path}, because {} names that host; add the rule to a route that names {host}",
                    open.route.id
                );
                messages.insert(&guard.route.id, message);
            }
        }
    }
    let warning =
        |(object, message): (&ObjectId, _)| Warning { object: object.clone(), reason: "Bypassed", message };
    messages.into_iter().map(warning).collect()
}

/// Returns an open match among the `paths` of one host that receives requests of `guard`, and the path of such a request.
fn find_bypass<'s, 'a>(
    guard: &'s RoutePath<'a>,
    paths: &'s [RoutePath<'a>],
) -> Option<(&'s RoutePath<'a>, &'s str)> {
    paths.iter().filter(|own| !own.is_protected() && own.reaches_application_of(guard)).find_map(|open| {
        let is_closed = |path: &str| {
            let mut closing = paths.iter().filter(|own| own.is_protected() && own.accepts(path));
            closing.any(|own| {
                own.rank.value() >= open.rank.value() && (guard.has_conditions || !own.has_conditions)
            })
        };
        let mut samples = guard.texts.iter().chain(&open.texts);
        let path = samples.find(|path| guard.accepts(path) && open.accepts(path) && !is_closed(path))?;
        Some((open, path.as_str()))
    })
}
