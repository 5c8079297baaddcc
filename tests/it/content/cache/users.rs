//! Tests that the cache gives a user's response neither to other users nor to a client whose access was withdrawn.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde_json::json;

use super::{CachedSite, FRESH, LOGIN, PASSWORD, ScriptedService, cache_document, send};
use crate::{
    authentication::{
        jwt::{SECRET, hs256_token, unix_time_after},
        keys_and_passwords::{auth_service, basic_auth_header, replace_file, sha256},
    },
    harness::{
        self, TestCluster, call,
        oidc_provider::{Browser, Provider},
        upstream::{Gateway, Peer, Upstream, eventually, yaml},
    },
};

const PUBLIC: &str = "Cache-Control: public, max-age=3600";
const PUBLIC_STALE: &str = "Cache-Control: public, max-age=60\r\nAge: 100\r\nETag: \"old\"";
const ADA: &str = "X-API-Key: ada";
const BOB: &str = "X-API-Key: bob";

/// Returns an `api_key` policy in which each user's key is the user's name.
fn api_key(settings: &str) -> String {
    let keys = ["ada", "bob"].map(|name| format!("{{ name: {name}, sha256: '{}' }}", sha256(name)));
    format!("api_key: {{ keys: [{}], {settings} }}", keys.join(", "))
}

fn basic_auth() -> String {
    LOGIN.replace("ada:", "bob: '{SHA}GpHWL3ymc5liWkNopqtdSjuqYHM=', ada:")
}

fn password(user: &str) -> String {
    basic_auth_header(user, "pw").trim_end().to_owned()
}

fn jwt(settings: &str) -> String {
    format!("jwt: {{ algorithms: [HS256], secret: '{SECRET}', forward_credential: false, {settings} }}")
}

fn token(user: &str) -> String {
    hs256_token(&json!({ "sub": user, "exp": unix_time_after(3600) }))
}

/// Starts a site whose document is changed by pairs of old and new text.
fn start_with_edits(policy: &str, edits: &[(&str, &str)]) -> CachedSite {
    let service = ScriptedService::start();
    let original = cache_document(service.address, policy);
    let document = edits.iter().fold(original, |document, (old, new)| document.replacen(old, new, 1));
    CachedSite { gateway: Gateway::start(&yaml(&document)), service }
}

/// Asserts that a response with `Vary` is reused for a request with the headers `own`, but not with `other`.
#[track_caller]
fn assert_separates(site: &CachedSite, vary: &str, own: &str, other: &str) {
    let path = format!("/{}", sha256(&format!("{vary} {own}")));
    site.prime(&path, own, &format!("{PUBLIC}\r\nVary: {vary}"));
    assert_eq!([site.get(&path, other).text(), site.get(&path, own).text()], ["new", "old"], "{vary}, {own}");
}

/// Starts a service that responds with `headers` and the values of the identity headers.
fn personal_service(headers: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let user = request.field("x-consumer").or(request.field("x-email")).unwrap_or_default();
            let length = user.len();
            peer.send(&format!(
                "HTTP/1.1 200 OK\r\n{PUBLIC}\r\n{headers}\r\nContent-Length: {length}\r\n\r\n{user}"
            ));
        }
    })
}

#[test]
fn vary_separates_users_whose_credentials_a_policy_removes() {
    let bearer = |user| format!("Authorization: Bearer {}", token(user));
    let cookie = |user| format!("Cookie: token={}", token(user));
    for (policy, vary, ada, bob) in [
        (api_key(""), "X-API-Key", ADA.to_owned(), BOB.to_owned()),
        (api_key(""), "X-Consumer", ADA.to_owned(), BOB.to_owned()),
        (basic_auth(), "Authorization", password("ada"), password("bob")),
        (jwt(""), "Authorization", bearer("ada"), bearer("bob")),
        (jwt("cookie: token"), "Cookie", cookie("ada"), cookie("bob")),
        ("request_headers: { remove: [X-Team] }".into(), "X-Team", "X-Team: a".into(), "X-Team: b".into()),
        ("request_headers: { remove: [X-Team] }".into(), "X-Team", "X-Team: ".into(), String::new()),
        ("request_headers: { set: { X-Team: c } }".into(), "X-Team", "X-Team: a".into(), "X-Team: b".into()),
    ] {
        assert_separates(&CachedSite::start(&format!("cache: {{}}, {policy}")), vary, &ada, &bob);
    }
}

#[test]
fn vary_separates_users_who_send_their_credential_in_another_form() {
    let (ada, bob) = ("Authorization: Bearer ada", "Authorization: Bearer bob");
    for header in ["X-API-Key", "X-Customer"] {
        let site = CachedSite::start(&format!("cache: {{}}, {}", api_key(&format!("header: {header}"))));
        assert_separates(&site, header, ada, bob);
    }
    let methods = format!("policies: {{ key: {{ {} }}, login: {{ {} }}, ", api_key(""), basic_auth());
    let site = start_with_edits("cache: {}, any_of: [key, login]", &[("policies: { ", &methods)]);
    assert_separates(&site, "X-API-Key", &password("ada"), &password("bob"));
    assert_separates(&site, "Authorization", ADA, BOB);
}

#[test]
fn vary_separates_users_of_another_method_that_forwards_its_token_and_no_identity() {
    let tokens = jwt("cookie: token").replace("forward_credential: false", "forward_credential: true");
    let methods = format!("policies: {{ key: {{ {} }}, login: {{ {tokens} }}, ", api_key(""));
    let site = start_with_edits("cache: {}, any_of: [key, login]", &[("policies: { ", &methods)]);
    for prefix in ["Authorization: Bearer ", "Cookie: token="] {
        let [ada, bob] = ["ada", "bob"].map(|user| format!("{prefix}{}", token(user)));
        assert_separates(&site, "X-API-Key", &ada, &bob);
    }
}

#[test]
fn vary_separates_users_whom_a_listener_authenticates() {
    let key = format!("policies: {{ key: {{ {} }}, ", api_key(""));
    let site = start_with_edits("cache: {}", &[("policies: { ", &key), (":0' }", ":0', policies: [key] }")]);
    assert_separates(&site, "X-API-Key", ADA, BOB);
}

#[test]
fn vary_separates_users_whose_credentials_forward_auth_replaces() {
    let guard = auth_service(|_| "HTTP/1.1 204 No Content\r\nAuthorization: Bearer gateway\r\n\r\n".into());
    let services = format!("services: {{ guard: {{ endpoints: ['{}'] }}, ", guard.address);
    let policy = "cache: {}, forward_auth: { service: guard, response_headers: [Authorization] }";
    let site = start_with_edits(policy, &[("services: { ", &services)]);
    assert_separates(&site, "Authorization", &password("ada"), &password("bob"));
}

#[test]
fn a_removed_query_parameter_separates_users_and_one_invalidation_covers_them_all() {
    for (policy, ada, bob) in [
        (api_key("query: key"), "ada".to_owned(), "bob".to_owned()),
        (jwt("query: key"), token("ada"), token("bob")),
    ] {
        let site = CachedSite::start(&format!("cache: {{}}, {policy}"));
        let (ada, bob) = (format!("/?a=1&key={ada}"), format!("/?a=1&key={bob}"));
        site.prime(&ada, "", PUBLIC);
        assert_eq!([site.get(&bob, "").text(), site.get(&ada, "").text()], ["new", "old"]);
        site.service.complete(site.send(&format!("DELETE {bob}"), ""), "", "");
        assert_eq!(site.get(&ada, "").text(), "new");
    }
}

#[test]
fn users_share_a_response_that_does_not_vary_by_their_credential() {
    let site = CachedSite::start(&format!(
        "cache: {{}}, {}",
        jwt("forward_claims: { sub: X-User, plan: X-User-Plan }")
    ));
    let bearer = |user: &str, plan: &str| {
        let claims = json!({ "sub": user, "plan": plan, "exp": unix_time_after(3600) });
        format!("Authorization: Bearer {}", hs256_token(&claims))
    };
    site.prime("/", &bearer("ada", "pro"), &format!("{PUBLIC}\r\nVary: X-User-Plan, Accept-Encoding"));
    assert_eq!(site.get("/", &bearer("bob", "pro")).text(), "old");
    assert_eq!(site.get("/", &bearer("eve", "free")).text(), "new");
}

#[test]
fn responses_of_one_url_may_vary_by_different_headers() {
    let site = CachedSite::start("cache: {}");
    site.prime("/", "X-A: 1", &format!("{FRESH}\r\nVary: X-A"));
    site.service.complete(site.send("GET /", "X-B: 1"), &format!("{FRESH}\r\nVary: X-B"), "second");
    assert_eq!(
        ["X-A: 1", "X-B: 1", "X-A: 2"].map(|headers| site.get("/", headers).text()),
        ["old", "second", "new"]
    );
}

#[test]
fn concurrent_misses_of_different_users_do_not_share_a_fetch() {
    let site = CachedSite::start(&format!("cache: {{}}, {}", api_key("")));
    let (mut ada, headers) = (site.send("GET /", ADA), format!("{PUBLIC}\r\nVary: X-API-Key"));
    let pending = site.service.next_request();
    let others: Vec<Peer> = (0..4).map(|_| site.send("GET /", BOB)).collect();
    pending.reply(200, &headers, "ada");
    assert_eq!(ada.response().text(), "ada");
    for client in others {
        assert_eq!(site.service.complete(client, &headers, "bob").text(), "bob");
    }
}

#[test]
fn a_stale_response_is_neither_served_nor_revalidated_for_another_user() {
    for settings in ["", "stale_if_error: 1h", "stale_while_revalidate: 1h"] {
        let site = CachedSite::start(&format!("cache: {{ {settings} }}, {}", api_key("")));
        site.prime("/", ADA, &format!("{PUBLIC_STALE}\r\nVary: X-API-Key"));
        let mut bob = site.send("GET /", BOB);
        let pending = site.service.next_request();
        assert_eq!(pending.request.field("if-none-match"), None, "{settings}");
        pending.reply(503, "", "");
        assert_eq!(bob.response().status(), 503, "{settings}");
    }
}

#[test]
fn a_renewed_response_still_belongs_to_its_user() {
    for settings in ["", "stale_while_revalidate: 1h"] {
        let site = CachedSite::start(&format!("cache: {{ {settings} }}, {}", api_key("")));
        site.prime("/", ADA, &format!("{PUBLIC_STALE}\r\nVary: X-API-Key"));
        let mut ada = site.send("GET /", ADA);
        site.service.next_request().reply(304, PUBLIC, "");
        assert_eq!(ada.response().text(), "old");
        eventually("the response is renewed", || match site.send("GET /", ADA).response() {
            response if response.field("cache-status") == Some("gogate; hit") => Ok(()),
            response => Err(format!("{response:?}")),
        });
        assert_eq!(site.get("/", BOB).text(), "new", "{settings}");
    }
}

#[test]
fn restrictions_in_headers_for_cdns_prevent_reuse() {
    let site = CachedSite::start("cache: { stale_while_revalidate: 1h }");
    let cases = [
        ("CDN-Cache-Control: private", "new"),
        ("CDN-Cache-Control: max-age=60, no-store", "new"),
        ("CDN-Cache-Control: no-store\r\nCache-Control: must-understand", "new"),
        ("CDN-Cache-Control: no-cache\r\nETag: \"a\"", "new"),
        ("Cloudflare-CDN-Cache-Control: private", "new"),
        ("Surrogate-Control: content=\"ESI/1.0\", no-store", "new"),
        ("Edge-Control: no-store", "new"),
        ("CDN-Cache-Control: max-age=60\r\nCache-Control: private", "new"),
        ("CDN-Cache-Control: max-age=60", "old"),
    ];
    for (number, (headers, expected)) in cases.into_iter().enumerate() {
        site.prime(&format!("/{number}"), "", &format!("{PUBLIC}\r\n{headers}"));
        assert_eq!(site.get(&format!("/{number}"), "").text(), expected, "{headers}");
    }
}

#[test]
fn a_credential_is_recognized_in_a_header_name_without_separators() {
    let site = CachedSite::start("cache: {}");
    let credentials = "X-AccessToken X-ApiToken X-SessionId X-JSESSIONID PHPSESSID X-ClientSecret X-AppKey \
        X-AccessKeyId X-UserId X-Username X-OAuth X-Passwd X-Credentials X-Signature X-Sid X_IdToken X.Sid \
        X-MS-Client-Principal";
    let harmless = "Sec-Fetch-User Sec-CH-UA X-Keyboard X-Requested-With X-Bypass X-Design X-Inside";
    for (names, expected) in [(credentials, "new"), (harmless, "old")] {
        for name in names.split_whitespace() {
            let path = format!("/{name}");
            site.prime(&path, &format!("{name}: ada"), FRESH);
            assert_eq!(site.get(&path, &format!("{name}: bob")).text(), expected, "{name}");
        }
    }
}

#[test]
fn an_error_page_keeps_the_caching_restrictions_of_the_response_that_it_replaces() {
    let pages = Upstream::replying(
        "HTTP/1.1 200 OK\r\nSurrogate-Control: max-age=9999\r\nContent-Length: 4\r\n\r\npage",
    );
    let services = format!("services: {{ errors: {{ endpoints: ['{}'] }}, ", pages.address);
    let policy =
        format!("cache: {{}}, {}, error_service: {{ service: errors, statuses: [404] }}", api_key(""));
    let site = start_with_edits(&policy, &[("services: { ", &services)]);
    for (path, restriction) in [("/stored", "max-age=1"), ("/relayed", "private")] {
        let mut ada = site.send(&format!("GET {path}"), ADA);
        let headers = format!("{PUBLIC}\r\nVary: X-API-Key\r\nCDN-Cache-Control: {restriction}");
        site.service.next_request().reply(404, &headers, "original");
        let page = ada.response();
        assert_eq!(
            ["cache-control", "vary", "cdn-cache-control", "surrogate-control"].map(|name| page.field(name)),
            [Some("public, max-age=3600"), Some("X-API-Key"), Some(restriction), None]
        );
        assert_eq!([page.text(), site.get(path, BOB).text()], ["page", "new"]);
    }
}

#[test]
fn a_key_that_is_removed_from_its_file_receives_no_fresh_or_stale_response() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys");
    let line = |name| format!("{name}:{}\n", sha256(name));
    replace_file(&file, &(line("ada") + &line("bob")));
    let site = CachedSite::start(&format!(
        "cache: {{ stale_while_revalidate: 1h, stale_if_error: 1h }}, api_key: {{ keys_file: '{}' }}",
        file.display()
    ));
    site.prime("/fresh", ADA, PUBLIC);
    site.prime("/stale", ADA, PUBLIC_STALE);
    replace_file(&file, &line("bob"));
    eventually("the key is refused", || match site.get("/fresh", ADA).status() {
        401 => Ok(()),
        status => Err(status.to_string()),
    });
    assert_eq!(site.get("/stale", ADA).status(), 401);
    assert_eq!(["/fresh", "/stale"].map(|path| site.get(path, BOB).text()), ["old", "old"]);
}

#[test]
fn a_credential_that_is_removed_from_the_document_receives_no_stored_response() {
    let bearer = format!("Authorization: Bearer {}", token("ada"));
    for (before, after, credential) in [
        (basic_auth(), LOGIN.replace("ada:", "bob:"), PASSWORD),
        (jwt(""), jwt("").replace(SECRET, &SECRET.to_uppercase()), bearer.as_str()),
    ] {
        let site = CachedSite::start(&format!("cache: {{}}, {before}"));
        site.prime("/", credential, PUBLIC);
        assert_eq!(site.get("/", credential).text(), "old");
        site.gateway.publish(&yaml(&cache_document(site.service.address, &format!("cache: {{}}, {after}"))));
        assert_eq!(site.get("/", credential).status(), 401);
    }
}

#[test]
fn a_client_that_forward_auth_refuses_receives_no_stored_response() {
    let is_allowed = Arc::new(AtomicBool::new(true));
    let verdict = Arc::clone(&is_allowed);
    let guard = auth_service(move |_| {
        let status = if verdict.load(Ordering::SeqCst) { 200 } else { 403 };
        format!("HTTP/1.1 {status} -\r\n{PUBLIC}\r\nContent-Length: 0\r\n\r\n")
    });
    let services = format!("services: {{ guard: {{ endpoints: ['{}'] }}, ", guard.address);
    let site =
        start_with_edits("cache: {}, forward_auth: { service: guard }", &[("services: { ", &services)]);
    site.prime("/", PASSWORD, PUBLIC);
    assert_eq!(site.get("/", PASSWORD).text(), "old");
    is_allowed.store(false, Ordering::SeqCst);
    assert_eq!(site.get("/", PASSWORD).status(), 403);
}

#[test]
fn a_revoked_key_and_a_banned_consumer_receive_no_stored_response() {
    let (cluster, service) = (TestCluster::start(1), personal_service("Vary: X-API-Key"));
    let document = cache_document(service.address, "cache: {}, api_key: { consumers: true }");
    cluster.apply(0, &(document + "plans: { pro: {} }"));
    let cli = |command: &str| {
        let (code, output, error) = cluster.cli(None, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(code, Some(0), "{command}: {error}");
        output.trim_end().to_owned()
    };
    let get = |key: &str| send(cluster.web(0), "GET /", key).response();
    let [ada, bob] = ["ada", "bob"].map(|name| {
        cli(&format!("consumer set {name} --plan pro"));
        let key = format!("X-API-Key: {}", cli(&format!("consumer key new {name}")));
        assert_eq!(get(&key).text(), name);
        assert_eq!(get(&key).field("cache-status"), Some("gogate; hit"));
        key
    });
    let (_, consumer) = harness::json(cluster.admin(0), "GET", "/v1/consumers/ada", "");
    cli(&format!("consumer key revoke ada {}", consumer["keys"][0]["id"].as_str().unwrap()));
    assert_eq!(call(cluster.admin(0), "POST", "/v1/bans", &[], r#"{"consumer":"bob"}"#).unwrap().status, 201);
    assert_eq!([get(&ada).status(), get(&bob).status()], [401, 403]);
}

#[test]
fn vary_separates_sessions_and_a_banned_session_receives_no_stored_response() {
    let (cluster, provider, service) =
        (TestCluster::start(1), Provider::start(), personal_service("Vary: Cookie"));
    let policy = format!(
        "cache: {{}}, oidc: {{ issuer: 'http://{}', client_id: gateway, client_secret: hush, forward_claims: {{ sub: X-Email }} }}",
        provider.address
    );
    cluster.apply(0, &cache_document(service.address, &policy));
    let node = cluster.web(0);
    harness::eventually(Duration::from_secs(60), "the listener accepts connections", || {
        std::net::TcpStream::connect(node).map_err(|error| error.to_string())
    });
    let [mut ada, mut bob] = ["ada", "bob"].map(|name| {
        provider.state.lock().overrides = json!({ "sub": name });
        provider.state.lock().userinfo["sub"] = name.into();
        let mut browser = Browser::logged_in(node, &provider);
        assert_eq!(browser.fetch(node, "/app").text(), name);
        assert_eq!(browser.fetch(node, "/app").header("cache-status"), Some("gogate; hit"));
        browser
    });
    assert_eq!(call(cluster.admin(0), "POST", "/v1/bans", &[], r#"{"subject":"ada"}"#).unwrap().status, 201);
    assert_eq!([ada.fetch(node, "/app").status, bob.fetch(node, "/app").status], [403, 200]);
}
