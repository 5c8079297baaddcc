//! Detects connection-based authentication, such as NTLM and Negotiate (RFC 4559, section 4.1).
//!
//! A service attributes all later requests on such a connection to the same user, so the connection must
//! never be reused for another client.

use http::{HeaderMap, HeaderName, StatusCode, header};

const CONNECTION_AUTH_SCHEMES: [&[u8]; 4] = [b"ntlm", b"negotiate", b"nego2", b"kerberos"];

/// Returns whether the request uses a connection-based authentication scheme.
pub fn is_sent(request: &HeaderMap) -> bool {
    has_connection_auth_scheme(request, &header::AUTHORIZATION)
}

/// Returns whether the response is a challenge for connection-based authentication.
pub fn is_wanted(status: StatusCode, response: &HeaderMap) -> bool {
    status == StatusCode::UNAUTHORIZED && has_connection_auth_scheme(response, &header::WWW_AUTHENTICATE)
}

/// Returns whether the header names a connection-based authentication scheme, such as NTLM. One header may
/// list several challenges (RFC 9110, section 11.6.1).
fn has_connection_auth_scheme(headers: &HeaderMap, field: &HeaderName) -> bool {
    headers.get_all(field).iter().any(|value| {
        // `memchr` skips a long bearer token much faster than `split`.
        let (value, commas) = (value.as_bytes(), memchr::memchr_iter(b',', value.as_bytes()));
        std::iter::once(0).chain(commas.map(|comma| comma + 1)).any(|start| {
            let scheme = value[start..].trim_ascii_start().split(|byte| matches!(byte, b' ' | b',')).next();
            scheme.is_some_and(|scheme| {
                CONNECTION_AUTH_SCHEMES.iter().any(|known| scheme.eq_ignore_ascii_case(known))
            })
        })
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn connection_based_authentication_is_detected_by_scheme() {
        for (value, expected) in [
            ("NTLM", true),
            ("ntlm TlRMTVNTUAABAAAA", true),
            ("Negotiate YII=", true),
            ("Basic realm=\"a\", Negotiate", true),
            ("Basic realm=\"NTLM\"", false),
            ("Bearer negotiate", false),
            ("", false),
        ] {
            let value = HeaderValue::from_static(value);
            let response = HeaderMap::from_iter([(header::WWW_AUTHENTICATE, value.clone())]);
            assert_eq!(is_wanted(StatusCode::UNAUTHORIZED, &response), expected, "{value:?}");
            assert!(!is_wanted(StatusCode::OK, &response));
            assert_eq!(is_sent(&HeaderMap::from_iter([(header::AUTHORIZATION, value)])), expected);
        }
    }
}
