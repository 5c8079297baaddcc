//! An in-memory copy of the Kubernetes objects, filled by watches or from manifests.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
};

use k8s_openapi::api::{
    core::v1::ServiceSpec,
    networking::v1::{IngressClassSpec, IngressSpec},
};
use kube::core::{DynamicObject, ObjectMeta};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    endpoints::{EndpointIndex, EndpointSlice, EndpointSource, ZonedAddresses},
    gateway_api::{BackendTlsPolicy, Gateway, GatewayClass, ListenerSet, ReferenceGrant},
    kind::Kind,
    object::{Object, ObjectId, QualifiedName, StoredStatus},
    routes::Route,
    secret::Contents,
};

pub(crate) type Table<S> = BTreeMap<QualifiedName, Object<S>>;

/// The metadata, the content and the revision of an object that is added or replaced.
type NewObject = (ObjectMeta, Value, u64);

/// All Kubernetes objects that the controller knows at one moment.
#[derive(Default)]
pub struct Snapshot {
    pub(crate) namespaces: Table<()>,
    pub(crate) services: Table<ServiceSpec>,
    pub(crate) ingress_classes: Table<IngressClassSpec>,
    pub(crate) ingresses: Table<IngressSpec>,
    pub(crate) gateway_classes: Table<GatewayClass>,
    pub(crate) gateways: Table<Gateway>,
    pub(crate) listener_sets: Table<ListenerSet>,
    pub(crate) reference_grants: Table<ReferenceGrant>,
    pub(crate) backend_tls_policies: Table<BackendTlsPolicy>,
    /// The namespaces whose BackendTLSPolicies the controller may not read.
    pub(crate) unknown_tls_policies: BTreeSet<String>,
    pub(crate) routes: BTreeMap<Kind, Table<Route>>,
    /// Has an entry for every object, including objects without a status.
    pub(crate) statuses: HashMap<ObjectId, StoredStatus>,
    contents: BTreeMap<Kind, Table<Contents>>,
    endpoints: EndpointIndex,
    /// The number of updates so far, from which objects get their revisions.
    updates: u64,
    /// The latest revision of all objects that can affect any route, such as Gateways and ReferenceGrants.
    pub(crate) shared_revision: u64,
    /// The latest revision of all Services, Secrets and ConfigMaps.
    pub(crate) lookup_revision: u64,
}

/// The effect of an update to a [`Snapshot`].
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// The objects must be translated again.
    Configuration,
    /// The endpoints of these Services may have changed.
    Endpoints(Vec<QualifiedName>),
    /// At most the object's status has changed.
    Status,
}

impl Snapshot {
    /// Returns `None` if the namespace does not exist, or is being deleted.
    pub(crate) fn uid_of_live_namespace(&self, name: &str) -> Option<&str> {
        let stored =
            self.statuses.get(&ObjectId { kind: Kind::Namespace, name: QualifiedName::new("", name) })?;
        (stored.status["phase"] != "Terminating").then_some(&stored.uid)
    }

    pub(crate) fn set_tls_policies_known(&mut self, namespace: &str, is_known: bool) {
        if is_known {
            self.unknown_tls_policies.remove(namespace);
        } else {
            self.unknown_tls_policies.insert(namespace.to_owned());
        }
        self.updates += 1;
        self.shared_revision = self.updates;
    }

    /// Adds or replaces an object.
    ///
    /// # Errors
    /// Fails if the object does not have the structure of its kind.
    pub fn insert(&mut self, kind: Kind, mut object: DynamicObject) -> serde_json::Result<Change> {
        let id = ObjectId::of(kind, &object);
        let stored = StoredStatus {
            uid: object.metadata.uid.clone().unwrap_or_default(),
            resource_version: object.metadata.resource_version.take().unwrap_or_default(),
            status: object.data.get_mut("status").map(Value::take).unwrap_or_default(),
            finalizers: object.metadata.finalizers.take().unwrap_or_default(),
        };
        let change = self.update(&id, Some((object.metadata, object.data)))?;
        // The address of a load balancer is copied into the status of Gateways and Ingresses.
        let has_new_address =
            kind == Kind::Service && self.statuses.get(&id).is_some_and(|old| old.status != stored.status);
        self.statuses.insert(id, stored);
        Ok(if has_new_address { Change::Configuration } else { change })
    }

    /// Removes an object if it is present.
    pub fn remove(&mut self, id: &ObjectId) -> Change {
        self.statuses.remove(id);
        self.update(id, None).unwrap_or(Change::Configuration)
    }

    /// Returns the ready endpoints of a Service port. If none is ready, returns the terminating endpoints that
    /// still serve.
    #[must_use]
    pub fn endpoints(&self, source: &EndpointSource) -> BTreeSet<SocketAddr> {
        self.zoned_endpoints(source).into_keys().collect()
    }

    /// Like [`Self::endpoints`], with the zone of each endpoint.
    #[must_use]
    pub fn zoned_endpoints(&self, source: &EndpointSource) -> ZonedAddresses {
        self.endpoints.addresses(source)
    }

    /// Returns whether the Service has EndpointSlices, none of which lists a usable endpoint for this port.
    pub(crate) fn lacks_endpoints(&self, source: &EndpointSource) -> bool {
        self.endpoints.has_slices(&source.service) && self.endpoints.addresses(source).is_empty()
    }

    /// Returns the revision of a Service, Secret or ConfigMap, or `None` if the object does not exist.
    pub(crate) fn revision_of(&self, id: &ObjectId) -> Option<u64> {
        match id.kind {
            Kind::Service => self.services.get(&id.name).map(|service| service.revision),
            _ => self.contents(id).map(|object| object.revision),
        }
    }

    pub(crate) fn contents(&self, id: &ObjectId) -> Option<&Object<Contents>> {
        self.contents.get(&id.kind)?.get(&id.name)
    }

    /// Returns the IP addresses or host names of a Service's load balancer. For other types of Service, returns
    /// the external IP addresses or else the cluster IP address.
    pub(crate) fn service_addresses(&self, name: &QualifiedName) -> Vec<String> {
        let Some(Object { id, spec, .. }) = self.services.get(name) else { return Vec::new() };
        if spec.type_.as_deref() != Some("LoadBalancer") {
            return spec
                .external_ips
                .clone()
                .unwrap_or_else(|| spec.cluster_ip.iter().filter(|ip| *ip != "None").cloned().collect());
        }
        let entries =
            self.statuses.get(id).and_then(|stored| stored.status["loadBalancer"]["ingress"].as_array());
        let address = |entry: &Value| Some(entry["ip"].as_str().or(entry["hostname"].as_str())?.to_owned());
        entries.into_iter().flatten().filter_map(address).collect()
    }

    fn update(&mut self, id: &ObjectId, new: Option<(ObjectMeta, Value)>) -> serde_json::Result<Change> {
        self.updates += 1;
        let change =
            self.update_tables(id, new.map(|(metadata, object)| (metadata, object, self.updates)))?;
        if change == Change::Configuration {
            match id.kind {
                Kind::Service | Kind::Secret | Kind::ConfigMap => self.lookup_revision = self.updates,
                kind if kind == Kind::Ingress || self.routes.contains_key(&kind) => {}
                _ => self.shared_revision = self.updates,
            }
        }
        Ok(change)
    }

    fn update_tables(&mut self, id: &ObjectId, new: Option<NewObject>) -> serde_json::Result<Change> {
        match id.kind {
            Kind::Namespace => update_table(&mut self.namespaces, id, new, |_| Ok(())),
            Kind::Service => update_table(&mut self.services, id, new, parse_spec),
            Kind::IngressClass => update_table(&mut self.ingress_classes, id, new, parse_spec),
            Kind::Ingress => update_table(&mut self.ingresses, id, new, parse_spec),
            Kind::GatewayClass => update_table(&mut self.gateway_classes, id, new, parse_spec),
            Kind::Gateway => update_table(&mut self.gateways, id, new, parse_spec),
            Kind::ListenerSet => update_table(&mut self.listener_sets, id, new, parse_spec),
            Kind::ReferenceGrant => update_table(&mut self.reference_grants, id, new, parse_spec),
            Kind::BackendTlsPolicy => update_table(&mut self.backend_tls_policies, id, new, parse_spec),
            Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute | Kind::TcpRoute | Kind::UdpRoute => {
                update_table(self.routes.entry(id.kind).or_default(), id, new, parse_spec)
            }
            Kind::Secret | Kind::ConfigMap => {
                let table = self.contents.entry(id.kind).or_default();
                let contents =
                    new.as_ref().map(|(_, object, _)| Contents::parse(id.kind, object)).transpose()?;
                let previous = table.get(&id.name).map(|old| &old.spec);
                let contents = contents.unwrap_or_default().with_last_valid_certificate(previous);
                update_table(table, id, new, |_| Ok(contents))
            }
            Kind::EndpointSlice => {
                let mut services = Vec::from_iter(self.endpoints.remove(&id.name));
                if let Some((metadata, object, _)) = new
                    && let Some(service) =
                        metadata.labels.unwrap_or_default().get("kubernetes.io/service-name")
                {
                    let service = QualifiedName::new(&id.name.namespace, service);
                    self.endpoints.insert(&id.name, service.clone(), EndpointSlice::deserialize(&object)?);
                    services.push(service);
                }
                Ok(Change::Endpoints(services))
            }
        }
    }
}

fn parse_spec<S: DeserializeOwned + Default>(object: &Value) -> serde_json::Result<S> {
    Option::deserialize(&object["spec"]).map(Option::unwrap_or_default)
}

fn update_table<S: PartialEq>(
    table: &mut Table<S>,
    id: &ObjectId,
    new: Option<NewObject>,
    parse: impl FnOnce(&Value) -> serde_json::Result<S>,
) -> serde_json::Result<Change> {
    let Some((metadata, object, revision)) = new else {
        return Ok(table.remove(&id.name).map_or(Change::Status, |_| Change::Configuration));
    };
    let mut new = Object::new(id.clone(), metadata, parse(&object)?);
    if let Some(old) = table.get(&id.name) {
        new.revision = old.revision;
        if new == *old {
            return Ok(Change::Status);
        }
    }
    table.insert(id.name.clone(), Object { revision, ..new });
    Ok(Change::Configuration)
}
