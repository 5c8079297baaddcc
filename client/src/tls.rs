//! TLS for connections to `https://` nodes.
//!
//! Without the `tls` feature, [`Tls`] is an uninhabited type, so that other modules need no conditional
//! compilation.

use tokio::net::TcpStream;

/// A TLS connector with the trusted CAs and an optional client certificate.
#[cfg(feature = "tls")]
#[derive(Clone)]
pub(super) struct Tls(pub(super) tokio_rustls::TlsConnector);

/// An uninhabited placeholder for builds without the `tls` feature.
#[cfg(not(feature = "tls"))]
#[derive(Clone)]
pub(super) enum Tls {}

#[cfg(feature = "tls")]
impl Tls {
    /// Performs the TLS handshake with `node` (`HOST:PORT`) and verifies its certificate for that host.
    pub(super) async fn connect(
        &self,
        node: &str,
        stream: TcpStream,
    ) -> Result<tokio_rustls::client::TlsStream<TcpStream>, String> {
        let host = node.rsplit_once(':').map_or(node, |(host, _)| host).trim_matches(['[', ']']);
        let name = tokio_rustls::rustls::pki_types::ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| error.to_string())?;
        self.0.connect(name, stream).await.map_err(|error| error.to_string())
    }
}

#[cfg(not(feature = "tls"))]
impl Tls {
    pub(super) async fn connect(&self, _node: &str, _stream: TcpStream) -> Result<TcpStream, String> {
        match *self {}
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tls(…)")
    }
}
