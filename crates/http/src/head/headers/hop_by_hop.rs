//! Removes the headers that apply to one connection only (RFC 9110, section 7.6.1), and adds the gateway's own.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Version, header};

use crate::framing::field_lines::FieldLines;

/// The header that lists the gateways through which a request has passed.
pub const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
pub(super) const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
pub(super) const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");

/// `Via` values for each HTTP version of an upstream response.
const VIA_1_0: HeaderValue = HeaderValue::from_static("1.0 gogate");
const VIA_1_1: HeaderValue = HeaderValue::from_static("1.1 gogate");
const VIA_2: HeaderValue = HeaderValue::from_static("2 gogate");
const CHUNKED: HeaderValue = HeaderValue::from_static("chunked");
const TRAILERS: HeaderValue = HeaderValue::from_static("trailers");
const TE: HeaderValue = HeaderValue::from_static("TE");

/// Replaces the hop-by-hop headers of a request with those for the connection to the endpoint.
pub(super) fn prepare_request_framing(headers: &mut HeaderMap) {
    let chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let takes_trailers = accepts_trailers(headers);
    remove_hop_by_hop(headers);
    if chunked {
        headers.insert(header::TRANSFER_ENCODING, CHUNKED);
    }
    if takes_trailers {
        headers.insert(header::TE, TRAILERS);
        // A sender of `TE` must also list it in `Connection` (RFC 9110, section 10.1.4).
        headers.insert(header::CONNECTION, TE);
    }
}

/// Returns whether the client accepts trailers (RFC 9110, section 10.1.4).
pub fn accepts_trailers(headers: &HeaderMap) -> bool {
    headers.get(header::TE).is_some_and(|te| has_token(te.as_bytes(), b"trailers"))
}

/// Removes hop-by-hop headers from an endpoint's response and adds `Via`.
pub fn prepare_response(headers: &mut HeaderMap, version: Version) {
    remove_hop_by_hop(headers);
    let via = match version {
        Version::HTTP_2 | Version::HTTP_3 => VIA_2,
        Version::HTTP_10 => VIA_1_0,
        _ => VIA_1_1,
    };
    headers.append(header::VIA, via);
}

/// Like [`prepare_response`], for an HTTP/1.1 response whose other headers are stored as raw lines.
pub fn prepare_raw_response_headers(headers: &mut HeaderMap, lines: &mut FieldLines) {
    remove_hop_by_hop(headers);
    lines.add(header::VIA.as_str(), VIA_1_1.as_bytes());
}

/// Returns whether the gateway needs to parse this header of a successful response on a route without
/// policies.
pub fn is_read_in_response(name: &[u8], value: &[u8]) -> bool {
    is_hop_by_hop(name) || name == b"trailer" || (name == b"content-type" && is_event_stream(value))
}

/// Whether a Content-Type is that of server-sent events.
pub fn is_event_stream(kind: &[u8]) -> bool {
    kind.starts_with(b"text/event-stream")
}

/// Headers that remain even if `Connection` lists them, because routing and framing depend on them.
static END_TO_END_HEADERS: [HeaderName; 2] = [header::HOST, header::CONTENT_LENGTH];

/// Returns whether a header is never forwarded, even if `Connection` does not list it. The gateway handles
/// `Expect` itself. `Proxy` is included because CGI turns it into `HTTP_PROXY` (CVE-2016-5385).
fn is_hop_by_hop(name: &[u8]) -> bool {
    matches!(
        name,
        b"keep-alive"
            | b"proxy"
            | b"transfer-encoding"
            | b"upgrade"
            | b"proxy-connection"
            | b"proxy-authenticate"
            | b"proxy-authorization"
            | b"te"
            | b"expect"
    )
}

/// Returns whether a header frames, addresses or forwards a message, so that an extension must not change it.
pub fn is_managed_by_gateway(name: &HeaderName) -> bool {
    is_hop_by_hop(name.as_str().as_bytes())
        || END_TO_END_HEADERS.contains(name)
        || *name == header::CONNECTION
        || *name == CDN_LOOP
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::CONNECTION) {
        remove_headers_listed_in_connection(headers);
    }
    remove_if(headers, |name| is_hop_by_hop(name.as_bytes()));
}

fn remove_headers_listed_in_connection(headers: &mut HeaderMap) {
    let header::Entry::Occupied(connection) = headers.entry(header::CONNECTION) else { return };
    let (_, values) = connection.remove_entry_mult();
    let mut named: Vec<HeaderName> = Vec::new();
    for value in values {
        for token in value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            // Skip the two most common tokens to avoid parsing them as header names.
            if token.eq_ignore_ascii_case(b"keep-alive") || token.eq_ignore_ascii_case(b"close") {
                continue;
            }
            named
                .extend(HeaderName::from_bytes(token).ok().filter(|name| !END_TO_END_HEADERS.contains(name)));
        }
    }
    for name in named {
        headers.remove(name);
    }
}

/// Parses the `timeout` parameter of the `Keep-Alive` header.
pub fn keep_alive_timeout(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(KEEP_ALIVE)?.to_str().ok()?;
    let seconds = value.split(',').find_map(|item| {
        let (name, value) = item.split_once('=')?;
        name.trim().eq_ignore_ascii_case("timeout").then(|| value.trim().parse().ok())?
    });
    seconds.map(Duration::from_secs)
}

fn has_token(list: &[u8], token: &[u8]) -> bool {
    list.split(|byte| *byte == b',').any(|item| item.trim_ascii().eq_ignore_ascii_case(token))
}

pub(super) fn remove_if(headers: &mut HeaderMap, is_one: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_one(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_timeout_is_parsed_from_keep_alive() {
        for (value, expected) in
            [("timeout=5", Some(5)), ("max=100, Timeout = 2", Some(2)), ("timeout=x", None), ("max=5", None)]
        {
            let headers = HeaderMap::from_iter([(KEEP_ALIVE, HeaderValue::from_static(value))]);
            assert_eq!(keep_alive_timeout(&headers), expected.map(Duration::from_secs), "{value}");
        }
    }
}
