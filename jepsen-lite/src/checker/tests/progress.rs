//! Tests the rule that a healthy majority keeps acknowledging writes during an impairment.

use super::*;

const NO_PROGRESS_RULE: &str = "a healthy majority makes no progress";

/// Builds and checks a history of a link or disk fault during which node n1 must keep acknowledging writes.
/// Each character of `script` is one event:
/// - `+`: an acknowledged write at n1
/// - `?`: a write with an unknown outcome
/// - `2`: an acknowledged write at n2
/// - `d`: a document update with an unknown outcome
/// - `.`: a pause of 20 s
/// - `|`: the end of the fault
fn check_script(script: &str) -> CheckResult {
    let mut history = History::default();
    history.record_fault(FaultKind::Impair, "n1");
    for step in script.chars() {
        match step {
            '+' => history.record_call(PROGRESS_CLIENT, "n1", register_call("a", "1"), ok()),
            '?' => history.record_call(PROGRESS_CLIENT, "n1", register_call("a", "1"), unknown_outcome()),
            '2' => history.record_call(PROGRESS_CLIENT, "n2", register_call("a", "1"), ok()),
            'd' => history.record_call(PROGRESS_CLIENT, "n1", put_config("marker-1", 0), unknown_outcome()),
            '.' => history.clock_us += 20_000_000,
            _ => history.record_fault(FaultKind::Repair, "n1"),
        }
    }
    let mut judgement = CheckResult::default();
    crate::checker::progress::check_write_availability(
        &history.events,
        &history::operations(&history.events),
        &mut judgement,
    );
    judgement
}

#[test]
fn writes_that_resume_before_the_timeout_count_as_progress() {
    assert_valid(&check_script("?.+++.?+++|"));
}

#[test]
fn writes_after_the_fault_ends_or_on_another_node_do_not_count_as_progress() {
    assert_violates(&check_script("?|+++"), NO_PROGRESS_RULE);
    assert_violates(&check_script("222|"), NO_PROGRESS_RULE);
}

#[test]
fn isolated_successful_writes_do_not_count_as_progress() {
    assert_violates(&check_script("++?++?++|"), NO_PROGRESS_RULE);
}

#[test]
fn a_stall_is_reported_wherever_it_occurs() {
    for script in ["..+++|", "+++.?.+++|", "+++?|"] {
        assert_violates(&check_script(script), NO_PROGRESS_RULE);
    }
}

#[test]
fn a_large_document_must_be_acknowledged() {
    assert_violates(&check_script("d+++|"), NO_PROGRESS_RULE);
}
