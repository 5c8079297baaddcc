//! Tests containers that join the network namespace of another container, as with `network_mode: service:vpn`.
//!
//! The services keep listening after their containers stop, like another container that has inherited the address.

use serde_json::{Value, json};

use super::{expect_instances, expect_notice, expect_response, start_cluster};
use crate::harness::{
    TestService,
    engine::{TestEngine, container},
};

const LOST_NETWORK: &str = "the container has no network";

/// Returns a container that has its own network, exposes the port of `service`, and has started at `second`.
fn owner(name: &str, service: &TestService, second: u8) -> Value {
    let mut owner = container(name, service.address, "traefik.enable=false");
    owner["State"]["StartedAt"] = format!("2026-01-01T00:00:{second:02}.5Z").into();
    owner
}

/// Returns a container for the host `NAME.test` in the namespace of `joined`, without a port label.
fn member(name: &str, joined: &str, service: &TestService, second: u8) -> Value {
    let mut member = owner(name, service, second);
    member["Config"]["Labels"] = json!({ "gogate.host": format!("{name}.test") });
    member["Config"]["ExposedPorts"] = json!({ format!("{}/tcp", service.address.port()): {} });
    member["HostConfig"] = json!({ "NetworkMode": format!("container:{joined}") });
    member["NetworkSettings"] = json!({ "Networks": {}, "Ports": {} });
    member
}

/// Starts the services `vpn` and `app`, of which `vpn` has the lower port.
fn start_services() -> (TestService, TestService) {
    let mut addresses = [(); 2].map(|()| crate::harness::free_address());
    addresses.sort_unstable();
    (TestService::start_at(addresses[0], "vpn"), TestService::start_at(addresses[1], "app"))
}

#[test]
fn a_member_without_a_port_label_never_gets_a_port_of_the_owner() {
    let (engine, (vpn, app)) = (TestEngine::start("a"), start_services());
    engine.run(owner("vpn", &vpn, 1));
    engine.run(member("app", "vpn", &app, 2));
    engine.run(member("same", "vpn", &vpn, 2));
    let mut portless = member("portless", "vpn", &app, 2);
    portless["Config"]["ExposedPorts"] = Value::Null;
    engine.run(portless);
    let mut sidecar = member("sidecar", "vpn", &app, 2);
    sidecar["Config"] = json!({});
    engine.run(sidecar);
    let cluster = start_cluster(&[&engine], "");
    for (url, expected) in
        [("app.test/", "app"), ("same.test/", "503"), ("portless.test/", "503"), ("sidecar/", "404")]
    {
        expect_response(&cluster, 0, url, expected);
    }
    expect_notice(&cluster, "same", "exposes no port of its own");
    expect_instances(&cluster, 0, 1);
}

#[test]
fn a_member_is_reached_at_a_port_that_the_owner_publishes_until_the_owner_stops() {
    let (engine, (vpn, app)) = (TestEngine::start("a"), start_services());
    let published = |service: &TestService| json!([{ "HostIp": "127.0.0.1", "HostPort": service.address.port().to_string() }]);
    let mut publisher = owner("vpn", &vpn, 1);
    publisher["NetworkSettings"] =
        json!({ "Ports": { "79/tcp": published(&vpn), "80/tcp": published(&app) } });
    engine.run(publisher);
    let mut inside = member("app", "vpn", &app, 2);
    inside["Config"]["ExposedPorts"] = json!({ "80/tcp": {} });
    engine.run(inside);
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "app.test/", "app");
    engine.stop("vpn");
    expect_response(&cluster, 0, "app.test/", "503");
}

#[test]
fn a_member_gets_no_requests_from_the_owners_stop_signal_until_both_have_restarted() {
    let (engine, (vpn, app)) = (TestEngine::start("a"), start_services());
    let mut slow = owner("vpn", &vpn, 1);
    slow["Config"]["StopTimeout"] = 3600.into();
    engine.run(slow);
    engine.run(member("app", "vpn", &app, 2));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "app.test/", "app");

    // A new member is inspected after all earlier events, so its state shows that these have been handled.
    engine.signal("vpn", "15");
    engine.run(member("late", "vpn", &app, 3));
    expect_notice(&cluster, "late", LOST_NETWORK);
    expect_instances(&cluster, 0, 0);
    expect_response(&cluster, 0, "app.test/", "503");

    engine.stop("vpn");
    engine.run(owner("vpn", &vpn, 4));
    engine.run(member("late", "vpn", &app, 5));
    expect_response(&cluster, 0, "late.test/", "app");
    expect_response(&cluster, 0, "app.test/", "503");
    expect_notice(&cluster, "app", LOST_NETWORK);

    engine.run(member("app", "vpn", &app, 6));
    expect_response(&cluster, 0, "app.test/", "app");
}

#[test]
fn a_member_gets_no_requests_after_its_owner_is_replaced() {
    let (engine, (vpn, app)) = (TestEngine::start("a"), start_services());
    engine.run(owner("vpn", &vpn, 1));
    engine.run(member("app", "vpn", &app, 2));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "app.test/", "app");
    engine.remove("vpn");
    engine.run(owner("successor", &vpn, 3));
    engine.run(member("new", "successor", &app, 4));
    expect_response(&cluster, 0, "new.test/", "app");
    expect_response(&cluster, 0, "app.test/", "503");
    expect_notice(&cluster, "app", LOST_NETWORK);
}

#[test]
fn a_restart_of_the_owner_during_an_engine_outage_is_detected() {
    let (engine, (vpn, app)) = (TestEngine::start("a"), start_services());
    engine.run(owner("vpn", &vpn, 1));
    engine.run(member("app", "vpn", &app, 2));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "app.test/", "app");
    engine.set_down(true);
    engine.run(owner("vpn", &vpn, 3));
    engine.set_down(false);
    expect_response(&cluster, 0, "app.test/", "503");
}

#[test]
fn a_chain_of_members_depends_on_the_namespaces_owner() {
    let (engine, (vpn, app)) = (TestEngine::start("a"), start_services());
    let relay = TestService::start("relay");
    engine.run(owner("vpn", &vpn, 1));
    engine.run(member("relay", "vpn", &relay, 2));
    engine.run(member("app", "relay", &app, 3));
    engine.run(member("cycle", "cycle", &app, 3));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "app.test/", "app");
    expect_notice(&cluster, "cycle", LOST_NETWORK);
    engine.stop("vpn");
    expect_instances(&cluster, 0, 0);

    // The relay remains in the previous namespace, and so does a container that joins the relay.
    engine.run(owner("vpn", &vpn, 4));
    engine.run(member("late", "relay", &app, 5));
    expect_notice(&cluster, "late", LOST_NETWORK);
    engine.run(member("relay", "vpn", &relay, 6));
    engine.run(member("app", "relay", &app, 7));
    expect_response(&cluster, 0, "app.test/", "app");
}
