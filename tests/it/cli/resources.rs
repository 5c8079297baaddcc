//! Tests the verbs that all resources share, `config diff --exit-code`, and the note of `service list`.

use super::shell::Shell;
use crate::harness::{TestCluster, call, free_address};

#[test]
fn resources_are_created_listed_shown_and_deleted_with_the_same_verbs() {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    for (file, content) in [
        ("gateway.yaml", "plans: { free: { quota: 10 } }\n"),
        ("route.yaml", "\u{feff}match: { path: /ping }\r\nrespond: { body: pong }\r\n"),
        ("budget.yaml", "{ rate: 100 }"),
        ("certificate.yaml", "acme: { domains: [localhost], directory: internal }"),
        ("value", "hunter2"),
        ("dist/index.html", "hello"),
    ] {
        shell.write(file, content);
    }
    shell.ok("config create gateway.yaml");
    shell.ok("token create --name other --role read --file tokens.yaml");
    for (resource, arguments) in [
        ("route", "wanted route.yaml"),
        ("certificate", "wanted certificate.yaml"),
        ("secret", "wanted --file value"),
        ("service", "--id wanted --name api --address 127.0.0.1:1"),
        ("consumer", "wanted --plan free"),
        ("site", "dist --name wanted"),
        ("token", "--name wanted --role read --file tokens.yaml"),
    ] {
        shell.ok(&format!("{resource} create {arguments}"));
        assert!(shell.ok(&format!("{resource} list")).contains("wanted"), "{resource}");
        assert!(shell.json(&format!("{resource} get wanted")).to_string().contains("wanted"), "{resource}");
        shell.ok(&format!("{resource} delete wanted"));
        assert!(!shell.ok(&format!("{resource} list")).contains("wanted"), "{resource}");
        shell.exits(1, &format!("{resource} get wanted"));
    }
    // `budget list` shows only the budgets that routes use.
    shell.ok("budget create wanted budget.yaml");
    assert_eq!(shell.json("config get")["budgets"]["wanted"]["rate"], 100);
    shell.ok("budget delete wanted");
    assert!(!shell.ok("config get").contains("wanted"));
    shell.ok("consumer create acme --plan free");
    for (resource, arguments, owner) in [("ban", "--network 203.0.113.7", ""), ("consumer key", "", "acme")] {
        let created = shell.json(&format!("{resource} create {owner} {arguments}"));
        let id = created["id"].as_str().unwrap();
        assert_eq!(shell.json(&format!("{resource} list {owner}"))[0]["id"], id);
        assert_eq!(shell.json(&format!("{resource} get {owner} {id}"))["id"], id);
        shell.ok(&format!("{resource} delete {owner} {id}"));
        shell.exits(1, &format!("{resource} get {owner} {id}"));
    }
    assert_eq!(shell.json("cluster get n1")["name"], "n1");
    shell.exits(1, "cluster get 99");
}

#[test]
fn an_entry_is_deleted_only_from_its_own_part() {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    cluster.apply(0, "routes: [{ name: other, match: { path: /other }, respond: {} }]");
    shell.write("route.yaml", "{ name: ping, match: { path: /ping }, respond: {} }");
    assert!(shell.exits(1, "route create pong route.yaml").1.contains("`name` differs"));
    shell.ok("route create ping route.yaml --part shop -m Reason");
    assert!(shell.ok("config list").contains("shop") && shell.ok("config log").contains("Reason"));
    for line in ["route delete ping", "route delete ping --part nothing", "budget delete ping --part shop"] {
        assert!(shell.exits(1, line).1.contains("--part"), "{line}");
    }
    assert_eq!(shell.json("config log")[0]["version"], 2, "a failed deletion creates no version");
    shell.ok("route delete ping --part shop");
    shell.ok("route get other");
}

#[test]
fn changes_of_a_route_report_their_impact_and_can_be_previewed() {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    let document = "listeners: { web: { address: '127.0.0.1:0' } }
policies: { local: { ip_allow: [127.0.0.0/8] } }
routes: [{ name: inner, match: { path: /inner }, policies: [local], respond: {} }, { name: rest, respond: {} }]";
    cluster.apply(0, document);
    assert_eq!(call(cluster.web(0), "GET", "/inner", &[], "").unwrap().status, 200);
    shell.write("open.yaml", "{ match: { path: /inner }, respond: {} }");
    let (stdout, stderr) = shell.exits(0, "route create inner open.yaml --dry-run");
    assert!(stdout.contains("nothing was changed"), "{stdout}");
    assert_eq!(stderr, "note: this replaces the existing route `inner` (its policies: local)\n");
    for line in ["route delete inner --dry-run", "route delete inner"] {
        let stdout = shell.ok(line);
        assert!(stdout.contains("impact: ") && stdout.contains("match route `rest`"), "{line}: {stdout}");
    }
    assert_eq!(shell.json("config log")[0]["version"], 2, "a dry run creates no version");
}

#[test]
fn errors_name_the_command_or_option_that_the_user_means() {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    cluster.apply(0, "services: { shop: {} }");
    shell.write("invalid.yaml", "routes: [{ name: a, service: nothing }]");
    for (code, line, advice) in [
        (1, "service delete shop", "`gogate config edit`"),
        (1, "service delete shop --wait", "`gogate config edit`"),
        (1, "certificate delete shop.example", "`gogate certificate renew`"),
        (2, "consumer credit acme --tokens 5", "--input-tokens or --output-tokens"),
        (0, "config diff invalid.yaml", "would refuse this file"),
    ] {
        let (_, stderr) = shell.exits(code, line);
        assert!(stderr.contains(advice), "{line}: {stderr}");
    }
    assert_eq!(shell.json("config log")[0]["version"], 1, "a failed deletion does not rewrite the document");
}

#[test]
fn the_exit_code_of_diff_distinguishes_a_difference_from_a_failure() {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    cluster.apply(0, "routes: []");
    cluster.apply(0, "routes: [{ name: a, respond: {} }]");
    shell.write("same.yaml", "# Only the layout differs.\nroutes:\n  - name: a\n    respond: {}\n");
    shell.write("other.yaml", "routes: [{ name: b, respond: {} }]");
    let unreachable = format!("same.yaml --admin {}", free_address());
    for (arguments, without_flag, with_flag) in [
        ("same.yaml", 0, 0),
        ("2 2", 0, 0),
        ("other.yaml", 0, 1),
        ("1 2", 0, 1),
        ("same.yaml other.yaml", 0, 1),
        ("missing.yaml", 1, 2),
        ("1 9", 1, 2),
        ("same.yaml --context nothing", 1, 2),
        (unreachable.as_str(), 1, 2),
    ] {
        let (stdout, _) = shell.exits(without_flag, &format!("config diff {arguments}"));
        assert_eq!(shell.exits(with_flag, &format!("config diff {arguments} --exit-code")).0, stdout);
    }
    let difference = shell.json("config diff other.yaml");
    assert_eq!(difference["changed"], true);
    assert_eq!(difference["diff"], shell.ok("config diff other.yaml"));
    assert_eq!(shell.json("config diff same.yaml")["changed"], false);
}

#[test]
fn service_list_points_to_the_endpoints_that_it_does_not_show() {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    cluster.apply(0, "services: { fixed: { endpoints: [{ address: '127.0.0.1:1' }] }, api: {} }");
    shell.ok("service create --name api --address 127.0.0.1:2");
    for line in ["service list", "service list fixed"] {
        let (stdout, stderr) = shell.exits(0, line);
        assert!(stderr.contains("`gogate backends`") && stderr.ends_with(" of fixed\n"), "{stderr}");
        assert!(!stdout.contains("fixed"), "{stdout}");
    }
    assert!(shell.ok("backends").contains("127.0.0.1:1"));
    for line in ["service list api", "service list api --tag none", "service list -o json"] {
        assert_eq!(shell.exits(0, line).1, "", "{line}");
    }
}
