//! One probe of a check: HTTP, TCP or gRPC.
//!
//! Invariants: it connects to its instance's host only, and to no address that requests for the instance may not go to; it
//! follows no redirect; what it says is a status and never anything that the other end wrote, for whoever registers may read it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::state::{CheckStatus, Listed, Probe, ProbeProtocol};
use http::{HeaderMap, Request, header};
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

use super::host_and_port;
use crate::{
    control::dns::Resolver,
    http_client::send_over,
    proxy::{Descriptors, Proxy, ask_grpc},
    tls,
};

/// How a probe calls itself: services leave requests of this name out of their logs.
const AGENT: &str = "Consul Health Check";

/// Bytes of a response's head.
const HEAD_MAX: usize = 16 << 10;

/// What probes share.
pub(super) struct Prober {
    proxy: Arc<Proxy>,
    dns_servers: Vec<SocketAddr>,
    /// By whether it verifies, and whether it is for gRPC; none: the system trusts nobody.
    tls: [[OnceLock<Option<Arc<ClientConfig>>>; 2]; 2],
}

/// A status, and why.
pub(super) type Verdict = (CheckStatus, String);

/// Why a probe got no response.
enum Failure {
    /// This node has no descriptor left, which says nothing of the instance.
    Own,
    Instance(String),
}

impl From<&str> for Failure {
    fn from(why: &str) -> Self {
        Self::Instance(why.to_owned())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if Descriptors::are_lacking(&error) {
            Self::Own
        } else {
            Self::Instance(format!("no connection: {}", error.kind()))
        }
    }
}

// === impl Prober ===

impl Prober {
    pub(super) fn new(proxy: Arc<Proxy>, dns_servers: Vec<SocketAddr>) -> Self {
        Self { proxy, dns_servers, tls: Default::default() }
    }

    /// Asks once. None: this node could not.
    pub(super) async fn ask(&self, listed: &Listed, probe: &Probe) -> Option<Verdict> {
        let addresses = self.addresses(host_and_port(&listed.instance.address).0).await?;
        let asked = self.try_ask(listed, addresses, probe);
        match tokio::time::timeout(Duration::from_millis(probe.timeout_ms), asked).await {
            Ok(Ok(verdict)) => Some(verdict),
            Ok(Err(Failure::Own)) => None,
            Ok(Err(Failure::Instance(why))) => Some((CheckStatus::Critical, why)),
            Err(_) => Some((CheckStatus::Critical, "no response in time".to_owned())),
        }
    }

    async fn try_ask(
        &self,
        listed: &Listed,
        addresses: Vec<IpAddr>,
        probe: &Probe,
    ) -> Result<Verdict, Failure> {
        let (host, _) = host_and_port(&listed.instance.address);
        let authority = if host.contains(':') {
            format!("[{host}]:{}", probe.port)
        } else {
            format!("{host}:{}", probe.port)
        };
        let is_checked = listed.is_checked && !self.proxy.table().allows_loopback(&listed.instance.name);
        let tcp = self.connect(addresses, probe.port, is_checked).await?;
        let Some(tls) = &probe.tls else { return speak(tcp, &authority, probe).await };
        let is_grpc = matches!(probe.protocol, ProbeProtocol::Grpc { .. });
        let config = self.tls[usize::from(tls.verifies)][usize::from(is_grpc)].get_or_init(|| {
            let protocols: &[&str] = if is_grpc { &["h2"] } else { &[] };
            tls::for_service(tls.verifies, None, None, protocols).ok()
        });
        let config = config.clone().ok_or("no TLS connection: the leader's system trusts no CA")?;
        let name = if tls.server_name.is_empty() { host } else { &tls.server_name };
        let name =
            ServerName::try_from(name.to_owned()).map_err(|_| "no TLS connection: the name is not valid")?;
        let stream = TlsConnector::from(config).connect(name, tcp).await;
        speak(
            stream.map_err(|_| "no TLS connection: the handshake or the certificate failed")?,
            &authority,
            probe,
        )
        .await
    }

    /// Where `host` is. None: no name server responds, which says nothing of the instance.
    async fn addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Some(vec![address]);
        }
        // It reads the system's files, which may have changed.
        let servers = self.dns_servers.clone();
        let resolver = tokio::task::spawn_blocking(move || Resolver::new(&servers)).await.ok()?;
        match resolver.addresses(host).await {
            Ok(found) => Some(found.records),
            Err(error) => error.is_gone.then(Vec::new),
        }
    }

    /// Connects to the first address that may be connected to and takes it.
    async fn connect(
        &self,
        addresses: Vec<IpAddr>,
        port: u16,
        is_checked: bool,
    ) -> Result<TcpStream, Failure> {
        let mut failure = Failure::from("its name does not resolve");
        for address in addresses.into_iter().map(|ip| SocketAddr::new(ip, port)) {
            if is_checked && let Some(reason) = self.proxy.forbidden().reason_now(address).await {
                failure = Failure::Instance(format!("not connected to: {reason}"));
                continue;
            }
            match TcpStream::connect(address).await {
                Ok(tcp) => return Ok(tcp),
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }
}

async fn speak(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    authority: &str,
    probe: &Probe,
) -> Result<Verdict, Failure> {
    match &probe.protocol {
        ProbeProtocol::Tcp => Ok((CheckStatus::Passing, "connected".to_owned())),
        ProbeProtocol::Grpc { service } => {
            let scheme = if probe.tls.is_some() { "https" } else { "http" };
            let asked = ask_grpc(stream, scheme, authority, Some(service), &HeaderMap::new()).await;
            asked.map_err(|_| "gRPC: not serving")?;
            Ok((CheckStatus::Passing, "gRPC: serving".to_owned()))
        }
        ProbeProtocol::Http { method, target, headers, body } => {
            let mut request = Request::builder().method(method.as_str()).uri(target);
            let usual =
                [(header::HOST, authority), (header::USER_AGENT, AGENT), (header::CONNECTION, "close")];
            for (name, value) in
                usual.into_iter().filter(|(name, _)| !headers.iter().any(|(own, _)| own == name.as_str()))
            {
                request = request.header(name, value);
            }
            for (name, value) in headers {
                request = request.header(name, value);
            }
            let request =
                request.body(Full::new(Bytes::from(body.clone()))).map_err(|_| "the request is not valid")?;
            let response = send_over(stream, request, HEAD_MAX, &mut JoinSet::new()).await;
            let code = response.map_err(|_| "the response is not HTTP")?.status().as_u16();
            let status = match code {
                200..=299 => CheckStatus::Passing,
                429 => CheckStatus::Warning,
                _ => CheckStatus::Critical,
            };
            Ok((status, format!("HTTP {code}")))
        }
    }
}
