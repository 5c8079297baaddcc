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
        _ if change.reporter().is_some_and(|reporter| !may_report(reporter.node, state, members)) => {
            Err(ConsumerRefusal::UnknownReporter)
        }
        Some(removals) => removals.apply(state, change, settled_document),
        None => state.apply(change, settled_document),
    };
    result.map_or_else(|refusal| Outcome::Refused(Refusal::Consumer(refusal)), Outcome::ConsumersChanged)
}

/// Records a batch with its targets. Like [`apply`], it refuses the batch of a forgotten node.
pub(super) fn record_usage(state: &mut ConsumerState, usage: BatchWithTargets, members: &Members) -> Outcome {
    if !may_report(usage.batch.report.reporter.node, state, members) {
        return Outcome::Refused(Refusal::Consumer(ConsumerRefusal::UnknownReporter));
    }
    Outcome::ConsumersChanged(state.record_with_targets(usage))
}

/// Once the sequence numbers of a removed node are discarded, its repeated reports could not be recognized.
fn may_report(node: u64, state: &ConsumerState, members: &Members) -> bool {
    members.has(node) || (members.is_retired(node) && state.has_sequences_of(node))
}
