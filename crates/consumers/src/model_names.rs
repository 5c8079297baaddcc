//! Assigns a number to each model name or target, so that workers can count their usage in tables of integers.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::OnceLock,
};

use crate::state::{consumer::ConsumerId, model_usage::UsageName};

/// Maximum number of names in the lifetime of a process. Further models are counted as [`UsageName::other`].
const NAMES_MAX: u64 = 4096;

/// The size of a consumer's range of usage counter keys: one key for each model name, and one for [`UsageName::other`].
const KEYS_PER_CONSUMER: u64 = NAMES_MAX + 1;

/// A hash table of names from which nothing is removed. It is allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct ModelNames<Name>(OnceLock<Box<[OnceLock<Name>]>>);

impl<Name: UsageName> ModelNames<Name> {
    /// Returns the key under which a consumer's usage of a model is counted.
    pub(crate) fn key(&self, consumer: ConsumerId, model: &Name) -> u64 {
        let slots = self.0.get_or_init(|| (0..NAMES_MAX).map(|_| OnceLock::new()).collect());
        let first = BuildHasherDefault::<DefaultHasher>::default().hash_one(model) % NAMES_MAX;
        let mut numbers = (first..NAMES_MAX).chain(0..first);
        let number = numbers.find(|number| slots[*number as usize].get_or_init(|| model.clone()) == model);
        consumer.saturating_mul(KEYS_PER_CONSUMER).saturating_add(number.unwrap_or(NAMES_MAX))
    }

    /// Returns the consumer and the model of a key.
    pub(crate) fn resolve(&self, key: u64) -> (ConsumerId, Name) {
        let slot = self.0.get().and_then(|slots| slots.get((key % KEYS_PER_CONSUMER) as usize));
        (key / KEYS_PER_CONSUMER, slot.and_then(OnceLock::get).cloned().unwrap_or_else(Name::other))
    }
}
