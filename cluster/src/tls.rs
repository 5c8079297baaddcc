//! Mutual TLS between peers.
//!
//! Each side must present a certificate from the peer CA that is valid for its advertised host. The
//! configuration can be replaced at runtime, which does not affect open connections.

use std::{fmt, sync::Arc};

use parking_lot::RwLock;
use tokio_rustls::rustls::{
    ClientConfig, ServerConfig,
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};

/// The client and server TLS configurations for peer connections.
pub struct PeerTls {
    configs: RwLock<TlsConfigs>,
}

#[derive(Clone)]
struct TlsConfigs {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl PeerTls {
    /// Creates the peer TLS settings. Both configurations must present this node's certificate and require
    /// the peer's.
    #[must_use]
    pub fn new(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> Self {
        Self { configs: RwLock::new(TlsConfigs { client, server }) }
    }

    /// Replaces the TLS configurations for future connections.
    pub fn replace(&self, client: Arc<ClientConfig>, server: Arc<ServerConfig>) {
        *self.configs.write() = TlsConfigs { client, server };
    }

    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        self.configs.read().client.clone()
    }

    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        self.configs.read().server.clone()
    }
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PeerTls").finish_non_exhaustive()
    }
}

/// Verifies that a certificate is valid for the host of `address`, a `host:port`.
///
/// # Errors
/// Returns an error if the name does not match, or if the host or the certificate cannot be parsed.
pub fn certificate_is_for(certificate: &CertificateDer<'_>, address: &str) -> Result<(), String> {
    let name = host_name(address)?;
    let parsed = ParsedCertificate::try_from(certificate).map_err(|error| error.to_string())?;
    verify_server_name(&parsed, &name).map_err(|_| {
        format!("the certificate is not for `{}` (among its subject alternative names)", host(address))
    })
}

/// Converts the host of a `host:port` into a TLS server name.
pub(crate) fn host_name(address: &str) -> Result<ServerName<'static>, String> {
    let host = host(address);
    ServerName::try_from(host.to_owned()).map_err(|_| format!("no certificate can be for `{host}`"))
}

fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tls_server_name_is_the_host_of_the_address() {
        for (address, expected) in
            [("n1.internal:7170", "n1.internal"), ("[fd00::1]:7170", "fd00::1"), ("10.0.0.1:1", "10.0.0.1")]
        {
            assert_eq!(host(address), expected);
            assert!(host_name(address).is_ok());
        }
        assert!(host_name("a b:1").is_err());
    }
}
