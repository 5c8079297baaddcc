//! Replicated tables of small records, for features whose state needs no rules of its own.
//!
//! The cluster does not interpret the values. It provides atomic writes with compare-and-set, expiry on the
//! replicated clock, and a size limit for each table, so that one feature cannot crowd out another.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::revisions::REVISIONS_SINCE;

/// The first storage format that has record tables.
pub const RECORDS_SINCE: u8 = 7;

/// The first storage format that knows the releases of canaries, and watches of secrets.
pub const RELEASES_SINCE: u8 = 8;

/// The size that a record counts in addition to its key and value, which bounds the number of tiny records.
const RECORD_OVERHEAD_BYTES: u64 = 64;

/// The name of a table. Variants are stored by position, so a new one goes at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Table {
    /// Notes on versions of the gateway document.
    VersionNotes,
    /// The configuration that sources such as Docker generate.
    GeneratedParts,
    /// Recent purges of the response cache.
    CachePurges,
    /// The versions of published sites.
    Sites,
    /// The state of single sign-on sessions.
    Sessions,
    /// The progress of canaries, by route.
    Canaries,
    /// The results of canaries that have left the gateway document, for a later rollback.
    PastCanaries,
    /// The rotations of stored secrets whose errors are watched, by the name of the secret.
    SecretWatches,
    /// The access that had been withdrawn when a backup was made. The table exists only in backups.
    PastWithdrawals,
}

/// Declares that the records of a table refer to contents which the nodes exchange outside the log. The set of
/// voters changes only when a majority of the new voters has those contents.
#[derive(Debug, Clone, Copy)]
pub struct ExternalContents {
    /// The table whose records refer to the contents.
    pub table: Table,
    /// The topic under which a node reports the revision of the table whose contents are all on its disk.
    pub topic: &'static str,
    /// The name of the contents in error messages.
    pub description: &'static str,
    /// The advice in the error message about lost contents, which tells the operator what to do.
    pub remedy: &'static str,
}

/// The topic under which a node reports the revision of the sites whose contents are all on its disk.
pub const SITE_CONTENTS_TOPIC: &str = "site-contents";

/// All tables that have contents outside the log.
pub const EXTERNAL_CONTENTS: &[ExternalContents] = &[ExternalContents {
    table: Table::Sites,
    topic: SITE_CONTENTS_TOPIC,
    description: "the files of all published sites",
    remedy: "run `gogate site delete` for a site whose files are lost",
}];

/// A stored value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The revision at which the record was last written. Revisions are never reused.
    pub revision: u64,
    /// The value, in an encoding that the table's feature chooses.
    pub value: Bytes,
    /// The time on the replicated clock at which the record is removed.
    expires_at_ms: Option<u64>,
}

/// A change of one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordWrite {
    table: Table,
    key: Arc<str>,
    /// The new value, or `None` to remove the record.
    value: Option<Bytes>,
    expected_revision: Option<u64>,
    ttl_ms: Option<u64>,
}

/// The reason why a list of [`RecordWrite`]s changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RecordRefusal {
    /// A record does not have the expected revision.
    #[error("`{key}` was changed by another call at the same time: try again")]
    Changed {
        /// The record's key.
        key: Arc<str>,
        /// The record's revision, or 0 if the record does not exist.
        current: u64,
    },
    /// The table would exceed its size limit.
    #[error("the cluster stores at most {} MiB of {}: remove some", .0.bytes_max() >> 20, .0)]
    Full(Table),
}

/// All tables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Records {
    revision: u64,
    /// The tables are shared with snapshots, and copied only if they change while a snapshot is written.
    tables: BTreeMap<Table, Arc<TableContents>>,
    /// The tables of a backup, buffered until its restore finishes.
    restored: Option<Box<Self>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TableContents {
    revision: u64,
    bytes: u64,
    records: BTreeMap<Arc<str>, Record>,
    expiries: BTreeSet<(u64, Arc<str>)>,
}

impl Table {
    /// Returns the maximum total size of the table's records.
    #[must_use]
    pub fn bytes_max(self) -> u64 {
        match self {
            Self::VersionNotes
            | Self::CachePurges
            | Self::Sites
            | Self::Canaries
            | Self::PastCanaries
            | Self::SecretWatches => 8 << 20,
            Self::GeneratedParts | Self::Sessions | Self::PastWithdrawals => 32 << 20,
        }
    }

    /// Returns whether backups include the table. A restore leaves the other tables as they are.
    fn is_backed_up(self) -> bool {
        match self {
            Self::VersionNotes | Self::GeneratedParts | Self::Sites | Self::Canaries | Self::PastCanaries => {
                true
            }
            Self::CachePurges | Self::Sessions | Self::SecretWatches | Self::PastWithdrawals => false,
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::SecretWatches => "watches of secrets",
            Self::PastWithdrawals => "past withdrawals",
            Self::VersionNotes => "notes on versions",
            Self::GeneratedParts => "generated configuration",
            Self::CachePurges => "cache purges",
            Self::Sites => "site versions",
            Self::Sessions => "sessions",
            Self::Canaries => "canaries",
            Self::PastCanaries => "results of past canaries",
        })
    }
}

impl RecordWrite {
    /// Returns the first storage format that has the record's table.
    pub(super) fn format(&self) -> u8 {
        match self.table {
            Table::PastWithdrawals => REVISIONS_SINCE,
            Table::SecretWatches => RELEASES_SINCE,
            Table::VersionNotes
            | Table::GeneratedParts
            | Table::CachePurges
            | Table::Sites
            | Table::Sessions
            | Table::Canaries
            | Table::PastCanaries => RECORDS_SINCE,
        }
    }

    /// Returns the key of the record, if the record is in `table`.
    #[doc(hidden)]
    #[must_use]
    pub fn key_in(&self, table: Table) -> Option<&str> {
        (self.table == table).then_some(&self.key)
    }

    /// Creates or replaces a record.
    pub fn put(table: Table, key: impl Into<Arc<str>>, value: impl Into<Bytes>) -> Self {
        Self { value: Some(value.into()), ..Self::remove(table, key) }
    }

    /// Removes a record, if it exists.
    pub fn remove(table: Table, key: impl Into<Arc<str>>) -> Self {
        Self { table, key: key.into(), value: None, expected_revision: None, ttl_ms: None }
    }

    /// Requires the record to have `revision` before the write. With 0, the record must not exist.
    #[must_use]
    pub fn if_revision(self, revision: u64) -> Self {
        Self { expected_revision: Some(revision), ..self }
    }

    /// Lets the record expire after `ttl` on the replicated clock, which stops while there is no leader.
    #[must_use]
    pub fn expiring_in(self, ttl: Duration) -> Self {
        Self { ttl_ms: Some(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)), ..self }
    }

    /// Returns an upper bound of the encoded size.
    #[must_use]
    pub fn size(&self) -> usize {
        record_bytes(&self.key, self.value.as_deref().unwrap_or_default()) as usize
    }
}

fn record_bytes(key: &str, value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + RECORD_OVERHEAD_BYTES
}

impl Records {
    /// Returns the revision of the last change of any table, or 0 if there was none.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the revision of the last write, removal or expiry in `table`, or 0 if there was none.
    #[must_use]
    pub fn table_revision(&self, table: Table) -> u64 {
        self.tables.get(&table).map_or(0, |contents| contents.revision)
    }

    /// Returns the number of records in `table`.
    #[must_use]
    pub fn count(&self, table: Table) -> usize {
        self.tables.get(&table).map_or(0, |contents| contents.records.len())
    }

    /// Returns the record with `key`.
    #[must_use]
    pub fn get(&self, table: Table, key: &str) -> Option<&Record> {
        self.tables.get(&table)?.records.get(key)
    }

    /// Iterates over the records of `table` in the order of their keys.
    pub fn iter(&self, table: Table) -> impl Iterator<Item = (&Arc<str>, &Record)> {
        self.iter_from(table, "")
    }

    /// Like [`Self::iter`], but skips the keys that are less than `first`.
    pub fn iter_from<'a>(
        &'a self,
        table: Table,
        first: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Record)> + use<'a> {
        let range = (Bound::Included(first), Bound::Unbounded);
        self.tables.get(&table).map(|contents| contents.records.range::<str, _>(range)).into_iter().flatten()
    }

    /// Applies all `writes` or none, and returns the new revision.
    pub(super) fn write(&mut self, writes: Vec<RecordWrite>, now_ms: u64) -> Result<u64, RecordRefusal> {
        self.check_revisions(&writes)?;
        self.check_sizes(&writes)?;
        self.revision += 1;
        for RecordWrite { table, key, value, ttl_ms, .. } in writes {
            let contents = Arc::make_mut(self.tables.entry(table).or_default());
            contents.revision = self.revision;
            contents.remove(&key);
            if let Some(value) = value {
                let expires_at_ms = ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms));
                contents.insert(key, Record { revision: self.revision, value, expires_at_ms });
            }
        }
        Ok(self.revision)
    }

    fn check_revisions(&self, writes: &[RecordWrite]) -> Result<(), RecordRefusal> {
        for write in writes {
            let current = self.get(write.table, &write.key).map_or(0, |record| record.revision);
            if write.expected_revision.is_some_and(|expected| expected != current) {
                return Err(RecordRefusal::Changed { key: write.key.clone(), current });
            }
        }
        Ok(())
    }

    fn check_sizes(&self, writes: &[RecordWrite]) -> Result<(), RecordRefusal> {
        let last_values: BTreeMap<_, _> =
            writes.iter().map(|write| ((write.table, &write.key), &write.value)).collect();
        let mut sizes = BTreeMap::new();
        for ((table, key), value) in last_values {
            let size = sizes.entry(table).or_insert(self.tables.get(&table).map_or(0, |table| table.bytes));
            *size += value.as_ref().map_or(0, |value| record_bytes(key, value));
            *size -= self.get(table, key).map_or(0, |record| record_bytes(key, &record.value));
        }
        match sizes.into_iter().find(|(table, size)| *size > table.bytes_max()) {
            Some((table, _)) => Err(RecordRefusal::Full(table)),
            None => Ok(()),
        }
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        let revision = self.revision + 1;
        for contents in self.tables.values_mut() {
            while let Some((_, key)) =
                contents.expiries.first().filter(|(at_ms, _)| *at_ms <= now_ms).cloned()
            {
                let contents = Arc::make_mut(contents);
                contents.remove(&key);
                (contents.revision, self.revision) = (revision, revision);
            }
        }
    }

    /// Returns the writes that recreate the tables which backups include.
    pub(super) fn backup(&self, now_ms: u64) -> Vec<RecordWrite> {
        let tables = self.tables.keys().copied().filter(|table| table.is_backed_up());
        let writes = tables.flat_map(|table| {
            self.iter(table).map(move |(key, record)| RecordWrite {
                ttl_ms: record.expires_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms)),
                ..RecordWrite::put(table, key.clone(), record.value.clone())
            })
        });
        writes.collect()
    }

    pub(super) fn buffer_restored(
        &mut self,
        writes: Vec<RecordWrite>,
        now_ms: u64,
    ) -> Result<(), RecordRefusal> {
        self.restored.get_or_insert_default().write(writes, now_ms).map(drop)
    }

    /// Removes a table from the buffered backup, and returns its values in the order of their keys.
    pub(super) fn take_restored(&mut self, table: Table) -> Vec<Bytes> {
        let contents = self.restored.as_mut().and_then(|restored| restored.tables.remove(&table));
        contents
            .iter()
            .flat_map(|contents| contents.records.values())
            .map(|record| record.value.clone())
            .collect()
    }

    pub(super) fn discard_restore(&mut self) {
        self.restored = None;
    }

    /// Replaces the tables which backups include by the buffered ones.
    pub(super) fn finish_restore(&mut self) {
        let mut restored = self.restored.take().unwrap_or_default().tables;
        let tables: BTreeSet<Table> = self.tables.keys().chain(restored.keys()).copied().collect();
        let revision = self.revision + 1;
        for table in tables.into_iter().filter(|table| table.is_backed_up()) {
            let mut contents = Arc::unwrap_or_clone(restored.remove(&table).unwrap_or_default());
            contents.records.values_mut().for_each(|record| record.revision = revision);
            (contents.revision, self.revision) = (revision, revision);
            self.tables.insert(table, Arc::new(contents));
        }
    }
}

impl TableContents {
    fn insert(&mut self, key: Arc<str>, record: Record) {
        self.bytes += record_bytes(&key, &record.value);
        self.expiries.extend(record.expires_at_ms.map(|at_ms| (at_ms, key.clone())));
        self.records.insert(key, record);
    }

    fn remove(&mut self, key: &str) {
        let Some((key, record)) = self.records.remove_entry(key) else { return };
        self.bytes -= record_bytes(&key, &record.value);
        if let Some(at_ms) = record.expires_at_ms {
            self.expiries.remove(&(at_ms, key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(key: &str) -> RecordWrite {
        RecordWrite::put(Table::VersionNotes, key, "value")
    }

    fn keys(records: &Records, table: Table) -> Vec<&str> {
        records.iter(table).map(|(key, _)| &**key).collect()
    }

    #[test]
    fn a_stale_revision_refuses_all_writes() {
        let mut records = Records::default();
        let first = records.write(vec![note("a").if_revision(0)], 0).unwrap();
        let refused = records.write(vec![note("b"), note("a").if_revision(0)], 0);
        assert_eq!(refused, Err(RecordRefusal::Changed { key: "a".into(), current: first }));
        assert_eq!(keys(&records, Table::VersionNotes), ["a"]);
        assert_eq!(records.write(vec![note("a").if_revision(first)], 0), Ok(first + 1));
    }

    #[test]
    fn a_record_expires_with_the_ttl_of_its_last_write() {
        let mut records = Records::default();
        let second = Duration::from_secs(1);
        records.write(vec![note("a").expiring_in(second), note("b").expiring_in(second)], 0).unwrap();
        let written = records.write(vec![note("b")], 0).unwrap();
        records.expire(999);
        assert_eq!(records.table_revision(Table::VersionNotes), written);
        records.expire(1000);
        assert_eq!(keys(&records, Table::VersionNotes), ["b"]);
        assert!(records.table_revision(Table::VersionNotes) > written);
    }

    #[test]
    fn a_full_table_accepts_replacements_and_does_not_affect_other_tables() {
        let mut records = Records::default();
        let site = |key| RecordWrite::put(Table::Sites, key, vec![0; 5 << 20]);
        records.write(vec![site("a")], 0).unwrap();
        assert_eq!(records.write(vec![site("b")], 0), Err(RecordRefusal::Full(Table::Sites)));
        records.write(vec![site("b"), RecordWrite::remove(Table::Sites, "a"), note("a")], 0).unwrap();
        assert_eq!(keys(&records, Table::Sites), ["b"]);
    }

    #[test]
    fn a_restore_replaces_backed_up_tables_and_keeps_the_remaining_ttl() {
        let (mut original, mut target) = (Records::default(), Records::default());
        original.write(vec![note("restored").expiring_in(Duration::from_secs(3))], 0).unwrap();
        let purge = RecordWrite::put(Table::CachePurges, "kept", "");
        let before = target.write(vec![note("replaced"), purge], 0).unwrap();
        target.buffer_restored(original.backup(1000), 50_000).unwrap();
        assert_eq!(keys(&target, Table::VersionNotes), ["replaced"]);
        target.finish_restore();
        target.expire(51_999);
        assert_eq!(
            [keys(&target, Table::VersionNotes), keys(&target, Table::CachePurges)],
            [["restored"], ["kept"]]
        );
        assert!(target.get(Table::VersionNotes, "restored").unwrap().revision > before);
        target.expire(52_000);
        assert_eq!(target.count(Table::VersionNotes), 0);
    }
}
