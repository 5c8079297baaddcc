//! Recognizes requests for a link that the user has not followed yet. They must not log anybody in or out.

use http::HeaderMap;

/// Returns whether the browser itself prefetches a page. The browser discards an error, and requests the page again after a click.
fn is_browser_prefetch(headers: &HeaderMap) -> bool {
    ["sec-purpose", "purpose", "x-purpose", "x-moz"].into_iter().any(|name| names_prefetch(headers, name))
}

/// Returns whether a request may refresh its session, which the browser's own prefetch may not.
///
/// The scripts, images and API calls of a prerendered page are marked as prefetches too. They may refresh the session, because
/// the browser shows that page after a click without repeating its failed requests.
pub(crate) fn may_refresh_session(headers: &HeaderMap) -> bool {
    let is_from_prerendered_page = || {
        has_purpose(headers, "sec-purpose", &["prerender"])
            && headers.get("sec-fetch-dest").is_some_and(|destination| destination != "document")
    };
    !is_browser_prefetch(headers) || is_from_prerendered_page()
}

/// Returns whether the browser or a page's script prefetches a page. Turbo, for example, shows that response after a click, even
/// if the response is an error.
pub(super) fn is_prefetch(headers: &HeaderMap) -> bool {
    is_browser_prefetch(headers)
        || names_prefetch(headers, "x-sec-purpose")
        || ["next-router-prefetch", "hx-preloaded"].into_iter().any(|name| headers.contains_key(name))
}

fn names_prefetch(headers: &HeaderMap, name: &str) -> bool {
    has_purpose(headers, name, &["prefetch", "preview"])
}

fn has_purpose(headers: &HeaderMap, name: &str, wanted: &[&str]) -> bool {
    let purposes = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    purposes.split([';', ',']).any(|word| wanted.iter().any(|known| word.trim().eq_ignore_ascii_case(known)))
}
