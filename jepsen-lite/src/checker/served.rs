//! Checks that proxies serve only accepted versions of the gateway document, and never revert to an older
//! version.

use std::collections::BTreeMap;

use super::{
    CheckResult, FINAL_CLIENT,
    timeline::{self, RECOVERY_TIME_US},
};
use crate::history::{Call, Event, Observation, Operation, Outcome};

pub(super) fn check(events: &[Event], operations: &[Operation], judgement: &mut CheckResult) {
    let versions = versions_by_marker(operations);
    let probes: Vec<(&Operation, &str)> =
        operations.iter().filter_map(|probe| Some((probe, served_marker(probe)?))).collect();
    if probes.is_empty() {
        return;
    }
    check_served_documents_were_accepted(operations, &probes, judgement);
    check_version_order(&versions, &probes, judgement);
    check_served_after_acknowledgement(events, operations, &versions, &probes, judgement);
    check_final_state(&versions, &probes, judgement);
}

fn served_marker(operation: &Operation) -> Option<&str> {
    match &operation.outcome {
        Outcome::Ok { seen: Observation::Served { marker } } => Some(marker),
        _ => None,
    }
}

/// Maps the unique marker string of each gateway document to the document's version, if a response revealed
/// that version.
fn versions_by_marker(operations: &[Operation]) -> BTreeMap<&str, u64> {
    let pairs = operations.iter().filter_map(|operation| match (&operation.call, &operation.outcome) {
        (Call::PutConfig { marker, .. }, Outcome::Ok { seen: Observation::Version { version } }) => {
            Some((marker.as_str(), *version))
        }
        (_, Outcome::Ok { seen: Observation::Document { version, marker: Some(marker) } }) => {
            Some((marker.as_str(), *version))
        }
        _ => None,
    });
    pairs.collect()
}

/// Checks that every served document was written by a client and not rejected.
fn check_served_documents_were_accepted(
    operations: &[Operation],
    probes: &[(&Operation, &str)],
    judgement: &mut CheckResult,
) {
    let mut writes: BTreeMap<&str, &Operation> = BTreeMap::new();
    for operation in operations {
        if let Call::PutConfig { marker, .. } = &operation.call {
            writes.insert(marker, operation);
        }
    }
    for (probe, marker) in probes {
        match writes.get(marker) {
            None => {
                let text = format!("{} serves `{marker}`, which no client wrote", probe.node);
                judgement.add_violation("data appears that no client wrote", text, vec![probe]);
            }
            Some(write) if matches!(write.outcome, Outcome::Fail { .. }) => {
                let text = format!("{} serves `{marker}`", probe.node);
                judgement.add_violation("a refused document is served", text, vec![write, probe]);
            }
            Some(_) => {}
        }
    }
}

fn check_version_order(
    versions: &BTreeMap<&str, u64>,
    probes: &[(&Operation, &str)],
    judgement: &mut CheckResult,
) {
    let mut newest: BTreeMap<&str, (u64, &Operation)> = BTreeMap::new();
    for (probe, marker) in probes {
        let Some(version) = versions.get(marker) else { continue };
        let Some((known, before)) = newest.get(&*probe.node).copied() else {
            newest.insert(&probe.node, (*version, probe));
            continue;
        };
        if *version < known && before.ended_us.is_some_and(|end| end < probe.invoked_us) {
            let text = format!("{} served version {known}, and then {version}", probe.node);
            judgement.add_violation("a proxy reverts to an older document", text, vec![before, probe]);
        }
        if *version > known {
            newest.insert(&probe.node, (*version, probe));
        }
    }
}

/// Checks that every node serves a document once it is acknowledged. This applies only to fault-free periods,
/// in which all nodes are reachable.
fn check_served_after_acknowledgement(
    events: &[Event],
    operations: &[Operation],
    versions: &BTreeMap<&str, u64>,
    probes: &[(&Operation, &str)],
    judgement: &mut CheckResult,
) {
    let fault_periods = timeline::fault_periods(events);
    for write in operations {
        let (Call::PutConfig { .. }, Outcome::Ok { seen: Observation::Version { version } }) =
            (&write.call, &write.outcome)
        else {
            continue;
        };
        let Some(written_us) = write.ended_us else { continue };
        let calm_since_us = write.invoked_us.saturating_sub(RECOVERY_TIME_US);
        let after = probes.partition_point(|(probe, _)| probe.invoked_us <= written_us);
        for (probe, marker) in
            probes[after..].iter().take_while(|(probe, _)| probe.invoked_us < written_us + RECOVERY_TIME_US)
        {
            let ended_us = probe.ended_us.unwrap_or(u64::MAX);
            let calm = timeline::time_under_fault_us(&fault_periods, calm_since_us, ended_us) == 0;
            if calm && versions.get(marker).is_some_and(|served| served < version) {
                let text =
                    format!("{} serves `{marker}` after version {version} was acknowledged", probe.node);
                judgement.add_violation("an acknowledged document is not served", text, vec![write, probe]);
            }
        }
    }
}

/// Checks that all proxies serve the same version at the end of the run.
fn check_final_state(
    versions: &BTreeMap<&str, u64>,
    probes: &[(&Operation, &str)],
    judgement: &mut CheckResult,
) {
    let mut last: BTreeMap<&str, (&Operation, &str)> = BTreeMap::new();
    for (probe, marker) in probes.iter().filter(|(probe, _)| probe.client == FINAL_CLIENT) {
        last.insert(&probe.node, (probe, marker));
    }
    let newest = last.values().filter_map(|(_, marker)| versions.get(marker)).max();
    for (probe, marker) in last.values() {
        if versions.get(marker) < newest {
            let text = format!("{} ends with `{marker}`, which is older than what others serve", probe.node);
            judgement.add_violation("nodes disagree at the end", text, vec![probe]);
        }
    }
}
