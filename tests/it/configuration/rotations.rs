//! Tests the watch and the undo of a rotated secret.

use std::{fs, thread};

use gogate_config::sha256_hex;

use super::rollouts::{LISTENERS, TIMEOUT, put, read, restart};
use crate::harness::{TestCluster, call, eventually};

/// Stores a list with one API key, and returns the exit code and the messages.
fn set_key(cluster: &TestCluster, key: &str, options: &[&str]) -> (Option<i32>, String) {
    let file = cluster.dir.path().join("keys");
    fs::write(&file, format!("app:{}", sha256_hex(key.as_bytes()))).unwrap();
    let (code, _, errors) =
        cluster.cli(None, &[&["secret", "set", "keys", "--file", file.to_str().unwrap()], options].concat());
    (code, errors)
}

fn status_with_key(cluster: &TestCluster, key: &str) -> u16 {
    call(cluster.web(0), "GET", "/", &[("x-api-key", key)], "").unwrap().status
}

fn start_with_key(key: &str) -> TestCluster {
    let cluster = TestCluster::start(1);
    eventually(TIMEOUT, "the first key is stored", || {
        Some(set_key(&cluster, key, &[])).filter(|(code, _)| *code == Some(0)).ok_or_else(String::new)
    });
    let policies = "policies: { keys: { api_key: { keys_file: '${secret:keys}' } } }";
    put(
        &cluster,
        "",
        &format!("{LISTENERS}{policies}\nroutes: [{{ name: api, respond: {{}}, policies: [keys] }}]"),
    );
    cluster
}

#[test]
fn a_rotation_can_be_undone_once() {
    let mut cluster = start_with_key("old");
    assert_eq!(cluster.cli(None, &["secret", "undo", "keys"]).0, Some(1));
    // A pipeline may repeat the rotation.
    assert_eq!([(); 2].map(|()| set_key(&cluster, "new", &[]).0), [Some(0); 2]);
    restart(&mut cluster);
    assert_eq!(cluster.cli(None, &["secret", "undo", "keys"]).0, Some(0));
    assert_eq!(["old", "new"].map(|key| status_with_key(&cluster, key)), [200, 401]);
    let (code, _, errors) = cluster.cli(None, &["secret", "undo", "keys"]);
    assert!(code == Some(1) && errors.contains("no rotation"), "{errors}");
    assert_eq!(read(&cluster, "/v1/secrets").as_array().unwrap().len(), 1);
}

#[test]
fn a_watched_rotation_is_reverted_only_if_errors_rise() {
    let cluster = start_with_key("old");
    (0..30).for_each(|_| assert_eq!(status_with_key(&cluster, "old"), 200));
    let (code, errors) = thread::scope(|scope| {
        let command = scope.spawn(|| set_key(&cluster, "new", &["--watch", "50s"]));
        eventually(TIMEOUT, "the command ends", || {
            status_with_key(&cluster, "old");
            command.is_finished().then_some(()).ok_or_else(String::new)
        });
        command.join().unwrap()
    });
    assert!(code == Some(1) && errors.contains("was reverted: route `api`: 401 rose"), "{errors}");
    eventually(TIMEOUT, "the old key works", || {
        (status_with_key(&cluster, "old") == 200).then_some(()).ok_or_else(String::new)
    });
    assert!(cluster.cli(None, &["config", "trials"]).1.contains("secret keys"));

    assert_eq!(set_key(&cluster, "new", &["--watch", "1s"]).0, Some(0));
    assert_eq!(status_with_key(&cluster, "new"), 200);
}
