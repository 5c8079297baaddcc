//! Tests logins at providers that differ from the simplest reading of the standards.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{console::Console, document, document_with, start};
use crate::harness::oidc_provider::{Browser, Provider, SITE, parse_form};

const TENANT: &str = "aaaabbbb-0000-cccc-1111-dddd2222eeee";
const OTHER_TENANT: &str = "bbbbcccc-1111-dddd-2222-eeee3333ffff";

fn discovery_url(provider: &Provider) -> String {
    format!("http://{}/.well-known/openid-configuration", provider.address)
}

/// Returns a document whose `issuer` is `path` at the provider, and is therefore not the place of the discovery document.
fn document_with_issuer(provider: &Provider, path: &str, keys: &str) -> String {
    let keys = format!("discovery_url: '{}'{keys}", discovery_url(provider));
    document_with(provider, &keys).replace("', client_id", &format!("{path}', client_id"))
}

#[test]
fn the_id_token_decides_if_userinfo_refuses_the_client_or_there_is_no_access_token() {
    let (_cluster, provider, node) = start(1);
    for (userinfo_refusal, omits_access_token) in [(Some(401), false), (Some(403), false), (None, true)] {
        for (claims, status) in [(json!({ "groups": ["staff"] }), 200), (Value::Null, 403)] {
            let mut state = provider.state.lock();
            (state.userinfo_refusal, state.omits_access_token) = (userinfo_refusal, omits_access_token);
            state.overrides = claims;
            drop(state);
            let response = Browser::logged_in(node, &provider).fetch(node, "/app");
            assert_eq!((response.status, &response.json()["x-email"]), (status, &Value::Null));
        }
    }
    provider.state.lock().omits_access_token = false;
    provider.state.lock().userinfo_refusal = Some(503);
    assert_eq!(Browser::default().log_in(node, &provider, "/app").status, 502);
}

#[test]
fn the_console_admits_a_user_without_userinfo_and_without_a_verification_flag() {
    let provider = Provider::start();
    let url = discovery_url(&provider);
    let settings = [("ROLES_READ", "staff"), ("GROUPS_CLAIM", "realm_access.roles"), ("DISCOVERY_URL", &url)];
    let console = Console::start(&provider, &settings);
    provider.state.lock().userinfo_refusal = Some(401);
    provider.state.lock().overrides =
        json!({ "email": "ada@example.com", "realm_access": { "roles": ["staff"] } });
    let session = console.log_in(&provider).json();
    assert_eq!(console.caller(&session["token"]).json()["name"], "oidc:ada@example.com");
    assert_eq!(parse_form(session["logout_url"].as_str().unwrap())["logout_uri"], SITE);
    provider.state.lock().overrides = json!({ "_claim_names": { "realm_access.roles": "src1" } });
    assert_eq!(console.log_in(&provider).status, 403);
    console.cluster.await_log(0, &["group overage"], 1);
}

#[test]
fn a_discovery_document_elsewhere_must_name_the_issuer_and_has_its_own_sessions() {
    let (cluster, provider, node) = start(1);
    let mut earlier = Browser::logged_in(node, &provider);
    cluster.apply(0, &document_with_issuer(&provider, "", ""));
    assert_eq!(earlier.fetch(node, "/app").status, 401);

    let issuer = format!("http://{}/tenant/v2.0/", provider.address);
    cluster.apply(0, &document_with_issuer(&provider, "/other", ""));
    provider.state.lock().metadata = json!({ "issuer": issuer });
    assert_eq!(Browser::default().open(node, "/app").status, 502);
    cluster.apply(0, &document_with_issuer(&provider, "/tenant/v2.0/", ""));
    assert_eq!(Browser::default().log_in(node, &provider, "/app").status, 502);
    provider.state.lock().overrides = json!({ "iss": issuer });
    assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/app").status, 200);
}

#[test]
fn an_issuer_for_several_tenants_admits_only_the_listed_ones() {
    let (cluster, provider, node) = start(1);
    let issuer_of = |tenant: &str| format!("http://{}/{tenant}/v2.0", provider.address);
    provider.state.lock().metadata = json!({ "issuer": issuer_of("{tenantid}") });
    cluster.apply(0, &document_with_issuer(&provider, "/organizations/v2.0", ""));
    assert_eq!(Browser::default().open(node, "/app").status, 502);
    cluster.await_log(0, &["`tenants`"], 1);

    let tenants = format!(", tenants: [{}]", TENANT.to_uppercase());
    cluster.apply(0, &document_with_issuer(&provider, "/organizations/v2.0", &tenants));
    for (issuer, tenant, status) in [
        (TENANT, json!(TENANT), 303),
        (OTHER_TENANT, json!(OTHER_TENANT), 403),
        (TENANT, Value::Null, 403),
        (OTHER_TENANT, json!(TENANT), 502),
        ("organizations", json!(TENANT), 502),
    ] {
        provider.state.lock().overrides = json!({ "iss": issuer_of(issuer), "tid": tenant });
        assert_eq!(Browser::default().log_in(node, &provider, "/app").status, status, "{issuer} {tenant}");
    }
}

#[test]
fn the_client_finds_and_remembers_the_authentication_method_that_the_provider_accepts() {
    let (cluster, provider, node) = start(1);
    cluster.apply(0, &document(&provider).replace("hush", "'a+b/c='"));
    provider.issue_expiring_tokens();
    let basic = |secret: &str| format!("Basic {}", STANDARD.encode(format!("gateway:{secret}")));
    for (credentials, refusals) in [(basic("a%2Bb%2Fc%3D"), 0), ("a+b/c=".into(), 1), (basic("a+b/c="), 2)] {
        provider.state.lock().accepted_credentials = Some(credentials);
        assert_eq!(Browser::logged_in(node, &provider).fetch(node, "/app").status, 200);
        assert_eq!(std::mem::take(&mut provider.state.lock().refused_credentials), refusals);
    }
    assert_eq!(provider.state.lock().refreshes.len(), 3);
}

#[test]
fn a_refreshed_id_token_may_only_repeat_the_nonce_of_its_login() {
    let (_cluster, provider, node) = start(1);
    for (is_own, status) in [(true, 200), (false, 401)] {
        provider.state.lock().overrides = Value::Null;
        provider.issue_expiring_tokens();
        let mut browser = Browser::default();
        let callback = browser.begin_login(node, &provider, "/app");
        assert_eq!(browser.open(node, &callback).status, 303);
        let own = callback.split_once("code=code-").unwrap().1.split('&').next().unwrap();
        provider.state.lock().overrides = json!({ "nonce": if is_own { own } else { "another" } });
        assert_eq!(browser.fetch(node, "/app").status, status);
    }
}
