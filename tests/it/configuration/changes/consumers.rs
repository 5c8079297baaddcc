//! Tests what imports and restores report about the consumers that they remove or bring back.

use serde_json::json;

use super::{document, run, save};
use crate::{
    authentication::keys_and_passwords::sha256,
    configuration::rollouts::{LISTENERS, read},
    harness::TestCluster,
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
    assert!(run(&cluster, 1, &["config", "rollback", "--previous"]).contains("the last change is a restore"));
}

#[test]
fn a_restore_and_an_import_name_the_quotas_that_they_overwrite() {
    let cluster = start();
    let backup = cluster.dir.path().join("backup").display().to_string();
    let file = save(&cluster, "all.csv", "name,plan,quota\nacme,pro,100\n");
    run(&cluster, 0, &["consumer", "import", &file]);
    run(&cluster, 0, &["cluster", "backup", &backup]);
    run(&cluster, 0, &["consumer", "set", "acme", "--quota", "500"]);
    let output = run(&cluster, 0, &["cluster", "restore", &backup, "--dry-run"]);
    assert!(output.contains("changes of quotas that the backup lacks: acme"), "{output}");
    let output = run(&cluster, 0, &["consumer", "import", &file, "--dry-run"]);
    assert!(output.contains("changes quotas: acme (from 500 to 100)"), "{output}");
    let file = save(&cluster, "old.csv", "name,plan,disabled\nacme,pro,true\n");
    assert!(run(&cluster, 0, &["consumer", "import", &file]).contains("disables consumers: acme"));
}

#[test]
fn an_import_names_changed_metadata_and_a_restore_names_removed_services() {
    let cluster = start();
    let backup = cluster.dir.path().join("backup").display().to_string();
    let set_disabled = |value: bool| {
        run(
            &cluster,
            0,
            &[
                "consumer",
                "import",
                &save(&cluster, "state.csv", &format!("name,plan,disabled\nlate,pro,{value}\n")),
            ],
        )
    };
    set_disabled(true);
    run(&cluster, 0, &["cluster", "backup", &backup]);
    set_disabled(false);
    let import = |value: &str| {
        let file = save(&cluster, "customers.csv", &format!("name,plan,metadata.region\nacme,pro,{value}\n"));
        run(&cluster, 0, &["consumer", "import", &file])
    };
    import("north");
    assert!(import("south").contains("changes metadata: `region` of acme"));
    run(
        &cluster,
        0,
        &["config", "apply", "--part", "data", &save(&cluster, "data.yaml", "services: { database: {} }")],
    );
    let output = run(&cluster, 0, &["cluster", "restore", &backup, "--dry-run"]);
    assert!(output.contains("removes services that the backup lacks: database"), "{output}");
    assert!(output.contains("late is disabled again"), "{output}");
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

/// Applies a document with the inline keys of `holders`, unless that opens access.
#[track_caller]
fn apply_keys(cluster: &TestCluster, exit_code: i32, holders: &[&str]) -> String {
    let file = save(cluster, "keys.yaml", &(document("keys", holders) + "plans: { pro: {} }\n"));
    run(cluster, exit_code, &["config", "apply", "--deny-opening", &file])
}

#[test]
fn the_key_of_a_deleted_or_disabled_consumer_is_reported_as_an_inline_key() {
    let cluster = start();
    import(&cluster, &["acme", "globex", "initech"], "tier", &[]);
    run(&cluster, 0, &["consumer", "delete", "acme"]);
    run(&cluster, 0, &["consumer", "set", "globex", "--disable"]);
    for key in ["acmetier", "globextier"] {
        assert!(apply_keys(&cluster, 1, &[key]).contains(&format!("accepts the key `{key}`")));
    }
    apply_keys(&cluster, 0, &["initechtier"]);
}

#[test]
fn a_rebuilt_cluster_knows_the_withdrawals_before_the_backup_and_those_of_the_restore() {
    let (original, rebuilt) = (start(), start());
    let [older, newer] = ["older", "newer"].map(|name| original.dir.path().join(name).display().to_string());
    import(&original, &["acme"], "tier", &[]);
    run(&original, 0, &["consumer", "delete", "acme"]);
    apply_keys(&original, 0, &["ada", "eve"]);
    apply_keys(&original, 0, &["ada"]);
    run(&original, 0, &["cluster", "backup", &older]);
    import(&original, &["acme"], "tier", &[]);
    run(&original, 0, &["cluster", "backup", &newer]);

    apply_keys(&rebuilt, 0, &["bob"]);
    run(&rebuilt, 0, &["cluster", "restore", "--force", &older]);
    assert!(run(&rebuilt, 0, &["config", "log"]).contains("restore of a backup"));
    for key in ["eve", "acmetier", "bob"] {
        assert!(apply_keys(&rebuilt, 1, &["ada", key]).contains(&format!("accepts the key `{key}`")));
    }
    assert!(import(&rebuilt, &["acme"], "tier", &["--dry-run"]).contains("--skip-deleted prevents: acme"));

    // The deletion in the older backup must not remove the consumer from a newer backup.
    run(&rebuilt, 0, &["cluster", "restore", "--force", &newer]);
    assert_eq!(read(&rebuilt, "/v1/consumers/acme")["keys"].as_array().unwrap().len(), 1);
}
