//! Checks that concurrently written instances are linearizable and that their epochs increase.
//!
//! Each instance is checked separately, and a list counts as a read of every instance. Clients never send the
//! same content twice, so epochs and contents must correspond one to one. A later registration must have a
//! higher epoch, and no response may revert to a lower epoch.

use std::{collections::BTreeMap, time::Duration};

use super::{CheckResult, FINAL_CLIENT};
use crate::{
    history::{Call, Observation, Operation, Outcome},
    linearizability::{self, Interval, Limits, PartialLinearization, SearchResult},
    model::{InstanceModel, InstanceOperation},
};

/// Time limit of the linearizability search for one instance.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of operations reported from the end of a partial linearization.
const PRINTED_OPERATIONS_MAX: usize = 12;

/// All operations on one instance.
#[derive(Default)]
struct InstanceHistory<'a> {
    model: InstanceModel,
    history: Vec<Interval<InstanceOperation>>,
    operations: Vec<&'a Operation>,
}

pub(super) fn check_registry_linearizability(operations: &[Operation], judgement: &mut CheckResult) {
    for (id, entry) in &group_by_instance(operations) {
        entry.check(id, judgement);
        check_epochs(id, &entry.operations, judgement);
    }
    check_final_agreement(operations, judgement);
}

fn group_by_instance(operations: &[Operation]) -> BTreeMap<&str, InstanceHistory<'_>> {
    let mut histories: BTreeMap<&str, InstanceHistory<'_>> = BTreeMap::new();
    for operation in operations {
        if let Some(id) = operation.call.instance() {
            histories.entry(id).or_default();
        }
    }
    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (Call::List { stale: false }, Outcome::Ok { seen: Observation::Instances { instances, .. } }) => {
                for (id, entry) in &mut histories {
                    entry.record(InstanceOperation::Get(instances.get(*id).cloned()), operation);
                }
            }
            (call, outcome) => {
                let done = call.instance().zip(to_model_operation(call, outcome));
                if let Some((id, done)) = done
                    && let Some(entry) = histories.get_mut(id)
                {
                    entry.record(done, operation);
                }
            }
        }
    }
    histories
}

/// Converts a call and its outcome to a model operation. Returns `None` if the call neither changed nor
/// observed the instance.
fn to_model_operation(call: &Call, outcome: &Outcome) -> Option<InstanceOperation> {
    let not_there = matches!(outcome, Outcome::Fail { status: Some(404), .. });
    let refused = matches!(outcome, Outcome::Fail { .. }) && !not_there;
    match (call, outcome) {
        _ if refused => None,
        (Call::Register { content, .. }, outcome) => {
            let created = match outcome {
                Outcome::Ok { seen: Observation::Registered { created, .. } } => Some(*created),
                _ => None,
            };
            Some(InstanceOperation::Register { content: content.clone(), created })
        }
        (Call::Deregister { .. }, outcome) => {
            let found = if matches!(outcome, Outcome::Ok { .. }) { Some(true) } else { None };
            Some(InstanceOperation::Deregister { found: found.or(not_there.then_some(false)) })
        }
        (Call::Get { .. }, Outcome::Ok { seen: Observation::Instance { content, .. } }) => {
            Some(InstanceOperation::Get(Some(content.clone())))
        }
        (Call::Get { .. }, Outcome::Fail { .. }) => Some(InstanceOperation::Get(None)),
        _ => None,
    }
}

impl<'a> InstanceHistory<'a> {
    fn record(&mut self, done: InstanceOperation, operation: &'a Operation) {
        if let InstanceOperation::Get(Some(content)) = &done {
            self.model.read(content);
        }
        let unknown = matches!(operation.outcome, Outcome::Unknown { .. });
        let returned = operation.ended_us.filter(|_| !unknown);
        self.history.push(Interval { operation: done, called: operation.invoked_us, returned });
        self.operations.push(operation);
    }

    fn check(&self, id: &str, judgement: &mut CheckResult) {
        match linearizability::search(&self.model, &self.history, Limits::with_timeout(SEARCH_TIMEOUT)) {
            SearchResult::Valid => {}
            SearchResult::Inconclusive(why) => {
                judgement.doubts.push(format!("the linearizability check of `{id}` is inconclusive: {why}"));
            }
            SearchResult::Violated(PartialLinearization { order, next }) => {
                let text = format!(
                    "of {} operations on `{id}`, at most {} can be linearized; the last of these, then those that cannot follow:",
                    self.history.len(),
                    order.len(),
                );
                let last = order.iter().skip(order.len().saturating_sub(PRINTED_OPERATIONS_MAX));
                let shown = last.chain(&next).map(|operation| self.operations[*operation]).collect();
                judgement.add_violation("not linearizable", text, shown);
            }
        }
    }
}

/// Returns the epoch and content hash from a successful registration or read.
fn observed_epoch(operation: &Operation) -> Option<(u64, &str)> {
    match (&operation.call, &operation.outcome) {
        (Call::Register { content, .. }, Outcome::Ok { seen: Observation::Registered { epoch, .. } })
        | (Call::Get { .. }, Outcome::Ok { seen: Observation::Instance { content, epoch } }) => {
            Some((*epoch, content))
        }
        _ => None,
    }
}

fn check_epochs(id: &str, operations: &[&Operation], judgement: &mut CheckResult) {
    let mut contents: BTreeMap<u64, (&str, &Operation)> = BTreeMap::new();
    let mut registered: BTreeMap<&str, (u64, &Operation)> = BTreeMap::new();
    let mut by_end: Vec<(&Operation, u64)> = Vec::new();
    for operation in operations {
        let Some((epoch, content)) = observed_epoch(operation) else { continue };
        let (once, by) = *registered.entry(content).or_insert((epoch, operation));
        if once != epoch {
            let text =
                format!("`{content}` of `{id}` was registered once, and has the epochs {once} and {epoch}");
            judgement.add_violation("a registration is applied twice", text, vec![by, operation]);
        }
        let (first, by) = *contents.entry(epoch).or_insert((content, operation));
        if first != content {
            let text = format!("epoch {epoch} of `{id}` is `{first}` and `{content}`");
            judgement.add_violation("an epoch has two contents", text, vec![by, operation]);
        }
        by_end.push((operation, epoch));
    }
    by_end.sort_by_key(|(operation, _)| operation.ended_us);
    let mut ended = by_end.iter().peekable();
    let mut highest: Option<(&Operation, u64)> = None;
    for operation in operations {
        let Some((epoch, _)) = observed_epoch(operation) else { continue };
        let before = |end: Option<u64>| end.is_some_and(|end| end < operation.invoked_us);
        while let Some((other, other_epoch)) = ended.next_if(|(other, _)| before(other.ended_us)) {
            if highest.is_none_or(|(_, highest)| highest < *other_epoch) {
                highest = Some((other, *other_epoch));
            }
        }
        let Some((by, known)) = highest else { continue };
        let is_new = matches!(operation.call, Call::Register { .. });
        if epoch < known || (is_new && epoch == known) {
            let text = format!("`{id}` had epoch {known}, and then {epoch}");
            judgement.add_violation("epochs do not increase", text, vec![by, operation]);
        }
    }
}

/// Checks that final stale reads at the same index return the same instances on all nodes.
fn check_final_agreement(operations: &[Operation], judgement: &mut CheckResult) {
    let mut last: BTreeMap<&str, (&BTreeMap<String, String>, u64, &Operation)> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| operation.client == FINAL_CLIENT) {
        if let (
            Call::List { stale: true },
            Outcome::Ok { seen: Observation::Instances { instances, index } },
        ) = (&operation.call, &operation.outcome)
        {
            last.insert(&operation.node, (instances, *index, operation));
        }
    }
    let mut last = last.into_values();
    let Some((instances, index, first)) = last.next() else { return };
    if let Some((_, _, other)) = last.find(|(others, other, _)| *other == index && *others != instances) {
        let text = format!("{} and {} have different instances at index {index}", first.node, other.node);
        judgement.add_violation("nodes disagree at the end", text, vec![first, other]);
    }
}
