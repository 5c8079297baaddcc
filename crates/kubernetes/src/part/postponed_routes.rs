//! Removes from a translation the new routes for which the nodes lack the memory.
//!
//! The requests of a postponed route go on to the other routes of its host. A protected route therefore stays in the part while any of
//! those routes lacks one of its protections. That is decided again for each translation, because an open route may be added later.
//! A route that responds itself, for example with a denial or a redirect, counts as protected from every route that forwards.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use gogate_config::spec::{DocumentSpec, PolicySpec, RouteSpec};
use serde_json::Value;

use super::{
    names::short_hash,
    output::{OwnedRoute, Part},
};
use crate::resources::{Kind, ObjectId};

/// The postponed routes, by name.
#[derive(Default)]
pub(crate) struct PostponedRoutes(HashMap<Option<String>, RouteSpec>);

/// A reason why a client's request may not reach a service.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Protection {
    /// A policy that may refuse clients. It is identified by its content, because the names differ between objects.
    Policy(String),
    /// The verification of client certificates, identified by its mode and its CA.
    ClientCertificate(String),
    /// The route has no service.
    OwnResponse,
}

type Protections = BTreeSet<Protection>;

/// The namespace and the protections of the routes that forward requests, by host pattern. A route without a host has the empty pattern.
pub(super) struct ForwardedHosts<'a>(HashMap<&'a str, HashSet<(Option<&'a str>, Protections)>>);

/// Returns whether a route sends requests to a service, instead of responding itself.
pub(super) fn forwards(route: &RouteSpec) -> bool {
    route.service.is_some() || !route.split.is_empty()
}

pub(super) fn is_acme_challenge(route: &RouteSpec) -> bool {
    let mut paths = route.r#match.iter().flat_map(|own| [&own.path, &own.path_prefix, &own.path_regex]);
    paths.any(|path| path.as_ref().is_some_and(|path| path.contains("acme-challenge")))
}

pub(super) fn is_protected(document: &DocumentSpec, route: &RouteSpec) -> bool {
    !required_protections(document, route).is_empty()
}

fn host_of(route: &RouteSpec) -> &str {
    route.r#match.as_ref().and_then(|conditions| conditions.host.as_deref()).unwrap_or_default()
}

/// Returns the protections that apply to any request of a route.
fn required_protections(document: &DocumentSpec, route: &RouteSpec) -> Protections {
    let of_shares = route.split.iter().flat_map(|share| &share.policies);
    let mut protections = enforced_protections(document, route);
    protections.extend(of_shares.filter_map(|name| protection_by(document, name)));
    protections
}

/// Returns the protections that apply to all requests of a route.
fn enforced_protections(document: &DocumentSpec, route: &RouteSpec) -> Protections {
    let listeners = route.listeners.iter().filter_map(|name| document.listeners.get(name));
    let mut server_names = listeners.filter_map(|listener| listener.server_names.get(host_of(route)));
    let verification =
        server_names.find_map(|entry| Some((&entry.client_auth, entry.client_ca_file.as_ref()?)));
    (route.policies.iter().filter_map(|name| protection_by(document, name)))
        .chain(verification.map(|settings| Protection::ClientCertificate(short_hash(&settings))))
        .chain((!forwards(route)).then_some(Protection::OwnResponse))
        .collect()
}

/// Returns `None` if the policy refuses no client. A shared policy, which `document` lacks, counts as a protection.
fn protection_by(document: &DocumentSpec, name: &str) -> Option<Protection> {
    match document.policies.get(name) {
        Some(policy) => may_refuse_clients(policy).then(|| Protection::Policy(short_hash(policy))),
        None => Some(Protection::Policy(name.to_owned())),
    }
}

fn may_refuse_clients(policy: &PolicySpec) -> bool {
    let other_keys = PolicySpec {
        add_prefix: None,
        body_limit: None,
        buffer: None,
        cors: None,
        error_service: None,
        https_only: None,
        max_in_flight: None,
        replace_path: None,
        request_headers: None,
        response_headers: None,
        strip_prefix: None,
        ..policy.clone()
    };
    other_keys != PolicySpec::default()
}

impl<'a> ForwardedHosts<'a> {
    pub fn new(document: &DocumentSpec, routes: impl Iterator<Item = &'a OwnedRoute>) -> Self {
        let mut hosts = HashMap::<_, HashSet<_>>::new();
        for route in routes.filter(|route| forwards(&route.spec)) {
            let protections = enforced_protections(document, &route.spec);
            hosts.entry(host_of(&route.spec)).or_default().insert((route.namespace(), protections));
        }
        Self(hosts)
    }

    /// Returns whether the requests of `route` may reach a service of its namespace or its host through the other routes.
    pub fn covers(&self, route: &OwnedRoute) -> bool {
        self.fallbacks_of(route).next().is_some()
    }

    /// Returns whether the requests of `route` may reach such a service without passing all protections of `route`.
    fn exposes(&self, document: &DocumentSpec, route: &OwnedRoute) -> bool {
        let required = required_protections(document, &route.spec);
        self.fallbacks_of(route).any(|protections| !required.is_subset(protections))
    }

    /// Returns the protections of the routes for the same host, and of the routes of the same namespace with a wider host pattern.
    fn fallbacks_of(&self, route: &OwnedRoute) -> impl Iterator<Item = &Protections> {
        let host = host_of(&route.spec);
        let wider =
            host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..])).chain([String::new()]);
        let of_wider = wider.filter_map(|pattern| self.0.get(&*pattern)).flatten();
        let related = of_wider.filter(|(namespace, _)| *namespace == route.namespace());
        self.0.get(host).into_iter().flatten().chain(related).map(|(_, protections)| protections)
    }
}

impl PostponedRoutes {
    /// Returns whether a route of a translation can be postponed. A route that has stayed although it is postponed is exposed. A protected
    /// route needs an exact host, because it would otherwise concern the requests of other hosts.
    pub(super) fn accepts(&self, document: &DocumentSpec, route: &RouteSpec) -> bool {
        let host = host_of(route);
        let has_exact_host = !host.is_empty() && !host.starts_with('*');
        !self.contains(route)
            && !is_acme_challenge(route)
            && (has_exact_host || !is_protected(document, route))
    }

    pub(super) fn extend<'a>(&mut self, routes: impl Iterator<Item = &'a RouteSpec>) {
        self.0.extend(routes.map(|route| (route.name.clone(), route.clone())));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the postponed routes from `part`, and returns their objects. A route that has changed since then is not removed.
    pub fn remove_from(&self, part: &mut Part) -> BTreeSet<ObjectId> {
        if self.is_empty() {
            return BTreeSet::new();
        }
        let exposed = self.exposed_hosts(part);
        let document = &part.document;
        let removed = part.routes.extract_if(.., |route| {
            let route = &route.spec;
            self.contains(route) && !(exposed.contains(host_of(route)) && is_protected(document, route))
        });
        let removed: Vec<_> = removed.collect();
        remove_unused_server_names(part, &removed);
        remove_unused_entries(part, removed.iter().map(|route| &route.spec));
        removed.iter().filter_map(|route| Some(route.owner.as_ref()?.id.clone())).collect()
    }

    /// Forgets the protected routes that have stayed in a `part` which is now active, so that they are not removed later.
    pub fn forget_served(&mut self, part: &Part) {
        if !self.is_empty() {
            part.routes.iter().for_each(|route| _ = self.0.remove(&route.spec.name));
        }
    }

    fn contains(&self, route: &RouteSpec) -> bool {
        self.0.get(&route.name) == Some(route)
    }

    /// Returns the hosts that must keep their protected routes. A host keeps all of them, because each one that stays could receive the
    /// requests of another.
    fn exposed_hosts(&self, part: &Part) -> HashSet<String> {
        let (document, routes) = (&part.document, part.routes.iter().map(|route| &**route));
        let (mut protected, remaining): (Vec<_>, Vec<_>) =
            routes.partition(|route| self.contains(&route.spec));
        protected.retain(|route| is_protected(document, &route.spec));
        if protected.is_empty() {
            return HashSet::new();
        }
        let forwarded = ForwardedHosts::new(document, remaining.into_iter());
        protected.retain(|route| forwarded.exposes(document, route));
        protected.into_iter().map(|route| host_of(&route.spec).to_owned()).collect()
    }
}

/// Removes the server names that Ingresses have added only for the `removed` routes. The server names of a Gateway belong to its listeners.
fn remove_unused_server_names(part: &mut Part, removed: &[Arc<OwnedRoute>]) {
    let of_ingresses = removed
        .iter()
        .filter(|route| route.owner.as_ref().is_some_and(|owner| owner.id.kind == Kind::Ingress));
    let served: HashSet<_> = part.routes.iter().map(|route| host_of(&route.spec)).collect();
    for route in of_ingresses.map(|route| &route.spec).filter(|route| !served.contains(host_of(route))) {
        for name in &route.listeners {
            if let Some(listener) = part.document.listeners.get_mut(name) {
                listener.server_names.shift_remove(host_of(route));
            }
        }
    }
}

/// Removes the services and policies that only the `removed` routes have used.
fn remove_unused_entries<'a>(part: &mut Part, removed: impl Iterator<Item = &'a RouteSpec>) {
    let mut unused = HashSet::<&str>::new();
    for route in removed {
        let of_shares = route.split.iter().flat_map(|share| share.service.iter().chain(&share.policies));
        unused.extend(route.service.iter().chain(&route.policies).chain(of_shares).map(String::as_str));
    }
    // Many keys can refer to a service, so every value counts as a possible reference.
    let document = part.complete_document().to_json();
    let mut pending = vec![&document];
    while let Some(value) = pending.pop() {
        match value {
            Value::String(text) => _ = unused.remove(text.as_str()),
            Value::Array(items) => pending.extend(items),
            Value::Object(members) => pending.extend(members.values()),
            _ => {}
        }
    }
    part.document.services.retain(|name, _| !unused.contains(name.as_str()));
    part.document.policies.retain(|name, _| !unused.contains(name.as_str()));
    part.endpoint_sources.retain(|name, _| !unused.contains(name.as_str()));
}
