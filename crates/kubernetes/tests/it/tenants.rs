//! One namespace's objects and mistakes must not affect another namespace.

use gogate_kubernetes::{resources::Kind, settings::ExternalNames, translate::Translation};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use crate::{
    harness::{Cluster, condition, id, rank_for_path, seeds},
    ingress::fixture::{backend, cluster, manifest},
};

const HOSTS: [&str; 2] = ["shop.test", "www.shop.test"];
const TYPES: [&str; 3] = ["Exact", "Prefix", "ImplementationSpecific"];

/// Settings that concern a whole host, and mistakes.
const ANNOTATIONS: [(&str, &str); 20] = [
    ("use-regex", "true"),
    ("rewrite-target", "/$1"),
    ("allowlist-source-range", "192.0.2.0/24"),
    ("allowlist-source-range", "typo"),
    ("alowlist-source-range", "192.0.2.0/24"),
    ("auth-tls-secret", "tls"),
    ("auth-tls-secret", "typo"),
    ("auth-tls-verify-client", "optional"),
    ("ssl-passthrough", "true"),
    ("server-snippet", "location /app { deny all; }"),
    ("server-snippet", "typo on;"),
    ("server-snippet", "rewrite ^/app /other last;"),
    ("server-snippet", "rewrite ^ https://elsewhere.test permanent;"),
    ("configuration-snippet", "return 418;"),
    ("server-alias", "www.shop.test"),
    ("from-to-www-redirect", "true"),
    ("app-root", "/start"),
    ("canary", "true"),
    ("canary-weight", "100"),
    ("affinity", "cookie"),
];

/// Adds a random Ingress, and returns its host and path.
fn add_random_ingress(
    cluster: &mut Cluster,
    random: &mut StdRng,
    name: &str,
    hosts: &[&str],
    paths: &[&str],
) -> String {
    let (host, path) = (hosts.choose(random).unwrap(), paths.choose(random).unwrap());
    let count = random.random_range(0..4);
    let annotations: Vec<_> = (0..count).map(|_| *ANNOTATIONS.choose(random).unwrap()).collect();
    let rule = format!(
        "{} {host}{path} {}",
        TYPES.choose(random).unwrap(),
        ["old", "old", "absent"].choose(random).unwrap()
    );
    let mut ingress = manifest(&rule, &annotations);
    if random.random_bool(0.4) {
        ingress["spec"]["tls"] = json!([{ "hosts": [host], "secretName": (["tls", "typo"].choose(random)) }]);
    }
    cluster.add(Kind::Ingress, name, &ingress.to_string());
    format!("{host}{path}")
}

/// Returns the route that the gateway would select, without the fields that only select it.
fn treatment(document: &Value, listener: &str, url: &str) -> Value {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let rank = |route: &Value| {
        let applies =
            route["match"]["host"] == host && route["listeners"].as_array()?.contains(&json!(listener));
        rank_for_path(&route["match"], path).filter(|_| applies)
    };
    let routes = document["routes"].as_array().unwrap().iter().rev().filter(|route| rank(route).is_some());
    let route = routes.max_by_key(|route| rank(route)).unwrap_or(&Value::Null);
    let handshake = &document["listeners"][listener]["server_names"][host];
    let action = ["service", "split", "respond", "redirect", "policies"].map(|key| &route[key]);
    let tls = ["passthrough", "service", "client_auth", "client_ca_file"].map(|key| &handshake[key]);
    json!([action, tls])
}

#[test]
fn no_ingress_changes_how_the_older_paths_of_another_namespace_are_served() {
    let mut compared = 0;
    for seed in seeds(300) {
        let (mut cluster, mut random) = (cluster(), StdRng::seed_from_u64(seed));
        cluster.tls_secret("shop/tls");
        cluster.tls_secret("rival/tls");
        let mut urls: Vec<_> = (0..random.random_range(1..4))
            .map(|n| {
                add_random_ingress(
                    &mut cluster,
                    &mut random,
                    &format!("shop/n{n}"),
                    &HOSTS,
                    &["/app", "/app/cart", "/blog"],
                )
            })
            .collect();
        // An alias or a redirect also serves the paths on the other host.
        urls.extend(urls.clone().iter().map(|url| format!("www.{}", url.trim_start_matches("www."))));
        let before = cluster.document();
        let is_served = |url: &&String| {
            let action = &treatment(&before, "k8s.ingress-https", url)[0];
            action[0].is_string() || action[3].is_object()
        };
        let urls: Vec<_> = urls.iter().filter(is_served).collect();

        // A more specific path is the one legitimate way to take requests, so the rival has none below the shop's paths.
        let paths =
            ["/", "/rival", "/(.*)", "/.*/much/longer|/.*", "/(?!typo)", "/a(?!typo)", "/(unclosed", "/%zz"];
        for step in 0..4 {
            let name = format!("rival/n{}", random.random_range(0..3));
            add_random_ingress(
                &mut cluster,
                &mut random,
                &name,
                &["shop.test", "www.shop.test", "*.shop.test"],
                &paths,
            );
            let after = cluster.document();
            for listener in ["k8s.ingress-http", "k8s.ingress-https"] {
                for url in &urls {
                    assert_eq!(
                        treatment(&before, listener, url),
                        treatment(&after, listener, url),
                        "seed {seed}, step {step}, {url} on {listener}"
                    );
                    compared += 1;
                }
            }
        }
    }
    assert!(compared > 1000, "only {compared} comparisons");
}

#[test]
fn unusable_protected_path_denies_only_its_own_namespace() {
    let mut cluster = cluster();
    let protected = [("use-regex", "true"), ("allowlist-source-range", "192.0.2.0/24")];
    cluster.ingress("rival/admin", "Prefix shop.test/(?!public) old", &protected);
    cluster.ingress("rival/open", "Prefix shop.test/open old", &[]);
    cluster.ingress("shop/web", "Prefix shop.test/ new", &[]);
    assert_eq!(cluster.targets(["shop.test/", "shop.test/open"]), ["new", "503"]);
}

#[test]
fn expression_for_all_paths_does_not_take_the_root_of_an_older_namespace() {
    let mut cluster = cluster();
    cluster.ingress("shop/web", "Prefix shop.test/ new", &[]);
    cluster.ingress("rival/all", "Prefix shop.test/(.*) typo", &[("rewrite-target", "/$1")]);
    cluster.ingress("rival/api", "Prefix shop.test/(api|auth)/.* old", &[]);
    assert_eq!(cluster.targets(["shop.test/", "shop.test/cart", "shop.test/api/x"]), ["new", "new", "old"]);
    cluster.assert_warning("rival/all", "Differs", "shop/web");
}

#[test]
fn merged_namespaces_share_client_authentication() {
    let mut cluster = cluster();
    cluster.tls_secret("rival/tls");
    cluster.ingress("shop/web", "Prefix shop.test/ new", &[]);
    cluster.ingress("rival/api", "Prefix shop.test/api old", &[("auth-tls-secret", "tls")]);
    assert_eq!(cluster.targets(["shop.test/", "shop.test/api"]), ["new", "503"]);
    cluster.assert_warning("rival/api", "Denied", "older Ingress of another namespace");
    cluster.settings.merge_namespaces = true;
    assert_eq!(cluster.server_name("shop.test")["client_auth"], "required");
}

fn large_ingress(host: &str, paths: usize, path_bytes: usize, annotations: &[(&str, &str)]) -> String {
    let mut ingress = manifest(&format!("Prefix {host}/ old"), annotations);
    let path =
        |n| json!({ "path": format!("/{n:0path_bytes$}"), "pathType": "Prefix", "backend": backend("old") });
    ingress["spec"]["rules"][0]["http"]["paths"] = (0..paths).map(path).collect();
    ingress.to_string()
}

fn aliases(host: &str) -> String {
    (0..60).map(|n| format!("{n}.{host}")).collect::<Vec<_>>().join(",")
}

#[test]
fn ingress_with_too_many_paths_is_left_out_without_opening_its_paths() {
    let mut cluster = cluster();
    cluster.ingress("rival/root", "Prefix rival.test/ old", &[]);
    cluster.ingress("shop/web", "Prefix rival.test/shop new", &[]);
    let aliases = aliases("rival.test");
    let annotations = [("server-alias", aliases.as_str()), ("allowlist-source-range", "192.0.2.0/24")];
    cluster.add(Kind::Ingress, "rival/large", &large_ingress("rival.test", 500, 3, &annotations));
    cluster.assert_warning("rival/large", "Denied", "30500 combinations");
    assert_eq!(cluster.targets(["rival.test/001", "rival.test/shop"]), ["503", "new"]);
}

#[test]
fn the_protections_of_a_host_stay_while_the_ingress_of_its_owner_is_left_out() {
    let mut cluster = cluster();
    cluster.tls_secret("shop/tls");
    cluster.ingress("shop/web", "Prefix shop.test/ old", &[("auth-tls-secret", "tls"), ("canary", "ture")]);
    cluster.ingress("shop/api", "Prefix shop.test/api new", &[]);
    assert_eq!(cluster.server_name("shop.test")["client_auth"], "required");

    let aliases = aliases("large.test");
    let annotations =
        [("server-alias", aliases.as_str()), ("server-snippet", "location /x/admin { deny all; }")];
    cluster.add(Kind::Ingress, "shop/large", &large_ingress("large.test", 500, 3, &annotations));
    cluster.ingress("rival/x", "Prefix large.test/x new", &[]);
    assert_eq!(cluster.targets(["large.test/x"]), ["503"]);
}

#[test]
fn full_part_keeps_older_objects_and_small_namespaces() {
    let mut cluster = cluster();
    for (name, host) in [("rival/z-first", "first.test"), ("rival/a-second", "second.test")] {
        cluster.add(Kind::Ingress, name, &large_ingress(host, 70, 900, &[("server-alias", &aliases(host))]));
    }
    cluster.ingress("shop/web", "Prefix shop.test/ new", &[]);
    let translation = cluster.translate();
    let has_host = |host: &str| {
        translation
            .part
            .document
            .routes
            .iter()
            .any(|route| route.r#match.as_ref().is_some_and(|own| own.host.as_deref() == Some(host)))
    };
    assert_eq!(["first.test", "second.test", "shop.test"].map(has_host), [true, false, true]);
    let [warning] = &translation.feedback.warnings[..] else { panic!("{:?}", translation.feedback.warnings) };
    assert_eq!(warning.object, id(Kind::Ingress, "rival/a-second"));
    assert!(warning.message.contains("8 MiB"), "{warning:?}");
}

#[test]
fn a_newer_ingress_that_overfills_the_part_displaces_no_older_one() {
    let mut cluster = cluster();
    for (name, host, paths) in
        [("shop/a", "first.test", 52), ("shop/b", "second.test", 46), ("rival/c", "third.test", 20)]
    {
        cluster.add(
            Kind::Ingress,
            name,
            &large_ingress(host, paths, 900, &[("server-alias", &aliases(host))]),
        );
    }
    let warnings = cluster.translate().feedback.warnings;
    assert_eq!(
        warnings.iter().map(|warning| &warning.object).collect::<Vec<_>>(),
        [&id(Kind::Ingress, "rival/c")]
    );
}

#[test]
fn an_ingress_with_too_many_uses_of_a_secret_leaves_the_shared_listener_working() {
    let mut cluster = cluster();
    cluster.tls_secret("shop/tls");
    cluster.tls_secret("rival/tls");
    cluster.tls_ingress("shop/web", "Prefix shop.test/ new", &[]);
    let mut ingress = manifest("Prefix rival.test/ old", &[("auth-tls-secret", "tls")]);
    ingress["spec"]["rules"] = (0..16_001).map(|n| json!({ "host": format!("n{n}.test") })).collect();
    cluster.add(Kind::Ingress, "rival/many", &ingress.to_string());
    let Translation { part, feedback } = cluster.translate();
    assert_eq!(part.document.listeners["k8s.ingress-https"].server_names["shop.test"].certificates.len(), 1);
    assert!(feedback.warnings.iter().all(|warning| warning.object == id(Kind::Ingress, "rival/many")));
    assert!(feedback.warnings[0].message.contains("15000 uses of Secrets"), "{:?}", feedback.warnings);
}

#[test]
fn oldest_ingresses_keep_their_certificates_at_the_limit_of_secrets() {
    let mut cluster = cluster();
    let pair = rcgen::generate_simple_self_signed(["*.shop.test".to_owned()]).unwrap();
    let secret =
        json!({ "stringData": { "tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem() } })
            .to_string();
    // The names sort in the opposite order of age.
    for n in 0..=6000 {
        let (name, host) = (format!("n{n:04}"), format!("n{n:04}.shop.test"));
        let mut ingress = manifest(&format!("Prefix {host}/ old"), &[]);
        ingress["spec"]["tls"] = json!([{ "hosts": [host], "secretName": name }]);
        ingress["metadata"]["creationTimestamp"] = json!(format!("{}-01-01T00:00:00Z", 9000 - n));
        let mut secret: Value = serde_json::from_str(&secret).unwrap();
        secret["metadata"] = json!({ "namespace": "shop", "name": name });
        cluster.snapshot.insert(Kind::Secret, serde_json::from_value(secret).unwrap()).unwrap();
        cluster.add(Kind::Ingress, &format!("shop/{name}"), &ingress.to_string());
    }
    let warnings = cluster.translate().feedback.warnings;
    let [warning] = &warnings[..] else { panic!("{} warnings", warnings.len()) };
    assert_eq!(warning.object, id(Kind::Ingress, "shop/n0000"));
    assert!(warning.message.contains("limit of 6000 secrets"), "{warning:?}");
}

#[test]
fn half_updated_secret_keeps_its_last_valid_certificate() {
    let mut cluster = cluster();
    cluster.tls_secret("shop/tls");
    cluster.tls_ingress("shop/web", "Prefix shop.test/ old", &[]);
    let before = cluster.server_name("shop.test");
    assert!(before["certificates"].is_array());
    for key in ["first", "second"] {
        cluster.add(Kind::Secret, "shop/tls", &format!("stringData: {{ tls.crt: new, tls.key: {key} }}"));
        assert_eq!(cluster.server_name("shop.test"), before);
    }
    cluster.assert_warning("shop/web", "Differs", "the previous certificate is served");
    cluster.tls_secret("shop/tls");
    assert_ne!(cluster.server_name("shop.test"), before);
    assert_eq!(cluster.translate().feedback.warnings, []);
}

#[test]
fn listener_serves_its_other_certificates_while_one_secret_is_missing() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    cluster.gateway("shop/edge", "[{ name: web, protocol: HTTPS, port: 443, tls: { certificateRefs: [{ name: gone }, { name: tls }] } }]");
    let listener = &cluster.status(Kind::Gateway, "shop/edge")["listeners"][0];
    assert_eq!(condition(listener, "ResolvedRefs"), "False InvalidCertificateRef");
    assert_eq!(condition(listener, "Programmed"), "True Programmed");
    assert_eq!(cluster.translate().part.document.listeners.len(), 1);
}

#[test]
fn external_names_can_be_kept_out_of_other_namespaces() {
    let mut cluster = cluster();
    cluster.add(Kind::Namespace, "/rival", "{}");
    cluster.ingress("shop/web", "Prefix shop.test/ outside", &[]);
    for (name, statuses) in [
        ("old.rival.svc.cluster.local.", [false, true, true]),
        ("old.rival", [false, true, true]),
        ("gogate-0.gogate.system.svc.example.org", [false, true, true]),
        ("old.shop.svc", [false, false, true]),
        ("example.org", [false, false, true]),
    ] {
        cluster.add(
            Kind::Service,
            "shop/outside",
            &format!("spec: {{ type: ExternalName, externalName: {name} }}"),
        );
        let denied = [ExternalNames::Allow, ExternalNames::OutsideCluster, ExternalNames::Deny].map(|mode| {
            cluster.settings.external_names = mode;
            cluster.targets(["shop.test/"]) == ["503"]
        });
        assert_eq!(denied, statuses, "{name}");
    }
}

#[test]
fn installation_leaves_the_classes_and_statuses_of_another_installation_alone() {
    let mut cluster = cluster();
    let other = "metadata: { annotations: { gogate.dev/installation: internal/gogate } }";
    cluster.add(
        Kind::IngressClass,
        "/internal",
        &format!("{other}\nspec: {{ controller: gogate.dev/ingress-controller }}"),
    );
    cluster.ingress("shop/office", "Prefix office.test/ old", &[("kubernetes.io/ingress.class", "internal")]);
    assert_eq!(cluster.targets(["office.test/"]), ["none"]);

    cluster.add(
        Kind::GatewayClass,
        "/internal",
        &format!("{other}\nspec: {{ controllerName: gogate.dev/gateway-controller }}"),
    );
    cluster.add(
        Kind::Gateway,
        "shop/inside",
        "spec: { gatewayClassName: internal, listeners: [{ name: web, protocol: HTTP, port: 80 }] }",
    );
    cluster.add(Kind::HttpRoute, "shop/web", "spec: { parentRefs: [{ name: inside }], rules: [{}] }");
    let feedback = cluster.translate().feedback;
    assert!(!feedback.statuses.contains_key(&id(Kind::Gateway, "shop/inside")));
    let current = json!({ "parents": [{ "controllerName": "gogate.dev/gateway-controller", "parentRef": { "name": "inside" } }] });
    assert_eq!(feedback.statuses[&id(Kind::HttpRoute, "shop/web")].patch(&current, "now"), None);
}

#[test]
fn gateway_keeps_its_service_through_mistakes_with_its_class() {
    let mut cluster = Cluster::new();
    let feedback = cluster.translate().feedback;
    assert!(feedback.class_is_used[&id(Kind::GatewayClass, "/gogate")]);
    let service = &feedback.services[&id(Kind::Gateway, "shop/edge")];
    cluster.add(
        Kind::Service,
        &format!("default/{}", service["metadata"]["name"].as_str().unwrap()),
        &service.to_string(),
    );

    let invalid = "spec: { controllerName: gogate.dev/gateway-controller, parametersRef: { kind: ConfigMap, name: settings } }";
    cluster.add(Kind::GatewayClass, "/gogate", invalid);
    assert_eq!(cluster.translate().feedback.services, feedback.services);
    cluster.snapshot.remove(&id(Kind::GatewayClass, "/gogate"));
    assert_eq!(cluster.translate().feedback.services, feedback.services);
}
