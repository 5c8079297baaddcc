//! Tests backup, restore and recovery from a single data directory, on real nodes.

mod releases;
mod withdrawals;

use std::{io::Write, net::TcpStream, time::Duration};

use crate::harness::{TestCluster, call, eventually, get, gogate, json, run};

const TIMEOUT: Duration = Duration::from_secs(60);

const DOCUMENT: &str = "listeners: { web: { address: \"127.0.0.1:8080\" } }\n\
    routes: [{ name: hi, match: { path: /hi }, respond: { status: 200, body: hi } }]\n";

fn path_str(path: &std::path::Path) -> &str {
    path.to_str().unwrap()
}

/// Runs a command that must succeed, and returns its output and its diagnostics.
#[track_caller]
fn cli(cluster: &TestCluster, command: &str) -> (String, String) {
    let (code, output, diagnostics) = cluster.cli(None, &command.split(' ').collect::<Vec<_>>());
    assert_eq!(code, Some(0), "{command}: {diagnostics}");
    (output, diagnostics)
}

#[test]
fn backup_can_be_restored_into_another_cluster() {
    let old = TestCluster::start(1);
    old.apply(0, DOCUMENT);
    for at in 0..20 {
        old.register(0, &format!("i{at}"), "api", "127.0.0.1:1".parse().unwrap());
    }
    let file = old.dir.path().join("backup");
    let (code, out, error) = old.cli(None, &["cluster", "backup", path_str(&file), "-o", "json"]);
    assert_eq!(code, Some(0), "{error}");
    let about: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((&about["instances"], &about["version"]), (&20.into(), &1.into()));
    assert!(!old.dir.path().join("backup.partial").exists());

    let new = TestCluster::start(3);
    let mut damaged = std::fs::read(&file).unwrap();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    let broken = old.dir.path().join("broken");
    std::fs::write(&broken, damaged).unwrap();
    let (code, _, error) = new.cli(None, &["cluster", "restore", path_str(&broken)]);
    assert_eq!(code, Some(1));
    assert!(error.contains("checksum"), "{error}");
    let (code, _, error) = new.cli(Some(1), &["cluster", "restore", path_str(&file)]);
    assert_eq!(code, Some(0), "{error}");
    for node in 0..3 {
        eventually(TIMEOUT, "it serves what was restored", || match get(new.web(node), "/hi") {
            Ok(response) if response.text() == "hi" => Ok(()),
            other => Err(format!("{other:?}")),
        });
        assert_eq!(new.instances(node).unwrap().len(), 20);
    }
    // Restoring into a non-empty cluster requires `--force`.
    let (code, _, error) = new.cli(Some(2), &["cluster", "restore", path_str(&file)]);
    assert_eq!(code, Some(1));
    assert!(error.contains("20 instances"), "{error}");
    let (code, _, error) = new.cli(Some(2), &["cluster", "restore", path_str(&file), "--force"]);
    assert_eq!(code, Some(0), "{error}");
    assert_eq!(new.status(0).unwrap()["nodes"].as_array().unwrap().len(), 3);
    let next = new.apply(0, &DOCUMENT.replace("/hi", "/ho"));
    assert!(next["version"].as_u64() >= Some(3), "{next}");
}

#[test]
fn a_restore_names_the_node_that_lacks_a_file_of_the_document() {
    let old = TestCluster::start(1);
    let [file, page] = ["backup", "sorry.html"].map(|name| old.dir.path().join(name));
    std::fs::write(&page, "sorry").unwrap();
    old.apply(
        0,
        &format!(
            "{DOCUMENT}policies: {{ pages: {{ error_pages: {{ '503': {{ file: {} }} }} }} }}",
            path_str(&page)
        ),
    );
    assert_eq!(old.cli(None, &["cluster", "backup", path_str(&file)]).0, Some(0));
    std::fs::remove_file(&page).unwrap();
    let (_, preview) = cli(&TestCluster::start(1), &format!("cluster restore {} --dry-run", path_str(&file)));
    assert!(
        preview.contains("n1 cannot run the backup's document") && preview.contains("sorry.html"),
        "{preview}"
    );
    let (code, _, error) = TestCluster::start(1).cli(None, &["cluster", "restore", path_str(&file)]);
    assert_eq!(code, Some(0), "{error}");
    assert!(error.contains("n1: failed: policy pages") && error.contains("sorry.html"), "{error}");
}

#[test]
fn a_checked_restore_changes_nothing_until_all_nodes_can_run_the_document() {
    let cluster = TestCluster::start(1);
    let [file, page] = ["backup", "sorry.html"].map(|name| cluster.dir.path().join(name));
    std::fs::write(&page, "sorry").unwrap();
    let policies =
        format!("policies: {{ pages: {{ error_pages: {{ '503': {{ file: {} }} }} }} }}", path_str(&page));
    cluster.apply(0, &format!("{DOCUMENT}{policies}"));
    assert_eq!(cluster.cli(None, &["cluster", "backup", path_str(&file)]).0, Some(0));
    cluster.apply(0, DOCUMENT);
    std::fs::remove_file(&page).unwrap();
    let restore = || cluster.cli(None, &["cluster", "restore", path_str(&file), "--force", "--check-nodes"]);
    let is_restored = || cluster.cli(None, &["config", "get"]).1.contains("sorry.html");

    let (code, _, error) = restore();
    assert!(code == Some(1) && error.contains("n1 cannot run") && error.contains("sorry.html"), "{error}");
    assert!(!is_restored());

    std::fs::write(&page, "sorry").unwrap();
    let (code, _, error) = restore();
    assert!(code == Some(0) && is_restored(), "{error}");
}

#[test]
fn restoring_a_backup_twice_does_not_reuse_indexes() {
    let old = TestCluster::start(1);
    let file = old.dir.path().join("backup");
    assert_eq!(old.cli(None, &["cluster", "backup", path_str(&file)]).0, Some(0));
    let [first, second] = [(); 2].map(|()| {
        let new = TestCluster::start(1);
        assert_eq!(new.cli(None, &["cluster", "restore", path_str(&file)]).0, Some(0));
        new.register(0, "i", "api", "127.0.0.1:1".parse().unwrap())["index"].as_u64().unwrap()
    });
    assert!(first < second && second < 1 << 53, "exact in JavaScript, too: {first}, {second}");
}

#[test]
fn node_rejects_an_invalid_restore_body() {
    let cluster = TestCluster::start(1);
    for body in ["", "gogatebk", "not a backup at all, of some length"] {
        let (status, response) = json(cluster.admin(0), "POST", "/v1/cluster/restore", body);
        assert_eq!(status, 400, "{response}");
        assert!(response["detail"].as_str().unwrap().contains("nothing was changed"), "{response}");
    }
    let backup = call(cluster.admin(0), "GET", "/v1/cluster/backup?stale", &[], "").unwrap();
    assert_eq!(backup.header("content-type"), Some("application/octet-stream"));
    assert!(backup.body.starts_with(b"gogatebk"));
}

#[test]
fn a_node_reports_a_restore_from_its_first_byte_to_its_end() {
    let cluster = TestCluster::start(1);
    let expect_running = |running: bool| {
        let (_, status) = json(cluster.admin(0), "GET", "/v1/cluster/restore", "");
        if status["running"] == running { Ok(()) } else { Err(status.to_string()) }
    };
    expect_running(false).unwrap();
    let mut upload = TcpStream::connect(cluster.admin(0)).unwrap();
    let head =
        "POST /v1/cluster/restore?timeout=60s HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n";
    upload.write_all(head.as_bytes()).unwrap();
    eventually(TIMEOUT, "the restore is reported", || expect_running(true));
    drop(upload);
    eventually(TIMEOUT, "the abandoned restore has ended", || expect_running(false));
}

#[test]
fn every_node_writes_a_snapshot_when_asked() {
    let cluster = TestCluster::start(3);
    cluster.register(0, "i", "api", "127.0.0.1:1".parse().unwrap());
    let (status, response) = json(cluster.admin(1), "POST", "/v1/cluster/snapshot", "");
    assert_eq!(status, 200);
    assert!(
        response["nodes"].as_object().unwrap().values().all(|index| index.as_u64() > Some(0)),
        "{response}"
    );
    for node in 0..3 {
        assert_eq!(std::fs::read_dir(cluster.data_dir(node).join("snapshots")).unwrap().count(), 1);
    }
}

#[test]
fn recovery_from_one_data_directory_requires_confirmation() {
    let mut cluster = TestCluster::start(3);
    cluster.apply(0, DOCUMENT);
    cluster.register(0, "i", "api", "127.0.0.1:1".parse().unwrap());
    cluster.register(2, "j", "api", "127.0.0.1:1".parse().unwrap());
    let folder = cluster.data_dir(2);
    let recover = |more: &[&str]| {
        run(gogate().args(["cluster", "recover", "--data-dir", path_str(&folder)]).args(more))
    };
    let (code, _, error) = recover(&["--confirm", "test"]);
    assert_eq!(code, Some(1));
    assert!(error.contains("another gogate is using this folder"), "{error}");
    for node in 0..3 {
        cluster.kill(node);
    }
    let (code, out, error) = recover(&[]);
    assert_eq!(code, Some(0), "{error}");
    assert!(out.contains("2 instances, document version 1") && out.contains("is lost"), "{out}");
    assert!(out.contains("--confirm test"), "{out}");
    let (code, _, error) = recover(&["--confirm", "tset"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("nothing was changed"), "{error}");
    let (code, out, error) = recover(&["--confirm", "test"]);
    assert_eq!(code, Some(0), "{error}");
    assert!(out.contains("only member"), "{out}");

    cluster.start_node(2);
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(2).unwrap().len(), 2);
    assert_eq!(get(cluster.web(2), "/hi").unwrap().status, 200);
    cluster.wipe(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(0).unwrap().len(), 2);
    assert_eq!(cluster.status(2).unwrap()["nodes"].as_array().unwrap().len(), 2);
}

#[test]
fn a_restore_names_the_lifted_bans_that_it_brings_back() {
    let cluster = TestCluster::start(1);
    let file = cluster.dir.path().join("backup");
    cli(&cluster, "ban add --network 192.0.2.0/24");
    cli(&cluster, &format!("cluster backup {}", path_str(&file)));
    let preview = || cli(&cluster, &format!("cluster restore {} --dry-run", path_str(&file))).1;
    assert!(!preview().contains("bans that were lifted"));
    cli(&cluster, "ban remove --network 192.0.2.0/24");
    assert!(preview().contains("bans that were lifted: 192.0.2.0/24"), "{}", preview());
}
