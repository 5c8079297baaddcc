//! The result of a translation.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use gogate_config::spec::{DocumentSpec, RouteSpec};

use crate::resources::{Kind, ObjectId, endpoints::EndpointSource, object::Owner};

/// The gateway stores up to 16,000 secrets. The rest is for operators, and for renewed values until the old ones are deleted.
pub(crate) const SECRETS_MAX: usize = 6000;

/// Before storage format 8, a document may have 4,000 references to secrets, and a certificate needs two.
pub(crate) const SECRETS_BEFORE_FORMAT_8_MAX: usize = 1800;

/// Everything that the controller stores in the gogate cluster.
#[derive(Default, PartialEq)]
pub struct Part {
    /// The controller's part of the gateway document.
    pub document: DocumentSpec,
    /// The routes, which successive translations share. Within this crate, `document` lacks the routes, because copying
    /// thousands of them would delay every change.
    pub(crate) routes: Vec<Arc<OwnedRoute>>,
    /// The values of the stored secrets, by name.
    pub secrets: BTreeMap<String, String>,
    /// The source of each service's instances, by the name of the service.
    pub endpoint_sources: BTreeMap<String, EndpointSource>,
    /// The Secrets and ConfigMaps that the translation looked up, including those that were missing.
    pub referenced: BTreeSet<ObjectId>,
    /// Whether a backend lacked endpoints, for each backend on whose readiness a route depends.
    pub(crate) assumed_outages: BTreeMap<EndpointSource, bool>,
    /// The oldest object that uses each stored secret, or that waits for a deferred secret.
    pub(crate) secret_owners: BTreeMap<String, Option<Arc<Owner>>>,
    /// The stored secrets that hold a certificate and its key. An earlier version that stays in use is not among `secrets`.
    pub(crate) key_pairs: BTreeSet<String>,
    /// The entries that ListenerSets, TLSRoutes, TCPRoutes and UDPRoutes have added to their listeners.
    pub(crate) server_name_claims: Vec<ServerNameClaim>,
    /// The names of each Gateway's listeners.
    pub(crate) gateway_listeners: BTreeMap<Arc<Owner>, Vec<String>>,
    /// The Gateway or ListenerSet that declares each host name, by the name of the gogate listener.
    pub(crate) gateway_hostnames: BTreeMap<String, BTreeMap<String, Arc<Owner>>>,
    /// The 404 routes that `routes` lacks, because the route of an object has the same match.
    pub(crate) shadowed_fallbacks: Vec<Arc<OwnedRoute>>,
    /// Whether an object or a namespace has too many routes for all of its listeners. The choice of listeners then depends on the active part.
    pub(crate) has_excess_copies: bool,
}

impl Part {
    /// Returns whether the part uses the stored secret `name`.
    pub(crate) fn uses_secret(&self, name: &str) -> bool {
        self.secret_owners.contains_key(name) || self.key_pairs.contains(name)
    }

    /// Returns a copy of the document that has the routes.
    pub(crate) fn complete_document(&self) -> DocumentSpec {
        DocumentSpec { routes: self.copy_routes(), ..self.document.clone() }
    }

    /// Returns whether both parts have the same routes and other entries.
    pub(crate) fn has_same_document(&self, other: &Self) -> bool {
        let is_same = |(own, other): (&Arc<OwnedRoute>, &Arc<OwnedRoute>)| {
            Arc::ptr_eq(own, other) || own.spec == other.spec
        };
        self.routes.len() == other.routes.len()
            && self.routes.iter().zip(&other.routes).all(is_same)
            && self.document == other.document
    }

    /// Returns the route at a key path of the document, such as `routes[3].match`, and the rest of that path.
    pub(super) fn route_at<'p>(&self, path: &'p str) -> Option<(&RouteSpec, &'p str)> {
        let (index, key) = path.strip_prefix("routes[")?.split_once(']')?;
        Some((&self.routes.get(index.parse::<usize>().ok()?)?.spec, key))
    }

    pub(crate) fn copy_routes(&self) -> Vec<RouteSpec> {
        self.routes.iter().map(|route| route.spec.clone()).collect()
    }
}

/// A route with the object for which it was generated.
#[derive(PartialEq)]
pub(crate) struct OwnedRoute {
    pub spec: RouteSpec,
    /// Is `None` for the routes that all objects share.
    pub owner: Option<Arc<Owner>>,
}

/// The object that has added the entry for one server name to a listener.
#[derive(Clone, PartialEq)]
pub(crate) struct ServerNameClaim {
    pub listener: String,
    pub server_name: String,
    pub owner: Arc<Owner>,
}

impl OwnedRoute {
    /// Returns the route's host pattern, which is empty for a route without a host.
    pub(super) fn host(&self) -> &str {
        self.spec.r#match.as_ref().and_then(|conditions| conditions.host.as_deref()).unwrap_or_default()
    }

    /// Returns whether this is one of the 404 routes that the listeners of Gateways and ListenerSets need.
    pub(super) fn is_fallback(&self) -> bool {
        self.owner.as_ref().is_none_or(|owner| owner.id.kind == Kind::ListenerSet)
    }

    pub(super) fn is_of_ingress(&self) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.id.kind == Kind::Ingress)
    }

    pub(crate) fn namespace(&self) -> Option<&str> {
        self.owner.as_deref().map(|owner| &*owner.id.name.namespace)
    }
}
