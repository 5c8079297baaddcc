//! Warns about a path that a route protects for many hosts, if an open route that names one of these hosts serves the path instead.
//!
//! The Gateway API prescribes this precedence. The author of the protected route expects its protection on all hosts, however.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, HashMap},
};

use gogate_config::path_regex;

use super::{
    attachment::{Attachment, listeners_of},
    blocks::{blocks, needs_denials},
    copies::ListenerIndex,
    hostnames::{covers, intersect, is_wildcard},
    instance::GatewayInstance,
    matches::{matches_of_rule, specificity_of, translate_match},
    precedence::PathRank,
    rules::{has_policies, is_block},
};
use crate::{
    part::PartBuilder,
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
    regex: Option<String>,
    has_conditions: bool,
    /// Whether the match restricts or blocks its requests.
    is_protected: bool,
    /// Whether the match accepts every path.
    is_default: bool,
}

impl<'a> RoutePath<'a> {
    fn all_of(builder: &PartBuilder<'_>, route: &'a Object<Route>) -> Vec<Self> {
        let sources =
            route.spec.rules.iter().flat_map(|rule| matches_of_rule(rule).iter().map(move |own| (rule, own)));
        let path_of = |(rule, source)| {
            let (conditions, rank) = translate_match(source).ok()?;
            let has_conditions = specificity_of(&conditions) != [0; 3];
            let literal = || vec![conditions.path.or(conditions.path_prefix).unwrap_or_default()];
            Some(Self {
                route,
                rule,
                rank,
                texts: conditions.path_regex.as_deref().map_or_else(literal, path_regex::beginnings),
                regex: conditions.path_regex.clone(),
                has_conditions,
                is_protected: has_policies(route, rule) || blocks(builder, route, rule, source),
                is_default: rank.value() == 0
                    || matches!(conditions.path_regex.as_deref(), Some("/.*" | ".*")),
            })
        };
        sources.filter_map(path_of).collect()
    }

    /// An expression is assumed to accept every path that has one of its beginnings.
    fn accepts(&self, path: &str) -> bool {
        self.texts.iter().filter_map(|text| path.strip_prefix(text)).any(|rest| match self.rank {
            PathRank::Exact => rest.is_empty(),
            PathRank::Prefix(_) => rest.is_empty() || rest.starts_with('/'),
            PathRank::Regex => true,
        })
    }

    /// An expression without a literal beginning, such as that for a file extension, counts only if `guard` has the same one.
    fn probably_accepts(&self, path: &str, guard: &Self) -> bool {
        self.accepts(path)
            && (self.regex.is_none()
                || self.regex == guard.regex
                || self.texts.iter().all(|text| text.len() > 1))
    }

    /// Returns whether this match forwards to the application of `guard` without protection. A route that only blocks guards all
    /// applications, and any other rule without backends those of its namespace.
    fn exposes(&self, guard: &Self) -> bool {
        let services = |own: &Self| {
            let references = own.rule.backend_refs.iter().map(|backend| &backend.reference);
            Vec::from_iter(
                references.filter_map(|reference| reference.target(Kind::Service, own.route.namespace())),
            )
        };
        let guarded = services(guard);
        let is_guarded = |own: &ObjectId| {
            if has_policies(guard.route, guard.rule) {
                guarded.contains(own)
            } else {
                own.name.namespace == guard.route.namespace() || guard.route.spec.rules.iter().all(is_block)
            }
        };
        !self.is_protected && services(self).iter().any(is_guarded)
    }
}

/// Returns at most one warning for each protected route. `attachments` has those of each of the `routes`.
pub(super) fn warnings(
    builder: &PartBuilder<'_>,
    routes: &[&Object<Route>],
    attachments: &[Vec<Attachment<'_>>],
    gateways: &[GatewayInstance<'_>],
) -> Vec<Warning> {
    let attached = || routes.iter().copied().zip(attachments);
    let hosts_of = |route, (gateway, listener): ListenerIndex| {
        let route: &Object<Route> = route;
        intersect(&gateways[gateway].listeners[listener].spec.hostname, &route.spec.hostnames)
    };
    let mut guarding = HashMap::<_, Vec<_>>::new();
    for (route, attachments) in attached() {
        let names = &route.spec.hostnames;
        let has_wildcard = names.is_empty() || names.iter().any(|name| is_wildcard(name));
        let is_http = matches!(route.id.kind, Kind::HttpRoute | Kind::GrpcRoute);
        if !(is_http && has_wildcard && needs_denials(builder, route)) {
            continue;
        }
        for listener in listeners_of(attachments) {
            for wildcard in hosts_of(route, listener).into_iter().filter(|host| is_wildcard(host)) {
                guarding.entry(listener).or_default().push((
                    wildcard,
                    route,
                    RoutePath::all_of(builder, route),
                ));
            }
        }
    }
    if guarding.is_empty() {
        return Vec::new();
    }

    let mut named = BTreeMap::<_, Vec<_>>::new();
    for (route, attachments) in attached().filter(|(route, _)| !route.spec.hostnames.is_empty()) {
        for listener in listeners_of(attachments).filter(|listener| guarding.contains_key(listener)) {
            for host in hosts_of(route, listener) {
                named.entry((listener, host)).or_default().push(route);
            }
        }
    }
    let mut messages = BTreeMap::new();
    for ((listener, host), routes) in named {
        let paths = LazyCell::new(|| {
            Vec::from_iter(routes.iter().flat_map(|route| RoutePath::all_of(builder, route)))
        });
        for (wildcard, route, own_paths) in &guarding[&listener] {
            if *wildcard == host || !covers(wildcard, host) || messages.contains_key(&route.id) {
                continue;
            }
            // A protected `/` is a default, to which a named host is a deliberate exception.
            let mut guards = own_paths.iter().filter(|own| own.is_protected && !own.is_default);
            if let Some(open) = guards.find_map(|guard| find_bypass(guard, own_paths, &paths)) {
                let message = format!(
                    "a rule that restricts or blocks requests does not apply to {host}, because {} names that host; add the rule to a \
                     route that names {host}",
                    open.route.id
                );
                messages.insert(&route.id, message);
            }
        }
    }
    let warning =
        |(object, message): (&ObjectId, _)| Warning { object: object.clone(), reason: "Bypassed", message };
    messages.into_iter().map(warning).collect()
}

/// Returns an open match among the `paths` of one host that receives requests of `guard`. `siblings` has all matches of the guard's route.
fn find_bypass<'s, 'a>(
    guard: &RoutePath<'a>,
    siblings: &[RoutePath<'a>],
    paths: &'s [RoutePath<'a>],
) -> Option<&'s RoutePath<'a>> {
    paths.iter().filter(|own| own.exposes(guard)).find(|open| {
        let is_exception = |path: &str| {
            siblings.iter().any(|own| {
                !own.is_protected
                    && own.rank.value() > guard.rank.value()
                    && own.probably_accepts(path, guard)
            })
        };
        let is_closed = |path: &str| {
            let preceding = paths
                .iter()
                .filter(|own| own.rank.value() >= open.rank.value() && own.probably_accepts(path, guard));
            preceding.filter(|own| guard.has_conditions || !own.has_conditions).any(|own| !own.exposes(guard))
        };
        let mut samples =
            guard.texts.iter().chain(&open.texts).flat_map(|text| [text.clone(), format!("{text}/~")]);
        samples.any(|path| {
            guard.accepts(&path) && open.accepts(&path) && !is_exception(&path) && !is_closed(&path)
        })
    })
}
