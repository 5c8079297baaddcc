//! Everything that bills need in addition to the counts of requests. It is stored since format 8.
//!
//! The ledger is kept apart from the consumers, because their encoding is fixed by format 7, and because most of its maps have
//! entries for few consumers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    account::Account,
    calendar::Calendar,
    consumer::{Consumer, ConsumerId, Key},
    deleted::DeletedConsumers,
    directory::index_key,
    ledger_additions::LedgerAdditions,
    model_usage::{ExportedModels, ModelUsage},
    reservations::Reservations,
    transitions::Transitions,
    usage::{ConsumerUsage, Usage},
};
use crate::{
    period::{Hour, Period},
    shared_map::SharedMap,
    token_bucket::TokenBucket,
};

/// The history of consumers and plans, and the details of keys. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub(super) calendar: Arc<Calendar>,
    /// A consumer without an entry was created before format 8, and still exists.
    pub(super) lifetimes: SharedMap<ConsumerId, Lifetime>,
    pub(super) accounts: SharedMap<ConsumerId, Arc<Account>>,
    pub(super) quotas: SharedMap<ConsumerId, u64>,
    pub(super) input_tokens: Usage,
    pub(super) output_tokens: Usage,
    pub(super) models: ModelUsage,
    /// The bucket of each consumer's token rate. A restore does not transfer it.
    pub(super) token_buckets: SharedMap<ConsumerId, TokenBucket>,
    /// A restore does not transfer the reservations, because their requests have ended.
    pub(crate) reservations: Reservations,
    pub(super) deleted: DeletedConsumers,
    /// The label of each key, by its shortened hash.
    pub(super) key_labels: SharedMap<u64, Arc<str>>,
    /// The Unix time in seconds of each key's last use, by its shortened hash.
    pub(super) key_uses: SharedMap<u64, u32>,
    #[serde(skip)]
    pub(crate) transitions: Transitions,
    #[serde(skip)]
    pub(super) additions: LedgerAdditions,
}

/// The first and the last hour in which a consumer existed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lifetime {
    pub(super) first: Hour,
    /// [`Hour::MAX`] until the consumer is deleted.
    pub(super) last: Hour,
}

/// The ledger's entries for one consumer, as a restore transfers them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LedgerEntries {
    pub(super) lifetime: Option<Lifetime>,
    account: Option<Account>,
    quota: Option<u64>,
    tokens: [Option<ConsumerUsage>; 2],
    models: ExportedModels,
    key_labels: Vec<(u64, Arc<str>)>,
    key_uses: Vec<(u64, u32)>,
}

impl Lifetime {
    pub(super) const UNLIMITED: Self = Self { first: Hour::MIN, last: Hour::MAX };
}

impl LedgerEntries {
    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        let labels: usize = self.key_labels.iter().map(|key| size_of_val(key) + key.1.len()).sum();
        size_of::<Self>()
            + self.account.as_ref().map_or(0, Account::bytes)
            + self.models.bytes()
            + labels
            + size_of_val(&self.key_uses[..])
    }
}

impl Ledger {
    /// Returns the record of ended periods.
    #[must_use]
    pub fn calendar(&self) -> &Calendar {
        &self.calendar
    }

    /// Returns the parts that the serialization of the ledger leaves out.
    #[doc(hidden)]
    #[must_use]
    pub fn additions(&self) -> &LedgerAdditions {
        &self.additions
    }

    /// Replaces the result of [`Self::additions`].
    #[doc(hidden)]
    pub fn set_additions(&mut self, additions: LedgerAdditions) {
        self.additions = additions;
    }

    /// Returns a consumer's own quota, or `None` if the quota of its plan applies.
    #[inline]
    #[must_use]
    pub fn own_quota(&self, consumer: ConsumerId) -> Option<u64> {
        if self.quotas.len() == 0 { None } else { self.quotas.get(&consumer).copied() }
    }

    pub(super) fn set_own_quota(&mut self, consumer: ConsumerId, quota: Option<u64>) {
        match quota {
            Some(quota) => self.quotas.insert(consumer, quota),
            None => _ = self.quotas.remove(&consumer),
        }
    }

    /// Returns the recorded input and output tokens of a consumer in `period`, after credits.
    pub(crate) fn tokens_used(&self, consumer: ConsumerId, period: Period) -> u64 {
        self.input_tokens.used(consumer, period).saturating_add(self.output_tokens.used(consumer, period))
    }

    /// Returns whether a node whose state had this revision still applied a former plan of the consumer.
    pub(crate) fn has_changed_plan_since(&self, consumer: ConsumerId, revision: u64) -> bool {
        self.accounts.get(&consumer).is_some_and(|account| account.has_changed_plan_since(revision))
    }

    pub(crate) fn token_bucket(&self, consumer: ConsumerId) -> TokenBucket {
        self.token_buckets.get(&consumer).copied().unwrap_or_default()
    }

    /// Returns the label of a key.
    #[must_use]
    pub fn key_label(&self, key: &Key) -> Option<&str> {
        self.key_labels.get(&index_key(&key.sha256)).map(|label| &**label)
    }

    /// Returns the Unix time in seconds at which a key was last used, or `None` if no use was recorded.
    #[must_use]
    pub fn key_last_used_s(&self, key: &Key) -> Option<u32> {
        self.key_uses.get(&index_key(&key.sha256)).copied()
    }

    /// Returns the number of deleted consumers whose usage is retained.
    #[must_use]
    pub fn deleted_count(&self) -> usize {
        self.deleted.count()
    }

    pub(super) fn lifetime(&self, consumer: ConsumerId) -> Lifetime {
        self.lifetimes.get(&consumer).copied().unwrap_or(Lifetime::UNLIMITED)
    }

    /// Returns the hour in which a change of `consumer` that was made in `hour` takes effect.
    pub(super) fn effective_hour(&self, consumer: ConsumerId, hour: Hour) -> Hour {
        let latest = self.accounts.get(&consumer).map_or(Hour::MIN, |account| account.latest_hour);
        hour.max(latest).max(self.lifetime(consumer).first).max(self.calendar.final_before())
    }

    /// Changes the account of a consumer, which is created if necessary.
    pub(super) fn change_account(&mut self, consumer: ConsumerId, change: impl FnOnce(&mut Account)) {
        let mut account = self.accounts.get(&consumer).cloned().unwrap_or_default();
        change(Arc::make_mut(&mut account));
        self.accounts.insert(consumer, account);
    }

    pub(super) fn forget_key(&mut self, key: &Key) {
        self.key_labels.remove(&index_key(&key.sha256));
        self.key_uses.remove(&index_key(&key.sha256));
    }

    /// Takes the labels of a consumer's keys from `source`, and the times of their last use unless this ledger has later times.
    pub(super) fn copy_key_details(&mut self, source: &Self, consumer: &Consumer) {
        for key in consumer.keys.iter().map(|key| index_key(&key.sha256)) {
            match source.key_labels.get(&key) {
                Some(label) => self.key_labels.insert(key, Arc::clone(label)),
                None => _ = self.key_labels.remove(&key),
            }
            if let Some(&used_s) = source.key_uses.get(&key).max(self.key_uses.get(&key)) {
                self.key_uses.insert(key, used_s);
            }
        }
    }

    /// Removes all entries of a consumer, whether it is deleted or not.
    pub(super) fn forget_consumer(&mut self, consumer: &Consumer) {
        self.deleted.remove(consumer, self.lifetime(consumer.id).last);
        self.lifetimes.remove(&consumer.id);
        self.accounts.remove(&consumer.id);
        self.quotas.remove(&consumer.id);
        self.transitions.remove(consumer.id);
        self.input_tokens.remove(consumer.id);
        self.output_tokens.remove(consumer.id);
        self.models.remove(consumer.id);
        self.additions.remove(consumer.id);
        self.token_buckets.remove(&consumer.id);
        consumer.keys.iter().for_each(|key| self.forget_key(key));
    }

    pub(super) fn export(&self, consumer: &Consumer) -> LedgerEntries {
        let keys = || consumer.keys.iter().map(|key| index_key(&key.sha256));
        LedgerEntries {
            lifetime: self.lifetimes.get(&consumer.id).copied(),
            account: self.accounts.get(&consumer.id).map(|account| account.without_revision()),
            quota: self.own_quota(consumer.id),
            tokens: [&self.input_tokens, &self.output_tokens].map(|tokens| tokens.export(consumer.id)),
            models: self.models.export(consumer.id),
            key_labels: keys().filter_map(|key| Some((key, self.key_labels.get(&key)?.clone()))).collect(),
            key_uses: keys().filter_map(|key| Some((key, *self.key_uses.get(&key)?))).collect(),
        }
    }

    pub(super) fn restore(&mut self, consumer: ConsumerId, entries: LedgerEntries) {
        let LedgerEntries { lifetime, account, quota, tokens, models, key_labels, key_uses } = entries;
        if let Some(lifetime) = lifetime {
            self.lifetimes.insert(consumer, lifetime);
        }
        if let Some(account) = account {
            self.accounts.insert(consumer, Arc::new(account));
        }
        if let Some(quota) = quota {
            self.quotas.insert(consumer, quota);
        }
        for (all, own) in [&mut self.input_tokens, &mut self.output_tokens].into_iter().zip(tokens) {
            if let Some(own) = own {
                all.restore(consumer, own);
            }
        }
        self.models.restore(consumer, models);
        key_labels.into_iter().for_each(|(key, label)| self.key_labels.insert(key, label));
        key_uses.into_iter().for_each(|(key, used_s)| self.key_uses.insert(key, used_s));
    }
}
