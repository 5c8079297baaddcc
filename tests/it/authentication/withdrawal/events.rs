//! Withdraws one credential of each replicated kind, and checks them all after each event that could bring old state back.

use std::time::Duration;

use crate::{
    authentication::keys_and_passwords::sha256,
    harness::{TestCluster, call, eventually, gogate, json, run},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The consumers, each with the key of the same name, and the status that they get after the withdrawal.
const CONSUMERS: [(&str, u16); 5] =
    [("kept", 200), ("revoked", 401), ("deleted", 401), ("disabled", 403), ("banned", 403)];

fn document(inline_keys: &[&str]) -> String {
    let keys: String =
        inline_keys.iter().map(|name| format!("{{ name: {name}, sha256: '{}' }},", sha256(name))).collect();
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:8080' }} }}
plans: {{ free: {{}} }}
policies:
  consumers: {{ api_key: {{ consumers: true }} }}
  inline: {{ api_key: {{ keys: [{keys}] }} }}
  stored: {{ api_key: {{ keys_file: '${{secret:keys}}' }} }}
routes:
  - {{ name: consumers, match: {{ path: /consumers }}, respond: {{}}, policies: [consumers] }}
  - {{ name: inline, match: {{ path: /inline }}, respond: {{}}, policies: [inline] }}
  - {{ name: stored, match: {{ path: /stored }}, respond: {{}}, policies: [stored] }}
"
    )
}

#[track_caller]
fn write(cluster: &TestCluster, method: &str, path: &str, body: &str) {
    let (status, response) = json(cluster.admin(0), method, &format!("{path}?timeout=30s"), body);
    assert!(status < 300, "{method} {path}: {status} {response}");
}

#[track_caller]
fn cli(cluster: &TestCluster, arguments: &[&str]) -> String {
    let (code, output, error) = cluster.cli(Some(0), arguments);
    assert_eq!(code, Some(0), "{arguments:?}: {error}");
    output + &error
}

fn store_keys(cluster: &TestCluster, names: &[&str]) {
    let lines: String = names.iter().map(|name| format!("{name}:{}\n", sha256(name))).collect();
    write(cluster, "PUT", "/v1/secrets/keys", &lines);
}

/// Returns the status for a key, or 0 if the node does not serve.
fn status(cluster: &TestCluster, node: usize, path: &str, key: &str) -> u16 {
    call(cluster.web(node), "GET", path, &[("x-api-key", key)], "").map_or(0, |response| response.status)
}

/// Starts a cluster in which version 1 accepts every credential.
fn grant_access(nodes: usize) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    store_keys(&cluster, &["kept", "removed"]);
    cluster.apply(0, &document(&["kept", "removed"]));
    for (name, _) in CONSUMERS {
        write(&cluster, "PUT", &format!("/v1/consumers/{name}"), r#"{"plan":"free"}"#);
        write(
            &cluster,
            "POST",
            &format!("/v1/consumers/{name}/keys"),
            &format!(r#"{{"sha256":"{}"}}"#, sha256(name)),
        );
        assert_eq!(status(&cluster, 0, "/consumers", name), 200);
    }
    assert_eq!(["/inline", "/stored"].map(|path| status(&cluster, 0, path, "removed")), [200; 2]);
    cluster
}

fn withdraw_access(cluster: &TestCluster) {
    cluster.apply(0, &document(&["kept"]));
    store_keys(cluster, &["kept"]);
    cli(cluster, &["consumer", "key", "revoke", "revoked", "--sha256", &sha256("revoked")]);
    write(cluster, "DELETE", "/v1/consumers/deleted", "");
    write(cluster, "PUT", "/v1/consumers/disabled", r#"{"plan":"free","disabled":true}"#);
    cli(cluster, &["ban", "add", "--consumer", "banned"]);
}

/// Waits until the node accepts the remaining keys. Panics if it admits a withdrawn consumer, or the removed key on one of
/// `paths`, at any time until then.
#[track_caller]
fn assert_withdrawn(cluster: &TestCluster, node: usize, paths: &[&str]) {
    let consumers = CONSUMERS.map(|(key, expected)| ("/consumers", key, expected));
    let keys = paths.iter().flat_map(|path| [(*path, "kept", 200), (*path, "removed", 401)]);
    let attempts: Vec<_> = keys.chain(consumers).collect();
    eventually(TIMEOUT, "the node enforces the current state", || {
        let mut result = Ok(());
        for &(path, key, expected) in &attempts {
            let status = status(cluster, node, path, key);
            assert!(status != 200 || expected == 200, "node {node} admits `{key}` at {path}");
            if status != expected {
                result = Err(format!("{status} for `{key}` at {path}"));
            }
        }
        result
    });
}

const ALL_PATHS: [&str; 2] = ["/inline", "/stored"];

#[test]
fn access_stays_withdrawn_after_a_restart_without_peers_and_after_a_recovery() {
    let mut cluster = grant_access(3);
    cli(&cluster, &["cluster", "snapshot"]);
    withdraw_access(&cluster);
    for node in 0..3 {
        assert_withdrawn(&cluster, node, &ALL_PATHS);
    }
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..3 {
        cluster.start_node(node);
        assert_withdrawn(&cluster, node, &ALL_PATHS);
        cluster.kill(node);
    }
    let (code, _, error) = run(gogate()
        .args(["cluster", "recover", "--confirm", "test", "--data-dir"])
        .arg(cluster.data_dir(2)));
    assert_eq!(code, Some(0), "{error}");
    cluster.start_node(2);
    assert_withdrawn(&cluster, 2, &ALL_PATHS);
}

#[test]
fn access_stays_withdrawn_on_a_node_that_joins() {
    let mut cluster = grant_access(1);
    withdraw_access(&cluster);
    let node = cluster.prepare_temporary_learner();
    cluster.start_node(node);
    assert_withdrawn(&cluster, node, &ALL_PATHS);
}

#[test]
fn a_rollback_brings_back_only_the_keys_in_the_document() {
    let cluster = grant_access(1);
    withdraw_access(&cluster);
    let output = cli(&cluster, &["config", "rollback", "1", "--yes"]);
    assert_withdrawn(&cluster, 0, &["/stored"]);
    assert_eq!(status(&cluster, 0, "/inline", "removed"), 200);
    assert!(output.contains("the key `removed` in the policy `inline`"), "{output}");
}

#[test]
fn a_restore_brings_back_only_the_keys_in_the_document() {
    let cluster = grant_access(1);
    let file = cluster.dir.path().join("backup").display().to_string();
    cli(&cluster, &["cluster", "backup", &file]);
    withdraw_access(&cluster);
    for _ in 0..2 {
        cli(&cluster, &["cluster", "restore", &file, "--force"]);
        assert_withdrawn(&cluster, 0, &["/stored"]);
        assert_eq!(status(&cluster, 0, "/inline", "removed"), 200);
    }
}

#[test]
fn a_missing_file_of_another_policy_does_not_block_a_withdrawal() {
    let cluster = grant_access(1);
    let file = cluster.dir.path().join("partners");
    std::fs::write(&file, format!("partner:{}\n", sha256("partner"))).unwrap();
    let policy = format!("  partners: {{ api_key: {{ keys_file: '{}' }} }}\nroutes:\n", file.display());
    let route = "  - { name: partners, match: { path: /partners }, respond: {}, policies: [partners] }\n";
    let with_partners = |keys: &[&str]| document(keys).replace("routes:\n", &policy) + route;
    cluster.apply(0, &with_partners(&["kept", "removed"]));
    std::fs::remove_file(&file).unwrap();
    cluster.apply(0, &with_partners(&["kept"]));
    assert_eq!(status(&cluster, 0, "/inline", "removed"), 401);
}
