//! Validates one listener of a Gateway or ListenerSet.

use gogate_config::spec::Credential;

use super::references::{resolve, resolve_ca_bundle};
use crate::{
    part::{PartBuilder, values::check_server_name},
    resources::{
        Kind, ObjectId,
        gateway_api::{Gateway, Listener},
        object::Object,
    },
    status::{Condition, Failure, ListenerStatus},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Https,
    TlsTerminate,
    TlsPassthrough,
    Tcp,
}

impl Protocol {
    fn of(listener: &Listener) -> Option<Self> {
        match listener.protocol.as_str() {
            "HTTP" => Some(Self::Http),
            "HTTPS" => Some(Self::Https),
            "TLS" if listener.tls.mode == "Passthrough" => Some(Self::TlsPassthrough),
            "TLS" => Some(Self::TlsTerminate),
            "TCP" => Some(Self::Tcp),
            _ => None,
        }
    }

    fn route_kinds(self) -> &'static [Kind] {
        match self {
            Self::Http | Self::Https => &[Kind::HttpRoute, Kind::GrpcRoute],
            Self::TlsTerminate | Self::TlsPassthrough => &[Kind::TlsRoute],
            Self::Tcp => &[Kind::TcpRoute],
        }
    }

    pub fn uses_tls(self) -> bool {
        !matches!(self, Self::Http | Self::Tcp)
    }
}

pub(super) struct ResolvedListener<'a> {
    /// The Gateway or ListenerSet that declares the listener.
    pub owner: &'a ObjectId,
    pub spec: &'a Listener,
    /// Is `None` if the protocol is unsupported.
    pub protocol: Option<Protocol>,
    pub route_kinds: Vec<Kind>,
    pub certificates: Vec<String>,
    pub client_ca: Option<Credential>,
    pub attached_routes: usize,
    pub refusal: Option<Failure>,
    pub conflict: Option<Failure>,
    invalid_reference: Option<Failure>,
    invalid_route_kind: Option<Failure>,
}

impl<'a> ResolvedListener<'a> {
    /// Resolves a listener's references. The `earlier` listeners of the Gateway win any conflict.
    pub fn new(
        builder: &mut PartBuilder<'_>,
        gateway: &Object<Gateway>,
        owner: &'a ObjectId,
        spec: &'a Listener,
        earlier: &[Self],
    ) -> Self {
        let mut listener = Self {
            owner,
            spec,
            protocol: Protocol::of(spec),
            route_kinds: Vec::new(),
            certificates: Vec::new(),
            client_ca: None,
            attached_routes: 0,
            refusal: None,
            conflict: None,
            invalid_reference: None,
            invalid_route_kind: None,
        };
        let Some(protocol) = listener.protocol else {
            let message =
                format!("the protocol {} is not supported; use HTTP, HTTPS, TLS or TCP", spec.protocol);
            listener.refusal = Some(Failure::new("UnsupportedProtocol", message));
            return listener;
        };
        if !spec.hostname.is_empty() {
            listener.refusal = check_server_name(&spec.hostname)
                .err()
                .map(|message| Failure::new("UnsupportedValue", message));
        }
        listener.select_route_kinds(protocol);
        listener.conflict = earlier.iter().find_map(|other| other.conflict_with(spec, protocol));
        if matches!(protocol, Protocol::Https | Protocol::TlsTerminate) {
            listener.invalid_reference = listener.resolve_tls(builder, gateway).err();
        }
        listener
    }

    /// Returns the reason why the listener serves no traffic.
    pub fn failure(&self) -> Option<&Failure> {
        self.conflict.as_ref().or(self.refusal.as_ref()).or(self.invalid_reference.as_ref())
    }

    pub fn unresolved_reference(&self) -> Option<&Failure> {
        self.invalid_reference.as_ref().or(self.invalid_route_kind.as_ref())
    }

    pub fn status(&self) -> ListenerStatus {
        let invalid = self.failure().map(|failure| Failure::new("Invalid", &failure.message));
        let conflicted = match &self.conflict {
            Some(conflict) => Condition::because("Conflicted", conflict),
            None => Condition {
                r#type: "Conflicted",
                is_true: false,
                reason: "NoConflicts",
                message: String::new(),
            },
        };
        ListenerStatus {
            name: self.spec.name.clone(),
            supported_kinds: self.route_kinds.clone(),
            attached_routes: self.attached_routes,
            conditions: vec![
                Condition::unless("Accepted", self.conflict.as_ref().or(self.refusal.as_ref())),
                Condition::unless("ResolvedRefs", self.unresolved_reference()),
                Condition::unless("Programmed", self.conflict.as_ref().or(invalid.as_ref())),
                conflicted,
            ],
        }
    }

    fn select_route_kinds(&mut self, protocol: Protocol) {
        let (possible, requested) = (protocol.route_kinds(), &self.spec.allowed_routes.kinds);
        if requested.is_empty() {
            self.route_kinds = possible.to_vec();
        }
        for entry in requested {
            if let Some(kind) = entry.kind_or(Kind::HttpRoute).filter(|kind| possible.contains(kind)) {
                self.route_kinds.push(kind);
            } else {
                let message = format!(
                    "the protocol {} does not support the kind {}",
                    self.spec.protocol,
                    entry.kind.as_deref().unwrap_or_default()
                );
                self.invalid_route_kind = Some(Failure::new("InvalidRouteKinds", message));
            }
        }
    }

    fn conflict_with(&self, later: &Listener, protocol: Protocol) -> Option<Failure> {
        let own = self.protocol.filter(|_| self.spec.port == later.port && self.conflict.is_none())?;
        let (reason, detail) = if own != protocol && !(own.uses_tls() && protocol.uses_tls()) {
            ("ProtocolConflict", "another protocol")
        } else if self.spec.hostname == later.hostname {
            ("HostnameConflict", "the same host name")
        } else {
            return None;
        };
        Some(Failure::new(
            reason,
            format!(
                "the listener `{}` of {} uses port {} with {detail}",
                self.spec.name, self.owner, later.port
            ),
        ))
    }

    fn resolve_tls(
        &mut self,
        builder: &mut PartBuilder<'_>,
        gateway: &Object<Gateway>,
    ) -> Result<(), Failure> {
        const REASON: &str = "InvalidCertificateRef";
        if let Some(validation) = gateway.spec.tls.frontend.validation_of_port(self.spec.port) {
            let bundle = resolve_ca_bundle(
                builder,
                &gateway.id,
                &validation.ca_certificate_refs,
                "InvalidCACertificateKind",
            )
            .inspect_err(|failure| {
                self.refusal = Some(Failure::new("NoValidCACertificate", &failure.message));
            })?;
            self.client_ca = (!validation.is_insecure()).then_some(bundle);
        }
        for reference in &self.spec.tls.certificate_refs {
            let secret = resolve(builder.snapshot, self.owner, reference, &[Kind::Secret], REASON)?;
            self.certificates.push(
                builder.add_certificate(&secret.name).map_err(|message| Failure::new(REASON, message))?,
            );
        }
        if self.certificates.is_empty() {
            return Err(Failure::new(
                REASON,
                "the listener terminates TLS, but has no `tls.certificateRefs`",
            ));
        }
        Ok(())
    }
}
