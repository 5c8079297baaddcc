//! Tests `pool.max_requests` and `timeouts.queue`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use serde_json::json;

use crate::harness::{
    TestCluster, free_address, get,
    paced::{Arrival, PacedService, app_document, gateway_with_many_workers, send_get},
    upstream::{Gateway, Peer, Upstream, eventually, yaml},
};

const ONE_AT_A_TIME: &str = "pool: { max_requests: 1 }, timeouts: { queue: 1h },";

fn await_queued(gateway: &Gateway, count: usize) {
    gateway.await_metric(&format!("gogate_queued_requests{{service=\"app\"}} {count}"));
}

/// Sends each request after the one before it has entered the queue. A request is its path and its additional headers.
fn enqueue(gateway: &Gateway, requests: &[(&str, &str)]) -> Vec<Peer> {
    let send = |(before, (path, headers)): (usize, &(&str, &str))| {
        let client = send_get(gateway.address(), path, headers);
        await_queued(gateway, before + 1);
        client
    };
    requests.iter().enumerate().map(send).collect()
}

/// Responds to the next `count` requests, and returns their paths.
fn serve(service: &PacedService, count: usize) -> Vec<String> {
    let respond = |_| {
        let arrival = service.next();
        let path = arrival.path.clone();
        arrival.respond();
        path
    };
    (0..count).map(respond).collect()
}

#[test]
fn an_endpoint_never_has_more_than_max_requests_while_clients_come_and_go() {
    let (busy, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let most_seen = Arc::clone(&most);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            most.fetch_max(busy.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            thread::yield_now();
            busy.fetch_sub(1, Ordering::SeqCst);
            peer.send("HTTP/1.1 204 No Content\r\n\r\n");
        }
    });
    let keys = "pool: { max_requests: 3 }, timeouts: { queue: 1h },";
    let gateway = gateway_with_many_workers(&app_document(&[upstream.address], keys, ""));
    thread::scope(|scope| {
        for _ in 0..24 {
            scope.spawn(|| {
                let mut client = gateway.client();
                for _ in 0..20 {
                    let leaving = send_get(gateway.address(), "/leave", "");
                    assert_eq!(client.get("/").status(), 204);
                    drop(leaving);
                }
            });
        }
    });
    assert!(most_seen.load(Ordering::SeqCst) <= 3, "{most_seen:?}");
    await_queued(&gateway, 0);
}

#[test]
fn a_request_goes_to_the_endpoint_that_has_capacity() {
    for keys in [ONE_AT_A_TIME, "pool: { max_connections: 1 },"] {
        let service = PacedService::start(2);
        let gateway = Gateway::start_with(1, Duration::ZERO, &app_document(&service.addresses, keys, ""));
        let (_client, long) = service.request(&gateway, "/long");
        for _ in 0..4 {
            let (mut client, arrival) = service.request(&gateway, "/");
            assert_ne!(arrival.endpoint, long.endpoint, "{keys}");
            arrival.respond();
            assert_eq!(client.response().status(), 200);
        }
    }
}

#[test]
fn clients_take_turns_in_the_queue() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, ""));
    let (_client, first) = service.request(&gateway, "/first");
    let (busy, other) = ("X-Forwarded-For: 10.0.0.1\r\n", "X-Forwarded-For: 10.0.0.2\r\n");
    let _clients =
        enqueue(&gateway, &[("/busy1", busy), ("/busy2", busy), ("/busy3", busy), ("/other", other)]);
    first.respond();
    assert_eq!(serve(&service, 4), ["/busy1", "/other", "/busy2", "/busy3"]);
}

#[test]
fn consumers_behind_one_address_take_turns_in_the_queue() {
    let (cluster, service) = (TestCluster::start(1), PacedService::start(1));
    let document = json!({
        "listeners": { "web": { "address": "127.0.0.1:0" } },
        "plans": { "free": {} },
        "services": { "app": { "endpoints": service.addresses, "pool": { "max_requests": 1 }, "timeouts": { "queue": "1h" } } },
        "policies": { "keys": { "api_key": { "consumers": true } } },
        "routes": [{ "name": "app", "service": "app", "policies": ["keys"] }],
    });
    cluster.apply(0, &document.to_string());
    let [busy, other] = ["busy", "other"].map(|name| {
        cluster.write_once(0, "PUT", &format!("/v1/consumers/{name}"), r#"{"plan": "free"}"#, &[200, 201]);
        let created = cluster.write_once(0, "POST", &format!("/v1/consumers/{name}/keys"), "{}", &[200, 201]);
        format!("X-API-Key: {}\r\n", created["key"].as_str().unwrap())
    });
    let _client = send_get(cluster.web(0), "/first", &busy);
    let first = service.next();
    let requests = [("/busy1", &busy), ("/busy2", &busy), ("/other", &other)];
    let send = |(count, (path, key)): (u64, (&str, &String))| {
        let client = send_get(cluster.web(0), path, key);
        eventually("the admin API counts the request", || {
            match get(cluster.admin(0), "/v1/backends").unwrap().json() {
                backends if backends["services"][0]["waiting"] == count => Ok(()),
                backends => Err(backends.to_string()),
            }
        });
        client
    };
    let _clients: Vec<_> = (1..).zip(requests).map(send).collect();
    let (_, _, notes) = cluster.cli(Some(0), &["backends"]);
    assert!(notes.contains("service app has requests that wait for an endpoint: 3"), "{notes}");
    first.respond();
    assert_eq!(serve(&service, 3), ["/busy1", "/other", "/busy2"]);
}

#[test]
fn a_request_whose_client_has_left_is_never_sent() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, ""));
    let (_client, first) = service.request(&gateway, "/first");
    let mut clients = enqueue(&gateway, &[("/left", ""), ("/stays", "")]);
    let mut upload = gateway.client();
    upload.send("POST /upload HTTP/1.1\r\nHost: app\r\nContent-Length: 4\r\n\r\nbody");
    await_queued(&gateway, 3);
    drop((upload, clients.remove(0)));
    await_queued(&gateway, 1);
    first.respond();
    assert_eq!(serve(&service, 1), ["/stays"]);
    assert_eq!(service.request(&gateway, "/last").1.path, "/last");
}

#[test]
fn a_cancelled_request_counts_until_the_endpoint_responds_or_closes() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, ""));
    for (earlier, finish) in [Arrival::respond, drop].into_iter().enumerate() {
        let (client, mut cancelled) = service.request(&gateway, "/cancelled");
        cancelled.send_hints();
        drop(client);
        gateway.await_metric(&format!(
            "gogate_requests_total{{route=\"app\",service=\"app\",method=\"GET\",code=\"499\"}} {}",
            earlier + 1
        ));
        let mut clients = enqueue(&gateway, &[("/next", "")]);
        finish(cancelled);
        assert_eq!(serve(&service, 1), ["/next"]);
        assert_eq!(clients[0].response().status(), 200);
    }
}

#[test]
fn a_request_that_has_timed_out_frees_its_capacity() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, "timeout: 1s,"));
    let (mut client, _unfinished) = service.request(&gateway, "/slow");
    assert_eq!(client.response().status(), 504);
    assert_eq!(service.request(&gateway, "/next").1.path, "/next");
}

#[test]
fn a_request_that_waits_for_its_error_page_does_not_occupy_its_endpoint() {
    let (service, pages) = (PacedService::start(1), PacedService::start(1));
    let gateway = gateway_with_many_workers(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ {ONE_AT_A_TIME} endpoints: ['{}'] }}, pages: {{ endpoints: ['{}'] }} }}
policies: {{ pages: {{ error_service: {{ service: pages, statuses: [404] }} }} }}
routes: [{{ name: app, service: app, policies: [pages] }}]",
        service.addresses[0], pages.addresses[0]
    )));
    let (client, missing) = service.request(&gateway, "/missing");
    missing.respond_with("404 Not Found");
    let _page = pages.next();
    let _next = service.request(&gateway, "/next");
    assert!(!client.has_input());
}

#[test]
fn a_full_endpoint_whose_probes_time_out_is_reported_and_keeps_its_queue() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, ""));
    let (_client, stream) = service.request(&gateway, "/stream");
    let check = "health_check: { path: /health, interval: 100ms, timeout: 50ms, unhealthy_after: 1 },";
    gateway.publish(&app_document(&service.addresses, &format!("{ONE_AT_A_TIME} {check}"), ""));
    gateway.await_metric(&format!(
        "gogate_backend_health{{service=\"app\",endpoint=\"{}\"}} 0",
        service.addresses[0]
    ));
    let _waiting = enqueue(&gateway, &[("/waiting", "")]);
    stream.respond();
    // The probes stay unanswered, because closing their connections would fail them.
    let _probes: Vec<_> =
        std::iter::repeat_with(|| service.next()).take_while(|arrival| arrival.path != "/waiting").collect();
}

#[test]
fn the_timeout_of_a_route_is_extended_by_the_wait() {
    let service = PacedService::start(1);
    let mut document = app_document(&service.addresses, ONE_AT_A_TIME, "timeout: 4s,");
    let mut other = app_document(&service.addresses, "", "match: { path: /first },").routes.remove(0);
    other.name = "other".into();
    document.routes.insert(0, other);
    let gateway = gateway_with_many_workers(&document);
    let (_client, first) = service.request(&gateway, "/first");
    let mut clients = enqueue(&gateway, &[("/second", "")]);
    // The pauses are the work of the service. Together they exceed the timeout.
    thread::sleep(Duration::from_millis(2_100));
    first.respond();
    let second = service.next();
    thread::sleep(Duration::from_millis(2_100));
    second.respond();
    assert_eq!(clients[0].response().status(), 200);
}

#[test]
fn a_service_and_its_subset_share_the_limit_of_an_endpoint() {
    let (cluster, service) = (TestCluster::start(1), PacedService::start(1));
    let instance = json!({ "name": "app", "address": service.addresses[0], "tags": ["v1"], "ttl": "0s" });
    cluster.register_from_json(0, &instance.to_string());
    let document = json!({
        "listeners": { "web": { "address": "127.0.0.1:0" } },
        "services": { "app": { "allow_loopback": true, "pool": { "max_requests": 1 }, "timeouts": { "queue": "1h" } } },
        "routes": [
            { "name": "subset", "match": { "path": "/subset" }, "service": "app", "subset": { "tag": "v1" } },
            { "name": "all", "service": "app" },
        ],
    });
    cluster.apply(0, &document.to_string());
    let _client = send_get(cluster.web(0), "/all", "");
    let first = service.next();
    let _waiting_client = send_get(cluster.web(0), "/subset", "");
    eventually("the request of the subset waits", || {
        let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
        let is_waiting = |line: &str| line.starts_with("gogate_queued_requests") && line.ends_with(" 1");
        if metrics.lines().any(is_waiting) { Ok(()) } else { Err(metrics) }
    });
    first.respond();
    assert_eq!(service.next().path, "/subset");
}

#[test]
fn an_error_page_from_the_same_service_does_not_wait_for_the_failed_request() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ {ONE_AT_A_TIME} endpoints: ['{}'] }} }}
policies: {{ pages: {{ error_service: {{ service: app, path: /page, statuses: [404] }} }} }}
routes: [{{ name: app, service: app, policies: [pages] }}]",
        service.addresses[0]
    )));
    let (mut client, missing) = service.request(&gateway, "/missing");
    let _clients = enqueue(&gateway, &[("/waiting", "")]);
    missing.respond_with("404 Not Found");
    assert_eq!(serve(&service, 2), ["/page", "/waiting"]);
    assert_eq!(client.response().status(), 404);
}

#[test]
fn a_session_that_begins_at_a_backup_stays_there() {
    let service = PacedService::start(2);
    let keys = format!("{ONE_AT_A_TIME} sticky: {{ cookie: session }},");
    let mut document = app_document(&service.addresses, &keys, "");
    document.services.get_mut("app").unwrap().endpoints[1].priority = 1;
    let gateway = gateway_with_many_workers(&document);
    let [(mut first_client, first), (mut client, login)] =
        ["/"; 2].map(|path| service.request(&gateway, path));
    assert_eq!([first.endpoint, login.endpoint], [0, 1]);
    first.respond();
    first_client.response();
    login.respond();
    let cookie = client.response().field("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let _client = send_get(gateway.address(), "/cart", &format!("Cookie: {cookie}\r\n"));
    assert_eq!(service.next().endpoint, 1);
}

#[test]
fn a_request_gets_503_after_its_queue_timeout_or_its_route_timeout() {
    for (keys, route) in [
        ("pool: { max_requests: 1 }, timeouts: { queue: 100ms },", ""),
        (ONE_AT_A_TIME, "match: { path: /short }, timeout: 100ms,"),
    ] {
        let service = PacedService::start(1);
        let mut document = app_document(&service.addresses, keys, route);
        let mut other = app_document(&service.addresses, keys, "match: { path: /first },").routes.remove(0);
        other.name = "other".into();
        document.routes.push(other);
        let gateway = gateway_with_many_workers(&document);
        let _first = service.request(&gateway, "/first");
        let response = gateway.client().get("/short");
        assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")), "{keys}");
        gateway.await_metric("gogate_rejections_total{reason=\"queue_timeout\"} 1");
        await_queued(&gateway, 0);
    }
}

#[test]
fn a_reload_that_adds_capacity_releases_waiting_requests() {
    let service = PacedService::start(2);
    let (one, both) = (&service.addresses[..1], &service.addresses[..]);
    for (endpoints, keys) in [(both, ONE_AT_A_TIME), (one, "pool: { max_requests: 2 },"), (one, "")] {
        let gateway = gateway_with_many_workers(&app_document(one, ONE_AT_A_TIME, ""));
        let _first = service.request(&gateway, "/first");
        let _clients = enqueue(&gateway, &[("/second", "")]);
        gateway.publish(&app_document(endpoints, keys, ""));
        assert_eq!(serve(&service, 1), ["/second"], "{keys}");
    }
}

#[test]
fn a_new_limit_counts_the_requests_that_are_already_in_flight() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, "", ""));
    let [(_one, one), (_two, two)] = ["/one", "/two"].map(|path| service.request(&gateway, path));
    gateway.publish(&app_document(
        &service.addresses,
        "pool: { max_requests: 2 }, timeouts: { queue: 1h },",
        "",
    ));
    let _clients = enqueue(&gateway, &[("/three", ""), ("/four", "")]);
    one.respond();
    let _three = service.next();
    await_queued(&gateway, 1);
    two.respond();
    assert_eq!(service.next().path, "/four");
}

#[test]
fn a_session_leaves_an_endpoint_whose_half_open_trial_is_running_although_others_wait() {
    let service = PacedService::start(2);
    let keys =
        "pool: { max_requests: 2 }, timeouts: { queue: 1h }, circuit_breaker: { failures: 1, open_for: 1ms },
        balance: consistent_hash, hash_on: 'header:X-User',";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    let key = "X-User: ada\r\n";
    let send = |path| (send_get(gateway.address(), path, key), service.next());
    let (mut client, failing) = send("/");
    let own = failing.endpoint;
    failing.respond_with("503 Service Unavailable");
    client.response();
    let address = service.addresses[own];
    gateway
        .await_metric(&format!("gogate_circuit_breaker_state{{service=\"app\",endpoint=\"{address}\"}} 1"));
    let [(_trial_client, trial), (_first_client, first), _second] = ["/trial", "/first", "/second"].map(send);
    assert_eq!([trial.endpoint, first.endpoint], [own, 1 - own]);
    let _clients = enqueue(&gateway, &[("/third", key), ("/fourth", key)]);
    first.respond();
    assert_eq!(serve(&service, 2), ["/third", "/fourth"]);
}

#[test]
fn a_key_waits_for_its_own_endpoint_without_blocking_other_requests() {
    let (service, key) = (PacedService::start(2), "X-User: ada\r\n");
    let keys = format!("{ONE_AT_A_TIME} balance: consistent_hash, hash_on: 'header:X-User',");
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, &keys, ""));
    let _client = send_get(gateway.address(), "/first", key);
    let first = service.next();
    let own_endpoint = first.endpoint;
    let _clients = enqueue(&gateway, &[("/second", key)]);
    let (_other_client, other) = service.request(&gateway, "/other");
    assert_eq!((&*other.path, other.endpoint), ("/other", 1 - own_endpoint));
    other.respond();
    first.respond();
    let second = service.next();
    assert_eq!((&*second.path, second.endpoint), ("/second", own_endpoint));
}

#[test]
fn a_retry_waits_for_a_full_endpoint_instead_of_returning_to_the_failed_one() {
    let service = PacedService::start(2);
    let route = "retries: { attempts: 1, on: ['503'], backoff: 0ms },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, route));
    let (_client, long) = service.request(&gateway, "/long");
    let (mut client, failing) = service.request(&gateway, "/retried");
    failing.respond_with("503 Service Unavailable");
    await_queued(&gateway, 1);
    let working = long.endpoint.to_string();
    long.respond();
    service.next().respond();
    assert_eq!(client.response().text(), working);
}

#[test]
fn held_requests_respect_the_limit_when_the_service_returns() {
    let keys = "pool: { max_requests: 1 }, timeouts: { hold: 1h, queue: 1h },";
    let (service, gateway) =
        (PacedService::start(1), gateway_with_many_workers(&app_document(&[free_address()], keys, "")));
    let mut clients = ["/"; 3].map(|path| send_get(gateway.address(), path, ""));
    gateway.await_metric("gogate_held_requests{service=\"app\"} 3");
    gateway.publish(&app_document(&service.addresses, keys, ""));
    let first = service.next();
    await_queued(&gateway, 2);
    first.respond();
    serve(&service, 2);
    assert_eq!(clients.each_mut().map(|client| client.response().status()), [200; 3]);
}

#[test]
fn a_tcp_stream_waits_until_another_one_closes() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tcp, service: app }} }}
services: {{ app: {{ {ONE_AT_A_TIME} endpoints: ['{}'] }} }}",
        service.addresses[0]
    )));
    let first = service.request(&gateway, "/first");
    let _clients = enqueue(&gateway, &[("/second", "")]);
    let silent = gateway.client();
    await_queued(&gateway, 2);
    drop(silent);
    await_queued(&gateway, 1);
    drop(first);
    assert_eq!(service.next().path, "/second");
}

#[test]
fn a_waiting_key_leaves_a_full_endpoint_whose_probes_time_out() {
    let service = PacedService::start(2);
    let keys = format!("{ONE_AT_A_TIME} balance: consistent_hash,");
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, &keys, ""));
    let (_client, frozen) = service.request(&gateway, "/stream");
    let _waiting = enqueue(&gateway, &[("/waiting", "")]);
    let check = "health_check: { path: /health, interval: 100ms, timeout: 1s, unhealthy_after: 2 },";
    gateway.publish(&app_document(&service.addresses, &format!("{keys} {check}"), ""));
    let mut unanswered = Vec::new();
    for arrival in std::iter::repeat_with(|| service.next()).take_while(|arrival| arrival.path != "/waiting")
    {
        if arrival.endpoint == frozen.endpoint {
            unanswered.push(arrival);
        } else {
            arrival.respond();
        }
        assert!(unanswered.len() < 20, "the request still waits");
    }
}

#[test]
fn a_full_endpoint_fails_its_health_check_once_a_request_has_timed_out_too() {
    let service = PacedService::start(1);
    let keys = "pool: { max_requests: 1 }, timeouts: { queue: 1h, request: 1s }, health_check: { interval: 100ms, timeout: 200ms },";
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, keys, ""));
    let clients = [(); 8].map(|()| send_get(gateway.address(), "/", ""));
    let statuses = clients.map(|mut client| client.response().status());
    assert!(statuses.iter().filter(|status| **status == 503).count() >= 4, "{statuses:?}");
}

#[test]
fn a_frozen_endpoint_whose_probes_time_out_receives_nothing_from_the_queue() {
    let service = PacedService::start(1);
    let gateway = gateway_with_many_workers(&app_document(&service.addresses, ONE_AT_A_TIME, ""));
    let (_client, frozen) = service.request(&gateway, "/");
    let mut waiting = enqueue(&gateway, &[("/waiting", "")]);
    let check = "health_check: { interval: 1h, timeout: 50ms, unhealthy_after: 1 },";
    gateway.publish(&app_document(&service.addresses, &format!("{ONE_AT_A_TIME} {check}"), ""));
    let endpoint = service.addresses[0];
    gateway.await_metric(&format!("gogate_backend_health{{service=\"app\",endpoint=\"{endpoint}\"}} 0"));
    drop(frozen);
    assert_eq!(waiting[0].response().status(), 503);
}
