//! Applies changes of consumers, usage and bans, whose rules are in `gogate_consumers`.

use gogate_consumers::{
    ConsumerChange, ConsumerRefusal, ConsumerState, Removals, internal::BatchWithTargets,
};

use super::{
    command::{Outcome, Refusal},
    config::Documents,
    members::Members,
};

/// `removals` is `None` if the storage format does not remember deletions.
pub(super) fn apply(
    state: &mut ConsumerState,
    removals: Option<&mut Removals>,
    change: ConsumerChange,
    documents: &Documents,
    members: &Members,
) -> Outcome {
    let settled_document = documents.staged_version().is_none().then(|| documents.current_version());
    let result = match removals {
        // The sequence numbers of a removed node are discarded, so its repeated reports could not be recognized.
        _ if change.reporter().is_some_and(|reporter| !members.has(reporter.node)) => {
            Err(ConsumerRefusal::UnknownReporter)
        }
        Some(removals) => removals.apply(state, change, settled_document),
        None => state.apply(change, settled_document),
    };
    result.map_or_else(|refusal| Outcome::Refused(Refusal::Consumer(refusal)), Outcome::ConsumersChanged)
}

/// Records a batch with its targets. Like [`apply`], it refuses the batch of a removed node.
pub(super) fn record_usage(state: &mut ConsumerState, usage: BatchWithTargets, members: &Members) -> Outcome {
    if !members.has(usage.batch.report.reporter.node) {
        return Outcome::Refused(Refusal::Consumer(ConsumerRefusal::UnknownReporter));
    }
    Outcome::ConsumersChanged(state.record_with_targets(usage))
}
