//! The `cache` policy.

use std::time::Duration;

use super::super::{
    kind::{DAY, DurationRange, duration_range, size_range},
    table::{Size, open, section},
};

section! {
    /// Settings for caching responses.
    pub struct Cache: Default => CacheSpec {
        /// How long a response stays fresh if its headers specify no lifetime. Does not apply to requests
        /// with cookies.
        ttl: Option<Duration> = open(LIFETIME),
        /// How long an expired response is still served while it is refreshed in the background.
        stale_while_revalidate: Option<Duration> = open(LIFETIME),
        /// How long an expired response is still served if the service fails.
        stale_if_error: Option<Duration> = open(LIFETIME),
        /// Responses with a larger body are forwarded without being stored.
        max_object: u64 as Option<Size> = open(size_range(1, 1 << 30)).or("8MiB"),
    }
}

const LIFETIME: DurationRange = duration_range(Duration::ZERO, DAY.saturating_mul(365));
