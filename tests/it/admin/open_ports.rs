//! Tests which credentials a node requires before it opens its admin port and its peer port.

use std::{process::Stdio, time::Duration};

use crate::harness::{
    Program, TestCluster, eventually, free_address, get, gogate,
    guarded::{SecuredNode, new_token},
    run,
};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn non_loopback_admin_address_requires_credentials_or_the_insecure_flag() {
    let folder = tempfile::tempdir().unwrap();
    let anywhere = |port: u16| format!("0.0.0.0:{port}");
    let (admin, peer) = (free_address(), free_address());
    let set = [
        format!("admin.listen={}", anywhere(admin.port())),
        format!("peer.listen={peer}"),
        format!("node.data_dir={}", folder.path().join("data").display()),
        "drain.wait=0s".to_owned(),
    ];
    let arguments: Vec<&str> = set.iter().flat_map(|set| ["--set", set]).collect();
    let (code, _, stderr) = run(gogate().arg("serve").args(&arguments));
    assert_eq!(code, Some(1));
    assert!(stderr.contains("`admin.tokens_file` is missing") && stderr.contains("--insecure"), "{stderr}");

    let log = std::fs::File::create(folder.path().join("log")).unwrap();
    let mut insecure = gogate();
    insecure.args(["serve", "--insecure"]).args(&arguments).stdout(Stdio::null()).stderr(log);
    let mut insecure = Program::start(&mut insecure);
    eventually(TIMEOUT, "it serves", || match get(admin, "/v1/cluster") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(log.contains("WARN") && log.contains("--insecure"), "{log}");
    insecure.terminate();
}

/// Removes the one-line `section` from the content of a node file.
fn without_section(content: &str, section: &str) -> String {
    let start = format!("{section}:");
    let lines = content.lines().filter(|line| !line.starts_with(&start));
    lines.flat_map(|line| [line, "\n"]).collect()
}

#[test]
fn standalone_node_without_peer_listen_cannot_add_members() {
    let node = SecuredNode::start_with(|content| {
        let (before, peer) = content.split_once("peer:").unwrap();
        let (secret, after) = peer.split_once(", listen: \"").unwrap();
        without_section(&format!("{before}peer:{secret}{}", after.split_once('"').unwrap().1), "cluster")
    });
    let (status, response) =
        node.json("admin", "POST", "/v1/cluster/members", r#"{"address":"127.0.0.1:9"}"#);
    assert_eq!(status, 409, "{response}");
    let detail = response["detail"].as_str().unwrap();
    assert!(detail.contains("`peer.listen`") && detail.contains("`peer.secret_file`"), "{detail}");
}

#[test]
fn admin_tokens_require_peer_credentials() {
    let cluster = TestCluster::prepare(1);
    let file = cluster.dir.path().join("tokens.yaml").display().to_string();
    new_token(&file, &["--name", "me", "--role", "admin"]);
    let set = format!("admin.tokens_file={file}");
    let (code, _, stderr) = run(gogate().args(["serve", "--set", &set, "--config"]).arg(cluster.file(0)));
    assert_eq!(code, Some(1));
    assert!(stderr.contains("peer.secret_file: missing") && stderr.contains("--insecure"), "{stderr}");
}

#[test]
fn node_without_a_cluster_section_can_add_members_if_peer_listen_is_set() {
    let mut cluster = TestCluster::prepare(1);
    let second = cluster.prepare_joining_node("voter");
    let edit = |node: usize, edit: &dyn Fn(&str) -> String| {
        let content = std::fs::read_to_string(cluster.file(node)).unwrap();
        std::fs::write(cluster.file(node), edit(&content)).unwrap();
    };
    edit(0, &|content| without_section(content, "cluster"));
    // Without a `cluster` section, the cluster is named after the node.
    edit(second, &|content| content.replace("name: test", "name: n1"));
    [0, second].into_iter().for_each(|node| cluster.start_node(node));
    eventually(TIMEOUT, "the second node is a member", || {
        match cluster.cli(Some(0), &["cluster", "add", cluster.peer(second)]) {
            (Some(0), ..) => Ok(()),
            (_, _, stderr) => Err(stderr),
        }
    });
    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
}
