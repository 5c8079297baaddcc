//! Tests nodes under container conditions: changing host names, identical settings on all nodes and no
//! writable files.

use std::{
    io::Write,
    process::{Command, Stdio},
    time::Duration,
};

use crate::harness::{TestCluster, eventually, get, gogate, run};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Replaces text in the node file of a stopped node.
fn edit_node_file(cluster: &TestCluster, node: usize, old: &str, new: &str) {
    let file = std::fs::read_to_string(cluster.file(node)).unwrap();
    assert!(file.contains(old), "{file}");
    std::fs::write(cluster.file(node), file.replace(old, new)).unwrap();
}

#[test]
fn unnamed_node_uses_the_name_stored_in_its_data_directory() {
    let mut cluster = TestCluster::start(1);
    cluster.register(0, "a", "api", "127.0.0.1:9".parse().unwrap());
    cluster.stop(0);
    // Remove the configured name. The host name is not n1, so the stored name must be used.
    edit_node_file(&cluster, 0, "name: n1, ", "");
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(0).unwrap(), ["a".to_owned()].into());
}

#[test]
fn exposed_port_reports_a_missing_gateway_document() {
    let mut cluster = TestCluster::prepare(1);
    let web = cluster.web(0);
    let mut exposed = gogate();
    exposed.env("GOGATE_GATEWAY_EXPOSE", "web");
    cluster.start_node_with_command(0, exposed);
    cluster.wait_until_ready();
    let response = eventually(TIMEOUT, "it responds", || get(web, "/").map_err(|error| error.to_string()));
    assert!(response.status == 404 && response.text().contains("no gateway document"), "{}", response.text());
    // Until a gateway document exists, a temporary listener holds the exposed port. The first document must
    // be able to bind that port under any listener name.
    cluster.apply(0, &format!("listeners: {{ all: {{ address: '0.0.0.0:{}' }} }}", web.port()));
    let none = get(web, "/").unwrap();
    assert!(none.status == 404 && none.text().contains("no route"), "{}", none.text());
}

#[test]
fn ready_command_finds_the_node_through_environment_variables() {
    let cluster = TestCluster::start(1);
    let ready = |data_dir| run(gogate().arg("ready").env("GOGATE_NODE_DATA_DIR", data_dir));
    let (code, _, stderr) = ready(cluster.data_dir(0));
    assert_eq!(code, Some(0), "{stderr}");
    assert_ne!(ready(cluster.dir.path().join("nobody")).0, Some(0));
}

#[test]
fn learner_on_a_wildcard_address_advertises_its_actual_address() {
    let mut cluster = TestCluster::start(1);
    let learner = cluster.prepare_temporary_learner();
    let peer = cluster.peer(learner).to_owned();
    edit_node_file(&cluster, learner, &peer, &peer.replace("127.0.0.1", "0.0.0.0"));
    let secret = cluster.dir.path().join("secret");
    std::fs::write(&secret, "between-us\n").unwrap();
    edit_node_file(
        &cluster,
        learner,
        "peer:    { ",
        &format!("peer:    {{ secret_file: \"{}\", ", secret.display()),
    );
    cluster.stop(0);
    edit_node_file(
        &cluster,
        0,
        "peer:    { ",
        &format!("peer:    {{ secret_file: \"{}\", ", secret.display()),
    );
    cluster.start_node(0);
    cluster.start_node(learner);
    cluster.wait_until_ready();
    eventually(TIMEOUT, "it is a member by its own address", || {
        let status = cluster.status(0)?;
        let is_there = status["nodes"].as_array().unwrap().iter().any(|node| node["peer"] == *peer);
        if is_there { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn backup_and_restore_work_through_pipes() {
    let cluster = TestCluster::start(1);
    cluster.register(0, "a", "api", "127.0.0.1:9".parse().unwrap());
    let at = |arguments: &[&str]| -> Command {
        let mut command = gogate();
        command.args(["--admin", &cluster.admin_urls()]).args(arguments);
        command
    };
    let backup = at(&["cluster", "backup", "-"]).output().unwrap();
    assert!(backup.status.success() && backup.stdout.starts_with(b"gogate"), "{backup:?}");
    assert_eq!(cluster.cli(None, &["service", "deregister", "a"]).0, Some(0));
    let mut restore = at(&["cluster", "restore", "--force", "-"]);
    let mut restore = restore.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    restore.stdin.take().unwrap().write_all(&backup.stdout).unwrap();
    assert!(restore.wait().unwrap().success());
    assert_eq!(cluster.instances(0).unwrap(), ["a".to_owned()].into());
}
