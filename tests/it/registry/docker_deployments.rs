//! Tests of containers that compete for requests, share hosts with the document, or run on several machines.

use std::fs;

use serde_json::{Value, json};

use super::docker::{
    config_version, expect_instances, expect_notice, expect_response, get_admin_json, responder_or_status,
    start_cluster,
};
use crate::harness::{
    TestCluster, TestService, call,
    engine::{TestEngine, container},
    free_address, get,
};

/// Returns a container with a router for `host`. In `more`, `R.`, `S.` and `M.` abbreviate the labels of its
/// router, service and middleware, which are all called `name`.
fn routed(name: &str, service: &TestService, host: &str, more: &str) -> Value {
    let labels = format!("R.rule=Host(`{host}`)\n{more}")
        .replace("R.", &format!("traefik.http.routers.{name}."))
        .replace("S.", &format!("traefik.http.services.{name}.loadbalancer."))
        .replace("M.", &format!("traefik.http.middlewares.{name}."));
    container(name, service.address, &labels)
}

/// Starts a container and waits for its route, which shows that all earlier events have been processed.
fn settle(engine: &TestEngine, cluster: &TestCluster, marker: &str) {
    engine.run(routed(marker, &TestService::start("marker"), marker, "R.service=noop@internal"));
    expect_response(cluster, 0, &format!("{marker}/"), "418");
}

fn apply(cluster: &TestCluster, document: &str) -> Value {
    let response = call(cluster.admin(0), "PUT", "/v1/config?timeout=60s", &[], document).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

#[test]
fn a_router_takes_requests_only_while_its_container_is_healthy() {
    let (engine, blue, green) =
        (TestEngine::start("a"), TestService::start("blue"), TestService::start("green"));
    engine.run(routed("blue", &blue, "shop.test", "R.priority=1"));
    let mut starting = routed(
        "green",
        &green,
        "shop.test",
        "R.priority=2\nR.middlewares=green\nM.ipallowlist.sourcerange=127.0.0.0/8",
    );
    starting["State"]["Health"] = json!({ "Status": "starting" });
    engine.run(starting);
    let cluster = start_cluster(&[&engine], "");
    settle(&engine, &cluster, "first");
    expect_response(&cluster, 0, "shop.test/", "blue");
    for (health, expected) in [("healthy", "green"), ("unhealthy", "blue"), ("healthy", "green")] {
        engine.set_health("green", health);
        expect_response(&cluster, 0, "shop.test/", expected);
    }
    engine.signal("green", "");
    settle(&engine, &cluster, "second");
    assert_eq!(responder_or_status(cluster.web(0), "shop.test/"), "green");
}

#[test]
fn a_router_that_restricts_access_wins_among_equal_priorities() {
    let (engine, service) = (TestEngine::start("a"), TestService::start("open"));
    engine.run(routed("open", &service, "shop.test", ""));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "shop.test/", "open");
    let restriction = "R.middlewares=private\nM.ipallowlist.sourcerange=192.0.2.0/24";
    engine.run(routed("private", &service, "shop.test", restriction));
    expect_response(&cluster, 0, "shop.test/", "403");
}

#[test]
fn a_rival_takes_a_router_only_after_its_owner_is_deleted() {
    let (engine, owner, rival) =
        (TestEngine::start("a"), TestService::start("owner"), TestService::start("rival"));
    let labels = "traefik.http.routers.shop.rule=Host(`shop.test`)";
    engine.run(container("owner", owner.address, labels));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "shop.test/", "owner");
    engine.run(container("rival", rival.address, labels));
    expect_notice(&cluster, "rival", "another router");
    engine.stop("owner");
    settle(&engine, &cluster, "marker");
    expect_response(&cluster, 0, "shop.test/", "503");
    engine.remove("owner");
    expect_response(&cluster, 0, "shop.test/", "rival");
}

#[test]
fn containers_share_hosts_with_the_document_and_stay_out_of_its_history() {
    let (engine, wiki) = (TestEngine::start("a"), TestService::start("wiki"));
    let cluster = start_cluster(&[&engine], "# a note");
    let before = config_version(&cluster);
    engine.run(routed("wiki", &wiki, "wiki.test", ""));
    expect_response(&cluster, 0, "wiki.test/", "wiki");
    assert_eq!(config_version(&cluster), before);
    assert!(get(cluster.admin(0), "/v1/config").unwrap().text().contains("# a note"));
    assert_eq!(get_admin_json(&cluster, 0, "/v1/routes")["routes"][0]["name"], "wiki.docker");
    assert_eq!(get_admin_json(&cluster, 0, "/v1/explain?url=http://wiki.test/")["route"], "wiki.docker");

    apply(
        &cluster,
        "routes:
- { name: robots, match: { host: wiki.test, path: /robots.txt }, respond: { body: robots } }
- { name: status, match: { host: '*.test', path: /status }, respond: { body: status } }
- { name: fallback, match: { host: '*.test' }, respond: { body: fallback } }
- { name: alias, match: { host: alias.test }, service: wiki.docker }
- { name: lost, match: { host: lost.test }, respond: {}, policies: [missing.docker] }",
    );
    for (url, expected) in [
        ("wiki.test/page", "wiki"),
        ("wiki.test/robots.txt", "robots"),
        ("wiki.test/status", "status"),
        ("other.test/", "fallback"),
        ("alias.test/", "wiki"),
        ("lost.test/", "503"),
    ] {
        assert_eq!(responder_or_status(cluster.web(0), url), expected, "{url}");
    }

    let applied = apply(
        &cluster,
        "policies: { office: { ip_allow: [192.0.2.0/24] } }
routes: [{ name: all, match: { host: '*.test' }, respond: {}, policies: [office] }]",
    );
    assert_eq!(responder_or_status(cluster.web(0), "wiki.test/"), "403");
    assert_eq!(applied["lost_container_hosts"], json!(["wiki.test"]));
    expect_notice(&cluster, "wiki", "has this host");
}

#[test]
fn equal_names_on_two_machines_stay_separate_if_the_rules_differ() {
    let machines = ["one", "two"].map(|name| (name, TestEngine::start(name), TestService::start(name)));
    for (name, engine, service) in &machines {
        engine.run(routed(
            "logs",
            service,
            name,
            "com.docker.compose.project=p\ncom.docker.compose.service=s",
        ));
    }
    let cluster = start_cluster(&[&machines[0].1, &machines[1].1], "");
    expect_instances(&cluster, 0, 2);
    for node in 0..2 {
        expect_response(&cluster, node, "one/", "one");
        expect_response(&cluster, node, "two/", "two");
    }
}

#[test]
fn middlewares_and_tcp_listeners_reach_other_containers() {
    let (engine, app, helper) =
        (TestEngine::start("a"), TestService::start("app"), TestService::start("helper"));
    let stream = free_address();
    engine.run(routed("helper", &helper, "helper.test", "traefik.tcp.routers.db.rule=HostSNI(`*`)"));
    let auth =
        format!("R.middlewares=app\nM.forwardauth.address=http://helper:{}/verify", helper.address.port());
    engine.run(routed("app", &app, "app.test", &format!("{auth}\nS.sticky.cookie.maxage=60")));
    let errors =
        "R.middlewares=idle\nM.errors.status=500-599\nM.errors.service=helper\nM.errors.query=/{status}";
    engine.run(routed("idle", &app, "idle.test", &format!("{errors}\nS.server.weight=0")));
    let header =
        "R.middlewares=text\nM.headers.customresponseheaders.X-Token=${secret:key}\ncom.docker.swarm.task=";
    engine.run(routed("text", &app, "text.test", header));
    let listeners = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }}, db: {{ address: '{stream}', protocol: tcp }} }}"
    );
    let cluster = start_cluster(&[&engine], &listeners);
    for (url, expected) in
        [("helper.test/", "helper"), ("app.test/", "app"), ("text.test/", "app"), ("idle.test/", "503")]
    {
        expect_response(&cluster, 0, url, expected);
    }
    let request = |host| call(cluster.web(0), "GET", "/", &[("Host", host)], "").unwrap();
    assert_eq!(request("idle.test").text(), "helper");
    assert!(request("app.test").header("set-cookie").unwrap().contains("Max-Age=60"));
    assert_eq!(request("text.test").header("x-token").unwrap(), "${secret:key}");
    assert_eq!(responder_or_status(stream, "any/"), "helper");
    expect_notice(&cluster, "text", "Swarm is not supported");
}

#[test]
fn constraints_select_containers_by_their_labels() {
    let (engine, app) = (TestEngine::start("a"), TestService::start("app"));
    for (name, labels) in [("a", "side=internal"), ("b", "side=public\nstage=beta-2"), ("c", "side=public")] {
        engine.run(routed(name, &app, name, labels));
    }
    let mut cluster = TestCluster::prepare(1);
    let docker = json!({ "endpoint": engine.endpoint(), "constraints": "Label(`side`, `public`) && !LabelRegex(`stage`, `^beta`)" });
    let own = fs::read_to_string(cluster.file(0)).unwrap();
    fs::write(cluster.file(0), format!("{own}discovery: {{ docker: {docker} }}\n")).unwrap();
    cluster.start_node(0);
    for (url, expected) in [("c/", "app"), ("a/", "404"), ("b/", "404")] {
        expect_response(&cluster, 0, url, expected);
    }
}

#[test]
fn a_watched_file_may_widen_its_policy_but_not_bypass_it_for_a_container() {
    let (engine, wiki) = (TestEngine::start("a"), TestService::start("wiki"));
    let cluster = start_cluster(&[&engine], "policies: { office: { ip_allow: [192.0.2.0/24] } }\n");
    engine.run(container("wiki", wiki.address, "gogate.host=wiki.test\ngogate.policies=office"));
    expect_response(&cluster, 0, "wiki.test/export", "403");
    let file = cluster.dir.path().join("gateway.yaml");
    let widened = fs::read_to_string(&file).unwrap().replace("/24", "/23");
    fs::write(&file, &widened).unwrap();
    cluster.await_log(0, &["gateway file activated"], 2);
    fs::write(
        &file,
        widened + "routes: [{ name: export, match: { host: wiki.test, path: /export }, respond: {} }]\n",
    )
    .unwrap();
    cluster.await_log(0, &["waits", "takes requests from route `wiki"], 1);
}
