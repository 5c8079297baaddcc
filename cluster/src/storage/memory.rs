//! An in-memory log store, whose contents are lost when the process exits.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    error::StorageError,
    log::{LogStore, Meta},
};

/// A [`LogStore`] that forgets everything when it is dropped.
#[derive(Debug, Default)]
pub struct MemoryLog {
    contents: Mutex<LogContents>,
}

#[derive(Debug, Default)]
struct LogContents {
    records: BTreeMap<u64, Bytes>,
    meta: BTreeMap<Meta, Bytes>,
}

impl LogStore for MemoryLog {
    fn indexes(&self) -> Range<u64> {
        let contents = self.contents.lock();
        match (contents.records.first_key_value(), contents.records.last_key_value()) {
            (Some((first, _)), Some((last, _))) => *first..*last + 1,
            _ => 0..0,
        }
    }

    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError> {
        self.contents.lock().records.extend((first..).zip(records.iter().cloned()));
        Ok(())
    }

    fn truncate(&self, index: u64) -> Result<(), StorageError> {
        self.contents.lock().records.split_off(&index);
        Ok(())
    }

    fn purge(&self, index: u64) -> Result<(), StorageError> {
        let mut contents = self.contents.lock();
        contents.records = contents.records.split_off(&(index + 1));
        Ok(())
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError> {
        Ok(self.contents.lock().records.range(range).map(|(_, record)| record.clone()).collect())
    }

    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError> {
        let mut contents = self.contents.lock();
        match value {
            Some(value) => contents.meta.insert(meta, Bytes::copy_from_slice(value)),
            None => contents.meta.remove(&meta),
        };
        Ok(())
    }

    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError> {
        Ok(self.contents.lock().meta.get(&meta).cloned())
    }

    fn barrier(&self) -> Result<(), StorageError> {
        Ok(())
    }
}
