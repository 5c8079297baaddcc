//! Tests route and policy bypasses known from other gateways: alternative spellings of a path, host or
//! header, trailers, and headers listed in `Connection`.

use gogate::config::document::Document;

use crate::harness::upstream::{Gateway, Message, Upstream, yaml};

/// Returns a document with protected routes and an unprotected catch-all route to an echo endpoint.
fn document_with_protected_routes(upstream: &Upstream, guard: &Upstream) -> Document {
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  echo: {{ endpoints: [{{ address: '{}' }}] }}
  guard: {{ endpoints: [{{ address: '{}' }}] }}
policies:
  cors: {{ cors: {{ allowed_origins: ['https://a.example'] }} }}
  fields: {{ request_headers: {{ set: {{ X-Tenant: good }}, remove: [X-Debug] }}, request_id: {{ header: X-Id }} }}
  token: {{ jwt: {{ algorithms: [HS256], secret: a secret of thirty-two bytes, optional: true }} }}
  ask: {{ forward_auth: {{ service: guard }} }}
routes:
  - {{ name: host, match: {{ host: private.example }}, respond: {{ status: 403 }} }}
  - {{ name: admin, match: {{ path_prefix: /admin }}, respond: {{ status: 403 }} }}
  - {{ name: cors, match: {{ path: /cors, methods: [DELETE] }}, service: echo, policies: [cors] }}
  - {{ name: fields, match: {{ path: /fields }}, service: echo, policies: [fields] }}
  - {{ name: token, match: {{ path: /token }}, service: echo, policies: [token] }}
  - {{ name: ask, match: {{ path: /ask }}, service: echo, policies: [ask] }}
  - {{ name: rest, service: echo }}
trusted_proxies: [127.0.0.0/8]",
        upstream.address, guard.address
    ))
}

/// Sends one request through a new gateway and returns the response. Each of the header `lines` ends with
/// CRLF.
fn send_to_new_gateway(start: &str, host: &str, lines: &str) -> Message {
    let (upstream, guard) = (
        Upstream::echo(),
        Upstream::replying("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n"),
    );
    let gateway = Gateway::start(&document_with_protected_routes(&upstream, &guard));
    let mut client = gateway.client();
    client.send(&format!("{start} HTTP/1.1\r\nHost: {host}\r\n{lines}\r\n"));
    client.response()
}

#[test]
fn disguised_dot_segments_are_rejected() {
    for path in [
        "/x/..;/admin",
        "/.;a=1/admin",
        "/x/%2e%2e;/admin",
        "/x/..%5cadmin",
        "/x/..%5C..%5Cadmin",
        "/x/..%3b/admin",
        "/x/%252e%252e/admin",
        "/x/%25252e./admin",
        "/x/a%252f..%252f..%252fadmin",
    ] {
        assert_eq!(send_to_new_gateway(&format!("GET {path}"), "a", "").status(), 400, "{path}");
    }
    for path in ["/x;v=1/..a;b", "/100%25/%252e%252e%252e"] {
        assert_eq!(send_to_new_gateway(&format!("GET {path}"), "a", "").status(), 200, "{path}");
    }
}

/// Servlet containers read `/admin;x` as `/admin`.
#[test]
fn path_parameter_does_not_bypass_a_protected_route() {
    assert_eq!(send_to_new_gateway("GET /admin;x", "a", "").status(), 400);
    let seen = send_to_new_gateway("GET /open;x", "a", "");
    assert_eq!((seen.status(), seen.text().lines().next()), (200, Some("GET /open;x HTTP/1.1")));
    assert_eq!(send_to_new_gateway("GET /admin/;x", "a", "").status(), 403);
    assert_eq!(send_to_new_gateway("GET /admin/x;y", "a", "").status(), 403);
}

#[test]
fn trailing_dot_in_host_matches_the_same_route() {
    assert_eq!(send_to_new_gateway("GET /", "private.example.", "").status(), 403);
    assert_eq!(send_to_new_gateway("GET /", "Private.Example.:80", "").status(), 403);
    assert_eq!(send_to_new_gateway("GET http://private.example./", "private.example.", "").status(), 403);
}

#[test]
fn preflight_is_recognized_even_if_connection_lists_origin() {
    let fields = "Origin: https://a.example\r\nAccess-Control-Request-Method: DELETE\r\n";
    assert_eq!(send_to_new_gateway("OPTIONS /cors", "a", fields).status(), 204);
    let named_away = format!("{fields}Connection: Origin\r\n");
    let response = send_to_new_gateway("OPTIONS /cors", "a", &named_away);
    assert_eq!(response.status(), 204, "the route takes no OPTIONS: {response:?}");
}

#[test]
fn underscore_aliases_of_policy_headers_are_removed() {
    let fields =
        "X_Tenant: evil\r\nX_Debug: evil\r\nX_Id: evil\r\nX_Forwarded_Prefix: evil\r\nX_Other: 1\r\n";
    let seen = send_to_new_gateway("GET /fields", "a", fields).text();
    assert!(
        !seen.contains("evil") && seen.contains("x-tenant: good") && seen.contains("x_other: 1"),
        "{seen}"
    );
}

#[test]
fn trailers_cannot_override_policy_headers() {
    let trailers = "Transfer-Encoding: chunked\r\nTrailer: x-tenant, x-sum, x_real_ip\r\n\r\n3\r\nabc\r\n0\r\n\
                    x-tenant: evil\r\nx-sum: 7\r\nx_real_ip: 10.0.0.1\r\n";
    let seen = send_to_new_gateway("POST /fields", "a", trailers).text();
    assert!(seen.contains("abc") && !seen.contains("evil"), "{seen}");
    let seen = send_to_new_gateway("POST /rest", "a", trailers).text();
    assert!(seen.contains("x-sum: 7") && !seen.contains("10.0.0.1"), "{seen}");
}

#[test]
fn tab_before_bearer_token_does_not_bypass_verification() {
    assert_eq!(send_to_new_gateway("GET /token", "a", "Authorization: Bearer\tabc\r\n").status(), 401);
    assert_eq!(send_to_new_gateway("GET /token", "a", "Authorization: Digest a=1,\tb=2\r\n").status(), 200);
}

#[test]
fn interim_response_from_forward_auth_is_not_an_approval() {
    assert_eq!(send_to_new_gateway("GET /ask", "a", "").status(), 503);
}

#[test]
fn client_cannot_spoof_real_ip_through_x_forwarded_for() {
    let seen = send_to_new_gateway("GET /", "a", "X-Forwarded-For: 10.0.0.1, 192.0.2.7\r\n").text();
    assert!(seen.contains("x-real-ip: 192.0.2.7"), "{seen}");
}
