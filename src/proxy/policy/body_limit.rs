//! `body_limit`: the longest body of a request, in place of `limits.body_bytes`.
//!
//! A length that is told beforehand is refused here; one that turns out on the way is refused by `upload`, which
//! has the same bound.

use crate::proxy::{policy::step::RequestStep, worker::error::ProxyError};

pub(super) fn step(bytes_max: u64) -> RequestStep {
    Box::new(
        move |request, _| {
            if request.body_bytes_min > bytes_max { Err(ProxyError::BodyTooLarge) } else { Ok(None) }
        },
    )
}
