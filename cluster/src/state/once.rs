//! The outcomes of commands with an idempotency key: a repetition gets the same response and does nothing.
//!
//! Invariants: a response is kept for [`KEPT_MS`] on the log clock, unless more than [`OUTCOMES_MAX`] came since; what
//! was refused is kept like what was done, so that a repetition never does what its first try did not. Neighbours:
//! `State::apply` looks here before it carries out a `Command::Once`.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    command::{Command, Outcome, Refusal},
    types::Instance,
};

/// How long a response is kept: longer than any client goes on repeating a call.
pub const KEPT_MS: u64 = 3_600_000;

/// How many are kept; of more, the oldest are forgotten.
pub const OUTCOMES_MAX: usize = 65_536;

/// The responses, by key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptOutcomes {
    by_key: BTreeMap<Arc<str>, ([u8; 16], Outcome)>,
    /// When each is forgotten, on the log clock, in that order.
    ends: VecDeque<(u64, Arc<str>)>,
}

/// The response to a [`Registrar`](super::Registrar) as it is kept: without its labels, which a repetition brings along. So
/// nobody has more kept by means of keys than may be registered.
pub(super) fn slimmed(outcome: &Outcome) -> Outcome {
    with_labels(outcome, BTreeMap::new(), Vec::new())
}

/// The response as it was, to the same command again.
pub(super) fn completed(outcome: Outcome, command: Command) -> Outcome {
    match command {
        Command::Register(registration) | Command::RegisterLimited { registration, .. } => {
            with_labels(&outcome, registration.metadata, registration.tags)
        }
        _ => outcome,
    }
}

fn with_labels(outcome: &Outcome, metadata: BTreeMap<String, String>, tags: Vec<String>) -> Outcome {
    let Outcome::Registered { instance, created, expires_in_ms } = outcome else { return outcome.clone() };
    let Instance { id, name, address, ttl_ms, weight, epoch, .. } = &**instance;
    let instance = Arc::new(Instance {
        id: id.clone(),
        name: name.clone(),
        address: address.clone(),
        ttl_ms: *ttl_ms,
        weight: *weight,
        metadata,
        tags,
        epoch: *epoch,
        held: None,
    });
    Outcome::Registered { instance, created: *created, expires_in_ms: *expires_in_ms }
}

// === impl KeptOutcomes ===

impl KeptOutcomes {
    /// The outcome under this key; refused, if it was for something else.
    pub(super) fn get(&self, key: &str, fingerprint: [u8; 16]) -> Option<Outcome> {
        let (known, outcome) = self.by_key.get(key)?;
        Some(if *known == fingerprint { outcome.clone() } else { Outcome::Refused(Refusal::KeyReused) })
    }

    /// Keeps the outcome under a key that has none yet.
    pub(super) fn keep(&mut self, key: Arc<str>, fingerprint: [u8; 16], outcome: Outcome, now_ms: u64) {
        // Nothing was decided on the request itself: whoever repeats it wants to know how it ends.
        if matches!(outcome, Outcome::Refused(Refusal::Staging { .. } | Refusal::UploadGone)) {
            return;
        }
        if self.ends.len() >= OUTCOMES_MAX {
            self.forget_first();
        }
        self.by_key.insert(key.clone(), (fingerprint, outcome));
        self.ends.push_back((now_ms.saturating_add(KEPT_MS), key));
    }

    /// Forgets what is older than [`KEPT_MS`].
    pub(super) fn forget(&mut self, now_ms: u64) {
        while self.ends.front().is_some_and(|(end_ms, _)| *end_ms <= now_ms) {
            self.forget_first();
        }
    }

    fn forget_first(&mut self) {
        if let Some((_, key)) = self.ends.pop_front() {
            self.by_key.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_bounded_and_the_oldest_go_first() {
        let mut outcomes = KeptOutcomes::default();
        let key = |number: usize| Arc::from(number.to_string());
        for number in 0..=OUTCOMES_MAX {
            outcomes.keep(key(number), [0; 16], Outcome::Ticked, number as u64);
        }
        assert_eq!(outcomes.get(&key(0), [0; 16]), None);
        assert_eq!(outcomes.get(&key(1), [0; 16]), Some(Outcome::Ticked));
        outcomes.forget(KEPT_MS + 1);
        assert_eq!(outcomes.get(&key(1), [0; 16]), None);
        assert_eq!(outcomes.get(&key(2), [0; 16]), Some(Outcome::Ticked));
    }
}
