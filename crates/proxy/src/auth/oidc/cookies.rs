//! Reads, writes and removes the cookies of the `oidc` policy.
//!
//! Over HTTPS, names have the prefix `__Host-`, so that neither a sibling domain nor a plaintext response can
//! plant a session or a pending login in the browser. A session for a whole domain can only have the prefix `__Secure-`.

use std::{borrow::Cow, iter, time::Duration};

use http::{
    HeaderMap, HeaderValue,
    header::{COOKIE, Entry},
};
use memchr::memchr;

const HOST_PREFIX: &str = "__Host-";
const SECURE_PREFIX: &str = "__Secure-";
const NAME_PREFIX: &str = "gogate-sso-";
/// Browsers drop a cookie whose name and value together exceed 4,096 bytes.
pub(super) const VALUE_BYTES_MAX: usize = 4000;
/// Maximum number of cookies for one session, which must fit into the default `limits.header_bytes`.
pub(super) const CHUNKS_MAX: usize = 5;
/// Ends every chunk of a value except the last. The character is not in the base64url alphabet.
const CONTINUATION_MARK: &str = ".";

/// The cookies of a request, from which the policy reads its own.
#[derive(Debug, Default)]
pub(crate) struct LoginCookies(Option<HeaderValue>);

/// The cookies of a request under the naming rule of its scheme.
#[derive(Clone, Copy)]
pub(super) struct CookieJar<'a> {
    header: &'a [u8],
    is_https: bool,
    /// The domain whose hosts share the cookies, or `None` for the cookies of one host.
    pub(super) domain: Option<&'a str>,
    /// The path of the cookies, if they are not for the whole site. Such cookies have no prefix.
    pub(super) path: Option<&'a str>,
}

impl LoginCookies {
    /// Removes the policy's cookies from a request, so that no service receives them, and returns them.
    pub(crate) fn take(headers: &mut HeaderMap) -> Self {
        let Entry::Occupied(mut entry) = headers.entry(COOKIE) else { return Self(None) };
        let all_pairs = || entry.iter().flat_map(|line| pairs(line.as_bytes()));
        if !all_pairs().any(is_own) {
            return Self(None);
        }
        let others = join(all_pairs().filter(|pair| !is_own(pair)));
        let own = if entry.iter().nth(1).is_none() { Some(entry.get().clone()) } else { join(all_pairs()) };
        match others {
            Some(others) => entry.insert(others),
            None => entry.remove(),
        };
        Self(own)
    }

    /// Returns the cookies in the first `Cookie` header, without changing the request.
    pub(crate) fn peek(headers: &HeaderMap) -> Self {
        Self(headers.get(COOKIE).cloned())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn jar(&self, is_https: bool) -> CookieJar<'_> {
        CookieJar {
            header: self.0.as_ref().map_or(&[][..], HeaderValue::as_bytes),
            is_https,
            domain: None,
            path: None,
        }
    }
}

impl<'a> CookieJar<'a> {
    /// Iterates over the policy's cookies. The names are returned without their common prefix.
    pub(super) fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        pairs(self.header).filter_map(move |pair| {
            let pair = pair.strip_prefix(self.prefix().as_bytes())?.strip_prefix(NAME_PREFIX.as_bytes())?;
            memchr(b'=', pair).map(|equals| (&pair[..equals], &pair[equals + 1..]))
        })
    }

    pub(super) fn get(self, name: &str) -> Option<&'a [u8]> {
        self.iter().find(|(found, _)| *found == name.as_bytes()).map(|(_, value)| value)
    }

    /// Reads a value that [`Self::set_chunked`] has written.
    pub(super) fn get_chunked(self, name: &str) -> Option<Cow<'a, [u8]>> {
        let mut value = Cow::Borrowed(self.get(name)?);
        for index in 1..CHUNKS_MAX {
            let Some(start) = value.strip_suffix(CONTINUATION_MARK.as_bytes()) else { break };
            value = [start, self.get(&chunk_name(name, index))?].concat().into();
        }
        Some(value)
    }

    /// Returns a `Set-Cookie` value.
    pub(super) fn set(self, name: &str, value: &str, lifetime: Duration) -> String {
        let (prefix, path) = (self.prefix(), self.path.unwrap_or("/"));
        let domain = self.domain.map(|domain| format!("; Domain={domain}")).unwrap_or_default();
        let (seconds, secure) = (lifetime.as_secs(), if self.is_https { "; Secure" } else { "" });
        // `Strict` would withhold the cookies when the provider redirects the browser back.
        format!(
            "{prefix}{NAME_PREFIX}{name}={value}; Path={path}{domain}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}"
        )
    }

    pub(super) fn remove(self, name: &str) -> String {
        self.set(name, "", Duration::ZERO)
    }

    /// Spreads an ASCII value over several cookies, and removes the surplus chunks of the previous value.
    /// Returns `None` if the value is too long.
    pub(super) fn set_chunked(self, name: &str, mut value: &str, lifetime: Duration) -> Option<Vec<String>> {
        let mut lines = Vec::new();
        for name in (0..CHUNKS_MAX).map(|index| chunk_name(name, index)) {
            let (chunk, rest) = value.split_at_checked(VALUE_BYTES_MAX).unwrap_or((value, ""));
            match (chunk, rest) {
                ("", _) => lines.extend(self.get(&name).map(|_| self.remove(&name))),
                (_, "") => lines.push(self.set(&name, chunk, lifetime)),
                _ => lines.push(self.set(&name, &[chunk, CONTINUATION_MARK].concat(), lifetime)),
            }
            value = rest;
        }
        value.is_empty().then_some(lines)
    }

    fn prefix(self) -> &'static str {
        match self {
            Self { is_https: false, .. } | Self { path: Some(_), .. } => "",
            Self { domain: Some(_), .. } => SECURE_PREFIX,
            Self { .. } => HOST_PREFIX,
        }
    }
}

fn chunk_name(name: &str, index: usize) -> String {
    if index == 0 { name.to_owned() } else { format!("{name}-{index}") }
}

/// Splits a `Cookie` header with a vectorized search, because a session is hundreds of bytes long.
fn pairs(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let (pair, after) = rest.split_at(memchr(b';', rest).unwrap_or(rest.len()));
        rest = after.get(1..).unwrap_or_default();
        Some(pair.trim_ascii())
    })
}

fn is_own(pair: &[u8]) -> bool {
    let name =
        pair.strip_prefix(HOST_PREFIX.as_bytes()).or_else(|| pair.strip_prefix(SECURE_PREFIX.as_bytes()));
    name.unwrap_or(pair).starts_with(NAME_PREFIX.as_bytes())
}

/// Returns `None` if there are no cookies.
fn join<'a>(pairs: impl Iterator<Item = &'a [u8]>) -> Option<HeaderValue> {
    let pairs: Vec<&[u8]> = pairs.filter(|pair| !pair.is_empty()).collect();
    if pairs.is_empty() { None } else { HeaderValue::try_from(pairs.join(&b"; "[..])).ok() }
}
