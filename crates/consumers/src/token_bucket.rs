//! The arithmetic of a token rate.
//!
//! A consumer's bucket holds the tokens of one minute and refills continuously. Its state is the time until it is full again, so
//! the usage of several nodes is combined by adding up the times that it takes to refill. Each time is stored with the rate for
//! which it was computed, so that a higher rate shortens it.

use serde::{Deserialize, Serialize};

pub(crate) const MINUTE_US: u64 = 60_000_000;

/// Maximum time until a bucket is full again. A bucket is overdrawn if requests use more than their estimates.
pub(crate) const REFILL_MAX_US: u64 = 10 * MINUTE_US;

/// The tokens that were taken from a bucket, as the time in which a rate provides them. This type is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateCost {
    /// The time in microseconds.
    pub refill_us: u64,
    /// The tokens per minute, or 0 if they are unknown.
    pub rate: u64,
}

/// A consumer's bucket, as the cluster has recorded it. The default is a full bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenBucket {
    /// The Unix time in microseconds of the last charge.
    charged_at_us: u64,
    /// The tokens that the bucket lacked after that charge.
    debt: RateCost,
}

impl RateCost {
    /// Returns the time in which `rate` provides the tokens. A lower rate does not lengthen the time, because the tokens that
    /// an earlier plan has allowed would otherwise block the consumer for minutes.
    pub(crate) fn refill_us_at(self, rate: u64) -> u64 {
        if self.rate == 0 || self.rate >= rate {
            return self.refill_us;
        }
        (u128::from(self.refill_us) * u128::from(self.rate) / u128::from(rate)) as u64
    }
}

impl TokenBucket {
    /// Returns the time until the bucket is full, if it has been refilling at `rate` since its last charge.
    pub(crate) fn time_until_full_us(self, rate: u64, now_us: u64) -> u64 {
        time_until_full_us(self.charged_at_us.saturating_add(self.debt.refill_us_at(rate)), now_us)
    }

    /// Returns the bucket after `cost` was taken from it.
    pub(crate) fn charged(self, cost: RateCost, now_us: u64) -> Self {
        let refill_us = self.time_until_full_us(cost.rate, now_us).saturating_add(cost.refill_us);
        Self { charged_at_us: now_us, debt: RateCost { refill_us: refill_us.min(REFILL_MAX_US), ..cost } }
    }
}

/// Returns the time in which `rate` tokens per minute provide `tokens`.
pub(crate) fn refill_time_us(tokens: u64, rate: u64) -> u64 {
    let time = (u128::from(tokens) * u128::from(MINUTE_US)).div_ceil(rate.max(1).into());
    time.min(REFILL_MAX_US.into()) as u64
}

/// Returns the tokens that `rate` tokens per minute provide in `time_us`.
pub(crate) fn tokens_in(time_us: u64, rate: u64) -> u64 {
    u64::try_from(u128::from(time_us) * u128::from(rate) / u128::from(MINUTE_US)).unwrap_or(u64::MAX)
}

/// Returns the time until a bucket is full. A time far beyond the maximum means that the clock was set back, and counts as 0.
pub(crate) fn time_until_full_us(full_at_us: u64, now_us: u64) -> u64 {
    Some(full_at_us.saturating_sub(now_us)).filter(|time| *time <= REFILL_MAX_US + MINUTE_US).unwrap_or(0)
}
