//! Tests what the proxy reports to the analysis of rollouts about responses that stall after their head.

use std::time::Duration;

use gogate::telemetry::outcomes::ResponseCounts;

use crate::{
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
