//! Tests route precedence by example, and compares the index with a naive matcher.

use std::sync::LazyLock;

use gogate_config::document::Action;
use http::HeaderValue;
use proptest::prelude::*;

use gogate_config::document::PathPattern;

use super::*;

/// A compact description of a route.
#[derive(Debug, Clone, Default)]
struct RouteSpec {
    host: &'static str,
    /// `/a` is an exact path, `/a*` a prefix, and `~/a.+` a regular expression.
    path: &'static str,
    methods: &'static [&'static str],
    /// The value `*` requires only that the header is present.
    headers: &'static [(&'static str, &'static str)],
    query: &'static [(&'static str, &'static str)],
    path_rank: u32,
}

#[derive(Debug, Clone)]
struct TestRequest {
    method: &'static str,
    host: &'static str,
    path: String,
    query: Option<String>,
    headers: Vec<(&'static str, &'static str)>,
}

fn route_from_spec(written: &RouteSpec) -> Route {
    let host = match written.host {
        "" => HostPattern::Any,
        host => host.strip_prefix("*.").or(host.strip_prefix("?.")).map_or_else(
            || HostPattern::Exact(host.to_owned()),
            |suffix| HostPattern::Wildcard(suffix.to_owned()),
        ),
    };
    let path = match (written.path, written.path.strip_prefix('~'), written.path.strip_suffix('*')) {
        ("", ..) => PathPattern::Any,
        (_, Some(text), _) => PathPattern::Regex(text.to_owned()),
        (_, None, Some(prefix)) => PathPattern::Prefix(prefix.to_owned()),
        (path, None, None) => PathPattern::Exact(path.to_owned()),
    };
    let conditions = |pairs: &[(&str, &str)]| {
        let wanted = |value: &str| match value {
            "*" => Wanted::Present,
            value => Wanted::Value(value.to_owned()),
        };
        pairs.iter().map(|(name, value)| ((*name).to_owned(), wanted(value))).collect()
    };
    Route {
        name: String::new(),
        listeners: Vec::new(),
        matches: Match {
            host,
            one_level: written.host.starts_with('?'),
            path,
            methods: written.methods.iter().map(|&name| name.to_owned()).collect(),
            headers: conditions(written.headers),
            query: conditions(written.query),
            path_rank: written.path_rank,
            ..Match::default()
        },
        action: Action::Service(String::new()),
        mirrors: Vec::new(),
        canary: None,
        policies: Vec::new(),
        without: Vec::new(),
        reserved_fields: [].into(),
        automaton: None,
        allow_encoded_slash: false,
        timeout: None,
        retries: None,
    }
}

fn routes_from_specs(written: &[RouteSpec]) -> Vec<Route> {
    written.iter().map(route_from_spec).collect()
}

/// Parses `GET host/path?query`, followed by one `name: value` header per line.
fn test_request(text: &'static str) -> TestRequest {
    let mut lines = text.lines();
    let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
    let (target, query) = match target.split_once('?') {
        Some((target, query)) => (target, Some(query.to_owned())),
        None => (target, None),
    };
    let (host, path) = target.split_at(target.find('/').unwrap());
    let headers = lines.map(|line| line.trim().split_once(": ").unwrap()).collect();
    TestRequest { method, host, path: path.to_owned(), query, headers }
}

fn find_route(index: &RouteIndex, test_request: &TestRequest) -> LookupResult {
    let method = Method::from_bytes(test_request.method.as_bytes()).unwrap();
    let mut headers = HeaderMap::new();
    for (name, value) in &test_request.headers {
        headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    let query = test_request.query.as_deref();
    index.find(&MatchRequest {
        host: test_request.host,
        path: &test_request.path,
        query,
        method: &method,
        headers: &headers,
    })
}

/// Asserts that each request matches the route with the expected index, or no route for `None`.
#[track_caller]
fn assert_matched_routes(written: &[RouteSpec], expected: &[(&'static str, Option<usize>)]) {
    let index = RouteIndex::new(&routes_from_specs(written), |_| true).unwrap();
    for (request, route) in expected {
        let route = route.map_or(LookupResult::Nothing, LookupResult::Route);
        assert_eq!(find_route(&index, &test_request(request)), route, "{request}");
    }
}

fn route_with_host_and_path(host: &'static str, path: &'static str) -> RouteSpec {
    RouteSpec { host, path, ..RouteSpec::default() }
}

#[test]
fn an_exact_host_beats_a_wildcard_beats_none() {
    let written = &[
        route_with_host_and_path("", "/a"),
        route_with_host_and_path("*.example.com", "/a"),
        route_with_host_and_path("*.b.example.com", ""),
        route_with_host_and_path("a.example.com", ""),
    ];
    assert_matched_routes(
        written,
        &[
            ("GET a.example.com/a", Some(3)),
            ("GET A.Example.COM/a", Some(3)),
            ("GET x.example.com/a", Some(1)),
            ("GET x.b.example.com/a", Some(2)),
            ("GET example.com/a", Some(0)),
            ("GET x.example.com/b", None),
        ],
    );
}

#[test]
fn a_one_level_wildcard_takes_precedence_but_matches_no_deeper_host() {
    let written =
        &[route_with_host_and_path("*.example.com", "/a"), route_with_host_and_path("?.example.com", "")];
    assert_matched_routes(
        written,
        &[
            ("GET x.example.com/a", Some(1)),
            ("GET x.y.example.com/a", Some(0)),
            ("GET x.y.example.com/b", None),
            ("GET example.com/a", None),
        ],
    );
}

#[test]
fn an_exact_path_beats_the_longest_prefix() {
    let written = &[
        route_with_host_and_path("", "/*"),
        route_with_host_and_path("", "/v1*"),
        route_with_host_and_path("", "/v1/users*"),
        route_with_host_and_path("", "/v1/users"),
        route_with_host_and_path("", "/v1/teams/"),
    ];
    assert_matched_routes(
        written,
        &[
            ("GET h/v1/users", Some(3)),
            ("GET h/v1/users/", Some(2)),
            ("GET h/v1/users/7", Some(2)),
            ("GET h/v1", Some(1)),
            ("GET h/v1/", Some(1)),
            ("GET h/v1/teams", Some(1)),
            ("GET h/v1/teams/", Some(4)),
            ("GET h/v10", Some(0)),
            ("GET h/", Some(0)),
        ],
    );
}

#[test]
fn expressions_match_whole_paths_in_order_after_prefixes_and_before_no_path() {
    let written = &[
        route_with_host_and_path("", "~/users/[0-9]+"),
        route_with_host_and_path("", "~/users/.*"),
        route_with_host_and_path("", "~/(a|ab)"),
        route_with_host_and_path("", "/users/9*"),
        route_with_host_and_path("", ""),
        route_with_host_and_path("h", "~/.+x"),
    ];
    assert_matched_routes(
        written,
        &[
            ("GET g/users/7", Some(0)),
            ("GET g/users/7x", Some(1)),
            ("GET h/users/7x", Some(5)),
            ("GET g/users/9", Some(3)),
            ("GET g/ab", Some(2)),
            ("GET g/abc", Some(4)),
            ("GET g/x/users/7", Some(4)),
        ],
    );
}

#[test]
fn a_regex_route_is_skipped_if_its_other_conditions_fail() {
    let post = RouteSpec { methods: &["POST"], ..route_with_host_and_path("", "~/a.*") };
    let beta = RouteSpec { headers: &[("x-beta", "1")], ..route_with_host_and_path("", "~/a.*") };
    let written = &[
        route_with_host_and_path("", "~/ab.*"),
        post,
        beta,
        route_with_host_and_path("", "~/a[0-9]*"),
        RouteSpec { methods: &["PUT"], ..route_with_host_and_path("", "~/.*") },
    ];
    assert_matched_routes(
        written,
        &[
            ("POST h/a1", Some(1)),
            ("GET h/a1\n x-beta: 1", Some(2)),
            ("POST h/a1\n x-beta: 1", Some(1)),
            ("GET h/a1", Some(3)),
            ("GET h/abc", Some(0)),
            ("PUT h/ax", Some(4)),
        ],
    );
    let index = RouteIndex::new(&routes_from_specs(written), |_| true).unwrap();
    assert_eq!(
        find_route(&index, &test_request("GET h/ax")),
        LookupResult::OtherMethods(vec![Method::POST, Method::PUT])
    );
}

#[test]
fn the_matching_route_with_the_most_conditions_wins() {
    let written = &[
        route_with_host_and_path("", "/a*"),
        RouteSpec { query: &[("v", "2")], ..route_with_host_and_path("", "/a*") },
        RouteSpec { query: &[("v", "2"), ("w", "*")], ..route_with_host_and_path("", "/a*") },
        RouteSpec { headers: &[("x-beta", "1")], ..route_with_host_and_path("", "/a*") },
        RouteSpec { headers: &[("x-beta", "1"), ("x-team", "*")], ..route_with_host_and_path("", "/a*") },
        RouteSpec { methods: &["POST"], ..route_with_host_and_path("", "/a*") },
        RouteSpec {
            methods: &["POST"],
            headers: &[("x-team", "a b")],
            ..route_with_host_and_path("", "/a*")
        },
    ];
    assert_matched_routes(
        written,
        &[
            ("GET h/a", Some(0)),
            ("GET h/a?v=1", Some(0)),
            ("GET h/a?v=1&v=2", Some(1)),
            ("GET h/a?w&v=2", Some(2)),
            ("GET h/a?v=2\n x-beta: 1", Some(3)),
            ("GET h/a\n x-beta: 2\n x-beta: 1", Some(3)),
            ("GET h/a\n x-beta: 10", Some(0)),
            ("GET h/a\n x-beta: 1\n x-team: x", Some(4)),
            ("POST h/a\n x-beta: 1\n x-team: x", Some(5)),
            ("POST h/a\n x-team: a b", Some(6)),
        ],
    );
}

#[test]
fn names_and_values_of_the_query_are_decoded_once() {
    let written = &[RouteSpec { query: &[("a b", "c/d"), ("e", "")], ..route_with_host_and_path("", "/x") }];
    assert_matched_routes(
        written,
        &[
            ("GET h/x?a+b=c/d&e", Some(0)),
            ("GET h/x?a%20b=c%2fd&&e=", Some(0)),
            ("GET h/x?a%2520b=c/d&e", None),
            ("GET h/x?a+b=c%252Fd&e", None),
            ("GET h/x?a+b=c/d", None),
            ("GET h/x?a+b=c/d&e=%", None),
            ("GET h/x", None),
        ],
    );
}

#[test]
fn a_method_mismatch_lists_the_allowed_methods() {
    let written = &[
        RouteSpec { methods: &["PUT", "GET"], ..route_with_host_and_path("", "/b") },
        RouteSpec { methods: &["GET", "PATCH"], ..route_with_host_and_path("", "/b*") },
        RouteSpec {
            methods: &["DELETE"],
            headers: &[("x-admin", "1")],
            ..route_with_host_and_path("", "/b")
        },
        RouteSpec { methods: &["DELETE"], query: &[("force", "*")], ..route_with_host_and_path("", "/b") },
    ];
    let index = RouteIndex::new(&routes_from_specs(written), |_| true).unwrap();
    let others = vec![Method::GET, Method::PATCH, Method::PUT];
    assert_eq!(find_route(&index, &test_request("DELETE h/b")), LookupResult::OtherMethods(others));
    assert_eq!(find_route(&index, &test_request("DELETE h/b?force")), LookupResult::Route(3));
    assert_eq!(find_route(&index, &test_request("DELETE h/c")), LookupResult::Nothing);
}

#[test]
fn matching_falls_back_to_less_specific_hosts() {
    let written = &[
        RouteSpec { methods: &["POST"], ..route_with_host_and_path("a.b.c", "/x") },
        route_with_host_and_path("*.b.c", "/y"),
        route_with_host_and_path("*.c", "/z"),
        route_with_host_and_path("", "/x"),
    ];
    assert_matched_routes(
        written,
        &[
            ("POST a.b.c/x", Some(0)),
            ("GET a.b.c/x", Some(3)),
            ("GET a.b.c/y", Some(1)),
            ("GET a.b.c/z", Some(2)),
        ],
    );
}

#[test]
fn an_asterisk_target_matches_a_route_without_a_path() {
    let index = RouteIndex::new(
        &routes_from_specs(&[route_with_host_and_path("", "/**"), route_with_host_and_path("", "")]),
        |_| true,
    )
    .unwrap();
    let options =
        TestRequest { method: "OPTIONS", host: "h", path: "*".into(), query: None, headers: Vec::new() };
    assert_eq!(find_route(&index, &options), LookupResult::Route(1));
}

#[test]
fn a_path_of_any_depth_is_matched_without_recursion() {
    let deep = "/a".repeat(30_000);
    let mut route = route_from_spec(&route_with_host_and_path("", ""));
    route.matches.path = PathPattern::Prefix(deep.clone());
    let index = RouteIndex::new(&[route], |_| true).unwrap();
    let request = |path| TestRequest { method: "GET", host: "h", path, query: None, headers: Vec::new() };
    assert_eq!(find_route(&index, &request(format!("{deep}/b"))), LookupResult::Route(0));
    assert_eq!(find_route(&index, &request(deep[2..].to_owned())), LookupResult::Nothing);
}

#[test]
fn many_routes_on_one_path_are_indexed_by_condition() {
    let mut many: Vec<Route> = (0..10_000)
        .map(|number| {
            let mut route = route_from_spec(&route_with_host_and_path("", "/a"));
            let value = Wanted::Value(number.to_string());
            match number % 2 {
                0 => route.matches.headers.push(("x-tenant".into(), value)),
                _ => route.matches.query.push(("tenant".into(), value)),
            }
            route
        })
        .collect();
    many.push(route_from_spec(&RouteSpec { methods: &["POST"], ..route_with_host_and_path("", "/a") }));
    let index = RouteIndex::new(&many, |_| true).unwrap();
    let by_condition = |index: &RouteIndex| {
        let paths = index.any_host.as_ref().unwrap();
        let exact = &paths.tree.nodes[paths.tree.find_child(ROOT_NODE_INDEX, "a").unwrap()].exact;
        let by_condition = exact.by_condition.as_ref().unwrap();
        (by_condition.rest.len(), by_condition.table.iter().map(|known| known.positions.len()).max())
    };
    assert_eq!(by_condition(&index), (1, Some(1)));
    assert_eq!(find_route(&index, &test_request("GET h/a\n x-tenant: 8000")), LookupResult::Route(8000));
    assert_eq!(find_route(&index, &test_request("GET h/a?tenant=8001&tenant=7")), LookupResult::Route(7));
    assert_eq!(
        find_route(&index, &test_request("GET h/a?tenant=8001\n x-tenant: 9998")),
        LookupResult::Route(9998)
    );
    assert_eq!(
        find_route(&index, &test_request("GET h/a?tenant=8000")),
        LookupResult::OtherMethods(vec![Method::POST])
    );
}

/// A sort key that encodes the documented precedence rules. The highest rank wins.
type PrecedenceRank = ((u8, usize), u32, (u8, usize, Reverse<usize>), bool, usize, usize, Reverse<usize>);

/// The reference matcher, which ranks every route without an index.
fn naive_lookup(routes: &[Route], test_request: &TestRequest) -> LookupResult {
    let mut best: Option<(PrecedenceRank, usize)> = None;
    let mut methods: Vec<Method> = Vec::new();
    for (position, route) in routes.iter().enumerate() {
        let Some((host, path)) =
            naive_host_rank(&route.matches, test_request).zip(naive_path_rank(routes, route, test_request))
        else {
            continue;
        };
        let matches = &route.matches;
        let header = |name: &str, wanted: &Wanted| {
            test_request.headers.iter().any(|(known, value)| {
                *known == name
                    && (*wanted == Wanted::Present || *wanted == Wanted::Value((*value).to_owned()))
            })
        };
        let parameter = |name: &str, wanted: &Wanted| {
            let pairs =
                test_request.query.as_deref().unwrap_or("").split('&').filter(|pair| !pair.is_empty());
            pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).any(|(known, value)| {
                let (known, value) = (known.replace("%61", "a"), value.replace("%61", "a"));
                known == name && (*wanted == Wanted::Present || *wanted == Wanted::Value(value))
            })
        };
        if !matches.headers.iter().all(|(name, wanted)| header(name, wanted))
            || !matches.query.iter().all(|(name, wanted)| parameter(name, wanted))
        {
            continue;
        }
        if !matches.methods.is_empty() && !matches.methods.iter().any(|method| method == test_request.method)
        {
            methods.extend(matches.methods.iter().map(|name| Method::from_bytes(name.as_bytes()).unwrap()));
            continue;
        }
        let (headers, query) = (matches.headers.len(), matches.query.len());
        let rank = (
            host,
            matches.effective_path_rank(),
            path,
            !matches.methods.is_empty(),
            headers,
            query,
            Reverse(position),
        );
        if best.is_none_or(|(known, _)| rank > known) {
            best = Some((rank, position));
        }
    }
    methods.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    methods.dedup();
    match best {
        Some((_, position)) => LookupResult::Route(position),
        None if methods.is_empty() => LookupResult::Nothing,
        None => LookupResult::OtherMethods(methods),
    }
}

fn naive_host_rank(matches: &Match, test_request: &TestRequest) -> Option<(u8, usize)> {
    let host = test_request.host.to_lowercase();
    match &matches.host {
        HostPattern::Any => Some((0, 0)),
        HostPattern::Wildcard(suffix) => {
            let labels = host.strip_suffix(suffix.as_str())?.strip_suffix('.')?;
            match matches.one_level {
                true => (!labels.contains('.')).then_some((2, 0)),
                false => Some((1, suffix.len())),
            }
        }
        HostPattern::Exact(name) => (host == *name).then_some((3, 0)),
    }
}

fn naive_path_rank(
    routes: &[Route],
    route: &Route,
    test_request: &TestRequest,
) -> Option<(u8, usize, Reverse<usize>)> {
    let first = Reverse(0);
    match &route.matches.path {
        PathPattern::Any => Some((0, 0, first)),
        PathPattern::Regex(text) => {
            let written = routes.iter().position(|other| {
                other.matches.hosts() == route.matches.hosts()
                    && other.matches.path == route.matches.path
                    && (route.matches.path_rank == 0
                        || other.matches.specificity() <= route.matches.specificity())
            });
            let whole = &ANCHORED_REGEXES.iter().find(|(known, _)| known == text).unwrap().1;
            whole.is_match(&test_request.path).then_some((1, 0, Reverse(written.unwrap())))
        }
        PathPattern::Prefix(prefix) => {
            let prefix = prefix.trim_end_matches('/');
            let rest = test_request.path.strip_prefix(prefix)?;
            (rest.is_empty() || rest.starts_with('/')).then_some((2, prefix.len(), first))
        }
        PathPattern::Exact(path) => (*path == test_request.path).then_some((3, 0, first)),
    }
}

fn any_of<T: Clone + std::fmt::Debug>(values: &'static [T]) -> impl Strategy<Value = T> {
    (0..values.len()).prop_map(move |position| values[position].clone())
}

type NameValuePairs = &'static [(&'static str, &'static str)];

const PATHS: &[&str] = &[
    "", "/*", "/a", "/a/", "/a*", "/a/b", "/a/b*", "/a/b/c*", "/b*", "/", "~/a.*", "~/[ab]", "~/a/.+",
    "~/.*c", "~/a|/b",
];
static ANCHORED_REGEXES: LazyLock<Vec<(String, regex::Regex)>> = LazyLock::new(|| {
    let texts = PATHS.iter().filter_map(|path| path.strip_prefix('~'));
    texts.map(|text| (text.to_owned(), regex::Regex::new(&format!("^(?:{text})$")).unwrap())).collect()
});
const METHODS: &[&[&str]] = &[&[], &[], &["GET"], &["POST"], &["GET", "POST"]];
const HEADERS: &[NameValuePairs] = &[
    &[],
    &[],
    &[("h", "1")],
    &[("h", "2")],
    &[("h", "*")],
    &[("g", "1"), ("h", "1")],
    &[("g", "*"), ("h", "*")],
];
const QUERIES: &[NameValuePairs] =
    &[&[], &[], &[("a", "1")], &[("a", "a")], &[("a", "*")], &[("a", "1"), ("b", "")]];

prop_compose! {
    fn any_route()(
        host in any_of(&["", "", "a.b.c", "x.b.c", "*.b.c", "*.c", "?.b.c", "?.c"]),
        path in any_of(PATHS),
        methods in any_of(METHODS),
        headers in any_of(HEADERS),
        query in any_of(QUERIES),
        path_rank in prop_oneof![12 => Just(0), 1 => any_of(&[2, 3, 10_000, 10_001])],
    ) -> RouteSpec {
        RouteSpec { host, path, methods, headers, query, path_rank }
    }
}

prop_compose! {
    fn any_request()(
        method in any_of(&["GET", "POST", "PUT"]),
        host in any_of(&["", "a.b.c", "A.B.C", "x.b.c", "y.x.b.c", "b.c", "c", "z"]),
        path in "(/|(/[abc]{1,2}){1,4}/?)",
        query in proptest::option::of("((a|b|%61)(=(1|2|a|%61)?)?&?){0,3}"),
        headers in proptest::collection::vec(
            any_of(&[("h", "1"), ("h", "2"), ("g", "1"), ("g", "2"), ("i", "1")]), 0..4),
    ) -> TestRequest {
        TestRequest { method, host, path, query, headers }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// `one_path` puts all routes on the same path, to exercise the condition index.
    #[test]
    fn the_index_agrees_with_the_naive_matcher(
        written in proptest::collection::vec(any_route(), 0..60),
        one_path in any::<bool>(),
        requests in proptest::collection::vec(any_request(), 1..40),
    ) {
        let written: Vec<RouteSpec> =
            written.into_iter().map(|route| if one_path { RouteSpec { path: "/a*", ..route } } else { route }).collect();
        let routes = routes_from_specs(&written);
        let index = RouteIndex::new(&routes, |_| true).unwrap();
        for test_request in &requests {
            prop_assert_eq!(find_route(&index, test_request), naive_lookup(&routes, test_request), "{:?}", test_request);
        }
    }
}

/// Compares the index with the naive matcher on inputs derived from fuzzer bytes.
#[test]
fn fuzzed_lookups_agree_with_the_naive_matcher() {
    const HOSTS: [&str; 7] = ["", "a.b.c", "x.b.c", "*.b.c", "*.c", "*.x.b.c", "?.b.c"];
    const REQUEST_HOSTS: [&str; 8] = ["", "a.b.c", "A.B.C", "x.b.c", "y.x.b.c", "b.c", "c", "z"];
    const REQUEST_PATHS: [&str; 12] =
        ["/", "/a", "/a/", "/a/b", "/a/b/", "/a/b/c", "/a/bc", "/ab", "/b", "/b/a", "/a/c/b", "/c/c"];
    const REQUEST_QUERIES: [Option<&str>; 6] =
        [None, Some(""), Some("a=1"), Some("a=%61&b"), Some("b=&a=1"), Some("%61=1")];
    const REQUEST_HEADERS: [NameValuePairs; 5] =
        [&[], &[("h", "1")], &[("h", "2"), ("g", "1")], &[("i", "1")], &[("h", "2"), ("h", "1")]];
    fn pick_by_byte<T: Copy>(values: &[T], byte: u8) -> T {
        values[usize::from(byte) % values.len()]
    }
    bolero::check!().with_iterations(300).with_type::<(Vec<[u8; 5]>, Vec<[u8; 5]>)>().for_each(
        |(routes, requests)| {
            let written = routes.iter().take(40).map(|&[host, path, methods, headers, query]| RouteSpec {
                host: pick_by_byte(&HOSTS, host),
                path: pick_by_byte(PATHS, path),
                methods: pick_by_byte(METHODS, methods),
                headers: pick_by_byte(HEADERS, headers),
                query: pick_by_byte(QUERIES, query),
                path_rank: 0,
            });
            let routes = routes_from_specs(&written.collect::<Vec<_>>());
            let index = RouteIndex::new(&routes, |_| true).unwrap();
            for &[method, host, path, query, fields] in requests {
                let test_request = TestRequest {
                    method: pick_by_byte(&["GET", "POST", "PUT"], method),
                    host: pick_by_byte(&REQUEST_HOSTS, host),
                    path: pick_by_byte(&REQUEST_PATHS, path).to_owned(),
                    query: pick_by_byte(&REQUEST_QUERIES, query).map(str::to_owned),
                    headers: pick_by_byte(&REQUEST_HEADERS, fields).to_vec(),
                };
                assert_eq!(
                    find_route(&index, &test_request),
                    naive_lookup(&routes, &test_request),
                    "{test_request:?}"
                );
            }
        },
    );
}
