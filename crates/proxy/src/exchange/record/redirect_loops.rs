//! Recognises redirect loops, which the analysis of changes and canaries counts as errors.
//!
//! A redirect is part of a loop if it leads to the requested URL, or to a URL from which this worker has just redirected the
//! same client. Other redirects are not errors, because a change may add them on purpose.

use std::{
    cell::RefCell,
    hash::{BuildHasher, Hash},
    net::IpAddr,
    sync::LazyLock,
};

use gogate_http::{
    framing::field_lines::FieldLines,
    head::headers::{Peer, is_https},
};
use hashbrown::DefaultHashBuilder;
use http::{HeaderMap, HeaderValue, Uri, header, request::Parts};

use crate::upstream::outgoing::OutgoingRequest;

/// The number of chains of redirects that a worker follows at once. A new chain may displace another.
const CHAINS: usize = 256;

/// The number of earlier URLs that a chain remembers.
const CHAIN_LENGTH: usize = 3;

/// The hashes of the components of an absolute URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::exchange) struct UrlHash {
    is_https: bool,
    host: u32,
    target: u32,
}

/// The redirects that one worker has sent, and that their clients have not followed yet.
#[derive(Debug, Default)]
pub(crate) struct RecentRedirects(RefCell<Vec<Chain>>);

#[derive(Debug, Clone, Copy, Default)]
struct Chain {
    /// The hash of the client's address and the URL that the client will request next.
    key: u64,
    /// The URLs that have redirected the client, newest first.
    visited: [Option<UrlHash>; CHAIN_LENGTH],
}

/// Uses a fast hash function, because the URL of every rewritten request is hashed before its head is freed.
fn hash(value: impl Hash) -> u64 {
    static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
    HASHER.hash_one(value)
}

impl UrlHash {
    fn new(is_https: bool, host: &str, target: &str) -> Self {
        let host = host.strip_suffix(if is_https { ":443" } else { ":80" }).unwrap_or(host);
        let has_uppercase = host.bytes().any(|byte| byte.is_ascii_uppercase());
        let host = if has_uppercase { hash(host.to_ascii_lowercase()) } else { hash(host) };
        Self { is_https, host: host as u32, target: hash(target) as u32 }
    }

    /// Returns the URL that the client has requested.
    pub(in crate::exchange) fn of_request(peer: &Peer, request: &Parts) -> Self {
        Self::of_target(
            peer.tls.is_some() || is_https(&request.headers),
            request.headers.get(header::HOST),
            &request.uri,
        )
    }

    /// Returns the client's URL of a forwarded request. `original` has the host and the URI if the route has rewritten them.
    pub(in crate::exchange) fn of_forwarded(
        peer: &Peer,
        request: &OutgoingRequest,
        original: Option<&(Option<HeaderValue>, Uri)>,
    ) -> Self {
        let is_https = peer.tls.is_some() || request.header("x-forwarded-proto") == Some("https");
        match original {
            Some((host, uri)) => Self::of_target(is_https, host.as_ref(), uri),
            None => Self::new(is_https, request.host(), request.target()),
        }
    }

    fn of_target(is_https: bool, host: Option<&HeaderValue>, uri: &Uri) -> Self {
        let host = host.and_then(|host| host.to_str().ok()).or_else(|| uri.host());
        Self::new(
            is_https,
            host.unwrap_or_default(),
            uri.path_and_query().map_or("", |target| target.as_str()),
        )
    }

    /// Resolves a `Location` against this URL. Returns `None` for a relative path and for other schemes.
    fn resolve(self, location: &str) -> Option<Self> {
        let location = location.split('#').next()?;
        if location.starts_with('/') && !location.starts_with("//") {
            return Some(Self { target: hash(location) as u32, ..self });
        }
        let (is_https, rest) = match location.split_once("//")? {
            ("", rest) => (self.is_https, rest),
            ("http:", rest) => (false, rest),
            ("https:", rest) => (true, rest),
            _ => return None,
        };
        let (host, target) = rest.find('/').map_or((rest, "/"), |start| rest.split_at(start));
        Some(Self::new(is_https, host, target))
    }
}

/// Returns the `Location` of a response, whose headers are in the map or in raw lines.
pub(in crate::exchange) fn location<'a>(
    headers: &'a HeaderMap,
    lines: Option<&'a FieldLines>,
) -> Option<&'a str> {
    let in_lines =
        || lines?.as_bytes().split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"location: "));
    let value = headers.get(header::LOCATION).map(HeaderValue::as_bytes).or_else(in_lines)?;
    std::str::from_utf8(value.trim_ascii()).ok()
}

impl RecentRedirects {
    /// Records that `client` is redirected from `url` to `location`, and returns whether that closes a loop.
    pub(in crate::exchange) fn closes_loop(&self, client: IpAddr, url: UrlHash, location: &str) -> bool {
        let Some(next) = url.resolve(location) else { return false };
        let mut chains = self.0.borrow_mut();
        chains.resize(CHAINS, Chain::default());
        let [key, next_key] = [url, next].map(|url| hash((client, url)));
        let chain = &mut chains[key as usize % CHAINS];
        let mut visited = if chain.key == key { std::mem::take(chain).visited } else { Default::default() };
        let is_loop = next == url || visited.contains(&Some(next));
        visited.rotate_right(1);
        visited[0] = Some(url);
        chains[next_key as usize % CHAINS] = Chain { key: next_key, visited };
        is_loop
    }
}
