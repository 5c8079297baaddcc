//! The responses that end with their head, in every protocol.

use http::StatusCode;

/// Returns whether a response has a body, whatever its headers announce (RFC 9110, section 6.4.1).
pub fn has_body(is_head_request: bool, status: StatusCode) -> bool {
    !is_head_request && may_declare_length(status) && status != StatusCode::NOT_MODIFIED
}

/// Returns whether a response may have `Content-Length` (RFC 9110, section 8.6). In a 304 or a response to HEAD, the
/// header gives the length of the body that is not sent.
pub fn may_declare_length(status: StatusCode) -> bool {
    !status.is_informational() && status != StatusCode::NO_CONTENT
}
