//! Checks a recorded history against gogate's guarantees. The verdict is a pure function of the history.
//!
//! Acknowledged writes must be visible, rejected writes must never appear, and the run must contain enough
//! writes and faults to be conclusive. An operation with an unknown outcome may or may not have taken effect,
//! so that no false violation is reported. Each submodule contains the rules for one workload or guarantee.
//! gogate's README lists the guarantees.
//!
//! `.ci/run` retries an inconclusive run if all of its doubts begin with "only" and a number, or end with
//! "had no effect".

mod budgets;
mod certificates;
mod contended;
mod documents;
mod leadership;
mod leases;
mod membership;
mod progress;
mod registry;
mod served;
mod start_first;
mod timeline;
mod traffic;
mod watches;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::{
    history::{self, Call, Change, Event, Fault, FaultKind, FaultStatus, Operation, Outcome},
    workload::WorkloadKind,
};

pub use leadership::{Failover, failovers};
pub use progress::{PROGRESS_CLIENT, PROGRESS_TIMEOUT, WRITES_IN_A_ROW};

/// The name of the client whose reads at the end of the run are compared with all writes.
pub const FINAL_CLIENT: &str = "final";

/// The name of the client that makes all membership changes, one at a time.
pub const MEMBERSHIP_CLIENT: &str = "members";

/// The minimum activity that a run needs to be conclusive.
#[derive(Debug, Clone)]
pub struct Requirements {
    /// The nodes that must have been read at the end of the run.
    pub nodes: Vec<String>,
    /// Minimum number of acknowledged membership changes.
    pub changes_min: usize,
    /// Minimum number of acknowledged writes.
    pub acknowledged_min: usize,
    /// The kinds of faults that count towards `faults_min`.
    pub faults: Vec<FaultKind>,
    /// Minimum number of faults that took effect.
    pub faults_min: usize,
    /// Whether every fault that was not skipped must have taken effect.
    pub all_must_take_effect: bool,
    /// Whether each node keeps its own disk throughout the run, and so must remember its term.
    pub keeps_disks: bool,
}

/// A violation of a guarantee, with its evidence.
#[derive(Debug, Clone, Serialize)]
pub struct Violation {
    /// A short name of the violated rule.
    pub rule: &'static str,
    /// A description of the observed behaviour.
    pub text: String,
    /// The operations that prove the violation.
    pub operations: Vec<Operation>,
}

/// The result of checking a history.
#[derive(Debug, Default, Serialize)]
pub struct CheckResult {
    pub violations: Vec<Violation>,
    /// The reasons why the run is inconclusive.
    pub doubts: Vec<String>,
    /// Human-readable measurements for the report.
    pub figures: Vec<String>,
    /// Operation counts by kind and outcome, with keys such as `register ok`.
    pub counts: BTreeMap<String, usize>,
    /// The number of acknowledged writes.
    pub acknowledged: usize,
    /// The number of faults of the required kinds that took effect.
    pub faults: usize,
}

/// The overall result of a run, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No violation was found, and the run had enough writes and faults.
    Valid,
    /// At least one guarantee was violated.
    Violated,
    /// No violation was found, but the run had too little activity or the harness failed.
    Inconclusive,
}

/// Checks a history in which each instance is written by a single client.
pub fn check(events: &[Event], requirements: &Requirements) -> CheckResult {
    check_with_rules(events, requirements, |operations, judgement| {
        registry::check_registry_history(operations, requirements, judgement);
        documents::check_document_history(operations, judgement);
        leadership::check_leader_stability(events, operations, judgement);
        progress::check_write_availability(events, operations, judgement);
    })
}

/// Checks the history of a rolling upgrade, which has both writes and proxied requests.
pub fn check_upgrade(events: &[Event], requirements: &Requirements) -> CheckResult {
    check_with_rules(events, requirements, |operations, judgement| {
        registry::check_registry_history(operations, requirements, judgement);
        documents::check_document_history(operations, judgement);
        traffic::check_proxied_requests(events, operations, judgement);
    })
}

/// Checks a history with the rules of the given workload.
pub fn check_workload(work: WorkloadKind, events: &[Event], requirements: &Requirements) -> CheckResult {
    check_with_rules(events, requirements, |operations, judgement| {
        let members = match work {
            WorkloadKind::Membership => membership::final_member_names(operations),
            _ => requirements.nodes.clone(),
        };
        match work {
            WorkloadKind::Registry => contended::check_registry_linearizability(operations, judgement),
            WorkloadKind::Leases => leases::check_instance_expiry(events, operations, judgement),
            WorkloadKind::Documents => {
                documents::check_document_history(operations, judgement);
                served::check(events, operations, judgement);
            }
            WorkloadKind::Traffic => {
                documents::check_document_history(operations, judgement);
                traffic::check_proxied_requests(events, operations, judgement);
            }
            WorkloadKind::Budgets => {
                documents::check_document_history(operations, judgement);
                budgets::check_rate_limit_usage(events, operations, judgement);
            }
            WorkloadKind::Certificates => {
                documents::check_document_history(operations, judgement);
                certificates::check_served_certificates(operations, &members, judgement);
            }
            WorkloadKind::StartFirst => start_first::check_start_first_replacements(operations, judgement),
            WorkloadKind::Watches => watches::check_watch_history(events, operations, judgement),
            WorkloadKind::Membership => {
                contended::check_registry_linearizability(operations, judgement);
                membership::check_membership_history(operations, requirements, judgement);
            }
        }
        judgement.flag_nodes_without_final_read(operations, &members);
    })
}

fn check_with_rules(
    events: &[Event],
    requirements: &Requirements,
    rules: impl FnOnce(&[Operation], &mut CheckResult),
) -> CheckResult {
    let operations = history::operations(events);
    let mut judgement = CheckResult::default();
    for event in events {
        if let Event::Finding { at_us, node, problem, log } = event {
            let text = format!("{:.3} s: {node}: {problem}\n{log}", seconds(*at_us));
            judgement.add_violation("a process failed", text, Vec::new());
        }
    }
    leadership::check_one_leader_per_term(&operations, &mut judgement);
    if requirements.keeps_disks {
        leadership::check_terms_never_decrease(&operations, &mut judgement);
    }
    leadership::check_clocks(events, &operations, &mut judgement);
    rules(&operations, &mut judgement);
    judgement.count_operations(&operations);
    judgement.flag_unexpected_responses(&operations);
    judgement.flag_insufficient_activity(events, requirements);
    judgement
}

/// Converts microseconds to seconds for display.
#[expect(clippy::cast_precision_loss, reason = "for display")]
pub fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

impl CheckResult {
    pub fn verdict(&self) -> Verdict {
        match (self.violations.is_empty(), self.doubts.is_empty()) {
            (false, _) => Verdict::Violated,
            (true, false) => Verdict::Inconclusive,
            (true, true) => Verdict::Valid,
        }
    }

    fn add_violation(&mut self, rule: &'static str, text: String, operations: Vec<&Operation>) {
        let operations = operations.into_iter().cloned().collect();
        self.violations.push(Violation { rule, text, operations });
    }

    fn count_operations(&mut self, operations: &[Operation]) {
        for operation in operations {
            let outcome = match operation.outcome {
                Outcome::Ok { .. } => "ok",
                Outcome::Fail { .. } => "fail",
                Outcome::Unknown { .. } => "unknown",
            };
            *self.counts.entry(format!("{} {outcome}", operation.call.kind())).or_default() += 1;
            if outcome == "ok" && operation.call.is_write() {
                self.acknowledged += 1;
            }
        }
    }

    /// Marks the run as inconclusive if a call received a status that the API does not specify for it.
    fn flag_unexpected_responses(&mut self, operations: &[Operation]) {
        let mut unexpected: BTreeMap<(&str, u16), (usize, &str)> = BTreeMap::new();
        for operation in operations {
            if let Some((status, reason)) = unexpected_response(operation) {
                unexpected.entry((operation.call.kind(), status)).or_insert((0, reason)).0 += 1;
            }
        }
        for ((kind, status), (times, reason)) in unexpected {
            self.doubts.push(format!(
                "{times} × {kind} received the unexpected status {status}, for example: {reason}"
            ));
        }
    }

    /// Marks the run as inconclusive if a node has no successful final read.
    fn flag_nodes_without_final_read(&mut self, operations: &[Operation], nodes: &[String]) {
        let read = |operation: &&Operation| {
            operation.client == FINAL_CLIENT
                && operation.call == Call::List { stale: false }
                && matches!(operation.outcome, Outcome::Ok { .. })
        };
        let read: BTreeSet<&str> = operations.iter().filter(read).map(|operation| &*operation.node).collect();
        for node in nodes.iter().filter(|node| !read.contains(node.as_str())) {
            self.doubts.push(format!("{node} could not be read at the end"));
        }
    }

    fn flag_insufficient_activity(&mut self, events: &[Event], requirements: &Requirements) {
        let faults: Vec<&Fault> = events
            .iter()
            .filter_map(|event| match event {
                Event::Fault { fault, .. } if requirements.faults.contains(&fault.kind) => Some(fault),
                _ => None,
            })
            .collect();
        self.faults = faults.iter().filter(|fault| fault.status == FaultStatus::Installed).count();
        if self.faults < requirements.faults_min {
            let (kinds, seen) = (&requirements.faults, faults.len());
            self.doubts.push(format!(
                "only {} of {} faults ({kinds:?}) took effect; {seen} were tried",
                self.faults, requirements.faults_min
            ));
        }
        if requirements.all_must_take_effect {
            for fault in faults.iter().filter(|fault| fault.status == FaultStatus::Indeterminate) {
                let Fault { kind, nodes, note, .. } = fault;
                self.doubts.push(format!("{note} ({kind:?} of {}) had no effect", nodes.join(", ")));
            }
        }
        if self.acknowledged < requirements.acknowledged_min {
            self.doubts.push(format!(
                "only {} writes were acknowledged; {} are required",
                self.acknowledged, requirements.acknowledged_min
            ));
        }
    }
}

/// Returns the status and reason of the response if the API does not specify that status for the call.
fn unexpected_response(operation: &Operation) -> Option<(u16, &str)> {
    let (status, reason, is_expected) = match &operation.outcome {
        Outcome::Ok { .. } => return None,
        Outcome::Unknown { status, reason } => ((*status)?, reason, *status == Some(504)),
        Outcome::Fail { status, reason } => {
            let status = (*status)?;
            let is_expected = match &operation.call {
                Call::Register { flaw: Some(_), .. } | Call::PutConfig { flaw: Some(_), .. } => {
                    (400..=499).contains(&status)
                }
                Call::Deregister { .. } | Call::Heartbeat { .. } | Call::Get { .. } => status == 404,
                Call::GetConfig { version, .. } => version.is_some() && status == 404,
                Call::PutConfig { flaw: None, .. } => status == 409 || status == 412,
                // A 404 is expected until the first gateway document adds the route that this call requests.
                Call::Serve => status == 404,
                Call::HeartbeatEpoch { .. } | Call::DeregisterEpoch { .. } | Call::Change(_) => {
                    status == 404 || status == 409
                }
                Call::Register { flaw: None, .. }
                | Call::List { .. }
                | Call::Wait { .. }
                | Call::Status
                | Call::Members
                | Call::Renew { .. }
                | Call::Handshake { .. }
                | Call::Request => false,
            } || status == 429
                || status == 503;
            (status, reason, is_expected)
        }
    };
    (!is_expected).then_some((status, reason.as_str()))
}

impl Call {
    /// Returns the label under which the report counts this call.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Register { flaw: None, .. } => "register",
            Self::Register { flaw: Some(_), .. } => "register (flawed)",
            Self::Deregister { .. } | Self::DeregisterEpoch { .. } => "deregister",
            Self::Heartbeat { .. } | Self::HeartbeatEpoch { .. } => "heartbeat",
            Self::Get { .. } => "get",
            Self::List { .. } => "list",
            Self::Wait { .. } => "wait",
            Self::PutConfig { flaw: None, .. } => "put config",
            Self::PutConfig { flaw: Some(_), .. } => "put config (flawed)",
            Self::GetConfig { .. } => "get config",
            Self::Status => "status",
            Self::Members => "members",
            Self::Change(Change::Add { learner: false, .. }) => "add a voter",
            Self::Change(Change::Add { learner: true, .. }) => "add a learner",
            Self::Change(Change::Promote { .. }) => "promote",
            Self::Change(Change::Remove { .. }) => "remove",
            Self::Change(Change::Replace { .. }) => "replace",
            Self::Change(Change::Transfer { .. }) => "transfer",
            Self::Serve => "what the proxy serves",
            Self::Request => "request",
            Self::Renew { .. } => "renew",
            Self::Handshake { .. } => "handshake",
        }
    }

    /// Returns whether this call is a valid write, which must persist once it is acknowledged.
    pub fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Register { flaw: None, .. }
                | Self::Deregister { .. }
                | Self::PutConfig { flaw: None, .. }
                | Self::Renew { .. }
        )
    }
}

#[cfg(test)]
mod tests;
