//! Warns about settings that are valid, but have no effect in combination with other entries.

use std::collections::HashSet;

use http::{HeaderName, header};

use crate::{
    credential_names::is_credential_header,
    document::{BudgetKey, Document, PolicyKind},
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

/// Finds the routes on which `request_headers` adds a credential, so that `cache.ttl` does not apply to any request. The cache cannot
/// ignore that credential, because the service may trust it and then select the user by any other header.
pub(crate) fn find_ttls_with_fixed_credentials(document: &Document) -> impl Iterator<Item = Problem> {
    document.routes.iter().enumerate().filter_map(|(index, route)| {
        let listeners = document.listeners.iter().filter(|(name, own)| own.is_http() && route.is_on(name));
        let names: Vec<_> = listeners.flat_map(|(_, listener)| route.policies_with(&listener.policies)).collect();
        let of_shares = route.share_policies().filter_map(|name| document.policies.get(name));
        let policies = names.iter().filter_map(|name| document.policies.get(*name)).chain(of_shares);
        let kinds: Vec<&PolicyKind> = policies.flat_map(|policy| &policy.kinds).collect();
        let has_ttl = kinds.iter().any(|kind| matches!(kind, PolicyKind::Cache(cache) if cache.ttl.is_some_and(|ttl| !ttl.is_zero())));
        let name = kinds.into_iter().find_map(added_credential).filter(|_| has_ttl)?;
        let problem = format!("`request_headers` adds the credential `{name}`, so `cache.ttl` alone caches no response");
        let remedy = "if all clients may share the responses, let the service send `Cache-Control: s-maxage=SECONDS`, and remove `ttl`";
        Some(Problem { path: format!("routes[{index}].policies"), ..Problem::general(problem, Some(remedy.into())) })
    })
}

fn added_credential(kind: &PolicyKind) -> Option<&HeaderName> {
    let PolicyKind::RequestHeaders(edit) = kind else { return None };
    let mut names = edit.set.iter().chain(&edit.add).map(|(name, _)| name);
    names.find(|name| **name == header::COOKIE || is_credential_header(name))
}

/// Finds the routes whose rate limit has a claim as its key, although no policy of the route provides claims.
pub(crate) fn find_limits_without_claims(document: &Document) -> impl Iterator<Item = Problem> {
    let is_claim = |key: &BudgetKey| matches!(key, BudgetKey::Claim(_));
    let has_any = document.budgets.values().any(|budget| is_claim(&budget.key));
    document.routes.iter().enumerate().take_while(move |_| has_any).filter_map(move |(index, route)| {
        let listeners = document.listeners.iter().filter(|(name, own)| own.is_http() && route.is_on(name));
        let names: Vec<_> = listeners.flat_map(|(_, own)| route.policies_with(&own.policies)).collect();
        // A policy that containers or other parts declare may provide claims.
        let policies = names.iter().map(|name| document.policies.get(*name)).collect::<Option<Vec<_>>>()?;
        let mut kinds = policies.iter().flat_map(|policy| &policy.kinds);
        let mut ways = kinds.clone().flat_map(|kind| kind.ways("", &document.policies));
        let is_by_claim = |kind: &PolicyKind| {
            matches!(kind, PolicyKind::RateLimit(name) if document.budgets.get(name).is_some_and(|budget| is_claim(&budget.key)))
        };
        (kinds.any(is_by_claim) && !ways.any(|(_, way)| matches!(way, PolicyKind::Jwt(_) | PolicyKind::Oidc(_)))).then(|| {
            let problem = "a rate limit has a claim as its key, but no policy provides claims, so it limits each client address";
            let remedy = "add a `jwt` or `oidc` policy, or write key: client_ip";
            Problem { path: format!("routes[{index}]"), ..Problem::general(problem, Some(remedy.into())) }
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

#[cfg(test)]
mod tests {
    #[test]
    fn a_ttl_causes_a_warning_if_the_route_sets_a_credential() {
        for (cache, header, expected) in [
            ("ttl: 1m", "X-Api-Key", 1),
            ("ttl: 1m", "Cookie", 1),
            ("ttl: 1m", "X-Region", 0),
            ("", "X-Api-Key", 0),
        ] {
            let text = format!(
                "listeners: {{ web: {{ address: '0.0.0.0:80' }} }}
policies: {{ pages: {{ cache: {{ {cache} }}, request_headers: {{ set: {{ {header}: fixed }} }} }} }}
routes: [{{ name: api, service: '127.0.0.1:9000', policies: [pages] }}]"
            );
            let (_, warnings) = crate::check::document_and_warnings(&text).unwrap();
            let count = warnings.iter().filter(|own| own.problem.contains("`cache.ttl` alone")).count();
            assert_eq!(count, expected, "{cache} {header}");
        }
    }

    #[test]
    fn a_limit_by_claim_causes_a_warning_unless_a_policy_provides_claims() {
        for (policies, expected) in [("fair", 1), ("login, fair", 0), ("login", 0)] {
            let text = format!(
                "listeners: {{ web: {{ address: '0.0.0.0:80' }} }}
policies:
  fair: {{ rate_limit: {{ rate: 5, key: 'claim:sub' }} }}
  login: {{ jwt: {{ algorithms: [HS256], secret_file: /secret }} }}
routes: [{{ name: api, service: '127.0.0.1:9000', policies: [{policies}] }}]"
            );
            let (_, warnings) = crate::check::document_and_warnings(&text).unwrap();
            assert_eq!(
                warnings.iter().filter(|own| own.problem.contains("provides claims")).count(),
                expected,
                "{policies}"
            );
        }
    }
}
