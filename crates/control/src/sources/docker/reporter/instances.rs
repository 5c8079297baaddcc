//! Builds the registry instances of a container: one for each of its services and `forwardAuth` addresses.

use std::collections::{BTreeMap, BTreeSet};

use gogate_cluster::state::{Command, Instance, Registrar, Registration};
use gogate_config::docker::is_udp_service_name;

use crate::sources::docker::{
    address::{ContainerAddress, NodeLocation},
    container::Container,
    labels::ParsedLabels,
    names,
    status::Notice,
};

/// The highest weight that the registry accepts.
const WEIGHT_MAX: u16 = 1000;

const LOST_NETWORK_WARNING: &str = "the container has no network, because the container in its `network_mode` has \
    stopped, restarted or been replaced: start that container, then restart or recreate this one";
const NO_TCP_PORT_WARNING: &str = "the container exposes no port of its own: name one with the label `gogate.port` or `….loadbalancer.server.port`";
const NO_UDP_PORT_WARNING: &str = "the container exposes no UDP port of its own: name one with the label `traefik.udp.services.NAME.loadbalancer.server.port`";

/// An instance that should be registered.
#[derive(Debug)]
pub(super) struct DesiredInstance {
    pub(super) registration: Registration,
    /// Whether the address comes from an untrusted label, and must be checked against the forbidden
    /// addresses.
    is_checked: bool,
}

#[derive(Debug)]
pub(super) struct InstanceBuilder {
    engine_id: String,
    node: String,
    pub(super) location: NodeLocation,
    /// The container address for each `forwardAuth` address that names a container of this engine.
    auth_addresses: BTreeMap<String, ContainerAddress>,
}

impl DesiredInstance {
    /// Returns whether `existing` needs no update. It may name any node that watches the same engine.
    pub(super) fn is_registered_as(&self, existing: &Instance) -> bool {
        let Registration { address, weight, metadata, .. } = &self.registration;
        existing.address == *address
            && existing.weight == *weight
            && existing.metadata.keys().eq(metadata.keys())
            && existing.metadata.get(names::RULES_METADATA_KEY) == metadata.get(names::RULES_METADATA_KEY)
    }

    pub(super) fn registration_command(&self) -> Command {
        let registration = self.registration.clone();
        if !self.is_checked {
            return Command::Register(registration);
        }
        let (instances_max, bytes_max) = (u64::MAX, u64::MAX);
        let registrar =
            Registrar { name: "docker labels".into(), instances_max, bytes_max, is_checked: true };
        Command::RegisterLimited { registration, registrar }
    }
}

/// Finds the container with this name or alias. Returns `None` if containers of different
/// Compose services have it, so that a namesake cannot take over authentication.
fn find_by_name<'a>(
    host: &str,
    containers: impl Iterator<Item = &'a Container> + Clone,
) -> Option<&'a Container> {
    let has_name = |container: &&Container| container.name.eq_ignore_ascii_case(host);
    let has_alias =
        |container: &&Container| container.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(host));
    let mut namesakes = containers.filter(|container| has_name(container) || has_alias(container));
    // A container of `docker compose run` has the labels of its service, but usually runs another command.
    let is_one_off = |container: &Container| {
        container.label("com.docker.compose.oneoff").is_some_and(|value| value.eq_ignore_ascii_case("true"))
    };
    let best = namesakes
        .clone()
        .min_by_key(|container| (is_one_off(container), !container.is_healthy, container.started_at))?;
    let is_replica = |other: &Container| {
        best.compose_service().is_some() && other.compose_service() == best.compose_service()
    };
    namesakes.all(|other| other.id == best.id || is_replica(other)).then_some(best)
}

impl InstanceBuilder {
    pub(super) fn new(engine_id: String, node: String, location: NodeLocation) -> Self {
        Self { engine_id, node, location, auth_addresses: BTreeMap::new() }
    }

    /// Looks up each `HOST:PORT` among the containers, because only nodes inside a container network can use
    /// Docker's DNS. Returns whether a result has changed.
    pub(super) fn resolve_auth_hosts<'a>(
        &mut self,
        hosts: BTreeSet<&String>,
        containers: &(impl Iterator<Item = &'a Container> + Clone),
        network: Option<&str>,
    ) -> bool {
        let is_eligible = |container: &&Container| {
            let own = &self.location.networks;
            !container.is_gateway
                && container.networks.keys().any(|name| own.is_empty() || own.contains_key(name))
        };
        let resolve = |address: &String| {
            let (host, port) = address.rsplit_once(':')?;
            let container = find_by_name(host, containers.clone().filter(is_eligible))?;
            let network = container.label("traefik.docker.network").or(network);
            let reached = self.location.reachable_address(
                container,
                &container.tcp_ports,
                port.parse().ok()?,
                network,
            )?;
            Some((address.clone(), reached))
        };
        let resolved: BTreeMap<_, _> = hosts.into_iter().filter_map(resolve).collect();
        let has_changed = resolved != self.auth_addresses;
        self.auth_addresses = resolved;
        has_changed
    }

    pub(super) fn build(
        &self,
        container: &Container,
        reading: &ParsedLabels,
        notices: &mut Vec<Notice>,
    ) -> Vec<DesiredInstance> {
        let mut instances = Vec::new();
        for (service, address) in &reading.logins {
            let resolved = self.auth_addresses.get(address).filter(|_| reading.auth_hosts.contains(address));
            let address = resolved.map_or_else(|| address.clone(), |resolved| resolved.address.to_string());
            let is_local = resolved.is_some_and(|resolved| resolved.is_local);
            let registration =
                self.registration(container, service, address, names::ADDRESS_KIND_FORWARD_AUTH, is_local);
            instances.push(DesiredInstance { registration, is_checked: !container.shares_loopback() });
        }
        for (service, port) in &reading.ports {
            let mut report = |text: &str| notices.push(Notice::new(&container.name, text));
            if container.has_lost_network {
                report(LOST_NETWORK_WARNING);
                continue;
            }
            let (exposed, no_port_warning) = if is_udp_service_name(service) {
                (&container.udp_ports, NO_UDP_PORT_WARNING)
            } else {
                (&container.tcp_ports, NO_TCP_PORT_WARNING)
            };
            let Some(port) = port.or(exposed.default) else {
                report(no_port_warning);
                continue;
            };
            let Some(reached) =
                self.location.reachable_address(container, exposed, port, reading.network.as_deref())
            else {
                report("the container has no address: add it to a network, or publish its port");
                continue;
            };
            reached.warning.into_iter().for_each(report);
            let weight = reading.weights.get(service).copied().unwrap_or(1);
            if container.is_healthy && weight > 0 {
                let kind = if reached.is_published {
                    names::ADDRESS_KIND_PUBLISHED
                } else {
                    names::ADDRESS_KIND_NETWORK
                };
                let mut registration = self.registration(
                    container,
                    service,
                    reached.address.to_string(),
                    kind,
                    reached.is_local,
                );
                registration.weight = weight.min(WEIGHT_MAX).into();
                registration
                    .metadata
                    .insert(names::RULES_METADATA_KEY.to_owned(), reading.labels.rules_hash());
                instances.push(DesiredInstance { registration, is_checked: false });
            }
        }
        instances
    }

    fn registration(
        &self,
        container: &Container,
        service: &str,
        address: String,
        kind: &str,
        is_local: bool,
    ) -> Registration {
        let metadata = [
            ("container", container.name.as_str()),
            (names::ENGINE_METADATA_KEY, self.engine_id.as_str()),
            (names::ADDRESS_KIND_METADATA_KEY, kind),
        ];
        let metadata = metadata
            .into_iter()
            .chain(is_local.then_some((names::LOCAL_TO_METADATA_KEY, self.node.as_str())));
        Registration {
            id: format!("{}{service}", names::container_instance_id_prefix(&self.engine_id, &container.id))
                .into(),
            name: service.into(),
            address,
            ttl_ms: 0,
            weight: 1,
            metadata: metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            tags: Vec::new(),
        }
    }
}
