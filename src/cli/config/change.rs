//! Summarizes the changes made by `gogate config apply`, and warns about missing endpoints and sites.
//!
//! Secrets are never compared or printed. The summary is best effort and never makes the command fail.

use std::collections::{BTreeMap, BTreeSet};

use gogate_api::{self as api, internal as operations};
use gogate_config::{
    document::{Action, Document, FileSource, Route, declared_name},
    problem::nearest,
    written_name,
};
use serde_json::{Map, Value, json};

use crate::cli::{
    client::Client,
    fetch::{Request, get},
};

/// The document sections that contain named entries, as `(plural, singular)`.
const DOCUMENT_SECTIONS: [(&str, &str); 7] = [
    ("listeners", "listener"),
    ("routes", "route"),
    ("services", "service"),
    ("policies", "policy"),
    ("budgets", "budget"),
    ("plans", "plan"),
    ("certificates", "certificate"),
];

/// Maximum number of names printed in one list.
const PRINTED_NAMES_MAX: usize = 10;

/// A gateway document as untyped JSON, with its secrets redacted.
pub(super) struct RedactedDocument(Map<String, Value>);

impl RedactedDocument {
    /// Parses a gateway document and redacts its secrets. Returns `None` if the text is not a YAML or JSON
    /// mapping.
    pub(super) fn parse(text: &str) -> Option<Self> {
        // Merging an empty patch converts the YAML to JSON.
        let json = gogate_config::merge(&gogate_config::redact(text), &json!({})).ok()?;
        match serde_json::from_str(&json).ok()? {
            Value::Object(sections) => Some(Self(sections)),
            _ => None,
        }
    }

    pub(super) fn has_entry(&self, section: &str, name: &str) -> bool {
        self.section_entries(section).contains_key(name)
    }

    /// The entries of a section by name.
    fn section_entries(&self, section: &str) -> BTreeMap<String, &Value> {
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

    /// Returns a summary such as `removes 1 listener, 4 routes; adds 1 service`, followed by the names of the
    /// removed entries. The summary is empty if no entry differs.
    pub(super) fn summarize_changes_to(&self, new: &Self) -> String {
        let (mut removed, mut added, mut changed, mut names) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (section, one) in DOCUMENT_SECTIONS {
            let (old, new) = (self.section_entries(section), new.section_entries(section));
            let count = |count: usize| match count {
                1 => format!("1 {one}"),
                count => format!("{count} {section}"),
            };
            let removed_names: Vec<&str> =
                old.keys().filter(|name| !new.contains_key(*name)).map(String::as_str).collect();
            let more = new.keys().filter(|name| !old.contains_key(*name)).count();
            let others =
                old.iter().filter(|(name, value)| new.get(*name).is_some_and(|new| new != *value)).count();
            if !removed_names.is_empty() {
                removed.push(count(removed_names.len()));
                names.push(format!(
                    "{} {}",
                    if removed_names.len() == 1 { one } else { section },
                    join_names(&removed_names)
                ));
            }
            added.extend((more > 0).then(|| count(more)));
            changed.extend((others > 0).then(|| count(others)));
        }
        let known: BTreeSet<&str> = DOCUMENT_SECTIONS.iter().map(|(section, _)| *section).collect();
        let others: BTreeSet<&String> = self.0.keys().chain(new.0.keys()).collect();
        let is_other =
            |key: &&&String| !known.contains(key.as_str()) && self.0.get(**key) != new.0.get(**key);
        changed.extend(others.iter().filter(is_other).map(|key| format!("`{key}`")));
        let parts = [("removes", removed), ("adds", added), ("changes", changed)];
        let parts = parts.iter().filter(|(_, list)| !list.is_empty());
        let mut report =
            parts.map(|(verb, list)| format!("{verb} {}", list.join(", "))).collect::<Vec<_>>().join("; ");
        if !names.is_empty() {
            report.push_str(&format!("\nremoved: {}", names.join("; ")));
        }
        report
    }
}

/// Warns about each route that has the address of a registered instance as its `service`. The protections of that instance's service
/// do not extend to such a route.
pub(super) async fn registered_address_warnings(client: &Client, document: &Document) -> Vec<String> {
    let short = document.services.iter().filter(|(name, _)| written_name(name) != *name);
    let routes: BTreeMap<_, _> = short
        .filter_map(|(name, own)| Some((own.endpoints.first()?.address.as_str(), written_name(name))))
        .collect();
    if routes.is_empty() {
        return Vec::new();
    }
    let instances = get(client, &Request::new(operations::services::LIST, []).query("stale", true))
        .await
        .unwrap_or_default();
    let warning = |api::Instance { name, address, .. }: &api::Instance<'_>| {
        let route = routes.get(&**address)?;
        Some(format!(
            "route `{route}`: {address} is an instance of `{name}`, whose identity headers this route does not reserve; write service: {name}"
        ))
    };
    instances.iter().filter_map(warning).collect()
}

/// Returns a warning for each routed service that has no endpoint. If instances are registered under a
/// previous or similar service name, the warning mentions that name.
pub(super) async fn missing_endpoint_warnings(
    client: &Client,
    old: Option<&RedactedDocument>,
    document: &Document,
) -> Vec<String> {
    let has_canary = document.routes.iter().any(|route| route.canary.is_some());
    let promoted = if has_canary { promoted_canaries(client).await } else { Vec::new() };
    let is_promoted = |route: &Route| {
        let stable = route.action.services().next().map(|service| declared_name(service));
        let is_of_route = |own: &api::Canary| {
            own.route == route.name
                && (own.last_good_release.is_some() || Some(declared_name(&own.stable_service)) == stable)
                && route.canary.as_ref().is_some_and(|canary| canary.service == own.service)
        };
        promoted.iter().any(is_of_route)
    };
    let empty: Vec<(&String, Vec<&str>)> = document
        .services
        .iter()
        .filter(|(_, service)| service.endpoints.is_empty() && service.discover.is_none())
        .map(|(name, _)| {
            let routes = document
                .routes
                .iter()
                .filter(|route| route.action.services().any(|service| declared_name(service) == name))
                .filter(|route| !is_promoted(route));
            (name, routes.map(|route| route.name.as_str()).collect::<Vec<_>>())
        })
        .filter(|(_, routes)| !routes.is_empty())
        .collect();
    if empty.is_empty() {
        return Vec::new();
    }
    let Ok(instances) = get(client, &Request::new(operations::services::LIST, []).query("stale", true)).await
    else {
        return Vec::new();
    };
    let mut registered: BTreeMap<&str, usize> = BTreeMap::new();
    for instance in &instances {
        *registered.entry(&instance.name).or_default() += 1;
    }
    let before = old.map(|old| old.section_entries("services")).unwrap_or_default();
    let is_undeclared = |name: &str| !document.services.contains_key(name);
    let lost: Vec<&str> =
        registered.keys().copied().filter(|name| is_undeclared(name) && before.contains_key(*name)).collect();
    let others = || registered.keys().copied().filter(|name| is_undeclared(name));
    let mut report = Vec::new();
    for (service, routes) in empty.iter().filter(|(service, _)| !registered.contains_key(service.as_str())) {
        let is_new = !before.contains_key(*service);
        let renamed = match lost[..] {
            [name] if is_new => Some(name),
            _ => nearest(service, others()),
        };
        report.push(match renamed {
            Some(name) => {
                let count = format_count_with_is_or_are(registered[name]);
                format!("`{service}` has no instance; {count} registered as `{name}`, which is not in this document")
            }
            None => format!(
                "`{service}` has no endpoint and no instance yet: {} respond with 503",
                describe_routes(routes)
            ),
        });
    }
    report
}

/// Returns a warning for each routed site that has not been published.
pub(super) async fn missing_site_warnings(client: &Client, document: &Document) -> Vec<String> {
    let mut routes_by_site: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for route in &document.routes {
        if let Action::Files(files) = &route.action
            && let FileSource::Site(site) = &files.source
        {
            routes_by_site.entry(site).or_default().push(&route.name);
        }
    }
    if routes_by_site.is_empty() {
        return Vec::new();
    }
    let Ok(sites) = get(client, &Request::new(operations::sites::LIST, []).query("stale", true)).await else {
        return Vec::new();
    };
    let published = || sites.iter().filter(|site| site.version > 0).map(|site| site.name.as_str());
    routes_by_site.retain(|site, _| published().all(|name| name != *site));
    let warnings = routes_by_site.iter().map(|(site, routes)| {
        let hint =
            nearest(site, published()).map(|near| format!("; did you mean `{near}`?")).unwrap_or_default();
        format!(
            "the site `{site}` has not been published: {} respond with 503{hint}",
            describe_routes(routes)
        )
    });
    warnings.collect()
}

/// Returns the canaries that have replaced their routes' stable services.
pub(in crate::cli) async fn promoted_canaries(client: &Client) -> Vec<api::Canary> {
    let mut canaries: Vec<api::Canary> =
        get(client, &Request::new(operations::rollouts::LIST_CANARIES, []).query("stale", true))
            .await
            .unwrap_or_default();
    canaries.retain(|canary| canary.state == "promoted" || canary.last_good_release.is_some());
    canaries
}

fn format_count_with_is_or_are(count: usize) -> String {
    if count == 1 { "1 is".to_owned() } else { format!("{count} are") }
}

fn describe_routes(names: &[&str]) -> String {
    format!("requests for {} {}", if names.len() == 1 { "route" } else { "routes" }, join_names(names))
}

pub(in crate::cli) fn join_names(names: &[&str]) -> String {
    let mut list = names.iter().take(PRINTED_NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    if names.len() > PRINTED_NAMES_MAX {
        list.push_str(&format!(" and {} more", names.len() - PRINTED_NAMES_MAX));
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_lists_removals_first_and_by_name() {
        let old = "listeners: { web: { address: '127.0.0.1:80' }, inner: { address: '127.0.0.1:81' } }
services: { shop: {}, blog: {} }
routes: [{ name: a, service: shop }, { name: b, match: { path: /b }, service: blog }, { name: c, match: { path: /c }, service: blog }]
limits: { headers: 50 }
";
        let new = "{\"listeners\": {\"web\": {\"address\": \"127.0.0.1:80\"}}, \"services\": {\"shop\": {}, \"api\": {}, \"blog\": {}},
\"routes\": [{\"name\": \"a\", \"service\": \"api\"}]}";
        let [old, new] = [old, new].map(|text| RedactedDocument::parse(text).unwrap());
        assert_eq!(
            old.summarize_changes_to(&new),
            "removes 1 listener, 2 routes; adds 1 service; changes 1 route, `limits`\nremoved: listener inner; routes b, c"
        );
        assert_eq!(new.summarize_changes_to(&new), "");
    }
}
