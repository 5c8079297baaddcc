//! The attributes that only registrations through Consul's API have.
//!
//! In Consul, an id is unique only within one agent. If a second machine registers an id that is taken, the
//! registry stores the instance and its checks as `ID@MACHINE`, and Consul's API shows the plain ids.
//!
//! These types are part of the wire and disk format.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

/// The first storage format that has [`ConsulDetails`].
pub const CONSUL_DETAILS_SINCE: u8 = 7;

/// The first storage format that has [`TaggedAddresses`].
pub const TAGGED_ADDRESSES_SINCE: u8 = 8;

/// The tagged addresses of the instances that have any, by instance id.
pub type TaggedAddressesList = Vec<(Arc<str>, TaggedAddresses)>;

/// The details of several instances, by instance id.
pub type ConsulDetailsList = Vec<(Arc<str>, Arc<ConsulDetails>)>;

/// The counterpart of the Consul agent that a registration belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Agent {
    /// A client of the agent API.
    Client {
        /// The name of the gogate node that the client called.
        node: String,
        /// The client's host.
        host: String,
    },
    /// A machine without an agent, entered through `catalog/register`.
    External {
        /// The machine's node name in the catalog.
        name: String,
        /// The machine's address in the catalog.
        address: String,
        /// The machine's metadata in the catalog.
        metadata: BTreeMap<String, String>,
    },
}

/// The Consul attributes of one instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsulDetails {
    /// The owner of the registration, or `None` if only a check was added through Consul's API.
    pub agent: Option<Agent>,
    /// The text that the registry appended to the ids of the instance and its checks. It is usually empty.
    pub id_suffix: String,
    /// The instance's weight while one of its checks warns.
    pub warning_weight: Option<u16>,
    /// The options of the probes, by check id without the suffix.
    pub probes: BTreeMap<Arc<str>, ProbeOptions>,
    /// The further addresses. They are encoded separately, because storage format 7 lacks them.
    #[serde(skip)]
    pub tagged_addresses: TaggedAddresses,
}

/// Further addresses by tag, such as `wan`. They are returned to Consul clients, and gogate never connects to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaggedAddresses {
    /// The hosts and ports of the instance.
    pub service: BTreeMap<String, (String, u16)>,
    /// The hosts of the node that `catalog/register` has named.
    pub node: BTreeMap<String, String>,
}

/// The settings of a probe beyond those of [`Probe`](super::Probe).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeOptions {
    /// The host to probe, if it is not the instance's host.
    pub host: Option<String>,
    /// The redirects that an HTTP probe follows.
    pub redirects: RedirectScope,
}

/// The redirects that an HTTP probe follows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RedirectScope {
    /// A redirect fails the check.
    Disabled,
    /// Redirects may change neither the host nor the port.
    #[default]
    SameAddress,
    /// Redirects may lead to another host or port.
    AnyAddress,
}

/// How closely a caller matches the owner of a registration, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ownership {
    /// The registration belongs to another agent.
    Foreign,
    /// The registration has no recorded owner.
    Unowned,
    /// The caller uses the node at which the instance was registered.
    SameNode,
    /// The caller is on the machine that registered the instance, or on the instance's host.
    SameMachine,
}

impl Agent {
    /// Returns the suffix that makes this agent's ids unique in the cluster.
    #[must_use]
    pub fn id_suffix(&self) -> String {
        let (Self::Client { host: machine, .. } | Self::External { name: machine, .. }) = self;
        format!("@{machine}")
    }

    pub(super) fn ownership(&self, owner: Option<&Self>, instance_host: &str) -> Ownership {
        match (self, owner) {
            (Self::External { name, .. }, Some(Self::External { name: other, .. })) if name == other => {
                Ownership::SameMachine
            }
            (Self::External { .. }, _) | (_, Some(Self::External { .. })) => Ownership::Foreign,
            (Self::Client { host, .. }, _) if host == instance_host => Ownership::SameMachine,
            (_, None) => Ownership::Unowned,
            (Self::Client { host, .. }, Some(Self::Client { host: other, .. })) if host == other => {
                Ownership::SameMachine
            }
            (Self::Client { node, .. }, Some(Self::Client { node: other, .. })) if node == other => {
                Ownership::SameNode
            }
            _ => Ownership::Foreign,
        }
    }
}

impl TaggedAddresses {
    /// Returns whether there are no addresses.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.service.is_empty() && self.node.is_empty()
    }

    /// Estimates the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let service = self.service.iter().map(|(tag, (host, _))| tag.len() + host.len());
        service.chain(self.node.iter().map(|(tag, host)| tag.len() + host.len())).sum()
    }

    /// Copies the addresses out of `details`, so that they can be encoded.
    #[must_use]
    pub fn extract(details: &[(Arc<str>, Arc<ConsulDetails>)]) -> TaggedAddressesList {
        let all = details.iter().filter(|(_, details)| !details.tagged_addresses.is_empty());
        all.map(|(id, details)| (id.clone(), details.tagged_addresses.clone())).collect()
    }

    /// Puts decoded addresses back into `details`.
    pub fn attach(addresses: TaggedAddressesList, details: &mut [(Arc<str>, Arc<ConsulDetails>)]) {
        let mut addresses: BTreeMap<_, _> = addresses.into_iter().collect();
        for (id, details) in details {
            if let Some(own) = addresses.remove(&*id) {
                Arc::make_mut(details).tagged_addresses = own;
            }
        }
    }
}

impl ConsulDetails {
    /// Estimates the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let agent = match &self.agent {
            None => 0,
            Some(Agent::Client { node, host }) => node.len() + host.len(),
            Some(Agent::External { name, address, metadata }) => {
                name.len()
                    + address.len()
                    + metadata.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
            }
        };
        let probes =
            self.probes.iter().map(|(id, options)| id.len() + options.host.as_ref().map_or(0, String::len));
        agent + self.id_suffix.len() + probes.sum::<usize>() + self.tagged_addresses.size()
    }
}
