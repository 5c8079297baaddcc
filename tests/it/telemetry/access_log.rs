//! Tests the contents of access log lines, using real requests.

use std::{
    io::{Read, Write},
    path::PathBuf,
    time::Duration,
};

use gogate::{
    config::{document::IpNetwork, node::AccessTarget},
    telemetry::access_log::AccessLog,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    authentication::{
        jwt::{SECRET, bearer_header, hs256_token, unix_time_after},
        keys_and_passwords::{BCRYPT_HASH, basic_auth_header, get_with_headers, sha256},
    },
    harness::{
        TestCluster, eventually as wait_for, free_address, get, gogate, has_metric, run,
        upstream::{Gateway, Peer, Upstream, document, eventually, service, yaml},
    },
};

/// A gateway and the file that it logs to.
struct LoggingGateway {
    gateway: Gateway,
    log: AccessLog,
    folder: TempDir,
}

impl LoggingGateway {
    fn start(document: &gogate::config::document::Document) -> LoggingGateway {
        let folder = tempfile::tempdir().unwrap();
        let target = AccessTarget::File(folder.path().join("access.log"));
        let (gateway, log) = Gateway::start_with_access_log(&target, document);
        LoggingGateway { gateway, log, folder }
    }

    /// Drains the gateway and returns the parsed lines of its access log.
    fn lines(self) -> Vec<Value> {
        self.gateway.runtime.block_on(async {
            self.gateway.proxy.drain().await;
            self.log.close().await;
        });
        let text = std::fs::read_to_string(self.folder.path().join("access.log")).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

#[test]
fn log_line_records_route_endpoint_sizes_and_timings() {
    let upstream = Upstream::echo();
    let logged = LoggingGateway::start(&document(&[upstream.address]));
    let mut client = logged.gateway.client();
    client.send(
        "POST /a//b?c=d HTTP/1.1\r\nHost: gate.example\r\nUser-Agent: \"me\"\r\nX-Request-ID: mine\r\n\
         traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\nContent-Length: 5\r\n\r\nhello",
    );
    let response = client.response();
    assert_eq!(response.status(), 200);
    assert_eq!(client.get("/again").status(), 200);
    drop(client);

    let lines = logged.lines();
    let [first, second] = &lines[..] else { panic!("{lines:#?}") };
    for (field, expected) in [
        ("client", "127.0.0.1"),
        ("method", "POST"),
        ("target", "/a//b?c=d"),
        ("protocol", "HTTP/1.1"),
        ("host", "gate.example"),
        ("listener", "web"),
        ("route", "all"),
        ("service", "service"),
        ("endpoint", &upstream.address.to_string()),
        ("reason", "complete"),
        ("request_id", "mine"),
        ("trace_id", "0af7651916cd43dd8448eb211c80319c"),
        ("user_agent", "\"me\""),
    ] {
        assert_eq!(first[field], expected, "{field}");
    }
    let time = first["time"].as_str().unwrap();
    assert!(time.len() == 24 && time.starts_with("20") && time.ends_with('Z'), "{time}");
    assert_eq!((&first["status"], &first["attempts"]), (&200.into(), &1.into()));
    assert_eq!(first["request_bytes"], 5);
    assert_eq!(first["response_bytes"], response.body.len());
    let ms = |line: &Value, field: &str| line[field].as_f64().unwrap();
    assert!(ms(first, "connect_ms") <= ms(first, "first_byte_ms"));
    assert!(ms(first, "first_byte_ms") > 0.0 && ms(first, "first_byte_ms") <= ms(first, "total_ms"));
    // The second request reuses a pooled connection, so it has no queue or connect time. Its request ID is
    // generated.
    assert_eq!((&second["queue_ms"], &second["connect_ms"]), (&Value::Null, &Value::Null));
    assert_eq!(second["user_agent"], Value::Null);
    assert_eq!(second["request_id"].as_str().unwrap().len(), 32);
    assert_eq!(second["trace_id"], Value::Null, "without a collector no trace begins");
}

#[test]
fn log_line_records_authenticated_user_without_log_injection() {
    let upstream = Upstream::echo();
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: [{{ address: '{}' }}] }} }}
routes:
  - {{ name: token, match: {{ path: /token }}, service: api, policies: [token] }}
  - {{ name: key, match: {{ path: /key }}, service: api, policies: [key] }}
  - {{ name: password, match: {{ path: /password }}, service: api, policies: [password] }}
  - {{ name: open, match: {{ path: /open }}, service: api }}
policies:
  token: {{ jwt: {{ algorithms: [HS256], secret: '{SECRET}' }} }}
  key: {{ api_key: {{ keys: [{{ name: shop, sha256: {} }}] }} }}
  password: {{ basic_auth: {{ users: {{ bob: '{BCRYPT_HASH}' }} }} }}",
        upstream.address,
        sha256("k-shop")
    ));
    let logged = LoggingGateway::start(&document);
    let mut client = logged.gateway.client();
    let forged = "eve\" status=200\n2026-01-01T00:00:00.000Z 10.0.0.1";
    let token =
        |subject: &str| bearer_header(&hs256_token(&json!({ "sub": subject, "exp": unix_time_after(60) })));
    let cases = [
        ("/token", token("ada"), 200, json!("ada")),
        ("/token", token(forged), 200, json!(forged)),
        ("/token", token("ada").replace("Bearer ", "Bearer x"), 401, Value::Null),
        ("/key", "X-API-Key: k-shop\r\n".to_owned(), 200, json!("shop")),
        ("/password", basic_auth_header("bob", "secret"), 200, json!("bob")),
        ("/password", basic_auth_header("bob", "wrong"), 401, Value::Null),
        ("/open", basic_auth_header("bob", "secret"), 200, Value::Null),
    ];
    for (path, field, status, _) in &cases {
        assert_eq!(get_with_headers(&mut client, path, field).status(), *status, "{path} {field}");
    }
    let lines = logged.lines();
    let users: Vec<&Value> = lines.iter().map(|line| &line["user"]).collect();
    let expected: Vec<&Value> = cases.iter().map(|(.., user)| user).collect();
    assert_eq!(users, expected);
}

#[test]
fn failed_connect_counts_as_an_attempt() {
    let upstream = Upstream::echo();
    let logged = LoggingGateway::start(&document(&[free_address(), upstream.address]));
    // With round robin, at least one of two requests tries the dead endpoint first.
    for _ in 0..2 {
        assert_eq!(logged.gateway.client().get("/").status(), 200);
    }
    let lines = logged.lines();
    assert!(
        lines.iter().any(|line| line["attempts"] == 2 && line["connect_ms"] != Value::Null),
        "{lines:#?}"
    );
    assert!(lines.iter().all(|line| line["endpoint"] == upstream.address.to_string()));
}

#[test]
fn gateway_errors_are_logged_with_a_reason() {
    let document = yaml(
        "listeners: { web: { address: '127.0.0.1:0' } }
services: { dead: { endpoints: [{ address: 'REFUSED' }] } }
routes: [{ name: dead, match: { path_prefix: /dead, methods: [GET] }, service: dead }]"
            .replace("REFUSED", &free_address().to_string())
            .as_str(),
    );
    let logged = LoggingGateway::start(&document);
    assert_eq!(logged.gateway.client().get("/dead").status(), 502);
    assert_eq!(logged.gateway.client().get("/nowhere").status(), 404);
    let mut client = logged.gateway.client();
    client.send("GET /\x01 HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(client.response().status(), 400);
    let request_id_of = |client: &mut Peer| client.response().field("x-request-id").map(str::to_owned);
    let mut client = logged.gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n");
    let id = request_id_of(&mut client);

    let lines = logged.lines();
    let seen: Vec<_> = lines
        .iter()
        .map(|line| (line["status"].as_u64().unwrap(), line["reason"].as_str().unwrap(), &line["route"]))
        .collect();
    let nothing = Value::Null;
    let dead = Value::from("dead");
    assert_eq!(
        seen,
        [
            (502, "connect_failed", &dead),
            (404, "no_route", &nothing),
            (400, "malformed", &nothing),
            (400, "malformed", &nothing)
        ]
    );
    assert!(lines[0]["response_bytes"].as_u64().unwrap() > 0, "the error body is counted");
    assert_eq!(lines[3]["request_id"].as_str(), id.as_deref(), "the client received the logged ID");
    assert_eq!(lines[3]["target"], Value::Null, "a request that could not be read is not quoted");
}

#[test]
fn rejected_http2_request_is_logged() {
    let logged = LoggingGateway::start(&document(&[free_address()]));
    let mut client = crate::traffic::http2::Client::connect(logged.gateway.address());
    let response = client.send(http::Request::get("http://a.example/").header("x", "x".repeat(40_000)), "");
    let head = client.read(response).unwrap().0;
    assert_eq!(head.status(), 431);
    drop(client);
    let lines = logged.lines();
    assert_eq!(head.headers()["content-length"], lines[0]["response_bytes"].to_string());
    assert_eq!(
        (lines.len(), &lines[0]["status"], &lines[0]["protocol"]),
        (1, &json!(431), &json!("HTTP/2.0"))
    );
}

#[test]
fn log_line_distinguishes_upstream_abort_from_client_abort() {
    let cuts = Upstream::replying("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
    let logged = LoggingGateway::start(&document(&[cuts.address]));
    let response = logged.gateway.client().get("/");
    assert!(!response.whole);
    let lines = logged.lines();
    assert_eq!((&lines[0]["status"], &lines[0]["reason"]), (&200.into(), &"upstream_cut".into()));
    assert_eq!(lines[0]["response_bytes"], 4);

    let never = Upstream::start(|mut peer| {
        peer.head();
        // Block until the gateway closes the connection.
        peer.is_closed();
    });
    let mut slow = document(&[never.address]);
    service(&mut slow).timeouts.request = Duration::from_secs(20);
    let logged = LoggingGateway::start(&slow);
    let mut client = logged.gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    eventually("the request reached the endpoint", || {
        let seen = never.connections.load(std::sync::atomic::Ordering::SeqCst);
        if seen == 1 { Ok(()) } else { Err(seen.to_string()) }
    });
    drop(client);
    logged
        .gateway
        .await_metric(r#"gogate_requests_total{route="all",service="service",method="GET",code="499"}"#);
    let lines = logged.lines();
    assert_eq!((&lines[0]["status"], &lines[0]["reason"]), (&499.into(), &"client_left".into()));
    assert_eq!(lines[0]["first_byte_ms"], Value::Null);
}

#[test]
fn tcp_stream_is_logged_when_it_closes() {
    let echo = Upstream::start(|mut peer| {
        let mut bytes = [0; 5];
        while peer.0.read_exact(&mut bytes).is_ok() {
            peer.0.get_mut().write_all(&bytes).unwrap();
        }
    });
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tcp, service: echo }} }}
services: {{ echo: {{ endpoints: [{{ address: '{}' }}] }} }}",
        echo.address
    ));
    let logged = LoggingGateway::start(&document);
    let mut client = logged.gateway.client();
    client.send("hello");
    let mut response = [0; 5];
    client.0.read_exact(&mut response).unwrap();
    client.0.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    assert!(client.is_closed());
    let lines = logged.lines();
    let [line] = &lines[..] else { panic!("{lines:#?}") };
    for (field, expected) in [
        ("protocol", "TCP"),
        ("client", "127.0.0.1"),
        ("listener", "web"),
        ("service", "echo"),
        ("endpoint", &echo.address.to_string()),
        ("reason", "complete"),
    ] {
        assert_eq!(line[field], expected, "{field}");
    }
    for (field, expected) in [("attempts", 1), ("request_bytes", 5), ("response_bytes", 5)] {
        assert_eq!(line[field], expected, "{field}");
    }
    assert!(line["connect_ms"].is_number() && line["status"].is_null() && line["target"].is_null());
}

#[test]
fn upgraded_request_is_logged_with_byte_counts() {
    let echo = Upstream::start(|mut peer| {
        peer.head();
        peer.send("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
        let mut bytes = [0; 5];
        while peer.0.read_exact(&mut bytes).is_ok() {
            peer.0.get_mut().write_all(&bytes).unwrap();
        }
    });
    let logged = LoggingGateway::start(&document(&[echo.address]));
    let mut client = logged.gateway.client();
    client.send("GET /echo HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    assert_eq!(client.response().status(), 101);
    client.send("hello");
    let mut response = [0; 5];
    client.0.read_exact(&mut response).unwrap();
    client.0.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    assert!(client.is_closed());
    let lines = logged.lines();
    assert_eq!((&lines[0]["status"], &lines[0]["reason"]), (&101.into(), &"complete".into()));
    assert_eq!((&lines[0]["request_bytes"], &lines[0]["response_bytes"]), (&5.into(), &5.into()));
}

#[test]
fn client_address_from_a_trusted_proxy_is_logged() {
    let upstream = Upstream::echo();
    let mut trusting = document(&[upstream.address]);
    trusting.trusted_proxies.push(IpNetwork { address: "127.0.0.0".parse().unwrap(), prefix: 8 }.into());
    let logged = LoggingGateway::start(&trusting);
    let mut client = logged.gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 192.0.2.7\r\n\r\n");
    assert_eq!(client.response().status(), 200);
    assert_eq!(logged.lines()[0]["client"], "192.0.2.7");
}

#[test]
fn dropped_lines_metric_exists_only_if_logging_is_enabled() {
    let upstream = Upstream::echo();
    let target = AccessTarget::File("/dev/full".into());
    let (gateway, _log) = Gateway::start_with_access_log(&target, &document(&[upstream.address]));
    assert!(has_metric(&gateway.metrics(), "gogate_access_log_dropped_total 0"));
    assert_eq!(gateway.client().get("/").status(), 200);
    gateway.await_metric("gogate_access_log_dropped_total 1");
    let silent = Gateway::start(&document(&[upstream.address]));
    assert!(!silent.metrics().contains("gogate_access_log_dropped_total"));
}

#[test]
fn node_reopens_the_access_log_after_rotation() {
    let mut cluster = TestCluster::prepare(1);
    let folder = cluster.dir.path().to_owned();
    let [log, moved] = ["access.log", "access.log.1"].map(|name| folder.join(name));
    let node_file = folder.join("n1.yaml");
    let mut settings = std::fs::read_to_string(&node_file).unwrap();
    settings.push_str(&format!("log: {{ access: \"{}\" }}\n", log.display()));
    std::fs::write(&node_file, settings).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    cluster.apply(0, "routes: []");

    let within = Duration::from_secs(10);
    assert_eq!(get(cluster.web(0), "/before").unwrap().status, 404);
    wait_for(within, "the line is written soon", || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        if text.contains("\"GET /before HTTP/1.1\" 404 ") { Ok(()) } else { Err(text) }
    });
    for signal in [rustix::process::Signal::HUP, rustix::process::Signal::USR1] {
        std::fs::rename(&log, &moved).unwrap();
        cluster.signal(0, signal);
        wait_for(within, "the file is reopened", || {
            log.metadata().map(drop).map_err(|error| error.to_string())
        });
    }
    assert_eq!(get(cluster.web(0), "/after").unwrap().status, 404);
    cluster.stop(0);
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.contains("\"GET /after HTTP/1.1\" 404 ") && text.contains(" reason=no_route "), "{text}");
    assert!(!text.contains("/before"), "{text}");
}

#[test]
fn node_fails_to_start_if_the_access_log_cannot_be_opened() {
    let cluster = TestCluster::prepare(1);
    let (code, _, stderr) = run(gogate()
        .args(["serve", "--set", "log.access=/nowhere/access.log", "--config"])
        .arg(cluster.dir.path().join("n1.yaml")));
    assert_eq!(code, Some(1));
    assert!(stderr.contains("log.access: /nowhere/access.log cannot be opened: No such file"), "{stderr}");
}

/// Starts a node with these `log` settings, and returns it with the path of its access log.
fn start_node_with_settings(format: &str, fields: &str) -> (TestCluster, PathBuf) {
    let mut cluster = TestCluster::prepare(1);
    let (file, mut command) = (cluster.dir.path().join("access.log"), gogate());
    command
        .env("GOGATE_LOG_ACCESS", &file)
        .env("GOGATE_LOG_ACCESS_FORMAT", format)
        .env("GOGATE_LOG_ACCESS_FIELDS", fields);
    cluster.start_node_with_command(0, command);
    cluster.wait_until_ready();
    (cluster, file)
}

/// Returns the line that a node with these `log` settings writes for one request with special characters.
fn line_with_settings(format: &str, fields: &str) -> String {
    let (mut cluster, file) = start_node_with_settings(format, fields);
    let service = crate::harness::TestService::start("hello");
    let (address, hash) = (service.address, sha256("k"));
    cluster.apply(0, &format!(
    "services: {{ a: {{ endpoints: ['{address}'] }} }}\nroutes: [{{ name: a, service: a }}]\n\
     policies: {{ p: {{ api_key: {{ header: x-pass, query: pass, keys: [{{ name: k, sha256: '{hash}' }}] }} }} }}\n"
));
    let headers = [
        ("user-agent", "\"ä"),
        ("referer", "http://a/?pass=k&b"),
        ("x-pass", "k"),
        ("x-a", "1"),
        ("x-a", "2?pass=k"),
    ];
    assert_eq!(crate::harness::call(cluster.web(0), "GET", "/x", &headers, "").unwrap().status, 200);
    cluster.stop(0);
    std::fs::read_to_string(file).unwrap()
}

#[test]
fn a_line_has_only_the_chosen_fields_and_no_credentials() {
    let line = line_with_settings(
        "json",
        "status,request_header.x-a,request_header.x-pass,response_header.content-length",
    );
    let expected = r#"{"status":200,"request_header.x-a":"1, 2","request_header.x-pass":null,"response_header.content-length":"5"}"#;
    assert_eq!(line.trim_end(), expected);
}

#[test]
fn response_headers_are_logged_as_sent_for_every_kind_of_response() {
    let upstream = Upstream::start(|mut peer| {
        let Some(request) = peer.request() else { return };
        peer.send(match request.field("upgrade") {
            Some(_) => "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\nContent-Type: a/b\r\n\r\n",
            None => "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: c/d\r\nContent-Length: 5\r\n\r\nhello",
        });
    });
    let fields =
        "request_id,attempts,response_bytes,response_header.content-type,response_header.content-length";
    let (mut cluster, file) = start_node_with_settings("json", fields);
    cluster.apply(
        0,
        &format!(
            "services: {{ a: {{ endpoints: ['{}'] }} }}\npolicies: {{ cache: {{ cache: {{ ttl: 1h }} }} }}\n\
         routes: [{{ name: a, service: a, policies: [cache] }}]\n",
            upstream.address
        ),
    );
    let requests = [
        ("miss", "GET /a HTTP/1.1", 200, 1),
        ("hit", "GET /a HTTP/1.1", 200, 0),
        ("upgrade", "GET /b HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: echo", 101, 1),
        ("malformed", "GET /\x01 HTTP/1.1", 400, 0),
    ];
    let mut expected = Vec::new();
    for (id, start, status, attempts) in requests {
        let mut client = Peer::connect(cluster.web(0));
        client.send(&format!("{start}\r\nHost: a\r\nX-Request-ID: {id}\r\n\r\n"));
        let response = client.response();
        assert_eq!(response.status(), status, "{id}");
        expected.push(json!({
            "request_id": response.field("x-request-id").unwrap_or(id),
            "attempts": attempts,
            "response_bytes": response.body.len(),
            "response_header.content-type": response.field("content-type").unwrap(),
            "response_header.content-length": response.field("content-length"),
        }));
    }
    cluster.stop(0);
    let text = std::fs::read_to_string(file).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for line in expected {
        assert!(lines.contains(&line), "{line} is missing from {text}");
    }
}

#[test]
fn a_combined_line_has_no_quote_inside_a_value() {
    let line = line_with_settings("combined", "route");
    let expected = r#" +0000] "GET /x HTTP/1.1" 200 5 "http://a/?b" "\x22\xc3\xa4" route=a"#;
    assert!(line.starts_with("127.0.0.1 - - [") && line.trim_end().ends_with(expected), "{line}");
}

#[test]
fn credentials_and_unknown_names_are_refused_as_fields() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.yaml");
    for (field, message) in [
        ("request_header.Authorization", "may carry credentials"),
        ("response_header.set-cookie", "may carry credentials"),
        ("response_header.x-remaining-tokens", "its name contains `token`"),
        ("request_header.x-*", "list each header by its name"),
        ("remote_addr", "or one of time, client,"),
        ("'[time'", "without brackets"),
        ("stauts", "did you mean `status`"),
        ("time, time", "already"),
    ] {
        std::fs::write(&file, format!("log: {{ access_fields: [{field}] }}\n")).unwrap();
        let (code, output, errors) = run(gogate().arg("check").arg(&file));
        assert!(code == Some(1) && (output + &errors).contains(message), "{field}: {errors}");
    }
}
