//! Limits the background responses that a node follows, so that the responses of one consumer cannot displace those of the others.

use std::{collections::HashMap, sync::Arc};

use gogate_consumers::ConsumerId;
use parking_lot::Mutex;

/// Maximum number of unfinished background responses on a node. Each needs a task and an open file.
const SLOTS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct BackgroundSlots(Mutex<SlotCounts>);

#[derive(Debug, Default)]
struct SlotCounts {
    total: usize,
    /// The clients that are no consumers share the key `None`.
    by_consumer: HashMap<Option<ConsumerId>, usize>,
}

/// The permit for one background response, which is released on drop.
#[derive(Debug)]
pub(crate) struct BackgroundSlot {
    slots: Arc<BackgroundSlots>,
    consumer: Option<ConsumerId>,
}

impl BackgroundSlots {
    pub(crate) fn free(&self) -> usize {
        SLOTS_MAX.saturating_sub(self.0.lock().total)
    }

    /// Returns `None` if the consumer already has half of the slots that the other consumers leave free.
    pub(crate) fn try_take(self: &Arc<Self>, consumer: Option<ConsumerId>) -> Option<BackgroundSlot> {
        let mut counts = self.0.lock();
        let own = counts.by_consumer.get(&consumer).copied().unwrap_or(0);
        (counts.total + own < SLOTS_MAX).then(|| self.add(&mut counts, consumer))
    }

    /// Takes a slot for a response that an earlier process has admitted.
    pub(crate) fn take(self: &Arc<Self>, consumer: Option<ConsumerId>) -> BackgroundSlot {
        self.add(&mut self.0.lock(), consumer)
    }

    fn add(self: &Arc<Self>, counts: &mut SlotCounts, consumer: Option<ConsumerId>) -> BackgroundSlot {
        counts.total += 1;
        *counts.by_consumer.entry(consumer).or_default() += 1;
        BackgroundSlot { slots: Arc::clone(self), consumer }
    }
}

impl Drop for BackgroundSlot {
    fn drop(&mut self) {
        let mut counts = self.slots.0.lock();
        counts.total -= 1;
        let own = counts.by_consumer.entry(self.consumer).or_insert(1);
        *own -= 1;
        if *own == 0 {
            counts.by_consumer.remove(&self.consumer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_consumer_gets_half_of_the_free_slots_and_returns_them() {
        let slots = Arc::new(BackgroundSlots::default());
        let take_all = |consumer| std::iter::from_fn(|| slots.try_take(consumer)).collect::<Vec<_>>();
        let taken = [Some(1), Some(2), None].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [2048, 1024, 512]);
        drop(taken);
        assert_eq!((slots.free(), take_all(Some(2)).len()), (SLOTS_MAX, 2048));
    }
}
