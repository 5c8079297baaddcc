//! Where an endpoint is, and how a connection to it is opened.
//!
//! Job: [`Target`] is an address, read once when a table is compiled. Invariant: a name that `names` does not know yet is
//! looked up at each connect, and what it leads to is looked at just before. Neighbours: `plan` has one for each endpoint,
//! `pool` and `health` connect.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::Arc,
};

use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tracing::debug;

use crate::{
    config::document::Endpoint,
    proxy::{
        net::socket,
        upstream::{balance::ring::hash_of, forbidden::Forbidden, names::Found},
        worker::{descriptors::Descriptors, error::ProxyError},
    },
};

/// One endpoint's address, read once.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    /// `IP:port`, or `host:port` as long as nobody knows where that is.
    pub(crate) address: Arc<str>,
    /// `host:port` as written: what it is called in a request, and whose certificate it must have.
    pub(crate) host: Arc<str>,
    /// Known already, or to be asked for at each connect.
    pub(crate) location: Location,
    /// Stands for the address, the same on every node and after every start.
    pub(crate) id: u64,
    /// Whether it is looked at where it leads before a connection is opened.
    pub(crate) is_checked: bool,
}

/// Why there is no connection to an endpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The resolver knows no address of its name, or does not respond.
    #[error("its name does not resolve: {0}")]
    Name(io::Error),
    /// None of its addresses took the connection.
    #[error("no connection: {0}")]
    Connection(#[from] io::Error),
    /// All ports that this node may open connections from are in use.
    #[error("this node has no free local port")]
    NoLocalPort,
}

/// Where an endpoint is.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Location {
    /// An address, as it was written or found.
    Address(SocketAddr),
    /// A name and port, looked up when a connection is opened.
    Name,
    /// A name that the node's own name servers do not know, or not yet.
    Unknown,
}

// === impl Target ===

impl Target {
    pub(crate) fn new(endpoint: &Endpoint) -> Option<Target> {
        let address: Arc<str> = Arc::from(endpoint.address.as_str());
        let host = Arc::clone(&address);
        let (id, is_checked) = (hash_of(endpoint.address.as_bytes()), endpoint.is_checked);
        if let Ok(socket_address) = endpoint.address.parse() {
            return Some(Target {
                address,
                host,
                location: Location::Address(socket_address),
                id,
                is_checked,
            });
        }
        let (name, port) = endpoint.address.rsplit_once(':')?;
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        let valid = !name.is_empty() && name.bytes().all(is_name) && port.parse::<u16>().is_ok_and(|p| p > 0);
        valid.then_some(Target { address, host, location: Location::Name, id, is_checked })
    }

    /// One of the addresses that a name leads to.
    pub(crate) fn found(found: &Found, is_checked: bool) -> Target {
        let address: Arc<str> = found.address.to_string().into();
        let (id, location) = (hash_of(address.as_bytes()), Location::Address(found.address));
        Target { address, host: Arc::clone(&found.host), location, id, is_checked }
    }

    /// Whether its name is this machine's: that is looked up at each connect, for a server may have only one of its
    /// addresses.
    pub(crate) fn is_local(&self) -> bool {
        let host = self.host.rsplit_once(':').map_or(&*self.host, |(host, _)| host);
        host == "localhost" || host.ends_with(".localhost")
    }

    /// Opens a connection for a client, which has a place in its pool; the caller minds the time.
    pub(crate) async fn open(&self, forbidden: &Forbidden) -> Result<TcpStream, ProxyError> {
        if Descriptors::are_spent() {
            return Err(ProxyError::TooManyConnections);
        }
        self.connect(forbidden).await.map_err(|error| match error {
            ConnectError::NoLocalPort => ProxyError::NoLocalPort,
            error if error.is_own() => ProxyError::TooManyConnections,
            ConnectError::Name(_) => ProxyError::DnsError,
            ConnectError::Connection(_) => ProxyError::ConnectFailed,
        })
    }

    /// Opens a connection; the caller minds the time. Each of a name's addresses is tried in turn. Whoever may not write
    /// at once calls [`socket::finish_handshake`].
    pub(crate) async fn connect(&self, forbidden: &Forbidden) -> Result<TcpStream, ConnectError> {
        let tcp = match self.location {
            Location::Address(address) if !self.is_checked => dial(address).await?,
            Location::Unknown => return Err(ConnectError::Name(io::ErrorKind::NotFound.into())),
            // In a box, for most are addresses that nobody checks.
            _ => Box::pin(self.connect_any(forbidden)).await?,
        };
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }

    /// Connects to the first address that may be connected to and takes it. The name is not looked up again in between,
    /// when it could lead elsewhere.
    async fn connect_any(&self, forbidden: &Forbidden) -> Result<TcpStream, ConnectError> {
        let mut failure = ConnectError::Name(io::Error::from(io::ErrorKind::NotFound));
        for address in lookup_host(&*self.address).await.map_err(ConnectError::Name)? {
            if self.is_checked
                && let Some(reason) = forbidden.reason_now(address).await
            {
                debug!(endpoint = %self.address, %address, reason, "a registered endpoint may not have this address");
                let reason = format!("{address}: {reason}");
                failure = io::Error::new(io::ErrorKind::PermissionDenied, reason).into();
                continue;
            }
            match dial(address).await {
                Ok(tcp) => return Ok(tcp),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

async fn dial(address: SocketAddr) -> Result<TcpStream, ConnectError> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket::defer_handshake(&socket);
    socket.connect(address).await.map_err(|error| match error.kind() {
        io::ErrorKind::AddrNotAvailable if has_way_to(address) => ConnectError::NoLocalPort,
        _ => ConnectError::Connection(error),
    })
}

/// Whether this node has an address of its own from which this one can be reached. Nothing is sent.
fn has_way_to(address: SocketAddr) -> bool {
    let own: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((own, 0)).is_ok_and(|socket| socket.connect(address).is_ok())
}

// === impl ConnectError ===

impl ConnectError {
    /// Whether it is this node that had no descriptor or port left, which says nothing of the endpoint.
    pub(crate) fn is_own(&self) -> bool {
        match self {
            Self::Name(error) | Self::Connection(error) => Descriptors::are_lacking(error),
            Self::NoLocalPort => true,
        }
    }
}
