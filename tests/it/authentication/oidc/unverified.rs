//! Tests that an address which the provider marks as unverified identifies nobody.

use serde_json::{Value, json};

use super::{console::Console, document, many_groups, start};
use crate::harness::oidc_provider::{Browser, Provider, extend};

const ADA: &str = "ada@example.com";

/// Sets the claims that the next ID tokens and userinfo responses have in addition to the subject and the groups.
fn set_claims(provider: &Provider, id_token: Value, userinfo: &Value) {
    let mut state = provider.state.lock();
    state.overrides = id_token;
    state.userinfo = json!({ "sub": "ada", "groups": ["staff"] });
    extend(&mut state.userinfo, userinfo);
}

fn address(is_verified: impl Into<Value>) -> Value {
    json!({ "email": ADA, "email_verified": is_verified.into() })
}

#[test]
fn an_address_is_forwarded_unless_the_id_token_or_userinfo_marks_it_as_unverified() {
    let (_cluster, provider, node) = start(1);
    let (nothing, no_flag) = (json!({}), json!({ "email": ADA }));
    let other = |is_verified: bool| json!({ "email": "eve@example.com", "email_verified": is_verified });
    for (id_token, userinfo, is_forwarded) in [
        (address(true), address(true), true),
        (address("true"), nothing.clone(), true),
        (no_flag.clone(), no_flag.clone(), true),
        (address(Value::Null), nothing.clone(), true),
        (json!({ "email": ADA }), json!({ "email": "Ada@example.com", "email_verified": true }), true),
        (address(false), nothing.clone(), false),
        (address("false"), nothing.clone(), false),
        (address("False"), nothing.clone(), false),
        (address(0), nothing.clone(), false),
        (nothing, address(false), false),
        (address(true), address(false), false),
        (address(false), address(true), false),
        (address(Value::Null), address(false), false),
        (json!({ "email_verified": true }), address(false), false),
        (json!({ "email_verified": false }), no_flag.clone(), false),
        (no_flag.clone(), other(true), false),
        (no_flag, other(false), false),
    ] {
        let case = format!("{id_token} and {userinfo}");
        set_claims(&provider, id_token, &userinfo);
        let mut browser = Browser::logged_in(node, &provider);
        // The second request uses the worker's cache.
        for _ in 0..2 {
            let response = browser.fetch(node, "/app");
            assert_eq!(response.status, 200, "{case}");
            assert_eq!(response.json()["x-email"], json!(is_forwarded.then_some(ADA)), "{case}");
        }
    }
}

#[test]
fn only_a_policy_that_trusts_unverified_claims_accepts_them_from_a_shared_session() {
    let (cluster, provider, node) = start(1);
    let mut claims = address(false);
    extend(&mut claims, &json!({ "phone_number": "+1555", "phone_number_verified": false }));
    set_claims(&provider, Value::Null, &claims);
    for required in [format!("email: {ADA}"), "phone_number: '+1555'".into()] {
        let trusting = format!("require: {{ {required} }}, trust_unverified_email: true");
        let document = document(&provider).replace("require: { groups: staff }", &trusting);
        cluster.apply(0, &document.replace("groups: admins", &required));
        let mut browser = Browser::logged_in(node, &provider);
        assert_eq!(browser.fetch(node, "/app").json()["x-email"], ADA);
        assert_eq!(browser.fetch(node, "/admin").status, 403, "{required}");
        cluster.apply(0, &document.replace("email: true", "email: false"));
        assert_eq!(browser.fetch(node, "/app").status, 403, "{required}");
    }
}

#[test]
fn an_unverified_address_does_not_use_the_rate_limit_of_its_owner() {
    let (_cluster, provider, node) = start(1);
    for is_verified in [false, true] {
        set_claims(&provider, Value::Null, &address(is_verified));
        assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/api").status, 200);
    }
}

#[test]
fn an_address_stays_unverified_if_the_user_has_too_many_claims_to_store() {
    let (_cluster, provider, node) = start(1);
    for (claims, forwarded) in [(address(false), Value::Null), (json!({ "email": ADA }), json!(ADA))] {
        set_claims(&provider, claims, &json!({ "groups": many_groups() }));
        let response = Browser::logged_in(node, &provider).fetch(node, "/app");
        assert_eq!((response.status, &response.json()["x-email"]), (200, &forwarded));
    }
    assert!(provider.state.lock().refreshes.is_empty());
}

#[test]
fn a_refresh_does_not_make_an_unverified_address_trusted() {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document(&provider).replace(", team: X-Team", ""));
    provider.state.lock().refreshes_without_id_token = true;
    provider.issue_expiring_tokens();
    let mut changed = Browser::logged_in(node, &provider);
    set_claims(&provider, json!({ "email_verified": false }), &json!({ "email": ADA }));
    provider.issue_expiring_tokens();
    // Only the ID token has the flag, so the refresh returns the address without it.
    assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/app").status, 401);
    set_claims(&provider, Value::Null, &address(false));
    let response = changed.fetch(node, "/app");
    assert_eq!((response.status, &response.json()["x-email"]), (200, &Value::Null));
}

#[test]
fn a_login_fails_during_an_outage_of_userinfo_only_if_that_may_hide_a_flag() {
    for (claims, status, announced, expected) in [
        (json!({ "email": ADA }), 429, json!(["email", "email_verified"]), 502),
        (json!({ "email": ADA }), 500, Value::Null, 502),
        (json!({ "email": ADA }), 500, json!(["email"]), 303),
        (json!({ "email": ADA }), 401, Value::Null, 303),
        (address(true), 500, Value::Null, 303),
    ] {
        let (_cluster, provider, node) = start(1);
        let mut state = provider.state.lock();
        (state.overrides, state.userinfo_refusal) = (claims, Some(status));
        state.overrides["groups"] = json!(["staff"]);
        state.metadata = json!({ "claims_supported": announced });
        drop(state);
        assert_eq!(
            Browser::default().log_in(node, &provider, "/app").status,
            expected,
            "{status} {announced}"
        );
    }
}

#[test]
fn a_login_that_trusts_unverified_addresses_survives_an_outage_of_userinfo_and_vouches_for_none() {
    let (cluster, provider, node) = start(1);
    let document = document(&provider).replace("X-Team }", "X-Team }, trust_unverified_email: true");
    cluster.apply(0, &document.replace("groups: admins", &format!("email: {ADA}")));
    provider.state.lock().overrides = json!({ "email": ADA, "groups": ["staff"] });
    provider.state.lock().userinfo_refusal = Some(503);
    let mut browser = Browser::logged_in(node, &provider);
    assert_eq!(browser.fetch(node, "/app").json()["x-email"], ADA);
    assert_eq!(browser.fetch(node, "/admin").status, 403);
}

#[test]
fn an_unverified_address_gives_neither_a_role_nor_a_name_in_the_console() {
    let provider = Provider::start();
    let by_address = [("GROUPS_CLAIM", "email"), ("ROLES_ADMIN", ADA)];
    let mut console =
        Console::start(&provider, &[&by_address[..], &[("TRUST_UNVERIFIED_EMAIL", "true")]].concat());
    set_claims(&provider, Value::Null, &address("false"));
    let token = console.token(&provider);
    assert_eq!(console.caller(&token).json()["name"], format!("oidc:{ADA}"));

    console.restart(&provider, &by_address);
    assert_eq!([console.caller(&token).status, console.log_in(&provider).status], [403, 403]);
    console.cluster.await_log(0, &["the claim `email` of `oidc:ada` is not verified"], 1);
    set_claims(&provider, Value::Null, &json!({ "email": ADA }));
    assert_eq!(console.caller(&console.token(&provider)).json()["role"], "admin");

    console.restart(&provider, &[("ROLES_READ", "staff")]);
    assert_eq!(console.caller(&token).json()["name"], "oidc:ada");
}

#[test]
fn a_withheld_address_is_logged_with_its_remedy() {
    let (cluster, provider, node) = start(1);
    set_claims(&provider, Value::Null, &address(false));
    assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/app").json()["x-email"], Value::Null);
    cluster.await_log(0, &["an unverified address is withheld", "`trust_unverified_email`", "staff"], 1);
}
