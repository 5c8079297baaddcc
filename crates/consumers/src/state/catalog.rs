//! The consumers, usage and bans that a backup contains, and their transfer during a restore.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    bans::{Ban, Bans},
    calendar::Calendar,
    consumer::{Consumer, new_consumer_id},
    directory::Directory,
    ledger::{Ledger, LedgerEntries, Lifetime},
    ledger_additions::ExportedAdditions,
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
    /// The history that bills need. It is serialized separately, because the encoding of the catalog is fixed by format 7.
    #[serde(skip)]
    pub ledger: Ledger,
}

/// One consumer, ban or revoked key of a backup that is being restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreItem(Item);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Item {
    Consumer(Arc<Consumer>, Option<ConsumerUsage>),
    Ban(u64, Arc<Ban>),
    RevokedKey(u64),
    /// The entries of the consumer with this name, which an earlier item has added.
    LedgerEntries(Arc<str>, Box<LedgerEntries>),
    DeletedConsumer(Arc<Consumer>, Option<ConsumerUsage>, Box<LedgerEntries>),
    Calendar(Arc<Calendar>),
    /// The additions to the ledger for the current or deleted consumer with this name that was added last.
    Additions(Arc<str>, Box<ExportedAdditions>),
}

impl RestoreItem {
    /// Returns whether the item can be restored only to a state with a ledger.
    #[must_use]
    pub fn needs_ledger(&self) -> bool {
        !matches!(self.0, Item::Consumer(..) | Item::Ban(..) | Item::RevokedKey(_))
    }

    /// Returns whether the item holds additions to the ledger.
    #[doc(hidden)]
    #[must_use]
    pub fn is_ledger_addition(&self) -> bool {
        matches!(self.0, Item::Additions(..))
    }

    /// Returns an estimate of the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Item::Consumer(consumer, _) => consumer.bytes(),
            Item::Ban(_, ban) => ban.bytes(),
            Item::RevokedKey(_) => 2 * size_of::<u64>(),
            Item::LedgerEntries(name, entries) => name.len() + entries.bytes(),
            Item::DeletedConsumer(consumer, _, entries) => consumer.bytes() + entries.bytes(),
            Item::Calendar(_) => size_of::<Calendar>(),
            Item::Additions(name, additions) => name.len() + additions.bytes(),
        }
    }
}

impl Catalog {
    /// Returns whether the key with this hash has been revoked, so that an import skips it.
    #[doc(hidden)]
    #[must_use]
    pub fn is_revoked(&self, sha256: &[u8; 32]) -> bool {
        self.revoked_keys.contains(&super::directory::index_key(sha256))
    }

    /// Returns whether there is no consumer, no usage of a deleted consumer and no ban.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.directory.count() == 0 && self.ledger.deleted_count() == 0 && self.bans.count() == 0
    }

    /// Adds or replaces a consumer, and forgets the details of the keys that it no longer has.
    pub(super) fn store(&mut self, consumer: Consumer) -> Result<(), ConsumerRefusal> {
        let previous_keys =
            self.directory.get(&consumer.name).into_iter().flat_map(|previous| &previous.keys);
        previous_keys
            .filter(|key| consumer.key(&key.sha256).is_none())
            .for_each(|key| self.ledger.forget_key(key));
        self.directory.insert(consumer)
    }

    /// Returns the items that recreate the catalog.
    pub fn restore_items(&self) -> impl Iterator<Item = RestoreItem> {
        // Deleted consumers come first, so that the new ids of consumers with the same name keep their order.
        let deleted = self.ledger.deleted.after("").flat_map(|consumer| {
            let entries = Box::new(self.ledger.export(consumer));
            let item = Item::DeletedConsumer(consumer.clone(), self.usage.export(consumer.id), entries);
            [item].into_iter().chain(self.additions_item(consumer))
        });
        let consumers = self.directory.after("").flat_map(|consumer| {
            let item = Item::Consumer(consumer.clone(), self.usage.export(consumer.id));
            [item].into_iter().chain(self.additions_item(consumer))
        });
        let bans = self.bans.after(0).map(|(id, ban)| Item::Ban(*id, ban.clone()));
        let revoked_keys = self.revoked_keys.keys().copied().map(Item::RevokedKey);
        deleted.chain(consumers).chain(bans).chain(revoked_keys).chain(self.ledger_items()).map(RestoreItem)
    }

    fn additions_item(&self, consumer: &Consumer) -> Option<Item> {
        let additions = self.ledger.additions.export(consumer.id);
        (additions != ExportedAdditions::default())
            .then(|| Item::Additions(consumer.name.clone(), additions.into()))
    }

    fn ledger_items(&self) -> impl Iterator<Item = Item> {
        let current = self.directory.after("").filter_map(|consumer| {
            let entries = self.ledger.export(consumer);
            (entries != LedgerEntries::default())
                .then(|| Item::LedgerEntries(consumer.name.clone(), entries.into()))
        });
        let calendar = Some(&self.ledger.calendar).filter(|calendar| ***calendar != Calendar::default());
        current.chain(calendar.cloned().map(Item::Calendar))
    }

    /// Adds the usage of a consumer from a backup, and returns the consumer with a new id. The id must be new, because
    /// nodes may still report requests of a different consumer under the old id.
    fn restore_usage(
        &mut self,
        consumer: Arc<Consumer>,
        usage: Option<ConsumerUsage>,
        last_id: &mut u64,
        has_ledger: bool,
    ) -> Consumer {
        *last_id = last_id.saturating_add(1);
        let id = new_consumer_id(*last_id, &consumer.name, has_ledger);
        if let Some(usage) = usage {
            self.usage.restore(id, usage);
        }
        Consumer { id, ..Arc::unwrap_or_clone(consumer) }
    }

    /// Adds an item of a backup, and raises `last_id` to the item's id.
    pub(super) fn restore(
        &mut self,
        item: RestoreItem,
        last_id: &mut u64,
        has_ledger: bool,
    ) -> Result<(), ConsumerRefusal> {
        match item.0 {
            Item::Consumer(consumer, usage) => {
                let consumer = self.restore_usage(consumer, usage, last_id, has_ledger);
                self.directory.insert(consumer)
            }
            Item::LedgerEntries(name, entries) => {
                let consumer =
                    self.directory.get(&name).ok_or(ConsumerRefusal::UnknownConsumer(name.clone()))?;
                self.ledger.restore(consumer.id, *entries);
                Ok(())
            }
            Item::DeletedConsumer(consumer, usage, entries) => {
                let consumer = self.restore_usage(consumer, usage, last_id, has_ledger);
                self.ledger.deleted.insert(&consumer, entries.lifetime.unwrap_or(Lifetime::UNLIMITED).last);
                self.ledger.restore(consumer.id, *entries);
                Ok(())
            }
            Item::Additions(name, additions) => {
                let consumer = self.directory.get(&name).or_else(|| self.deleted_named(&name).last());
                let id =
                    consumer.map(|consumer| consumer.id).ok_or(ConsumerRefusal::UnknownConsumer(name))?;
                self.ledger.additions.restore(id, *additions);
                Ok(())
            }
            Item::Calendar(calendar) => {
                self.ledger.calendar = calendar;
                Ok(())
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
