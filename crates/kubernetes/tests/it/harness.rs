//! Builds a snapshot with one Gateway, and inspects its translation.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
};

use gogate_kubernetes::{
    resources::{Change, GATEWAY_GROUP, Kind, ObjectId, QualifiedName, Snapshot},
    settings::Settings,
    translate::{Translation, Translator},
};
use regex::Regex;
use serde_json::{Value, json};

pub struct Cluster {
    pub snapshot: Snapshot,
    pub settings: Settings,
    objects_created: u32,
}

impl Cluster {
    /// Has the Gateway `shop/edge` with an HTTP listener, and the Services `shop/old` and `shop/new`.
    pub fn new() -> Self {
        let mut cluster =
            Self { snapshot: Snapshot::default(), settings: Settings::default(), objects_created: 0 };
        cluster.add(Kind::GatewayClass, "/gogate", "spec: { controllerName: gogate.dev/gateway-controller }");
        cluster.gateway("shop/edge", "[{ name: web, protocol: HTTP, port: 80 }]");
        for name in ["shop/old", "shop/new"] {
            cluster.add(Kind::Service, name, "spec: { ports: [{ name: http, port: 80 }] }");
        }
        cluster
    }

    /// Adds an object that is newer than all earlier objects.
    pub fn add(&mut self, kind: Kind, name: &str, yaml: &str) -> Change {
        let mut object: Value = serde_saphyr::from_str(yaml).unwrap();
        let name = id(kind, name).name;
        self.objects_created += 1;
        object["metadata"]["namespace"] = json!(name.namespace);
        object["metadata"]["name"] = json!(name.name);
        if object["metadata"]["creationTimestamp"].is_null() {
            object["metadata"]["creationTimestamp"] =
                json!(format!("{}-01-01T00:00:00Z", 2000 + self.objects_created));
        }
        self.snapshot.insert(kind, serde_json::from_value(object).unwrap()).unwrap()
    }

    pub fn gateway(&mut self, name: &str, listeners: &str) {
        self.add(
            Kind::Gateway,
            name,
            &format!("spec: {{ gatewayClassName: gogate, listeners: {listeners} }}"),
        );
    }

    pub fn route(&mut self, name: &str, rules: &str) {
        self.add(
            Kind::HttpRoute,
            name,
            &format!("spec: {{ parentRefs: [{{ name: edge, namespace: shop }}], rules: {rules} }}"),
        );
    }

    pub fn tls_secret(&mut self, name: &str) {
        let pair = rcgen::generate_simple_self_signed(["shop.test".to_owned()]).unwrap();
        let data = json!({ "tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem(), "ca.crt": pair.cert.pem() });
        self.add(Kind::Secret, name, &json!({ "stringData": data }).to_string());
    }

    /// Allows objects of the kind `from` in the namespace `shop` to use objects of the kind `to` in `namespace`.
    pub fn grant(&mut self, namespace: &str, from: &str, to: &str) {
        let spec = json!({ "from": [{ "group": GATEWAY_GROUP, "kind": from, "namespace": "shop" }], "to": [{ "group": "", "kind": to }] });
        self.add(Kind::ReferenceGrant, &format!("{namespace}/grant"), &json!({ "spec": spec }).to_string());
    }

    /// Translates all objects with the shared policy `login`, and checks that the document is valid.
    pub fn translate(&self) -> Translation {
        let shared_policies = &BTreeSet::from(["login".to_owned()]);
        Translator { snapshot: &self.snapshot, settings: &self.settings, shared_policies }
            .translate_offline()
            .unwrap()
    }

    pub fn status(&self, kind: Kind, name: &str) -> Value {
        self.translate().feedback.statuses[&id(kind, name)].patch(&Value::Null, "now").unwrap()
    }

    pub fn route_condition(&self, name: &str, r#type: &str) -> String {
        condition(&self.status(Kind::HttpRoute, name)["parents"][0], r#type)
    }

    pub fn document(&self) -> Value {
        self.translate().part.document.to_json()
    }

    /// Returns the gogate routes that were generated for an HTTPRoute.
    pub fn routes_of(&self, name: &str) -> Vec<Value> {
        let routes = self.document()["routes"].as_array().cloned().unwrap_or_default();
        routes.into_iter().filter(|route| is_named_after(&route["name"], name)).collect()
    }
}

/// Returns the seeds of a property test. `TENANT_SEEDS=1500 cargo test` sets their number for a longer run.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    0..option_env!("TENANT_SEEDS").map_or(default, |number| number.parse().unwrap())
}

/// Compiles each expression only once, because compiling is slow without optimisation.
pub fn is_match(regex: &str, path: &str) -> bool {
    thread_local!(static COMPILED: RefCell<HashMap<String, Regex>> = RefCell::default());
    COMPILED.with_borrow_mut(|compiled| {
        compiled
            .entry(regex.to_owned())
            .or_insert_with(|| Regex::new(&format!("^(?:{regex})$")).unwrap())
            .is_match(path)
    })
}

/// Returns the rank of a route's `match` among those of one host, or `None` if a request for `path` does not meet its paths.
pub fn rank_for_path(conditions: &Value, path: &str) -> Option<(Option<u64>, (usize, usize))> {
    let specificity = match ["path", "path_prefix", "path_regex"].map(|key| conditions[key].as_str()) {
        [Some(exact), ..] => (exact == path).then_some(10_000),
        [_, Some(prefix), _] => format!("{path}/").starts_with(&format!("{prefix}/")).then_some(prefix.len()),
        [.., Some(regex)] => is_match(regex, path).then_some(1),
        _ => Some(0),
    };
    let mut exclusions = conditions["not"].as_array().into_iter().flatten();
    let is_excluded =
        exclusions.any(|excluded| !has_other_conditions(excluded) && rank_for_path(excluded, path).is_some());
    let own_rank = specificity.map(|own| if conditions["path_regex"].is_null() { own } else { 0 })?;
    let rank = own_rank.max(conditions["path_rank"].as_u64().unwrap_or(0) as usize);
    (!is_excluded).then_some((conditions["priority"].as_u64(), (rank, specificity?)))
}

/// Returns whether a `match` needs more than a plain GET request.
fn has_other_conditions(conditions: &Value) -> bool {
    ["methods", "headers", "headers_regex"].iter().any(|key| !conditions[key].is_null())
}

pub fn id(kind: Kind, name: &str) -> ObjectId {
    let (namespace, name) = name.split_once('/').unwrap();
    ObjectId { kind, name: QualifiedName::new(namespace, name) }
}

pub fn is_named_after(entry: &Value, object: &str) -> bool {
    entry.as_str().is_some_and(|name| name.starts_with(&format!("k8s.{}.", object.replace('/', "."))))
}

/// Returns the status and reason of a condition, such as `False RefNotPermitted`.
pub fn condition(status: &Value, r#type: &str) -> String {
    let found = status["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .find(|condition| condition["type"] == r#type)
        .unwrap();
    format!("{} {}", found["status"].as_str().unwrap(), found["reason"].as_str().unwrap())
}

pub fn only_entry(section: &Value) -> &Value {
    let entries = section.as_object().unwrap();
    assert_eq!(entries.len(), 1, "{section}");
    entries.values().next().unwrap()
}
