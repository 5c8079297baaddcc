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
    /// The oldest object that uses each stored secret.
    pub(crate) secret_owners: BTreeMap<String, Option<Arc<Owner>>>,
}
