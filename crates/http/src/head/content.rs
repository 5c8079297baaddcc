//! Determines from a response's head whether it has a body, and how long the complete content is.

use std::ops::Range;

use http::{HeaderMap, StatusCode, header};

/// Returns whether a response has a body, whatever its headers announce (RFC 9110, section 6.4.1).
pub fn has_body(is_head_request: bool, status: StatusCode) -> bool {
    !is_head_request && may_declare_length(status) && status != StatusCode::NOT_MODIFIED
}

/// Returns whether a response may have `Content-Length` (RFC 9110, section 8.6). In a 304 or a response to HEAD, the
/// header gives the length of the body that is not sent.
pub fn may_declare_length(status: StatusCode) -> bool {
    !status.is_informational() && status != StatusCode::NO_CONTENT
}

/// Parses `Content-Length`.
pub fn declared_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Parses the `Content-Range` of a 206 response into the bytes that it contains and the length of the complete content.
/// Returns `None` if that length is unknown.
pub fn content_range(headers: &HeaderMap) -> Option<(Range<u64>, u64)> {
    let text = headers.get(header::CONTENT_RANGE)?.to_str().ok()?;
    let (range, length) = text.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    Some((first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?, length.parse().ok()?))
}
