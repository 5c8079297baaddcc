//! Detects TCP streams that a listener leads back to the gateway. A stream has no header in which its hops could be recorded.

use std::{
    hash::BuildHasher,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use gogate_config::document::Protocol;
use gogate_http::worker::error::ProxyError;
use hashbrown::DefaultHashBuilder;

use crate::{
    routing::table::RoutingTable,
    upstream::target::{Target, TargetResolution},
};

/// The number of counters. A ClientHello that displaces another one only delays the detection of a loop.
const COUNTERS: usize = 1024;
/// Selects the count in the low bits of a counter. The other bits are the hash of the ClientHello.
const COUNT_MASK: u64 = 0xff;
/// Maximum number of open streams with the same ClientHello. Monitoring tools may replay a fixed one.
const SAME_HELLO_MAX: u64 = 10;

/// Maximum number of other listeners through which a loop of plain TCP is followed.
const LISTENER_HOPS_MAX: u32 = 4;

/// Counts the open streams of TLS passthrough by their ClientHello.
///
/// A ClientHello contains a random number and is relayed unchanged. It therefore identifies a stream at every hop, also if the loop
/// leads through other nodes or a load balancer.
#[derive(Debug)]
pub(crate) struct OpenHellos {
    counters: Arc<[AtomicU64]>,
    hasher: DefaultHashBuilder,
}

/// Counts one stream until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenHello {
    counters: Arc<[AtomicU64]>,
    hash: u64,
}

impl Default for OpenHellos {
    fn default() -> Self {
        Self {
            counters: (0..COUNTERS).map(|_| AtomicU64::new(0)).collect(),
            hasher: DefaultHashBuilder::default(),
        }
    }
}

impl OpenHellos {
    /// Counts a stream that begins with `hello`. Fails if too many open streams begin with the same bytes.
    pub(crate) fn open(&self, hello: &[u8]) -> Result<OpenHello, ProxyError> {
        let hash = self.hasher.hash_one(hello) & !COUNT_MASK;
        let add = |word: u64| match word & !COUNT_MASK == hash {
            true => (word & COUNT_MASK < SAME_HELLO_MAX).then_some(word + 1),
            false => Some(hash + 1),
        };
        counter(&self.counters, hash)
            .try_update(Relaxed, Relaxed, add)
            .map_err(|_| ProxyError::LoopDetected)?;
        Ok(OpenHello { counters: Arc::clone(&self.counters), hash })
    }
}

impl Drop for OpenHello {
    fn drop(&mut self) {
        let remove = |word: u64| (word & !COUNT_MASK == self.hash && word & COUNT_MASK > 0).then(|| word - 1);
        // An error means that another ClientHello has taken the counter.
        let _ = counter(&self.counters, self.hash).try_update(Relaxed, Relaxed, remove);
    }
}

fn counter(counters: &[AtomicU64], hash: u64) -> &AtomicU64 {
    &counters[(hash >> 32) as usize % COUNTERS]
}

/// A connection to a TCP listener, whose stream must not return to that listener.
pub(crate) struct StreamOrigin<'a> {
    pub(crate) table: &'a RoutingTable,
    /// The address at which the listener has accepted the connection.
    pub(crate) address: SocketAddr,
}

impl StreamOrigin<'_> {
    /// Returns whether `target` is the listener itself, or another TCP listener of this node that leads only back to it.
    pub(crate) fn is_reached_from(&self, target: &Target) -> bool {
        self.is_reached_within(target, LISTENER_HOPS_MAX)
    }

    fn is_reached_within(&self, target: &Target, hops: u32) -> bool {
        let Some(port) = self.port_on_same_host(target) else { return false };
        if port == self.address.port() || hops == 0 {
            return port == self.address.port();
        }
        let next = self.table.routing.listeners.iter().find(|(name, listener)| {
            matches!(listener.protocol, Protocol::Tcp { .. } | Protocol::TcpSplit)
                && self.table.listener_port(name) == Some(port)
                && (listener.address.ip().is_unspecified() || listener.address.ip() == self.ip())
        });
        let services = next.into_iter().flat_map(|(_, listener)| listener.services());
        let upstreams = services.filter_map(|service| self.table.upstream(service));
        let mut endpoints = upstreams.flat_map(|upstream| &upstream.endpoints).peekable();
        endpoints.peek().is_some() && endpoints.all(|own| self.is_reached_within(&own.target, hops - 1))
    }

    /// Returns the port of `target`, or `None` if its IP address is not the one at which the connection was accepted.
    fn port_on_same_host(&self, target: &Target) -> Option<u16> {
        let is_on_localhost =
            [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].contains(&self.ip());
        match target.location {
            TargetResolution::Address(address) if address.ip().is_unspecified() => {
                is_on_localhost.then_some(address.port())
            }
            TargetResolution::Address(address) => {
                (address.ip().to_canonical() == self.ip()).then_some(address.port())
            }
            TargetResolution::Name if is_on_localhost && target.is_localhost() => {
                target.address.rsplit_once(':')?.1.parse().ok()
            }
            _ => None,
        }
    }

    fn ip(&self) -> IpAddr {
        self.address.ip().to_canonical()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_streams_that_are_open_together_count_as_a_loop() {
        let hellos = OpenHellos::default();
        assert!((0..100).all(|_| hellos.open(b"replayed").is_ok()));
        let open: Vec<_> = (0..100).map_while(|_| hellos.open(b"looping").ok()).collect();
        assert_eq!(open.len() as u64, SAME_HELLO_MAX);
        assert!(hellos.open(b"another").is_ok());
    }
}
