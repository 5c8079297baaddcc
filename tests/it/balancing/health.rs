//! Tests active health checks against endpoints that fail, recover, hang or are removed.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{HeaderMap, Response};
use prost::Message;
use tokio::runtime::Runtime;
use tonic_health::pb::HealthCheckRequest;

use crate::harness::{
    free_address, has_metric,
    upstream::{Gateway, TIMEOUT, Upstream, eventually, yaml},
};

/// An endpoint that records probes of `/healthz` and answers them according to `healthy`.
struct ProbedEndpoint {
    upstream: Upstream,
    healthy: Arc<AtomicBool>,
    probes: Arc<Mutex<Vec<(Instant, String)>>>,
}

impl ProbedEndpoint {
    fn start() -> ProbedEndpoint {
        let healthy = Arc::new(AtomicBool::new(true));
        let probes = Arc::new(Mutex::new(Vec::new()));
        let (is_healthy, noted) = (Arc::clone(&healthy), Arc::clone(&probes));
        let upstream = Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                if request.start.starts_with("GET /healthz") {
                    let agent = request.field("user-agent").unwrap_or_default().to_owned();
                    noted.lock().unwrap().push((Instant::now(), agent));
                    let status = if is_healthy.load(Ordering::SeqCst) { "204 OK" } else { "500 Not Well" };
                    peer.send(&format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n"));
                } else {
                    peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
                }
            }
        });
        ProbedEndpoint { upstream, healthy, probes }
    }

    fn count(&self) -> usize {
        self.probes.lock().unwrap().len()
    }

    fn await_probes(&self, count: usize) {
        eventually("probes", || {
            let seen = self.count();
            if seen >= count { Ok(()) } else { Err(seen.to_string()) }
        });
    }
}

fn document_with_health_check(check: &str, endpoints: &[&str]) -> gogate::config::document::Document {
    let endpoints: Vec<_> = endpoints.iter().map(|address| format!("{{ address: '{address}' }}")).collect();
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ health_check: {{ {check} }}, endpoints: [{}] }} }}
routes: [{{ name: all, service: service }}]",
        endpoints.join(", ")
    ))
}

fn await_health(gateway: &Gateway, address: &str, value: u8) {
    gateway.await_metric(&format!(
        "gogate_backend_health{{service=\"service\",endpoint=\"{address}\"}} {value}"
    ));
}

#[test]
fn unhealthy_endpoint_gets_no_requests_until_it_recovers() {
    let (failing, healthy) = (ProbedEndpoint::start(), Upstream::echo());
    let [one, other] = [failing.upstream.address.to_string(), healthy.address.to_string()];
    let check =
        "path: /healthz, interval: 10ms, unhealthy_after: 2, healthy_after: 2, expect: [200-299, 404]";
    let gateway = Gateway::start(&document_with_health_check(check, &[&one, &other]));
    // The echo endpoint always stays healthy, because it returns 200 for every path.
    failing.await_probes(3);
    await_health(&gateway, &one, 1);
    failing.healthy.store(false, Ordering::SeqCst);
    await_health(&gateway, &one, 0);
    let mut client = gateway.client();
    for _ in 0..10 {
        assert!(client.get("/x").text().starts_with("GET /x"), "only the other endpoint echoes");
    }
    failing.healthy.store(true, Ordering::SeqCst);
    await_health(&gateway, &one, 1);
    let responses: Vec<_> = (0..4).map(|_| client.get("/x").text()).collect();
    assert!(responses.iter().any(|response| response == "ok"), "{responses:?}");
}

#[test]
fn endpoint_has_one_prober_regardless_of_workers_and_reloads() {
    let probed = ProbedEndpoint::start();
    let address = probed.upstream.address.to_string();
    let check = "type: http, path: /healthz, interval: 60ms";
    let started = Instant::now();
    let gateway = Gateway::start_with(4, Duration::ZERO, &document_with_health_check(check, &[&address]));
    eventually("eight probes", || {
        gateway.publish(&document_with_health_check(check, &[&address]));
        let seen = probed.count();
        if seen >= 8 { Ok(()) } else { Err(seen.to_string()) }
    });
    let probes = probed.probes.lock().unwrap();
    // Eight probes span seven intervals, each at least 90 % of 60 ms. Two probers would take half as long.
    let took = probes[7].0 - started;
    assert!(took >= Duration::from_millis(7 * 54), "eight probes in {took:?}");
    assert!(probes[0].1.starts_with("gogate-health/"), "{probes:?}");
}

#[test]
fn removed_endpoint_is_not_probed() {
    let (gone, stays) = (ProbedEndpoint::start(), ProbedEndpoint::start());
    let [one, other] = [gone.upstream.address.to_string(), stays.upstream.address.to_string()];
    let check = "path: /healthz, interval: 10ms";
    let gateway = Gateway::start(&document_with_health_check(check, &[&one, &other]));
    gone.await_probes(2);
    gateway.publish(&document_with_health_check(check, &[&other]));
    stays.await_probes(stays.count() + 3);
    let seen = gone.count();
    stays.await_probes(stays.count() + 20);
    assert!(gone.count() <= seen + 1, "more than the one that may have been on its way");
}

#[test]
fn a_hanging_endpoint_has_one_probe_at_a_time_and_is_unhealthy() {
    let (now, most) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let seen = Arc::clone(&most);
    let hanging = Upstream::start(move |mut peer| {
        seen.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        peer.head();
        peer.is_closed();
        now.fetch_sub(1, Ordering::SeqCst);
    });
    let address = hanging.address.to_string();
    let gateway = Gateway::start(&document_with_health_check(
        "interval: 10ms, timeout: 100ms, unhealthy_after: 3",
        &[&address],
    ));
    await_health(&gateway, &address, 0);
    assert!(hanging.connections.load(Ordering::SeqCst) >= 3);
    // Allow two concurrent probes, because the endpoint may accept the next probe before it sees the previous
    // one close.
    assert!(most.load(Ordering::SeqCst) <= 2, "{most:?}");
}

#[test]
fn without_a_healthy_endpoint_requests_get_503() {
    let garbage = Upstream::replying("SSH-2.0-OpenSSH\r\n");
    let half = Upstream::replying("HTTP/1.1 2");
    let redirect = Upstream::replying("HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n");
    for address in [
        garbage.address.to_string(),
        half.address.to_string(),
        redirect.address.to_string(),
        free_address().to_string(),
    ] {
        let gateway =
            Gateway::start(&document_with_health_check("interval: 10ms, unhealthy_after: 1", &[&address]));
        await_health(&gateway, &address, 0);
        let response = gateway.client().get("/");
        assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")), "{address}");
        assert!(has_metric(&gateway.metrics(), "reason=\"no_healthy_endpoint\"} 1"));
        // Removing the health check also removes its gauge.
        gateway.publish(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ endpoints: [{{ address: '{address}' }}] }} }}
routes: [{{ name: all, service: service }}]"
        )));
        eventually("its health is unknown", || {
            let metrics = gateway.metrics();
            if metrics.contains("gogate_backend_health") { Err(metrics) } else { Ok(()) }
        });
    }
}

#[test]
fn an_endpoint_that_joins_gets_no_request_before_its_first_good_probe() {
    let is_ready = Arc::new(AtomicBool::new(false));
    let [old, new] = [true, false].map(|is_old| {
        let is_ready = Arc::clone(&is_ready);
        Upstream::start(move |mut peer| {
            while peer.request().is_some() {
                let good = is_old || is_ready.load(Ordering::SeqCst);
                let status = if good { "200 OK" } else { "503 Starting" };
                peer.send(&format!(
                    "HTTP/1.1 {status}\r\nContent-Length: 3\r\n\r\n{}",
                    if is_old { "old" } else { "new" }
                ));
            }
        })
    });
    let [old, new] = [old, new].map(|upstream| upstream.address.to_string());
    let gateway = Gateway::start(&document_with_health_check(
        "path: /, interval: 20ms, unhealthy_after: 1000",
        &[&*old],
    ));
    await_health(&gateway, &old, 1);
    gateway.publish(&document_with_health_check(
        "path: /, interval: 20ms, unhealthy_after: 1000",
        &[&*old, &*new],
    ));
    let mut client = gateway.client();
    for _ in 0..50 {
        assert_eq!(client.get("/").text(), "old");
    }
    is_ready.store(true, Ordering::SeqCst);
    eventually("it gets requests", || match client.get("/").text() {
        text if text == "new" => Ok(()),
        other => Err(other),
    });
}

#[test]
fn probe_sends_the_routes_host_and_the_configured_headers() {
    let hosts = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&hosts);
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let field = |name| request.field(name).unwrap_or_default().to_owned();
            noted.lock().unwrap().push((field("host"), field("x-probe")));
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let address = upstream.address.to_string();
    let expect = |check: &str, routes: &str, (host, probe): (&str, &str)| {
        hosts.lock().unwrap().clear();
        let _gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ health_check: {{ interval: 10ms{check} }}, endpoints: ['{address}'] }}, other: {{}} }}
routes: [{{ name: other, match: {{ host: x.example }}, service: other }}, {routes}]"
        )));
        // Poll, because a late probe from the previous gateway may arrive first.
        eventually("such a probe comes", || {
            let hosts = hosts.lock().unwrap();
            if hosts.contains(&(host.to_owned(), probe.to_owned())) {
                Ok(())
            } else {
                Err(format!("{hosts:?}"))
            }
        });
    };
    const SHOP_ROUTE: &str = "{ name: shop, match: { host: Shop.example }, service: service }";
    const BLOG_ROUTE: &str = "{ name: blog, match: { host: blog.example }, service: service }";
    expect("", SHOP_ROUTE, ("shop.example", ""));
    expect("", &format!("{SHOP_ROUTE}, {BLOG_ROUTE}"), (&address, ""));
    expect(", host: a.example, headers: { X-Probe: '1' }", SHOP_ROUTE, ("a.example", "1"));
}

#[test]
fn tcp_check_connects_without_sending_data() {
    let (closed, probes) = std::sync::mpsc::channel();
    let silent = Upstream::start(move |mut peer| _ = closed.send(peer.is_closed()));
    let [up, down] = [silent.address.to_string(), free_address().to_string()];
    let gateway = Gateway::start(&document_with_health_check(
        "type: tcp, interval: 10ms, unhealthy_after: 2",
        &[&down, &up],
    ));
    await_health(&gateway, &down, 0);
    await_health(&gateway, &up, 1);
    let probed = silent.connections.load(Ordering::SeqCst);
    for _ in 0..probed + 3 {
        assert_eq!(probes.recv_timeout(TIMEOUT), Ok(true), "a TCP probe closes without sending data");
    }
}

/// Starts a gRPC health server that reports `shop.Cart` as serving and any other service as not found.
fn grpc_health_server(runtime: &Runtime) -> String {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    runtime.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(tcp).await.unwrap();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    tokio::spawn(async move {
                        let message = request.into_body().data().await.unwrap().unwrap();
                        let service = HealthCheckRequest::decode(&message[5..]).unwrap().service;
                        let status = if service == "shop.Cart" { "0" } else { "5" };
                        let mut body = respond.send_response(Response::new(()), false).unwrap();
                        body.send_data(Bytes::from_static(&[0, 0, 0, 0, 2, 8, 1]), false).unwrap();
                        let status = [("grpc-status".parse().unwrap(), status.parse().unwrap())];
                        body.send_trailers(HeaderMap::from_iter(status)).unwrap();
                    });
                }
            });
        }
    });
    address
}

#[test]
fn grpc_check_queries_the_configured_service() {
    let runtime = Runtime::new().unwrap();
    let address = grpc_health_server(&runtime);
    for (service, expected) in [("shop.Cart", 1), ("shop.Gone", 0)] {
        let check = format!("type: grpc, grpc_service: {service}, interval: 10ms, unhealthy_after: 1");
        let mut document = document_with_health_check("type: tcp", &[&address]);
        let with_check =
            yaml(&format!("services: {{ s: {{ protocol: h2c, health_check: {{ {check} }} }} }}"));
        let checked = document.services.get_mut("service").unwrap();
        checked.protocol = with_check.services["s"].protocol;
        checked.health_check.clone_from(&with_check.services["s"].health_check);
        await_health(&Gateway::start(&document), &address, expected);
    }
}
