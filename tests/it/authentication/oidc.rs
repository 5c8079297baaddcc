//! Tests single sign-on for routes and for the admin API.

mod console;
mod pages;
mod providers;
mod refreshes;
mod settings;
mod unverified;
mod withdrawal;

use std::{net::SocketAddr, time::Duration};

use gogate::config::{check, node_file, sha256_hex};
use serde_json::{Value, json};

use self::console::Console;
use crate::{
    configuration::rollouts::{await_verdict, put, read},
    harness::{
        TestCluster, call, eventually,
        oidc_provider::{Browser, Provider, SITE, now},
    },
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn document(provider: &Provider) -> String {
    let (address, key) = (provider.address, sha256_hex("robot"));
    let client = format!("issuer: 'http://{address}', client_id: gateway, client_secret: hush");
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{address}'] }} }}
budgets: {{ each: {{ rate: 1, per: 1h, key: 'claim:email', scope: node }} }}
policies:
  staff: {{ oidc: {{ {client}, require: {{ groups: staff }}, forward_claims: {{ email: X-Email, team: X-Team }} }} }}
  admins: {{ oidc: {{ {client}, require: {{ groups: admins }} }} }}
  robots: {{ api_key: {{ keys: [{{ name: robot, sha256: '{key}' }}] }} }}
  either: {{ any_of: [staff, robots], rate_limit: {{ budget: each }} }}
routes:
  - {{ name: app, match: {{ path_prefix: /app }}, service: app, policies: [staff] }}
  - {{ name: admin, match: {{ path_prefix: /admin }}, service: app, policies: [admins] }}
  - {{ name: api, match: {{ path_prefix: /api }}, service: app, policies: [either] }}
  - {{ name: public, match: {{ path_prefix: /public }}, service: app }}
  - {{ name: other, match: {{ host: other.localhost }}, service: app }}"
    )
}

fn start(nodes: usize) -> (TestCluster, Provider, SocketAddr) {
    let (cluster, provider) = (TestCluster::start(nodes), Provider::start());
    cluster.apply(0, &document(&provider));
    let first = cluster.web(0);
    (cluster, provider, first)
}

/// Returns so many groups that a session stores only the claims that the document needs.
fn many_groups() -> Vec<String> {
    (0..500).map(|number| sha256_hex(number.to_string())[..32].to_owned()).chain(["staff".into()]).collect()
}

/// Adds `keys` to every `oidc` policy of the document.
fn document_with(provider: &Provider, keys: &str) -> String {
    document(provider).replace("hush", &format!("hush, {keys}"))
}

#[track_caller]
fn await_status(browser: &Browser, node: SocketAddr, status: u16) {
    eventually(TIMEOUT, &format!("a request gets {status}"), || {
        std::net::TcpStream::connect(node).map_err(|error| error.to_string())?;
        let response = browser.clone().fetch(node, "/app");
        if response.status == status { Ok(()) } else { Err(response.text()) }
    });
}

#[test]
fn a_session_is_checked_for_each_route_and_never_reaches_a_service() {
    let (cluster, provider, node) = start(1);
    let mut browser = Browser::logged_in(node, &provider);
    browser.cookies.insert("cart".into(), "3".into());
    let requests = provider.state.lock().requests;
    let forged = [("x-email", "eve"), ("x_email", "eve"), ("connection", "x-email")];
    // The second request to `/app` uses the worker's cache.
    for (path, email) in
        [("/app", json!("ada@example.com")), ("/app", json!("ada@example.com")), ("/public", Value::Null)]
    {
        let seen = browser.send(node, "GET", path, &forged).json();
        assert_eq!(
            [&seen["x-email"], &seen["x_email"], &seen["cookie"]],
            [&email, &Value::Null, &json!("cart=3")]
        );
    }
    assert_eq!(browser.open(node, "/admin").status, 403);
    assert_eq!(browser.send(node, "GET", "/app", &[("Host", "copy.localhost")]).status, 401);
    assert_eq!(browser.send(node, "POST", "/app", &[("origin", SITE)]).status, 200);
    assert_eq!(browser.send(node, "POST", "/app", &[("origin", "http://other.localhost")]).status, 401);
    assert_eq!(provider.state.lock().requests, requests);
    assert_eq!(
        Browser::default().send(node, "GET", "/oauth2/callback", &[("Host", "other.localhost")]).status,
        200
    );
    cluster.apply(0, &document(&provider).replace("groups: staff", "groups: board"));
    assert_eq!(browser.fetch(node, "/app").status, 403);
}

#[test]
fn a_ban_by_subject_also_applies_to_a_cached_session() {
    let (cluster, provider, node) = start(1);
    let mut browser = Browser::logged_in(node, &provider);
    assert_eq!(browser.fetch(node, "/app").status, 200);
    assert_eq!(call(cluster.admin(0), "POST", "/v1/bans", &[], r#"{"subject":"ada"}"#).unwrap().status, 201);
    assert_eq!([browser.fetch(node, "/app").status, browser.fetch(node, "/api").status], [403, 403]);
}

#[test]
fn a_login_is_an_alternative_in_any_of_and_keys_a_rate_limit() {
    let (_cluster, provider, node) = start(1);
    let mut ada = Browser::default();
    assert_eq!(ada.send(node, "GET", "/api", &[("x-api-key", "robot"), ("accept", "text/html")]).status, 200);
    assert_eq!(ada.fetch(node, "/api").status, 401);
    ada.log_in(node, &provider, "/api");
    assert_eq!([ada.fetch(node, "/api").status, ada.fetch(node, "/api").status], [200, 429]);
    provider.state.lock().userinfo["email"] = "bob@example.com".into();
    assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/api").status, 200);
}

#[test]
fn a_failed_login_shows_a_request_id_and_logs_its_cause() {
    let (cluster, provider, node) = start(1);
    let assert_fails = |cause: &str| {
        let mut browser = Browser::default();
        let page = browser.log_in(node, &provider, "/app");
        let id = page.header("x-request-id").unwrap();
        assert!(
            page.status == 502 && page.text().contains(id) && browser.cookies.is_empty(),
            "{cause}: {page:?}"
        );
        cluster.await_log(0, &[id, cause], 1);
    };
    for (overrides, cause) in [
        (json!({ "iss": "http://other.localhost" }), "issuer"),
        (json!({ "aud": "other" }), "`aud`"),
        (json!({ "aud": ["gateway", "other"] }), "`azp`"),
        (json!({ "azp": "other" }), "`azp`"),
        (json!({ "iat": now() - 7200.0, "exp": now() - 3600.0 }), "clocks"),
        (json!({ "iat": now() + 1800.0 }), "clocks"),
        (json!({ "nonce": null }), "nonce"),
        (json!({ "sub": "eve" }), "another subject"),
    ] {
        provider.state.lock().overrides = overrides;
        assert_fails(cause);
    }
    provider.state.lock().overrides = Value::Null;
    provider.state.lock().key_id = "rotated".into();
    Browser::logged_in(node, &provider);
    provider.state.lock().breaks_signature = true;
    assert_fails("signature");
    provider.state.lock().refusal = Some((401, "invalid_client"));
    assert_fails("client secret");
}

#[test]
fn a_callback_works_only_in_its_browser_and_stays_on_the_site() {
    let (_cluster, provider, node) = start(1);
    let (mut browser, mut other) = (Browser::default(), Browser::default());
    let callback = browser.begin_login(node, &provider, "//app/x?y=%2F");
    let other_callback = other.begin_login(node, &provider, "/app");
    assert_eq!(other.open(node, &callback).status, 400);
    let injected =
        format!("{}&{}", other_callback.split_once('&').unwrap().0, callback.split_once('&').unwrap().1);
    for wrong in [injected, format!("{callback}&iss=other"), format!("{callback}&code=second")] {
        assert_eq!(browser.clone().open(node, &wrong).status, 400, "{wrong}");
    }
    assert_eq!(browser.open(node, &callback).header("location").unwrap(), format!("{SITE}//app/x?y=%2F"));
    let unencrypted = other.send(node, "GET", "/app", &[("Host", "app.test"), ("accept", "text/html")]);
    assert_eq!(unencrypted.status, 502);
}

#[test]
fn a_redirect_uri_shared_with_a_route_without_a_host_requires_the_issuer() {
    let ((cluster, provider, node), partner) = (start(1), Provider::start());
    let issuer = format!("http://{}", partner.address);
    let policy = format!("  partner: {{ oidc: {{ issuer: '{issuer}', client_id: gateway }} }}");
    let route = "{ name: partner, match: { host: app.localhost, path_prefix: /partner }, service: app, policies: [partner] }";
    cluster.apply(0, &document(&provider).replace("routes:", &format!("{policy}\nroutes:\n  - {route}")));
    let mut browser = Browser::default();
    let callback = browser.begin_login(node, &partner, "/partner");
    let requests = partner.state.lock().requests;
    assert_eq!(browser.clone().open(node, &callback).status, 502);
    assert_eq!(partner.state.lock().requests, requests);
    assert_eq!(browser.open(node, &format!("{callback}&iss={issuer}")).status, 303);
}

#[test]
fn a_login_over_http_uses_the_configured_callback_lifetime_and_logout_page() {
    let (cluster, provider) = (TestCluster::start(1), Provider::start());
    let keys = "hush, allow_http: true, callback_path: /back, session_lifetime: 2h, after_logout: 'http://app.test/goodbye'";
    cluster.apply(0, &document(&provider).replace("hush", keys));
    let (mut browser, headers) = (Browser::default(), [("Host", "app.test"), ("accept", "text/html")]);
    let mut open = |path: &str| browser.send(cluster.web(0), "GET", path, &headers);
    let query = provider.approve(open("/app").header("location").unwrap());
    let callback = open(&format!("/back?{query}"));
    assert_eq!(callback.header("location"), Some("http://app.test/app"));
    let cookie_lifetimes = callback.headers.iter().filter_map(|(_, value)| {
        value.split("; ").find_map(|attribute| attribute.strip_prefix("Max-Age=")?.parse::<u32>().ok())
    });
    assert_eq!(cookie_lifetimes.max(), Some(7200), "{callback:?}");
    assert_eq!(open("/app").status, 200);
    let logout = open("/oauth2/logout");
    assert!(logout.header("location").unwrap().contains("goodbye"), "{logout:?}");
}

#[test]
fn an_additional_audience_must_be_trusted() {
    let (cluster, provider, node) = start(1);
    provider.state.lock().overrides = json!({ "aud": ["gateway", "project"], "azp": "gateway" });
    assert_eq!(Browser::default().log_in(node, &provider, "/app").status, 502);
    cluster.await_log(0, &["`project`", "trusted_audiences"], 1);
    cluster.apply(0, &document(&provider).replace("hush", "hush, trusted_audiences: [project]"));
    Browser::logged_in(node, &provider);
}

#[test]
fn a_cdn_may_not_store_a_response_with_a_session_cookie() {
    let (cluster, provider, node) = start(1);
    let policy = "  cdn: { response_headers: { set: { CDN-Cache-Control: max-age=60 } } }\nroutes:";
    cluster.apply(0, &document(&provider).replace("routes:", policy).replace("[staff]", "[staff, cdn]"));
    provider.issue_expiring_tokens();
    let mut browser = Browser::logged_in(node, &provider);
    let refreshed = browser.fetch(node, "/app");
    assert_eq!(refreshed.header("cache-control"), Some("no-store"));
    assert_eq!(refreshed.header("cdn-cache-control"), None);
    assert_eq!(browser.fetch(node, "/app").header("cdn-cache-control"), Some("max-age=60"));
}

#[test]
fn a_browser_that_loses_its_session_does_not_loop() {
    let (_cluster, provider, node) = start(1);
    let mut browser = Browser::default();
    for _ in 0..3 {
        browser.log_in(node, &provider, "/app");
        browser.cookies.retain(|name, _| name.ends_with("-round"));
    }
    assert_eq!(browser.open(node, "/app").status, 502);
}

#[test]
fn cookies_stay_bounded_with_abandoned_logins_and_many_groups() {
    let (cluster, provider, node) = start(1);
    let groups = many_groups();
    provider.state.lock().userinfo["groups"] = json!(groups);
    let mut browser = Browser::default();
    for _ in 0..50 {
        browser.open(node, "/app");
    }
    browser.log_in(node, &provider, "/app");
    assert!(browser.cookies.values().map(String::len).sum::<usize>() < 7000);
    assert_eq!(browser.fetch(node, "/app").status, 200);
    cluster.apply(0, &document(&provider).replace("team: X-Team", "groups: X-Groups"));
    browser.log_in(node, &provider, "/app");
    assert_eq!(browser.fetch(node, "/app").json()["x-groups"], json!(groups).to_string());
}

#[test]
fn a_refresh_token_is_sent_again_only_if_the_provider_was_unavailable() {
    let (mut cluster, provider, node) = start(1);
    provider.issue_expiring_tokens();
    let [mut refused, mut postponed] = [(); 2].map(|()| Browser::logged_in(node, &provider));
    for (browser, refusal) in
        [(&mut refused, (400, "invalid_grant")), (&mut postponed, (500, "server_error"))]
    {
        provider.state.lock().refusal = Some(refusal);
        assert_eq!(browser.fetch(node, "/app").status, 401);
    }
    provider.state.lock().refusal = None;
    cluster.kill(0);
    cluster.start_node(0);
    await_status(&postponed, node, 200);
    assert_eq!(refused.fetch(node, "/app").status, 401);
    assert_eq!(provider.state.lock().refreshes.len(), 3);
}

#[test]
fn a_cluster_refreshes_once_and_replicates_a_logout_when_the_quorum_returns() {
    let (mut cluster, provider, node) = start(3);
    let mut bystander = Browser::logged_in(node, &provider);
    let nodes = [0, 1, 2].map(|index| cluster.web(index));
    for node in nodes {
        await_status(&bystander, node, 200);
    }
    provider.issue_expiring_tokens();
    let mut browser = Browser::logged_in(node, &provider);
    std::thread::scope(|scope| {
        for node in nodes.repeat(4) {
            let mut tab = browser.clone();
            scope.spawn(move || assert_eq!(tab.fetch(node, "/app").json()["x-team"], "blue"));
        }
    });
    assert_eq!(browser.fetch(node, "/app").header("cache-control"), Some("no-store"));
    assert_eq!(provider.state.lock().refreshes.len(), 1);

    cluster.kill(1);
    cluster.kill(2);
    let mut copy = browser.clone();
    assert_eq!(copy.fetch(node, "/app").status, 200);
    assert!(browser.open(node, "/oauth2/logout").header("location").unwrap().contains("id_token_hint="));
    assert!(browser.cookies.is_empty(), "{:?}", browser.cookies.keys());
    assert_eq!([copy.fetch(node, "/app").status, bystander.fetch(node, "/app").status], [401, 200]);
    cluster.start_node(1);
    await_status(&bystander, nodes[1], 200);
    await_status(&copy, nodes[1], 401);
}

#[test]
fn the_admin_api_maps_groups_to_roles_and_audits_people() {
    let provider = Provider::start();
    let console = Console::start(&provider, &[("ROLES_WRITE", "staff")]);
    provider.issue_expiring_tokens();
    let expired = console.log_in(&provider).json()["token"].take();
    assert_eq!(console.status(&expired, "GET", "/v1/caller", ""), 401);
    let token = console.post("/refresh", &json!({ "token": expired })).json()["token"].take();
    assert_eq!(console.status(&token, "PUT", "/v1/config", &document(&provider)), 200);
    assert_eq!(console.status(&token, "GET", "/v1/cluster/backup", ""), 403);
    console.cluster.await_log(0, &["audit", "oidc:ada@example.com", "/v1/config"], 1);

    provider.state.lock().overrides = Value::Null;
    for cookie in Browser::logged_in(console.cluster.web(0), &provider).cookies.values() {
        assert_eq!(console.status(&json!(format!("gogate-session.{cookie}")), "GET", "/v1/caller", ""), 401);
    }
    assert_eq!(console.post("/end", &json!({ "token": token })).status, 204);
    assert_eq!(console.status(&token, "GET", "/v1/caller", ""), 401);
    provider.state.lock().userinfo["groups"] = json!(["guests"]);
    assert_eq!(console.log_in(&provider).status, 403);
    provider.state.lock().refusal = Some((503, "down"));
    assert_eq!(
        [console.log_in(&provider).status, console.status(&json!("root"), "GET", "/v1/caller", "")],
        [503, 200]
    );
}

#[test]
fn unsafe_settings_are_refused() {
    for (keys, problem) in [
        ("issuer: 'http://id.test'", "unencrypted"),
        ("issuer: 'https://id.test/.well-known/openid-configuration'", "discovery document"),
        ("issuer: 'https://id.test', scopes: ['email groups']", "not one scope"),
        ("issuer: 'https://id.test', login_parameters: { nonce: fixed }", "reserved"),
        ("issuer: 'https://id.test', discovery_url: 'http://id.test/flow'", "unencrypted"),
        ("issuer: 'https://id.test', tenants: [contoso.com]", "not a tenant id"),
        ("issuer: 'https://id.test', cookie_domain: '*.example.com'", "not a domain"),
        ("issuer: 'https://id.test', email_domains: ['*']", "not a domain"),
        ("issuer: 'https://id.test', forward_id_token: Cookie", "carries credentials"),
        ("issuer: 'https://id.test', forward_id_token: X-A, forward_claims: { sub: x-a }", "two values"),
        ("issuer: 'https://id.test', logout_path: /oauth2/callback", "the same"),
    ] {
        let problems = check::document(&format!("policies: {{ p: {{ oidc: {{ client_id: c, {keys} }} }} }}"))
            .unwrap_err();
        assert!(format!("{problems:?}").contains(problem), "{problems:?}");
    }
    let node = "admin: { oidc: { issuer: 'https://id.test', client_id: c, console_url: 'https://a.test/', roles: { read: [a] } } }";
    assert!(format!("{:?}", node_file::check(node).unwrap_err()).contains("tokens_file"));
}

#[test]
fn a_watch_reverts_a_wrong_client_secret() {
    let (cluster, provider, node) = start(1);
    Browser::logged_in(node, &provider);
    let version = put(&cluster, "?watch=1h", &document(&provider).replace("hush", "wrong"));
    provider.state.lock().refusal = Some((401, "invalid_client"));
    for _ in 0..8 {
        let mut browser = Browser::default();
        let callback = browser.begin_login(node, &provider, "/app");
        browser.open(node, &callback);
    }
    assert_eq!(await_verdict(&cluster, version), "reverted");
}

#[test]
fn a_watch_accepts_new_scopes_although_they_end_all_sessions() {
    let (cluster, provider, node) = start(1);
    let mut browser = Browser::logged_in(node, &provider);
    (0..30).for_each(|_| assert_eq!(browser.fetch(node, "/app").status, 200));
    let version = put(&cluster, "?watch=5s", &document_with(&provider, "scopes: [email, groups]"));
    (0..30).for_each(|_| assert_eq!(browser.fetch(node, "/app").status, 401));
    browser.log_in(node, &provider, "/app");
    assert_eq!(await_verdict(&cluster, version), "accepted");
}

#[test]
fn a_watch_before_a_confirmation_lasts_until_users_return_from_the_provider() {
    let (cluster, provider, node) = start(1);
    put(&cluster, "?watch=1s&confirm_within=1h", &document_with(&provider, "scopes: [email, groups]"));
    let await_time_left = |expected_ms: u64| {
        eventually(TIMEOUT, "the watch has this time left", || {
            let rollouts = read(&cluster, "/v1/rollouts");
            if rollouts["trials"][0]["watch_left_ms"] == expected_ms {
                Ok(())
            } else {
                Err(rollouts.to_string())
            }
        });
    };
    for _ in 0..6 {
        Browser::default().open(node, "/app");
    }
    await_time_left(1);
    for _ in 0..7 {
        Browser::logged_in(node, &provider);
    }
    await_time_left(0);
}
