//! Tests that a short form means the same as the named entries that it stands for.

use proptest::{
    prelude::*,
    sample::{select, subsequence},
    test_runner::{Config, RngSeed},
};
use serde_json::{Value, json};

use crate::{
    check, diff_documents,
    document::{OnPartition, Secret},
    keep_secrets,
    named_parts::{Limited, Rights, replace_part},
    redact,
    references::SecretDestinations,
    tokens,
};

const PLATFORM: &str = "\
services:
  admin: { endpoints: ['10.0.0.1:80'] }
  search: { shared: true }
budgets: { paid: { rate: 1 } }
policies:
  office: { ip_allow: [10.0.0.0/8], shared: true }
  private: { compress: {} }
routes:
  - { name: admin, match: { host: admin.test }, service: admin, policies: [office] }
";

const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn team_rights() -> Rights {
    let entry = "tokens: [{ name: t, certificate: t, role: write, part: shop }]";
    Rights::Limited(Box::new(Limited {
        container_hosts: Vec::new(),
        grant: tokens::parse(entry).unwrap().remove(0).part.unwrap(),
        registered: [].into(),
        addresses: Vec::new(),
        forbidden: Box::new(|address| (address == "10.0.0.9:7070").then_some("it is a node")),
    }))
}

fn policy_choices() -> Vec<Value> {
    vec![
        json!("office"),
        json!("private"),
        json!({ "strip_prefix": "/api" }),
        json!({ "rate_limit": { "rate": 5, "key": "client_ip" } }),
        json!({ "rate_limit": { "budget": "paid" } }),
        json!({ "request_headers": { "set": { "X-User": "ann" } } }),
        json!({ "basic_auth": { "users_file": "/etc/users" } }),
        json!({ "forward_auth": { "service": "admin" } }),
        json!({ "jwt": { "jwks_url": "https://10.0.0.9:7070/keys" } }),
        json!({ "body_limit": "much" }),
    ]
}

/// Writes a route with named entries, whose names have `__` where the generated names have a colon.
fn long_form(hosts: &[&str], service: &str, policies: &[Value]) -> Value {
    let (mut document, mut names) = (json!({}), Vec::new());
    for policy in policies {
        let Some((key, value)) = policy.as_object().and_then(|keys| keys.iter().next()) else {
            names.push(policy.clone());
            continue;
        };
        let mut name = format!("api__{key}");
        name += if names.contains(&json!(name)) { "__2" } else { "" };
        document["policies"][&name] = policy.clone();
        if value["rate"].is_number() {
            let budget = format!("{name}__rate");
            document["budgets"][&budget] = value.clone();
            document["budgets"][&budget]["on_partition"] = json!("share");
            document["policies"][&name][key] = json!({ "budget": budget });
        }
        names.push(json!(name));
    }
    let mut service = json!(service);
    if service.as_str().unwrap().contains(':') {
        document["services"]["api__service"]["endpoints"] =
            json!([std::mem::replace(&mut service, json!("api__service"))]);
    }
    let route = |(index, host): (usize, &&str)| {
        let name = if index == 0 { "api".to_owned() } else { format!("api__{host}") };
        json!({ "name": name, "match": { "host": host }, "service": service, "policies": names })
    };
    document["routes"] = hosts.iter().enumerate().map(route).collect();
    document
}

/// Describes the document that results from applying a part, or the problems without their positions.
fn outcome(part: &Value, rights: &Rights) -> Result<String, Vec<String>> {
    let with_colons = |text: String| text.replace("__", ":");
    match replace_part(PLATFORM, "shop", &part.to_string(), rights) {
        Ok(changed) => Ok(with_colons(format!("{:?}", changed.unwrap().1))),
        Err(problems) => {
            let texts: std::collections::BTreeSet<_> =
                problems.into_iter().map(|own| with_colons(own.problem)).collect();
            Err(texts.into_iter().collect())
        }
    }
}

fn messages(text: &str) -> Vec<String> {
    check::document(text).unwrap_err().iter().map(|problem| problem.in_file("f")).collect()
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::with_cases(600) })]

    #[test]
    fn short_and_long_forms_have_the_same_result_for_administrators_and_teams(
        hosts in subsequence(vec!["a.test", "b.test", "c.test", "admin.test"], 1..=3),
        service in select(vec!["10.0.0.5:80", "10.0.0.6:80", "10.0.0.1:80", "10.0.0.9:7070", "db.test:80", "search", "admin"]),
        policies in subsequence(policy_choices(), 0..=3),
    ) {
        let short = json!({ "routes": [{ "name": "api", "match": { "host": hosts }, "service": service, "policies": policies }] });
        // At the address of a declared service, the short form also reserves its identity headers for that service.
        let administrator = (service != "10.0.0.1:80").then_some(Rights::All);
        for rights in administrator.into_iter().chain([team_rights()]) {
            prop_assert_eq!(outcome(&short, &rights), outcome(&long_form(&hosts, service, &policies), &rights));
        }
    }
}

#[test]
fn a_team_may_use_every_short_form_and_the_stored_text_keeps_them() {
    let part = "routes:\n  - { name: api, match: { host: [a.test, b.test] }, service: 10.0.0.5:80, policies: [{ rate_limit: { rate: 5 } }] }\n";
    let (text, document) = replace_part(PLATFORM, "shop", part, &team_rights()).unwrap().unwrap();
    assert!(text.contains("10.0.0.5:80") && !text.contains("api:"), "{text}");
    assert_eq!(
        document.routes.iter().map(|route| &route.name).collect::<Vec<_>>(),
        ["admin", "api", "api:b.test"]
    );
    assert_eq!(document.budgets["api:rate_limit:rate"].on_partition, OnPartition::Share);
}

#[test]
fn a_named_policy_may_have_its_own_rate() {
    let text = "policies:\n  a: { rate_limit: { rate: 5, on_partition: deny } }\n  b: { rate_limit: { rate: 7, scope: node } }";
    let budgets = check::document(text).unwrap().budgets;
    assert_eq!((budgets["a:own:rate"].on_partition, budgets["b:own:rate"].rate), (OnPartition::Deny, 7));
}

#[test]
fn no_written_entry_can_have_or_use_a_generated_name() {
    let first = "{ name: a, match: { host: a.test }, service: 10.0.0.5:80, policies: [{ compress: {} }] }";
    for (more, second) in [
        ("", "{ name: b, service: 'a:service' }"),
        ("", "{ name: b, split: [{ service: 'a:service' }] }"),
        ("", "{ name: b, respond: {}, policies: ['a:compress'] }"),
        ("", "{ name: 'a:b.test', respond: {} }"),
        ("services: { 'a:service': {} }", "{ name: b, respond: {} }"),
        ("services: { 'a:compress': {} }", "{ name: b, respond: {} }"),
    ] {
        assert!(check::document(&format!("{more}\nroutes: [{first}, {second}]")).is_err(), "{more} {second}");
    }
}

#[test]
fn a_problem_is_reported_once_at_the_written_key() {
    for (keys, expected) in [
        ("service: 3000", "routes[1].service: `3000` is a port without an address"),
        ("service: 'http://a:80'", "routes[1].service: `http://a:80` is a URL"),
        (
            "respond: {}, policies: [{ rate_limit: { rate: 0 } }]",
            "routes[1].policies[0].rate_limit.rate: expected",
        ),
        (
            "respond: {}, policies: [{ rate_limit: { rate: 1, budget: b } }]",
            "routes[1].policies[0].rate_limit.budget: `rate_limit` has either",
        ),
        (
            "respond: {}, policies: [{ compress: {}, shared: true }]",
            "routes[1].policies[0].shared: a policy inside a route",
        ),
        (
            "respond: {}, timeout: soon, match: { host: [c.test, d.test] }",
            "routes[1].timeout: expected a duration",
        ),
        (
            "respond: {}, match: { host: [c.test, C.test] }",
            "routes[1].match.host: `c.test` is in the list already",
        ),
        ("respond: {}, match: { host: [c.test, ~] }", "routes[1].match.host: expected a host"),
        ("respond: {}, match: { host: [] }", "routes[1].match.host: expected a host"),
        ("service: 'a:80', subset: { tag: v1 }", "routes[1].subset: an address has no"),
    ] {
        let text = format!(
            "routes:\n  - {{ name: a, match: {{ host: [a.test, b.test] }}, respond: {{}} }}\n  - {{ name: b, {keys} }}\n"
        );
        let found = messages(&text);
        assert!(found.len() == 1 && found[0].starts_with(&format!("f:3: {expected}")), "{found:?}");
    }
}

#[test]
fn lists_of_hosts_cannot_multiply_a_document_without_limit() {
    let hosts: Vec<_> = (0..100).map(|number| format!("h{number}.test")).collect();
    let route =
        json!({ "name": "a", "match": { "host": hosts }, "respond": { "body": "x".repeat(400_000) } });
    assert!(
        messages(&json!({ "routes": [route] }).to_string())
            .iter()
            .any(|own| own.contains("make the document too large"))
    );
}

#[test]
fn the_secret_of_a_policy_inside_a_route_is_redacted_restored_and_compared() {
    let text = format!(
        "routes: [{{ name: a, respond: {{}}, policies: [{{ rate_limit: {{ rate: 5 }} }}, {{ jwt: {{ algorithms: [HS256], secret: {SECRET} }} }}] }}]\n"
    );
    let redacted = redact(&text);
    assert!(!redacted.contains(SECRET) && redacted.contains("rate: 5"), "{redacted}");
    let edit = |text: &str| text.replace("policies: [", "policies: [{ compress: {} }, ");
    assert_eq!(keep_secrets(&edit(&redacted), &text), edit(&text));
    let difference = diff_documents(("old", &text), ("new", &text.replace("rate: 5", "rate: 6"))).unwrap();
    assert!(difference.contains("rate: 6") && !difference.contains(SECRET), "{difference}");
}

#[test]
fn a_new_address_is_a_new_destination_of_a_stored_secret() {
    let text = "routes: [{ name: a, service: 10.0.0.5:80, policies: [{ request_headers: { set: { X-Key: '${secret:key}' } } }] }]";
    let resolved = check::resolved_document(text, &|_| Ok(Secret("value".into()))).unwrap().0;
    assert!(
        resolved.secrets.is_sent_by("policies", "a:request_headers")
            && resolved.secrets.unresolved().next().is_none()
    );
    let moved = text.replace("10.0.0.5", "10.0.0.6");
    let documents = [text, &moved].map(|text| check::document(text).unwrap());
    let (before, after) =
        (SecretDestinations::new(text, &documents[0]), SecretDestinations::new(&moved, &documents[1]));
    assert!(before.redirected_since(&before).is_none() && after.redirected_since(&before).is_some());
}

#[test]
fn a_second_route_to_the_same_address_opens_access_as_one_to_the_same_service_does() {
    let admin = "{ name: admin, match: { path_prefix: /admin }, service: ONE, policies: [{ ip_allow: [10.0.0.0/8] }] }";
    let public =
        "{ name: public, match: { path_prefix: /api }, service: TWO, policies: [{ strip_prefix: /api }] }";
    for (one, two, opens) in [
        ("app", "app", true),
        ("b:80", "b:80", true),
        ("app", "a:80", true),
        ("a:80", "app", true),
        ("b:80", "c:80", false),
        ("localhost:80", "127.0.0.1:80", true),
    ] {
        let parse = |routes: &str| {
            let text = format!(
                "services: {{ aaa: {{ endpoints: [a:80] }}, app: {{ endpoints: [a:80] }} }}\nroutes: [{routes}]"
            );
            check::document(&text.replace("ONE", one).replace("TWO", two)).unwrap()
        };
        let openings = crate::access::find_openings(&parse(admin), &parse(&format!("{admin}, {public}")));
        assert_eq!(!openings.is_empty(), opens, "{one} and {two}");
    }
}

#[test]
fn an_identity_header_is_reserved_on_every_route_to_the_same_address() {
    for (protected, public, is_reserved) in
        [("b:80", "B:80", true), ("app", "a:80", true), ("a:80", "app", true), ("b:80", "c:80", false)]
    {
        let login = "{ forward_auth: { service: login, response_headers: [X-User] } }";
        let text = format!(
            "services: {{ app: {{ endpoints: [a:80] }}, login: {{}} }}
routes: [{{ name: a, match: {{ path: /a }}, service: {protected}, policies: [{login}] }}, {{ name: b, service: {public} }}]"
        );
        let reserved = check::document(&text).unwrap().routes.remove(1).reserved_fields;
        assert_eq!(reserved.iter().any(|name| name == "x-user"), is_reserved, "{protected} and {public}");
    }
}

#[test]
fn an_address_is_related_to_every_way_of_naming_its_backend() {
    let services = "services: { login: {}, app: { endpoints: [a:80, b:80] }, found: { discover: { dns: c, port: 80 } } }";
    for (protected, public) in [
        ("service: a:80", "service: b:80"),
        ("service: found", "service: c:80"),
        ("service: a:80", "files: { root: /srv, fallback_service: app }"),
        ("service: app", "files: { root: /srv, fallback_service: app }"),
    ] {
        let login = "{ forward_auth: { service: login, response_headers: [X-User] } }";
        let before = format!(
            "{services}
routes:
  - {{ name: other, match: {{ host: other.test, path: /other }}, service: a:80 }}
  - {{ name: admin, match: {{ path_prefix: /admin }}, {protected}, policies: [{login}] }}"
        );
        let after = format!(
            "{before}\n  - {{ name: api, match: {{ path_prefix: /api }}, {public}, policies: [{{ strip_prefix: /api }}] }}"
        );
        let [before, after] = [before, after].map(|text| check::document(&text).unwrap());
        assert!(
            after.routes[2].reserved_fields.iter().any(|name| name == "x-user"),
            "{protected} and {public}"
        );
        assert!(!crate::access::find_openings(&before, &after).is_empty(), "{protected} and {public}");
    }
}
