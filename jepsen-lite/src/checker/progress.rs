//! Checks that a connected majority keeps acknowledging writes while links or disks are impaired (guarantee
//! P10 in docs/design/guarantees.md).

use std::time::Duration;

use super::{CheckResult, seconds};
use crate::history::{Call, Event, Fault, FaultKind, Operation};

/// The name of the test client whose writes show that the cluster is available. It has one registration in
/// flight at each node.
pub const PROGRESS_CLIENT: &str = "progress";

/// A node makes progress when it acknowledges this many writes in a row. A single write would also succeed between two
/// elections of a cluster that cannot keep a leader.
pub const WRITES_IN_A_ROW: usize = 3;

/// The maximum time without progress. It is generous, because it has to hold on a slow and busy machine.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn check_write_availability(
    events: &[Event],
    operations: &[Operation],
    judgement: &mut CheckResult,
) {
    let mut from_us = 0;
    for event in events {
        let Event::Fault { at_us, fault } = event else { continue };
        match fault.kind {
            FaultKind::Impair => from_us = *at_us,
            FaultKind::Repair => {
                let during = |write: &&Operation| {
                    write.client == PROGRESS_CLIENT
                        && write.invoked_us >= from_us
                        && write.ended_us.is_some_and(|ended_us| ended_us <= *at_us)
                };
                let writes: Vec<_> = operations.iter().filter(during).collect();
                check_impairment(fault, from_us, &writes, judgement);
            }
            _ => {}
        }
    }
}

fn check_impairment(fault: &Fault, from_us: u64, writes: &[&Operation], judgement: &mut CheckResult) {
    let name = &fault.note;
    let (documents, registrations): (Vec<&Operation>, Vec<_>) =
        writes.iter().partition(|write| matches!(write.call, Call::PutConfig { .. }));
    let (mut worst_us, mut stalled) = (0, Vec::new());
    for node in &fault.nodes {
        let own: Vec<_> = registrations.iter().copied().filter(|write| write.node == *node).collect();
        match longest_stall_us(from_us, &own) {
            Some(stall_us) if Duration::from_micros(stall_us) <= PROGRESS_TIMEOUT => {
                worst_us = worst_us.max(stall_us);
            }
            _ => {
                let acknowledged = own.iter().filter(|write| write.outcome.is_ok()).count();
                stalled.push(format!("{node} acknowledged {acknowledged} of {} writes", own.len()));
            }
        }
    }
    if !documents.is_empty() && !documents.iter().any(|write| write.outcome.is_ok()) {
        stalled.push("the large document was not acknowledged".to_owned());
    }
    if stalled.is_empty() {
        let worst = seconds(worst_us);
        judgement
            .figures
            .push(format!("{name}: {WRITES_IN_A_ROW} writes in a row after at most {worst:.1} s"));
    } else {
        judgement.figures.push(format!("{name}: no progress within {} s", PROGRESS_TIMEOUT.as_secs()));
        let text = format!("{name}: {}", stalled.join(", "));
        let failed = writes.iter().copied().rfind(|write| !write.outcome.is_ok());
        judgement.add_violation("a healthy majority makes no progress", text, Vec::from_iter(failed));
    }
}

/// Returns the longest time since `from_us` that one node needed to acknowledge [`WRITES_IN_A_ROW`]
/// consecutive writes. Returns `None` if the node was still stalled at the end.
fn longest_stall_us(from_us: u64, writes: &[&Operation]) -> Option<u64> {
    let (mut in_a_row, mut progress_us, mut longest_us) = (0, from_us, 0);
    for write in writes {
        in_a_row = if write.outcome.is_ok() { in_a_row + 1 } else { 0 };
        if in_a_row >= WRITES_IN_A_ROW {
            let ended_us = write.ended_us?;
            longest_us = longest_us.max(ended_us - progress_us);
            progress_us = ended_us;
        }
    }
    (in_a_row >= WRITES_IN_A_ROW).then_some(longest_us)
}
