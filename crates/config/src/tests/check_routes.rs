//! Validation tests for route matches and actions.

use super::{
    super::super::document::{Action, Mirror, Part, PathPattern, Redirect, Share, ShareTarget, Wanted},
    check_route, valid,
};

/// Asserts the problems of a single route with the given `match`.
fn check_match(text: &str, expected: &str) {
    check_route(&format!("- {{ name: r, service: api, match: {{ {text} }} }}\n"), expected);
}

#[test]
fn match_conditions_are_parsed() {
    let document = valid(
        "services: { api: {} }
routes:
  - name: a
    match: { path_regex: '/users/[0-9]+', headers: { X-Team: '*', X-Beta: '1' }, query: { v: '2', 'a b': 'ä' } }
    service: api
  - { name: b, match: { path: /a%2Fb }, allow_encoded_slash: true, service: api }
",
    );
    let matches = &document.routes[0].matches;
    assert_eq!(matches.path, PathPattern::Regex("/users/[0-9]+".into()));
    let value = |text: &str| Wanted::Value(text.into());
    assert_eq!(matches.headers, [("x-beta".into(), value("1")), ("x-team".into(), Wanted::Present)]);
    assert_eq!(matches.query, [("a b".into(), value("ä")), ("v".into(), value("2"))]);
    assert!(document.routes[1].allow_encoded_slash && !document.routes[0].allow_encoded_slash);
}

#[test]
fn invalid_header_and_query_conditions_are_rejected() {
    let at = "f:4: routes[0].match.";
    for (text, expected) in [
        ("headers: []", "headers: expected a mapping from names to values, found a list".to_owned()),
        ("headers: { 'x y': '1' }", "headers.x y: `x y` is not the name of a header field".to_owned()),
        (
            "headers: { x: 1 }",
            "headers.x: expected a value, or \"*\" for any, found the number 1 (put it in quotes: \"1\")"
                .to_owned(),
        ),
        (
            "headers: { x: ' 1' }",
            "headers.x: no field's value begins or ends with a space (write \"1\")".to_owned(),
        ),
        (
            "headers: { x: 'ä' }",
            "headers.x: a field's value here is at most 4096 ASCII characters".to_owned(),
        ),
        ("headers: { x: '1', X: '2' }", "headers.X: `x` is here twice (keep one of them)".to_owned()),
        ("query: { '': '1' }", "query.: `` is not the name of a query parameter".to_owned()),
    ] {
        check_match(text, &format!("{at}{expected}"));
    }
    let many: String = (0..17).map(|number| format!("x{number}: '*', ")).collect();
    check_match(
        &format!("headers: {{ {many} }}"),
        "f:4: routes[0].match.headers: 17 conditions are more than 16",
    );
}

#[test]
fn invalid_path_regexes_are_rejected_with_a_reason() {
    for (text, expected) in [
        ("/a(b", "not a regular expression: unclosed group"),
        ("/a)(b", "not a regular expression: unopened group"),
        ("/[b-a]", "not a regular expression: invalid character class range, the start must be <= the end"),
        (r"/\p{Greek}", "not a regular expression: Unicode not allowed here"),
        (
            "/([a-z]{1,1000}){1,1000}",
            "the expression is too large (use smaller repetitions, or `path_prefix`)",
        ),
    ] {
        check_match(
            &format!("path_regex: '{text}'"),
            &format!("f:4: routes[0].match.path_regex: {expected}"),
        );
    }
    check_match(
        "path: /a, path_regex: /b",
        "f:4: routes[0].match: `path` and `path_regex` cannot both be set (keep one of them)",
    );
}

#[test]
fn pattern_syntax_in_a_literal_path_is_rejected() {
    let at = "f:4: routes[0].match.";
    for (key, text, expected) in [
        ("path", "/admin/*", "write path_prefix: /admin"),
        ("path_prefix", "/admin/*", "write path_prefix: /admin"),
        ("path_prefix", "/admin/**", "write path_prefix: /admin"),
        ("path_prefix", "/admin/.*", "write path_prefix: /admin"),
        ("path", "/*", "write path_prefix: /"),
        ("path", "/admin*", "write path_regex: '/admin.*'"),
        ("path", "/*.php", r"write path_regex: '/[^/]*\.php'"),
        ("path", "/api/*/users", "write path_regex: '/api/[^/]+/users'"),
        ("path", "/users/:id", "write path_regex: '/users/[^/]+'"),
        ("path", "/users/{id}/cart", "write path_regex: '/users/[^/]+/cart'"),
        ("path", "^/users/[0-9]+$", "write path_regex: '/users/[0-9]+$'"),
        ("path_prefix", "/(a|b)/.+", "write path_regex: '/(a|b)/.+'"),
    ] {
        let problem = format!("{key}: `{text}` is a pattern, but this key requires a literal path");
        check_match(&format!("{key}: '{text}'"), &format!("{at}{problem} ({expected})"));
    }
    for path in ["/a:b", "/wiki/A_(b)", "/pages/[id].js", "/c++", "/odata/$metadata"] {
        check_match(&format!("path: '{path}'"), "");
    }
}

#[test]
fn an_expression_that_matches_no_path_is_refused() {
    let problem = "f:4: routes[0].match.path_regex: no request matches this expression: it has to match the whole path, which begins with `/`";
    for (text, expected) in [
        (r"\.php$", r"write .*\.php$"),
        ("^admin/.*", "write /admin/.*"),
        ("(a|b)", "write .*(a|b)"),
        ("^$", "write .*$"),
    ] {
        check_match(&format!("path_regex: '{text}'"), &format!("{problem} ({expected})"));
    }
    for text in [".*", "(?i)/a", "[^a]b", "(|a)/x", r".*\.php", "/?a.*"] {
        check_match(&format!("path_regex: '{text}'"), "");
    }
}

#[test]
fn stored_routes_that_an_older_release_accepted_load_with_warnings() {
    let text = "listeners: { web: { address: '0.0.0.0:80' } }
services: { api: {} }
routes:
  - { name: a, match: { path_prefix: '/a/*' }, service: api }
  - { name: b, match: { path_prefix: / }, service: api }
  - { name: c, service: api, match: { methods: [GET] } }
";
    let (document, warnings) = crate::check::stored_document(text).unwrap();
    assert_eq!(document.routes.len(), 3);
    let lines: Vec<usize> = warnings.iter().map(|warning| warning.line).collect();
    assert_eq!(lines, [4, 6], "{warnings:?}");
    assert_eq!(crate::check::document(text).unwrap_err(), warnings);
}

#[test]
fn a_shadowed_route_is_rejected() {
    let hidden = |route: usize, by: &str, line: usize, remedy: &str| {
        format!(
            "f:{}: routes[{route}]: no request reaches this route: route `{by}` on line {line} takes all of them before ({remedy})",
            route + 4
        )
    };
    let last =
        |name: &str| format!("leave `path_prefix: /` out of `{name}`: a route without a path comes last");
    let prefix = |name: &str| {
        format!(
            "a prefix comes before every expression: write `path_prefix` here, or `path_regex` in `{name}`, behind this route"
        )
    };
    let before = |name: &str| format!("put it before `{name}`, or remove it");
    for (first, second, expected) in [
        // The regex route is unreachable, because a prefix route always takes precedence over a regex route.
        ("path_regex: '/api/admin/.*'", "path_prefix: /api", hidden(0, "b", 5, &prefix("b"))),
        ("path_regex: '/api(/.*)?'", "path_prefix: /api", hidden(0, "b", 5, &prefix("b"))),
        ("path_regex: '/api(/.*|x)'", "path_prefix: /api", String::new()),
        ("path_regex: '/(api|b)/.*'", "path_prefix: /api", String::new()),
        (
            "path_regex: '/api/.*', methods: [GET]",
            "path_prefix: /api, methods: [GET, POST]",
            hidden(0, "b", 5, &prefix("b")),
        ),
        ("path_regex: '/api/.*'", "path_prefix: /api, methods: [GET]", String::new()),
        ("path_regex: '/x.*'", "path_prefix: /", hidden(0, "b", 5, &last("b"))),
        ("path_regex: '/x.*'", "host: a.com, path_prefix: /", String::new()),
        ("path_regex: '/x.*'", "methods: [GET]", String::new()),
        ("path_regex: '/.*'", "path_regex: '/x.*'", hidden(1, "a", 4, &before("a"))),
        ("path_regex: '/x.*'", "path_regex: '/.*'", String::new()),
        ("path_prefix: /", "methods: [POST]", hidden(1, "a", 4, &last("a"))),
        (
            "path_prefix: /a, headers: { x: '*' }",
            "path_prefix: /a, headers: { x: '1' }",
            hidden(1, "a", 4, &before("a")),
        ),
        ("path_prefix: /a, headers: { x: '1' }", "path_prefix: /a, headers: { x: '*' }", String::new()),
        ("path: /a, methods: [GET, POST]", "path: /a, methods: [GET]", hidden(1, "a", 4, &before("a"))),
        ("path: /a", "path: /a, methods: [GET]", String::new()),
        ("path_regex: '/x.*'", "path_regex: '/x.*', path_rank: 5", hidden(0, "b", 5, &before("b"))),
    ] {
        check_route(
            &format!(
                "- {{ name: a, service: api, match: {{ {first} }} }}\n- {{ name: b, service: api, match: {{ {second} }} }}\n"
            ),
            &expected,
        );
    }
    check_route(
        "- { name: a, service: api }\n- { name: b, service: api, listeners: [web] }\n",
        &hidden(1, "a", 4, &before("a")),
    );
    check_route("- { name: a, service: api, listeners: [web] }\n- { name: b, service: api }\n", "");
}

#[test]
fn expressions_of_a_host_that_are_too_large_together_are_refused() {
    let mut routes = String::new();
    for number in 0..200 {
        routes += &format!(
            "- {{ name: r{number}, service: api, match: {{ path_regex: '/{number}([a-z]{{1,60}}/){{1,30}}' }} }}\n"
        );
    }
    check_route(
        &routes,
        "f:203: routes[199]: the regular expressions of this host are too large together (use `path_prefix` where it is enough)",
    );
}

#[test]
fn routes_with_different_conditions_are_not_duplicates() {
    check_route(
        "- { name: a, service: api, match: { headers: { x: '1', Y: '*' } } }
- { name: b, service: api, match: { headers: { y: '*', X: '1' } } }
- { name: c, service: api, match: { headers: { x: '1' } } }
- { name: d, service: api, match: { headers: { x: '2' } } }
- { name: e, service: api, match: { query: { x: '1' } } }
- { name: f, service: api, match: { path_regex: '/' } }
- { name: g, service: api, match: { path: '/' } }
- { name: h, service: api, match: { path_regex: '/' } }
",
        "f:5: routes[1]: route `b` matches exactly what route `a` on line 4 matches (remove one, or change its match)
         f:11: routes[7]: route `h` matches exactly what route `f` on line 9 matches (remove one, or change its match)",
    );
}

#[test]
fn an_encoded_slash_requires_allow_encoded_slash() {
    check_match(
        "path: /a%2Fb",
        "f:4: routes[0].match.path: `/a%2Fb` has an encoded slash, which is refused unless `allow_encoded_slash` is true",
    );
    check_route(
        "- { name: r, service: api, allow_encoded_slash: true, match: { path: /a%00 } }",
        "f:4: routes[0].match.path: `/a%00` has an encoded NUL, which is refused in requests",
    );
    check_route(
        "- { name: r, service: api, allow_encoded_slash: yes, match: { path: /a%2fb } }",
        "f:4: routes[0].allow_encoded_slash: expected true or false, found `yes`
         f:4: routes[0].match.path: `/a%2fb` has an encoded slash, which is refused unless `allow_encoded_slash` is true",
    );
}

/// Asserts the problems of a single route with the given action.
fn check_action(text: &str, expected: &str) {
    check_route(&format!("- {{ name: r, match: {{ path: /x }}, {text} }}\n"), expected);
}

#[test]
fn route_actions_are_parsed() {
    let document = valid(
        "services: { a: {}, b: {} }
routes:
  - { name: split, match: { path: /1 }, split: [{ service: a, weight: 95 }, { service: b, weight: 5 }], mirror: { service: b } }
  - { name: redirect, match: { path: /2 }, redirect: { to: 'https://{host}/new{path}?{query}', status: 301 } }
  - { name: respond, match: { path: /3 }, respond: { status: 503, body: '{}', content_type: application/json, headers: { Retry-After: '60' } } }
  - { name: empty, match: { path: /4 }, respond: { body: '' } }
",
    );
    let action = |place: usize| &document.routes[place].action;
    let share = |service: &str, weight| Share {
        target: ShareTarget::Service(service.into()),
        policies: Vec::new(),
        subset: None,
        weight,
    };
    assert_eq!(*action(0), Action::Split(vec![share("a", 95), share("b", 5)]));
    assert_eq!(
        document.routes[0].mirrors,
        [Mirror { service: "b".into(), percent: 100, credentials: false }]
    );
    let text = |text: &str| Part::Text(text.into());
    let to = vec![text("https://"), Part::Host, text("/new"), Part::Path, text("?"), Part::Query];
    assert_eq!(*action(1), Action::Redirect(Redirect { to, status: 301, strip_prefix: None }));
    let Action::Respond(respond) = action(2) else { panic!("{:?}", action(2)) };
    assert_eq!((respond.status, &*respond.body, &*respond.content_type), (503, "{}", "application/json"));
    assert_eq!(respond.headers, [("retry-after".into(), "60".into())]);
    let Action::Respond(respond) = action(3) else { panic!("{:?}", action(3)) };
    assert_eq!((respond.status, &*respond.content_type), (200, "text/plain; charset=utf-8"));
}

#[test]
fn conflicting_actions_and_invalid_mirrors_are_rejected() {
    check_action(
        "service: api, respond: { status: 200 }",
        "f:4: routes[0]: `service` and `respond` cannot both be set (keep one of them)",
    );
    check_action(
        "redirect: { to: '/y' }, mirror: { service: api }",
        "f:4: routes[0].mirror: the route sends nothing to a service, so there is nothing to mirror (remove `mirror`)",
    );
    check_action(
        "service: api, mirror: { service: api, percent: 101 }",
        "f:4: routes[0].mirror.percent: expected a whole number from 0 to 100, found the number 101",
    );
}

#[test]
fn split_services_and_weights_are_validated() {
    let at = "f:4: routes[0].split";
    for (text, expected) in [
        (
            "[]",
            ": the list is empty (write [{ service: NAME, weight: 95 }, { service: OTHER, weight: 5 }])",
        ),
        (
            "[{ service: api }, { weight: 1 }]",
            "[0]: `weight` is missing (add weight: with a whole number, the same for equal shares)
             f:4: routes[0].split[1]: `service` is missing (add service: with the name of one under `services`)",
        ),
        (
            "[{ service: api, weight: 1 }, { service: crat, weight: 1 }]",
            "[1].service: there is no service `crat` (did you mean `cart`?)",
        ),
        (
            "[{ service: api, status: 500, weight: 1 }]", "[0]: `service` and `status` cannot both be set (keep one of them)",
        ),
        (
            "[{ service: api, weight: 0 }, { service: cart, weight: 0 }]",
            ": every weight is 0, so no request could be sent (give one of them a weight)",
        ),
        (
            "[{ service: api, weight: 10001 }, { service: cart, weight: 2 }]",
            ": these weights repeat only after 10003 requests, more than 10000 (use weights with smaller numbers, such as percents)",
        ),
        (
            "[{ service: api, weight: -1 }]",
            "[0].weight: expected a whole number from 0 to 1000000, found the number -1",
        ),
    ] {
        check_action(&format!("split: {text}"), &format!("{at}{expected}"));
    }
    check_action("split: [{ service: api, weight: 990000 }, { service: cart, weight: 10000 }]", "");
}

#[test]
fn redirect_templates_reject_open_redirects_and_invalid_urls() {
    let hosts = "the client could change the host, because a placeholder directly follows it (put a `/` after the host)";
    let starts = "expected http://, https://, {scheme}:// or a path that begins with `/` (write https://{host}{uri} or /new{path})";
    let missing = "the host is missing (write https://{host}{uri})";
    let local = "`//` at the beginning would name another host";
    for (to, expected) in [
        ("//evil.example", format!("{local} (write https:// before it, or one `/`)")),
        ("/{path}", format!("{local} (write {{path}}: it begins with `/`)")),
        ("https://{path}", missing.to_owned()),
        ("https:///x", missing.to_owned()),
        ("{scheme}://{uri}", missing.to_owned()),
        ("https://a.example{query}", hosts.to_owned()),
        ("https://{host}:80{query}", hosts.to_owned()),
        ("{host}/x", starts.to_owned()),
        ("ftp://a.example/", starts.to_owned()),
        ("javascript:{path}", starts.to_owned()),
        ("x", starts.to_owned()),
        (
            "/{paht}",
            "there is no placeholder `{paht}` (there are {scheme}, {host}, {path}, {query} and {uri})"
                .to_owned(),
        ),
        ("/a}b", "a brace stands alone (percent-encode it: %7B, %7D)".to_owned()),
        ("/a b", "` ` cannot be in a URL (percent-encode it)".to_owned()),
        ("/a\\\\b", "`\\` cannot be in a URL (percent-encode it)".to_owned()),
        ("/a\\r\\nb", "`\\r` cannot be in a URL (percent-encode it)".to_owned()),
    ] {
        check_action(
            &format!("redirect: {{ to: \"{to}\" }}"),
            &format!("f:4: routes[0].redirect.to: {expected}"),
        );
    }
    for to in [
        "https://{host}{uri}",
        "http://{host}:8080/a",
        "{scheme}://www.{host}{path}?{query}",
        "/y{path}",
        "https://a.example?{query}",
    ] {
        check_action(&format!("redirect: {{ to: '{to}' }}"), "");
    }
    check_action(
        "redirect: { to: /y, status: 304 }",
        "f:4: routes[0].redirect.status: 304 is not a redirect to another place (301, 302, 303, 307 and 308 are; 308 and 307 keep the method)",
    );
    check_action(
        "redirect: {}",
        "f:4: routes[0].redirect: `to` is missing (add to: \"https://{host}{uri}\")",
    );
}

#[test]
fn a_redirect_loop_is_rejected() {
    for to in ["{uri}", "{path}", "{path}?{query}", "{scheme}://{host}{uri}", "/x", "/x?{query}"] {
        check_action(
            &format!("redirect: {{ to: '{to}' }}"),
            "f:4: routes[0]: the redirect leads back to this route, over and over (name another scheme, host or path in `redirect.to`)",
        );
    }
}

#[test]
fn invalid_fixed_responses_are_rejected() {
    let at = "f:4: routes[0].respond";
    for (text, expected) in [
        ("status: 100", ".status: expected a whole number from 200 to 599, found the number 100"),
        ("status: 204, body: x", ".body: a response with status 204 has no body (remove `body`)"),
        (
            "headers: { Content-Length: '5' }",
            ".headers.Content-Length: the gateway sets `content-length` itself (remove it)",
        ),
        (
            "headers: { Content-Type: a/b }",
            ".headers.Content-Type: the gateway sets `content-type` itself (use `content_type`)",
        ),
        ("headers: { 'a b': c }", ".headers.a b: `a b` is not the name of a header field"),
        (
            "headers: { a: \"b\\r\\nc: d\" }",
            ".headers.a: a field's value here is at most 4096 ASCII characters",
        ),
        ("content_type: \"a\\nb\"", ".content_type: a field's value here is at most 4096 ASCII characters"),
    ] {
        check_action(&format!("respond: {{ {text} }}"), &format!("{at}{expected}"));
    }
    let long = "x".repeat((64 << 10) + 1);
    check_action(
        &format!("respond: {{ body: {long} }}"),
        "f:4: routes[0].respond.body: 65537 bytes are more than 65536",
    );
}
