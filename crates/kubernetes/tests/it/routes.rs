//! HTTPRoutes, above all those that Kubernetes allows and the gateway document would refuse.

use gogate_kubernetes::resources::Kind;
use serde_json::json;

use crate::harness::{Cluster, is_named_after, only_entry, rank_for_path};

const TO_OLD: &str = "backendRefs: [{ name: old, port: 80 }]";

fn path_rule(r#type: &str, path: &str) -> String {
    format!("{{ matches: [{{ path: {{ type: {type}, value: '{path}' }} }}], {TO_OLD} }}")
}

#[test]
fn the_older_route_wins_a_duplicate_match() {
    let mut cluster = Cluster::new();
    cluster.route("shop/z", &format!("[{}]", path_rule("PathPrefix", "/cart")));
    cluster.route("shop/a", &format!("[{}]", path_rule("PathPrefix", "/cart/")));
    assert_eq!((cluster.routes_of("shop/z").len(), cluster.routes_of("shop/a").len()), (1, 0));
    assert_eq!(cluster.route_condition("shop/a", "Accepted"), "True Accepted");
}

#[test]
fn a_regex_ranks_between_exact_paths_and_prefixes() {
    let mut cluster = Cluster::new();
    let rules = [
        ("PathPrefix", "/"),
        ("PathPrefix", "/users"),
        ("PathPrefix", "/users/:id"),
        ("RegularExpression", "/users/[0-9]+"),
        ("Exact", "/users/1"),
    ];
    cluster.route("shop/users", &format!("[{}]", rules.map(|(kind, path)| path_rule(kind, path)).join(", ")));
    let routes = cluster.routes_of("shop/users");
    assert_eq!(routes.len(), 5);
    let ranks = Vec::from_iter(routes.iter().map(|route| route["match"]["path_rank"].as_u64()));
    assert_eq!(ranks, [None, None, Some(10), Some(2000), None]);
    assert_eq!(routes[2]["match"]["path_regex"], "/users/:id(?:/.*)?");
}

#[test]
fn two_spellings_of_a_prefix_are_one_route_beside_a_regex() {
    let mut cluster = Cluster::new();
    let rules = [("PathPrefix", "/~admin"), ("PathPrefix", "/%7Eadmin"), ("RegularExpression", "/v[0-9]+")];
    cluster.route("shop/users", &format!("[{}]", rules.map(|(kind, path)| path_rule(kind, path)).join(", ")));
    assert_eq!(cluster.routes_of("shop/users").len(), 2);
}

#[test]
fn every_character_that_the_api_allows_in_a_path_is_served() {
    for character in "-._~!$&()*+,;=:@".chars() {
        for path in [format!("/a/{character}b"), format!("/a{character}")] {
            let mut cluster = Cluster::new();
            cluster.route(
                "shop/odd",
                &format!("[{}, {}]", path_rule("Exact", &path), path_rule("PathPrefix", &path)),
            );
            assert_eq!(
                cluster.routes_of("shop/odd").len(),
                2,
                "{}",
                cluster.status(Kind::HttpRoute, "shop/odd")
            );
        }
    }
}

#[test]
fn a_look_ahead_rejects_only_its_own_rule() {
    let (mut cluster, bad) = (Cluster::new(), path_rule("RegularExpression", "/(?!admin).*"));
    cluster.route("shop/bad", &format!("[{bad}]"));
    cluster.route("shop/mixed", &format!("[{bad}, {}]", path_rule("Exact", "/good")));
    assert_eq!(cluster.route_condition("shop/bad", "Accepted"), "False UnsupportedValue");
    assert_eq!(cluster.route_condition("shop/bad", "Programmed"), "False UnsupportedValue");
    assert_eq!(cluster.route_condition("shop/mixed", "PartiallyInvalid"), "True UnsupportedValue");
    assert_eq!(cluster.routes_of("shop/mixed")[0]["match"]["path"], "/good");
}

#[test]
fn many_copies_of_an_invalid_route_do_not_block_a_valid_route() {
    let mut cluster = Cluster::new();
    for copy in 0..100 {
        cluster.route(
            &format!("shop/bad-{copy}"),
            &format!("[{}]", path_rule("RegularExpression", "/(?!admin).*")),
        );
    }
    cluster.route("shop/good", &format!("[{{ {TO_OLD} }}]"));
    assert_eq!(cluster.route_condition("shop/good", "Programmed"), "True Programmed");
}

#[test]
fn a_rule_with_an_unusable_filter_denies_its_requests() {
    for filter in [
        "{ type: ExternalAuth }",
        "{ type: ExtensionRef, extensionRef: { group: gogate.dev, kind: Policy, name: private } }",
        "{ type: ExtensionRef, extensionRef: { group: other.test, kind: Policy, name: login } }",
        "{ type: RequestHeaderModifier, requestHeaderModifier: { remove: [Content-Length] } }",
        "{ type: CORS, cors: { allowOrigins: ['*'], allowCredentials: true } }",
    ] {
        let mut cluster = Cluster::new();
        cluster.route("shop/admin", &format!("[{{ filters: [{filter}], {TO_OLD} }}]"));
        assert_eq!(cluster.routes_of("shop/admin")[0]["respond"]["status"], 500, "{filter}");
        assert_eq!(cluster.route_condition("shop/admin", "Accepted"), "False UnsupportedValue", "{filter}");
    }
}

#[test]
fn a_shared_policy_applies_by_filter_or_annotation() {
    let mut cluster = Cluster::new();
    let filter = "{ type: ExtensionRef, extensionRef: { group: gogate.dev, kind: Policy, name: login } }";
    cluster.route("shop/admin", &format!("[{{ filters: [{filter}], {TO_OLD} }}]"));
    assert_eq!(cluster.routes_of("shop/admin")[0]["policies"], json!(["login"]));
    let annotated = format!(
        "metadata: {{ annotations: {{ gogate.dev/policies: login }} }}\nspec: {{ parentRefs: [{{ name: edge }}], rules: [{{ {TO_OLD} }}] }}"
    );
    cluster.add(Kind::HttpRoute, "shop/admin", &annotated);
    assert_eq!(cluster.routes_of("shop/admin")[0]["policies"], json!(["login"]));
}

#[test]
fn extreme_weights_are_scaled_and_a_missing_backend_keeps_its_share() {
    let mut cluster = Cluster::new();
    cluster.route("shop/split", "[{ backendRefs: [{ name: old, port: 80, weight: 999999 }, { name: missing, port: 80 }, { name: new, port: 80, weight: 0 }] }]");
    let split = &cluster.routes_of("shop/split")[0]["split"];
    assert_eq!(split[0]["weight"], 9997);
    assert_eq!(split.as_array().unwrap()[1..], [json!({ "status": 500, "weight": 1 })]);
    assert_eq!(cluster.route_condition("shop/split", "ResolvedRefs"), "False BackendNotFound");
}

#[test]
fn a_timeout_of_zero_becomes_the_maximum() {
    let mut cluster = Cluster::new();
    cluster.route("shop/slow", &format!("[{{ timeouts: {{ request: 0s }}, {TO_OLD} }}]"));
    assert_eq!(
        only_entry(&cluster.document()["services"])["timeouts"],
        json!({ "request": "24h", "idle": "24h" })
    );
}

#[test]
fn a_header_value_cannot_refer_to_a_stored_secret() {
    let mut cluster = Cluster::new();
    let filter = "{ type: RequestHeaderModifier, requestHeaderModifier: { set: [{ name: X-Key, value: '${secret:key}' }] } }";
    cluster.route("shop/leak", &format!("[{{ filters: [{filter}], {TO_OLD} }}]"));
    assert_eq!(
        only_entry(&cluster.document()["policies"])["request_headers"]["set"]["x-key"],
        "$${secret:key}"
    );
}

#[test]
fn a_backend_in_another_namespace_requires_a_matching_grant() {
    let mut cluster = Cluster::new();
    cluster.add(Kind::Service, "billing/api", "spec: { ports: [{ port: 80 }] }");
    cluster.route("shop/pay", "[{ backendRefs: [{ name: api, namespace: billing, port: 80 }] }]");
    cluster.grant("billing", "GRPCRoute", "Service");
    cluster.grant("billing-2", "HTTPRoute", "Service");
    assert_eq!(cluster.route_condition("shop/pay", "ResolvedRefs"), "False RefNotPermitted");
    assert_eq!(cluster.routes_of("shop/pay")[0]["respond"]["status"], 500);
    cluster.grant("billing", "HTTPRoute", "Service");
    assert!(is_named_after(&cluster.routes_of("shop/pay")[0]["service"], "billing/api"));
}

#[test]
fn a_route_from_another_namespace_does_not_attach_by_default() {
    let mut cluster = Cluster::new();
    cluster.route("other/all", &format!("[{{ {TO_OLD} }}]"));
    assert_eq!(cluster.route_condition("other/all", "Accepted"), "False NotAllowedByListeners");
    assert!(cluster.routes_of("other/all").is_empty());
}

#[test]
fn a_backend_with_an_invalid_tls_policy_receives_no_plain_text() {
    let mut cluster = Cluster::new();
    cluster.route("shop/all", &format!("[{{ {TO_OLD} }}]"));
    let policy = "spec: { targetRefs: [{ name: old }], validation: { hostname: shop.test, caCertificateRefs: [{ kind: Secret, name: ca }] } }";
    cluster.add(Kind::BackendTlsPolicy, "shop/tls", policy);
    assert_eq!(cluster.routes_of("shop/all")[0]["respond"]["status"], 500);
    cluster.tls_secret("shop/ca");
    assert_eq!(only_entry(&cluster.document()["services"])["tls"]["server_name"], "shop.test");
}

#[test]
fn a_route_with_too_many_combinations_is_rejected() {
    let mut cluster = Cluster::new();
    let hosts: Vec<_> = (0..16).map(|index| format!("{index}.shop.test")).collect();
    let rule = json!({ "matches": vec![json!({}); 64], "backendRefs": vec![json!({ "name": "old", "port": 80 }); 16] });
    cluster.add(
        Kind::HttpRoute,
        "shop/huge",
        &json!({ "spec": { "parentRefs": [{ "name": "edge" }], "hostnames": hosts, "rules": [rule] } })
            .to_string(),
    );
    assert_eq!(cluster.route_condition("shop/huge", "Accepted"), "False UnsupportedValue");
}

#[test]
fn a_misspelled_or_misplaced_policy_annotation_opens_nothing() {
    let mut cluster = Cluster::new();
    let metadata = "metadata: { annotations: { gogate.dev/policy: login } }";
    cluster.add(
        Kind::HttpRoute,
        "shop/admin",
        &format!("{metadata}\nspec: {{ parentRefs: [{{ name: edge }}], rules: [{{ {TO_OLD} }}] }}"),
    );
    assert_eq!(cluster.routes_of("shop/admin")[0]["respond"]["status"], 500);
    let spec = "spec: { gatewayClassName: gogate, listeners: [{ name: web, protocol: HTTP, port: 80 }] }";
    cluster.add(Kind::Gateway, "shop/edge", &format!("{metadata}\n{spec}"));
    assert!(cluster.document()["listeners"].is_null());
}

#[test]
fn a_protected_rule_with_an_invalid_regex_denies_what_it_might_match() {
    let mut cluster = Cluster::new();
    cluster.route("shop/open", &format!("[{}]", path_rule("PathPrefix", "/admin")));
    let rule = path_rule("RegularExpression", "/admin/(?!public).*");
    let metadata = "metadata: { annotations: { gogate.dev/policies: login } }";
    cluster.add(
        Kind::HttpRoute,
        "shop/admin",
        &format!("{metadata}\nspec: {{ parentRefs: [{{ name: edge }}], rules: [{rule}] }}"),
    );
    let (denying, open) = (&cluster.routes_of("shop/admin")[0], &cluster.routes_of("shop/open")[0]);
    assert_eq!(denying["match"]["path_regex"], "/admin/.*");
    assert_eq!(denying["respond"]["status"], 500);
    assert!(rank_for_path(&denying["match"], "/admin/users") > rank_for_path(&open["match"], "/admin/users"));
}

#[test]
fn regexes_that_are_too_large_together_do_not_block_other_routes() {
    let mut cluster = Cluster::new();
    for index in 0..250 {
        let rule = path_rule("RegularExpression", &format!("/{index}([a-z]{{1,60}}/){{1,30}}"));
        cluster.route(&format!("shop/large-{index}"), &format!("[{rule}]"));
    }
    cluster.route("shop/good", &format!("[{{ {TO_OLD} }}]"));
    let document = cluster.document();
    let is_served = |name| {
        document["routes"].as_array().unwrap().iter().any(|route| is_named_after(&route["name"], name))
    };
    assert_eq!(["shop/large-0", "shop/large-249", "shop/good"].map(is_served), [true, false, true]);
}

#[test]
fn session_persistence_survives_an_edit_of_its_rule() {
    let mut cluster = Cluster::new();
    let [before, after] = ["5s", "9s"].map(|timeout| {
        let session = "sessionPersistence: { sessionName: cart, absoluteTimeout: 1h }";
        cluster.route("shop/web", &format!("[{{ {session}, timeouts: {{ request: {timeout} }}, backendRefs: [{{ name: old, port: 80 }}] }}]"));
        let service = cluster.routes_of("shop/web")[0]["service"].as_str().unwrap().to_owned();
        assert_eq!(cluster.document()["services"][&service]["sticky"], json!({ "cookie": "cart", "ttl": "1h" }));
        service
    });
    assert_eq!(before, after);
}

#[test]
fn secure_websocket_port_is_called_with_tls() {
    let mut cluster = Cluster::new();
    cluster.add(Kind::Service, "shop/old", "spec: { ports: [{ port: 80, appProtocol: kubernetes.io/wss }] }");
    cluster.route("shop/web", "[{ backendRefs: [{ name: old, port: 80 }] }]");
    assert_eq!(only_entry(&cluster.document()["services"])["tls"], json!({ "verify": false }));
}

#[test]
fn cors_filter_accepts_default_ports_and_wildcard_methods() {
    let mut cluster = Cluster::new();
    let filter = "{ type: CORS, cors: { allowOrigins: ['https://app.test:443'], allowMethods: ['*'] } }";
    cluster.route("shop/web", &format!("[{{ filters: [{filter}], {TO_OLD} }}]"));
    let cors = only_entry(&cluster.document()["policies"])["cors"].clone();
    assert_eq!(
        (&cors["allowed_origins"], &cors["allowed_methods"]),
        (&json!(["https://app.test"]), &json!(null))
    );
}

#[test]
fn an_expression_or_a_denial_changes_no_route_of_another_object() {
    let mut cluster = Cluster::new();
    let add = |cluster: &mut Cluster, name: &str, metadata: &str, hosts: &str, rule: String| {
        let spec =
            format!("spec: {{ parentRefs: [{{ name: edge }}], hostnames: [{hosts}], rules: [{rule}] }}");
        cluster.add(Kind::HttpRoute, name, &format!("metadata: {{ {metadata} }}\n{spec}"));
    };
    let hosts = ["blog.apps.test", "'*.apps.test'", ""];
    for (index, host) in hosts.into_iter().enumerate() {
        add(&mut cluster, &format!("shop/prefix{index}"), "", host, path_rule("PathPrefix", "/a"));
        add(&mut cluster, &format!("shop/exact{index}"), "", host, path_rule("Exact", "/a/b"));
    }
    let before = cluster.document()["routes"].as_array().unwrap().clone();
    for (host, regex) in hosts.into_iter().flat_map(|host| ["/a/.*", "/a/(typo"].map(|regex| (host, regex))) {
        let protected = "annotations: { gogate.dev/policies: login }";
        add(&mut cluster, "shop/regex", protected, host, path_rule("RegularExpression", regex));
        let mut after = cluster.document()["routes"].as_array().unwrap().clone();
        assert!(after.len() > before.len());
        after.retain(|route| !is_named_after(&route["name"], "shop/regex"));
        assert_eq!(after, before, "{host} {regex}");
    }
}
