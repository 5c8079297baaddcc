//! Makes random changes on a node, and sends requests without credentials after each. If a refused request has become admitted, the
//! change must have reported the route that now serves that request.
//!
//! `CHANGES=5000` makes a longer run, and `--nocapture` shows the share of reports for which no such request was found.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use crate::{
    authentication::jwt::SECRET,
    configuration::rollouts::put,
    harness::{self, Connection, TestCluster},
};

const ROUTES_MAX: usize = 6;
const HOSTS: [&str; 4] = ["a.shop.test", "b.shop.test", "x.a.shop.test", "other.test"];
const PATHS: [&str; 7] = ["/c", "/a", "/a/c", "/a/b", "/a/b/c", "/a/x.php", "/x.php"];
const CLIENTS: [&str; 3] = ["10.0.0.1", "10.0.1.1", "192.0.2.1"];

fn pick(rng: &mut StdRng, choices: &Value) -> Value {
    choices.as_array().unwrap().choose(rng).unwrap().clone()
}

fn random_conditions(rng: &mut StdRng) -> Value {
    let kinds = [
        json!([{}, {}, { "host": "a.shop.test" }, { "host": "*.shop.test" }, { "host": "*.shop.test", "one_level": true }, { "host_regex": "a[.].*" }]),
        json!([{}, { "path_prefix": "/a" }, { "path_prefix": "/a/b" }, { "path": "/a/b" }, { "path_regex": ".*[.]php" }, { "path_regex": "/a/[^/]+" }]),
        json!([{}, {}, {}, { "methods": ["GET"] }, { "methods": ["POST"] }, { "headers": { "x-beta": "1" } }, { "not": [{ "path_prefix": "/a/b" }] }]),
        json!([{}, {}, {}, {}, {}, { "priority": 1 }, { "priority": 2 }, { "path_rank": 3 }, { "path_rank": 20000 }]),
    ];
    Value::Object(kinds.iter().flat_map(|choices| pick(rng, choices).as_object().unwrap().clone()).collect())
}

fn random_policy(rng: &mut StdRng, name: &str) -> Value {
    let mut policy = match name {
        "addresses" => pick(
            rng,
            &json!([{ "ip_allow": ["10.0.0.0/24"] }, { "ip_allow": ["10.0.0.0/16"] }, { "ip_deny": ["10.0.1.0/24"] }]),
        ),
        _ => json!({ "jwt": pick(rng, &json!([{}, {}, { "optional": true }, { "skip_paths": ["/a/*"] }])) }),
    };
    if let Some(jwt) = policy.get_mut("jwt") {
        (jwt["algorithms"], jwt["secret"]) = (json!(["HS256"]), json!(SECRET));
    }
    policy
}

/// Returns the part after one random edit, which may make it invalid.
fn edited(mut part: Value, rng: &mut StdRng, name: &str) -> Value {
    let policies =
        pick(rng, &json!([[], [], [], ["addresses"], ["token"], ["either"], ["addresses", "token"]]));
    let routes = part["routes"].as_array_mut().unwrap();
    let [one, other] = [(); 2].map(|()| rng.random_range(0..routes.len()));
    match rng.random_range(0..8) {
        0..3 if routes.len() < ROUTES_MAX => {
            let respond = json!({ "status": if rng.random_ratio(1, 8) { 403 } else { 200 }, "body": name });
            routes.insert(one, json!({ "name": name, "match": random_conditions(rng), "respond": respond, "policies": policies }));
        }
        0..3 => drop(routes.remove(one)),
        3 => routes.swap(one, other),
        4 | 5 => routes[one]["match"] = random_conditions(rng),
        6 => routes[one]["policies"] = policies,
        _ => {
            let name = *["addresses", "token"].choose(rng).unwrap();
            part["policies"][name] = random_policy(rng, name);
        }
    }
    part
}

/// Returns the status and the body for each combination of the values that the routes distinguish.
fn responses(connection: &mut Connection) -> Vec<(u16, String)> {
    let targets = HOSTS.into_iter().flat_map(|host| PATHS.map(|path| (host, path)));
    let requests = targets.flat_map(|target| {
        [("GET", "0"), ("GET", "1"), ("POST", "0"), ("POST", "1")].map(|kind| (target, kind))
    });
    let send = |(((host, path), (method, beta)), client)| {
        let response = connection
            .call(method, path, &[("Host", host), ("x-beta", beta), ("x-forwarded-for", client)], "")
            .unwrap();
        (response.status, response.text())
    };
    requests.flat_map(|request| CLIENTS.map(|client| (request, client))).map(send).collect()
}

fn reported_routes(applied: &Value) -> BTreeSet<&str> {
    applied["opens"]
        .as_array()
        .unwrap()
        .iter()
        .map(|own| own.get("served_by").unwrap_or(&own["route"]).as_str().unwrap())
        .collect()
}

#[test]
fn every_change_that_admits_a_refused_request_is_reported() {
    let changes = std::env::var_os("CHANGES").map_or(240, |count| count.to_string_lossy().parse().unwrap());
    let (cluster, rng) = (TestCluster::start(1), &mut StdRng::seed_from_u64(1));
    let shared = json!({
        "listeners": { "web": { "address": "127.0.0.1:0" } },
        "trusted_proxies": ["127.0.0.1"],
        "plans": { "free": {} },
        "policies": {
            "office": { "ip_allow": ["10.0.0.0/24"] },
            "keys": { "api_key": { "consumers": true } },
            "either": { "any_of": ["office", "keys"] },
        },
    });
    let policies =
        json!({ "addresses": random_policy(rng, "addresses"), "token": random_policy(rng, "token") });
    let mut part =
        json!({ "policies": policies, "routes": [{ "name": "first", "respond": { "body": "first" } }] });
    put(&cluster, "", &shared.to_string());
    put(&cluster, "/parts/team", &part.to_string());
    let mut connection = Connection::open(cluster.web(0)).unwrap();
    let (mut before, mut reports, mut needless) = (responses(&mut connection), 0, 0);
    for number in 0..changes {
        let next = edited(part.clone(), rng, &format!("r{number}"));
        // The dry run compares the whole documents, and the change itself compares excerpts from the index.
        let mut whole = shared.clone();
        whole["routes"] = next["routes"].clone();
        whole["policies"].as_object_mut().unwrap().extend(next["policies"].as_object().unwrap().clone());
        let (status, preview) =
            harness::json(cluster.admin(0), "PUT", "/v1/config?dry_run&timeout=60s", &whole.to_string());
        if status == 422 {
            continue;
        }
        let applied = cluster.write_once(0, "PUT", "/v1/config/parts/team", &next.to_string(), &[200]);
        let after = responses(&mut connection);
        let admitted =
            before.iter().zip(&after).filter(|(old, new)| matches!((old.0, new.0), (401 | 403, 200)));
        let opened: BTreeSet<_> = admitted.map(|(_, (_, route))| route.as_str()).collect();
        for report in [&preview, &applied] {
            assert!(
                opened.is_subset(&reported_routes(report)),
                "change {number} opens {opened:?}:\n{part}\n{next}\n{report}"
            );
        }
        if !reported_routes(&applied).is_empty() {
            (reports, needless) = (reports + 1, needless + usize::from(opened.is_empty()));
        }
        (part, before) = (next, after);
    }
    println!(
        "{reports} of {changes} changes were reported, and {needless} of these admitted no further request without credentials"
    );
    assert!(reports > changes / 10 && needless < reports / 2, "{needless} of {reports}");
}
