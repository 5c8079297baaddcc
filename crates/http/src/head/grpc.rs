//! Detects gRPC calls and handles their timeouts and status codes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use gogate_config::header_text::utf8_header_value;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};

use crate::{
    framing::local_body::{LocalBody, LocalResponse},
    head::protocol::Capabilities,
    worker::error_response::{GRPC_MESSAGE, GRPC_STATUS},
};

const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The units of `grpc-timeout`, the finest first.
const TIMEOUT_UNITS: [(u8, Duration); 6] = [
    (b'n', Duration::from_nanos(1)),
    (b'u', Duration::from_micros(1)),
    (b'm', Duration::from_millis(1)),
    (b'S', Duration::from_secs(1)),
    (b'M', Duration::from_secs(60)),
    (b'H', Duration::from_secs(3600)),
];
/// The gRPC status of a call that the client cancelled.
pub const CANCELLED: u8 = 1;
/// The gRPC status of a call whose deadline has passed.
pub const DEADLINE_EXCEEDED: u8 = 4;
/// The gRPC status of a call whose method the server does not have.
pub const UNIMPLEMENTED: u8 = 12;
/// The gRPC status of a call that may succeed if it is retried.
pub const UNAVAILABLE: u8 = 14;

/// Returns whether a status indicates a failure of the service, such as DEADLINE_EXCEEDED, and not of the
/// caller, such as NOT_FOUND.
pub fn is_server_error(status: u8) -> bool {
    matches!(status, 2 | 4 | 12..=15)
}

/// Maximum number of digits in a `grpc-timeout` value.
const TIMEOUT_DIGITS_MAX: usize = 8;

/// How long before its deadline a service may time out a gRPC call, because gRPC libraries round deadlines to
/// milliseconds and use a cached clock.
const DEADLINE_TOLERANCE: Duration = Duration::from_millis(5);

/// Returns whether the request is a gRPC call. A gRPC-Web request is not.
pub fn is_grpc_request(parts: &Parts) -> bool {
    Capabilities::for_http_version(parts.version).carries_grpc
        && parts.method == Method::POST
        && parts.headers.get(header::CONTENT_TYPE).is_some_and(|kind| {
            let rest = kind.as_bytes().strip_prefix(b"application/grpc");
            matches!(rest, Some([] | [b'+' | b';', ..]))
        })
}

/// Parses the `grpc-timeout` header.
pub fn parse_timeout(headers: &HeaderMap) -> Option<Duration> {
    let (unit, digits) = headers.get(GRPC_TIMEOUT)?.as_bytes().split_last()?;
    let (_, unit) = TIMEOUT_UNITS.iter().find(|(name, _)| name == unit)?;
    let is_number = (1..=TIMEOUT_DIGITS_MAX).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(digits).ok().filter(|_| is_number)?.parse().ok()?;
    unit.checked_mul(number)
}

/// Sets `grpc-timeout` to the remaining time, in the finest unit that fits.
pub fn set_timeout(headers: &mut HeaderMap, left: Duration) {
    let fits = |unit: &Duration| left.as_nanos() / unit.as_nanos() < 10_u128.pow(TIMEOUT_DIGITS_MAX as u32);
    let Some((name, unit)) = TIMEOUT_UNITS.iter().find(|(_, unit)| fits(unit)) else { return };
    let text = format!("{}{}", left.as_nanos() / unit.as_nanos(), char::from(*name));
    if let Ok(value) = utf8_header_value(text) {
        headers.insert(GRPC_TIMEOUT, value);
    }
}

/// Returns whether a gRPC deadline has passed or is about to. The tolerance is needed because the service
/// often resets the stream just before the gateway's own timer fires.
pub fn is_deadline_expired(until: Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() + DEADLINE_TOLERANCE >= until)
}

/// Maps an HTTP status to a gRPC status, for responses without `grpc-status` (grpc/grpc,
/// doc/http-grpc-status-mapping.md).
pub fn status_from_http_status(status: u16) -> u8 {
    match status {
        400 => 13,
        401 => 16,
        403 => 7,
        404 => 12,
        429 | 502 | 503 | 504 => UNAVAILABLE,
        _ => 2,
    }
}

/// Turns a configured error response without `grpc-status` into a gRPC error. Returns whether it has done so.
pub fn translate_http_error(response: &mut LocalResponse) -> bool {
    let status = response.status().as_u16();
    if status < 400 || response.headers().contains_key(GRPC_STATUS) {
        return false;
    }
    // The Gateway API requires UNAVAILABLE where an HTTP request gets 500 for lack of a backend.
    let code = if status == 500 { UNAVAILABLE } else { status_from_http_status(status) };
    let message = response.status().canonical_reason().unwrap_or_default();
    *response.status_mut() = StatusCode::OK;
    *response.body_mut() = LocalBody::Full(Bytes::new());
    let headers = response.headers_mut();
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(GRPC_STATUS, u16::from(code).into());
    headers.insert(GRPC_MESSAGE, HeaderValue::from_static(message));
    true
}

/// Builds the error trailers for a gRPC response that ended without `grpc-status`.
pub fn missing_status_trailers() -> HeaderMap {
    HeaderMap::from_iter([
        (GRPC_STATUS, HeaderValue::from_static("2")),
        (GRPC_MESSAGE, HeaderValue::from_static("the service ended the call without a status")),
    ])
}

/// Parses `grpc-status` from response headers or trailers.
pub fn parse_status(fields: &HeaderMap) -> Option<u8> {
    let status = fields.get(GRPC_STATUS)?.to_str().ok()?.parse().ok()?;
    // gRPC defines only the status codes 0 to 16.
    (status <= 16).then_some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_forwarded_in_the_finest_unit_that_fits() {
        for (text, expected) in [
            ("100m", Some("100000u")),
            ("1H", Some("3600000m")),
            ("99999999H", Some("99999999H")),
            ("5S", Some("5000000u")),
            ("123456789m", None),
            ("m", None),
            ("-1m", None),
            ("1", None),
            ("1s", None),
        ] {
            let mut headers = HeaderMap::from_iter([(GRPC_TIMEOUT, HeaderValue::from_static(text))]);
            let read = parse_timeout(&headers);
            assert_eq!(read.is_some(), expected.is_some(), "{text}");
            if let Some(left) = read {
                set_timeout(&mut headers, left);
                assert_eq!(headers[GRPC_TIMEOUT], expected.unwrap());
            }
        }
    }
}
