//! Keeps a response out of the caches of browsers and CDNs.

use http::{HeaderMap, HeaderName, HeaderValue, header};

/// Returns whether a header takes precedence over `Cache-Control`, as `CDN-Cache-Control` does (RFC 9213).
pub fn overrides_cache_control(name: &HeaderName) -> bool {
    name.as_str().ends_with("-cache-control")
        || matches!(name.as_str(), "surrogate-control" | "edge-control" | "x-accel-expires")
}

/// Sets `Cache-Control: no-store`, and removes the headers that would override it.
#[cold]
pub fn forbid_caching(response: &mut HeaderMap) {
    while let Some(name) = response.keys().find(|name| overrides_cache_control(name)).cloned() {
        response.remove(name);
    }
    response.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
}

/// Cancels the lifetime that a policy has given to one of the gateway's errors. The policy is meant for the route's
/// content, and a browser could otherwise cache a brief outage for a year.
#[cold]
pub fn cancel_lifetime(error: &mut HeaderMap) {
    let is_lifetime = |directive: &str| {
        directive.trim().split_once('=').is_some_and(|(name, seconds)| {
            ["max-age", "s-maxage"].iter().any(|known| name.eq_ignore_ascii_case(known)) && seconds != "0"
        })
    };
    let sets_lifetime = |(name, value): (&HeaderName, &HeaderValue)| {
        (name == header::CACHE_CONTROL || overrides_cache_control(name))
            && value.to_str().is_ok_and(|value| value.split(',').any(is_lifetime))
    };
    if error.iter().any(sets_lifetime) {
        forbid_caching(error);
    }
}
