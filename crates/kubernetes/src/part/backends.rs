//! Turns the ports of Kubernetes Services into gogate services.

use std::fmt;

use gogate_config::spec::{RouteSpec, ServiceSpec, ServiceTlsSpec};
use k8s_openapi::api::core::v1::{self as core, ServicePort};

use super::builder::PartBuilder;
use crate::resources::{QualifiedName, endpoints::EndpointSource, object::Object, transport::Transport};

#[derive(Clone, Copy)]
pub(crate) enum PortSelector<'a> {
    Number(i32),
    Name(&'a str),
}

impl fmt::Display for PortSelector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Name(name) => write!(f, "`{name}`"),
        }
    }
}

/// An existing port of a Kubernetes Service.
#[derive(Clone, Copy)]
pub(crate) struct Backend<'a> {
    pub service: &'a QualifiedName,
    pub port: &'a ServicePort,
    transport: Transport,
    /// Whether the Service's `trafficDistribution` prefers nearby endpoints.
    prefers_zone: bool,
}

impl Backend<'_> {
    pub fn source(&self) -> EndpointSource {
        EndpointSource {
            service: self.service.clone(),
            port_name: self.port.name.clone().unwrap_or_default(),
        }
    }

    /// Returns the TLS settings that the port's `appProtocol` requires. That field names no CA, so the certificate is not verified.
    pub fn implied_tls(self) -> Option<ServiceTlsSpec> {
        (self.port.app_protocol.as_deref() == Some("kubernetes.io/wss"))
            .then(|| ServiceTlsSpec { verify: Some(false), ..ServiceTlsSpec::default() })
    }
}

impl<'a> PartBuilder<'a> {
    /// Looks up a Service, so that the current unit is translated again when that Service changes.
    pub fn service(&self, name: &QualifiedName) -> Option<&'a Object<core::ServiceSpec>> {
        self.service_lookups.borrow_mut().insert(name.clone());
        self.snapshot.services.get(name)
    }

    /// Finds a TCP port of a Service.
    pub fn find_backend(
        &self,
        name: &QualifiedName,
        selector: PortSelector<'_>,
    ) -> Result<Backend<'a>, String> {
        self.find_backend_for(Transport::Tcp, name, selector)
    }

    pub fn find_backend_for(
        &self,
        transport: Transport,
        name: &QualifiedName,
        selector: PortSelector<'_>,
    ) -> Result<Backend<'a>, String> {
        let service = self.service(name).ok_or_else(|| format!("Service {name} does not exist"))?;
        if service.spec.type_.as_deref() == Some("ExternalName") {
            return Err(format!(
                "Service {name} has the type ExternalName; use a Service with EndpointSlices"
            ));
        }
        let mut ports =
            service.spec.ports.iter().flatten().filter(|port| Transport::of(port) == Some(transport));
        let port = ports.find(|port| match selector {
            PortSelector::Number(number) => port.port == number,
            PortSelector::Name(name) => port.name.as_deref() == Some(name),
        });
        let port =
            port.ok_or_else(|| format!("Service {name} has no {} port {selector}", transport.name()))?;
        let distribution = service.spec.traffic_distribution.as_deref();
        let prefers_zone = matches!(distribution, Some("PreferClose" | "PreferSameZone" | "PreferSameNode"));
        Ok(Backend { service: &service.id.name, port, transport, prefers_zone })
    }

    /// Adds a service whose instances are the endpoints of `backend`, and returns its name. Routes that need
    /// different `options` for the same backend get separate services.
    pub fn add_backend(&mut self, backend: Backend<'a>, options: ServiceSpec) -> Result<String, String> {
        self.add_backend_for_session(backend, options, None)
    }

    /// Like [`Self::add_backend`]. Sticky sessions survive a change of `options` for as long as `session` stays the same.
    pub fn add_backend_for_session(
        &mut self,
        backend: Backend<'a>,
        options: ServiceSpec,
        session: Option<&str>,
    ) -> Result<String, String> {
        let key = (options == ServiceSpec::default()).then_some((
            backend.service,
            backend.port.port,
            backend.transport,
        ));
        if let Some(name) = key.and_then(|key| self.default_services.get(&key)) {
            return Ok(name.clone());
        }
        let label = format!("{}/{}{}", backend.service, backend.port.port, backend.transport.suffix());
        let name = match session {
            Some(session) => self.add_sticky_service(&label, session, options)?,
            None => self.add_service(&label, options)?,
        };
        // The key is set after the service has been named, so that changing it does not replace the service.
        if let Some(service) = self.part.document.services.get_mut(&name) {
            service.prefer_zone = backend.prefers_zone.then_some(true);
        }
        self.part.endpoint_sources.insert(name.clone(), backend.source());
        self.default_services.extend(key.map(|key| (key, name.clone())));
        Ok(name)
    }

    /// Returns the ports of the Kubernetes Services to which a route forwards.
    pub fn sources_of<'s>(&'s self, route: &'s RouteSpec) -> impl Iterator<Item = &'s EndpointSource> {
        let names = route.service.iter().chain(route.split.iter().flat_map(|share| &share.service));
        names.filter_map(|name| self.part.endpoint_sources.get(name))
    }

    /// Returns whether a service that was added has no usable endpoint. The current unit is translated again when that changes.
    pub fn lacks_endpoints(&mut self, service: &str) -> bool {
        let Some(source) = self.part.endpoint_sources.get(service) else { return false };
        let is_down = self.snapshot.lacks_endpoints(source);
        self.part.assumed_outages.insert(source.clone(), is_down);
        is_down
    }
}
