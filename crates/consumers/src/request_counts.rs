//! A hash table of request counters, to which all workers add without a lock.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::state::consumer::ConsumerId;

const SLOTS_MIN: usize = 256;
const PROBES_MAX: usize = 32;

/// The number of requests of each consumer. Entries are never removed, so the size is bounded by the number of consumers.
#[derive(Debug)]
pub(crate) struct RequestCounts {
    slots: Box<[Slot]>,
    /// A larger table for the consumers that found no free slot. It is needed only if the active consumers suddenly multiply.
    overflow: OnceLock<Box<RequestCounts>>,
}

#[derive(Debug, Default)]
struct Slot {
    /// The consumer's id, or 0 if the slot is free.
    consumer: AtomicU64,
    requests: AtomicU64,
}

impl RequestCounts {
    pub(crate) fn with_capacity(consumers: usize) -> Self {
        let slots = (consumers * 2).next_power_of_two().max(SLOTS_MIN);
        Self { slots: std::iter::repeat_with(Slot::default).take(slots).collect(), overflow: OnceLock::new() }
    }

    /// Returns whether the table was too small, which makes lookups slow.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.overflow.get().is_some()
    }

    /// Returns the slots that may hold a consumer. Fibonacci hashing spreads the ids over the table.
    fn probe(&self, consumer: ConsumerId) -> impl Iterator<Item = &Slot> {
        let first =
            (consumer.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - self.slots.len().ilog2())) as usize;
        (first..first + PROBES_MAX).map(|index| &self.slots[index & (self.slots.len() - 1)])
    }

    pub(crate) fn get(&self, consumer: ConsumerId) -> u64 {
        for slot in self.probe(consumer) {
            match slot.consumer.load(Relaxed) {
                0 => return 0,
                stored if stored == consumer => return slot.requests.load(Relaxed),
                _ => {}
            }
        }
        self.overflow.get().map_or(0, |overflow| overflow.get(consumer))
    }

    /// Subtracts one from a consumer's count. Returns `false` if the count is 0.
    pub(crate) fn try_decrement(&self, consumer: ConsumerId) -> bool {
        self.get(consumer) > 0
            && self.counter(consumer).try_update(Relaxed, Relaxed, |count| count.checked_sub(1)).is_ok()
    }

    /// Returns the counter of a consumer, and claims a slot for it if necessary.
    pub(crate) fn counter(&self, consumer: ConsumerId) -> &AtomicU64 {
        for slot in self.probe(consumer) {
            let claim =
                slot.consumer.try_update(Relaxed, Relaxed, |stored| (stored == 0).then_some(consumer));
            if claim.is_ok() || claim == Err(consumer) {
                return &slot.requests;
            }
        }
        self.overflow.get_or_init(|| Box::new(Self::with_capacity(self.slots.len() * 2))).counter(consumer)
    }

    /// Returns the consumers that have requests, with their counts.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConsumerId, u64)> {
        let tables = std::iter::successors(Some(self), |table| table.overflow.get().map(Box::as_ref));
        let slots = tables.flat_map(|table| &table.slots);
        slots
            .map(|slot| (slot.consumer.load(Relaxed), slot.requests.load(Relaxed)))
            .filter(|(_, requests)| *requests > 0)
    }
}
