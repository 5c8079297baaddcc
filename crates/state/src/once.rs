//! A cache of outcomes by idempotency key, so that a retried command returns the same response and has no
//! effect.
//!
//! An outcome is cached for [`OUTCOME_TTL_MS`] on the replicated clock, or until [`CACHED_OUTCOMES_MAX`] newer outcomes evict it.
//! Refusals are cached too, except for transient ones, so that a retry cannot succeed where the first attempt
//! was rejected.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    command::{Command, Outcome, Refusal},
    types::Instance,
};

/// How long an outcome is cached. This is longer than any client keeps retrying.
pub const OUTCOME_TTL_MS: u64 = 3_600_000;

/// Maximum number of cached outcomes. The oldest are evicted first.
pub const CACHED_OUTCOMES_MAX: usize = 65_536;

/// The cached outcomes, by idempotency key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OutcomeCache {
    by_key: BTreeMap<Arc<str>, ([u8; 16], Outcome)>,
    /// The expiry time of each key on the replicated clock, oldest first.
    expiries: VecDeque<(u64, Arc<str>)>,
}

/// Strips an instance's metadata and tags from a cached registration result, so that a client cannot exceed
/// its storage quota by using many idempotency keys. A retry supplies them again.
pub(super) fn strip_metadata_and_tags(outcome: &Outcome) -> Outcome {
    with_metadata_and_tags(outcome, BTreeMap::new(), Vec::new())
}

/// Restores the metadata and tags of a cached outcome from the retried command.
pub(super) fn restore_metadata_and_tags(outcome: Outcome, command: Command) -> Outcome {
    match command {
        Command::Register(registration) | Command::RegisterLimited { registration, .. } => {
            with_metadata_and_tags(&outcome, registration.metadata, registration.tags)
        }
        _ => outcome,
    }
}

fn with_metadata_and_tags(
    outcome: &Outcome,
    metadata: BTreeMap<String, String>,
    tags: Vec<String>,
) -> Outcome {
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

impl OutcomeCache {
    /// Returns the cached outcome for `key`, or a refusal if the key was used for a different request.
    pub(super) fn get(&self, key: &str, fingerprint: [u8; 16]) -> Option<Outcome> {
        let (cached, outcome) = self.by_key.get(key)?;
        Some(if *cached == fingerprint { outcome.clone() } else { Outcome::Refused(Refusal::KeyReused) })
    }

    /// Caches the outcome for a key that is not in the cache yet.
    pub(super) fn insert(&mut self, key: Arc<str>, fingerprint: [u8; 16], outcome: Outcome, now_ms: u64) {
        // Do not cache transient failures, so that a retry is executed again.
        if matches!(outcome, Outcome::Refused(Refusal::Staging { .. } | Refusal::UploadGone)) {
            return;
        }
        if self.expiries.len() >= CACHED_OUTCOMES_MAX {
            self.evict_oldest();
        }
        self.by_key.insert(key.clone(), (fingerprint, outcome));
        self.expiries.push_back((now_ms.saturating_add(OUTCOME_TTL_MS), key));
    }

    /// Removes the outcomes that are older than [`OUTCOME_TTL_MS`].
    pub(super) fn expire(&mut self, now_ms: u64) {
        while self.expiries.front().is_some_and(|(end_ms, _)| *end_ms <= now_ms) {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, key)) = self.expiries.pop_front() {
            self.by_key.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_evicts_the_oldest_outcome() {
        let mut outcomes = OutcomeCache::default();
        let key = |number: usize| Arc::from(number.to_string());
        for number in 0..=CACHED_OUTCOMES_MAX {
            outcomes.insert(key(number), [0; 16], Outcome::Ticked, number as u64);
        }
        assert_eq!(outcomes.get(&key(0), [0; 16]), None);
        assert_eq!(outcomes.get(&key(1), [0; 16]), Some(Outcome::Ticked));
        outcomes.expire(OUTCOME_TTL_MS + 1);
        assert_eq!(outcomes.get(&key(1), [0; 16]), None);
        assert_eq!(outcomes.get(&key(2), [0; 16]), Some(Outcome::Ticked));
    }
}
