//! Which names this node is called by, and whose pages may make a browser call it.
//!
//! A web page can make a browser of this machine call a node on loopback. Two things give it away: the browser says
//! whose page it is (`Origin`), unless the page had its own name resolved to this node's address (DNS rebinding): then
//! its name is the one that is called (`Host`). Invariant: a name that a stranger can register is never this node's
//! unless `admin.hosts` has it; any other may be. Neighbours: `auth` asks for the host where no credential is, and for
//! the origin of every call that has no token in `X-Gogate-Token`.

use std::net::IpAddr;

use http::{HeaderMap, Version, header};

use crate::{config::problem::shown, control::admin::error::ApiError};

/// What the DNS has no names below for strangers: reserved for private use, or what Kubernetes and others use inside.
const PRIVATE: [&str; 3] = ["internal", "local", "svc"];

/// The names by which this node may be called, without ports, in lower case.
#[derive(Debug, Default)]
pub struct Hosts {
    /// Those that it has without being told.
    own: Vec<String>,
    /// Those of `admin.hosts`, whose pages may call it, too.
    permitted: Vec<String>,
}

// === impl Hosts ===

impl Hosts {
    /// `own`: this node's own names; `permitted`: those of `admin.hosts`.
    #[must_use]
    pub fn new<'a>(own: impl IntoIterator<Item = &'a str>, permitted: &[String]) -> Self {
        let lower = |name: &str| name.to_ascii_lowercase();
        Self {
            own: own.into_iter().map(lower).collect(),
            permitted: permitted.iter().map(|name| lower(name)).collect(),
        }
    }

    /// Refuses a call by a name that is not this node's.
    pub(crate) fn check_host(&self, version: Version, headers: &HeaderMap) -> Result<(), ApiError> {
        // `Host` is optional in HTTP/1.0. Browsers always send it, so such a call cannot be DNS rebinding.
        if version == Version::HTTP_10 && !headers.contains_key(header::HOST) {
            return Ok(());
        }
        let called = text(headers, header::HOST).unwrap_or_default();
        let host = host_of(called);
        let is_name = |name: &String| name.eq_ignore_ascii_case(host);
        let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
        if is_address || is_private(host) || self.own.iter().chain(&self.permitted).any(is_name) {
            return Ok(());
        }
        Err(ApiError::ForeignHost { host: shown(host) })
    }

    /// Refuses a call that a page of somewhere else made a browser send.
    pub(crate) fn check_origin(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let Some(origin) = text(headers, header::ORIGIN) else { return Ok(()) };
        let from = origin.split_once("://").map_or("", |(_, from)| from);
        let is_own = text(headers, header::HOST).is_some_and(|own| own.eq_ignore_ascii_case(from));
        let is_permitted = self.permitted.iter().any(|name| name.eq_ignore_ascii_case(host_of(from)));
        if !from.is_empty() && (is_own || is_permitted) {
            return Ok(());
        }
        Err(ApiError::Forbidden { origin: shown(origin) })
    }
}

/// Whether no stranger can register the name: it has one part, or ends as private ones do.
fn is_private(host: &str) -> bool {
    match host.rsplit_once('.') {
        None => !host.is_empty(),
        Some((rest, last)) => {
            !rest.is_empty() && PRIVATE.iter().any(|private| last.eq_ignore_ascii_case(private))
        }
    }
}

/// The host of `host:port`, an address of IPv6 in its brackets, a name without the dot that it may end with.
pub fn host_of(authority: &str) -> &str {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => host,
        _ => authority,
    };
    host.strip_suffix('.').unwrap_or(host)
}

fn text(headers: &HeaderMap, name: header::HeaderName) -> Option<&str> {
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
    fn a_node_is_called_by_its_address_or_one_of_its_names() {
        let is_taken =
            |host: &str| hosts().check_host(Version::HTTP_11, &headers(&[(header::HOST, host)])).is_ok();
        for own in
            ["127.0.0.1:7070", "[::1]:7070", "[::1]", "10.0.0.1", "localhost:1", "N1:7070", "box.internal"]
        {
            assert!(is_taken(own), "{own}");
        }
        assert!(is_taken("gate.example:7070") && is_taken("gate.example.:7070") && is_taken("localhost."));
        for private in
            ["gateway:7070", "n2", "gate.shop.INTERNAL:7070", "box.local", "gogate.default.svc:7070"]
        {
            assert!(is_taken(private), "{private}: nobody else can register it");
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
            assert!(!is_taken(foreign), "{foreign}");
        }
        assert!(hosts().check_host(Version::HTTP_11, &HeaderMap::new()).is_err());
    }

    #[test]
    fn a_page_may_call_where_it_comes_from_or_if_its_host_is_permitted() {
        let is_taken = |origin: &str| {
            let headers = headers(&[(header::HOST, "n1:7070"), (header::ORIGIN, origin)]);
            hosts().check_origin(&headers).is_ok()
        };
        assert!(is_taken("http://n1:7070") && is_taken("https://gate.example:8443"));
        for foreign in ["http://n1:8080", "https://evil.example", "null", "", "n1:7070", "http://"] {
            assert!(!is_taken(foreign), "{foreign}");
        }
        assert!(hosts().check_origin(&headers(&[(header::HOST, "n1")])).is_ok(), "no browser says nothing");
    }
}
