//! Decides when a certificate is attempted again, at which CA, and when an order is abandoned.
//!
//! The delays keep within Let's Encrypt's limits of five failed validations per hour and five certificates
//! per week for the same names. They shrink as the current certificate approaches its expiry. All times are
//! in seconds.

use std::time::Duration;

use gogate_backoff::Backoff;
use gogate_config::{certificates::ValidatedCertificate, document::Directory, sha256};

use super::{
    failure::{FailureKind, OrderFailure},
    record::{ATTEMPT_DELAY_SECONDS_MAX, Order, Record},
};

const HOUR: i64 = 3600;
/// Backoff after each consecutive refusal.
const REFUSAL_BACKOFF: [i64; 8] = [5, 30, 180, 900, HOUR, 2 * HOUR, 4 * HOUR, 6 * HOUR];
/// Backoff after temporary failures.
const TRANSIENT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
/// Delay after a rate limit error without `Retry-After`.
const RATE_LIMIT_WAIT_DEFAULT: i64 = HOUR;
const FAILED_ORDERS_PER_HOUR_MAX: usize = 5;
/// Only private CAs issue certificates with a shorter lifetime, so the limits of public CAs do not apply
/// below it.
const PUBLIC_LIFETIME_MIN: i64 = 5 * 24 * HOUR;
/// The number of certificates that may be signed but not collected before orders slow down to
/// `DUPLICATE_INTERVAL`.
const UNCOLLECTED_MAX: u32 = 3;
/// The interval at which Let's Encrypt allows another certificate for the same names.
const DUPLICATE_INTERVAL: i64 = 34 * HOUR;

/// The number of consecutive errors after which an order is abandoned in favour of the other CA.
const ERRORS_BEFORE_FALLBACK: u32 = 3;
/// The number of consecutive errors after which an order counts as lost. A finalized order gets twice as
/// many.
const ERRORS_BEFORE_NEW_ORDER: u32 = 4;
/// The longest `Retry-After` that an order waits for if another CA is available.
const RETRY_AFTER_BEFORE_FALLBACK: i64 = 30;
/// How long a CA may take to validate. It gets a quarter of this time if another CA is available.
const VALIDATION_TIMEOUT: i64 = 600;
/// How long a CA may take to sign. It gets a quarter of this time if another CA is available.
const SIGNING_TIMEOUT: i64 = 6 * HOUR;
/// Maximum interval for polling an order. Some CAs send a `Retry-After` of a day for orders that take
/// seconds.
const POLL_INTERVAL_MAX: i64 = 60;

/// Returns the backoff after `count` consecutive refused orders.
pub(super) fn refusal_backoff(count: u32) -> i64 {
    REFUSAL_BACKOFF[(count.saturating_sub(1) as usize).min(REFUSAL_BACKOFF.len() - 1)]
}

/// The circumstances that determine a certificate's next attempt.
pub(super) struct RetryPolicy<'a> {
    /// The configured CAs, the preferred one first.
    pub(super) directories: Vec<Directory>,
    pub(super) current: Option<&'a ValidatedCertificate>,
    pub(super) name: &'a str,
    pub(super) now: i64,
}

impl RetryPolicy<'_> {
    /// Selects the CA of the pending order, or else a CA that accepts requests and did not cause the latest
    /// failure.
    pub(super) fn select_ca(&self, record: &Record) -> Directory {
        if let Some(order) = &record.order {
            return Directory::Url(order.directory.clone());
        }
        let rank = |directory: &&Directory| {
            let url = directory.to_string();
            (record.available_at(&url, self.now), record.failed_directory == Some(url))
        };
        self.directories.iter().min_by_key(rank).unwrap_or(&self.directories[0]).clone()
    }

    /// Schedules the next poll of an order that the CA is still working on. Fails if the CA has taken too
    /// long.
    pub(super) fn schedule_poll(
        &self,
        record: &mut Record,
        retry_after: Option<i64>,
    ) -> Result<(), OrderFailure> {
        let has_other_ca = self.has_other_ca(record);
        let Some(order) = &mut record.order else { return Ok(()) };
        order.errors = 0;
        let waited = (self.now - *order.waiting_since.get_or_insert(self.now)).abs();
        let timeout = if order.is_finalized { SIGNING_TIMEOUT } else { VALIDATION_TIMEOUT };
        // Leave time for a new order before the expiry, unless that has already cost a signed certificate.
        let is_out_of_time = record.uncollected == 0 && self.seconds_left().is_some_and(|left| waited > left);
        if is_out_of_time || waited >= if has_other_ca { timeout / 4 } else { timeout } {
            return Err(OrderFailure::refused(format!(
                "the CA has not finished {} within {waited} s",
                order.activity()
            )));
        }
        let interval = retry_after.unwrap_or(0).max(waited / 4).clamp(2, POLL_INTERVAL_MAX);
        (record.next_step, record.earliest_retry) = (self.now + self.before_expiry(interval), None);
        Ok(())
    }

    /// Records a failure at the CA `directory` and schedules the next attempt.
    pub(super) fn record_failure(&self, record: &mut Record, directory: &str, failure: &OrderFailure) {
        record.failures = record.failures.saturating_add(1);
        record.error = Some(format!("{directory}: {}", failure.reason));
        record.failed_directory = Some(directory.to_owned());
        if let Some(seconds) = self.requested_delay(failure) {
            record
                .limited
                .insert(directory.to_owned(), self.now + seconds.clamp(0, ATTEMPT_DELAY_SECONDS_MAX));
        }
        record.order.take_if(|order| order.url.is_empty());
        let (has_other_ca, uncollected) = (self.has_other_ca(record), record.uncollected);
        if let Some(order) = record
            .order
            .take_if(|order| self.count_error_and_give_up(order, failure, has_other_ca, uncollected))
        {
            self.count_abandoned_order(record, order);
        }
        let backoff = if failure.is_permanent() {
            record.refusals = record.refusals.saturating_add(1);
            refusal_backoff(record.refusals)
        } else {
            TRANSIENT_BACKOFF.delay(record.failures - 1).as_secs().cast_signed()
        };
        // Add jitter, so that certificates that failed together are not retried together.
        let jitter = backoff / 10 * i64::from(sha256(self.name)[0]) / i64::from(u8::MAX);
        let earliest = self.earliest_retry(record);
        record.earliest_retry = Some(earliest);
        record.next_step = earliest.max(self.now + self.before_expiry(backoff + jitter));
    }

    /// Returns how long the CA must not be contacted. Only an explicit rate limit may outlast the current
    /// certificate.
    fn requested_delay(&self, failure: &OrderFailure) -> Option<i64> {
        match (failure.kind, failure.retry_after) {
            (FailureKind::RateLimited, Some(seconds)) => Some(seconds),
            (FailureKind::RateLimited, None) => Some(self.before_expiry(RATE_LIMIT_WAIT_DEFAULT)),
            (_, seconds) => {
                seconds.filter(|_| !failure.is_permanent()).map(|seconds| self.before_expiry(seconds))
            }
        }
    }

    /// Counts a failure against the order, and returns whether the order should be abandoned.
    fn count_error_and_give_up(
        &self,
        order: &mut Order,
        failure: &OrderFailure,
        has_other_ca: bool,
        uncollected: u32,
    ) -> bool {
        match failure.kind {
            _ if failure.is_permanent() => return true,
            FailureKind::ChallengeNotPublished => return false,
            FailureKind::Unavailable | FailureKind::RateLimited if !has_other_ca => return false,
            _ => order.errors = order.errors.saturating_add(1),
        }
        if order.is_finalized && uncollected > 0 {
            (self.now - *order.waiting_since.get_or_insert(self.now)).abs()
                >= self.before_expiry(SIGNING_TIMEOUT)
        } else if has_other_ca {
            order.errors >= ERRORS_BEFORE_FALLBACK
                || self.requested_delay(failure) > Some(RETRY_AFTER_BEFORE_FALLBACK)
        } else {
            order.errors >= ERRORS_BEFORE_NEW_ORDER * if order.is_finalized { 2 } else { 1 }
        }
    }

    fn count_abandoned_order(&self, record: &mut Record, order: Order) {
        record.abandoned_at.insert(0, self.now);
        record.abandoned_at.truncate(FAILED_ORDERS_PER_HOUR_MAX);
        if order.is_finalized {
            record.uncollected = record.uncollected.saturating_add(1);
            if record.uncollected >= UNCOLLECTED_MAX && self.has_public_limits() {
                record.limited.insert(order.directory, self.now + self.before_expiry(DUPLICATE_INTERVAL));
            }
        }
    }

    /// Returns the earliest time at which an attempt exceeds no rate limit.
    fn earliest_retry(&self, record: &Record) -> i64 {
        let available_at = record.available_at(&self.select_ca(record).to_string(), self.now);
        let oldest = record.abandoned_at.get(FAILED_ORDERS_PER_HOUR_MAX - 1).copied();
        let oldest =
            oldest.filter(|at| *at <= self.now && record.order.is_none() && self.has_public_limits());
        available_at.max(
            oldest.map_or(0, |at| self.now + self.before_expiry_at_refill_rate(at + HOUR + 1 - self.now)),
        )
    }

    /// Shortens a delay like [`Self::before_expiry`], but not below the interval at which the CA allows
    /// another failed order.
    fn before_expiry_at_refill_rate(&self, delay: i64) -> i64 {
        delay.min(self.before_expiry(delay).max(HOUR / FAILED_ORDERS_PER_HOUR_MAX as i64))
    }

    /// Shortens a delay, so that several more attempts precede the expiry of the current certificate.
    fn before_expiry(&self, delay: i64) -> i64 {
        match (self.seconds_left(), self.current) {
            (Some(left), _) => delay.min((left / 3).max(2)),
            (None, Some(expired)) => delay.min((expired.lifetime() / 4).max(30)),
            (None, None) => delay,
        }
    }

    fn seconds_left(&self) -> Option<i64> {
        self.current.map(|current| current.not_after() - self.now).filter(|left| *left > 0)
    }

    fn has_public_limits(&self) -> bool {
        self.current.is_none_or(|current| current.lifetime() >= PUBLIC_LIFETIME_MIN)
    }

    /// Returns whether a CA other than that of the pending order accepts requests now.
    fn has_other_ca(&self, record: &Record) -> bool {
        let own = record.order.as_ref().map(|order| &order.directory);
        self.directories
            .iter()
            .map(Directory::to_string)
            .any(|url| Some(&url) != own && record.available_at(&url, self.now) == self.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 100 attempts that all fail with `kind`, and returns their times, starting at 0.
    fn simulate_attempt_times(kind: FailureKind, retry_after: Option<i64>, all: &[Directory]) -> Vec<i64> {
        let mut record = Record::default();
        let failure = OrderFailure { retry_after, ..OrderFailure::new(kind, "no") };
        let attempt = |_| {
            let policy =
                RetryPolicy { directories: all.to_vec(), current: None, name: "a", now: record.next_step };
            policy.record_failure(&mut record, &all[0].to_string(), &failure);
            policy.now
        };
        (0..100).map(attempt).collect()
    }

    #[test]
    fn refused_orders_are_retried_forever_at_most_five_times_per_hour() {
        let at = simulate_attempt_times(FailureKind::Refused, None, &[Directory::Internal]);
        assert!(at.windows(6).all(|six| six[5] - six[0] > 3600), "{at:?}");
        assert!(at.windows(2).all(|two| two[1] - two[0] < 7 * 3600), "{at:?}");
    }

    #[test]
    fn a_ca_that_is_down_is_tried_soon_and_then_every_ten_minutes() {
        let at = simulate_attempt_times(FailureKind::Unavailable, None, &[Directory::Internal]);
        assert_eq!(at[..4], [0, 1, 3, 7]);
        assert!((600..=660).contains(&(at[99] - at[98])));
    }

    #[test]
    fn a_rate_limit_is_waited_out_unless_there_is_another_ca() {
        let both = [Directory::Url("a".into()), Directory::Url("b".into())];
        assert_eq!(simulate_attempt_times(FailureKind::RateLimited, Some(5000), &both[..1])[1], 5000);
        assert_eq!(
            simulate_attempt_times(FailureKind::RateLimited, None, &both[..1])[1],
            RATE_LIMIT_WAIT_DEFAULT
        );
        assert_eq!(
            simulate_attempt_times(FailureKind::RateLimited, Some(i64::MAX), &both[..1])[1],
            ATTEMPT_DELAY_SECONDS_MAX
        );
        assert_eq!(simulate_attempt_times(FailureKind::RateLimited, Some(5000), &both)[1], 1);
    }
}
