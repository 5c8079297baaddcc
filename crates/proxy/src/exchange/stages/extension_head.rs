//! Presents the head of a request to an extension as Envoy does, with the pseudo-headers of HTTP/2.

use gogate_http::head::headers::is_https;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header, request::Parts};

use crate::extension::envoy_headers::EXTERNAL_ADDRESS;

/// The head of a request, as the service would receive it.
#[derive(Debug, Clone, Copy)]
pub(in crate::exchange) struct PresentedRequest<'a> {
    pub(in crate::exchange) parts: &'a Parts,
    pub(in crate::exchange) uri: &'a Uri,
    pub(in crate::exchange) client_address: &'a HeaderValue,
    /// The protocols to which the client wants to switch.
    pub(in crate::exchange) upgrade: Option<&'a HeaderValue>,
}

impl<'a> PresentedRequest<'a> {
    pub(in crate::exchange) fn authority(self) -> &'a [u8] {
        self.parts.headers.get(header::HOST).map_or(&[], HeaderValue::as_bytes)
    }

    pub(in crate::exchange) fn scheme(self) -> &'static str {
        if is_https(&self.parts.headers) { "https" } else { "http" }
    }

    /// Returns the path with its query.
    pub(in crate::exchange) fn target(self) -> &'a str {
        self.uri.path_and_query().map_or("/", |target| target.as_str())
    }

    /// Yields the pseudo-headers, and then each header line.
    pub(in crate::exchange) fn headers(self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let pseudo = [
            (":authority", self.authority()),
            (":path", self.target().as_bytes()),
            (":method", self.parts.method.as_str().as_bytes()),
            (":scheme", self.scheme().as_bytes()),
        ];
        let upgrade = self
            .upgrade
            .map(|protocols| [("connection", &b"Upgrade"[..]), ("upgrade", protocols.as_bytes())]);
        let lacks_address = !self.parts.headers.contains_key(EXTERNAL_ADDRESS);
        let address = lacks_address.then_some((EXTERNAL_ADDRESS, self.client_address.as_bytes()));
        pseudo
            .into_iter()
            .chain(header_lines(&self.parts.headers))
            .chain(address)
            .chain(upgrade.into_iter().flatten())
    }
}

/// Yields the header lines that HTTP/2 would carry as ordinary headers.
pub(in crate::exchange) fn header_lines(headers: &HeaderMap) -> impl Iterator<Item = (&str, &[u8])> {
    static OMITTED: [HeaderName; 3] = [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING];
    headers
        .iter()
        .filter(|(name, _)| !OMITTED.contains(name))
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
}
