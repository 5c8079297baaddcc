//! Tests named contexts: their file, and which address receives which token.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::fs::{PermissionsExt, symlink},
    process::Stdio,
    sync::mpsc::{Receiver, channel},
    thread,
};

use super::shell::{DEV_PORTS, Shell};
use crate::harness::{Program, TestCluster, free_address};

const FILE: &str = ".config/gogate/contexts.yaml";

/// An admin API that responds with an empty list, and records the token of each request.
struct RecordingNode {
    url: String,
    tokens: Receiver<String>,
}

impl RecordingNode {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (url, (sender, tokens)) = (format!("http://{}", listener.local_addr().unwrap()), channel());
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let token = head.iter().find_map(|line| line.strip_prefix("authorization: Bearer "));
                sender.send(token.unwrap_or("none").to_owned()).unwrap();
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n[]")
                    .unwrap();
            }
        });
        Self { url, tokens }
    }

    /// Returns the tokens since the last call, separated by spaces.
    fn received(&self) -> String {
        self.tokens.try_iter().collect::<Vec<_>>().join(" ")
    }
}

/// Returns a shell with the contexts `staging`, which is current, and `production`, and their nodes.
fn two_clusters() -> (Shell, RecordingNode, RecordingNode) {
    let (shell, staging, production) = (Shell::new(), RecordingNode::start(), RecordingNode::start());
    shell.ok(&format!("context create staging --admin {} --token ggt_staging", staging.url));
    shell.ok(&format!("context create production --admin {} --token ggt_production", production.url));
    shell.ok("context use staging");
    (shell, staging, production)
}

#[test]
fn an_address_receives_only_the_token_that_is_meant_for_it() {
    let ((shell, staging, production), other) = (two_clusters(), RecordingNode::start());
    let url = &other.url;
    for (prefix, expected) in [
        (String::new(), ["ggt_staging", "", ""]),
        ("GOGATE_CONTEXT= GOGATE_ADMIN= GOGATE_TOKEN=".into(), ["ggt_staging", "", ""]),
        ("GOGATE_CONTEXT=production".into(), ["", "ggt_production", ""]),
        ("GOGATE_CONTEXT=staging --context production".into(), ["", "ggt_production", ""]),
        ("GOGATE_CONTEXT=production GOGATE_TOKEN=foreign".into(), ["", "ggt_production", ""]),
        (format!("GOGATE_ADMIN={url} GOGATE_TOKEN=foreign --context production"), ["", "ggt_production", ""]),
        ("--context production --token own".into(), ["", "own", ""]),
        (format!("--admin {url}"), ["", "", "none"]),
        (format!("GOGATE_ADMIN={url}"), ["", "", "none"]),
        (format!("GOGATE_CONTEXT=production --admin {url}"), ["", "", "none"]),
        (format!("GOGATE_ADMIN={url} GOGATE_TOKEN=script"), ["", "", "script"]),
    ] {
        shell.ok(&format!("{prefix} secret list"));
        assert_eq!([&staging, &production, &other].map(RecordingNode::received), expected, "{prefix}");
    }
    for prefix in [
        format!("--context production --admin {url}"),
        format!("GOGATE_CONTEXT=production GOGATE_ADMIN={url}"),
    ] {
        assert!(shell.exits(2, &format!("{prefix} secret list")).1.contains("both name a cluster"));
    }
    assert!(shell.exits(1, "--context prod secret list").1.contains("production, staging"));
    assert_eq!([&staging, &production, &other].map(RecordingNode::received), [""; 3]);
    let (_, stderr) = shell.exits(0, "GOGATE_TOKEN=foreign --context production secret list");
    assert_eq!(stderr, "note: the context `production` is used instead of GOGATE_TOKEN\n");
}

#[test]
fn an_empty_variable_does_not_select_the_current_context_for_a_change() {
    let (shell, staging, production) = two_clusters();
    for name in ["GOGATE_CONTEXT", "GOGATE_ADMIN"] {
        assert!(shell.exits(2, &format!("{name}= secret delete a")).1.contains(name));
        shell.ok(&format!("{name}= --context production secret delete a"));
        assert_eq!([&staging, &production].map(RecordingNode::received), ["", "ggt_production"]);
    }
}

#[test]
fn canary_wait_does_not_report_a_local_mistake_as_a_failed_release() {
    let (shell, _staging, _production) = two_clusters();
    assert!(shell.exits(2, "--context prod canary wait shop").1.contains("there is no context `prod`"));
    shell.exits(2, "--ca missing.pem --context production canary wait shop");
    assert!(shell.exits(2, "canary wait typo").1.contains("no route `typo` has a canary"));
}

#[test]
fn credentials_without_an_address_are_not_sent_to_the_current_context() {
    let (shell, staging, _production) = two_clusters();
    // The missing key ends the command before it can call the default address, where a real node may listen.
    for (prefix, cause) in [("GOGATE_TOKEN=script", "GOGATE_TOKEN"), ("--token script", "--token")] {
        let (_, stderr) = shell.exits(2, &format!("{prefix} --cert own.pem secret list"));
        assert!(
            stderr.starts_with(&format!("context: none (http://127.0.0.1:7070), because {cause} ")),
            "{stderr}"
        );
        assert!(shell.exits(1, &format!("{prefix} context current")).1.contains(cause));
    }
    assert_eq!(staging.received(), "");
    assert!(
        shell.exits(0, "GOGATE_TOKEN=script context use production").1.contains("while GOGATE_TOKEN is set")
    );
}

#[test]
fn the_certificates_of_a_context_are_used_only_for_its_own_address() {
    let (shell, other) = (Shell::new(), RecordingNode::start());
    let context =
        format!("{{ admin: 'https://{}', ca: ca.pem, cert: own.pem, key: own.key }}", free_address());
    shell.write(FILE, format!("current: tls\ncontexts: {{ tls: {context} }}"));
    let (_, stderr) = shell.exits(1, "secret list");
    assert!(stderr.contains("context `tls`") && stderr.contains(".config/gogate/own."), "{stderr}");
    shell.ok(&format!("--admin {} secret list", other.url));
    shell.ok(&format!("GOGATE_ADMIN={} secret list", other.url));
}

#[test]
fn only_a_command_that_changes_something_prints_its_context() {
    let (shell, staging, production) = two_clusters();
    let (stdout, stderr) = shell.exits(0, "secret delete a");
    assert_eq!((&*stdout, stderr), ("deleted a\n", format!("context: staging ({})\n", staging.url)));
    assert_eq!(shell.exits(0, "secret list").1, "");
    assert_eq!(shell.exits(0, &format!("--admin {} secret delete a", production.url)).1, "");
    let with_variable = format!("GOGATE_ADMIN={} secret delete a", production.url);
    let (_, stderr) = shell.exits(0, &with_variable);
    assert!(stderr.contains(&production.url) && stderr.contains("GOGATE_ADMIN overrides"), "{stderr}");
    assert_eq!(Shell::new().exits(0, &with_variable).1, "", "without contexts, there is nothing to report");
}

#[test]
fn contexts_are_managed_without_printing_a_token() {
    let (shell, staging, production) = two_clusters();
    let replace = format!("context create staging --admin {} --token ggt_new", production.url);
    assert!(shell.exits(1, &replace).1.contains("--replace"));
    assert_eq!(shell.json("context get staging")["admin"], staging.url);
    for line in
        [format!("{replace} --replace").as_str(), "context list", "context get staging", "context current"]
    {
        for format in ["table", "json", "yaml"] {
            let (stdout, stderr) = shell.exits(0, &format!("{line} -o {format}"));
            assert!(stdout.contains("staging") && !(stdout + &stderr).contains("ggt_"), "{line} -o {format}");
        }
    }
    assert_eq!(shell.ok("context current"), "staging\n");
    assert_eq!(shell.ok("GOGATE_CONTEXT=production context current"), "production\n");
    for line in ["context use nothing", "context get nothing", "context delete nothing"] {
        shell.exits(1, line);
    }
    assert!(shell.exits(0, "context delete staging").1.contains("no current context"));
    shell.exits(1, "context current");
    shell.ok("context use production");
    shell.ok("context use --none");
    shell.exits(1, "context current");

    let variables = format!("GOGATE_ADMIN={} GOGATE_TOKEN=foreign", staging.url);
    shell.exits(2, &format!("{variables} context create other"));
    shell.exits(2, "context create other --admin nonsense");
    assert_eq!(
        shell.json(&format!("{variables} context create other --admin {}", production.url))["has_token"],
        false
    );
}

#[test]
fn the_file_is_private_and_survives_concurrent_changes_and_symbolic_links() {
    let shell = Shell::new();
    let create = |name: &str| format!("context create {name} --admin {} --token t", free_address());
    thread::scope(|scope| {
        for name in ["a", "b", "c", "d", "e", "f"] {
            let (shell, line) = (&shell, create(name));
            scope.spawn(move || shell.ok(&line));
        }
    });
    assert_eq!(shell.json("context list").as_array().unwrap().len(), 6);
    let mode = |name: &str| fs::metadata(shell.path(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(FILE), mode(".config/gogate")), (0o600, 0o700));
    assert_eq!(fs::read_dir(shell.path(".config/gogate")).unwrap().count(), 1, "no temporary file remains");

    fs::rename(shell.path(FILE), shell.path("dotfile")).unwrap();
    symlink(shell.path("dotfile"), shell.path(FILE)).unwrap();
    fs::set_permissions(shell.path(FILE), fs::Permissions::from_mode(0o644)).unwrap();
    assert!(shell.exits(0, "context use a").1.contains("chmod 600"));
    assert!(shell.path(FILE).is_symlink() && mode("dotfile") == 0o600);

    shell.ok(&format!("XDG_CONFIG_HOME={} {}", shell.path("xdg").display(), create("g")));
    assert_eq!(mode("xdg/gogate/contexts.yaml"), 0o600);
    assert_eq!(shell.ok("XDG_CONFIG_HOME=xdg context current"), "a\n", "a relative path is ignored");
}

#[test]
fn files_with_a_byte_order_mark_and_crlf_are_read() {
    let (shell, node) = (Shell::new(), RecordingNode::start());
    shell.write(
        FILE,
        format!("\u{feff}current: a\r\ncontexts:\r\n  a:\r\n    admin: {}\r\n    token: 0123\r\n", node.url),
    );
    shell.write("ops.token", "\u{feff}first\r\n");
    shell.ok(&format!("context create b --admin {} --token-file ops.token", node.url));
    shell.ok("secret list");
    shell.ok("--context b secret list");
    shell.write("ops.token", "rotated\n");
    assert!(shell.command("--context b secret list").current_dir("/").output().unwrap().status.success());
    assert_eq!(node.received(), "0123 first rotated");
    shell.write("ops.token", "");
    assert!(shell.exits(1, "--context b secret list").1.contains("ops.token"));
}

#[test]
fn an_invalid_file_stops_only_the_commands_that_need_it_and_is_never_quoted() {
    let (shell, node) = (Shell::new(), RecordingNode::start());
    shell.write("a.yaml", "routes: []\n");
    for (content, expected) in [
        (&b"contexts:\n  a: { admin: 'a:1', token: *ggt_secret }\n"[..], ":2: this is not valid YAML"),
        (b"contexts:\n  a: { admin: 'a:1', token ggt_secret: 1 }\n", ":2: unknown key"),
        (b"contexts:\n  a: { token: ggt_secret }\n", ":2: this context needs `admin`"),
        (b"contexts:\n  a: { admin: 'a:1' }\n  a: { admin: 'b:1' }\n", ":3: this key occurs twice"),
        (b"ggt_secret\n", ":1: expected a mapping"),
        (b"\xff\xfec\0:\0", "UTF-16"),
    ] {
        shell.write(FILE, content);
        for line in ["--context a secret list", "context list", "context use --none"] {
            let (_, stderr) = shell.exits(1, line);
            assert!(
                stderr.contains(FILE) && stderr.contains(expected) && !stderr.contains("ggt_"),
                "{stderr}"
            );
        }
        assert_eq!(fs::read(shell.path(FILE)).unwrap(), content, "the file is not overwritten");
    }
    let with_variable = format!("GOGATE_ADMIN={} secret delete a", node.url);
    for line in ["version", "config schema", "config diff a.yaml a.yaml", &with_variable] {
        assert_eq!(shell.exits(0, line).1, "");
    }
    fs::remove_file(shell.path(FILE)).unwrap();
    fs::create_dir(shell.path(FILE)).unwrap();
    assert!(shell.exits(1, "context list").1.contains("cannot read the contexts"));
}

#[test]
fn serve_ready_and_sample_ignore_the_current_context_and_the_variable() {
    let ((shell, staging, production), mut cluster) = (two_clusters(), TestCluster::prepare(1));
    cluster.start_node_with_command(0, shell.command("GOGATE_CONTEXT=production"));
    cluster.wait_until_ready();
    for context in ["", "GOGATE_CONTEXT=production"] {
        shell.ok(&format!("{context} GOGATE_CONFIG={} ready", cluster.file(0).display()));
        // The missing key ends the command before it can register at the default address.
        let (_, stderr) = shell.exits(2, &format!("{context} GOGATE_CERT=own.pem sample --name a"));
        assert!(!stderr.contains("context"), "{stderr}");
    }
    assert_eq!([staging.received(), production.received()], [""; 2]);
    shell.ok("ready --context production");
    assert_eq!(production.received(), "ggt_production");
}

#[test]
fn the_instructions_of_dev_work_in_a_shell_with_a_context() {
    let _ports = DEV_PORTS.lock();
    let (shell, staging, production) = two_clusters();
    let mut dev = Program::start(
        shell.command("GOGATE_CONTEXT=production dev --nodes 1 --dir dev").stdout(Stdio::piped()),
    );
    let lines = BufReader::new(dev.stdout()).lines().map(Result::unwrap);
    let guide: Vec<String> = lines.take_while(|line| !line.contains("Ctrl-C")).collect();
    assert!(guide.iter().any(|line| line == "  unset GOGATE_CONTEXT"), "{guide:#?}");
    let export = guide.iter().find_map(|line| line.strip_prefix("  export ")).unwrap();
    assert!(shell.ok(&format!("{export} service list")).contains("hello"));
    assert!(dev.terminate().success());
    assert_eq!([staging.received(), production.received()], [""; 2]);
}
