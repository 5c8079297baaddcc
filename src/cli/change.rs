//! What a new gateway document changes, and what it leaves without endpoints: for whoever applies it.
//!
//! Invariant: nothing of a secret is compared or told; what cannot be found out is not worth a failure. Neighbour: `config`
//! prints it beside the node's response.

use std::collections::{BTreeMap, BTreeSet};

use gogate_api as api;
use serde_json::{Map, Value, json};

use super::{client::Client, fetch::get};
use crate::config::{
    self,
    document::{Document, declared_name},
    problem::nearest,
};

/// The sections whose entries have names, one and several.
const SECTIONS: [(&str, &str); 6] = [
    ("listeners", "listener"),
    ("routes", "route"),
    ("services", "service"),
    ("policies", "policy"),
    ("budgets", "budget"),
    ("certificates", "certificate"),
];

/// Names that a line lists.
const NAMES_MAX: usize = 10;

/// A document as names and values.
pub(super) struct Outline(Map<String, Value>);

// === impl Outline ===

impl Outline {
    /// None: the text is no document.
    pub(super) fn of(text: &str) -> Option<Self> {
        // A patch without a change.
        let json = config::merge(&config::redact(text), &json!({})).ok()?;
        match serde_json::from_str(&json).ok()? {
            Value::Object(sections) => Some(Self(sections)),
            _ => None,
        }
    }

    /// The entries of a section by name.
    fn entries(&self, section: &str) -> BTreeMap<String, &Value> {
        match self.0.get(section) {
            Some(Value::Object(entries)) => {
                entries.iter().map(|(name, value)| (name.clone(), value)).collect()
            }
            Some(Value::Array(routes)) => {
                let named = |route: &'_ Value| route["name"].as_str().map(str::to_owned);
                routes.iter().filter_map(|route| Some((named(route)?, route))).collect()
            }
            _ => BTreeMap::new(),
        }
    }

    /// `removes 1 listener, 4 routes; adds 1 service`, then the names of what is removed; empty: nothing that has a name.
    pub(super) fn changes_to(&self, new: &Self) -> String {
        let (mut removed, mut added, mut changed, mut names) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (section, one) in SECTIONS {
            let (old, new) = (self.entries(section), new.entries(section));
            let count = |count: usize| match count {
                1 => format!("1 {one}"),
                count => format!("{count} {section}"),
            };
            let gone: Vec<&str> =
                old.keys().filter(|name| !new.contains_key(*name)).map(String::as_str).collect();
            let more = new.keys().filter(|name| !old.contains_key(*name)).count();
            let others =
                old.iter().filter(|(name, value)| new.get(*name).is_some_and(|new| new != *value)).count();
            if !gone.is_empty() {
                removed.push(count(gone.len()));
                names.push(format!("{} {}", if gone.len() == 1 { one } else { section }, listed(&gone)));
            }
            added.extend((more > 0).then(|| count(more)));
            changed.extend((others > 0).then(|| count(others)));
        }
        let known: BTreeSet<&str> = SECTIONS.iter().map(|(section, _)| *section).collect();
        let others: BTreeSet<&String> = self.0.keys().chain(new.0.keys()).collect();
        let is_other =
            |key: &&&String| !known.contains(key.as_str()) && self.0.get(**key) != new.0.get(**key);
        changed.extend(others.iter().filter(is_other).map(|key| format!("`{key}`")));
        let parts = [("removes", removed), ("adds", added), ("changes", changed)];
        let parts = parts.iter().filter(|(_, list)| !list.is_empty());
        let mut told =
            parts.map(|(verb, list)| format!("{verb} {}", list.join(", "))).collect::<Vec<_>>().join("; ");
        if !names.is_empty() {
            told.push_str(&format!("\nremoved: {}", names.join("; ")));
        }
        told
    }
}

/// The services of routes that no request could be sent to, with the cause where instances have another name.
pub(super) async fn without_endpoints(
    client: &Client,
    old: Option<&Outline>,
    document: &Document,
) -> Vec<String> {
    let empty: Vec<(&String, Vec<&str>)> = document
        .services
        .iter()
        .filter(|(_, service)| service.endpoints.is_empty() && service.discover.is_none())
        .map(|(name, _)| {
            let routes = document
                .routes
                .iter()
                .filter(|route| route.services().any(|service| declared_name(service) == name));
            (name, routes.map(|route| route.name.as_str()).collect::<Vec<_>>())
        })
        .filter(|(_, routes)| !routes.is_empty())
        .collect();
    if empty.is_empty() {
        return Vec::new();
    }
    let Ok(instances) = get::<Vec<api::Instance<'_>>>(client, "/v1/services?stale=true").await else {
        return Vec::new();
    };
    let mut registered: BTreeMap<&str, usize> = BTreeMap::new();
    for instance in &instances {
        *registered.entry(&instance.name).or_default() += 1;
    }
    let before = old.map(|old| old.entries("services")).unwrap_or_default();
    let is_homeless = |name: &str| !document.services.contains_key(name);
    let lost: Vec<&str> =
        registered.keys().copied().filter(|name| is_homeless(name) && before.contains_key(*name)).collect();
    let others = || registered.keys().copied().filter(|name| is_homeless(name));
    let mut told = Vec::new();
    for (service, routes) in empty.iter().filter(|(service, _)| !registered.contains_key(service.as_str())) {
        let is_new = !before.contains_key(*service);
        let renamed = match lost[..] {
            [name] if is_new => Some(name),
            _ => nearest(service, others()),
        };
        told.push(match renamed {
            Some(name) => {
                let count = are(registered[name]);
                format!("`{service}` has no instance; {count} registered as `{name}`, which is not in this document")
            }
            None => format!(
                "`{service}` has no endpoint and no instance yet: {} respond with 503",
                of_routes(routes)
            ),
        });
    }
    told
}

fn are(count: usize) -> String {
    if count == 1 { "1 is".to_owned() } else { format!("{count} are") }
}

fn of_routes(names: &[&str]) -> String {
    format!("requests for {} {}", if names.len() == 1 { "route" } else { "routes" }, listed(names))
}

fn listed(names: &[&str]) -> String {
    let mut list = names.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    if names.len() > NAMES_MAX {
        list.push_str(&format!(" and {} more", names.len() - NAMES_MAX));
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_document_removes_is_told_first_and_by_name() {
        let old = "listeners: { web: { address: '127.0.0.1:80' }, inner: { address: '127.0.0.1:81' } }
services: { shop: {}, blog: {} }
routes: [{ name: a, service: shop }, { name: b, match: { path: /b }, service: blog }, { name: c, match: { path: /c }, service: blog }]
limits: { headers: 50 }
";
        let new = "{\"listeners\": {\"web\": {\"address\": \"127.0.0.1:80\"}}, \"services\": {\"shop\": {}, \"api\": {}, \"blog\": {}},
\"routes\": [{\"name\": \"a\", \"service\": \"api\"}]}";
        let [old, new] = [old, new].map(|text| Outline::of(text).unwrap());
        assert_eq!(
            old.changes_to(&new),
            "removes 1 listener, 2 routes; adds 1 service; changes 1 route, `limits`\nremoved: listener inner; routes b, c"
        );
        assert_eq!(new.changes_to(&new), "");
    }
}
