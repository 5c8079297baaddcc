//! Applies random changes to Ingresses and HTTPRoutes, and compares the cached translation and its patch with a translation
//! from scratch.

use std::collections::BTreeSet;

use gogate_config::{merge, named_parts::PartPatch, spec::DocumentSpec};
use gogate_kubernetes::{
    part::{Rejections, TranslationCache, patch_between},
    resources::Kind,
    translate::Translator,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use super::fixture::cluster;
use crate::harness::{Cluster, id};

const ANNOTATIONS: [&[(&str, &str)]; 8] = [
    &[],
    &[],
    &[("rewrite-target", "/")],
    &[("use-regex", "true")],
    &[("limit-rps", "5")],
    &[("canary", "true"), ("canary-weight", "10")],
    &[("server-alias", "b.test")],
    &[("auth-type", "basic"), ("auth-secret", "users")],
];

fn change_one_object(cluster: &mut Cluster, rng: &mut StdRng) {
    let mut pick = |choices: &[&'static str]| *choices.choose(rng).unwrap();
    let (namespace, service) = (pick(&["shop", "shop", "rival"]), pick(&["old", "new"]));
    let (name, service_name) =
        (format!("{namespace}/{}", pick(&["a", "b", "c", "d"])), format!("{namespace}/{service}"));
    let (host, path) = (pick(&["shop.test", "b.test", "*.test", ""]), pick(&["/", "/cart"]));
    let rule = format!("{} {host}{path} {service}", pick(&["Prefix", "Exact"]));
    let (port, distribution) = (pick(&["80", "80", "81"]), pick(&["null", "PreferClose"]));
    let annotations = ANNOTATIONS.choose(rng).unwrap();
    match rng.random_range(0..13) {
        0..3 => cluster.ingress(&name, &rule, annotations),
        3 => cluster.tls_ingress(&name, &rule, annotations),
        4..6 => {
            let matches = match rng.random_range(0..3) {
                0 => "[{ path: { type: RegularExpression, value: '/c.*' } }]".to_owned(),
                _ => format!("[{{ path: {{ value: '{path}' }} }}]"),
            };
            cluster.route(
                &name,
                &format!("[{{ matches: {matches}, backendRefs: [{{ name: {service}, port: 80 }}] }}]"),
            );
        }
        6 => {
            let spec =
                format!("spec: {{ ports: [{{ port: {port} }}], trafficDistribution: {distribution} }}");
            cluster.add(Kind::Service, &service_name, &spec);
        }
        7 => cluster.tls_secret(&format!("{namespace}/tls")),
        8 => {
            let listener = format!("name: web, protocol: HTTP, port: {port}");
            cluster.gateway(
                "shop/edge",
                &format!("[{{ {listener}, allowedRoutes: {{ namespaces: {{ from: All }} }} }}]"),
            );
        }
        _ => {
            let objects = [
                id(Kind::Ingress, &name),
                id(Kind::HttpRoute, &name),
                id(Kind::Service, &service_name),
                id(Kind::Secret, &format!("{namespace}/tls")),
            ];
            cluster.snapshot.remove(objects.choose(rng).unwrap());
        }
    }
}

fn apply_patch(old: &DocumentSpec, patch: &Value) -> Value {
    let remove = serde_json::from_value(patch["remove"].clone()).unwrap();
    let before = serde_json::from_value(patch["before"].clone()).unwrap();
    let patch = PartPatch::new(&patch["set"].to_string(), remove, before).unwrap();
    let text = patch.apply_to_part(&old.to_json().to_string(), "default").unwrap();
    let mut patched: Value = serde_json::from_str(&merge(&text, &json!({})).unwrap()).unwrap();
    patched.as_object_mut().unwrap().retain(|_, section| *section != json!([]) && *section != json!({}));
    patched
}

#[test]
fn a_cached_translation_and_its_patch_equal_a_translation_from_scratch() {
    let (shared_policies, rejections) = (&BTreeSet::new(), &Rejections::default());
    for seed in 0..30 {
        let (mut cluster, rng) = (cluster(), &mut StdRng::seed_from_u64(seed));
        let (mut cache, mut old) = (TranslationCache::default(), DocumentSpec::default());
        for step in 0..40 {
            change_one_object(&mut cluster, rng);
            let translator =
                Translator { snapshot: &cluster.snapshot, settings: &cluster.settings, shared_policies };
            let (cached, fresh) =
                (translator.translate_changes(rejections, &mut cache), translator.translate(rejections));
            let (position, document) = (format!("seed {seed}, step {step}"), fresh.part.document.to_json());
            assert_eq!(cached.part.document.to_json(), document, "{position}");
            assert_eq!(cached.part.endpoint_sources, fresh.part.endpoint_sources, "{position}");
            assert_eq!(cached.part.referenced, fresh.part.referenced, "{position}");
            assert_eq!(cached.part.secrets, fresh.part.secrets, "{position}");
            assert_eq!(cached.feedback.warnings, fresh.feedback.warnings, "{position}");
            assert!(cached.feedback.statuses == fresh.feedback.statuses, "{position}");
            if let Some(patch) = patch_between(&old, &fresh.part.document) {
                assert_eq!(apply_patch(&old, &patch), document, "{position}");
            }
            old = fresh.part.document;
        }
    }
}

#[test]
fn the_patch_for_a_new_ingress_has_only_its_routes() {
    let mut cluster = cluster();
    for name in ["a", "c"] {
        cluster.ingress(&format!("shop/{name}"), &format!("Prefix {name}.test/ old"), &[]);
    }
    let old = cluster.translate().part.document;
    cluster.ingress("shop/b", "Prefix b.test/ old", &[]);
    let patch = patch_between(&old, &cluster.translate().part.document).unwrap();
    let routes = patch["set"]["routes"].as_array().unwrap();
    assert!(!routes.is_empty() && routes.iter().all(|route| route["match"]["host"] == "b.test"), "{patch}");
    assert!(patch["set"]["services"].is_null() && patch["set"]["listeners"].is_null(), "{patch}");
}
