//! Tests applying, comparing, rejecting and rolling back the gateway document, and loading it from a file.

use std::{path::PathBuf, time::Duration};

use rustix::process::Signal;

use crate::harness::{TestCluster, TestService, call, eventually, free_address, get, has_metric, json};

/// A document that sends `path` to an endpoint.
fn document_with_route(path: &str, endpoint: std::net::SocketAddr) -> String {
    format!(
        "services:\n  echo:\n    endpoints: [{{ address: \"{endpoint}\" }}]\n\
         listeners: {{ web: {{ address: \"127.0.0.1:8080\" }} }}\n\
         routes:\n  - name: echo\n    match: {{ path_prefix: {path} }}\n    service: echo\n"
    )
}

#[test]
fn a_document_is_served_compared_and_rolled_back() {
    let (cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    let (admin, web) = (cluster.admin(0), cluster.web(0));
    assert_eq!(json(admin, "GET", "/v1/config", "").0, 404, "there is none yet");

    let one = document_with_route("/one", service.address);
    let response = cluster.apply(0, &one);
    assert_eq!((&response["version"], &response["nodes"]["n1"]), (&1.into(), &"active".into()), "{response}");
    assert_eq!(get(web, "/one").unwrap().text(), "echo");
    let read = get(admin, "/v1/config").unwrap();
    assert_eq!((read.text(), read.header("etag")), (one, Some("\"1\"")));
    assert_eq!(read.header("x-gogate-version"), Some("1"));

    let two = document_with_route("/two", service.address);
    let stale = call(admin, "PUT", "/v1/config", &[("if-match", "\"7\"")], &two).unwrap();
    assert_eq!((stale.status, &stale.json()["current"]), (412, &1.into()));
    let dry = call(admin, "PUT", "/v1/config?dry_run", &[], &two).unwrap();
    assert_eq!((dry.status, &dry.json()["changed"]), (200, &true.into()));
    assert_eq!(get(web, "/two").unwrap().status, 404, "a dry run changes nothing");
    let fresh = call(admin, "PUT", "/v1/config", &[("if-match", "\"1\"")], &two).unwrap();
    assert_eq!((fresh.status, &fresh.json()["version"]), (200, &2.into()));
    assert_eq!(get(web, "/two").unwrap().status, 200);
    assert_eq!(get(web, "/one").unwrap().status, 404);

    let (status, back) = json(admin, "POST", "/v1/config/rollback", r#"{"version":1}"#);
    assert_eq!((status, &back["version"]), (200, &3.into()), "{back}");
    assert_eq!(get(web, "/one").unwrap().status, 200);
    let (_, versions) = json(admin, "GET", "/v1/config/versions", "");
    let numbers: Vec<_> = versions.as_array().unwrap().iter().map(|version| &version["version"]).collect();
    assert_eq!(numbers, [3, 2, 1]);
    let (_, state) = json(admin, "GET", "/v1/config/status?wait=2", "");
    let node = &state["nodes"]["n1"];
    assert_eq!((&node["state"], &node["version"]), (&"active".into(), &3.into()), "{state}");
    assert_eq!(get(admin, "/v1/config?version=2").unwrap().text(), two);
}

#[test]
fn invalid_document_changes_nothing_and_all_problems_are_listed() {
    let (cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    cluster.apply(0, &document_with_route("/", service.address));
    for (bad, paths) in [
        ("", vec![""]),
        ("lisseners: {}\nroutes: [{ name: a, service: b }]\n", vec!["lisseners", "routes[0].service"]),
        (
            "services: { a: { endpoints: [{ address: nowhere }] } }\nroutes: [{ name: r, service: a }, { name: r, service: a }]\n",
            vec!["services.a.endpoints[0].address", "routes[1].name"],
        ),
        ("services: 7\n", vec!["services"]),
    ] {
        let response = call(cluster.admin(0), "PUT", "/v1/config", &[], bad).unwrap();
        let problem = response.json();
        assert_eq!(response.status, 422, "{bad}: {problem}");
        let found: Vec<_> = problem["problems"]
            .as_array()
            .unwrap()
            .iter()
            .map(|problem| problem["path"].as_str().unwrap())
            .collect();
        for path in paths {
            assert!(found.contains(&path), "{bad}: {problem}");
        }
    }
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "echo", "the previous version is still served");
    assert_eq!(get(cluster.admin(0), "/v1/config").unwrap().header("etag"), Some("\"1\""));
}

/// Adds a listener on the address `taken` to `document`.
fn with_listener(document: &str, taken: std::net::SocketAddr) -> String {
    document.replace("listeners: {", &format!("listeners: {{ more: {{ address: \"{taken}\" }},"))
}

#[test]
fn bind_failure_is_reported_and_the_previous_version_stays_active() {
    let (mut cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    let good = document_with_route("/", service.address);
    cluster.apply(0, &good);
    let taken = TestService::start("taken");
    let (status, problem) = json(cluster.admin(0), "PUT", "/v1/config", &with_listener(&good, taken.address));
    assert_eq!(status, 409, "{problem}");
    let detail = problem["detail"].as_str().unwrap();
    for expected_text in
        ["version 2 was refused by n1", "listener more", &taken.address.to_string(), "in use"]
    {
        assert!(detail.contains(expected_text), "{expected_text}: {detail}");
    }
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "echo");
    let current = get(cluster.admin(0), "/v1/config").unwrap();
    assert_eq!((current.header("etag"), current.text()), (Some("\"1\""), good));

    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "echo", "a restart finds what ran");
    drop(taken);
    assert_eq!(
        cluster.apply(0, &document_with_route("/other", service.address))["version"],
        3,
        "version numbers are not reused"
    );
}

/// Starts three nodes that bind the listener `more` to different addresses. The third address is already in
/// use.
fn cluster_with_port_conflict() -> (TestCluster, TestService, [std::net::SocketAddr; 3]) {
    let (mut cluster, taken) = (TestCluster::prepare(3), TestService::start("taken"));
    let addresses = [free_address(), free_address(), taken.address];
    for (node, address) in addresses.iter().enumerate() {
        let file = std::fs::read_to_string(cluster.file(node)).unwrap();
        let bound = file.replace("bind:    {", &format!("bind:    {{ more: \"{address}\","));
        std::fs::write(cluster.file(node), bound).unwrap();
        cluster.start_node(node);
    }
    cluster.wait_until_ready();
    (cluster, taken, addresses)
}

#[test]
fn a_document_that_one_node_cannot_run_takes_effect_on_none() {
    let (cluster, taken, [first, second, _]) = cluster_with_port_conflict();
    let service = TestService::start("echo");
    let good = document_with_route("/", service.address);
    cluster.apply(0, &good);
    let (status, problem) = json(cluster.admin(0), "PUT", "/v1/config", &with_listener(&good, first));
    assert_eq!(status, 409, "{problem}");
    let detail = problem["detail"].as_str().unwrap();
    for expected_text in ["version 2 was refused by n3", &taken.address.to_string(), "in use"] {
        assert!(detail.contains(expected_text), "{expected_text}: {detail}");
    }
    for node in 0..3 {
        assert_eq!(problem["nodes"][format!("n{}", node + 1)], "runs version 1", "{problem}");
        assert_eq!(get(cluster.web(node), "/").unwrap().text(), "echo");
        assert_eq!(get(cluster.admin(node), "/v1/config").unwrap().header("etag"), Some("\"1\""));
    }
    for address in [first, second] {
        assert!(std::net::TcpListener::bind(address).is_ok(), "the port was given back");
    }
}

#[test]
fn dry_run_validates_on_every_node_and_changes_nothing() {
    let (cluster, taken, [first, second, _]) = cluster_with_port_conflict();
    let service = TestService::start("echo");
    let good = document_with_route("/", service.address);
    cluster.apply(0, &good);
    let bad = with_listener(&good, first);
    let dry_run = |document: &str| json(cluster.admin(0), "PUT", "/v1/config?dry_run&timeout=20s", document);
    let (status, problem) = dry_run(&bad);
    assert_eq!(status, 409, "{problem}");
    let detail = problem["detail"].as_str().unwrap();
    for expected_text in
        ["refused by n3", "listener more", &taken.address.to_string(), "in use", "nothing was changed"]
    {
        assert!(detail.contains(expected_text), "{expected_text}: {detail}");
    }
    assert_eq!((&problem["nodes"]["n1"], &problem["nodes"]["n2"]), (&"ready".into(), &"ready".into()));
    for address in [first, second] {
        assert!(std::net::TcpListener::bind(address).is_ok(), "the port was given back");
    }

    drop(taken);
    let (status, response) = dry_run(&bad);
    assert_eq!(
        (status, &response["version"], &response["nodes"]["n3"]),
        (200, &1.into(), &"ready".into()),
        "{response}"
    );
    assert_eq!(cluster.apply(0, &bad)["version"], 2, "no number was used up");
}

#[test]
fn waiting_for_an_inactive_version_times_out_with_504() {
    let (cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    cluster.apply(0, &document_with_route("/", service.address));
    let (status, response) = json(cluster.admin(0), "GET", "/v1/config/status?wait=99&timeout=200ms", "");
    assert_eq!((status, &response["version"]), (504, &99.into()), "{response}");
    assert_eq!(response["nodes"]["n1"], "pending: still runs version 1");
}

#[test]
fn follower_accepts_a_maximum_size_document_and_rejects_a_larger_one() {
    let cluster = TestCluster::start(2);
    let service = TestService::start("echo");
    let follower = 1 - cluster.leader();
    let mut largest = document_with_route("/", service.address);
    while largest.len() < 8 << 20 {
        let missing = (8 << 20) - largest.len();
        largest.push_str(&format!("#{}\n", "x".repeat(missing.min(1000).saturating_sub(2))));
    }
    largest.truncate(8 << 20);
    // The write can time out on a busy machine. Retrying is safe, because an identical document creates no
    // new version.
    let (status, response) = eventually(Duration::from_secs(150), "the outcome is known", || {
        match json(cluster.admin(follower), "PUT", "/v1/config?timeout=20s", &largest) {
            (503 | 504, response) => Err(response.to_string()),
            known => Ok(known),
        }
    });
    assert_eq!((status, &response["version"]), (200, &1.into()), "{response}");
    largest.push('\n');
    assert_eq!(json(cluster.admin(follower), "PUT", "/v1/config", &largest).0, 413);
}

/// Prepares nodes that share a gateway file with `content`. Returns the unstarted cluster and the file's
/// path.
fn cluster_with_gateway_file(nodes: usize, content: &str, settings: &str) -> (TestCluster, PathBuf) {
    let cluster = TestCluster::prepare(nodes);
    let file = cluster.dir.path().join("gateway.yaml");
    std::fs::write(&file, content).unwrap();
    for node in 0..nodes {
        let mut text = std::fs::read_to_string(cluster.file(node)).unwrap();
        text.push_str(&format!("gateway: {{ file: \"{}\"{settings} }}\n", file.display()));
        std::fs::write(cluster.file(node), text).unwrap();
    }
    (cluster, file)
}

#[track_caller]
fn await_served(cluster: &TestCluster, path: &str) {
    eventually(Duration::from_secs(10), &format!("{path} is served"), || match get(cluster.web(0), path) {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn gateway_file_is_applied_at_start_and_on_change() {
    let service = TestService::start("echo");
    let (mut cluster, file) =
        cluster_with_gateway_file(1, &document_with_route("/first", service.address), "");
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(get(cluster.web(0), "/first").unwrap().status, 200, "a node that is ready serves its file");

    // Rename a new file over the old one, as editors do.
    let new_file = cluster.dir.path().join("gateway.yaml.new");
    std::fs::write(&new_file, document_with_route("/renamed", service.address)).unwrap();
    std::fs::rename(&new_file, &file).unwrap();
    await_served(&cluster, "/renamed");
    std::fs::write(&file, "routes: 7\n").unwrap();
    std::fs::write(&file, document_with_route("/written", service.address)).unwrap();
    await_served(&cluster, "/written");
    cluster.stop(0);
    std::fs::write(&file, document_with_route("/meanwhile", service.address)).unwrap();
    cluster.start_node(0);
    await_served(&cluster, "/meanwhile");
}

#[test]
fn unchanged_gateway_file_does_not_undo_api_changes() {
    let service = TestService::start("echo");
    let old = document_with_route("/old", service.address);
    let (mut cluster, file) = cluster_with_gateway_file(1, &old, "");
    cluster.start_node(0);
    cluster.wait_until_ready();
    cluster.apply(0, &document_with_route("/new", service.address));
    let stays = |cluster: &TestCluster, why: &str, times| {
        cluster.await_log(0, &["the gateway file has not changed", why], times);
        assert_eq!(get(cluster.admin(0), "/v1/config").unwrap().header("etag"), Some("\"2\""));
        assert_eq!(get(cluster.web(0), "/new").unwrap().status, 200);
    };
    // Log rotation sends either SIGUSR1 or SIGHUP.
    cluster.signal(0, Signal::USR1);
    cluster.signal(0, Signal::HUP);
    stays(&cluster, "SIGHUP", 1);
    std::fs::write(&file, &old).unwrap();
    stays(&cluster, "the file changed", 1);
    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    stays(&cluster, "start", 1);
    cluster.signal(0, Signal::HUP);
    stays(&cluster, "SIGHUP", 2);
}

#[test]
fn restarted_node_does_not_reapply_a_rolled_back_file() {
    let service = TestService::start("echo");
    let (mut cluster, file) =
        cluster_with_gateway_file(3, &document_with_route("/first", service.address), "");
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_until_ready();
    cluster.stop(2);
    // The running nodes apply the changed file, and the change is then rolled back.
    std::fs::write(&file, document_with_route("/second", service.address)).unwrap();
    await_served(&cluster, "/second");
    let (status, back) = json(cluster.admin(0), "POST", "/v1/config/rollback", r#"{"version":1}"#);
    assert_eq!(status, 200, "{back}");
    let before = cluster.log(2).len();
    cluster.start_node(2);
    eventually(Duration::from_secs(30), "it leaves the file alone", || {
        let log = cluster.log(2).split_off(before);
        // The node may read the file while it is catching up and has not applied the rollback yet.
        let reasons = ["equals an earlier configuration version", "matches the active configuration"];
        if reasons.iter().any(|reason| log.contains(reason)) { Ok(()) } else { Err(log) }
    });
    let current = get(cluster.admin(0), "/v1/config").unwrap();
    assert_eq!(current.header("etag"), Some(&*format!("\"{}\"", back["version"])));
    assert_eq!(get(cluster.web(0), "/first").unwrap().status, 200);
}

#[test]
fn gateway_file_is_rejected_until_a_referenced_file_exists() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("sorry.html");
    let text = format!(
        "policies: {{ pages: {{ error_pages: {{ '503': {{ file: '{}' }} }} }} }}
routes: [{{ name: a, respond: {{}}, policies: [pages] }}]",
        page.display()
    );
    let (mut cluster, _file) = cluster_with_gateway_file(1, &text, "");
    cluster.start_node(0);
    eventually(Duration::from_secs(60), "it names the page", || {
        let (_, table, _) = cluster.cli(None, &["config", "status"]);
        if table.contains("sorry.html") { Ok(()) } else { Err(table) }
    });
    std::fs::write(&page, "sorry").unwrap();
    cluster.signal(0, Signal::HUP);
    cluster.wait_until_ready();
}

#[test]
fn changed_unwatched_gateway_file_is_applied_on_sighup() {
    let service = TestService::start("echo");
    let (mut cluster, file) =
        cluster_with_gateway_file(1, &document_with_route("/first", service.address), ", watch: false");
    cluster.start_node(0);
    cluster.wait_until_ready();
    std::fs::write(&file, document_with_route("/second", service.address)).unwrap();
    cluster.signal(0, Signal::HUP);
    await_served(&cluster, "/second");
    cluster.stop(0);
    std::fs::write(&file, document_with_route("/third", service.address)).unwrap();
    cluster.start_node(0);
    cluster.await_log(0, &["changed while this node was stopped"], 1);
    await_served(&cluster, "/second");
    cluster.signal(0, Signal::HUP);
    await_served(&cluster, "/third");
}

#[test]
fn node_reports_an_invalid_gateway_file_and_is_ready_once_a_document_is_active() {
    let (mut cluster, file) = cluster_with_gateway_file(1, "routes: 7\n", "");
    cluster.start_node(0);
    let admin = cluster.admin(0);
    let expected_text = format!("{0} is not valid: `gogate check {0}` says why", file.display());
    eventually(Duration::from_secs(30), "it says what is wrong", || match get(admin, "/readyz?verbose") {
        Ok(response)
            if response.text().contains("[+] quorum") && response.text().contains(&expected_text) =>
        {
            assert_eq!(response.status, 503);
            assert!(response.text().contains("[-] config: there is no gateway document yet"));
            Ok(())
        }
        other => Err(format!("{other:?}")),
    });
    let refused = || {
        let (_, status) = json(admin, "GET", "/v1/config/status", "");
        let metrics = get(admin, "/metrics").unwrap().text();
        (
            status["nodes"]["n1"]["file_error"].as_str().map(str::to_owned),
            has_metric(&metrics, "gogate_gateway_file_refused 1"),
        )
    };
    assert_eq!(refused(), (Some(expected_text.clone()), true));
    let (_, table, _) = cluster.cli(None, &["config", "status"]);
    assert!(table.contains(&expected_text), "{table}");

    cluster.apply(0, "routes: []\n");
    assert_eq!(get(admin, "/readyz").unwrap().status, 200, "a document runs");
    assert_eq!(refused(), (Some(expected_text), true), "the file is as it was");
    let service = TestService::start("echo");
    std::fs::write(&file, document_with_route("/mended", service.address)).unwrap();
    await_served(&cluster, "/mended");
    eventually(Duration::from_secs(10), "nothing is wrong any more", || match refused() {
        (None, false) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn gateway_file_error_clears_once_the_document_can_be_activated() {
    let service = TestService::start("echo");
    let good = document_with_route("/", service.address);
    let (mut cluster, file) = cluster_with_gateway_file(1, &good, "");
    cluster.start_node(0);
    cluster.wait_until_ready();
    let comes_to = |refused: bool| {
        eventually(Duration::from_secs(20), &format!("refused: {refused}"), || {
            let text = get(cluster.admin(0), "/readyz?verbose").map_err(|error| error.to_string())?.text();
            if text.contains("was refused by n1: listener more") == refused { Ok(()) } else { Err(text) }
        });
    };
    for apply in [true, false] {
        let address = free_address();
        let taken = std::net::TcpListener::bind(address).unwrap();
        let next = with_listener(&good, address);
        std::fs::write(&file, &next).unwrap();
        comes_to(true);
        drop(taken);
        if apply {
            cluster.apply(0, &next);
        } else {
            cluster.signal(0, Signal::HUP);
        }
        comes_to(false);
    }
}

#[test]
fn a_node_that_starts_alone_serves_the_version_that_it_served_last() {
    let (mut cluster, service) = (TestCluster::start(3), TestService::start("echo"));
    cluster.apply(0, &document_with_route("/one", service.address));
    cluster.apply(0, &document_with_route("/two", service.address));
    for node in 0..3 {
        assert_eq!(get(cluster.web(node), "/two").unwrap().status, 200, "n{} serves it", node + 1);
    }
    (0..3).for_each(|node| cluster.kill(node));
    for node in 0..3 {
        cluster.start_node(node);
        eventually(Duration::from_secs(10), "it serves what it served last", || {
            match get(cluster.web(node), "/two") {
                Ok(response) if response.status == 200 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        assert_eq!(get(cluster.web(node), "/one").unwrap().status, 404, "not an older one");
        cluster.kill(node);
    }
}

#[test]
fn concurrent_applies_get_consecutive_versions() {
    let (cluster, service) = (TestCluster::start(3), TestService::start("echo"));
    let versions: Vec<u64> = std::thread::scope(|scope| {
        let applied: Vec<_> = (0..6)
            .map(|number| {
                let (cluster, address) = (&cluster, service.address);
                scope.spawn(move || {
                    let response =
                        cluster.apply(number % 3, &document_with_route(&format!("/{number}"), address));
                    response["version"].as_u64().unwrap()
                })
            })
            .collect();
        let mut versions: Vec<_> = applied.into_iter().map(|applied| applied.join().unwrap()).collect();
        versions.sort_unstable();
        versions
    });
    assert_eq!(versions, (1..=6).collect::<Vec<_>>());
}

#[test]
fn patch_changes_only_the_specified_keys() {
    let (cluster, service) = (TestCluster::start(3), TestService::start("echo"));
    let admin = cluster.admin(1);
    cluster.apply(0, &document_with_route("/one", service.address));
    let patch =
        |body: &str, headers: &[(&str, &str)]| call(admin, "PATCH", "/v1/config", headers, body).unwrap();
    let more = r#"{"services":{"echo":{"balance":"random"}},"routes":[{"name":"r","match":{"path":"/two"},"service":"echo"}]}"#;
    let response = patch(more, &[("content-type", "application/merge-patch+json")]);
    assert_eq!((response.status, &response.json()["version"]), (200, &2.into()), "{}", response.text());
    assert_eq!(get(cluster.web(2), "/two").unwrap().text(), "echo", "the endpoint and the listener are kept");
    assert_eq!(get(cluster.web(2), "/one").unwrap().status, 404);
    assert_eq!(patch(more, &[]).json()["changed"], false, "the same again is no version");

    assert_eq!(patch(r#"{"routes":null}"#, &[("if-match", "\"1\"")]).status, 412);
    assert_eq!(patch("{", &[]).status, 400);
    let wrong = patch(r#"{"services":{"echo":{"balance":"fair"}}}"#, &[]);
    assert_eq!((wrong.status, &wrong.json()["problems"][0]["path"]), (422, &"services.echo.balance".into()));
    let difference = get(admin, "/v1/config/diff?from=1&to=2").unwrap();
    assert!(difference.text().contains("+      \"balance\": \"random\""), "{}", difference.text());
    let removed = patch(r#"{"routes":null}"#, &[("if-match", "\"2\"")]);
    assert_eq!((removed.status, &removed.json()["version"]), (200, &3.into()), "{}", removed.text());
    assert_eq!(get(cluster.web(0), "/two").unwrap().status, 404);
}

#[test]
fn concurrent_patches_are_all_applied() {
    let cluster = TestCluster::start(3);
    cluster.apply(0, "routes: []\n");
    std::thread::scope(|scope| {
        for number in 0..6_usize {
            let admin = cluster.admin(number % 3);
            scope.spawn(move || {
                let body = format!(r#"{{"services":{{"s{number}":{{}}}}}}"#);
                let response = call(admin, "PATCH", "/v1/config?timeout=60s", &[], &body).unwrap();
                assert_eq!(response.status, 200, "{}", response.text());
            });
        }
    });
    let services = &get(cluster.admin(0), "/v1/config").unwrap().json()["services"];
    assert_eq!(services.as_object().unwrap().len(), 6, "{services}");
}

#[test]
fn a_listener_moves_between_one_interface_and_all_on_the_same_port() {
    let (cluster, port) = (TestCluster::start(1), free_address().port());
    for ip in ["0.0.0.0", "127.0.0.1", "0.0.0.0"] {
        cluster.apply(0, &format!("listeners: {{ moved: {{ address: '{ip}:{port}' }} }}\nroutes: [{{ name: all, respond: {{}} }}]"));
        assert_eq!(get(([127, 0, 0, 1], port).into(), "/").unwrap().status, 200);
        assert_eq!(get(([127, 0, 0, 2], port).into(), "/").is_ok(), ip == "0.0.0.0");
    }
}
