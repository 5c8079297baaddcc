//! Typed access to the records that features store in the replicated state.
//!
//! A [`RecordTable`] reads and writes values of one type in one of the cluster's tables. Records that need encryption are
//! cluster secrets instead, which `Secrets::read` decodes in the same way. The type of a value determines its encoding; see
//! [`RecordValue`].
//!
//! # Unreadable records
//!
//! A record may be unreadable, for example because a newer release has written it. Every read then returns [`Unreadable`], and
//! this module logs the record once. A feature follows one rule:
//!
//! **An unreadable record counts as present, and as having the most restrictive value that it could have.**
//!
//! An unreadable purge therefore empties the cache, an unreadable logout ends all sessions, and a canary with unreadable progress
//! receives no requests. Work that needs the value fails or waits. Because the record is present, only an operator's command
//! replaces it, unless its value is disposable and regenerated anyway. Expiry and retention limits do not depend on the value,
//! and still apply.

use std::{collections::BTreeSet, fmt::Display, marker::PhantomData, sync::Arc};

use gogate_cluster::state::{Record, RecordWrite, Records, Table};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};

/// Maximum number of unreadable records that a process logs.
const LOGGED_RECORDS_MAX: usize = 1000;

/// The names of the unreadable records that have been logged. Most features read their records in a loop.
static LOGGED_RECORDS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The encoding of a record's value. Nodes of other releases read the same bytes, so an encoding must not change.
///
/// A type that implements `Serialize` and `Deserialize` is stored as JSON. Any other type implements this trait itself.
pub trait RecordValue: Sized {
    /// Returns the bytes to store.
    fn encode(&self) -> Vec<u8>;

    /// Returns `None` if `bytes` are not a value of this type.
    fn decode(bytes: &[u8]) -> Option<Self>;
}

/// A decoded record.
#[derive(Debug, PartialEq, Eq)]
pub struct Stored<V> {
    /// The revision at which the record was last written, for compare-and-set.
    pub revision: u64,
    /// The record's value.
    pub value: V,
}

/// A record that exists, but that this node cannot decrypt or decode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node cannot read the record {name}")]
pub struct Unreadable {
    name: String,
    /// The revision at which the record was last written.
    pub revision: u64,
}

/// The records with values of type `V` in one of the cluster's tables. Several types can share a table if their keys differ.
pub struct RecordTable<V> {
    table: Table,
    value: PhantomData<fn() -> V>,
}

/// The result of decoding a record that exists.
pub type Decoded<V> = Result<Stored<V>, Unreadable>;

impl<V: Serialize + DeserializeOwned> RecordValue for V {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the keys of a record's maps are strings or numbers")
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

impl<V: RecordValue> Stored<V> {
    /// Decodes the record `key` of `store`, and logs it if it is unreadable.
    pub(crate) fn decode(
        store: impl Display,
        key: &str,
        revision: u64,
        bytes: &[u8],
    ) -> Result<Self, Unreadable> {
        match V::decode(bytes) {
            Some(value) => Ok(Self { revision, value }),
            None => Err(Unreadable::new(store, key, revision).logged()),
        }
    }
}

impl Unreadable {
    /// Describes the record `key` of `store`. The description has no details, because a value may contain secrets.
    pub(crate) fn new(store: impl Display, key: &str, revision: u64) -> Self {
        Self { name: format!("`{key}` of the {store}"), revision }
    }

    /// Logs the record, unless this process has already done so.
    pub(crate) fn logged(self) -> Self {
        if is_first_report(&mut LOGGED_RECORDS.lock(), &self.name) {
            tracing::error!(
                record = self.name,
                "cannot read a replicated record; if a newer gogate has written it, upgrade this node"
            );
        }
        self
    }
}

fn is_first_report(logged: &mut BTreeSet<String>, name: &str) -> bool {
    logged.len() < LOGGED_RECORDS_MAX && logged.insert(name.to_owned())
}

impl<V: RecordValue> RecordTable<V> {
    /// Declares that `table` has values of type `V`.
    #[must_use]
    pub const fn new(table: Table) -> Self {
        Self { table, value: PhantomData }
    }

    /// Returns the record with `key`, or `None` if there is none.
    pub fn get(&self, records: &Records, key: &str) -> Result<Option<Stored<V>>, Unreadable> {
        records.get(self.table, key).map(|record| self.decode(key, record)).transpose()
    }

    /// Returns the records whose keys begin with `prefix`, in the order of their keys.
    pub fn list(&self, records: &Records, prefix: &str) -> Vec<(Arc<str>, Decoded<V>)> {
        let all = self.undecoded(records, prefix);
        all.map(|(key, record)| (Arc::clone(key), self.decode(key, record))).collect()
    }

    /// Like [`Self::list`], for a caller that needs only some of the values, or that decodes them after releasing the state.
    pub fn undecoded<'a>(
        &self,
        records: &'a Records,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Record)> + use<'a, V> {
        records.iter_from(self.table, prefix).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Decodes a record that [`Self::undecoded`] has returned.
    pub fn decode(&self, key: &str, record: &Record) -> Decoded<V> {
        Stored::decode(self.table, key, record.revision, &record.value)
    }

    /// Returns the write that creates or replaces a record.
    pub fn put(&self, key: impl Into<Arc<str>>, value: &V) -> RecordWrite {
        RecordWrite::put(self.table, key, value.encode())
    }

    /// Returns the write that removes a record, if it exists.
    pub fn remove(&self, key: impl Into<Arc<str>>) -> RecordWrite {
        RecordWrite::remove(self.table, key)
    }
}

/// Returns a state to which `writes` have been applied, at the revisions 1, 2 and so on.
#[cfg(test)]
pub(crate) fn state_with(writes: impl IntoIterator<Item = RecordWrite>) -> gogate_cluster::state::State {
    use gogate_cluster::state::{Command, Outcome, State};

    let mut state = State::default();
    for write in writes {
        let outcome = state.apply(Command::WriteRecords(vec![write]), 0, &mut Vec::new());
        assert!(matches!(outcome, Outcome::RecordsWritten { .. }), "{outcome:?}");
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    const NUMBERS: RecordTable<Vec<u32>> = RecordTable::new(Table::VersionNotes);

    #[test]
    fn a_serializable_value_is_stored_as_json() {
        let write = NUMBERS.put("a", &vec![1, 2]);
        assert_eq!(write, RecordWrite::put(Table::VersionNotes, "a", "[1,2]"));
        let state = state_with([write]);
        assert_eq!(NUMBERS.get(state.records(), "a"), Ok(Some(Stored { revision: 1, value: vec![1, 2] })));
        assert_eq!(NUMBERS.get(state.records(), "b"), Ok(None));
    }

    #[test]
    fn an_unreadable_record_is_neither_absent_nor_skipped() {
        let values = [("a", "[]"), ("b/1", "private"), ("b/2", "[]"), ("c", "[]")];
        let state = state_with(values.map(|(key, value)| RecordWrite::put(Table::VersionNotes, key, value)));
        let unreadable = NUMBERS.get(state.records(), "b/1").unwrap_err();
        assert_eq!(unreadable.revision, 2);
        assert_eq!(unreadable.to_string(), "this node cannot read the record `b/1` of the notes on versions");
        assert!(LOGGED_RECORDS.lock().contains(&unreadable.name));
        let listed = NUMBERS.list(state.records(), "b/");
        let listed: Vec<_> = listed.iter().map(|(key, record)| (&**key, record.is_ok())).collect();
        assert_eq!(listed, [("b/1", false), ("b/2", true)]);
    }

    #[test]
    fn each_record_is_logged_once_up_to_a_limit() {
        let mut logged = BTreeSet::new();
        assert_eq!(["a", "b", "a"].map(|name| is_first_report(&mut logged, name)), [true, true, false]);
        logged.extend((logged.len()..LOGGED_RECORDS_MAX).map(|number| number.to_string()));
        assert!(!is_first_report(&mut logged, "c"));
    }
}
