//! Checks that a running node serves every proxied request, whatever happens to other nodes (guarantees P1,
//! P8 and P10 in docs/design/guarantees.md).

use super::{
    CheckResult,
    timeline::{self, FaultPeriod},
};
use crate::history::{Call, Event, FaultKind, Operation, Outcome};

/// Minimum number of successful requests for a conclusive run.
const SUCCESSFUL_REQUESTS_MIN: usize = 1000;

pub(super) fn check_proxied_requests(
    events: &[Event],
    operations: &[Operation],
    judgement: &mut CheckResult,
) {
    let fault_periods = timeline::fault_periods(events);
    let mut answered = 0;
    for request in operations.iter().filter(|operation| operation.call == Call::Request) {
        if matches!(request.outcome, Outcome::Ok { .. }) {
            answered += 1;
        } else if !fault_periods.iter().any(|one| explains_failure(one, request)) {
            let text = format!("{} was up, and a request through it failed", request.node);
            judgement.add_violation("a request is lost", text, vec![request]);
        }
    }
    if answered < SUCCESSFUL_REQUESTS_MIN {
        judgement
            .doubts
            .push(format!("only {answered} requests were answered; {SUCCESSFUL_REQUESTS_MIN} are needed"));
    }
}

/// Returns whether this fault had the request's node down or paused while the request was in flight.
fn explains_failure(period: &FaultPeriod<'_>, request: &Operation) -> bool {
    matches!(period.kind, FaultKind::Kill | FaultKind::Pause)
        && period.nodes.contains(&request.node)
        && period.from_us <= request.ended_us.unwrap_or(u64::MAX)
        && request.invoked_us <= period.to_us
}
