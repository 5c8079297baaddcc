//! Active health checks, with endpoints that come and go and hang.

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

use crate::{
    harness::{free_address, has_metric},
    upstream::{Gateway, PATIENCE, Upstream, eventually, yaml},
};

/// An endpoint that is probed at `/healthz`: it notes when, and responds as it is told to.
struct Probed {
    upstream: Upstream,
    well: Arc<AtomicBool>,
    probes: Arc<Mutex<Vec<(Instant, String)>>>,
}

impl Probed {
    fn start() -> Probed {
        let well = Arc::new(AtomicBool::new(true));
        let probes = Arc::new(Mutex::new(Vec::new()));
        let (is_well, noted) = (Arc::clone(&well), Arc::clone(&probes));
        let upstream = Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                if request.start.starts_with("GET /healthz") {
                    let agent = request.field("user-agent").unwrap_or_default().to_owned();
                    noted.lock().unwrap().push((Instant::now(), agent));
                    let status = if is_well.load(Ordering::SeqCst) { "204 OK" } else { "500 Not Well" };
                    peer.send(&format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n"));
                } else {
                    peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
                }
            }
        });
        Probed { upstream, well, probes }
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

fn document(check: &str, endpoints: &[&str]) -> gogate::config::document::Document {
    let endpoints: Vec<_> = endpoints.iter().map(|address| format!("{{ address: '{address}' }}")).collect();
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ health_check: {{ {check} }}, endpoints: [{}] }} }}
routes: [{{ name: all, service: service }}]",
        endpoints.join(", ")
    ))
}

fn health(gateway: &Gateway, address: &str, value: u8) {
    gateway.await_metric(&format!(
        "gogate_backend_health{{service=\"service\",endpoint=\"{address}\"}} {value}"
    ));
}

#[test]
fn an_unhealthy_endpoint_has_no_requests_until_it_is_well_again() {
    let (sick, well) = (Probed::start(), Upstream::echo());
    let [one, other] = [sick.upstream.address.to_string(), well.address.to_string()];
    let check =
        "path: /healthz, interval: 10ms, unhealthy_after: 2, healthy_after: 2, expect: [200-299, 404]";
    let gateway = Gateway::start(&document(check, &[&one, &other]));
    // The echo responds with 200 to anything.
    sick.await_probes(3);
    health(&gateway, &one, 1);
    sick.well.store(false, Ordering::SeqCst);
    health(&gateway, &one, 0);
    let mut client = gateway.client();
    for _ in 0..10 {
        assert!(client.get("/x").text().starts_with("GET /x"), "only the other endpoint echoes");
    }
    sick.well.store(true, Ordering::SeqCst);
    health(&gateway, &one, 1);
    let responses: Vec<_> = (0..4).map(|_| client.get("/x").text()).collect();
    assert!(responses.iter().any(|response| response == "ok"), "{responses:?}");
}

#[test]
fn there_is_one_prober_however_many_workers_and_reloads_there_are() {
    let probed = Probed::start();
    let address = probed.upstream.address.to_string();
    let check = "type: http, path: /healthz, interval: 60ms";
    let started = Instant::now();
    let gateway = Gateway::start_with(4, Duration::ZERO, &document(check, &[&address]));
    eventually("eight probes", || {
        gateway.publish(&document(check, &[&address]));
        let seen = probed.count();
        if seen >= 8 { Ok(()) } else { Err(seen.to_string()) }
    });
    let probes = probed.probes.lock().unwrap();
    // Seven intervals, each at least nine tenths of what is written; two probers would take half as long.
    let took = probes[7].0 - started;
    assert!(took >= Duration::from_millis(7 * 54), "eight probes in {took:?}");
    assert!(probes[0].1.starts_with("gogate-health/"), "{probes:?}");
}

#[test]
fn an_endpoint_that_is_gone_is_not_probed() {
    let (gone, stays) = (Probed::start(), Probed::start());
    let [one, other] = [gone.upstream.address.to_string(), stays.upstream.address.to_string()];
    let check = "path: /healthz, interval: 10ms";
    let gateway = Gateway::start(&document(check, &[&one, &other]));
    gone.await_probes(2);
    gateway.publish(&document(check, &[&other]));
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
    let gateway =
        Gateway::start(&document("interval: 10ms, timeout: 100ms, unhealthy_after: 3", &[&address]));
    health(&gateway, &address, 0);
    assert!(hanging.connections.load(Ordering::SeqCst) >= 3);
    // The endpoint may hear of the end of one after the beginning of the next.
    assert!(most.load(Ordering::SeqCst) <= 2, "{most:?}");
}

#[test]
fn without_a_healthy_endpoint_requests_get_503() {
    let garbage = Upstream::says("SSH-2.0-OpenSSH\r\n");
    let half = Upstream::says("HTTP/1.1 2");
    let redirect = Upstream::says("HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n");
    for address in [
        garbage.address.to_string(),
        half.address.to_string(),
        redirect.address.to_string(),
        free_address().to_string(),
    ] {
        let gateway = Gateway::start(&document("interval: 10ms, unhealthy_after: 1", &[&address]));
        health(&gateway, &address, 0);
        let response = gateway.client().get("/");
        assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")), "{address}");
        assert!(has_metric(&gateway.metrics(), "reason=\"no_healthy_endpoint\"} 1"));
        // A check that is no longer written says nothing any more.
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
    let gateway = Gateway::start(&document("path: /, interval: 20ms, unhealthy_after: 1000", &[&*old]));
    health(&gateway, &old, 1);
    gateway.publish(&document("path: /, interval: 20ms, unhealthy_after: 1000", &[&*old, &*new]));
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
fn a_probe_asks_for_the_host_that_the_routes_name_and_has_the_fields_that_are_written() {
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
        // The last probe of the gateway before this one may still come.
        eventually("such a probe comes", || {
            let hosts = hosts.lock().unwrap();
            if hosts.contains(&(host.to_owned(), probe.to_owned())) {
                Ok(())
            } else {
                Err(format!("{hosts:?}"))
            }
        });
    };
    const SHOP: &str = "{ name: shop, match: { host: Shop.example }, service: service }";
    const BLOG: &str = "{ name: blog, match: { host: blog.example }, service: service }";
    expect("", SHOP, ("shop.example", ""));
    expect("", &format!("{SHOP}, {BLOG}"), (&address, ""));
    expect(", host: a.example, headers: { X-Probe: '1' }", SHOP, ("a.example", "1"));
}

#[test]
fn a_tcp_check_opens_a_connection_and_asks_nothing() {
    let silent = Upstream::start(|mut peer| {
        assert!(peer.0.get_ref().set_read_timeout(Some(PATIENCE)).is_ok());
        assert!(peer.is_closed(), "a probe said something");
    });
    let [up, down] = [silent.address.to_string(), free_address().to_string()];
    let gateway = Gateway::start(&document("type: tcp, interval: 10ms, unhealthy_after: 2", &[&down, &up]));
    health(&gateway, &down, 0);
    health(&gateway, &up, 1);
    let probed = silent.connections.load(Ordering::SeqCst);
    eventually("more probes", || {
        let seen = silent.connections.load(Ordering::SeqCst);
        if seen > probed + 2 { Ok(()) } else { Err(seen.to_string()) }
    });
}

/// A gRPC server that serves `shop.Cart` and knows no other name.
fn shop(runtime: &Runtime) -> String {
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
fn a_grpc_check_asks_about_the_service_that_it_names() {
    let runtime = Runtime::new().unwrap();
    let address = shop(&runtime);
    for (service, expected) in [("shop.Cart", 1), ("shop.Gone", 0)] {
        let check = format!("type: grpc, grpc_service: {service}, interval: 10ms, unhealthy_after: 1");
        let mut document = document("type: tcp", &[&address]);
        let with_check =
            yaml(&format!("services: {{ s: {{ protocol: h2c, health_check: {{ {check} }} }} }}"));
        let checked = document.services.get_mut("service").unwrap();
        checked.protocol = with_check.services["s"].protocol;
        checked.health_check.clone_from(&with_check.services["s"].health_check);
        health(&Gateway::start(&document), &address, expected);
    }
}
