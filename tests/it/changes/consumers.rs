//! Tests what imports and restores report about the consumers that they remove or bring back.

use serde_json::json;

use super::{run, save};
use crate::{
    auth::sha256,
    harness::TestCluster,
    rollouts::{LISTENERS, read},
};

fn start() -> TestCluster {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &format!("{LISTENERS}plans: {{ pro: {{}} }}"));
    cluster
}

/// Imports consumers with one entry of metadata. Their keys depend on the name of that entry.
fn import(cluster: &TestCluster, names: &[&str], metadata: &str, flags: &[&str]) -> String {
    let rows: String =
        names.iter().map(|name| format!("{name},pro,{},x\n", sha256(&format!("{name}{metadata}")))).collect();
    let file = save(cluster, "all.csv", &format!("name,plan,sha256,metadata.{metadata}\n{rows}"));
    run(cluster, 0, &[&["consumer", "import", &file], flags].concat())
}

fn count(cluster: &TestCluster) -> usize {
    read(cluster, "/v1/consumers").as_array().unwrap().len()
}

#[test]
fn an_import_names_what_it_undoes_and_can_leave_that_alone() {
    let (cluster, names) = (start(), ["acme", "globex"]);
    assert!(!import(&cluster, &names, "tier", &[]).contains("warning"));
    run(&cluster, 0, &["consumer", "delete", "acme"]);
    let preview = import(&cluster, &names, "region", &["--dry-run"]);
    assert!(
        preview.contains("--skip-deleted prevents: acme") && preview.contains("`tier` of globex"),
        "{preview}"
    );
    import(&cluster, &names, "region", &["--skip-deleted", "--keep-metadata"]);
    assert_eq!(read(&cluster, "/v1/consumers/globex")["metadata"], json!({ "region": "x", "tier": "x" }));
    assert_eq!(count(&cluster), 1);
    assert!(import(&cluster, &names, "region", &[]).contains("prevents: acme"));
    assert_eq!(count(&cluster), 2);
}

#[test]
fn a_restore_and_its_dry_run_name_the_newer_consumers_and_keys() {
    let cluster = start();
    let backup = cluster.dir.path().join("backup").display().to_string();
    import(&cluster, &["acme"], "tier", &[]);
    run(&cluster, 0, &["cluster", "backup", &backup]);
    import(&cluster, &["acme", "globex"], "region", &[]);
    let key = read(&cluster, "/v1/consumers/acme")["keys"][1]["id"].as_str().unwrap().to_owned();
    for (flag, remaining) in [("--dry-run", 2), ("--force", 1)] {
        let output = run(&cluster, 0, &["cluster", "restore", &backup, flag]);
        assert!(
            output.contains("lacks: globex") && output.contains(&format!("lacks: {key} of acme")),
            "{output}"
        );
        assert_eq!(count(&cluster), remaining);
    }
}

#[test]
fn a_dry_run_names_the_withdrawals_that_a_restore_would_keep_or_undo() {
    let cluster = start();
    let backup = cluster.dir.path().join("backup").display().to_string();
    import(&cluster, &["acme"], "tier", &[]);
    run(&cluster, 0, &["cluster", "backup", &backup]);
    run(&cluster, 0, &["consumer", "delete", "acme"]);
    let restore = |flags: &[&str]| run(&cluster, 0, &[&["cluster", "restore", &backup], flags].concat());
    assert!(
        restore(&["--dry-run", "--revive-withdrawn"])
            .contains("undoes these withdrawals (deleted consumers): acme")
    );
    for flag in ["--dry-run", "--force"] {
        assert!(restore(&[flag]).contains("kept deleted consumers (1): acme"), "{flag}");
    }
    assert!(import(&cluster, &["acme"], "tier", &[]).contains("skips revoked keys of: acme"));
}
