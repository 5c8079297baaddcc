//! Which page a browser's request comes from (the Fetch standard).
//!
//! Invariant: only fields count that no page can set. Neighbours: `policy` asks before it takes a cookie for a login,
//! `listener_routes` and `routed` where a preflight may have been wrong about its request.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::proxy::head::headers::{X_FORWARDED_HOST, X_FORWARDED_PROTO};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Fields that a browser sends without a preflight, beside those that begin with `Sec-`: its own, and the safelisted ones.
const UNANNOUNCED: [&str; 21] = [
    "accept",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "connection",
    "content-language",
    "content-length",
    "cookie",
    "date",
    "dnt",
    "host",
    "keep-alive",
    "origin",
    "priority",
    "range",
    "referer",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "via",
];
const SAFE_VALUE_BYTES_MAX: usize = 128;
const FORM_TYPES: [&str; 3] = ["application/x-www-form-urlencoded", "multipart/form-data", "text/plain"];

/// Whether a page of another origin has sent the request. `headers` are as the endpoint would see them, so that host and
/// scheme are the client's.
pub(crate) fn is_foreign(headers: &HeaderMap) -> bool {
    let site = headers.get(SEC_FETCH_SITE);
    if site.is_some_and(|site| site != "same-origin" && site != "none") {
        return true;
    }
    match headers.get(header::ORIGIN) {
        // Browsers send it with every WebSocket and every request that changes something.
        None => false,
        // Sandboxed pages say so, but also the forms of a page with `Referrer-Policy: no-referrer`.
        Some(origin) if origin == "null" => site.is_none(),
        Some(origin) => !origin.to_str().is_ok_and(|origin| is_requested(origin, headers)),
    }
}

/// Whether an origin is the one that the request goes to.
fn is_requested(origin: &str, headers: &HeaderMap) -> bool {
    let first = |name: HeaderName| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let (authority, port) = match origin.split_once("://") {
        // Also where this connection is plain: a balancer that is not trusted may have decrypted it.
        Some(("https", authority)) => (authority, ":443"),
        Some(("http", authority)) if first(X_FORWARDED_PROTO) != Some("https") => (authority, ":80"),
        _ => return false,
    };
    first(X_FORWARDED_HOST)
        .is_some_and(|host| host.strip_suffix(port).unwrap_or(host).eq_ignore_ascii_case(authority))
}

/// The fields that a preflight says its request will have, as far as [`announced_before`] will know them again.
pub(crate) fn announced_by_preflight(headers: &HeaderMap) -> Vec<HeaderName> {
    let lists = headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS).iter();
    let names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()).filter(needs_preflight).collect()
}

/// The fields of a request that its preflight has named.
pub(crate) fn announced_before(headers: &HeaderMap) -> Vec<HeaderName> {
    let announced = headers.iter().filter(|(name, value)| {
        needs_preflight(name) && !(*name == header::CONTENT_TYPE && is_of_form(value))
    });
    announced.map(|(name, _)| name.clone()).collect()
}

fn needs_preflight(name: &HeaderName) -> bool {
    !name.as_str().starts_with("sec-") && !UNANNOUNCED.contains(&name.as_str())
}

/// Whether a page may send this Content-Type without a preflight.
fn is_of_form(value: &HeaderValue) -> bool {
    let is_safe = |byte: &u8| !b"\"():<>?@[\\]{}".contains(byte);
    let media_type = value.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    value.len() <= SAFE_VALUE_BYTES_MAX
        && value.as_bytes().iter().all(is_safe)
        && FORM_TYPES.iter().any(|known| media_type.eq_ignore_ascii_case(known.as_bytes()))
}
