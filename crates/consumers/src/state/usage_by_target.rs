//! Records and reads the [usage by target](super::target_usage).

use super::{
    ConsumerState,
    amounts::Amounts,
    catalog::Catalog,
    change::Receipt,
    consumer::ConsumerId,
    target_usage::{BatchWithTargets, PricedTokens, UsageTarget},
};
use crate::period::Period;

/// The service and the model of the usage that was recorded without a target.
const UNKNOWN_TARGET: &str = "(unknown)";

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
        for (target, counts) in self.ledger.additions.targets.used(consumer, period) {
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
                self.catalog.ledger.additions.targets.add(hour, &target, &usage);
            }
        }
        self.revision += 1;
        Receipt { revision: self.revision, ..Receipt::default() }
    }
}
