//! Tests that a refresh confirms every claim again, whether or not it returns an ID token.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::{await_status, console::Console, document, document_with, start};
use crate::harness::{
    TestCluster,
    oidc_provider::{Browser, Provider, now},
};

/// Starts a node whose document needs only claims that the userinfo endpoint has.
fn start_without_team() -> (TestCluster, Provider, SocketAddr) {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document(&provider).replace(", team: X-Team", ""));
    provider.issue_expiring_tokens();
    (cluster, provider, node)
}

#[test]
fn a_refresh_sends_the_granted_scopes_and_reads_the_new_id_token() {
    let (_cluster, provider, node) = start(1);
    provider.issue_expiring_tokens();
    for (granted, team) in [(None, "red"), (Some("email openid"), "green"), (Some("email"), "grey")] {
        provider.state.lock().granted_scope = granted;
        let mut browser = Browser::logged_in(node, &provider);
        provider.state.lock().overrides["team"] = team.into();
        assert_eq!(browser.fetch(node, "/app").json()["x-team"], team);
    }
    assert_eq!(
        provider.state.lock().refresh_scopes,
        ["openid email profile", "openid email", "openid email"]
    );
}

#[test]
fn a_refresh_is_repeated_without_scope_only_if_the_provider_may_have_refused_the_parameter() {
    let (_cluster, provider, node) = start_without_team();
    for (error, status, requests) in
        [("invalid_scope", 200, 2), ("invalid_request", 200, 2), ("invalid_grant", 401, 1)]
    {
        provider.state.lock().scope_refusal = Some(error);
        assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/app").status, status, "{error}");
        let scopes = std::mem::take(&mut provider.state.lock().refresh_scopes);
        assert_eq!(scopes, ["openid email profile", ""][..requests], "{error}");
    }
}

#[test]
fn a_refresh_without_an_id_token_takes_the_claims_from_userinfo() {
    let (_cluster, provider, node) = start_without_team();
    provider.state.lock().refreshes_without_id_token = true;
    provider.state.lock().overrides["groups"] = json!(["staff"]);
    let [mut kept, mut withdrawn] = [(); 2].map(|()| Browser::logged_in(node, &provider));
    assert_eq!(kept.fetch(node, "/app").status, 200);
    provider.state.lock().userinfo["groups"] = json!(["guests"]);
    assert_eq!(withdrawn.fetch(node, "/app").status, 403);
}

#[test]
fn a_session_ends_if_a_refresh_cannot_confirm_a_claim_that_only_id_tokens_have() {
    let (cluster, provider, node) = start(1);
    provider.issue_expiring_tokens();
    provider.state.lock().refreshes_without_id_token = true;
    let forwarding = document(&provider);
    let requiring = forwarding.replace(", team: X-Team", "").replace("groups: staff", "team: blue");
    for document in [forwarding, requiring] {
        cluster.apply(0, &document);
        let mut browser = Browser::logged_in(node, &provider);
        assert_eq!([browser.fetch(node, "/app").status, browser.open(node, "/app").status], [401, 302]);
    }
    cluster.await_log(0, &["the claim `team`", "no ID token"], 2);
}

#[test]
fn a_claim_that_a_refresh_could_not_confirm_needs_a_login_when_a_policy_begins_to_read_it() {
    let (cluster, provider, node) = start_without_team();
    provider.state.lock().refreshes_without_id_token = true;
    let mut browser = Browser::logged_in(node, &provider);
    assert_eq!(browser.fetch(node, "/app").status, 200);
    cluster.apply(0, &document(&provider).replace("groups: staff", "team: blue"));
    assert_eq!(browser.open(node, "/app").status, 302);
}

#[test]
fn a_session_ends_if_neither_an_id_token_nor_userinfo_confirms_its_user() {
    for (metadata, refusal, subject, cause) in [
        (Value::Null, Some(401), "ada", "status 401"),
        (Value::Null, None, "eve", "another subject"),
        (json!({ "userinfo_endpoint": null }), None, "ada", "no userinfo endpoint"),
    ] {
        let (cluster, provider, node) = start(1);
        provider.issue_expiring_tokens();
        let mut state = provider.state.lock();
        (state.metadata, state.refreshes_without_id_token) = (metadata, true);
        (state.overrides["groups"], state.overrides["email"]) = (json!(["staff"]), json!("ada@example.com"));
        drop(state);
        let mut browser = Browser::logged_in(node, &provider);
        provider.state.lock().userinfo_refusal = refusal;
        provider.state.lock().userinfo["sub"] = subject.into();
        assert_eq!(browser.fetch(node, "/app").status, 401, "{cause}");
        cluster.await_log(0, &["no ID token", cause], 1);
    }
}

#[test]
fn a_withdrawn_role_stops_working_in_the_console_at_the_next_refresh() {
    let provider = Provider::start();
    let console = Console::start(
        &provider,
        &[("GROUPS_CLAIM", "team"), ("ROLES_ADMIN", "blue"), ("ROLES_READ", "red")],
    );
    provider.issue_expiring_tokens();
    let [first, second] = [(); 2].map(|()| json!({ "token": console.token(&provider) }));
    provider.state.lock().overrides["team"] = "red".into();
    let refreshed = console.post("/refresh", &first).json()["token"].take();
    assert_eq!(console.caller(&refreshed).json()["role"], "read");
    provider.state.lock().refreshes_without_id_token = true;
    assert_eq!(
        [console.post("/refresh", &second).status, console.caller(&second["token"]).status],
        [401, 401]
    );
}

#[test]
fn a_session_continues_after_an_outage_of_any_endpoint_and_uses_each_token_once() {
    let (cluster, provider, node) = start(3);
    cluster.apply(0, &document(&provider).replace(", team: X-Team", ""));
    provider.issue_expiring_tokens();
    for outage in [("/token", 502), ("/token", 504), ("/token", 404), ("/userinfo", 502), ("/keys", 502)] {
        let mut browser = Browser::logged_in(node, &provider);
        let mut state = provider.state.lock();
        // A new key makes the node fetch the keys.
        (state.outage, state.key_id) = (Some(outage), format!("{}-{}", outage.0, outage.1));
        drop(state);
        assert_eq!(browser.fetch(node, "/app").status, 401, "{outage:?}");
        provider.state.lock().outage = None;
        await_status(&browser, cluster.web(1), 200);
    }
    let refreshes = provider.state.lock().refreshes.clone();
    assert_eq!(std::collections::BTreeSet::from_iter(&refreshes).len(), refreshes.len(), "{refreshes:?}");
}

#[test]
fn a_session_continues_without_a_forwarded_claim_that_the_new_id_token_lacks() {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document(&provider).replace("team: X-Team", "name: X-Name"));
    provider.state.lock().overrides = json!({ "name": "Ada" });
    provider.issue_expiring_tokens();
    let mut browser = Browser::logged_in(node, &provider);
    provider.state.lock().overrides = Value::Null;
    let response = browser.fetch(node, "/app");
    assert_eq!((response.status, &response.json()["x-name"]), (200, &Value::Null));
}

#[test]
fn a_service_never_receives_a_token_whose_own_expiry_has_passed() {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document_with(&provider, "forward_access_token: X-Token"));
    let mut state = provider.state.lock();
    state.token_overrides =
        json!({ "access_token": state.sign(json!({ "exp": now() - 1.0 })), "expires_in": 3600 });
    drop(state);
    let [mut refused, mut refreshed] = [(); 2].map(|()| Browser::logged_in(node, &provider));
    assert_eq!(refused.fetch(node, "/app").status, 401);
    provider.state.lock().token_overrides = json!({ "access_token": "new" });
    assert_eq!(refreshed.fetch(node, "/app").json()["x-token"], "new");
}

#[test]
fn a_prerendered_page_refreshes_the_session_for_its_own_requests() {
    let (_cluster, provider, node) = start(1);
    for (purpose, destination, status) in [
        ("prefetch;prerender", "empty", 200),
        ("prefetch;prerender", "script", 200),
        ("prefetch;prerender", "document", 401),
        ("prefetch", "empty", 401),
    ] {
        provider.issue_expiring_tokens();
        let headers = [("sec-purpose", purpose), ("purpose", "prefetch"), ("sec-fetch-dest", destination)];
        let response = Browser::logged_in(node, &provider).send(node, "GET", "/app", &headers);
        assert_eq!(response.status, status, "{purpose} {destination}");
    }
}

#[test]
fn a_prefetch_neither_logs_in_nor_refreshes_nor_logs_out() {
    let (_cluster, provider, node) = start(1);
    let prefetch = |browser: &mut Browser, path: &str, header: (&str, &str)| {
        let response = browser.send(node, "GET", path, &[header, ("accept", "text/html")]);
        assert_eq!(response.header("set-cookie"), None, "{path}");
        response.status
    };
    let (native, turbo) = (("sec-purpose", "prefetch;prerender"), ("x-sec-purpose", "prefetch"));
    let mut browser = Browser::default();
    assert_eq!(prefetch(&mut browser, "/app", native), 401);
    provider.issue_expiring_tokens();
    let callback = browser.begin_login(node, &provider, "/app");
    assert_eq!(prefetch(&mut browser, &callback, native), 403);
    assert_eq!(browser.open(node, &callback).status, 303);
    assert_eq!(prefetch(&mut browser, "/app", native), 401);
    assert!(provider.state.lock().refreshes.is_empty());
    assert_eq!(browser.fetch(node, "/app").status, 200);
    for header in [native, turbo, ("purpose", "prefetch"), ("next-router-prefetch", "1")] {
        assert_eq!(prefetch(&mut browser, "/oauth2/logout", header), 403, "{header:?}");
        assert_eq!(prefetch(&mut browser, "/app", header), 200, "{header:?}");
    }
}
