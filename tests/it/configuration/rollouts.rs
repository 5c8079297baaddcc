//! Tests the impact preview, versions on trial and canaries on real nodes.

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, TcpListener},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::harness::{
    TestCluster, TestService, call, eventually, free_address, get, guarded::new_token, has_metric, json,
};

pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const LISTENERS: &str = "listeners: { web: { address: '127.0.0.1:0' } }\n";

/// Returns a route that responds to `/NAME` with `status`.
pub fn page(name: &str, status: u16) -> String {
    format!(
        "routes: [{{ name: {name}, match: {{ path_prefix: /{name} }}, respond: {{ status: {status} }} }}]\n"
    )
}

#[track_caller]
pub fn put(cluster: &TestCluster, path: &str, text: &str) -> u64 {
    cluster.write_once(0, "PUT", &format!("/v1/config{path}"), text, &[200])["version"].as_u64().unwrap()
}

pub fn read(cluster: &TestCluster, path: &str) -> Value {
    json(cluster.admin(0), "GET", path, "").1
}

pub fn bodies(web: SocketAddr, path: &str, headers: &[(&str, &str)]) -> BTreeSet<String> {
    (0..30).map(|_| call(web, "GET", path, headers, "").unwrap().text()).collect()
}

#[track_caller]
fn await_status(cluster: &TestCluster, path: &str, wanted: u16) {
    eventually(TIMEOUT, "the status is served", || match get(cluster.web(0), path).unwrap().status {
        status if status == wanted => Ok(()),
        status => Err(status.to_string()),
    });
}

/// Returns the verdict about `version`, once the proxies have activated a revert that it may have caused.
#[track_caller]
pub fn await_verdict(cluster: &TestCluster, version: u64) -> Value {
    let verdict = eventually(TIMEOUT, "the trial ends", || {
        let rollouts = read(cluster, "/v1/rollouts");
        let found = rollouts["decisions"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|decision| decision["version"] == version);
        found.map(|decision| decision["verdict"].clone()).ok_or_else(|| rollouts.to_string())
    });
    let latest = read(cluster, "/v1/config/status")["version"].as_u64().unwrap();
    let (status, response) = json(cluster.admin(0), "GET", &format!("/v1/config/status?wait={latest}"), "");
    assert_eq!(status, 200, "{response}");
    verdict
}

pub fn restart(cluster: &mut TestCluster) {
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    // A killed node may not have stored that its last entries were committed, and applies them only once it has a leader.
    read(cluster, "/v1/canaries?wait_for_nodes");
}

#[test]
fn unconfirmed_part_is_reverted_after_a_restart_and_other_parts_stay() {
    let mut cluster = TestCluster::start(1);
    cluster.write_once(0, "PUT", "/v1/config?confirm_within=1h", LISTENERS, &[409]);
    put(&cluster, "", LISTENERS);
    put(&cluster, "/parts/shop", &page("shop", 200));
    let first = put(&cluster, "/parts/shop?confirm_within=1h", &page("shop", 201));
    let blog = put(&cluster, "/parts/blog?confirm_within=1h", &page("blog", 200));
    cluster.write_once(0, "POST", "/v1/config/confirm", "", &[409]);
    cluster.write_once(0, "PUT", "/v1/config?watch=1h", LISTENERS, &[409]);
    let second = put(&cluster, "/parts/shop?confirm_within=1s", &page("shop", 202));
    restart(&mut cluster);
    assert_eq!([await_verdict(&cluster, first), await_verdict(&cluster, second)], ["superseded", "reverted"]);
    await_status(&cluster, "/shop", 200);
    await_status(&cluster, "/blog", 200);
    assert_eq!(cluster.cli(None, &["config", "confirm"]).1, format!("version {blog} is confirmed\n"));
    assert_eq!(cluster.cli(None, &["config", "confirm"]).0, Some(1));

    for path in ["/v1/config/versions", "/v1/events"] {
        assert!(read(&cluster, path).to_string().contains("not confirmed within 1s"), "{path}");
    }
    let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
    assert!(metrics.contains("cause=\"unconfirmed\"") && has_metric(&metrics, "gogate_config_trials 0"));

    let replaced = put(&cluster, "/parts/shop?watch=1h", &page("shop", 201));
    put(&cluster, "/parts/shop", &page("shop", 202));
    assert_eq!(await_verdict(&cluster, replaced), "superseded");
}

#[test]
fn watch_reverts_a_jump_of_404_and_the_gateway_file_does_not_apply_it_again() {
    let mut cluster = TestCluster::prepare(1);
    let [watched, wrong] = ["gateway.yaml", "wrong.yaml"].map(|name| cluster.dir.path().join(name));
    fs::write(&watched, LISTENERS.to_owned() + &page("shop", 200)).unwrap();
    fs::write(&wrong, LISTENERS.to_owned() + &page("shop", 404)).unwrap();
    let node_file = fs::read_to_string(cluster.file(0)).unwrap();
    fs::write(cluster.file(0), format!("{node_file}gateway: {{ file: \"{}\" }}\n", watched.display()))
        .unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let web = cluster.web(0);
    bodies(web, "/shop", &[]);
    let (code, stdout, stderr) = thread::scope(|scope| {
        let command = scope
            .spawn(|| cluster.cli(None, &["config", "apply", wrong.to_str().unwrap(), "--watch", "50s"]));
        eventually(TIMEOUT, "the command ends", || {
            get(web, "/shop").unwrap();
            command.is_finished().then_some(()).ok_or_else(String::new)
        });
        command.join().unwrap()
    });
    assert!(
        stdout.contains("100 % of recent requests (route `shop`) would get 404, for example GET /shop"),
        "{stdout}"
    );
    assert!(code == Some(1) && stderr.contains("version 2 reverted: route `shop`: 404 rose"), "{stderr}");
    fs::rename(wrong, watched).unwrap();
    cluster.await_log(0, &["skipping the changed gateway file"], 1);
    await_status(&cluster, "/shop", 200);
}

#[test]
fn errors_of_another_team_are_reported_as_its_regression_and_do_not_end_a_watch() {
    let cluster = TestCluster::start(1);
    put(&cluster, "", LISTENERS);
    put(&cluster, "/parts/blog", &page("blog", 200));
    bodies(cluster.web(0), "/blog", &[]);
    let watched = put(&cluster, "/parts/shop?watch=2s", &page("shop", 200));
    let broken = put(&cluster, "/parts/blog", &page("blog", 500));
    bodies(cluster.web(0), "/blog", &[]);
    assert_eq!(await_verdict(&cluster, watched), "accepted");
    let regression = eventually(TIMEOUT, "the regression is reported", || {
        read(&cluster, "/v1/rollouts")["regressions"].get(0).cloned().ok_or_else(String::new)
    });
    assert_eq!(
        json!([regression["version"], regression["previous"], regression["part"]]),
        json!([broken, watched, "blog"])
    );
    put(&cluster, "/parts/blog", &page("blog", 200));
    assert_eq!(read(&cluster, "/v1/rollouts")["regressions"], json!([]));
    put(&cluster, "/parts/blog", &page("blog", 201));
    assert_eq!(read(&cluster, "/v1/rollouts")["regressions"], json!([]));
}

#[test]
fn canary_needs_endpoints_keeps_sessions_and_retains_its_progress() {
    let mut cluster = TestCluster::start(1);
    let (old, new, web) = (TestService::start("old"), TestService::start("new"), cluster.web(0));
    let document = |endpoints: &[SocketAddr], interval: &str| {
        format!(
            "{LISTENERS}services: {{ old: {{ endpoints: ['{}'], sticky: {{ cookie: side }} }}, new: {{ endpoints: {} }} }}\n\
             routes: [{{ name: shop, service: old, canary: {{ service: new, steps: [50], interval: {interval}, max_latency_increase: 1m }} }}]",
            old.address,
            json!(endpoints)
        )
    };
    let only = |name: &str| BTreeSet::from([name.to_owned()]);
    let await_state = |cluster: &TestCluster, state: &str| {
        eventually(TIMEOUT, state, || {
            get(web, "/").unwrap();
            let canaries = read(cluster, "/v1/canaries?wait_for_nodes");
            (canaries[0]["state"] == state).then_some(()).ok_or_else(|| canaries.to_string())
        });
    };
    cluster.apply(0, &document(&[], "1h"));
    assert_eq!(bodies(web, "/", &[]), only("old"));
    cluster.apply(0, &document(&[new.address], "1h"));
    let [_, cookie] = ["old", "new"].map(|side| {
        let response =
            (0..10).map(|_| get(web, "/").unwrap()).find(|response| response.text() == side).unwrap();
        let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        assert_eq!(bodies(web, "/", &[("cookie", &cookie)]), only(side));
        cookie
    });
    assert_eq!(cluster.cli(None, &["canary", "abort", "shop"]).0, Some(0));
    assert_eq!(bodies(web, "/", &[("cookie", &cookie)]), only("old"));
    cluster.write_once(0, "POST", "/v1/canaries/typo/promote", "", &[404]);
    cluster.write_once(0, "POST", "/v1/canaries/shop/promote", "", &[200]);
    assert_eq!(cluster.apply(0, &(document(&[new.address], "1h") + "\nforwarded: true"))["version"], 3);
    restart(&mut cluster);
    assert_eq!(bodies(web, "/", &[]), only("new"));

    cluster.apply(0, &document(&[free_address()], "1s"));
    await_state(&cluster, "failed");
    assert_eq!(bodies(web, "/", &[]), only("new"));
    cluster.apply(0, &document(&[new.address], "1s"));
    await_state(&cluster, "promoted");
}

/// Returns a document whose canary has the service settings `new`, and receives half of the requests for an hour.
fn half_canary(old: &TestService, new: &str) -> String {
    format!(
        "{LISTENERS}services: {{ old: {{ endpoints: ['{}'] }}, new: {{ {new} }} }}\n\
         routes: [{{ name: shop, service: old, canary: {{ service: new, steps: [50], interval: 1h, max_latency_increase: 1m }} }}]",
        old.address
    )
}

#[track_caller]
fn await_canary_reason(cluster: &TestCluster, wanted: &str) {
    eventually(TIMEOUT, wanted, || {
        let canaries = read(cluster, "/v1/canaries").to_string();
        canaries.contains(wanted).then_some(()).ok_or(canaries)
    });
}

#[test]
fn canary_wait_names_the_nodes_that_do_not_follow_the_result() {
    let (mut cluster, old, new) =
        (TestCluster::start(3), TestService::start("old"), TestService::start("new"));
    cluster.apply(0, &half_canary(&old, &format!("endpoints: ['{}']", new.address)));
    let leader = cluster.leader();
    let stopped = (leader + 1) % 3;
    cluster.kill(stopped);
    cluster.write_once(leader, "POST", "/v1/canaries/shop/promote", "", &[200]);

    let (code, _, errors) = cluster.cli(Some(leader), &["canary", "wait", "shop"]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(errors.ends_with(&format!("apply it when they return: n{}\n", stopped + 1)), "{errors}");
}

#[test]
fn canary_gets_no_request_before_its_first_successful_probe() {
    let (cluster, old) = (TestCluster::start(1), TestService::start("old"));
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let new = format!("endpoints: ['{}'], health_check: {{ path: /up }}", unresponsive.local_addr().unwrap());
    cluster.apply(0, &half_canary(&old, &new));
    assert_eq!(bodies(cluster.web(0), "/", &[]), BTreeSet::from(["old".to_owned()]));
}

#[test]
fn canary_discards_its_measurements_with_its_endpoints_and_fails_on_truncated_responses() {
    let (cluster, old, new) = (TestCluster::start(1), TestService::start("old"), TestService::start("new"));
    let truncating = TestService::with_raw_response("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nnew");
    let apply =
        |new: &TestService| cluster.apply(0, &half_canary(&old, &format!("endpoints: ['{}']", new.address)));
    apply(&new);
    bodies(cluster.web(0), "/", &[]);
    await_canary_reason(&cluster, "canary 5xx in 0 % of 15 requests");
    apply(&truncating);
    await_canary_reason(&cluster, "canary 5xx in 0 % of 0 requests");
    for _ in 0..30 {
        // The canary's responses are incomplete.
        let _ = get(cluster.web(0), "/");
    }
    await_canary_reason(&cluster, "more errors: canary 5xx");
}

#[test]
fn rollbacks_and_reverts_restore_the_result_of_a_canary_but_an_apply_restarts_it() {
    let cluster = TestCluster::start(1);
    // The old service must run, because a canary without a stable side gets its earlier promotion back.
    let ([old, new], web) = (["old", "new"].map(TestService::start), cluster.web(0));
    let shop = |route: &str| {
        let services = format!(
            "services: {{ old: {{ endpoints: ['{}'] }}, new: {{ endpoints: ['{}'] }} }}",
            old.address, new.address
        );
        format!("{services}\nroutes: [{{ name: shop, {route} }}]")
    };
    let with_canary = shop("service: old, canary: { service: new, steps: [5], interval: 1h }");
    let assert_promoted = || {
        assert_eq!(bodies(web, "/", &[]), BTreeSet::from(["new".to_owned()]));
        assert_eq!(read(&cluster, "/v1/canaries")[0]["state"], "promoted");
    };
    put(&cluster, "", LISTENERS);
    let canary_version = put(&cluster, "/parts/shop", &with_canary);
    cluster.write_once(0, "POST", "/v1/canaries/shop/promote", "", &[200]);
    assert_promoted();
    let impact = |route: &str| {
        cluster.write_once(0, "PUT", "/v1/config/parts/shop?dry_run", &shop(route), &[200])["impact"].take()
    };
    assert_eq!(impact("service: new")["changed"], json!([]));
    assert_eq!(impact("service: old")["changed"][0]["to"]["service"], "old");

    for rollback in
        [json!({ "version": canary_version }), json!({ "version": canary_version, "part": "shop" })]
    {
        put(&cluster, "/parts/shop", &shop("service: new"));
        cluster.write_once(0, "POST", "/v1/config/rollback", &rollback.to_string(), &[200]);
        assert_promoted();
    }
    let unconfirmed = put(&cluster, "/parts/shop?confirm_within=1s", &shop("service: new"));
    assert_eq!(await_verdict(&cluster, unconfirmed), "reverted");
    assert_promoted();

    // The revert of this version shows that the leader has had a round in which to retire the result.
    put(&cluster, "/parts/shop", &shop("service: new"));
    await_verdict(&cluster, put(&cluster, "/parts/blog?confirm_within=1s", &page("blog", 200)));
    put(&cluster, "/parts/shop", &with_canary);
    assert_eq!(read(&cluster, "/v1/canaries")[0]["state"], "running");
}

#[test]
fn impact_follows_header_and_query_conditions_and_reports_lost_authentication() {
    let cluster = TestCluster::start(1);
    let document = |policies: &str, value: &str| {
        format!(
            "{LISTENERS}policies: {{ login: {{ jwt: {{ algorithms: [HS256], secret: {} }} }} }}\nroutes:
  - {{ name: staff, match: {{ headers: {{ x-team: hunter2 }}, cookies: {{ id: hunter4 }} }}, respond: {{}}, policies: [{policies}] }}
  - {{ name: beta, match: {{ query: {{ beta: {value} }}, not: [{{ headers_regex: {{ x-bot: a+ }} }}] }}, respond: {{}} }}",
            "s".repeat(32)
        )
    };
    cluster.apply(0, &document("login", "hunter3"));
    bodies(cluster.web(0), "/a", &[("x-team", "hunter2"), ("cookie", "id=hunter4")]);
    bodies(cluster.web(0), "/b?beta=hunter3", &[]);
    bodies(cluster.web(0), "/b?beta=hunter3", &[("x-bot", "aa")]);
    let impact =
        &cluster.write_once(0, "PUT", "/v1/config?dry_run", &document("", "other"), &[200])["impact"];
    assert_eq!(
        impact["changed"][0]["summary"],
        "33 % of recent requests (route `staff`) would no longer need authentication, for example GET /a"
    );
    assert_eq!(impact["changed"][1]["to"]["status"], 404);
    assert_eq!(impact["changed"][1]["share"], impact["changed"][0]["share"]);
    assert_eq!(impact["untested_routes"], json!(["beta"]));
    assert!(!impact.to_string().contains("hunter"), "{impact}");
}

#[test]
fn team_sees_examples_and_makes_decisions_only_for_its_own_part() {
    let mut cluster = TestCluster::prepare(1);
    let [file, secret] =
        ["tokens.yaml", "secret"].map(|name| cluster.dir.path().join(name).display().to_string());
    let root = new_token(&file, &["--name", "root", "--role", "admin"]);
    let team =
        new_token(&file, &["--name", "ci", "--role", "write", "--part", "shop", "--service", "shop-*"]);
    fs::write(&secret, "peer-hunter2\n").unwrap();
    let listen = format!("listen: \"{}\"", cluster.admin(0));
    let node_file = fs::read_to_string(cluster.file(0))
        .unwrap()
        .replace(&listen, &format!("{listen}, tokens_file: \"{file}\""));
    fs::write(
        cluster.file(0),
        node_file.replace("peer:    {", &format!("peer:    {{ secret_file: \"{secret}\",")),
    )
    .unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let send = |token: &str, method: &str, path: &str, body: &str, status: u16| {
        let response = eventually(TIMEOUT, "the node accepts the call", || {
            let response =
                call(cluster.admin(0), method, path, &[("authorization", &format!("Bearer {token}"))], body)
                    .unwrap();
            if matches!(response.status, 429 | 503) { Err(response.text()) } else { Ok(response) }
        });
        assert_eq!(response.status, status, "{path}: {}", response.text());
        response.text()
    };
    let shop = |prefix: &str| {
        format!(
            "routes: [{{ name: shop, match: {{ host: shop.test, path_prefix: {prefix} }}, respond: {{}} }}]"
        )
    };
    let blog = "services: { a: {}, b: {} }\nroutes: [{ name: blog, match: { host: blog.test }, service: a, canary: { service: b, steps: [5] } }]";
    send(&root, "PUT", "/v1/config", LISTENERS, 200);
    send(&root, "PUT", "/v1/config/parts/blog?confirm_within=1h", blog, 200);
    send(&team, "PUT", "/v1/config/parts/shop?confirm_within=1h", &shop("/own"), 200);
    for path in ["/own/1", "/other/2"] {
        call(cluster.web(0), "GET", path, &[("Host", "shop.test")], "").unwrap();
    }
    let preview = |token: &str| send(token, "PUT", "/v1/config/parts/shop?dry_run", &shop("/other"), 200);
    assert!(preview(&team).contains("/own/1") && !preview(&team).contains("/other/2"));
    assert!(preview(&root).contains("/other/2"));
    send(&team, "POST", "/v1/canaries/blog/promote", "", 403);
    send(&team, "POST", "/v1/config/confirm?part=blog", "", 403);
    send(&team, "POST", "/v1/config/confirm", "", 200);
    send(&team, "POST", "/v1/config/confirm", "", 409);
}
