//! Tests routing table reloads, listener changes, draining and file descriptor exhaustion.

use std::{
    collections::BTreeMap,
    net::{TcpListener, TcpStream},
    sync::{
        Arc, Barrier,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use gogate::{
    config::document::{Endpoint, HostPattern, Listener, PathPattern},
    proxy::RoutingTable,
};

use crate::harness::{
    TestCluster, TestService, call, free_address, has_metric,
    upstream::{Gateway, Peer, TIMEOUT, Upstream, document, eventually, route},
};

#[test]
fn a_reload_under_load_drops_nothing() {
    let (first, second) = (Upstream::echo(), Upstream::echo());
    let gateway = Gateway::start(&document(&[first.address]));
    let (stop, answered) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut client = gateway.client();
                while !stop.load(Ordering::SeqCst) {
                    let response = client.get("/");
                    assert_eq!(response.status(), 200, "{response:?}");
                    answered.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        for turn in 0..50 {
            let before = answered.load(Ordering::SeqCst);
            gateway.publish(&document(&[[first.address, second.address][turn % 2]]));
            eventually("requests go on", || {
                let now = answered.load(Ordering::SeqCst);
                if now > before { Ok(()) } else { Err(now.to_string()) }
            });
        }
        stop.store(true, Ordering::SeqCst);
    });
    assert!(second.connections.load(Ordering::SeqCst) > 0);
}

#[test]
fn reload_preserves_connections_and_counters_of_unchanged_services() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let mut client = gateway.client();
    for _ in 0..5 {
        assert_eq!(client.get("/").status(), 200);
        document.routes.push(route(&format!("r{}", document.routes.len()), PathPattern::Any, &[]));
        gateway.publish(&document);
    }
    assert_eq!(upstream.connections.load(Ordering::SeqCst), 1);
    gateway.await_metric(
        "gogate_requests_total{route=\"all\",service=\"service\",method=\"GET\",code=\"200\"} 5",
    );
}

#[test]
fn a_registered_instance_joins_and_leaves() {
    let fixed = Upstream::echo();
    let instance = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let gateway = Gateway::start(&document(&[fixed.address]));
    let registered = vec![Endpoint::new(instance.address.to_string())];
    let publish = |registered| {
        let table = RoutingTable::clone(&gateway.proxy.table()).with_endpoints("service", registered);
        gateway.runtime.block_on(gateway.proxy.publish(table)).unwrap();
    };
    publish(registered);
    let mut client = gateway.client();
    let statuses: Vec<_> = (0..4).map(|_| client.get("/").status()).collect();
    assert!(statuses.contains(&202), "the instance receives requests: {statuses:?}");
    assert!(statuses.iter().all(|status| matches!(status, 200 | 202)), "{statuses:?}");
    publish(Vec::new());
    let before = instance.connections.load(Ordering::SeqCst);
    for _ in 0..4 {
        assert_eq!(client.get("/").status(), 200);
    }
    assert_eq!(instance.connections.load(Ordering::SeqCst), before);
}

#[test]
fn port_in_use_fails_the_reload_and_is_reported() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    let gateway = Gateway::start(&document);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = Gateway::start(&document);
    for address in [taken.local_addr().unwrap(), other.address()] {
        document.listeners.insert("extra".to_owned(), Listener::http(address));
        let table = RoutingTable::compile(2, &document, &BTreeMap::new(), &gateway.proxy.table()).unwrap();
        let error = gateway.runtime.block_on(gateway.proxy.publish(table)).unwrap_err();
        assert_eq!((error.listener.as_str(), error.address), ("extra", address));
        assert!(error.reason.contains("in use"), "{error}");
        assert_eq!(gateway.proxy.table().version(), 1);
        assert_eq!(gateway.client().get("/").status(), 200);
    }
}

#[test]
fn only_the_exposed_listener_binds_all_addresses() {
    let mut document = document(&[]);
    document.listeners.insert("inner".to_owned(), Listener::http("127.0.0.1:0".parse().unwrap()));
    document.listeners.insert("elsewhere".to_owned(), Listener::http("127.0.0.2:0".parse().unwrap()));
    let gateway = Gateway::start_exposed("web", &document);
    let ips: Vec<_> =
        gateway.proxy.addresses().into_iter().map(|(name, at)| (name, at.ip().to_string())).collect();
    let expected = [("elsewhere", "127.0.0.2"), ("inner", "127.0.0.1"), ("web", "0.0.0.0")];
    assert_eq!(ips, expected.map(|(name, ip)| (name.to_owned(), ip.to_owned())));
}

#[test]
fn a_dual_stack_listener_on_the_ipv4_wildcard_accepts_both_families() {
    let mut document = document(&[]);
    let gateway = Gateway::start(&document);
    gateway.proxy.enable_dual_stack();
    document.listeners.insert("any".to_owned(), Listener::http("0.0.0.0:0".parse().unwrap()));
    gateway.publish(&document);
    let port = gateway.proxy.addresses()["any"].port();
    TcpStream::connect(("127.0.0.1", port)).unwrap();
    if TcpListener::bind("[::1]:0").is_ok() {
        TcpStream::connect(("::1", port)).unwrap();
    }
}

#[test]
fn client_and_upstream_connections_use_tcp_keepalive() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    assert_eq!(client.get("/").status(), 200);
    let client_port = client.0.get_ref().local_addr().unwrap().port();
    for port in [client_port, upstream.address.port()] {
        eventually("the keep-alive timer is below 240 s", || {
            // In /proc/net/tcp, column 2 is the remote address. In column 5, `02:` marks the keep-alive
            // timer, in hundredths of a second.
            let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
            let times =
                table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).filter_map(|line| {
                    let is_there = line[2].ends_with(&format!(":{port:04X}")) && line[3] == "01";
                    let time = u64::from_str_radix(line[5].strip_prefix("02:")?, 16).ok()?;
                    is_there.then(|| Duration::from_millis(time * 10))
                });
            let times: Vec<_> = times.collect();
            let is_soon = times.iter().any(|time| *time < Duration::from_secs(240));
            if is_soon { Ok(()) } else { Err(format!("{times:?}")) }
        });
    }
}

#[test]
fn reload_opens_added_listeners_and_closes_removed_ones() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    let gateway = Gateway::start(&document);
    let address = gateway.address();
    let mut existing = gateway.client();
    assert_eq!(existing.get("/").status(), 200);
    document.listeners.insert("extra".to_owned(), Listener::http("127.0.0.1:0".parse().unwrap()));
    gateway.publish(&document);
    let extra = gateway.proxy.addresses()["extra"];
    assert_eq!(Peer::connect(extra).get("/").status(), 200);
    document.listeners.remove("extra");
    gateway.publish(&document);
    eventually("the listener is closed", || match TcpStream::connect(extra) {
        Ok(_) => Err("still accepts".to_owned()),
        Err(_) => Ok(()),
    });
    assert_eq!(gateway.address(), address);
    assert_eq!(existing.get("/").status(), 200);
}

#[test]
fn route_is_served_only_on_its_listeners() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.listeners.insert("inner".to_owned(), Listener::http("127.0.0.1:0".parse().unwrap()));
    document.routes[0].listeners = vec!["inner".to_owned()];
    let gateway = Gateway::start(&document);
    assert_eq!(gateway.client().get("/").status(), 404);
    assert_eq!(Peer::connect(gateway.proxy.addresses()["inner"]).get("/").status(), 200);
}

#[test]
fn a_drain_lets_a_slow_request_finish_and_takes_no_new_one() {
    let (finish, wait) = std::sync::mpsc::channel::<()>();
    let wait = std::sync::Mutex::new(wait);
    let upstream = Upstream::start(move |mut peer| {
        peer.request();
        let _ = wait.lock().unwrap().recv_timeout(TIMEOUT);
        peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let (address, mut idle) = (gateway.address(), gateway.client());
    let mut slow = gateway.client();
    slow.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");

    let proxy = Arc::clone(&gateway.proxy);
    let drained = gateway.runtime.spawn(async move { proxy.drain().await });
    eventually("new connections are refused", || match TcpStream::connect(address) {
        Ok(_) => Err("still accepts".to_owned()),
        Err(_) => Ok(()),
    });
    assert!(gateway.proxy.is_draining());
    assert!(idle.is_closed(), "an idle connection goes at once");
    assert!(!drained.is_finished(), "the slow request is still under way");
    finish.send(()).unwrap();
    let response = slow.response();
    assert_eq!((response.text().as_str(), response.field("connection")), ("ok", Some("close")));
    assert!(slow.is_closed());
    gateway.runtime.block_on(async { tokio::time::timeout(TIMEOUT, drained).await }).unwrap().unwrap();
}

#[test]
fn renamed_listener_never_stops_accepting() {
    let upstream = Upstream::echo();
    let address = free_address();
    let mut documents = ["web", "front"].map(|name| {
        let mut document = document(&[upstream.address]);
        document.listeners = [(name.to_owned(), Listener::http(address))].into();
        document.routes[0].listeners = vec![name.to_owned()];
        document
    });
    let gateway = Gateway::start(&documents[0]);
    let mut existing = gateway.client();
    let (stop, connected) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                // The connection would be refused or reset if the listener were reopened.
                let response = Peer::connect(address).get("/");
                // A 404 would mean that the old listener name was looked up in the new table.
                assert_eq!(response.status(), 200, "{response:?}");
                connected.fetch_add(1, Ordering::SeqCst);
            }
        });
        for _ in 0..20 {
            documents.reverse();
            let before = connected.load(Ordering::SeqCst);
            gateway.publish(&documents[0]);
            assert_eq!(gateway.proxy.addresses().into_values().collect::<Vec<_>>(), [address]);
            assert_eq!(existing.get("/").status(), 200, "the new name is known when a publication returns");
            eventually("connections go on", || {
                let now = connected.load(Ordering::SeqCst);
                if now > before { Ok(()) } else { Err(now.to_string()) }
            });
        }
        stop.store(true, Ordering::SeqCst);
    });
}

#[test]
fn a_listener_may_have_an_ipv6_address() {
    if let Err(error) = TcpListener::bind("[::1]:0") {
        return eprintln!("SKIPPED: this machine has no IPv6 loopback: {error}");
    }
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.listeners.insert("web".to_owned(), Listener::http("[::1]:0".parse().unwrap()));
    let gateway = Gateway::start(&document);
    assert!(gateway.address().is_ipv6());
    let response = gateway.client().get("/");
    assert!(response.text().contains("x-forwarded-for: ::1\n"), "{response:?}");
}

#[test]
fn in_flight_requests_are_aborted_at_the_drain_deadline() {
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let gateway =
        Gateway::start_with_drain_deadline(Duration::from_millis(200), &document(&[upstream.address]));
    let mut slow = gateway.client();
    slow.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");
    let started = Instant::now();
    let drained = async { tokio::time::timeout(TIMEOUT, gateway.proxy.drain()).await };
    gateway.runtime.block_on(drained).expect("the deadline ends the drain");
    assert!(started.elapsed() >= Duration::from_millis(200), "not before the deadline");
    assert!(slow.is_closed());
}

#[test]
fn node_recovers_from_descriptor_exhaustion() {
    let service = TestService::start("service");
    let mut cluster = TestCluster::prepare(1);
    cluster.start_node(0);
    cluster.wait_until_ready();
    let address = service.address;
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: \"127.0.0.1:0\" }} }}\n\
             services:\n  \
               a:\n    \
                 endpoints: [{{ address: \"{address}\" }}]\n    \
                 pool: {{ max_idle: 0 }}\n    \
                 circuit_breaker: {{ failures: 1 }}\n    \
                 health_check: {{ type: tcp, interval: 10ms, unhealthy_after: 1 }}\n\
             routes: [{{ name: all, service: a }}]\n"
        ),
    );
    let web = cluster.web(0);
    let mut early = Peer::connect(web);
    assert_eq!(early.get("/").status(), 200);
    cluster.limit_descriptors(0, 0);
    let refused = early.get("/");
    assert_eq!(refused.status(), 503, "the endpoint is not at fault: {refused:?}");
    // These connections stay in the kernel's backlog, because the worker cannot accept them.
    let mut waiting: Vec<Peer> = (0..8).map(|_| Peer::connect(web)).collect();
    let log = || cluster.log(0);
    eventually("it has tried", || if log().contains("cannot accept") { Ok(()) } else { Err(log()) });
    let (started, before) = (Instant::now(), cluster.cpu_time(0));
    while started.elapsed() < Duration::from_millis(500) {
        std::thread::park_timeout(Duration::from_millis(100));
    }
    let spent = cluster.cpu_time(0) - before;
    assert!(spent < started.elapsed() / 4, "it pauses between the tries, and used {spent:?}");
    cluster.limit_descriptors(0, 1024);
    for client in &mut waiting {
        assert_eq!(client.get("/").status(), 200);
    }
    assert!(!log().contains("unhealthy"), "{}", log());
}

#[test]
fn descriptor_exhaustion_rejects_only_new_connections() {
    let service = TestService::start("service");
    let cluster = TestCluster::start(1);
    let address = service.address;
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: \"127.0.0.1:0\" }} }}\n\
             services:\n  a:\n    endpoints: [{{ address: \"{address}\" }}]\n    \
             health_check: {{ type: tcp, interval: 100ms, unhealthy_after: 1 }}\n\
             routes: [{{ name: all, service: a }}]\n"
        ),
    );
    let web = cluster.web(0);
    let mut open = Peer::connect(web);
    assert_eq!(open.get("/").status(), 200);
    let _idle = cluster.exhaust_descriptors(0, web);
    let (started, mut new, mut refused) = (Instant::now(), Vec::new(), 0);
    // Run long enough for several health checks to find no free descriptor.
    while started.elapsed() < Duration::from_millis(500) {
        let mut client = Peer::connect(web);
        match client.get("/").status() {
            // A new client can succeed if the gateway accepts it with a file descriptor that a health check
            // has just released.
            200 => new.push(client),
            status => {
                assert_eq!(status, 503);
                refused += 1;
            }
        }
        let served = open.get("/");
        assert_eq!(served.status(), 200, "{served:?}");
    }
    assert!(refused > 0 && new.len() < 2, "{refused} were refused, {} served", new.len());
    let metrics = call(cluster.admin(0), "GET", "/metrics", &[], "").unwrap().text();
    assert!(metrics.contains("gogate_rejections_total{reason=\"too_many_connections\"} "), "{metrics}");
}

#[test]
fn shutdown_after_descriptor_exhaustion_answers_queued_clients() {
    let mut cluster = TestCluster::start(1);
    cluster
        .apply(0, "listeners: { web: { address: '127.0.0.1:0' } }\nroutes: [{ name: all, respond: {} }]\n");
    let web = cluster.web(0);
    let mut idle = cluster.exhaust_descriptors(0, web);
    // Try several clients, because one may get a descriptor that the node has just released.
    let refused = (0..10).find(|_| {
        let mut client = Peer::connect(web);
        let is_refused = client.get("/").status() == 503;
        idle.push(client.0.into_inner());
        is_refused
    });
    assert!(refused.is_some());
    drop(idle);
    cluster.limit_descriptors(0, 1024);
    let mut queued: Vec<_> = (0..10).map(|_| Peer::connect(web)).collect();
    queued.iter_mut().for_each(|client| client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n"));
    cluster.stop(0);
    for client in &mut queued {
        assert!(matches!(client.response().status(), 200 | 503));
    }
}

#[test]
fn idle_clients_cannot_exhaust_descriptors() {
    const DESCRIPTOR_LIMIT: usize = 512;
    const CONCURRENT_REQUESTS: usize = 80;
    let together = Barrier::new(CONCURRENT_REQUESTS);
    let endpoint = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            if request.start.starts_with("GET /together ") {
                together.wait();
            }
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let mut cluster = TestCluster::prepare(1);
    cluster.start_node_with_descriptors(0, DESCRIPTOR_LIMIT);
    cluster.wait_until_ready();
    let address = endpoint.address;
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: \"127.0.0.1:0\" }} }}\n\
             services: {{ a: {{ endpoints: [{{ address: \"{address}\" }}], pool: {{ max_idle: {CONCURRENT_REQUESTS} }} }} }}\n\
             routes: [{{ name: all, service: a }}]\n"
        ),
    );
    let web = cluster.web(0);
    let mut busy: Vec<_> = (0..CONCURRENT_REQUESTS).map(|_| Peer::connect(web)).collect();
    busy.iter_mut().for_each(|client| client.send("GET /together HTTP/1.1\r\nHost: a\r\n\r\n"));
    busy.iter_mut().for_each(|client| assert_eq!(client.response().status(), 200));
    let ports = [web, cluster.admin(0), cluster.peer(0).parse().unwrap()];
    let idle: Vec<_> = ports
        .iter()
        .cycle()
        .take(3 * DESCRIPTOR_LIMIT)
        .map(|port| TcpStream::connect(port).unwrap())
        .collect();
    let response = Peer::connect(web).get("/");
    assert_eq!(response.status(), 200, "a client that has a request: {response:?}");
    for (method, path) in [("GET", "/livez"), ("POST", "/v1/cluster/snapshot")] {
        assert_eq!(call(cluster.admin(0), method, path, &[], "").unwrap().status, 200, "{path}");
    }
    eventually("idle connections to endpoints are closed", || {
        let metrics = call(cluster.admin(0), "GET", "/metrics", &[], "").unwrap().text();
        // The upstream connection of the last request may remain in the pool.
        let idle = |count| format!("gogate_upstream_connections{{service=\"a\",state=\"idle\"}} {count}");
        if [0, 1].map(idle).iter().any(|line| has_metric(&metrics, line)) { Ok(()) } else { Err(metrics) }
    });
    let log = cluster.log(0);
    assert!(log.contains("open_files=512 client_connections=") && !log.contains("cannot accept"), "{log}");
    drop(idle);
    cluster.stop(0);
}

#[test]
fn routing_time_is_similar_for_ten_and_ten_thousand_routes() {
    let upstream = Upstream::echo();
    let start = |routes: usize| {
        let mut document = document(&[upstream.address]);
        document.routes = (0..routes)
            .map(|n| {
                let mut route =
                    route(&format!("r{n}"), PathPattern::Prefix(format!("/v1/tenants/{n}/orders")), &[]);
                route.matches.host = HostPattern::Exact(format!("h{}.example", n % 100));
                route
            })
            .collect();
        let last = routes - 1;
        let request =
            format!("GET /v1/tenants/{last}/orders/7 HTTP/1.1\r\nHost: h{}.example\r\n\r\n", last % 100);
        (Gateway::start_with(1, Duration::ZERO, &document), request)
    };
    let gateways = [10, 10_000].map(start);
    let mut clients = gateways.each_ref().map(|(gateway, request)| (gateway.client(), request));
    // Compare the fastest of alternating rounds, so that other load on the machine affects both gateways
    // equally.
    let mut best = [Duration::MAX; 2];
    for _ in 0..16 {
        for ((client, request), best) in clients.iter_mut().zip(&mut best) {
            let started = Instant::now();
            for _ in 0..50 {
                client.send(request);
                assert_eq!(client.response().status(), 200);
            }
            *best = started.elapsed().min(*best);
        }
    }
    let [ten, many] = best;
    // A linear scan of 10,000 routes would make a request about ten times slower.
    assert!(many < ten * 3, "10 routes: {ten:?}, 10,000 routes: {many:?}");
}
