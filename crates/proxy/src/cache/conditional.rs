//! Answers conditional and range requests from a complete response (RFC 9111, section 4.3.2).

use std::ops::Range;

use bytes::Bytes;
use gogate_config::header_text::utf8_header_value;
use gogate_http::head::range::parse_range;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use super::directives::{list_items, parse_date};

/// Converts a complete response to 304 or 206 if the request calls for that.
pub(crate) fn adapt_to_request(response: &mut Response<Bytes>, request: &HeaderMap, is_head: bool) {
    if is_not_modified(request, response.status(), response.headers()) {
        let length = response.body().len();
        *response = not_modified_response(std::mem::take(response.headers_mut()));
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    } else if is_head {
        let length = std::mem::take(response.body_mut()).len();
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    } else if let Some(range) = requested_range(request, response) {
        select_range(response, range);
    }
}

/// Returns whether the request's validators show that the client already has this response.
pub(crate) fn is_not_modified(request: &HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
    if status != StatusCode::OK {
        return false;
    }
    if request.contains_key(header::IF_NONE_MATCH) {
        let current = response.get(header::ETAG).map(|tag| without_weakness(tag.as_bytes()));
        return list_items(request, &header::IF_NONE_MATCH)
            .any(|tag| tag == b"*" || Some(without_weakness(tag)) == current);
    }
    parse_date(request, &header::IF_MODIFIED_SINCE).is_some_and(|since| {
        parse_date(response, &header::LAST_MODIFIED).is_some_and(|modified| modified <= since)
    })
}

/// Returns a 304 with all headers of the complete response. Those that describe the content are removed only after
/// compression has read them.
pub(crate) fn not_modified_response(headers: HeaderMap) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    *response.headers_mut() = headers;
    response
}

/// Removes the client's validators and range, so that the service sends a complete response.
pub(crate) fn make_unconditional(request: &mut HeaderMap) {
    for name in [header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE, header::IF_RANGE, header::RANGE] {
        request.remove(name);
    }
}

/// Returns whether a request has the range with which browsers begin to load audio and video, which covers all content.
pub(crate) fn has_range_of_everything(request: &HeaderMap) -> bool {
    request.get_all(header::RANGE).iter().eq(["bytes=0-"]) && !request.contains_key(header::IF_RANGE)
}

fn without_weakness(tag: &[u8]) -> &[u8] {
    tag.strip_prefix(b"W/").unwrap_or(tag)
}

/// Returns the requested bytes, or `None` if the complete response applies, as for several ranges. An empty
/// range is unsatisfiable.
fn requested_range(request: &HeaderMap, response: &Response<Bytes>) -> Option<Range<usize>> {
    let range = parse_range(request.get(header::RANGE)?, response.body().len() as u64)?;
    let is_current = |validator: &HeaderValue| {
        !validator.as_bytes().starts_with(b"W/")
            && [header::ETAG, header::LAST_MODIFIED]
                .iter()
                .any(|name| response.headers().get(name) == Some(validator))
    };
    if response.status() != StatusCode::OK
        || response.body().is_empty()
        || !request.get(header::IF_RANGE).is_none_or(is_current)
    {
        return None;
    }
    Some(usize::try_from(range.start).ok()?..usize::try_from(range.end).ok()?)
}

fn select_range(response: &mut Response<Bytes>, range: Range<usize>) {
    let length = response.body().len();
    let (status, text) = if range.is_empty() {
        *response = Response::default();
        (StatusCode::RANGE_NOT_SATISFIABLE, format!("bytes */{length}"))
    } else {
        *response.body_mut() = response.body().slice(range.clone());
        (StatusCode::PARTIAL_CONTENT, format!("bytes {}-{}/{length}", range.start, range.end - 1))
    };
    *response.status_mut() = status;
    if let Ok(text) = utf8_header_value(text) {
        response.headers_mut().insert(header::CONTENT_RANGE, text);
    }
}
