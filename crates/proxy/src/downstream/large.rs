//! Boxes futures of several kilobytes without copying them.

use std::pin::Pin;

/// Like `Box::pin`, but allocates first, so that the future can be built in place and not copied from the
/// stack.
pub(super) fn box_pin_in_place<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let allocation = Box::new_uninit();
    Box::into_pin(Box::write(allocation, make()))
}
