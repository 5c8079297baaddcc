//! Removes from a translation the new routes for which the nodes lack the memory.
//!
//! The requests of a postponed route go on to the other routes of its host and listeners. A protected route therefore stays in the part while any of
//! those routes lacks one of its protections. That is decided again for each translation, because an open route may be added later.
//! A route that responds itself, for example with a denial or a redirect, counts as protected from every route that forwards.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use gogate_config::spec::{DocumentSpec, PolicySpec, RouteSpec};

use super::{
    names::{namespace_of_entry, short_hash},
    output::{OwnedRoute, Part},
    unused_entries::remove_routes,
    values::match_same_requests,
};
use crate::resources::ObjectId;

/// The postponed routes, by name. Each has the revision of its object, so that an edited object is judged again.
#[derive(Default)]
pub(crate) struct PostponedRoutes(HashMap<Option<String>, Arc<OwnedRoute>>);

/// A reason why a client's request may not reach a service.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Protection {
    /// A policy that may refuse or restrict requests. It is identified by its content, because the names differ between objects.
    Policy(String),
    /// The verification of client certificates, identified by its mode and its CA.
    ClientCertificate(String),
    HttpsOnly,
    /// The route has no service.
    OwnResponse,
}

type Protections = BTreeSet<Protection>;

/// The routes that can receive the requests of postponed routes. Each key is a listener with a host pattern, which is empty for a route
/// without a host.
struct ForwardedHosts<'a> {
    /// The namespaces and the protections of the routes that forward requests.
    routes: HashMap<(&'a str, &'a str), HashSet<(&'a str, Protections)>>,
    /// The hosts whose 404 route keeps their requests from the routes of wider patterns.
    isolated: HashSet<(&'a str, &'a str)>,
}

fn places_of(route: &OwnedRoute) -> impl Iterator<Item = (&str, &str)> {
    route.spec.listeners.iter().map(|listener| (&**listener, route.host()))
}

/// Returns whether a route sends requests to a service, instead of responding itself.
fn forwards(route: &RouteSpec) -> bool {
    route.service.is_some() || !route.split.is_empty()
}

/// Returns the wildcards above `host`, and the empty pattern of the routes without a host.
pub(super) fn wider_hosts(host: &str) -> impl Iterator<Item = String> {
    host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..])).chain([String::new()])
}

/// Returns the namespaces of a route's object and of its services.
pub(crate) fn namespaces_of(route: &OwnedRoute) -> impl Iterator<Item = &str> {
    let services = route.spec.service.iter().chain(route.spec.split.iter().flat_map(|share| &share.service));
    route.namespace().into_iter().chain(services.map(|name| namespace_of_entry(name)))
}

pub(super) fn is_acme_challenge(route: &RouteSpec) -> bool {
    let mut paths = route.r#match.iter().flat_map(|own| [&own.path, &own.path_prefix, &own.path_regex]);
    paths.any(|path| path.as_ref().is_some_and(|path| path.contains("acme-challenge")))
}

pub(super) fn is_protected(document: &DocumentSpec, route: &OwnedRoute) -> bool {
    !required_protections(document, route).is_empty()
}

/// Returns the protections that apply to any request of a route.
fn required_protections(document: &DocumentSpec, route: &OwnedRoute) -> Protections {
    let of_shares = route.spec.split.iter().flat_map(|share| &share.policies);
    let mut protections = enforced_protections(document, route);
    protections.extend(of_shares.flat_map(|name| protections_by(document, name)));
    protections
}

/// Returns the protections that apply to all requests of a route.
fn enforced_protections(document: &DocumentSpec, route: &OwnedRoute) -> Protections {
    let listeners = route.spec.listeners.iter().filter_map(|name| document.listeners.get(name));
    let mut server_names = listeners.filter_map(|listener| listener.server_names.get(route.host()));
    let verification =
        server_names.find_map(|entry| Some((&entry.client_auth, entry.client_ca_file.as_ref()?)));
    (route.spec.policies.iter().flat_map(|name| protections_by(document, name)))
        .chain(verification.map(|settings| Protection::ClientCertificate(short_hash(&settings))))
        .chain((!forwards(&route.spec)).then_some(Protection::OwnResponse))
        .collect()
}

/// Returns the protections of one policy. A shared policy, which `document` lacks, counts as a protection.
fn protections_by(document: &DocumentSpec, name: &str) -> Vec<Protection> {
    let Some(policy) = document.policies.get(name) else { return vec![Protection::Policy(name.to_owned())] };
    let refusal = may_restrict_requests(policy).then(|| Protection::Policy(short_hash(policy)));
    refusal.into_iter().chain((policy.https_only == Some(true)).then_some(Protection::HttpsOnly)).collect()
}

fn may_restrict_requests(policy: &PolicySpec) -> bool {
    let other_keys = PolicySpec {
        add_prefix: None,
        buffer: None,
        error_service: None,
        https_only: None,
        max_in_flight: None,
        replace_path: None,
        response_headers: None,
        strip_prefix: None,
        ..policy.clone()
    };
    other_keys != PolicySpec::default()
}

impl<'a> ForwardedHosts<'a> {
    fn new(part: &'a Part, routes: impl Iterator<Item = &'a OwnedRoute>) -> Self {
        let fallbacks =
            part.routes.iter().filter(|route| route.is_fallback()).chain(&part.shadowed_fallbacks);
        let mut hosts =
            Self { routes: HashMap::new(), isolated: fallbacks.flat_map(|route| places_of(route)).collect() };
        hosts.extend(&part.document, routes);
        hosts
    }

    fn extend(&mut self, document: &DocumentSpec, routes: impl Iterator<Item = &'a OwnedRoute>) {
        for route in routes.filter(|route| forwards(&route.spec)) {
            for place in places_of(route) {
                let entries =
                    namespaces_of(route).map(|namespace| (namespace, enforced_protections(document, route)));
                self.routes.entry(place).or_default().extend(entries);
            }
        }
    }

    /// Returns whether the requests of `route` may reach a service through the other routes without passing all protections of `route`.
    /// The routes for the same host count, and those with a wider host pattern that share a namespace with `route`.
    fn exposes(&self, document: &DocumentSpec, route: &OwnedRoute) -> bool {
        let required = required_protections(document, route);
        places_of(route).any(|(listener, host)| {
            for pattern in [host.to_owned()].into_iter().chain(wider_hosts(host)) {
                let is_related =
                    |namespace: &str| pattern == host || namespaces_of(route).any(|own| own == namespace);
                let mut others = self.routes.get(&(listener, &*pattern)).into_iter().flatten();
                if others
                    .any(|(namespace, protections)| is_related(namespace) && !required.is_subset(protections))
                {
                    return true;
                }
                if self.isolated.contains(&(listener, &*pattern)) {
                    break;
                }
            }
            false
        })
    }
}

/// Adds the 404 routes whose matches the `removed` routes had, so that their requests do not reach the routes of a wider listener.
fn restore_fallbacks(part: &mut Part, removed: &[Arc<OwnedRoute>]) {
    let mut by_place = HashMap::<_, Vec<_>>::new();
    for route in removed {
        by_place.entry((&route.spec.listeners, route.host())).or_default().push(&route.spec);
    }
    let is_uncovered = |fallback: &mut Arc<OwnedRoute>| {
        let mut candidates = by_place.get(&(&fallback.spec.listeners, fallback.host())).into_iter().flatten();
        candidates.any(|route| match_same_requests(route, &fallback.spec))
    };
    part.routes.extend(part.shadowed_fallbacks.extract_if(.., is_uncovered));
}

impl PostponedRoutes {
    /// Returns whether a route of a translation can be postponed. A route that has stayed although it is postponed is exposed, and a
    /// postponed challenge would let a certificate expire.
    pub(super) fn accepts(&self, route: &OwnedRoute) -> bool {
        !self.contains(route) && !is_acme_challenge(&route.spec)
    }

    pub(super) fn extend<'a>(&mut self, routes: impl Iterator<Item = &'a Arc<OwnedRoute>>) {
        self.0.extend(routes.map(|route| (route.spec.name.clone(), Arc::clone(route))));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the postponed routes from `part`, and returns their objects. A route that has changed since then is not removed.
    pub fn remove_from(&self, part: &mut Part) -> BTreeSet<ObjectId> {
        if self.is_empty() {
            return BTreeSet::new();
        }
        let exposed = self.exposed_routes(part);
        let is_removed = |route: &OwnedRoute| self.contains(route) && !exposed.contains(&route.spec.name);
        let removed: Vec<_> = part.routes.iter().filter(|route| is_removed(route)).cloned().collect();
        let objects = removed.iter().filter_map(|route| Some(route.owner.as_ref()?.id.clone())).collect();
        remove_routes(part, is_removed);
        restore_fallbacks(part, &removed);
        objects
    }

    /// Forgets the protected routes that have stayed in a `part` which is now active, so that they are not removed later.
    pub fn forget_served(&mut self, part: &Part) {
        if !self.is_empty() {
            part.routes.iter().for_each(|route| _ = self.0.remove(&route.spec.name));
        }
    }

    fn contains(&self, route: &OwnedRoute) -> bool {
        let revision = |route: &OwnedRoute| route.owner.as_ref().map(|owner| owner.revision);
        self.0
            .get(&route.spec.name)
            .is_some_and(|own| own.spec == route.spec && revision(own) == revision(route))
    }

    /// Returns the names of the postponed routes that must stay. A route that stays can in turn receive the requests of another one.
    fn exposed_routes(&self, part: &Part) -> HashSet<Option<String>> {
        let (document, routes) = (&part.document, part.routes.iter().map(|route| &**route));
        let (mut protected, remaining): (Vec<_>, Vec<_>) = routes.partition(|route| self.contains(route));
        protected.retain(|route| is_protected(document, route));
        let (mut forwarded, mut names) = (ForwardedHosts::new(part, remaining.into_iter()), HashSet::new());
        loop {
            let exposed: Vec<_> =
                protected.extract_if(.., |route| forwarded.exposes(document, route)).collect();
            if exposed.is_empty() {
                return names;
            }
            names.extend(exposed.iter().map(|route| route.spec.name.clone()));
            forwarded.extend(document, exposed.into_iter());
        }
    }
}
