//! The guard that holds a request's reserved tokens, and records its usage when it ends.

use std::{
    fmt, mem,
    sync::{
        Arc,
        atomic::Ordering::{Relaxed, Release},
    },
    time::Instant,
};

use crate::{
    batch_counts::{Column, TARGET_COLUMNS},
    enforcer::Enforcer,
    state::{
        consumer::ConsumerId,
        model_usage::UsageName,
        target_usage::{PricedTokens, UsageTarget},
    },
    token_admission::{
        Admission, TOKENS_PER_REQUEST_MAX, TokenEstimate, TokenLimits, TokenShortage, quota_only_key,
    },
    token_bucket::{REFILL_MAX_US, RateCost, refill_time_us, time_until_full_us},
    view::{Contact, EnforcerView, PartitionRule},
};

/// A target whose model has a longer name is counted as `(other)`, so that a report fits into a log entry.
const TARGET_MODEL_BYTES_MAX: usize = 256;

/// The tokens that a request has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenUsage {
    /// The tokens that were sent to the model.
    pub input: u64,
    /// The tokens that the model has generated.
    pub output: u64,
}

/// The tokens that are reserved for a running request. Dropping the guard releases them, and records the usage that was set last.
#[must_use]
pub struct TokenReservation {
    enforcer: Arc<Enforcer>,
    consumer: ConsumerId,
    /// The key of the consumer and the model in the tables of a batch.
    model_key: u64,
    admission: Admission,
    /// The key under which the tokens are reserved.
    reservation_key: u64,
    rate: Option<u64>,
    on_partition: PartitionRule,
    usage: Option<TokenUsage>,
}

impl TokenReservation {
    /// Reserves the estimate of a request for `model`, if the consumer's limits permit it. This never waits for another node.
    pub fn new(
        enforcer: &Arc<Enforcer>,
        consumer: ConsumerId,
        model: &Arc<str>,
        limits: &TokenLimits,
        estimate: TokenEstimate,
        now: Instant,
    ) -> Result<Self, TokenShortage> {
        let admission = enforcer.view().reserve_tokens(consumer, limits, estimate, now)?;
        Ok(Self {
            enforcer: Arc::clone(enforcer),
            consumer,
            model_key: enforcer.model_names.key(consumer, model),
            admission,
            reservation_key: consumer,
            rate: limits.rate,
            on_partition: limits.on_partition,
            usage: None,
        })
    }

    /// Returns whether the request was admitted only because the quota is soft.
    #[must_use]
    pub fn exceeds_soft_quota(&self) -> bool {
        self.admission.exceeds_soft_quota
    }

    /// Stops counting the reserved tokens for the rate, because the request lasts longer than the rate's minute. The tokens stay
    /// reserved from the quota, and the usage is still charged to both limits. Further calls have no effect.
    #[doc(hidden)]
    pub fn release_from_rate(&mut self) {
        let (key, reserved) = (quota_only_key(self.consumer), self.admission.reserved);
        if reserved > 0 && mem::replace(&mut self.reservation_key, key) != key {
            // The new reservation comes first, so that a concurrent check of the quota never misses the tokens.
            let view = self.enforcer.view();
            view.open.column(Column::ReservedTokens).counter(key).fetch_add(reserved, Relaxed);
            view.open.column(Column::ReleasedTokens).counter(self.consumer).fetch_add(reserved, Release);
        }
    }

    /// Sets the usage that is recorded when the guard is dropped. With `None`, nothing is recorded.
    pub fn set_usage(&mut self, usage: Option<TokenUsage>) {
        self.usage = usage;
    }

    /// Records the usage and releases the reservation.
    pub fn settle(mut self, usage: TokenUsage) {
        self.usage = Some(usage);
    }

    /// Like [`Self::settle`] with the sum of `charges`, but also records each charge under its target. The request counts once
    /// for the client's model, and once for each distinct target.
    #[doc(hidden)]
    pub fn settle_by_target(mut self, charges: &[(UsageTarget, PricedTokens)]) {
        let (view, mut sum) = (self.enforcer.view(), TokenUsage::default());
        for (index, (target, tokens)) in charges.iter().enumerate() {
            // The maximum applies to the sum, because the targets must add up to the usage of the model.
            let input = tokens.input.min(TOKENS_PER_REQUEST_MAX - sum.input);
            let output = tokens.output.min(TOKENS_PER_REQUEST_MAX - sum.output);
            let cached_input = tokens.cached_input.min(input);
            let cache_writes = tokens.cache_writes.min(input - cached_input);
            let requests = u64::from(charges[..index].iter().all(|(earlier, _)| earlier != target));
            let counts = [requests, input, cached_input, cache_writes, output];
            let key = self.target_key(target);
            for (column, count) in TARGET_COLUMNS.into_iter().zip(counts).filter(|(_, count)| *count > 0) {
                view.open.column(column).counter(key).fetch_add(count, Relaxed);
            }
            sum = TokenUsage { input: sum.input + input, output: sum.output + output };
        }
        self.usage = Some(sum);
        self.finish(&view);
    }

    fn target_key(&self, target: &UsageTarget) -> u64 {
        let other = (target.model.len() > TARGET_MODEL_BYTES_MAX).then(UsageTarget::other);
        self.enforcer.target_names.key(self.consumer, other.as_ref().unwrap_or(target))
    }

    /// Records the usage and releases the reservation. Both go through one view, so that they are reported in the same batch.
    /// A second call has no effect.
    fn finish(&mut self, view: &EnforcerView) {
        if let Some(usage) = self.usage.take() {
            self.record(view, usage);
        }
        let reserved = mem::take(&mut self.admission.reserved);
        if reserved > 0 {
            view.open
                .column(Column::ReleasedTokens)
                .counter(self.reservation_key)
                .fetch_add(reserved, Release);
        }
    }

    fn record(&self, view: &EnforcerView, usage: TokenUsage) {
        let [input, output] = [usage.input, usage.output].map(|tokens| tokens.min(TOKENS_PER_REQUEST_MAX));
        for (column, key, amount) in [
            (Column::ModelRequests, self.model_key, 1),
            (Column::ModelInputTokens, self.model_key, input),
            (Column::ModelOutputTokens, self.model_key, output),
            (Column::UsedTokens, self.consumer, input + output),
        ] {
            view.open.column(column).counter(key).fetch_add(amount, Relaxed);
        }
        // Tokens that no rate has limited are not charged to it, or the consumer would be refused for minutes after the partition.
        let is_unlimited = (view.contact, self.on_partition) == (Contact::Partitioned, PartitionRule::Allow);
        if let Some(rate) = self.rate.filter(|_| !is_unlimited) {
            self.charge_rate(view, input + output, rate);
        }
    }

    /// Takes tokens from the cluster's bucket, and from this node's share of it, which refills more slowly.
    fn charge_rate(&self, view: &EnforcerView, tokens: u64, rate: u64) {
        let now_us = self.enforcer.time_ms().saturating_mul(1000);
        let counter = |column| view.open.column(column).counter(self.consumer);
        // After a change of the plan, one batch can have requests of two rates. Its times are then converted to the higher rate.
        let earlier_rate = counter(Column::Rates).fetch_max(rate, Relaxed);
        let converted = |refill_us| RateCost { refill_us, rate: earlier_rate }.refill_us_at(rate);
        let cost_us = refill_time_us(tokens, rate.max(earlier_rate));
        let _ = counter(Column::RateCosts)
            .try_update(Relaxed, Relaxed, |sum_us| Some(converted(sum_us).saturating_add(cost_us)));
        let _ = counter(Column::ShareFullAt).try_update(Relaxed, Relaxed, |full_at_us| {
            let refill_us = converted(time_until_full_us(full_at_us, now_us)) + cost_us * view.nodes;
            Some(now_us.saturating_add(refill_us.min(REFILL_MAX_US)))
        });
    }
}

impl Drop for TokenReservation {
    fn drop(&mut self) {
        let view = self.enforcer.view();
        self.finish(&view);
    }
}

impl fmt::Debug for TokenReservation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("TokenReservation")
            .field("consumer", &self.consumer)
            .field("reserved", &self.admission.reserved)
            .field("usage", &self.usage)
            .finish_non_exhaustive()
    }
}
