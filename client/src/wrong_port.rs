//! Recognises the responses of a port for traffic, which users easily mistake for the admin port.
//!
//! Only responses that no release of the admin API sends count, because the API may also run behind a proxy.

use http::{HeaderMap, StatusCode, header};
use serde::de::IgnoredAny;

use crate::{Call, Problem, Reply};

pub(crate) const MESSAGE: &str = "the response is not from the admin API; use the port of `admin.listen`, by default 7070, not a port for traffic";

pub(crate) fn is_from_other_server(call: &Call, headers: &HeaderMap, reply: &Reply) -> bool {
    let is_page =
        || headers.get(header::CONTENT_TYPE).is_some_and(|own| own.as_bytes().starts_with(b"text/html"));
    let is_text = || !reply.body.is_empty() && serde_json::from_slice::<IgnoredAny>(&reply.body).is_err();
    let lacks_route =
        || serde_json::from_slice::<Problem>(&reply.body).is_ok_and(|own| own.r#type == "about:blank");
    call.path.starts_with("/v1/")
        && match reply.status {
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => lacks_route(),
            status => status.is_success() && (is_page() || (!call.method.is_safe() && is_text())),
        }
}

/// The status alone does not decide, because a proxy may confirm a change with a bare 200 instead of 204.
pub(crate) fn is_success_with_content(headers: &HeaderMap, reply: &Reply) -> bool {
    reply.status.is_success() && headers.contains_key(header::CONTENT_TYPE) && !reply.body.is_empty()
}
