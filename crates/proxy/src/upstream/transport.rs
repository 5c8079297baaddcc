//! The protocol and TLS settings for connections to a service's endpoints.
//!
//! Services with equal TLS settings share one client configuration and its session cache. Certificate files
//! are reloaded when they change. A certificate that fails verification ends the connection before any
//! request is sent.

use std::{collections::HashSet, io, sync::Arc};

use gogate_config::{
    certificates::ValidatedCertificate,
    document::{self, ProxyProtocol, ServiceProtocol},
};
use gogate_http::{
    net::{io::Io, tls::TlsStream},
    worker::error::ProxyError,
};
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, ClientConnection, Connection, pki_types::ServerName,
};

use crate::reloading::refresher::{Refreshable, WatchedFiles};

/// The distinct TLS client configurations of all services.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceTls(Vec<Arc<UpstreamTlsConfig>>);

/// The TLS configuration and protocol used for a service's endpoints.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transport {
    /// The TLS client configuration, or `None` for plain TCP.
    pub(crate) tls: Option<Arc<UpstreamTlsConfig>>,
    pub(crate) is_http2: bool,
    /// The settings of a service that speaks FastCGI instead of HTTP.
    pub(crate) fastcgi: Option<Arc<document::FastCgi>>,
}

#[derive(Debug)]
pub(crate) struct UpstreamTlsConfig {
    settings: document::ServiceTls,
    is_http2: bool,
    config: Arc<WatchedFiles<Arc<ClientConfig>>>,
}

/// A failed TLS handshake with an endpoint, with a reason for the log.
#[derive(Debug)]
pub(super) struct HandshakeError {
    pub(super) error: ProxyError,
    pub(super) reason: String,
}

impl ServiceTls {
    /// Returns a service's transport. Certificate files are read only if `previous` has no matching
    /// configuration.
    pub(crate) fn transport(
        &mut self,
        service: &document::Service,
        previous: &Self,
    ) -> Result<Transport, String> {
        let is_http2 = service.protocol == ServiceProtocol::Http2;
        let fastcgi = (service.protocol == ServiceProtocol::FastCgi)
            .then(|| Arc::new(service.fastcgi.clone().unwrap_or_default()));
        let Some(settings) = &service.tls else { return Ok(Transport { tls: None, is_http2, fastcgi }) };
        let is_same = |tls: &&Arc<UpstreamTlsConfig>| tls.settings == *settings && tls.is_http2 == is_http2;
        if let Some(existing) = self.0.iter().find(is_same) {
            return Ok(Transport { tls: Some(Arc::clone(existing)), is_http2, fastcgi });
        }
        let tls = match previous.0.iter().find(is_same) {
            Some(existing) => Arc::clone(existing),
            None => Arc::new(UpstreamTlsConfig::load(settings, is_http2)?),
        };
        self.0.push(Arc::clone(&tls));
        Ok(Transport { tls: Some(tls), is_http2, fastcgi })
    }

    /// Drops the configurations that none of the `transports` uses.
    pub(crate) fn retain_used<'a>(&mut self, transports: impl Iterator<Item = &'a Transport>) {
        let used: HashSet<_> =
            transports.filter_map(|transport| transport.tls.as_ref().map(Arc::as_ptr)).collect();
        self.0.retain(|tls| used.contains(&Arc::as_ptr(tls)));
    }

    /// Returns the TLS configurations, so that they can be reloaded when their certificate files change.
    pub(crate) fn reloadable_configs(&self) -> impl Iterator<Item = Arc<dyn Refreshable>> {
        self.0.iter().map(|tls| Arc::clone(&tls.config) as Arc<dyn Refreshable>)
    }
}

/// Transports are equal if they can share connections. The FastCGI settings affect only requests.
impl PartialEq for Transport {
    fn eq(&self, other: &Self) -> bool {
        let tls = |transport: &Self| transport.tls.as_ref().map(Arc::as_ptr);
        self.is_http2 == other.is_http2
            && self.fastcgi.is_some() == other.fastcgi.is_some()
            && tls(self) == tls(other)
    }
}

impl UpstreamTlsConfig {
    fn load(settings: &document::ServiceTls, is_http2: bool) -> Result<Self, String> {
        let document::ServiceTls { verify, ca_file, cert_file, key_file, .. } = settings;
        let files = [ca_file, cert_file, key_file].into_iter().flatten().cloned().collect();
        let (verify, has_ca, has_own) = (*verify, ca_file.is_some(), cert_file.is_some());
        let protocol = if is_http2 { "h2" } else { "http/1.1" };
        let alt_names = settings.subject_alt_names.clone();
        let config = WatchedFiles::open_all(files, move |texts| {
            let (ca, rest) = texts.split_at(usize::from(has_ca));
            let own = if has_own { Some(ValidatedCertificate::new(&rest[0], &rest[1])?) } else { None };
            let ca = ca.first().map(String::as_str);
            if alt_names.is_empty() {
                gogate_tls::for_service(verify, ca, own, &[protocol])
            } else {
                gogate_tls::for_service_with_alt_names(&alt_names, ca, own, &[protocol])
            }
        })?;
        Ok(Self { settings: settings.clone(), is_http2, config })
    }

    /// Returns the name to use for SNI and certificate verification when connecting to `address`, a
    /// `host:port`.
    pub(crate) fn server_name(&self, address: &str) -> Result<ServerName<'static>, String> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = self.settings.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(|_| format!("no certificate can be for `{name}`"))
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config.value())
    }

    /// Performs the TLS handshake with an endpoint. The caller must apply a timeout.
    pub(super) async fn connect(
        &self,
        address: &str,
        tcp: TcpStream,
        turns: &Semaphore,
    ) -> Result<Io, HandshakeError> {
        let refused = |error, reason: String| HandshakeError { error, reason };
        let name = self.server_name(address).map_err(|why| refused(ProxyError::TlsCertificate, why))?;
        let session = ClientConnection::new(self.config(), name)
            .map_err(|error| refused(ProxyError::TlsFailed, error.to_string()))?;
        let stream = TlsStream::new(tcp, Connection::Client(session));
        stream.handshake(turns).await.map_err(|error| HandshakeError::from_io_error(&error))?;
        let speaks_http2 = stream.with_session(|session| session.alpn_protocol() == Some(b"h2"));
        if self.is_http2 && !speaks_http2 {
            return Err(refused(ProxyError::TlsFailed, "it does not speak HTTP/2".to_owned()));
        }
        Ok(Io::Tls(Box::new(stream)))
    }
}

impl HandshakeError {
    fn from_io_error(error: &io::Error) -> Self {
        let reason = |text: &str| text.to_owned();
        let (error, reason) = match error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidCertificate(why)) => {
                let reason = match why {
                    CertificateError::UnknownIssuer => {
                        reason("its certificate is not from a CA in `tls.ca_file`, or that the system trusts")
                    }
                    CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                        reason("its certificate is for another host: set `tls.server_name`")
                    }
                    CertificateError::ApplicationVerificationFailure => {
                        reason("its certificate contains none of `tls.subject_alt_names`")
                    }
                    CertificateError::Other(_) => {
                        format!("its certificate cannot be used for a server: {why}")
                    }
                    why => format!("its certificate is refused: {why}"),
                };
                (ProxyError::TlsCertificate, reason)
            }
            Some(rustls::Error::InvalidMessage(_)) => {
                (ProxyError::TlsFailed, reason("it does not speak TLS"))
            }
            Some(why) => (ProxyError::TlsFailed, why.to_string()),
            None => (ProxyError::TlsFailed, error.to_string()),
        };
        Self { error, reason }
    }
}

/// Returns the PROXY protocol header of a probe. It names no client (`UNKNOWN` in version 1, `LOCAL` in version 2).
pub(super) fn probe_proxy_header(version: Option<ProxyProtocol>) -> &'static [u8] {
    match version {
        None => b"",
        Some(ProxyProtocol::V1) => b"PROXY UNKNOWN\r\n",
        Some(ProxyProtocol::V2) => b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
    }
}
