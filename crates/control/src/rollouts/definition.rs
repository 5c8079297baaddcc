//! A canary as the gateway document declares it, and the release that it tests.

use gogate_cluster::state::{Instance, Registry};
use gogate_config::document::{Canary, DnsName, Document, Endpoint, Route, Service, Subset, declared_name};
use gogate_proxy::{CanarySplit, ReleaseIdentity, RoutingTable};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::release_settings::ReleaseSettings;
use crate::compile::registered_service_endpoints;

/// Maximum number of addresses in the description of a release.
const DESCRIBED_ADDRESSES_MAX: usize = 3;

/// A canary as the gateway document declares it.
#[derive(Debug, Clone)]
pub struct CanaryDefinition {
    /// The route's `canary` section.
    pub settings: Canary,
    /// The route's own service.
    pub stable: String,
    /// The release that the canary's service runs.
    pub release: Release,
    pub(crate) fingerprint: String,
    /// The settings of the canary's service. A routing table does not have them in this form.
    pub(super) service_settings: Option<ReleaseSettings>,
    /// The release of the route's own service. Only a definition from the document has it.
    pub(super) stable_release: Option<Release>,
}

/// The settings that select the endpoints of a canary's service. Registered instances come and go within one release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The name of the canary's service, including its subset.
    service: String,
    pub(super) subset: Option<Subset>,
    endpoints: Vec<DeclaredEndpoint>,
    /// The name of the SRV records, which is empty without such discovery. Records from gogate 0.5.0 lack it, and match any name.
    #[serde(default)]
    srv: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DeclaredEndpoint {
    address: String,
    weight: u32,
    priority: u16,
    zone: Option<String>,
}

impl CanaryDefinition {
    /// Returns `None` if the route has no canary. `entries` has the services as they are written in `document`.
    pub(super) fn of_route(route: &Route, document: &Document, entries: &Map<String, Value>) -> Option<Self> {
        let (settings, stable) = (route.canary.as_deref()?, route.action.services().next()?);
        let undeclared = Service::default();
        let service = document.services.get(&settings.service).unwrap_or(&undeclared);
        let entry = entries.get(declared_name(&settings.service));
        Some(Self {
            service_settings: entry.map(|entry| ReleaseSettings::new(entry, service)),
            settings: settings.clone(),
            stable: stable.clone(),
            stable_release: document.services.get(stable).map(|own| Release::new(stable, own)),
            release: Release::new(&settings.service, service),
            fingerprint: settings.fingerprint(stable),
        })
    }

    pub(super) fn of_split(split: &CanarySplit, table: &RoutingTable) -> Self {
        Self {
            settings: split.settings.clone(),
            stable: split.stable_service.clone(),
            release: Release::new(&split.settings.service, split.canary_service(&table.upstreams)),
            fingerprint: split.fingerprint.clone(),
            service_settings: None,
            stable_release: None,
        }
    }

    /// Returns the name of the generated service for the last good release. Canaries with the same name share their
    /// history of releases.
    pub fn last_good_service(&self) -> String {
        self.settings.last_good_service(&self.stable)
    }
}

impl Release {
    fn new(name: &str, service: &Service) -> Self {
        let (discovered, srv) = match &service.discover {
            Some(DnsName::Host(address)) => (Some(Endpoint::new(address.clone())), ""),
            Some(DnsName::Srv(name)) => (None, name.as_str()),
            None => (None, ""),
        };
        let endpoints = service.endpoints.iter().cloned().chain(discovered);
        let endpoints = endpoints.map(|Endpoint { address, weight, priority, zone, .. }| DeclaredEndpoint {
            address,
            weight,
            priority,
            zone,
        });
        Self {
            service: name.to_owned(),
            subset: service.subset.clone(),
            endpoints: endpoints.collect(),
            srv: Some(srv.to_owned()),
        }
    }

    /// Returns whether an earlier version of gogate has recorded this release, without all that identifies it.
    pub(super) fn is_incomplete(&self) -> bool {
        self.srv.is_none()
    }

    pub(super) fn srv_name(&self) -> Option<DnsName> {
        self.srv.clone().filter(|name| !name.is_empty()).map(DnsName::Srv)
    }

    /// Returns whether `other` is this release, perhaps with fewer addresses or other weights.
    pub(super) fn includes(&self, other: &Self) -> bool {
        let is_known = |address| self.addresses().any(|own| own == address);
        (&self.service, &self.subset, self.endpoints.is_empty())
            == (&other.service, &other.subset, other.endpoints.is_empty())
            && (self.srv == other.srv || self.is_incomplete() || other.is_incomplete())
            && (self.endpoints == other.endpoints || other.addresses().all(is_known))
    }

    fn addresses(&self) -> impl Iterator<Item = &str> {
        self.endpoints.iter().map(|endpoint| endpoint.address.as_str())
    }

    /// Returns whether the release has a declared address, a DNS name or a registered instance.
    pub fn has_endpoints(&self, registry: &Registry) -> bool {
        !self.endpoints.is_empty()
            || self.srv_name().is_some()
            || !self.current_endpoints(registry, &|_| true).is_empty()
    }

    pub(super) fn current_endpoints(
        &self,
        registry: &Registry,
        can_reach: &dyn Fn(&Instance) -> bool,
    ) -> Vec<Endpoint> {
        let registered =
            registered_service_endpoints(registry, &self.service, self.subset.as_ref(), can_reach);
        self.declared_endpoints().chain(registered).collect()
    }

    fn declared_endpoints(&self) -> impl Iterator<Item = Endpoint> {
        let all = self.endpoints.iter().cloned();
        all.map(|DeclaredEndpoint { address, weight, priority, zone }| Endpoint {
            weight,
            priority,
            zone,
            ..Endpoint::new(address)
        })
    }

    pub(super) fn identity(&self) -> ReleaseIdentity {
        let description = format!(
            "{:?} {:?}{}",
            self.subset,
            self.addresses().collect::<Vec<_>>(),
            self.srv.as_deref().unwrap_or_default()
        );
        ReleaseIdentity { service: self.service.clone(), description }
    }
}

/// Describes the release for operators, such as `shop[version=2]` or `shop at 10.0.0.2:9000`.
impl std::fmt::Display for Release {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let addresses = self.addresses().take(DESCRIBED_ADDRESSES_MAX).collect::<Vec<_>>().join(", ");
        match self.endpoints.len() {
            0 => match self.srv_name() {
                Some(name) => write!(out, "{} at {name}", self.service),
                None => write!(out, "{}", self.service),
            },
            1..=DESCRIBED_ADDRESSES_MAX => write!(out, "{} at {addresses}", self.service),
            _ => write!(out, "{} at {addresses} and more", self.service),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_srv_name_is_another_release_unless_the_record_is_from_an_earlier_version() {
        let [blue, green] = ["_http._tcp.blue.test", "_http._tcp.green.test"].map(|name| {
            Release::new(
                "next",
                &Service { discover: Some(DnsName::Srv(name.to_owned())), ..Service::default() },
            )
        });
        let earlier: Release =
            serde_json::from_str(r#"{"service":"next","subset":null,"endpoints":[]}"#).unwrap();
        assert_eq!(
            [blue.includes(&blue), blue.includes(&green), earlier.includes(&green)],
            [true, false, true]
        );
    }
}
