//! The properties of a request that determine which stored responses it may receive.

use std::sync::Arc;

use gogate_config::is_credential_header;
use gogate_http::head::{cookie, headers::without_port};
use http::HeaderMap;

use super::{digest::Digest, directives::CacheControl};

/// Identifies the stored responses that a request may receive, apart from `Vary`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    /// The URL that the client requested, without credentials and ignored parameters, in the form of [`url_key`] and
    /// [`normalize_escapes`].
    pub(crate) url: String,
    pub(crate) partition: Partition,
    pub(crate) credentials: Credentials,
}

/// Separates the responses for one URL by the way in which they were obtained.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Partition {
    pub(crate) route: Arc<str>,
    /// The selected service, so that the services of a split or a canary do not share responses.
    pub(crate) service: Arc<str>,
    /// A hash of the route's policies that affect the response.
    pub(crate) policies: u64,
    pub(crate) is_https: bool,
    /// Whether the request came through a trusted proxy, whose forwarding headers the service receives.
    pub(crate) is_proxied: bool,
    /// Services such as S3 send CORS headers, and even `Vary: Origin`, only if the request has an `Origin`.
    pub(crate) has_origin: bool,
    /// The URL before [`normalize_escapes`], if that differs. A service may redirect from one spelling to another.
    pub(crate) spelling: Option<Box<str>>,
    /// The queries that the client sent and that the service receives, if either differs from that of the key's URL. An API
    /// key or a rewrite can cause this. On a route with `ext_proc`, and after an internal redirect, the digest also covers the path that the service receives.
    pub(crate) queries: Option<Digest>,
}

/// The ways in which a request may identify its user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Credentials {
    pub(crate) cookies: bool,
    pub(crate) authentication: bool,
}

impl Credentials {
    /// Finds the credentials in the headers that the service receives. `is_authenticated` reports whether the
    /// gateway has authenticated the request, in which case the credentials may have been removed.
    /// `is_own_cookie` recognizes the gateway's own cookies by their name and value.
    pub(crate) fn of_request(
        headers: &HeaderMap,
        is_authenticated: bool,
        is_own_cookie: impl Fn(&[u8], &[u8]) -> bool,
    ) -> Self {
        Self {
            cookies: cookie::iter(headers).any(|(name, value)| !is_own_cookie(name, value)),
            authentication: is_authenticated || headers.keys().any(is_credential_header),
        }
    }

    pub(super) fn are_present(self) -> bool {
        self.cookies || self.authentication
    }

    pub(super) fn is_subset_of(self, allowed: Self) -> bool {
        (allowed.cookies || !self.cookies) && (allowed.authentication || !self.authentication)
    }
}

/// Returns whether a GET or HEAD request has a header that only the service can evaluate.
pub(crate) fn requires_service(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| {
        matches!(
            name.as_str(),
            "if-match" | "if-unmodified-since"
            // Some frameworks let these headers replace the method or the path, so that a client could have
            // another response stored under this URL.
            | "x-http-method-override" | "x-http-method" | "x-method-override" | "x-original-url" | "x-rewrite-url"
        )
    })
}

/// Returns whether the client allows the response to its request to be stored.
pub(crate) fn allows_storing(headers: &HeaderMap) -> bool {
    !CacheControl::parse(headers).no_store
}

/// Formats a URL without its scheme, and with the host in lower case and without a default port.
pub(crate) fn url_key(is_https: bool, authority: &str, path: &str, query: Option<&str>) -> String {
    let authority = authority.strip_suffix(if is_https { ":443" } else { ":80" }).unwrap_or(authority);
    let mut key = [authority, path, query.map_or("", |_| "?"), query.unwrap_or_default()].concat();
    key[..authority.len()].make_ascii_lowercase();
    key
}

/// Removes the port from a URL in the form of [`url_key`]. Returns `None` if the URL has no port.
pub(super) fn url_without_port(url: &str) -> Option<String> {
    let (authority, target) = url.split_at(url.find('/').unwrap_or(url.len()));
    let host = without_port(authority);
    (host != authority).then(|| [host, target].concat())
}

/// Converts percent-escapes to upper case, so that a purge finds every spelling of a URL. Returns the original URL
/// if it has changed.
pub(crate) fn normalize_escapes(url: &mut str) -> Option<Box<str>> {
    let (mut original, mut position) = (None, 0);
    while let Some(offset) = url[position..].find('%') {
        position += offset + 1;
        let digits = url.get(position..position + 2).unwrap_or_default();
        if digits.bytes().all(|byte| byte.is_ascii_hexdigit())
            && digits.bytes().any(|byte| byte.is_ascii_lowercase())
        {
            original.get_or_insert_with(|| Box::from(&*url));
            url[position..position + 2].make_ascii_uppercase();
        }
    }
    original
}
