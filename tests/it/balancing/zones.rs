//! Tests that requests stay in the zone of their node, and that the cluster reports its zones.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};

use crate::harness::{TestCluster, TestService, call, eventually, free_address, get, gogate, has_metric};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts one node in each of `zones`.
fn start_in_zones(zones: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::prepare(zones.len());
    for (node, zone) in zones.iter().enumerate() {
        let mut command = gogate();
        command.env("GOGATE_NODE_ZONE", zone);
        cluster.start_node_with_command(node, command);
    }
    cluster.wait_until_ready();
    cluster
}

fn endpoint(service: &TestService, zone: &str) -> Value {
    json!({ "address": service.address, "zone": zone })
}

fn apply_service(cluster: &TestCluster, service: &Value) {
    let document = json!({
        "listeners": { "web": { "address": "127.0.0.1:0" } },
        "services": { "api": service },
        "routes": [{ "name": "api", "service": "api" }],
    });
    cluster.apply(0, &document.to_string());
}

/// Returns the sorted names of the services that respond to 40 requests with different paths.
fn responders(cluster: &TestCluster) -> String {
    let responses = (0..40).map(|number| get(cluster.web(0), &format!("/{number}")).unwrap().text());
    Vec::from_iter(responses.collect::<BTreeSet<_>>()).join(" ")
}

#[track_caller]
fn await_responders(cluster: &TestCluster, expected: &str) {
    eventually(TIMEOUT, "the expected services respond", || match responders(cluster) {
        names if names == expected => Ok(()),
        names => Err(names),
    });
}

#[test]
fn every_balancer_stays_in_the_zone_only_with_prefer_zone() {
    let cluster = start_in_zones(&["a"]);
    let [near, far, nowhere] = ["near", "far", "nowhere"].map(TestService::start);
    let endpoints = json!([endpoint(&near, "a"), endpoint(&far, "b"), { "address": nowhere.address }]);
    for balance in
        ["round_robin", "weighted_round_robin", "least_connections", "peak_ewma", "random", "consistent_hash"]
    {
        let mut service = json!({ "endpoints": endpoints, "balance": balance, "prefer_zone": true });
        if balance == "consistent_hash" {
            service["hash_on"] = json!("path");
        }
        apply_service(&cluster, &service);
        assert_eq!(responders(&cluster), "near", "{balance}");
    }
    apply_service(&cluster, &json!({ "endpoints": [endpoint(&near, "a"), endpoint(&far, "b")] }));
    assert_eq!(responders(&cluster), "far near");
    eventually(TIMEOUT, "the requests to the other zone are counted", || {
        let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
        has_metric(&metrics, "gogate_cross_zone_requests_total{service=\"api\"} 20")
            .then_some(())
            .ok_or(metrics)
    });
}

#[test]
fn requests_leave_the_zone_when_too_few_of_its_endpoints_are_available() {
    let cluster = start_in_zones(&["a"]);
    let [near, far] = ["near", "far"].map(TestService::start);
    let down = json!({ "address": free_address(), "zone": "a" });
    let mut service = json!({
        "endpoints": [endpoint(&near, "a"), down, endpoint(&far, "b")],
        "prefer_zone": true,
        "health_check": { "type": "tcp", "interval": "100ms" },
    });
    for (percent, expected) in [(50, "near"), (51, "far near")] {
        service["min_healthy_percent"] = json!(percent);
        apply_service(&cluster, &service);
        await_responders(&cluster, expected);
    }
}

#[test]
fn a_retry_goes_to_another_zone_before_it_goes_to_a_backup() {
    let cluster = start_in_zones(&["a"]);
    let [far, backup] = ["far", "backup"].map(TestService::start);
    let backup_endpoint = json!({ "address": backup.address, "zone": "a", "priority": 1 });
    let endpoints = json!([{ "address": free_address(), "zone": "a" }, endpoint(&far, "b"), backup_endpoint]);
    apply_service(&cluster, &json!({ "endpoints": endpoints, "prefer_zone": true }));
    assert_eq!(responders(&cluster), "far");
}

#[test]
fn a_sticky_session_keeps_its_endpoint_in_another_zone() {
    let cluster = start_in_zones(&["a"]);
    let [near, far] = ["near", "far"].map(TestService::start);
    let mut service =
        json!({ "endpoints": [endpoint(&far, "b")], "prefer_zone": true, "sticky": { "cookie": "sid" } });
    apply_service(&cluster, &service);
    let first = get(cluster.web(0), "/").unwrap();
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap();
    service["endpoints"] = json!([endpoint(&near, "a"), endpoint(&far, "b")]);
    apply_service(&cluster, &service);
    assert_eq!(responders(&cluster), "near");
    assert_eq!(call(cluster.web(0), "GET", "/", &[("cookie", cookie)], "").unwrap().text(), "far");
}

#[test]
fn registrations_name_their_zone_within_a_subset() {
    let cluster = start_in_zones(&["a"]);
    let [near, far, other] = ["near", "far", "other"].map(TestService::start);
    apply_service(&cluster, &json!({ "prefer_zone": true, "subset": { "tag": "v1" } }));
    let register = |id: &str, service: &TestService, zone: &str, tag: &str| {
        let body = json!({ "id": id, "name": "api", "address": service.address, "ttl": "0s", "zone": zone, "tags": [tag] });
        cluster.register_from_json(0, &body.to_string());
    };
    register("other", &other, "a", "v2");
    register("far", &far, "b", "v1");
    await_responders(&cluster, "far");
    let address = near.address.to_string();
    let arguments = [
        "service",
        "register",
        "--name",
        "api",
        "--address",
        &address,
        "--ttl",
        "0s",
        "--tag",
        "v1",
        "--zone",
        "a",
    ];
    assert_eq!(cluster.cli(None, &[&arguments[..], &["--meta", "zone=b"]].concat()).0, Some(2));
    assert_eq!(cluster.cli(None, &arguments).0, Some(0));
    await_responders(&cluster, "near");
    register("far", &far, "a", "v1");
    await_responders(&cluster, "far near");

    let invalid = json!({ "name": "api", "address": near.address, "zone": "a b" }).to_string();
    let refused = call(cluster.admin(0), "POST", "/v1/services", &[], &invalid).unwrap();
    assert!(refused.status == 422 && refused.text().contains("zone"), "{}", refused.text());
}

#[test]
fn the_status_shows_zones_and_warns_if_one_zone_has_the_majority() {
    for (zones, is_at_risk) in [(["east", "east", "west"], true), (["east", "north", "west"], false)] {
        let cluster = start_in_zones(&zones);
        let errors = eventually(TIMEOUT, "all zones are shown", || {
            let (_, table, errors) = cluster.cli(Some(2), &["cluster", "status"]);
            let mut shown: Vec<_> = table.lines().filter_map(|row| row.split_whitespace().last()).collect();
            shown.retain(|word| zones.contains(word));
            shown.sort_unstable();
            if shown == zones { Ok(errors) } else { Err(table) }
        });
        assert_eq!(errors.contains("the zone east has 2 of 3 voters"), is_at_risk, "{errors}");
    }
}
