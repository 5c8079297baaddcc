//! Decides whether a request's estimated tokens fit into its consumer's token quota and token rate.
//!
//! Each limit is compared with the sum of the tokens that were used and those that running requests have reserved. A node knows
//! both numbers exactly for itself, and for the other nodes as of their last report.

use std::{
    sync::atomic::{
        Ordering::{Acquire, Relaxed},
        fence,
    },
    time::Instant,
};

use crate::{
    batch_counts::{BatchCounts, Column},
    period::PeriodUnit,
    state::consumer::ConsumerId,
    token_bucket::{MINUTE_US, RateCost, refill_time_us, time_until_full_us, tokens_in},
    view::{Contact, EnforcerView, PartitionRule},
};

/// The output tokens that are reserved for a request that does not limit its output.
pub const DEFAULT_OUTPUT_RESERVATION: u64 = 1024;

/// Larger numbers of one request are reduced to this, so that the counters cannot overflow.
pub(crate) const TOKENS_PER_REQUEST_MAX: u64 = u32::MAX as u64;

/// The token limits of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenLimits {
    /// The number of tokens in each period.
    pub quota: Option<u64>,
    /// The length of the quota's period.
    pub unit: PeriodUnit,
    /// Whether requests beyond the quota are admitted.
    pub is_quota_soft: bool,
    /// The number of tokens per minute.
    pub rate: Option<u64>,
    /// The behaviour during a partition.
    pub on_partition: PartitionRule,
}

/// The tokens that a request is expected to use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenEstimate {
    /// The estimated input tokens.
    pub input: u64,
    /// The request's limit on output tokens, if it has one.
    pub output_max: Option<u64>,
}

/// One of the two limits in [`TokenLimits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenLimitKind {
    /// The tokens in a calendar period.
    Quota,
    /// The tokens per minute.
    Rate,
}

/// The reason why a request does not fit into a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShortageCause {
    /// The estimate exceeds the whole limit.
    RequestTooLarge,
    /// The estimate exceeds the tokens that have not been used.
    Used,
    /// The estimate would fit if no other request were running.
    Reserved,
    /// This node cannot reach the cluster, and may admit no more.
    Partition,
}

/// The refusal of a request by a token limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenShortage {
    /// The limit that refuses the request.
    pub limit: TokenLimitKind,
    /// The reason for the refusal.
    pub cause: ShortageCause,
    /// The seconds after which the same request may succeed, at least 1.
    pub retry_after_s: u64,
}

/// A number of tokens, split by whether the other nodes know about it.
#[derive(Clone, Copy)]
struct Tokens {
    recorded: i128,
    /// This is negative if the node has released more than it has reserved since its last report.
    unreported: i128,
}

/// A successful admission.
pub(crate) struct Admission {
    pub(crate) reserved: u64,
    pub(crate) exceeds_soft_quota: bool,
}

/// Returns the key of the reservations that count only for a consumer's quota. Consumers are numbered from 1, so no consumer has this
/// number. A node of an earlier release stores these reservations like any other, and never looks them up.
pub(crate) fn quota_only_key(consumer: ConsumerId) -> u64 {
    consumer | 1 << 63
}

impl TokenEstimate {
    /// Returns the input plus the output, which is `default_output` if the request does not limit it.
    fn total(self, default_output: u64) -> u64 {
        self.input.saturating_add(self.output_max.unwrap_or(default_output)).clamp(1, TOKENS_PER_REQUEST_MAX)
    }
}

impl Tokens {
    fn total(self) -> i128 {
        self.recorded + self.unreported
    }

    fn plus(self, other: Self) -> Self {
        Self { recorded: self.recorded + other.recorded, unreported: self.unreported + other.unreported }
    }
}

impl EnforcerView {
    /// Reserves the estimate if both limits permit it. The caller must release the reserved tokens later.
    pub(crate) fn reserve_tokens(
        &self,
        consumer: ConsumerId,
        limits: &TokenLimits,
        estimate: TokenEstimate,
        now: Instant,
    ) -> Result<Admission, TokenShortage> {
        if limits.quota.is_none() && limits.rate.is_none() {
            return Ok(Admission { reserved: 0, exceeds_soft_quota: false });
        }
        // The default reservation is only a guess, so it need not fit. Otherwise the end of a quota could not be used.
        let (needed, amount) = (estimate.total(1), estimate.total(DEFAULT_OUTPUT_RESERVATION));
        let now_ms = self.clock.unix_ms_at(now);
        let counter = self.open.column(Column::ReservedTokens).counter(consumer);
        let mut open_reserved = counter.load(Relaxed);
        loop {
            // Read the reservations before the usage. A request that ends meanwhile is then counted twice, and never missed.
            let reserved = self.reserved_tokens(consumer, open_reserved, now_ms);
            let key = quota_only_key(consumer);
            let quota_only =
                self.reserved_tokens(key, self.open.column(Column::ReservedTokens).get(key), now_ms);
            let quota = self.check_token_quota(consumer, limits, reserved.plus(quota_only), needed, now_ms);
            if !limits.is_quota_soft {
                quota?;
            }
            self.check_token_rate(consumer, limits, reserved, needed, now_ms)?;
            match counter.compare_exchange(
                open_reserved,
                open_reserved.wrapping_add(amount),
                Relaxed,
                Relaxed,
            ) {
                Ok(_) => {
                    let exceeds_soft_quota = quota.is_err_and(|shortage| {
                        matches!(shortage.cause, ShortageCause::Used | ShortageCause::RequestTooLarge)
                    });
                    return Ok(Admission { reserved: amount, exceeds_soft_quota });
                }
                Err(current) => open_reserved = current,
            }
        }
    }

    fn unreported_batches(&self) -> impl Iterator<Item = &BatchCounts> {
        self.closed.iter().map(|batch| &*batch.counts).chain([&*self.open])
    }

    fn reserved_tokens(&self, consumer: ConsumerId, open_reserved: u64, now_ms: u64) -> Tokens {
        // A node without contact receives no renewals, so it cannot tell that a reservation has expired.
        let expiry_time_ms = (self.contact == Contact::Connected).then_some(now_ms);
        let others = self.catalog.ledger.reservations.of_other_nodes(self.node, consumer, expiry_time_ms);
        let own = self.recorded_reservations.get(&consumer).copied().unwrap_or(0);
        let sum = |batch: &BatchCounts, column| i128::from(batch.column(column).get(consumer));
        let released: i128 = self.unreported_batches().map(|batch| sum(batch, Column::ReleasedTokens)).sum();
        // The fence pairs with the release of a reservation, and makes the usage of that request visible.
        fence(Acquire);
        let closed: i128 = self.closed.iter().map(|batch| sum(&batch.counts, Column::ReservedTokens)).sum();
        Tokens {
            recorded: i128::from(others) + i128::from(own),
            unreported: closed + i128::from(open_reserved) - released,
        }
    }

    fn check_token_quota(
        &self,
        consumer: ConsumerId,
        limits: &TokenLimits,
        reserved: Tokens,
        needed: u64,
        now_ms: u64,
    ) -> Result<(), TokenShortage> {
        let Some(quota) = limits.quota else { return Ok(()) };
        let period = self.hour.period(limits.unit);
        let unreported = self.closed_sum(Column::UsedTokens, consumer, period)
            + self.open.column(Column::UsedTokens).get(consumer);
        let used = Tokens {
            recorded: self.catalog.ledger.tokens_used(consumer, period).into(),
            unreported: unreported.into(),
        };
        self.check_limit(quota, limits.on_partition, used, reserved, needed).map_err(|cause| {
            let wait_ms = match cause {
                ShortageCause::RequestTooLarge | ShortageCause::Used => {
                    period.end_ms().saturating_sub(now_ms)
                }
                ShortageCause::Reserved | ShortageCause::Partition => 0,
            };
            TokenShortage {
                limit: TokenLimitKind::Quota,
                cause,
                retry_after_s: wait_ms.div_ceil(1000).max(1),
            }
        })
    }

    fn check_token_rate(
        &self,
        consumer: ConsumerId,
        limits: &TokenLimits,
        reserved: Tokens,
        needed: u64,
        now_ms: u64,
    ) -> Result<(), TokenShortage> {
        let Some(rate) = limits.rate else { return Ok(()) };
        let now_us = now_ms.saturating_mul(1000);
        let recorded_us = self.catalog.ledger.token_bucket(consumer).time_until_full_us(rate, now_us);
        let unreported_us = self.unreported_batches().map(|batch| {
            let refill_us = time_until_full_us(batch.column(Column::ShareFullAt).get(consumer), now_us);
            RateCost { refill_us, rate: batch.column(Column::Rates).get(consumer) }.refill_us_at(rate)
                / self.nodes
        });
        let used = Tokens {
            recorded: tokens_in(recorded_us, rate).into(),
            unreported: tokens_in(unreported_us.sum(), rate).into(),
        };
        self.check_limit(rate, limits.on_partition, used, reserved, needed).map_err(|cause| {
            let missing = u64::try_from(used.total() + i128::from(needed) - i128::from(rate)).unwrap_or(0);
            let wait_us = match cause {
                ShortageCause::RequestTooLarge => MINUTE_US,
                ShortageCause::Used => refill_time_us(missing, rate),
                ShortageCause::Reserved | ShortageCause::Partition => 0,
            };
            TokenShortage {
                limit: TokenLimitKind::Rate,
                cause,
                retry_after_s: wait_us.div_ceil(1_000_000).max(1),
            }
        })
    }

    fn check_limit(
        &self,
        limit: u64,
        on_partition: PartitionRule,
        used: Tokens,
        reserved: Tokens,
        needed: u64,
    ) -> Result<(), ShortageCause> {
        let (limit, needed) = (i128::from(limit), i128::from(needed));
        let left = limit - used.recorded - reserved.recorded;
        let own = used.unreported + reserved.unreported;
        // Like a share of requests, a share of tokens is rounded up: the request that reaches it is still admitted.
        let has_used_share = own * i128::from(self.nodes) >= left.max(0);
        match (self.contact, on_partition) {
            (Contact::Partitioned, PartitionRule::Allow) => Ok(()),
            _ if needed > limit => Err(ShortageCause::RequestTooLarge),
            _ if used.total() + needed > limit => Err(ShortageCause::Used),
            (Contact::Partitioned, PartitionRule::Deny) => Err(ShortageCause::Partition),
            _ if own + needed > left => Err(ShortageCause::Reserved),
            (Contact::Connected, _) | (Contact::Delayed, PartitionRule::Allow) => Ok(()),
            _ if has_used_share => Err(ShortageCause::Partition),
            _ => Ok(()),
        }
    }
}
