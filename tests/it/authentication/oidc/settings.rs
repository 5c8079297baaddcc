//! Tests forwarded tokens, sessions for a domain, nested claims and email domains.

use serde_json::{Value, json};

use super::{document, document_with, many_groups, start};
use crate::harness::oidc_provider::{Browser, subject_of};

#[test]
fn a_service_receives_the_current_tokens_and_never_those_of_a_client() {
    let (cluster, provider, node) = start(1);
    let mut earlier = Browser::logged_in(node, &provider);
    cluster.apply(
        0,
        &document_with(&provider, "forward_access_token: authorization, forward_id_token: X-Id-Token"),
    );
    assert_eq!(earlier.fetch(node, "/app").status, 401);
    provider.issue_expiring_tokens();
    let mut browser = Browser::logged_in(node, &provider);
    // A refresh is the provider's next request, and the provider numbers its tokens by its requests.
    let refreshed = format!("Bearer access-{}", provider.state.lock().requests);
    let forged = [("authorization", "Bearer eve"), ("x-id-token", "eve")];
    // The last request uses the worker's cache.
    for _ in 0..3 {
        let seen = browser.send(node, "GET", "/app", &forged).json();
        assert_eq!(seen["authorization"], refreshed);
        assert_eq!(subject_of(seen["x-id-token"].as_str().unwrap()), "ada");
    }
    let seen =
        Browser::default().send(node, "GET", "/api", &[forged[0], forged[1], ("x-api-key", "robot")]).json();
    assert_eq!([&seen["authorization"], &seen["x-id-token"]], [&Value::Null; 2]);
    assert_eq!(browser.fetch(node, "/public").json()["x-id-token"], Value::Null);

    provider.state.lock().omits_access_token = true;
    assert_eq!(Browser::default().log_in(node, &provider, "/app").status, 502);
    cluster.await_log(0, &["`forward_access_token`"], 1);
}

#[test]
fn a_session_for_a_domain_serves_its_subdomains_until_one_of_them_logs_out() {
    let (cluster, provider, node) = start(1);
    let document =
        document_with(&provider, "cookie_domain: .App.localhost") + "\ntrusted_proxies: [127.0.0.0/8]";
    cluster.apply(0, &document);
    let send = |browser: &mut Browser, host: &str, path: &str| {
        browser.send(
            node,
            "GET",
            path,
            &[("Host", host), ("accept", "text/html"), ("x-forwarded-proto", "https")],
        )
    };
    let mut browser = Browser::default();
    let query =
        provider.approve(send(&mut browser, "wiki.app.localhost", "/app").header("location").unwrap());
    let callback = send(&mut browser, "wiki.app.localhost", &format!("/oauth2/callback?{query}"));
    let is_shared = |line: &str| line.starts_with("__Secure-") && line.contains("; Domain=app.localhost;");
    assert!(callback.headers.iter().any(|(_, line)| is_shared(line)), "{callback:?}");
    for host in ["app.localhost", "a.b.APP.localhost:8443", "wiki.app.localhost"] {
        let seen = send(&mut browser, host, "/app").json();
        assert_eq!([&seen["x-email"], &seen["cookie"]], [&json!("ada@example.com"), &Value::Null], "{host}");
    }
    assert_eq!(send(&mut browser.clone(), "myapp.localhost", "/app").status, 302);
    let mut copy = browser.clone();
    let logout = send(&mut browser, "shop.app.localhost", "/oauth2/logout");
    assert!(logout.header("location").unwrap().contains("id_token_hint="));
    assert_eq!(send(&mut copy, "wiki.app.localhost", "/app").status, 302);
}

#[test]
fn a_logout_also_ends_the_separate_session_of_another_host_in_the_domain() {
    let (cluster, provider, node) = start(1);
    let keys = "client_id: gateway, cookie_domain: app.localhost, forward_id_token: X-Id-Token";
    let policy = format!("  shop: {{ oidc: {{ issuer: 'http://{}', {keys} }} }}", provider.address);
    let route = "{ name: shop, match: { host: shop.app.localhost }, service: app, policies: [shop] }";
    let document = document_with(&provider, "cookie_domain: app.localhost");
    cluster.apply(0, &document.replace("routes:", &format!("{policy}\nroutes:\n  - {route}")));
    let shop = [("Host", "shop.app.localhost"), ("accept", "text/html")];
    let mut browser = Browser::logged_in(node, &provider);
    let query = provider.approve(browser.send(node, "GET", "/", &shop).header("location").unwrap());
    browser.send(node, "GET", &format!("/oauth2/callback?{query}"), &shop);
    let mut copy = browser.clone();
    assert_eq!(copy.send(node, "GET", "/", &shop).status, 200);
    browser.open(node, "/oauth2/logout");
    assert_eq!(copy.send(node, "GET", "/", &shop).status, 302);
}

#[test]
fn nested_claims_are_required_forwarded_and_confirmed_by_a_refresh() {
    let (cluster, provider, node) = start(1);
    let document = document(&provider).replace("groups: staff", "resource_access.my.app.roles: staff");
    cluster.apply(0, &document.replace("team: X-Team", "address.country: X-Team"));
    let claims = |roles: Value| json!({ "resource_access": { "my.app": { "roles": roles } }, "address": { "country": "NZ" } });
    for (roles, status) in [(json!(["staff"]), 200), (json!(many_groups()), 200), (json!(["guests"]), 403)] {
        provider.state.lock().overrides = claims(roles);
        provider.issue_expiring_tokens();
        let mut browser = Browser::logged_in(node, &provider);
        let response = browser.fetch(node, "/app");
        assert_eq!(
            (response.status, &response.json()["x-team"]),
            (status, &json!((status == 200).then_some("NZ")))
        );

        let mut withdrawn = Browser::logged_in(node, &provider);
        provider.state.lock().overrides["resource_access"] = json!({});
        assert_eq!(withdrawn.fetch(node, "/app").status, 401);
    }
}

#[test]
fn an_email_domain_must_match_a_whole_domain_of_an_address_that_is_not_unverified() {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document_with(&provider, "email_domains: [example.org, '@Example.com']"));
    for (claims, status) in [
        (json!({ "email": "ada@EXAMPLE.com" }), 200),
        (json!({ "email": "ada@example.org", "groups": many_groups() }), 200),
        (json!({ "email": "ada@example.com", "email_verified": false }), 403),
        (json!({ "email": "ada@myexample.com" }), 403),
        (json!({ "email": "ada@mail.example.com" }), 403),
        (json!({ "email": "ada@example.com@evil.test" }), 403),
        (json!({ "email": "example.com" }), 403),
        (json!({ "email": "@example.com" }), 403),
        (json!({ "email": null }), 403),
    ] {
        provider.state.lock().overrides = claims.clone();
        assert_eq!(
            Browser::logged_in(node, &provider).fetch(node, "/app").status,
            status,
            "{}",
            claims["email"]
        );
    }
}

#[test]
fn policies_have_separate_sessions_only_if_their_login_parameters_can_change_the_tokens() {
    let (cluster, provider, node) = start(1);
    let with_parameters = |parameters: &str| {
        let keys = format!("login_parameters: {{ {parameters} }}");
        document(&provider).replace("require: { groups: admins }", &keys)
    };
    for (parameters, status) in
        [("ui_locales: de, prompt: consent", 200), ("prompt: login", 401), ("audience: payroll", 401)]
    {
        cluster.apply(0, &with_parameters(parameters));
        assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/admin").status, status, "{parameters}");
    }
    let mut browser = Browser::logged_in(node, &provider);
    assert_eq!(browser.log_in(node, &provider, "/admin").status, 303);
    let statuses =
        |browser: &Browser| ["/app", "/admin"].map(|path| browser.clone().fetch(node, path).status);
    assert_eq!(statuses(&browser), [200, 200]);
    browser.clone().open(node, "/oauth2/logout");
    assert_eq!(statuses(&browser), [401, 401]);
}

#[test]
fn sessions_and_logouts_outlast_adding_or_removing_a_policy_with_another_audience() {
    let (cluster, provider, node) = start(1);
    let shared = document(&provider);
    let separate = shared.replace("require: { groups: admins }", "login_parameters: { audience: payroll }");
    for (before, after) in [(&shared, &separate), (&separate, &shared)] {
        cluster.apply(0, before);
        let mut browser = Browser::logged_in(node, &provider);
        cluster.apply(0, after);
        assert_eq!(browser.fetch(node, "/app").status, 200);
        assert_ne!(browser.fetch(node, "/admin").status, 200);
        // The clone leaves the cookies in `browser`, so that only the gateway can refuse them.
        browser.clone().open(node, "/oauth2/logout");
        cluster.apply(0, before);
        assert_eq!(browser.fetch(node, "/app").status, 401);
    }
}

#[test]
fn a_session_that_moves_to_another_cookie_leaves_no_copy() {
    let (cluster, provider, node) = start(1);
    let shared = document(&provider);
    let separate = shared.replace("require: { groups: admins }", "login_parameters: { audience: payroll }");
    for (before, after) in [(&shared, &separate), (&separate, &shared)] {
        cluster.apply(0, before);
        provider.issue_expiring_tokens();
        let mut browser = Browser::logged_in(node, &provider);
        let earlier = browser.cookies.clone();
        cluster.apply(0, after);
        assert_eq!(browser.fetch(node, "/app").status, 200);
        assert!(browser.cookies.keys().any(|name| !earlier.contains_key(name)));
        assert_eq!(browser.cookies.len(), earlier.len());
    }
}

#[test]
fn a_pending_login_outlasts_other_policies_but_not_its_own() {
    let (cluster, provider, node) = start(1);
    let shared = document(&provider);
    let separate = shared.replace("require: { groups: admins }", "login_parameters: { audience: payroll }");
    for (before, after) in [(&shared, &separate), (&separate, &shared)] {
        cluster.apply(0, before);
        let mut browser = Browser::default();
        let callback = browser.begin_login(node, &provider, "/app");
        cluster.apply(0, after);
        assert_eq!(browser.open(node, &callback).status, 303);
        assert_eq!(browser.fetch(node, "/app").status, 200);
    }
    cluster.apply(0, &separate);
    let mut browser = Browser::default();
    let callback = browser.begin_login(node, &provider, "/admin");
    cluster.apply(0, &shared.replace("admins", "board"));
    assert_eq!(browser.open(node, &callback).status, 400);
}

#[test]
fn a_session_ends_when_its_policy_requests_another_audience() {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document_with(&provider, "login_parameters: { audience: wiki }"));
    let mut browser = Browser::logged_in(node, &provider);
    for (parameters, status) in [("audience: wiki, display: page", 200), ("audience: payroll", 401)] {
        cluster.apply(0, &document_with(&provider, &format!("login_parameters: {{ {parameters} }}")));
        assert_eq!(browser.fetch(node, "/app").status, status, "{parameters}");
    }
}
