//! Tests canaries release after release, on several routes, and the kinds of failure that end a change.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::rollouts::{LISTENERS, TIMEOUT, await_verdict, bodies, page, put, read, restart};
use crate::harness::{
    TestCluster, TestService, call, eventually, free_address, get, has_metric, paced::send_get,
    upstream::Upstream,
};

const SERVER_ERROR: &str = "HTTP/1.1 500 Error\r\ncontent-length: 6\r\nconnection: close\r\n\r\nbroken";

/// Returns a document whose routes have the same canary, which takes an hour unless it fails.
fn document(services: &Value, routes: &[&str], sides: [Value; 2]) -> Value {
    let [stable, mut canary] = sides;
    (canary["steps"], canary["interval"], canary["max_latency_increase"]) =
        (json!([50]), json!("1h"), json!("1m"));
    let routes = routes.iter().map(|name| {
        let mut route = stable.clone();
        (route["name"], route["match"], route["canary"]) =
            (json!(name), json!({ "path": format!("/{name}") }), canary.clone());
        route
    });
    json!({ "listeners": { "web": { "address": "127.0.0.1:0" } }, "services": services, "routes": routes.collect::<Vec<_>>() })
}

/// Returns a document with the sticky service `first`, and a canary with the endpoints `next`.
fn with_addresses(first: &TestService, next: &[&TestService], routes: &[&str]) -> Value {
    let next: Vec<_> = next.iter().map(|service| service.address).collect();
    let services = json!({ "first": { "endpoints": [first.address], "sticky": { "cookie": "side" } }, "next": { "endpoints": next } });
    document(&services, routes, [json!({ "service": "first" }), json!({ "service": "next" })])
}

fn responders(cluster: &TestCluster) -> String {
    Vec::from_iter(bodies(cluster.web(0), "/shop", &[])).join(" ")
}

fn states(cluster: &TestCluster) -> Vec<String> {
    let canaries = read(cluster, "/v1/canaries?wait_for_nodes");
    canaries
        .as_array()
        .into_iter()
        .flatten()
        .map(|canary| canary["state"].as_str().unwrap().to_owned())
        .collect()
}

/// Sends requests to `/shop` until the canaries have these states.
#[track_caller]
fn await_states(cluster: &TestCluster, expected: &[&str]) {
    eventually(TIMEOUT, "the canaries are decided", || {
        responders(cluster);
        Some(())
            .filter(|()| states(cluster) == expected)
            .ok_or_else(|| read(cluster, "/v1/canaries").to_string())
    });
}

#[track_caller]
fn decide(cluster: &TestCluster, action: &str) {
    cluster.write_once(0, "POST", &format!("/v1/canaries/shop/{action}"), "", &[200]);
}

fn cookie_of(cluster: &TestCluster, name: &str) -> String {
    let response =
        (0..10).map(|_| get(cluster.web(0), "/shop").unwrap()).find(|response| response.text() == name);
    response.unwrap().header("set-cookie").unwrap().split(';').next().unwrap().to_owned()
}

#[test]
fn each_new_address_starts_a_canary_against_the_last_good_release() {
    let mut cluster = TestCluster::start(1);
    let ([one, two, two_b, four], three) =
        (["1", "2", "2b", "4"].map(TestService::start), TestService::with_raw_response(SERVER_ERROR));
    let release = |next: &[&TestService]| with_addresses(&one, next, &["shop"]).to_string();
    cluster.apply(0, &release(&[&two, &two_b]));
    decide(&cluster, "promote");
    let cookie = cookie_of(&cluster, "2b");

    let impact =
        cluster.write_once(0, "PUT", "/v1/config?dry_run", &release(&[&three]), &[200])["impact"].to_string();
    assert!(impact.contains(&format!("with the canary next at {}", three.address)), "{impact}");
    cluster.apply(0, &release(&[&three]));
    assert_eq!(bodies(cluster.web(0), "/shop", &[("cookie", &cookie)]), BTreeSet::from(["2b".to_owned()]));
    await_states(&cluster, &["failed"]);
    restart(&mut cluster);
    assert_eq!(responders(&cluster), "2 2b");
    assert!(has_metric(
        &get(cluster.admin(0), "/metrics").unwrap().text(),
        "gogate_canary_failed{route=\"shop\"} 1"
    ));

    // Returning to the last good release, even with fewer addresses, needs no steps.
    cluster.apply(0, &release(&[&two]));
    assert_eq!((states(&cluster), responders(&cluster)), (vec!["promoted".into()], "2".into()));
    let fourth = put(&cluster, "", &release(&[&four]));
    assert!(responders(&cluster).starts_with("2 ") && responders(&cluster).ends_with(" 4"));
    decide(&cluster, "promote");
    assert_eq!(responders(&cluster), "4");
    assert!(!read(&cluster, "/backends").to_string().contains("promoted@"));
    decide(&cluster, "abort");
    assert!(responders(&cluster).starts_with('2'));
    cluster.write_once(
        0,
        "POST",
        "/v1/config/rollback",
        &json!({ "version": fourth - 2 }).to_string(),
        &[200],
    );
    assert!(states(&cluster) == ["failed"] && responders(&cluster).starts_with('2'));
}

#[test]
fn a_new_subset_is_a_new_release_and_new_instances_are_not() {
    let cluster = TestCluster::start(1);
    let services = ["1", "2", "2b", "3"].map(TestService::start);
    let register = |index: usize, release: u32| {
        let (address, metadata) = (services[index].address, json!({ "release": release.to_string() }));
        cluster.register_from_json(
            0,
            &json!({ "name": "shop", "address": address, "ttl": "0s", "metadata": metadata }).to_string(),
        );
    };
    let apply = |release: u32| {
        let sides = [1, release]
            .map(|number| json!({ "service": "shop", "subset": { "metadata": { "release": number } } }));
        cluster.apply(0, &document(&json!({ "shop": {} }), &["shop"], sides).to_string());
    };
    let await_responders = |expected: &str| {
        eventually(TIMEOUT, expected, || {
            Some(()).filter(|()| responders(&cluster) == expected).ok_or_else(|| responders(&cluster))
        });
    };
    for (index, release) in [(0, 1), (1, 2), (3, 3)] {
        register(index, release);
    }
    apply(2);
    decide(&cluster, "promote");
    apply(3);
    assert_eq!(responders(&cluster), "2 3");
    assert_eq!(read(&cluster, "/v1/canaries")[0]["last_good_release"], "shop[release=2]");
    let (_, _, notes) = cluster.cli(None, &["route", "list"]);
    assert!(notes.contains("`gogate canary list`") && notes.contains("service of shop"), "{notes}");
    register(2, 2);
    await_responders("2 2b 3");
    decide(&cluster, "promote");

    apply(4);
    assert_eq!(responders(&cluster), "3");
    let (code, _, errors) = cluster.cli(None, &["canary", "promote", "shop"]);
    assert!(code == Some(1) && errors.contains("cannot replace `shop[release=3]`"), "{errors}");
    let (code, _, errors) = cluster.cli(None, &["canary", "wait", "shop", "--timeout", "1ms"]);
    assert!(code == Some(3) && errors.contains("has no healthy endpoints"), "{errors}");
}

#[test]
fn removing_the_added_address_of_a_failed_release_returns_to_the_last_good_release() {
    let (cluster, [one, two], broken) = (
        TestCluster::start(1),
        ["1", "2"].map(TestService::start),
        TestService::with_raw_response(SERVER_ERROR),
    );
    cluster.apply(0, &with_addresses(&one, &[&two], &["shop"]).to_string());
    decide(&cluster, "promote");
    cluster.apply(0, &with_addresses(&one, &[&two, &broken], &["shop"]).to_string());
    await_states(&cluster, &["failed"]);
    cluster.apply(0, &with_addresses(&one, &[&two], &["shop"]).to_string());
    assert_eq!((states(&cluster), responders(&cluster)), (vec!["promoted".into()], "2".into()));
}

#[test]
fn requests_never_go_to_a_release_that_was_shut_down() {
    let (cluster, [two, three]) = (TestCluster::start(1), ["2", "3"].map(TestService::start));
    let register = |release: &str, service: &TestService| {
        let instance = json!({ "id": release, "name": "shop", "address": service.address, "ttl": "0s", "tags": [release] });
        cluster.register_from_json(0, &instance.to_string());
    };
    let release = |tag: &str| {
        let sides = ["r1", tag].map(|tag| json!({ "service": "shop", "subset": { "tag": tag } }));
        document(&json!({ "shop": { "timeouts": { "hold": "1h" } } }), &["shop"], sides).to_string()
    };
    let deregister =
        |id: &str| assert_eq!(cluster.cli(None, &["service", "deregister", id, "--wait"]).0, Some(0));
    register("r2", &two);
    put(&cluster, "", &release("r2"));
    decide(&cluster, "promote");
    let second = put(&cluster, "", &release("r2").replace("[50]", "[40]"));
    assert_eq!(states(&cluster), ["promoted"]);

    deregister("r2");
    std::thread::scope(|scope| {
        let held = scope.spawn(|| get(cluster.web(0), "/shop").unwrap().text());
        eventually(TIMEOUT, "the request waits for the promoted release", || {
            let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
            has_metric(&metrics, "gogate_held_requests{service=\"shop[r2]\"} 1").then_some(()).ok_or(metrics)
        });
        register("r2", &two);
        assert_eq!(held.join().unwrap(), "2");
    });

    register("r3", &three);
    put(&cluster, "", &release("r3"));
    decide(&cluster, "promote");
    deregister("r2");
    cluster.write_once(0, "POST", "/v1/canaries/shop/abort", "", &[409]);
    cluster.write_once(0, "POST", "/v1/config/rollback", &json!({ "version": second }).to_string(), &[200]);
    assert_eq!(responders(&cluster), "3");
}

#[test]
fn routes_with_the_same_release_get_one_verdict() {
    let cluster = TestCluster::start(1);
    let ([one, two], broken) =
        (["1", "2"].map(TestService::start), TestService::with_raw_response(SERVER_ERROR));
    let mut failing = with_addresses(&one, &[&broken], &["quiet", "shop"]);
    failing["routes"][0]["canary"]["steps"] = json!([10, 20]);
    cluster.apply(0, &failing.to_string());
    await_states(&cluster, &["failed", "failed"]);
    let (code, _, errors) = cluster.cli(None, &["canary", "wait", "quiet"]);
    assert!(code == Some(1) && errors.contains("more errors") && errors.contains("route `shop`"), "{errors}");

    cluster.apply(0, &with_addresses(&one, &[&two], &["quiet", "shop"]).to_string().replace("1h", "1s"));
    await_states(&cluster, &["promoted", "promoted"]);
    assert_eq!(cluster.cli(None, &["canary", "wait", "quiet", "shop"]).0, Some(0));
    assert_eq!(cluster.cli(None, &["canary", "abort", "shop", "--all-routes"]).0, Some(0));
    assert_eq!(states(&cluster), ["aborted", "aborted"]);
    assert_eq!(cluster.cli(None, &["canary", "wait", "typo"]).0, Some(2));
}

#[test]
fn a_canary_without_endpoints_fails_at_its_deadline_and_its_promotion_is_reported_truthfully() {
    let (cluster, one) = (TestCluster::start(1), TestService::start("1"));
    let mut document = with_addresses(&one, &[], &["shop"]);
    (document["routes"][0]["canary"]["interval"], document["routes"][0]["canary"]["deadline"]) =
        (json!("1s"), json!("2s"));
    document["services"]["next"] = json!({ "endpoints": [free_address()], "health_check": {} });
    cluster.apply(0, &document.to_string());
    let (code, _, errors) = cluster.cli(None, &["canary", "wait", "shop"]);
    assert!(code == Some(1) && errors.contains("no result within 2s"), "{errors}");
    let (_, table, errors) = cluster.cli(None, &["canary", "promote", "shop"]);
    assert!(!table.contains("100%") && errors.contains("receives no requests"), "{table}{errors}");
}

#[test]
fn a_route_for_testers_leaves_visitors_on_their_side() {
    let (cluster, [one, two]) = (TestCluster::start(1), ["1", "2"].map(TestService::start));
    let mut document = with_addresses(&one, &[&two], &["shop"]);
    document["routes"].as_array_mut().unwrap().push(json!({ "name": "testers", "service": "next" }));
    cluster.apply(0, &document.to_string());
    let cookie = cookie_of(&cluster, "2");
    assert_eq!(bodies(cluster.web(0), "/shop", &[("cookie", &cookie)]), BTreeSet::from(["2".to_owned()]));
}

/// Watches a change from a route that responds with 200 to `routes`, while a client requests `paths` in turn.
fn verdict_of_watch(cluster: &TestCluster, routes: &str, paths: &[&str]) -> Value {
    let send = || {
        for path in paths.iter().cycle().take(40) {
            call(cluster.web(0), "GET", path, &[("Host", "shop.test")], "").unwrap();
        }
    };
    put(cluster, "", &format!("{LISTENERS}routes: [{{ name: shop, respond: {{}} }}]"));
    send();
    let version = put(cluster, "?watch=2s", &format!("{LISTENERS}{routes}"));
    send();
    await_verdict(cluster, version)
}

#[test]
fn a_watch_reverts_redirect_loops_but_not_other_redirects() {
    let redirecting = |response| {
        let service = TestService::with_raw_response(response);
        let routes = format!(
            "services: {{ app: {{ endpoints: ['{}'] }} }}\nroutes: [{{ name: shop, service: app }}]",
            service.address
        );
        (service, routes)
    };
    let (_itself, to_itself) = redirecting(
        "HTTP/1.1 301 Moved\r\nLocation: http://shop.test/a?b\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
    );
    let (_other, to_other) = redirecting(
        "HTTP/1.1 301 Moved\r\nLocation: https://shop.test/a?b\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
    );
    let rewritten = to_itself.replace("service: app", "service: app, policies: [strip]")
        + "\npolicies: { strip: { strip_prefix: /a } }";
    let back_and_forth = "routes:\n- { name: shop, match: { path: /a }, redirect: { to: /b } }\n- { name: back, match: { path: /b }, redirect: { to: /a } }";
    std::thread::scope(|scope| {
        for (routes, paths, expected) in [
            (&*to_itself, &["/a?b"][..], "reverted"),
            (&rewritten, &["/a?b"], "reverted"),
            (back_and_forth, &["/a", "/b"], "reverted"),
            (&to_other, &["/a?b"], "accepted"),
        ] {
            scope.spawn(move || {
                assert_eq!(verdict_of_watch(&TestCluster::start(1), routes, paths), expected, "{routes}");
            });
        }
    });
}

#[test]
fn rollback_previous_does_not_restore_a_reverted_version() {
    let cluster = TestCluster::start(1);
    put(&cluster, "", LISTENERS);
    for status in [201, 202] {
        put(&cluster, "/parts/shop", &page("shop", status));
    }
    let roll_back = |part: &[&str]| {
        let (code, _, errors) = cluster.cli(None, &[&["config", "rollback", "--previous"], part].concat());
        assert_eq!(code, Some(0), "{errors}");
        (get(cluster.web(0), "/shop").unwrap().status, errors)
    };
    let (status, errors) = roll_back(&[]);
    assert!(status == 201 && errors.contains("rolling back to version 2"), "{errors}");
    await_verdict(&cluster, put(&cluster, "/parts/shop?confirm_within=1s", &page("shop", 500)));
    for part in [&[][..], &["--part", "shop"]] {
        let (status, errors) = roll_back(part);
        assert!(
            status == 201 && errors.contains("version 5 was reverted automatically"),
            "{status}: {errors}"
        );
    }
}

#[test]
fn a_promotion_reports_a_canary_whose_process_has_never_started() {
    let (cluster, one) = (TestCluster::start(1), TestService::start("1"));
    let mut document = with_addresses(&one, &[], &["shop"]);
    document["services"]["next"]["endpoints"] = json!([free_address()]);
    cluster.apply(0, &document.to_string());
    let canary = cluster.write_once(0, "POST", "/v1/canaries/shop/promote", "", &[200]);
    assert!(canary["reason"].as_str().unwrap().contains("has no healthy endpoints"), "{canary}");
    assert_eq!(responders(&cluster), "1");
}

#[test]
fn an_aborted_release_stays_out_after_two_rollbacks_and_while_the_stable_side_drops_requests() {
    let (cluster, [one, three]) = (TestCluster::start(1), ["1", "3"].map(TestService::start));
    let two = TestService::with_raw_response("");
    let versions = [(&two, "promote"), (&three, "abort")].map(|(release, action)| {
        let version = put(&cluster, "", &with_addresses(&one, &[release], &["shop"]).to_string());
        decide(&cluster, action);
        version
    });
    for version in versions {
        cluster.write_once(
            0,
            "POST",
            "/v1/config/rollback",
            &json!({ "version": version }).to_string(),
            &[200],
        );
    }
    assert_eq!(states(&cluster), ["aborted"]);
    assert!((0..20).all(|_| get(cluster.web(0), "/shop").unwrap().status == 502));
}

#[test]
fn the_first_release_keeps_its_settings_when_its_canary_changes_their_common_service() {
    let (cluster, one) = (TestCluster::start(1), TestService::start("1"));
    cluster.register_from_json(
        0,
        &json!({ "name": "shop", "address": one.address, "ttl": "0s", "tags": ["r1"] }).to_string(),
    );
    cluster.apply(0, &format!("{LISTENERS}services: {{ shop: {{}} }}"));
    let sides = ["r1", "r2"].map(|tag| json!({ "service": "shop", "subset": { "tag": tag } }));
    cluster.apply(0, &document(&json!({ "shop": { "protocol": "h2c" } }), &["shop"], sides).to_string());
    eventually(TIMEOUT, "release 1 is reached by HTTP/1.1", || {
        Some(responders(&cluster)).filter(|names| names != "1").map_or(Ok(()), Err)
    });
}

#[test]
fn a_cookie_from_a_replaced_release_does_not_lead_to_a_later_canary_at_its_address() {
    let (cluster, [blue, green]) = (TestCluster::start(1), ["blue", "green"].map(TestService::start));
    let sticky =
        |service: &TestService| json!({ "endpoints": [service.address], "sticky": { "cookie": "side" } });
    let services = json!({ "blue": sticky(&blue), "green": sticky(&green) });
    let release = |sides: [&str; 2]| {
        document(&services, &["shop"], sides.map(|name| json!({ "service": name }))).to_string()
    };
    cluster.apply(0, &release(["blue", "green"]));
    let cookie = cookie_of(&cluster, "blue");
    decide(&cluster, "promote");
    let moved = call(cluster.web(0), "GET", "/shop", &[("cookie", &cookie)], "").unwrap();
    let cookie = moved.header("set-cookie").unwrap().split(';').next().unwrap();
    cluster.apply(0, &release(["green", "blue"]));
    assert_eq!(responders(&cluster), "blue green");
    assert_eq!(bodies(cluster.web(0), "/shop", &[("cookie", cookie)]), BTreeSet::from(["green".to_owned()]));
}

#[test]
fn a_sticky_canary_is_not_blamed_for_the_401_with_which_every_session_begins() {
    let [first, next] = [(); 2].map(|()| {
        let service = Upstream::start(|mut peer| {
            while let Some(request) = peer.request() {
                let status = if request.field("cookie").is_some() { 200 } else { 401 };
                peer.send(&format!("HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n\r\n"));
            }
        });
        (json!({ "endpoints": [service.address], "sticky": { "cookie": "side" } }), service)
    });
    let (cluster, services) = (TestCluster::start(1), json!({ "first": first.0, "next": next.0 }));
    let mut release =
        document(&services, &["shop"], [json!({ "service": "first" }), json!({ "service": "next" })]);
    release["routes"][0]["canary"]["interval"] = json!("1s");
    let mut before = release.clone();
    before["routes"][0].as_object_mut().unwrap().remove("canary");
    cluster.apply(0, &before.to_string());
    let cookie = cookie_of(&cluster, "");
    cluster.apply(0, &release.to_string());
    let decided = eventually(TIMEOUT, "the canary is decided", || {
        responders(&cluster);
        bodies(cluster.web(0), "/shop", &[("cookie", &cookie)]);
        Some(states(&cluster))
            .filter(|states| states == &["promoted"] || states == &["failed"])
            .ok_or_else(String::new)
    });
    assert_eq!(decided, ["promoted"]);
}

#[test]
fn websockets_that_break_at_the_old_service_do_not_revert_a_move() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    let old = Upstream::start(|mut peer| {
        peer.request();
        peer.send(&format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n"));
        peer.is_closed();
    });
    let (cluster, new) = (TestCluster::start(1), TestService::start("new"));
    let at = |address| {
        json!({ "listeners": { "web": { "address": "127.0.0.1:0" } }, "services": { "app": { "endpoints": [address] } }, "routes": [{ "name": "shop", "service": "app" }] }).to_string()
    };
    cluster.apply(0, &at(old.address));
    let mut clients: Vec<_> = (0..30).map(|_| send_get(cluster.web(0), "/", UPGRADE)).collect();
    for client in &mut clients {
        client.head();
    }
    let version = put(&cluster, "?watch=4s", &at(new.address));
    for mut client in clients {
        // The old service drops its connection when it receives a byte.
        client.send("\x01");
        assert!(client.is_closed());
    }
    assert_eq!(responders(&cluster), "new");
    assert_eq!(await_verdict(&cluster, version), "accepted");
}

#[test]
fn a_service_with_the_same_cookie_name_retains_the_entries_of_a_running_canary() {
    let (cluster, [one, two]) = (TestCluster::start(1), ["1", "2"].map(TestService::start));
    let mut release = with_addresses(&one, &[&two], &["shop"]);
    release["services"]["other"] = release["services"]["first"].clone();
    release["routes"].as_array_mut().unwrap().push(json!({ "name": "other", "service": "other" }));
    cluster.apply(0, &release.to_string());
    let cookie = cookie_of(&cluster, "1");
    let response = call(cluster.web(0), "GET", "/other", &[("cookie", &cookie)], "").unwrap();
    assert!(response.header("set-cookie").unwrap().starts_with(&cookie));
}
