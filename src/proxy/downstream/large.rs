//! Futures of several kilobytes, such as a request's.

use std::pin::Pin;

/// Like `Box::pin`, but the room comes first: what is made on the stack would be copied.
pub(super) fn pin_large<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let room = Box::new_uninit();
    Box::into_pin(Box::write(room, make()))
}
