//! Parses endpoint addresses and opens connections to them.
//!
//! A name that discovery has not resolved yet is looked up at each connect. For untrusted endpoints, each
//! resulting address is checked against [`ForbiddenAddresses`] immediately before connecting.

use std::{
    future::ready,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::OwnedFd,
    sync::Arc,
    time::Duration,
};

use gogate_config::document::Endpoint;
use gogate_http::{
    memory::pressure,
    net::socket,
    worker::{descriptors::Descriptors, error::ProxyError},
};
use socket2::{Domain, SockAddr, SockRef, Socket, Type};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tracing::debug;

use crate::upstream::{balance::ring::stable_hash, forbidden::ForbiddenAddresses, names::ResolvedAddress};

/// How long to wait before connecting again to a Unix socket whose queue of connections is full.
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(10);

/// The requested size of a UDP socket's kernel buffers. Linux caps it at `net.core.rmem_max` and `wmem_max`.
const DATAGRAM_BUFFER_BYTES: usize = 4 << 20;

/// The parsed address of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    /// `IP:port` or `unix:PATH`, or `host:port` while the name is unresolved.
    pub(crate) address: Arc<str>,
    /// The configured `host:port`, used for the Host header and certificate verification.
    pub(crate) host: Arc<str>,
    pub(crate) location: TargetResolution,
    /// A hash of the address, stable across nodes and restarts.
    pub(crate) id: u64,
    /// Whether the address must be checked against [`ForbiddenAddresses`] before connecting.
    pub(crate) is_checked: bool,
}

/// The reason why connecting to an endpoint failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The DNS lookup failed or returned no address.
    #[error("its name does not resolve: {0}")]
    Name(io::Error),
    /// No address of the endpoint accepted the connection.
    #[error("no connection: {0}")]
    Connection(#[from] io::Error),
    /// The endpoint's Unix socket did not accept the connection. The string has the cause and the remedy.
    #[error("no connection: {0}")]
    Socket(&'static str),
    /// This node has run out of ephemeral ports.
    #[error("this node has no free local port")]
    NoLocalPort,
}

/// The resolution state of an endpoint's address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum TargetResolution {
    /// A literal or already resolved IP address.
    Address(SocketAddr),
    /// A name and port, looked up when a connection is opened.
    Name,
    /// A name that the node's configured name servers have not resolved.
    Unknown,
    /// The path of a Unix socket on this machine.
    Socket(Arc<str>),
}

impl Target {
    pub(crate) fn new(endpoint: &Endpoint) -> Option<Target> {
        let address: Arc<str> = Arc::from(endpoint.address.as_str());
        let host = Arc::clone(&address);
        let (id, is_checked) = (stable_hash(endpoint.address.as_bytes()), endpoint.is_checked);
        if let Some(path) = endpoint.unix_socket() {
            return Some(Target {
                address,
                host: "localhost".into(),
                location: TargetResolution::Socket(path.into()),
                id,
                is_checked,
            });
        }
        if let Ok(socket_address) = endpoint.address.parse() {
            return Some(Target {
                address,
                host,
                location: TargetResolution::Address(socket_address),
                id,
                is_checked,
            });
        }
        let (name, port) = endpoint.address.rsplit_once(':')?;
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        let valid = !name.is_empty() && name.bytes().all(is_name) && port.parse::<u16>().is_ok_and(|p| p > 0);
        valid.then_some(Target { address, host, location: TargetResolution::Name, id, is_checked })
    }

    /// Creates a target from one result of a DNS lookup.
    pub(crate) fn from_dns_result(found: &ResolvedAddress, is_checked: bool) -> Target {
        let address: Arc<str> = found.address.to_string().into();
        let (id, location) = (stable_hash(address.as_bytes()), TargetResolution::Address(found.address));
        Target { address, host: Arc::clone(&found.host), location, id, is_checked }
    }

    /// Returns the target for another port of the same host, which is subject to the same SSRF check.
    pub(super) fn with_port(&self, port: u16) -> Target {
        let mut target = self.clone();
        if let TargetResolution::Address(address) = &mut target.location {
            address.set_port(port);
        }
        for text in [&mut target.address, &mut target.host] {
            if let Some((host, _)) = text.rsplit_once(':') {
                *text = format!("{host}:{port}").into();
            }
        }
        target
    }

    /// Returns whether `address` is this target's address, or the `host:port` from which the target was resolved.
    pub(crate) fn belongs_to(&self, address: &str) -> bool {
        *self.address == *address || *self.host == *address
    }

    /// Returns whether the host is `localhost` or a subdomain of it. Such names are resolved at each connect,
    /// because a server may listen on only IPv4 or IPv6.
    pub(crate) fn is_localhost(&self) -> bool {
        let host = self.host.rsplit_once(':').map_or(&*self.host, |(host, _)| host);
        host == "localhost" || host.ends_with(".localhost")
    }

    /// Opens a connection for client traffic. The caller must hold a pool slot and apply a timeout.
    pub(crate) async fn open(&self, forbidden: &ForbiddenAddresses) -> Result<TcpStream, ProxyError> {
        if Descriptors::are_exhausted() {
            return Err(ProxyError::TooManyConnections);
        }
        self.connect(forbidden).await.map_err(ConnectError::into_proxy_error)
    }

    /// Opens a UDP socket that is connected to the endpoint. The caller must hold a pool slot and apply a timeout.
    ///
    /// The `refused` addresses of a name are skipped, because connecting a UDP socket succeeds even if nothing listens there.
    pub(crate) async fn open_datagram_socket(
        &self,
        refused: &[SocketAddr],
        forbidden: &ForbiddenAddresses,
    ) -> Result<UdpSocket, ProxyError> {
        if Descriptors::are_exhausted() {
            return Err(ProxyError::TooManyConnections);
        }
        let opened = match self.location {
            TargetResolution::Address(address) if !self.is_checked => dial_udp(address),
            TargetResolution::Unknown => return Err(ProxyError::DnsError),
            TargetResolution::Socket(_) => return Err(ProxyError::ConnectFailed),
            _ => {
                let dial_unless_refused = |address: SocketAddr| {
                    ready(if refused.contains(&address) {
                        Err(ConnectError::Connection(io::ErrorKind::ConnectionRefused.into()))
                    } else {
                        dial_udp(address)
                    })
                };
                Box::pin(self.resolve_and_connect(forbidden, dial_unless_refused)).await
            }
        };
        opened.map_err(ConnectError::into_proxy_error)
    }

    /// Opens a connection, trying each resolved address in order. The caller must apply a timeout, and call
    /// [`socket::finish_handshake`] unless it writes immediately.
    pub(crate) async fn connect(&self, forbidden: &ForbiddenAddresses) -> Result<TcpStream, ConnectError> {
        let tcp = match self.location {
            TargetResolution::Address(address) if !self.is_checked => dial(address).await?,
            TargetResolution::Unknown => return Err(ConnectError::Name(io::ErrorKind::NotFound.into())),
            // The stream has the type of a TCP stream, so that all protocols use it without another branch for each read and write.
            // Both kinds take the same system calls, and errors of the TCP options are ignored everywhere.
            TargetResolution::Socket(ref path) => {
                return Ok(TcpStream::from_std(dial_unix_socket(path).await?.into())?);
            }
            // Box this rare path to keep the future small.
            _ => Box::pin(self.resolve_and_connect(forbidden, dial)).await?,
        };
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }

    /// Resolves the host name and tries each address that passes the SSRF check. It connects to the checked
    /// address without another lookup, to prevent DNS rebinding.
    async fn resolve_and_connect<S, F: Future<Output = Result<S, ConnectError>>>(
        &self,
        forbidden: &ForbiddenAddresses,
        dial: impl Fn(SocketAddr) -> F,
    ) -> Result<S, ConnectError> {
        let mut failure = ConnectError::Name(io::Error::from(io::ErrorKind::NotFound));
        for address in lookup_host(&*self.address).await.map_err(ConnectError::Name)? {
            if self.is_checked
                && let Some(reason) = forbidden.check_resolved(address).await
            {
                debug!(endpoint = %self.address, %address, reason, "registered endpoint resolves to a forbidden address");
                let reason = format!("{address}: {reason}");
                failure = io::Error::new(io::ErrorKind::PermissionDenied, reason).into();
                continue;
            }
            match dial(address).await {
                Ok(socket) => return Ok(socket),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

async fn dial(address: SocketAddr) -> Result<TcpStream, ConnectError> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket::defer_handshake_ack(&socket);
    // Otherwise the kernel queues megabytes of each upload for a slow service, which count against the node's memory limit.
    SockRef::from(&socket).set_tcp_notsent_lowat(pressure::output_buffer_bytes_max())?;
    socket.connect(address).await.map_err(|error| match error.kind() {
        io::ErrorKind::AddrNotAvailable if has_route_to(address) => ConnectError::NoLocalPort,
        _ => ConnectError::Connection(error),
    })
}

/// Lets a UDP socket hold a burst of datagrams. The kernel uses the memory only while datagrams are queued.
pub(crate) fn enlarge_datagram_buffers(socket: &Socket) -> io::Result<()> {
    socket.set_recv_buffer_size(DATAGRAM_BUFFER_BYTES)?;
    socket.set_send_buffer_size(DATAGRAM_BUFFER_BYTES)
}

fn dial_udp(address: SocketAddr) -> Result<UdpSocket, ConnectError> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    enlarge_datagram_buffers(&socket)?;
    socket.connect(&address.into()).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => ConnectError::NoLocalPort,
        _ => ConnectError::Connection(error),
    })?;
    Ok(socket.into())
}

/// Like [`Target::open`] for a Unix socket, but leaves the registration with the runtime to the caller.
pub(super) async fn open_unix_socket(path: &str) -> Result<OwnedFd, ProxyError> {
    if Descriptors::are_exhausted() {
        return Err(ProxyError::TooManyConnections);
    }
    dial_unix_socket(path).await.map_err(ConnectError::into_proxy_error)
}

async fn dial_unix_socket(path: &str) -> Result<OwnedFd, ConnectError> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    loop {
        match socket.connect(&SockAddr::unix(path)?) {
            Ok(()) => return Ok(socket.into()),
            // A Unix socket reports a full queue at once, whereas TCP repeats its attempt until the connect timeout.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(ConnectError::from_socket_error(error)),
        }
        // The timer is boxed to keep the future of every connect small.
        Box::pin(tokio::time::sleep(FULL_QUEUE_PAUSE)).await;
    }
}

/// Returns whether this node has a route and a source address for `address`. No packet is sent.
fn has_route_to(address: SocketAddr) -> bool {
    let own: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((own, 0)).is_ok_and(|socket| socket.connect(address).is_ok())
}

impl ConnectError {
    fn from_socket_error(error: io::Error) -> Self {
        Self::Socket(match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                "the socket does not exist on this node: correct the endpoint's path, or start the application"
            }
            io::ErrorKind::PermissionDenied => {
                "gogate's user may not open the socket: give that user write access to it (`listen.owner` and `listen.group` in php-fpm)"
            }
            io::ErrorKind::ConnectionRefused => {
                "no process listens on the socket: start the application, or correct the endpoint's path"
            }
            _ => return Self::Connection(error),
        })
    }

    fn into_proxy_error(self) -> ProxyError {
        match self {
            Self::NoLocalPort => ProxyError::NoLocalPort,
            error if error.is_local_resource_exhaustion() => ProxyError::TooManyConnections,
            Self::Name(_) => ProxyError::DnsError,
            Self::Connection(_) => ProxyError::ConnectFailed,
            Self::Socket(cause) => ProxyError::SocketFailed(cause),
        }
    }

    /// Returns whether this node ran out of file descriptors or ports, which is not the endpoint's fault.
    pub(crate) fn is_local_resource_exhaustion(&self) -> bool {
        match self {
            Self::Name(error) | Self::Connection(error) => Descriptors::is_exhaustion_error(error),
            Self::Socket(_) => false,
            Self::NoLocalPort => true,
        }
    }
}
