//! Tests what the proxy reports to the analysis of rollouts and to the list of failures about requests that stall or break.

use std::{
    io::{Read, Write},
    time::Duration,
};

use gogate::telemetry::outcomes::{ErrorClass, ResponseCounts};

use crate::harness::{
    paced::{app_document, send_get},
    upstream::{Gateway, Upstream, eventually},
};

#[test]
fn a_stalled_body_counts_as_waiting_and_only_a_feed_counts_as_a_response_when_its_client_leaves() {
    for (rest, responses) in [
        ("Content-Length: 9\r\n\r\nhalf", 0),
        ("Transfer-Encoding: chunked\r\n\r\n", 0),
        ("Transfer-Encoding: chunked\r\n\r\n4\r\nline\r\n", 1),
        ("Transfer-Encoding: chunked\r\nContent-Type: text/event-stream\r\n\r\n", 1),
    ] {
        let service = Upstream::start(move |mut peer| {
            peer.request();
            peer.send(&format!("HTTP/1.1 200 OK\r\n{rest}"));
            peer.is_closed();
        });
        let (gateway, mut sum) =
            (Gateway::start(&app_document(&[service.address], "", "")), ResponseCounts::default());
        let mut await_waiting_and_abandoned = |expected: (u64, u64)| {
            eventually(rest, || {
                gateway
                    .runtime
                    .block_on(gateway.proxy.take_outcomes())
                    .iter()
                    .for_each(|row| sum.add(&row.outcomes.counts));
                let found = (sum.waits.backlog(), sum.waits.beyond(Duration::ZERO).unanswered);
                if found == expected { Ok(()) } else { Err(format!("{sum:?}")) }
            });
        };
        let mut client = send_get(gateway.address(), "/", "");
        client.head();
        await_waiting_and_abandoned((1, 0));
        drop(client);
        await_waiting_and_abandoned((0, 1));
        assert_eq!(sum.total, responses, "{rest}");
    }
}

#[test]
fn a_response_or_websocket_that_breaks_is_a_server_error_and_is_listed_with_its_path() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    let switch = format!("101 Switching Protocols\r\n{UPGRADE}");
    let large_message = [&b"\x82\x7f"[..], &(3_u64 << 20).to_be_bytes(), &vec![0; 3 << 20]].concat();
    for (head, body, errors) in [
        ("200 OK\r\nContent-Length: 9\r\n".to_owned(), &b"half"[..], 1),
        (switch.clone(), b"", 1),
        (switch.clone(), b"\x88\x02\x03\xf3", 1),
        (switch.clone(), b"\x88\x02\x03\xf5", 1),
        (switch.clone(), &large_message, 1),
        (switch, b"\x88\x02\x03\xe8", 0),
    ] {
        let response = [format!("HTTP/1.1 {head}\r\n").as_bytes(), body].concat();
        let service = Upstream::start(move |mut peer| {
            peer.request();
            peer.0.get_mut().write_all(&response).unwrap();
        });
        let gateway = Gateway::start(&app_document(&[service.address], "", ""));
        // The gateway may reset the connection.
        drop(send_get(gateway.address(), "/chat?token=1", UPGRADE).0.read_to_end(&mut Vec::new()));
        gateway.await_metric("gogate_upstream_connections{service=\"app\",state=\"active\"} 0");
        let outcomes = gateway.runtime.block_on(gateway.proxy.take_outcomes());
        assert_eq!(outcomes[0].outcomes.counts.errors(ErrorClass::Server), errors, "{:?}", body.get(..4));
        let failures = gateway.runtime.block_on(gateway.proxy.failures());
        let listed: Vec<_> =
            failures.iter().map(|own| format!("{} {} {}", own.path, own.reason, own.endpoint)).collect();
        assert_eq!(listed, vec![format!("/chat upstream_cut {}", service.address); errors as usize]);
    }
}
