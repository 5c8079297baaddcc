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
            let budget = "api__rate__client_ip__1s".to_owned();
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
    assert_eq!(document.budgets["api:rate:global:1s"].on_partition, OnPartition::Share);
}

#[test]
fn a_budget_inside_a_route_keeps_its_name_when_other_limits_are_inserted_before_it() {
    let rates = |limits: &[&str]| {
        let policies: Vec<_> = limits.iter().map(|own| format!("{{ rate_limit: {{ {own} }} }}")).collect();
        let text = format!("routes: [{{ name: a, respond: {{}}, policies: [{}] }}]", policies.join(", "));
        let budgets = check::document(&text).unwrap().budgets;
        budgets.into_iter().map(|(name, budget)| format!("{name}={}", budget.rate)).collect::<Vec<_>>()
    };
    let daily = "rate: 9, per: 24h, key: 'header:X-Team'";
    assert_eq!(rates(&[daily]), ["a:rate:header-X-Team:24h=9"]);
    assert_eq!(
        rates(&["rate: 2, per: 1s, enforce: false", "rate: 1", daily]),
        ["a:rate:global:1s=1", "a:rate:global:1s:2=2", "a:rate:header-X-Team:24h=9"]
    );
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
fn a_mistaken_short_form_gets_a_suggestion_that_works() {
    for (keys, suggestion) in [
        ("service: 127.0.0.1", "\"127.0.0.1:8080\""),
        ("service: localhost", "\"localhost:8080\""),
        ("service: 'a:80,b:80'", "under `endpoints`"),
        ("respond: {}, policies: [{ compress: }]", "give `compress` a value"),
    ] {
        let found = messages(&format!("routes: [{{ name: a, {keys} }}]"));
        assert!(found.len() == 1 && found[0].contains(suggestion), "{found:?}");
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

/// Writes routes such as `api a 1`, which has the name `api`, the host `a.test`, the address `b1:80`, and a secret.
fn routes_with_secrets(routes: &str, secrets: [&str; 2]) -> String {
    let route = |(route, secret): (&str, &str)| {
        let [name, host, backend] = route.split(' ').collect::<Vec<_>>()[..] else { panic!("{route}") };
        let policy = format!("{{ request_headers: {{ set: {{ Authorization: \"{secret}\" }} }} }}");
        format!(
            "  - {{ name: {name}, match: {{ host: {host}.test }}, service: b{backend}:80, policies: [{policy}] }}\n"
        )
    };
    format!("routes:\n{}", routes.split(", ").zip(secrets).map(route).collect::<String>())
}

#[test]
fn a_redacted_secret_follows_its_route_or_is_not_restored() {
    let current = routes_with_secrets("r a 1, s b 2", ["of-r", "of-s"]);
    for (edited, expected) in [
        ("new a 1, s b 2", ["of-r", "of-s"]),
        ("new c 1, s b 2", ["***", "of-s"]),
        ("new a 2, s b 2", ["***", "of-s"]),
        ("s b 2, r c 3", ["of-s", "of-r"]),
        ("s b 2", ["of-s", ""]),
        ("s b 2, new c 3", ["of-s", "***"]),
        ("s a 1, r b 2", ["***", "***"]),
        ("r b 1, s a 2", ["***", "***"]),
        ("r b 2", ["***", ""]),
        ("r a 2", ["***", ""]),
        ("r c 1", ["***", ""]),
    ] {
        let text = routes_with_secrets(edited, ["***"; 2]);
        assert_eq!(keep_secrets(&text, &current), routes_with_secrets(edited, expected), "{edited}");
    }
    let refusal = messages(&routes_with_secrets("r b 2", ["***"; 2])).concat();
    assert!(refusal.contains("only one route with secrets at a time"), "{refusal}");
}

#[test]
fn a_redacted_route_cannot_pass_for_a_removed_route() {
    let key =
        |hash: &str| format!("policies: [{{ api_key: {{ keys: [{{ name: ann, sha256: \"{hash}\" }}] }} }}]");
    let token = |value: &str| format!("match: {{ headers: {{ X-Token: \"{value}\" }} }}");
    let (old, new, hidden) = (key("aa11"), key("bb22"), key("***"));
    for (removed, other, edited) in [
        (
            format!("listeners: [int], {old}"),
            format!("listeners: [web], {new}"),
            format!("name: r, listeners: [web], {hidden}"),
        ),
        (
            old.clone(),
            format!("match: {{ host: staging }}, timeout: 1s, {new}"),
            format!("name: r, timeout: 1s, {hidden}"),
        ),
        (format!("{}, {old}", token("of-r")), token("of-s"), format!("name: s, {}, {hidden}", token("***"))),
    ] {
        let current = format!(
            "routes: [{{ name: r, service: 'a:80', {removed} }}, {{ name: s, service: 'a:80', {other} }}]"
        );
        let edited = format!("routes: [{{ service: 'a:80', {edited} }}]");
        assert_eq!(keep_secrets(&edited, &current), edited);
    }
}

#[test]
fn redacted_routes_survive_sorted_keys_and_other_settings_and_a_diff_shows_their_rotated_secrets() {
    let current = routes_with_secrets("r a 1, s b 2", ["of-r", "of-s"]);
    let edit = |text: &str| text.replace("service:", "timeout: 1s, service:");
    assert_eq!(keep_secrets(&edit(&redact(&current)), &current), edit(&current));
    let patch = |text: &str| text.replace("a.test", "c.test").replace("name: s", "part: shop, name: s");
    assert_eq!(keep_secrets(&patch(&redact(&current)), &current), patch(&current));

    let route = |first: &str, second: &str| {
        format!("routes: [{{ name: a, policies: [{{ jwt: {{ {first} }} }}, {{ jwt: {{ {second} }} }}] }}]")
    };
    let current = route("secret: one, issuer: a", "secret: two, issuer: b");
    let sorted = route("issuer: a, secret: '***'", "issuer: b, secret: '***'");
    assert_eq!(keep_secrets(&sorted, &current), route("issuer: a, secret: one", "issuer: b, secret: two"));
    let rotated = route("secret: three, issuer: a", "secret: four, issuer: b");
    assert_eq!(diff_documents(("old", &current), ("new", &rotated)).unwrap().matches("(changed)").count(), 2);
}

#[test]
fn a_redacted_policy_that_is_copied_to_another_route_does_not_get_the_secret_of_that_route() {
    let routes = |issuer: &str, [first, second]: [&str; 2]| {
        let jwt = |issuer: &str, secret: &str| {
            format!("policies: [{{ jwt: {{ issuer: {issuer}, secret: \"{secret}\" }} }}]")
        };
        format!("routes: [{{ name: r, {} }}, {{ name: s, {} }}]", jwt("staff", first), jwt(issuer, second))
    };
    let current = routes("partner", ["of-r", "of-s"]);
    assert_eq!(keep_secrets(&routes("other", ["***"; 2]), &current), routes("other", ["of-r", "of-s"]));
    assert_eq!(keep_secrets(&routes("staff", ["***"; 2]), &current), routes("staff", ["of-r", "***"]));
}

#[test]
fn a_redacted_secret_follows_its_policy_or_is_not_restored() {
    let route = |policies: &[(&str, &str)]| {
        let jwt = |(issuer, secret): &(&str, &str)| {
            format!("{{ jwt: {{ issuer: {issuer}, secret: \"{secret}\" }} }}")
        };
        format!(
            "routes: [{{ name: a, policies: [{}] }}]",
            policies.iter().map(jwt).collect::<Vec<_>>().join(", ")
        )
    };
    let current = route(&[("a", "of-a"), ("b", "of-b")]);
    for expected in [
        &[("b", "of-b"), ("a", "of-a")][..],
        &[("b", "of-b")],
        &[("c", "of-b"), ("a", "of-a")],
        &[("c", "***")],
        &[("c", "***"), ("d", "***")],
    ] {
        let edited: Vec<_> = expected.iter().map(|(issuer, _)| (*issuer, "***")).collect();
        assert_eq!(keep_secrets(&route(&edited), &current), route(expected));
    }
}

#[test]
fn a_named_policy_that_moves_into_its_route_does_not_get_the_secret_of_a_removed_route() {
    let jwt = |issuer: &str, secret: &str| format!("{{ jwt: {{ issuer: {issuer}, secret: \"{secret}\" }} }}");
    let route = |name: &str, path: &str, policy: &str| {
        format!("{{ name: {name}, match: {{ path: /{path} }}, service: 'a:80', policies: [{policy}] }}")
    };
    let current = format!(
        "policies: {{ staff: {} }}\nroutes: [{}, {}]",
        jwt("staff", "of-staff"),
        route("demo", "demo", &jwt("demo", "of-demo")),
        route("admin", "admin", "staff")
    );
    for (name, path, issuer) in
        [("admin", "admin", "staff"), ("new", "admin", "staff"), ("admin", "demo", "demo")]
    {
        let edited = format!("routes: [{}]", route(name, path, &jwt(issuer, "***")));
        assert_eq!(keep_secrets(&edited, &current), edited);
    }
}

#[test]
fn a_redacted_policy_is_identified_by_its_kinds_with_secrets() {
    let policy = |first: &str, header: &str, secret: &str| {
        format!("{{ {first}request_headers: {{ set: {{ Authorization: \"{secret}\", {header}: a }} }} }}")
    };
    let route = |policies: &str| format!("routes: [{{ name: a, policies: [{policies}] }}]");
    let (one, two) = (policy("strip_prefix: /a, ", "X-One", "of-one"), policy("", "X-Two", "of-two"));
    let edited = route(&policy("", "X-One", "***"));
    assert_eq!(keep_secrets(&edited, &route(&one)), route(&policy("", "X-One", "of-one")));
    assert_eq!(keep_secrets(&edited, &route(&format!("{one}, {two}"))), edited);
}

#[test]
fn a_team_keeps_what_an_administrator_has_written_when_generated_names_change() {
    let part = |name: &str, hosts: &str, file: &str| {
        let policy = format!("{{ basic_auth: {{ users_file: {file} }}, rate_limit: {{ rate: 5 }} }}");
        format!(
            "routes: [{{ name: {name}, match: {{ host: [{hosts}], path: /a }}, service: 10.0.0.9:7070, policies: [{policy}] }}]"
        )
    };
    let is_allowed = |written: String, edited: String| {
        let (text, _) = replace_part(PLATFORM, "shop", &written, &Rights::All).unwrap().unwrap();
        replace_part(&text, "shop", &edited, &team_rights()).is_ok()
    };
    assert!(is_allowed(part("a", "a.test", "/users"), part("b", "a.test", "/users")));
    assert!(!is_allowed(part("a", "a.test", "/users"), part("b", "a.test", "/other")));
    let with_header = |value: &str, other: &str| {
        let granted =
            format!("service: search, policies: [{{ request_headers: {{ set: {{ X-User: {value} }} }} }}]");
        let other = format!(
            "name: {other}, match: {{ host: b.test }}, respond: {{}}, policies: [{{ compress: {{}} }}]"
        );
        format!("routes: [{{ name: a, match: {{ host: a.test }}, {granted} }}, {{ {other} }}]")
    };
    assert!(is_allowed(with_header("ann", "b"), with_header("ann", "c")));
    assert!(!is_allowed(with_header("ann", "b"), with_header("root", "b")));
    assert!(is_allowed(part("a", "a.test, admin.test", "/users"), part("a", "admin.test", "/users")));
    let granted = part("a", "admin.test", "/users");
    assert!(is_allowed(
        granted.clone(),
        granted.replace("basic_auth: { users_file: /users }", "compress: {}")
    ));
    assert!(!is_allowed(part("a", "a.test, b.test", "/users"), part("a", "admin.test", "/users")));
}

#[test]
fn a_changed_generated_name_is_no_new_destination_of_a_stored_secret() {
    let text = "routes: [{ name: a, service: 10.0.0.5:80, policies: [{ request_headers: { set: { X-Key: '${secret:key}' } } }] }]";
    for (from, to, is_redirected) in [
        ("name: a", "name: b", false),
        ("policies: [", "policies: [{ request_headers: { remove: [X-Debug] } }, ", false),
        ("name: a", "name: b, part: shop", true),
        ("name: a, service: 10.0.0.5", "name: b, service: 10.0.0.6", true),
    ] {
        let edited = text.replace(from, to);
        let documents = [text, &edited].map(|text| check::document(text).unwrap());
        let before = SecretDestinations::new(text, &documents[0]);
        let redirected = SecretDestinations::new(&edited, &documents[1]).redirected_since(&before);
        assert_eq!(redirected.is_some(), is_redirected, "{to}");
    }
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
        ("service: a:80", "service: app, subset: { tag: v2 }"),
        ("service: found, subset: { tag: v1 }", "service: found"),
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
