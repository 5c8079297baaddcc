//! Remembers the consumers and keys that have left the catalog, so that a restore does not give them access again.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    ConsumerState,
    catalog::Catalog,
    change::{ConsumerChange, Receipt},
    consumer::ConsumerUpdate,
    directory::{Directory, index_key},
    recent_map::RecentMap,
    refusal::ConsumerRefusal,
};

/// Maximum number of remembered consumers, and of remembered keys. At the limit, a removal evicts the oldest.
const REMOVALS_MAX: usize = 100_000;

/// The expiry time of a key that is not valid at any time.
pub(super) const NEVER_VALID: u64 = 0;

/// Stands for the expiry time of a key whose deletion is known only from a backup. It shortens no key.
pub(super) const DELETED_BEFORE_BACKUP: u64 = u64::MAX;

/// The deletion of a consumer or key, as a backup records it. This type is stored, so add variants only at the end.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deletion {
    /// The name of a consumer.
    Consumer(Arc<str>),
    /// The shortened hash of a key that was deleted together with its consumer.
    Key(u64),
}

/// The way in which a consumer has lost its access. This type is stored, so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Restriction {
    Deleted,
    Disabled,
    /// The deletion is known only from a backup. It does not restrict another restore, whose backup may be newer.
    DeletedBeforeBackup,
}

/// The restrictions of consumers and keys that a deletion or a restore has removed. Cloning takes constant time.
///
/// An entry applies only while the catalog lacks its consumer or key, so creating them again needs no update here.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals {
    pub(super) consumers: RecentMap<Arc<str>, Restriction, REMOVALS_MAX>,
    /// The expiry time of each key, by its shortened hash.
    pub(super) keys: RecentMap<u64, u64, REMOVALS_MAX>,
}

impl Removals {
    /// Returns whether the cluster has deleted a consumer of this name.
    #[doc(hidden)]
    #[must_use]
    pub fn has_deleted(&self, name: &Arc<str>) -> bool {
        self.consumers.get(name) == Some(&Restriction::Deleted)
    }

    /// Like [`ConsumerState::apply`], but also remembers a deletion. A consumer or key that a restore has removed is
    /// created with the restriction that it had.
    pub fn apply(
        &mut self,
        state: &mut ConsumerState,
        mut change: ConsumerChange,
        settled_document: Option<u64>,
    ) -> Result<Receipt, ConsumerRefusal> {
        let (directory, mut deleted) = (&state.catalog.directory, Vec::new());
        for part in change.parts_mut() {
            match part {
                ConsumerChange::Put { updates, .. } => {
                    updates.iter_mut().for_each(|update| self.restrict_update(update, directory));
                }
                ConsumerChange::Delete(name) | ConsumerChange::Erase(name) => {
                    deleted.extend(directory.get(name).cloned());
                }
                _ => {}
            }
        }
        let receipt = state.apply(change, settled_document)?;
        for consumer in deleted {
            self.consumers.insert(consumer.name.clone(), Restriction::Deleted);
            for key in &consumer.keys {
                self.keys.insert(index_key(&key.sha256), NEVER_VALID);
            }
        }
        Ok(receipt)
    }

    /// Returns whether an update creates a deleted consumer again, or adds a key that was deleted together with its consumer.
    #[doc(hidden)]
    #[must_use]
    pub fn is_revival(&self, update: &ConsumerUpdate, directory: &Directory) -> bool {
        self.is_deleted_consumer(&update.name, directory)
            || update.keys.iter().any(|key| self.is_deleted_key(index_key(&key.sha256), directory))
    }

    /// Returns whether the key with this hash has been revoked or has expired, or its consumer is deleted or disabled.
    #[doc(hidden)]
    #[must_use]
    pub fn is_withdrawn_key(&self, sha256: &[u8; 32], catalog: &Catalog, now_ms: u64) -> bool {
        match catalog.directory.find_key(sha256, 0) {
            Some((owner, key)) => owner.is_disabled || key.expires_ms <= now_ms,
            None => catalog.is_revoked(sha256) || self.is_deleted_key(index_key(sha256), &catalog.directory),
        }
    }

    /// Returns the deletions for a backup of `directory`.
    #[doc(hidden)]
    pub fn deletions<'a>(&'a self, directory: &'a Directory) -> impl Iterator<Item = Deletion> + 'a {
        let consumers = self.consumers.keys().filter(|name| self.is_deleted_consumer(name, directory));
        let keys = self.keys.keys().filter(|key| self.is_deleted_key(**key, directory));
        consumers.cloned().map(Deletion::Consumer).chain(keys.copied().map(Deletion::Key))
    }

    /// Remembers a deletion from a restored backup. The cluster's own records take precedence.
    #[doc(hidden)]
    pub fn inherit(&mut self, deletion: Deletion) {
        match deletion {
            Deletion::Consumer(name) => {
                self.consumers.insert_if_vacant(name, Restriction::DeletedBeforeBackup);
            }
            Deletion::Key(key) => self.keys.insert_if_vacant(key, DELETED_BEFORE_BACKUP),
        }
    }

    fn is_deleted_consumer(&self, name: &Arc<str>, directory: &Directory) -> bool {
        directory.get(name).is_none()
            && matches!(
                self.consumers.get(name),
                Some(Restriction::Deleted | Restriction::DeletedBeforeBackup)
            )
    }

    fn is_deleted_key(&self, key: u64, directory: &Directory) -> bool {
        !directory.has_key(key) && matches!(self.keys.get(&key), Some(&(NEVER_VALID | DELETED_BEFORE_BACKUP)))
    }

    /// Keeps a consumer disabled unless `update` enables it, and keeps the expiry times of its keys. A deletion is no
    /// restriction here, because an import may create a deleted consumer again.
    fn restrict_update(&self, update: &mut ConsumerUpdate, directory: &Directory) {
        if self.consumers.get(&update.name) == Some(&Restriction::Disabled)
            && directory.get(&update.name).is_none()
        {
            update.is_disabled = update.is_disabled.or(Some(true));
        }
        for key in &mut update.keys {
            let remembered = self.keys.get(&index_key(&key.sha256)).filter(|end_ms| **end_ms != NEVER_VALID);
            key.expires_ms = remembered.map_or(key.expires_ms, |end_ms| key.expires_ms.min(*end_ms));
        }
    }

    /// Remembers the restrictions of the consumers and keys in `live` that `restored` lacks, because a later
    /// restore or import may bring them back.
    pub(super) fn record_restore(&mut self, live: &Directory, restored: &Directory) {
        for consumer in live.after("") {
            let successor = restored.get(&consumer.name);
            match successor {
                Some(_) => {}
                None if consumer.is_disabled => {
                    self.consumers.insert(consumer.name.clone(), Restriction::Disabled);
                }
                None => self.consumers.remove(&consumer.name),
            }
            for key in &consumer.keys {
                match successor.and_then(|successor| successor.key(&key.sha256)) {
                    Some(_) => {}
                    None if key.expires_ms == u64::MAX => self.keys.remove(&index_key(&key.sha256)),
                    None => self.keys.insert(index_key(&key.sha256), key.expires_ms),
                }
            }
        }
    }
}
