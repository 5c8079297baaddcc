//! The result of a translation.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use gogate_config::spec::DocumentSpec;

use crate::resources::{ObjectId, endpoints::EndpointSource, object::Owner};

/// Everything that the controller stores in the gogate cluster.
#[derive(Default)]
pub struct Part {
    /// The controller's part of the gateway document.
    pub document: DocumentSpec,
    /// The values of the stored secrets, by name.
    pub secrets: BTreeMap<String, String>,
    /// The source of each service's instances, by the name of the service.
    pub endpoint_sources: BTreeMap<String, EndpointSource>,
    /// The Secrets and ConfigMaps that the translation looked up, including those that were missing.
    pub referenced: BTreeSet<ObjectId>,
    /// Whether a backend lacked endpoints, for each backend on whose readiness a route depends.
    pub(crate) assumed_outages: BTreeMap<EndpointSource, bool>,
    /// The owner of each route, in the order of the routes. Entries that all objects share have no owner.
    pub(crate) route_owners: Vec<Option<Arc<Owner>>>,
    /// The oldest object that uses each stored secret, or that waits for a deferred secret.
    pub(crate) secret_owners: BTreeMap<String, Option<Arc<Owner>>>,
    /// The stored secrets that hold a certificate and its key. An earlier version that stays in use is not among `secrets`.
    pub(crate) key_pairs: BTreeSet<String>,
    /// The entries that TLSRoutes, TCPRoutes and UDPRoutes have added to their listeners.
    pub(crate) stream_owners: Vec<StreamOwner>,
}

/// The route that receives the streams for one server name of a listener.
#[derive(Clone)]
pub(crate) struct StreamOwner {
    pub listener: String,
    pub server_name: String,
    pub owner: Arc<Owner>,
}
