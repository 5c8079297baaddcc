//! Tests disabled instances, which stay registered but receive no new requests.

use std::time::Duration;

use crate::harness::{TestCluster, TestService, eventually, get, json};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until every node responds with `expected`, which is a service name or a status code.
fn await_response_on_all_nodes(cluster: &TestCluster, expected: &str) {
    for node in 0..2 {
        eventually(TIMEOUT, &format!("node {node} responds with {expected}"), || {
            let response = get(cluster.web(node), "/").map_err(|error| error.to_string())?;
            let found = if response.status == 200 { response.text() } else { response.status.to_string() };
            if found == expected { Ok(()) } else { Err(found) }
        });
    }
}

#[test]
fn disabled_instance_stays_disabled_across_registrations_until_enabled() {
    let cluster = TestCluster::start(2);
    let (first, second) = (TestService::start("first"), TestService::start("second"));
    cluster.apply(0, "services: { api: {} }\nroutes: [{ name: api, service: api }]\n");
    let command = |arguments: &[&str]| {
        let (code, output, errors) = cluster.cli(None, arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {errors}");
        output
    };
    cluster.register(0, "api-1", "api", first.address);
    await_response_on_all_nodes(&cluster, "first");

    // Retry, because a new cluster briefly uses the oldest data format version, which does not support
    // disabling instances.
    eventually(TIMEOUT, "it is disabled", || match cluster.cli(None, &["service", "disable", "api-1"]) {
        (Some(0), ..) => Ok(()),
        (_, _, errors) => Err(errors),
    });
    await_response_on_all_nodes(&cluster, "503");
    assert!(command(&["service", "list"]).contains("disabled"));
    let (_, seen) = json(cluster.admin(1), "GET", "/v1/services/api-1", "");
    assert_eq!(seen["held_back"], serde_json::json!({ "reason": "disabled", "until": null }));
    cluster.register(0, "api-1", "api", second.address);
    assert_eq!(json(cluster.admin(0), "DELETE", "/v1/services/api-1", "").0, 204);
    cluster.register(0, "api-1", "api", second.address);
    cluster.register(0, "api-2", "api", first.address);
    await_response_on_all_nodes(&cluster, "first");

    command(&["service", "enable", "api-1"]);
    command(&["service", "enable", "api-1"]);
    command(&["service", "disable", "api-2", "--for", "1h"]);
    await_response_on_all_nodes(&cluster, "second");
    // Disabling an instance again replaces the previous expiry time.
    command(&["service", "disable", "api-2", "--for", "1s"]);
    command(&["service", "deregister", "api-1"]);
    await_response_on_all_nodes(&cluster, "first");
    let (_, seen) = json(cluster.admin(1), "GET", "/v1/services/api-2", "");
    assert_eq!(seen["held_back"], serde_json::Value::Null, "its time is over");

    for (body, status) in [(r#"{"for":"soon"}"#, 422), (r#"{"for":"9000h"}"#, 422), ("{", 400), ("", 404)] {
        let (found, output) = json(cluster.admin(0), "PUT", "/v1/services/none/disabled", body);
        assert_eq!(found, status, "{body}: {output}");
    }
}

#[test]
fn a_registration_warns_about_a_shared_address_and_enabling_returns_a_taken_address() {
    let (cluster, service) = (TestCluster::start(2), TestService::start("both"));
    cluster.apply(0, "services: { api: {}, other: {} }\nroutes: [{ name: api, service: api }]\n");
    let register = |name: &str, ttl: &str| {
        let body = serde_json::json!({ "id": name, "name": name, "address": service.address, "ttl": ttl });
        cluster.register_from_json(0, &body.to_string())["warning"].to_string()
    };
    register("api", "1h");
    await_response_on_all_nodes(&cluster, "both");
    // A new cluster briefly uses the oldest storage format, in which no instance loses its address.
    eventually(TIMEOUT, "the format is current", || {
        let format = json(cluster.admin(0), "GET", "/v1/cluster", "").1["format"].clone();
        if format == gogate_cluster::state::FORMAT { Ok(()) } else { Err(format.to_string()) }
    });
    assert_eq!(register("other", "0s"), "null");
    await_response_on_all_nodes(&cluster, "503");
    assert_eq!(cluster.cli(Some(0), &["service", "enable", "api"]).0, Some(0));
    await_response_on_all_nodes(&cluster, "both");
    assert!(register("api", "1h").contains("of `other` has the same address and no TTL"));
}
