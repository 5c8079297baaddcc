//! Tests `${secret:NAME}`: rotation, permissions, and that no value is ever stored or returned in clear text.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use gogate::{config::sha256_hex, control::admin::calls::CALLS};

use crate::harness::{
    TestCluster, call, eventually, get,
    guarded::{SecuredNode, new_token},
    json,
};

const SIGNING_SECRET: &str = "9f2c41d7e8a05b36c7d19e4f0a8b2c53";

const DOCUMENT: &str = r#"
certificates:
  inline: { cert: "${secret:pem}", key: "${secret:pem}" }
  files: { cert_file: "${secret:pem}", key_file: "${secret:pem}" }
services: { inner: { tls: { ca_file: "${secret:pem}" } } }
policies:
  keys: { api_key: { keys_file: "${secret:keys}" } }
  login: { jwt: { algorithms: [HS256], secret_file: "${secret:signing}" } }
routes:
  - { name: keys, match: { path: /keys }, respond: {}, policies: [keys] }
  - { name: hook, match: { path: /hook, headers: { x-hook: "${secret:signing}" } }, respond: {} }
  - { name: regex, match: { path: /regex, headers_regex: { x-hook: "${secret:signing}" } }, respond: {} }
  - { name: open, match: { path: /open }, respond: {} }
"#;

fn keys_file(keys: &[&str]) -> String {
    keys.iter().map(|key| format!("{key}:{}", sha256_hex(key))).collect::<Vec<_>>().join("\r\n")
}

fn set(cluster: &TestCluster, name: &str, value: &str) -> u16 {
    json(cluster.admin(0), "PUT", &format!("/v1/secrets/{name}?timeout=30s"), value).0
}

fn status_with_key(cluster: &TestCluster, node: usize, key: &str) -> u16 {
    call(cluster.web(node), "GET", "/keys", &[("x-api-key", key)], "").unwrap().status
}

/// Starts a cluster that runs [`DOCUMENT`], and returns it with a line of the private key.
fn cluster_with_secrets(nodes: usize) -> (TestCluster, String) {
    let cluster = TestCluster::start(nodes);
    let generated = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let key = generated.signing_key.serialize_pem();
    let values = [
        ("pem", generated.cert.pem() + &key),
        ("keys", keys_file(&["ann"])),
        ("signing", SIGNING_SECRET.into()),
    ];
    for (name, value) in values {
        let (status, refusal) = json(cluster.admin(0), "PUT", "/v1/config", DOCUMENT);
        assert!(status == 422 && refusal.to_string().contains(&format!("no secret `{name}`")), "{refusal}");
        assert_eq!(set(&cluster, name, &value), 200);
    }
    cluster.apply(0, DOCUMENT);
    (cluster, key.lines().nth(2).unwrap().to_owned())
}

fn contents_below(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| contents_below(&entry.path())).collect(),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned(),
    }
}

#[test]
fn a_rotation_reaches_all_nodes_without_failing_a_request() {
    let (cluster, _) = cluster_with_secrets(3);
    let (is_done, addresses) = (AtomicBool::new(false), [0, 1, 2].map(|node| cluster.web(node)));
    let outcomes = std::thread::scope(|threads| {
        threads.spawn(|| {
            for address in addresses.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                assert_eq!(call(*address, "GET", "/keys", &[("x-api-key", "ann")], "").unwrap().status, 200);
            }
        });
        let outcomes = [("bob", "eve"), ("eve", "bob"), ("bob", "eve")].map(|(new, old)| {
            let stored = set(&cluster, "keys", &keys_file(&["ann", new]));
            (stored, [0, 1, 2].map(|node| [new, old].map(|key| status_with_key(&cluster, node, key))))
        });
        is_done.store(true, Ordering::Relaxed);
        outcomes
    });
    assert_eq!(outcomes, [(200, [[200, 401]; 3]); 3]);
    assert_eq!(json(cluster.admin(1), "GET", "/v1/config/versions", "").1.as_array().unwrap().len(), 1);
    let listed = &json(cluster.admin(2), "GET", "/v1/secrets", "").1[0];
    assert!(listed["version"] == 4 && listed["used_by"][0] == "policies.keys.api_key.keys_file", "{listed}");
}

#[test]
fn no_file_log_backup_or_response_contains_a_value() {
    let (mut cluster, private_key) = cluster_with_secrets(1);
    let mut seen = String::new();
    for name in ["pem", "keys", "signing"] {
        let (status, refusal) =
            json(cluster.admin(0), "PUT", &format!("/v1/secrets/{name}"), "unusable-value");
        assert_eq!(status, 422, "{name}: {refusal}");
        assert_eq!(json(cluster.admin(0), "DELETE", &format!("/v1/secrets/{name}"), "").0, 409);
        seen += &refusal.to_string();
    }
    assert_eq!(json(cluster.admin(0), "POST", "/v1/cluster/snapshot", "").0, 200);
    // The console shows only what these calls return. They include the backup.
    let reads = CALLS
        .iter()
        .filter(|call| call.method == "GET" && !call.path.contains('{') && call.path != "/v1/watch");
    for path in reads
        .map(|call| call.path)
        .chain(["/v1/config?secrets", "/v1/explain?url=http://a/hook&header=x-hook:a"])
    {
        seen += &String::from_utf8_lossy(&get(cluster.admin(0), path).unwrap().body);
    }
    cluster.kill(0);
    seen += &(contents_below(cluster.dir.path()) + &cluster.log(0));
    assert!(seen.contains("${secret:signing}"));
    for value in [SIGNING_SECRET, &private_key, &sha256_hex("ann"), "unusable-value"] {
        assert!(!seen.contains(value), "{value}");
    }
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(status_with_key(&cluster, 0, "ann"), 200);
    // An automatic revert needs the secrets of the previous version.
    assert_eq!(
        json(cluster.admin(0), "PUT", "/v1/config?confirm_within=10m&timeout=30s", "routes: []").0,
        200
    );
    assert_eq!(json(cluster.admin(0), "DELETE", "/v1/secrets/keys", "").0, 409);
}

#[test]
fn a_missing_secret_closes_only_its_routes_until_it_is_set() {
    let ((old, _), new) = (cluster_with_secrets(1), TestCluster::start(1));
    let backup = old.dir.path().join("backup").display().to_string();
    assert_eq!(old.cli(None, &["cluster", "backup", &backup]).0, Some(0));
    let restored = new.cli(None, &["cluster", "restore", &backup, "--without-secrets"]);
    eventually(std::time::Duration::from_secs(30), "the open route is served", || {
        match get(new.web(0), "/open") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{restored:?} {other:?}")),
        }
    });
    assert_eq!(status_with_key(&new, 0, "ann"), 503);
    assert_eq!(call(new.web(0), "GET", "/hook", &[("x-hook", "${secret:signing}")], "").unwrap().status, 503);
    assert_eq!(set(&new, "keys", &keys_file(&["ann"])), 200);
    assert_eq!(status_with_key(&new, 0, "ann"), 200);
}

#[test]
fn a_value_is_refused_if_it_would_not_leave_the_requested_space() {
    let node = SecuredNode::start();
    let store = |mib: usize| {
        node.json(
            "admin",
            "PUT",
            &format!("/v1/secrets/key?timeout=30s&keep_free={}", mib << 20),
            SIGNING_SECRET,
        )
    };
    let (status, refusal) = store(32);
    assert_eq!((status, refusal["type"].as_str()), (409, Some("urn:gogate:problem:secret-store-full")));
    assert_eq!(store(31).0, 200);
}

#[test]
fn only_an_administrator_decides_where_a_secret_is_sent() {
    let node = SecuredNode::start();
    let document = r#"
services: { partner: { endpoints: ["127.0.0.1:1"] }, own: { endpoints: ["127.0.0.1:2"], protocol: h2c } }
policies: { sign: { request_headers: { set: { X-Key: "${secret:key}" } } } }
routes: [{ name: a, service: partner, policies: [sign] }]"#;
    let apply = |role: &str, text: &str| node.json(role, "PUT", "/v1/config", text).0;
    assert_eq!(node.json("admin", "PUT", "/v1/secrets/key?timeout=30s", SIGNING_SECRET).0, 200);
    assert_eq!(
        [apply("write", document), apply("write", &document.replace('$', "\\x24")), apply("admin", document)],
        [403, 403, 200]
    );
    for (from, to) in [
        (":1\"", ":3\""),
        ("service: partner", "service: own"),
        ("service: partner", "service: partner, mirror: { service: own, percent: 1 }"),
        ("request_headers", "ext_proc: { service: own }, request_headers"),
        ("request_headers", "response_headers"),
        ("set: {", "set: { Host: other.test,"),
    ] {
        assert_eq!(apply("write", &document.replace(from, to)), 403, "{to}");
    }
    assert_eq!(
        apply("write", &document.replace(":2\"", ":3\"").replace("name: a", "name: a, timeout: 3s")),
        200
    );
    assert_eq!(apply("write", "routes: []"), 200);
    assert_eq!(node.json("write", "POST", "/v1/config/rollback", r#"{"version":1}"#).0, 403);
}

#[test]
fn a_teams_token_uses_only_the_secrets_of_its_part() {
    let mut node = SecuredNode::start();
    let arguments = ["--name", "team", "--role", "write", "--part", "shop"];
    let token = new_token(&node.tokens_file().display().to_string(), &arguments);
    node.tokens.push(("team", token));
    node.cluster.kill(0);
    node.cluster.start_node(0);
    node.cluster.wait_until_ready();
    let part = r#"policies: { login: { jwt: { algorithms: [HS256], secret_file: "${secret:key}" } } }"#;
    for (grant, expected) in [("", 403), ("&part=blog", 403), ("&part=shop", 200), ("", 200), ("&part=", 403)]
    {
        assert_eq!(
            node.json("admin", "PUT", &format!("/v1/secrets/key?timeout=30s{grant}"), SIGNING_SECRET).0,
            200
        );
        let (status, reply) = node.json("team", "PUT", "/v1/config/parts/shop?dry_run", part);
        assert_eq!(status, expected, "{grant}: {reply}");
    }
}
