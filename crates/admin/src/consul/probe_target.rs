//! The destination of a probe, and how redirects change it.

use gogate_cluster::state::{InstanceHealth, Probe, ProbeOptions, ProbeProtocol, ProbeTls, RedirectScope};
use http::{StatusCode, Uri};

use super::host_and_port;

/// The next request of a probe.
pub(super) struct ProbeTarget {
    pub(super) host: String,
    pub(super) probe: Probe,
    /// Whether the resolved address must pass the restrictions for addresses that tokens register.
    pub(super) is_restricted: bool,
    redirects: RedirectScope,
}

impl ProbeTarget {
    pub(super) fn new(listed: &InstanceHealth, check: &str, probe: &Probe) -> Self {
        let options = listed.consul().and_then(|details| details.probes.get(listed.plain_id(check)));
        let ProbeOptions { host, redirects } = options.cloned().unwrap_or_default();
        let host = host.unwrap_or_else(|| host_and_port(&listed.instance.address).0.to_owned());
        Self { host, probe: probe.clone(), is_restricted: listed.is_checked, redirects }
    }

    pub(super) fn authority(&self) -> String {
        let (host, port) = (&self.host, self.probe.port);
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Moves the target to `location`. The error explains why the redirect is not followed.
    pub(super) fn redirect(&mut self, status: StatusCode, location: &str) -> Result<(), &'static str> {
        if self.redirects == RedirectScope::Disabled {
            return Err("redirects are disabled");
        }
        let url = self.resolve(location).ok_or("the redirect has no valid URL")?;
        let has_tls = url.scheme_str() == Some("https");
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
        let changes_host = !host.eq_ignore_ascii_case(&self.host);
        if (changes_host || port != self.probe.port) && self.redirects != RedirectScope::AnyAddress {
            return Err("the redirect leaves the instance's host and port");
        }
        let Probe { protocol, tls, .. } = &mut self.probe;
        if let ProbeProtocol::Http { method, target, headers, body } = protocol {
            *target =
                url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
            let keeps_method =
                matches!(status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
            if !keeps_method && method != "HEAD" {
                (*method, *body) = ("GET".to_owned(), String::new());
            }
            // The headers may hold credentials, which are meant for the first host only.
            if changes_host || (tls.is_some() && !has_tls) {
                headers.clear();
            }
        }
        let verified = ProbeTls { server_name: String::new(), verifies: true };
        *tls = has_tls.then(|| tls.take().filter(|_| !changes_host).unwrap_or(verified));
        // The service chose the new host, and is trusted no more than a token with the role `register`.
        self.is_restricted |= changes_host;
        (self.host, self.probe.port) = (host.to_owned(), port);
        Ok(())
    }

    /// Resolves a possibly relative `location` against the current URL.
    fn resolve(&self, location: &str) -> Option<Uri> {
        let ProbeProtocol::Http { target, .. } = &self.probe.protocol else { return None };
        let scheme = if self.probe.tls.is_some() { "https" } else { "http" };
        let path = target.split('?').next()?;
        let origin = format!("{scheme}://{}", self.authority());
        let base = match location.as_bytes() {
            [b'/', b'/', ..] => format!("{scheme}:"),
            [b'/', ..] => origin,
            [b'?', ..] => origin + path,
            _ if location.split(['/', '?']).next()?.contains(':') => String::new(),
            _ => origin + &path[..=path.rfind('/')?],
        };
        (base + location).parse().ok().filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")))
    }
}
