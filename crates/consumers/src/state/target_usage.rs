//! The requests and tokens of each consumer for each target, in the units that providers price. They are stored since format 9.
//!
//! Quotas and totals are computed from the usage by model alone. The usage by target only divides that usage in another way, so
//! a report or a backup that lacks it loses no tokens.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    ConsumerState,
    amounts::Amounts,
    catalog::Catalog,
    change::Receipt,
    consumer::ConsumerId,
    ledger::Ledger,
    model_usage::{CountsByName, ExportedUsage, OTHER_MODELS, UsageByName, UsageName},
    usage::{BatchDetails, UsageBatch},
};
use crate::period::Period;

/// The service and the model of the usage that was recorded without a target.
const UNKNOWN_TARGET: &str = "(unknown)";

/// The counts of a target are its requests, input, cached input, cache writes and output, in this order.
pub(crate) const TARGET_COUNTS: usize = 5;

/// A model at one provider. This type is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UsageTarget {
    /// The name of the provider's service.
    pub service: Arc<str>,
    /// The provider's name of the model.
    pub model: Arc<str>,
}

/// Tokens, divided into the kinds that have different prices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PricedTokens {
    /// All tokens that were sent to the model, including `cached_input` and `cache_writes`.
    pub input: u64,
    /// The input tokens that the provider has read from its cache.
    pub cached_input: u64,
    /// The input tokens that the provider has written to its cache.
    pub cache_writes: u64,
    /// The tokens that the model has generated.
    pub output: u64,
}

/// The usage of all consumers by target, before credits. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetUsage(pub(super) UsageByName<UsageTarget, TARGET_COUNTS>);

pub(super) type ExportedTargets = ExportedUsage<UsageTarget, TARGET_COUNTS>;

/// A [`UsageBatch`] with the targets of its tokens. This type is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchWithTargets {
    /// The usage that older storage formats can record too.
    pub batch: UsageBatch,
    pub(crate) targets: CountsByName<UsageTarget, TARGET_COUNTS>,
}

impl UsageName for UsageTarget {
    fn other() -> Self {
        Self { service: OTHER_MODELS.into(), model: OTHER_MODELS.into() }
    }

    fn encoded_bytes(&self) -> usize {
        self.service.len() + self.model.len()
    }
}

impl From<UsageBatch> for BatchWithTargets {
    fn from(batch: UsageBatch) -> Self {
        Self { batch, targets: CountsByName::new() }
    }
}

impl BatchWithTargets {
    /// Returns whether any usage has a target.
    #[must_use]
    pub fn has_targets(&self) -> bool {
        !self.targets.is_empty()
    }

    /// Returns an estimate of the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let targets = self.targets.iter().map(|(name, usage)| name.encoded_bytes() + size_of_val(&usage[..]));
        size_of::<Self>()
            + self.batch.report.counts.len() * size_of::<u64>()
            + self.batch.details.as_ref().map_or(0, BatchDetails::bytes)
            + targets.sum::<usize>()
    }
}

impl Ledger {
    /// Returns the usage by target, which the serialization of the ledger leaves out.
    #[doc(hidden)]
    #[must_use]
    pub fn target_usage(&self) -> &TargetUsage {
        &self.targets
    }

    /// Replaces the usage by target.
    #[doc(hidden)]
    pub fn set_target_usage(&mut self, usage: TargetUsage) {
        self.targets = usage;
    }
}

impl Catalog {
    /// Returns a consumer's requests and tokens for each target in `period`, sorted by target. Usage without a target follows
    /// as `(unknown)`, so that the tokens add up to those of [`Self::usage_by_model`].
    #[doc(hidden)]
    #[must_use]
    pub fn usage_by_target(
        &self,
        consumer: ConsumerId,
        period: Period,
    ) -> Vec<(UsageTarget, u64, PricedTokens)> {
        let models = self.usage_by_model(consumer, period);
        let mut remainder = models.iter().fold(Amounts::default(), |sum, (_, used)| sum.plus(*used));
        let mut rows = Vec::new();
        for (target, counts) in self.ledger.targets.0.used(consumer, period) {
            let [requests, input, cached_input, cache_writes, output] = counts;
            remainder = remainder.minus(Amounts { requests, input_tokens: input, output_tokens: output });
            rows.push((target, requests, PricedTokens { input, cached_input, cache_writes, output }));
        }
        if remainder != Amounts::default() {
            let Amounts { requests, input_tokens: input, output_tokens: output } = remainder;
            let target = UsageTarget { service: UNKNOWN_TARGET.into(), model: UNKNOWN_TARGET.into() };
            rows.push((target, requests, PricedTokens { input, output, ..PricedTokens::default() }));
        }
        rows
    }
}

impl ConsumerState {
    /// Records a batch with its targets. A repeated batch has no effect on the usage.
    #[doc(hidden)]
    pub fn record_with_targets(&mut self, BatchWithTargets { batch, targets }: BatchWithTargets) -> Receipt {
        if batch.report.sequence > self.last_sequence(batch.report.reporter) {
            self.record(&batch.report, batch.details.as_ref());
            let hour = batch.report.hour.max(self.catalog.ledger.calendar.final_before());
            for (target, mut usage) in targets {
                usage.retain(|(consumer, _)| self.catalog.is_current_or_deleted(*consumer));
                self.catalog.ledger.targets.0.add(hour, &target, &usage);
            }
        }
        self.revision += 1;
        Receipt { revision: self.revision, ..Receipt::default() }
    }

    /// Returns the usage by target of both [`Self::ledgers`].
    #[doc(hidden)]
    #[must_use]
    pub fn target_usage(&self) -> (&TargetUsage, Option<&TargetUsage>) {
        let (current, restored) = self.ledgers();
        (current.target_usage(), restored.map(Ledger::target_usage))
    }

    /// Completes a state that has its ledgers with the result of [`Self::target_usage`].
    #[doc(hidden)]
    pub fn load_target_usage(&mut self, (current, restored): (TargetUsage, Option<TargetUsage>)) {
        self.catalog.ledger.targets = current;
        if let Some((catalog, usage)) = self.restored.as_mut().zip(restored) {
            catalog.ledger.targets = usage;
        }
    }
}
