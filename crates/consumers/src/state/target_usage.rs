//! The requests and tokens of each consumer for each target, in the units that providers price. They are stored since format 9.
//!
//! Quotas and totals are computed from the usage by model alone. The usage by target only divides that usage in another way, so
//! a report or a backup that lacks it loses no tokens.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    model_usage::{CountsByName, OTHER_MODELS, UsageName},
    usage::{BatchDetails, UsageBatch},
};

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
