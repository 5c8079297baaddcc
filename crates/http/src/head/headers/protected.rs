//! Keeps clients from forging headers through trailers, or through names with underscores.

use http::{HeaderMap, HeaderName, header};

use crate::head::{
    client_address::FORWARDED,
    headers::{
        hop_by_hop::{KEEP_ALIVE, PROXY_CONNECTION, remove_if},
        request_id::{TRACESTATE, X_REQUEST_ID},
    },
    trace_context::TRACEPARENT,
};

/// The common prefix of the headers in which a proxy describes its client.
pub(super) const X_FORWARDED: &str = "x-forwarded-";
/// The address of the client.
pub const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Removes headers such as `X_Forwarded_For`, which a CGI-style endpoint would confuse with a protected
/// header or another header of the request, because it treats `_` as `-`.
pub fn remove_underscore_aliases(headers: &mut HeaderMap) {
    if !has_underscored_name(headers) {
        return;
    }
    let underscored = headers.keys().filter(|name| name.as_str().contains('_'));
    let aliases = underscored.filter(|name| {
        let name = name.as_str().replace('_', "-");
        is_protected_header(&name) || headers.contains_key(&*name)
    });
    let aliases: Vec<HeaderName> = aliases.cloned().collect();
    for name in aliases {
        headers.remove(name);
    }
}

/// Removes headers that spell one of `names` with `_` for `-`, because CGI, WSGI and FastCGI servers map both
/// spellings to the same variable.
pub fn remove_underscore_aliases_of<'a, I: Iterator<Item = &'a HeaderName>>(
    headers: &mut HeaderMap,
    names: impl Fn() -> I,
) {
    if !has_underscored_name(headers) {
        return;
    }
    let is_alias = |name: &HeaderName| {
        let same = |candidate: &HeaderName| {
            let dash = |byte: u8| if byte == b'_' { b'-' } else { byte };
            candidate.as_str().bytes().map(dash).eq(name.as_str().bytes().map(dash))
        };
        names().any(same)
    };
    let has_underscore = |name: &&HeaderName| name.as_str().contains('_');
    let aliases: Vec<HeaderName> =
        headers.keys().filter(has_underscore).filter(|name| is_alias(name)).cloned().collect();
    for alias in aliases {
        headers.remove(alias);
    }
}

/// Returns whether the name of any header contains `_`.
fn has_underscored_name(headers: &HeaderMap) -> bool {
    // Without an early exit, the compiler compares all eight bytes with one instruction.
    let is_in = |word: &[u8; 8]| word.iter().fold(false, |is_found, byte| is_found | (*byte == b'_'));
    headers.keys().map(|name| name.as_str().as_bytes()).any(|name| match name.last_chunk() {
        Some(last) => is_in(last) || name.as_chunks().0.iter().any(is_in),
        None => name.contains(&b'_'),
    })
}

/// Returns whether `name` is a protected header spelled with underscores.
fn is_underscore_alias(name: &str) -> bool {
    name.contains('_') && is_protected_header(&name.replace('_', "-"))
}

fn is_protected_header(name: &str) -> bool {
    name.starts_with(X_FORWARDED) || PROTECTED_HEADERS.iter().any(|known| known.as_str() == name)
}

/// Headers that clients must not spoof with underscores or trailers, in addition to `X-Forwarded-*`.
static PROTECTED_HEADERS: [HeaderName; 20] = [
    X_REAL_IP,
    X_REQUEST_ID,
    FORWARDED,
    TRACEPARENT,
    TRACESTATE,
    KEEP_ALIVE,
    PROXY_CONNECTION,
    header::AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::COOKIE,
    header::EXPECT,
    header::HOST,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::VIA,
];

/// Headers that control decoding, caching or forwarding. Like [`PROTECTED_HEADERS`], they are removed from
/// trailers.
static FORBIDDEN_TRAILERS: [HeaderName; 5] = [
    header::CACHE_CONTROL,
    header::CONTENT_ENCODING,
    header::CONTENT_RANGE,
    header::MAX_FORWARDS,
    header::SET_COOKIE,
];

/// Removes trailers that are only valid as headers, because a recipient that merges the two would trust them
/// (RFC 9110, section 6.5.1).
pub fn prepare_trailers(trailers: &mut HeaderMap) {
    let is_known = |name: &str| FORBIDDEN_TRAILERS.iter().any(|known| known.as_str() == name);
    remove_if(trailers, |name| is_known(name) || is_protected_header(name) || is_underscore_alias(name));
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn underscore_aliases_of_other_headers_are_removed() {
        let mut headers = HeaderMap::new();
        for name in ["x_forwarded_for", "x-forwarded_user", "content_length", "x-user", "x_user", "api_key"] {
            headers.append(name, HeaderValue::from_static("1"));
        }
        remove_underscore_aliases(&mut headers);
        let mut left: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["api_key", "x-user"]);
    }

    #[test]
    fn an_underscore_is_found_at_every_position_of_a_name() {
        for length in 1..30 {
            for position in 0..=length {
                let name: Vec<u8> =
                    (0..length).map(|index| if index == position { b'_' } else { b'a' }).collect();
                let header = (HeaderName::from_bytes(&name).unwrap(), HeaderValue::from(1));
                assert_eq!(has_underscored_name(&HeaderMap::from_iter([header])), position < length);
            }
        }
    }
}
