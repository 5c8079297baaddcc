//! Edits the headers that cross between a client and a provider.

use std::time::{Duration, SystemTime};

use gogate_config::document::Provider;
use gogate_http::head::headers::is_event_stream;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use memchr::memmem;

use super::{api, reader::BodyFormat, retry_after::requested_delay};

/// The longest `Retry-After` for which OpenAI's SDK waits. Anthropic's SDK would wait for weeks.
const SDK_WAIT_MAX: Duration = Duration::from_secs(120);

/// The shortest keys that are masked in an error and in a successful response. Shorter keys are placeholders such as
/// `ollama`, which ordinary text may contain.
const ERROR_KEY_BYTES_MIN: usize = 8;
const CONTENT_KEY_BYTES_MIN: usize = 12;

/// Removes the client's choice of an account. This precedes the policies, so that `request_headers` can make that choice.
#[cold]
pub fn remove_account_headers(headers: &mut HeaderMap) {
    remove_matching(headers, |name, _| api::ACCOUNT_HEADERS.contains(&name));
}

/// One pass over the few headers of a message is faster than parsing and hashing each name of a list.
fn remove_matching(headers: &mut HeaderMap, is_removed: impl Fn(&str, &HeaderValue) -> bool) {
    let matching = headers.iter().filter(|(name, value)| is_removed(name.as_str(), value));
    for name in matching.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Replaces the client's key with the provider's, and makes the provider read and send uncompressed JSON.
pub fn prepare_request(headers: &mut HeaderMap, provider: Option<&Provider>) {
    // The last two could make the provider decode the request differently than the gateway, or send only part of the response.
    remove_matching(headers, |name, _| {
        api::KEY_HEADERS.contains(&name) || matches!(name, "content-encoding" | "range")
    });
    // With another media type, a provider could read another model from the same bytes, for example as a form.
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // A decompressor would need more memory than the rest of an open stream.
    headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    // Each attempt fills in the address of its endpoint.
    headers.insert(header::HOST, HeaderValue::from_static(""));
    if let Some(provider) = provider.filter(|own| !own.key.0.is_empty()) {
        headers.insert(&provider.header, provider.value.clone());
    }
}

/// Returns the provider's key if it must be masked in a response with this status. Some providers quote the key in their errors.
pub fn masked_key(provider: Option<&Provider>, status: StatusCode) -> Option<&str> {
    let bytes_min = if status.is_success() { CONTENT_KEY_BYTES_MIN } else { ERROR_KEY_BYTES_MIN };
    provider.map(|provider| provider.key.0.as_str()).filter(|key| key.len() >= bytes_min)
}

/// Removes the response headers that concern the gateway's account instead of the client.
pub fn prepare_response(headers: &mut HeaderMap, status: StatusCode, provider: Option<&Provider>) {
    let key = masked_key(provider, status);
    let is_private = |name: &str, value: &HeaderValue| {
        name == "set-cookie"
            || api::ACCOUNT_HEADERS.contains(&name)
            || (provider.is_some()
                && api::PROVIDER_HEADER_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
            || key.is_some_and(|key| {
                value.len() >= key.len() && memmem::find(value.as_bytes(), key.as_bytes()).is_some()
            })
    };
    remove_matching(headers, is_private);
}

/// Returns the format of a response body. Ollama sends lines of JSON even if the request has no `stream`.
pub fn body_format(headers: &HeaderMap, requests_stream: bool, hides_usage: bool) -> BodyFormat {
    let media_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    if is_event_stream(media_type) || (requests_stream && memmem::find(media_type, b"json").is_none()) {
        BodyFormat::Events { hides_usage }
    } else if requests_stream || media_type.starts_with(b"application/x-ndjson") {
        BodyFormat::Lines
    } else {
        BodyFormat::Whole
    }
}

/// Returns whether a response requests a longer delay than the SDKs should wait.
pub fn has_long_delay(response: &HeaderMap) -> bool {
    requested_delay(response, SystemTime::now()).is_some_and(|delay| delay > SDK_WAIT_MAX)
}

/// Returns whether the SDKs repeat a request that has received this status.
pub fn is_retried_by_sdks(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500..)
}

/// Makes the SDKs report an error at once, instead of sleeping until a distant `Retry-After`.
#[cold]
pub fn prevent_long_retry(response: &mut HeaderMap) {
    if has_long_delay(response) {
        prevent_retry(response);
    }
}

/// Tells the providers' client libraries not to repeat the request.
pub fn prevent_retry(response: &mut HeaderMap) {
    response.insert("x-should-retry", HeaderValue::from_static("false"));
}
