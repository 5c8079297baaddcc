//! Converts panics inside sled to errors, because a damaged file trips sled's assertions.
//!
//! Only panics on the calling thread inside `catch_panic` are kept off standard error. All others are reported as
//! usual.

use std::{
    cell::Cell,
    panic::{self, AssertUnwindSafe},
    path::Path,
    sync::Once,
};

use super::error::StorageError;

thread_local! {
    static SUPPRESS_PANIC_OUTPUT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` and converts a panic to `Damaged`. The caller must not use the store after such an error.
pub(super) fn catch_panic<T>(
    path: &Path,
    work: impl FnOnce() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    static INSTALL_PANIC_HOOK: Once = Once::new();
    INSTALL_PANIC_HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !SUPPRESS_PANIC_OUTPUT.get() {
                report(info);
            }
        }));
    });
    let before = SUPPRESS_PANIC_OUTPUT.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    SUPPRESS_PANIC_OUTPUT.set(before);
    result.unwrap_or_else(|panic| {
        let problem = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("it cannot be read");
        let problem = problem.lines().next().unwrap_or_default().to_owned();
        Err(StorageError::Damaged { path: path.to_owned(), problem })
    })
}
