//! Keeps clients from forging the `X-Envoy-*` headers, which extensions trust because an Envoy at the edge controls them.

use std::net::IpAddr;

use gogate_http::head::headers::address_value;
use http::{HeaderMap, HeaderName};

/// The header that contains the client's address.
pub(crate) const EXTERNAL_ADDRESS: &str = "x-envoy-external-address";

/// Removes the headers even if a trusted proxy has sent them, because most proxies pass on what their clients send. The
/// address is corrected instead, so that a rate limit or a service that reads it keeps working behind an Envoy.
pub(crate) fn sanitize(headers: &mut HeaderMap, client: IpAddr) {
    let is_envoys = |name: &&HeaderName| {
        matches!(name.as_str().as_bytes(), [b'x', b'-' | b'_', b'e', b'n', b'v', b'o', b'y', b'-' | b'_', ..])
    };
    let names: Vec<HeaderName> = headers.keys().filter(is_envoys).cloned().collect();
    for name in names {
        if name == EXTERNAL_ADDRESS {
            headers.insert(name, address_value(client));
        } else {
            headers.remove(name);
        }
    }
}
