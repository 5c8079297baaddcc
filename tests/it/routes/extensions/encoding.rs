//! Tests that an encoding cannot hide a body from an extension.

use std::{io::Write, net::SocketAddr};

use flate2::{Compression, write::GzEncoder};
use gogate_proto::extensions::ext_proc::CommonResponse;

use super::{
    Application, send,
    server::{allow_with_headers, chunk_of, proceed, start_authorizer, start_processor, with_body},
    start_gateway,
};
use crate::harness::upstream::Upstream;

fn start_passive_processor() -> SocketAddr {
    start_processor(|request| vec![proceed(&request, CommonResponse::default())])
}

#[test]
fn the_service_is_asked_for_a_whole_and_plain_response() {
    let (application, extension) = (Application::start(), start_passive_processor());
    let lines = "Accept-Encoding: br\r\nGrpc-Accept-Encoding: br\r\nRequest_Range: bytes=0-1\r\n";
    for (keys, coding, has_range) in [
        ("response_body: buffered", "identity", false),
        ("allow_mode_override: true", "identity", false),
        ("response_body: buffered, allow_encoded: true", "br", false),
        ("allow_mode_override: true, response_headers: false", "br", true),
        ("response_body: none", "br", true),
    ] {
        let policy = format!("p: {{ ext_proc: {{ service: ext, {keys} }} }}");
        let gateway = start_gateway(application.address, extension, &policy, "policies: [p]");
        send(&mut gateway.client(), "GET /", lines, "");
        let request = application.received().unwrap();
        let codings = ["accept-encoding", "grpc-accept-encoding"].map(|name| request.field(name));
        assert_eq!(
            (codings, request.field("request_range").is_some()),
            ([Some(coding); 2], has_range),
            "{keys}"
        );
    }
}

#[test]
fn an_encoded_request_is_refused_unless_the_extension_decodes_it() {
    let (authorizer, processor) = (start_authorizer(|_| allow_with_headers(&[])), start_passive_processor());
    let application = Application::start();
    for (kind, extension, keys, status) in [
        ("ext_authz", authorizer, "body: 9", 415),
        ("ext_authz", authorizer, "body: 9, allow_encoded: true", 200),
        ("ext_proc", processor, "request_body: buffered", 415),
        ("ext_proc", processor, "request_body: streamed", 415),
        ("ext_proc", processor, "request_body: buffered, allow_encoded: true", 200),
        ("ext_proc", processor, "request_body: none", 200),
    ] {
        let policy = format!("p: {{ {kind}: {{ service: ext, fail_open: true, {keys} }} }}");
        let gateway = start_gateway(application.address, extension, &policy, "policies: [p]");
        for (lines, status) in [
            ("Content-Encoding: identity\r\nContent-Type: text/plain; charset=\"UTF-8\"\r\n", 200),
            ("Content-Encoding: identity\r\nContent-Encoding: gzip\r\n", status),
            ("Content-Encoding: none\r\nContent-Type: text/csv; charset=cp932\r\n", 200),
            ("Content-Encoding: UTF-8\r\nContent-Type: image/png; charset=\r\n", 200),
            ("Content-Type: text/plain; charset=IBM037\r\n", status),
            ("Grpc-Encoding: gzip\r\n", status),
            ("Content-Type: application/x-www-form-urlencoded\r\nContent-Encoding: gzip\r\n", status),
            ("Content-Type: application/grpc-web-text\r\n", status),
            ("Content-Type: application/json; charset=utf-8; Charset=utf-16\r\n", status),
        ] {
            assert_eq!(
                send(&mut gateway.client(), "POST /", lines, "order").status(),
                status,
                "{keys} {lines}"
            );
            assert_eq!(application.received().is_some(), status == 200, "{keys} {lines}");
        }
    }
}

#[test]
fn an_encoded_response_is_withheld_even_with_a_cache() {
    let service = Upstream::replying(
        "HTTP/1.1 200 OK\r\nConnection: close\r\nCache-Control: public, max-age=60\r\nContent-Encoding: br\r\nContent-Length: 1\r\n\r\na",
    );
    let extension = start_passive_processor();
    for (mode, is_allowed) in
        [("buffered", false), ("streamed", false), ("full_duplex", false), ("buffered", true)]
    {
        let keys = format!("service: ext, response_body: {mode}, allow_encoded: {is_allowed}");
        let policy = format!("p: {{ ext_proc: {{ {keys} }}, cache: {{}} }}");
        let gateway = start_gateway(service.address, extension, &policy, "policies: [p]");
        for _ in 0..2 {
            assert_eq!(gateway.client().get("/").status(), if is_allowed { 200 } else { 502 }, "{keys}");
        }
    }
}

#[test]
fn gzip_is_decompressed_for_both_kinds_of_extension_within_their_limits() {
    let message = |start: &str, text: &str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(text.as_bytes()).unwrap();
        let body = encoder.finish().unwrap();
        [
            format!("{start}\r\nContent-Encoding: gzip\r\nContent-Length: {}\r\n\r\n", body.len())
                .into_bytes(),
            body,
        ]
        .concat()
    };
    let service = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let response = match request.field("x-seen") {
                Some(seen) => {
                    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{seen}", seen.len()).into_bytes()
                }
                None => message("HTTP/1.1 200 OK", &(request.text() + " done")),
            };
            let _ = peer.0.get_mut().write_all(&response);
        }
    });
    let authorizer = start_authorizer(|check| {
        allow_with_headers(&[("x-seen", &check.attributes.unwrap().request.unwrap().http.unwrap().body)])
    });
    let processor = start_processor(|request| {
        vec![proceed(
            &request,
            chunk_of(&request).map(|(chunk, _)| with_body(chunk.to_ascii_uppercase())).unwrap_or_default(),
        )]
    });
    for (extension, policy, expected) in [
        (authorizer, "ext_authz: { service: ext, body: 999 }", "order"),
        (
            processor,
            "ext_proc: { service: ext, request_body: buffered, response_body: buffered, max_body: 999 }",
            "ORDER DONE",
        ),
        (
            processor,
            "ext_proc: { service: ext, request_body: streamed, response_body: streamed }, body_limit: 999",
            "ORDER DONE",
        ),
    ] {
        let gateway =
            start_gateway(service.address, extension, &format!("p: {{ {policy} }}"), "policies: [p]");
        let post = |text: &str| {
            let mut client = gateway.client();
            client.0.get_mut().write_all(&message("POST / HTTP/1.1\r\nHost: a", text)).unwrap();
            client.response()
        };
        assert_eq!((&*post("order").text(), post(&"a".repeat(9999)).status()), (expected, 413), "{policy}");
    }
}
