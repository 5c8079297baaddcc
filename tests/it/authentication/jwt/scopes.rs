//! Tests OAuth scopes (RFC 6750 and RFC 9068), and the metadata of a protected resource (RFC 9728).

use serde_json::{Value, json};

use super::{SECRET, bearer_header, good_claims, hs256_token};
use crate::{
    authentication::keys_and_passwords::{document_with_policy, gateway_with_policy, get_with_headers},
    harness::upstream::{Gateway, Upstream, yaml},
};

const METADATA: &str = "/.well-known/oauth-protected-resource";

fn token_with(claim: &str, value: &Value) -> String {
    let mut claims = good_claims();
    claims[claim] = value.clone();
    bearer_header(&hs256_token(&claims))
}

/// Starts a gateway whose route for POST to `/mcp` has `resource_metadata`. All other requests reach the service.
fn start_with_metadata(metadata: &str, sections: &str) -> (Gateway, Upstream) {
    let upstream = Upstream::echo();
    let policy = format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', issuer: 'https://id.test', require: {{ scope: tools }}, resource_metadata: {metadata} }}"
    );
    let routes = "name: site, service: api }, { name: mcp, match: { path_prefix: /mcp, methods: [POST] },";
    let document = document_with_policy(&policy, "", upstream.address).replace("name: a,", routes) + sections;
    (Gateway::start(&yaml(&document)), upstream)
}

fn challenge(gateway: &Gateway, path: &str, headers: &str) -> String {
    let mut client = gateway.client();
    client.send(&format!("POST {path} HTTP/1.1\r\nHost: gate.example\r\nContent-Length: 0\r\n{headers}\r\n"));
    client.response().field("www-authenticate").unwrap().to_owned()
}

fn fetch_json(gateway: &Gateway, path: &str, headers: &str) -> Option<Value> {
    serde_json::from_str(&get_with_headers(&mut gateway.client(), path, headers).text()).ok()
}

#[test]
fn a_token_needs_all_scopes_of_one_accepted_value() {
    for claim in ["scope", "scp"] {
        let require = format!("require: {{ {claim}: [read write, admin] }}");
        let (gateway, _upstream) =
            gateway_with_policy(&format!("jwt: {{ algorithms: [HS256], secret: '{SECRET}', {require} }}"));
        for (scopes, status) in [
            (json!("openid write read"), 200),
            (json!("admin"), 200),
            (json!(["write", "read"]), 200),
            (json!("read"), 403),
            (json!("administrator"), 403),
            (json!("Admin"), 403),
            (json!(""), 403),
            (Value::Null, 403),
        ] {
            let response = get_with_headers(&mut gateway.client(), "/", &token_with(claim, &scopes));
            let expected = (status == 403)
                .then_some(r#"Bearer realm="gogate", error="insufficient_scope", scope="read write""#);
            assert_eq!(
                (response.status(), response.field("www-authenticate")),
                (status, expected),
                "{claim}: {scopes}"
            );
        }
        let expired = token_with("exp", &json!(1));
        assert_eq!(get_with_headers(&mut gateway.client(), "/", &expired).status(), 401);
    }
}

#[test]
fn other_claims_are_not_split_into_words() {
    let (gateway, _upstream) = gateway_with_policy(&format!(
        "jwt: {{ algorithms: [HS256], secret: '{SECRET}', require: {{ role: admin }} }}"
    ));
    assert_eq!(
        get_with_headers(&mut gateway.client(), "/", &token_with("role", &json!("not admin"))).status(),
        401
    );
}

#[test]
fn a_challenge_names_the_metadata_of_the_requested_url() {
    let (gateway, _upstream) = start_with_metadata("true", "");
    let url = format!(r#"resource_metadata="http://gate.example{METADATA}/mcp/v1""#);
    assert_eq!(
        challenge(&gateway, "/mcp/v1?a=1", "X-Forwarded-Host: forged.test\r\n"),
        format!(r#"Bearer realm="gogate", {url}"#)
    );
    let without_scope = challenge(&gateway, "/mcp/v1", &token_with("iss", &json!("https://id.test")));
    assert!(
        without_scope.ends_with(&format!(r#"error="insufficient_scope", scope="tools", {url}"#)),
        "{without_scope}"
    );
    let expected = json!({
        "resource": "http://gate.example/mcp/v1", "authorization_servers": ["https://id.test"],
        "scopes_supported": ["tools"], "bearer_methods_supported": ["header"],
    });
    assert_eq!(
        fetch_json(&gateway, &format!("{METADATA}/mcp/v1"), "X-Forwarded-Host: forged.test\r\n"),
        Some(expected)
    );
    for path in ["", "/other", "s/mcp"] {
        assert_eq!(fetch_json(&gateway, &format!("{METADATA}{path}"), ""), None, "{path}");
    }
}

#[test]
fn the_metadata_has_the_public_url_from_a_trusted_proxy_or_from_the_policy() {
    let forwarded = "X-Forwarded-Host: public.test\r\nX-Forwarded-Proto: https\r\n";
    for (metadata, sections) in
        [("{}", "trusted_proxies: [127.0.0.1]"), ("{ resource: 'https://public.test/mcp' }", "")]
    {
        let (gateway, _upstream) = start_with_metadata(metadata, sections);
        assert!(
            challenge(&gateway, "/mcp", forwarded)
                .ends_with(&format!("=\"https://public.test{METADATA}/mcp\""))
        );
        assert_eq!(
            fetch_json(&gateway, &format!("{METADATA}/mcp"), forwarded).unwrap()["resource"],
            "https://public.test/mcp"
        );
    }
}

#[test]
fn the_metadata_contains_the_values_that_the_policy_sets() {
    let metadata = r#"{ authorization_servers: ['https://login.test'], scopes_supported: [tools, files],
        resource_name: 'The "tools"', resource_documentation: 'https://docs.test/mcp' }"#;
    let (gateway, _upstream) = start_with_metadata(&metadata.replace('\n', ""), "");
    let expected = json!({
        "resource": "http://gate.example/mcp", "authorization_servers": ["https://login.test"],
        "scopes_supported": ["tools", "files"], "bearer_methods_supported": ["header"],
        "resource_name": "The \"tools\"", "resource_documentation": "https://docs.test/mcp",
    });
    assert_eq!(fetch_json(&gateway, &format!("{METADATA}/mcp"), ""), Some(expected));
}
