//! Tests the `api_key`, `basic_auth` and `forward_auth` policies, as seen by clients and endpoints.

mod key_files;

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex, atomic::Ordering},
    time::{Duration, Instant},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use gogate::config::node::AccessTarget;
use serde_json::json;

use super::jwt::{SECRET, bearer_header, good_claims, hs256_token, unix_time_after};
use crate::harness::{
    TestCluster, free_address,
    upstream::{Gateway, Message, Peer, Upstream, eventually, yaml},
};

/// A low-cost bcrypt hash of the password `secret`. `ARGON2_HASH` hashes the same password.
pub const BCRYPT_HASH: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";
const ARGON2_HASH: &str =
    "$argon2id$v=19$m=1024,t=2,p=1$c2FsdHNhbHRzYWx0$RGrC2kghhmdFPTu+VWYImMCAKqufCVt9PjEVxccoErs";

/// Starts an echo server behind a gateway whose only route has `policy`.
pub fn gateway_with_policy(policy: &str) -> (Gateway, Upstream) {
    gateway_with_services(policy, "")
}

/// Like [`gateway_with_policy`], with additional services in the document.
pub fn gateway_with_services(policy: &str, services: &str) -> (Gateway, Upstream) {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&yaml(&document_with_policy(policy, services, upstream.address)));
    (gateway, upstream)
}

pub fn document_with_policy(policy: &str, services: &str, echo: SocketAddr) -> String {
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: [{{ address: '{echo}' }}] }}, {services} }}
routes: [{{ name: a, service: api, policies: [p] }}]
policies: {{ p: {{ {policy} }} }}
"
    )
}

/// Sends a GET with the extra header `lines`, each terminated by CRLF, and returns the response.
pub fn get_with_headers(client: &mut Peer, path: &str, lines: &str) -> Message {
    client.send(&format!("GET {path} HTTP/1.1\r\nHost: gate.example\r\n{lines}\r\n"));
    client.response()
}

pub fn basic_auth_header(user: &str, password: &str) -> String {
    format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{user}:{password}")))
}

/// Replaces a file atomically.
pub fn replace_file(path: &Path, text: &str) {
    fs::write(path.with_extension("new"), text).unwrap();
    fs::rename(path.with_extension("new"), path).unwrap();
}

// === api_key ===

pub fn sha256(key: &str) -> String {
    gogate::config::sha256_hex(key)
}

#[test]
fn api_key_authenticates_its_consumer_and_is_not_forwarded() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "api_key: {{ query: key, keys: [{{ name: shop, sha256: {} }}, {{ name: bank, sha256: {} }}] }}",
        sha256("k-shop"),
        sha256("k bank+%")
    ));
    let mut client = gateway.client();
    let spoofed = "X-Consumer: root\r\nX_Consumer: root\r\n";
    for (path, lines, name) in [
        ("/?a=1&b", "X-API-Key: k-shop\r\n", "shop"),
        ("/?a=1&key=k-shop&b", "", "shop"),
        ("/?key=k%20bank%2B%25&a=1&b", "", "bank"),
        ("/?a=1&%6bey=k-shop&b", "", "shop"),
        ("/?a=1&b", "x-api-key: k bank+%\r\n", "bank"),
    ] {
        let response = get_with_headers(&mut client, path, &format!("{spoofed}{lines}"));
        let seen = response.text();
        assert_eq!(response.status(), 200, "{path} {lines}");
        assert!(seen.starts_with("GET /?a=1&b HTTP/1.1\n"), "{seen}");
        assert!(seen.contains(&format!("x-consumer: {name}\n")) && !seen.contains("root"), "{seen}");
        assert!(!seen.contains("k-shop") && !seen.contains("x-api-key"), "{seen}");
    }
    for (path, lines) in [
        ("/", ""),
        ("/", "X-API-Key: \r\n"),
        ("/", "X-API-Key: k-shop2\r\n"),
        ("/", "X-API-Key: k-sho\r\n"),
        ("/", "X-API-Key: k-shop\r\nX-API-Key: k-shop\r\n"),
        ("/?key=k-shop", "X-API-Key: k-shop\r\n"),
        ("/?key=k-shop&key=k-shop", ""),
        // A request with two API keys is rejected, because the gateway would strip one key and the endpoint
        // would read the other.
        ("/?key=k-shop&%6bey=other", ""),
        ("/?%6Bey=k-shop&ke%79=k-shop", ""),
        ("/?k%65y=k-shop", "X-API-Key: k-shop\r\n"),
        ("/?key=", ""),
        ("/", "Authorization: ApiKey k-shop\r\n"),
    ] {
        let response = get_with_headers(&mut client, path, lines);
        assert_eq!(
            (response.status(), response.field("www-authenticate")),
            (401, Some("ApiKey realm=\"gogate\"")),
            "{path} {lines}"
        );
        assert!(!response.text().contains("k-sho"));
    }
}

#[test]
fn api_keys_file_is_reloaded() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("keys");
    replace_file(&file, &format!("# ours\nshop:{}\n", sha256("one")));
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "api_key: {{ header: X-Key, forward_name: X-Who, forward_credential: true, keys_file: '{}' }}",
        file.display()
    ));
    let mut client = gateway.client();
    let seen = get_with_headers(&mut client, "/", "X-Key: one\r\n").text();
    assert!(seen.contains("x-key: one\n") && seen.contains("x-who: shop\n"), "{seen}");
    replace_file(&file, &format!("shop:{}\n", sha256("two")));
    eventually("the other key", || {
        match (
            get_with_headers(&mut client, "/", "X-Key: two\r\n").status(),
            get_with_headers(&mut client, "/", "X-Key: one\r\n").status(),
        ) {
            (200, 401) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn invalid_api_keys_file_keeps_the_previous_keys() {
    let (cluster, upstream) = (TestCluster::start(1), Upstream::echo());
    let file = cluster.dir.path().join("api-keys");
    replace_file(&file, &format!("shop:{}\n", sha256("one")));
    let policy = format!("api_key: {{ keys_file: '{}' }}", file.display());
    cluster.apply(0, &document_with_policy(&policy, "", upstream.address));

    replace_file(&file, "two");
    // The warning shows that the node has read the invalid content.
    cluster.await_log(0, &["WARN", &file.display().to_string()], 1);
    let mut client = Peer::connect(cluster.web(0));
    assert_eq!(get_with_headers(&mut client, "/", "X-API-Key: one\r\n").status(), 200);
    assert_eq!(get_with_headers(&mut client, "/", "X-API-Key: two\r\n").status(), 401);
}

// === basic_auth ===

#[test]
fn password_authenticates_its_user_and_is_not_forwarded() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "basic_auth: {{ users: {{ ada: '{BCRYPT_HASH}', grace: '{ARGON2_HASH}' }}, realm: shop }}"
    ));
    let mut client = gateway.client();
    for user in ["ada", "grace", "ada"] {
        let response = get_with_headers(
            &mut client,
            "/",
            &format!("X-User: root\r\n{}", basic_auth_header(user, "secret")),
        );
        let seen = response.text();
        assert_eq!(response.status(), 200, "{user}");
        assert!(seen.contains(&format!("x-user: {user}\n")) && !seen.contains("root"), "{seen}");
        assert!(!seen.contains("authorization"), "{seen}");
    }
    for lines in [
        String::new(),
        basic_auth_header("ada", "Secret"),
        basic_auth_header("ada", ""),
        basic_auth_header("eve", "secret"),
        basic_auth_header("", "secret"),
        basic_auth_header("ADA", "secret"),
        "Authorization: Basic !!!\r\n".to_owned(),
        format!("Authorization: Basic {}\r\n", STANDARD.encode("ada")),
        format!("Authorization: Bearer {}\r\n", STANDARD.encode("ada:secret")),
    ] {
        let response = get_with_headers(&mut client, "/", &lines);
        let challenge = "Basic realm=\"shop\", charset=\"UTF-8\"";
        assert_eq!(
            (response.status(), response.field("www-authenticate")),
            (401, Some(challenge)),
            "{lines}"
        );
    }
}

#[test]
fn users_file_is_reloaded() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users");
    replace_file(&file, &format!("ada:{BCRYPT_HASH}\n"));
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "basic_auth: {{ users_file: '{}', forward_user: X-Who, forward_credential: true }}",
        file.display()
    ));
    let mut client = gateway.client();
    let seen = get_with_headers(&mut client, "/", &basic_auth_header("ada", "secret")).text();
    assert!(seen.contains("x-who: ada\n") && seen.contains("authorization: Basic"), "{seen}");
    replace_file(&file, &format!("grace:{ARGON2_HASH}\n"));
    // The cached verification of ada's password must be dropped when she is removed.
    eventually("the other user", || {
        match (
            get_with_headers(&mut client, "/", &basic_auth_header("grace", "secret")).status(),
            get_with_headers(&mut client, "/", &basic_auth_header("ada", "secret")).status(),
        ) {
            (200, 401) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn password_hashing_does_not_block_other_requests() {
    let slow = "$2b$12$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";
    let upstream = Upstream::echo();
    let text =
        document_with_policy(&format!("basic_auth: {{ users: {{ ada: '{slow}' }} }}"), "", upstream.address)
            .replace("routes: [", "routes: [{ name: open, match: { path: /open }, service: api }, ");
    let gateway = Gateway::start_with(1, Duration::ZERO, &yaml(&text));
    let answered: Vec<_> = (0..4)
        .map(|number| {
            let mut client = gateway.client();
            let credentials = basic_auth_header("ada", &number.to_string());
            client.send(&format!("GET / HTTP/1.1\r\nHost: gate.example\r\n{credentials}\r\n"));
            std::thread::spawn(move || (client.response().status(), Instant::now()))
        })
        .collect();
    // This request needs no password, and must be served while the only worker has four password checks
    // pending.
    assert_eq!(get_with_headers(&mut gateway.client(), "/open", "").status(), 200);
    let open = Instant::now();
    let answered: Vec<_> = answered.into_iter().map(|thread| thread.join().unwrap()).collect();
    assert!(answered.iter().all(|(status, _)| *status == 401), "{answered:?}");
    assert!(answered.iter().any(|(_, at)| *at > open), "hashing blocked the worker");
}

#[test]
fn concurrent_requests_with_the_same_password_all_succeed() {
    let (gateway, _upstream) =
        gateway_with_policy(&format!("basic_auth: {{ users: {{ jürgen: '{BCRYPT_HASH}' }} }}"));
    let mut clients: Vec<_> = (0..100).map(|_| gateway.client()).collect();
    for client in &mut clients {
        client.send(&format!(
            "GET / HTTP/1.1\r\nHost: gate.example\r\n{}\r\n",
            basic_auth_header("jürgen", "secret")
        ));
    }
    for client in &mut clients {
        let response = client.response();
        assert!(response.status() == 200 && response.text().contains("x-user: jürgen\n"), "{response:?}");
    }
}

#[test]
fn requests_are_shed_when_the_hashing_queue_is_full() {
    let slow = "$2b$12$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";
    let (gateway, _upstream) = gateway_with_policy(&format!("basic_auth: {{ users: {{ ada: '{slow}' }} }}"));
    let threads = std::thread::available_parallelism().unwrap().get().div_ceil(2);
    let mut clients: Vec<_> = (0..2 + 17 * threads).map(|_| gateway.client()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&format!(
            "GET / HTTP/1.1\r\nHost: gate.example\r\n{}\r\n",
            basic_auth_header("ada", &number.to_string())
        ));
    }
    // Requests beyond the queue limit are rejected immediately. The queued requests are cancelled when their
    // clients disconnect.
    gateway.await_metric("gogate_rejections_total{reason=\"auth_overload\"}");
}

#[test]
fn password_flood_from_one_network_does_not_starve_other_clients() {
    let users: Vec<_> = (0..10).map(|number| format!("u{number}: '{BCRYPT_HASH}'")).collect();
    let upstream = Upstream::echo();
    let policy = format!("basic_auth: {{ users: {{ {} }} }}", users.join(", "));
    let text = document_with_policy(&policy, "", upstream.address) + "trusted_proxies: [127.0.0.1]\n";
    let gateway = Gateway::start(&yaml(&text));
    let from = |address: &str, user: &str, password: &str| {
        format!("X-Forwarded-For: {address}\r\n{}", basic_auth_header(user, password))
    };
    // Flood the gateway with twice as many clients as the password-hashing queue and threads can hold.
    let threads = std::thread::available_parallelism().unwrap().get().div_ceil(2);
    for number in 0..2 * 17 * threads {
        let mut client = gateway.client();
        let lines = from(&format!("2001:db8::{number:x}"), "u0", &format!("wrong{number}"));
        std::thread::spawn(move || while get_with_headers(&mut client, "/", &lines).status() != 0 {});
    }
    gateway.await_metric("gogate_rejections_total{reason=\"auth_overload\"}");
    let mut client = gateway.client();
    for number in 0..10 {
        // Use a new user each time, so that no worker has the password cached.
        let lines = from(&format!("2001:db8:0:1{number}::1"), &format!("u{number}"), "secret");
        assert_eq!(get_with_headers(&mut client, "/", &lines).status(), 200, "{number}");
    }
}

// === forward_auth ===

/// Starts a forward-auth service that answers each request with the result of `responses`.
pub fn auth_service(responses: impl Fn(&Message) -> String + Send + Sync + 'static) -> Upstream {
    Upstream::start(move |mut peer| {
        while let Some(auth_request) = peer.request() {
            let response = responses(&auth_request);
            peer.send(&response);
        }
    })
}

fn gateway_with_forward_auth(guard: &Upstream, keys: &str) -> (Gateway, Upstream) {
    let service = format!("guard: {{ endpoints: [{{ address: '{}' }}] }}", guard.address);
    gateway_with_services(&format!("forward_auth: {{ service: guard, {keys} }}"), &service)
}

#[test]
fn forward_auth_allows_a_request_and_adds_identity_headers() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let recorder = Arc::clone(&received);
    let guard = auth_service(move |auth_request| {
        recorder.lock().unwrap().push(auth_request.clone());
        "HTTP/1.1 204 No Content\r\nX-User: ada\r\nX-Team: a\r\nX-Team: b\r\nX-Other: 1\r\n\r\n".to_owned()
    });
    let (gateway, _upstream) = gateway_with_forward_auth(
        &guard,
        "path: '/verify?full=1', response_headers: [X-User, X-Team, X-Gone]",
    );
    let mut client = gateway.client();
    client.send(
        "POST /a/../b?c=1 HTTP/1.1\r\nHost: gate.example\r\nContent-Length: 5\r\nContent-Type: text/plain\r\nCookie: s=1\r\n\
         X-User: root\r\nx_user: root\r\nX-Gone: root\r\nX-Forwarded-Method: GET\r\nX_Forwarded_Uri: /open\r\n\r\nhello",
    );
    let response = client.response();
    let seen = response.text();
    assert_eq!(response.status(), 200, "{response:?}");
    assert!(seen.starts_with("POST /b?c=1 HTTP/1.1\n") && seen.ends_with("\nhello"), "{seen}");
    for expected in ["x-user: ada\n", "x-team: a\n", "x-team: b\n", "cookie: s=1\n"] {
        assert!(seen.contains(expected), "{seen}");
    }
    assert!(!seen.contains("root") && !seen.contains("x-other"), "{seen}");

    let auth_request = received.lock().unwrap().remove(0);
    assert_eq!(auth_request.start, "GET /verify?full=1 HTTP/1.1");
    for (name, value) in [
        ("x-forwarded-method", Some("POST")),
        ("x-forwarded-uri", Some("/b?c=1")),
        ("x-forwarded-host", Some("gate.example")),
        ("x-forwarded-proto", Some("http")),
        ("x-forwarded-for", Some("127.0.0.1")),
        ("cookie", Some("s=1")),
        ("content-length", None),
        ("content-type", None),
        ("transfer-encoding", None),
        ("x_forwarded_uri", None),
    ] {
        assert_eq!(auth_request.field(name), value, "{name}: {auth_request:?}");
    }
    assert_eq!(auth_request.fields.iter().filter(|(name, _)| name == "x-forwarded-method").count(), 1);
    // The next auth request reuses the connection.
    assert_eq!(get_with_headers(&mut client, "/", "").status(), 200);
    assert_eq!(guard.connections.load(Ordering::SeqCst), 1);
}

#[test]
fn forward_auth_sends_only_the_configured_headers() {
    let guard = auth_service(|auth_request| {
        let names: Vec<_> = auth_request.fields.iter().map(|(name, _)| name.clone()).collect();
        format!("HTTP/1.1 200 OK\r\nX-Seen: {}\r\nContent-Length: 2\r\n\r\nok", names.join(" "))
    });
    let (gateway, _upstream) =
        gateway_with_forward_auth(&guard, "request_headers: [Authorization], response_headers: [X-Seen]");
    let text =
        get_with_headers(&mut gateway.client(), "/", "Authorization: x\r\nCookie: s=1\r\nAccept: a/b\r\n")
            .text();
    let seen = text.lines().find(|line| line.starts_with("x-seen: ")).unwrap();
    for expected in ["authorization", "host", "x-forwarded-for", "x-forwarded-uri", "x-request-id"] {
        assert!(seen.contains(expected), "{seen}");
    }
    assert!(!seen.contains("cookie") && !seen.contains("accept"), "{seen}");
}

#[test]
fn forward_auth_denial_is_relayed_to_the_client() {
    let guard = auth_service(|auth_request| {
        let (status, more, body) = match auth_request.field("x-forwarded-uri").unwrap_or_default() {
            "/login" => (
                "302 Found",
                "Location: https://login.example/\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\n",
                "",
            ),
            "/401" => (
                "401 Unauthorized",
                "WWW-Authenticate: Digest realm=\"x\"\r\nConnection: X-Hop\r\nX-Hop: 1\r\n",
                "who?",
            ),
            "/500" => ("500 No", "", "broken"),
            _ => ("403 Forbidden", "", "no"),
        };
        let body = if body == "no" { "n".repeat(70 << 10) } else { body.to_owned() };
        format!("HTTP/1.1 {status}\r\n{more}Content-Length: {}\r\n\r\n{body}", body.len())
    });
    let (gateway, upstream) = gateway_with_forward_auth(&guard, "");
    let mut client = gateway.client();
    let response = get_with_headers(&mut client, "/login", "");
    assert_eq!((response.status(), response.field("location")), (302, Some("https://login.example/")));
    assert_eq!(response.fields.iter().filter(|(name, _)| name == "set-cookie").count(), 2);
    let response = get_with_headers(&mut client, "/401", "");
    assert_eq!((response.status(), response.text().as_str()), (401, "who?"));
    assert_eq!(
        (response.field("www-authenticate"), response.field("x-hop")),
        (Some("Digest realm=\"x\""), None)
    );
    let response = get_with_headers(&mut client, "/500", "");
    assert_eq!((response.status(), response.text().as_str()), (500, "broken"));
    let response = get_with_headers(&mut client, "/403", "");
    assert_eq!((response.status(), response.body.len()), (403, 70 << 10));
    client.send("HEAD /401 HTTP/1.1\r\nHost: gate.example\r\n\r\n");
    let response = client.response_to_head();
    assert_eq!((response.status(), response.field("content-length")), (401, Some("4")));
    assert_eq!(get_with_headers(&mut client, "/500", "").status(), 500);
    assert_eq!(upstream.connections.load(Ordering::SeqCst), 0, "nothing reached the endpoint");
    gateway.await_metric("gogate_rejections_total{reason=\"auth_denied\"} 6");
}

#[test]
fn forward_auth_does_not_wait_for_the_body_of_an_approval() {
    // Announce a body but send none, as auth services do that honour `X-Forwarded-Method: HEAD`.
    let guard = auth_service(|_| "HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n".to_owned());
    let (gateway, _upstream) = gateway_with_forward_auth(&guard, "timeout: 1h");
    let mut client = gateway.client();
    for _ in 0..3 {
        assert_eq!(get_with_headers(&mut client, "/", "").status(), 200);
    }
}

#[test]
fn forward_auth_omits_conditional_and_range_headers() {
    let guard = auth_service(|auth_request| {
        let is_conditional =
            ["if-match", "if-none-match", "range"].iter().any(|name| auth_request.field(name).is_some());
        format!("HTTP/1.1 {}\r\n\r\n", if is_conditional { "304 Not Modified" } else { "204 No Content" })
    });
    let (gateway, _upstream) = gateway_with_forward_auth(&guard, "");
    let seen = get_with_headers(
        &mut gateway.client(),
        "/",
        "If-Match: *\r\nIf-None-Match: *\r\nRange: bytes=0-1\r\n",
    )
    .text();
    assert!(seen.contains("if-none-match: *") && seen.contains("range: bytes=0-1"), "{seen}");
}

#[test]
fn forward_auth_fails_closed_if_the_service_is_unavailable() {
    let gone = free_address();
    let silent = Upstream::start(|mut peer| {
        peer.request();
        // Block until the gateway closes the connection.
        peer.is_closed();
    });
    let half = Upstream::replying("HTTP/1.1 200 OK\r\nContent-");
    let nonsense = Upstream::replying("yes, let them in\r\n\r\n");
    for address in [gone, silent.address, half.address, nonsense.address] {
        let service = format!("guard: {{ endpoints: [{{ address: '{address}' }}] }}");
        let (gateway, upstream) =
            gateway_with_services("forward_auth: { service: guard, timeout: 200ms }", &service);
        let mut client = gateway.client();
        let response = get_with_headers(&mut client, "/", "");
        assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")), "{response:?}");
        assert_eq!(upstream.connections.load(Ordering::SeqCst), 0, "nothing reached the endpoint");
        gateway.await_metric("gogate_rejections_total{reason=\"auth_unavailable\"} 1");
    }
    let (gateway, _upstream) = gateway_with_services("forward_auth: { service: guard }", "guard: {}");
    assert_eq!(get_with_headers(&mut gateway.client(), "/", "").status(), 503);
}

#[test]
fn combined_authentication_policies_must_all_pass() {
    let guard = auth_service(|auth_request| {
        let status = if auth_request.field("x-user") == Some("ada") { "204 Yes" } else { "403 No" };
        format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n")
            .replace("204 Yes\r\nContent-Length: 0\r\n", "204 Yes\r\n")
    });
    let service = format!("guard: {{ endpoints: [{{ address: '{}' }}] }}", guard.address);
    let (gateway, _upstream) = gateway_with_services(
        &format!(
            "forward_auth: {{ service: guard }}, api_key: {{ keys: [{{ name: shop, sha256: {} }}] }},
             jwt: {{ algorithms: [HS256], secret: '{SECRET}', forward_claims: {{ sub: X-User }} }},
             request_headers: {{ remove: [X-User] }}",
            sha256("k-shop")
        ),
        &service,
    );
    let mut client = gateway.client();
    let token = bearer_header(&hs256_token(&good_claims()));
    assert_eq!(get_with_headers(&mut client, "/", "X-API-Key: k-shop\r\n").status(), 401);
    assert_eq!(get_with_headers(&mut client, "/", &token).status(), 401);
    let other = bearer_header(&hs256_token(&json!({ "sub": "eve", "exp": unix_time_after(60) })));
    assert_eq!(get_with_headers(&mut client, "/", &format!("{other}X-API-Key: k-shop\r\n")).status(), 403);
    let response = get_with_headers(&mut client, "/", &format!("{token}X-API-Key: k-shop\r\n"));
    assert_eq!(response.status(), 200);
    // Header edits run after authentication, so they can remove a forwarded claim.
    assert!(
        response.text().contains("x-consumer: shop\n") && !response.text().contains("x-user"),
        "{}",
        response.text()
    );
}

#[test]
fn api_key_never_appears_in_the_access_log() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("access.log");
    let upstream = Upstream::echo();
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: [{{ address: '{}' }}] }} }}
policies:
  keys: {{ api_key: {{ query: key, keys: [{{ name: shop, sha256: {} }}] }} }}
  token: {{ jwt: {{ algorithms: [HS256], secret: '{SECRET}' }} }}
  nobody: {{ ip_deny: [0.0.0.0/0] }}
  once: {{ rate_limit: {{ budget: once }} }}
budgets: {{ once: {{ rate: 1, per: 1h, scope: node }} }}
routes:
  - {{ name: open, match: {{ path_prefix: /open }}, service: api, policies: [keys] }}
  - {{ name: both, match: {{ path_prefix: /both }}, service: api, policies: [keys, token] }}
  - {{ name: denied, match: {{ path_prefix: /denied }}, service: api, policies: [keys, nobody] }}
  - {{ name: once, match: {{ path_prefix: /once }}, service: api, policies: [keys, once] }}
  - {{ name: other, match: {{ path: /other, methods: [GET] }}, respond: {{ status: 204 }} }}",
        upstream.address,
        sha256("k-shop")
    ));
    let (gateway, log) = Gateway::start_with_access_log(&AccessTarget::File(file.clone()), &document);
    for (path, lines, status) in [
        ("/open", "", 200),
        ("/open", "X-API-Key: k-shop\r\n", 401),
        ("/both", "", 401),
        ("/denied", "", 403),
        ("/once", "", 200),
        ("/once", "", 429),
        ("/open/..%2F", "", 400),
        ("/open/%zz", "", 400),
        ("/nowhere", "", 404),
        ("/other", "", 204),
    ] {
        let response = get_with_headers(&mut gateway.client(), &format!("{path}?a=1&key=k-shop"), lines);
        assert_eq!(response.status(), status, "{path} {lines}");
    }
    let mut client = gateway.client();
    client.send("POST /other?a=1&key=k-shop HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(client.response().status(), 405);
    drop(client);
    gateway.runtime.block_on(async {
        gateway.proxy.drain().await;
        log.close().await;
    });
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!((text.matches("?a=1").count(), text.matches("k-shop").count()), (11, 0), "{text}");
}
