//! Checks the registry for lost or unexpected writes when each instance id has a single, sequential writer.
//!
//! An instance must be in the state left by its last acknowledged write, or by any write with an unknown
//! outcome, which may take effect arbitrarily late. Every read, heartbeat and removal must be consistent with
//! one of these states.

use std::collections::BTreeMap;

use super::{CheckResult, FINAL_CLIENT, Requirements};
use crate::history::{Call, Observation, Operation, Outcome};

/// The states that one instance id may be in, according to the history so far.
#[derive(Default)]
struct PossibleInstanceStates<'a> {
    /// The content after the last acknowledged write, or `None` if the instance is absent.
    acknowledged: Option<&'a str>,
    acknowledged_by: Option<&'a Operation>,
    /// The writes with an unknown outcome, each with the content that it would leave.
    pending: Vec<(Option<&'a str>, &'a Operation)>,
    /// All contents ever sent for this id, including invalid and unacknowledged ones.
    sent: Vec<(&'a str, &'a Operation)>,
    busy_until_us: u64,
    /// Set after the first violation for this id, to suppress follow-up violations.
    has_violation: bool,
}

/// The instances that one node returned at the end of the run.
struct FinalRead<'a> {
    operation: &'a Operation,
    index: u64,
    instances: &'a BTreeMap<String, String>,
}

pub(super) fn check_registry_history(
    operations: &[Operation],
    requirements: &Requirements,
    judgement: &mut CheckResult,
) {
    let mut states_by_id: BTreeMap<&str, PossibleInstanceStates<'_>> = BTreeMap::new();
    for operation in operations {
        let Some(id) = operation.call.instance() else { continue };
        let states = states_by_id.entry(id).or_default();
        if operation.invoked_us < states.busy_until_us {
            judgement
                .doubts
                .push(format!("`{id}` was written by two clients concurrently: the harness is broken"));
        }
        states.busy_until_us = operation.ended_us.unwrap_or(u64::MAX);
        states.apply_operation(id, operation, judgement);
    }
    let reads = final_reads(operations, requirements, judgement);
    for read in &reads {
        for (id, states) in &mut states_by_id {
            states.check_final_read(id, read, judgement);
        }
        for id in read.instances.keys().filter(|id| !states_by_id.contains_key(id.as_str())) {
            let text = format!("{} has `{id}`, which no client wrote", read.operation.node);
            judgement.add_violation("data appears that no client wrote", text, vec![]);
        }
    }
    for (id, states) in states_by_id.iter().filter(|(_, states)| !states.has_violation) {
        check_nodes_agree_on_instance(id, states, &reads, judgement);
    }
}

impl<'a> PossibleInstanceStates<'a> {
    fn may_have_content(&self, content: Option<&str>) -> bool {
        self.acknowledged == content || self.pending.iter().any(|(pending, _)| *pending == content)
    }

    fn may_exist(&self) -> bool {
        self.acknowledged.is_some() || self.pending.iter().any(|(pending, _)| pending.is_some())
    }

    fn apply_operation(&mut self, id: &str, operation: &'a Operation, judgement: &mut CheckResult) {
        match (&operation.call, &operation.outcome) {
            (Call::Register { content, flaw: Some(flaw), .. }, outcome) => {
                self.sent.push((content, operation));
                if matches!(outcome, Outcome::Ok { .. }) {
                    let text = format!("`{id}` was acknowledged although {flaw}");
                    judgement.add_violation("an invalid write is acknowledged", text, vec![operation]);
                }
            }
            (Call::Register { content, .. }, outcome) => {
                self.sent.push((content, operation));
                match outcome {
                    Outcome::Ok { .. } => self.record_acknowledged_write(Some(content), operation),
                    Outcome::Unknown { .. } => self.pending.push((Some(content), operation)),
                    Outcome::Fail { .. } => {}
                }
            }
            (Call::Deregister { .. }, Outcome::Unknown { .. }) => self.pending.push((None, operation)),
            (Call::Deregister { .. }, Outcome::Ok { .. }) => {
                self.report_if_inconsistent(self.may_exist(), id, operation, judgement);
                self.record_acknowledged_write(None, operation);
            }
            (Call::Heartbeat { .. }, Outcome::Ok { .. }) => {
                self.report_if_inconsistent(self.may_exist(), id, operation, judgement);
            }
            (Call::Get { .. }, Outcome::Ok { seen: Observation::Instance { content, .. } }) => {
                self.report_if_inconsistent(self.may_have_content(Some(content)), id, operation, judgement);
            }
            (_, Outcome::Fail { status: Some(404), .. }) => {
                self.report_if_inconsistent(self.may_have_content(None), id, operation, judgement);
            }
            _ => {}
        }
    }

    fn record_acknowledged_write(&mut self, content: Option<&'a str>, operation: &'a Operation) {
        self.acknowledged = content;
        self.acknowledged_by = Some(operation);
    }

    /// Reports a violation unless the response is consistent with a possible state of the instance.
    fn report_if_inconsistent(
        &mut self,
        fits: bool,
        id: &str,
        operation: &'a Operation,
        judgement: &mut CheckResult,
    ) {
        if fits || self.has_violation {
            return;
        }
        self.has_violation = true;
        let text =
            format!("`{id}` on {}: the response does not fit what was acknowledged before", operation.node);
        let operations = self.acknowledged_by.into_iter().chain([operation]).collect();
        judgement.add_violation("a response contradicts an acknowledgement", text, operations);
    }

    fn check_final_read(&mut self, id: &str, read: &FinalRead<'a>, judgement: &mut CheckResult) {
        let seen = read.instances.get(id).map(String::as_str);
        if self.has_violation || self.may_have_content(seen) {
            return;
        }
        self.has_violation = true;
        let node = &read.operation.node;
        let sent: Vec<_> = self.sent.iter().filter(|(sent, _)| Some(*sent) == seen).collect();
        let was_acknowledged = sent.iter().any(|(_, op)| matches!(op.outcome, Outcome::Ok { .. }));
        let (rule, text) = match seen {
            None => ("an acknowledged registration is missing", format!("{node} does not have `{id}`")),
            Some(_) if sent.is_empty() => (
                "data appears that no client wrote",
                format!("{node} has `{id}` with a content that no client sent"),
            ),
            Some(_) if !was_acknowledged => {
                ("a refused write appears", format!("{node} has `{id}` with the content of a refused write"))
            }
            Some(_) if self.acknowledged.is_none() => {
                ("an acknowledged removal is undone", format!("{node} still has `{id}`"))
            }
            Some(_) => ("an acknowledged registration is undone", format!("{node} has an old `{id}`")),
        };
        let sent = sent.into_iter().map(|(_, operation)| *operation);
        let mut operations: Vec<_> = sent.chain(self.acknowledged_by).collect();
        operations.dedup_by_key(|operation| operation.op);
        judgement.add_violation(rule, text, operations);
    }
}

/// Checks that all nodes end with the same state of an instance, even if a write had an unknown outcome.
fn check_nodes_agree_on_instance(
    id: &str,
    states: &PossibleInstanceStates<'_>,
    reads: &[FinalRead<'_>],
    judgement: &mut CheckResult,
) {
    let Some((first, rest)) = reads.split_first() else { return };
    let Some(other) = rest.iter().find(|read| read.instances.get(id) != first.instances.get(id)) else {
        return;
    };
    let verb = |read: &FinalRead<'_>| if read.instances.contains_key(id) { "has" } else { "does not have" };
    let text = format!(
        "{} {} `{id}`, {} {} it, or not with the same content",
        first.operation.node,
        verb(first),
        other.operation.node,
        verb(other)
    );
    let operations =
        states.pending.iter().map(|(_, operation)| *operation).chain(states.acknowledged_by).collect();
    judgement.add_violation("nodes disagree at the end", text, operations);
}

/// Returns the last linearizable read and the last stale read of every node. A missing read makes the run
/// inconclusive. An outdated stale read is reported as a lagging node and left out, so that it does not also
/// count as a lost write.
fn final_reads<'a>(
    operations: &'a [Operation],
    requirements: &Requirements,
    judgement: &mut CheckResult,
) -> Vec<FinalRead<'a>> {
    let mut reads = BTreeMap::new();
    for operation in operations.iter().filter(|operation| operation.client == FINAL_CLIENT) {
        if let (Call::List { stale }, Outcome::Ok { seen: Observation::Instances { index, instances } }) =
            (&operation.call, &operation.outcome)
        {
            let read = FinalRead { operation, index: *index, instances };
            reads.insert((&*operation.node, *stale), read);
        }
    }
    for node in &requirements.nodes {
        for stale in [false, true] {
            if !reads.contains_key(&(node.as_str(), stale)) {
                judgement.doubts.push(format!("{node} could not be read at the end (stale: {stale})"));
            }
        }
    }
    let newest = reads.iter().filter(|((_, stale), _)| !stale).map(|(_, read)| read.index).max();
    reads.retain(|(node, stale), read| {
        let Some(newest) = newest.filter(|newest| *stale && read.index < *newest) else {
            // This read is not known to be outdated. Keep it, unless no linearizable read exists to compare
            // it with.
            return newest.is_some();
        };
        let text = format!("{node} ends at index {} and never reached index {newest}", read.index);
        judgement.add_violation("a node is behind at the end", text, vec![read.operation]);
        false
    });
    reads.into_values().collect()
}

impl Call {
    /// Returns the id of the instance that the call refers to, if any.
    pub(super) fn instance(&self) -> Option<&str> {
        match self {
            Self::Register { id, .. }
            | Self::Deregister { id }
            | Self::Heartbeat { id }
            | Self::HeartbeatEpoch { id, .. }
            | Self::DeregisterEpoch { id, .. }
            | Self::Get { id } => Some(id),
            Self::List { .. }
            | Self::Wait { .. }
            | Self::PutConfig { .. }
            | Self::GetConfig { .. }
            | Self::Status
            | Self::Serve
            | Self::Members
            | Self::Change(_)
            | Self::Renew { .. }
            | Self::Handshake { .. }
            | Self::Request => None,
        }
    }
}
