//! Where a node is reached by operators and by its peers.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    time::Duration,
};

use tokio::{
    net::lookup_host,
    time::{sleep, timeout},
};
use tracing::warn;

use super::error::NodeError;
use crate::{config::node::NodeConfig, control::consul::dns, takeover::Sockets};

/// For the name of a peer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Has the URL of the admin API, in the data folder: a health check has the node's variables, and not its flags.
const ADMIN_URL: &str = "admin-url";

/// Listens there, by the socket of the process before this one if there is one.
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
        // A restart must not wait for the connections of the process before it to be forgotten.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(1024)?;
        Ok(socket.into())
    };
    listener().map_err(|error| NodeError::Listen { key, address, error })
}

/// Where the peers are served. A node that is alone opens no port by which somebody could become one, unless its node file
/// names the port; the disk may know that it is not.
pub(super) fn listen_for_peers(
    config: &NodeConfig,
    sockets: &Sockets,
) -> Result<Option<TcpListener>, NodeError> {
    if !config.opens_peer_port {
        if !gogate_cluster::has_other_members(&config.data_dir)? {
            return Ok(None);
        }
        // With a `cluster` section the node file's check has seen to it.
        if config.asks_who_calls() && !config.asks_who_peers_are() && !config.insecure {
            let problem = "missing: this node's cluster has other members, and without it anyone who reaches the peer port can change everything; add it or peer.tls, or pass --insecure";
            return Err(NodeError::Credentials { key: "peer.secret_file", problem: problem.into() });
        }
    }
    listen("peer.listen", config.peer_listen, sockets).map(Some)
}

/// The sockets of `dns.listen`. That for datagrams is never taken over: the process before this one has closed it.
pub(super) fn listen_for_dns(tcp: TcpListener) -> Result<dns::Sockets, NodeError> {
    let address = tcp.local_addr()?;
    dns::Sockets::beside(tcp).map_err(|error| NodeError::Listen { key: "dns.listen", address, error })
}

/// Where others reach what listens at `listen`: on all addresses, it is where they reach this node's peer port.
pub(super) fn reached_at(listen: SocketAddr, peer_advertise: &str) -> String {
    match peer_advertise.rsplit_once(':') {
        Some((host, _)) if listen.ip().is_unspecified() => format!("{host}:{}", listen.port()),
        _ => listen.to_string(),
    }
}

/// Where others reach `listen`, which is on all addresses: by the one from which this machine reaches its peers, or else by what
/// its name stands for.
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
        warn!("peer.advertise is not set, and no name in cluster.peers is known yet: waiting for DNS");
        sleep(LOOKUP_TIMEOUT).await;
    }
}

/// The address from which this machine reaches the first of these that it can look up.
pub async fn own_ip(others: &[String]) -> Option<IpAddr> {
    for other in others {
        let found = timeout(LOOKUP_TIMEOUT, lookup_host(other)).await;
        let own = found.into_iter().flatten().flatten().find_map(|other| address_towards(other).ok());
        if own.is_some() {
            return own;
        }
    }
    None
}

/// From where this machine would send to `peer`; nothing is sent.
fn address_towards(peer: SocketAddr) -> io::Result<IpAddr> {
    let any = if peer.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

/// Writes down where this machine reaches the admin API.
pub(super) fn write_admin_url(data_dir: &Path, listen: SocketAddr, has_tls: bool) -> io::Result<()> {
    fs::write(data_dir.join(ADMIN_URL), url(listen, has_tls))
}

/// Where this machine reaches the admin API of the node with these settings, and perhaps with further flags.
#[must_use]
pub fn admin_url(config: &NodeConfig) -> String {
    let written = fs::read_to_string(config.data_dir.join(ADMIN_URL));
    written.unwrap_or_else(|_| url(config.admin_listen, config.admin_tls.is_some()))
}

fn url(mut listen: SocketAddr, has_tls: bool) -> String {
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
    fn others_are_told_an_address_that_they_can_reach() {
        let told = |listen: &str, advertise| reached_at(listen.parse().unwrap(), advertise);
        assert_eq!(told("0.0.0.0:7070", "n1:7170"), "n1:7070");
        assert_eq!(told("[::]:7070", "[fd00::1]:7170"), "[fd00::1]:7070");
        assert_eq!(told("10.0.0.9:7070", "n1:7170"), "10.0.0.9:7070");
    }
}
