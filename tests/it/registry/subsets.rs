//! Routes, splits and services select registered instances by their tags and metadata.

use std::{collections::BTreeSet, time::Duration};

use gogate::config::check;
use serde_json::{Value, json};

use crate::harness::{TestCluster, TestService, eventually, get, json};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn subset_routing_follows_instance_changes() {
    let cluster = TestCluster::start(1);
    let [fixed, one, two, three] = ["fixed", "one", "two", "three"].map(TestService::start);
    let register = |name: &str, id: &str, service: &TestService, tag: &str, zone: &str| {
        let instance = json!({
            "id": id, "name": name, "address": service.address.to_string(), "ttl": "0s",
            "tags": [tag, "http"], "metadata": { "zone": zone },
        });
        cluster.register_from_json(0, &instance.to_string());
    };
    let reaches = |path: &str, expected: &[&str]| {
        eventually(TIMEOUT, &format!("{path} reaches {expected:?}"), || {
            let responses = (0..12).map(|_| get(cluster.web(0), path).unwrap());
            let responders = responses.map(|response| {
                if response.status == 200 { response.text() } else { response.status.to_string() }
            });
            let responders: BTreeSet<String> = responders.collect();
            if responders.iter().eq(BTreeSet::from_iter(expected)) {
                Ok(())
            } else {
                Err(format!("{responders:?}"))
            }
        });
    };
    register("api", "one", &one, "v1", "1");
    register("api", "two", &two, "v2", "1");
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }}, near: {{ subset: {{ metadata: {{ zone: 1 }} }} }} }}
routes:
  - {{ name: all, match: {{ path: /all }}, service: api }}
  - {{ name: new, match: {{ path: /new }}, service: api, subset: {{ tag: v2 }} }}
  - {{ name: near, match: {{ path: /near }}, service: near }}
  - {{ name: both, match: {{ path: /both }}, service: near, subset: {{ tag: v2 }} }}
  - name: split
    match: {{ path: /split }}
    split:
      - {{ service: api, subset: {{ tag: v1 }}, weight: 1 }}
      - {{ service: api, subset: {{ tag: v2, metadata: {{ zone: '2' }} }}, weight: 1 }}
",
        fixed.address
    );
    eventually(TIMEOUT, "it is applied", || {
        match json(cluster.admin(0), "PUT", "/v1/config?timeout=20s", &document) {
            (200, _) => Ok(()),
            (_, response) => Err(response.to_string()),
        }
    });
    reaches("/new", &["two"]);
    register("api", "three", &three, "v2", "2");
    reaches("/all", &["fixed", "one", "two", "three"]);
    reaches("/new", &["two", "three"]);
    reaches("/split", &["one", "three"]);
    // Register the instance again with only its tag changed.
    register("api", "two", &two, "v1", "1");
    reaches("/new", &["three"]);
    assert_eq!(cluster.cli(None, &["service", "deregister", "three"]).0, Some(0));
    reaches("/new", &["503"]);

    register("near", "a", &one, "v1", "1");
    register("near", "b", &two, "v2", "1");
    register("near", "c", &three, "v2", "2");
    reaches("/near", &["one", "two"]);
    reaches("/both", &["two"]);
    let backends = get(cluster.admin(0), "/v1/backends").unwrap().json();
    let names: Vec<&Value> =
        backends["services"].as_array().unwrap().iter().map(|service| &service["name"]).collect();
    assert!(names.contains(&&json!("api[v2,zone=2]")), "{names:?}");
}

#[test]
fn invalid_subsets_are_rejected() {
    let many = (0..65).map(|tag| {
        format!("{{ name: r{tag}, match: {{ path: /{tag} }}, service: a, subset: {{ tag: {tag} }} }}")
    });
    for (routes, expected) in [
        ("{ name: r, service: a, subset: {} }".to_owned(), "it selects all instances"),
        ("{ name: r, respond: {}, subset: { tag: x } }".to_owned(), "`subset` requires `service`"),
        ("{ name: r, service: 'a[x]' }".to_owned(), "cannot be a name"),
        (many.collect::<Vec<_>>().join(", "), "more than 64 subsets"),
    ] {
        let problems = check::document(&format!("services: {{ a: }}\nroutes: [{routes}]")).unwrap_err();
        assert!(problems[0].problem.contains(expected), "{problems:?}");
    }
}

#[test]
fn a_split_may_repeat_a_subset() {
    let share = "{ service: a, subset: { tag: x }, weight: 1 }";
    let text = format!("services: {{ a: }}\nroutes: [{{ name: r, split: [{share}, {share}] }}]");
    assert_eq!(check::document(&text).err(), None);
}

#[test]
fn identity_headers_are_reserved_on_routes_to_subsets() {
    let text = "services: { a: }
policies: { login: { basic_auth: { users_file: /users } } }
routes:
  - { name: open, match: { path: /open }, service: a, subset: { tag: x } }
  - { name: closed, service: a, policies: [login] }";
    assert_eq!(check::document(text).unwrap().routes[0].reserved_fields[..], ["x-user"]);
}
