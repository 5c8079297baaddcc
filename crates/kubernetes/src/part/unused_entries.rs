//! Removes routes from a part, together with the entries and secrets that only these routes have needed.

use std::collections::{HashMap, HashSet};

use gogate_config::spec::{ListenerSpec, ServerNameSpec};
use serde_json::Value;

use super::output::{OwnedRoute, Part};

/// The sections whose entries are needed only while something refers to them.
const REFERENCED_SECTIONS: [&str; 4] = ["services", "policies", "budgets", "certificates"];

/// Counts the references to each name. Many keys can refer to an entry, so every text in the document counts as a reference.
struct References<'a> {
    document: &'a Value,
    counts: HashMap<&'a str, usize>,
}

impl<'a> References<'a> {
    fn new(document: &'a Value) -> Self {
        let mut counts = HashMap::new();
        texts_in(document).into_iter().for_each(|text| *counts.entry(text).or_default() += 1);
        Self { document, counts }
    }

    /// Subtracts the references in `removed`, and those in each entry that thereby loses its last reference.
    fn release(&mut self, removed: &'a Value) {
        for text in texts_in(removed) {
            let Some(count) = self.counts.get_mut(text).filter(|count| **count > 0) else { continue };
            *count -= 1;
            if *count == 0 {
                REFERENCED_SECTIONS.iter().for_each(|section| self.release(&self.document[section][text]));
            }
        }
    }

    /// Returns `false` if the document has lost its last reference to `text`.
    fn retains(&self, text: &str) -> bool {
        self.counts.get(text) != Some(&0)
    }
}

fn texts_in(value: &Value) -> Vec<&str> {
    let (mut texts, mut pending) = (Vec::new(), vec![value]);
    while let Some(value) = pending.pop() {
        match value {
            Value::String(text) => texts.push(text.as_str()),
            Value::Array(items) => pending.extend(items),
            Value::Object(members) => pending.extend(members.values()),
            _ => {}
        }
    }
    texts
}

/// Removes the empty entries of an Ingress listener that are below no wildcard with settings. Such entries have no effect.
pub(crate) fn remove_needless_server_names(listener: &mut ListenerSpec) {
    let empty = ServerNameSpec::default();
    let with_settings = listener.server_names.iter().filter(|(_, entry)| **entry != empty);
    let suffixes: HashSet<String> =
        with_settings.filter_map(|(host, _)| host.strip_prefix('*')).map(str::to_owned).collect();
    listener.server_names.retain(|host, entry| {
        *entry != empty || host.match_indices('.').any(|(dot, _)| suffixes.contains(&host[dot..]))
    });
}

/// Removes the routes for which `is_removed` is true.
pub(super) fn remove_routes(part: &mut Part, is_removed: impl Fn(&OwnedRoute) -> bool) {
    let json = part.complete_document().to_json();
    let (mut references, document) = (References::new(&json), &mut part.document);
    let remaining_hosts: HashSet<_> =
        part.routes.iter().filter(|route| !is_removed(route)).map(|route| route.host()).collect();
    for (index, route) in part.routes.iter().enumerate().filter(|(_, route)| is_removed(route)) {
        references.release(&json["routes"][index]);
        // The server names of a Gateway belong to its listeners, and not to its routes.
        if !route.is_of_ingress() || remaining_hosts.contains(route.host()) {
            continue;
        }
        for name in &route.spec.listeners {
            let Some(listener) = document.listeners.get_mut(name) else { continue };
            if listener.server_names.shift_remove(route.host()).is_some() {
                references.release(&json["listeners"][name]["server_names"][route.host()]);
                if route.host().starts_with('*') {
                    remove_needless_server_names(listener);
                }
            }
        }
    }
    part.routes.retain(|route| !is_removed(route));
    document.services.retain(|name, _| references.retains(name));
    document.policies.retain(|name, _| references.retains(name));
    document.budgets.retain(|name, _| references.retains(name));
    document.certificates.retain(|name, _| references.retains(name));
    part.endpoint_sources.retain(|name, _| references.retains(name));
    let retains_secret = |name: &String| references.retains(&format!("${{secret:{name}}}"));
    part.secrets.retain(|name, _| retains_secret(name));
    part.secret_owners.retain(|name, _| retains_secret(name));
    part.key_pairs.retain(retains_secret);
}
