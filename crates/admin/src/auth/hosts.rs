//! Checks `Host` and `Origin`, to protect the admin API from malicious web pages.
//!
//! A web page can make a local browser call a node on loopback. Usually the `Origin` header reveals this.
//! With DNS rebinding the request is same-origin, but `Host` then contains the attacker's domain. Therefore a
//! publicly registrable name is accepted only if it is one of this node's own names or is listed in
//! `admin.hosts`.
//!
//! `Host` is checked only on nodes without authentication. `Origin` is checked unless the request is
//! authenticated by `X-Gogate-Token`.

use std::net::IpAddr;

use gogate_config::problem::shown;
use http::{HeaderMap, Version, header};

use crate::error::ApiError;

/// Top-level domains in which an attacker cannot register a name, because they are reserved for private use
/// or internal to Kubernetes.
const PRIVATE_TLDS: [&str; 3] = ["internal", "local", "svc"];

/// The host names that the admin API accepts, in lower case and without ports.
#[derive(Debug, Default)]
pub struct Hosts {
    /// The node's own names, which are accepted without configuration.
    own: Vec<String>,
    /// The names in `admin.hosts`, which are also accepted as origins.
    permitted: Vec<String>,
}

impl Hosts {
    /// Combines this node's `own` names with the names `permitted` by `admin.hosts`.
    #[must_use]
    pub fn new<'a>(own: impl IntoIterator<Item = &'a str>, permitted: &[String]) -> Self {
        let lower = |name: &str| name.to_ascii_lowercase();
        Self {
            own: own.into_iter().map(lower).collect(),
            permitted: permitted.iter().map(|name| lower(name)).collect(),
        }
    }

    /// Rejects a request unless its `Host` is an IP address, a private name or one of the accepted names.
    pub(crate) fn check_host(&self, version: Version, headers: &HeaderMap) -> Result<(), ApiError> {
        // `Host` is optional in HTTP/1.0. Browsers always send it, so such a call cannot be DNS rebinding.
        if version == Version::HTTP_10 && !headers.contains_key(header::HOST) {
            return Ok(());
        }
        let called = header_text(headers, header::HOST).unwrap_or_default();
        let host = host_of(called);
        let is_name = |name: &String| name.eq_ignore_ascii_case(host);
        let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
        if is_address || is_private(host) || self.own.iter().chain(&self.permitted).any(is_name) {
            return Ok(());
        }
        Err(ApiError::ForeignHost { host: shown(host) })
    }

    /// Rejects a cross-origin request, unless `admin.hosts` lists the origin's host.
    pub(crate) fn check_origin(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let Some(origin) = header_text(headers, header::ORIGIN) else { return Ok(()) };
        let from = origin.split_once("://").map_or("", |(_, from)| from);
        let is_own = header_text(headers, header::HOST).is_some_and(|own| own.eq_ignore_ascii_case(from));
        let is_permitted = self.permitted.iter().any(|name| name.eq_ignore_ascii_case(host_of(from)));
        if !from.is_empty() && (is_own || is_permitted) {
            return Ok(());
        }
        Err(ApiError::Forbidden { origin: shown(origin) })
    }
}

/// Returns whether the name cannot be publicly registered, because it has a single label or a private
/// top-level domain.
fn is_private(host: &str) -> bool {
    match host.rsplit_once('.') {
        None => !host.is_empty(),
        Some((rest, last)) => {
            !rest.is_empty() && PRIVATE_TLDS.iter().any(|private| last.eq_ignore_ascii_case(private))
        }
    }
}

/// Returns the host of `host:port` without a trailing dot. An IPv6 address keeps its brackets.
pub fn host_of(authority: &str) -> &str {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => host,
        _ => authority,
    };
    host.strip_suffix('.').unwrap_or(host)
}

fn header_text(headers: &HeaderMap, name: header::HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> Hosts {
        Hosts::new(["n1", "Box.internal"], &["gate.example".to_owned()])
    }

    fn headers(pairs: &[(header::HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn host_must_be_an_ip_address_or_an_own_or_private_name() {
        let is_accepted =
            |host: &str| hosts().check_host(Version::HTTP_11, &headers(&[(header::HOST, host)])).is_ok();
        for own in
            ["127.0.0.1:7070", "[::1]:7070", "[::1]", "10.0.0.1", "localhost:1", "N1:7070", "box.internal"]
        {
            assert!(is_accepted(own), "{own}");
        }
        assert!(
            is_accepted("gate.example:7070")
                && is_accepted("gate.example.:7070")
                && is_accepted("localhost.")
        );
        for private in
            ["gateway:7070", "n2", "gate.shop.INTERNAL:7070", "box.local", "gogate.default.svc:7070"]
        {
            assert!(is_accepted(private), "{private}: a private name must be accepted");
        }
        for foreign in [
            "evil.example:7070",
            "127.0.0.1.evil.example",
            "n1.evil.example",
            "",
            ".",
            ".local",
            "localhost.evil",
        ] {
            assert!(!is_accepted(foreign), "{foreign}");
        }
        assert!(hosts().check_host(Version::HTTP_11, &HeaderMap::new()).is_err());
    }

    #[test]
    fn origin_must_match_the_host_or_be_permitted() {
        let is_accepted = |origin: &str| {
            let headers = headers(&[(header::HOST, "n1:7070"), (header::ORIGIN, origin)]);
            hosts().check_origin(&headers).is_ok()
        };
        assert!(is_accepted("http://n1:7070") && is_accepted("https://gate.example:8443"));
        for foreign in ["http://n1:8080", "https://evil.example", "null", "", "n1:7070", "http://"] {
            assert!(!is_accepted(foreign), "{foreign}");
        }
        assert!(
            hosts().check_origin(&headers(&[(header::HOST, "n1")])).is_ok(),
            "a request without Origin must be accepted"
        );
    }
}
