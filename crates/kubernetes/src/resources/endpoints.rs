//! Indexes EndpointSlices by Service, and selects the endpoints that should receive traffic.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
};

use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointPort};
use serde::Deserialize;

use super::object::QualifiedName;

#[derive(Deserialize)]
pub(crate) struct EndpointSlice {
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<EndpointPort>>,
}

#[derive(Deserialize)]
struct Endpoint {
    addresses: Vec<String>,
    #[serde(default)]
    conditions: EndpointConditions,
    zone: Option<String>,
}

/// The addresses of endpoints, each with its zone.
pub type ZonedAddresses = BTreeMap<SocketAddr, Option<String>>;

/// One port of a Kubernetes Service, whose endpoints become the instances of a gogate service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointSource {
    pub(crate) service: QualifiedName,
    /// The name of the port, which may be empty if the Service has only one port.
    pub(crate) port_name: String,
}

#[derive(Default)]
pub(crate) struct EndpointIndex {
    by_service: HashMap<QualifiedName, HashMap<String, EndpointSlice>>,
    service_of_slice: HashMap<QualifiedName, QualifiedName>,
}

impl EndpointIndex {
    pub fn insert(&mut self, name: &QualifiedName, service: QualifiedName, slice: EndpointSlice) {
        self.by_service.entry(service.clone()).or_default().insert(name.name.clone(), slice);
        self.service_of_slice.insert(name.clone(), service);
    }

    /// Removes a slice, and returns the Service to which the slice belonged.
    pub fn remove(&mut self, name: &QualifiedName) -> Option<QualifiedName> {
        let service = self.service_of_slice.remove(name)?;
        let slices = self.by_service.get_mut(&service)?;
        slices.remove(&name.name);
        if slices.is_empty() {
            self.by_service.remove(&service);
        }
        Some(service)
    }

    pub fn has_slices(&self, service: &QualifiedName) -> bool {
        self.by_service.contains_key(service)
    }

    pub fn addresses(&self, source: &EndpointSource) -> ZonedAddresses {
        let (mut ready, mut terminating) = (BTreeMap::new(), BTreeMap::new());
        for slice in self.by_service.get(&source.service).into_iter().flat_map(HashMap::values) {
            let port = slice
                .ports
                .iter()
                .flatten()
                .find(|port| port.name.as_deref().unwrap_or_default() == source.port_name);
            let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()).filter(|port| *port != 0)
            else {
                continue;
            };
            for Endpoint { addresses, conditions, zone } in slice.endpoints.iter().flatten() {
                let Some(ip) = addresses.first().and_then(|address| address.parse::<IpAddr>().ok()) else {
                    continue;
                };
                // The API server does not check the addresses in slices of the type FQDN, which could otherwise
                // point at the gateway's own pod or at a cloud's metadata service.
                let ip = ip.to_canonical();
                if ip.is_loopback()
                    || ip.is_unspecified()
                    || matches!(ip, IpAddr::V4(ip) if ip.is_link_local())
                {
                    continue;
                }
                if conditions.terminating == Some(true) {
                    if conditions.serving != Some(false) {
                        terminating.insert(SocketAddr::new(ip, port), zone.clone());
                    }
                } else if conditions.ready != Some(false) {
                    ready.insert(SocketAddr::new(ip, port), zone.clone());
                }
            }
        }
        let mut addresses = if ready.is_empty() { terminating } else { ready };
        // A dual-stack Service lists every pod twice.
        if addresses.keys().any(SocketAddr::is_ipv4) {
            addresses.retain(|address, _| address.is_ipv4());
        }
        addresses
    }
}
