//! Tests `cors`.

use super::{gateway_with_policy, get_with_headers};

const CORS_POLICY: &str =
    "{ cors: { allowed_origins: ['https://app.example', 'https://*.shop.example'], credentials: true,
    allowed_methods: [GET, PUT], allowed_headers: [X-Key], exposed_headers: [X-Total], max_age: 1h } }";

#[test]
fn gateway_answers_preflights_even_if_the_route_excludes_options() {
    let (gateway, upstream) = gateway_with_policy(CORS_POLICY, "");
    let mut client = gateway.client();
    let mut preflight = |origin: &str| {
        client.send(&format!(
            "OPTIONS / HTTP/1.1\r\nHost: h\r\nOrigin: {origin}\r\nAccess-Control-Request-Method: PUT\r\n\r\n"
        ));
        client.response()
    };
    let response = preflight("https://a.shop.example");
    assert_eq!(response.status(), 204);
    for (name, value) in [
        ("access-control-allow-origin", "https://a.shop.example"),
        ("access-control-allow-credentials", "true"),
        ("access-control-allow-methods", "GET, PUT"),
        ("access-control-allow-headers", "x-key"),
        ("access-control-max-age", "3600"),
    ] {
        assert_eq!(response.field(name), Some(value), "{response:?}");
    }
    let response = preflight("https://evil.example");
    assert_eq!((response.status(), response.field("access-control-allow-origin")), (204, None));
    assert_eq!(response.field("access-control-allow-methods"), None);
    assert_eq!(upstream.connections.load(std::sync::atomic::Ordering::SeqCst), 0);
    client.send("OPTIONS / HTTP/1.1\r\nHost: h\r\n\r\n");
    assert_eq!(client.response().status(), 405, "it is no preflight");
}

#[test]
fn pages_of_allowed_origins_can_read_responses_and_refusals() {
    let (gateway, _upstream) = gateway_with_policy(
        &CORS_POLICY.replacen('{', "{ ip_deny: [10.0.0.1], ", 1),
        "trusted_proxies: [127.0.0.1]",
    );
    let mut client = gateway.client();
    for (lines, status, origin) in [
        ("Origin: https://app.example\r\n", 200, Some("https://app.example")),
        ("Origin: https://app.example\r\nX-Forwarded-For: 10.0.0.1\r\n", 403, Some("https://app.example")),
        ("Origin: https://evil.example\r\n", 200, None),
        ("", 200, None),
    ] {
        let response = get_with_headers(&mut client, "/", lines);
        assert_eq!(response.status(), status, "{lines}");
        assert_eq!(response.field("access-control-allow-origin"), origin, "{lines}");
        assert_eq!(response.field("access-control-expose-headers"), origin.map(|_| "x-total"));
        let mut varies = response.fields.iter().filter(|(name, _)| name == "vary");
        assert!(varies.any(|(_, value)| value == "Origin"), "{lines}");
    }
}

#[test]
fn cors_without_lists_allows_the_requested_method_and_headers() {
    let (gateway, _upstream) = gateway_with_policy("{ cors: { allowed_origins: ['*'] } }", "");
    let mut client = gateway.client();
    client.send(
        "OPTIONS / HTTP/1.1\r\nHost: h\r\nOrigin: https://x\r\nAccess-Control-Request-Method: PUT\r\n\
         Access-Control-Request-Headers: x-a,x-b\r\n\r\n",
    );
    let response = client.response();
    assert_eq!(response.field("access-control-allow-origin"), Some("*"));
    assert_eq!(response.field("access-control-allow-methods"), Some("PUT"));
    assert_eq!(response.field("access-control-allow-headers"), Some("x-a,x-b"));
}
