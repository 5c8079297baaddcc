//! Warns about settings that are valid, but have no effect in combination with other entries.

use std::collections::HashSet;

use http::header;

use crate::{
    document::{Document, PolicyKind},
    given::child,
    problem::Problem,
    yaml::{Node, Value},
};

/// Finds the policies and budgets that nothing uses. `root` is the tree from which `document` was parsed.
pub(crate) fn find_unused_entries(root: &Node, document: &Document) -> Vec<Problem> {
    let Document { routes, listeners, policies, .. } = document;
    let of_routes = routes.iter().flat_map(|route| route.policies.iter().chain(route.share_policies()));
    let listed = of_routes.chain(listeners.values().flat_map(|listener| &listener.policies));
    let mut used: HashSet<_> = listed.map(|name| ("policies", name.as_str())).collect();
    for (section, names) in policies.values().flat_map(|own| &own.kinds).map(PolicyKind::referenced_entries) {
        used.extend(names.iter().map(|name| (section, name.as_str())));
    }
    used.extend(listeners.values().filter_map(|listener| Some(("budgets", listener.budget.as_deref()?))));
    let mut warnings = Vec::new();
    for (section, problem, remedy) in [
        (
            "policies",
            "no route or listener lists this policy, so it has no effect",
            "add it to a route's `policies`, or write shared: true if teams or containers use it",
        ),
        (
            "budgets",
            "no policy or listener uses this budget, so it limits nothing",
            "name it in a policy's `rate_limit` or `max_in_flight`",
        ),
    ] {
        let Some(Value::Map(entries)) = child(root, section).map(|own| &own.value) else { continue };
        for (key, entry) in entries {
            let name = key.scalar_text().unwrap_or_default();
            if !used.contains(&(section, name)) && !is_shared(entry) {
                warnings.push(Problem::at(
                    key.place,
                    &format!("{section}.{name}"),
                    problem,
                    Some(remedy.into()),
                ));
            }
        }
    }
    warnings
}

fn is_shared(entry: &Node) -> bool {
    child(entry, "shared").and_then(Node::scalar_text).is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

/// Finds the routes on which `response_headers` seems to keep responses out of the cache, although it runs after the cache.
pub(crate) fn find_late_cache_controls(document: &Document) -> impl Iterator<Item = Problem> {
    document.routes.iter().enumerate().filter_map(|(index, route)| {
        let listeners = document.listeners.iter().filter(|(name, own)| own.is_http() && route.is_on(name));
        let names: Vec<_> = listeners.flat_map(|(_, listener)| route.policies_with(&listener.policies)).collect();
        let policies = names.iter().filter_map(|name| document.policies.get(*name));
        let mut kinds = policies.flat_map(|policy| &policy.kinds);
        let is_defeated = kinds.clone().any(|kind| matches!(kind, PolicyKind::Cache(_))) && kinds.any(forbids_storing);
        is_defeated.then(|| {
            let problem = "`Cache-Control` from `response_headers` reaches only clients, because the cache has already stored the response";
            let remedy = "let the service send that header, or remove `cache` from this route";
            Problem { path: format!("routes[{index}].policies"), ..Problem::general(problem, Some(remedy.into())) }
        })
    })
}

fn forbids_storing(kind: &PolicyKind) -> bool {
    let PolicyKind::ResponseHeaders(edit) = kind else { return false };
    let values = edit.set.iter().chain(&edit.add).filter(|(name, _)| name == header::CACHE_CONTROL);
    values
        .filter_map(|(_, value)| value.to_str().ok())
        .any(|text| ["private", "no-store"].iter().any(|word| text.to_ascii_lowercase().contains(word)))
}
