//! The deleted consumers whose usage is retained.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::consumer::{Consumer, ConsumerId};
use crate::{
    period::Hour,
    shared_map::{MapKey, SharedMap},
};

/// Maximum memory of all deleted consumers. At the limit, a deletion erases the consumers that were deleted first.
const BYTES_MAX: usize = 256 << 20;

/// The deleted consumers, without their keys. Several can have the same name. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeletedConsumers {
    by_name: SharedMap<NameAndId, Arc<Consumer>>,
    by_hour_of_deletion: SharedMap<(Hour, ConsumerId), Arc<str>>,
    bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct NameAndId(Arc<str>, ConsumerId);

impl MapKey for NameAndId {
    const IS_INLINE: bool = false;
}

impl DeletedConsumers {
    pub(super) fn count(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.bytes > BYTES_MAX
    }

    /// Returns the consumers whose names sort after `name`, in that order.
    pub(super) fn after(&self, name: &str) -> impl Iterator<Item = &Arc<Consumer>> + use<'_> {
        self.by_name.iter_from(&NameAndId(name.into(), ConsumerId::MAX)).map(|(_, consumer)| consumer)
    }

    /// Returns the consumers that had this name, oldest first.
    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Arc<Consumer>> {
        let from_name = self.by_name.iter_from(&NameAndId(name.into(), 0)).map(|(_, consumer)| consumer);
        from_name.take_while(move |consumer| *consumer.name == *name)
    }

    /// Returns the consumer that was deleted first, with the hour of its deletion.
    pub(super) fn oldest(&self) -> Option<(Hour, Arc<Consumer>)> {
        let ((hour, id), name) = self.by_hour_of_deletion.iter().next()?;
        Some((*hour, self.by_name.get(&NameAndId(name.clone(), *id))?.clone()))
    }

    pub(super) fn insert(&mut self, consumer: &Consumer, hour: Hour) {
        let consumer = Consumer { keys: Box::default(), ..consumer.clone() };
        self.bytes += consumer.bytes();
        self.by_hour_of_deletion.insert((hour, consumer.id), consumer.name.clone());
        self.by_name.insert(NameAndId(consumer.name.clone(), consumer.id), Arc::new(consumer));
    }

    pub(super) fn remove(&mut self, consumer: &Consumer, hour: Hour) {
        self.by_hour_of_deletion.remove(&(hour, consumer.id));
        if let Some(removed) = self.by_name.remove(&NameAndId(consumer.name.clone(), consumer.id)) {
            self.bytes -= removed.bytes();
        }
    }
}
