//! Tests of regular expressions, cookies, exclusions and priorities in a route's `match`.

use gogate::config::check;

use crate::harness::{TestCluster, call, get};

const ROUTES: &str = r"routes:
- { name: rest, respond: { body: rest } }
- { name: preview, match: { host_regex: 'pr-[0-9]+\.test' }, respond: { body: preview } }
- { name: team, match: { host: '*.team.test', one_level: true }, respond: { body: team } }
- { name: site, match: { host: a.test, not: [{ path_prefix: /api }, { path: /x, query: { y: '*' } }] }, respond: { body: site } }
- { name: mobile, match: { host: a.test, headers_regex: { x-device: 'phone|tablet' } }, respond: { body: mobile } }
- { name: item, match: { host: a.test, query_regex: { id: '[0-9]+' } }, respond: { body: item } }
- { name: beta, match: { host: a.test, cookies: { beta: 'yes' }, priority: 1 }, respond: { body: beta } }
- { name: users, match: { host: b.test, path_prefix: /users }, respond: { body: users } }
- { name: staff, match: { host: b.test, path_prefix: /users/1/staff/all }, respond: { body: staff } }
- { name: first, match: { host: b.test, path: /users/1 }, respond: { body: first } }
- { name: user, match: { host: b.test, path_regex: '/users/[0-9].*', path_rank: 10 }, respond: { body: user } }
- { name: canary, match: { host: c.test, path_regex: '/.*', path_rank: 1, headers: { x-device: phone } }, respond: { body: canary } }
- { name: admin, match: { host: c.test, path_regex: '/admin/.*', path_rank: 1 }, respond: { body: admin } }
- { name: public, match: { host: c.test, path_regex: '/.*', path_rank: 1 }, respond: { body: public } }
- { name: wider, match: { path_regex: '/users.*', path_rank: 20000 }, respond: { body: wider } }
- { name: status, match: { path: /status, priority: 2 }, respond: { body: status } }
";

#[test]
fn requests_are_routed_and_explained_by_all_conditions() {
    let cluster = TestCluster::start(1);
    let applied = call(cluster.admin(0), "PUT", "/v1/config?timeout=60s", &[], ROUTES).unwrap();
    assert_eq!(applied.status, 200, "{}", applied.text());
    let none = ("X-Other", "1");
    for (host, target, header, expected) in [
        ("PR-12.test:80", "/", none, "preview"),
        ("pr-12.test.evil", "/", none, "rest"),
        ("a.team.test", "/", none, "team"),
        ("a.b.team.test", "/", none, "rest"),
        ("a.test", "/x", none, "site"),
        ("a.test", "/x?y", none, "rest"),
        ("a.test", "/%61pi/1", none, "rest"),
        ("a.test", "/", ("X-Device", "tablet"), "mobile"),
        ("a.test", "/", ("X-Device", "phones"), "site"),
        ("a.test", "/?id=%31", none, "item"),
        ("a.test", "/?id=1x", none, "site"),
        ("a.test", "/?id=1", ("Cookie", "a=b; beta=yes"), "beta"),
        ("a.test", "/", ("Cookie", "xbeta=yes"), "site"),
        ("a.test", "/status", ("Cookie", "beta=yes"), "status"),
        ("b.test", "/users/me", none, "users"),
        ("b.test", "/users/2", none, "user"),
        ("b.test", "/users/1", none, "first"),
        ("b.test", "/users/1/staff/all", none, "staff"),
        ("b.test", "/users2", none, "wider"),
        ("b.test", "/other", none, "rest"),
        ("c.test", "/admin/a", none, "admin"),
        ("c.test", "/a", none, "public"),
    ] {
        let response = call(cluster.web(0), "GET", target, &[("Host", host), header], "").unwrap();
        assert_eq!(response.text(), expected, "{host}{target} {header:?}");
    }
    for (url, reason) in [
        ("a.test/status", "its priority is higher"),
        ("a.test/api", "match.not[0] excludes"),
        ("a.test/", "requires the cookie beta"),
        ("a.test/", "its host_regex"),
        ("b.test/users/2", "its path_rank is higher"),
    ] {
        let explained = get(cluster.admin(0), &format!("/v1/explain?url=http://{url}")).unwrap().text();
        assert!(explained.contains(reason), "{explained}");
    }
}

#[test]
fn an_expression_on_another_listener_hides_no_route() {
    let text = "listeners: { a: { address: '127.0.0.1:1' }, b: { address: '127.0.0.1:2' } }\nroutes:
- { name: other, listeners: [a], match: { path_regex: '/.*' }, respond: {} }
- { name: admin, listeners: [b], match: { path_regex: '/admin/.*' }, respond: {} }
- { name: public, listeners: [b], match: { path_regex: '/.*' }, respond: {} }";
    assert!(check::document(text).is_ok());
    assert!(
        check::document(&text.replace("other, listeners: [a], match: {", "other, match: { methods: [GET],"))
            .is_err()
    );
}

#[test]
fn invalid_conditions_are_refused() {
    for (conditions, expected) in [
        ("host_regex: 'a)|(b'", "not a regular expression"),
        ("not: [{}]", "excludes every request"),
        ("not: [{ path: /a, priority: 1 }]", "priority"),
        ("cookies: { 'a b': c }", "not the name of a cookie"),
        ("priority: -1", "match.priority"),
        ("priority: 1, path_rank: 1", "cannot both be set"),
        ("path_rank: 1", "no request reaches this route"),
        ("priority: 1", "no request reaches this route"),
    ] {
        let text = format!(
            "routes:\n- {{ name: a, match: {{ {conditions} }}, respond: {{}} }}\n- {{ name: b, match: {{ methods: [GET] }}, respond: {{}} }}"
        );
        let message = check::document(&text).unwrap_err()[0].message();
        assert!(message.contains(expected), "{conditions}: {message}");
    }
}
