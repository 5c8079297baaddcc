//! Detects requests that a route leads back to the gateway, with the `CDN-Loop` header (RFC 8586).
//!
//! `Via` is not used for this, because servers such as nginx stop compressing responses for requests that have that header.

use http::{HeaderMap, HeaderValue};

use crate::{
    head::headers::{CDN_LOOP, X_REQUEST_ID},
    worker::error::ProxyError,
};

const PSEUDONYM: &str = "gogate";

/// The number of recorded hops at which a request is refused. Chains of a few gateways are legitimate.
const HOPS_MAX: u8 = 10;

/// The number of recorded hops from which a request is not copied, because each hop of a loop would double the requests.
const SUSPECTED_HOPS_MIN: u8 = 4;

/// Records this hop in the headers that the client sent, and returns the number of recorded hops.
///
/// gogate gives every request that it forwards an id, or else records the hop with [`restore_hops`]. A request with neither is
/// therefore at its first hop, which is not recorded, so that most requests need no additional header.
///
/// # Errors
/// Fails if the request has passed through too many gateways.
#[inline]
pub fn record_hop(headers: &mut HeaderMap) -> Result<u8, ProxyError> {
    // One pass over a request's few headers is faster than hashing two names.
    if !headers.keys().any(|name| *name == CDN_LOOP || *name == X_REQUEST_ID) {
        return Ok(0);
    }
    let hops = count_hops(headers);
    if hops == 0 && !headers.contains_key(X_REQUEST_ID) {
        return Ok(0);
    }
    if hops >= HOPS_MAX {
        return Err(ProxyError::LoopDetected);
    }
    headers.append(CDN_LOOP, HeaderValue::from_static(PSEUDONYM));
    Ok(hops + 1)
}

/// Makes an outgoing request show its `hops`, also if a policy has removed the headers by which the next hop would count them.
#[inline]
pub fn restore_hops(headers: &mut HeaderMap, hops: u8) {
    // Comparing the few names is cheaper than hashing this one.
    if hops == 0 && headers.keys().any(|name| *name == X_REQUEST_ID) {
        return;
    }
    for _ in count_hops(headers)..hops.max(1) {
        headers.append(CDN_LOOP, HeaderValue::from_static(PSEUDONYM));
    }
}

/// Returns whether a request has passed through so many gateways that it is probably in a loop.
pub fn is_suspected(headers: &HeaderMap) -> bool {
    count_hops(headers) >= SUSPECTED_HOPS_MIN
}

fn count_hops(headers: &HeaderMap) -> u8 {
    let items =
        headers.get_all(CDN_LOOP).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    items.filter(|item| item.trim_ascii() == PSEUDONYM.as_bytes()).take(HOPS_MAX.into()).count() as u8
}
