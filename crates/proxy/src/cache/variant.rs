//! Selects among the responses for one URL by the request headers that `Vary` names (RFC 9111, section 4.1).
//!
//! The headers must match both as the client presented them and as the service receives them. A service may name a
//! credential that the gateway removes, or an identity header that the gateway adds.

use std::{borrow::Cow, cell::RefCell, sync::Arc};

use gogate_config::is_credential_header;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{credential_headers::AuthenticationHeaders, digest::Digest, directives::list_items};

/// A response that varies by more headers is not stored.
const VARY_HEADERS_MAX: usize = 32;

/// Services build links from these headers without naming them in `Vary`. They can differ between requests for
/// one URL only behind a trusted proxy.
const FORWARDING_HEADERS: [&str; 6] = [
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-forwarded-scheme",
    "x-forwarded-ssl",
];

/// The names of the request headers that selected a response, and a digest of their values.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Variant {
    names: Arc<[HeaderName]>,
    values: Digest,
}

/// Compares the headers of one request with variants.
#[derive(Debug)]
pub(crate) struct VariantSelector<'a> {
    presented: &'a HeaderMap,
    forwarded: &'a HeaderMap,
    /// The variant that was computed last. The responses for a URL usually vary by the same headers, so that a
    /// lookup hashes the request only once.
    latest: RefCell<Option<Variant>>,
}

impl Variant {
    /// Returns `None` if no other request can match the response, as with `Vary: *`.
    pub(super) fn new(
        request: &VariantSelector<'_>,
        response: &HeaderMap,
        authentication: &AuthenticationHeaders,
        is_proxied: bool,
    ) -> Option<Self> {
        let parse = |name: &[u8]| HeaderName::from_bytes(name).ok().filter(|_| name != b"*");
        let mut names = list_items(response, &header::VARY).map(parse).collect::<Option<Vec<_>>>()?;
        if names.len() > VARY_HEADERS_MAX {
            return None;
        }
        authentication.extend_vary(&mut names);
        // These responses depend on the request even if the service forgets to declare that.
        if response.contains_key(header::CONTENT_ENCODING) {
            names.push(header::ACCEPT_ENCODING);
        }
        if response.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).is_some_and(|origin| origin != "*") {
            names.push(header::ORIGIN);
        }
        if is_proxied {
            names.extend(FORWARDING_HEADERS.map(HeaderName::from_static));
        }
        names.sort_by(|one, other| one.as_str().cmp(other.as_str()));
        names.dedup();
        Some(request.select(names.into()))
    }

    /// Returns the variant that `request` needs, provided that its response varies by the same headers.
    pub(super) fn for_request(&self, request: &VariantSelector<'_>) -> Self {
        request.select(Arc::clone(&self.names))
    }

    pub(super) fn matches(&self, request: &VariantSelector<'_>) -> bool {
        if self.names.is_empty() {
            return true;
        }
        let mut latest = request.latest.borrow_mut();
        latest.take_if(|latest| latest.names != self.names);
        latest.get_or_insert_with(|| self.for_request(request)).values == self.values
    }

    /// Returns whether only requests with the same credentials match.
    pub(super) fn depends_on_credentials(&self) -> bool {
        self.names.iter().any(|name| name == header::COOKIE || is_credential_header(name))
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        size_of_val(&self.names[..]) + self.names.iter().map(|name| name.as_str().len()).sum::<usize>()
    }
}

impl<'a> VariantSelector<'a> {
    pub(crate) fn new(presented: &'a HeaderMap, forwarded: &'a HeaderMap) -> Self {
        Self { presented, forwarded, latest: RefCell::new(None) }
    }

    fn select(&self, names: Arc<[HeaderName]>) -> Variant {
        let values = names.iter().flat_map(|name| {
            [normalized_value(self.presented, name), normalized_value(self.forwarded, name)]
        });
        Variant { values: Digest::of(values), names }
    }
}

/// Joins the lines of a header. Case and spaces are removed where they are known to have no meaning.
fn normalized_value<'a>(request: &'a HeaderMap, name: &HeaderName) -> Option<Cow<'a, [u8]>> {
    let mut lines = request.get_all(name).into_iter().map(HeaderValue::as_bytes);
    let mut value = Cow::Borrowed(lines.next()?);
    for line in lines {
        value.to_mut().extend(b", ".iter().chain(line));
    }
    if name == header::ACCEPT_ENCODING || name == header::ACCEPT_LANGUAGE {
        value.to_mut().retain(|byte| !byte.is_ascii_whitespace());
        value.to_mut().make_ascii_lowercase();
    }
    Some(value)
}
