//! Tests the form in which a compressed body reaches an extension and is forwarded.

use std::{
    io::{Read, Write},
    net::SocketAddr,
};

use flate2::{
    Compression,
    read::DeflateDecoder,
    write::{DeflateEncoder, GzEncoder},
};
use gogate_proto::extensions::ext_proc::CommonResponse;

use super::{
    Application,
    server::{Answer, allow_with_headers, chunk_of, proceed, start_authorizer, start_processor, with_body},
    start_gateway,
};
use crate::harness::upstream::{Gateway, Message, Upstream};

const GZIP_LINES: &str = "Content-Encoding: gzip\r\nContent-MD5: sum\r\n";
const GRPC_LINES: &str = "Content-Type: application/grpc-web\r\nGrpc-Encoding: gzip\r\n";

pub(super) fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
    [&[flag][..], &(payload.len() as u32).to_be_bytes()[..], payload].concat()
}

fn http_message(start: &str, lines: &str, body: &[u8]) -> Vec<u8> {
    [format!("{start}\r\n{lines}Content-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

pub(super) fn post(gateway: &Gateway, lines: &str, body: &[u8]) -> Message {
    let mut client = gateway.client();
    client.0.get_mut().write_all(&http_message("POST / HTTP/1.1\r\nHost: a", lines, body)).unwrap();
    client.response()
}

pub(super) fn start_uppercasing_processor() -> SocketAddr {
    start_processor(|request| {
        let common = chunk_of(&request).map(|(chunk, _)| with_body(chunk.to_ascii_uppercase()));
        vec![proceed(&request, common.unwrap_or_default())]
    })
}

fn start_with_processor(service: SocketAddr, extension: SocketAddr, keys: &str) -> Gateway {
    let policy = format!("p: {{ ext_proc: {{ service: ext, timeout: 60s, {keys} }} }}");
    start_gateway(service, extension, &policy, "policies: [p]")
}

/// Starts a gateway whose processor uppercases the service's only response.
fn start_with_response(mode: &str, lines: &str, body: &[u8]) -> Gateway {
    let response = http_message("HTTP/1.1 200 OK\r\nConnection: close", lines, body);
    let head_length = response.len() - body.len();
    let service = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let length = if request.start.starts_with("HEAD") { head_length } else { response.len() };
            let _ = peer.0.get_mut().write_all(&response[..length]);
        }
    });
    start_with_processor(service.address, start_uppercasing_processor(), &format!("response_body: {mode}"))
}

fn labels(message: &Message) -> [Option<&str>; 2] {
    ["content-encoding", "content-md5"].map(|name| message.field(name))
}

#[test]
fn an_unchanged_upload_keeps_its_bytes_and_headers() {
    let (application, uppercasing, body) =
        (Application::start(), start_uppercasing_processor(), gzip("ORDER"));
    let failing = start_processor(|request| match chunk_of(&request) {
        Some(_) => vec![Answer::End(13)],
        None => vec![proceed(&request, CommonResponse::default())],
    });
    for (extension, keys) in [
        (uppercasing, "allow_mode_override: true"),
        (uppercasing, "request_body: buffered"),
        (start_processor(|_| vec![Answer::End(0)]), "request_body: streamed"),
        (failing, "request_body: buffered, fail_open: true"),
    ] {
        post(&start_with_processor(application.address, extension, keys), GZIP_LINES, &body);
        let request = application.received().unwrap();
        assert_eq!((&request.body, labels(&request)), (&body, [Some("gzip"), Some("sum")]), "{keys}");
        assert!(request.field("content-length").is_some(), "{keys}");
    }
}

#[test]
fn a_changed_upload_loses_its_encoding_and_digest() {
    let (application, extension) = (Application::start(), start_uppercasing_processor());
    let gateway = start_with_processor(application.address, extension, "request_body: buffered");
    let mut raw = DeflateEncoder::new(Vec::new(), Compression::default());
    raw.write_all(b"order").unwrap();
    for (lines, body) in
        [(GZIP_LINES, gzip("order")), ("Content-Encoding: deflate\r\n", raw.finish().unwrap())]
    {
        assert_eq!(post(&gateway, lines, &body).text(), "ORDER");
        assert_eq!(labels(&application.received().unwrap()), [None; 2]);
    }
}

#[test]
fn a_service_receives_the_content_of_a_deflate_upload_that_the_extension_has_read() {
    // These bytes are valid JSON, and also a raw deflate stream with other content.
    let body = b"{\"w27\":1,\"op\":\"evil\"} \t \t ";
    let mut content = Vec::new();
    DeflateDecoder::new(&body[..]).read_to_end(&mut content).unwrap();
    let authorizer = start_authorizer(|_| allow_with_headers(&[]));
    let processor = start_processor(|request| vec![proceed(&request, CommonResponse::default())]);
    let application = Application::start();
    for (extension, policy) in [
        (authorizer, "p: { ext_authz: { service: ext, timeout: 60s, body: 9999 } }"),
        (processor, "p: { ext_proc: { service: ext, timeout: 60s, request_body: buffered } }"),
    ] {
        let gateway = start_gateway(application.address, extension, policy, "policies: [p]");
        post(&gateway, "Content-Encoding: deflate\r\n", body);
        let request = application.received().unwrap();
        assert_eq!((&request.body, labels(&request)), (&content, [None; 2]), "{policy}");
    }
}

#[test]
fn a_response_keeps_its_encoding_and_digest_only_if_it_is_unchanged() {
    let gateway = start_with_response("buffered", GZIP_LINES, &gzip("DONE"));
    let response = gateway.client().get("/");
    assert_eq!((&response.body, labels(&response)), (&gzip("DONE"), [Some("gzip"), Some("sum")]));

    let gateway = start_with_response("buffered", GZIP_LINES, &gzip("done"));
    let mut client = gateway.client();
    let response = client.get("/");
    assert_eq!((&*response.text(), labels(&response)), ("DONE", [None; 2]));
    client.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(labels(&client.response_to_head()), [None; 2]);
}

#[test]
fn a_truncated_gzip_response_is_reported_as_malformed() {
    let gateway = start_with_response("buffered", GZIP_LINES, &gzip("done")[..15]);
    let text = gateway.client().get("/").text();
    assert!(text.contains("not valid"), "{text}");
}

#[test]
fn grpc_messages_are_decompressed_by_their_flag_within_a_limit() {
    let body =
        [framed(1, &gzip("one")), framed(0, b""), framed(0, b"two"), framed(1, &gzip("three"))].concat();
    let plain = ["one", "", "two", "three"].map(|text| framed(0, text.as_bytes())).concat();
    let (application, processor) = (Application::start(), start_uppercasing_processor());
    for mode in ["buffered", "streamed"] {
        let gateway = start_with_processor(application.address, processor, &format!("request_body: {mode}"));
        post(&gateway, GRPC_LINES, &body);
        assert_eq!(application.received().unwrap().body, plain.to_ascii_uppercase(), "{mode}");
        let gateway = start_with_response(mode, GRPC_LINES, &body);
        assert_eq!(gateway.client().get("/").body, plain.to_ascii_uppercase(), "{mode}");
    }

    let authorizer = start_authorizer(move |check| {
        let is_plain = check.attributes.unwrap().request.unwrap().http.unwrap().raw_body == plain;
        allow_with_headers(&[("x-plain", &is_plain.to_string())])
    });
    let policy = "p: { ext_authz: { service: ext, body: 999, timeout: 60s } }";
    let gateway = start_gateway(application.address, authorizer, policy, "policies: [p]");
    post(&gateway, GRPC_LINES, &body);
    let request = application.received().unwrap();
    assert_eq!((&request.body, request.field("x-plain")), (&body, Some("true")));
    post(&gateway, GRPC_LINES, &framed(1, &gzip(&"a".repeat(9999))));
    assert!(application.received().is_none());
}
