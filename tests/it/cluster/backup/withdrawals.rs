//! Tests that a restore keeps withdrawn access withdrawn, and reports what it kept and what may have returned.

use gogate::config::sha256_hex;
use serde_json::Value;

use super::{TIMEOUT, cli, path_str};
use crate::harness::{
    TestCluster, call, eventually, json,
    oidc_provider::{Browser, Provider},
};

const DOCUMENT: &str = "listeners: { web: { address: '127.0.0.1:8080' } }
plans: { free: {}, pro: {} }
policies: { customers: { api_key: { consumers: true } } }
routes:
  - { name: api, respond: { status: 200 }, policies: [customers] }
  - { name: docs, match: { path: /docs }, respond: { status: 200 } }
";

/// Each consumer's key is its name.
const CONSUMERS: [&str; 7] = ["fine", "revoked", "shortened", "disabled", "deleted", "recreated", "banned"];

fn import(cluster: &TestCluster) {
    let file = cluster.dir.path().join("keys");
    std::fs::write(&file, CONSUMERS.map(|name| format!("{name}:{}\n", sha256_hex(name))).concat()).unwrap();
    cli(cluster, &format!("consumer import {} --plan pro", path_str(&file)));
}

fn back_up(cluster: &TestCluster) -> String {
    let file = cluster.dir.path().join("backup").display().to_string();
    cli(cluster, &format!("cluster backup {file}"));
    file
}

fn status(cluster: &TestCluster, node: usize, key: &str) -> u16 {
    call(cluster.web(node), "GET", "/", &[("x-api-key", key)], "").map_or(0, |response| response.status)
}

#[track_caller]
fn await_statuses(cluster: &TestCluster, expected: [u16; 7]) {
    eventually(TIMEOUT, "the keys have the expected statuses", || {
        let found = CONSUMERS.map(|key| status(cluster, 0, key));
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

fn withdraw(cluster: &TestCluster) {
    for command in [
        format!("consumer key revoke revoked --sha256 {}", sha256_hex("revoked")),
        format!("consumer key revoke shortened --sha256 {}", sha256_hex("shortened")),
        format!("consumer key new shortened --sha256 {} --expires-in 1ms", sha256_hex("shortened")),
        "consumer set disabled --disable".into(),
        "consumer delete deleted".into(),
        "consumer delete recreated".into(),
        "consumer set recreated --plan free".into(),
        "ban add --consumer banned".into(),
        "ban add --network 192.0.2.0/24".into(),
        "ban add --subject eve".into(),
        "ban add --jwt-id stolen".into(),
    ] {
        cli(cluster, &command);
    }
}

const WITHDRAWN: [u16; 7] = [200, 401, 401, 403, 401, 401, 403];

#[test]
fn withdrawals_survive_two_restores_and_an_import_unless_they_are_revived() {
    let cluster = TestCluster::start(3);
    cluster.apply(0, DOCUMENT);
    import(&cluster);
    let file = back_up(&cluster);
    withdraw(&cluster);
    await_statuses(&cluster, WITHDRAWN);
    for _ in 0..2 {
        let (output, diagnostics) = cli(&cluster, &format!("cluster restore {file} --force -o json"));
        let restored: Value = serde_json::from_str(&output).unwrap();
        let kept = restored["kept"].as_array().unwrap().iter();
        let kept: Vec<_> =
            kept.map(|one| format!("{} {}", one["count"], one["kind"].as_str().unwrap())).collect();
        let expected =
            ["2 revoked_keys", "1 shortened_keys", "1 disabled_consumers", "1 deleted_consumers", "4 bans"];
        assert_eq!(kept, expected);
        assert!(diagnostics.contains("kept deleted consumers (1): deleted"), "{diagnostics}");
        assert!(!diagnostics.contains("cannot know"), "{diagnostics}");
        for node in 0..3 {
            assert_eq!(CONSUMERS.map(|key| status(&cluster, node, key)), WITHDRAWN);
        }
    }
    import(&cluster);
    assert_eq!(CONSUMERS.map(|key| status(&cluster, 0, key)), WITHDRAWN);

    let (_, diagnostics) = cli(&cluster, &format!("cluster restore {file} --force --revive-withdrawn"));
    assert!(diagnostics.contains("warning: revocations, bans"), "{diagnostics}");
    await_statuses(&cluster, [200; 7]);
}

#[test]
fn a_rebuilt_cluster_warns_and_then_keeps_its_own_withdrawals() {
    let (old, new) = (TestCluster::start(1), TestCluster::start(1));
    old.apply(0, DOCUMENT);
    import(&old);
    let file = back_up(&old);
    let (_, diagnostics) = cli(&new, &format!("cluster restore {file}"));
    assert!(diagnostics.contains("warning: this cluster cannot know"), "{diagnostics}");
    await_statuses(&new, [200; 7]);
    withdraw(&new);
    cli(&new, &format!("cluster restore {file} --force"));
    await_statuses(&new, WITHDRAWN);
}

#[test]
fn a_restore_names_the_policies_and_plans_that_it_takes_back() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, DOCUMENT);
    import(&cluster);
    let file = back_up(&cluster);
    let restore = || cli(&cluster, &format!("cluster restore {file} --force")).1;
    assert!(!restore().contains("warning"));
    cli(&cluster, "consumer set fine --plan free");
    let stricter = DOCUMENT
        .replace(
            "consumers: true } }",
            "consumers: true, plans: [pro] } }, office: { ip_allow: [192.0.2.0/24] }",
        )
        .replace("status: 200 } }", "status: 200 }, policies: [office] }");
    cluster.apply(0, &stricter);
    let diagnostics = restore();
    for expected in [
        "the policy `customers` differs, the policy `office` is missing, the route `docs` lacks the policy `office`",
        "the plan and metadata of the backup again: fine",
    ] {
        assert!(diagnostics.contains(expected), "{diagnostics}");
    }
}

#[test]
fn replaced_and_deleted_secrets_do_not_return_unless_they_are_revived() {
    let cluster = TestCluster::start(1);
    let set = |name: &str, key: &str| {
        let (path, value) = (format!("/v1/secrets/{name}?timeout=30s"), format!("{key}:{}", sha256_hex(key)));
        assert_eq!(json(cluster.admin(0), "PUT", &path, &value).0, 200);
    };
    for name in ["keys", "deleted", "unchanged"] {
        set(name, "leaked");
    }
    cluster.apply(0, &DOCUMENT.replace("consumers: true", "keys_file: '${secret:keys}'"));
    let file = back_up(&cluster);
    set("keys", "new");
    cli(&cluster, "secret delete deleted");
    let (_, preview) = cli(&cluster, &format!("cluster restore {file} --dry-run"));
    assert!(preview.contains("kept replaced secrets (1): keys"), "{preview}");
    let (_, diagnostics) = cli(&cluster, &format!("cluster restore {file} --force"));
    assert!(
        diagnostics.contains("kept replaced secrets (1): keys\nkept deleted secrets (1): deleted"),
        "{diagnostics}"
    );
    assert_eq!(["leaked", "new"].map(|key| status(&cluster, 0, key)), [401, 200]);
    assert!(!cli(&cluster, "secret list").0.contains("deleted"));

    cli(&cluster, &format!("cluster restore {file} --force --revive-withdrawn"));
    assert!(cli(&cluster, "secret list").0.contains("deleted"));
    eventually(TIMEOUT, "the old key is accepted", || match status(&cluster, 0, "leaked") {
        200 => Ok(()),
        other => Err(other.to_string()),
    });
}

#[test]
fn no_restore_revives_an_ended_session() {
    let (cluster, provider) = (TestCluster::start(1), Provider::start());
    let address = provider.address;
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
policies: {{ staff: {{ oidc: {{ issuer: 'http://{address}', client_id: gateway, client_secret: hush }} }} }}
routes: [{{ name: app, respond: {{ status: 200 }}, policies: [staff] }}]"
        ),
    );
    let node = cluster.web(0);
    let [mut active, mut ended] = [(); 2].map(|()| Browser::logged_in(node, &provider));
    let (file, stolen) = (back_up(&cluster), ended.clone());
    ended.open(node, "/oauth2/logout");
    for flags in ["--force", "--force --revive-withdrawn"] {
        cli(&cluster, &format!("cluster restore {file} {flags}"));
        assert_eq!(
            [active.fetch(node, "/app").status, stolen.clone().fetch(node, "/app").status],
            [200, 401]
        );
    }
}
