//! Describes the responses that a purge removes.

use http::uri::Authority;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::{
    request::{normalize_escapes, url_key, url_without_port},
    response::{StoredHead, is_tag_separator},
};

/// Longer URLs are not cached, so that every cached URL can be purged.
pub(crate) const URL_BYTES_MAX: usize = 4096;
const TAG_BYTES_MAX: usize = 1024;
/// The characters that every client percent-encodes, in addition to those outside ASCII.
const ENCODED_CHARACTERS: &AsciiSet = &CONTROLS.add(b' ');
/// The characters that the gateway encodes in the query of a request.
const ENCODED_IN_QUERY: &AsciiSet = &ENCODED_CHARACTERS.add(b'"').add(b'<').add(b'>');

/// Selects cached responses. Purges are replicated as JSON, so the names of the variants must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purge {
    /// The responses for one URL, including its query.
    Url(String),
    /// The responses whose URL begins with this text.
    Prefix(String),
    /// The responses with this tag in `Cache-Tag` or `Surrogate-Key`.
    Tag(String),
    /// All responses.
    Everything,
}

impl Purge {
    /// Parses and normalizes an absolute URL.
    pub fn url(text: &str) -> Result<Self, String> {
        parse_url(text).map(Self::Url)
    }

    /// Parses and normalizes the beginning of absolute URLs.
    pub fn prefix(text: &str) -> Result<Self, String> {
        if text.ends_with('*') {
            return Err("a prefix has no wildcards: remove the `*`".to_owned());
        }
        parse_url(text).map(Self::Prefix)
    }

    /// Validates a tag.
    pub fn tag(text: &str) -> Result<Self, String> {
        if !(1..=TAG_BYTES_MAX).contains(&text.len()) || text.bytes().any(is_tag_separator) {
            return Err(format!("expected one tag of 1 to {TAG_BYTES_MAX} bytes, without spaces or commas"));
        }
        Ok(Self::Tag(text.to_owned()))
    }

    /// Returns whether the purge removes every response for `url`.
    pub(super) fn covers_url(&self, url: &str) -> bool {
        match self {
            Self::Url(purged) => url == purged,
            Self::Prefix(prefix) => url.starts_with(prefix.as_str()),
            Self::Tag(_) => false,
            Self::Everything => true,
        }
    }

    pub(super) fn covers(&self, url: &str, response: &StoredHead) -> bool {
        match self {
            Self::Tag(purged) => response.tags().any(|tag| tag == purged.as_bytes()),
            _ => self.covers_url(url) || response.public_url.as_ref().is_some_and(|url| self.covers_url(url)),
        }
    }

    /// Returns the same purge for the URL without its port, or `None` if it has no port. Proxies often omit the port that a client
    /// has used, and a needless purge does no harm.
    pub(super) fn without_port(&self) -> Option<Self> {
        match self {
            Self::Url(url) => url_without_port(url).map(Self::Url),
            Self::Prefix(prefix) => url_without_port(prefix).map(Self::Prefix),
            Self::Tag(_) | Self::Everything => None,
        }
    }
}

/// Converts an absolute URL to its cache key.
fn parse_url(text: &str) -> Result<String, String> {
    const SYNTAX_ERROR: &str = "expected an absolute URL such as https://example.com/blog/";
    let without_fragment = text.trim().split('#').next().unwrap_or_default();
    let (scheme, rest) = without_fragment.split_once("://").ok_or(SYNTAX_ERROR)?;
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let is_https = scheme.eq_ignore_ascii_case("https");
    let is_host = authority.parse::<Authority>().is_ok() && !authority.contains(['@', '*']);
    if !(is_host && (is_https || scheme.eq_ignore_ascii_case("http"))) {
        return Err(SYNTAX_ERROR.to_owned());
    }
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let path = utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), ENCODED_CHARACTERS);
    let query = utf8_percent_encode(query, ENCODED_IN_QUERY);
    let mut key = url_key(is_https, authority, &format!("/{path}{query}"), None);
    normalize_escapes(&mut key);
    if key.len() > URL_BYTES_MAX {
        return Err(format!("the URL is longer than {URL_BYTES_MAX} bytes, and such URLs are not cached"));
    }
    Ok(key)
}
