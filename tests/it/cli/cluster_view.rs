//! Tests `gogate backends` and `gogate top` against a mock admin API.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::harness::{Program, gogate, run};

/// Mocks the admin API of three nodes, where n3 is unreachable and n2 reports an unhealthy endpoint.
fn start_mock_admin_api() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut reader = BufReader::new(stream.unwrap());
            let head: Vec<String> =
                reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let target = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
            let (status, body) = match target {
                "/v1/backends?service=apy" => {
                    (404, json!({ "detail": "there is no service `apy`" }).to_string())
                }
                target => (200, mock_response(target)),
            };
            let head =
                format!("HTTP/1.1 {status} -\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
            let _ = reader.into_inner().write_all((head + &body).as_bytes());
        }
    });
    address
}

fn mock_response(target: &str) -> String {
    let healthy =
        json!({ "health": "healthy", "breaker": null, "ejected": false, "last_error": null, "since": null });
    let unhealthy = json!({ "health": "unhealthy", "breaker": "open", "ejected": false, "last_error": "connection refused", "since": "2026-12-20T22:00:00Z" });
    let endpoints = json!([
        { "address": "10.0.0.1:9000", "source": "static", "nodes": { "n1": healthy, "n2": healthy } },
        { "address": "10.0.0.2:9000", "source": "static", "nodes": { "n1": healthy, "n2": unhealthy } },
    ]);
    let node = |id: u64, name: &str, state: &str| json!({ "id": id, "name": name, "state": state });
    let value = match target {
        "/v1/backends" | "/v1/backends?service=api" => {
            json!({ "services": [{ "name": "api", "endpoints": endpoints }], "missing": ["n3"] })
        }
        "/v1/cluster" => {
            json!({ "leader": 1, "nodes": [node(1, "n1", "leader"), node(2, "n2", "follower")] })
        }
        _ => json!({ "services": [], "missing": [] }),
    };
    value.to_string()
}

#[test]
fn backends_lists_unhealthy_endpoints_first() {
    let admin = start_mock_admin_api();
    let backends = |arguments: &[&str]| run(gogate().args(["--admin", &admin, "backends"]).args(arguments));
    let (code, stdout, stderr) = backends(&[]);
    assert_eq!(code, Some(0), "{stderr}");
    let rows: Vec<Vec<&str>> = stdout.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
    let unhealthy = [
        "api",
        "10.0.0.2:9000",
        "n2",
        "unhealthy",
        "open",
        "2026-12-20T22:00:00Z",
        "connection",
        "refused",
        "-",
    ];
    assert_eq!(rows[0], unhealthy);
    assert_eq!(rows[1], ["api", "10.0.0.2:9000", "n1", "healthy", "-", "-", "-", "-"]);
    assert_eq!(rows[2], ["api", "10.0.0.1:9000", "n1,n2", "healthy", "-", "-", "-", "-"]);
    assert!(stderr.contains("no response from n3"), "{stderr}");

    let (_, printed, _) = backends(&["api", "-o", "json"]);
    let printed: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(printed["services"][0]["endpoints"][1]["nodes"]["n2"]["breaker"], "open");
    let (code, stdout, stderr) = backends(&["apy"]);
    assert_eq!((code, stdout.as_str()), (Some(1), ""));
    assert!(stderr.contains("no service `apy`"), "{stderr}");
}

#[test]
fn top_requires_a_terminal() {
    let (code, stdout, stderr) = run(gogate().args(["--admin", &start_mock_admin_api(), "top"]));
    assert_eq!((code, stdout.as_str()), (Some(2), ""));
    assert!(stderr.contains("gogate backends") && stderr.contains("/v1/stats"), "{stderr}");
}

#[test]
fn top_restores_the_terminal_on_sigterm() {
    let session = r#"
        stty rows 24 cols 80; before=$(stty -g)
        sh -c 'echo "pid=$$"; exec "$PROGRAM" top'
        echo "code=$?"; test "$before" = "$(stty -g)" && echo restored"#;
    let mut terminal = Program::start(
        Command::new("script")
            .args(["--quiet", "--command", session, "/dev/null"])
            .env("SHELL", "/bin/sh")
            .env("TERM", "xterm")
            .env("PROGRAM", env!("CARGO_BIN_EXE_gogate"))
            .env("GOGATE_ADMIN", start_mock_admin_api())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped()),
    );
    let (mut output, mut stdout) = (terminal.stdout(), String::new());
    let mut read_until = |text: &str| {
        let mut bytes = [0; 4096];
        while !stdout.contains(text) {
            let count = output.read(&mut bytes).unwrap();
            assert!(count > 0, "`{text}` is missing: {stdout:?}");
            stdout.push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
        stdout.clone()
    };
    let stdout = read_until("leader");
    let pid = stdout.split_once("pid=").unwrap().1.split_whitespace().next().unwrap();
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    let stdout = read_until("restored");
    assert!(stdout.contains("code=0") && stdout.contains("\x1b[?1049l"), "{stdout:?}");
}
