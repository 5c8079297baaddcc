//! A map of limited size that evicts its oldest entry.

use serde::{Deserialize, Serialize};

use crate::shared_map::{MapKey, SharedMap};

/// The `MAX` entries that were inserted last. Cloning takes constant time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecentMap<K: MapKey + Clone, V: Clone, const MAX: usize> {
    /// Each key's value, with the sequence number of its last insertion.
    by_key: SharedMap<K, (u64, V)>,
    by_sequence: SharedMap<u64, K>,
    last_sequence: u64,
}

impl<K: MapKey + Clone, V: Clone, const MAX: usize> RecentMap<K, V, MAX> {
    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.by_key.get(key).map(|(_, value)| value)
    }

    pub(super) fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the keys in the order of their insertion.
    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.by_sequence.iter().map(|(_, key)| key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        self.remove(&key);
        let evicted = self.keys().next().filter(|_| self.by_key.len() >= MAX).cloned();
        if let Some(oldest) = evicted {
            self.remove(&oldest);
        }
        self.last_sequence = self.last_sequence.saturating_add(1);
        self.by_key.insert(key.clone(), (self.last_sequence, value));
        self.by_sequence.insert(self.last_sequence, key);
    }

    /// Inserts an entry only if that neither replaces nor evicts another.
    pub(super) fn insert_if_vacant(&mut self, key: K, value: V) {
        if self.by_key.len() < MAX && !self.contains(&key) {
            self.insert(key, value);
        }
    }

    pub(super) fn remove(&mut self, key: &K) {
        if let Some((sequence, _)) = self.by_key.remove(key) {
            self.by_sequence.remove(&sequence);
        }
    }
}

impl<K: MapKey + Clone, V: Clone, const MAX: usize> Default for RecentMap<K, V, MAX> {
    fn default() -> Self {
        Self { by_key: SharedMap::default(), by_sequence: SharedMap::default(), last_sequence: 0 }
    }
}
