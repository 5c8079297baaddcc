//! Announces HTTP/3 in the `Alt-Svc` response header (RFC 9114, section 3.1.1).

use std::num::NonZeroU16;

use http::{HeaderMap, HeaderValue, header};

const HTTPS_PORT: u16 = 443;

/// Returns the port that the client used, which differs from the listener's behind a port mapping.
pub fn client_port(request: &HeaderMap) -> Option<NonZeroU16> {
    let host = request.get(header::HOST)?.to_str().ok()?;
    NonZeroU16::new(host.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(HTTPS_PORT))
}

/// Sets `Alt-Svc`. It replaces a service's value, which names the service's port instead of the gateway's.
/// Clients remember the header for a day, which is the default of RFC 7838.
#[inline(never)]
pub fn announce(response: &mut HeaderMap, port: NonZeroU16) {
    let value = match port.get() {
        HTTPS_PORT => Ok(HeaderValue::from_static("h3=\":443\"")),
        port => HeaderValue::try_from(format!("h3=\":{port}\"")),
    };
    if let Ok(value) = value {
        response.insert(header::ALT_SVC, value);
    }
}
