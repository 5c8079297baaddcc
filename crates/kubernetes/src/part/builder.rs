//! Collects listeners, routes, policies and services.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use gogate_config::spec::{BudgetSpec, ListenerSpec, MatchSpec, PolicySpec, RouteSpec, ServiceSpec};

use super::{
    cache::TranslationCache,
    names::{entry_name, protection_marker, service_content},
    output::{OwnedRoute, Part, ServerNameClaim},
    rejections::Rejections,
    route_list::{IndexedRoute, RouteList, RouteOutcome},
    values::fixed_response,
};
use crate::{
    resources::{
        Kind, QualifiedName, Snapshot,
        object::{Object, Owner},
        transport::Transport,
    },
    settings::Settings,
};

/// Builds a [`Part`]. The errors of its methods are messages for the owner of the Kubernetes object.
pub(crate) struct PartBuilder<'a> {
    pub snapshot: &'a Snapshot,
    pub settings: &'a Settings,
    pub rejections: &'a Rejections,
    pub(super) part: Part,
    /// The names of the services with default options, by Service and port. Most routes share such a service.
    pub(super) default_services: HashMap<(&'a QualifiedName, i32, Transport), String>,
    shared_policies: &'a BTreeSet<String>,
    pub(super) routes: RouteList,
    pub(super) cache: Option<&'a mut TranslationCache>,
    /// The Services that were looked up, including those that were missing.
    pub(super) service_lookups: RefCell<BTreeSet<QualifiedName>>,
    /// The object for which routes and secrets are currently added.
    pub(super) owner: Option<Arc<Owner>>,
}

impl<'a> PartBuilder<'a> {
    pub fn new(
        snapshot: &'a Snapshot,
        settings: &'a Settings,
        shared_policies: &'a BTreeSet<String>,
        rejections: &'a Rejections,
        mut cache: Option<&'a mut TranslationCache>,
    ) -> Self {
        let objects = snapshot.routes.values().map(BTreeMap::len).sum::<usize>() + snapshot.ingresses.len();
        let document = cache.as_deref_mut().map(|cache| std::mem::take(&mut cache.spare)).unwrap_or_default();
        let part = Part { document, ..Part::default() };
        Self {
            snapshot,
            settings,
            rejections,
            shared_policies,
            part,
            default_services: HashMap::new(),
            routes: RouteList::with_capacity(objects),
            cache,
            service_lookups: RefCell::default(),
            owner: None,
        }
    }

    /// Returns an empty builder with the same inputs.
    pub(super) fn for_one_unit(&self) -> Self {
        let Self { snapshot, settings, rejections, shared_policies, .. } = *self;
        Self {
            snapshot,
            settings,
            rejections,
            shared_policies,
            part: Part::default(),
            default_services: HashMap::new(),
            routes: RouteList::default(),
            cache: None,
            service_lookups: RefCell::default(),
            owner: None,
        }
    }

    /// Attributes the routes and secrets that are added next to `object`.
    pub fn set_owner<S>(&mut self, object: &Object<S>) {
        if self.owner.as_ref().is_none_or(|owner| owner.revision != object.revision) {
            self.owner = Some(Owner::of(object));
        }
    }

    /// Marks the routes and secrets that are added next as shared, so that no limit removes them.
    pub fn clear_owner(&mut self) {
        self.owner = None;
    }

    pub fn finish(self) -> Part {
        Part { routes: self.routes.into_routes(), ..self.part }
    }

    /// Fails if the gateway has refused this listener. Neither the listener nor routes for it may be added then.
    pub fn check_listener(&self, name: &str) -> Result<(), String> {
        self.rejections.check_entry(name)
    }

    pub fn add_listener(&mut self, name: String, listener: ListenerSpec) {
        self.part.document.listeners.insert(name, listener);
    }

    pub fn record_gateway_listeners<S>(&mut self, gateway: &Object<S>, names: Vec<String>) {
        self.part.gateway_listeners.insert(Owner::of(gateway), names);
    }

    pub fn record_excess_copies(&mut self) {
        self.part.has_excess_copies = true;
    }

    /// Records that the current owner, which is a Gateway or a ListenerSet, has a listener for `hostname`.
    pub fn record_gateway_hostname(&mut self, listener: &str, hostname: &str) {
        let hostnames = self.part.gateway_hostnames.entry(listener.to_owned()).or_default();
        hostnames.extend(self.owner.clone().map(|owner| (hostname.to_owned(), owner)));
    }

    /// Attributes the entry for a server name of a listener to the current owner.
    pub fn claim_server_name(&mut self, listener: &str, server_name: &str) {
        let (listener, server_name) = (listener.to_owned(), server_name.to_owned());
        self.part.server_name_claims.extend(self.owner.clone().map(|owner| ServerNameClaim {
            listener,
            server_name,
            owner,
        }));
    }

    /// Adds a policy and returns its name. Equal policies with the same label share one entry.
    pub fn add_policy(&mut self, label: &str, policy: PolicySpec) -> Result<String, String> {
        let name = self.accepted_name(label, &policy)?;
        self.part.document.policies.insert(name.clone(), policy);
        Ok(name)
    }

    /// Records in the document that a protected route depends on objects of `kind`. The record is a policy that no route uses. A
    /// restarted controller that may not read this kind finds the policy, and so does not remove the route.
    pub fn mark_protection_by(&mut self, kind: Kind) {
        let policy = PolicySpec { https_only: Some(true), ..PolicySpec::default() };
        self.part.document.policies.insert(protection_marker(kind), policy);
    }

    /// Adds a budget and returns its name. Equal budgets with the same label share one limit.
    pub fn add_budget(&mut self, label: &str, budget: BudgetSpec) -> Result<String, String> {
        let name = self.accepted_name(label, &budget)?;
        self.part.document.budgets.insert(name.clone(), budget);
        Ok(name)
    }

    /// Adds a service and returns its name.
    pub fn add_service(&mut self, label: &str, service: ServiceSpec) -> Result<String, String> {
        let name = self.accepted_name(label, &format_args!("{}", service_content(&service)))?;
        self.part.document.services.insert(name.clone(), service);
        Ok(name)
    }

    /// Adds a service whose name depends on `session` instead of its content, because a sticky cookie is valid only for one
    /// name. Different services with the same `session` are named as usual.
    pub(super) fn add_sticky_service(
        &mut self,
        label: &str,
        session: &str,
        service: ServiceSpec,
    ) -> Result<String, String> {
        let name = entry_name(label, &session);
        let differs = |other: &ServiceSpec| service != ServiceSpec { prefer_zone: None, ..other.clone() };
        if self.part.document.services.get(&name).is_some_and(differs) {
            return self.add_service(label, service);
        }
        self.rejections.check_service(&name, &service)?;
        self.part.document.services.insert(name.clone(), service);
        Ok(name)
    }

    /// Returns `name` if another part of the document offers a policy of that name to Kubernetes objects.
    pub fn shared_policy(&self, name: &str) -> Result<String, String> {
        let missing = || format!("the gateway document has no policy `{name}` with `shared: true`");
        self.shared_policies.get(name).cloned().ok_or_else(missing)
    }

    /// Returns the shared policies that an object lists in its annotation `gogate.dev/policies`.
    pub fn annotated_policies(&self, annotations: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
        let names = annotations.get("gogate.dev/policies").into_iter().flat_map(|names| names.split(','));
        names.map(str::trim).filter(|name| !name.is_empty()).map(|name| self.shared_policy(name)).collect()
    }

    /// Returns whether a policy of `route` changes the path of a request.
    pub fn rewrites_path(&self, route: &RouteSpec) -> bool {
        route.policies.iter().any(|name| {
            self.rejections.active.rewriting_policies.contains(name)
                || self.part.document.policies.get(name).is_some_and(|policy| policy.replace_path.is_some())
        })
    }

    /// Adds a route. If the gateway has refused the route, its requests receive 500, so that they do not fall
    /// through to a route with less protection. If even the match was refused, nothing is added.
    pub fn add_route(&mut self, route: RouteSpec) -> Result<RouteOutcome, String> {
        let Err(reason) = self.rejections.check_route(&route) else { return Ok(self.push_route(route)) };
        let RouteSpec { name, listeners, r#match, allow_encoded_slash, .. } = route;
        let denying = RouteSpec { name, listeners, r#match, allow_encoded_slash, ..fixed_response(500) };
        if self.rejections.check_route(&denying).is_ok() {
            self.push_route(denying);
        }
        Err(reason)
    }

    /// Adds a 404 route of a Gateway's port. If another route has the same match, the 404 route is added only when that route is postponed.
    pub fn add_fallback_route(&mut self, spec: RouteSpec) {
        // The gateway refuses this route only if another route already matches all of its requests.
        if let Ok(RouteOutcome::Duplicate) = self.add_route(spec.clone()) {
            self.part.shadowed_fallbacks.push(Arc::new(OwnedRoute { spec, owner: self.owner.clone() }));
        }
    }

    /// Returns the routes so far, in the order of the document.
    pub fn owned_routes(&self) -> Vec<Arc<OwnedRoute>> {
        self.routes.to_vec()
    }

    /// Replaces the route at `index` with a route that has the same match, and adds `more_specific` routes for the same owner. A route
    /// that the gateway has refused responds with 500, and the requests of a refused match go to the next less specific route.
    pub fn replace_route(&mut self, index: usize, mut spec: RouteSpec, more_specific: Vec<RouteSpec>) {
        let Some(route) = self.routes.get(index) else { return };
        self.owner = route.owner.clone();
        if self.rejections.check_route(&spec).is_err() {
            let RouteSpec { name, listeners, r#match, .. } = spec;
            spec = RouteSpec { name, listeners, r#match, ..fixed_response(500) };
        }
        self.routes.replace(index, OwnedRoute { spec, owner: self.owner.clone() });
        more_specific.into_iter().for_each(|route| drop(self.add_route(route)));
    }

    /// Returns whether the gateway has refused a match with this host and path, so that nothing was added for it.
    pub fn has_invalid_match(&self, host: &str, conditions: &MatchSpec) -> bool {
        let conditions =
            MatchSpec { host: (!host.is_empty()).then(|| host.to_owned()), ..conditions.clone() };
        self.rejections.has_invalid_match(&RouteSpec { r#match: Some(conditions), ..RouteSpec::default() })
    }

    fn push_route(&mut self, spec: RouteSpec) -> RouteOutcome {
        self.routes.push(IndexedRoute::new(OwnedRoute { spec, owner: self.owner.clone() }))
    }

    pub(super) fn accepted_name(
        &self,
        label: &str,
        content: &impl std::fmt::Debug,
    ) -> Result<String, String> {
        let name = entry_name(label, content);
        self.rejections.check_entry(&name).map(|()| name)
    }
}
