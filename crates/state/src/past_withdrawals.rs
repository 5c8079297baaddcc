//! Carries the record of withdrawn access through a backup.
//!
//! A rebuilt cluster needs that record to notice when an outdated gateway file or import would give the access back.

use gogate_consumers::internal::Deletion;
use serde::{Deserialize, Serialize};

use super::{
    State, codec,
    records::{RecordWrite, Table},
    revisions::{REVISIONS_SINCE, VersionSource},
};

/// The number of withdrawals in one record, which keeps a record far below the size limit of a log entry.
const WITHDRAWALS_PER_RECORD: usize = 1000;

/// An item of a record in [`Table::PastWithdrawals`]. Variants are stored by position, so a new one goes at the end.
#[derive(Serialize, Deserialize)]
enum PastWithdrawal {
    /// The fingerprint of a credential in the document, and the source that withdrew the credential.
    Credential(u64, VersionSource),
    Deletion(Deletion),
    /// The Unix time at which the restore itself replaces the document, in milliseconds.
    RestoredAt(u64),
}

/// The decoded withdrawals of a backup.
pub(super) struct PastWithdrawals(Vec<PastWithdrawal>);

fn encode_records(key_prefix: &str, withdrawals: impl Iterator<Item = PastWithdrawal>) -> Vec<RecordWrite> {
    let record = |(number, chunk): (usize, &[PastWithdrawal])| {
        RecordWrite::put(
            Table::PastWithdrawals,
            format!("{key_prefix}/{number:06}"),
            codec::encode_in(REVISIONS_SINCE, &chunk),
        )
    };
    withdrawals.collect::<Vec<_>>().chunks(WITHDRAWALS_PER_RECORD).enumerate().map(record).collect()
}

/// Returns the records to add to a backup whose restore, at `at_ms`, removes the credentials with these fingerprints from the document.
#[doc(hidden)]
pub fn withdrawn_by_restore(fingerprints: impl IntoIterator<Item = u64>, at_ms: u64) -> Vec<RecordWrite> {
    let credentials =
        fingerprints.into_iter().map(|own| PastWithdrawal::Credential(own, VersionSource::Restore));
    encode_records("restore", credentials.chain([PastWithdrawal::RestoredAt(at_ms)]))
}

impl PastWithdrawals {
    pub(super) fn restored_at_ms(&self) -> Option<u64> {
        self.0
            .iter()
            .find_map(|own| if let PastWithdrawal::RestoredAt(at_ms) = own { Some(*at_ms) } else { None })
    }
}

impl State {
    /// Returns no records in an older storage format, because the nodes of that format must be able to restore the backup.
    pub(super) fn past_withdrawals_for_backup(&self) -> Vec<RecordWrite> {
        if self.format() < REVISIONS_SINCE {
            return Vec::new();
        }
        let credentials = self
            .documents
            .withdrawn_credentials()
            .iter()
            .map(|(own, source)| PastWithdrawal::Credential(*own, *source));
        let deletions = self.withdrawals.consumers.deletions(&self.consumers.catalog().directory);
        encode_records("backup", credentials.chain(deletions.map(PastWithdrawal::Deletion)))
    }

    /// Removes the withdrawals from the buffered backup, and decodes them.
    pub(super) fn take_past_withdrawals(&mut self) -> Result<PastWithdrawals, codec::CodecError> {
        let mut withdrawals = Vec::new();
        for value in self.records.take_restored(Table::PastWithdrawals) {
            withdrawals.extend(codec::decode::<Vec<PastWithdrawal>>("past withdrawals", &value)?);
        }
        Ok(PastWithdrawals(withdrawals))
    }

    /// Adds the withdrawals of a restored backup to the cluster's own.
    pub(super) fn inherit_withdrawals(&mut self, PastWithdrawals(withdrawals): PastWithdrawals) {
        let mut credentials = Vec::new();
        for withdrawal in withdrawals {
            match withdrawal {
                PastWithdrawal::Credential(fingerprint, source) => credentials.push((fingerprint, source)),
                PastWithdrawal::Deletion(deletion) => self.withdrawals.consumers.inherit(deletion),
                PastWithdrawal::RestoredAt(_) => {}
            }
        }
        self.documents.inherit_withdrawn_credentials(credentials);
    }
}
