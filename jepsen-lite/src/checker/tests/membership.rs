//! Tests the checker's rules for membership changes and election safety.

use super::*;
use crate::history::Member;

/// A member list as `(id, name, is_voter)` tuples.
type Members = &'static [(u64, &'static str, bool)];

const INITIAL_MEMBERS: Members = &[(1, "n1", true), (2, "n2", true), (3, "n3", true)];

impl History {
    fn record_member_list(&mut self, client: &str, node: &str, members: Members) {
        let member =
            |(id, name, voter): &(u64, &str, bool)| (*id, Member { name: (*name).to_owned(), voter: *voter });
        let members = members.iter().map(member).collect();
        self.record_call(client, node, Call::Members, ok_with(Observation::Members { members }));
    }

    fn change_members(&mut self, node: &str, change: Change, outcome: Outcome) {
        self.record_call(MEMBERSHIP_CLIENT, node, Call::Change(change), outcome);
    }

    #[track_caller]
    fn assert_violations_with_final_members(mut self, members: Members, expected: &[&str]) {
        self.record_member_list(FINAL_CLIENT, "n1", members);
        let judgement = check_workload(WorkloadKind::Membership, &self.events, &requirements());
        let rules: Vec<_> = judgement.violations.iter().map(|violation| violation.rule).collect();
        assert_eq!(rules, expected, "{:?}", judgement.violations);
    }
}

fn history_with_initial_members() -> History {
    let mut history = History::default();
    history.record_member_list(MEMBERSHIP_CLIENT, "n1", INITIAL_MEMBERS);
    history
}

fn ok_with_node_id(id: u64) -> Outcome {
    ok_with(Observation::Node { id })
}

fn add_member_change(name: &str) -> Change {
    Change::Add { name: name.to_owned(), learner: false }
}

fn replace_member_change(name: &str, dead: u64) -> Change {
    Change::Replace { name: name.to_owned(), dead }
}

#[test]
fn membership_that_reflects_all_acknowledged_changes_is_valid() {
    let mut history = history_with_initial_members();
    history.change_members("n1", add_member_change("n4"), ok_with_node_id(4));
    history.record_member_list(
        MEMBERSHIP_CLIENT,
        "n1",
        &[(1, "n1", true), (2, "n2", true), (3, "n3", true), (4, "n4", false)],
    );
    history.change_members("n2", Change::Promote { id: 4 }, ok_with_node_id(4));
    history.change_members("n3", Change::Remove { id: 3 }, ok_with_node_id(3));
    // The removed node still reports the old members, because it no longer receives log entries.
    history.record_member_list(MEMBERSHIP_CLIENT, "n3", INITIAL_MEMBERS);
    history.change_members("n1", replace_member_change("n2", 2), ok_with_node_id(5));
    history.change_members("n1", Change::Transfer { to: Some(4) }, ok_with_node_id(4));
    history.assert_violations_with_final_members(&[(1, "n1", true), (4, "n4", true), (5, "n2", true)], &[]);
}

#[test]
fn change_may_take_effect_after_an_unknown_outcome_but_not_after_a_rejection() {
    let left_open = || {
        let mut history = history_with_initial_members();
        history.change_members("n1", add_member_change("n4"), unknown_outcome());
        history.change_members("n1", Change::Remove { id: 3 }, unknown_outcome());
        history
    };
    left_open().assert_violations_with_final_members(INITIAL_MEMBERS, &[]);
    left_open()
        .assert_violations_with_final_members(&[(1, "n1", true), (2, "n2", true), (4, "n4", true)], &[]);

    let refused = || {
        let mut history = history_with_initial_members();
        history.change_members("n1", add_member_change("n4"), failed_outcome(503));
        history.change_members("n1", Change::Remove { id: 3 }, failed_outcome(409));
        history
    };
    let rule = "the members are not those that were acknowledged";
    refused().assert_violations_with_final_members(INITIAL_MEMBERS, &[]);
    refused().assert_violations_with_final_members(&[(1, "n1", true), (2, "n2", true)], &[rule]);
    refused().assert_violations_with_final_members(
        &[(1, "n1", true), (2, "n2", true), (3, "n3", true), (4, "n4", true)],
        &[rule],
    );
}

#[test]
fn removal_counts_as_applied_when_its_retry_returns_404() {
    let mut history = history_with_initial_members();
    history.change_members("n1", Change::Remove { id: 3 }, unknown_outcome());
    history.change_members("n1", Change::Remove { id: 3 }, failed_outcome(404));
    history.assert_violations_with_final_members(
        INITIAL_MEMBERS,
        &["the members are not those that were acknowledged"],
    );
}

#[test]
fn change_missing_on_the_node_that_acknowledged_it_is_a_violation() {
    let mut history = history_with_initial_members();
    history.change_members("n1", Change::Remove { id: 3 }, ok_with_node_id(3));
    history.record_member_list(MEMBERSHIP_CLIENT, "n1", INITIAL_MEMBERS);
    history.assert_violations_with_final_members(
        &[(1, "n1", true), (2, "n2", true)],
        &["an acknowledged change is not in effect"],
    );
}

#[test]
fn added_voter_that_ends_as_a_learner_is_a_violation() {
    let mut history = history_with_initial_members();
    history.change_members("n1", add_member_change("n4"), ok_with_node_id(4));
    let members = &[(1, "n1", true), (2, "n2", true), (3, "n3", true), (4, "n4", false)];
    history
        .assert_violations_with_final_members(members, &["the members are not those that were acknowledged"]);
}

#[test]
fn reused_node_id_is_a_violation() {
    let mut history = history_with_initial_members();
    history.change_members("n1", Change::Remove { id: 3 }, ok_with_node_id(3));
    history.change_members("n1", add_member_change("n3"), ok_with_node_id(3));
    history.assert_violations_with_final_members(INITIAL_MEMBERS, &["an id is used twice"]);
}

#[test]
fn two_leaders_in_one_term_are_a_violation() {
    let mut history = history_with_initial_members();
    history.record_leader_status("n1", Some("n1"), 3);
    history.record_leader_status("n2", None, 4);
    history.record_leader_status("n3", Some("n2"), 4);
    history.record_leader_status("n1", Some("n1"), 3);
    history.assert_violations_with_final_members(INITIAL_MEMBERS, &[]);
    let mut history = history_with_initial_members();
    history.record_leader_status("n1", Some("n1"), 3);
    history.record_leader_status("n3", Some("n2"), 3);
    history.assert_violations_with_final_members(INITIAL_MEMBERS, &["a term has two leaders"]);
}
