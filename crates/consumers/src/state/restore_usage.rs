//! Combines the consumers of a restored backup with the usage that the cluster had recorded until the restore.

use super::{
    ConsumerState,
    catalog::Catalog,
    consumer::{Consumer, ConsumerId},
    directory::Directory,
    ledger::Lifetime,
};
use crate::period::{Hour, PeriodUnit};

impl ConsumerState {
    /// Completes a restore so that it changes no usage or credit of `previous`, which was the catalog before the restore.
    ///
    /// The backup's settings take effect like a change in the hour `now`. A consumer that the backup lacks is deleted, and retains its usage.
    #[doc(hidden)]
    pub fn keep_usage_of(&mut self, previous: &Catalog, now: Hour) {
        if previous.directory.count() + previous.ledger.deleted_count() == 0 {
            return;
        }
        let hour = now;
        let restored = std::mem::take(&mut self.catalog);
        let mut merged = Catalog {
            directory: Directory::default(),
            usage: previous.usage.clone(),
            ledger: previous.ledger.clone(),
            ..restored.clone()
        };
        for removed in previous.directory.after("").filter(|own| restored.directory.get(&own.name).is_none())
        {
            merged.retain_deleted(removed, hour);
        }
        let is_unknown =
            |name: &str| previous.directory.get(name).or(previous.deleted_named(name).next()).is_none();
        for deleted in restored.ledger.deleted.after("").filter(|deleted| is_unknown(&deleted.name)) {
            merged.ledger.deleted.insert(deleted, restored.ledger.lifetime(deleted.id).last);
            merged.copy_usage(&restored, deleted);
        }
        for consumer in restored.directory.after("") {
            let quota = restored.ledger.own_quota(consumer.id);
            let id = match previous.directory.get(&consumer.name) {
                Some(current) => merged.change_settings(current, (consumer, quota), (hour, self.revision)),
                None if is_unknown(&consumer.name) => merged.copy_usage(&restored, consumer),
                None => match previous
                    .deleted_named(&consumer.name)
                    .last()
                    .filter(|deleted| merged.revive(deleted, hour))
                {
                    Some(revived) => {
                        merged.change_settings(revived, (consumer, quota), (hour, self.revision))
                    }
                    None => {
                        merged.record_creation(consumer.id, hour);
                        consumer.id
                    }
                },
            };
            merged.ledger.set_own_quota(id, quota);
            merged.ledger.copy_key_details(&restored.ledger, consumer);
            // The insertion cannot be refused, because the restored directory has accepted the same consumers.
            _ = merged.directory.insert(Consumer { id, ..Consumer::clone(consumer) });
        }
        self.catalog = merged;
    }
}

impl Catalog {
    /// Undoes a deletion of this month, so that the consumer's quota does not start again. Returns `false` for an earlier deletion,
    /// whose month may be final.
    fn revive(&mut self, deleted: &Consumer, hour: Hour) -> bool {
        let lifetime = self.ledger.lifetime(deleted.id);
        let is_recent = lifetime.last.period(PeriodUnit::Month) >= hour.period(PeriodUnit::Month);
        if is_recent {
            self.ledger.deleted.remove(deleted, lifetime.last);
            self.ledger.lifetimes.insert(deleted.id, Lifetime { last: Hour::MAX, ..lifetime });
        }
        is_recent
    }

    /// Copies all usage and history of a consumer, and returns the consumer's id.
    fn copy_usage(&mut self, source: &Self, consumer: &Consumer) -> ConsumerId {
        if let Some(usage) = source.usage.export(consumer.id) {
            self.usage.restore(consumer.id, usage);
        }
        self.ledger.restore(consumer.id, source.ledger.export(consumer));
        self.ledger.additions.restore(consumer.id, source.ledger.additions.export(consumer.id));
        consumer.id
    }

    /// Records that `current` gets the settings and the own quota of `restored`. Returns the id, which stays so that the requests
    /// that nodes have yet to report still count.
    fn change_settings(
        &mut self,
        current: &Consumer,
        (restored, quota): (&Consumer, Option<u64>),
        (hour, revision): (Hour, u64),
    ) -> ConsumerId {
        if (&current.plan, &current.metadata, self.ledger.own_quota(current.id))
            != (&restored.plan, &restored.metadata, quota)
        {
            self.adjust_to_own_quota(current, quota, hour);
            self.save_settings(current, &restored.plan, hour, revision, true);
        }
        if current.plan != restored.plan {
            self.ledger.transitions.record_plan_change(current.id, &current.plan, revision);
        }
        let removed_keys = current.keys.iter().filter(|key| restored.key(&key.sha256).is_none());
        removed_keys.for_each(|key| self.ledger.forget_key(key));
        current.id
    }
}
