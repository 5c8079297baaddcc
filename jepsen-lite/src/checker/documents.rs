//! Checks that versions of the gateway document are unique, increase, and each have exactly one content.

use std::collections::BTreeMap;

use super::{CheckResult, FINAL_CLIENT};
use crate::history::{Call, Observation, Operation, Outcome};

pub(super) fn check_document_history(operations: &[Operation], judgement: &mut CheckResult) {
    let acknowledged = acknowledged_writes(operations, judgement);
    check_version_order(operations, &acknowledged, judgement);
    check_lost_updates(operations, &acknowledged, judgement);
    check_one_content_per_version(operations, &acknowledged, judgement);
    check_final_versions(operations, &acknowledged, judgement);
}

/// Returns the acknowledged writes by version, and reports invalid or duplicate acknowledgements.
fn acknowledged_writes<'a>(
    operations: &'a [Operation],
    judgement: &mut CheckResult,
) -> BTreeMap<u64, &'a Operation> {
    let mut acknowledged: BTreeMap<u64, &Operation> = BTreeMap::new();
    for operation in operations {
        let Call::PutConfig { if_match, flaw, .. } = &operation.call else { continue };
        let Outcome::Ok { seen: Observation::Version { version } } = operation.outcome else { continue };
        if let Some(flaw) = flaw {
            let text = format!("version {version} was acknowledged although {flaw}");
            judgement.add_violation("an invalid write is acknowledged", text, vec![operation]);
        }
        if version <= *if_match {
            let text = format!("version {version} follows version {if_match}");
            judgement.add_violation("document versions do not increase", text, vec![operation]);
        }
        if let Some(other) = acknowledged.insert(version, operation) {
            let text = format!("version {version} was assigned twice");
            judgement.add_violation("a document version is not unique", text, vec![other, operation]);
        }
    }
    acknowledged
}

/// Checks that after a version is acknowledged, reads return at least that version and writes create a higher
/// one.
fn check_version_order(
    operations: &[Operation],
    acknowledged: &BTreeMap<u64, &Operation>,
    judgement: &mut CheckResult,
) {
    let mut by_end: Vec<_> = acknowledged.iter().collect();
    by_end.sort_by_key(|(_, operation)| operation.ended_us);
    let mut by_end = by_end.into_iter().peekable();
    let mut newest: Option<(u64, &Operation)> = None;
    for operation in operations {
        while let Some((version, ended)) =
            by_end.next_if(|(_, ended)| ended.ended_us.is_some_and(|end| end < operation.invoked_us))
        {
            if newest.is_none_or(|(newest, _)| newest < *version) {
                newest = Some((*version, ended));
            }
        }
        let Some((newest, by)) = newest else { continue };
        let (seen, floor) = match (&operation.call, &operation.outcome) {
            (Call::PutConfig { .. }, Outcome::Ok { seen: Observation::Version { version } }) => {
                (*version, newest + 1)
            }
            (
                Call::GetConfig { stale: false, version: None },
                Outcome::Ok { seen: Observation::Document { version, .. } },
            ) => (*version, newest),
            _ => continue,
        };
        if seen < floor {
            let text =
                format!("{} answered version {seen} after version {newest} was acknowledged", operation.node);
            judgement.add_violation("document versions do not increase", text, vec![by, operation]);
        }
    }
}

/// Checks for lost updates. No other version may have been current between a write's `If-Match` version and
/// the version that it created.
fn check_lost_updates(
    operations: &[Operation],
    acknowledged: &BTreeMap<u64, &Operation>,
    judgement: &mut CheckResult,
) {
    let mut current = acknowledged.clone();
    for operation in operations {
        if let (
            Call::GetConfig { version: None, .. },
            Outcome::Ok { seen: Observation::Document { version, .. } },
        ) = (&operation.call, &operation.outcome)
        {
            current.entry(*version).or_insert(operation);
        }
    }
    for (version, write) in acknowledged {
        let Call::PutConfig { if_match, .. } = &write.call else { continue };
        if if_match >= version {
            continue;
        }
        let before = |by: &Operation| write.ended_us.is_some_and(|end| by.invoked_us < end);
        if let Some((lost, by)) = current.range(if_match + 1..*version).find(|(_, by)| before(by)) {
            let text =
                format!("version {version} replaced version {if_match}, and version {lost} was current");
            judgement.add_violation("an update is lost", text, vec![by, write]);
        }
    }
}

/// Checks that each version has one content, which comes from a write that was not rejected.
fn check_one_content_per_version(
    operations: &[Operation],
    acknowledged: &BTreeMap<u64, &Operation>,
    judgement: &mut CheckResult,
) {
    let mut writes = BTreeMap::new();
    for operation in operations {
        if let Call::PutConfig { marker, flaw, .. } = &operation.call {
            let possible = flaw.is_none() && !matches!(operation.outcome, Outcome::Fail { .. });
            writes.insert(marker.as_str(), (operation, possible));
        }
    }
    let mut markers: BTreeMap<u64, (&str, &Operation)> = BTreeMap::new();
    for (version, operation) in acknowledged {
        if let Call::PutConfig { marker, .. } = &operation.call {
            markers.insert(*version, (marker, operation));
        }
    }
    for operation in operations {
        let Outcome::Ok { seen: Observation::Document { version, marker } } = &operation.outcome else {
            continue;
        };
        if *version == 0 {
            continue;
        }
        let node = &operation.node;
        let Some(marker) = marker.as_deref() else {
            let text = format!("{node} has a version {version} that no client wrote");
            judgement.add_violation("data appears that no client wrote", text, vec![operation]);
            continue;
        };
        let (first, by) = *markers.entry(*version).or_insert((marker, operation));
        if first != marker {
            let text = format!("version {version} is `{first}`, and `{marker}` on {node}");
            judgement.add_violation("a document version has two contents", text, vec![by, operation]);
            continue;
        }
        match writes.get(marker) {
            Some((_, true)) => {}
            Some((write, false)) => {
                let text = format!("{node} has `{marker}` as version {version}");
                judgement.add_violation("a refused write appears", text, vec![write, operation]);
            }
            None => {
                let text = format!("{node} has `{marker}` as version {version}, which no client wrote");
                judgement.add_violation("data appears that no client wrote", text, vec![operation]);
            }
        }
    }
}

/// Checks that all nodes end at the same version, which is at least the newest acknowledged version.
fn check_final_versions(
    operations: &[Operation],
    acknowledged: &BTreeMap<u64, &Operation>,
    judgement: &mut CheckResult,
) {
    let mut last: BTreeMap<(&str, bool), (u64, &Operation)> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| operation.client == FINAL_CLIENT) {
        if let (
            Call::GetConfig { stale, version: None },
            Outcome::Ok { seen: Observation::Document { version, .. } },
        ) = (&operation.call, &operation.outcome)
        {
            last.insert((&operation.node, *stale), (*version, operation));
        }
    }
    let newest = acknowledged.last_key_value();
    for (version, operation) in last.values() {
        if let Some((newest, by)) = newest.filter(|(newest, _)| *newest > version) {
            let text = format!("{} ends at version {version}; {newest} was acknowledged", operation.node);
            judgement.add_violation("an acknowledged document is missing", text, vec![by, operation]);
        }
    }
    let mut last = last.into_values();
    let Some((version, first)) = last.next() else { return };
    if let Some((other_version, other)) = last.find(|(other, _)| *other != version) {
        let text = format!("{} ends at {version}, {} at {other_version}", first.node, other.node);
        judgement.add_violation("nodes disagree at the end", text, vec![first, other]);
    }
}
