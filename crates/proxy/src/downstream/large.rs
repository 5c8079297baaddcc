//! Allocates and reserves the state of requests, whose futures have several kilobytes.

use std::pin::Pin;

use gogate_http::memory::{Kind, Reservation};

/// The estimated memory of a request without large buffers.
const REQUEST_STATE_BYTES: usize = 5 << 10;

/// Like `Box::pin`, but allocates first, so that the future can be built in place and not copied from the
/// stack.
pub(super) fn box_pin_in_place<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let allocation = Box::new_uninit();
    Box::into_pin(Box::write(allocation, make()))
}

/// Reserves the state of a request in flight, which includes its future and its small buffers.
#[inline]
pub(super) fn reserve_request_state() -> Reservation {
    Reservation::new(Kind::Requests, REQUEST_STATE_BYTES)
}
