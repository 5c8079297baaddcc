//! Tests the CLI's output and exit codes, and the `gogate dev` cluster.

mod bad_input;
mod cluster_view;
mod command_reference;
mod contexts;
mod first_hour;
mod formats;
mod instance_waits;
mod proxy_command;
mod resources;
mod shell;
mod tokens_file;

use std::{
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;

use crate::harness::{Program, TestCluster, TestService, eventually, free_address, get, gogate, json, run};

/// Runs `gogate` against `admin` and returns its exit code, stdout and stderr.
fn run_cli_against(admin: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
    run(gogate().args(["--admin", admin]).args(arguments))
}

/// Sends SIGHUP and SIGUSR1, which log rotation may send to every `gogate` process. A later SIGTERM cannot
/// overtake them, because pending signals are delivered in numeric order.
fn send_log_rotation_signals(program: &Program) {
    program.signal(Signal::HUP);
    program.signal(Signal::USR1);
}

#[test]
fn exit_codes_distinguish_failure_usage_error_and_unknown_outcome() {
    let nobody = format!("http://{}", free_address());
    let (code, _, stderr) = run_cli_against(&nobody, &["cluster", "status"]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains(&nobody) && stderr.contains("gogate dev"), "{stderr}");
    assert_eq!(run_cli_against(&nobody, &["cluster", "stats"]).0, Some(2));
    assert_eq!(run_cli_against("nonsense", &["cluster", "status"]).0, Some(2));
    assert_eq!(run(gogate().arg("version")).0, Some(0));
    assert!(run(gogate().args(["completions", "bash"])).1.contains("transfer-leader"));
    assert!(run(gogate().arg("--help")).1.contains("\n  ready "), "containers call it");

    // This server reads the request and closes the connection, so the outcome is unknown.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        drop(listener.accept().map(|(mut stream, _)| {
            let _ = std::io::Read::read(&mut stream, &mut [0; 1024]);
        }));
    });
    let (code, _, stderr) = run_cli_against(&address, &["service", "deregister", "a"]);
    assert_eq!(code, Some(3), "{stderr}");
}

#[test]
fn cli_fails_over_to_the_next_node() {
    let cluster = TestCluster::start(1);
    let admin = format!("http://{},http://{}", free_address(), cluster.admin(0));
    let (code, response, stderr) = run_cli_against(&admin, &["cluster", "status"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(response.contains("n1") && response.contains("leader"), "{response}");
    assert!(!response.contains('\x1b'), "no colour unless on a terminal");
}

#[test]
fn cli_manages_services_and_documents() {
    let (cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    let admin = cluster.admin_urls();
    let ok = |arguments: &[&str]| {
        let (code, response, stderr) = run_cli_against(&admin, arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {stderr}");
        response
    };
    let address = service.address.to_string();
    ok(&[
        "service",
        "register",
        "--name",
        "echo",
        "--address",
        &address,
        "--id",
        "e 1",
        "--tag",
        "t",
        "--meta",
        "k=v",
    ]);
    let table = ok(&["service", "list", "echo"]);
    assert!(["EXPIRES_IN ", "EXPIRES_IN_MS"].iter().all(|column| table.contains(column)), "{table}");
    let listed: serde_json::Value =
        serde_json::from_str(&ok(&["service", "list", "echo", "-o", "json"])).unwrap();
    assert_eq!(listed[0]["metadata"]["k"], "v");
    assert!(ok(&["service", "get", "e 1"]).contains(&address));
    ok(&["service", "heartbeat", "e 1"]);

    let file = cluster.dir.path().join("gateway.yaml");
    let file_name = file.display().to_string();
    std::fs::write(&file, "services: { echo: {} }\nroutes: [{ name: e, service: echo }]\n").unwrap();
    assert!(ok(&["check", &file_name]).contains("1 route"));
    assert!(ok(&["config", "apply", &file_name, "--dry-run"]).contains("valid"));
    assert!(ok(&["config", "apply", &file_name, "--if-version", "0"]).contains("version 1 runs"));
    assert_eq!(ok(&["config", "get"]), std::fs::read_to_string(&file).unwrap());
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "echo");

    std::fs::write(&file, "routes: [{ name: e, servce: echo }]\n").unwrap();
    let (code, _, stderr) = run_cli_against(&admin, &["config", "apply", &file_name]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains("servce") && stderr.contains("service"), "{stderr}");
    assert_eq!(run_cli_against(&admin, &["check", &file_name]).0, Some(1));
    assert_eq!(run_cli_against(&admin, &["config", "rollback", "7"]).0, Some(1));
    assert!(ok(&["config", "log"]).contains("VERSION"));
    assert!(ok(&["config", "status", "-o", "yaml"]).contains("\"state\": \"active\""));
    ok(&["service", "deregister", "e 1"]);
    for _ in 0..2 {
        ok(&["service", "register", "--name", "echo", "--address", &address]);
    }
    assert_eq!(
        cluster.instances(0).unwrap(),
        [format!("echo-{address}")].into(),
        "registration is idempotent"
    );
    let held =
        ["service", "register", "--keep", "--name", "echo", "--address", "127.0.0.1:9", "--id", "held"];
    let mut keeper = Program::start(gogate().args(["--admin", &admin]).args(held));
    eventually(Duration::from_secs(10), "it is there", || match cluster.instances(0)? {
        ids if ids.contains("held") => Ok(()),
        ids => Err(format!("{ids:?}")),
    });
    send_log_rotation_signals(&keeper);
    assert!(keeper.terminate().success());
    assert!(!cluster.instances(0).unwrap().contains("held"), "--keep deregisters on exit");
    assert_eq!(run_cli_against(&admin, &["service", "get", "e 1"]).0, Some(1));
    assert_eq!(run_cli_against(&admin, &["ready"]).0, Some(0));
}

#[test]
fn sample_service_registers_and_deregisters_itself() {
    let cluster = TestCluster::start(1);
    let listen = free_address().to_string();
    let mut sample = Program::start(
        gogate()
            .args(["sample", "--name", "hello", "--listen", &listen, "--admin", &cluster.admin_urls()])
            .stderr(Stdio::null()),
    );
    let id = format!("hello-{listen}");
    let within = Duration::from_secs(10);
    eventually(within, "it is registered", || {
        let ids = cluster.instances(0)?;
        if ids.contains(&id) { Ok(()) } else { Err(format!("{ids:?}")) }
    });
    let address: SocketAddr = listen.parse().unwrap();
    assert_eq!(get(address, "/healthz").unwrap().status, 200);
    assert_eq!(get(address, "/x?y=1").unwrap().json()["path"], "/x?y=1");
    assert!(sample.terminate().success());
    assert_eq!(cluster.instances(0).unwrap().len(), 0, "it deregistered before it ended");
}

#[test]
fn dev_cluster_starts_serves_and_stops() {
    let _ports = shell::DEV_PORTS.lock();
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Program::start(gogate().args(["dev", "--dir"]).arg(dir.path()).stdout(Stdio::piped()));
    let mut banner = Vec::new();
    let mut lines = BufReader::new(dev.stdout()).lines();
    for line in &mut lines {
        let line = line.unwrap();
        let done = line.contains("Ctrl-C stops all");
        banner.push(line);
        if done {
            break;
        }
    }
    let banner = banner.join("\n");
    let addresses = |column: usize| -> Vec<SocketAddr> {
        let rows = banner.lines().filter(|line| line.starts_with('n') && line.contains("http://"));
        rows.map(|row| {
            row.split_whitespace().nth(column).unwrap().trim_start_matches("http://").parse().unwrap()
        })
        .collect()
    };
    let (webs, admins) = (addresses(2), addresses(3));
    assert_eq!((webs.len(), admins.len()), (3, 3), "{banner}");
    for web in &webs {
        assert_eq!(get(*web, "/hello").unwrap().json()["service"], "hello");
        assert_eq!(get(*web, "/time").unwrap().json()["service"], "time");
    }
    let commands: Vec<&str> =
        banner.lines().filter(|line| line.contains(". ") && line.trim_start().starts_with('#')).collect();
    assert_eq!(commands.len(), 5, "{banner}");
    let shared = free_address();
    let next = format!(
        "listeners: {{ more: {{ address: '{shared}' }} }}\nroutes: [{{ name: a, respond: {{ status: 204 }} }}]"
    );
    let (status, output) = json(admins[0], "PUT", "/v1/config?timeout=20s", &next);
    assert_eq!(status, 200, "a new port is one for all nodes: {output}");
    assert_eq!(get(shared, "/").unwrap().status, 204);
    let pid = banner.lines().find_map(|line| line.strip_prefix("n2 ")?.split_whitespace().next()).unwrap();
    assert!(Command::new("kill").args(["-9", pid]).status().unwrap().success());
    let restart =
        lines.find_map(|line| Some(line.unwrap().split_once("To restart it: ")?.1.to_owned())).unwrap();
    let mut restarted =
        Program::start(Command::new("sh").args(["-c", &format!("exec {restart}")]).stderr(Stdio::null()));
    eventually(Duration::from_secs(60), "the restarted node opens the shared port", || {
        let ready = get(admins[1], "/readyz").map_err(|error| error.to_string())?;
        (ready.status == 200).then_some(()).ok_or_else(|| ready.text())
    });
    assert!(restarted.terminate().success());
    send_log_rotation_signals(&dev);
    let (code, _, second) = run(gogate().args(["dev", "--dir"]).arg(dir.path()));
    assert_eq!(code, Some(1));
    assert!(second.contains("another `gogate dev` runs there"), "{second}");
    assert!(dev.terminate().success());
    for address in webs.iter().chain(&admins) {
        assert!(get(*address, "/").is_err(), "{address} still responds");
    }
    let left = Command::new("pgrep").arg("-f").arg(dir.path()).output();
    assert!(left.is_err() || left.unwrap().stdout.is_empty(), "processes were left");
}

#[test]
fn a_document_is_read_from_the_standard_input() {
    let cluster = TestCluster::start(1);
    let document = "routes: [{ name: a, match: { path: /a }, respond: { status: 200 } }]\n";
    let file = cluster.dir.path().join("gateway.yaml");
    std::fs::write(&file, document).unwrap();
    let with_input = |arguments: &[&str]| {
        let input = std::fs::File::open(&file).unwrap();
        run(gogate().args(["--admin", &cluster.admin_urls()]).args(arguments).stdin(input))
    };
    assert!(with_input(&["check", "-"]).1.starts_with("-: a valid gateway document"));
    let (code, output, stderr) = with_input(&["config", "apply", "-"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(output.contains("version 1 runs"), "{output}");
    assert_eq!(get(cluster.admin(0), "/v1/config").unwrap().text(), document);
    std::fs::write(&file, "routes:\n- nam: a\n").unwrap();
    let (code, _, stderr) = with_input(&["config", "apply", "-"]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains("unknown key `nam`"), "{stderr}");
}

#[test]
fn schema_printed_offline_matches_the_served_schema() {
    let (code, printed, stderr) =
        run_cli_against(&format!("http://{}", free_address()), &["config", "schema"]);
    assert_eq!(code, Some(0), "{stderr}");
    let schema: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(schema["$schema"], "https://json-schema.org/draft/2020-12/schema");
    let cluster = TestCluster::start(1);
    let response = get(cluster.admin(0), "/v1/config/schema").unwrap();
    assert_eq!(response.header("content-type"), Some("application/schema+json"));
    assert_eq!(response.json(), schema);
}

#[test]
fn a_document_is_compared_and_edited_by_command() {
    let (cluster, dir) = (TestCluster::start(1), tempfile::tempdir().unwrap());
    let admin = cluster.admin_urls();
    cluster.apply(0, "routes: [{ name: a, match: { path: /a }, respond: { status: 200 } }]\n");
    cluster.apply(0, "routes: [{ name: b, match: { path: /b }, respond: { status: 200 } }]\n");
    let (code, output, stderr) = run_cli_against(&admin, &["config", "diff"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(output.contains("--- version 1") && output.contains("\n+routes: [{ name: b"), "{output}");
    let file = dir.path().join("next.yaml");
    std::fs::write(&file, "routes: []\n").unwrap();
    let (_, output, stderr) = run_cli_against(&admin, &["config", "diff", file.to_str().unwrap()]);
    assert!(output.contains("--- current version") && output.ends_with("+routes: []\n"), "{output}{stderr}");
    assert_eq!(run_cli_against(&admin, &["config", "diff", "1", "9"]).0, Some(1), "there is no version 9");

    let edit = |editor: &str| {
        run(gogate().args(["--admin", &admin, "config", "edit"]).env("EDITOR", editor).env_remove("VISUAL"))
    };
    let (code, output, _) = edit("true");
    assert_eq!((code, output.as_str()), (Some(0), "no edits: nothing was changed\n"));
    let (code, output, stderr) = edit("sed -i s,/b,/c,");
    assert_eq!(code, Some(0), "{stderr}");
    assert!(output.contains("version 3 runs"), "{output}");
    assert_eq!(get(cluster.web(0), "/c").unwrap().status, 200);
    assert_eq!(edit("false").0, Some(1));
    let (code, _, stderr) = edit("sed -i s,respond,respand,");
    assert_eq!(code, Some(1));
    let saved_file = stderr.split_once("gogate config apply ").expect(&stderr).1.split('`').next().unwrap();
    assert!(std::fs::read_to_string(saved_file).unwrap().contains("respand"));
    std::fs::remove_file(saved_file).unwrap();
}

#[test]
fn config_apply_reports_removed_routes_and_services() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin_urls();
    let file = cluster.dir.path().join("gateway.yaml");
    let apply = |document: &str| {
        std::fs::write(&file, document).unwrap();
        let (code, output, stderr) =
            run_cli_against(&admin, &["config", "apply", &file.display().to_string()]);
        assert_eq!(code, Some(0), "{stderr}");
        (output, stderr)
    };
    let register = ["service", "register", "--name", "shop", "--address", "127.0.0.1:1", "--ttl", "0s"];
    assert_eq!(run_cli_against(&admin, &register).0, Some(0));
    let (_, stderr) = apply(
        "services: { shop: {} }\nroutes:\n- { name: a, service: shop }\n- { name: b, match: { path: /b }, respond: {} }\n",
    );
    assert_eq!(stderr, "");
    let (output, stderr) = apply("services: { store: {} }\nroutes: [{ name: a, service: store }]\n");
    let changes =
        "removes 1 route, 1 service; adds 1 service; changes 1 route\nremoved: route b; service shop\n";
    assert!(output.starts_with("version 2 runs\n") && output.ends_with(changes), "{output}");
    assert!(
        stderr.contains("`store` has no instance; 1 is registered as `shop`, which is not in this document"),
        "{stderr}"
    );
    // The CLI prints no spelling suggestion for a service name that the document defines.
    let (_, stderr) = apply("services: { shop: {}, shops: {} }\nroutes: [{ name: a, service: shops }]\n");
    assert!(
        stderr.contains("`shops` has no endpoint and no instance yet") && !stderr.contains("`shop`"),
        "{stderr}"
    );

    let (code, output, stderr) = run_cli_against(&admin, &["config", "rollback"]);
    assert_eq!(code, Some(2));
    assert!(output.contains("VERSION") && stderr.contains("gogate config rollback N"), "{output}{stderr}");
    let (_, _, stderr) = run_cli_against(&admin, &["apply", "gateway.yaml"]);
    assert!(stderr.contains("'config apply'"), "{stderr}");
}

#[test]
fn import_names_the_certificates_that_the_operator_must_complete() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("Caddyfile");
    std::fs::write(&file, "{\nauto_https disable_certs\n}\na.b {\nreverse_proxy a:1\n}").unwrap();
    let (code, _, stderr) = run(gogate().args(["import", "caddy"]).arg(&file));
    assert!(code == Some(0) && stderr.contains("certificates.a.b"), "{code:?} {stderr}");
}
