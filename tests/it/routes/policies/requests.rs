//! Tests the policies that rewrite the path of a request, or buffer and limit its body.

use super::{gateway_with_policy, get_with_headers};

#[test]
fn endpoint_receives_the_rewritten_path_and_the_stripped_prefix() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ strip_prefix: /v1, add_prefix: /api, replace_path: { regex: '^/old/(.*)$', with: '/v1/$1' } }",
        "",
    );
    let mut client = gateway.client();
    for (path, seen, prefix) in [
        ("/v1/a?q=1", "GET /api/a?q=1 ", true),
        ("/old//b/../c", "GET /api/c ", true),
        ("/v1", "GET /api/ ", true),
        ("/v10", "GET /api/v10 ", false),
    ] {
        let response = get_with_headers(&mut client, path, "X-Forwarded-Prefix: /mine\r\n").text();
        assert!(response.starts_with(seen), "{path}: {response}");
        assert_eq!(response.contains("x-forwarded-prefix: /v1\n"), prefix, "{response}");
        assert!(!response.contains("/mine"), "{response}");
    }
}

#[test]
fn buffered_body_gets_content_length_or_is_rejected_if_too_large() {
    let (gateway, _upstream) = gateway_with_policy("{ buffer: { request: 10 } }", "");
    let post = |body: &str| {
        let mut client = gateway.client();
        client.send(&format!(
            "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n{body}0\r\n\r\n"
        ));
        client.response()
    };
    let response = post("3\r\nabc\r\n7\r\ndefghij\r\n").text();
    assert!(
        response.contains("content-length: 10\n") && !response.contains("transfer-encoding"),
        "{response}"
    );
    assert!(response.ends_with("abcdefghij"), "{response}");
    assert_eq!(post("b\r\n0123456789a\r\n").status(), 413);
    assert_eq!(post("").status(), 200);
}

#[test]
fn with_stream_larger_a_body_above_the_buffer_arrives_whole_without_a_length() {
    let (gateway, _upstream) =
        gateway_with_policy("{ buffer: { request: 10, stream_larger: true }, body_limit: 20 }", "");
    let post = |body: &str| {
        let mut client = gateway.client();
        client.send(&format!(
            "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n{body}0\r\n\r\n"
        ));
        client.response()
    };
    for (chunks, body, has_length) in [
        ("3\r\nabc\r\n7\r\ndefghij\r\n", "abcdefghij", true),
        ("b\r\n0123456789a\r\n", "0123456789a", false),
        ("3\r\nabc\r\n8\r\ndefghijk\r\n2\r\nlm\r\n", "abcdefghijklm", false),
    ] {
        let response = post(chunks).text();
        assert!(response.ends_with(&format!("\n{body}")), "{response}");
        assert_eq!(response.contains("content-length"), has_length, "{response}");
    }
    assert_eq!(post("b\r\n0123456789a\r\nb\r\n0123456789a\r\n").status(), 413);
}

#[test]
fn route_body_limit_overrides_the_global_limit() {
    let (gateway, _upstream) = gateway_with_policy("{ body_limit: 10 }", "limits: { body_bytes: 5 }");
    let post = |framing: &str| {
        let mut client = gateway.client();
        client.send(&format!("POST / HTTP/1.1\r\nHost: h\r\n{framing}"));
        client.response().status()
    };
    assert_eq!(post("Content-Length: 10\r\n\r\n0123456789"), 200);
    assert_eq!(post("Content-Length: 11\r\n\r\n0123456789a"), 413);
    assert_eq!(post("Transfer-Encoding: chunked\r\n\r\na\r\n0123456789\r\n0\r\n\r\n"), 200);
    assert_eq!(post("Transfer-Encoding: chunked\r\n\r\nb\r\n0123456789a\r\n0\r\n\r\n"), 413);
}
