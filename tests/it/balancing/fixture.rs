//! Upstreams that misbehave, and a gateway with one service in front of them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use crate::harness::upstream::{Gateway, Peer, Upstream, yaml};

/// Starts an upstream that responds to every request with `name`.
pub(super) fn named_upstream(name: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{name}", name.len()));
        }
    })
}

/// Starts an upstream that counts requests and sends `response`, or closes the connection if `response` is
/// empty.
pub(super) fn counting_upstream(response: &'static str) -> (Upstream, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            counted.fetch_add(1, Ordering::SeqCst);
            if response.is_empty() {
                return;
            }
            peer.send(response);
        }
    });
    (upstream, count)
}

pub(super) const RESPONSE_503: &str = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";

pub(super) fn document(
    service: &str,
    route: &str,
    endpoints: &[&Upstream],
) -> gogate::config::document::Document {
    let endpoints: Vec<_> =
        endpoints.iter().map(|upstream| format!("{{ address: '{}' }}", upstream.address)).collect();
    let (service, route) = (service.trim_end_matches(", "), route.trim_end_matches(", "));
    let comma = |keys: &str| if keys.is_empty() { String::new() } else { format!("{keys}, ") };
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ {}endpoints: [{}] }} }}
routes: [{{ {}name: all, service: service }}]",
        comma(service),
        endpoints.join(", "),
        comma(route)
    ))
}

pub(super) fn single_worker_gateway(document: &gogate::config::document::Document) -> Gateway {
    Gateway::start_with(1, Duration::ZERO, document)
}

pub(super) fn get_response_bodies(client: &mut Peer, requests: usize) -> Vec<String> {
    (0..requests).map(|_| client.get("/").text()).collect()
}
