//! Tests a node that starts while a file or port of its document is unavailable. Affected routes fail closed,
//! and the others keep working.

use std::{fs, net::TcpListener, time::Duration};

use tonic_health::pb::health_check_response::ServingStatus;

use crate::{
    admin::grpc::health,
    authentication::keys_and_passwords::BCRYPT_HASH,
    harness::{TestCluster, eventually, free_address, get, has_metric},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Asserts that `path` returns 503 without revealing the missing file.
fn assert_fails_closed(cluster: &TestCluster, node: usize, path: &str) {
    let response = get(cluster.web(node), path).unwrap();
    assert_eq!(response.status, 503, "{}", response.text());
    assert!(!response.text().contains("users"), "the reason is for the operator: {}", response.text());
}

#[test]
fn missing_users_file_fails_closed_without_affecting_other_routes() {
    let mut cluster = TestCluster::start(1);
    let [users, page] = ["users", "sorry.html"].map(|name| cluster.dir.path().join(name));
    fs::write(&page, "<p>sorry</p>").unwrap();
    // Apply an earlier version with an unprotected route, which the node must never fall back to.
    cluster.apply(0, "listeners: { web: { address: '127.0.0.1:0' } }\nroutes: [{ name: admin, match: { path: /admin }, respond: { body: open } }]\n");
    fs::write(&users, format!("a:{BCRYPT_HASH}\n")).unwrap();
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
         policies:\n  login: {{ basic_auth: {{ users_file: {} }} }}\n  pages: {{ compress: {{}}, error_pages: {{ '404': {{ file: {} }} }} }}\n\
         routes:\n  - {{ name: admin, match: {{ path: /admin }}, respond: {{ body: open }}, policies: [login] }}\n  \
         - {{ name: other, match: {{ path: /other }}, respond: {{ body: other }}, policies: [pages] }}\n",
        users.display(),
        page.display()
    );
    cluster.apply(0, &document);
    let wants_login = |cluster: &TestCluster| {
        eventually(TIMEOUT, "the route requires authentication", || match get(cluster.web(0), "/admin") {
            Ok(response) if response.status == 401 => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    wants_login(&cluster);
    let away = users.with_extension("away");
    // Run twice to check that the first recovery leaves no stale state.
    for _ in 0..2 {
        cluster.stop(0);
        fs::rename(&users, &away).unwrap();
        fs::remove_file(&page).unwrap();
        cluster.start_node(0);
        cluster.wait_until_ready();
        assert_fails_closed(&cluster, 0, "/admin");
        assert_eq!(get(cluster.web(0), "/other").unwrap().text(), "other");
        let report = get(cluster.admin(0), "/readyz?verbose").unwrap().text();
        assert!(report.contains("policy login") && report.contains("/users"), "{report}");
        let (_, _, report) = cluster.cli(None, &["cluster", "status"]);
        assert!(report.contains("n1") && report.contains("policy login"), "{report}");
        let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
        assert!(has_metric(&metrics, "gogate_document_parts_failed{part=\"policy login\"} 1"), "{metrics}");

        fs::rename(&away, &users).unwrap();
        fs::write(&page, "<p>sorry</p>").unwrap();
        wants_login(&cluster);
        eventually(TIMEOUT, "nothing is said to fail any more", || {
            let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
            if metrics.contains("gogate_document_parts_failed{") { Err(metrics) } else { Ok(()) }
        });
    }
}

#[test]
fn grpc_health_and_readyz_both_fail_if_only_another_node_runs_the_whole_document() {
    let mut cluster = TestCluster::start(2);
    cluster
        .apply(0, "listeners: { web: { address: '127.0.0.1:0' } }\nroutes: [{ name: all, respond: {} }]\n");
    cluster.stop(1);
    let _taken = TcpListener::bind(cluster.web(1)).unwrap();
    cluster.start_node(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    eventually(TIMEOUT, "both probes fail", || {
        let report = get(cluster.admin(1), "/readyz?verbose").map_err(|error| error.to_string())?;
        let has_better_peer = report.status == 503 && report.text().contains("another node runs all of it");
        match runtime.block_on(health(cluster.admin(1), "")) {
            Ok(ServingStatus::NotServing) if has_better_peer => Ok(()),
            status => Err(format!("{status:?}: {}", report.text())),
        }
    });
}

#[test]
fn a_listener_whose_port_is_taken_opens_once_it_is_free() {
    let mut cluster = TestCluster::start(1);
    let other = free_address();
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }}, other: {{ address: '{other}' }} }}\n\
         routes: [{{ name: all, respond: {{ body: hello }} }}]\n"
    );
    cluster.apply(0, &document);
    assert_eq!(get(other, "/").unwrap().text(), "hello");
    cluster.stop(0);
    let taken = TcpListener::bind(other).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "hello");
    drop(taken);
    eventually(TIMEOUT, "the listener opens", || match get(other, "/") {
        Ok(response) if response.text() == "hello" => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_node_that_already_lacks_a_listener_does_not_block_changes() {
    let mut cluster = TestCluster::start(3);
    let document = |body: &str| {
        format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\nroutes: [{{ name: a, respond: {{ body: {body} }} }}]"
        )
    };
    cluster.apply(0, &document("old"));
    cluster.stop(2);
    let occupier = TcpListener::bind(cluster.web(2)).unwrap();
    cluster.start_node(2);
    cluster.await_log(2, &["cannot activate one part"], 1);
    let response =
        crate::harness::call(cluster.admin(0), "PUT", "/v1/config", &[], &document("new")).unwrap();
    assert_ne!(response.status, 409, "{}", response.text());
    drop(occupier);
    for node in [0, 2] {
        eventually(TIMEOUT, "the node runs the change", || match get(cluster.web(node), "/") {
            Ok(response) if response.text() == "new" => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}
