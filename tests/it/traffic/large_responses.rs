//! Tests large responses with a length, which the proxy moves between the sockets through shared pipes.

use std::{
    io::{Read, Write},
    sync::{atomic::Ordering, mpsc},
    time::Duration,
};

use gogate::config::{document::Document, node::AccessTarget};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::Value;

use crate::harness::upstream::{Gateway, Peer, TIMEOUT, Upstream, document, service};

const MIB: usize = 1 << 20;

/// Returns a body that differs from the body of every other length, so that misplaced bytes are noticed.
fn body_of(length: usize) -> Vec<u8> {
    let mut block = vec![0; 65_521];
    StdRng::seed_from_u64(length as u64).fill_bytes(&mut block);
    let mut body = block.repeat(length.div_ceil(block.len()));
    body.truncate(length);
    body
}

fn head_for(length: usize) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n")
}

fn request_for(length: usize) -> String {
    format!("GET /{length} HTTP/1.1\r\nHost: a\r\n\r\n")
}

/// Responds to `/LENGTH` with that many bytes, followed by `extra`.
fn start_upstream(extra: &'static [u8]) -> Upstream {
    Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let length = request.start.split(' ').nth(1).unwrap()[1..].parse().unwrap();
            let _ =
                peer.0.get_mut().write_all(&[head_for(length).as_bytes(), &body_of(length), extra].concat());
        }
    })
}

/// Starts a gateway with one worker, so that all responses share its pipes and its connections.
fn start_gateway(upstream: &Upstream) -> Gateway {
    Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]))
}

#[track_caller]
fn assert_next_response(client: &mut Peer, length: usize) {
    let response = client.response();
    assert!(response.whole && response.body == body_of(length), "{length}: {}", response.start);
}

/// Runs `test` against a gateway, and returns the only line of the access log.
fn logged_request(document: &Document, test: impl FnOnce(&Gateway)) -> Value {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("access.log");
    let (gateway, log) = Gateway::start_with_access_log(&AccessTarget::File(path.clone()), document);
    test(&gateway);
    gateway.runtime.block_on(async {
        gateway.proxy.drain().await;
        log.close().await;
    });
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

#[test]
fn pipelined_responses_arrive_whole_over_one_connection_and_are_counted() {
    let lengths = [3 * MIB + 1, 5, (192 << 10) - 1, 192 << 10, 0, 256 << 10, 9 * MIB];
    let upstream = start_upstream(b"");
    let gateway = start_gateway(&upstream);
    let mut client = gateway.client();
    client.send(&lengths.map(request_for).concat());
    for length in lengths {
        assert_next_response(&mut client, length);
    }
    assert_eq!(upstream.connections.load(Ordering::SeqCst), 1);
    gateway.await_metric(&format!("gogate_response_bytes_total {}", lengths.iter().sum::<usize>()));
}

#[test]
fn bytes_after_the_announced_length_reach_no_client() {
    let upstream = start_upstream(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nevil");
    let gateway = start_gateway(&upstream);
    let mut client = gateway.client();
    for length in [MIB + 1, MIB + 2, 7] {
        client.send(&request_for(length));
        assert_next_response(&mut client, length);
    }
}

#[test]
fn paused_and_abandoned_downloads_do_not_affect_other_responses() {
    let upstream = start_upstream(b"");
    let gateway = start_gateway(&upstream);
    let start_download = |length| {
        let mut client = gateway.client();
        client.send(&request_for(length));
        client.head();
        (client, length)
    };
    // There are more downloads than pipes, and each is larger than the buffers of its sockets.
    let mut paused: Vec<_> = (0..20).map(|number| start_download(12 * MIB + number)).collect();
    let mut other = gateway.client();
    for (abandoned, length) in paused.drain(..10) {
        abandoned.reset();
        other.send(&request_for(length - 11 * MIB));
        assert_next_response(&mut other, length - 11 * MIB);
    }
    for (mut client, length) in paused {
        let mut body = vec![0; length];
        client.0.read_exact(&mut body).unwrap();
        assert!(body == body_of(length), "{length}");
    }
}

#[test]
fn a_body_that_the_endpoint_cuts_or_stalls_is_truncated_and_logged() {
    for is_closing in [true, false] {
        let upstream = Upstream::start(move |mut peer| {
            peer.request();
            peer.send(&head_for(2 * MIB));
            peer.0.get_mut().write_all(&body_of(MIB)).unwrap();
            assert!(is_closing || peer.is_closed());
        });
        let mut document = document(&[upstream.address]);
        service(&mut document).timeouts.idle = if is_closing { TIMEOUT } else { Duration::from_secs(2) };
        let line = logged_request(&document, |gateway| {
            let (mut client, mut body) = (gateway.client(), Vec::new());
            client.send(&request_for(2 * MIB));
            client.head();
            client.0.read_to_end(&mut body).unwrap();
            assert!(body == body_of(MIB), "{} bytes", body.len());
        });
        assert_eq!(
            (&line["reason"], &line["response_bytes"]),
            (&"upstream_cut".into(), &MIB.into()),
            "{line}"
        );
    }
}

#[test]
fn the_head_does_not_wait_for_the_body_and_a_client_that_leaves_closes_the_endpoint_connection() {
    let (closed, is_closed) = mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        peer.request();
        peer.send(&head_for(MIB));
        closed.send(peer.is_closed()).unwrap();
    });
    let line = logged_request(&document(&[upstream.address]), |gateway| {
        let mut client = gateway.client();
        client.send(&request_for(MIB));
        client.head();
        drop(client);
        assert_eq!(is_closed.recv_timeout(TIMEOUT), Ok(true));
    });
    assert_eq!(line["reason"], "client_left", "{line}");
}

#[test]
fn an_upload_continues_while_its_large_response_is_sent() {
    let upstream = Upstream::start(|mut peer| {
        peer.head();
        peer.send(&head_for(2 * MIB));
        peer.0.get_mut().write_all(&body_of(MIB)).unwrap();
        let mut upload = vec![0; MIB];
        peer.0.read_exact(&mut upload).unwrap();
        peer.0.get_mut().write_all(&upload).unwrap();
    });
    let gateway = start_gateway(&upstream);
    let (mut client, mut half) = (gateway.client(), vec![0; MIB]);
    client.send(&format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {MIB}\r\n\r\n"));
    client.head();
    client.0.read_exact(&mut half).unwrap();
    client.0.get_mut().write_all(&half).unwrap();
    client.0.read_exact(&mut half).unwrap();
    assert!(half == body_of(MIB));
}
