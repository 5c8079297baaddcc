//! Tests the short documents, the guesses and the mistakes of a new user.

use std::{process::Stdio, time::Duration};

use super::run_cli_against;
use crate::harness::{Program, TestCluster, TestService, call, eventually, free_address, gogate, json};

fn await_status(address: std::net::SocketAddr, expected: u16) {
    eventually(Duration::from_secs(60), "the gateway responds", || {
        let status = call(address, "GET", "/", &[], "").map_err(|error| error.to_string())?.status;
        (status == expected).then_some(()).ok_or_else(|| status.to_string())
    });
}

#[test]
fn the_listed_hosts_of_a_route_share_its_service_its_limit_and_its_name() {
    let (cluster, service) = (TestCluster::start(1), TestService::start("app"));
    let limit = "rate_limit: { rate: 3, per: 1h, key: route, scope: node }";
    let route = format!(
        "name: api, match: {{ host: [a.test, b.test] }}, service: '{}', policies: [{{ {limit} }}]",
        service.address
    );
    let document = format!("routes: [{{ {route} }}]\n");
    cluster.apply(0, &document);
    let status = |host| call(cluster.web(0), "GET", "/", &[("Host", host)], "").unwrap().status;
    assert_eq!(["a.test", "b.test", "c.test", "a.test", "b.test"].map(status), [200, 200, 404, 200, 429]);
    assert_eq!(cluster.cli(Some(0), &["config", "get"]).1, document);
    eventually(Duration::from_secs(60), "the refusal counts for the route", || {
        let (_, failures) = json(cluster.admin(0), "GET", "/v1/failures?route=api", "");
        (failures["failures"][0]["host"] == "b.test").then_some(()).ok_or_else(|| failures.to_string())
    });
    let (code, explanation, _) = cluster.cli(Some(0), &["explain", "/", "-H", "Host: a.test"]);
    assert!(code == Some(0) && explanation.contains("api:service"), "{explanation}");
}

#[test]
fn a_port_for_traffic_is_not_taken_for_the_admin_api() {
    let cluster = TestCluster::start(1);
    let file = cluster.dir.path().join("empty.yaml");
    std::fs::write(&file, "routes: []\n").unwrap();
    let apply = ["config", "apply", file.to_str().unwrap()];
    for (conditions, body) in [("{ path: /other }", "hello"), ("{}", "hello"), ("{}", r#"'{"ok":true}'"#)] {
        cluster
            .apply(0, &format!("routes: [{{ name: a, match: {conditions}, respond: {{ body: {body} }} }}]"));
        let web = cluster.web(0).to_string();
        for arguments in [
            &["cluster", "status"][..],
            &["service", "deregister", "a-1"],
            &["secret", "delete", "a"],
            &apply,
        ] {
            let (code, _, stderr) = run_cli_against(&web, arguments);
            assert!(code == Some(1) && stderr.contains("not a port for traffic"), "{arguments:?}: {stderr}");
        }
    }
}

#[test]
fn a_registration_names_the_right_form_and_warns_about_an_ignored_weight() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, "services: { orders: {}, heavy: { balance: weighted_round_robin } }");
    let register = |name: &str, key: &str| {
        json(
            cluster.admin(0),
            "POST",
            "/v1/services",
            &format!(r#"{{"name":"{name}","address":"127.0.0.1:1",{key}}}"#),
        )
        .1
    };
    assert_eq!(register("orders", r#""ttl":10"#)["problems"][0]["suggestion"], "add a unit, as in \"10s\"");
    assert!(
        register("orders", r#""weight":9"#)["warning"].as_str().unwrap().contains("weighted_round_robin")
    );
    assert!(register("heavy", r#""weight":9"#)["warning"].is_null());
    assert!(cluster.cli(Some(0), &["service", "get", "orders"]).2.contains("`gogate service list orders`"));
    let file = cluster.dir.path().join("short.yaml");
    std::fs::write(&file, "routes: [{ name: direct, service: '127.0.0.1:1' }]\n").unwrap();
    let (_, _, warnings) = cluster.cli(Some(0), &["config", "apply", "--dry-run", file.to_str().unwrap()]);
    assert!(warnings.contains("127.0.0.1:1 is an instance of `orders`"), "{warnings}");
}

#[test]
fn serve_runs_a_gateway_document_and_proxy_runs_a_plain_port() {
    let (directory, service) = (tempfile::tempdir().unwrap(), TestService::start("app"));
    let [web, plain] = [(); 2].map(|()| free_address());
    let document = format!(
        "listeners: {{ web: {{ address: '{web}' }} }}\nroutes: [{{ name: a, service: '{}' }}]",
        service.address
    );
    std::fs::write(directory.path().join("gateway.yaml"), document).unwrap();
    let (from, to) = (format!(":{}", plain.port()), service.address.to_string());
    for (arguments, address) in
        [(&["serve", "gateway.yaml"][..], web), (&["proxy", "--from", &from, "--to", &to], plain)]
    {
        let settings = [
            format!("admin.listen={}", free_address()),
            format!("node.data_dir={}", arguments[0]),
            "node.workers=1".into(),
        ];
        let mut command = gogate();
        command
            .current_dir(directory.path())
            .args(arguments)
            .args(settings.iter().flat_map(|own| ["--set", own]));
        let _node = Program::start(command.stderr(Stdio::null()));
        await_status(address, 200);
    }
}

#[test]
fn a_node_without_a_document_reports_that_it_has_no_listener() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let mut command = gogate();
    command.current_dir(directory.path()).args([
        "serve",
        "--set",
        &format!("admin.listen={}", free_address()),
    ]);
    let _node = Program::start(command.stderr(std::fs::File::create(&log).unwrap()));
    eventually(Duration::from_secs(60), "the node logs the warning", || {
        let text = std::fs::read_to_string(&log).unwrap();
        text.contains("has no listener for traffic; run `gogate config apply FILE`").then_some(()).ok_or(text)
    });
}
