//! Resolves the backends of a route to gogate services.

use gogate_config::spec::{ServiceSpec, TimeoutsSpec};
use k8s_openapi::api::core::v1::ServicePort;

use super::{
    backend_tls::BackendTlsPolicies, instance::ClientCertificate, references::resolve,
    route_report::RouteReport, sessions::Session,
};
use crate::{
    part::{Backend, PartBuilder, PortSelector, values::scale_weights},
    resources::{
        Kind, ObjectId,
        gateway_api::Reference,
        object::Object,
        routes::{BackendRef, Route, Rule},
        transport::Transport,
    },
    status::Failure,
};

/// The context in which one route is translated for one parent.
pub(super) struct BackendResolver<'a, 'b> {
    pub builder: &'b mut PartBuilder<'a>,
    pub tls_policies: &'b mut BackendTlsPolicies<'a>,
    pub route: &'a Object<Route>,
    pub gateway: &'a ObjectId,
    pub client_certificate: &'b ClientCertificate,
    pub report: RouteReport,
}

impl<'a> BackendResolver<'a, '_> {
    /// Reports the first invalid backend, mirror or authorization service, even if the route is not attached to any listener.
    pub fn check_references(&mut self) {
        let mut references = self.route.spec.rules.iter().flat_map(|rule| {
            let of_filters = rule.filters.iter().filter_map(|filter| match filter.r#type.as_str() {
                "RequestMirror" => Some(&filter.request_mirror.backend_ref),
                "ExternalAuth" => Some(&filter.external_auth.backend_ref),
                _ => None,
            });
            rule.backend_refs.iter().map(|backend| &backend.reference).chain(of_filters)
        });
        self.report.invalid_reference = references.find_map(|reference| self.find(reference).err());
    }

    /// Returns the service for HTTP or gRPC requests, or `None` if the backend is invalid.
    pub fn http_service(
        &mut self,
        reference: &Reference,
        timeouts: Option<TimeoutsSpec>,
        session: Option<&Session>,
    ) -> Option<String> {
        self.request_service(reference, timeouts, session, self.route.id.kind == Kind::GrpcRoute)
    }

    /// Returns the service for the gateway's own gRPC calls, or `None` if the backend is invalid.
    pub fn grpc_service(&mut self, reference: &Reference) -> Option<String> {
        self.request_service(reference, None, None, true)
    }

    fn request_service(
        &mut self,
        reference: &Reference,
        timeouts: Option<TimeoutsSpec>,
        session: Option<&Session>,
        is_grpc: bool,
    ) -> Option<String> {
        let backend = self.find(reference).ok()?;
        let mut options = ServiceSpec { timeouts, ..self.tls_options(backend)? };
        options.tls = options.tls.or_else(|| backend.implied_tls());
        options.sticky = session.map(|session| session.sticky.clone());
        if is_grpc || matches!(backend.port.app_protocol.as_deref(), Some("kubernetes.io/h2c" | "grpc")) {
            options.protocol = Some(if options.tls.is_some() { "h2" } else { "h2c" }.into());
        }
        self.add(backend, options, session)
    }

    /// Returns the service for a TCP stream or UDP session, or `None` if the backend is invalid. A BackendTLSPolicy
    /// applies only if the gateway has decrypted the stream.
    pub fn stream_service(&mut self, reference: &Reference, is_decrypted: bool) -> Option<String> {
        let backend = self.find(reference).ok()?;
        let options = if is_decrypted { self.tls_options(backend)? } else { ServiceSpec::default() };
        self.add(backend, options, None)
    }

    /// Returns the port of a Service, or `None` if the backend is invalid.
    pub fn port_of(&self, reference: &Reference) -> Option<&'a ServicePort> {
        self.find(reference).ok().map(|backend| backend.port)
    }

    fn find(&self, reference: &Reference) -> Result<Backend<'a>, Failure> {
        find_backend(self.builder, self.route, reference)
    }

    /// Returns `None` if the backend's policy or the Gateway's client certificate is invalid. The status of those
    /// objects has the reason.
    fn tls_options(&mut self, backend: Backend<'a>) -> Option<ServiceSpec> {
        let namespace = &backend.service.namespace;
        if self.builder.snapshot.unknown_tls_policies.contains(namespace) {
            let problem = format!(
                "Service {} may require TLS, but the controller may not read BackendTLSPolicies in the namespace {namespace}; \
                 grant the controller `list` and `watch` on `backendtlspolicies` there",
                backend.service
            );
            self.report.invalid_reference.get_or_insert(Failure::new("RefNotPermitted", problem));
            return None;
        }
        let mut tls = self.tls_policies.settings(self.builder, self.gateway, backend).ok()?;
        if let Some(tls) = &mut tls {
            let pair = self.client_certificate.as_ref().ok()?;
            (tls.cert_file, tls.key_file) = (pair.clone(), pair.clone());
        }
        Some(ServiceSpec { tls, ..ServiceSpec::default() })
    }

    fn add(
        &mut self,
        backend: Backend<'a>,
        options: ServiceSpec,
        session: Option<&Session>,
    ) -> Option<String> {
        let key = session.map(|session| format!("{} {}", self.gateway, session.key));
        let service = self.builder.add_backend_for_session(backend, options, key.as_deref());
        if let Err(problem) = &service {
            self.report.invalid_reference.get_or_insert(Failure::new(
                "UnsupportedValue",
                format!("Service {}: {problem}", backend.service),
            ));
        }
        service.ok()
    }
}

pub(super) fn find_backend<'a>(
    builder: &PartBuilder<'a>,
    route: &Object<Route>,
    reference: &Reference,
) -> Result<Backend<'a>, Failure> {
    let service = resolve(builder.snapshot, &route.id, reference, &[Kind::Service], "InvalidKind")?;
    let port = PortSelector::Number(reference.port.unwrap_or_default().into());
    let transport = if route.id.kind == Kind::UdpRoute { Transport::Udp } else { Transport::Tcp };
    builder
        .find_backend_for(transport, &service.name, port)
        .map_err(|message| Failure::new("BackendNotFound", message))
}

/// Returns the backends of a rule that receive traffic, with their weights.
pub(super) fn weighted_backends(rule: &Rule) -> impl Iterator<Item = (&BackendRef, u64)> {
    let weights: Vec<u64> = rule.backend_refs.iter().map(|backend| backend.weight.unwrap_or(1)).collect();
    rule.backend_refs.iter().zip(scale_weights(&weights)).filter(|(_, weight)| *weight > 0)
}
