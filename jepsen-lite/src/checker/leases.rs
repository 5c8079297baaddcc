//! Checks that registered service instances expire neither early nor late (guarantee P6 in docs/design/guarantees.md).
//!
//! An instance must appear in every linearizable read for one TTL after its last acknowledged heartbeat or
//! registration was *sent*. It must be gone one TTL after the *response* to its last heartbeat, plus 1.5 s, 2
//! s per election, 1 s for scheduling, and any time without a quorum. All time with an active fault counts as
//! time without a quorum.

use std::collections::BTreeMap;

use super::{CheckResult, seconds, timeline};
use crate::history::{Call, Event, Observation, Operation, Outcome};

/// How long after its TTL an instance may expire while there are no faults.
const EXPIRY_DELAY_US: u64 = 1_500_000;

/// The additional expiry delay allowed for each election.
const EXPIRY_DELAY_PER_ELECTION_US: u64 = 2_000_000;

/// The additional expiry delay allowed for scheduling, because the harness and the nodes may share two cores.
const SCHEDULING_SLACK_US: u64 = 1_000_000;

/// The expiry state of one registered instance.
struct InstanceLease<'a> {
    ttl_us: u64,
    /// The last registration or heartbeat that was acknowledged.
    last_renewal: &'a Operation,
    /// The end of the last call that may have renewed the TTL. `None` after a registration with an unknown
    /// outcome, which may take effect at any time.
    silent_since_us: Option<u64>,
}

pub(super) fn check_instance_expiry(events: &[Event], operations: &[Operation], judgement: &mut CheckResult) {
    let fault_periods = timeline::fault_periods(events);
    let first_seen_terms = first_seen_terms(operations);
    let mut by_end: Vec<&Operation> =
        operations.iter().filter(|operation| operation.ended_us.is_some()).collect();
    by_end.sort_by_key(|operation| operation.ended_us);
    let mut leases: BTreeMap<&str, InstanceLease<'_>> = BTreeMap::new();
    let mut list_count = 0;
    for operation in by_end {
        record_renewal(&mut leases, operation);
        let absent = |id: &str| match (&operation.call, &operation.outcome) {
            (Call::Heartbeat { id: other }, Outcome::Fail { status: Some(404), .. }) => other == id,
            (Call::List { stale: false }, Outcome::Ok { seen: Observation::Instances { instances, .. } }) => {
                !instances.contains_key(id)
            }
            _ => false,
        };
        let ended_us = operation.ended_us.unwrap_or(u64::MAX);
        leases.retain(|id, lease| {
            // A missing instance counts as expired only if this call started after the instance's last
            // heartbeat or registration was acknowledged.
            let after =
                lease.last_renewal.ended_us.is_some_and(|renewed_us| renewed_us < operation.invoked_us);
            if !after || !absent(id) {
                return true;
            }
            if ended_us < lease.last_renewal.invoked_us + lease.ttl_us {
                let text = format!(
                    "`{id}` was renewed {:.3} s earlier, and its TTL is {:.3} s",
                    seconds(ended_us - lease.last_renewal.invoked_us),
                    seconds(lease.ttl_us),
                );
                judgement.add_violation(
                    "an instance expires early",
                    text,
                    vec![lease.last_renewal, operation],
                );
            }
            false
        });
        let (Call::List { stale: false }, Outcome::Ok { seen: Observation::Instances { instances, .. } }) =
            (&operation.call, &operation.outcome)
        else {
            continue;
        };
        list_count += 1;
        for (id, lease) in leases.iter().filter(|(id, _)| instances.contains_key(**id)) {
            let Some(since_us) = lease.silent_since_us else { continue };
            let at_us = operation.invoked_us;
            let elections = count_elections(&first_seen_terms, since_us, at_us);
            let without_quorum_us = timeline::time_under_fault_us(&fault_periods, since_us, at_us);
            let allowed_us = lease.ttl_us
                + EXPIRY_DELAY_US
                + elections * EXPIRY_DELAY_PER_ELECTION_US
                + without_quorum_us
                + SCHEDULING_SLACK_US;
            if at_us > since_us.saturating_add(allowed_us) {
                let text = format!(
                    "`{id}` was last renewed {:.3} s earlier; {:.3} s are allowed ({elections} elections, disturbed for {:.3} s)",
                    seconds(at_us - since_us),
                    seconds(allowed_us),
                    seconds(without_quorum_us),
                );
                judgement.add_violation(
                    "an instance outlives its TTL",
                    text,
                    vec![lease.last_renewal, operation],
                );
            }
        }
    }
    if list_count == 0 {
        judgement.doubts.push("no client listed the instances successfully".to_owned());
    }
}

/// Starts or extends an instance's lease if the operation is a registration or a heartbeat.
fn record_renewal<'a>(leases: &mut BTreeMap<&'a str, InstanceLease<'a>>, operation: &'a Operation) {
    let (id, ttl_us) = match &operation.call {
        Call::Register { id, ttl_ms, .. } => (id.as_str(), Some(ttl_ms * 1000)),
        Call::Heartbeat { id } => (id.as_str(), None),
        _ => return,
    };
    match (&operation.outcome, ttl_us, leases.get_mut(id)) {
        (Outcome::Ok { .. }, Some(ttl_us), _) => {
            leases.insert(
                id,
                InstanceLease { ttl_us, last_renewal: operation, silent_since_us: operation.ended_us },
            );
        }
        (Outcome::Ok { .. }, None, Some(lease)) => {
            lease.last_renewal = operation;
            lease.silent_since_us = lease.silent_since_us.and(operation.ended_us);
        }
        // The outcome of a registration is unknown, so it may restart the TTL at any time and the instance
        // has no expiry deadline. Heartbeats differ, because a node forwards a delayed heartbeat together
        // with its age.
        (Outcome::Unknown { .. }, Some(_), Some(lease)) => lease.silent_since_us = None,
        (Outcome::Unknown { .. }, None, Some(lease)) => {
            lease.silent_since_us = lease.silent_since_us.and(operation.ended_us);
        }
        (Outcome::Fail { .. }, ..) | (_, _, None) => {}
    }
}

/// Returns each observed term with the time at which it was first reported.
fn first_seen_terms(operations: &[Operation]) -> BTreeMap<u64, u64> {
    let mut first_seen_terms = BTreeMap::new();
    for operation in operations {
        if let Outcome::Ok { seen: Observation::Leader { term, .. } } = operation.outcome {
            let seen_us = operation.ended_us.unwrap_or(u64::MAX);
            first_seen_terms
                .entry(term)
                .and_modify(|first: &mut u64| *first = seen_us.min(*first))
                .or_insert(seen_us);
        }
    }
    first_seen_terms
}

/// Estimates the number of elections between two times from the increase of the term.
fn count_elections(first_seen_terms: &BTreeMap<u64, u64>, from_us: u64, to_us: u64) -> u64 {
    let at = |at_us: u64| {
        first_seen_terms.iter().rev().find(|(_, first_us)| **first_us <= at_us).map(|(term, _)| *term)
    };
    // Include the first term reported after `to_us`, because its election may have happened earlier.
    let newest =
        first_seen_terms.iter().find(|(_, first_us)| **first_us > to_us).map(|(term, _)| *term).or(at(to_us));
    newest.zip(at(from_us)).map_or(0, |(newest, oldest)| newest.saturating_sub(oldest))
}
