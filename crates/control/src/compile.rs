//! Collects the inputs of a routing table from the gateway document and the service registry, and checks that
//! a document compiles.
//!
//! Registered instances are read only for the services that the document refers to.

use std::collections::{BTreeMap, BTreeSet};

use gogate_cluster::state::{HoldReason, Instance, Registry};
use gogate_config::{
    Problem, check,
    document::{Document, Endpoint, Listener, Route, Subset, declared_name},
};
use gogate_proxy::{CompileError, RoutingTable};

use crate::degraded_config::{PrepareError, remove_entries_without_secrets, remove_failed_component};

/// The `source` of a problem that compiling found, and that other nodes may not have, such as a missing file.
pub const THIS_NODE: &str = "this node";

/// Returns the registered endpoints of each service in `names`, with an empty list for a service that has
/// none.
#[must_use]
pub fn registered<'a>(
    registry: &Registry,
    names: impl IntoIterator<Item = &'a String>,
    subset_of: impl Fn(&str) -> Option<&'a Subset>,
) -> BTreeMap<String, Vec<Endpoint>> {
    reachable(registry, names, subset_of, &|_| true)
}

/// Like [`registered`], but omits the instances that `can_reach` rejects.
pub(super) fn reachable<'a>(
    registry: &Registry,
    names: impl IntoIterator<Item = &'a String>,
    subset_of: impl Fn(&str) -> Option<&'a Subset>,
    can_reach: &dyn Fn(&Instance) -> bool,
) -> BTreeMap<String, Vec<Endpoint>> {
    names
        .into_iter()
        .map(|name| (name.clone(), registered_service_endpoints(registry, name, subset_of(name), can_reach)))
        .collect()
}

/// Returns the registered endpoints of a service, sorted by address. Instances with the same address become
/// one endpoint.
pub(super) fn registered_service_endpoints(
    registry: &Registry,
    name: &str,
    subset: Option<&Subset>,
    can_reach: &dyn Fn(&Instance) -> bool,
) -> Vec<Endpoint> {
    let mut endpoints: BTreeMap<&str, Endpoint> = BTreeMap::new();
    for (instance, is_checked) in registry.endpoints_of(declared_name(name)) {
        if !can_reach(instance)
            || subset.is_some_and(|subset| !subset.has(&instance.tags, &instance.metadata))
        {
            continue;
        }
        let new = || Endpoint { weight: 0, is_checked, ..Endpoint::new(instance.address.clone()) };
        let endpoint = endpoints.entry(&instance.address).or_insert_with(new);
        endpoint.epoch = instance.epoch.max(endpoint.epoch);
        endpoint.weight = instance.weight.max(endpoint.weight);
        endpoint.zone = endpoint.zone.take().or_else(|| instance.zone().map(str::to_owned));
        // Check the address against the forbidden addresses only if every instance at that address requires
        // it. One registration by a trusted caller exempts the address.
        endpoint.is_checked &= is_checked;
    }
    endpoints.into_values().collect()
}

/// Returns the addresses of a service's instances that an operator has disabled.
pub(super) fn disabled_addresses(registry: &Registry, name: &str) -> Vec<String> {
    registry
        .of_service(declared_name(name))
        .filter(|instance| instance.held.is_some_and(|hold| hold.reason == HoldReason::Disabled))
        .map(|instance| instance.address.clone())
        .collect()
}

/// Returns all services that can receive traffic, including undeclared ones that a route or listener refers
/// to.
#[must_use]
pub fn services(document: &Document) -> BTreeSet<String> {
    let routed = document.routes.iter().flat_map(Route::services);
    let streamed = document.listeners.values().flat_map(Listener::services);
    document.services.keys().chain(routed).chain(streamed).cloned().collect()
}

/// Parses, validates and test-compiles a document. Call it on a blocking thread, because a large document is
/// slow to compile.
pub fn check(content: &str) -> Result<Document, Vec<Problem>> {
    ensure_document_compiles(check::document(content)?)
}

/// Like [`check()`], but ignores problems that `current` already has, because an older release accepted them.
pub fn check_change(content: &str, current: &str) -> Result<Document, Vec<Problem>> {
    ensure_document_compiles(parse_change(content, current)?)
}

/// Parses and validates a document, but ignores the problems that `current` already has.
pub fn parse_change(content: &str, current: &str) -> Result<Document, Vec<Problem>> {
    let mut problems = match check::document(content) {
        Ok(document) => return Ok(document),
        Err(problems) => problems,
    };
    let existing = check::document(current).err().unwrap_or_default();
    let is_new = |problem: &Problem| {
        !existing.iter().any(|existing| existing.path == problem.path && existing.problem == problem.problem)
    };
    problems.retain(is_new);
    if !problems.is_empty() {
        return Err(problems);
    }
    Ok(check::stored_document(content)?.0)
}

/// Checks that the entries that `is_relevant` selects by section and name compile, even if other entries do not.
pub fn ensure_entries_compile(
    mut document: Document,
    is_relevant: impl Fn(&str, &str) -> bool,
) -> Result<(), Vec<Problem>> {
    remove_entries_without_secrets(&mut document);
    while let Err(error) = RoutingTable::compile(0, &document, &BTreeMap::new(), &RoutingTable::default()) {
        let is_fatal = match &error {
            CompileError::Policy { policy, .. } => is_relevant("policies", policy),
            CompileError::Certificate { certificate, .. } => is_relevant("certificates", certificate),
            CompileError::ServiceTls { service, .. } => is_relevant("services", declared_name(service)),
            CompileError::ListenerTls { listener, .. } => is_relevant("listeners", listener),
            _ => false,
        };
        let problems = local_failure(&error);
        if is_fatal || remove_failed_component(&mut document, &PrepareError::Compile(error)).is_none() {
            return Err(problems);
        }
    }
    Ok(())
}

/// Returns the document if it compiles to a routing table. A document whose stored secrets are not filled in
/// yet passes, because every node compiles it with their values before it is activated.
pub(crate) fn ensure_document_compiles(document: Document) -> Result<Document, Vec<Problem>> {
    ensure_changes_compile(document, &RoutingTable::default())
}

/// Like `ensure_document_compiles`, but does not load the components again that the `running` table already has.
pub fn ensure_changes_compile(document: Document, running: &RoutingTable) -> Result<Document, Vec<Problem>> {
    if document.secrets.unresolved().next().is_some() {
        return Ok(document);
    }
    let compiled = RoutingTable::compile(0, &document, &BTreeMap::new(), running);
    compiled.map_err(|error| local_failure(&error))?;
    Ok(document)
}

/// Reports that a document does not compile on this node.
pub fn local_failure(error: &CompileError) -> Vec<Problem> {
    vec![Problem {
        source: Some(THIS_NODE.to_owned()),
        ..Problem::general(error.to_string(), None).with_cause(error.to_cause())
    }]
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::{Command, Registration, State};

    use super::*;

    fn register(state: &mut State, id: &str, name: &str, address: &str) {
        let registration = Registration {
            id: id.into(),
            name: name.into(),
            address: address.into(),
            ttl_ms: 0,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        };
        state.apply(Command::Register(registration), 0, &mut Vec::new());
    }

    #[test]
    fn a_change_is_not_rejected_for_a_preexisting_problem() {
        let with = |path: &str, more: &str| {
            format!(
                "listeners: {{ web: {{ address: '127.0.0.1:1' }} }}\n\
                 routes: [{{ name: a, match: {{ path: {path} }}, respond: {{}} }}]\n{more}"
            )
        };
        let current = with("/a/*", "");
        assert!(check(&current).is_err());
        assert!(check_change(&with("/a/*", "forwarded: true"), &current).unwrap().forwarded);
        assert_eq!(check_change(&with("/b/*", ""), &current).unwrap_err().len(), 1);
        assert_eq!(check_change(&with("/a/*", "forwarded: 7"), &current).unwrap_err()[0].path, "forwarded");
        assert!(check_change(&with("/a", ""), &current).is_ok());
    }

    #[test]
    fn instances_with_the_same_address_become_one_endpoint() {
        let mut state = State::default();
        register(&mut state, "a", "api", "10.0.0.1:80");
        register(&mut state, "b", "api", "10.0.0.1:80");
        register(&mut state, "c", "other", "10.0.0.2:80");
        let registered = registered(state.registry(), &["api".to_owned(), "none".to_owned()], |_| None);
        assert_eq!(registered["api"].len(), 1);
        assert!(registered["none"].is_empty());
        assert!(!registered.contains_key("other"));
    }
}
