//! Tests header edits and request ids.

use super::{gateway_with_policy, get_with_headers};

#[test]
fn header_fields_are_edited_both_ways_and_on_refusals() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ request_headers: { set: { X-Set: new, Host: inner, X-Real-IP: none }, add: { X-Add: more }, remove: [X-Gone] },
           response_headers: { set: { X-Frame-Options: DENY }, remove: [via] }, ip_deny: [10.0.0.1] }",
        "trusted_proxies: [127.0.0.1]",
    );
    let mut client = gateway.client();
    let response = get_with_headers(
        &mut client,
        "/",
        "X-Set: old\r\nX-Set: old2\r\nX-Add: first\r\nX-Gone: 1\r\nConnection: X-Set\r\n",
    );
    let seen = response.text();
    for expected in ["x-set: new\n", "x-add: first\n", "x-add: more\n", "host: inner\n", "x-real-ip: none\n"]
    {
        assert_eq!(seen.matches(expected).count(), 1, "{expected:?} in {seen}");
    }
    assert!(!seen.contains("x-gone") && !seen.contains("old") && !seen.contains("\nhost: gate"), "{seen}");
    assert_eq!((response.field("x-frame-options"), response.field("via")), (Some("DENY"), None));
    let refused = get_with_headers(&mut client, "/", "X-Forwarded-For: 10.0.0.1\r\n");
    assert_eq!((refused.status(), refused.field("x-frame-options")), (403, Some("DENY")));
}

#[test]
fn header_value_is_rewritten_by_regex() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ request_headers: { replace: { Destination: { regex: '^https:', with: 'http:' } } } }",
        "",
    );
    let response =
        get_with_headers(&mut gateway.client(), "/a", "Destination: https://dav.example/b\r\n").text();
    assert!(response.contains("destination: http://dav.example/b\n"), "{response}");
}

#[test]
fn configured_header_values_may_have_characters_outside_ascii() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ request_headers: { set: { X-City: Köln }, replace: { X-Street: { regex: ss, with: ß } } },
           response_headers: { set: { X-City: Zürich } } }",
        "",
    );
    let response = get_with_headers(&mut gateway.client(), "/", "X-Street: Strasse\r\n");
    let seen = response.text();
    assert!(seen.contains("x-city: Köln\n") && seen.contains("x-street: Straße\n"), "{seen}");
    assert_eq!(response.field("x-city"), Some("Zürich"));
}

#[test]
fn request_id_uses_the_configured_header() {
    let (gateway, _upstream) = gateway_with_policy("{ request_id: { header: X-Correlation-ID } }", "");
    let mut client = gateway.client();
    let response = get_with_headers(&mut client, "/", "X-Correlation-ID: order-7\r\nX-Request-ID: other\r\n");
    let seen = response.text();
    assert!(
        seen.contains("x-correlation-id: order-7\n") && seen.contains("x-request-id: order-7\n"),
        "{seen}"
    );
    assert_eq!(response.field("x-correlation-id"), Some("order-7"));
    let response = get_with_headers(&mut client, "/", "");
    let id = response.field("x-correlation-id").unwrap();
    assert_eq!(id.len(), 32);
    assert!(response.text().contains(&format!("x-request-id: {id}\n")), "{response:?}");
}

#[test]
fn untrusted_request_id_is_replaced() {
    let (gateway, _upstream) =
        gateway_with_policy("{ request_id: { trust: nobody }, ip_deny: [127.0.0.1] }", "");
    let response = get_with_headers(&mut gateway.client(), "/", "X-Request-ID: forged\r\n");
    let id = response.field("x-request-id").unwrap();
    assert_eq!((response.status(), id.len()), (403, 32));
    assert!(response.text().contains(&format!("\"request_id\":\"{id}\"")), "{response:?}");
}
