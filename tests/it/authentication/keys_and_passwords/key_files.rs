//! Tests that removing credentials from a file or JWKS URL withdraws them, and that every reload that fails is
//! reported.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{ARGON2_HASH, BCRYPT_HASH, basic_auth_header, get_with_headers, replace_file, sha256};
use crate::{
    admin::certificates::{Authority, add_node_settings, configure_peer_secret},
    authentication::jwt::{
        JwksServer, SECRET, bearer_header, eddsa_jwk, eddsa_token, hs256_token, unix_time_after,
    },
    harness::{
        self, TestCluster, eventually, gogate,
        guarded::{SecuredNode, new_token},
        has_metric, run,
        upstream::{Gateway, Peer},
    },
    https::tls::{self, TlsFixture},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The ways to write a file without keys.
const NO_KEYS: [&str; 4] = ["", "# nobody\n\n", "{\"keys\": []}\n", "keys: []\n"];

/// A kind of key file, with content that accepts the request headers `credential`.
#[derive(Clone)]
struct FileKind {
    policy: &'static str,
    settings: &'static str,
    content: String,
    credential: String,
}

/// A route with its own policy and key file, which all have the same name.
struct ProtectedRoute {
    name: String,
    file: PathBuf,
    kind: FileKind,
}

fn claims() -> Value {
    json!({ "sub": "ada", "exp": unix_time_after(3600) })
}

fn keys_file() -> FileKind {
    let content = format!("shop:{}\n", sha256("one"));
    FileKind { policy: "api_key", settings: "keys_file", content, credential: "X-API-Key: one\r\n".into() }
}

fn users_file() -> FileKind {
    let (content, credential) = (format!("ada:{BCRYPT_HASH}\n"), basic_auth_header("ada", "secret"));
    FileKind { policy: "basic_auth", settings: "users_file", content, credential }
}

fn jwks_file() -> FileKind {
    let content = json!({ "keys": [eddsa_jwk("one")] }).to_string();
    let credential = bearer_header(&eddsa_token("one", &claims()));
    FileKind { policy: "jwt", settings: "algorithms: [EdDSA], jwks_file", content, credential }
}

fn public_key_file() -> FileKind {
    let content = include_str!("../../../data/ed25519.public.pem").into();
    FileKind { settings: "algorithms: [EdDSA], public_key_file", content, ..jwks_file() }
}

fn secret_file() -> FileKind {
    let credential = bearer_header(&hs256_token(&claims()));
    FileKind {
        policy: "jwt",
        settings: "algorithms: [HS256], secret_file",
        content: SECRET.into(),
        credential,
    }
}

fn document(routes: &[ProtectedRoute]) -> String {
    let mut policies = String::new();
    let mut text = "listeners: { web: { address: '127.0.0.1:0' } }\nroutes:\n".to_owned();
    for ProtectedRoute { name, file, kind: FileKind { policy, settings, .. } } in routes {
        policies += &format!("  {name}: {{ {policy}: {{ {settings}: '{}' }} }}\n", file.display());
        text += &format!(
            "  - {{ name: {name}, match: {{ path: /{name} }}, respond: {{ body: ok }}, policies: [{name}] }}\n"
        );
    }
    format!("{text}policies:\n{policies}")
}

/// Applies a document with a route for each of `kinds`, and sends an accepted request to each, so that the
/// first node has cached every verification.
fn protect_routes(cluster: &TestCluster, kinds: impl IntoIterator<Item = FileKind>) -> Vec<ProtectedRoute> {
    let route = |(index, kind): (usize, FileKind)| {
        let name = format!("r{index}");
        let file = cluster.dir.path().join(&name);
        fs::write(&file, &kind.content).unwrap();
        ProtectedRoute { name, file, kind }
    };
    let routes: Vec<_> = kinds.into_iter().enumerate().map(route).collect();
    cluster.apply(0, &document(&routes));
    assert_statuses(cluster, &routes, 200);
    routes
}

fn status(cluster: &TestCluster, route: &str, credential: &str) -> u16 {
    get_with_headers(&mut Peer::connect(cluster.web(0)), &format!("/{route}"), credential).status()
}

#[track_caller]
fn assert_statuses(cluster: &TestCluster, routes: &[ProtectedRoute], expected: u16) {
    for route in routes {
        assert_eq!(status(cluster, &route.name, &route.kind.credential), expected, "{}", route.name);
    }
}

#[track_caller]
fn await_value<T: PartialEq + std::fmt::Debug>(what: &str, expected: &T, mut current: impl FnMut() -> T) {
    eventually(TIMEOUT, what, || {
        let value = current();
        if value == *expected { Ok(()) } else { Err(format!("{value:?}")) }
    });
}

#[track_caller]
fn await_statuses(cluster: &TestCluster, routes: &[ProtectedRoute], expected: u16) {
    for route in routes {
        await_value(&route.name, &expected, || status(cluster, &route.name, &route.kind.credential));
    }
}

/// Returns the `source` and `keeps_previous` of each problem that a configuration status lists for `node`.
fn problems_in(status: &Value, node: &str) -> Value {
    let problems = status["nodes"][node]["reload_problems"].as_array().into_iter().flatten();
    problems.map(|problem| json!([problem["source"], problem["keeps_previous"]])).collect()
}

fn config_status(cluster: &TestCluster) -> Value {
    harness::json(cluster.admin(0), "GET", "/v1/config/status", "").1
}

#[track_caller]
fn await_problems(cluster: &TestCluster, node: &str, expected: &Value) {
    await_value("the reload problems", expected, || problems_in(&config_status(cluster), node));
}

#[test]
fn a_file_without_keys_refuses_everybody_even_after_a_restart() {
    let mut cluster = TestCluster::start(1);
    let lists = [keys_file(), users_file(), jwks_file(), public_key_file()];
    let mut cases: Vec<_> = lists.iter().flat_map(|kind| NO_KEYS.map(|text| (kind.clone(), text))).collect();
    cases.extend(NO_KEYS.into_iter().chain(["\n", "#revoked"]).map(|text| (secret_file(), text)));
    let routes = protect_routes(&cluster, cases.iter().map(|(kind, _)| kind.clone()));
    for (route, (_, text)) in routes.iter().zip(&cases) {
        fs::write(&route.file, text).unwrap();
    }
    await_statuses(&cluster, &routes, 401);
    assert_eq!(problems_in(&config_status(&cluster), "n1"), json!([]));

    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_statuses(&cluster, &routes, 401);
    cluster.apply(0, &format!("{}services: {{ unrelated: {{}} }}\n", document(&routes)));
    assert_statuses(&cluster, &routes, 401);

    for route in &routes {
        fs::write(&route.file, &route.kind.content).unwrap();
    }
    await_statuses(&cluster, &routes, 200);
}

#[test]
fn a_removed_key_is_refused_whatever_the_encoding_of_the_other_lines() {
    let cluster = TestCluster::start(1);
    let routes = protect_routes(&cluster, [keys_file(), keys_file(), keys_file(), secret_file()]);
    let other = format!("other:{}\n", sha256("two"));
    let contents = [
        [b"#M\xfcller has left\n", other.as_bytes()].concat(),
        [b"m\xfcller:0\n", other.as_bytes()].concat(),
        other.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        b"# ung\xfcltig\n".to_vec(),
    ];
    routes.iter().zip(contents).for_each(|(route, bytes)| fs::write(&route.file, bytes).unwrap());
    await_statuses(&cluster, &routes, 401);
    assert!(routes[..3].iter().all(|route| status(&cluster, &route.name, "X-API-Key: two\r\n") == 200));
}

#[test]
fn a_comment_or_a_word_does_not_become_the_secret() {
    let mut cluster = TestCluster::start(1);
    let mut routes = protect_routes(&cluster, [secret_file(), secret_file(), secret_file()]);
    let texts = ["# revoked after the secret had leaked into a log", "revoked", "leaked on Monday"];
    routes.iter().zip(texts).for_each(|(route, text)| replace_file(&route.file, text));
    await_statuses(&cluster, &routes, 401);
    for (route, text) in routes.iter_mut().zip(texts) {
        let key = jsonwebtoken::EncodingKey::from_secret(text.as_bytes());
        route.kind.credential =
            bearer_header(&jsonwebtoken::encode(&jsonwebtoken::Header::default(), &claims(), &key).unwrap());
    }
    assert_statuses(&cluster, &routes, 401);
    await_problems(&cluster, "n1", &json!([["policy r1.jwt", false], ["policy r2.jwt", false]]));

    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_statuses(&cluster, &routes[..2], 401);
}

#[test]
fn a_file_that_its_writer_has_not_closed_keeps_its_keys() {
    let cluster = TestCluster::start(1);
    let routes = protect_routes(&cluster, [keys_file(), users_file(), jwks_file(), keys_file()]);
    let (slow, clock) = routes.split_at(3);
    // Two reloads of the last file take longer than the time after which an unchanged file is read.
    let reload_twice = || {
        for (text, expected) in [("", 401), (clock[0].kind.content.as_str(), 200)] {
            replace_file(&clock[0].file, text);
            await_statuses(&cluster, clock, expected);
        }
    };
    reload_twice();
    let writers: Vec<_> = slow.iter().map(|route| fs::File::create(&route.file).unwrap()).collect();
    reload_twice();
    assert_statuses(&cluster, slow, 200);
    for mut writer in writers {
        writer.write_all(b"# nobody\n").unwrap();
    }
    await_statuses(&cluster, slow, 401);
}

#[test]
fn a_missing_or_invalid_file_keeps_its_keys_and_is_reported_until_it_is_repaired() {
    let cluster = TestCluster::start(3);
    let kinds = [keys_file(), users_file(), jwks_file(), secret_file(), keys_file(), keys_file()];
    let routes = protect_routes(&cluster, kinds);
    for route in &routes[..3] {
        replace_file(&route.file, "hunter2\n");
    }
    fs::remove_file(&routes[3].file).unwrap();
    fs::write(&routes[4].file, b"\xff not text").unwrap();
    replace_file(&routes[5].file, &format!("other:{}\nshop:{:.9}", sha256("two"), sha256("one")));
    let sources: Vec<_> =
        routes.iter().map(|route| format!("policy {}.{}", route.name, route.kind.policy)).collect();
    for node in ["n1", "n2", "n3"] {
        await_problems(&cluster, node, &sources.iter().map(|source| json!([source, true])).collect());
    }
    assert_statuses(&cluster, &routes, 200);
    let metrics = || harness::get(cluster.admin(0), "/metrics").unwrap().text();
    let (_, table, _) = cluster.cli(Some(1), &["config", "status"]);
    for (source, route) in sources.iter().zip(&routes) {
        assert!(
            has_metric(&metrics(), &format!("gogate_reload_failed{{source=\"{source}\"}} 1")),
            "{source}"
        );
        let file = route.file.display().to_string();
        let rows = table.lines().filter(|row| row.contains(source) && row.contains(&file));
        assert_eq!(rows.count(), 3, "{table}");
    }
    assert!(!table.contains("hunter2"), "{table}");

    for route in &routes {
        replace_file(&route.file, &route.kind.content);
    }
    for node in ["n1", "n2", "n3"] {
        await_problems(&cluster, node, &json!([]));
    }
    assert!(!metrics().contains("gogate_reload_failed"));
}

#[test]
fn an_unusable_entry_is_reported_and_does_not_keep_a_removed_key() {
    let cluster = TestCluster::start(1);
    let routes = protect_routes(&cluster, [keys_file(), users_file(), users_file(), jwks_file()]);
    let contents = [
        format!("a typing error\nother:{}\n", sha256("two")),
        format!("a typing error\ngrace:{ARGON2_HASH}\n"),
        "ada:!\n".to_owned(),
        json!({ "keys": [{ "kty": "unknown", "kid": "one" }] }).to_string(),
    ];
    for (route, text) in routes.iter().zip(&contents) {
        replace_file(&route.file, text);
    }
    await_statuses(&cluster, &routes, 401);
    assert_eq!(status(&cluster, "r0", "X-API-Key: two\r\n"), 200);
    assert_eq!(status(&cluster, "r1", &basic_auth_header("grace", "secret")), 200);
    let source =
        |route: &ProtectedRoute| json!([format!("policy {}.{}", route.name, route.kind.policy), false]);
    await_problems(&cluster, "n1", &routes.iter().map(source).collect());
    cluster.apply(0, &format!("{}services: {{ unrelated: {{}} }}\n", document(&routes)));
}

#[test]
fn a_cached_verification_ends_when_its_password_or_secret_changes() {
    let cluster = TestCluster::start(1);
    let routes = protect_routes(&cluster, [users_file(), secret_file()]);
    // The hash is that of the password `password`. Its weakness is a warning, and not a reload problem.
    replace_file(&routes[0].file, "ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=\n");
    replace_file(&routes[1].file, &SECRET.to_uppercase());
    await_statuses(&cluster, &routes, 401);
    assert_eq!(status(&cluster, "r0", &basic_auth_header("ada", "password")), 200);
    assert_eq!(problems_in(&config_status(&cluster), "n1"), json!([]));
}

#[test]
fn a_jwks_url_without_usable_keys_withdraws_them_and_a_failed_fetch_is_reported() {
    let (cluster, issuer) = (TestCluster::start(1), JwksServer::with_keys(&["one"]));
    let policy = issuer.jwt_policy_yaml().replace("/keys", "/keys?token=hunter2");
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
             routes: [{{ name: a, respond: {{ body: ok }}, policies: [p] }}]\npolicies: {{ p: {{ {policy} }} }}\n"
        ),
    );
    let token = bearer_header(&eddsa_token("one", &claims()));
    assert_eq!(status(&cluster, "", &token), 200);
    let (good, unusable) = (JwksServer::jwks_response(&["one"]), r#"{"keys": [{"kty": "unknown"}]}"#);
    let steps = [
        ("HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n".to_owned(), 200, json!([["policy p.jwt", true]])),
        (JwksServer::jwks_response(&[]), 401, json!([])),
        (good.clone(), 200, json!([])),
        (
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{unusable}", unusable.len()),
            401,
            json!([["policy p.jwt", false]]),
        ),
        (good, 200, json!([])),
    ];
    for (index, (response, expected, problems)) in steps.iter().enumerate() {
        issuer.set_response(response);
        // A token with a new key id triggers a fetch.
        status(&cluster, "", &bearer_header(&eddsa_token(&format!("new-{index}"), &claims())));
        await_problems(&cluster, "n1", problems);
        await_value(response, expected, || status(&cluster, "", &token));
        assert!(!config_status(&cluster).to_string().contains("hunter2"));
    }
}

#[test]
fn parallel_commands_lose_no_change_of_a_tokens_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tokens.yaml").display().to_string();
    let in_parallel = |command: &[&str]| {
        std::thread::scope(|scope| {
            for name in ["a", "b", "c", "d", "e", "f"] {
                let arguments = [command, &[name, "--file", &file]].concat();
                scope.spawn(move || assert_eq!(run(gogate().args(arguments)).0, Some(0)));
            }
        });
        fs::read_to_string(&file).unwrap().matches("sha256").count()
    };
    assert_eq!(in_parallel(&["token", "new", "--role", "read", "--name"]), 6);
    assert_eq!(in_parallel(&["token", "revoke"]), 0);
}

#[test]
fn revoking_the_last_admin_token_locks_the_api_even_after_a_restart() {
    let mut node = SecuredNode::start();
    let file = node.tokens_file().display().to_string();
    for name in ["read", "register", "write", "sign-up", "shop", "admin"] {
        let (code, _, stderr) = run(gogate().args(["token", "revoke", name, "--file", &file]));
        assert_eq!((code, stderr.contains("no token is left")), (Some(0), name == "admin"), "{stderr}");
    }
    let statuses =
        |node: &SecuredNode| ["admin", "nobody"].map(|name| node.json(name, "GET", "/v1/cluster", "").0);
    await_value("the last token is refused", &[401, 401], || statuses(&node));
    node.cluster.stop(0);
    node.cluster.start_node(0);
    node.cluster.wait_until_ready();
    assert_eq!(statuses(&node), [401, 401]);

    let token = node.add_token("admin");
    fs::write(&file, "").unwrap();
    await_value("an empty file has no tokens", &401, || node.get_with_token(&token).status);
}

#[test]
fn an_invalid_tokens_file_is_reported_and_does_not_keep_a_removed_token() {
    let node = SecuredNode::start();
    let (file, invalid) = (node.tokens_file(), json!([["admin.tokens_file", true]]));
    let good = fs::read_to_string(&file).unwrap();
    let config_status = || node.json("read", "GET", "/v1/config/status", "").1;
    let await_problems =
        |expected: &Value| await_value("the report", expected, || problems_in(&config_status(), "n1"));
    let write_status = || node.get_with_token(node.token("write")).status;

    fs::remove_file(&file).unwrap();
    await_problems(&invalid);
    assert_eq!(write_status(), 200);
    replace_file(&file, &good);
    await_problems(&json!([]));

    let commented = good.replace("- { name: write", "# - { name: write");
    replace_file(&file, &format!("{commented}  - {{ name: new, role: hunter2 }}\n"));
    node.cluster.signal(0, Signal::HUP);
    await_problems(&invalid);
    assert_eq!(write_status(), 401);
    assert!(!config_status().to_string().contains("hunter2"));
    let metrics = node.json("read", "GET", "/metrics", "").1;
    assert!(has_metric(metrics.as_str().unwrap(), "gogate_reload_failed{source=\"admin.tokens_file\"} 1"));
}

#[test]
fn an_empty_client_ca_file_trusts_no_client_of_a_listener() {
    let site = TlsFixture::new();
    let file = site.folder.path().join("clients.pem");
    fs::copy(site.ca.file(), &file).unwrap();
    let start = |mode: &str| {
        Gateway::start(
            &site.document(&format!(", client_auth: {mode}, client_ca_file: '{}'", file.display())),
        )
    };
    // All connections share one client configuration, so that they try to resume their sessions.
    let client = site.client_config(Some("b"));
    let request = |gateway: &Gateway| {
        let (status, seen) =
            tls::get(&mut tls::connect(gateway.address(), &client, "a.example"), "a.example");
        (status, seen.contains("x-forwarded-client-cert"))
    };
    let gateways = [(start("required"), (0, false)), (start("optional"), (200, false))];
    assert!(gateways.iter().all(|(gateway, _)| request(gateway) == (200, true)));
    fs::write(&file, "# no CA\n").unwrap();
    for (gateway, expected) in &gateways {
        await_value("the certificate is not trusted", expected, || request(gateway));
    }
    assert_eq!(request(&start("required")), (0, false));
}

#[test]
fn invalid_tls_files_of_a_listener_are_reported() {
    let (cluster, site) = (TestCluster::start(1), TlsFixture::new());
    let file = site.folder.path().join("clients.pem");
    fs::copy(site.ca.file(), &file).unwrap();
    cluster.apply(
        0,
        &site.document_text(&format!(", client_auth: required, client_ca_file: '{}'", file.display())),
    );
    fs::write(&file, "nonsense\n").unwrap();
    fs::remove_file(site.folder.path().join("a.key")).unwrap();
    await_problems(&cluster, "n1", &json!([["listener web", true], ["certificate a", true]]));
    let mut client = tls::connect(cluster.web(0), &site.client_config(Some("b")), "a.example");
    assert_eq!(tls::get(&mut client, "a.example").0, 200);
    // The report also ends when the document no longer uses the file.
    cluster.apply(0, "listeners: { web: { address: '127.0.0.1:0' } }\n");
    await_problems(&cluster, "n1", &json!([]));
}

#[test]
fn an_invalid_admin_client_ca_is_reported_and_an_empty_one_trusts_nobody() {
    let mut cluster = TestCluster::prepare(1);
    let folder = cluster.dir.path().to_owned();
    let (servers, clients) = (Authority::new(&folder, "servers"), Authority::new(&folder, "clients"));
    let (cert, key) = servers.issue("server", "127.0.0.1", false);
    let tokens = folder.join("tokens.yaml").display().to_string();
    fs::write(&tokens, "tokens:\n  - { name: me, certificate: me.test, role: admin }\n").unwrap();
    let token = new_token(&tokens, &["--name", "reader", "--role", "read"]);
    let tls = format!("tls: {{ cert: \"{cert}\", key: \"{key}\", client_ca: \"{}\" }}", clients.file());
    add_node_settings(&cluster, 0, "admin", &format!("tokens_file: \"{tokens}\", {tls}"));
    configure_peer_secret(&cluster);
    cluster.start_node(0);

    let (admin, (cert, key)) =
        (format!("https://{}", cluster.admin(0)), clients.issue("me", "me.test", false));
    let problems = |credential: &[&str]| {
        let common = ["--admin", &admin, "--ca", &servers.file(), "--output", "json", "config", "status"];
        let (code, stdout, _) = run(gogate().args(credential).args(common));
        (code == Some(0)).then(|| problems_in(&serde_json::from_str(&stdout).unwrap(), "n1"))
    };
    let certificate = ["--cert", &cert, "--key", &key];
    await_value("the certificate is accepted", &Some(json!([])), || problems(&certificate));
    replace_file(Path::new(&clients.file()), "nonsense\n");
    await_value(
        "the file is reported",
        &Some(json!([["admin.tls", true], ["admin.tls.client_ca", true]])),
        || problems(&certificate),
    );
    replace_file(Path::new(&clients.file()), "");
    await_value("the report ends", &Some(json!([])), || problems(&["--token", &token]));
    assert_eq!(problems(&certificate), None);
}
