//! Remembers revoked keys, so that importing an old file does not make them valid again.

use serde::{Deserialize, Serialize};

use crate::shared_map::SharedMap;

/// Maximum number of remembered keys. At the limit, a revocation evicts the oldest.
const REVOKED_KEYS_MAX: usize = 1_000_000;

/// The shortened hashes of revoked keys. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RevokedKeys {
    /// The sequence number of each key's last revocation.
    by_key: SharedMap<u64, u64>,
    by_sequence: SharedMap<u64, u64>,
    last_sequence: u64,
}

impl RevokedKeys {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.by_key.get(&key).is_some()
    }

    /// Returns the keys in the order of their revocation.
    pub(super) fn iter(&self) -> impl Iterator<Item = u64> {
        self.by_sequence.iter().map(|(_, key)| *key)
    }

    pub(super) fn insert(&mut self, key: u64) {
        self.remove(key);
        let evicted = self.iter().next().filter(|_| self.by_key.len() >= REVOKED_KEYS_MAX);
        if let Some(oldest) = evicted {
            self.remove(oldest);
        }
        self.last_sequence = self.last_sequence.saturating_add(1);
        self.by_key.insert(key, self.last_sequence);
        self.by_sequence.insert(self.last_sequence, key);
    }

    pub(super) fn remove(&mut self, key: u64) {
        if let Some(sequence) = self.by_key.remove(&key) {
            self.by_sequence.remove(&sequence);
        }
    }
}
