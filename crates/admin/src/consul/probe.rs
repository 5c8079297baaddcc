//! Runs a single HTTP, TCP or gRPC probe of a Consul check.
//!
//! A probe obeys the same address restrictions as proxied requests. Its output never includes response
//! content, because the client that registered the check can read the output.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::state::{CheckStatus, InstanceHealth, Probe, ProbeProtocol};
use gogate_control::resolver::Resolver;
use gogate_http::worker::descriptors::Descriptors;
use gogate_proxy::{Proxy, check_grpc_health};
use gogate_tls::http_client::send_over;
use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::Full;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::JoinSet,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, pki_types::ServerName},
};

use super::probe_target::ProbeTarget;

/// The `User-Agent` of probes. It matches Consul's, because services filter their logs by it.
const USER_AGENT: &str = "Consul Health Check";

/// Maximum size of a response head.
const RESPONSE_HEAD_BYTES_MAX: usize = 16 << 10;

/// Maximum number of redirects that one probe follows, as in Consul.
const REDIRECTS_MAX: usize = 10;

pub(super) struct Prober {
    proxy: Arc<Proxy>,
    dns_servers: Vec<SocketAddr>,
    /// Cached TLS configurations, indexed by `[verifies][is_grpc]`. An entry is `None` if the system has no
    /// trusted CAs.
    tls: [[OnceLock<Option<Arc<ClientConfig>>>; 2]; 2],
}

/// The status that a probe found, and the output text that explains it.
pub(super) type ProbeResult = (CheckStatus, String);

/// The reason why a health check request produced no result.
enum ProbeError {
    /// This node has run out of file descriptors, so the instance's health is unknown.
    Local,
    Instance(String),
    /// The response has this status and `Location`.
    Redirect(StatusCode, String),
}

impl From<&str> for ProbeError {
    fn from(why: &str) -> Self {
        Self::Instance(why.to_owned())
    }
}

impl From<io::Error> for ProbeError {
    fn from(error: io::Error) -> Self {
        if Descriptors::is_exhaustion_error(&error) {
            Self::Local
        } else {
            Self::Instance(format!("no connection: {}", error.kind()))
        }
    }
}

impl Prober {
    pub(super) fn new(proxy: Arc<Proxy>, dns_servers: Vec<SocketAddr>) -> Self {
        Self { proxy, dns_servers, tls: Default::default() }
    }

    /// Runs one probe. Returns `None` if a problem on this node prevented it.
    pub(super) async fn run_probe(
        &self,
        listed: &InstanceHealth,
        check: &str,
        probe: &Probe,
    ) -> Option<ProbeResult> {
        let mut target = ProbeTarget::new(listed, check, probe);
        let mut time_left = Duration::from_millis(probe.timeout_ms);
        let critical = |output: String| Some((CheckStatus::Critical, output));
        for _ in 0..=REDIRECTS_MAX {
            let addresses = self.resolve_host(&target.host).await?;
            let begun = tokio::time::Instant::now();
            match tokio::time::timeout(time_left, self.connect_and_probe(listed, addresses, &target)).await {
                Ok(Ok(result)) => return Some(result),
                Ok(Err(ProbeError::Local)) => return None,
                Ok(Err(ProbeError::Instance(why))) => return critical(why),
                Err(_) => return critical("no response in time".to_owned()),
                Ok(Err(ProbeError::Redirect(status, location))) => {
                    if let Err(why) = target.redirect(status, &location) {
                        return critical(format!("HTTP {}: {why}", status.as_u16()));
                    }
                }
            }
            time_left = time_left.saturating_sub(begun.elapsed());
        }
        critical(format!("more than {REDIRECTS_MAX} redirects"))
    }

    async fn connect_and_probe(
        &self,
        listed: &InstanceHealth,
        addresses: Vec<IpAddr>,
        target: &ProbeTarget,
    ) -> Result<ProbeResult, ProbeError> {
        let (host, probe, authority) = (&target.host, &target.probe, target.authority());
        let is_checked = target.is_restricted && !self.proxy.table().allows_loopback(&listed.instance.name);
        let tcp = self.connect(addresses, probe.port, is_checked).await?;
        let Some(tls) = &probe.tls else { return probe_connection(tcp, &authority, probe).await };
        let is_grpc = matches!(probe.protocol, ProbeProtocol::Grpc { .. });
        let config = self.tls[usize::from(tls.verifies)][usize::from(is_grpc)].get_or_init(|| {
            let protocols: &[&str] = if is_grpc { &["h2"] } else { &[] };
            gogate_tls::for_service(tls.verifies, None, None, protocols).ok()
        });
        let config = config.clone().ok_or("no TLS connection: the leader's system trusts no CA")?;
        let name = if tls.server_name.is_empty() { host } else { &tls.server_name };
        let name =
            ServerName::try_from(name.to_owned()).map_err(|_| "no TLS connection: the name is not valid")?;
        let stream = TlsConnector::from(config).connect(name, tcp).await;
        probe_connection(
            stream.map_err(|_| "no TLS connection: the handshake or the certificate failed")?,
            &authority,
            probe,
        )
        .await
    }

    /// Resolves `host`. Returns `None` if no name server responds, which must not count against the instance.
    async fn resolve_host(&self, host: &str) -> Option<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Some(vec![address]);
        }
        // Create a new resolver each time, because the system's DNS configuration may have changed.
        let servers = self.dns_servers.clone();
        let resolver = tokio::task::spawn_blocking(move || Resolver::new(&servers)).await.ok()?;
        match resolver.addresses(host).await {
            Ok(found) => Some(found.records),
            Err(error) => error.is_gone.then(Vec::new),
        }
    }

    /// Connects to the first permitted address that accepts the connection.
    async fn connect(
        &self,
        addresses: Vec<IpAddr>,
        port: u16,
        is_checked: bool,
    ) -> Result<TcpStream, ProbeError> {
        let mut failure = ProbeError::from("its name does not resolve");
        for address in addresses.into_iter().map(|ip| SocketAddr::new(ip, port)) {
            if is_checked && let Some(reason) = self.proxy.forbidden().check_resolved(address).await {
                failure = ProbeError::Instance(format!("not connected to: {reason}"));
                continue;
            }
            match TcpStream::connect(address).await {
                Ok(tcp) => return Ok(tcp),
                Err(error) => {
                    failure = match error.into() {
                        // The address is named, because a check of `localhost` goes to the instance's host instead.
                        ProbeError::Instance(why) => ProbeError::Instance(format!("{why} ({address})")),
                        other => other,
                    };
                }
            }
        }
        Err(failure)
    }
}

async fn probe_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    authority: &str,
    probe: &Probe,
) -> Result<ProbeResult, ProbeError> {
    match &probe.protocol {
        ProbeProtocol::Tcp => Ok((CheckStatus::Passing, "connected".to_owned())),
        ProbeProtocol::Grpc { service } => {
            let scheme = if probe.tls.is_some() { "https" } else { "http" };
            let result = check_grpc_health(stream, scheme, authority, Some(service), &HeaderMap::new()).await;
            result.map_err(|_| "gRPC: not serving")?;
            Ok((CheckStatus::Passing, "gRPC: serving".to_owned()))
        }
        ProbeProtocol::Http { method, target, headers, body } => {
            let mut request = Request::builder().method(method.as_str()).uri(target);
            let defaults =
                [(header::HOST, authority), (header::USER_AGENT, USER_AGENT), (header::CONNECTION, "close")];
            for (name, value) in
                defaults.into_iter().filter(|(name, _)| !headers.iter().any(|(own, _)| own == name.as_str()))
            {
                request = request.header(name, value.as_bytes());
            }
            for (name, value) in headers {
                request = request.header(name, value.as_bytes());
            }
            let request =
                request.body(Full::new(Bytes::from(body.clone()))).map_err(|_| "the request is not valid")?;
            let response = send_over(stream, request, RESPONSE_HEAD_BYTES_MAX, &mut JoinSet::new()).await;
            let response = response.map_err(|_| "the response is not HTTP")?;
            let code = response.status().as_u16();
            if matches!(code, 301..=303 | 307 | 308)
                && let Some(Ok(location)) =
                    response.headers().get(header::LOCATION).map(|value| value.to_str())
            {
                return Err(ProbeError::Redirect(response.status(), location.to_owned()));
            }
            let status = match code {
                200..=299 => CheckStatus::Passing,
                429 => CheckStatus::Warning,
                _ => CheckStatus::Critical,
            };
            Ok((status, format!("HTTP {code}")))
        }
    }
}
