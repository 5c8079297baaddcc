//! Explains why the closest routes did not match a request.
//!
//! Each condition is tested alone in a [`RouteIndex`], so that no matching rule is duplicated here. Header
//! and parameter values are never reported, because they may be secrets. The list is bounded, and the cost
//! depends only on the number of routes.

use std::cmp::Reverse;

use gogate_config::{
    document::{HostPattern, Match, PathPattern, Route, ValueRegex, Wanted},
    problem::shown,
};
use serde::Serialize;

use crate::routing::route_match::{LookupResult, MatchRequest, RouteIndex};

/// Maximum number of routes in an explanation.
const LISTED_ROUTES_MAX: usize = 10;

/// Maximum number of listed routes that match but lose by precedence.
const LOWER_PRECEDENCE_ROUTES_MAX: usize = 3;

/// Maximum number of `path_regex` routes examined, because each expression must be compiled.
const EXAMINED_REGEX_ROUTES_MAX: usize = 100;

/// A route that was not selected for a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Rejected {
    /// The route's name.
    pub route: String,
    /// The reason why the route was not selected.
    pub because: String,
}

/// A single match condition of a route.
#[derive(Debug, Clone, Copy)]
enum Condition<'a> {
    Listeners(&'a Route),
    Host(&'a HostPattern, bool),
    Path(&'a PathPattern),
    Header(&'a (String, Wanted)),
    Query(&'a (String, Wanted)),
    Methods(&'a [String]),
    HostRegex(&'a ValueRegex),
    Cookie(&'a (String, Wanted)),
    /// An item of `match.not`, with its index.
    Exclusion(usize, &'a Match),
}

/// Lists the routes that came closest to handling the request, except the selected route `taken_by`. Matching
/// routes of lower precedence come first, followed by routes that almost match.
pub(crate) fn rejected(
    routes: &[Route],
    listener: &str,
    request: &MatchRequest<'_>,
    taken_by: Option<usize>,
) -> Vec<Rejected> {
    let (mut next, mut others) = (Vec::new(), Vec::new());
    let mut expressions = 0;
    for (position, route) in routes.iter().enumerate().filter(|(position, _)| Some(*position) != taken_by) {
        if let PathPattern::Regex(_) = route.matches.path {
            expressions += 1;
            if expressions > EXAMINED_REGEX_ROUTES_MAX {
                continue;
            }
        }
        let unmet = unmet_conditions(route, listener, request);
        if unmet.is_empty() { next.push(position) } else { others.push((unmet, position)) }
    }
    let mut listed = Vec::new();
    let winner = taken_by.and_then(|position| routes.get(position));
    while let Some(winner) = winner.filter(|_| listed.len() < LOWER_PRECEDENCE_ROUTES_MAX) {
        let index = RouteIndex::from_match_conditions(
            next.iter().map(|position| (*position, &routes[*position].matches)),
        );
        let Ok(LookupResult::Route(best)) = index.map(|index| index.find(request)) else { break };
        next.retain(|position| *position != best);
        let reason = precedence_reason(&winner.matches, &routes[best].matches, request);
        let because = format!("{} takes precedence: {reason}", winner.name);
        listed.push(Rejected { route: routes[best].name.clone(), because });
    }
    others.sort_by_cached_key(|(unmet, position)| {
        let distances: Vec<u8> = unmet.iter().map(Condition::mismatch_severity).collect();
        (distances, Reverse(host_and_path_similarity(&routes[*position].matches, request)), *position)
    });
    let nearest = others.iter().take(LISTED_ROUTES_MAX - listed.len()).map(|(unmet, position)| {
        let reasons: Vec<String> =
            unmet.iter().map(|condition| condition.mismatch_reason(listener, request)).collect();
        Rejected { route: routes[*position].name.clone(), because: reasons.join("; ") }
    });
    listed.extend(nearest);
    listed
}

/// Returns the route's conditions that the request fails, the most significant first.
fn unmet_conditions<'a>(route: &'a Route, listener: &str, request: &MatchRequest<'_>) -> Vec<Condition<'a>> {
    let Match {
        host,
        one_level,
        path,
        methods,
        headers,
        query,
        host_regex,
        cookies,
        not,
        priority: _,
        path_rank: _,
        redirects: _,
    } = &route.matches;
    let mut conditions =
        vec![Condition::Listeners(route), Condition::Host(host, *one_level), Condition::Path(path)];
    conditions.extend(host_regex.iter().map(Condition::HostRegex));
    conditions.extend(headers.iter().map(Condition::Header));
    conditions.extend(query.iter().map(Condition::Query));
    conditions.extend(cookies.iter().map(Condition::Cookie));
    conditions.extend(not.iter().enumerate().map(|(index, excluded)| Condition::Exclusion(index, excluded)));
    conditions.push(Condition::Methods(methods));
    conditions.retain(|condition| !condition.is_met(listener, request));
    conditions
}

/// Returns the reason why `first` takes precedence over `second` when both match.
fn precedence_reason(first: &Match, second: &Match, request: &MatchRequest<'_>) -> &'static str {
    type CopyConditionFn = fn(&mut Match, &Match);
    let steps: [(CopyConditionFn, &str); 8] = [
        (|part, whole| part.priority = whole.priority, "its priority is higher"),
        (
            |part, whole| (part.host, part.one_level) = (whole.host.clone(), whole.one_level),
            "its host is more specific",
        ),
        (
            |part, whole| (part.path, part.path_rank) = (whole.path.clone(), whole.path_rank),
            if first.path_rank > 0 { "its path_rank is higher" } else { "its path is more specific" },
        ),
        (|part, whole| part.host_regex.clone_from(&whole.host_regex), "it has a host_regex"),
        (|part, whole| part.methods.clone_from(&whole.methods), "it asks for a method"),
        (|part, whole| part.headers.clone_from(&whole.headers), "it asks for more headers"),
        (|part, whole| part.query.clone_from(&whole.query), "it asks for more query parameters"),
        (
            |part, whole| (part.cookies, part.not) = (whole.cookies.clone(), whole.not.clone()),
            "it has more cookie conditions and exclusions",
        ),
    ];
    let (mut one, mut other) = (Match::default(), Match::default());
    for (add, reason) in steps {
        add(&mut one, first);
        add(&mut other, second);
        // Index the losing route (`other`) first, so that it wins a tie. If the lookup still returns the
        // winning route, the condition just added explains its precedence.
        let index = RouteIndex::from_match_conditions([(1, &other), (0, &one)]);
        if index.is_ok_and(|index| index.find(request) == LookupResult::Route(0)) {
            return reason;
        }
    }
    "it comes first in the document"
}

/// Scores how closely a route resembles the request: the length of the common path prefix plus the common
/// host suffix.
fn host_and_path_similarity(matches: &Match, request: &MatchRequest<'_>) -> usize {
    let path = match &matches.path {
        PathPattern::Any => "",
        PathPattern::Exact(path) | PathPattern::Prefix(path) | PathPattern::Regex(path) => path,
    };
    let host = match &matches.host {
        HostPattern::Any => "",
        HostPattern::Exact(host) | HostPattern::Wildcard(host) => host,
    };
    let path = path.bytes().zip(request.path.bytes()).take_while(|(own, request)| own == request);
    let host = host.bytes().rev().zip(request.host.bytes().rev());
    path.count() + host.take_while(|(own, request)| own.eq_ignore_ascii_case(request)).count()
}

/// Describes a failed header or parameter condition without its value, which may be a secret.
fn describe_unmet_condition(kind: &str, name: &str, is_there: bool) -> String {
    let what = if is_there { "another value of the" } else { "the" };
    format!("it requires {what} {kind} {}", shown(name))
}

impl Condition<'_> {
    /// Returns whether a route with only this condition would match the request.
    fn is_met(&self, listener: &str, request: &MatchRequest<'_>) -> bool {
        let mut alone = Match::default();
        match self {
            Self::Listeners(route) => return route.is_on(listener),
            Self::Host(host, one_level) => (alone.host, alone.one_level) = ((*host).clone(), *one_level),
            Self::Path(path) => alone.path.clone_from(path),
            Self::Header(header) => alone.headers.push((*header).clone()),
            Self::Query(parameter) => alone.query.push((*parameter).clone()),
            Self::Methods(methods) => alone.methods.extend_from_slice(methods),
            Self::HostRegex(regex) => alone.host_regex = Some((*regex).clone()),
            Self::Cookie(cookie) => alone.cookies.push((*cookie).clone()),
            Self::Exclusion(_, excluded) => alone.not.push((*excluded).clone()),
        }
        alone == Match::default()
            || RouteIndex::from_match_conditions([(0, &alone)])
                .is_ok_and(|index| index.find(request) == LookupResult::Route(0))
    }

    /// Ranks how far a route is from matching if this condition fails. For example, a wrong host is more
    /// severe than a wrong method.
    fn mismatch_severity(&self) -> u8 {
        match self {
            Self::Methods(_) | Self::Exclusion(..) => 0,
            Self::Query(_) => 1,
            Self::Header(_) | Self::Cookie(_) => 2,
            Self::Path(_) => 3,
            Self::Host(..) | Self::HostRegex(_) => 4,
            Self::Listeners(_) => 5,
        }
    }

    fn mismatch_reason(&self, listener: &str, request: &MatchRequest<'_>) -> String {
        let (host, path) = (shown(request.host), shown(request.path));
        // Tests whether a header or query parameter is present, so that the message can distinguish a missing
        // value from a wrong one.
        let is_there = |one: Condition<'_>| one.is_met(listener, request);
        match self {
            Self::Listeners(route) => {
                format!("it is on {}, not on {}", shown(&route.listeners.join(", ")), shown(listener))
            }
            Self::Host(HostPattern::Wildcard(own), true) => {
                format!("its host is one level below {}, not {host}", shown(own))
            }
            Self::Host(HostPattern::Wildcard(own), false) => {
                format!("its host is *.{}, not {host}", shown(own))
            }
            Self::Host(HostPattern::Exact(own), _) => format!("its host is {}, not {host}", shown(own)),
            Self::Path(PathPattern::Exact(own)) => format!("its path is {}, not {path}", shown(own)),
            Self::Path(PathPattern::Prefix(own)) => {
                format!("its path_prefix {} does not match {path}", shown(own))
            }
            Self::Path(PathPattern::Regex(own)) => {
                format!("its path_regex {} does not match {path}", shown(own))
            }
            Self::Header((name, _)) => {
                let present = (name.clone(), Wanted::Present);
                describe_unmet_condition("header", name, is_there(Condition::Header(&present)))
            }
            Self::Query((name, _)) => {
                let present = (name.clone(), Wanted::Present);
                describe_unmet_condition("query parameter", name, is_there(Condition::Query(&present)))
            }
            Self::Cookie((name, _)) => {
                let present = (name.clone(), Wanted::Present);
                describe_unmet_condition("cookie", name, is_there(Condition::Cookie(&present)))
            }
            Self::HostRegex(own) => format!("its host_regex {} does not match {host}", shown(own.as_str())),
            Self::Exclusion(index, _) => format!("match.not[{index}] excludes the request"),
            Self::Methods(methods) => {
                format!("it takes {}, not {}", shown(&methods.join(", ")), shown(request.method.as_str()))
            }
            Self::Host(HostPattern::Any, _) | Self::Path(PathPattern::Any) => "it takes every request".into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use gogate_config::check;
    use http::{HeaderMap, HeaderName, HeaderValue, Method};

    use super::*;

    /// Returns the name and reason of each route rejected for `GET a.example/v1/x`.
    fn rejections(routes: &str, taken_by: Option<usize>) -> Vec<(String, String)> {
        let text = format!(
            "listeners: {{ web: {{ address: '127.0.0.1:1' }}, side: {{ address: '127.0.0.1:2' }} }}\nservices: {{ s: {{}} }}\nroutes:\n{routes}"
        );
        let (document, _) = check::stored_document(&text).unwrap_or_else(|problems| panic!("{problems:#?}"));
        let user = (HeaderName::from_static("x-user"), HeaderValue::from_static("ann"));
        let (method, headers) = (Method::GET, HeaderMap::from_iter([user]));
        let request = MatchRequest {
            host: "a.example",
            path: "/v1/x",
            query: None,
            method: &method,
            headers: &headers,
        };
        let rejected = rejected(&document.routes, "web", &request, taken_by);
        rejected.into_iter().map(|one| (one.route, one.because)).collect()
    }

    #[test]
    fn the_nearest_miss_is_listed_first_and_values_are_omitted() {
        let rejections = rejections(
            "- { name: far, match: { host: b.example, path: /v1/x }, service: s }
- { name: side, listeners: [side], match: { path: /v1/x }, service: s }
- { name: old, match: { path: /v2 }, service: s }
- { name: like, match: { path_prefix: /v1/y, methods: [PUT] }, service: s }
- { name: near, match: { path_prefix: /v1/z }, service: s }
- { name: beta, match: { path_regex: '/v1/[a-z]', headers: { x-key: hunter2, x-user: hunter2 } }, service: s }
- { name: write, match: { path: /v1/x, methods: [PUT, POST] }, service: s }",
            None,
        );
        let expected = [
            ("write", "it takes PUT, POST, not GET"),
            ("beta", "it requires the header x-key; it requires another value of the header x-user"),
            ("near", "its path_prefix /v1/z does not match /v1/x"),
            ("old", "its path is /v2, not /v1/x"),
            ("like", "its path_prefix /v1/y does not match /v1/x; it takes PUT, not GET"),
            ("far", "its host is b.example, not a.example"),
            ("side", "it is on side, not on web"),
        ];
        assert_eq!(rejections, expected.map(|(route, because)| (route.to_owned(), because.to_owned())));
    }

    #[test]
    fn matching_routes_report_the_precedence_rule_that_they_lost_by() {
        let all = "- { name: all, service: s }
- { name: regex, match: { path_regex: '/v1/.*' }, service: s }
- { name: path, match: { path_prefix: /v1 }, service: s }
- { name: get, match: { path_prefix: /v1, methods: [GET] }, service: s }
- { name: host, match: { host: '*.example' }, service: s }";
        let because = |winner: &str, reason: &str| format!("{winner} takes precedence: {reason}");
        let expected = [
            ("get", because("host", "its host is more specific")),
            ("path", because("host", "its host is more specific")),
            ("regex", because("host", "its host is more specific")),
        ];
        assert_eq!(rejections(all, Some(4)), expected.map(|(route, because)| (route.to_owned(), because)));
        let without_host = all.rsplit_once('\n').unwrap().0;
        let expected = [
            ("path", because("get", "it asks for a method")),
            ("regex", because("get", "its path is more specific")),
            ("all", because("get", "its path is more specific")),
        ];
        assert_eq!(
            rejections(without_host, Some(3)),
            expected.map(|(route, because)| (route.to_owned(), because))
        );
    }

    #[test]
    fn at_most_ten_rejected_routes_are_listed() {
        let mut routes = String::new();
        for number in 0..10_000 {
            let path = if number % 50 == 0 { "path_regex" } else { "path" };
            writeln!(routes, "- {{ name: r{number}, match: {{ {path}: /v2/{number} }}, service: s }}")
                .unwrap();
        }
        assert_eq!(rejections(&routes, None).len(), LISTED_ROUTES_MAX);
    }
}
