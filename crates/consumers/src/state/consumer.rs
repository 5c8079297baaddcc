//! One consumer and its API keys.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::refusal::ConsumerRefusal;

/// Maximum number of keys of one consumer. At the limit, a new key replaces the expired keys.
pub const KEYS_PER_CONSUMER_MAX: usize = 100;

/// The approximate memory of a consumer, a key and a metadata entry, without their strings. These numbers decide whether a
/// change is refused, so they must be the same in every build.
const CONSUMER_BYTES: usize = 160;
const KEY_BYTES: usize = 64;
const METADATA_ENTRY_BYTES: usize = 48;

/// The number under which a consumer's usage is counted. It is never 0 and never reused, so that a new consumer does not
/// receive the late counts of a deleted consumer with the same name.
pub type ConsumerId = u64;

/// The number of low bits of a [`ConsumerId`] that hold a hash of the consumer's name. More bits would not leave enough serial
/// numbers, because an id is multiplied by the number of model names.
const NAME_HASH_BITS: u32 = 16;

/// Pairs of a name and a value.
pub type Metadata = Box<[(Box<str>, Box<str>)]>;

/// A customer of an API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consumer {
    /// The number under which the usage is counted.
    pub id: ConsumerId,
    /// The unique name.
    pub name: Arc<str>,
    /// The name of a plan in the gateway document.
    pub plan: Arc<str>,
    /// The values that policies can forward to services.
    pub metadata: Metadata,
    /// Whether the consumer's requests are refused.
    pub is_disabled: bool,
    /// The keys, oldest first.
    pub keys: Box<[Key]>,
}

/// The stored form of an API key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// A random number that identifies the key among those of its consumer, and reveals nothing about the key.
    pub id: u32,
    /// The hash of the key.
    pub sha256: [u8; 32],
    /// The Unix time of the key's creation, in seconds.
    pub created_s: u32,
    /// The Unix time from which the key is refused, or `u64::MAX` if it does not expire.
    pub expires_ms: u64,
}

/// The settings with which a consumer is created or changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerUpdate {
    /// The consumer's name.
    pub name: Arc<str>,
    /// The consumer's plan.
    pub plan: Arc<str>,
    /// The new metadata, or `None` to leave it unchanged.
    pub metadata: Option<Metadata>,
    /// Whether the consumer is disabled, or `None` to leave that unchanged.
    pub is_disabled: Option<bool>,
    /// The keys to add. A key that the consumer already has stays unchanged, and a revoked key is skipped.
    pub keys: Vec<Key>,
}

/// Returns the id of a new consumer, from a serial number that this state has never assigned.
///
/// A restored disk can fork the cluster's history, and both branches then assign the same serial numbers. The hash of the name
/// keeps the usage that a node has counted in the discarded branch from being charged to another consumer. Storage format 7,
/// which has no ledger, uses the bare number. The result is stored, so this function must not change.
pub(super) fn new_consumer_id(serial: u64, name: &str, has_ledger: bool) -> ConsumerId {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    if !has_ledger {
        return serial;
    }
    let hash = name
        .bytes()
        .fold(0, |sum: u64, byte| (sum.rotate_left(29) ^ u64::from(byte)).wrapping_mul(MULTIPLIER));
    serial << NAME_HASH_BITS | hash >> (u64::BITS - NAME_HASH_BITS)
}

fn estimate_bytes(name: &str, keys: &[Key], metadata: &[(Box<str>, Box<str>)]) -> usize {
    let metadata = metadata.iter().map(|(name, value)| METADATA_ENTRY_BYTES + name.len() + value.len());
    CONSUMER_BYTES + name.len() + keys.len() * KEY_BYTES + metadata.sum::<usize>()
}

impl Consumer {
    /// Returns the key with this hash, even if it has expired.
    #[must_use]
    pub fn key(&self, sha256: &[u8; 32]) -> Option<&Key> {
        self.keys.iter().find(|key| key.sha256 == *sha256)
    }

    /// Returns the Unix time from which the key with this id is refused, or `None` if the consumer has no such key.
    pub(crate) fn expiry_of_key(&self, id: u32) -> Option<u64> {
        self.keys.iter().find(|key| key.id == id).map(|key| key.expires_ms)
    }

    pub(super) fn bytes(&self) -> usize {
        estimate_bytes(&self.name, &self.keys, &self.metadata)
    }

    pub(super) fn add_key(&mut self, key: Key) -> Result<(), ConsumerRefusal> {
        if self.keys.len() >= KEYS_PER_CONSUMER_MAX {
            self.retain_keys(|old| old.expires_ms > u64::from(key.created_s) * 1000);
        }
        if self.keys.len() >= KEYS_PER_CONSUMER_MAX {
            return Err(ConsumerRefusal::TooManyKeys {
                consumer: self.name.clone(),
                max: KEYS_PER_CONSUMER_MAX,
            });
        }
        self.keys = self.keys.iter().copied().chain([key]).collect();
        Ok(())
    }

    pub(super) fn retain_keys(&mut self, filter: impl Fn(&Key) -> bool) {
        self.keys = self.keys.iter().copied().filter(filter).collect();
    }
}

impl ConsumerUpdate {
    pub(super) fn bytes(&self) -> usize {
        estimate_bytes(&self.name, &self.keys, self.metadata.as_deref().unwrap_or_default())
    }
}
