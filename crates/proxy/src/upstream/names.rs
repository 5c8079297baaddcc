//! The DNS results from which a routing table is built.
//!
//! An endpoint whose host name has no result here is looked up with the system resolver at each connect,
//! unless the node is configured with its own name servers.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use gogate_config::document::DnsName;

/// The latest resolved addresses of each DNS name.
#[derive(Debug, Default, Clone)]
pub struct Names {
    resolved: HashMap<DnsName, Arc<[ResolvedAddress]>>,
    /// Whether the node has configured name servers, in which case the system resolver is not used.
    pub(crate) has_own_servers: bool,
}

/// One address from a DNS lookup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResolvedAddress {
    /// The resolved IP address and port.
    pub address: SocketAddr,
    /// The `host:port` that was resolved. The endpoint's certificate must match this host.
    pub host: Arc<str>,
    /// The weight of the SRV record.
    pub weight: u32,
    /// The priority of the SRV record. Lower values are used first.
    pub priority: u16,
}

impl Names {
    /// Creates an empty set of DNS results.
    #[must_use]
    pub fn new(has_own_servers: bool) -> Self {
        Self { resolved: HashMap::new(), has_own_servers }
    }

    /// Returns the addresses of `name`, or `None` if it is unresolved.
    #[must_use]
    pub fn get(&self, name: &DnsName) -> Option<&Arc<[ResolvedAddress]>> {
        self.resolved.get(name)
    }

    /// Stores the addresses of `name`, or removes the name if `found` is `None`.
    pub fn set(&mut self, name: DnsName, found: Option<Arc<[ResolvedAddress]>>) {
        match found {
            Some(found) => self.resolved.insert(name, found),
            None => self.resolved.remove(&name),
        };
    }
}
