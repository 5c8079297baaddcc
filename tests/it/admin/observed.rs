//! Tests the admin API's cluster-wide views of traffic, failures, endpoints, routes and events.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{TestCluster, TestService, call, eventually, free_address, get, upstream::Upstream};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts three nodes with a working service `good` and an unreachable service `dead`.
fn start_cluster(service: &TestService) -> TestCluster {
    let cluster = TestCluster::start(3);
    let document = format!(
        r#"
services:
  good: {{ endpoints: ["{}"] }}
  dead: {{ endpoints: ["{}"], health_check: {{ type: tcp, interval: 100ms, unhealthy_after: 2 }} }}
routes:
  - {{ name: good, match: {{ path_prefix: /good }}, service: good }}
  - {{ name: dead, match: {{ path_prefix: /dead }}, service: dead }}
"#,
        service.address,
        free_address(),
    );
    cluster.apply(0, &document);
    cluster
}

fn get_json(cluster: &TestCluster, node: usize, path: &str) -> Value {
    let response = get(cluster.admin(node), path).unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    response.json()
}

/// Returns the array element whose `name` matches, or JSON null.
fn find_by_name<'a>(rows: &'a Value, name: &str) -> &'a Value {
    rows.as_array().unwrap().iter().find(|row| row["name"] == name).unwrap_or(&Value::Null)
}

#[test]
fn stats_aggregate_all_nodes_and_list_unreachable_ones() {
    let service = TestService::start("good");
    let mut cluster = start_cluster(&service);
    get_json(&cluster, 1, "/v1/stats");
    for node in 0..3 {
        for _ in 0..=node {
            assert_eq!(get(cluster.web(node), "/good/x?token=1").unwrap().status, 200);
        }
    }
    assert_eq!(get(cluster.web(0), "/nothing").unwrap().status, 404);
    let stats = eventually(TIMEOUT, "all requests are counted", || {
        let stats = get_json(&cluster, 1, "/v1/stats");
        if find_by_name(&stats["routes"], "good")["requests"] == 6 {
            Ok(stats)
        } else {
            Err(stats.to_string())
        }
    });
    let good = find_by_name(&stats["routes"], "good");
    assert_eq!(good["codes"], json!({ "200": 6 }));
    assert_eq!(find_by_name(&good["services"], "good")["requests"], 6);
    assert!(good["latency_ms"]["p99"].as_f64().unwrap() > 0.0, "{good}");
    assert_eq!(find_by_name(&stats["services"], "good")["endpoints"][0]["requests"], 6);
    assert_eq!(find_by_name(&stats["nodes"], "n3")["requests"], 3);
    assert_eq!(find_by_name(&stats["nodes"], "n1")["rejections"], json!({ "no_route": 1 }));
    assert!(stats["window_ms"].as_u64().unwrap() > 0 && good["rate"].as_f64().unwrap() > 0.0, "{stats}");
    assert_eq!(stats["missing"], json!([]));

    cluster.kill(2);
    eventually(TIMEOUT, "the lost node is named", || {
        let stats = get_json(&cluster, 1, "/v1/stats");
        if stats["missing"] == json!(["n3"]) { Ok(()) } else { Err(stats.to_string()) }
    });
}

#[test]
fn a_failed_request_is_found_by_its_id_on_any_node_with_its_reason() {
    let service = TestService::start("good");
    let cluster = start_cluster(&service);
    let refused = get(cluster.web(2), "/dead/end?secret=1").unwrap();
    assert_eq!(refused.status / 100, 5);
    let id = refused.header("x-request-id").unwrap().to_owned();
    let failures = eventually(TIMEOUT, "the failure is listed", || {
        let listed = get_json(&cluster, 0, &format!("/v1/failures?id={id}"));
        if listed["failures"].as_array().unwrap().is_empty() { Err(listed.to_string()) } else { Ok(listed) }
    });
    let failure = &failures["failures"][0];
    for (key, value) in [
        ("node", "n3"),
        ("method", "GET"),
        ("path", "/dead/end"),
        ("route", "dead"),
        ("service", "dead"),
        ("client", "127.0.0.1"),
    ] {
        assert_eq!(failure[key], value, "{key}: {failure}");
    }
    assert_eq!(failure["status"], refused.status);
    assert!(failure["host"].is_string(), "{failure}");
    assert!(failure["reason"].as_str().is_some_and(|reason| !reason.is_empty()), "{failure}");
    assert!(!failures.to_string().contains("secret"), "a query may hold a credential");
    assert_eq!(get_json(&cluster, 0, "/v1/failures?route=good")["failures"], json!([]));
    assert_eq!(get(cluster.admin(0), "/v1/failures?colour=red").unwrap().status, 400);
}

#[test]
fn backends_reports_unhealthy_endpoints_with_cause_and_time_per_node() {
    let service = TestService::start("good");
    let cluster = start_cluster(&service);
    cluster.register(0, "one", "good", free_address());
    let dead = eventually(TIMEOUT, "all nodes report the endpoint as unhealthy", || {
        let backends = get_json(&cluster, 1, "/v1/backends?service=dead");
        let endpoint = backends["services"][0]["endpoints"][0].clone();
        let is_ill = ["n1", "n2", "n3"].iter().all(|node| endpoint["nodes"][node]["health"] == "unhealthy");
        if is_ill { Ok(endpoint) } else { Err(backends.to_string()) }
    });
    assert_eq!(dead["source"], "static");
    let seen = &dead["nodes"]["n2"];
    assert!(seen["last_error"].as_str().is_some_and(|error| error.contains("refused")), "{seen}");
    assert!(seen["since"].as_str().is_some_and(|since| since.starts_with("20")), "{seen}");
    eventually(TIMEOUT, "the instance is there, too", || {
        let backends = get_json(&cluster, 2, "/v1/backends?service=good");
        let sources: Vec<_> = backends["services"][0]["endpoints"]
            .as_array()
            .unwrap()
            .iter()
            .map(|own| &own["source"])
            .collect();
        if sources == ["static", "registered"] { Ok(()) } else { Err(backends.to_string()) }
    });
    assert_eq!(get(cluster.admin(0), "/v1/backends?service=none").unwrap().status, 404);
}

#[test]
fn ejected_or_tripped_endpoint_reports_cause_and_time() {
    for settings in ["circuit_breaker: {}", "outlier: { consecutive_errors: 5, max_ejected_percent: 100 }"] {
        let busy = Upstream::replying("HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n");
        let cluster = TestCluster::start(1);
        cluster.apply(
            0,
            &format!(
                "services: {{ busy: {{ endpoints: ['{}'], {settings} }} }}\nroutes: [{{ name: a, service: busy }}]",
                busy.address
            ),
        );
        (0..5).for_each(|_| assert_eq!(get(cluster.web(0), "/").unwrap().status, 503));
        let seen = eventually(TIMEOUT, settings, || {
            let backends = get_json(&cluster, 0, "/v1/backends");
            let seen = backends["services"][0]["endpoints"][0]["nodes"]["n1"].clone();
            if seen["breaker"] == "open" || seen["ejected"] == true {
                Ok(seen)
            } else {
                Err(seen.to_string())
            }
        });
        assert!(seen["since"].is_string() && seen["last_error"] == "it responded with 503", "{seen}");
    }
}

#[test]
fn truncated_backend_list_puts_failing_endpoints_first_and_counts_omissions() {
    let busy = Upstream::replying("HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n");
    let cluster = TestCluster::start(3);
    let many: Vec<String> = (1..=20).map(|host| format!("127.0.0.{host}:9")).collect();
    let document = json!({
        "services": {
            "a": { "endpoints": many },
            "empty": {},
            "judge": {},
            "spare": {},
            "z": { "endpoints": [busy.address], "circuit_breaker": { "failures": 1, "open_for": "1h" } },
        },
        "policies": { "ask": { "forward_auth": { "service": "judge" } } },
        "routes": [
            { "name": "z", "match": { "path": "/z" }, "service": "z" },
            { "name": "empty", "match": { "path": "/empty" }, "service": "empty", "policies": ["ask"] },
        ],
    });
    cluster.apply(0, &document.to_string());
    let cut = eventually(TIMEOUT, "one node sees z fail, and the others say what they see", || {
        get(cluster.web(1), "/z").unwrap();
        let cut = get_json(&cluster, 0, "/v1/backends?limit=3");
        let is_there = find_by_name(&cut["services"], "z")["failing"] == 1 && cut["missing"] == json!([]);
        if is_there { Ok(cut) } else { Err(cut.to_string()) }
    });
    let nodes = &cut["services"][0]["endpoints"][0]["nodes"];
    let breakers = ["n1", "n2", "n3"].map(|node| nodes[node]["breaker"].as_str());
    assert_eq!(breakers, ["closed", "open", "closed"].map(Some), "{cut}");
    assert_eq!((&cut["omitted"], &cut["omitted_failing"]), (&json!(18), &json!(0)));
    let facts = |name| {
        ["total", "routed", "available"].map(|key| find_by_name(&cut["services"], name)[key].to_string())
    };
    assert_eq!(facts("a"), ["20", "false", "true"]);
    assert_eq!(facts("empty"), ["0", "true", "false"]);
    assert_eq!(facts("judge"), ["0", "true", "false"]);
    assert_eq!(facts("spare"), ["0", "false", "false"]);

    let found = get_json(&cluster, 0, "/v1/backends?limit=1&search=0.20:");
    assert_eq!(found["services"][0]["endpoints"][0]["address"], "127.0.0.20:9");
    assert_eq!((found["services"].as_array().unwrap().len(), &found["omitted"]), (1, &json!(0)));
    assert_eq!(get_json(&cluster, 1, "/v1/backends?limit=0")["omitted_failing"], 1);
    let (_, _, stderr) = cluster.cli(Some(0), &["backends"]);
    assert!(stderr.contains("service empty has no endpoint") && !stderr.contains("spare"), "{stderr}");
}

#[test]
fn routes_are_listed_before_they_have_had_a_request_and_without_secrets() {
    let cluster = TestCluster::start(1);
    assert_eq!(get_json(&cluster, 0, "/v1/routes"), json!({ "version": 0, "routes": [] }));
    for name in ["first", "second"] {
        let matches = r#"{ host: "*.shop.example", path_prefix: /v1, headers: { authorization: hunter2 } }"#;
        cluster.apply(
            0,
            &format!(
                "services: {{ api: {{}} }}\nroutes: [{{ name: {name}, match: {matches}, service: api }}]"
            ),
        );
        let expected = json!([{
            "name": name, "listeners": [], "host": "*.shop.example", "path_prefix": "/v1", "methods": [],
            "headers": ["authorization"], "query": [], "policies": [], "services": ["api"],
        }]);
        assert_eq!(get_json(&cluster, 0, "/v1/routes")["routes"], expected);
    }
}

#[test]
fn history_and_events_are_recorded_before_any_client_requests_them() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, "routes: [{ name: hello, respond: { status: 200 } }]");
    cluster.register(0, "one", "api", free_address());
    assert_eq!(get(cluster.web(0), "/").unwrap().status, 200);
    eventually(TIMEOUT, "the request is in the history", || {
        let history = get_json(&cluster, 0, "/v1/stats/history");
        let has_rate =
            |rates: &Value| rates.as_array().is_some_and(|all| all.iter().any(|rate| *rate != 0.0));
        let is_there =
            has_rate(&history["rate"]) && has_rate(&find_by_name(&history["routes"], "hello")["rate"]);
        if is_there { Ok(()) } else { Err(history.to_string()) }
    });
    let events = get_json(&cluster, 0, "/v1/events");
    assert_eq!((&events[0]["event"], &events[0]["instance"]["id"]), (&json!("registered"), &json!("one")));
    assert_eq!((&events[1]["event"], &events[1]["version"]), (&json!("config"), &json!(1)));
}

#[test]
fn instance_search_is_applied_before_sort_and_limit() {
    let cluster = TestCluster::start(1);
    for (id, ttl) in [("Cart-1", "0s"), ("Cart-2", "2h"), ("Cart-3", "1h"), ("other", "10m")] {
        cluster.register_from_json(
            0,
            &json!({ "id": id, "name": "api", "address": "127.0.0.1:9", "ttl": ttl }).to_string(),
        );
    }
    let found = get(cluster.admin(0), "/v1/services?search=cart&limit=2&sort=expiry").unwrap();
    let ids: Vec<Value> = found.json().as_array().unwrap().iter().map(|own| own["id"].clone()).collect();
    assert_eq!((json!(ids), found.header("x-gogate-total")), (json!(["Cart-3", "Cart-2"]), Some("3")));
}

#[test]
fn pagination_is_stable_across_registrations() {
    let cluster = TestCluster::start(1);
    let register = |id: &str, name: &str| {
        let instance = json!({ "id": id, "name": name, "address": "127.0.0.1:9", "ttl": "0s" });
        cluster.register_from_json(0, &instance.to_string());
    };
    let page = |query: &str| {
        let found = get(cluster.admin(0), &format!("/v1/services?{query}")).unwrap();
        let ids: Vec<Value> = found.json().as_array().unwrap().iter().map(|own| own["id"].clone()).collect();
        json!([ids, found.header("x-gogate-total")])
    };
    for (id, name) in [("e", "shop"), ("b", "shop"), ("d", "Workshop"), ("c", "shop"), ("f", "blog")] {
        register(id, name);
    }
    assert_eq!(page("limit=2"), json!([["b", "c"], "5"]));
    register("a", "blog");
    assert_eq!(page("limit=2&after=c"), json!([["d", "e"], "6"]));
    assert_eq!(page("limit=2&after=ee"), json!([["f"], "6"]), "an unknown ID is a valid cursor");
    assert_eq!(page("after=f"), json!([[], "6"]));
    assert_eq!(page("name=shop&after=b&limit=1"), json!([["c"], "3"]));
    assert_eq!(page("search=SHOP&after=c"), json!([["d", "e"], "4"]));
    assert_eq!(page("name=shop&sort=expiry&limit=0"), json!([[], "3"]));
    for wrong in ["sort=expiry&after=b", "sort=name"] {
        assert_eq!(get(cluster.admin(0), &format!("/v1/services?{wrong}")).unwrap().status, 400, "{wrong}");
    }
}

#[test]
fn budget_stats_list_top_rejected_clients_without_revealing_keys() {
    let cluster = TestCluster::start(1);
    let budget = |enforce| json!({ "rate": 1, "per": "1h", "key": "header:X-API-Key", "enforce": enforce });
    let route = |name, policies| json!({ "name": name, "match": { "path": format!("/{name}") }, "respond": {}, "policies": policies });
    let hash = gogate::config::sha256_hex("hunter2");
    let document = json!({
        "routes": [route("tried", json!(["tried"])), route("strict", json!(["keys", "strict"]))],
        "policies": {
            "keys": { "api_key": { "keys": [{ "name": "shop", "sha256": hash }] } },
            "tried": { "rate_limit": { "budget": "tried" } },
            "strict": { "rate_limit": { "budget": "strict" } },
        },
        "budgets": { "tried": budget(false), "strict": budget(true) },
    });
    cluster.apply(0, &document.to_string());
    for path in ["/tried", "/strict"].repeat(4) {
        call(cluster.web(0), "GET", path, &[("x-api-key", "hunter2")], "").unwrap();
    }
    let stats = get_json(&cluster, 0, "/v1/stats");
    let (tried, strict) =
        (find_by_name(&stats["budgets"], "tried"), find_by_name(&stats["budgets"], "strict"));
    assert_eq!((&tried["tolerated"], &strict["tolerated"]), (&json!(3), &json!(0)));
    assert_eq!(tried["top_keys"], json!([{ "key": format!("sha256:{}", &hash[..6]), "refused": 3 }]));
    assert_eq!(strict["top_keys"], json!([{ "key": "shop", "refused": 3 }]));
}
