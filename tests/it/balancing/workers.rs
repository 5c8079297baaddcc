//! Tests that the number of workers does not change how requests are balanced.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::harness::{
    paced::{PacedService, app_document, gateway_with_many_workers},
    upstream::{Gateway, Peer, Upstream, service},
};

/// Sends requests one after another, spread over connections that stay open, and returns the endpoint of each request.
fn sequence(gateway: &Gateway, service: &PacedService, requests: usize) -> String {
    let mut clients: Vec<Peer> = (0..16).map(|_| gateway.client()).collect();
    let send = |number: usize| {
        let client = &mut clients[number % 16];
        client.send("GET / HTTP/1.1\r\nHost: app\r\n\r\n");
        service.next().respond();
        client.response().text()
    };
    (0..requests).map(send).collect()
}

#[test]
fn all_workers_follow_one_sequence() {
    let service = PacedService::start(3);
    for (balance, expected) in [("round_robin", "01201201201201"), ("weighted_round_robin", "00102000010200")]
    {
        let mut document = app_document(&service.addresses, &format!("balance: {balance},"), "");
        document.services.get_mut("app").unwrap().endpoints[0].weight = 5;
        assert_eq!(sequence(&gateway_with_many_workers(&document), &service, 14), expected, "{balance}");
    }
}

#[test]
fn least_connections_sees_the_requests_of_all_workers() {
    let service = PacedService::start(16);
    let gateway =
        gateway_with_many_workers(&app_document(&service.addresses, "balance: least_connections,", ""));
    let mut jobs: Vec<_> = (0..16).map(|_| service.request(&gateway, "/job")).collect();
    assert_eq!(jobs.iter().map(|(_, job)| job.endpoint).collect::<BTreeSet<_>>().len(), 16);
    let (_client, finished) = jobs.remove(7);
    let idle_endpoint = finished.endpoint;
    finished.respond();
    gateway.await_metric("gogate_upstream_connections{service=\"app\",state=\"active\"} 15");
    assert_eq!(service.request(&gateway, "/job").1.endpoint, idle_endpoint);
}

#[test]
fn slow_start_gives_a_new_endpoint_one_share_on_the_whole_node() {
    let service = PacedService::start(2);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses[..1], "slow_start: 24h,", ""));
    gateway.publish(&app_document(&service.addresses, "slow_start: 24h,", ""));
    let share = sequence(&gateway, &service, 55).matches('1').count();
    assert!((4..=6).contains(&share), "{share} of 55 with a tenth of the weight");
}

/// Returns how many retries 64 clients cause at a service that always fails.
fn count_retries(service_keys: &str, budget_percent: u32) -> usize {
    let received = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&received);
    let failing = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            counted.fetch_add(1, Ordering::SeqCst);
            peer.send("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let route =
        format!("retries: {{ attempts: 10, on: ['503'], backoff: 0ms, budget_percent: {budget_percent} }},");
    let gateway = gateway_with_many_workers(&app_document(&[failing.address], service_keys, &route));
    let mut clients: Vec<Peer> = (0..64).map(|_| gateway.client()).collect();
    for client in &mut clients {
        assert_eq!(client.get("/").status(), 503);
    }
    received.load(Ordering::SeqCst) - clients.len()
}

#[test]
fn only_the_percentage_of_the_retry_budget_remains_without_a_minimum() {
    let retries = count_retries("pool: { min_retries: 0 },", 25);
    assert!((14..=18).contains(&retries), "{retries}");
}

#[test]
fn all_workers_share_one_retry_budget() {
    // On a slow machine, the first 100 retries may leave the budget's window.
    let retries = count_retries("", 0);
    assert!((100..=200).contains(&retries), "{retries}");
}

#[test]
fn as_many_connections_as_workers_occupy_every_worker() {
    // Each worker has its own connection to the endpoint, so the endpoint can count the workers.
    let upstream = Upstream::echo();
    let mut document = crate::harness::upstream::document(&[upstream.address]);
    service(&mut document).pool.max_connections = 1;
    let gateway = gateway_with_many_workers(&document);
    let connect = |_| {
        let mut client = gateway.client();
        assert_eq!(client.get("/").status(), 200);
        client
    };
    let _clients: Vec<_> = (0..16).map(connect).collect();
    assert_eq!(upstream.connections.load(Ordering::SeqCst), 16);
}
