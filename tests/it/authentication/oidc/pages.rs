//! Tests that every page of a login or a logout leads the user on.

use gogate::config::sha256_hex;
use serde_json::json;

use super::start;
use crate::harness::{
    Response,
    oidc_provider::{Browser, SITE, parse_form, subject_of},
};

/// Returns the URL of the link whose label begins with `label`.
#[track_caller]
fn link(page: &Response, label: &str) -> String {
    let text = page.text();
    let (before, _) = text.split_once(&format!("\">{label}")).unwrap_or_else(|| panic!("{text}"));
    before.rsplit('"').next().unwrap().replace("&amp;", "&")
}

#[test]
fn a_page_that_a_service_worker_fetches_is_redirected_but_a_fragment_is_not() {
    let (_cluster, _provider, node) = start(1);
    let page = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
    for (mode, accept, status) in [
        ("same-origin", page, 302),
        ("cors", page, 302),
        ("cors", "text/html, application/xhtml+xml", 401),
        ("cors", "*/*", 401),
    ] {
        let response =
            Browser::default().send(node, "GET", "/app", &[("sec-fetch-mode", mode), ("accept", accept)]);
        assert_eq!(response.status, status, "{mode} {accept}");
    }
}

#[test]
fn an_expired_form_begins_a_new_login_but_does_not_loop() {
    let (_cluster, provider, node) = start(1);
    let mut browser = Browser::default();
    for _ in 0..3 {
        let callback = browser.begin_login(node, &provider, "/app/orders");
        let expired = callback
            .replace("code=", "error=temporarily_unavailable&error_description=authentication_expired&x=");
        assert_eq!(browser.open(node, &expired).header("location").unwrap(), format!("{SITE}/app/orders"));
    }
    assert_eq!(link(&browser.open(node, "/app/orders"), "Try again"), format!("{SITE}/app/orders"));
}

#[test]
fn a_failed_callback_links_to_the_requested_page_if_that_is_known() {
    let (_cluster, provider, node) = start(1);
    let mut browser = Browser::default();
    let callback =
        browser.begin_login(node, &provider, "/app?a=1&b='").replace("code=", "error=access_denied&x=");
    assert_eq!(link(&Browser::default().open(node, &callback), "Try again"), format!("{SITE}/"));
    assert_eq!(link(&browser.open(node, &callback), "Try again"), format!("{SITE}/app?a=1&b=&#39;"));
}

#[test]
fn a_refused_user_is_logged_and_can_log_in_again_after_joining_the_group() {
    let (cluster, provider, node) = start(1);
    provider.state.lock().userinfo = json!({ "sub": "ada", "_claim_names": { "groups": "src1" } });
    let mut browser = Browser::logged_in(node, &provider);
    let page = browser.open(node, "/app?tab=2");
    cluster.await_log(0, &[page.header("x-request-id").unwrap(), "`groups`", "group overage"], 1);
    assert_eq!(link(&page, "Log out"), format!("{SITE}/oauth2/logout"));

    provider.state.lock().userinfo = json!({ "sub": "ada", "groups": ["staff"] });
    let again = browser.open(node, link(&page, "Log in again").strip_prefix(SITE).unwrap());
    assert_eq!(again.header("location").unwrap(), format!("{SITE}/app?tab=2"));
    browser.log_in(node, &provider, "/app?tab=2");
    assert_eq!(browser.fetch(node, "/app").status, 200);
    for target in ["/my%20page", "/c++"] {
        let response = Browser::default().open(node, &format!("/oauth2/logout?login_again={target}"));
        assert_eq!(response.header("location").unwrap(), format!("{SITE}{target}"));
    }
    for target in ["https://evil.test/", ".evil.test", "@evil.test", "%2F%0d%0aX:y"] {
        let response = Browser::default().open(node, &format!("/oauth2/logout?login_again={target}"));
        assert_eq!(response.header("location"), None, "{target}");
    }
}

#[test]
fn a_logout_carries_a_large_id_token_and_the_parameter_of_cognito() {
    let (_cluster, provider, node) = start(1);
    let log_out = |count: usize| {
        let groups: Vec<_> =
            (0..count).map(|number| sha256_hex(number.to_string())[..32].to_owned()).collect();
        provider.state.lock().overrides = json!({ "groups": groups });
        let mut browser = Browser::logged_in(node, &provider);
        let response = browser.open(node, "/oauth2/logout");
        assert!(browser.cookies.is_empty(), "{:?}", browser.cookies.keys());
        response
    };
    let query = parse_form(log_out(120).header("location").unwrap());
    assert_eq!(
        [subject_of(&query["id_token_hint"]), query["logout_uri"].clone()],
        ["ada".into(), format!("{SITE}/")]
    );
    let page = log_out(220).text();
    assert_eq!(subject_of(page.split_once("name=id_token_hint value=").unwrap().1), "ada");

    let without_session = Browser::default().open(node, "/oauth2/logout");
    assert!(
        link(&without_session, "Log out at").starts_with(&format!("http://{}/logout?", provider.address))
    );
}
