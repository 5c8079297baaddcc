//! All consumers, indexed by name, by key and by plan.

use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

use super::{
    consumer::{Consumer, ConsumerId, Key},
    refusal::ConsumerRefusal,
};
use crate::shared_map::SharedMap;

/// Maximum number of consumers.
pub const CONSUMERS_MAX: usize = 2_000_000;

/// Maximum memory of all consumers with their keys and metadata.
const MEBIBYTES_MAX: usize = 512;

/// All consumers. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<Arc<Consumer>>")]
pub struct Directory {
    by_name: SharedMap<Arc<str>, Arc<Consumer>>,
    by_key: SharedMap<u64, Arc<Consumer>>,
    by_id: SharedMap<ConsumerId, Arc<Consumer>>,
    /// The number of consumers of each plan that is in use.
    plans: SharedMap<Arc<str>, usize>,
    bytes: usize,
}

/// Shortens the hash of a key for the index. Every byte contributes, because imported hashes need not be random.
/// The result is stored for revoked keys, so this function must not change.
pub(crate) fn index_key(sha256: &[u8; 32]) -> u64 {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let words = sha256.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word));
    words.fold(0, |sum: u64, word| (sum.rotate_left(29) ^ word).wrapping_mul(MULTIPLIER))
}

impl Directory {
    /// Returns the number of consumers.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    /// Returns the number of keys, including expired keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the consumer with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Consumer>> {
        self.by_name.get(name)
    }

    /// Returns the consumer that has a key with this hash, unless the key has expired at `now_ms`.
    #[must_use]
    pub fn owner_of_key(&self, sha256: &[u8; 32], now_ms: u64) -> Option<&Arc<Consumer>> {
        self.find_key(sha256, now_ms).map(|(consumer, _)| consumer)
    }

    /// Like [`Self::owner_of_key`], but also returns the key.
    #[must_use]
    pub fn find_key(&self, sha256: &[u8; 32], now_ms: u64) -> Option<(&Arc<Consumer>, &Key)> {
        let consumer = self.by_key.get(&index_key(sha256))?;
        consumer.key(sha256).filter(|key| now_ms < key.expires_ms).map(|key| (consumer, key))
    }

    /// Returns the consumers whose names sort after `name`, in that order.
    pub fn after<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Arc<Consumer>> {
        self.by_name
            .iter_from(name)
            .map(|(_, consumer)| consumer)
            .skip_while(move |first| *first.name == *name)
    }

    /// Returns each plan that is in use, with its number of consumers.
    pub fn plans(&self) -> impl Iterator<Item = (&str, usize)> {
        self.plans.iter().map(|(plan, count)| (&**plan, *count))
    }

    /// Returns whether any consumer has this plan.
    #[must_use]
    pub fn uses_plan(&self, plan: &str) -> bool {
        self.plans.get(plan).is_some()
    }

    pub(crate) fn with_id(&self, id: ConsumerId) -> Option<&Arc<Consumer>> {
        self.by_id.get(&id)
    }

    /// Returns whether a consumer has a key with this shortened hash.
    pub(super) fn has_key(&self, index: u64) -> bool {
        self.by_key.get(&index).is_some()
    }

    /// Adds a consumer, or replaces the consumer of the same name.
    pub(super) fn insert(&mut self, mut consumer: Consumer) -> Result<(), ConsumerRefusal> {
        let previous = self.get(&consumer.name).cloned();
        let mut owners = consumer.keys.iter().filter_map(|key| self.by_key.get(&index_key(&key.sha256)));
        if let Some(owner) = owners.find(|owner| owner.name != consumer.name) {
            return Err(ConsumerRefusal::KeyTaken {
                consumer: consumer.name.clone(),
                owner: owner.name.clone(),
            });
        }
        let bytes = self.bytes + consumer.bytes() - previous.as_deref().map_or(0, Consumer::bytes);
        if bytes > MEBIBYTES_MAX << 20 || (previous.is_none() && self.count() >= CONSUMERS_MAX) {
            return Err(ConsumerRefusal::TooManyConsumers {
                max: CONSUMERS_MAX,
                mebibytes_max: MEBIBYTES_MAX,
            });
        }
        if let Some(previous) = previous {
            self.remove_from_indexes(&previous);
        }
        self.add_to_totals(&mut consumer);
        let consumer = Arc::new(consumer);
        for key in &consumer.keys {
            self.by_key.insert(index_key(&key.sha256), consumer.clone());
        }
        self.by_id.insert(consumer.id, consumer.clone());
        self.by_name.insert(consumer.name.clone(), consumer);
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &Arc<str>) -> Option<Arc<Consumer>> {
        let consumer = self.by_name.remove(name)?;
        self.remove_from_indexes(&consumer);
        Some(consumer)
    }

    /// Counts a consumer, and makes it share the plan's name with the other consumers of that plan.
    fn add_to_totals(&mut self, consumer: &mut Consumer) {
        self.bytes += consumer.bytes();
        let known = self.plans.iter_from(&*consumer.plan).next().filter(|(plan, _)| *plan == consumer.plan);
        let (plan, count) = known.cloned().unwrap_or_else(|| (consumer.plan.clone(), 0));
        consumer.plan = plan.clone();
        self.plans.insert(plan, count + 1);
    }

    fn remove_from_indexes(&mut self, consumer: &Consumer) {
        for key in &consumer.keys {
            self.by_key.remove(&index_key(&key.sha256));
        }
        self.by_id.remove(&consumer.id);
        self.bytes -= consumer.bytes();
        match self.plans.get_mut(&consumer.plan) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.plans.remove(&consumer.plan),
        }
    }
}

impl From<Vec<Arc<Consumer>>> for Directory {
    fn from(mut consumers: Vec<Arc<Consumer>>) -> Self {
        let mut totals = Self::default();
        for consumer in &mut consumers {
            totals.add_to_totals(Arc::make_mut(consumer));
        }
        let keys = consumers.iter().flat_map(|consumer| {
            consumer.keys.iter().map(move |key| (index_key(&key.sha256), consumer.clone()))
        });
        Self {
            by_key: keys.collect(),
            by_id: consumers.iter().map(|consumer| (consumer.id, consumer.clone())).collect(),
            by_name: consumers.into_iter().map(|consumer| (consumer.name.clone(), consumer)).collect(),
            ..totals
        }
    }
}

impl Serialize for Directory {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_name.serialize_as(|(_, consumer)| consumer, serializer)
    }
}
