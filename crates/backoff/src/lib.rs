//! Exponential backoff with optional jitter.
//!
//! The crate only computes delays. The caller supplies the random numbers and does the waiting, so that the cluster's
//! simulation controls both.
//!
//! This crate is internal to gogate.

#![forbid(unsafe_code)]

use std::{iter, time::Duration};

/// A schedule of delays that double with each retry, up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a schedule that doubles from `first` to `max`. If `max` is the shorter one, every delay is `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Creates a schedule without a maximum, for a caller that limits the retries or their total time.
    pub const fn unbounded(first: Duration) -> Self {
        Self::new(first, Duration::MAX)
    }

    /// Returns the delay before retry number `retry`, counted from 0. The factor saturates at `u32::MAX`.
    pub fn delay(self, retry: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retry)).min(self.max)
    }

    /// Returns the delay that follows `previous`, for a caller that stores its last delay instead of counting retries.
    /// A zero delay is followed by the first delay.
    pub fn delay_after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }

    /// Returns an endless iterator over the delays.
    pub fn delays(self) -> impl Iterator<Item = Duration> {
        iter::successors(Some(self.delay(0)), move |previous| Some(self.delay_after(*previous)))
    }

    /// Returns a delay between zero and [`Self::delay`]. `random` must be uniformly distributed.
    ///
    /// This is the "full jitter" of Brooker (AWS Architecture Blog, 2015), which spreads retries most widely.
    pub fn delay_with_full_jitter(self, retry: u32, random: u64) -> Duration {
        random_fraction(self.delay(retry), random)
    }

    /// Returns a delay between half of [`Self::delay`] and all of it. `random` must be uniformly distributed.
    ///
    /// This is Brooker's "equal jitter", which suits a server that needs a minimum pause.
    pub fn delay_with_equal_jitter(self, retry: u32, random: u64) -> Duration {
        let half = self.delay(retry) / 2;
        half + random_fraction(half, random)
    }
}

/// Multiplies `delay` by `random / 2^64`, and rounds down to whole microseconds.
fn random_fraction(delay: Duration, random: u64) -> Duration {
    let micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(((u128::from(random) * u128::from(micros)) >> 64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(ms(100), ms(500));

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn delays_double_up_to_the_maximum() {
        let expected = [100, 200, 400, 500, 500].map(ms);
        assert_eq!([0, 1, 2, 3, 4].map(|retry| BACKOFF.delay(retry)), expected);
        assert_eq!(BACKOFF.delays().take(5).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_zero_delay_is_followed_by_the_first_delay() {
        assert_eq!(BACKOFF.delay_after(Duration::ZERO), ms(100));
    }

    #[test]
    fn a_maximum_below_the_first_delay_limits_every_delay() {
        let backoff = Backoff::new(ms(100), ms(30));
        assert_eq!(backoff.delay(0), ms(30));
        assert_eq!(backoff.delay_after(ms(30)), ms(30));
    }

    #[test]
    fn delays_saturate_instead_of_overflowing() {
        assert_eq!(BACKOFF.delay(u32::MAX), ms(500));
        assert_eq!(Backoff::unbounded(ms(1)).delay(u32::MAX), ms(u32::MAX.into()));
        let longest = Backoff::unbounded(Duration::MAX);
        assert_eq!(longest.delay(1), Duration::MAX);
        assert_eq!(longest.delay_after(Duration::MAX), Duration::MAX);
        assert!(longest.delay_with_equal_jitter(1, u64::MAX) > Duration::MAX / 2);
    }

    #[test]
    fn full_jitter_ranges_from_zero_to_the_delay() {
        let delays = [0, 1 << 63, u64::MAX].map(|random| BACKOFF.delay_with_full_jitter(2, random));
        assert_eq!(delays, [0, 200_000, 399_999].map(Duration::from_micros));
    }

    #[test]
    fn equal_jitter_ranges_from_half_of_the_delay_to_the_delay() {
        let delays = [0, 1 << 63, u64::MAX].map(|random| BACKOFF.delay_with_equal_jitter(2, random));
        assert_eq!(delays, [200_000, 300_000, 399_999].map(Duration::from_micros));
    }
}
