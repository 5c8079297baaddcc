//! Tests `gogate proxy` with the internal CA. The `acme` module tests it with an external CA.

use std::{fs, process::Stdio, time::Duration};

use crate::harness::{Program, eventually, free_address, get, gogate, run};

#[test]
fn second_proxy_in_the_same_directory_fails_without_changing_the_document() {
    let folder = tempfile::tempdir().unwrap();
    let (admin, to) = (free_address(), free_address().to_string());
    let proxy = |from: &[&str]| {
        let mut command = gogate();
        command.args(["proxy", "--to", &to]).args(from.iter().flat_map(|domain| ["--from", domain]));
        command.args(["--http", &free_address().to_string(), "--https", &free_address().to_string()]);
        command.args(["--set", &format!("admin.listen={admin}"), "--set", "node.workers=1"]);
        command.args(["--set", &format!("node.data_dir={}", folder.path().display())]);
        command
    };
    // Both `--from` values normalize to the same domain.
    let _first = Program::start(proxy(&["localhost", "https://LOCALHOST/"]).stderr(Stdio::null()));
    eventually(Duration::from_secs(60), "the first one runs", || {
        get(admin, "/readyz").map_err(|error| error.to_string())
    });
    let document = || fs::read_to_string(folder.path().join("proxy.yaml")).unwrap();
    let before = document();
    let (code, _, stderr) = run(&mut proxy(&["other.localhost"]));
    assert!(code == Some(1) && stderr.contains("another `gogate proxy` uses"), "{stderr}");
    assert_eq!(document(), before);
}

#[test]
fn with_files_the_upstream_receives_only_the_api() {
    let (directory, admin) = (tempfile::tempdir().unwrap(), free_address());
    let mut command = gogate();
    command.current_dir(directory.path()).args(["proxy", "--from", "localhost", "--files", "."]);
    for flag in ["--to", "--http", "--https"] {
        command.args([flag, &free_address().to_string()]);
    }
    command.args(["--set", &format!("admin.listen={admin}"), "--set", "node.workers=1"]);
    let _proxy = Program::start(command.stderr(Stdio::null()));
    let routes = eventually(Duration::from_secs(60), "the document is active", || {
        let body = get(admin, "/v1/routes").map_err(|error| error.to_string())?.json();
        if body["version"] == 1 { Ok(body["routes"].clone()) } else { Err(body.to_string()) }
    });
    assert_eq!(
        routes[0]["files"],
        format!("directory {}", directory.path().canonicalize().unwrap().display())
    );
    assert_eq!(routes[1]["path_prefix"], "/api");
}
