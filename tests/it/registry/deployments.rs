//! Tests repeated deployments: instances and documents are added, removed and restored while clients stay
//! connected.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use gogate::{
    config::document::{Document, Endpoint},
    proxy::RoutingTable,
};

use crate::{
    harness::{
        has_metric,
        upstream::{Gateway, Peer, Upstream, eventually, yaml},
    },
    telemetry::metrics::assert_metrics_match_docs,
};

/// An instance that responds with its name. `/bad` returns 503, `/ws` and `/events` are streams, and `/held`
/// waits for the `hold` mutex.
struct Instance {
    upstream: Upstream,
    state: Arc<InstanceState>,
}

#[derive(Default)]
struct InstanceState {
    fails: AtomicBool,
    requests: AtomicUsize,
    connections: AtomicUsize,
    hold: Mutex<()>,
}

impl Instance {
    fn start(name: &'static str) -> Self {
        let state = Arc::<InstanceState>::default();
        let own = Arc::clone(&state);
        let upstream = Upstream::start(move |mut peer| {
            own.connections.fetch_add(1, Ordering::SeqCst);
            while let Some(request) = peer.request() {
                own.requests.fetch_add(1, Ordering::SeqCst);
                let path = request.start.split(' ').nth(1).unwrap();
                if path == "/held" {
                    drop(own.hold.lock());
                }
                let status = if path == "/bad" || own.fails.load(Ordering::SeqCst) { 503 } else { 200 };
                peer.send(&match path {
                    "/ws" => {
                        "HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n".to_owned()
                    }
                    "/events" => {
                        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n".to_owned()
                    }
                    _ => format!("HTTP/1.1 {status} OK\r\nContent-Length: {}\r\n\r\n{name}", name.len()),
                });
            }
            own.connections.fetch_sub(1, Ordering::SeqCst);
        });
        Self { upstream, state }
    }

    fn set_failing(&self, fails: bool) {
        self.state.fails.store(fails, Ordering::SeqCst);
    }

    fn request_count(&self) -> usize {
        self.state.requests.load(Ordering::SeqCst)
    }

    /// Returns this instance's endpoint with the given registration epoch.
    fn endpoint(&self, epoch: u64) -> Endpoint {
        Endpoint { epoch, ..Endpoint::new(self.upstream.address.to_string()) }
    }

    fn request_counter_series(&self, code: u16) -> String {
        let address = self.upstream.address;
        format!("gogate_endpoint_requests_total{{service=\"api\",endpoint=\"{address}\",code=\"{code}\"}}")
    }
}

#[track_caller]
fn await_count(what: &str, count: &AtomicUsize, expected: usize) {
    eventually(what, || {
        let count = count.load(Ordering::SeqCst);
        if count == expected { Ok(()) } else { Err(count.to_string()) }
    });
}

fn document_with_settings(keys: &str) -> Document {
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ {keys} }} }}
routes: [{{ name: all, service: api }}]"
    ))
}

fn single_worker_gateway(keys: &str) -> Gateway {
    Gateway::start_with(1, Duration::ZERO, &document_with_settings(keys))
}

fn register(gateway: &Gateway, endpoints: &[Endpoint]) {
    let change = |table: RoutingTable| table.with_endpoints("api", endpoints.to_vec());
    gateway.runtime.block_on(gateway.proxy.publish_endpoints(change));
}

fn count_failed_requests(client: &mut Peer, requests: usize) -> usize {
    (0..requests).filter(|_| client.get("/").status() != 200).count()
}

fn open_stream(gateway: &Gateway, path: &str) -> Peer {
    let mut client = gateway.client();
    let upgrade = if path == "/ws" { "Connection: Upgrade\r\nUpgrade: websocket\r\n" } else { "" };
    client.send(&format!("GET {path} HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n"));
    assert!(client.response_to_head().status() <= 200);
    client
}

// === connections ===

#[test]
fn idle_connections_to_a_removed_instance_close_while_others_are_in_use() {
    let (gateway, stable) = (single_worker_gateway("pool: { idle_timeout: 1h }"), Instance::start("stable"));
    let (mut client, mut streams) = (gateway.client(), Vec::new());
    for leaves_with_its_service in [false, true, false] {
        let old = Instance::start("old");
        register(&gateway, &[old.endpoint(1)]);
        let (hold, mut waiting) = (old.state.hold.lock().unwrap(), gateway.client());
        waiting.send("GET /held HTTP/1.1\r\nHost: a\r\n\r\n");
        await_count("the request has arrived", &old.state.requests, 1);
        assert_eq!(client.get("/").text(), "old");
        register(&gateway, &[old.endpoint(1), stable.endpoint(1)]);
        // Round robin sends one of the two streams to the stable instance.
        let opened = [open_stream(&gateway, "/ws"), open_stream(&gateway, "/events")];
        assert_eq!(count_failed_requests(&mut client, 2), 0);
        if leaves_with_its_service {
            gateway.publish(&yaml("listeners: { web: { address: '127.0.0.1:0' } }"));
            gateway.publish(&document_with_settings("pool: { idle_timeout: 1h }"));
        }
        register(&gateway, &[stable.endpoint(1)]);
        await_count("the request and a stream are left", &old.state.connections, 2);
        drop(hold);
        assert_eq!(waiting.response().text(), "old");
        await_count("its own stream is left", &old.state.connections, 1);
        streams.push(opened);
    }
}

#[test]
fn http2_client_may_cancel_any_number_of_slow_requests() {
    const REQUEST_COUNT: usize = 90;
    let hanging = Instance::start("hanging");
    let hold = hanging.state.hold.lock().unwrap();
    let gateway = single_worker_gateway("");
    register(&gateway, &[hanging.endpoint(1)]);
    let mut client = crate::traffic::http2::Client::connect(gateway.address());
    let get = |path: &str| http::Request::get(format!("http://a{path}"));
    for round in 1..=3 {
        let calls: Vec<_> = (0..REQUEST_COUNT).map(|_| client.send(get("/held"), "")).collect();
        await_count("the calls have arrived", &hanging.state.requests, round * REQUEST_COUNT);
        // Wait before cancelling the requests, so that the gateway does not treat the cancellations as an
        // HTTP/2 rapid reset attack. Sleeping longer is harmless.
        std::thread::sleep(Duration::from_millis(600));
        drop(calls);
        gateway.await_metric(&format!("code=\"499\"}} {}", round * REQUEST_COUNT));
    }
    let call = client.send(get("/"), "");
    assert_eq!(client.read(call).unwrap().1, "hanging");
    drop(hold);
}

#[test]
fn late_frames_do_not_close_an_upstream_http2_connection() {
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    };
    let late = Upstream::start(move |mut peer| {
        let (mut head, mut reply) = ([0; 9], frame(4, 0, 0, b""));
        peer.0.read_exact(&mut [0; 24]).unwrap();
        while peer.0.get_mut().write_all(&reply).is_ok() && peer.0.read_exact(&mut head).is_ok() {
            let [a, b, c, kind, flags, stream @ ..] = head;
            peer.0.read_exact(&mut vec![0; u32::from_be_bytes([0, a, b, c]) as usize]).unwrap();
            reply = match (kind, flags, u32::from_be_bytes(stream)) {
                (4, 0, _) => frame(4, 1, 0, b""),
                // Answer HEADERS with `:status: 200`. From the third request on, first send DATA on a closed
                // stream.
                (1, _, stream @ ..5) => frame(1, 5, stream, &[0x88]),
                (1, _, stream) => [frame(0, 1, stream - 4, b"x"), frame(1, 5, stream, &[0x88])].concat(),
                _ => Vec::new(),
            };
        }
    });
    let gateway = single_worker_gateway(&format!("protocol: h2c, endpoints: ['{}']", late.address));
    assert_eq!(count_failed_requests(&mut gateway.client(), 1100), 0);
    assert_eq!(late.connections.load(Ordering::SeqCst), 1);
}

// === endpoint health ===

#[test]
fn breaker_computes_the_failure_share_across_all_workers() {
    let instance = Instance::start("a");
    let gateway = Gateway::start_with(
        4,
        Duration::ZERO,
        &document_with_settings("circuit_breaker: { share: 50%, window: 1h }"),
    );
    register(&gateway, &[instance.endpoint(1)]);
    assert_eq!(count_failed_requests(&mut gateway.client(), 30), 0);
    for _ in 0..30 {
        assert_eq!(gateway.client().get("/bad").text(), "a");
    }
    assert_eq!(gateway.client().get("/").status(), 503, "half of the requests have failed");
    assert_eq!(instance.request_count(), 60);
}

#[test]
fn flapping_endpoint_stays_ejected_but_each_new_registration_gets_a_trial() {
    for keys in [
        "outlier: { consecutive_errors: 3, eject_for: 1h }",
        "circuit_breaker: { failures: 3, window: 1h, open_for: 1h }",
    ] {
        let (gateway, good, bad) =
            (single_worker_gateway(keys), Instance::start("good"), Instance::start("bad"));
        let mut client = gateway.client();
        bad.set_failing(true);
        for _ in 0..10 {
            register(&gateway, &[good.endpoint(1), bad.endpoint(2)]);
            count_failed_requests(&mut client, 2);
            register(&gateway, &[good.endpoint(1)]);
        }
        assert_eq!(bad.request_count(), 3, "{keys}");
        register(&gateway, &[good.endpoint(1), bad.endpoint(2)]);
        for epoch in 3..6 {
            register(&gateway, &[good.endpoint(1), bad.endpoint(epoch)]);
            assert_eq!(count_failed_requests(&mut client, 10), 1, "{keys}: the same process registers again");
        }
        bad.set_failing(false);
        assert!(gateway.proxy.table().note_registration("api", &bad.endpoint(6).address, 6, false));
        let served = (0..10).filter(|_| client.get("/").text() == "bad").count();
        assert_eq!(served, 5, "{keys}: another process has the address");
    }
}

#[test]
fn new_registration_at_an_unhealthy_address_is_probed_immediately() {
    let gateway = single_worker_gateway(
        "health_check: { interval: 1h, timeout: 1h, unhealthy_after: 1, healthy_after: 5 }",
    );
    let instance = Instance::start("a");
    let health =
        format!("gogate_backend_health{{service=\"api\",endpoint=\"{}\"}}", instance.upstream.address);
    for epoch in [1, 3] {
        register(&gateway, &[]);
        instance.set_failing(true);
        register(&gateway, &[instance.endpoint(epoch)]);
        gateway.await_metric(&format!("{health} 0"));
        instance.set_failing(false);
        register(&gateway, &[instance.endpoint(epoch + 1)]);
        gateway.await_metric(&format!("{health} 1"));
    }
}

#[test]
fn max_ejected_percent_is_reapplied_after_endpoint_or_document_changes() {
    let outlier = |percent| {
        format!("outlier: {{ consecutive_errors: 2, eject_for: 1h, max_ejected_percent: {percent} }}")
    };
    let (gateway, first, second) =
        (single_worker_gateway(&outlier(50)), Instance::start("first"), Instance::start("second"));
    let (mut client, both) = (gateway.client(), [first.endpoint(1), second.endpoint(2)]);
    let mut eject_first = || {
        register(&gateway, &both);
        first.set_failing(true);
        assert_eq!(count_failed_requests(&mut client, 10), 2);
        first.set_failing(false);
    };
    for _ in 0..3 {
        eject_first();
        register(&gateway, &both[..1]);
        assert_eq!(gateway.client().get("/").text(), "first");
    }
    eject_first();
    let registered = BTreeMap::from([("api".to_owned(), both.to_vec())]);
    let table =
        RoutingTable::compile(2, &document_with_settings(&outlier(0)), &registered, &gateway.proxy.table())
            .unwrap();
    assert_eq!(count_failed_requests(&mut client, 2), 0);
    let before = first.request_count();
    gateway.runtime.block_on(gateway.proxy.publish(table)).unwrap();
    assert_eq!((count_failed_requests(&mut client, 2), first.request_count()), (0, before + 1));
}

// === metrics ===

#[test]
fn removing_a_service_retains_its_counters_and_drops_its_gauges() {
    let instance = Instance::start("a");
    let with = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'], circuit_breaker: {{ failures: 100 }} }} }}
routes: [{{ name: all, service: api, policies: [p], retries: {{ on: ['503'], backoff: 0ms }} }}]
policies: {{ p: {{ rate_limit: {{ budget: b }} }} }}
budgets: {{ b: {{ rate: 1000, burst: 1000, scope: node }} }}",
        instance.upstream.address
    ));
    let gateway = Gateway::start(&with);
    for round in 1..=3 {
        gateway.publish(&with);
        assert_eq!(gateway.client().get("/bad").status(), 503);
        let (hold, mut waiting) = (instance.state.hold.lock().unwrap(), gateway.client());
        waiting.send("GET /held HTTP/1.1\r\nHost: a\r\n\r\n");
        await_count("the request has arrived", &instance.state.requests, 3 * round);
        gateway.publish(&yaml("listeners: { web: { address: '127.0.0.1:0' } }"));
        drop(hold);
        assert_eq!(waiting.response().status(), 200);
        for line in [
            format!(
                "gogate_requests_total{{route=\"all\",service=\"api\",method=\"GET\",code=\"200\"}} {round}"
            ),
            format!("{} {round}", instance.request_counter_series(200)),
            format!("{} {}", instance.request_counter_series(503), 2 * round),
            format!("gogate_retries_total{{service=\"api\",reason=\"503\"}} {round}"),
            format!("gogate_rate_limit_decisions_total{{budget=\"b\",decision=\"allowed\"}} {}", 2 * round),
        ] {
            gateway.await_metric(&line);
        }
        let metrics = gateway.metrics();
        assert!(
            !metrics.contains("gogate_upstream_connections") && !metrics.contains("breaker"),
            "{metrics}"
        );
        assert!(gateway.runtime.block_on(gateway.proxy.traffic()).decisions.is_empty());
    }
}

#[test]
fn routed_service_has_an_availability_gauge_even_without_endpoints() {
    let (mut document, instance) = (document_with_settings(""), Instance::start("a"));
    document.services.insert("unused".to_owned(), document.services["api"].clone());
    let gateway = Gateway::start(&document);
    for endpoints in [&[][..], &[instance.endpoint(1)], &[]] {
        register(&gateway, endpoints);
        let metrics = gateway.metrics();
        let series: Vec<_> =
            metrics.lines().filter(|line| line.starts_with("gogate_endpoints_available")).collect();
        assert_eq!(series, [format!("gogate_endpoints_available{{service=\"api\"}} {}", endpoints.len())]);
    }
}

#[test]
fn stream_duration_is_recorded_separately_from_request_duration() {
    let (gateway, instance) = (single_worker_gateway(""), Instance::start("a"));
    register(&gateway, &[instance.endpoint(1)]);
    let streams = [open_stream(&gateway, "/ws"), open_stream(&gateway, "/events")];
    let requests = |metrics: &str| -> Vec<String> {
        metrics.lines().filter(|line| line.contains("request_duration_seconds")).map(str::to_owned).collect()
    };
    let open = gateway.metrics();
    assert!(
        has_metric(&open, "gogate_request_duration_seconds_count{route=\"all\",service=\"api\"} 2"),
        "{open}"
    );
    assert!(has_metric(&open, &format!("{} 1", instance.request_counter_series(101))), "{open}");
    drop(streams);
    gateway.await_metric("gogate_stream_duration_seconds_count{route=\"all\",service=\"api\"} 2");
    let closed = gateway.metrics();
    assert_eq!(requests(&closed), requests(&open));
    assert_metrics_match_docs(&closed);
}
