//! Checks that each term has at most one leader, that no node's term decreases, and that neither a rejoining
//! follower nor a clock jump causes an election. Also measures failover times.

use std::collections::BTreeMap;

use serde::Serialize;

use super::CheckResult;
use crate::history::{Call, Event, Fault, FaultKind, FaultStatus, Observation, Operation, Outcome};

/// The time from killing the leader until one surviving node acknowledges a write that started after the
/// kill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Failover {
    /// When the leader was killed.
    pub killed_at_us: u64,
    /// The name of the killed leader.
    pub killed: String,
    /// The name of the surviving node that received the writes.
    pub asked: String,
    /// The failover time, or `None` if no write was acknowledged before the killed node restarted.
    pub took_us: Option<u64>,
}

/// The period in which the leader must not change. It starts when a follower is partitioned, and ends shortly
/// after that follower has rejoined.
struct PartitionWindow<'a> {
    cut: &'a str,
    from_us: u64,
    to_us: u64,
}

/// Checks that leader and term stay unchanged while a follower is partitioned and rejoins. The partitioned
/// follower must agree only after it has rejoined.
pub(super) fn check_leader_stability(
    events: &[Event],
    operations: &[Operation],
    judgement: &mut CheckResult,
) {
    let statuses: Vec<_> = operations.iter().filter_map(|op| Some((op, reported_leader(op)?))).collect();
    for window in partition_windows(events) {
        let before = statuses.iter().rfind(|(op, (leader, _))| {
            end_time_us(op) < window.from_us && op.node != window.cut && leader.is_some()
        });
        let Some((first, (leader, term))) = before else {
            judgement.doubts.push(format!("no node reported a leader before {} was partitioned", window.cut));
            continue;
        };
        let inside = |op: &Operation| op.invoked_us >= window.from_us && end_time_us(op) <= window.to_us;
        let is_unchanged =
            |seen: &(Option<&str>, u64)| seen.1 == *term && (seen.0.is_none() || seen.0 == *leader);
        let deposed =
            statuses.iter().find(|(op, seen)| inside(op) && op.node != window.cut && !is_unchanged(seen));
        // The rejoined follower must report the original leader in its last status response.
        let returned = statuses.iter().rfind(|(op, _)| inside(op) && op.node == window.cut);
        let deposed = deposed.or_else(|| returned.filter(|(_, seen)| seen.1 != *term || seen.0 != *leader));
        if let Some((op, (now, now_term))) = deposed {
            let text = format!(
                "{} led in term {term} before {} was partitioned; {} then reported leader {}, term {now_term}",
                leader.unwrap_or("none"),
                window.cut,
                op.node,
                now.unwrap_or("none"),
            );
            judgement.add_violation("a returning follower deposed the leader", text, vec![first, op]);
        }
        if !statuses.iter().any(|(op, _)| inside(op) && op.node != window.cut) || returned.is_none() {
            judgement
                .doubts
                .push(format!("status responses are missing for the partition of {}", window.cut));
        }
    }
}

/// Checks Raft's election safety: all nodes report the same leader for a given term.
pub(super) fn check_one_leader_per_term(operations: &[Operation], judgement: &mut CheckResult) {
    let mut leaders: BTreeMap<u64, (u64, &Operation)> = BTreeMap::new();
    for operation in operations {
        let Outcome::Ok { seen: Observation::Leader { id: Some(id), term, .. } } = operation.outcome else {
            continue;
        };
        let (first, by) = *leaders.entry(term).or_insert((id, operation));
        if first != id {
            let text = format!("node {first} leads in term {term}, and so does node {id}");
            judgement.add_violation("a term has two leaders", text, vec![by, operation]);
        }
    }
}

/// Checks that no node reports a lower term than it has reported before, also after a restart. A node that
/// forgets its term can vote twice in that term, which rarely has an effect that clients could observe.
///
/// A reported term is durable, because openraft waits for a vote to be saved before it publishes its metrics.
pub(super) fn check_terms_never_decrease(operations: &[Operation], judgement: &mut CheckResult) {
    let mut highest_terms: BTreeMap<&str, (u64, &Operation)> = BTreeMap::new();
    for operation in operations {
        // A starting node reports term 0 until Raft has loaded its vote.
        let Some((_, term @ 1..)) = reported_leader(operation) else { continue };
        let (highest, earlier) = *highest_terms.entry(&operation.node).or_insert((term, operation));
        let has_decreased = term < highest && end_time_us(earlier) < operation.invoked_us;
        if has_decreased {
            let text = format!("{} reported term {highest}, and later term {term}", operation.node);
            judgement.add_violation("a node's term decreased", text, vec![earlier, operation]);
        }
        // Continuing from the lower term reports each decrease only once.
        if has_decreased || term > highest {
            highest_terms.insert(&operation.node, (term, operation));
        }
    }
}

/// Checks that clock jumps do not change the term. Skipped if the run has other faults, membership changes or
/// leadership transfers.
pub(super) fn check_clocks(events: &[Event], operations: &[Operation], judgement: &mut CheckResult) {
    let mut first_us = None;
    for (at_us, fault) in fault_events(events) {
        match fault.kind {
            FaultKind::ClockOff => first_us = first_us.or(Some(at_us)),
            FaultKind::ClockRight | FaultKind::Start | FaultKind::Serves => {}
            _ => return,
        }
    }
    let Some(first_us) = first_us else { return };
    if operations.iter().any(|op| matches!(op.call, Call::Change(_))) {
        return;
    }
    let statuses: Vec<_> = operations.iter().filter_map(|op| Some((op, reported_leader(op)?))).collect();
    let before = statuses.iter().rfind(|(op, (leader, _))| end_time_us(op) < first_us && leader.is_some());
    let Some((first, (_, term))) = before else {
        judgement.doubts.push("no node reported a leader before the first clock jump".to_owned());
        return;
    };
    if let Some((op, (_, now_term))) =
        statuses.iter().find(|(op, seen)| op.invoked_us >= first_us && seen.1 != *term)
    {
        let text =
            format!("the term was {term} before the first clock jump, then {} reported {now_term}", op.node);
        judgement.add_violation("a clock jump caused an election", text, vec![first, op]);
    }
}

/// Returns the failover time for each kill and each surviving node.
pub fn failovers(events: &[Event], operations: &[Operation], nodes: &[String]) -> Vec<Failover> {
    let mut failovers = Vec::new();
    for (at_us, fault) in fault_events(events) {
        if fault.kind != FaultKind::Kill || fault.status != FaultStatus::Installed {
            continue;
        }
        let until_us = fault_events(events)
            .find(|(start_us, start)| {
                start.kind == FaultKind::Start && *start_us > at_us && start.nodes == fault.nodes
            })
            .map_or(u64::MAX, |(start_us, _)| start_us);
        for node in nodes.iter().filter(|node| !fault.nodes.contains(node)) {
            let acknowledged = operations
                .iter()
                .filter(|op| {
                    op.node == *node && op.call.is_write() && matches!(op.outcome, Outcome::Ok { .. })
                })
                .filter(|op| op.invoked_us >= at_us && end_time_us(op) <= until_us)
                .map(end_time_us)
                .min();
            failovers.push(Failover {
                killed_at_us: at_us,
                killed: fault.nodes.join(", "),
                asked: node.clone(),
                took_us: acknowledged.map(|end_us| end_us - at_us),
            });
        }
    }
    failovers
}

fn partition_windows(events: &[Event]) -> Vec<PartitionWindow<'_>> {
    let mut partition_windows = Vec::new();
    let mut open: Option<(&str, u64)> = None;
    for (at_us, fault) in fault_events(events) {
        match (fault.kind, fault.nodes.first()) {
            (FaultKind::Cut, Some(cut)) => open = Some((cut, at_us)),
            (FaultKind::Settled, _) => {
                partition_windows.extend(open.take().map(|(cut, from_us)| PartitionWindow {
                    cut,
                    from_us,
                    to_us: at_us,
                }));
            }
            _ => {}
        }
    }
    // If the history never records that the partitioned follower caught up, extend its window to the end of
    // the run.
    partition_windows.extend(open.map(|(cut, from_us)| PartitionWindow { cut, from_us, to_us: u64::MAX }));
    partition_windows
}

fn fault_events(events: &[Event]) -> impl Iterator<Item = (u64, &Fault)> {
    events.iter().filter_map(|event| match event {
        Event::Fault { at_us, fault } => Some((*at_us, fault)),
        _ => None,
    })
}

fn reported_leader(operation: &Operation) -> Option<(Option<&str>, u64)> {
    match (&operation.call, &operation.outcome) {
        (Call::Status, Outcome::Ok { seen: Observation::Leader { leader, term, .. } }) => {
            Some((leader.as_deref(), *term))
        }
        _ => None,
    }
}

fn end_time_us(operation: &Operation) -> u64 {
    operation.ended_us.unwrap_or(u64::MAX)
}
