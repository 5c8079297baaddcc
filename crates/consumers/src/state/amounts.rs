//! The units in which usage is measured.

use serde::{Deserialize, Serialize};

/// An amount of usage in every unit. This type is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts {
    /// The number of requests.
    pub requests: u64,
    /// The number of tokens that were sent to language models.
    pub input_tokens: u64,
    /// The number of tokens that language models have generated.
    pub output_tokens: u64,
}

impl Amounts {
    /// Returns an amount without tokens.
    #[must_use]
    pub fn of_requests(requests: u64) -> Self {
        Self { requests, ..Self::default() }
    }

    /// Returns the sum of the input and the output tokens.
    #[must_use]
    pub fn tokens(self) -> u64 {
        self.input_tokens.saturating_add(self.output_tokens)
    }

    pub(crate) fn from_counts([requests, input_tokens, output_tokens]: [u64; 3]) -> Self {
        Self { requests, input_tokens, output_tokens }
    }

    pub(super) fn counts(self) -> [u64; 3] {
        [self.requests, self.input_tokens, self.output_tokens]
    }

    pub(super) fn requests_and_tokens(self) -> [u64; 2] {
        [self.requests, self.tokens()]
    }

    pub(super) fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Subtracts `other`, and stops at 0 in each unit.
    #[doc(hidden)]
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub(super) fn at_most(self, other: Self) -> Self {
        self.combine(other, u64::min)
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            input_tokens: operation(self.input_tokens, other.input_tokens),
            output_tokens: operation(self.output_tokens, other.output_tokens),
        }
    }
}
