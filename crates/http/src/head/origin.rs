//! Detects cross-origin browser requests and the headers that need a CORS preflight, following the Fetch
//! standard.
//!
//! The origin check uses only headers that a page's scripts cannot set.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::head::headers::{X_FORWARDED_HOST, X_FORWARDED_PROTO};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Returns the authority that a client has requested, in lower case, given `Host` or `X-Forwarded-Host`.
pub fn client_authority(host: &[u8]) -> String {
    String::from_utf8_lossy(host).split(',').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Formats the origin that a client has requested, without a default port.
pub fn client_origin(is_https: bool, host: &[u8]) -> String {
    let (scheme, default_port) = if is_https { ("https", ":443") } else { ("http", ":80") };
    let authority = client_authority(host);
    format!("{scheme}://{}", authority.strip_suffix(default_port).unwrap_or(&authority))
}

/// Browser-controlled and safelisted headers, which need no preflight. `Sec-*` headers need none either.
const NO_PREFLIGHT_HEADERS: [&str; 21] = [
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
const SAFELISTED_VALUE_BYTES_MAX: usize = 128;
const SAFELISTED_CONTENT_TYPES: [&str; 3] =
    ["application/x-www-form-urlencoded", "multipart/form-data", "text/plain"];

/// Returns whether the request is cross-origin. `headers` must already contain `X-Forwarded-Host` and
/// `X-Forwarded-Proto`.
pub fn is_cross_origin(headers: &HeaderMap) -> bool {
    let site = headers.get(SEC_FETCH_SITE);
    if site.is_some_and(|site| site != "same-origin" && site != "none") {
        return true;
    }
    match headers.get(header::ORIGIN) {
        // A request without `Origin` is treated as same-origin, because browsers send the header with every
        // WebSocket handshake and every state-changing request.
        None => false,
        // Treat `Origin: null` as cross-origin unless `Sec-Fetch-Site` shows otherwise. Sandboxed pages send
        // it, but so do same-origin forms with `Referrer-Policy: no-referrer`.
        Some(origin) if origin == "null" => site.is_none(),
        Some(origin) => !origin.to_str().is_ok_and(|origin| is_same_origin(origin, headers)),
    }
}

/// Returns whether `origin` matches the scheme and host of the request.
fn is_same_origin(origin: &str, headers: &HeaderMap) -> bool {
    let first = |name: HeaderName| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let (authority, port) = match origin.split_once("://") {
        // Accept an HTTPS origin on a plaintext connection too, because an untrusted load balancer may have
        // terminated TLS.
        Some(("https", authority)) => (authority, ":443"),
        Some(("http", authority)) if first(X_FORWARDED_PROTO) != Some("https") => (authority, ":80"),
        _ => return false,
    };
    first(X_FORWARDED_HOST)
        .is_some_and(|host| host.strip_suffix(port).unwrap_or(host).eq_ignore_ascii_case(authority))
}

/// Returns the header names in a CORS preflight's `Access-Control-Request-Headers`, except safelisted and
/// browser-controlled headers.
pub fn headers_listed_in_preflight(headers: &HeaderMap) -> Vec<HeaderName> {
    let lists = headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS).iter();
    let names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()).filter(needs_preflight).collect()
}

/// Returns the request headers that a browser must have listed in a preflight.
pub fn headers_needing_preflight(headers: &HeaderMap) -> Vec<HeaderName> {
    let announced = headers.iter().filter(|(name, value)| {
        needs_preflight(name) && !(*name == header::CONTENT_TYPE && is_safelisted_content_type(value))
    });
    announced.map(|(name, _)| name.clone()).collect()
}

fn needs_preflight(name: &HeaderName) -> bool {
    !name.as_str().starts_with("sec-") && !NO_PREFLIGHT_HEADERS.contains(&name.as_str())
}

/// Whether a page may send this Content-Type without a preflight.
fn is_safelisted_content_type(value: &HeaderValue) -> bool {
    let is_safe = |byte: &u8| !b"\"():<>?@[\\]{}".contains(byte);
    let media_type = value.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    value.len() <= SAFELISTED_VALUE_BYTES_MAX
        && value.as_bytes().iter().all(is_safe)
        && SAFELISTED_CONTENT_TYPES.iter().any(|known| media_type.eq_ignore_ascii_case(known.as_bytes()))
}
