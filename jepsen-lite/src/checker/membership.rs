//! Checks that acknowledged membership changes take effect, rejected changes do not, and no node id is
//! reused.
//!
//! One client makes all changes sequentially. After each acknowledgement it reads the member list from the
//! same node, with no new fault in between. At the end, every member must report the initial members with all
//! acknowledged changes applied. A change with an unknown outcome may or may not be applied.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckResult, FINAL_CLIENT, MEMBERSHIP_CLIENT, Requirements};
use crate::history::{Call, Change, Member, Observation, Operation, Outcome};

type Members = BTreeMap<u64, Member>;

const RULE_CHANGE_NOT_APPLIED: &str = "an acknowledged change is not in effect";
const RULE_MEMBERS_DIFFER: &str = "the members are not those that were acknowledged";

/// The membership that results from applying the recorded changes to the initial members.
#[derive(Default)]
struct ExpectedMembership {
    members: Members,
    /// The ids of members whose removal has an unknown outcome.
    maybe_removed: BTreeSet<u64>,
    /// The ids of members whose promotion has an unknown outcome.
    maybe_voters: BTreeSet<u64>,
    /// The names of nodes whose addition has an unknown outcome, so that their ids are unknown.
    maybe_added: BTreeSet<String>,
}

pub(super) fn check_membership_history(
    operations: &[Operation],
    requirements: &Requirements,
    judgement: &mut CheckResult,
) {
    let changing: Vec<&Operation> =
        operations.iter().filter(|operation| operation.client == MEMBERSHIP_CLIENT).collect();
    let mut expected = ExpectedMembership::default();
    let mut used: BTreeMap<u64, &Operation> = BTreeMap::new();
    let mut changes = 0;
    if let Some((first, members)) =
        changing.first().and_then(|first| Some((*first, reported_members(first)?)))
    {
        expected.members.clone_from(members);
        used.extend(members.keys().map(|id| (*id, first)));
    }
    for (at, operation) in changing.iter().enumerate() {
        let Call::Change(change) = &operation.call else { continue };
        if let Outcome::Ok { seen: Observation::Node { id } } = operation.outcome {
            changes += 1;
            let is_new = matches!(change, Change::Add { .. } | Change::Replace { .. });
            if let Some(before) = used.insert(id, operation).filter(|_| is_new) {
                let text = format!("a new node received the id {id}, which was used before");
                judgement.add_violation("an id is used twice", text, vec![before, operation]);
            }
            if let Some(next) = changing.get(at + 1)
                && next.node == operation.node
                && let Some(members) = reported_members(next)
                && !reflects_change(members, change, id, &operation.node)
            {
                let text = format!("{} acknowledged {change:?}, and then reported: {members:?}", next.node);
                judgement.add_violation(RULE_CHANGE_NOT_APPLIED, text, vec![operation, next]);
            }
        }
        expected.apply_change(change, &operation.outcome);
    }
    if changes < requirements.changes_min {
        judgement.doubts.push(format!(
            "only {changes} membership changes were acknowledged; {} are required",
            requirements.changes_min
        ));
    }
    check_unique_ids(operations, judgement);
    let last = final_member_reads(operations);
    if last.is_empty() {
        judgement.doubts.push("no node reported the final membership".to_owned());
    }
    for operation in last.into_values() {
        let Some(members) = reported_members(operation) else { continue };
        if let Some(mismatch) = expected.describe_mismatch(members) {
            let text = format!("{} reports the final members {members:?}; {mismatch}", operation.node);
            judgement.add_violation(RULE_MEMBERS_DIFFER, text, vec![operation]);
        }
    }
}

/// Returns the member names from the last member list read at the end of the run.
pub(super) fn final_member_names(operations: &[Operation]) -> Vec<String> {
    let last = final_member_reads(operations).into_values().max_by_key(|operation| operation.invoked_us);
    let members = last.and_then(reported_members);
    members.into_iter().flatten().map(|(_, member)| member.name.clone()).collect()
}

/// Returns the final read of the member list for each node.
fn final_member_reads(operations: &[Operation]) -> BTreeMap<&str, &Operation> {
    let reads = operations
        .iter()
        .filter(|operation| operation.client == FINAL_CLIENT && reported_members(operation).is_some());
    reads.map(|operation| (operation.node.as_str(), operation)).collect()
}

fn reported_members(operation: &Operation) -> Option<&Members> {
    match &operation.outcome {
        Outcome::Ok { seen: Observation::Members { members } } => Some(members),
        _ => None,
    }
}

/// Returns whether the member list reported by `node` reflects `change`, which concerned the member `id`.
fn reflects_change(members: &Members, change: &Change, id: u64, node: &str) -> bool {
    match change {
        Change::Add { name, .. } => members.get(&id).is_some_and(|member| member.name == *name),
        Change::Promote { .. } => members.get(&id).is_some_and(|member| member.voter),
        // A removed node may still list itself, because it no longer receives log entries.
        Change::Remove { .. } => members.get(&id).is_none_or(|member| member.name == node),
        Change::Replace { name, dead } => {
            members.get(&id).is_some_and(|member| member.name == *name) && !members.contains_key(dead)
        }
        // A leadership transfer cannot be verified, because another node may have become leader since.
        Change::Transfer { .. } => true,
    }
}

fn check_unique_ids(operations: &[Operation], judgement: &mut CheckResult) {
    let mut names: BTreeMap<u64, (&str, &Operation)> = BTreeMap::new();
    for operation in operations {
        for (id, member) in reported_members(operation).into_iter().flatten() {
            let (name, first) = *names.entry(*id).or_insert((&member.name, operation));
            if name != member.name {
                let text = format!("node {id} is `{name}` and `{}`", member.name);
                judgement.add_violation("an id is used twice", text, vec![first, operation]);
            }
        }
    }
}

impl ExpectedMembership {
    fn apply_change(&mut self, change: &Change, outcome: &Outcome) {
        let id = match outcome {
            Outcome::Ok { seen: Observation::Node { id } } => Some(*id),
            _ => None,
        };
        let unknown = matches!(outcome, Outcome::Unknown { .. });
        match (change, id) {
            (Change::Add { name, learner }, Some(id)) => self.add_member(id, name, !learner),
            (Change::Replace { name, dead }, Some(id)) => {
                self.remove_member(*dead);
                self.add_member(id, name, true);
            }
            (Change::Promote { id }, Some(_)) => {
                if let Some(member) = self.members.get_mut(id) {
                    member.voter = true;
                }
            }
            (Change::Remove { id }, Some(_)) => self.remove_member(*id),
            // A 404 on a retry shows that the earlier removal with an unknown outcome succeeded.
            (Change::Remove { id }, None)
                if self.maybe_removed.contains(id)
                    && matches!(outcome, Outcome::Fail { status: Some(404), .. }) =>
            {
                self.remove_member(*id);
            }
            (Change::Add { name, .. }, None) if unknown => {
                self.maybe_added.insert(name.clone());
            }
            (Change::Replace { name, dead }, None) => {
                self.maybe_added.insert(name.clone());
                self.maybe_removed.insert(*dead);
            }
            (Change::Promote { id }, None) if unknown => {
                self.maybe_voters.insert(*id);
            }
            (Change::Remove { id }, None) if unknown => {
                self.maybe_removed.insert(*id);
            }
            (Change::Transfer { .. }, _)
            | (Change::Add { .. } | Change::Promote { .. } | Change::Remove { .. }, None) => {}
        }
    }

    fn add_member(&mut self, id: u64, name: &str, voter: bool) {
        self.maybe_added.remove(name);
        self.members.insert(id, Member { name: name.to_owned(), voter });
    }

    fn remove_member(&mut self, id: u64) {
        self.maybe_removed.remove(&id);
        self.members.remove(&id);
    }

    /// Describes how `members` differs from the expected membership, or returns `None` if it matches.
    fn describe_mismatch(&self, members: &Members) -> Option<String> {
        let lost =
            self.members.keys().find(|id| !members.contains_key(id) && !self.maybe_removed.contains(id));
        if let Some(id) = lost {
            return Some(format!("node {id} was never removed"));
        }
        members.iter().find_map(|(id, member)| match self.members.get(id) {
            None if self.maybe_added.contains(&member.name) => None,
            None => Some(format!("node {id} was removed, or never added")),
            Some(expected) if expected.voter && !member.voter => Some(format!("node {id} should be a voter")),
            Some(expected) if member.voter && !expected.voter && !self.maybe_voters.contains(id) => {
                Some(format!("node {id} is a voter but was never promoted"))
            }
            Some(_) => None,
        })
    }
}
