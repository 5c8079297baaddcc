//! Why instances are held back: they stay registered and get no new requests.
//!
//! Whatever holds an instance back is a [`HoldReason`] here, so that one place says whether it serves. Invariants: a reason
//! ends by itself or by whoever gave it, and no other ends with it; it belongs to the id, through new registrations, but for
//! [`HoldReason::AddressTaken`] and [`HoldReason::CheckFailed`], and one with a note ends with its instance; of the ids that nobody has, [`ABSENT_MAX`] are remembered. Neighbours: `registry` keeps what shows of it in each instance.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

/// Ids without an instance that are remembered; of more, the one that was registered longest ago is forgotten.
const ABSENT_MAX: usize = 10_000;

/// Why an instance gets no new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HoldReason {
    /// An operator disabled it.
    Disabled,
    /// Another service has registered its address since it was last heard from: containers hand addresses on. A heartbeat
    /// says that both are there.
    AddressTaken,
    /// One of its checks is critical.
    CheckFailed,
}

/// That an instance is held back, as readers see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// The first of its reasons.
    pub reason: HoldReason,
    /// When that one ends by the wall clock of whoever gave it, in milliseconds since 1970: shown, never computed with.
    pub until_ms: Option<u64>,
}

/// Since when a reason holds, and until when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    /// On the log clock.
    since_ms: u64,
    end: Option<End>,
    /// Why, for people: of an instance that has disabled itself as Consul's clients do.
    note: Option<Arc<str>>,
}

/// When a reason ends by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct End {
    /// On the log clock.
    pub(super) end_ms: u64,
    /// See [`Hold::until_ms`].
    pub(super) until_ms: u64,
}

/// All reasons, by id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Held {
    reasons: BTreeMap<Arc<str>, BTreeMap<HoldReason, Span>>,
    /// The ids that no instance has, and the epoch of the last one.
    absent: BTreeMap<Arc<str>, u64>,
    /// When to look for what ends, on the log clock.
    next_end_ms: Option<u64>,
}

// === impl HoldReason ===

impl HoldReason {
    /// As the admin API names it.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::AddressTaken => "address taken",
            Self::CheckFailed => "check failed",
        }
    }
}

// === impl Held ===

impl Held {
    /// What shows of the reasons to hold `id` back.
    pub(super) fn of(&self, id: &str) -> Option<Hold> {
        let (reason, span) = self.reasons.get(id)?.first_key_value()?;
        Some(Hold { reason: *reason, until_ms: span.end.map(|end| end.until_ms) })
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.reasons.keys()
    }

    /// Gives a reason, or another end to one that is there.
    pub(super) fn add(&mut self, id: Arc<str>, reason: HoldReason, since_ms: u64, end: Option<End>) {
        self.next_end_ms = self.next_end_ms.into_iter().chain(end.map(|end| end.end_ms)).min();
        self.reasons.entry(id).or_default().insert(reason, Span { since_ms, end, note: None });
    }

    /// Disables an instance for as long as it is there.
    pub(super) fn add_noted(&mut self, id: Arc<str>, since_ms: u64, note: Arc<str>) {
        let span = Span { since_ms, end: None, note: Some(note) };
        self.reasons.entry(id).or_default().insert(HoldReason::Disabled, span);
    }

    /// What [`Self::add_noted`] was told.
    pub(super) fn note(&self, id: &str) -> Option<Arc<str>> {
        self.reasons.get(id)?.get(&HoldReason::Disabled)?.note.clone()
    }

    /// Takes a reason back; false: it was not there.
    pub(super) fn remove(&mut self, id: &str, reason: HoldReason) -> bool {
        let Some(reasons) = self.reasons.get_mut(id) else { return false };
        let was_there = reasons.remove(&reason).is_some();
        if reasons.is_empty() {
            self.reasons.remove(id);
            self.absent.remove(id);
        }
        was_there
    }

    /// Whether the reason was there before `heard_ms`.
    pub(super) fn is_older(&self, id: &str, reason: HoldReason, heard_ms: u64) -> bool {
        let span = self.reasons.get(id).and_then(|reasons| reasons.get(&reason));
        span.is_some_and(|span| span.since_ms < heard_ms)
    }

    /// Leaves only what belongs to ids, whoever has them.
    pub(super) fn without_registrations(mut self) -> Self {
        let ids: Vec<_> = self.ids().cloned().collect();
        for id in ids {
            self.remove(&id, HoldReason::AddressTaken);
            self.remove(&id, HoldReason::CheckFailed);
        }
        self
    }

    /// Ends what is over; returns the ids that had it.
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

    /// An instance has this id again.
    pub(super) fn note_present(&mut self, id: &str) {
        self.absent.remove(id);
    }

    /// No instance has this id any more; the last one was of this epoch.
    pub(super) fn note_absent(&mut self, id: &Arc<str>, epoch: u64) {
        if self.note(id).is_some() {
            self.remove(id, HoldReason::Disabled);
        }
        if !self.reasons.contains_key(id) {
            return;
        }
        self.absent.insert(id.clone(), epoch);
        if self.absent.len() > ABSENT_MAX {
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
    fn of_ids_that_nobody_has_the_oldest_are_forgotten() {
        let mut held = Held::default();
        let id = |number: usize| Arc::from(format!("i{number}"));
        for number in 0..ABSENT_MAX + 3 {
            held.add(id(number), HoldReason::Disabled, 0, None);
        }
        // The first one lives.
        for number in 1..ABSENT_MAX + 3 {
            held.note_absent(&id(number), number as u64);
        }
        let is_held = |number: usize| held.of(&id(number)).is_some();
        assert_eq!([0, 1, 2, 3].map(is_held), [true, false, false, true]);
    }
}
