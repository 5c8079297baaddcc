//! Tests the lingering close of a connection whose client is still sending.

use std::{
    io::Write,
    time::{Duration, Instant},
};

use crate::harness::upstream::{Gateway, Upstream, yaml};

/// Three times the limit of a lingering close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn a_client_that_keeps_sending_a_rejected_upload_is_disconnected() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
         services: {{ service: {{ endpoints: ['{}'] }} }}\n\
         routes: [{{ name: all, service: service }}]\n\
         limits: {{ body_rate_min: 100, body_rate_grace: 300ms }}",
        upstream.address
    )));
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n");
    let mut trickle = client.0.get_ref().try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        let began = Instant::now();
        // The gaps are too short for the idle timeout, so only the limit on the total time can end the connection.
        while trickle.write_all(b"x").is_ok() {
            assert!(began.elapsed() < CLOSE_TIMEOUT, "the gateway still discards the upload");
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    assert_eq!(client.response().status(), 408);
    sender.join().unwrap();
}
