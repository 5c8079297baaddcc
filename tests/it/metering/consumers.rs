//! Tests consumers, keys, plans and usage on real nodes, through HTTP, gRPC and the command line.

use std::{net::SocketAddr, time::Duration};

use gogate::config::{check, sha256_hex};
use gogate_cluster::storage::codec;
use gogate_consumers::internal::BatchWithTargets;
use gogate_proto::v1::{self, bans_client::BansClient, consumers_client::ConsumersClient};
use serde_json::{Value, json};

use crate::{
    authentication::jwt::{SECRET, hs256_token, unix_time_after},
    harness::{Response, TestCluster, call, eventually, get, json},
};

const TIMEOUT: Duration = Duration::from_secs(60);

const DOCUMENT: &str = "listeners: { web: { address: '127.0.0.1:8080' } }
plans:
  free: { quota: 3 }
  slow: { rate: 2, per: 1h, quota: 100 }
  pro: {}
policies:
  all: { api_key: { consumers: true } }
  paying: { api_key: { consumers: true, plans: [pro] } }
routes:
  - { name: all, respond: { status: 200 }, policies: [all] }
  - { name: paying, match: { path: /pro }, respond: { status: 200 }, policies: [paying] }
";

fn start(nodes: usize) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    cluster.apply(0, DOCUMENT);
    cluster
}

#[track_caller]
pub(crate) fn cli(cluster: &TestCluster, command: &str) -> String {
    let (code, output, error) = cluster.cli(None, &command.split(' ').collect::<Vec<_>>());
    assert_eq!(code, Some(0), "{command}: {error}");
    output.trim_end().to_owned()
}

pub(crate) fn new_key(cluster: &TestCluster, name: &str, plan: &str) -> String {
    cli(cluster, &format!("consumer set {name} --plan {plan}"));
    cli(cluster, &format!("consumer key new {name}"))
}

pub(crate) fn request(web: SocketAddr, path: &str, key: &str) -> Response {
    call(web, "GET", path, &[("x-api-key", key)], "").unwrap()
}

/// Waits until the usage of all periods adds up to `expected`.
pub(crate) fn await_usage(cluster: &TestCluster, name: &str, expected: u64) {
    eventually(TIMEOUT, "the usage is recorded", || {
        let (_, usage) = json(cluster.admin(0), "GET", &format!("/v1/consumers/{name}/usage"), "");
        let used: u64 =
            [&usage, &usage["previous"][0]].iter().filter_map(|period| period["used"].as_u64()).sum();
        if used == expected { Ok(()) } else { Err(usage.to_string()) }
    });
}

#[test]
fn all_nodes_enforce_keys_at_once_and_a_node_without_peers_saves_its_usage() {
    let mut cluster = start(3);
    let statuses =
        |cluster: &TestCluster, key: &str| [0, 1, 2].map(|node| request(cluster.web(node), "/", key).status);
    let [old, new] = [(); 2].map(|()| new_key(&cluster, "acme", "pro"));
    assert!(old.starts_with("ggk_"), "{old}");
    assert_eq!([statuses(&cluster, &old), statuses(&cluster, &new)], [[200; 3]; 2]);
    await_usage(&cluster, "acme", 6);
    let (_, consumer) = json(cluster.admin(1), "GET", "/v1/consumers/acme", "");
    assert!(!consumer.to_string().contains("ggk_"));
    cli(&cluster, &format!("consumer key revoke acme {}", consumer["keys"][0]["id"].as_str().unwrap()));
    assert_eq!(statuses(&cluster, &old), [401; 3]);

    (0..3).for_each(|node| cluster.kill(node));
    cluster.start_node(0);
    eventually(TIMEOUT, "the node serves alone", || {
        get(cluster.web(0), "/").map_err(|error| error.to_string())
    });
    assert_eq!([&old, &new].map(|key| request(cluster.web(0), "/", key).status), [401, 200]);
    cluster.stop(0);
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_until_ready();
    await_usage(&cluster, "acme", 7);
}

/// Returns the number of requests in each checkpoint of a node.
fn checkpointed_requests(cluster: &TestCluster, node: usize) -> Vec<u64> {
    let files = std::fs::read_dir(cluster.data_dir(node)).unwrap().map(|entry| entry.unwrap().path());
    let checkpoints =
        files.filter(|file| file.extension().is_some_and(|extension| extension == "checkpoint"));
    let count_requests = |bytes: Vec<u8>| {
        let batches: Vec<BatchWithTargets> = codec::decode("a checkpoint", &bytes).unwrap();
        batches.iter().flat_map(|usage| &usage.batch.report.counts).map(|(_, requests)| requests).sum()
    };
    checkpoints.filter_map(|file| std::fs::read(file).ok()).map(count_requests).collect()
}

#[test]
fn usage_without_a_majority_counts_once_whether_or_not_the_node_is_killed() {
    let mut cluster = start(3);
    let key = new_key(&cluster, "acme", "pro");
    let await_checkpoints = |cluster: &TestCluster, expected: &[u64]| {
        eventually(TIMEOUT, "the checkpoints are up to date", || match checkpointed_requests(cluster, 0) {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}")),
        });
    };
    for (is_killed, total) in [(true, 6), (false, 12)] {
        (1..3).for_each(|node| cluster.kill(node));
        for sent in [3, 6] {
            assert_eq!([(); 3].map(|()| request(cluster.web(0), "/", &key).status), [200; 3]);
            await_checkpoints(&cluster, &[sent]);
        }
        if is_killed {
            cluster.kill(0);
            cluster.start_node(0);
        }
        (1..3).for_each(|node| cluster.start_node(node));
        cluster.wait_until_ready();
        await_checkpoints(&cluster, &[]);
        await_usage(&cluster, "acme", total);
    }
}

#[test]
fn plans_limit_consumers_and_only_admitted_requests_are_usage() {
    let cluster = start(1);
    let key = new_key(&cluster, "acme", "free");
    let status = |path| request(cluster.web(0), path, &key).status;
    let first = request(cluster.web(0), "/", &key);
    assert!(first.header("ratelimit").unwrap().starts_with("\"quota:free\";r=2;t="), "{first:?}");
    assert_eq!(["/pro", "/", "/"].map(status), [403, 200, 200]);
    let refused = request(cluster.web(0), "/", &key);
    assert_eq!(refused.json()["violated-policies"], json!(["quota:free"]));
    assert_eq!(refused.json()["detail"], "the quota of this period is used up; see Retry-After");
    assert_eq!(refused.header("ratelimit").unwrap().rsplit('=').next(), refused.header("retry-after"));

    cli(&cluster, "consumer set acme --plan slow");
    assert_eq!(["/"; 3].map(status), [200, 200, 429]);
    let (status_of_removal, problem) =
        json(cluster.admin(0), "PUT", "/v1/config", &DOCUMENT.replace("slow", "other"));
    assert!(
        status_of_removal == 409 && problem.to_string().contains("the plan `slow` cannot be removed"),
        "{problem}"
    );

    cli(&cluster, "consumer set acme --disable");
    cli(&cluster, "consumer set acme --plan pro");
    assert_eq!(status("/"), 403);
    cli(&cluster, "consumer set acme --enable");
    assert_eq!(status("/pro"), 200);
    await_usage(&cluster, "acme", 6);

    let backup = cluster.dir.path().join("backup").display().to_string();
    cli(&cluster, "ban add --subject eve");
    cli(&cluster, &format!("cluster backup {backup}"));
    cli(&cluster, "consumer delete acme");
    assert_eq!(status("/"), 401);
    cli(&cluster, &format!("cluster restore {backup} --force --revive-withdrawn"));
    await_usage(&cluster, "acme", 6);
    assert!(cli(&cluster, "ban list").contains("eve"));
}

#[test]
fn a_token_claim_selects_a_consumer_with_an_hourly_quota() {
    let cluster = TestCluster::start(1);
    let policy = format!("jwt: {{ algorithms: [HS256], secret: '{SECRET}', consumer_claim: org }}");
    let document = DOCUMENT.replace("api_key: { consumers: true }", &policy);
    cluster.apply(0, &document.replace("quota: 3", "quota: 3, quota_per: hour"));
    cli(&cluster, "consumer set acme --plan free");
    let [known, unknown] = ["acme", "other"].map(|org| {
        let token = hs256_token(&json!({ "org": org, "exp": unix_time_after(600) }));
        call(cluster.web(0), "GET", "/", &[("authorization", &format!("Bearer {token}"))], "").unwrap()
    });
    assert_eq!([known.status, unknown.status], [200, 403]);
    let seconds_left = known.header("ratelimit").unwrap().strip_prefix("\"quota:free\";r=2;t=").unwrap();
    assert!(seconds_left.parse::<u32>().unwrap() <= 3600, "{known:?}");
}

#[test]
fn an_import_skips_revoked_keys_also_after_a_restore() {
    let cluster = start(1);
    let [file, backup] = ["import", "backup"].map(|name| cluster.dir.path().join(name).display().to_string());
    std::fs::write(&file, format!("ann:{}\nbob:{}\n", sha256_hex("leaked"), sha256_hex("safe"))).unwrap();
    let import = || {
        cli(&cluster, &format!("consumer import {file} --plan pro"));
        ["leaked", "safe"].map(|key| request(cluster.web(0), "/", key).status)
    };
    assert_eq!(import(), [200, 200]);
    let (_, ann) = json(cluster.admin(0), "GET", "/v1/consumers/ann", "");
    cli(&cluster, &format!("consumer key revoke ann {}", ann["keys"][0]["id"].as_str().unwrap()));
    assert_eq!(import(), [401, 200]);
    cli(&cluster, "consumer delete ann");
    cli(&cluster, &format!("cluster backup {backup}"));
    cli(&cluster, &format!("cluster restore {backup} --force"));
    assert_eq!(import(), [401, 200]);
    cli(&cluster, &format!("consumer key new ann --sha256 {}", sha256_hex("leaked")));
    assert_eq!(import(), [200, 200]);
}

#[test]
fn bans_are_shown_and_lifted_by_their_exact_target() {
    let cluster = start(1);
    let key = new_key(&cluster, "ann", "pro");
    let others = ["--consumer anna", "--subject ann", "--jwt-id ann", "--network 192.0.2.1"];
    for target in others {
        cli(&cluster, &format!("ban add {target} --reason unrelated"));
    }
    cli(&cluster, "ban add --consumer ann --reason unpaid");
    let shown = cli(&cluster, "consumer get ann");
    assert!(shown.contains("unpaid") && !shown.contains("unrelated"), "{shown}");
    cli(&cluster, "ban remove --consumer ann");
    assert_eq!(request(cluster.web(0), "/", &key).status, 200);
    for (left, target) in others.iter().enumerate().rev() {
        cli(&cluster, &format!("ban remove {target}"));
        assert_eq!(cli(&cluster, "ban list").matches("unrelated").count(), left);
    }
}

#[test]
fn a_leaked_key_is_revoked_by_its_hash() {
    let cluster = start(1);
    let keys = [(); 2].map(|()| new_key(&cluster, "ann", "pro"));
    cli(&cluster, &format!("consumer key revoke ann --sha256 {}", sha256_hex(&keys[1])));
    assert_eq!(keys.map(|key| request(cluster.web(0), "/", &key).status), [200, 401]);
}

#[test]
fn a_search_for_an_address_finds_the_ban_of_its_network() {
    let cluster = start(1);
    cli(&cluster, "ban add --network 192.0.2.0/25 --reason scraping");
    let is_found = |address| cli(&cluster, &format!("ban list --search {address}")).contains("scraping");
    assert_eq!(["192.0.2.127", "192.0.2.128"].map(is_found), [true, false]);
}

#[test]
fn an_import_names_the_line_that_it_refuses() {
    let cluster = start(1);
    let file = cluster.dir.path().join("list").display().to_string();
    for (command, text, place, reason) in [
        (&["ban", "import"][..], "192.0.2.1\n0.0.0.0/0\n", "list:2", "would ban every client"),
        (&["consumer", "import", "--plan=pro"][..], "ann:short\n", "list:1", "is not NAME:SHA256"),
    ] {
        std::fs::write(&file, text).unwrap();
        let (code, _, error) = cluster.cli(None, &[command, &[file.as_str()]].concat());
        assert!(code == Some(1) && error.contains(place) && error.contains(reason), "{error}");
    }
    assert_eq!(json(cluster.admin(0), "GET", "/v1/bans", "").1, json!([]));
}

#[test]
fn imported_keys_work_and_names_stay_text_in_csv() {
    let cluster = start(1);
    let kong = "\u{feff}_format_version: '3.0'\r
consumers:\r
- { username: '=1+1', custom_id: 42, keyauth_credentials: [{ key: 007 }] }\r
- { username: 'a,\"b\"', id: 5e1, plugins: [{ name: request-termination, route: old }] }\r
- { custom_id: '0012', plugins: [{ name: request-termination }], keyauth_credentials: [{ key: off }] }\r
keyauth_credentials: [{ consumer: 5e1, key: second }]\r
";
    let file = cluster.dir.path().join("import");
    for text in [kong, kong, &format!("\u{feff}ann:{}\r\n", sha256_hex("third"))] {
        std::fs::write(&file, text).unwrap();
        cli(&cluster, &format!("consumer import {} --plan pro", file.display()));
    }
    assert_eq!(
        ["007", "second", "third", "off"].map(|key| request(cluster.web(0), "/", key).status),
        [200, 200, 200, 403]
    );
    let csv = cli(&cluster, "consumer usage --csv");
    let names: Vec<&str> = csv.lines().skip(1).map(|line| line.split(",\"pro\"").next().unwrap()).collect();
    assert_eq!(names, [r#""'0012""#, r#""'=1+1""#, r#""a,""b""""#, r#""ann""#]);
    let all: Value = serde_json::from_str(&cli(&cluster, "consumer usage -o json")).unwrap();
    assert_eq!(all[1]["consumer"], "=1+1");
    let page = get(cluster.admin(0), "/v1/consumers?search=A&after=a%2C%22b%22&limit=1").unwrap();
    assert_eq!((page.header("x-gogate-total"), &page.json()[0]["name"]), (Some("2"), &json!("ann")));
}

#[test]
fn invalid_calls_are_refused_with_their_reason() {
    let cluster = start(1);
    let taken = json!({ "sha256": sha256_hex(new_key(&cluster, "acme", "free")) }).to_string();
    for (method, path, body, status, reason) in [
        ("PUT", "/v1/consumers/a", r#"{"plan":"fre"}"#, 422, "did you mean `free`"),
        ("PUT", "/v1/consumers/a%0D%0Ab", r#"{"plan":"free"}"#, 422, "control character"),
        ("PUT", "/v1/consumers/acme%20", r#"{"plan":"free"}"#, 422, "ends with a space"),
        ("PUT", "/v1/consumers/a", r#"{"plan":"free","metadata":{"a":"b\nc"}}"#, 422, "metadata.a"),
        (
            "POST",
            "/v1/consumers",
            r#"{"consumers":[{"name":"a","plan":"free","keys":[{}]}]}"#,
            422,
            "consumers[0].keys[0].sha256",
        ),
        ("POST", "/v1/consumers/a/keys", "", 404, "no consumer `a`"),
        ("POST", "/v1/consumers/acme/keys", r#"{"expires_in":"30d"}"#, 422, "write 720h"),
        ("POST", "/v1/consumers/acme/keys", &taken, 409, "already belongs"),
        ("DELETE", "/v1/consumers/acme/keys/x", "", 404, "no key with this id"),
        ("GET", "/v1/usage?ago=14", "", 400, "at most 13"),
        ("POST", "/v1/bans", r#"{"network":"10.0.0.1/8"}"#, 422, "write 10.0.0.0/8"),
        ("POST", "/v1/bans", r#"{"subject":"a","jwt_id":"b"}"#, 422, "exactly one target"),
    ] {
        let (found, problem) = json(cluster.admin(0), method, path, body);
        assert!(found == status && problem.to_string().contains(reason), "{method} {path}: {problem}");
    }
    let create = |()| {
        call(cluster.admin(0), "POST", "/v1/consumers/acme/keys", &[("idempotency-key", "1")], "").unwrap()
    };
    let [first, retry] = [(); 2].map(create);
    assert!(retry.status == 409 && retry.text().contains(first.json()["id"].as_str().unwrap()), "{retry:?}");
}

#[test]
fn mistakes_in_plans_and_policies_are_reported() {
    for (document, expected) in [
        ("plans: { free: { quota: 5, per: 1h } }", "`per` requires `rate`"),
        ("policies: { a: { api_key: { consumers: true, plans: [pro] } } }", "there is no plan `pro`"),
        (
            "policies: { a: { api_key: { keys_file: /a, forward_plan: X-Plan } } }",
            "requires `consumers: true`",
        ),
        (
            "policies: { a: { api_key: { consumers: true, forward_metadata: { a: X-Consumer } } } }",
            "used twice",
        ),
    ] {
        let problems = format!("{:?}", check::document(document).unwrap_err());
        assert!(problems.contains(expected), "{problems}");
    }
}

#[tokio::test]
async fn consumers_and_bans_are_managed_over_grpc() {
    let cluster = start(1);
    let (url, name) = (format!("http://{}", cluster.admin(0)), || "acme".to_owned());
    let mut consumers = ConsumersClient::connect(url.clone()).await.unwrap();
    let mut bans = BansClient::connect(url).await.unwrap();
    consumers
        .put(v1::PutConsumerRequest { name: name(), plan: "pro".into(), ..Default::default() })
        .await
        .unwrap();
    let key =
        consumers.create_key(v1::CreateKeyRequest { name: name(), key: None }).await.unwrap().into_inner();
    let status = || request(cluster.web(0), "/", key.key()).status;
    let ban = bans
        .add(v1::AddBanRequest { consumer: Some(name()), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(status(), 403);
    bans.lift(v1::LiftBanRequest { id: ban.id }).await.unwrap();
    assert_eq!(status(), 200);
    consumers.revoke_key(v1::RevokeKeyRequest { name: name(), id: key.id.clone() }).await.unwrap();
    assert_eq!(status(), 401);
}
