//! Keeps withdrawn access withdrawn when a backup is restored.
//!
//! The backup is compared with the state in the entry that finishes the restore. A withdrawal that was committed
//! during the upload is therefore kept too, and no reader sees the backup without the withdrawals.
//!
//! Sessions, logouts and the keys of sessions and TLS tickets need no rule here, because backups omit them and a
//! restore leaves them unchanged.

use std::{collections::VecDeque, sync::Arc};

use gogate_consumers::{ConsumerRefusal, ConsumerState, MergeSummary, Removals, Tally};
use serde::{Deserialize, Serialize};

use super::{command::RestoreTerms, sealed::Sealed};

/// The first storage format in which deletions are remembered and a restore keeps withdrawals.
pub const WITHDRAWALS_SINCE: u8 = 8;

/// The name prefix of the secrets that operators store. They can grant access, unlike the cluster's certificates.
pub const STORED_SECRET_PREFIX: &str = "stored/";

/// Maximum number of remembered deletions of stored secrets. At the limit, a deletion evicts the oldest.
const DELETED_SECRETS_MAX: usize = 4000;

/// The differences between a backup and the cluster that restored it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// The differences in consumers, keys and bans.
    pub consumers: MergeSummary,
    /// The stored secrets that kept the cluster's value.
    pub replaced_secrets: Tally,
    /// The stored secrets that were left out.
    pub deleted_secrets: Tally,
    /// The restored secrets of which the cluster had no record.
    pub unknown_secrets: Tally,
}

/// The withdrawals that the rest of the state no longer shows, and the terms and the result of the latest restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Withdrawals {
    pub(super) consumers: Removals,
    /// The names of deleted stored secrets, oldest first.
    deleted_secrets: VecDeque<Arc<str>>,
    /// Whether the cluster has used storage format 7, which did not remember deletions, and has restored no backup
    /// since. Until a restore, whatever the cluster lacks of its own backup must have been deleted.
    pub(super) has_unrecorded_deletions: bool,
    pub(super) terms: RestoreTerms,
    /// The change index and the report of the latest restore that kept withdrawals.
    pub(super) report: Option<(u64, Arc<RestoreReport>)>,
}

impl Withdrawals {
    pub(super) fn record_deleted_secret(&mut self, name: Arc<str>) {
        if !name.starts_with(STORED_SECRET_PREFIX) {
            return;
        }
        self.deleted_secrets.retain(|deleted| *deleted != name);
        if self.deleted_secrets.len() >= DELETED_SECRETS_MAX {
            self.deleted_secrets.pop_front();
        }
        self.deleted_secrets.push_back(name);
    }

    /// Replaces the consumers and secrets with those of the buffered backup. Returns `None` if the terms of the
    /// restore revive withdrawn access. A refusal changes nothing.
    pub(super) fn finish_restore(
        &mut self,
        consumers: &mut ConsumerState,
        sealed: &mut Sealed,
    ) -> Result<Option<RestoreReport>, ConsumerRefusal> {
        if self.terms.revives_withdrawn {
            *self = Self::default();
            consumers.finish_restore();
            sealed.finish_restore();
            return Ok(None);
        }
        let is_missing_deleted = self.has_unrecorded_deletions && self.terms.is_own_backup;
        let consumers =
            consumers.finish_restore_keeping_withdrawals(&mut self.consumers, is_missing_deleted)?;
        let mut report = RestoreReport { consumers, ..RestoreReport::default() };
        sealed.filter_restored(|name, exists| {
            let Some(short_name) = name.strip_prefix(STORED_SECRET_PREFIX) else { return true };
            let is_deleted = is_missing_deleted || self.deleted_secrets.contains(name);
            let tally = match (exists, is_deleted) {
                (true, _) => &mut report.replaced_secrets,
                (false, true) => &mut report.deleted_secrets,
                (false, false) => &mut report.unknown_secrets,
            };
            tally.add(|| short_name.to_owned());
            if !exists && is_deleted {
                self.record_deleted_secret(name.clone());
            }
            !exists && !is_deleted
        });
        sealed.finish_restore();
        self.has_unrecorded_deletions = false;
        Ok(Some(report))
    }
}
