//! Tests that a failed start prints one line naming the cause, exits with code 1 and does not panic.

use std::process::Stdio;

use crate::harness::{TestCluster, TestService, gogate, run};

/// Asserts that a node fails to start and that its last line on stderr contains all fragments in `fragments`.
#[track_caller]
fn assert_start_fails(arguments: &[&str], fragments: &[&str]) {
    let (code, _, stderr) = run(gogate().arg("serve").args(arguments).stdout(Stdio::null()));
    assert_eq!(code, Some(1), "{stderr}");
    assert!(!stderr.contains("panicked") && !stderr.contains("backtrace"), "{stderr}");
    let last = stderr.lines().last().unwrap_or_default();
    for part in fragments {
        assert!(last.contains(part), "`{part}` is not in `{last}`\n{stderr}");
    }
}

#[test]
fn invalid_node_file_is_rejected_with_all_problems_listed() {
    let cluster = TestCluster::prepare(1);
    let file = cluster.dir.path().join("bad.yaml");
    std::fs::write(&file, "node: { nam: n1 }\nadmin: { listen: 7070 }\n").unwrap();
    let (code, _, stderr) = run(gogate().args(["serve", "-c"]).arg(&file));
    assert_eq!(code, Some(1), "{stderr}");
    for part in ["bad.yaml:1: node.nam", "bad.yaml:2: admin.listen", "name"] {
        assert!(stderr.contains(part), "`{part}` is not in\n{stderr}");
    }
}

#[test]
fn start_error_names_the_port_in_use() {
    let (cluster, taken) = (TestCluster::prepare(1), TestService::start("taken"));
    let file = cluster.file(0).display().to_string();
    let address = taken.address.to_string();
    for key in ["admin.listen", "peer.listen"] {
        let set = format!("{key}={address}");
        assert_start_fails(&["--config", &file, "--set", &set], &[key, &address, "another process"]);
    }
}

#[test]
fn start_error_names_an_unwritable_data_directory() {
    let cluster = TestCluster::prepare(1);
    let file = cluster.file(0).display().to_string();
    // Not even root can create a directory below a regular file.
    let folder = format!("{file}/data");
    assert_start_fails(&["--config", &file, "--set", &format!("node.data_dir={folder}")], &[&folder]);
}

#[test]
fn data_directory_of_another_cluster_is_rejected() {
    let mut cluster = TestCluster::start(1);
    cluster.stop(0);
    let file = cluster.file(0).display().to_string();
    assert_start_fails(&["--config", &file, "--set", "cluster.name=other"], &["other", "test"]);
}
