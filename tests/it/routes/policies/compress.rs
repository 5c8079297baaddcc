//! Tests `compress`.

use std::{io::Read, sync::mpsc, time::Duration};

use super::{document_with_policy, fixed_response, gateway_with_policy, get_with_headers};
use crate::harness::upstream::{Gateway, Upstream, yaml};

#[test]
fn compression_restores_strong_etags_in_if_match() {
    let (gateway, _upstream) = gateway_with_policy("{ compress: {} }", "");
    let response = get_with_headers(
        &mut gateway.client(),
        "/",
        "If-Match: W/\"a\", \"b\"\r\nIf-None-Match: W/\"a\"\r\n",
    )
    .text();
    assert!(response.contains("if-match: \"a\", \"b\"\n"), "{response}");
    assert!(response.contains("if-none-match: W/\"a\"\n"), "{response}");
}

#[test]
fn response_is_compressed_with_the_clients_preferred_encoding() {
    let body: &'static str = "all work and no play ".repeat(200).leak();
    let upstream = fixed_response("Content-Type: text/plain\r\nETag: \"a\"\r\n", body);
    let gateway = Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: {} }", "")));
    let mut client = gateway.client();
    for (accepted, coding) in [("gzip", "gzip"), ("gzip;q=0.5, br", "br"), ("zstd, gzip", "zstd")] {
        let response = get_with_headers(&mut client, "/", &format!("Accept-Encoding: {accepted}\r\n"));
        assert_eq!(response.field("content-encoding"), Some(coding));
        assert_eq!(
            (response.field("etag"), response.field("vary")),
            (Some("W/\"a\""), Some("Accept-Encoding"))
        );
        assert_eq!(response.field("content-length"), None);
        assert!(response.whole && response.body.len() < body.len() / 10, "{coding}: {}", response.body.len());
        let mut plain = String::new();
        match coding {
            "gzip" => flate2::read::GzDecoder::new(&*response.body).read_to_string(&mut plain).unwrap(),
            "br" => brotli::Decompressor::new(&*response.body, 4096).read_to_string(&mut plain).unwrap(),
            _ => {
                zstd::stream::read::Decoder::new(&*response.body).unwrap().read_to_string(&mut plain).unwrap()
            }
        };
        assert_eq!(plain, body, "{coding}");
    }
    let plain = get_with_headers(&mut client, "/", "");
    assert_eq!((plain.text(), plain.field("vary")), (body.to_owned(), Some("Accept-Encoding")));
    client.send("HEAD / HTTP/1.1\r\nHost: h\r\nAccept-Encoding: gzip\r\n\r\n");
    let head = client.response_to_head();
    assert_eq!(head.field("content-encoding"), None);
    assert_eq!(head.field("content-length"), Some(&*body.len().to_string()));
}

#[test]
fn ineligible_responses_are_not_compressed() {
    let body: &'static str = "x".repeat(5_000).leak();
    for head in [
        "Content-Type: text/plain\r\nContent-Encoding: br\r\n",
        "Content-Type: text/plain\r\nCache-Control: no-transform\r\n",
        "Content-Type: image/png\r\n",
    ] {
        let upstream = fixed_response(head, body);
        let gateway =
            Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: { codings: [gzip] } }", "")));
        let response = get_with_headers(&mut gateway.client(), "/", "Accept-Encoding: gzip\r\n");
        assert_eq!((response.text(), response.field("etag")), (body.to_owned(), None), "{head}");
    }
    let upstream = fixed_response("Content-Type: text/plain\r\n", "short");
    let gateway =
        Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: { min_bytes: 6 } }", "")));
    assert_eq!(get_with_headers(&mut gateway.client(), "/", "Accept-Encoding: gzip\r\n").text(), "short");
}

#[test]
fn compressed_event_stream_is_flushed_after_each_event() {
    let (go_on, more) = mpsc::channel::<()>();
    let more = std::sync::Mutex::new(more);
    let upstream = Upstream::start(move |mut peer| {
        if peer.request().is_some() {
            peer.send(
                "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
            );
            for event in ["data: 1\n\n", "data: 2\n\n"] {
                peer.send(&format!("{:x}\r\n{event}\r\n", event.len()));
                let _ = more.lock().unwrap().recv_timeout(Duration::from_secs(20));
            }
            peer.send("0\r\n\r\n");
        }
    });
    let gateway = Gateway::start(&yaml(&document_with_policy(
        &upstream,
        "{ compress: { types: [text/event-stream] } }",
        "",
    )));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: h\r\nAccept-Encoding: gzip\r\n\r\n");
    client.head();
    let mut encoded = Vec::new();
    for expected in ["data: 1\n\n", "data: 1\n\ndata: 2\n\n"] {
        loop {
            let mut plain = String::new();
            // The gzip stream is incomplete, but the decoder outputs the flushed data before it fails.
            let _ = flate2::read::GzDecoder::new(&*encoded).read_to_string(&mut plain);
            if plain == expected {
                break;
            }
            encoded.extend_from_slice(&client.chunk());
        }
        go_on.send(()).unwrap();
    }
}

#[test]
fn truncated_compressed_response_delivers_received_data_and_stays_incomplete() {
    const BODY_TEXT: &str = "all work and no play ";
    let upstream = Upstream::start(|mut peer| {
        if let Some(request) = peer.request() {
            let content = BODY_TEXT.repeat(200);
            let framing = match &*request.start {
                "GET /chunks HTTP/1.1" => format!("Transfer-Encoding: chunked\r\n\r\n{:x}", content.len()),
                _ => format!("Content-Length: {}\r\n", 2 * content.len()),
            };
            // Send an incomplete body and close the connection immediately.
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n{framing}\r\n{content}\r\n"));
        }
    });
    let gateway = Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: {} }", "")));
    for path in ["/chunks", "/length"] {
        for coding in ["gzip", "br", "zstd"] {
            let response =
                get_with_headers(&mut gateway.client(), path, &format!("Accept-Encoding: {coding}\r\n"));
            assert_eq!((response.status(), response.whole), (200, false), "{path} {coding}: {response:?}");
            let mut plain = Vec::new();
            // The decoder fails only after it has output all received data.
            let _ = match coding {
                "gzip" => flate2::read::GzDecoder::new(&*response.body).read_to_end(&mut plain),
                "br" => brotli::Decompressor::new(&*response.body, 4096).read_to_end(&mut plain),
                _ => zstd::stream::read::Decoder::new(&*response.body).unwrap().read_to_end(&mut plain),
            };
            let plain = String::from_utf8(plain).unwrap();
            assert_eq!(plain.trim_end(), BODY_TEXT.repeat(200).trim_end(), "{path} {coding}");
        }
    }
}
