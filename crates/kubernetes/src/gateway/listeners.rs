//! Validates one listener of a Gateway or ListenerSet.

use gogate_config::spec::Credential;

use super::{
    hostnames::covers,
    references::{resolve, resolve_ca_bundle},
};
use crate::{
    part::{PartBuilder, values::check_server_name},
    resources::{
        Kind, ObjectId,
        gateway_api::{Gateway, Listener},
        object::Object,
        transport::Transport,
    },
    status::{Condition, Failure, ListenerStatus},
};

/// A port on which clients reach a Gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GatewayPort {
    pub number: u16,
    pub transport: Transport,
}

impl GatewayPort {
    fn of(listener: &Listener) -> Self {
        let is_udp = Protocol::of(listener) == Some(Protocol::Udp);
        Self { number: listener.port, transport: if is_udp { Transport::Udp } else { Transport::Tcp } }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Https,
    TlsTerminate,
    TlsPassthrough,
    Tcp,
    Udp,
}

impl Protocol {
    fn of(listener: &Listener) -> Option<Self> {
        match listener.protocol.as_str() {
            "HTTP" => Some(Self::Http),
            "HTTPS" => Some(Self::Https),
            "TLS" if listener.tls.mode == "Passthrough" => Some(Self::TlsPassthrough),
            "TLS" => Some(Self::TlsTerminate),
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            _ => None,
        }
    }

    fn route_kinds(self) -> &'static [Kind] {
        match self {
            Self::Http | Self::Https => &[Kind::HttpRoute, Kind::GrpcRoute],
            Self::TlsTerminate | Self::TlsPassthrough => &[Kind::TlsRoute],
            Self::Tcp => &[Kind::TcpRoute],
            Self::Udp => &[Kind::UdpRoute],
        }
    }

    pub fn uses_tls(self) -> bool {
        !matches!(self, Self::Http | Self::Tcp | Self::Udp)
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
    /// Resolves a listener's references. Listeners of the same object that conflict are all unusable, whereas the `earlier`
    /// listeners of other objects win a conflict.
    pub fn new(
        builder: &mut PartBuilder<'_>,
        gateway: &Object<Gateway>,
        owner: &'a ObjectId,
        spec: &'a Listener,
        siblings: &[Listener],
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
                format!("the protocol {} is not supported; use HTTP, HTTPS, TLS, TCP or UDP", spec.protocol);
            listener.refusal = Some(Failure::new("UnsupportedProtocol", message));
            return listener;
        };
        if !spec.hostname.is_empty() {
            listener.refusal = check_server_name(&spec.hostname)
                .err()
                .map(|message| Failure::new("UnsupportedValue", message));
        }
        listener.select_route_kinds(protocol);
        let siblings = siblings.iter().filter(|other| other.name != spec.name).map(|other| (owner, other));
        let winners = earlier.iter().filter(|other| other.owner != owner && other.conflict.is_none());
        let mut rivals = winners.map(|other| (other.owner, other.spec)).chain(siblings);
        listener.conflict = rivals.find_map(|(owner, other)| find_conflict(spec, protocol, owner, other));
        if matches!(protocol, Protocol::Https | Protocol::TlsTerminate) {
            listener.invalid_reference = listener.resolve_tls(builder, gateway).err();
        }
        listener
    }

    pub fn port(&self) -> GatewayPort {
        GatewayPort::of(self.spec)
    }

    /// Returns the reason why the listener serves no traffic.
    pub fn failure(&self) -> Option<&Failure> {
        let unusable = self.invalid_reference.as_ref().filter(|_| self.certificates.is_empty());
        self.conflict.as_ref().or(self.refusal.as_ref()).or(unusable)
    }

    pub fn unresolved_reference(&self) -> Option<&Failure> {
        self.invalid_reference.as_ref().or(self.invalid_route_kind.as_ref())
    }

    /// Returns the status of this listener, which is one of `all` listeners of a Gateway.
    pub fn status(&self, all: &[Self]) -> ListenerStatus {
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
            conditions: [
                Condition::unless("Accepted", self.conflict.as_ref().or(self.refusal.as_ref())),
                Condition::unless("ResolvedRefs", self.unresolved_reference()),
                Condition::unless("Programmed", self.conflict.as_ref().or(invalid.as_ref())),
                conflicted,
            ]
            .into_iter()
            .chain(all.iter().find_map(|other| self.tls_overlap(other)))
            .collect(),
        }
    }

    /// Returns a condition if browsers could reuse a connection to one of two listeners for a host of the other.
    fn tls_overlap(&self, other: &Self) -> Option<Condition> {
        let (own, theirs) = (&self.spec.hostname, &other.spec.hostname);
        let is_usable =
            |listener: &Self| listener.protocol == Some(Protocol::Https) && listener.conflict.is_none();
        let overlaps = self.spec.port == other.spec.port
            && own != theirs
            && (covers(own, theirs) || covers(theirs, own));
        (overlaps && is_usable(self) && is_usable(other)).then(|| {
            let message = format!(
                "the host name overlaps with that of the listener `{}` of {}",
                other.spec.name, other.owner
            );
            Condition::because("OverlappingTLSConfig", &Failure::new("OverlappingHostnames", message))
        })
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

    /// Adds all usable certificates, because a listener can have the Secrets of several teams, and returns the first problem.
    fn resolve_tls(
        &mut self,
        builder: &mut PartBuilder<'_>,
        gateway: &Object<Gateway>,
    ) -> Result<(), Failure> {
        const REASON: &str = "InvalidCertificateRef";
        let mut result = Ok(());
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
            self.client_ca = (!validation.is_insecure()).then_some(bundle.stored);
            result = bundle.invalid_reference.map_or(Ok(()), Err);
        }
        if self.spec.tls.certificate_refs.is_empty() {
            return Err(Failure::new(
                REASON,
                "the listener terminates TLS, but has no `tls.certificateRefs`",
            ));
        }
        for reference in &self.spec.tls.certificate_refs {
            let added = resolve(builder.snapshot, self.owner, reference, &[Kind::Secret], REASON).and_then(
                |secret| {
                    let failure = |message: String| Failure::new(REASON, message);
                    let certificate =
                        builder.add_certificate(&secret.name, &self.spec.hostname).map_err(failure)?;
                    self.certificates.push(certificate.reference);
                    certificate.ignored_update.map_or(Ok(()), |message| Err(failure(message)))
                },
            );
            result = result.and(added);
        }
        result
    }
}

/// Returns why `own` cannot share its port with the listener `other` of `owner`.
fn find_conflict(own: &Listener, protocol: Protocol, owner: &ObjectId, other: &Listener) -> Option<Failure> {
    let theirs = Protocol::of(other).filter(|_| GatewayPort::of(own) == GatewayPort::of(other))?;
    let (reason, detail) = if theirs != protocol && !(theirs.uses_tls() && protocol.uses_tls()) {
        ("ProtocolConflict", "another protocol")
    } else if own.hostname == other.hostname {
        ("HostnameConflict", "the same host name")
    } else {
        return None;
    };
    Some(Failure::new(
        reason,
        format!("the listener `{}` of {owner} uses port {} with {detail}", other.name, own.port),
    ))
}
