//! Removes from a translation the new routes for which the nodes lack the memory.
//!
//! The requests of a postponed route go on to the other routes of its host. A protected route therefore stays in the part while any of
//! those routes lacks one of its protections. That is decided again for each translation, because an open route may be added later.

use std::collections::{BTreeSet, HashMap, HashSet};

use gogate_config::spec::{DocumentSpec, PolicySpec, RouteSpec};

use super::{
    names::short_hash,
    output::{OwnedRoute, Part},
};
use crate::resources::ObjectId;

/// The postponed routes, by name.
#[derive(Default)]
pub(crate) struct PostponedRoutes(HashMap<Option<String>, RouteSpec>);

/// The policies that may refuse a client. Each is identified by its content, because the names differ between objects.
type Protections = BTreeSet<String>;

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
    !protections(document, all_policies(route)).is_empty()
}

fn host_of(route: &RouteSpec) -> &str {
    route.r#match.as_ref().and_then(|conditions| conditions.host.as_deref()).unwrap_or_default()
}

fn all_policies(route: &RouteSpec) -> impl Iterator<Item = &String> {
    route.policies.iter().chain(route.split.iter().flat_map(|share| &share.policies))
}

/// Selects the protections among the policies with these `names`. A shared policy, which `document` lacks, counts as a protection.
fn protections<'a>(document: &DocumentSpec, names: impl Iterator<Item = &'a String>) -> Protections {
    let identify = |name: &String| match document.policies.get(name) {
        Some(policy) => may_refuse_clients(policy).then(|| short_hash(policy)),
        None => Some(name.clone()),
    };
    names.filter_map(identify).collect()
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
            // The policies of a split's share do not apply to all requests.
            let protections = protections(document, route.spec.policies.iter());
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
        let required = protections(document, all_policies(&route.spec));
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
    /// Returns whether `route` can be postponed at least while it is not exposed. A protected route needs an exact host, because
    /// it would otherwise concern the requests of other hosts.
    pub(super) fn accepts(document: &DocumentSpec, route: &RouteSpec) -> bool {
        let host = host_of(route);
        let has_exact_host = !host.is_empty() && !host.starts_with('*');
        forwards(route) && !is_acme_challenge(route) && (has_exact_host || !is_protected(document, route))
    }

    /// Returns `false` if the route was already postponed.
    pub(super) fn insert(&mut self, route: &RouteSpec) -> bool {
        self.0.insert(route.name.clone(), route.clone()).as_ref() != Some(route)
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
        removed.filter_map(|route| Some(route.owner.as_ref()?.id.clone())).collect()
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
