//! Tests `ext_authz`.

use std::{io::Write, sync::mpsc};

use gogate::config::sha256_hex;
use gogate_proto::extensions::{
    common::QueryParameter,
    ext_authz::{CheckRequest, OkHttpResponse, attribute_context::HttpRequest},
};

use super::{
    Application, send,
    server::{Answer, allow, allow_with_headers, denial, headers, start_authorizer},
    start_gateway,
};
use crate::harness::{free_address, upstream::TIMEOUT};

fn http_of(check: CheckRequest) -> HttpRequest {
    check.attributes.unwrap().request.unwrap().http.unwrap()
}

fn key_policy() -> String {
    format!(
        "key: {{ api_key: {{ keys: [{{ name: ada, sha256: '{}' }}] }} }}",
        sha256_hex("a-long-secret-key")
    )
}

#[test]
fn the_service_receives_the_request_and_the_identity_of_earlier_policies() {
    let (application, (sender, checks)) = (Application::start(), mpsc::channel());
    let extension = start_authorizer(move |check| {
        sender.send(check).unwrap();
        allow_with_headers(&[])
    });
    let authz =
        "p: { ext_authz: { service: ext, body: 1KiB, context: { shop: 7 }, request_headers: [X-Sent] } }";
    let gateway = start_gateway(
        application.address,
        extension,
        &format!("{}, {authz}", key_policy()),
        "policies: [p, key]",
    );
    let lines = "X-API-Key: a-long-secret-key\r\nX-Sent: 1\r\nX-Sent: 2\r\nX-Private: 3\r\n";
    assert_eq!(send(&mut gateway.client(), "POST /a/../b?c", lines, "order").text(), "order");
    let check = checks.try_recv().unwrap();
    let attributes = check.attributes.clone().unwrap();
    assert_eq!(attributes.context_extensions["shop"], "7");
    assert_eq!(attributes.metadata_context.unwrap().filter_metadata["gogate"].fields["user"], "ada".into());
    let http = http_of(check);
    assert_eq!((&*http.path, &*http.body, http.size), ("/b?c", "order", 5));
    assert_eq!(http.raw_body, "order");
    assert_eq!((&*http.headers["x-sent"], http.headers.get("x-private")), ("1,2", None));
    gateway.await_metric(r#"gogate_extension_calls_total{service="ext",result="continued"} 1"#);
}

#[test]
fn an_approval_changes_headers_and_query_but_not_the_framing() {
    let application = Application::start();
    let extension = start_authorizer(|_| {
        allow(OkHttpResponse {
            headers: headers(&[
                ("x-user", "ada"),
                ("content-length", "1"),
                ("transfer-encoding", "chunked"),
                ("host", "other"),
                (":path", "/other"),
            ]),
            headers_to_remove: vec!["x-secret".into(), "host".into()],
            response_headers_to_add: headers(&[("set-cookie", "a=1"), ("content-length", "2")]),
            query_parameters_to_set: vec![QueryParameter { key: "shop".into(), value: "a&b c".into() }],
            query_parameters_to_remove: vec!["token".into()],
        })
    });
    let gateway = start_gateway(
        application.address,
        extension,
        "p: { ext_authz: { service: ext, identity_headers: [X-Role] } }",
        "policies: [p]",
    );
    let lines = "X_User: eve\r\nX_Secret: 1\r\nX-Role: root\r\n";
    let response = send(&mut gateway.client(), "POST /a?t%6fken=1&x&shop=2", lines, "order");
    assert_eq!((response.text(), response.field("set-cookie")), ("order".into(), Some("a=1")));
    let request = application.received().unwrap();
    assert_eq!(request.start, "POST /a?x&shop=a%26b%20c HTTP/1.1");
    let names = ["x-user", "host", "x_user", "x_secret", "x-role", "transfer-encoding"];
    assert_eq!(
        names.map(|name| request.field(name)),
        [Some("ada"), Some("shop.test"), None, None, None, None]
    );
}

#[test]
fn a_failure_is_a_503_that_names_the_policy_unless_the_policy_fails_open() {
    let extension = start_authorizer(|check| match &*http_of(check).path {
        "/silent" => Vec::new(),
        "/error" => vec![Answer::End(13)],
        "/no-decision" => vec![Answer::End(0)],
        "/garbage" => vec![Answer::Bytes("\0\0\0\0\x02\x0f\x0f".into())],
        _ => allow_with_headers(&[("x-user", "a\r\nx-admin: 1")]),
    });
    for (extension, path, reason) in [
        (extension, "/silent", "extension_timeout"),
        (extension, "/error", "extension_unavailable"),
        (extension, "/no-decision", "extension_invalid"),
        (extension, "/garbage", "extension_invalid"),
        (extension, "/injection", "extension_invalid"),
        (free_address(), "/", "extension_unavailable"),
    ] {
        let application = Application::start();
        let timeout = if path == "/silent" { "100ms" } else { "30s" };
        let start = |fails_open: bool| {
            let policy = format!(
                "opa: {{ ext_authz: {{ service: ext, timeout: {timeout}, fail_open: {fails_open} }} }}"
            );
            start_gateway(application.address, extension, &policy, "policies: [opa]")
        };
        let (closed, open) = (start(false), start(true));
        let response = closed.client().get(path);
        assert!(
            response.status() == 503 && response.text().contains(r#""extension":"opa""#),
            "{path}: {}",
            response.text()
        );
        assert!(application.received().is_none(), "{path}");
        closed.await_metric(&format!(r#"gogate_rejections_total{{reason="{reason}"}} 1"#));
        assert_eq!(open.client().get(path).status(), 200, "{path}");
        open.await_metric(r#"gogate_extension_calls_total{service="ext",result="failed_open"} 1"#);
    }
}

#[test]
fn a_denial_never_fails_open() {
    let application = Application::start();
    let extension = start_authorizer(|check| match &*http_of(check).path {
        "/then-error" => vec![denial(401, &[], "who?"), Answer::End(13)],
        "/bad-header" => vec![denial(401, &[("a b", "1")], "who?"), Answer::End(0)],
        _ => vec![denial(101, &[], "who?"), Answer::End(0)],
    });
    let gateway = start_gateway(
        application.address,
        extension,
        "p: { ext_authz: { service: ext, fail_open: true } }",
        "policies: [p]",
    );
    for (path, status) in [("/then-error", 401), ("/bad-header", 401), ("/bad-status", 403)] {
        let response = send(&mut gateway.client(), &format!("GET {path}"), "Accept: text/html\r\n", "");
        assert_eq!((response.status(), response.text()), (status, "who?".into()), "{path}");
    }
    let expired = "Content-Type: application/grpc\r\nGrpc-Timeout: 1n\r\n";
    send(&mut gateway.client(), "POST /then-error", expired, "");
    assert!(application.received().is_none());
}

#[test]
fn a_body_above_the_limit_is_refused_or_reaches_the_service_whole() {
    let (application, extension) = (Application::start(), start_authorizer(|_| allow_with_headers(&[])));
    let policies = format!(
        "{}, p: {{ ext_authz: {{ service: ext, body: 4, fail_open: true }} }}, either: {{ any_of: [p, key] }}",
        key_policy()
    );
    let gateway = start_gateway(application.address, extension, &policies, "policies: [either]");
    let key = "X-API-Key: a-long-secret-key\r\n";
    assert_eq!(send(&mut gateway.client(), "POST /", "", "large").status(), 413);
    assert_eq!(send(&mut gateway.client(), "POST /", key, "large").text(), "large");
    // The beginning of a body of unknown length has been consumed, so the key cannot admit the rest.
    let mut client = gateway.client();
    client.send(&format!(
        "POST / HTTP/1.1\r\nHost: a\r\n{key}Transfer-Encoding: chunked\r\n\r\n5\r\nlarge\r\n0\r\n\r\n"
    ));
    assert_eq!(client.response().status(), 413);
}

#[test]
fn a_binary_body_keeps_its_size_in_the_message() {
    let (application, (sender, checks)) = (Application::start(), mpsc::channel());
    let extension = start_authorizer(move |check| {
        sender.send(http_of(check)).unwrap();
        vec![denial(403, &[], "")]
    });
    let policy = "p: { ext_authz: { service: ext, body: 1KiB } }";
    let gateway = start_gateway(application.address, extension, policy, "policies: [p]");
    let mut client = std::net::TcpStream::connect(gateway.address()).unwrap();
    client.write_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\na\xFF\xFEb").unwrap();
    let http = checks.recv_timeout(TIMEOUT).unwrap();
    assert_eq!((&*http.body, &*http.raw_body), ("a!!b", &b"a\xFF\xFEb"[..]));
}

#[test]
fn an_approval_keeps_encoded_parameters_and_appends_to_the_clients_lines() {
    let application = Application::start();
    let extension = start_authorizer(|_| {
        let mut appended = headers(&[("cookie", "b=2"), ("x-roles", "buyer")]);
        for option in &mut appended {
            option.append = Some(true);
        }
        let parameter = |value: &str| QueryParameter { key: "to%5B%5D".into(), value: value.into() };
        allow(OkHttpResponse {
            headers: appended,
            query_parameters_to_set: vec![parameter("first"), parameter("ann%40shop+1")],
            ..OkHttpResponse::default()
        })
    });
    let gateway =
        start_gateway(application.address, extension, "p: { ext_authz: { service: ext } }", "policies: [p]");
    send(&mut gateway.client(), "GET /?to%5b%5d=eve", "Cookie: a=1\r\nX-Roles: guest\r\n", "");
    let request = application.received().unwrap();
    assert_eq!(request.start, "GET /?to%5B%5D=ann%40shop+1 HTTP/1.1");
    assert_eq!((request.field("cookie"), request.field("x-roles")), (Some("a=1; b=2"), Some("guest,buyer")));
}

#[test]
fn a_request_must_pass_each_of_two_policies_in_order() {
    let application = Application::start();
    let extension = start_authorizer(|check| {
        let name = check.attributes.as_ref().unwrap().context_extensions["name"].clone();
        let http = http_of(check);
        if http.body == name {
            return vec![denial(403, &[], &name), Answer::End(0)];
        }
        let earlier = http.headers.get("x-passed").map_or("", String::as_str);
        allow_with_headers(&[("x-passed", &format!("{earlier}{name}"))])
    });
    let policy = |name: &str| {
        format!("{name}: {{ ext_authz: {{ service: ext, body: 9, context: {{ name: {name} }} }} }}")
    };
    let gateway =
        start_gateway(application.address, extension, &["p", "q"].map(policy).join(", "), "policies: [q, p]");
    for (body, status) in [("p", 403), ("q", 403), ("order", 200)] {
        let response = send(&mut gateway.client(), "POST /", "", body);
        assert_eq!((response.status(), response.text()), (status, body.into()));
    }
    assert_eq!(application.received().unwrap().field("x-passed"), Some("qp"));
}
