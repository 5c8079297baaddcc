//! Opens the admin, peer and DNS sockets, and determines the addresses that the node advertises.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    time::Duration,
};

use gogate_admin::consul::dns;
use gogate_config::node::NodeConfig;
use gogate_http::{net::dual_stack, takeover::Sockets};
use tokio::{
    net::lookup_host,
    time::{sleep, timeout},
};
use tracing::warn;

use super::error::NodeError;

/// Timeout for resolving the host name of a peer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The file in the data directory that stores the admin API's URL. A container health check needs it, because
/// the check sees the node's environment but not its flags.
const ADMIN_URL_FILE: &str = "admin-url";

/// Returns the address to bind for the admin API or the peer port, after applying `node.dual_stack`.
pub(super) fn bind_address(config: &NodeConfig, configured: SocketAddr) -> SocketAddr {
    if config.dual_stack { dual_stack::widen(configured) } else { configured }
}

/// Listens on `address`, reusing a socket inherited from the previous process if there is one.
pub(super) fn listen(
    key: &'static str,
    address: SocketAddr,
    sockets: &Sockets,
) -> Result<TcpListener, NodeError> {
    if let Some(taken_over) = sockets.at(address).pop() {
        return Ok(taken_over);
    }
    let listener = || {
        use socket2::{Domain, Protocol, Socket, Type};
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // Allow a restart while connections of the previous process are in TIME_WAIT.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(1024)?;
        Ok(socket.into())
    };
    listener().map_err(|error| NodeError::Listen { key, address, error })
}

/// Opens the peer port if the node file configures it or the stored membership has other nodes. A standalone
/// node leaves it closed, so that no other process can join.
pub(super) fn listen_for_peers(
    config: &NodeConfig,
    sockets: &Sockets,
) -> Result<Option<TcpListener>, NodeError> {
    if !config.opens_peer_port {
        if !gogate_cluster::has_other_members(&config.data_dir)? {
            return Ok(None);
        }
        // Refuse to open an unauthenticated peer port if the admin API requires authentication. Validation of
        // the node file misses this case, because the file has no `cluster` section.
        if config.asks_who_calls() && !config.asks_who_peers_are() && !config.insecure {
            let problem = "missing: this node's cluster has other members, and without it anyone who reaches the peer port can change everything; add it or peer.tls, or pass --insecure";
            return Err(NodeError::Credentials { key: "peer.secret_file", problem: problem.into() });
        }
    }
    listen("peer.listen", bind_address(config, config.peer_listen), sockets).map(Some)
}

/// Adds the UDP socket of `dns.listen`. It is never inherited, because the previous process has already
/// closed its own.
pub(super) fn listen_for_dns(tcp: TcpListener) -> Result<dns::Sockets, NodeError> {
    let address = tcp.local_addr()?;
    dns::Sockets::beside(tcp).map_err(|error| NodeError::Listen { key: "dns.listen", address, error })
}

/// Returns the address to advertise for `listen`. A wildcard IP is replaced with the host of
/// `peer_advertise`.
pub(super) fn advertised_address(listen: SocketAddr, peer_advertise: &str) -> String {
    match peer_advertise.rsplit_once(':') {
        Some((host, _)) if listen.ip().is_unspecified() => format!("{host}:{}", listen.port()),
        _ => listen.to_string(),
    }
}

/// Detects the peer address to advertise when listening on a wildcard IP. Uses the source address of the
/// route to a peer, or else resolves this machine's host name.
pub(super) async fn own_address(config: &NodeConfig) -> String {
    let peers = config.cluster.as_ref().map_or(&[][..], |cluster| &cluster.peers);
    let port = config.peer_listen.port();
    loop {
        if let Some(own) = own_ip(peers).await {
            return SocketAddr::new(own, port).to_string();
        }
        let named = timeout(LOOKUP_TIMEOUT, lookup_host((config.host.as_str(), port))).await;
        let mut named = named.into_iter().flatten().flatten();
        if let Some(own) = named.find(|own| !own.ip().is_loopback()) {
            return own.to_string();
        }
        warn!("peer.advertise is not set, and no name in cluster.peers resolves yet: waiting for DNS");
        sleep(LOOKUP_TIMEOUT).await;
    }
}

/// Returns the local IP address that this machine uses to reach the first resolvable address in `others`.
pub async fn own_ip(others: &[String]) -> Option<IpAddr> {
    for other in others {
        let found = timeout(LOOKUP_TIMEOUT, lookup_host(other)).await;
        let own = found.into_iter().flatten().flatten().find_map(|other| source_ip_for_peer(other).ok());
        if own.is_some() {
            return own;
        }
    }
    None
}

/// Returns the source address of the route to `peer`, without sending a packet.
fn source_ip_for_peer(peer: SocketAddr) -> io::Result<IpAddr> {
    let any = if peer.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

/// Saves the local URL of the admin API in the data directory.
pub(super) fn write_admin_url(data_dir: &Path, listen: SocketAddr, has_tls: bool) -> io::Result<()> {
    fs::write(data_dir.join(ADMIN_URL_FILE), local_url(listen, has_tls))
}

/// Returns the local URL of the node's admin API. The URL that the node saved takes precedence, because flags
/// may have overridden `config`.
#[must_use]
pub fn admin_url(config: &NodeConfig) -> String {
    let written = fs::read_to_string(config.data_dir.join(ADMIN_URL_FILE));
    written.unwrap_or_else(|_| local_url(config.admin_listen, config.admin_tls.is_some()))
}

fn local_url(mut listen: SocketAddr, has_tls: bool) -> String {
    match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => listen.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => listen.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    format!("{}://{listen}", if has_tls { "https" } else { "http" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_advertised_with_the_peer_host() {
        let advertised = |listen: &str, advertise| advertised_address(listen.parse().unwrap(), advertise);
        assert_eq!(advertised("0.0.0.0:7070", "n1:7170"), "n1:7070");
        assert_eq!(advertised("[::]:7070", "[fd00::1]:7170"), "[fd00::1]:7070");
        assert_eq!(advertised("10.0.0.9:7070", "n1:7170"), "10.0.0.9:7070");
    }
}
