//! Applies random sequences of changes to parts through the document's index, and compares every step with validating and
//! compiling the whole document.

use std::collections::{BTreeMap, BTreeSet};

use gogate_config::{
    Problem, check,
    incremental::{DocumentIndex, PartContent, PartUpdate, TextSplice, Validation},
    named_parts::{Entries, Limited, PartPatch, Rights, replace_part, text_of_part},
    tokens::PartGrant,
};
use http::{HeaderMap, Method};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Map, Value, json};

use crate::routing::{
    action::Action,
    route_match::{LookupResult, MatchRequest},
    table::RoutingTable,
};

const SEQUENCES: u64 = 24;
const CHANGES_PER_SEQUENCE: usize = 60;

const PARTS: [&str; 3] = ["a", "b", "c"];
const SECTIONS: [&str; 4] = ["services", "routes", "policies", "budgets"];
const HOSTS: [&str; 7] = ["a.test", "b.test", "c.test", "x.a.test", "*.a.test", "*.test", ""];
const PATHS: [&str; 5] = ["/", "/one", "/one/", "/one/two", "/two"];

const BASE: &str = r#"# The default part.
listeners:
  web: { address: "127.0.0.1:1", policies: [everywhere] }
  other: { address: "127.0.0.1:2" }
services:
  # Teams may use this one.
  common: { endpoints: ["10.0.0.1:80"], shared: true, health_check: { path: /health } }
routes:
  - { name: own, match: { host: own.test }, service: common }
policies:
  everywhere: { request_id: {} }
  login:
    shared: true
    forward_auth: { service: common, response_headers: [X-User] }
budgets:
  common: { rate: 5 }
"#;

/// A node's state, which is changed without ever validating the whole document unless the index declines.
struct Node {
    text: String,
    index: DocumentIndex,
    table: RoutingTable,
}

/// Generates entries from few names, hosts and paths, so that they often refer to each other and conflict.
struct Generator<'a> {
    rng: &'a mut StdRng,
    part: &'a str,
    has_short_forms: bool,
}

impl Generator<'_> {
    fn pick<'t>(&mut self, choices: &[&'t str]) -> &'t str {
        choices.choose(self.rng).unwrap()
    }

    fn own_name(&mut self, section: &str) -> String {
        let count = if section == "routes" { 8 } else { 2 };
        let part = if self.rng.random_ratio(1, 60) { self.pick(&PARTS) } else { self.part };
        format!("{part}-{section}-{}", self.rng.random_range(0..count))
    }

    fn reference(&mut self, section: &str, shared: &str) -> String {
        match self.rng.random_range(0..10) {
            0..3 => shared.to_owned(),
            3 => format!("{}-{section}-0", self.pick(&PARTS)),
            _ => self.own_name(section),
        }
    }

    fn service(&mut self) -> String {
        self.reference("services", "common")
    }

    /// Adds each of the `keys` to `entry` with a probability of one in `odds`.
    fn with_some(&mut self, mut entry: Value, odds: u32, keys: &Value) -> Value {
        for (key, value) in keys.as_object().unwrap().iter().filter(|_| self.rng.random_ratio(1, odds)) {
            entry[key] = value.clone();
        }
        entry
    }

    fn entry(&mut self, section: &str) -> Value {
        let entry = match section {
            "services" => {
                let address = format!("10.0.0.{}:80", self.rng.random_range(1..12));
                let keys = json!({ "health_check": {}, "sticky": { "cookie": "s" }, "shared": true, "send_proxy_protocol": "v1" });
                return self.with_some(json!({ "endpoints": [address] }), 3, &keys);
            }
            "routes" => return self.route(),
            "budgets" => {
                json!([{ "rate": self.rng.random_range(100..103) }, { "rate": 100, "key": "route" }])
            }
            _ => json!([
                { "rate_limit": { "budget": self.reference("budgets", "common") } },
                { "max_in_flight": 3, "shared": true },
                { "cors": { "origins": ["https://a.test"] } },
                { "cache": { "ignore_query": [self.pick(&["a", "b"])] } },
                { "forward_auth": { "service": self.service(), "response_headers": [self.pick(&["X-User", "X-Team"])] } },
                { "api_key": { "query": self.pick(&["k", "key"]), "keys": [{ "name": "k", "sha256": "0".repeat(64) }] } },
            ]),
        };
        entry.as_array().unwrap().choose(self.rng).unwrap().clone()
    }

    fn route(&mut self) -> Value {
        let own_host = format!("{}.test", self.part);
        let host = if self.rng.random_bool(0.6) { &own_host } else { self.pick(&HOSTS) };
        let mut conditions = match self.rng.random_range(0..8) {
            0 => json!({}),
            1 | 2 => json!({ "path_regex": self.pick(&["/one/.*", "/t.*", "/.*o", "/.*"]) }),
            3 | 4 => json!({ "path": self.pick(&PATHS) }),
            _ => json!({ "path_prefix": self.pick(&PATHS) }),
        };
        if !host.is_empty() {
            conditions["host"] = host.into();
        }
        let mut keys = json!({ "methods": ["GET"], "headers": { "X-A": "1" } });
        keys[self.pick(&["priority", "path_rank"])] = json!(self.rng.random_range(1..3) * 4);
        let route = match self.rng.random_range(0..8) {
            0 => json!({ "respond": {} }),
            1 => json!({ "split": [{ "service": self.service() }, { "service": "web.docker" }] }),
            2 => json!({ "service": self.service(), "subset": { "tag": self.pick(&["v1", "v2"]) } }),
            3 => json!({ "service": self.service(), "canary": { "service": self.service() } }),
            _ => json!({ "service": self.service() }),
        };
        let mut route = self.with_some(route, 5, &json!({ "listeners": ["other"] }));
        route["match"] = self.with_some(conditions, 4, &keys);
        if self.rng.random_bool(0.5) {
            route["policies"] = json!([self.reference("policies", "login")]);
        }
        match self.rng.random_range(0..9) {
            _ if !self.has_short_forms => {}
            0 => route["match"]["host"] = json!([own_host, self.pick(&HOSTS[..6])]),
            1 => route["policies"] = json!([self.entry("policies"), { "rate_limit": { "rate": 100 } }]),
            2 if route["service"].is_string() => {
                route["service"] = self.entry("services")["endpoints"][0].take();
            }
            _ => {}
        }
        route
    }

    /// Returns the arguments `set`, `remove` and `before` of a patch of the part `current`.
    fn patch(&mut self, current: &Value) -> PartPatch {
        let (mut set, mut remove, mut before) = (Map::new(), BTreeMap::new(), BTreeMap::new());
        for section in SECTIONS {
            if !self.rng.random_bool(if section == "routes" { 0.8 } else { 0.35 }) {
                continue;
            }
            let (name, mut entry) = (self.own_name(section), self.entry(section));
            if self.rng.random_ratio(1, 4) {
                remove.insert(section.to_owned(), vec![name]);
            } else if section == "routes" {
                let routes = current["routes"].as_array().map_or(&[][..], Vec::as_slice);
                let other = routes.choose(self.rng).map(|route| route["name"].as_str().unwrap().to_owned());
                before.extend(
                    other
                        .filter(|other| *other != name && self.rng.random())
                        .map(|other| (name.clone(), other)),
                );
                // Moving an unchanged route can change which route wins.
                let same = routes.iter().find(|route| route["name"] == name).filter(|_| self.rng.random());
                entry = same.cloned().unwrap_or(entry);
                entry["name"] = name.into();
                set.insert(section.into(), json!([entry]));
            } else {
                set.insert(section.into(), json!({ name: entry }));
            }
        }
        PartPatch::new(&Value::Object(set).to_string(), remove, before).unwrap()
    }
}

fn limited_rights(part: &str) -> Rights {
    let grant =
        PartGrant { name: part.into(), hosts: Vec::new(), services: Vec::new(), endpoints: Vec::new() };
    let (registered, addresses, container_hosts) = Default::default();
    Rights::Limited(Box::new(Limited {
        grant,
        registered,
        addresses,
        container_hosts,
        forbidden: Box::new(|_| None),
    }))
}

fn to_json(text: &str) -> Value {
    serde_json::from_str(&gogate_config::merge(text, &json!({})).unwrap()).unwrap()
}

/// Writes a part as YAML with a comment above each entry.
fn to_yaml(part: &Value) -> String {
    let mut text = String::new();
    for (section, entries) in part.as_object().unwrap() {
        text += &format!("{section}:\n");
        for route in entries.as_array().into_iter().flatten() {
            text += &format!("# A route.\n- {route}\n");
        }
        for (name, entry) in entries.as_object().into_iter().flatten() {
            text += &format!("    # About {name}.\n    {name}: {entry}\n");
        }
    }
    text
}

fn spliced(text: &str, splices: &[TextSplice]) -> String {
    let mut text = text.to_owned();
    splices.iter().rev().for_each(|(range, new)| text.replace_range(range.clone(), new));
    text
}

fn compile(text: &str, previous: &RoutingTable) -> RoutingTable {
    RoutingTable::compile(1, &check::stored_document(text).unwrap().0, &BTreeMap::new(), previous).unwrap()
}

/// Describes the route for every request, and everything else in a table that a change can affect.
fn describe(table: &RoutingTable) -> BTreeSet<String> {
    let routing = &*table.routing;
    let mut facts: BTreeSet<_> =
        table.upstreams.iter().map(|own| format!("{} is {:?}", own.name, own.service)).collect();
    facts.extend(
        routing.service_names().map(|name| format!("{name} is at {}", table.upstream(name).unwrap().name)),
    );
    facts.extend(routing.counted.iter().map(|labels| format!("metrics for {labels:?}")));
    facts.extend(routing.canaries.iter().map(|canary| format!("canary of {}", canary.route)));
    facts.extend(
        table.cluster_budgets().all().iter().map(|own| format!("{} is {:?}", own.name, own.budget())),
    );
    for route in routing.routes.iter() {
        let target = if let Action::Send(target) = &route.action { Some(target) } else { None };
        let target = target.map(|own| (&table.upstreams[own.upstream].name, &routing.counted[own.counted]));
        facts.insert(format!("{} reserves {:?} for {target:?}", route.name, route.reserved_fields));
    }
    let usage = &routing.policy_usage;
    let mut target = "/?k=1&key=2".parse().unwrap();
    routing.credentials.redact_query(&mut target);
    let counts = (routing.routes.iter().count(), routing.counted.iter().count(), routing.canaries.len());
    facts.insert(format!("{:?} {:?} {:?}", routing.budgets, usage.auth_services, usage.cache_query_filters));
    facts.insert(format!("{target} {} {:?} {counts:?}", routing.sends_proxy_protocol, routing.subsets));
    let with_header = HeaderMap::from_iter([("x-a".parse().unwrap(), "1".parse().unwrap())]);
    for (listener, routes) in &routing.indexes {
        facts.insert(format!("{listener} has uncertain preflights: {}", routes.has_uncertain_preflights));
        for host in ["a.test", "b.test", "c.test", "x.a.test", "y.a.test", "d.test", "other"] {
            for path in PATHS.into_iter().chain(["/one/x", "/too"]) {
                for (method, headers) in [(&Method::GET, &with_header), (&Method::POST, &HeaderMap::new())] {
                    let found =
                        match routes.index.find(&MatchRequest { host, path, query: None, method, headers }) {
                            LookupResult::Route(index) => {
                                let steps =
                                    routes.policies(index).map(|policies| policies.dependencies.len());
                                format!("{} with {steps:?} dependencies", routing.routes[index].name)
                            }
                            other => format!("{other:?}"),
                        };
                    facts.insert(format!("{listener} {method} {host}{path}: {found}"));
                }
            }
        }
    }
    facts
}

fn without_suggestions(problems: Vec<Problem>, has_lines: bool) -> BTreeSet<(usize, String, String)> {
    // If a wildcard covers the hosts of several parts, the message may name any of them. So it may if several parts have one address.
    let without_owner = |text: &str| {
        let text = text.split(" name a host of the part ").next().unwrap();
        text.split(", which is the service ").next().unwrap().to_owned()
    };
    problems
        .into_iter()
        .map(|own| (if has_lines { own.line } else { 0 }, own.path, without_owner(&own.problem)))
        .collect()
}

impl Node {
    fn new(text: String, previous: &RoutingTable) -> Self {
        let index = DocumentIndex::new(&text, &check::stored_document(&text).unwrap().0).unwrap();
        Self { table: compile(&text, previous), index, text }
    }

    /// Applies validated splices as every node of the cluster does.
    fn apply(&mut self, splices: &[TextSplice]) {
        let change = self.index.change(splices, Validation::Stored(&|_| Err(String::new()))).unwrap();
        assert!(self.table.can_apply(&change));
        self.table = self.table.with_change(1, &change, &BTreeMap::new()).unwrap();
        self.index.update(change.update);
        self.text = spliced(&self.text, splices);
        let (own, expected) =
            (describe(&self.table), describe(&compile(&self.text, &RoutingTable::default())));
        let differences: Vec<_> = own.symmetric_difference(&expected).collect();
        assert!(differences.is_empty(), "{differences:#?} after {splices:#?} in\n{}", self.text);
        assert_eq!(self.index.parts(), Entries::parse(&self.text).unwrap().parts());
    }
}

/// Makes one random change, and returns the kind of its outcome.
fn change_a_part(node: &mut Node, rng: &mut StdRng, has_short_forms: bool) -> &'static str {
    let part = *PARTS.choose(rng).unwrap();
    let current = to_json(&text_of_part(&node.text, part).unwrap());
    let patch = Generator { rng, part, has_short_forms }.patch(&current);
    let patched = patch.apply_to_part(&node.text, part).unwrap();
    let text = if rng.random() { to_yaml(&to_json(&patched)) } else { patched };
    let (is_patch, is_limited) = (rng.random(), rng.random_ratio(1, 4));
    let content = if is_patch { PartContent::Patch(&patch) } else { PartContent::Text(&text) };
    let rights = if is_limited { limited_rights(part) } else { Rights::All };
    let context =
        format!("the part {part} (patch: {is_patch}, limited: {is_limited})\n{text}\nin\n{}", node.text);
    match (node.index.change_part(part, content, &rights), replace_part(&node.text, part, &text, &rights)) {
        (None, expected) => {
            if let Ok(Some((whole, _))) = expected {
                *node = Node::new(whole, &node.table);
            }
            "declined"
        }
        (Some(Ok(None)), Ok(None)) => "unchanged",
        (Some(Err(problems)), Err(expected)) => {
            let [problems, expected] =
                [problems, expected].map(|problems| without_suggestions(problems, !is_patch));
            // The line numbers within the messages about a patch refer to the text that it produces.
            let paths = |problems: &BTreeSet<(_, String, _)>| {
                problems.iter().map(|own| own.1.clone()).collect::<Vec<_>>()
            };
            assert!(
                problems == expected || (is_patch && paths(&problems) == paths(&expected)),
                "{problems:#?} {expected:#?} {context}"
            );
            "refused"
        }
        (Some(Ok(Some(PartUpdate { splices, .. }))), Ok(Some((whole, _)))) => {
            assert_eq!(to_json(&spliced(&node.text, &splices)), to_json(&whole), "{context}");
            node.apply(&splices);
            let excerpt = node.index.text_without_other_parts(part).unwrap();
            assert_eq!(text_of_part(&excerpt, part), text_of_part(&node.text, part));
            "applied"
        }
        (Some(result), expected) => {
            panic!(
                "{:?} instead of {:?} for {context}",
                result.map(|own| own.is_some()),
                expected.map(|own| own.is_some())
            )
        }
    }
}

#[test]
fn random_changes_have_the_same_problems_and_routes_as_the_whole_document() {
    let mut outcomes: BTreeMap<_, u64> = BTreeMap::new();
    for seed in 0..SEQUENCES {
        let base = if seed % 2 == 0 { BASE.to_owned() } else { format!("{:#}\n", to_json(BASE)) };
        let (mut node, mut rng) = (Node::new(base, &RoutingTable::default()), StdRng::seed_from_u64(seed));
        for _ in 0..CHANGES_PER_SEQUENCE {
            *outcomes.entry(change_a_part(&mut node, &mut rng, false)).or_default() += 1;
        }
    }
    let count = |outcome| outcomes.get(outcome).copied().unwrap_or_default();
    println!("{outcomes:?}");
    assert!(
        count("applied").min(count("refused")) > (10 * SEQUENCES).max(3 * count("declined")),
        "{outcomes:?}"
    );
}

#[test]
fn changes_beside_short_forms_have_the_same_problems_and_routes_as_the_whole_document() {
    let mut applied_beside = 0;
    for seed in 0..SEQUENCES {
        let (mut node, mut rng) =
            (Node::new(BASE.to_owned(), &RoutingTable::default()), StdRng::seed_from_u64(seed));
        for _ in 0..CHANGES_PER_SEQUENCE {
            let has_generated = node.table.routing.service_names().any(|name| name.contains(':'));
            applied_beside +=
                usize::from(change_a_part(&mut node, &mut rng, true) == "applied" && has_generated);
        }
    }
    assert!(applied_beside > 20, "{applied_beside}");
}

/// Any edit of the text must either be declined, or have the same result as parsing the edited text.
#[test]
fn random_edits_of_lines_are_declined_or_understood() {
    const LINES: [&str; 12] = [
        "  new: { rate: 5 }\n",
        "  - { name: new, match: { host: a.test }, respond: {} }\n",
        "    shared: true\n",
        "  # A comment.\n",
        "      # An indented comment.\n",
        "\n",
        "  - name: block\n    respond:\n      body: |\n        text\n",
        "  new: &anchor {}\n",
        "    \"new\": {},\n",
        "    \"new\": {}\n",
        "    { \"name\": \"new\", \"respond\": {} },\n",
        "routes:\n",
    ];
    let (mut rng, mut understood) = (StdRng::seed_from_u64(1), 0);
    for round in 0..60 {
        let base = if round % 2 == 0 { BASE.to_owned() } else { format!("{:#}\n", to_json(BASE)) };
        let mut node = Node::new(base, &RoutingTable::default());
        for _ in 0..60 {
            let starts: Vec<usize> = node.text.match_indices('\n').map(|(offset, _)| offset + 1).collect();
            let first = rng.random_range(0..starts.len());
            let range = starts[first]..starts[(first + rng.random_range(0..2)).min(starts.len() - 1)];
            let splices = [(
                range,
                LINES.choose(&mut rng).filter(|_| rng.random_ratio(4, 5)).map_or("", |line| line).to_owned(),
            )];
            if node.index.change(&splices, Validation::Submitted).is_some() {
                let text = spliced(&node.text, &splices);
                assert!(check::document(&text).is_ok(), "{text}");
                node.apply(&splices);
                understood += 1;
            }
        }
    }
    assert!(understood > 200, "{understood}");
}
