//! Tests the `jwt` policy: token validation and key sources.

mod scopes;

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use gogate::config::certificates::{self, Clients};
use jsonwebtoken::{Algorithm, EncodingKey, crypto::sign};
use serde_json::{Value, json};
use tokio_rustls::TlsAcceptor;

use super::keys_and_passwords::{
    basic_auth_header, document_with_policy, gateway_with_policy, get_with_headers, replace_file,
};
use crate::{
    admin::certificates::Authority,
    harness::{
        self, TestCluster,
        upstream::{Gateway, Peer, Upstream, eventually, yaml},
    },
};

pub const SECRET: &str = "a secret of thirty-two bytes, ok";

pub fn bearer_header(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n")
}

pub fn unix_time_after(seconds: i64) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    i64::try_from(now).unwrap() + seconds
}

fn token(header: &Value, claims: &Value, algorithm: Algorithm, key: &EncodingKey) -> String {
    let part = |json: &Value| URL_SAFE_NO_PAD.encode(json.to_string());
    let message = format!("{}.{}", part(header), part(claims));
    let signature = sign(message.as_bytes(), key, algorithm).unwrap();
    format!("{message}.{signature}")
}

/// Returns a token signed with [`SECRET`].
pub fn hs256_token(claims: &Value) -> String {
    token(&json!({ "alg": "HS256" }), claims, Algorithm::HS256, &EncodingKey::from_secret(SECRET.as_bytes()))
}

pub fn good_claims() -> Value {
    json!({ "sub": "ada", "exp": unix_time_after(60) })
}

/// Returns a token signed with the Ed25519 test key.
pub fn eddsa_token(key_id: &str, claims: &Value) -> String {
    let key = EncodingKey::from_ed_pem(include_bytes!("../../data/ed25519.private.pem")).unwrap();
    token(&json!({ "alg": "EdDSA", "kid": key_id }), claims, Algorithm::EdDSA, &key)
}

pub(crate) fn eddsa_jwk(key_id: &str) -> Value {
    let pem = include_str!("../../data/ed25519.public.pem");
    let der = STANDARD.decode(pem.lines().filter(|line| !line.starts_with('-')).collect::<String>()).unwrap();
    // The raw public key is the last 32 bytes of the DER encoding.
    let x = URL_SAFE_NO_PAD.encode(&der[der.len() - 32..]);
    json!({ "kty": "OKP", "crv": "Ed25519", "kid": key_id, "x": x })
}

#[test]
fn valid_token_passes_and_invalid_tokens_are_rejected_with_a_reason() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', issuer: me, audience: [shop], realm: shop }}"
    ));
    let mut client = gateway.client();
    let claims = json!({ "sub": "ada", "iss": "me", "aud": ["shop"], "exp": unix_time_after(60) });
    let good = bearer_header(&hs256_token(&claims));
    let response = get_with_headers(&mut client, "/", &good);
    assert_eq!(response.status(), 200, "{response:?}");
    assert!(response.text().contains(&good.trim_end().replace("Authorization", "authorization")));

    let response = get_with_headers(&mut client, "/", "");
    assert_eq!(response.status(), 401);
    // A request without a token gets no error code (RFC 6750, section 3.1).
    assert_eq!(response.field("www-authenticate"), Some("Bearer realm=\"shop\""));
    assert_eq!(response.field("content-type"), Some("application/problem+json"));
    assert_eq!(response.field("proxy-status"), Some("gogate; error=http_request_denied"));

    let with = |key: &str, value: Value| {
        let mut claims = claims.clone();
        claims[key] = value;
        bearer_header(&hs256_token(&claims))
    };
    let forged = token(
        &json!({ "alg": "HS256" }),
        &claims,
        Algorithm::HS256,
        &EncodingKey::from_secret(b"another secret of 32 bytes, no!!"),
    );
    let unsigned = format!(
        "{}.{}.",
        URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#),
        URL_SAFE_NO_PAD.encode(claims.to_string())
    );
    for (lines, error, why) in [
        (with("exp", unix_time_after(-61).into()), "invalid_token", "the token has expired"),
        (with("nbf", unix_time_after(120).into()), "invalid_token", "the token is not valid yet"),
        (with("iss", "you".into()), "invalid_token", "the token is from another issuer"),
        (with("aud", "bank".into()), "invalid_token", "the token is for another audience"),
        (bearer_header(&forged), "invalid_token", "the token's signature is wrong"),
        (bearer_header(&unsigned), "invalid_token", "the token's algorithm is not accepted here"),
        (bearer_header("x"), "invalid_token", "the token is malformed"),
        (bearer_header(&"x".repeat(17 << 10)), "invalid_token", "the token is too long"),
        ("Authorization: Bearer\r\n".to_owned(), "invalid_request", "Authorization is malformed"),
    ] {
        let response = get_with_headers(&mut client, "/", &lines);
        let expected = format!("Bearer realm=\"shop\", error=\"{error}\", error_description=\"{why}\"");
        assert_eq!(
            (response.status(), response.field("www-authenticate")),
            (401, Some(&*expected)),
            "{lines}"
        );
    }
    gateway.await_metric("gogate_rejections_total{reason=\"unauthorized\"} 10");
}

#[test]
fn clock_skew_and_require_exp_are_configurable() {
    let status = |keys: &str, claims: Value| {
        let (gateway, _upstream) =
            gateway_with_policy(&format!("jwt: {{ algorithms: [HS256], secret: '{SECRET}', {keys} }}"));
        get_with_headers(&mut gateway.client(), "/", &bearer_header(&hs256_token(&claims))).status()
    };
    let late = json!({ "exp": unix_time_after(-5) });
    assert_eq!((status("", late.clone()), status("clock_skew: 1s", late)), (200, 401));
    let lasting = json!({ "sub": "ada" });
    assert_eq!((status("", lasting.clone()), status("require_exp: false", lasting)), (401, 200));
}

#[test]
fn forwarded_claim_headers_cannot_be_spoofed() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', optional: true, skip_paths: [/health, /public/*],
        forward_claims: {{ sub: X-User, roles: X-Roles }}, forward_credential: false }}"
    ));
    let mut client = gateway.client();
    let spoofed = "X-User: root\r\nx_user: root\r\nX-Roles: admin\r\nConnection: X-User\r\n";
    let claims = json!({ "sub": "ada", "roles": ["a", "b"], "exp": unix_time_after(60) });
    let seen =
        get_with_headers(&mut client, "/", &format!("{spoofed}{}", bearer_header(&hs256_token(&claims))))
            .text();
    assert!(seen.contains("x-user: ada\n") && seen.contains("x-roles: [\"a\",\"b\"]\n"), "{seen}");
    assert!(!seen.contains("root") && !seen.contains("admin") && !seen.contains("authorization"), "{seen}");
    for path in ["/", "/health", "/public/x"] {
        let response = get_with_headers(&mut client, path, spoofed);
        assert_eq!(response.status(), 200, "{path}");
        assert!(
            !response.text().contains("root") && !response.text().contains("admin"),
            "{path}: {}",
            response.text()
        );
    }
    // A claim is not forwarded if it contains control characters or would be altered as a header value.
    for name in ["a\r\nX-Roles: admin", "a\u{0}", " ada", "a\u{7f}"] {
        let response = get_with_headers(
            &mut client,
            "/",
            &bearer_header(&hs256_token(&json!({ "sub": name, "exp": unix_time_after(60) }))),
        );
        assert!(response.status() == 200 && !response.text().contains("x-user"), "{name:?}: {response:?}");
    }
    // Whitespace around a forwarded claim is trimmed. A padded `sub` claim is dropped instead, because
    // trimming would change the user's identity.
    let padded = bearer_header(&hs256_token(&json!({ "roles": " a b ", "exp": unix_time_after(60) })));
    assert!(get_with_headers(&mut client, "/", &padded).text().contains("x-roles: a b\n"));
    // With `optional`, a missing token is allowed but an invalid token is still rejected.
    assert_eq!(get_with_headers(&mut client, "/", &bearer_header("x")).status(), 401);
    assert_eq!(get_with_headers(&mut client, "/", &basic_auth_header("ada", "x")).status(), 200);
}

#[test]
fn only_skip_paths_are_exempt_from_verification() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', skip_paths: [/health, /public/*] }}"
    ));
    let mut client = gateway.client();
    for (path, status) in [
        ("/health", 200),
        ("/health?x=1", 200),
        ("/%68ealth", 200),
        ("/x/../health", 200),
        ("/public/a/b", 200),
        ("/healthz", 401),
        ("/health/", 401),
        ("/health/x", 401),
        ("/HEALTH", 401),
        ("/public", 401),
        ("/publicity", 401),
        ("/public/../secret", 401),
        ("/public/%2e%2e/secret", 401),
        ("//public//..//secret", 401),
    ] {
        assert_eq!(get_with_headers(&mut client, path, "").status(), status, "{path}");
    }
}

#[test]
fn unverified_claims_are_neither_accepted_nor_forwarded_unless_they_are_trusted() {
    for (claim, flag) in [("email", "email_verified"), ("phone_number", "phone_number_verified")] {
        for is_trusted in [false, true] {
            let policy =
                format!("algorithms: [HS256], secret: '{SECRET}', trust_unverified_email: {is_trusted}");
            let requiring = gateway_with_policy(&format!("jwt: {{ {policy}, require: {{ {claim}: ada }} }}"));
            let forwarding =
                gateway_with_policy(&format!("jwt: {{ {policy}, forward_claims: {{ {claim}: X-Id }} }}"));
            for (more, is_accepted) in [
                (json!({}), true),
                (json!({ flag: true }), true),
                (json!({ flag: false }), is_trusted),
                (json!({ flag: "false" }), is_trusted),
            ] {
                let mut claims = more;
                (claims[claim], claims["exp"]) = (json!("ada"), json!(unix_time_after(60)));
                let header = bearer_header(&hs256_token(&claims));
                let mut clients = [requiring.0.client(), forwarding.0.client()];
                // The second request uses the worker's cache.
                for _ in 0..2 {
                    let [required, forwarded] =
                        clients.each_mut().map(|client| get_with_headers(client, "/", &header));
                    assert_eq!(required.status(), if is_accepted { 200 } else { 401 }, "{claims}");
                    assert_eq!(
                        (forwarded.status(), forwarded.text().contains("x-id: ada")),
                        (200, is_accepted),
                        "{claims}"
                    );
                }
            }
        }
    }
}

#[test]
fn an_unverified_address_names_no_consumer() {
    let cluster = TestCluster::start(1);
    let policy = format!("jwt: {{ algorithms: [HS256], secret: '{SECRET}', consumer_claim: email }}");
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
plans: {{ free: {{}} }}
policies: {{ p: {{ {policy} }} }}
routes: [{{ name: a, respond: {{ status: 200 }}, policies: [p] }}]"
    );
    cluster.apply(0, &document);
    let (code, _, errors) = cluster.cli(Some(0), &["consumer", "set", "ada", "--plan", "free"]);
    assert_eq!(code, Some(0), "{errors}");
    let statuses = [true, false].map(|is_verified| {
        let claims = json!({ "email": "ada", "email_verified": is_verified, "exp": unix_time_after(600) });
        let bearer = format!("Bearer {}", hs256_token(&claims));
        harness::call(cluster.web(0), "GET", "/", &[("authorization", &bearer)], "").unwrap().status
    });
    assert_eq!(statuses, [200, 403]);
}

#[test]
fn other_claims_may_be_required() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', require: {{ client_id: [web, app], token_use: access }} }}"
    ));
    let mut client = gateway.client();
    for (claims, status) in [
        (json!({ "client_id": "web", "token_use": "access" }), 200),
        (json!({ "client_id": ["x", "app"], "token_use": "access" }), 200),
        (json!({ "client_id": "other", "token_use": "access" }), 401),
        (json!({ "client_id": "web" }), 401),
    ] {
        let mut all = claims.clone();
        all["exp"] = unix_time_after(60).into();
        assert_eq!(
            get_with_headers(&mut client, "/", &bearer_header(&hs256_token(&all))).status(),
            status,
            "{claims}"
        );
    }
}

#[test]
fn keys_in_files_are_read_again_when_they_change() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("keys.json");
    replace_file(&file, &json!({ "keys": [eddsa_jwk("old")] }).to_string());
    let (gateway, _upstream) =
        gateway_with_policy(&format!("jwt: {{ algorithms: [EdDSA], jwks_file: '{}' }}", file.display()));
    let mut client = gateway.client();
    let mut status = |key_id: &str| {
        get_with_headers(&mut client, "/", &bearer_header(&eddsa_token(key_id, &good_claims()))).status()
    };
    assert_eq!((status("old"), status("new")), (200, 401));
    replace_file(&file, &json!({ "keys": [eddsa_jwk("new")] }).to_string());
    eventually("the new key", || match (status("new"), status("old")) {
        (200, 401) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn secret_files_and_public_keys_verify_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let pem = include_str!("../../data/rsa.public.pem");
    let inline = pem.trim_end().replace('\n', "\\n");
    let rsa = EncodingKey::from_rsa_pem(include_bytes!("../../data/rsa.private.pem")).unwrap();
    let rs256 = token(&json!({ "alg": "RS256" }), &good_claims(), Algorithm::RS256, &rsa);
    for (policy, token) in [
        (
            format!("algorithms: [HS256], secret_file: '{}'", write("secret", &format!("{SECRET}\n"))),
            hs256_token(&good_claims()),
        ),
        (format!("algorithms: [RS256, PS256], public_key_file: '{}'", write("key.pem", pem)), rs256.clone()),
        (format!("algorithms: [RS256], public_key: \"{inline}\""), rs256),
    ] {
        let (gateway, _upstream) = gateway_with_policy(&format!("jwt: {{ {policy} }}"));
        let response = get_with_headers(&mut gateway.client(), "/", &bearer_header(&token));
        assert_eq!(response.status(), 200, "{policy}: {response:?}");
    }
}

#[test]
fn unusable_key_file_rejects_the_document_with_a_reason() {
    let document = |path: &str| {
        yaml(&document_with_policy(
            &format!("jwt: {{ algorithms: [RS256], jwks_file: '{path}' }}"),
            "",
            ([127, 0, 0, 1], 1).into(),
        ))
    };
    let compile = |path: &str| {
        let none = gogate::proxy::RoutingTable::default();
        let table = gogate::proxy::RoutingTable::compile(
            1,
            &document(path),
            &std::collections::BTreeMap::new(),
            &none,
        );
        table.unwrap_err().to_string()
    };
    let error = compile("/nowhere/keys.json");
    assert!(error.starts_with("policy p: cannot read /nowhere/keys.json: "), "{error}");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("keys.json");
    fs::write(&file, "s3cr3t").unwrap();
    let error = compile(&file.display().to_string());
    assert!(error.contains("this is not a JWK set") && !error.contains("s3cr3t"), "{error}");
}

/// A mock JWKS server with a replaceable response and a fetch counter.
pub struct JwksServer {
    response: Arc<Mutex<String>>,
    fetches: Arc<AtomicUsize>,
    upstream: Upstream,
}

impl JwksServer {
    fn start(response: &str) -> JwksServer {
        let response = Arc::new(Mutex::new(response.to_owned()));
        let fetches = Arc::new(AtomicUsize::new(0));
        let (responses, counted) = (Arc::clone(&response), Arc::clone(&fetches));
        let upstream = Upstream::start(move |mut peer| {
            if peer.request().is_some() {
                counted.fetch_add(1, Ordering::SeqCst);
                let response = responses.lock().unwrap().clone();
                peer.send(&response);
            }
        });
        JwksServer { response, fetches, upstream }
    }

    pub fn with_keys(ids: &[&str]) -> JwksServer {
        JwksServer::start(&JwksServer::jwks_response(ids))
    }

    pub fn jwks_response(ids: &[&str]) -> String {
        let body = json!({ "keys": ids.iter().map(|id| eddsa_jwk(id)).collect::<Vec<_>>() }).to_string();
        format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nCache-Control: max-age=3600\r\n\r\n{body}",
            body.len()
        )
    }

    pub fn set_response(&self, response: &str) {
        *self.response.lock().unwrap() = response.to_owned();
    }

    fn fetch_count(&self) -> usize {
        self.fetches.load(Ordering::SeqCst)
    }

    pub fn jwt_policy_yaml(&self) -> String {
        format!("jwt: {{ algorithms: [EdDSA], jwks_url: 'http://{}/keys' }}", self.upstream.address)
    }
}

#[test]
fn an_unknown_key_id_triggers_no_fetch_during_the_retry_after_of_the_issuer() {
    let issuer = JwksServer::with_keys(&["one"]);
    let (gateway, _upstream) = gateway_with_policy(&issuer.jwt_policy_yaml());
    let mut client = gateway.client();
    let mut status = |key_id: &str| {
        get_with_headers(&mut client, "/", &bearer_header(&eddsa_token(key_id, &good_claims()))).status()
    };
    assert_eq!(status("one"), 200);
    issuer.set_response("HTTP/1.1 429 Too Many Requests\r\nRetry-After: 300\r\nContent-Length: 0\r\n\r\n");
    assert_ne!(status("two"), 200);
    assert_ne!(status("three"), 200);
    assert_eq!((status("one"), issuer.fetch_count()), (200, 2));
}

#[test]
fn jwks_is_cached_and_refetched_for_an_unknown_key_id() {
    let issuer = JwksServer::with_keys(&["one"]);
    let (gateway, _upstream) = gateway_with_policy(&issuer.jwt_policy_yaml());
    let mut client = gateway.client();
    let mut status = |key_id: &str| {
        get_with_headers(&mut client, "/", &bearer_header(&eddsa_token(key_id, &good_claims()))).status()
    };
    // The first request waits until the JWKS has been fetched.
    assert_eq!(status("one"), 200);
    assert_eq!(status("one"), 200);
    assert_eq!(issuer.fetch_count(), 1);
    // After a key rotation, the first token with the new key ID triggers a fetch.
    issuer.set_response(&JwksServer::jwks_response(&["one", "two"]));
    assert_eq!(status("two"), 200);
    assert_eq!((status("one"), issuer.fetch_count()), (200, 2));
    // Repeating an unknown key ID triggers at most one JWKS fetch in ten seconds, and does not block the
    // fetch for another key ID.
    let began = Instant::now();
    for _ in 0..20 {
        assert_eq!(status("stale"), 401);
    }
    issuer.set_response(&JwksServer::jwks_response(&["two", "three"]));
    assert_eq!(status("three"), 200);
    assert!(issuer.fetch_count() as u64 <= 4 + began.elapsed().as_secs() / 10, "{}", issuer.fetch_count());
    // Distinct unknown key IDs together trigger at most one fetch per second.
    let (began, before) = (Instant::now(), issuer.fetch_count());
    let mut clients: Vec<_> = (0..20).map(|_| gateway.client()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        let token = bearer_header(&eddsa_token(&format!("unknown-{number}"), &good_claims()));
        client.send(&format!("GET / HTTP/1.1\r\nHost: gate.example\r\n{token}\r\n"));
    }
    assert!(clients.iter_mut().all(|client| client.response().status() == 401));
    assert!((issuer.fetch_count() - before) as u64 <= 1 + began.elapsed().as_secs());
    // The cached JWKS survives a reload that does not change the `jwt` policy.
    let document = document_with_policy(&issuer.jwt_policy_yaml(), "other: {}", _upstream.address);
    issuer.set_response("HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n");
    gateway.publish(&yaml(&document));
    assert_eq!(status("two"), 200);
}

#[test]
fn token_of_another_issuer_triggers_no_jwks_fetch() {
    let issuer = JwksServer::with_keys(&["one"]);
    let (gateway, _upstream) =
        gateway_with_policy(&issuer.jwt_policy_yaml().replace("jwt: {", "jwt: { issuer: ours,"));
    let token = |key_id, issuer| {
        bearer_header(&eddsa_token(key_id, &json!({ "iss": issuer, "exp": unix_time_after(60) })))
    };
    assert_eq!(get_with_headers(&mut gateway.client(), "/", &token("one", "ours")).status(), 200);
    let response = get_with_headers(&mut gateway.client(), "/", &token("other", "theirs"));
    assert!(response.status() == 401 && response.text().contains("another issuer"), "{response:?}");
    assert_eq!(issuer.fetch_count(), 1);
}

#[test]
fn failed_jwks_fetch_retains_the_cached_keys() {
    for response in [
        "HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
        "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 999\r\n\r\n{\"keys\"",
        "HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n",
        "nonsense",
    ] {
        let issuer = JwksServer::with_keys(&["one"]);
        let (gateway, _upstream) = gateway_with_policy(&issuer.jwt_policy_yaml());
        let mut client = gateway.client();
        let mut status = |key_id: &str| {
            get_with_headers(&mut client, "/", &bearer_header(&eddsa_token(key_id, &good_claims()))).status()
        };
        assert_eq!(status("one"), 200);
        issuer.set_response(response);
        let began = Instant::now();
        assert_eq!([status("two"), status("one")], [401, 200], "{response}");
        // A failed JWKS fetch is retried after half a second at the earliest.
        let fetches = issuer.fetch_count() as u128;
        assert!((2..=2 + began.elapsed().as_millis() / 500).contains(&fetches), "{fetches}: {response}");
    }
}

#[test]
fn requests_get_503_until_the_first_jwks_fetch_succeeds() {
    let issuer = JwksServer::start("HTTP/1.1 503 Later\r\nContent-Length: 0\r\n\r\n");
    let (gateway, _upstream) = gateway_with_policy(&issuer.jwt_policy_yaml());
    let mut client = gateway.client();
    let mut ask = || get_with_headers(&mut client, "/", &bearer_header(&eddsa_token("one", &good_claims())));
    let response = ask();
    assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")), "{response:?}");
    // After a failed JWKS fetch, requests must not wait for the retry. Measure the fastest of ten requests to
    // exclude machine load.
    let took = |_| {
        let begun = Instant::now();
        assert_eq!(ask().status(), 503);
        begun.elapsed()
    };
    assert!((0..10).map(took).min() < Some(Duration::from_millis(500)));
    issuer.set_response(&JwksServer::jwks_response(&["one"]));
    eventually("keys", || match ask().status() {
        200 => Ok(()),
        other => Err(other.to_string()),
    });
}

/// Starts a TLS-terminating proxy in front of `server` and returns its address.
fn tls_proxy(server: SocketAddr, (cert, key): &(String, String)) -> SocketAddr {
    let config = certificates::server(Path::new(cert), Path::new(key), Clients::Unasked, &[]).unwrap();
    let acceptor = TlsAcceptor::from(config);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    std::thread::spawn(move || {
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let mut client = acceptor.accept(stream).await?;
                    let mut server = tokio::net::TcpStream::connect(server).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
    });
    address
}

#[test]
fn jwks_fetch_verifies_the_server_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let (ca, other) = (Authority::new(folder.path(), "ca"), Authority::new(folder.path(), "other"));
    for (certificate, trusted, status) in [
        (ca.issue("issuer", "127.0.0.1", false), &ca, 200),
        (ca.issue("elsewhere", "issuer.example", false), &ca, 503),
        (ca.issue("expired", "127.0.0.1", true), &ca, 503),
        (ca.issue("issuer", "127.0.0.1", false), &other, 503),
    ] {
        let issuer = JwksServer::with_keys(&["one"]);
        let address = tls_proxy(issuer.upstream.address, &certificate);
        let (gateway, _upstream) = gateway_with_policy(&format!(
            "jwt: {{ algorithms: [EdDSA], jwks_url: 'https://{address}/keys', ca_file: '{}' }}",
            trusted.file()
        ));
        let response =
            get_with_headers(&mut gateway.client(), "/", &bearer_header(&eddsa_token("one", &good_claims())));
        assert_eq!(response.status(), status, "{certificate:?}");
        // A server that fails certificate verification receives no request.
        assert_eq!(issuer.fetch_count(), usize::from(status == 200), "{certificate:?}");
    }
}

#[test]
fn cached_keys_survive_a_redirect_to_http_and_a_missing_ca_file() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new(folder.path(), "ca");
    let (issuer, plain) = (JwksServer::with_keys(&["one"]), JwksServer::with_keys(&["one", "two"]));
    let address = tls_proxy(issuer.upstream.address, &ca.issue("issuer", "127.0.0.1", false));
    let policy = format!(
        "jwt: {{ algorithms: [EdDSA], jwks_url: 'https://{address}/keys', ca_file: '{}' }}",
        ca.file()
    );
    for loses_its_ca in [false, true] {
        // Reset the response first, because the gateway fetches the keys when it starts.
        issuer.set_response(&JwksServer::jwks_response(&["one"]));
        let (gateway, _upstream) = gateway_with_policy(&policy);
        let mut client = gateway.client();
        let mut status = |key_id: &str| {
            get_with_headers(&mut client, "/", &bearer_header(&eddsa_token(key_id, &good_claims()))).status()
        };
        assert_eq!(status("one"), 200);
        let fetches = issuer.fetch_count();
        if loses_its_ca {
            fs::remove_file(ca.file()).unwrap();
        }
        let elsewhere = plain.upstream.address;
        issuer.set_response(&format!(
            "HTTP/1.1 302 Found\r\nLocation: http://{elsewhere}/keys\r\nContent-Length: 0\r\n\r\n"
        ));
        // An unknown key ID triggers another fetch.
        assert_eq!((status("two"), status("one")), (401, 200));
        assert_eq!(issuer.fetch_count() > fetches, !loses_its_ca);
        assert_eq!(plain.fetch_count(), 0, "a redirect was followed");
    }
}

#[test]
fn jwks_fetch_defaults_to_system_cas_and_reports_if_there_are_none() {
    let mut cluster = TestCluster::prepare(1);
    let ca = Authority::new(cluster.dir.path(), "ca");
    let (issuer, echo) = (JwksServer::with_keys(&["one"]), Upstream::echo());
    let address = tls_proxy(issuer.upstream.address, &ca.issue("issuer", "127.0.0.1", false));
    let policy = format!("jwt: {{ algorithms: [EdDSA], jwks_url: 'https://{address}/keys' }}");
    let document = document_with_policy(&policy, "", echo.address);
    let start = |cluster: &mut TestCluster, file: &str| {
        let mut gogate = harness::gogate();
        gogate.env("SSL_CERT_FILE", file).env_remove("SSL_CERT_DIR");
        cluster.start_node_with_command(0, gogate);
        cluster.wait_until_ready();
    };
    start(&mut cluster, "/nowhere/ca.pem");
    let (status, refused) = harness::json(cluster.admin(0), "PUT", "/v1/config?timeout=20s", &document);
    assert!(status == 422 && refused.to_string().contains("this system trusts no CA"), "{status} {refused}");
    cluster.stop(0);
    start(&mut cluster, &ca.file());
    cluster.apply(0, &document);
    let token = bearer_header(&eddsa_token("one", &good_claims()));
    assert_eq!(get_with_headers(&mut Peer::connect(cluster.web(0)), "/", &token).status(), 200);
}

#[test]
fn skip_paths_does_not_match_ambiguous_paths() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', skip_paths: [/pub/*] }}"
    ));
    let mut client = gateway.client();
    let token = bearer_header(&hs256_token(&json!({ "exp": unix_time_after(60) })));
    for path in ["/pub/..%20/admin", "/pub/.%2509./admin", "/pub/%c0%ae%c0%ae/admin"] {
        assert_eq!(get_with_headers(&mut client, path, "").status(), 401, "{path}");
        assert_eq!(get_with_headers(&mut client, path, &token).status(), 200, "{path}");
    }
    for path in ["/pub/..%3b/admin", "/pub/%252e%252e/admin", "/pub/%25252e./admin"] {
        assert_eq!(get_with_headers(&mut gateway.client(), path, &token).status(), 400, "{path}");
    }
    assert_eq!(get_with_headers(&mut client, "/pub/100%25.css", "").status(), 200);
}

#[test]
fn encoded_traversal_cannot_escape_a_skipped_path() {
    let upstream = Upstream::echo();
    let text = document_with_policy(
        &format!("jwt: {{ algorithms: [HS256], secret: '{SECRET}', skip_paths: [/public/*] }}"),
        "",
        upstream.address,
    )
    .replace("name: a,", "name: a, allow_encoded_slash: true,");
    let gateway = Gateway::start(&yaml(&text));
    for (path, status) in [
        ("/public/a%2Fb", 200),
        ("/public/..%2Fsecret", 400),
        ("/public/x%2f..%2f..%2fsecret", 400),
        ("/public/..%5Csecret", 400),
        ("/public/..%5c..%5csecret", 400),
        ("/public/..\\secret", 400),
    ] {
        assert_eq!(get_with_headers(&mut gateway.client(), path, "").status(), status, "{path}");
    }
}
