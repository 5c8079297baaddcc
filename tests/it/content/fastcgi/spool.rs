//! Tests that a service gets only whole requests, and does not wait for slow clients.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use super::{
    application::{self, output},
    start_gateway,
};
use crate::harness::upstream::{Gateway, Upstream, eventually, yaml};

const PATIENCE: Duration = Duration::from_secs(60);
const EMPTY_SPOOL: &str = "gogate_spool_bytes 0";

/// Returns about 16 MB in which no part repeats.
fn large_text() -> String {
    (0..16_000).map(|number| format!("{number:-<1001}")).collect()
}

fn spooling_gateway(service: &Upstream) -> Gateway {
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{}'] }} }}
policies: {{ spooled: {{ buffer: {{ spool: true }} }} }}
routes: [{{ name: r, service: app, policies: [spooled] }}]",
        service.address
    )))
}

fn put(length: usize, body: &str) -> String {
    format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}")
}

fn await_use_of_disk(gateway: &Gateway) {
    eventually("the spool uses the disk", || {
        if gateway.metrics().contains(EMPTY_SPOOL) { Err("it is empty".into()) } else { Ok(()) }
    });
}

#[test]
fn an_interrupted_upload_never_reaches_the_service() {
    let (sender, connections) = mpsc::channel();
    let service = Upstream::start(move |_| sender.send(()).unwrap());
    let fastcgi =
        start_gateway(&format!("endpoints: ['{}'], protocol: fastcgi", service.address), "service: app");
    for gateway in [fastcgi, spooling_gateway(&service)] {
        let mut client = gateway.client();
        client.send(&put(4_000_000, &"x".repeat(3_000_000)));
        await_use_of_disk(&gateway);
        drop(client);
        gateway.await_metric(EMPTY_SPOOL);
    }
    assert!(connections.try_recv().is_err());
}

#[test]
fn a_retry_sends_the_whole_body_from_the_disk_again() {
    let has_failed = AtomicBool::new(false);
    let address = application::start(move |request| match has_failed.swap(true, Ordering::Relaxed) {
        false => output("Status: 503\r\n\r\n"),
        true => output(format!("\r\n{}", request.body == large_text().as_bytes())),
    });
    let gateway = start_gateway(
        &format!("endpoints: ['{address}'], protocol: fastcgi"),
        "service: app, retries: { on: [503] }",
    );
    let (mut client, text) = (gateway.client(), large_text());
    client.send(&put(text.len(), &text));
    assert_eq!(client.response().text(), "true");
}

#[test]
fn a_service_finishes_before_its_client_reads() {
    for missing_bytes in [0, 1] {
        let (sender, finished) = mpsc::channel();
        let service = Upstream::start(move |mut peer| {
            let text = peer.request().map(|_| large_text()).unwrap();
            peer.send(&format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}",
                text.len() + missing_bytes
            ));
            sender.send(()).unwrap();
        });
        let gateway = spooling_gateway(&service);
        let mut client = gateway.client();
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        finished.recv_timeout(PATIENCE).unwrap();
        await_use_of_disk(&gateway);
        let response = client.response();
        assert_eq!(response.whole, missing_bytes == 0);
        assert!(!response.whole || response.text() == large_text());
        gateway.await_metric(EMPTY_SPOOL);
    }
}

#[test]
fn flushed_output_arrives_at_once_after_the_client_has_caught_up() {
    let (sender, chunks) = mpsc::channel::<String>();
    let chunks = Mutex::new(chunks);
    let service = Upstream::start(move |mut peer| {
        peer.request();
        peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        chunks
            .lock()
            .unwrap()
            .iter()
            .for_each(|chunk| peer.send(&format!("{:x}\r\n{chunk}\r\n", chunk.len())));
    });
    let gateway = spooling_gateway(&service);
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    client.head();
    for text in [large_text(), "event".into(), large_text()] {
        sender.send(text.clone()).unwrap();
        await_use_of_disk(&gateway);
        let mut received = Vec::new();
        while received.len() < text.len() {
            received.extend(client.chunk());
        }
        assert!(received == text.as_bytes());
    }
    drop(client);
    gateway.await_metric(EMPTY_SPOOL);
}

#[test]
fn without_a_disk_only_a_body_that_exceeds_the_memory_is_refused() {
    let (service, directory) = (Upstream::echo(), tempfile::tempdir().unwrap());
    let gateway = spooling_gateway(&service);
    gateway.proxy.set_spool_directory(directory.path().join("missing"));
    let (mut client, text) = (gateway.client(), large_text());
    client.send(&put(text.len(), &text));
    assert!(client.response().text().ends_with(&text));
    client.send(&put(1 << 45, ""));
    assert!(client.response().text().contains("no disk space"));
}
