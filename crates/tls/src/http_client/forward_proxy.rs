//! Tunnels the gateway's own HTTPS requests through the forward proxy that `HTTPS_PROXY` specifies.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    sync::OnceLock,
    task::{Context, Poll},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use futures_util::future::BoxFuture;
use http::{HeaderValue, Uri};
use hyper_util::{
    client::legacy::connect::{HttpConnector, proxy::Tunnel},
    rt::TokioIo,
};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tower_service::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The proxy applies to the whole process, like the environment that it comes from.
static FORWARD_PROXY: OnceLock<ForwardProxy> = OnceLock::new();

struct ForwardProxy {
    url: String,
    /// The value of `NO_PROXY`, in lower case.
    exceptions: String,
}

/// Opens a TCP connection to the host of a URL, directly or through the forward proxy.
#[derive(Debug, Clone)]
pub struct ProxyConnector;

/// Applies `HTTPS_PROXY` and `NO_PROXY` to all later connections.
pub fn use_forward_proxy(environment: &BTreeMap<String, String>) {
    let variable = |names: [&str; 2]| {
        names.iter().filter_map(|name| environment.get(*name)).find(|value| !value.is_empty()).cloned()
    };
    if let Some(url) = variable(["HTTPS_PROXY", "https_proxy"]) {
        let exceptions = variable(["NO_PROXY", "no_proxy"]).unwrap_or_default().to_ascii_lowercase();
        FORWARD_PROXY.get_or_init(|| ForwardProxy { url, exceptions });
    }
}

impl ForwardProxy {
    fn applies_to(&self, target: &Uri) -> bool {
        let host = target.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
        let port = format!(":{}", target.port_u16().unwrap_or(443));
        let matches = |entry: &str| {
            let entry = entry.strip_suffix(&port).unwrap_or(entry).trim_matches(['[', ']']);
            let domain = entry.trim_start_matches(['*', '.']);
            entry == "*"
                || match host.parse::<IpAddr>() {
                    Ok(ip) => {
                        entry.parse() == Ok(ip)
                            || entry.parse::<IpNet>().is_ok_and(|network| network.contains(&ip))
                    }
                    Err(_) => {
                        host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
                    }
                }
        };
        let listed = self.exceptions.split([',', ' ']).filter(|entry| !entry.is_empty());
        target.scheme_str() == Some("https")
            && !listed.chain(["localhost", "127.0.0.0/8", "::1"]).any(matches)
    }

    /// Returns `None` if the proxy's URL is unusable.
    fn tunnel(&self, connector: HttpConnector) -> Option<Tunnel<HttpConnector>> {
        let (scheme, rest) = self.url.trim().split_once("://").unwrap_or(("http", self.url.trim()));
        let (credentials, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let url = format!("http://{address}").parse().ok().filter(|_| scheme.eq_ignore_ascii_case("http"))?;
        let tunnel = Tunnel::new(url, connector);
        if credentials.is_empty() {
            return Some(tunnel);
        }
        let encoded = BASE64_STANDARD.encode(percent_decode_str(credentials).collect::<Vec<u8>>());
        Some(tunnel.with_auth(HeaderValue::try_from(format!("Basic {encoded}")).ok()?))
    }
}

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let mut direct = HttpConnector::new();
        direct.enforce_http(false);
        direct.set_nodelay(true);
        direct.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Box::pin(async move {
            let Some(proxy) = FORWARD_PROXY.get().filter(|proxy| proxy.applies_to(&target)) else {
                return direct.call(target).await.map_err(io::Error::other);
            };
            // The errors do not quote the proxy's URL, because it may contain a password.
            let invalid =
                || io::Error::other("HTTPS_PROXY must have the form http://[USER:PASSWORD@]HOST:PORT");
            let connecting = proxy.tunnel(direct).ok_or_else(invalid)?.call(target);
            connecting
                .await
                .map_err(|error| io::Error::other(format!("cannot connect through HTTPS_PROXY: {error}")))
        })
    }
}
