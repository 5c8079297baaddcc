//! Retry conditions, back-off and the retry budget.
//!
//! An unsent request can always be retried. A sent request can be retried only if it is idempotent (RFC 9110,
//! section 9.2.2) and its body can be replayed. After a connect failure, other endpoints are tried
//! immediately, regardless of the route's `retries`. [`Budget`] stops retries from multiplying the load on a
//! failing service.

use std::time::{Duration, Instant};

use gogate_backoff::Backoff;
use gogate_config::document::{Retries, RetryOn};
use http::StatusCode;

use crate::upstream::{
    clock::instant_to_ms,
    window::{Bucket, SlidingWindowCounter},
};

/// Maximum number of other endpoints to try after connection failures, in addition to `retries`. The second limit applies after
/// an endpoint that was already known to be down, so that the requests during a total outage fail quickly.
const FAILOVERS_MAX: u32 = 16;
const FAILOVERS_DURING_OUTAGE_MAX: u32 = 3;
/// Maximum back-off, as a multiple of the initial back-off.
const BACKOFF_MULTIPLIER_MAX: u32 = 10;
/// The length of the retry budget's sliding window.
const RETRY_BUDGET_WINDOW_SECONDS: u64 = 10;

/// A node's retry budget for a service, based on its recent requests and retries.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    requests: SlidingWindowCounter,
    retries: SlidingWindowCounter,
}

/// A kind of failure that may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryReason {
    /// Connecting to the endpoint failed.
    Connect,
    /// The connection closed early, or the response was invalid.
    Reset,
    /// The response timed out.
    Timeout,
    /// The endpoint responded with this HTTP status.
    Status(StatusCode),
    /// The endpoint responded with this gRPC status.
    Grpc(u8),
}

impl RetryReason {
    /// Returns this reason as a label value of the `gogate_retries_total` metric.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Reset => "reset",
            Self::Timeout => "timeout",
            Self::Status(StatusCode::BAD_GATEWAY) => "502",
            Self::Status(StatusCode::SERVICE_UNAVAILABLE) => "503",
            Self::Status(StatusCode::GATEWAY_TIMEOUT) => "504",
            Self::Status(status) if status.is_client_error() => "4xx",
            Self::Status(_) => "5xx",
            Self::Grpc(_) => "grpc",
        }
    }

    /// Returns whether the route's settings retry this kind of failure.
    pub(crate) fn is_in(self, on: RetryOn) -> bool {
        match self {
            Self::Connect => on.connect,
            Self::Reset => on.reset,
            Self::Timeout => on.timeout,
            // Each hop of a loop would multiply the requests.
            Self::Status(StatusCode::LOOP_DETECTED) => false,
            Self::Status(status) => on.has_status(status.as_u16()),
            Self::Grpc(status) => on.grpc & (1 << status) != 0,
        }
    }
}

/// Returns whether a request that has failed over `failovers` times may try another endpoint. `was_down` is true if the endpoint
/// that has just failed was known to be down.
pub(crate) fn may_fail_over(failovers: u32, was_down: bool) -> bool {
    failovers < if was_down { FAILOVERS_DURING_OUTAGE_MAX } else { FAILOVERS_MAX }
}

/// Returns the delay before retry number `retry`, counted from 0. This is exponential back-off with full
/// jitter; `random` must be uniformly distributed.
pub(crate) fn backoff_delay(retries: &Retries, retry: u32, random: u64) -> Duration {
    Backoff::new(retries.backoff, retries.backoff * BACKOFF_MULTIPLIER_MAX)
        .delay_with_full_jitter(retry, random)
}

impl Budget {
    /// Counts a request, which increases the retry budget.
    pub(crate) fn count_request(&self, now: Instant) {
        self.requests.add(current_bucket(now));
    }

    /// Takes one retry from the retry budget, which is `percent` of the requests plus `minimum`. Returns false if the budget
    /// is exhausted.
    pub(crate) fn try_spend_retry(&self, percent: u32, minimum: u32, now: Instant) -> bool {
        let bucket = current_bucket(now);
        let allowed = self.requests.sum(bucket) * u64::from(percent) / 100 + u64::from(minimum);
        // Each worker that checks at the same moment can exceed the budget by one retry.
        let is_allowed = self.retries.sum(bucket) < allowed;
        if is_allowed {
            self.retries.add(bucket);
        }
        is_allowed
    }
}

fn current_bucket(now: Instant) -> Bucket {
    Bucket::at(instant_to_ms(now), RETRY_BUDGET_WINDOW_SECONDS * 1000)
}

#[cfg(test)]
mod tests {
    use gogate_http::worker::error::ProxyError;

    use super::*;
    use crate::upstream::outcome::Outcome;

    #[test]
    fn backoff_is_exponential_with_full_jitter() {
        let retries = Retries { backoff: Duration::from_millis(25), ..Retries::default() };
        for (retry, longest_ms) in [(0, 25), (1, 50), (2, 100), (3, 200), (4, 250), (5, 250), (40, 250)] {
            assert_eq!(backoff_delay(&retries, retry, 0), Duration::ZERO);
            let longest = backoff_delay(&retries, retry, u64::MAX);
            assert!(longest <= Duration::from_millis(longest_ms), "{retry}: {longest:?}");
            assert!(
                longest >= Duration::from_millis(longest_ms) - Duration::from_micros(1),
                "{retry}: {longest:?}"
            );
            assert_eq!(backoff_delay(&retries, retry, 1 << 63), Duration::from_micros(longest_ms * 500));
        }
    }

    #[test]
    fn the_retry_budget_is_a_percentage_plus_a_fixed_allowance() {
        let budget = Budget::default();
        let now = crate::upstream::clock::instant_from_ms(5_500);
        let at = |seconds| now + Duration::from_secs(seconds);
        let taken = |now| (0..10_000).take_while(|_| budget.try_spend_retry(20, 100, now)).count();
        assert_eq!(taken(at(0)), 100, "without requests, only the minimum is allowed");
        (0..1_000).for_each(|_| budget.count_request(at(1)));
        assert_eq!(taken(at(1)), 200);
        assert_eq!(taken(at(9)), 0);
        assert_eq!(taken(at(10)), 100, "what was taken in the first second is forgotten");
        assert_eq!(taken(at(40)), 100);
    }

    #[test]
    fn only_configured_failure_kinds_are_retried() {
        let only = |set: fn(&mut RetryOn)| {
            let mut on = RetryOn::default();
            set(&mut on);
            on
        };
        for (error, on) in [
            (ProxyError::DnsError, only(|on| on.connect = true)),
            (ProxyError::ConnectFailed, only(|on| on.connect = true)),
            (ProxyError::ConnectTimeout, only(|on| on.connect = true)),
            (ProxyError::UpstreamReset, only(|on| on.reset = true)),
            (ProxyError::UpstreamMalformed, only(|on| on.reset = true)),
            (ProxyError::UpstreamTimeout, only(|on| on.timeout = true)),
        ] {
            let failure = Outcome::of_error(&error).consequences().retry.unwrap();
            assert!(failure.is_in(on) && !failure.is_in(RetryOn::default()), "{error:?}");
        }
        for error in [ProxyError::PoolOverload, ProxyError::RequestTimeout, ProxyError::BodyTooLarge] {
            assert_eq!(Outcome::of_error(&error).consequences().retry, None);
        }
        let all = RetryOn {
            connect: true,
            reset: true,
            timeout: true,
            grpc: 1 << 14,
            ..RetryOn::default().with_status(502).with_status(503).with_status(504)
        };
        assert!(RetryReason::Grpc(14).is_in(all) && !RetryReason::Grpc(0).is_in(all));
        for (status, retried) in [(502, true), (503, true), (504, true), (500, false), (404, false)] {
            let failure = RetryReason::Status(StatusCode::from_u16(status).unwrap());
            assert_eq!(failure.is_in(all), retried, "{status}");
        }
    }
}
