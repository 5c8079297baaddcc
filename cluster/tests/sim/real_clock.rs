//! Stops the operating system's clocks for the threads that simulate.
//!
//! Libraries read `std::time::Instant`, which tokio cannot pause. h2, for example, forgets a cancelled stream after a second of
//! real time, and that changes the order in which it wakes its tasks. A run would then depend on the speed of the computer.

use std::{cell::Cell, ffi::c_int, mem::MaybeUninit};

use rustix::time::{ClockId, Timespec};

/// The time that a stopped clock shows. It is large enough that code can subtract hours from it.
const FROZEN_TIME: Timespec = Timespec { tv_sec: 1_000_000, tv_nsec: 0 };

thread_local! {
    static IS_CLOCK_FROZEN: Cell<bool> = const { Cell::new(false) };
}

/// Runs `code` with the clocks of this thread stopped.
pub fn with_frozen_clock<T>(code: impl FnOnce() -> T) -> T {
    IS_CLOCK_FROZEN.set(true);
    let result = code();
    IS_CLOCK_FROZEN.set(false);
    result
}

/// Overrides libc's `clock_gettime` in this test binary, so that simulation threads see a frozen time. Other
/// threads get the real time from rustix, which bypasses libc.
#[expect(
    unsafe_code,
    reason = "the name must not be mangled; the signature is that of the C library on 64-bit Linux"
)]
#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: c_int, time: &mut MaybeUninit<Timespec>) -> c_int {
    let Ok(clock) = ClockId::try_from(clock) else { return -1 };
    time.write(if IS_CLOCK_FROZEN.get() { FROZEN_TIME } else { rustix::time::clock_gettime(clock) });
    0
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test is about the real clock")]
fn the_standard_clock_stands_still_only_during_a_simulation() {
    use std::time::Instant;
    let (first, second) = with_frozen_clock(|| (Instant::now(), Instant::now()));
    assert_eq!(first, second);
    assert_ne!(Instant::now(), first);
}
