//! Applies changes of consumers, usage and bans, whose rules are in `gogate_consumers`.

use gogate_consumers::{ConsumerChange, ConsumerRefusal, ConsumerState};

use super::{
    command::{Outcome, Refusal},
    config::Documents,
    members::Members,
};

pub(super) fn apply(
    state: &mut ConsumerState,
    change: ConsumerChange,
    documents: &Documents,
    members: &Members,
) -> Outcome {
    let result = match change {
        // The sequence numbers of a removed node are discarded, so its repeated reports could not be recognized.
        ConsumerChange::Report(report) if !members.has(report.reporter.node) => {
            Err(ConsumerRefusal::UnknownReporter)
        }
        change => state.apply(change, documents.staged().is_none().then(|| documents.current_version())),
    };
    result.map_or_else(|refusal| Outcome::Refused(Refusal::Consumer(refusal)), Outcome::ConsumersChanged)
}
