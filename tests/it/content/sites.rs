//! Tests published sites on real nodes.

use std::{fs, net::TcpListener, time::Duration};

use gogate_cluster::{
    Cluster, ClusterConfig, Timers,
    state::{FORMAT, RecordWrite, Table},
};
use rustix::process::Signal;
use serde_json::json;

use super::files::{PAGE, document, fetch, write_files};
use crate::harness::{
    TestCluster, eventually, get,
    guarded::{SecuredNode, new_token},
    has_metric, json,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command, and returns its diagnostics as the result or as the error.
pub(crate) fn command(cluster: &TestCluster, arguments: &[&str]) -> Result<String, String> {
    let (code, _, diagnostics) = cluster.cli(None, arguments);
    if code == Some(0) { Ok(diagnostics) } else { Err(diagnostics) }
}

fn publish_with(cluster: &TestCluster, files: &[(&str, &str)], options: &[&str]) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    write_files(directory.path(), files);
    command(cluster, &[&["site", "publish", directory.path().to_str().unwrap()], options].concat())
}

#[track_caller]
pub(crate) fn publish(cluster: &TestCluster, files: &[(&str, &str)]) -> String {
    publish_with(cluster, files, &["--name", "shop"]).unwrap()
}

pub(crate) fn start_with_route(nodes: usize) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    cluster.apply(0, &document(&json!({ "site": "shop" })));
    cluster
}

#[track_caller]
pub(crate) fn await_content(cluster: &TestCluster, node: usize, path: &str, content: &str) {
    eventually(TIMEOUT, "the node serves the file", || match get(cluster.web(node), path) {
        Ok(response) if response.text() == content => Ok(()),
        other => Err(format!("{:?}", other.map(|response| response.status))),
    });
}

#[test]
fn a_wrong_directory_and_a_misspelled_site_cause_warnings() {
    let cluster = TestCluster::start(1);
    assert!(publish(&cluster, &[("dist/index.html", "1")]).contains("/dist?"));
    assert!(!publish(&cluster, &[("index.html", "1"), ("a/index.html", "2")]).contains("warning"));
    let file = cluster.dir.path().join("gateway.json");
    let apply = |site| {
        fs::write(&file, document(&json!({ "site": site }))).unwrap();
        command(&cluster, &["config", "apply", file.to_str().unwrap()]).unwrap()
    };
    assert!(apply("shp").contains("respond with 503; did you mean `shop`?"));
    assert!(!apply("shop").contains("503"));
}

#[test]
fn all_nodes_switch_together_and_retain_the_scripts_of_the_previous_version() {
    let mut cluster = start_with_route(3);
    assert_eq!(fetch(cluster.web(0), "/", &[]).status, 503);
    publish(
        &cluster,
        &[
            ("index.html", "1"),
            ("index.html.gz", "old"),
            ("1.js", "script"),
            ("old.html", ""),
            ("logo", "same"),
        ],
    );
    let diagnostics = publish(&cluster, &[("index.html", "2"), ("logo", "same"), (".env", "private")]);
    assert!(diagnostics.contains("uploading 1 of 2 files"), "{diagnostics}");
    for web in (0..3).map(|node| cluster.web(node)) {
        assert_eq!(fetch(web, "/", &[("accept-encoding", "gzip")]).text(), "2");
        assert_eq!(fetch(web, "/1.js", &[]).text(), "script");
        assert_eq!(fetch(web, "/old.html", &[PAGE]).status, 404);
    }
    command(&cluster, &["site", "rollback", "shop"]).unwrap();
    assert_eq!([0, 1, 2].map(|node| fetch(cluster.web(node), "/", &[]).text()), ["1"; 3]);
    assert!(has_metric(
        &fetch(cluster.admin(1), "/metrics", &[]).text(),
        "gogate_site_version{site=\"shop\"} 1"
    ));
    assert!(command(&cluster, &["site", "rollback", "shop"]).unwrap_err().contains("no earlier version"));

    cluster.stop(0);
    let diagnostics = publish(&cluster, &[("index.html", "3")]);
    assert!(diagnostics.contains("n1") && diagnostics.contains(": logo; to withdraw one"), "{diagnostics}");
    cluster.kill(1);
    cluster.kill(2);
    cluster.start_node(2);
    await_content(&cluster, 2, "/logo", "same");
    cluster.start_node(0);
    await_content(&cluster, 0, "/", "3");
}

#[test]
fn promotions_and_publications_wait_until_a_majority_has_the_files() {
    let mut cluster = start_with_route(1);
    publish(&cluster, &[("index.html", "1")]);
    let new = cluster.prepare_joining_node("learner");
    // A file in place of the directory keeps the node from storing sites.
    let (store, moved) = (cluster.data_dir(new).join("sites"), cluster.dir.path().join("moved"));
    write_files(&cluster.data_dir(new), &[("sites", "")]);
    cluster.start_node(new);
    eventually(TIMEOUT, "the node is added", || {
        command(&cluster, &["cluster", "add", cluster.peer(new), "--learner"])
    });
    eventually(TIMEOUT, "the promotion is delayed", || {
        let (status, problem) =
            json(cluster.admin(0), "POST", "/v1/cluster/members/2/promote?timeout=1s", "");
        assert_ne!(status, 200);
        if problem.to_string().contains("published sites") { Ok(()) } else { Err(problem.to_string()) }
    });
    fs::remove_file(&store).unwrap();
    await_content(&cluster, new, "/", "1");
    command(&cluster, &["cluster", "promote", "n2"]).unwrap();

    fs::rename(&store, moved).unwrap();
    fs::write(&store, "").unwrap();
    let manifest =
        json!({ "files": [{ "path": "other", "sha256": gogate::config::sha256_hex("1"), "size": 1 }] });
    let (status, problem) =
        json(cluster.admin(0), "PUT", "/v1/sites/shop?timeout=500ms", &manifest.to_string());
    assert_eq!(status, 503, "{problem}");
    assert_eq!(json(cluster.admin(0), "GET", "/v1/sites", "").1[0]["version"], 1);
}

#[test]
fn a_backup_restores_all_versions_unless_it_is_damaged() {
    let (old, new) = (start_with_route(1), TestCluster::start(2));
    let large: String = (0..200_000).map(|number| number.to_string()).collect();
    publish(&old, &[("index.html", "1")]);
    publish(&old, &[("index.html", &large), ("empty", "")]);
    let file = old.dir.path().join("backup").display().to_string();
    command(&old, &["cluster", "backup", &file]).unwrap();
    let restore = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        command(&new, &["cluster", "restore", &file])
    };
    let intact = fs::read(&file).unwrap();
    let truncated = &intact[..intact.len() - 1];
    assert!(restore(truncated).unwrap_err().contains("truncated"));
    restore(&[truncated, b"\xff"].concat()).unwrap_err();
    restore(&intact).unwrap();
    await_content(&new, 1, "/", &large);
    command(&new, &["site", "rollback", "shop"]).unwrap();
    assert_eq!(fetch(new.web(1), "/", &[]).text(), "1");
}

#[test]
fn a_team_publishes_and_serves_only_its_own_sites() {
    let mut node = SecuredNode::start();
    let team = new_token(
        node.tokens_file().to_str().unwrap(),
        &["--name", "ci", "--role", "write", "--part", "team"],
    );
    node.cluster.signal(0, Signal::HUP);
    eventually(TIMEOUT, "the token is known", || command(&node.cluster, &["site", "list", "--token", &team]));
    node.tokens.push(("team", team));
    assert_eq!(
        node.json("write", "PUT", "/v1/config?timeout=30s", &document(&json!({ "site": "shop" }))).0,
        200
    );
    let publish = |caller, site| {
        publish_with(&node.cluster, &[("a", "")], &["--name", site, "--token", node.token(caller)])
    };
    assert!(publish("team", "shop").unwrap_err().contains("already names the site"));
    publish("write", "shop").unwrap();
    publish("team", "own").unwrap();
    assert!(publish("team", "shop").unwrap_err().contains("the part `team` only"));
    assert_eq!(
        ["team", "write"].map(|caller| node.json(caller, "DELETE", "/v1/sites/shop", "").0),
        [403, 409]
    );
    assert_eq!(node.json("team", "DELETE", "/v1/sites/own", "").0, 204);
    for (files, status) in [("site: shop", 403), ("root: www", 403), ("site: own", 200)] {
        let part = format!("routes: [{{ name: team, match: {{ host: team.test }}, files: {{ {files} }} }}]");
        assert_eq!(node.json("team", "PUT", "/v1/config/parts/team?timeout=30s", &part).0, status, "{files}");
    }
}

/// Stores a site that no release can decode, in the data directory of a single node that is stopped.
fn store_unreadable_site(cluster: &TestCluster, name: &str) {
    let peer = cluster.peer(0).to_owned();
    let config = ClusterConfig {
        name: "n1".to_owned(),
        data_dir: cluster.data_dir(0),
        cluster_name: "test".to_owned(),
        expect: 1,
        peers: vec![peer.clone()],
        learner: false,
        temporary: false,
        listener: Some(TcpListener::bind(&peer).unwrap()),
        unauthenticated_connections_max: 16,
        advertise: peer,
        admin: String::new(),
        secret: None,
        tls: None,
        build: "test".to_owned(),
        format: FORMAT,
        timers: Timers::default(),
        waits_for: tokio::sync::watch::Sender::default(),
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = runtime.block_on(Cluster::start(config)).unwrap();
    eventually(TIMEOUT, "the record is written", || {
        let writes = vec![RecordWrite::put(Table::Sites, name, "unreadable")];
        runtime.block_on(node.write_records(writes, TIMEOUT)).map_err(|error| error.to_string())
    });
    runtime.block_on(node.shutdown());
}

#[test]
fn an_unreadable_site_is_neither_replaced_nor_left_out_of_a_backup_until_it_is_deleted() {
    let mut cluster = TestCluster::start(1);
    publish(&cluster, &[("index.html", "1")]);
    cluster.stop(0);
    store_unreadable_site(&cluster, "shop");
    cluster.start_node(0);
    cluster.wait_until_ready();
    let file = cluster.dir.path().join("backup").display().to_string();
    let back_up = || command(&cluster, &["cluster", "backup", &file]);
    let publish_again = || publish_with(&cluster, &[("index.html", "2")], &["--name", "shop"]);
    for refusal in [back_up().unwrap_err(), publish_again().unwrap_err()] {
        assert!(refusal.contains("cannot read the record `shop`"), "{refusal}");
    }
    command(&cluster, &["site", "delete", "shop"]).unwrap();
    back_up().unwrap();
    publish_again().unwrap();
}

#[test]
fn an_invalid_or_incomplete_manifest_publishes_nothing() {
    let cluster = TestCluster::start(1);
    let hash = "a".repeat(64);
    for (path, hash, size, status) in
        [("../a", &*hash, 1, 422), ("a", "ä", 1, 422), ("a", &hash, 1_u64 << 31, 422), ("a", &hash, 1, 412)]
    {
        let manifest = json!({ "files": [{ "path": path, "sha256": hash, "size": size }] }).to_string();
        assert_eq!(json(cluster.admin(0), "PUT", "/v1/sites/shop", &manifest).0, status, "{manifest}");
    }
    assert_eq!(json(cluster.admin(0), "GET", "/v1/sites", "").1, json!([]));
}
