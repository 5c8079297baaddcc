//! Selects among the responses for one URL by the request headers that `Vary` names (RFC 9111, section 4.1).

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::directives::list_items;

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

/// The request headers that selected a response, each with its value if the request had the header.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Variant(Vec<(HeaderName, Option<Vec<u8>>)>);

impl Variant {
    /// Returns `None` if no other request can match the response, as with `Vary: *`.
    pub(super) fn new(request: &HeaderMap, response: &HeaderMap, is_proxied: bool) -> Option<Self> {
        let parse = |name: &[u8]| HeaderName::from_bytes(name).ok().filter(|_| name != b"*");
        let mut names = list_items(response, &header::VARY).map(parse).collect::<Option<Vec<_>>>()?;
        if names.len() > VARY_HEADERS_MAX {
            return None;
        }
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
        Some(Self::select(names.iter(), request))
    }

    fn select<'a>(names: impl Iterator<Item = &'a HeaderName>, request: &HeaderMap) -> Self {
        Self(names.map(|name| (name.clone(), normalized_value(request, name).map(Cow::into_owned))).collect())
    }

    /// Returns the variant that `request` needs, provided that its response varies by the same headers.
    pub(super) fn for_request(&self, request: &HeaderMap) -> Self {
        Self::select(self.0.iter().map(|(name, _)| name), request)
    }

    pub(super) fn matches(&self, request: &HeaderMap) -> bool {
        self.0.iter().all(|(name, value)| normalized_value(request, name).as_deref() == value.as_deref())
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        let texts =
            self.0.iter().map(|(name, value)| name.as_str().len() + value.as_ref().map_or(0, Vec::len));
        size_of_val(&self.0[..]) + texts.sum::<usize>()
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
