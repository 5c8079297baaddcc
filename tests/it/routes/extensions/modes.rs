//! Tests `mode_override`, and how long a head waits for a streamed body.

use gogate_proto::extensions::{
    BodySendMode, HeaderSendMode, ProcessingMode,
    ext_proc::{CommonResponse, ProcessingResponse},
};

use super::{
    Application, send,
    server::{
        answer_to, chunk_of, header_of, immediately, message, proceed, setting, start_processor, with_body,
    },
    start_gateway,
};
use crate::harness::upstream::{Message, Upstream};

/// Posts `a` through a processor that adds `+` to each chunk, and overrides the modes at the head that has `pseudo_header`.
fn post_with_override(keys: &str, pseudo_header: &'static str, modes: ProcessingMode) -> Message {
    let extension = start_processor(move |request| {
        let common = match chunk_of(&request) {
            Some((chunk, _)) if !chunk.is_empty() => with_body([&chunk[..], &b"+"[..]].concat()),
            Some(_) => CommonResponse::default(),
            None => setting(&[("x-seen", "1")]),
        };
        let mode_override = header_of(&request, pseudo_header).map(|_| modes);
        vec![message(&ProcessingResponse { mode_override, ..answer_to(&request, common) })]
    });
    let policy = format!("p: {{ ext_proc: {{ service: ext, {keys} }} }}");
    let gateway = start_gateway(Application::start().address, extension, &policy, "policies: [p]");
    send(&mut gateway.client(), "POST /", "", "a")
}

#[test]
fn an_allowed_override_changes_the_modes_of_the_remaining_bodies() {
    let with_bodies = "allow_mode_override: true, request_body: buffered, response_body: streamed";
    for (keys, head, mode, expected) in [
        ("allow_mode_override: false", ":path", BodySendMode::Buffered, "a"),
        ("allow_mode_override: true", ":path", BodySendMode::Streamed, "a++"),
        ("allow_mode_override: true, response_headers: false", ":path", BodySendMode::Buffered, "a++"),
        ("allow_mode_override: true", ":status", BodySendMode::BufferedPartial, "a+"),
        (with_bodies, ":path", BodySendMode::None, "a"),
        (with_bodies, ":status", BodySendMode::None, "a+"),
    ] {
        let modes = ProcessingMode {
            request_body_mode: mode.into(),
            response_body_mode: mode.into(),
            ..ProcessingMode::default()
        };
        assert_eq!(post_with_override(keys, head, modes).text(), expected, "{keys} {head} {mode:?}");
    }
}

#[test]
fn an_override_can_skip_the_response_head() {
    let modes =
        ProcessingMode { response_header_mode: HeaderSendMode::Skip.into(), ..ProcessingMode::default() };
    let response = post_with_override("allow_mode_override: true", ":path", modes);
    assert_eq!((response.status(), response.field("x-seen")), (200, None));
}

#[test]
fn an_override_that_skips_the_response_keeps_ranges_and_compression() {
    let modes =
        ProcessingMode { response_header_mode: HeaderSendMode::Skip.into(), ..ProcessingMode::default() };
    let extension = start_processor(move |request| {
        let answer = answer_to(&request, CommonResponse::default());
        vec![message(&ProcessingResponse { mode_override: Some(modes), ..answer })]
    });
    let application = Application::start();
    let policy = "p: { ext_proc: { service: ext, allow_mode_override: true, response_body: buffered } }";
    let gateway = start_gateway(application.address, extension, policy, "policies: [p]");
    send(&mut gateway.client(), "GET /", "Range: bytes=0-1\r\nAccept-Encoding: br\r\n", "");
    let request = application.received().unwrap();
    assert_eq!((request.field("range"), request.field("accept-encoding")), (Some("bytes=0-1"), Some("br")));
}

#[test]
fn an_override_with_an_unknown_mode_fails_the_request() {
    let modes = ProcessingMode { request_body_mode: 5, ..ProcessingMode::default() };
    assert_eq!(post_with_override("allow_mode_override: true", ":path", modes).status(), 503);
}

#[test]
fn a_streamed_head_waits_only_for_a_body_that_has_arrived() {
    let extension = start_processor(|request| match chunk_of(&request) {
        Some(_) => vec![immediately(403, "withheld")],
        None => vec![proceed(&request, CommonResponse::default())],
    });
    for mode in ["streamed", "full_duplex"] {
        for (response, status) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na", 403),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n", 403),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", 200),
        ] {
            let service = Upstream::start(move |mut peer| {
                while peer.request().is_some() {
                    peer.send(response);
                }
            });
            let policy = format!("p: {{ ext_proc: {{ service: ext, response_body: {mode} }} }}");
            let gateway = start_gateway(service.address, extension, &policy, "policies: [p]");
            let mut client = gateway.client();
            client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
            assert_eq!(client.response_to_head().status(), status, "{mode} {response}");
        }
    }
}

#[test]
fn the_answer_to_a_small_streamed_body_can_change_the_head() {
    let application = Application::start();
    let extension = start_processor(|request| {
        let common = chunk_of(&request).map(|_| setting(&[("x-checked", "1")]));
        vec![proceed(&request, common.unwrap_or_default())]
    });
    let policy = "p: { ext_proc: { service: ext, request_body: streamed, response_body: streamed } }";
    let gateway = start_gateway(application.address, extension, policy, "policies: [p]");
    assert_eq!(send(&mut gateway.client(), "POST /", "", "a").field("x-checked"), Some("1"));
    assert_eq!(application.received().unwrap().field("x-checked"), Some("1"));
}
