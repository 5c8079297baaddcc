//! The state of the Gateways on which the cached translation of a route depends.
//!
//! This state depends on Secrets, Services and other routes, so the revisions of the Gateways do not cover it. It is hashed once for
//! each Gateway, because a port can have thousands of host names and thousands of routes.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::LazyLock,
};

use super::{attachment::Attachment, instance::GatewayInstance, listeners::ResolvedListener};

/// The keys are random, so that no tenant can choose host names whose hashes collide.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

pub(super) struct GatewayInputs {
    client_certificate: u64,
    /// The hash of each listener's port, or `None` for a listener that does not work.
    listeners: Vec<Option<u64>>,
}

impl GatewayInputs {
    pub fn of(GatewayInstance { listeners, ports, client_certificate, .. }: &GatewayInstance<'_>) -> Self {
        let ports: BTreeMap<_, _> = (ports.iter())
            .map(|(key, port)| {
                (*key, HASHER.hash_one((port.node_port, port.uses_priorities, &port.hostnames)))
            })
            .collect();
        let port_of = |listener: &ResolvedListener<'_>| {
            ports.get(&listener.port()).copied().filter(|_| listener.failure().is_none())
        };
        Self {
            client_certificate: HASHER.hash_one(format!("{client_certificate:?}")),
            listeners: listeners.iter().map(port_of).collect(),
        }
    }
}

/// The attachments of one route, whose hash includes the state of their listeners.
pub(super) struct RouteInputs<'s, 'a> {
    pub attachments: &'s [Attachment<'a>],
    pub gateways: &'s [GatewayInputs],
}

impl Hash for RouteInputs<'_, '_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.attachments.len().hash(hasher);
        for attachment in self.attachments {
            let gateway = &self.gateways[attachment.gateway];
            let failure = attachment.listeners.as_ref().err().map(|failure| &failure.message);
            (gateway.client_certificate, failure, attachment.affected_listeners().count()).hash(hasher);
            attachment.denied_hostnames.hash(hasher);
            attachment.affected_listeners().for_each(|index| (index, gateway.listeners[index]).hash(hasher));
        }
    }
}
