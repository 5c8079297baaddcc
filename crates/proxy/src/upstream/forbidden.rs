//! Prevents server-side request forgery (SSRF) through endpoints that low-privilege callers register.
//!
//! [`ForbiddenAddresses`] denies loopback and link-local addresses, where services often lack authentication, and
//! cloud metadata addresses. It also denies the nodes' own ports, because a request from the gateway to
//! itself may be trusted, and may loop.
//!
//! The resolved address is checked at every connect, so DNS rebinding cannot bypass the check. Endpoints that
//! operators declare, or that privileged callers register, are exempt.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::Arc,
};

use arc_swap::ArcSwap;
use tokio::net::lookup_host;

/// The cloud metadata services outside the link-local range: Alibaba, Azure and Oracle Classic.
const CLOUD_METADATA_IPV4: [Ipv4Addr; 3] =
    [Ipv4Addr::new(100, 100, 100, 200), Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(192, 0, 0, 192)];
/// The IPv6 metadata services of EC2, EKS pods, Google, Oracle and Scaleway.
const CLOUD_METADATA_IPV6: [Ipv6Addr; 5] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
];

const INTERNAL_ADDRESS_REASON: &str = "it is a loopback, link-local or cloud metadata address";
const NODE_ADDRESS_REASON: &str = "it is an address of a gateway node";

/// An SSRF deny list: the addresses that low-privilege callers may not register as endpoints.
#[derive(Debug, Default)]
pub struct ForbiddenAddresses {
    nodes: ArcSwap<NodeAddresses>,
    /// Whether loopback addresses are allowed, except for the nodes' own ports.
    allows_loopback: bool,
    /// This node's non-proxy ports, such as the admin port. They are denied from startup, before the cluster
    /// members' addresses are known.
    own_ports: Vec<u16>,
}

/// The listening addresses of the cluster's nodes.
#[derive(Debug, Default)]
struct NodeAddresses {
    /// The advertised `host:port` of every node's admin API, peer port and listeners.
    addresses: Vec<String>,
    /// The gateway's ports that are denied on every local IP address, because this node may listen on
    /// addresses that it does not advertise.
    ports: BTreeSet<u16>,
}

impl ForbiddenAddresses {
    /// Creates the SSRF deny list. Set `allows_loopback` if only local processes can register endpoints,
    /// because they can reach loopback services anyway.
    pub(crate) fn new(allows_loopback: bool, own_ports: Vec<u16>) -> Self {
        Self { nodes: ArcSwap::default(), allows_loopback, own_ports }
    }

    /// Replaces the advertised addresses of all nodes and the listener addresses of this node.
    pub fn set_nodes(&self, advertised: Vec<String>, listeners: impl IntoIterator<Item = SocketAddr>) {
        let mut ports: BTreeSet<u16> =
            advertised.iter().filter_map(|address| split_host_port(address)?.1.parse().ok()).collect();
        let hosts: BTreeSet<&str> =
            advertised.iter().filter_map(|address| Some(split_host_port(address)?.0)).collect();
        let mut own = Vec::new();
        for listener in listeners {
            if listener.ip().is_unspecified() {
                ports.insert(listener.port());
                // Deny this wildcard listener's port on every node's host. This assumes that no node
                // overrides the port with `bind`.
                own.extend(hosts.iter().map(|host| format!("{host}:{}", listener.port())));
            } else {
                own.push(listener.to_string());
            }
        }
        self.nodes.store(Arc::new(NodeAddresses { addresses: [advertised, own].concat(), ports }));
    }

    /// Returns why a `host:port` is forbidden, without a DNS lookup. An accepted name may still resolve to a
    /// forbidden address.
    #[must_use]
    pub fn reason(&self, address: &str) -> Option<&'static str> {
        let (host, port) = split_host_port(address).unwrap_or((address, ""));
        // `localhost` and its subdomains always mean loopback (RFC 6761).
        let socket_address = match host == "localhost" || host.ends_with(".localhost") {
            true => port.parse().ok().map(|port| SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)),
            false => address.parse().ok(),
        };
        if socket_address.is_some_and(|address| self.is_internal(address.ip())) {
            return Some(INTERNAL_ADDRESS_REASON);
        }
        let is_same = |node: &String| match (socket_address, node.parse::<SocketAddr>()) {
            (Some(address), Ok(node)) => is_same_socket_address(address, node),
            _ => node.eq_ignore_ascii_case(address),
        };
        let is_node = socket_address.is_some_and(|address| self.is_own_listener(address))
            || self.nodes.load().addresses.iter().any(is_same);
        is_node.then_some(NODE_ADDRESS_REASON)
    }

    /// Returns why connecting to `address` is forbidden, or `None` if it is allowed. To compare `address`
    /// with gateway nodes on the same port, their host names are resolved; failed lookups are ignored.
    pub async fn check_resolved(&self, address: SocketAddr) -> Option<&'static str> {
        if self.is_internal(address.ip()) {
            return Some(INTERNAL_ADDRESS_REASON);
        }
        if self.is_own_listener(address) {
            return Some(NODE_ADDRESS_REASON);
        }
        for node in &self.nodes.load_full().addresses {
            if split_host_port(node).is_some_and(|(_, port)| port.parse() == Ok(address.port()))
                && let Ok(mut own) = lookup_host(node).await
                && own.any(|own| is_same_socket_address(own, address))
            {
                return Some(NODE_ADDRESS_REASON);
            }
        }
        None
    }

    fn is_internal(&self, ip: IpAddr) -> bool {
        is_internal(ip) && !(self.allows_loopback && ip.to_canonical().is_loopback())
    }

    /// Returns whether `address` is a gateway port on this machine. Every local IP address counts, because a
    /// wildcard listener accepts on all of them.
    fn is_own_listener(&self, address: SocketAddr) -> bool {
        let port = address.port();
        (self.own_ports.contains(&port) || self.nodes.load().ports.contains(&port))
            && is_local_ip(address.ip().to_canonical())
    }
}

/// Returns whether `ip` belongs to this machine, by trying to bind it. Returns false if the machine can bind
/// any address (`ip_nonlocal_bind`), which is tested with an address reserved for documentation (RFC 5737,
/// RFC 3849).
fn is_local_ip(ip: IpAddr) -> bool {
    let can_bind = |ip: IpAddr| {
        UdpSocket::bind((ip, 0))
            .map_or_else(|error| error.kind() != io::ErrorKind::AddrNotAvailable, |_| true)
    };
    let unassigned: IpAddr = match ip {
        IpAddr::V4(_) => Ipv4Addr::new(192, 0, 2, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    can_bind(ip) && !can_bind(unassigned)
}

fn split_host_port(address: &str) -> Option<(&str, &str)> {
    address.rsplit_once(':')
}

fn is_same_socket_address(one: SocketAddr, other: SocketAddr) -> bool {
    (one.ip().to_canonical(), one.port()) == (other.ip().to_canonical(), other.port())
}

/// Returns whether `ip` is a loopback, link-local or cloud metadata address. The kernel treats 0.0.0.0 as
/// loopback.
fn is_internal(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            ip.is_loopback() || ip.is_link_local() || ip.octets()[0] == 0 || CLOUD_METADATA_IPV4.contains(&ip)
        }
        IpAddr::V6(ip) => {
            // Check the IPv4 address embedded in a NAT64 address (RFC 6052).
            if let [0x64, 0xff9b, 0, 0, 0, 0, high, low] = ip.segments() {
                return is_internal(Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low)).into());
            }
            ip.is_loopback()
                || ip.is_unspecified()
                || ip.is_unicast_link_local()
                || CLOUD_METADATA_IPV6.contains(&ip)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn internal_and_node_addresses_are_forbidden_in_any_notation() {
        let forbidden = ForbiddenAddresses::default();
        let listeners = ["[::]:8080", "10.0.0.1:8081"].map(|listener| listener.parse().unwrap());
        forbidden
            .set_nodes(vec!["10.0.0.1:7070".into(), "n2:7170".into(), "localhost:7171".into()], listeners);
        for near in [
            "127.0.0.1:80",
            "127.8.8.8:80",
            "0.0.0.0:80",
            "169.254.169.254:80",
            "[::1]:80",
            "[::]:80",
            "[::ffff:127.0.0.1]:80",
            "[64:ff9b::a9fe:a9fe]:80",
            "[::ffff:a9fe:a9fe]:80",
            "[fe80::1]:80",
            "[fd00:ec2::254]:80",
            "[fd20:ce::254]:80",
            "100.100.100.200:80",
            "[::ffff:168.63.129.16]:80",
        ] {
            assert_eq!(forbidden.reason(near), Some(INTERNAL_ADDRESS_REASON), "{near}");
            assert_eq!(
                forbidden.check_resolved(near.parse().unwrap()).await,
                Some(INTERNAL_ADDRESS_REASON),
                "{near}"
            );
        }
        assert_eq!(
            ["localhost:80", "a.localhost:80"].map(|name| forbidden.reason(name)),
            [Some(INTERNAL_ADDRESS_REASON); 2]
        );
        for node in ["10.0.0.1:7070", "[::ffff:10.0.0.1]:7070", "n2:7170", "n2:8080", "10.0.0.1:8081"] {
            assert_eq!(forbidden.reason(node), Some(NODE_ADDRESS_REASON), "{node}");
        }
        assert_eq!(
            forbidden.check_resolved("[::ffff:10.0.0.1]:7070".parse().unwrap()).await,
            Some(NODE_ADDRESS_REASON)
        );
        for good in ["10.0.0.1:7071", "198.51.100.1:7070", "[2001:db8::1]:7070"] {
            assert_eq!(forbidden.reason(good), None, "{good}");
            assert_eq!(forbidden.check_resolved(good.parse().unwrap()).await, None, "{good}");
        }
        assert_eq!(["n2:80", "localhosts:80", "api:80"].map(|name| forbidden.reason(name)), [None; 3]);
    }

    #[tokio::test]
    async fn allowing_loopback_still_forbids_node_ports_and_link_local_addresses() {
        let forbidden = ForbiddenAddresses::new(true, vec![7170]);
        forbidden.set_nodes(vec!["127.0.0.1:7070".into()], ["127.0.0.1:8080".parse().unwrap()]);
        for (address, expected) in [
            ("127.0.0.1:9000", None),
            ("[::1]:9000", None),
            ("localhost:9000", None),
            ("127.0.0.1:7070", Some(NODE_ADDRESS_REASON)),
            ("127.8.8.8:7070", Some(NODE_ADDRESS_REASON)),
            ("localhost:7070", Some(NODE_ADDRESS_REASON)),
            ("127.0.0.1:7170", Some(NODE_ADDRESS_REASON)),
            ("127.0.0.1:8080", Some(NODE_ADDRESS_REASON)),
            ("169.254.169.254:80", Some(INTERNAL_ADDRESS_REASON)),
            ("0.0.0.0:9000", Some(INTERNAL_ADDRESS_REASON)),
        ] {
            assert_eq!(forbidden.reason(address), expected, "{address}");
            if let Ok(address) = address.parse() {
                assert_eq!(forbidden.check_resolved(address).await, expected, "{address}");
            }
        }
    }

    #[tokio::test]
    async fn a_wildcard_listener_is_forbidden_at_every_local_address() {
        // Connecting a UDP socket sends nothing, but reveals this machine's source address.
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let Ok(own) = socket.connect("192.0.2.1:9").and_then(|()| socket.local_addr()) else {
            return eprintln!("SKIPPED: this machine has no address but loopback");
        };
        let forbidden = ForbiddenAddresses::default();
        // Advertise addresses other than this machine's own, so that only the ports can match.
        forbidden.set_nodes(vec!["gate.invalid:7070".into(), "10.99.99.99:7170".into()], []);
        for (port, expected) in
            [(7070, Some(NODE_ADDRESS_REASON)), (7170, Some(NODE_ADDRESS_REASON)), (80, None)]
        {
            let address = SocketAddr::new(own.ip(), port);
            assert_eq!(forbidden.reason(&address.to_string()), expected, "{address}");
            assert_eq!(forbidden.check_resolved(address).await, expected, "{address}");
        }
        assert_eq!(forbidden.reason("198.51.100.1:7070"), None, "another machine's");
    }
}
