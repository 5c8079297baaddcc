//! One Gateway with its ListenerSets, and their status.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::IpAddr,
};

use gogate_config::spec::Credential;

use super::{
    classes::unsupported_parameters,
    hostnames::covers,
    listeners::{GatewayPort, ResolvedListener},
    ports::Port,
    references::{admits_namespace, gogate_annotations, resolve},
    service::{PortAllocator, manifest, service_name},
};
use crate::{
    part::{FULL_CAPACITY, ListenerRestriction, PartBuilder, Rejections, values::check_server_name},
    resources::{
        Kind, ObjectId, QualifiedName,
        gateway_api::{Address, ClientValidation, Gateway, Listener, ListenerSet},
        object::{Object, oldest_first},
        transport::Transport,
    },
    status::{Condition, Failure, Feedback, StatusDetails},
};

/// The certificate that a Gateway presents to backends, if the Gateway has one.
pub(super) type ClientCertificate = Result<Option<Credential>, Failure>;

const NOT_ALLOWED: &str = "NotAllowed";

/// A declared listener that does not hold its host name. Another listener may receive its requests.
pub(super) struct AbsentListener<'a> {
    /// The Gateway or ListenerSet that declares the listener.
    pub owner: &'a ObjectId,
    pub spec: &'a Listener,
    /// Is false if the listener has lost a conflict, or if the Gateway does not allow its ListenerSet.
    pub is_entitled: bool,
}

pub(super) struct GatewayInstance<'a> {
    pub object: &'a Object<Gateway>,
    /// The ListenerSets that name this Gateway, each with the reason why it may not attach.
    pub listener_sets: Vec<(&'a Object<ListenerSet>, Option<Failure>)>,
    pub listeners: Vec<ResolvedListener<'a>>,
    pub absent_listeners: Vec<AbsentListener<'a>>,
    pub ports: BTreeMap<GatewayPort, Port<'a>>,
    pub client_certificate: ClientCertificate,
    refusal: Option<Failure>,
}

impl<'a> GatewayInstance<'a> {
    pub fn new(
        builder: &mut PartBuilder<'a>,
        allocator: &mut PortAllocator<'_>,
        object: &'a Object<Gateway>,
    ) -> Self {
        let (snapshot, refusal) =
            (builder.snapshot, check_gateway(&object.spec).err().or_else(|| misplaced_annotation(object)));
        let refusal = refusal.or_else(|| excess_size(builder.rejections, object));
        let (filter, rejections) = (&object.spec.allowed_listeners.namespaces, builder.rejections);
        let check_set = |set: &Object<ListenerSet>| {
            if filter.from.is_none() || !admits_namespace(snapshot, filter, &object.id, set.namespace()) {
                return Some(Failure::new(
                    NOT_ALLOWED,
                    format!("`allowedListeners` of {} does not include this namespace", object.id),
                ));
            }
            refusal
                .as_ref()
                .map(|refusal| Failure::new("ParentNotAccepted", &refusal.message))
                .or_else(|| misplaced_annotation(set))
                .or_else(|| excess_size(rejections, set))
        };
        let sets = snapshot.listener_sets.values().filter(|set| {
            set.spec.parent_ref.target(Kind::Gateway, set.namespace()).as_ref() == Some(&object.id)
        });
        let listener_sets: Vec<_> = oldest_first(sets).into_iter().map(|set| (set, check_set(set))).collect();

        let mut declarations = vec![(&object.id, &object.spec.listeners)];
        declarations.extend(
            listener_sets
                .iter()
                .filter(|(_, refusal)| refusal.is_none())
                .map(|&(set, _)| (&set.id, &set.spec.listeners)),
        );
        let mut absent_listeners = Vec::new();
        for (set, refusal) in
            listener_sets.iter().filter_map(|(set, refusal)| Some((*set, refusal.as_ref()?)))
        {
            let is_entitled = refusal.reason != NOT_ALLOWED;
            absent_listeners.extend(set.spec.listeners.iter().map(|spec| AbsentListener {
                owner: &set.id,
                spec,
                is_entitled,
            }));
        }
        builder.set_owner(object);
        let client_certificate = resolve_client_certificate(builder, object);
        let mut gateway = Self {
            object,
            listener_sets,
            listeners: Vec::new(),
            absent_listeners,
            ports: BTreeMap::new(),
            client_certificate,
            refusal,
        };
        for &(owner, specs) in &declarations {
            if let Some((set, _)) = gateway.listener_sets.iter().find(|(set, _)| set.id == *owner) {
                builder.set_owner(*set);
            }
            for spec in specs {
                let mut listener =
                    ResolvedListener::new(builder, object, owner, spec, specs, &gateway.listeners);
                // A ListenerSet that does not work must not take a host from another object's listener that does.
                let serves_host = |other: &ResolvedListener<'_>| {
                    other.owner != owner
                        && other.port() == listener.port()
                        && other.failure().is_none()
                        && covers(&other.spec.hostname, &spec.hostname)
                };
                let yields_host = listener.conflict.is_some()
                    || (listener.failure().is_some() && gateway.listeners.iter().any(serves_host));
                let hostname = (!yields_host).then_some(spec.hostname.as_str());
                if listener.protocol.is_some()
                    && let Err(failure) = gateway.reserve_port(builder, allocator, listener.port(), hostname)
                {
                    listener.refusal.get_or_insert(failure);
                }
                listener.refusal = listener.refusal.or_else(|| gateway.refusal.clone());
                let is_reserved =
                    |port: &Port<'_>| hostname.is_some() && port.hostnames.last() == hostname.as_ref();
                if !gateway.ports.get(&listener.port()).is_some_and(is_reserved) {
                    let is_entitled = listener.conflict.is_none();
                    gateway.absent_listeners.push(AbsentListener { owner, spec, is_entitled });
                }
                gateway.listeners.push(listener);
            }
        }
        gateway
    }

    /// Reserves a port and a host name. Unusable listeners do that too, so that a missing Secret or a conflict
    /// neither releases the Gateway's address nor hands the host to another listener.
    fn reserve_port(
        &mut self,
        builder: &mut PartBuilder<'_>,
        allocator: &mut PortAllocator<'_>,
        key: GatewayPort,
        hostname: Option<&'a str>,
    ) -> Result<(), Failure> {
        const UNAVAILABLE: &str = "PortUnavailable";
        let name = &self.object.id.name;
        let port = match self.ports.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let node_port = allocator.allocate(name, key).ok_or_else(|| {
                    Failure::new(UNAVAILABLE, "all ports in the controller's --gateway-ports are in use")
                })?;
                entry.insert(Port::new(name, key, node_port))
            }
        };
        let mut restriction = None;
        if let Some(hostname) = hostname {
            restriction = builder.rejections.restriction_of(&port.listener_name, hostname);
            if restriction == Some(ListenerRestriction::Postponed) {
                return Err(lack_of_capacity("the listener is not served yet"));
            }
            builder.record_gateway_hostname(&port.listener_name, hostname);
        }
        port.hostnames.extend(hostname.filter(|name| name.is_empty() || check_server_name(name).is_ok()));
        if restriction.is_some() {
            return Err(lack_of_capacity(
                "the listener refuses all requests until its change fits or is undone",
            ));
        }
        builder.check_listener(&port.listener_name).map_err(|message| Failure::new(UNAVAILABLE, message))
    }

    /// Adds the Gateway's listeners to the document, and reports its Service and status.
    pub fn finish(self, builder: &mut PartBuilder<'_>, feedback: &mut Feedback) {
        self.report_status(builder, feedback);
        let has_service =
            builder.snapshot.services.contains_key(&service_name(builder.settings, &self.object.id.name));
        if !self.ports.is_empty() && (self.refusal.is_none() || has_service) {
            let ports = self.ports.iter().map(|(key, port)| (*key, port.node_port));
            feedback.services.insert(self.object.id.clone(), manifest(builder.settings, self.object, ports));
        }
        let names = self.ports.values().map(|port| port.listener_name.clone());
        builder.record_gateway_listeners(self.object, names.collect());
        for (key, port) in self.ports {
            let is_on_port = |listener: &&ResolvedListener<'_>| {
                listener.port() == key && listener.protocol.is_some() && listener.conflict.is_none()
            };
            port.finish(builder, &self.listeners.iter().filter(is_on_port).collect::<Vec<_>>());
        }
    }

    fn report_status(&self, builder: &PartBuilder<'_>, feedback: &mut Feedback) {
        let service = service_name(builder.settings, &self.object.id.name);
        let mut listener_sets = 0;
        for (set, refusal) in &self.listener_sets {
            let accepted = self.accepted_condition(&set.id, refusal.as_ref());
            listener_sets += usize::from(accepted.is_true);
            let programmed = if accepted.is_true {
                Condition::unless("Programmed", self.closed_port(builder, &set.id, &service).as_ref())
            } else {
                Condition { r#type: "Programmed", ..accepted.clone() }
            };
            let listeners =
                self.listeners_of(&set.id).map(|listener| listener.status(&self.listeners)).collect();
            feedback.set_status(
                set,
                StatusDetails::ListenerSet { conditions: vec![accepted, programmed], listeners },
            );
        }

        let Object { id, spec, .. } = self.object;
        let addresses = builder.snapshot.service_addresses(&service);
        let accepted = self.accepted_condition(id, self.refusal.as_ref());
        let missing = spec
            .addresses
            .iter()
            .find(|address| !address.value.is_empty() && !addresses.contains(&address.value));
        let not_programmed = if !accepted.is_true {
            Some(Failure::new("Invalid", &accepted.message))
        } else if let Some(Address { value, .. }) = missing {
            Some(Failure::new(
                "AddressNotUsable",
                format!("the load balancer has not assigned {value} to Service {service}"),
            ))
        } else {
            addresses
                .is_empty()
                .then(|| Failure::new("AddressNotAssigned", format!("Service {service} has no address yet")))
        };
        let unresolved = self.listeners_of(id).find_map(ResolvedListener::unresolved_reference);
        let unresolved = unresolved.map(|failure| Failure::new("ListenersNotResolved", &failure.message));
        let mut conditions = vec![
            accepted,
            Condition::unless("Programmed", not_programmed.as_ref()),
            Condition::unless("ResolvedRefs", self.client_certificate.as_ref().err().or(unresolved.as_ref())),
        ];
        if self
            .ports
            .keys()
            .filter(|port| port.transport == Transport::Tcp)
            .filter_map(|port| spec.tls.frontend.validation_of_port(port.number))
            .any(ClientValidation::is_insecure)
        {
            let cause = Failure::new(
                "ConfigurationChanged",
                "client certificates are neither requested nor verified",
            );
            conditions.push(Condition::because("InsecureFrontendValidationMode", &cause));
        }
        let listeners = self.listeners_of(id).map(|listener| listener.status(&self.listeners)).collect();
        feedback.set_status(
            self.object,
            StatusDetails::Gateway { conditions, listeners, addresses, listener_sets },
        );
    }

    /// Reports the first port of a ListenerSet that the Gateway's Service lacks, for example because a quota refuses the Service.
    fn closed_port(
        &self,
        builder: &PartBuilder<'_>,
        set: &ObjectId,
        service: &QualifiedName,
    ) -> Option<Failure> {
        let open = builder.snapshot.services.get(service)?.spec.ports.as_deref().unwrap_or_default();
        let is_open = |port: &GatewayPort| {
            open.iter()
                .any(|own| own.port == i32::from(port.number) && Transport::of(own) == Some(port.transport))
        };
        let working = self.listeners_of(set).filter(|listener| listener.failure().is_none());
        let closed = working.map(ResolvedListener::port).find(|port| !is_open(port))?;
        let message = format!(
            "Service {service} does not have the port {} yet; if that lasts, the status of {} has the cause",
            closed.number, self.object.id
        );
        Some(Failure::new("Pending", message))
    }

    /// A Gateway or ListenerSet is accepted if at least one of its listeners works.
    fn accepted_condition(&self, owner: &ObjectId, refusal: Option<&Failure>) -> Condition {
        let invalid = self.listeners_of(owner).find_map(|listener| {
            Some(Failure::new(
                "ListenersNotValid",
                format!("listener `{}`: {}", listener.spec.name, listener.failure()?.message),
            ))
        });
        let is_true = self.listeners_of(owner).any(|listener| listener.failure().is_none());
        Condition { is_true, ..Condition::unless("Accepted", refusal.or(invalid.as_ref())) }
    }

    fn listeners_of(&self, owner: &ObjectId) -> impl Iterator<Item = &ResolvedListener<'a>> {
        self.listeners.iter().filter(move |listener| listener.owner == owner)
    }
}

fn lack_of_capacity(consequence: &str) -> Failure {
    Failure::new("Pending", format!("{consequence}, because {FULL_CAPACITY}"))
}

/// Policies apply only to routes. Ignoring the annotation would leave the routes without the intended protection.
fn misplaced_annotation<S>(object: &Object<S>) -> Option<Failure> {
    let name = gogate_annotations(object).next()?;
    Some(Failure::new(
        "Invalid",
        format!("the annotation `{name}` is not supported here; put `gogate.dev/policies` on each route"),
    ))
}

fn excess_size<S>(rejections: &Rejections, object: &Object<S>) -> Option<Failure> {
    rejections.check_size(object).err().map(|message| Failure::new("Invalid", message))
}

fn check_gateway(gateway: &Gateway) -> Result<(), Failure> {
    if gateway.infrastructure.parameters_ref.is_some() {
        return Err(unsupported_parameters());
    }
    let is_ip = |address: &Address| {
        address.r#type.as_deref().is_none_or(|name| name == "IPAddress")
            && (address.value.is_empty() || address.value.parse::<IpAddr>().is_ok())
    };
    if !gateway.addresses.iter().all(is_ip) {
        return Err(Failure::new(
            "UnsupportedAddress",
            "only addresses of the type IPAddress can be requested",
        ));
    }
    Ok(())
}

fn resolve_client_certificate(builder: &mut PartBuilder<'_>, gateway: &Object<Gateway>) -> ClientCertificate {
    const REASON: &str = "InvalidClientCertificateRef";
    let Some(reference) = &gateway.spec.tls.backend.client_certificate_ref else { return Ok(None) };
    let secret = resolve(builder.snapshot, &gateway.id, reference, &[Kind::Secret], REASON)?;
    builder
        .add_key_pair(&secret.name)
        .map(|pair| Some(pair.reference))
        .map_err(|message| Failure::new(REASON, message))
}
