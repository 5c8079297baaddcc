//! Tests the endpoints of the admin API.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use crate::{
    harness::{Connection, TestCluster, TestService, call, eventually, get, has_metric, json},
    telemetry::metrics::assert_metrics_match_docs,
    traffic::http2::Client,
};

#[test]
fn instance_can_be_registered_replaced_listed_and_removed() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let body = r#"{"id":"a/1","name":"api","address":"10.0.0.1:9000","weight":3,"metadata":{"zone":"x"},"tags":["blue"]}"#;
    let first = call(admin, "POST", "/v1/services", &[], body).unwrap();
    assert_eq!(first.status, 201, "{}", first.text());
    let instance = first.json();
    assert_eq!(instance["expires_in_ms"], 30_000);
    assert_eq!(instance["epoch"], instance["index"]);
    assert_eq!(first.header("x-gogate-index").unwrap(), instance["index"].to_string());

    let (status, again) = json(admin, "POST", "/v1/services", body);
    assert_eq!(status, 200, "the same id replaces");
    assert!(again["epoch"].as_u64() > instance["epoch"].as_u64(), "a new registration has a new epoch");

    let (status, found) = json(admin, "GET", "/v1/services/a%2F1", "");
    assert_eq!((status, &found["address"], &found["weight"]), (200, &"10.0.0.1:9000".into(), &3.into()));
    let (_, list) = json(admin, "GET", "/v1/services?name=api&tag=blue", "");
    assert_eq!(list.as_array().unwrap().len(), 1);
    for none in ["/v1/services?name=other", "/v1/services?tag=red&stale"] {
        assert_eq!(json(admin, "GET", none, "").1, serde_json::json!([]), "{none}");
    }

    assert_eq!(json(admin, "DELETE", "/v1/services/a%2F1", "").0, 204);
    assert_eq!(json(admin, "DELETE", "/v1/services/a%2F1", "").0, 404);
    assert_eq!(json(admin, "GET", "/v1/services/a%2F1", "").0, 404);
}

#[test]
fn instance_expires_only_without_heartbeats() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    for id in ["silent", "beating"] {
        let body = format!(r#"{{"id":"{id}","name":"api","address":"10.0.0.1:9000","ttl":"3s"}}"#);
        assert_eq!(json(admin, "POST", "/v1/services", &body).0, 201);
    }
    eventually(Duration::from_secs(20), "the silent one is gone", || {
        let (status, heartbeat) = json(admin, "PUT", "/v1/services/beating/heartbeat", "");
        assert_eq!((status, &heartbeat["expires_in_ms"]), (200, &3000.into()), "{heartbeat}");
        match json(admin, "GET", "/v1/services/silent", "") {
            (404, _) => Ok(()),
            (_, seen) => Err(seen.to_string()),
        }
    });
    assert_eq!(json(admin, "GET", "/v1/services/beating", "").0, 200);
    assert_eq!(json(admin, "PUT", "/v1/services/silent/heartbeat", "").0, 404);
}

#[test]
fn backends_lists_endpoints_with_local_health() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let document = r#"{"listeners":{"web":{"address":"127.0.0.1:0"}},
        "services":{"api":{"circuit_breaker":{},"endpoints":[{"address":"10.0.0.1:9000","weight":3}]}}}"#;
    assert_eq!(json(admin, "PUT", "/v1/config", document).0, 200);
    let (status, seen) = json(admin, "GET", "/backends", "");
    assert_eq!(status, 200);
    let api = seen["services"].as_array().unwrap().iter().find(|service| service["name"] == "api").unwrap();
    let expected = serde_json::json!({
        "address": "10.0.0.1:9000",
        "weight": 3,
        "available": true,
        "health": "unknown",
        "ejected_for_ms": null,
        "circuit_breaker": "closed",
    });
    assert_eq!(api["endpoints"], serde_json::json!([expected]));
    assert_eq!(json(admin, "POST", "/backends", "").0, 405);
}

#[test]
fn stats_reports_traffic_in_total_and_by_service_and_endpoint() {
    let cluster = TestCluster::start(1);
    let (admin, service) = (cluster.admin(0), TestService::start("hello"));
    let endpoint = service.address;
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: \"127.0.0.1:8080\" }} }}\n\
             services: {{ api: {{ endpoints: [{{ address: \"{endpoint}\" }}] }}, idle: {{}} }}\n\
             routes: [{{ name: api, match: {{ path_prefix: /api }}, service: api }}]"
        ),
    );
    let mut client = Connection::open(cluster.web(0)).unwrap();
    for (path, status) in [("/api", 200), ("/api/1", 200), ("/nowhere", 404)] {
        assert_eq!(client.call("GET", path, &[], "").unwrap().status, status);
    }
    // Poll, because a request is counted only after its response has been sent.
    let mut stats = eventually(Duration::from_secs(20), "three requests are counted", || {
        let (status, stats) = json(admin, "GET", "/stats", "");
        assert_eq!(status, 200, "{stats}");
        if stats["requests"] == 3 { Ok(stats) } else { Err(stats.to_string()) }
    });
    let nothing = serde_json::json!({ "p50": null, "p90": null, "p99": null });
    let latencies = ["/latency_ms", "/services/0/latency_ms", "/services/0/endpoints/0/latency_ms"];
    for pointer in latencies {
        let latency = stats.pointer_mut(pointer).unwrap().take();
        let [p50, p99] = ["p50", "p99"].map(|share| latency[share].as_f64().unwrap());
        assert!(0.0 < p50 && p50 <= p99, "{pointer}: {latency}");
    }
    let api = serde_json::json!({
        "requests": 2, "codes": { "200": 2 }, "bytes": { "in": 0, "out": 10 }, "latency_ms": null,
        "connections": { "active": 0, "idle": 1 },
    });
    let named = |key: &str, name: &str| {
        let mut named = api.clone();
        named[key] = name.into();
        named
    };
    let mut service = named("name", "api");
    service["endpoints"] = serde_json::json!([named("address", &endpoint.to_string())]);
    let expected = serde_json::json!({
        "node": "n1",
        "requests": 3, "codes": { "200": 2, "404": 1 }, "bytes": { "in": 0, "out": 10 }, "latency_ms": null,
        "connections": { "active": 1, "total": 1 },
        "stream_bytes": { "in": 0, "out": 0 },
        "services": [service, {
            "name": "idle", "requests": 0, "codes": {}, "bytes": { "in": 0, "out": 0 }, "latency_ms": nothing,
            "connections": { "active": 0, "idle": 0 }, "endpoints": [],
        }],
    });
    assert_eq!(stats, expected, "{stats:#}");
    assert_metrics_match_docs(&get(admin, "/metrics").unwrap().text());
}

#[test]
fn invalid_requests_are_rejected_with_problem_details() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let large = format!(r#"{{"name":"{}"}}"#, "x".repeat(70_000));
    for (method, path, body, status, expected_text) in [
        ("POST", "/v1/services", "{", 400, "EOF"),
        ("POST", "/v1/services", r#"{"name":"a","adress":"h:1"}"#, 422, "adress"),
        ("POST", "/v1/services", r#"{"name":"a"}"#, 422, "address"),
        ("POST", "/v1/services", r#"{"name":7,"address":"h:1"}"#, 422, "expected a string"),
        ("POST", "/v1/services", r#"["a","h:1"]"#, 422, "expected an object"),
        ("POST", "/v1/config/rollback", r#"{"version":"1"}"#, 422, "a whole number"),
        (
            "POST",
            "/v1/config/rollback",
            r#"{"version":1,"version":2}"#,
            400,
            "the key `version` is there twice",
        ),
        ("POST", "/v1/services", r#"{"name":"a","address":"h:1","metadata":{"k":"1","k":"2"}}"#, 400, "`k`"),
        ("PATCH", "/v1/config", r#"{"services":{"a":{}},"services":{}}"#, 400, "`services` is there twice"),
        ("PUT", "/v1/config", "{\"services\":{\"a\":{}},\n\"services\":{}}", 422, "on line 1 and on line 2"),
        ("POST", "/v1/services", &large, 413, "65536"),
        ("GET", "/v1/services?staple", "", 400, "staple"),
        ("GET", "/v1/services?index=4&wait=1h", "", 400, "at most 600s"),
        ("GET", "/v1/watch?since=x", "", 400, "whole number"),
        ("GET", "/v1/watch?after=4", "", 400, "unknown query parameter"),
        ("POST", "/v1/watch", "", 405, "GET"),
        ("GET", "/v1/services?timeout=2h", "", 400, "timeout"),
        ("GET", "/v1/services/none", "", 404, "none"),
        ("PUT", "/v1/services/none/heartbeat", "", 404, "register"),
        ("PATCH", "/v1/services", "", 405, "POST"),
        ("GET", "/v1/nothing", "", 404, "/v1/nothing"),
        ("GET", "/v1/config?version=x", "", 400, "version"),
        ("POST", "/v1/config/rollback", r#"{"version":9}"#, 404, "9"),
        ("POST", "/v1/cluster/transfer-leader", r#"{"to":0}"#, 422, "must be the id of a node"),
    ] {
        let response = call(admin, method, path, &[], body).unwrap();
        let problem = response.json();
        assert_eq!(response.status, status, "{method} {path} {body:.50}: {problem}");
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
        assert_eq!(problem["status"], status);
        assert!(problem.to_string().contains(expected_text), "{method} {path}: {problem}");
    }
    assert_eq!(json(admin, "GET", "/v1/services", "").1, serde_json::json!([]), "nothing changed");
}

#[test]
fn writes_with_foreign_origin_or_invalid_headers_are_rejected() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let own = format!("http://{admin}");
    let body = r#"{"id":"a","name":"api","address":"h:1"}"#;
    for (name, value, status) in [
        ("origin", "https://evil.example", 403),
        ("origin", "null", 403),
        ("content-type", "text/plain;charset=UTF-8", 415),
        ("idempotency-key", " ", 400),
        ("origin", own.as_str(), 201),
        ("content-type", "application/json", 200),
    ] {
        let response = call(admin, "POST", "/v1/services", &[(name, value)], body).unwrap();
        assert_eq!(response.status, status, "{name}: {value}: {}", response.text());
    }
}

#[test]
fn the_dry_run_of_an_import_rejects_an_invalid_idempotency_key() {
    let cluster = TestCluster::start(1);
    let status = |key: &str| {
        let (path, body) = ("/v1/consumers?dry_run=true", r#"{"consumers":[]}"#);
        call(cluster.admin(0), "POST", path, &[("idempotency-key", key)], body).unwrap().status
    };
    assert_eq!([status("nightly-import"), status(&"x".repeat(256))], [200, 400]);
}

#[test]
fn ambiguous_framing_is_rejected_and_closes_the_connection() {
    let cluster = TestCluster::start(1);
    let hidden = "GET /livez HTTP/1.1\r\nhost: n1\r\n\r\n";
    let (size, inner) = (hidden.len() + 5, hidden.len());
    for (fields, body) in [
        (format!("content-length: {size}\r\ntransfer-encoding: chunked\r\n"), "0\r\n\r\n"),
        (format!("transfer-encoding: chunked\r\ncontent-length: {size}\r\n"), "0\r\n\r\n"),
        (format!("content-length: {inner}\r\ncontent-length: {inner}\r\n"), ""),
        ("host: n2\r\n".to_owned(), ""),
        ("x: 1\n".to_owned(), ""),
    ] {
        let mut stream = TcpStream::connect(cluster.admin(0)).unwrap();
        let call = format!("POST /v1/nothing HTTP/1.1\r\nhost: n1\r\n{fields}\r\n{body}{hidden}");
        stream.write_all(call.as_bytes()).unwrap();
        let mut responses = String::new();
        stream.read_to_string(&mut responses).unwrap();
        assert!(responses.starts_with("HTTP/1.1 400"), "{fields}: {responses}");
        assert_eq!(responses.matches("HTTP/1.1 ").count(), 1, "{fields}: {responses}");
    }
}

#[test]
fn head_request_over_http2_gets_no_body() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let mut client = Client::connect(admin);
    let response = client.send(http::Request::head(format!("http://{admin}/livez")), "");
    let (head, body, _) = client.read(response).unwrap();
    assert_eq!((head.status().as_u16(), &*body), (200, ""));
    assert_eq!(head.headers()["content-length"], "3");
}

#[test]
fn dns_rebinding_requests_are_rejected() {
    let mut cluster = TestCluster::prepare(1);
    let content = std::fs::read_to_string(cluster.file(0)).unwrap();
    let with_hosts = content.replacen("admin:   { ", "admin:   { hosts: [gate.example], ", 1);
    assert_ne!(with_hosts, content);
    std::fs::write(cluster.file(0), with_hosts).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let admin = cluster.admin(0);
    // Sends a request as a browser does after `host` has been rebound to 127.0.0.1.
    let by = |method: &str, path: &str, host: &str, fields: &str| {
        let mut stream = TcpStream::connect(admin).unwrap();
        let head = format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{fields}");
        stream.write_all(format!("{head}content-length: 2\r\n\r\n{{}}").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        (response[9..12].parse::<u16>().unwrap(), response)
    };
    let port = admin.port();
    let evil = format!("evil.example:{port}");
    let own_page = format!("origin: http://{evil}\r\n");
    for (method, path) in [
        ("GET", "/v1/config?secrets=true"),
        ("PATCH", "/v1/config"),
        ("GET", "/metrics"),
        ("GET", "/console/app.js"),
    ] {
        let (status, response) = by(method, path, &evil, &own_page);
        assert_eq!(status, 403, "{response}");
        assert!(response.contains("`evil.example`") && response.contains("`admin.hosts`"), "{response}");
    }
    // A web page of another origin can also call the admin API by IP address, because browsers send no CORS
    // preflight for a GET.
    let (status, response) =
        by("GET", "/v1/services", &admin.to_string(), "origin: https://evil.example\r\n");
    assert!(status == 403 && response.contains("`admin.hosts`"), "{response}");
    assert_eq!(by("GET", "/livez", &evil, "").0, 200, "probes are for everybody");
    for host in [admin.to_string(), format!("localhost:{port}"), "n1".into(), "gate.example".into()] {
        assert_eq!(by("GET", "/v1/config/versions", &host, "").0, 200, "{host}");
    }
    let permitted = "origin: https://gate.example\r\n";
    assert_eq!(by("GET", "/v1/services", &admin.to_string(), permitted).0, 200);
}

#[test]
fn a_call_without_host_is_accepted_over_http_1_0_only() {
    let cluster = TestCluster::start(1);
    for (version, headers, status) in [
        ("HTTP/1.0", "", "200"),
        ("HTTP/1.0", "host: evil.example\r\n", "403"),
        ("HTTP/1.0", "origin: https://evil.example\r\n", "403"),
        ("HTTP/1.1", "connection: close\r\n", "400"),
    ] {
        let mut stream = TcpStream::connect(cluster.admin(0)).unwrap();
        stream.write_all(format!("GET /v1/services {version}\r\n{headers}\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert_eq!(&response[9..12], status, "{version} with {headers:?}: {response}");
    }
}

#[test]
fn every_problem_of_a_registration_is_listed() {
    let cluster = TestCluster::start(1);
    let body = r#"{"name":"a b","address":"nowhere","ttl":"soon","weight":0}"#;
    let (status, problem) = json(cluster.admin(0), "POST", "/v1/services", body);
    let paths: Vec<_> =
        problem["problems"].as_array().unwrap().iter().map(|problem| &problem["path"]).collect();
    assert_eq!(status, 422);
    assert_eq!(paths, ["name", "address", "weight", "ttl"]);
}

#[test]
fn probes_and_metrics_respond() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    for path in ["/livez", "/readyz", "/health", "/"] {
        assert_eq!(get(admin, path).unwrap().status, 200, "{path}");
    }
    cluster.register(0, "a", "api", "127.0.0.1:9".parse().unwrap());
    let metrics = get(admin, "/metrics").unwrap().text();
    for line in [
        "gogate_registry_instances{service=\"_OTHER\"} 1",
        "gogate_raft_is_leader 1",
        "gogate_config_version{state=\"active\"} 0",
    ] {
        assert!(has_metric(&metrics, line), "{line} is not in\n{metrics}");
    }
    assert!(metrics.contains("\ngogate_build_info{version="), "{metrics}");
    let status = cluster.status(0).unwrap();
    assert_eq!(status["leader"], status["nodes"][0]["id"]);
    assert_eq!(status["nodes"][0]["name"], "n1");
    assert_eq!(status["nodes"][0]["admin"], admin.to_string());
    assert_eq!(status["cluster"], "test");
}

#[test]
fn a_connection_serves_many_calls() {
    let cluster = TestCluster::start(1);
    let mut connection = Connection::open(cluster.admin(0)).unwrap();
    for number in 0..50 {
        let body = format!(r#"{{"id":"i{number}","name":"api","address":"10.0.0.1:{}"}}"#, 9000 + number);
        assert_eq!(connection.call("POST", "/v1/services", &[], &body).unwrap().status, 201);
    }
    assert_eq!(cluster.instances(0).unwrap().len(), 50);
}

#[test]
fn repeated_conditional_patch_with_idempotency_key_gets_the_same_response() {
    let cluster = TestCluster::start(1);
    assert_eq!(json(cluster.admin(0), "PUT", "/v1/config", "services: { a: {} }").0, 200);
    let patch = |key: &str| {
        let headers = [("idempotency-key", key), ("if-match", "\"1\"")];
        let response = call(cluster.admin(0), "PATCH", "/v1/config", &headers, r#"{"services":{"b":{}}}"#);
        let response = response.unwrap();
        (response.status, response.json()["version"].clone())
    };
    assert_eq!(patch("a-key"), (200, 2.into()));
    assert_eq!(patch("a-key"), (200, 2.into()), "the same call");
    assert_eq!(patch("another").0, 412, "another one, which knows version 1 only");
}

#[test]
fn write_with_idempotency_key_is_applied_once_across_nodes() {
    let mut cluster = TestCluster::start(3);
    let body = r#"{"name":"api","address":"10.0.0.1:80","ttl":"0s"}"#;
    let register = |cluster: &TestCluster, node, body: &str| {
        call(cluster.admin(node), "POST", "/v1/services", &[("idempotency-key", "a-key")], body).unwrap()
    };
    let first = register(&cluster, 0, body);
    assert_eq!(first.status, 201);
    let again = register(&cluster, 1, body);
    assert_eq!((again.status, again.json()), (201, first.json()));
    let other = register(&cluster, 2, &body.replace("10.0.0.1", "10.0.0.2"));
    assert_eq!(other.status, 422, "the key was for something else: {}", other.text());

    let leader = cluster.leader();
    let id = first.json()["id"].as_str().unwrap().to_owned();
    let path = format!("/v1/services/{id}");
    // A write sent to a dead leader has an unknown outcome (504). The idempotency key makes it safe to retry.
    let remove = |cluster: &TestCluster, node| {
        let once =
            || call(cluster.admin(node), "DELETE", &path, &[("idempotency-key", "another")], "").unwrap();
        std::iter::repeat_with(once)
            .take(100)
            .map(|response| response.status)
            .find(|status| *status != 504)
            .expect("it ends")
    };
    assert_eq!(remove(&cluster, leader), 204);
    cluster.kill(leader);
    let node = (leader + 1) % 3;
    assert_eq!(remove(&cluster, node), 204, "the new leader knows that it was done");
    assert_eq!(register(&cluster, node, body).json(), first.json());
    assert_eq!(cluster.instances(node).unwrap().len(), 0, "and it is not done again");
}
