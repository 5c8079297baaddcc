//! Holds, which keep an instance registered but stop new requests to it.
//!
//! Every cause is a [`HoldReason`], so that this module alone decides whether an instance is held back. Each
//! hold expires or is released independently of the others. A hold belongs to the instance id and survives a
//! new registration, except for [`HoldReason::AddressTaken`] and [`HoldReason::CheckFailed`]. A maintenance
//! hold, which has a note, ends when its instance is removed.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

/// Maximum number of removed instances that are remembered as disabled, in case they register again. At the
/// limit, the least recently registered id is evicted.
const UNREGISTERED_IDS_MAX: usize = 10_000;

/// Why an instance gets no new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HoldReason {
    /// An operator has disabled the instance.
    Disabled,
    /// Another service has registered the same address since the instance's last heartbeat, as happens when
    /// container addresses are reused. The instance gets requests again after its next heartbeat.
    AddressTaken,
    /// One of the instance's checks is critical.
    CheckFailed,
}

/// Describes why an instance gets no new requests, and until when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// Why the instance is excluded from load balancing. If several reasons apply, this is the first in
    /// declaration order.
    pub reason: HoldReason,
    /// When the exclusion from load balancing ends, as Unix time in milliseconds. It is for display only.
    pub until_ms: Option<u64>,
}

/// The period for which an instance is excluded from load balancing for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HoldPeriod {
    /// When the exclusion from load balancing began, on the replicated clock.
    since_ms: u64,
    end: Option<HoldExpiry>,
    /// The reason that a Consul client gave for maintenance mode.
    note: Option<Arc<str>>,
}

/// The time at which an instance's exclusion from load balancing ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HoldExpiry {
    /// The expiry time on the replicated clock.
    pub(super) end_ms: u64,
    /// The expiry time as Unix time, for display only.
    pub(super) until_ms: u64,
}

/// The exclusions from load balancing (holds), by instance id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstanceHolds {
    reasons: BTreeMap<Arc<str>, BTreeMap<HoldReason, HoldPeriod>>,
    /// The disabled instances that are no longer registered, each with the number of its last registration,
    /// by which the oldest is evicted.
    absent: BTreeMap<Arc<str>, u64>,
    /// The earliest time at which any exclusion from load balancing may end, on the replicated clock.
    next_end_ms: Option<u64>,
}

impl HoldReason {
    /// Returns the name of the reason in the admin API.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::AddressTaken => "address taken",
            Self::CheckFailed => "check failed",
        }
    }
}

impl InstanceHolds {
    /// Returns why the instance `id` gets no new requests. If several reasons apply, only the first is
    /// reported.
    pub(super) fn active_hold(&self, id: &str) -> Option<Hold> {
        let (reason, span) = self.reasons.get(id)?.first_key_value()?;
        Some(Hold { reason: *reason, until_ms: span.end.map(|end| end.until_ms) })
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.reasons.keys()
    }

    /// Excludes an instance from load balancing, replacing an existing exclusion with the same reason.
    pub(super) fn add(&mut self, id: Arc<str>, reason: HoldReason, since_ms: u64, end: Option<HoldExpiry>) {
        self.next_end_ms = self.next_end_ms.into_iter().chain(end.map(|end| end.end_ms)).min();
        self.reasons.entry(id).or_default().insert(reason, HoldPeriod { since_ms, end, note: None });
    }

    /// Puts an instance into maintenance mode, which lasts until the instance is removed.
    pub(super) fn add_maintenance(&mut self, id: Arc<str>, since_ms: u64, note: Arc<str>) {
        let span = HoldPeriod { since_ms, end: None, note: Some(note) };
        self.reasons.entry(id).or_default().insert(HoldReason::Disabled, span);
    }

    pub(super) fn maintenance_note(&self, id: &str) -> Option<Arc<str>> {
        self.reasons.get(id)?.get(&HoldReason::Disabled)?.note.clone()
    }

    /// Removes one reason for excluding an instance from load balancing, and returns whether it was set.
    pub(super) fn remove(&mut self, id: &str, reason: HoldReason) -> bool {
        let Some(reasons) = self.reasons.get_mut(id) else { return false };
        let was_there = reasons.remove(&reason).is_some();
        if reasons.is_empty() {
            self.reasons.remove(id);
            self.absent.remove(id);
        }
        was_there
    }

    /// Returns whether the instance is excluded from load balancing for `reason`.
    pub(super) fn has(&self, id: &str, reason: HoldReason) -> bool {
        self.reasons.get(id).is_some_and(|reasons| reasons.contains_key(&reason))
    }

    /// Returns whether the instance was already excluded from load balancing for `reason` before
    /// `received_ms`.
    pub(super) fn began_before(&self, id: &str, reason: HoldReason, received_ms: u64) -> bool {
        let span = self.reasons.get(id).and_then(|reasons| reasons.get(&reason));
        span.is_some_and(|span| span.since_ms < received_ms)
    }

    /// Clears the exclusions from load balancing that a reused address or a failed health check caused.
    /// Disabled instances stay disabled.
    pub(super) fn retain_only_disabled(mut self) -> Self {
        let ids: Vec<_> = self.ids().cloned().collect();
        for id in ids {
            self.remove(&id, HoldReason::AddressTaken);
            self.remove(&id, HoldReason::CheckFailed);
        }
        self
    }

    /// Removes the expired exclusions from load balancing, and returns the ids of their instances.
    pub(super) fn expire(&mut self, now_ms: u64) -> Vec<Arc<str>> {
        if self.next_end_ms.is_none_or(|end_ms| end_ms > now_ms) {
            return Vec::new();
        }
        let all = self.reasons.iter().flat_map(|(id, reasons)| {
            reasons.iter().filter_map(move |(reason, span)| Some((id, *reason, span.end?.end_ms)))
        });
        let (over, left): (Vec<_>, Vec<_>) = all.partition(|(.., end_ms)| *end_ms <= now_ms);
        self.next_end_ms = left.iter().map(|(.., end_ms)| *end_ms).min();
        let over: Vec<_> = over.into_iter().map(|(id, reason, _)| (id.clone(), reason)).collect();
        for (id, reason) in &over {
            self.remove(id, *reason);
        }
        over.into_iter().map(|(id, _)| id).collect()
    }

    pub(super) fn mark_registered(&mut self, id: &str) {
        self.absent.remove(id);
    }

    /// Records that the instance `id` was removed. `epoch` identifies its last registration.
    pub(super) fn mark_unregistered(&mut self, id: &Arc<str>, epoch: u64) {
        if self.maintenance_note(id).is_some() {
            self.remove(id, HoldReason::Disabled);
        }
        if !self.reasons.contains_key(id) {
            return;
        }
        self.absent.insert(id.clone(), epoch);
        if self.absent.len() > UNREGISTERED_IDS_MAX {
            let oldest = self.absent.iter().min_by_key(|(_, epoch)| **epoch).map(|(id, _)| id.clone());
            if let Some(oldest) = oldest {
                self.absent.remove(&oldest);
                self.reasons.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_traffic_holds_of_unregistered_instances_are_evicted() {
        let mut held = InstanceHolds::default();
        let id = |number: usize| Arc::from(format!("i{number}"));
        for number in 0..UNREGISTERED_IDS_MAX + 3 {
            held.add(id(number), HoldReason::Disabled, 0, None);
        }
        // Unregister all instances except instance 0.
        for number in 1..UNREGISTERED_IDS_MAX + 3 {
            held.mark_unregistered(&id(number), number as u64);
        }
        let is_held = |number: usize| held.active_hold(&id(number)).is_some();
        assert_eq!([0, 1, 2, 3].map(is_held), [true, false, false, true]);
    }
}
