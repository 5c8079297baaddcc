//! Endpoints that fail, are dead or hang receive fewer requests, and backups take over.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::fixture::{
    RESPONSE_503, counting_upstream, document, get_response_bodies, named_upstream, single_worker_gateway,
};
use crate::harness::{
    free_address, has_metric,
    upstream::{Gateway, Upstream, eventually, yaml},
};

#[test]
fn failing_endpoint_is_ejected_until_the_ejection_time_ends() {
    let ((bad, count), good) = (counting_upstream(RESPONSE_503), named_upstream("good"));
    let outlier = "outlier: { consecutive_errors: 3, eject_for: 2s }";
    let gateway = Gateway::start(&document(outlier, "", &[&bad, &good]));
    let mut client = gateway.client();
    let ejected = format!("gogate_backend_health{{service=\"service\",endpoint=\"{}\"}} 0", bad.address);
    eventually("it is ejected", || {
        client.get("/");
        if gateway.metrics().contains(&ejected) { Ok(()) } else { Err(String::new()) }
    });
    assert_eq!(count.load(Ordering::SeqCst), 3, "errors in a row that it took");
    // The endpoint gets no requests while it is ejected, and gets them again afterwards.
    eventually("it has returned", || {
        let response = client.get("/");
        if response.status() == 503 { Ok(()) } else { Err(response.text()) }
    });
    assert_eq!(count.load(Ordering::SeqCst), 4);
}

#[test]
fn no_more_endpoints_are_ejected_than_the_cap_allows() {
    let bad: Vec<_> = (0..4).map(|_| counting_upstream(RESPONSE_503).0).collect();
    let endpoints: Vec<_> = bad.iter().collect();
    let outlier = "outlier: { consecutive_errors: 1, eject_for: 1h, max_ejected_percent: 50 }";
    let gateway = Gateway::start(&document(outlier, "", &endpoints));
    let mut clients = [(); 4].map(|()| gateway.client());
    for _ in 0..10 {
        for client in &mut clients {
            assert_eq!(client.get("/").status(), 503);
        }
    }
    let out = gateway
        .metrics()
        .lines()
        .filter(|line| line.starts_with("gogate_backend_health") && line.ends_with(" 0"))
        .count();
    assert_eq!(out, 2);
    let alone = Gateway::start(&document("outlier: { consecutive_errors: 1 }", "", &endpoints[..1]));
    let mut client = alone.client();
    for _ in 0..5 {
        let response = client.get("/");
        assert_eq!(
            (response.status(), response.field("proxy-status")),
            (503, None),
            "the only one is never ejected"
        );
    }
}

#[test]
fn peak_ewma_avoids_an_endpoint_that_responds_with_errors_at_once() {
    let failing = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let working = named_upstream("working");
    let gateway = Gateway::start(&document("balance: peak_ewma", "", &[&failing, &working]));
    let mut client = gateway.client();
    let is_error = |_: &u32| {
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        client.response().status() == 500
    };
    let errors = (0..100).filter(is_error).count();
    assert!((2..10).contains(&errors), "{errors}");
}

#[test]
fn dead_endpoints_are_skipped_without_failing_posts() {
    // A socket that is bound but not listening refuses connections and reserves its port.
    let closed = [(); 2].map(|()| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket
    });
    let dead = closed.each_ref().map(|socket| Upstream {
        address: socket.local_addr().unwrap().as_socket().unwrap(),
        connections: Arc::default(),
    });
    let good = named_upstream("good");
    let gateway = single_worker_gateway(&document("", "", &[&dead[0], &dead[1], &good]));
    let mut client = gateway.client();
    for _ in 0..30 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
        assert_eq!(client.response().text(), "good");
    }
    let metrics = gateway.metrics();
    assert!(
        has_metric(&metrics, "gogate_retries_total{service=\"service\",reason=\"connect\"} 2"),
        "{metrics}"
    );
    // If all endpoints are in backoff, they are tried anyway.
    let gateway = single_worker_gateway(&document("", "", &[&dead[0], &dead[1]]));
    let mut client = gateway.client();
    assert_eq!([client.get("/").status(), client.get("/").status()], [502, 502]);
}

#[test]
fn connect_failures_do_not_consume_grpc_retry_attempts() {
    let (dead, good) = ([free_address(), free_address()], named_upstream("good"));
    let text = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ s: {{ endpoints: ['{}', '{}', {{ address: '{}', priority: 1 }}] }} }}
routes: [{{ name: all, service: s, retries: {{ attempts: 1, on: ['grpc:unavailable'] }} }}]",
        dead[0], dead[1], good.address
    );
    let gateway = single_worker_gateway(&gogate::config::check::document(&text).unwrap());
    let mut client = gateway.client();
    client.send(
        "POST /a.B/C HTTP/1.1\r\nHost: a\r\nContent-Type: application/grpc\r\nContent-Length: 0\r\n\r\n",
    );
    assert_eq!(client.response().text(), "good");
}

#[test]
fn hanging_endpoint_is_skipped_while_others_respond() {
    let hanging = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let good = named_upstream("good");
    let gateway = single_worker_gateway(&document("", "", &[&hanging, &good]));
    let client = || {
        let client = gateway.client();
        client.0.get_ref().set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        client
    };
    let _waiting = eventually("it has a request", || {
        let mut waiting = client();
        match waiting.get("/").text() {
            text if text.is_empty() => Ok(waiting),
            text => Err(text),
        }
    });
    eventually("it is passed over", || {
        let mut client = client();
        match (0..6).take_while(|_| client.get("/").text() == "good").count() {
            6 => Ok(()),
            good => Err(format!("{good} of 6")),
        }
    });
}

#[test]
fn backup_endpoint_gets_traffic_only_below_min_healthy_percent() {
    let nobody = || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Upstream { address: listener.local_addr().unwrap(), connections: Arc::default() }
    };
    let (first, backup, dead) = (named_upstream("first"), named_upstream("backup"), [nobody(), nobody()]);
    let document = |dead: &[Upstream]| {
        let dead: String = dead.iter().map(|dead| format!("'{}', ", dead.address)).collect();
        yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  service:
    endpoints: [{dead}'{}', {{ address: '{}', priority: 1 }}]
    min_healthy_percent: 40
    outlier: {{ consecutive_errors: 1, eject_for: 1h, max_ejected_percent: 100 }}
routes: [{{ name: all, service: service, retries: {{ attempts: 3, on: [connect], backoff: 1ms, budget_percent: 100 }} }}]",
            first.address, backup.address
        ))
    };
    let gateway = single_worker_gateway(&document(&[]));
    assert!(get_response_bodies(&mut gateway.client(), 6).iter().all(|text| text == "first"));
    // Two of the three primary endpoints are ejected after their first failure.
    let gateway = single_worker_gateway(&document(&dead));
    let mut client = gateway.client();
    eventually("both are ejected", || {
        let metrics = gateway.metrics();
        let health = metrics.lines().filter(|line| line.starts_with("gogate_backend_health"));
        if health.filter(|line| line.ends_with(" 0")).count() == 2 {
            return Ok(());
        }
        Err(get_response_bodies(&mut client, 1).remove(0))
    });
    let texts = get_response_bodies(&mut client, 6);
    assert_eq!(texts.iter().filter(|text| *text == "backup").count(), 3, "{texts:?}");
}

/// Sends requests whose clients give up until `other` responds. `{first}` and `{other}` in `service` stand for the addresses.
fn assert_failover_with_impatient_clients(first: SocketAddr, service: &str) {
    let other = named_upstream("other");
    let service =
        service.replace("{first}", &first.to_string()).replace("{other}", &other.address.to_string());
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ {service}, timeouts: {{ connect: 1h, request: 1h }} }} }}
routes: [{{ name: all, service: api }}]"
    )));
    eventually("the other endpoint responds", || {
        let mut client = std::net::TcpStream::connect(gateway.address()).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(800))).unwrap();
        std::io::Write::write_all(&mut client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        client.peek(&mut [0]).map(drop).map_err(|error| error.to_string())
    });
}

const WITH_BACKUP: &str = "endpoints: ['{first}', { address: '{other}', priority: 1 }]";

#[test]
fn a_backup_takes_over_from_a_frozen_primary_whose_clients_give_up() {
    let frozen = Upstream::start(|mut peer| while peer.request().is_some() {});
    assert_failover_with_impatient_clients(frozen.address, WITH_BACKUP);
}

#[test]
fn a_backup_takes_over_if_clients_give_up_while_the_connection_to_the_primary_is_pending() {
    // The kernel drops the handshakes of a listener whose backlog is full.
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    let _queued = std::net::TcpStream::connect(address).unwrap();
    assert_failover_with_impatient_clients(address, WITH_BACKUP);
}
