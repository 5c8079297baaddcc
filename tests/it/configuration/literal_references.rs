//! Tests that `${secret:NAME}` and `${var:NAME}` stay literal text in documents that release 0.3.0 stored.

use std::path::{Path, PathBuf};

use crate::{
    harness::{TestCluster, call, eventually, get, json},
    project::released::{SOON, copy},
};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/literal-references").join(name)
}

#[track_caller]
fn assert_served_literally(cluster: &TestCluster, version: &str) {
    let response = get(cluster.web(0), "/").unwrap();
    assert_eq!(response.text(), format!("{version}: ${{var:name}} costs $${{var:price}}"));
    assert_eq!(response.header("x-template"), Some("${secret:token}"));
    assert_eq!(response.header("x-prefixed"), Some("Bearer ${secret:token}"));
}

fn patch(cluster: &TestCluster, patch: &str) -> (u16, String) {
    let headers = [("content-type", "application/merge-patch+json")];
    let response = call(cluster.admin(0), "PATCH", "/v1/config?timeout=20s", &headers, patch).unwrap();
    (response.status, response.text())
}

fn assert_can_be_patched_and_rolled_back(cluster: &TestCluster, service: &str) {
    let (status, text) = patch(cluster, &format!(r#"{{"services":{{"{service}":{{}}}}}}"#));
    assert_eq!(status, 200, "{text}");
    assert_served_literally(cluster, "second");
    for (version, expected) in [(1, "first"), (2, "second")] {
        let request = format!(r#"{{"version":{version}}}"#);
        let (status, applied) = json(cluster.admin(0), "POST", "/v1/config/rollback?timeout=20s", &request);
        assert_eq!(status, 200, "{applied}");
        assert_served_literally(cluster, expected);
    }
}

#[test]
fn literal_references_survive_a_held_format_and_the_upgrade() {
    let mut cluster = TestCluster::prepare(1);
    let node_file = std::fs::read_to_string(cluster.file(0)).unwrap();
    std::fs::write(cluster.file(0), node_file.replace("name: test", "name: n1")).unwrap();
    copy(&fixture("data"), &cluster.data_dir(0));
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(cluster.status(0).unwrap()["format"], 6);
    assert_served_literally(&cluster, "second");
    assert_can_be_patched_and_rolled_back(&cluster, "during-hold");
    let (status, refusal) = patch(
        &cluster,
        r#"{"routes":[{"name":"a","match":{"headers":{"x-key":"${secret:key}"}},"respond":{}}]}"#,
    );
    assert!(status == 409 && refusal.contains("requires the storage format 7"), "{status} {refusal}");

    assert_eq!(cluster.cli(Some(0), &["cluster", "upgrade", "--finish"]).0, Some(0));
    eventually(SOON, "the document is migrated", || {
        assert_served_literally(&cluster, "second");
        let document = get(cluster.admin(0), "/v1/config").unwrap().text();
        if document.contains("Bearer $${secret:token}") { Ok(()) } else { Err(document) }
    });
    assert_eq!(json(cluster.admin(0), "PUT", "/v1/secrets/token?timeout=30s", "confidential").0, 200);
    assert_can_be_patched_and_rolled_back(&cluster, "afterwards");
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_served_literally(&cluster, "second");
}

#[test]
fn literal_references_survive_a_restore() {
    let cluster = TestCluster::start(1);
    let (code, _, error) =
        cluster.cli(Some(0), &["cluster", "restore", &fixture("cluster.backup").display().to_string()]);
    assert_eq!(code, Some(0), "{error}");
    assert_served_literally(&cluster, "second");
    assert_can_be_patched_and_rolled_back(&cluster, "afterwards");
}

#[test]
fn a_restored_reference_to_a_lost_secret_never_becomes_a_credential() {
    let cluster = TestCluster::start(1);
    assert_eq!(json(cluster.admin(0), "PUT", "/v1/secrets/key?timeout=30s", "confidential").0, 200);
    cluster.apply(0, r#"routes: [{ name: a, match: { headers: { x-key: "${secret:key}" } }, respond: {} }]"#);
    let mut source = cluster;
    // The second backup has the reference, but no secret.
    for _ in 0..2 {
        let (target, file) = (TestCluster::start(1), source.dir.path().join("backup").display().to_string());
        assert_eq!(source.cli(Some(0), &["cluster", "backup", &file]).0, Some(0));
        target.cli(Some(0), &["cluster", "restore", &file, "--without-secrets"]);
        source = target;
    }
    assert!(get(source.admin(0), "/v1/config").unwrap().text().contains("\"${secret:key}\""));
}
