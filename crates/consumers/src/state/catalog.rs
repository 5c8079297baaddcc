//! The consumers, usage and bans that a backup contains, and their transfer during a restore.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    bans::{Ban, Bans},
    consumer::Consumer,
    directory::Directory,
    recent_map::RecentMap,
    refusal::ConsumerRefusal,
    usage::{ConsumerUsage, Usage},
};

/// Maximum number of remembered revocations. At the limit, a revocation evicts the oldest.
const REVOKED_KEYS_MAX: usize = 1_000_000;

/// The consumers with their usage, and the bans. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The consumers and their keys.
    pub directory: Directory,
    /// The recorded usage of the consumers.
    pub usage: Usage,
    /// The bans.
    pub bans: Bans,
    /// The shortened hashes of revoked keys, so that an import or a restore does not make them valid again.
    pub(super) revoked_keys: RecentMap<u64, (), REVOKED_KEYS_MAX>,
}

/// One consumer, ban or revoked key of a backup that is being restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreItem(Item);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Item {
    Consumer(Arc<Consumer>, Option<ConsumerUsage>),
    Ban(u64, Arc<Ban>),
    RevokedKey(u64),
}

impl RestoreItem {
    /// Returns an estimate of the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Item::Consumer(consumer, _) => consumer.bytes(),
            Item::Ban(_, ban) => ban.bytes(),
            Item::RevokedKey(_) => 2 * size_of::<u64>(),
        }
    }
}

impl Catalog {
    /// Returns whether there is no consumer and no ban.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.directory.count() == 0 && self.bans.count() == 0
    }

    /// Returns the items that recreate the catalog.
    pub fn restore_items(&self) -> impl Iterator<Item = RestoreItem> {
        let consumers = self
            .directory
            .after("")
            .map(|consumer| Item::Consumer(consumer.clone(), self.usage.export(consumer.id)));
        let bans = self.bans.after(0).map(|(id, ban)| Item::Ban(*id, ban.clone()));
        consumers.chain(bans).chain(self.revoked_keys.keys().copied().map(Item::RevokedKey)).map(RestoreItem)
    }

    /// Adds an item of a backup, and raises `last_id` to the item's id.
    pub(super) fn restore(&mut self, item: RestoreItem, last_id: &mut u64) -> Result<(), ConsumerRefusal> {
        match item.0 {
            Item::Consumer(consumer, usage) => {
                // The consumer gets a new id, because nodes may still report requests of a different consumer under the old id.
                *last_id = last_id.saturating_add(1);
                if let Some(usage) = usage {
                    self.usage.restore(*last_id, usage);
                }
                self.directory.insert(Consumer { id: *last_id, ..Arc::unwrap_or_clone(consumer) })
            }
            Item::Ban(id, ban) => {
                *last_id = id.max(*last_id);
                self.bans.insert(id, ban)
            }
            Item::RevokedKey(key) => {
                self.revoked_keys.insert(key, ());
                Ok(())
            }
        }
    }
}
