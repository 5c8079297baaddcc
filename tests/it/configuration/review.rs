//! Tests what a pipeline needs around `config apply`: checks of pull requests, messages, rollbacks and tokens.

use std::{fs, time::Duration};

use crate::harness::{
    TestCluster, call, eventually, get, gogate,
    guarded::{SecuredNode, new_token},
    run,
};

#[test]
fn a_dry_run_with_a_read_token_opens_no_file_and_compares_no_secret() {
    let node = SecuredNode::start();
    let with = |setting: &str| format!("policies: {{ a: {{ jwt: {{ algorithms: [HS256], {setting} }} }} }}");
    assert_eq!(node.json("admin", "PUT", "/v1/config", &with("secret: right")).0, 200);
    let missing = format!("secret_file: {}", node.cluster.dir.path().join("missing").display());
    for path in ["/v1/config?dry_run", "/v1/config/parts/default?dry_run"] {
        let review = |text: &str| node.json("read", "PUT", path, text);
        let right = review(&with("secret: right"));
        assert!(right.0 == 200 && right.1["changed"] == false, "{right:?}");
        assert_eq!(review(&with("secret: wrong")), right);
        // The role of a gRPC call is checked only in the handler, because `dry_run` is in its message.
        let bearer = format!("Bearer {}", node.token("read"));
        let headers = [("authorization", bearer.as_str()), ("content-type", "application/grpc")];
        let write = call(node.admin(), "PUT", path.trim_end_matches("?dry_run"), &headers, "routes: []");
        assert_eq!(write.unwrap().status, 403);
        assert_eq!(review(&with("secret: '***'")), right);
        assert_eq!(review(&with(&missing)).1["changed"], true);
        let (status, refusal) = node.json("write", "PUT", path, &with(&missing));
        assert!(status == 422 && refusal.to_string().contains("refused by n1: "), "{refusal}");
        for invalid in
            [with("secret: '${secret:none}'"), with("secret: '***'").replace("a:", "b:"), "routes: 7".into()]
        {
            assert_eq!(review(&invalid).0, 422, "{invalid}");
        }
    }
    let part = "routes: [{ name: r, respond: {}, policies: [a] }]";
    assert_eq!(node.json("read", "PUT", "/v1/config/parts/shop?dry_run", part).0, 200);
    assert_eq!(node.json("read", "GET", "/v1/config/versions", "").1.as_array().unwrap().len(), 1);
}

#[test]
fn check_accepts_a_part_that_uses_shared_entries() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
    write("shop", "routes: [{ name: r, service: api, policies: ['${var:P:-login}'] }]");
    write("rest", "services: { api: {} }\npolicies: { login: { basic_auth: { users: { ann: '***' } } } }");
    for (arguments, code) in
        [("", 1), ("--part shop", 0), ("--part shop --with rest", 0), ("--with rest --var P=typo", 1)]
    {
        let result =
            run(gogate().current_dir(&directory).args(["check", "shop"]).args(arguments.split_whitespace()));
        assert_eq!(result.0, Some(code), "{arguments}: {result:?}");
    }
}

#[test]
fn a_change_has_a_message_and_can_be_rolled_back_to_the_previous_version() {
    let cluster = TestCluster::start(1);
    let file = cluster.dir.path().join("next.yaml").display().to_string();
    let cli = |arguments: &[&str]| {
        let (code, output, errors) = cluster.cli(None, arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {errors}");
        output + &errors
    };
    cluster.apply(0, "routes: [{ name: cart, match: { path_prefix: /cart }, respond: {} }]");
    assert_eq!(cluster.cli(None, &["config", "rollback", "--previous"]).0, Some(1));
    fs::write(&file, "routes: []").unwrap();
    assert!(
        cli(&["config", "apply", &file, "--message", "Close 100% & go"])
            .contains("warning: this change removes")
    );
    assert_eq!(cluster.cli(None, &["route", "get", "cart"]).0, Some(1));
    cli(&["config", "rollback", "--previous", "-m", "Reopen"]);
    let log = cli(&["config", "log"]);
    assert!(
        log.lines().skip(1).zip(["Reopen", "Close 100% & go"]).all(|(line, end)| line.ends_with(end)),
        "{log}"
    );
    assert!(
        cli(&["route", "list"]).contains("/cart/*") && cli(&["route", "get", "cart"]).contains("path_prefix")
    );
}

#[test]
fn the_gateway_file_has_variables_and_is_not_applied_when_cut_off() {
    let mut cluster = TestCluster::prepare(1);
    let file = cluster.dir.path().join("gateway.yaml");
    fs::write(&file, "routes: [{ name: a, respond: { body: ${var:STAGE} } }]").unwrap();
    let gateway = format!("gateway: {{ file: \"{}\", vars: {{ STAGE: 7 }} }}\n", file.display());
    fs::write(cluster.file(0), fs::read_to_string(cluster.file(0)).unwrap() + &gateway).unwrap();
    cluster.start_node(0);
    let body = || get(cluster.web(0), "/").map(|response| response.text()).map_err(|error| error.to_string());
    assert_eq!(eventually(Duration::from_secs(30), "the file is served", body), "7");
    fs::write(&file, "routes:\n").unwrap();
    cluster.signal(0, rustix::process::Signal::HUP);
    cluster.await_log(0, &["incomplete gateway file"], 1);
    assert_eq!(body().unwrap(), "7");
}

#[test]
fn a_revoked_token_leaves_the_file_and_comments_stay() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tokens.yaml").display().to_string();
    fs::write(&file, "# Ask the platform team.\ntokens:\n").unwrap();
    new_token(&file, &["--name", "ann", "--role", "admin"]);
    let before = fs::read_to_string(&file).unwrap();
    new_token(&file, &["--name", "bob", "--role", "read"]);
    let token = |arguments: &[&str]| run(gogate().current_dir(&directory).arg("token").args(arguments));
    assert!(token(&["list"]).1.contains("bob   read"));
    assert_eq!(["bob", "bob"].map(|name| token(&["revoke", name]).0), [0, 1].map(Some));
    assert_eq!(fs::read_to_string(&file).unwrap(), before);
    assert_eq!(token(&["revoke", "ann"]).0, Some(0));
    new_token(&file, &["--name", "eve", "--role", "admin"]);
    let after = fs::read_to_string(&file).unwrap();
    assert!(after.starts_with("# Ask the platform team.\ntokens:\n  - { name: eve,"), "{after}");
}
