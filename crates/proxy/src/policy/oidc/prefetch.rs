//! Recognizes requests for a link that the user has not followed yet. They must not log anybody in or out.

use http::HeaderMap;

/// Returns whether the browser itself prefetches a page. The browser discards an error, and requests the page again after a click.
pub(crate) fn is_browser_prefetch(headers: &HeaderMap) -> bool {
    ["sec-purpose", "purpose", "x-purpose", "x-moz"].into_iter().any(|name| names_prefetch(headers, name))
}

/// Returns whether the browser or a page's script prefetches a page. Turbo, for example, shows that response after a click, even
/// if the response is an error.
pub(super) fn is_prefetch(headers: &HeaderMap) -> bool {
    is_browser_prefetch(headers)
        || names_prefetch(headers, "x-sec-purpose")
        || ["next-router-prefetch", "hx-preloaded"].into_iter().any(|name| headers.contains_key(name))
}

fn names_prefetch(headers: &HeaderMap, name: &str) -> bool {
    let purposes = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    purposes
        .split([';', ','])
        .any(|word| ["prefetch", "preview"].iter().any(|known| word.trim().eq_ignore_ascii_case(known)))
}
