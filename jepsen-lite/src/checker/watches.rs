//! Checks that every watcher receives every change exactly once and in order.
//!
//! The known changes are those that any watcher received, and those acknowledged with an index. A watcher
//! must receive all known changes between its snapshot and its last event. Clients never send the same
//! content twice, so no content may appear twice. Each snapshot must equal the first snapshot with the
//! changes in between applied.
//!
//! A long poll must not return a lower index than it requested, must reflect all writes acknowledged before
//! it started, and must return the state at the index that it reports.

use std::collections::{BTreeMap, BTreeSet};

use super::CheckResult;
use crate::history::{Call, Event, Observation, Operation, Outcome, WatchEvent};

/// Identifies a change by its cluster index and instance id.
type ChangeKey<'a> = (u64, &'a str);

/// The content hash of an instance after a change, or `None` if the instance was removed.
type Change<'a> = Option<&'a str>;

/// A snapshot and the changes that one watcher received until its next snapshot.
struct WatchSegment<'a> {
    watcher: &'a str,
    snapshot: (u64, &'a BTreeMap<String, String>),
    changes: Vec<(ChangeKey<'a>, Change<'a>, &'a str)>,
}

pub(super) fn check_watch_history(events: &[Event], operations: &[Operation], judgement: &mut CheckResult) {
    let segments = split_at_snapshots(events, judgement);
    let mut known = acknowledged_changes(operations);
    for segment in &segments {
        let mut before = (segment.snapshot.0, BTreeSet::new());
        for ((index, id), change, node) in &segment.changes {
            let WatchSegment { watcher, .. } = segment;
            if *index > before.0 {
                before = (*index, BTreeSet::new());
            }
            if *index < before.0 || !before.1.insert(*id) || *index <= segment.snapshot.0 {
                let text = format!(
                    "{watcher} received a change of `{id}` at index {index} from {node}, after {}",
                    before.0
                );
                judgement.add_violation("a change is delivered twice or out of order", text, vec![]);
            }
            let first = *known.entry((*index, id)).or_insert(*change);
            if first != *change {
                let text = format!(
                    "{watcher} received `{id}` as {change:?} at index {index} from {node}; expected {first:?}"
                );
                judgement.add_violation("a change is delivered with different contents", text, vec![]);
            }
        }
    }
    check_applied_once(&known, operations, judgement);
    check_watchers_received_all_changes(&segments, &known, judgement);
    check_snapshots(&segments, &known, judgement);
    check_long_polls(&segments, operations, judgement);
}

/// Splits each watcher's events into segments that start with a snapshot.
fn split_at_snapshots<'a>(events: &'a [Event], judgement: &mut CheckResult) -> Vec<WatchSegment<'a>> {
    let mut open: BTreeMap<&str, WatchSegment<'_>> = BTreeMap::new();
    let mut segments = Vec::new();
    for event in events {
        let Event::Watched { watcher, node, index, told, .. } = event else { continue };
        let watcher = watcher.as_str();
        match told {
            WatchEvent::Snapshot { instances } => {
                let segment = WatchSegment { watcher, snapshot: (*index, instances), changes: Vec::new() };
                segments.extend(open.insert(watcher, segment));
            }
            WatchEvent::Change { id, content } => match open.get_mut(watcher) {
                Some(segment) => segment.changes.push(((*index, id), content.as_deref(), node)),
                None => {
                    let text = format!(
                        "{watcher} received a change of `{id}` at index {index} from {node}, before any snapshot"
                    );
                    judgement.add_violation("a change is delivered twice or out of order", text, vec![]);
                }
            },
        }
    }
    segments.extend(open.into_values());
    segments
}

/// Returns the changes whose acknowledgement included their cluster index.
fn acknowledged_changes(operations: &[Operation]) -> BTreeMap<ChangeKey<'_>, Change<'_>> {
    operations.iter().filter_map(acknowledged_change).collect()
}

fn acknowledged_change(operation: &Operation) -> Option<(ChangeKey<'_>, Change<'_>)> {
    match (&operation.call, &operation.outcome) {
        (Call::Register { id, content, .. }, Outcome::Ok { seen: Observation::Registered { epoch, .. } }) => {
            Some(((*epoch, id.as_str()), Some(content.as_str())))
        }
        (Call::Deregister { id }, Outcome::Ok { seen: Observation::Removed { index } }) => {
            Some(((*index, id.as_str()), None))
        }
        _ => None,
    }
}

/// Checks that no registration was applied twice.
fn check_applied_once(
    known: &BTreeMap<ChangeKey<'_>, Change<'_>>,
    operations: &[Operation],
    judgement: &mut CheckResult,
) {
    let mut registered: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for ((index, id), change) in known {
        let Some(content) = change else { continue };
        if let Some(before) = registered.insert((id, content), *index) {
            let asked = |operation: &&Operation| match &operation.call {
                Call::Register { id: asked, content: sent, .. } => asked == id && sent == content,
                _ => false,
            };
            let text = format!("`{id}` became `{content}` at {before}, and again at {index}");
            let asked = operations.iter().filter(asked).collect();
            judgement.add_violation("a registration is applied twice", text, asked);
        }
    }
}

fn check_watchers_received_all_changes(
    segments: &[WatchSegment<'_>],
    known: &BTreeMap<ChangeKey<'_>, Change<'_>>,
    judgement: &mut CheckResult,
) {
    let mut received_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for WatchSegment { watcher, snapshot, changes } in segments {
        *received_counts.entry(watcher).or_default() += changes.len();
        let told: BTreeSet<ChangeKey<'_>> = changes.iter().map(|(key, ..)| *key).collect();
        // Look for missed changes only below the last index that the watcher received. Several changes can
        // share that index, and some may not have arrived yet.
        let Some(end) = told.last().map(|(index, _)| *index) else { continue };
        let covered = known.range((snapshot.0 + 1, "")..(end.max(snapshot.0 + 1), ""));
        for ((index, id), change) in covered.filter(|(key, _)| !told.contains(key)) {
            let text = format!(
                "{watcher} missed the change of `{id}` to {change:?} at index {index}, but received later changes"
            );
            judgement.add_violation("a watcher misses a change", text, vec![]);
        }
    }
    for (watcher, told) in received_counts {
        if 2 * told < known.len() {
            judgement.doubts.push(format!("{watcher} received only {told} of {} changes", known.len()));
        }
    }
}

/// Checks that each snapshot equals the earliest snapshot with the known changes applied.
fn check_snapshots(
    segments: &[WatchSegment<'_>],
    known: &BTreeMap<ChangeKey<'_>, Change<'_>>,
    judgement: &mut CheckResult,
) {
    let mut snapshots: Vec<&WatchSegment<'_>> = segments.iter().collect();
    snapshots.sort_by_key(|segment| segment.snapshot.0);
    let Some((first, rest)) = snapshots.split_first() else {
        return judgement.doubts.push("no watcher received a snapshot".to_owned());
    };
    let mut state: BTreeMap<&str, &str> =
        first.snapshot.1.iter().map(|(id, content)| (id.as_str(), content.as_str())).collect();
    let mut changes = known.range((first.snapshot.0 + 1, "")..).peekable();
    for WatchSegment { watcher, snapshot: (index, instances), .. } in rest {
        while let Some(((_, id), change)) =
            changes.next_if(|((acknowledged_change, _), _)| acknowledged_change <= index)
        {
            match change {
                Some(content) => state.insert(id, content),
                None => state.remove(id),
            };
        }
        let same = instances.len() == state.len()
            && instances.iter().all(|(id, content)| state.get(id.as_str()) == Some(&content.as_str()));
        if !same {
            let text = format!(
                "{watcher}'s snapshot at {index} is {instances:?}, but the changes result in {state:?}"
            );
            judgement.add_violation("a snapshot contradicts earlier changes", text, vec![]);
        }
    }
}

/// A successful response to a long poll.
struct LongPoll<'a> {
    operation: &'a Operation,
    service: Option<&'a str>,
    since: Option<u64>,
    index: u64,
    instances: &'a BTreeMap<String, String>,
}

fn as_long_poll(operation: &Operation) -> Option<LongPoll<'_>> {
    match (&operation.call, &operation.outcome) {
        (
            Call::Wait { service, since },
            Outcome::Ok { seen: Observation::Instances { index, instances } },
        ) => {
            let (service, since, index) = (service.as_deref(), *since, *index);
            Some(LongPoll { operation, service, since, index, instances })
        }
        _ => None,
    }
}

fn check_long_polls(segments: &[WatchSegment<'_>], operations: &[Operation], judgement: &mut CheckResult) {
    let mut polled: Vec<LongPoll<'_>> = operations.iter().filter_map(as_long_poll).collect();
    if polled.is_empty() {
        return judgement.doubts.push("no long poll succeeded".to_owned());
    }
    check_missed_changes(&polled, operations, judgement);
    for LongPoll { operation, since, index, .. } in &polled {
        if since.is_some_and(|since| *index < since) {
            let text = format!("a long poll from index {since:?} returned index {index}");
            judgement.add_violation("a long poll returns an older index", text, vec![operation]);
        }
    }
    // Skip long polls that timed out, because they report the old index but may include a concurrent change.
    polled.retain(|polled| polled.since != Some(polled.index));
    polled.sort_by_key(|polled| polled.index);
    let mut compared = vec![false; polled.len()];
    for WatchSegment { snapshot, changes, .. } in segments {
        let Some(((end, _), ..)) = changes.last() else { continue };
        let mut state: BTreeMap<&str, &str> =
            snapshot.1.iter().map(|(id, content)| (id.as_str(), content.as_str())).collect();
        let mut changes = changes.iter().peekable();
        for (polled, compared) in polled.iter().zip(&mut compared) {
            // Skip long polls that were already checked, or whose index is outside the range for which this
            // watcher has received every change.
            if *compared || polled.index < snapshot.0 || polled.index >= *end {
                continue;
            }
            while let Some(((_, id), change, _)) = changes.next_if(|((index, _), ..)| *index <= polled.index)
            {
                match change {
                    Some(content) => state.insert(id, content),
                    None => state.remove(id),
                };
            }
            *compared = true;
            let wanted = state.iter().filter(|(id, _)| matches_service(polled.service, id));
            if !wanted.map(|(id, content)| (*id, *content)).eq(id_content_pairs(polled.instances)) {
                let text = format!(
                    "a long poll returned {:?} at index {}, but the changes result in {state:?}",
                    polled.instances, polled.index
                );
                judgement.add_violation("a long poll returns a wrong state", text, vec![polled.operation]);
            }
        }
    }
    if !compared.contains(&true) {
        judgement.doubts.push("no long poll could be compared with the watch events".to_owned());
    }
}

fn id_content_pairs(instances: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    instances.iter().map(|(id, content)| (id.as_str(), content.as_str()))
}

/// Returns whether an instance matches the service filter. The workload prefixes ids with the name of the
/// filtered service.
fn matches_service(service: Option<&str>, id: &str) -> bool {
    service.is_none_or(|service| id.starts_with(service))
}

/// Checks that each long poll reflects all changes acknowledged before it started.
fn check_missed_changes(polled: &[LongPoll<'_>], operations: &[Operation], judgement: &mut CheckResult) {
    let mut by_end: Vec<(u64, ChangeKey<'_>, &Operation)> = operations
        .iter()
        .filter_map(|operation| Some((operation.ended_us?, acknowledged_change(operation)?.0, operation)))
        .collect();
    by_end.sort_by_key(|(ended_us, ..)| *ended_us);
    let services: BTreeSet<Option<&str>> = polled.iter().map(|polled| polled.service).collect();
    for wanted in services {
        let mut ended = by_end.iter().filter(|(_, (_, id), _)| matches_service(wanted, id)).peekable();
        let mut newest: Option<(u64, &Operation)> = None;
        for LongPoll { operation, service, since, index, .. } in polled {
            if *service != wanted {
                continue;
            }
            while let Some((_, (acknowledged_change, _), by)) =
                ended.next_if(|(end_us, ..)| *end_us < operation.invoked_us)
            {
                newest = newest
                    .filter(|(newest, _)| newest >= acknowledged_change)
                    .or(Some((*acknowledged_change, by)));
            }
            if let Some((newest, by)) = newest
                && *index < newest
            {
                let text = format!(
                    "a long poll from index {since:?} returned index {index}, but {newest} was acknowledged before"
                );
                judgement.add_violation("a long poll misses a change", text, vec![by, operation]);
            }
        }
    }
}
