//! Applies the cluster's revocations, deletions and bans to the consumers of a backup, before they take effect.

use serde::{Deserialize, Serialize};

use super::{
    ConsumerState,
    catalog::Catalog,
    consumer::{Consumer, Key},
    directory::index_key,
    refusal::ConsumerRefusal,
    removals::{DELETED_BEFORE_BACKUP, NEVER_VALID, Removals, Restriction},
};
use crate::target::BanTarget;

/// Maximum number of items that a [`Tally`] names.
const EXAMPLES_MAX: usize = 20;

/// A number of items, with the names of the first 20.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The number of items.
    pub count: u64,
    /// The names of the first items.
    pub examples: Vec<String>,
}

/// The differences between the consumers of a backup and those of the cluster that restored it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeSummary {
    /// The keys that were left out, because the cluster has revoked or deleted them or given them to another consumer.
    pub revoked_keys: Tally,
    /// The keys that expire earlier than in the backup.
    pub shortened_keys: Tally,
    /// The consumers that stay disabled.
    pub disabled_consumers: Tally,
    /// The consumers that were left out with their keys.
    pub deleted_consumers: Tally,
    /// The bans that the backup lacks.
    pub bans: Tally,
    /// The restored consumers of which the cluster had no record.
    pub unknown_consumers: Tally,
    /// The restored keys of which the cluster had no record.
    pub unknown_keys: Tally,
    /// The consumers that returned to another plan or to other metadata.
    pub changed_consumers: Tally,
}

struct Merge<'a> {
    live: &'a Catalog,
    removals: &'a Removals,
    is_missing_deleted: bool,
    restored: Catalog,
    summary: MergeSummary,
}

impl Tally {
    /// Counts one item. `name` is called only for the first items.
    pub fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(name());
        }
    }
}

impl ConsumerState {
    /// Like [`Self::finish_restore`], but keeps the bans and gives no consumer or key more access than it has now.
    /// With `is_missing_deleted`, a consumer or key of which the cluster has no record counts as deleted.
    ///
    /// Fails without a change if the bans of the cluster and of the backup together exceed the limit.
    pub fn finish_restore_keeping_withdrawals(
        &mut self,
        removals: &mut Removals,
        is_missing_deleted: bool,
    ) -> Result<MergeSummary, ConsumerRefusal> {
        let (backup, mut last_id) = (self.restored.clone().unwrap_or_default(), self.last_id);
        let mut merge = Merge {
            live: &self.catalog,
            removals,
            is_missing_deleted,
            restored: backup.clone(),
            summary: MergeSummary::default(),
        };
        merge.keep_bans(&mut last_id)?;
        merge.keep_revocations();
        backup.directory.after("").try_for_each(|consumer| merge.restrict_consumer(consumer))?;
        let Merge { restored, summary, .. } = merge;
        // Remember the deletions that were only inferred, so that the next restore keeps them too.
        for deleted in backup.directory.after("").filter(|old| restored.directory.get(&old.name).is_none()) {
            removals.consumers.insert(deleted.name.clone(), Restriction::Deleted);
        }
        removals.record_restore(&self.catalog.directory, &restored.directory);
        (self.restored, self.last_id) = (Some(restored), last_id);
        self.finish_restore();
        Ok(summary)
    }
}

impl Merge<'_> {
    fn keep_bans(&mut self, last_id: &mut u64) -> Result<(), ConsumerRefusal> {
        for (id, ban) in self.live.bans.after(0) {
            let id = match self.restored.bans.get(*id) {
                None => *id,
                Some(restored) if restored == ban => continue,
                // The backup of another cluster can use the same id for a different ban.
                Some(_) => {
                    *last_id = last_id.saturating_add(1);
                    *last_id
                }
            };
            self.restored.bans.insert(id, ban.clone())?;
            self.summary.bans.add(|| describe_target(&ban.target));
        }
        Ok(())
    }

    fn keep_revocations(&mut self) {
        for key in self.live.revoked_keys.keys() {
            if !self.restored.revoked_keys.contains(key) {
                self.restored.revoked_keys.insert(*key, ());
            }
        }
    }

    fn restrict_consumer(&mut self, consumer: &Consumer) -> Result<(), ConsumerRefusal> {
        let name = || consumer.name.to_string();
        let live = self.live.directory.get(&consumer.name);
        let restriction = match live {
            Some(live) => live.is_disabled.then_some(Restriction::Disabled),
            None => {
                let remembered = self
                    .removals
                    .consumers
                    .get(&consumer.name)
                    .copied()
                    .filter(|own| *own != Restriction::DeletedBeforeBackup);
                remembered.or_else(|| self.is_missing_deleted.then_some(Restriction::Deleted))
            }
        };
        match restriction {
            Some(Restriction::Deleted) => {
                self.leave_out(consumer);
                return Ok(());
            }
            Some(Restriction::Disabled) if !consumer.is_disabled => self.summary.disabled_consumers.add(name),
            None if live.is_none() => self.summary.unknown_consumers.add(name),
            _ => {}
        }
        if live.is_some_and(|live| live.plan != consumer.plan || live.metadata != consumer.metadata) {
            self.summary.changed_consumers.add(name);
        }
        let is_disabled = consumer.is_disabled || restriction.is_some();
        let keys: Box<[Key]> =
            consumer.keys.iter().filter_map(|key| self.restrict_key(consumer, key)).collect();
        if is_disabled == consumer.is_disabled && keys == consumer.keys {
            return Ok(());
        }
        self.restored.store(Consumer { is_disabled, keys, ..consumer.clone() })
    }

    /// Removes a deleted consumer, and retains its usage unless the cluster has erased it. Its keys count as revoked, so
    /// that a later import skips them.
    fn leave_out(&mut self, consumer: &Consumer) {
        self.restored.directory.remove(&consumer.name);
        let deleted = self.live.deleted_named(&consumer.name).last();
        match deleted.map(|deleted| self.live.ledger.lifetime(deleted.id).last) {
            Some(hour) => self.restored.retain_deleted(consumer, hour),
            None => self.restored.erase(consumer),
        }
        for key in &consumer.keys {
            self.restored.revoked_keys.insert(index_key(&key.sha256), ());
        }
        self.summary.deleted_consumers.add(|| consumer.name.to_string());
    }

    /// Returns the key as it is restored, or `None` if it is left out.
    fn restrict_key(&mut self, consumer: &Consumer, key: &Key) -> Option<Key> {
        let name = || format!("{:08x} of {}", key.id, consumer.name);
        match self.live_expiry_ms(consumer, key) {
            Some(NEVER_VALID) => {
                self.restored.revoked_keys.insert(index_key(&key.sha256), ());
                self.summary.revoked_keys.add(name);
                return None;
            }
            Some(expires_ms) if expires_ms < key.expires_ms => {
                self.summary.shortened_keys.add(name);
                return Some(Key { expires_ms, ..*key });
            }
            Some(_) => {}
            None => self.summary.unknown_keys.add(name),
        }
        Some(*key)
    }

    /// Returns the time until which the cluster accepts `key` for `consumer`, or `None` if it has no record of the key.
    fn live_expiry_ms(&self, consumer: &Consumer, key: &Key) -> Option<u64> {
        let index = index_key(&key.sha256);
        match self.live.directory.owner_of_key(&key.sha256, 0) {
            Some(owner) if owner.name == consumer.name => owner.key(&key.sha256).map(|live| live.expires_ms),
            Some(_) => Some(NEVER_VALID),
            None if self.live.revoked_keys.contains(&index) => Some(NEVER_VALID),
            None => {
                let remembered =
                    self.removals.keys.get(&index).copied().filter(|own| *own != DELETED_BEFORE_BACKUP);
                remembered.or_else(|| self.is_missing_deleted.then_some(NEVER_VALID))
            }
        }
    }
}

fn describe_target(target: &BanTarget) -> String {
    let kind = match target {
        BanTarget::Network(_) => "network",
        BanTarget::Consumer(_) => "consumer",
        BanTarget::Subject(_) => "subject",
        BanTarget::JwtId(_) => "JWT id",
    };
    format!("{kind} {target}")
}
