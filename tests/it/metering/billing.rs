//! Tests on real nodes what an owner needs for invoices: which requests count, corrections, soft quotas, keys and imports.

use std::time::Duration;

use gogate::config::sha256_hex;
use gogate_proto::v1::{self, consumers_client::ConsumersClient};
use serde_json::{Value, json};

use super::consumers::{await_usage, cli, new_key, request};
use crate::harness::{TestCluster, eventually, get, json};

const DOCUMENT: &str = "listeners: { web: { address: '127.0.0.1:8080' } }
plans:
  free: { quota: 3 }
  soft: { quota: 2, soft_quota: true }
  pro: {}
policies:
  all: { api_key: { consumers: true } }
routes:
  - { name: all, respond: { status: 200 }, policies: [all] }
";

fn start() -> TestCluster {
    let cluster = TestCluster::start(1);
    cluster.apply(0, DOCUMENT);
    cluster
}

fn statuses<const N: usize>(cluster: &TestCluster, key: &str) -> [u16; N] {
    [(); N].map(|()| request(cluster.web(0), "/", key).status)
}

fn consumer(cluster: &TestCluster, name: &str) -> Value {
    json(cluster.admin(0), "GET", &format!("/v1/consumers/{name}"), "").1
}

/// Returns the rows of the export by plan, without the columns of the period.
fn invoice_rows(cluster: &TestCluster) -> Vec<String> {
    let csv = cli(cluster, "consumer usage --csv --by-plan --metadata billing_id");
    let without_period = |line: &str| {
        let cells: Vec<&str> = line.split(',').collect();
        [&cells[..4], &cells[6..]].concat().join(",")
    };
    csv.lines().map(without_period).collect()
}

#[test]
fn the_export_has_each_plan_the_credits_and_the_overage_and_outlives_the_consumer() {
    let cluster = start();
    let key = new_key(&cluster, "acme", "free");
    assert_eq!(statuses(&cluster, &key), [200, 200, 200, 429]);
    cli(&cluster, "consumer set acme --plan soft --metadata billing_id=cus_1");
    assert_eq!(statuses(&cluster, &key), [200; 4]);
    await_usage(&cluster, "acme", 7);
    assert!(cli(&cluster, "consumer credit acme --requests 2 --id outage").ends_with(" applied"));
    assert!(cli(&cluster, "consumer credit acme --requests 2 --id outage").ends_with("already applied"));
    cli(&cluster, "consumer delete acme");
    let expected = [
        "consumer,plan,used,quota,credited,overage,final,deleted,metadata.billing_id",
        r#""acme","free",3,,0,0,false,true,"cus_1""#,
        r#""acme","soft",2,2,2,2,false,true,"cus_1""#,
    ];
    assert_eq!(invoice_rows(&cluster), expected);

    let backup = cluster.dir.path().join("backup").display().to_string();
    cli(&cluster, &format!("cluster backup {backup}"));
    cli(&cluster, "consumer delete acme --erase");
    assert_eq!(invoice_rows(&cluster), expected[..1]);
    cli(&cluster, &format!("cluster restore {backup} --force"));
    assert_eq!(invoice_rows(&cluster), expected);
}

#[test]
fn a_reset_and_an_own_quota_admit_a_consumer_at_once() {
    let cluster = start();
    let key = new_key(&cluster, "acme", "pro");
    cli(&cluster, "consumer set acme --quota 1");
    assert_eq!(statuses(&cluster, &key), [200, 429]);
    await_usage(&cluster, "acme", 1);
    cli(&cluster, "consumer credit acme --reset");
    cli(&cluster, "consumer set acme --plan free");
    assert_eq!(statuses(&cluster, &key), [200, 429]);
    cli(&cluster, "consumer set acme --plan-quota");
    assert_eq!(statuses(&cluster, &key), [200, 200, 429]);
}

#[test]
fn a_plan_chooses_whether_the_errors_of_a_service_count() {
    let (cluster, failing) = (TestCluster::start(1), TestCluster::start(1));
    failing.apply(
        0,
        "listeners: { web: { address: '127.0.0.1:8080' } }\nroutes: [{ name: a, respond: { status: 500 } }]",
    );
    let document = DOCUMENT.replace("pro: {}", "pro: { count_server_errors: false }");
    let route = "  - { name: failing, match: { path: /fail }, service: failing, policies: [all] }";
    cluster.apply(
        0,
        &format!("{document}{route}\nservices: {{ failing: {{ endpoints: ['{}'] }} }}", failing.web(0)),
    );
    for (plan, used) in [("free", 3), ("pro", 1)] {
        let key = new_key(&cluster, plan, plan);
        assert_eq!(
            ["/fail", "/fail", "/"].map(|path| request(cluster.web(0), path, &key).status),
            [500, 500, 200]
        );
        await_usage(&cluster, plan, used);
    }
}

#[tokio::test]
async fn a_watcher_receives_each_consumer_once_when_it_reaches_the_share() {
    let cluster = start();
    let [early, late, small] = ["early", "late", "small"].map(|name| new_key(&cluster, name, "free"));
    assert_eq!(statuses(&cluster, &early), [200; 2]);
    await_usage(&cluster, "early", 2);
    let mut client = ConsumersClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let mut stream = client
        .watch_usage(v1::WatchUsageRequest { above: 60, metadata: Vec::new() })
        .await
        .unwrap()
        .into_inner();
    let mut next = async || stream.message().await.unwrap().unwrap().consumer;
    assert_eq!(next().await, "early");
    assert_eq!(
        (statuses(&cluster, &early), statuses(&cluster, &small), statuses(&cluster, &late)),
        ([200], [200], [200; 2])
    );
    assert_eq!(next().await, "late");
    let above: Value = serde_json::from_str(&cli(&cluster, "consumer usage --above 100 -o json")).unwrap();
    assert_eq!((above.as_array().unwrap().len(), &above[0]["consumer"]), (1, &json!("early")));
    cli(&cluster, "consumer set small --quota 1");
    assert_eq!(next().await, "small");
}

#[test]
fn a_key_has_a_label_and_a_last_use_and_can_get_an_expiry() {
    let cluster = start();
    let old = new_key(&cluster, "acme", "pro");
    let new = cli(&cluster, "consumer key new acme --label backend");
    assert_eq!(statuses(&cluster, &old), [200]);
    await_usage(&cluster, "acme", 1);
    let keys = consumer(&cluster, "acme")["keys"].take();
    assert!(keys[0]["last_used_at"].is_string() && keys[1]["last_used_at"].is_null(), "{keys}");
    assert_eq!([&keys[0]["label"], &keys[1]["label"]], [&Value::Null, &json!("backend")]);
    cli(
        &cluster,
        &format!(
            "consumer key set acme {} --expires-in 1ms --label retired",
            keys[0]["id"].as_str().unwrap()
        ),
    );
    assert!(cli(&cluster, "consumer get acme").contains("retired"));
    assert_eq!([&old, &new].map(|key| statuses(&cluster, key)), [[401], [200]]);
}

#[test]
fn a_table_is_imported_as_spreadsheets_save_it() {
    let cluster = start();
    let file = cluster.dir.path().join("customers.csv");
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let [a, b, c] = ["a", "b", "c"].map(sha256_hex);
    for (content, name, plan) in [
        (format!("name,plan,sha256\n\"Acme, Inc.\",pro,{a}\n").into_bytes(), "Acme%2C%20Inc.", "pro"),
        (
            format!("\u{feff}Customers;;\r\n;;\r\nName;PLAN;SHA-256\r\n;;\r\nSüß;Soft;sha256:{b}\r\n")
                .into_bytes(),
            "S%C3%BC%C3%9F",
            "soft",
        ),
        (
            utf16(&format!("\u{feff}Plan\tName\tsha256\tmetadata.billing_id\r\n\t'007\t{c}\tcus_7\r\n")),
            "007",
            "free",
        ),
    ] {
        std::fs::write(&file, content).unwrap();
        cli(&cluster, &format!("consumer import {} --plan free", file.display()));
        assert_eq!(consumer(&cluster, name)["plan"], plan);
    }
    assert_eq!(consumer(&cluster, "007")["metadata"], json!({ "billing_id": "cus_7" }));
    assert_eq!(["a", "b", "c"].map(|key| statuses(&cluster, key)), [[200]; 3]);
}

#[test]
fn an_ambiguous_table_names_its_cause_and_changes_nothing() {
    let cluster = start();
    let (file, hash) = (cluster.dir.path().join("list"), sha256_hex("a"));
    for (text, expected) in [
        (format!("globex;pro;sha256:{hash}\n"), "list:1: this looks like a table"),
        (format!("globex,pro,{hash}\n"), "list:1: this looks like a table"),
        ("name,plan\r\na,pro\r\n\r\nAcme, Inc.,pro\r\n".into(), "list:4: the row has more cells"),
        ("name,plan\na,pro\na,free\n".into(), "another value for `plan`"),
        ("name,plan\na,pro\nb,fre\n".into(), "did you mean `free`"),
        ("name,plna,sha256\na,pro,\n".into(), "rename it to `plan`"),
        ("name,plan,quota\na,pro,5\nTotal,,5\n".into(), "list:3: the row looks like a total"),
        ("consumer,plan,used,quota,period_start\na,pro,1,5,x\n".into(), "export of usage"),
        ("name,quota\na,1.000\n".into(), "write only digits"),
        (format!("name,sha256\na,{hash}\nb,{hash}\n"), "this key to another consumer"),
    ] {
        std::fs::write(&file, text).unwrap();
        let (code, _, error) =
            cluster.cli(None, &["consumer", "import", "--plan=pro", file.to_str().unwrap()]);
        assert!(code == Some(1) && error.contains(expected), "{error}");
    }
    assert_eq!(json(cluster.admin(0), "GET", "/v1/consumers", "").1, json!([]));
}

#[test]
fn the_overage_stays_with_its_plan_after_a_downgrade() {
    let cluster = start();
    cluster.apply(0, &DOCUMENT.replace("quota: 3", "quota: 1"));
    assert_eq!(statuses(&cluster, &new_key(&cluster, "acme", "soft")), [200; 5]);
    await_usage(&cluster, "acme", 5);
    cli(&cluster, "consumer set acme --plan free");
    assert_eq!(
        invoice_rows(&cluster)[1..],
        [r#""acme","soft",5,,0,3,false,false,"#, r#""acme","free",0,1,0,0,false,false,"#]
    );
}

#[test]
fn a_removed_node_reports_its_usage_when_it_stops() {
    let mut cluster = TestCluster::start(3);
    cluster.apply(0, DOCUMENT);
    let key = new_key(&cluster, "acme", "pro");
    cli(&cluster, "cluster remove n3");
    cluster.await_log(2, &["this node was removed"], 1);
    for _ in 0..20 {
        assert_eq!(request(cluster.web(2), "/", &key).status, 200);
    }
    cluster.stop(2);
    await_usage(&cluster, "acme", 20);
}

#[test]
fn the_monthly_export_has_the_overage_of_a_daily_quota() {
    let cluster = start();
    cluster.apply(0, &DOCUMENT.replace("soft_quota: true", "soft_quota: true, quota_per: day"));
    assert_eq!(statuses(&cluster, &new_key(&cluster, "acme", "soft")), [200; 5]);
    await_usage(&cluster, "acme", 5);
    let export = |per: &str| cluster.cli(Some(0), &["consumer", "usage", "--csv", "--by-plan", "--per", per]);
    let (_, rows, warnings) = export("month");
    assert!(rows.contains(",0,3,false,false") && warnings.is_empty(), "{rows}{warnings}");
    assert!(export("hour").2.contains("export that plan with --per day"));
}

#[test]
fn a_restore_with_keep_usage_changes_no_bill() {
    let cluster = start();
    let key = new_key(&cluster, "acme", "soft");
    let backup = cluster.dir.path().join("backup").display().to_string();
    cli(&cluster, &format!("cluster backup {backup}"));
    assert_eq!(statuses(&cluster, &key), [200; 5]);
    await_usage(&cluster, "acme", 5);
    let before = invoice_rows(&cluster);
    let warnings =
        |flags: &[&str]| cluster.cli(Some(0), &[&["cluster", "restore", &backup], flags].concat()).2;
    assert!(warnings(&["--dry-run"]).contains("5 requests of acme; a restore with --keep-usage"));
    assert!(!warnings(&["--force", "--keep-usage"]).contains("requests of acme"));
    assert_eq!(invoice_rows(&cluster), before);
    assert_eq!(statuses(&cluster, &key), [200; 5]);
    await_usage(&cluster, "acme", 10);
}

#[test]
fn keep_usage_is_refused_if_it_would_discard_the_usage_of_another_cluster() {
    let (old, new) = (start(), start());
    statuses::<5>(&old, &new_key(&old, "acme", "soft"));
    await_usage(&old, "acme", 5);
    let backup = old.dir.path().join("backup").display().to_string();
    cli(&old, &format!("cluster backup {backup}"));
    new_key(&new, "tester", "soft");
    let (_, _, refusal) = new.cli(Some(0), &["cluster", "restore", &backup, "--force", "--keep-usage"]);
    assert!(refusal.contains("which the backup has for acme"), "{refusal}");
}

#[test]
fn a_node_with_a_full_disk_reports_its_usage_when_it_stops() {
    let mut cluster = TestCluster::start(3);
    cluster.apply(0, DOCUMENT);
    let key = new_key(&cluster, "acme", "pro");
    assert_eq!(request(cluster.web(2), "/", &key).status, 200);
    cluster.fill_disk(2, true);
    eventually(Duration::from_secs(60), "the node leaves the consensus", || {
        cli(&cluster, "consumer set other --plan free");
        let report = get(cluster.admin(2), "/readyz?verbose").unwrap().text();
        if report.contains("[-] consensus") { Ok(()) } else { Err(report) }
    });
    for _ in 0..20 {
        assert_eq!(request(cluster.web(2), "/", &key).status, 200);
    }
    cluster.stop(2);
    await_usage(&cluster, "acme", 21);
}
