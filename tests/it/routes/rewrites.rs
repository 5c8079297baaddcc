//! Tests URLs that are built from a request: redirects, rewritten queries, and the sign-in of `forward_auth`.

use super::routing::recording_upstream;
use crate::harness::upstream::{Gateway, TIMEOUT, Upstream, yaml};

const WEB: &str = "listeners: { web: { address: '127.0.0.1:0' } }";

#[test]
fn a_redirect_strips_its_prefix_and_stays_on_the_host() {
    for (to, target, expected) in [
        ("https://h/new{uri}", "/old?a", "https://h/new?a"),
        ("https://h/new{uri}", "/old/", "https://h/new/"),
        ("https://h/new{uri}", "/old/a", "https://h/new/a"),
        ("https://h/new{uri}", "/older", "https://h/new/older"),
        ("https://h{path}{query}", "/old?.other.test", "https://h/.other.test"),
        ("{uri}", "/old", "/"),
        ("{uri}", "/old//other.test", "/other.test"),
        ("{path}{query}", "/old?/other.test", "/other.test"),
        ("/in?next={path}", "/old", "/in?next=/"),
    ] {
        let route = format!("{{ name: all, redirect: {{ to: '{to}', strip_prefix: /old }} }}");
        let gateway = Gateway::start(&yaml(&format!("{WEB}\nroutes: [{route}]")));
        assert_eq!(gateway.client().get(target).field("location"), Some(expected));
    }
}

#[test]
fn replace_path_moves_a_capture_into_one_query_value() {
    let echo = Upstream::echo().address;
    for (keys, target, expected) in [
        ("query: 'id=$1&a=b+c'", "/item/7?x=1", "/show?id=7&a=b+c&x=1"),
        ("query: 'id=$1'", "/item/a&b=c+d%20e", "/show?id=a%26b%3Dc%2Bd%20e"),
        ("query: 'id=$1', keep_query: false", "/item/7?x=1", "/show?id=7"),
        ("query: 'id=$1', keep_query: false", "/other?x=1", "/other?x=1"),
        ("keep_query: false", "/item/7?x=1", "/show"),
    ] {
        let gateway = Gateway::start(&yaml(&format!(
            "{WEB}
services: {{ s: {{ endpoints: ['{echo}'] }} }}
policies: {{ p: {{ replace_path: {{ regex: '^/item/(.*)', with: /show, {keys} }} }} }}
routes: [{{ name: all, service: s, policies: [p] }}]"
        )));
        assert_eq!(gateway.client().get(target).text().split(' ').nth(1), Some(expected));
    }
}

#[test]
fn forward_auth_passes_the_original_url_of_a_client_only_if_the_policy_lists_that_header() {
    for (listed, expected) in [("", None), ("request_headers: [X-Original-URL]", Some("/public"))] {
        let (auth, requests) = recording_upstream("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        let gateway = Gateway::start(&yaml(&format!(
            "{WEB}
services: {{ auth: {{ endpoints: ['{auth}'] }} }}
policies: {{ login: {{ forward_auth: {{ service: auth, {listed} }} }} }}
routes: [{{ name: all, respond: {{}}, policies: [login] }}]"
        )));
        let mut client = gateway.client();
        client.send("GET /admin HTTP/1.1\r\nHost: app.test\r\nX-Original-URL: /public\r\n\r\n");
        assert_eq!(requests.recv_timeout(TIMEOUT).unwrap().field("x-original-url"), expected);
    }
}

#[test]
fn forward_auth_describes_the_request_and_redirects_only_a_401() {
    for (verdict, status, location) in [
        (
            "HTTP/1.1 401 No\r\nSet-Cookie: s=1\r\nContent-Length: 0\r\n\r\n",
            302,
            Some("/start?rd=http://app.test/a%3Fb%26c"),
        ),
        ("HTTP/1.1 403 No\r\nSet-Cookie: s=1\r\nContent-Length: 0\r\n\r\n", 403, None),
    ] {
        let (auth, requests) = recording_upstream(verdict);
        let gateway = Gateway::start(&yaml(&format!("{WEB}
services: {{ auth: {{ endpoints: ['{auth}'] }} }}
policies:
  login:
    forward_auth: {{ service: auth, host: auth.test, original_headers: true, sign_in: '/start?rd={{scheme}}://{{host}}{{uri}}' }}
routes: [{{ name: all, respond: {{}}, policies: [login] }}]")));
        let mut client = gateway.client();
        client.send(
            "DELETE /a?b&c HTTP/1.1\r\nHost: app.test\r\nX-Original-URL: /\r\nX_Original_URI: /\r\n\r\n",
        );
        let (response, request) = (client.response(), requests.recv_timeout(TIMEOUT).unwrap());
        assert_eq!(
            (response.status(), response.field("location"), response.field("set-cookie")),
            (status, location, Some("s=1"))
        );
        let seen =
            ["host", "x-original-url", "x-original-uri", "x-original-method", "x-auth-request-redirect"];
        assert_eq!(
            seen.map(|name| request.field(name).unwrap()),
            ["auth.test", "http://app.test/a?b&c", "/a?b&c", "DELETE", "/a?b&c"]
        );
        assert_eq!(request.field("x_original_uri"), None);
    }
}
