//! Tests the health that requests reveal, and that the balancer, the admin API, metrics, events and the log agree about it.

use std::{
    net::{SocketAddr, TcpListener},
    thread,
    time::{Duration, Instant},
};

use gogate_http::worker::deadline::TICK;
use serde_json::{Value, json};

use crate::harness::{
    TestCluster, TestService, free_address, get, has_metric,
    paced::{PacedService, app_document, gateway_with_many_workers, send_get},
    upstream::{Gateway, Peer, Upstream, eventually, yaml},
};

fn start_node(endpoints: &[SocketAddr]) -> TestCluster {
    let cluster = TestCluster::start(1);
    let document = json!({
        "listeners": { "web": { "address": "127.0.0.1:0" } },
        "services": { "app": { "endpoints": endpoints } },
        "routes": [{ "name": "app", "service": "app" }],
    });
    cluster.apply(0, &document.to_string());
    cluster
}

/// Waits until the node has `count` events about endpoints, and returns them with the newest first.
fn await_events(cluster: &TestCluster, count: usize) -> Vec<Value> {
    eventually("the events are listed", || {
        let events = get(cluster.admin(0), "/v1/events").unwrap().json();
        let own: Vec<_> = events
            .as_array()
            .unwrap()
            .iter()
            .filter(|event| event["endpoint"].is_object())
            .cloned()
            .collect();
        if own.len() == count { Ok(own) } else { Err(events.to_string()) }
    })
}

fn await_failing(cluster: &TestCluster, count: u64) -> Value {
    eventually("the admin API counts the failing endpoints", || {
        match get(cluster.admin(0), "/v1/backends").unwrap().json() {
            backends if backends["services"][0]["failing"] == count => Ok(backends["services"][0].clone()),
            backends => Err(backends.to_string()),
        }
    })
}

fn health_of(gateway: &Gateway, endpoint: usize) -> &'static str {
    gateway.proxy.backends()[0].endpoints[endpoint].health
}

#[test]
fn a_dead_service_without_a_health_check_is_reported_once_and_so_is_its_recovery() {
    let address = free_address();
    let cluster = start_node(&[address]);
    (0..20).for_each(|_| assert_eq!(get(cluster.web(0), "/").unwrap().status, 502));
    let service = await_failing(&cluster, 1);
    let state = service["endpoints"][0]["nodes"].as_object().unwrap().values().next().unwrap();
    assert_eq!((&service["available"], &state["health"]), (&json!(false), &json!("unhealthy")), "{service}");
    assert!(state["since"].is_string() && state["last_error"].is_string(), "{service}");
    let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
    assert!(
        has_metric(&metrics, &format!("gogate_backend_health{{service=\"app\",endpoint=\"{address}\"}} 0")),
        "{metrics}"
    );
    let down = &await_events(&cluster, 1)[0];
    assert_eq!((&down["event"], &down["endpoint"]["address"]), (&json!("down"), &json!(address)));
    assert!(down["endpoint"]["reason"].as_str().unwrap().starts_with("connections fail"), "{down}");

    let _service = TestService::start_at(address, "back");
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "back");
    await_failing(&cluster, 0);
    assert_eq!(await_events(&cluster, 2)[0]["event"], "up");
    cluster.await_log(0, &["an endpoint receives requests again"], 1);
    assert_eq!(cluster.log(0).matches(&format!("{address}")).count(), 2, "{}", cluster.log(0));
}

#[test]
fn one_failed_endpoint_does_not_make_its_service_look_down_in_the_metrics() {
    let (dead, working) = (free_address(), Upstream::echo());
    let gateway = gateway_with_many_workers(&app_document(&[dead, working.address], "", ""));
    assert_eq!(gateway.client().get("/").status(), 200);
    for (address, value) in [(dead, 0), (working.address, 1)] {
        gateway.await_metric(&format!(
            "gogate_backend_health{{service=\"app\",endpoint=\"{address}\"}} {value}"
        ));
    }
}

#[test]
fn an_endpoint_that_closes_every_connection_is_avoided_and_tried_again() {
    let service = PacedService::start(2);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, "", ""));
    for _ in 0..5 {
        let [(mut failed, closing), (mut served, working)] =
            ["/"; 2].map(|path| service.request(&gateway, path));
        assert_eq!((closing.endpoint, health_of(&gateway, 0)), (0, "unknown"));
        drop(closing);
        working.respond();
        assert_eq!([failed.response().status(), served.response().status()], [502, 200]);
    }
    assert_eq!(health_of(&gateway, 0), "unhealthy");
    eventually("a trial request ends the outage", || {
        let (mut client, arrival) = service.request(&gateway, "/");
        arrival.respond();
        Some(client.response().text()).filter(|endpoint| endpoint != "0").map_or(Ok(()), Err)
    });
    assert_eq!(health_of(&gateway, 0), "unknown");
}

#[test]
fn failed_requests_do_not_mark_an_endpoint_that_has_since_answered_another() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, "", ""));
    let failing: Vec<_> = (0..8).map(|_| service.request(&gateway, "/report")).collect();
    // The gateway notes the time of a response only to the last tick of its timer.
    let sent = Instant::now();
    while sent.elapsed() < 10 * TICK {
        let (mut client, arrival) = service.request(&gateway, "/page");
        arrival.respond();
        client.response();
    }
    for (mut client, arrival) in failing {
        drop(arrival);
        assert_eq!((client.response().status(), health_of(&gateway, 0)), (502, "unknown"));
    }
}

#[test]
fn a_short_route_timeout_does_not_mark_an_endpoint() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, "", "timeout: 50ms,"));
    for _ in 0..8 {
        assert_eq!((gateway.client().get("/search").status(), health_of(&gateway, 0)), (504, "unknown"));
    }
}

#[test]
fn a_hanging_endpoint_is_reported_and_recovers_with_its_first_response() {
    let service = PacedService::start(2);
    let gateway =
        gateway_with_many_workers(&app_document(&service.addresses, "timeouts: { request: 1h },", ""));
    let mut unanswered = Vec::new();
    eventually("the endpoint is reported", || {
        match service.request(&gateway, "/") {
            (client, arrival) if arrival.endpoint == 0 => unanswered.push((client, arrival)),
            (mut client, arrival) => {
                arrival.respond();
                client.response();
            }
        }
        Some(health_of(&gateway, 0))
            .filter(|health| *health != "unhealthy")
            .map_or(Ok(()), |health| Err(health.into()))
    });
    assert!(unanswered.len() < 25, "it has received {} requests", unanswered.len());
    let (mut client, arrival) = unanswered.remove(0);
    arrival.respond();
    assert_eq!((client.response().status(), health_of(&gateway, 0)), (200, "unknown"));
}

#[test]
fn a_full_endpoint_that_hangs_is_reported() {
    let service = PacedService::start(2);
    let keys = "pool: { max_requests: 1 }, timeouts: { request: 1s },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, "timeout: 1h,"));
    let (_client, unanswered) = service.request(&gateway, "/");
    eventually("the endpoint is reported", || {
        let (mut client, arrival) = service.request(&gateway, "/");
        arrival.respond();
        client.response();
        let health = health_of(&gateway, unanswered.endpoint);
        if health == "unhealthy" { Ok(()) } else { Err(health.into()) }
    });
}

#[test]
fn endpoints_with_long_polls_keep_their_share_of_other_requests() {
    let service = PacedService::start(3);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, "", ""));
    let _polls: Vec<_> = (0..30).map(|_| service.request(&gateway, "/poll")).collect();
    // This paces the clients, and waits for nothing: the polls must be older than the time after which an endpoint is suspected.
    thread::sleep(Duration::from_millis(800));
    let mut counts = [0; 3];
    for _ in 0..30 {
        let (mut client, arrival) = service.request(&gateway, "/page");
        counts[arrival.endpoint] += 1;
        arrival.respond();
        client.response();
    }
    assert_eq!(counts, [10; 3]);
}

#[test]
fn no_request_fails_when_most_endpoints_die_at_once() {
    let working = Upstream::echo();
    let endpoints: Vec<_> = (0..12).map(|_| free_address()).chain([working.address]).collect();
    let gateway = gateway_with_many_workers(&app_document(&endpoints, "balance: least_connections,", ""));
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(send_get(gateway.address(), "/", "").response().status(), 200));
        }
    });
}

#[test]
fn a_slow_upload_does_not_count_as_the_latency_of_its_endpoint() {
    for route in ["", "policies: [buffered],"] {
        let service = PacedService::start(2);
        let gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ balance: peak_ewma, timeouts: {{ connect: 1s }}, endpoints: ['{}', '{}'] }} }}
policies: {{ buffered: {{ buffer: {{ request: 1KiB }} }} }}
routes: [{{ {route} name: app, service: app }}]",
            service.addresses[0], service.addresses[1]
        )));
        // The failure gives one endpoint a latency of `timeouts.connect`.
        let (mut client, failing) = service.request(&gateway, "/");
        let fast = 1 - failing.endpoint;
        drop(failing);
        assert_eq!(client.response().status(), 502);
        // Only the second slow response in a row raises the latency.
        for _ in 0..2 {
            client.send("POST / HTTP/1.1\r\nHost: app\r\nContent-Length: 2\r\n\r\na");
            // This paces the client, and waits for nothing.
            thread::sleep(Duration::from_millis(1500));
            client.send("b");
            service.next().respond();
            assert_eq!(client.response().text(), fast.to_string());
        }
        assert_eq!(service.request(&gateway, "/").1.endpoint, fast, "{route}");
    }
}

#[test]
fn a_backup_replaces_a_frozen_primary_whose_requests_time_out() {
    let (frozen, backup) = (PacedService::start(1), Upstream::echo());
    let mut document = app_document(&[frozen.addresses[0], backup.address], "", "timeout: 200ms,");
    document.services.get_mut("app").unwrap().endpoints[1].priority = 1;
    let gateway = gateway_with_many_workers(&document);
    eventually("the backup responds", || match gateway.client().get("/").status() {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
}

#[test]
fn a_timeout_after_a_slow_upload_does_not_open_the_circuit_breaker() {
    let service = PacedService::start(1);
    let gateway = Gateway::start(&app_document(
        &service.addresses,
        "circuit_breaker: { failures: 1 },",
        "timeout: 1s,",
    ));
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: app\r\nContent-Length: 2\r\n\r\na");
    // This paces the client, and waits for nothing.
    thread::sleep(Duration::from_millis(500));
    client.send("b");
    assert!(matches!(client.response().status(), 408 | 504));
    assert_eq!(health_of(&gateway, 0), "unknown");
    let _next = send_get(gateway.address(), "/next", "");
    while service.next().path != "/next" {}
}

#[test]
fn an_ejected_endpoint_is_used_when_the_other_one_fails() {
    let (service, keys) = (PacedService::start(1), "outlier: { consecutive_errors: 1, eject_for: 1h },");
    let working = Upstream::echo();
    let gateway =
        gateway_with_many_workers(&app_document(&[service.addresses[0], working.address], keys, ""));
    let (mut client, arrival) = service.request(&gateway, "/");
    arrival.respond_with("503 Service Unavailable");
    assert_eq!(
        [client.response().status(), client.get("/").status(), client.get("/").status()],
        [503, 200, 200]
    );
    gateway.publish(&app_document(&[service.addresses[0], free_address()], keys, ""));
    let (mut client, arrival) = service.request(&gateway, "/");
    arrival.respond();
    assert_eq!(client.response().status(), 200);
}

#[test]
fn an_endpoint_that_was_ejected_while_it_restarted_is_used_when_the_other_one_stops() {
    let (restarting, working) = (free_address(), Upstream::echo());
    let keys = "outlier: { consecutive_errors: 1, eject_for: 1h },";
    let gateway = gateway_with_many_workers(&app_document(&[restarting, working.address], keys, ""));
    (0..2).for_each(|_| assert_eq!(gateway.client().get("/").status(), 200));
    serve_one_request(restarting);
    gateway.publish(&app_document(&[restarting, free_address()], keys, ""));
    assert_eq!(gateway.client().get("/").status(), 204);
}

/// Starts to listen on `address`, and responds to the first request with 204.
fn serve_one_request(address: SocketAddr) {
    let listener = TcpListener::bind(address).unwrap();
    thread::spawn(move || {
        let mut peer = Peer::new(listener.accept().unwrap().0);
        peer.request();
        peer.send("HTTP/1.1 204 No Content\r\n\r\n");
    });
}

/// Sends a request that receives 503 from its endpoint, and returns the index of that endpoint.
fn fail_one_request(service: &PacedService, gateway: &Gateway) -> usize {
    let (mut client, arrival) = service.request(gateway, "/");
    let endpoint = arrival.endpoint;
    arrival.respond_with("503 Service Unavailable");
    assert_eq!(client.response().status(), 503);
    endpoint
}

fn await_half_open(gateway: &Gateway, endpoint: SocketAddr) {
    gateway
        .await_metric(&format!("gogate_circuit_breaker_state{{service=\"app\",endpoint=\"{endpoint}\"}} 1"));
}

#[test]
fn a_request_goes_to_an_ejected_endpoint_instead_of_being_held() {
    let service = PacedService::start(2);
    let keys = "outlier: { consecutive_errors: 1, eject_for: 1h }, timeouts: { hold: 1h },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    let ejected = fail_one_request(&service, &gateway);
    gateway.publish(&app_document(&[service.addresses[ejected], free_address()], keys, ""));
    assert_eq!(service.request(&gateway, "/").1.endpoint, ejected);
}

#[test]
fn a_held_request_leaves_the_endpoint_of_its_key_if_only_another_one_returns() {
    let keys = "balance: consistent_hash, hash_on: 'header:X-User', timeouts: { hold: 1h },";
    // The key belongs to one of the endpoints, and each of them returns once.
    let endpoints = [free_address(), free_address()];
    for returning in endpoints {
        let gateway = gateway_with_many_workers(&app_document(&endpoints, keys, ""));
        let mut client = send_get(gateway.address(), "/", "X-User: ada\r\n");
        gateway.await_metric("gogate_held_requests{service=\"app\"} 1");
        serve_one_request(returning);
        assert_eq!(client.response().status(), 204);
    }
}

#[test]
fn an_ejected_endpoint_gets_its_half_open_trial_when_the_other_one_fails() {
    let service = PacedService::start(2);
    let keys =
        "outlier: { consecutive_errors: 1, eject_for: 1h }, circuit_breaker: { failures: 1, open_for: 1ms },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    let ejected = fail_one_request(&service, &gateway);
    await_half_open(&gateway, service.addresses[ejected]);
    gateway.publish(&app_document(&[service.addresses[ejected], free_address()], keys, ""));
    assert_eq!(service.request(&gateway, "/").1.endpoint, ejected);
}

#[test]
fn a_key_moves_to_an_ejected_endpoint_if_its_own_one_drops_requests() {
    let service = PacedService::start(2);
    let keys = "outlier: { consecutive_errors: 1, eject_for: 1h }, balance: consistent_hash, hash_on: 'header:X-User',";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    let ejected = fail_one_request(&service, &gateway);
    // The endpoint that is not ejected drops every request.
    let send = |user: usize| {
        let mut client = send_get(gateway.address(), "/", &format!("X-User: {user}\r\n"));
        let arrival = service.next();
        let endpoint = arrival.endpoint;
        if endpoint == ejected {
            arrival.respond();
        } else {
            drop(arrival);
        }
        client.response();
        endpoint
    };
    assert!((0..100).any(|user| send(user) == ejected));
    // A key's own endpoint still gets an occasional trial.
    assert!((0..40).filter(|user| send(*user) == ejected).count() > 32);
}

#[test]
fn a_half_open_backup_takes_the_overflow_of_the_primary() {
    let service = PacedService::start(2);
    let keys = "pool: { max_requests: 1 }, timeouts: { queue: 1h }, circuit_breaker: { failures: 1, open_for: 1ms },";
    let mut document = app_document(&service.addresses, keys, "");
    document.services.get_mut("app").unwrap().endpoints[1].priority = 1;
    let gateway = gateway_with_many_workers(&document);
    let _long_request = service.request(&gateway, "/long");
    assert_eq!(fail_one_request(&service, &gateway), 1);
    await_half_open(&gateway, service.addresses[1]);
    assert_eq!(service.request(&gateway, "/").1.endpoint, 1);
}

#[test]
fn an_ejected_endpoint_is_used_while_the_other_one_has_its_half_open_trial() {
    let service = PacedService::start(2);
    let outlier = "outlier: { consecutive_errors: 1, eject_for: 1h },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, outlier, ""));
    let ejected = fail_one_request(&service, &gateway);
    let keys = format!("{outlier} circuit_breaker: {{ failures: 1, open_for: 1ms }},");
    gateway.publish(&app_document(&service.addresses, &keys, ""));
    await_half_open(&gateway, service.addresses[fail_one_request(&service, &gateway)]);
    let requests = ["/"; 3].map(|path| service.request(&gateway, path));
    assert_eq!(requests.iter().filter(|(_, arrival)| arrival.endpoint == ejected).count(), 2);
}

#[test]
fn an_open_circuit_breaker_admits_a_trial_when_the_health_check_recovers() {
    let address = free_address();
    let breaker = "circuit_breaker: { failures: 1, open_for: 1h },";
    let gateway = gateway_with_many_workers(&app_document(&[address], breaker, ""));
    assert_eq!([(); 2].map(|()| gateway.client().get("/").status()), [502, 503]);
    let check = "health_check: { type: tcp, interval: 100ms, unhealthy_after: 1, healthy_after: 1 },";
    gateway.publish(&app_document(&[address], &format!("{breaker} {check}"), ""));
    // The reason changes from `breaker_open` only when the check has failed.
    eventually("the health check fails", || {
        gateway.client().get("/");
        let metrics = gateway.metrics();
        if metrics.contains("{reason=\"no_healthy_endpoint\"} 1") { Ok(()) } else { Err(metrics) }
    });
    let _listener = TcpListener::bind(address).unwrap();
    await_half_open(&gateway, address);
}

#[test]
fn an_ejected_endpoint_with_an_open_circuit_breaker_receives_nothing() {
    let failing = [(); 2].map(|()| {
        Upstream::replying("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n").address
    });
    let keys =
        "outlier: { consecutive_errors: 1, eject_for: 1h }, circuit_breaker: { failures: 1, open_for: 1h },";
    let gateway = gateway_with_many_workers(&app_document(&failing, keys, ""));
    (0..5).for_each(|_| assert_eq!(gateway.client().get("/").status(), 503));
    gateway.await_metric("gogate_rejections_total{reason=\"breaker_open\"} 3");
}

#[test]
fn an_ejected_endpoint_that_works_replaces_one_that_keeps_responding_with_503() {
    for balance in ["round_robin", "consistent_hash"] {
        let service = PacedService::start(2);
        let keys = &format!("balance: {balance}, outlier: {{ consecutive_errors: 1, eject_for: 1h }},");
        let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
        let recovered = fail_one_request(&service, &gateway);
        let send = |()| {
            let (mut client, arrival) = service.request(&gateway, "/");
            let status = if arrival.endpoint == recovered { "200 OK" } else { "503 Service Unavailable" };
            arrival.respond_with(status);
            client.response().status()
        };
        eventually(balance, || {
            Some([(); 10].map(send))
                .filter(|statuses| *statuses != [200; 10])
                .map_or(Ok(()), |statuses| Err(format!("{statuses:?}")))
        });
    }
}

#[test]
fn an_open_circuit_breaker_admits_a_trial_when_its_endpoint_accepts_connections_again() {
    let (address, keys) = (free_address(), "circuit_breaker: { failures: 1, open_for: 1h },");
    let gateway = gateway_with_many_workers(&app_document(&[address], keys, ""));
    assert_eq!([(); 2].map(|()| gateway.client().get("/").status()), [502, 503]);
    let _listener = TcpListener::bind(address).unwrap();
    await_half_open(&gateway, address);
}

#[test]
fn a_half_open_backup_does_not_hide_the_next_level() {
    let service = PacedService::start(3);
    let keys = "pool: { max_requests: 1 }, timeouts: { queue: 1h }, circuit_breaker: { failures: 1, open_for: 1ms },";
    let mut document = app_document(&service.addresses, keys, "");
    for (priority, endpoint) in (0..).zip(&mut document.services.get_mut("app").unwrap().endpoints) {
        endpoint.priority = priority;
    }
    let gateway = gateway_with_many_workers(&document);
    let _long_request = service.request(&gateway, "/long");
    assert_eq!(fail_one_request(&service, &gateway), 1);
    await_half_open(&gateway, service.addresses[1]);
    let requests = ["/"; 2].map(|path| service.request(&gateway, path));
    assert!(requests.iter().any(|(_, arrival)| arrival.endpoint == 2));
}

#[test]
fn a_request_waits_for_a_half_open_endpoint_that_is_at_its_limit() {
    let service = PacedService::start(1);
    let keys = "pool: { max_requests: 1 }, timeouts: { queue: 1h }, circuit_breaker: { failures: 1, open_for: 1ms },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    fail_one_request(&service, &gateway);
    await_half_open(&gateway, service.addresses[0]);
    let (_client, trial) = service.request(&gateway, "/trial");
    let _waiting = send_get(gateway.address(), "/waiting", "");
    gateway.await_metric("gogate_queued_requests{service=\"app\"} 1");
    trial.respond();
    assert_eq!(service.next().path, "/waiting");
}

#[test]
fn a_held_request_marks_a_dead_half_open_endpoint_as_down_and_waits_for_it() {
    let (address, breaker) = (free_address(), "circuit_breaker: { failures: 1, open_for: 1ms },");
    let gateway = gateway_with_many_workers(&app_document(&[address], breaker, ""));
    assert_eq!(gateway.client().get("/").status(), 502);
    await_half_open(&gateway, address);
    gateway.publish(&app_document(&[address], &format!("{breaker} timeouts: {{ hold: 1h }},"), ""));
    let mut client = send_get(gateway.address(), "/", "");
    gateway.await_metric("gogate_held_requests{service=\"app\"} 1");
    assert_eq!(health_of(&gateway, 0), "unhealthy");
    serve_one_request(address);
    assert_eq!(client.response().status(), 204);
}

#[test]
fn a_dead_endpoint_does_not_prevent_the_ejection_of_one_that_responds_with_503() {
    let failing = Upstream::replying("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n");
    let (working, keys) = (Upstream::echo(), "outlier: { consecutive_errors: 1, eject_for: 1h },");
    let gateway = gateway_with_many_workers(&app_document(
        &[free_address(), failing.address, working.address],
        keys,
        "",
    ));
    assert_eq!((0..20).filter(|_| gateway.client().get("/").status() == 503).count(), 1);
}

#[test]
fn an_open_circuit_breaker_admits_a_trial_when_the_endpoint_that_replaced_it_fails() {
    let (service, keys) =
        (PacedService::start(2), "circuit_breaker: { failures: 1, share: 0%, open_for: 1h },");
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    let restarted = fail_one_request(&service, &gateway);
    // The gateway notes the time of a request only to the last tick of its timer.
    let opened = Instant::now();
    loop {
        let is_last = opened.elapsed() > 5 * TICK;
        let (mut client, arrival) = service.request(&gateway, "/");
        arrival.respond();
        assert_ne!(client.response().text(), restarted.to_string());
        if is_last {
            break;
        }
    }
    assert_eq!([(); 2].map(|()| fail_one_request(&service, &gateway)), [1 - restarted, restarted]);
    assert_eq!(gateway.client().get("/").status(), 503, "there is only one early trial");
}

#[test]
fn an_open_circuit_breaker_admits_a_trial_after_a_crash_with_requests_in_flight() {
    let address = free_address();
    let listener = TcpListener::bind(address).unwrap();
    let gateway =
        gateway_with_many_workers(&app_document(&[address], "circuit_breaker: { open_for: 1h },", ""));
    let clients = [(); 5].map(|()| send_get(gateway.address(), "/", ""));
    let mut accepted = [(); 5].map(|()| Peer::new(listener.accept().unwrap().0));
    assert!(accepted.iter_mut().all(|peer| peer.request().is_some()));
    drop((listener, accepted));
    assert_eq!(clients.map(|mut client| client.response().status()), [502; 5]);
    eventually("the closed port is noticed", || {
        let backends = format!("{:?}", gateway.proxy.backends());
        if backends.contains("no longer accepts") { Ok(()) } else { Err(backends) }
    });
    let _listener = TcpListener::bind(address).unwrap();
    await_half_open(&gateway, address);
}

#[test]
fn requests_that_find_no_healthy_endpoint_cause_an_early_probe_of_a_closed_port() {
    let (address, keys) =
        (free_address(), "health_check: { interval: 1h, unhealthy_after: 1, healthy_after: 1 },");
    let gateway = gateway_with_many_workers(&app_document(&[address], keys, ""));
    let await_status = |status| {
        eventually("the status changes", || {
            Some(gateway.client().get("/").status())
                .filter(|own| *own != status)
                .map_or(Ok(()), |own| Err(own.to_string()))
        });
    };
    await_status(503);
    // The next regular probe is an hour away once the one that follows a second after the start has failed.
    let unhealthy = Instant::now();
    while unhealthy.elapsed() < Duration::from_millis(1_200) {
        await_status(503);
    }
    let _service = TestService::start_at(address, "back");
    await_status(200);
}

#[test]
fn a_status_of_500_excludes_an_endpoint_only_if_the_service_lists_it() {
    let broken = Upstream::replying("HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n");
    let working = Upstream::echo();
    for (keys, expected_failures) in [
        ("outlier: { consecutive_errors: 3 },", 10),
        ("outlier: { consecutive_errors: 3 }, failure_statuses: [501-599],", 10),
        ("outlier: { consecutive_errors: 3 }, failure_statuses: [500],", 3),
        ("circuit_breaker: { failures: 3, window: 1h }, failure_statuses: [500-599],", 3),
    ] {
        let gateway = gateway_with_many_workers(&app_document(&[broken.address, working.address], keys, ""));
        let failures = (0..20).filter(|_| gateway.client().get("/").status() == 500).count();
        assert_eq!(failures, expected_failures, "{keys}");
    }
}

#[test]
fn a_session_stays_at_a_backup_after_the_primary_returns_only_with_sticky_backups() {
    for (stays, expected) in [(false, "primary"), (true, "backup")] {
        let (address, backup) = (free_address(), TestService::start("backup"));
        let keys = format!("sticky: {{ cookie: session }}, sticky_backups: {stays},");
        let mut document = app_document(&[address, backup.address], &keys, "");
        document.services.get_mut("app").unwrap().endpoints[1].priority = 1;
        let gateway = gateway_with_many_workers(&document);
        let login = gateway.client().get("/");
        assert_eq!(login.text(), "backup");
        let cookie = format!("Cookie: {}\r\n", login.field("set-cookie").unwrap().split(';').next().unwrap());

        let _primary = TestService::start_at(address, "primary");
        eventually("new sessions begin at the primary", || {
            let text = gateway.client().get("/").text();
            if text == "primary" { Ok(()) } else { Err(text) }
        });
        assert_eq!(send_get(gateway.address(), "/", &cookie).response().text(), expected);
    }
}
