//! The steps between the TCP connection of a probe and its request.

use std::io;

use gogate_config::document::{HealthCheck, Probe, ProxyProtocol};
use tokio::{io::AsyncWriteExt, net::TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::upstream::{
    forbidden::ForbiddenAddresses,
    plan::{PlannedEndpoint, Upstream},
    target::Target,
    transport::{Transport, probe_proxy_header},
};

/// A connection that is ready for a request.
pub(super) enum ProbeConnection {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Sends the PROXY header and performs the TLS handshake, if the service uses them.
pub(super) async fn handshake(
    mut tcp: TcpStream,
    target: &Target,
    proxy_protocol: Option<ProxyProtocol>,
    transport: &Transport,
) -> Result<ProbeConnection, String> {
    tcp.write_all(probe_proxy_header(proxy_protocol)).await.map_err(|error| connection_error(&error))?;
    let Some(tls) = &transport.tls else { return Ok(ProbeConnection::Plain(tcp)) };
    match TlsConnector::from(tls.config()).connect(tls.server_name(&target.host)?, tcp).await {
        Ok(stream) => Ok(ProbeConnection::Tls(Box::new(stream))),
        Err(error) => Err(format!("no TLS connection: {error}")),
    }
}

/// Returns whether a successful probe shows that requests can connect. A TCP probe leaves out the TLS handshake, and a probe
/// of another port does not show that the endpoint's own port is open.
pub(super) fn covers_handshake(check: &HealthCheck, transport: &Transport) -> bool {
    check.port.is_none() && (check.r#type != Probe::Tcp || transport.tls.is_none())
}

pub(super) fn connection_error(error: &io::Error) -> String {
    format!("the connection failed: {error}")
}

/// Opens and closes a connection. That includes the TLS handshake, because its failure may be the cause of the outage.
/// Returns whether that has succeeded, or `None` if this node has run out of file descriptors or ports.
pub(super) async fn try_connect(
    endpoint: &PlannedEndpoint,
    upstream: &Upstream,
    forbidden: &ForbiddenAddresses,
) -> Option<bool> {
    let (target, proxy_protocol) = (&endpoint.target, upstream.service.send_proxy_protocol);
    match target.connect(forbidden).await {
        Ok(tcp) => Some(handshake(tcp, target, proxy_protocol, &upstream.transport).await.is_ok()),
        Err(error) if error.is_local_resource_exhaustion() => None,
        Err(_) => Some(false),
    }
}
