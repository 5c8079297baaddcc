//! The `body_limit` policy, which overrides `limits.body_bytes` for a route.
//!
//! This step checks `Content-Length`. A body of unknown length is checked while it is uploaded.

use gogate_http::worker::error::ProxyError;

use crate::policy::step::RequestStep;

pub(super) fn request_step(bytes_max: u64) -> RequestStep {
    Box::new(
        move |request, _| {
            if request.body_bytes_min > bytes_max { Err(ProxyError::BodyTooLarge) } else { Ok(None) }
        },
    )
}
