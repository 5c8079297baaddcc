//! Tests how nodes handle damaged files, lost versions and interrupted uploads of published sites.

use std::{fs, io::Write, net::TcpStream, path::PathBuf, time::Duration};

use gogate::config::sha256_hex;
use serde_json::json;

use super::{
    files::fetch,
    sites::{await_content, command, publish, start_with_route},
};
use crate::harness::{TestCluster, eventually, has_metric, json};

const TIMEOUT: Duration = Duration::from_secs(60);

fn stored_file(cluster: &TestCluster, node: usize, content: &str) -> PathBuf {
    cluster.data_dir(node).join("sites").join(sha256_hex(content))
}

fn damage(cluster: &TestCluster, node: usize, content: &str) {
    fs::write(stored_file(cluster, node, content), format!("!{}", &content[1..])).unwrap();
}

#[track_caller]
fn await_metric(cluster: &TestCluster, line: &str) {
    eventually(TIMEOUT, line, || {
        has_metric(&fetch(cluster.admin(0), "/metrics", &[]).text(), line)
            .then_some(())
            .ok_or_else(String::new)
    });
}

#[test]
fn a_request_a_backup_and_the_background_pass_each_replace_a_damaged_file() {
    let cluster = start_with_route(2);
    let large = "large".repeat(20_000);
    publish(
        &cluster,
        &[("index.html", "small"), ("large.js", &large), ("a", "for the backup"), ("b", "never requested")],
    );
    for content in ["small", &large, "never requested"] {
        damage(&cluster, 0, content);
    }
    for (path, content) in [("/", "small"), ("/large.js", &large)] {
        let response = fetch(cluster.web(0), path, &[]);
        assert!(response.status == 503 || response.text() == content, "{path}");
        await_content(&cluster, 0, path, content);
    }
    await_metric(&cluster, "gogate_site_files_repaired_total 3");
    damage(&cluster, 0, "for the backup");
    let backup = cluster.dir.path().join("backup").display().to_string();
    command(&cluster, &["cluster", "backup", &backup]).unwrap();
    assert_eq!(fs::read_to_string(stored_file(&cluster, 0, "for the backup")).unwrap(), "for the backup");
}

#[test]
fn a_single_node_serves_its_other_files_until_a_publication_replaces_the_damaged_file() {
    let cluster = start_with_route(1);
    publish(&cluster, &[("index.html", "old")]);
    let files = [("index.html", "new"), ("app.js", "script")];
    publish(&cluster, &files);
    damage(&cluster, 0, "script");
    assert_eq!(fetch(cluster.web(0), "/app.js", &[]).status, 503);
    await_metric(&cluster, "gogate_site_files_damaged 1");
    assert_eq!(fetch(cluster.web(0), "/", &[]).text(), "new");
    assert!(publish(&cluster, &files).contains("uploading 1 of 2 files"));
    assert_eq!(fetch(cluster.web(0), "/app.js", &[]).text(), "script");
}

#[test]
fn a_lost_old_version_is_marked_and_does_not_block_a_backup() {
    let mut cluster = start_with_route(1);
    publish(&cluster, &[("index.html", "old")]);
    publish(&cluster, &[("index.html", "new")]);
    let is_lost = |cluster: &TestCluster, expected: bool| {
        eventually(TIMEOUT, "the mark changes", || {
            let sites = json(cluster.admin(0), "GET", "/v1/sites", "").1;
            if sites[0]["versions"][1]["lost"] == expected { Ok(()) } else { Err(sites.to_string()) }
        });
    };
    let file = stored_file(&cluster, 0, "old");
    cluster.stop(0);
    fs::remove_file(&file).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    is_lost(&cluster, true);
    assert!(command(&cluster, &["site", "rollback", "shop"]).unwrap_err().contains("version 1 are lost"));
    command(&cluster, &["cluster", "backup", &cluster.dir.path().join("backup").display().to_string()])
        .unwrap();

    cluster.stop(0);
    fs::write(&file, "old").unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    is_lost(&cluster, false);
}

#[test]
fn an_interrupted_upload_keeps_its_complete_files() {
    let cluster = TestCluster::start(1);
    let contents: Vec<String> = (0..100).map(|number| format!("{number:04}").repeat(1000)).collect();
    let mut pack = Vec::new();
    for content in &contents {
        let hash = sha256_hex(content);
        pack.extend((0..64).step_by(2).map(|at| u8::from_str_radix(&hash[at..at + 2], 16).unwrap()));
        pack.extend((content.len() as u64).to_be_bytes().into_iter().chain(content.bytes()));
    }
    let mut connection = TcpStream::connect(cluster.admin(0)).unwrap();
    write!(
        connection,
        "POST /v1/sites/shop/contents HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
        pack.len()
    )
    .unwrap();
    connection.write_all(&pack[..pack.len() - 1]).unwrap();
    // A node may drop a request whose connection is closed, so wait until the node has begun to store the files.
    eventually(TIMEOUT, "the upload has begun", || {
        let count = fs::read_dir(cluster.data_dir(0).join("sites")).map_or(0, Iterator::count);
        if count > 50 { Ok(()) } else { Err(count.to_string()) }
    });
    drop(connection);
    let files: Vec<_> = contents
        .iter()
        .map(|content| json!({ "path": content[..4], "sha256": sha256_hex(content), "size": 4000 }))
        .collect();
    eventually(TIMEOUT, "the complete files are stored", || {
        let (_, reply) =
            json(cluster.admin(0), "POST", "/v1/sites/shop/missing", &json!({ "files": files }).to_string());
        let missing = reply["missing"].as_array().unwrap().len();
        if (1..50).contains(&missing) { Ok(()) } else { Err(missing.to_string()) }
    });
}
