//! Splits framed log records into chunks for sled, and reassembles them.

use std::{io, iter::Peekable, ops::Range, path::Path};

use bytes::{BufMut, Bytes, BytesMut};

use crate::storage::{error::StorageError, frame};

/// Maximum number of bytes stored under one sled key. It keeps a tree leaf of 20 values below a quarter of a
/// segment. sled would move a larger leaf to a separate blob file, which it does not sync.
pub(super) const CHUNK_BYTES: usize = 6 * 1024;

/// How often each chunk is looked up again after it has been read. sled evicts pages only after 64 accesses, and a leaf
/// has at least eight chunks. Without these lookups, reading a large log would keep all of it in memory.
const LOOKUPS_TO_EVICT: usize = 8;

/// Calls `visit` with the index, the frame and the content of each record in `range`, in order. A missing
/// record is reported as damage.
pub(super) fn for_each_record(
    db: &sled::Db,
    path: &Path,
    range: Range<u64>,
    mut visit: impl FnMut(u64, &[u8], Bytes) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut records = RecordReader::new(db, path, range.clone());
    for index in range {
        let (sealed, record) = records.next_verified(index)?;
        visit(index, &sealed, record)?;
    }
    Ok(())
}

/// Verifies the frame of record `index` and returns the record's content.
pub(super) fn verify_record(path: &Path, index: u64, sealed: &Bytes) -> Result<Bytes, StorageError> {
    let payload = frame::decode_frame(&record_key(index, 0), sealed).and_then(|payload| {
        payload.get(frame::PREVIOUS_CHECKSUM_BYTES..).ok_or_else(|| "the record is too short".to_owned())
    });
    match payload {
        Ok(payload) => Ok(sealed.slice_ref(payload)),
        Err(problem) => {
            let problem = format!("record {index}: {problem}");
            Err(StorageError::Damaged { path: path.to_owned(), problem })
        }
    }
}

/// Reads framed records in index order, reassembling them from their chunks.
pub(super) struct RecordReader<'a> {
    db: &'a sled::Db,
    path: &'a Path,
    chunks: Peekable<sled::Iter>,
}

impl<'a> RecordReader<'a> {
    pub(super) fn new(db: &'a sled::Db, path: &'a Path, range: Range<u64>) -> Self {
        let chunks = db.range(record_key(range.start, 0)..record_key(range.end, 0)).peekable();
        Self { db, path, chunks }
    }

    /// Returns the frame and the content of record `index`. A missing record is reported as damage.
    pub(super) fn next_verified(&mut self, index: u64) -> Result<(Bytes, Bytes), StorageError> {
        let Some(sealed) = self.next(index)? else {
            let problem = format!("record {index} is missing");
            return Err(StorageError::Damaged { path: self.path.to_owned(), problem });
        };
        let record = verify_record(self.path, index, &sealed)?;
        Ok((sealed, record))
    }

    /// Concatenates the chunks of record `index` up to the first missing chunk. Returns `None` if the record
    /// has no chunks.
    pub(super) fn next(&mut self, index: u64) -> Result<Option<Bytes>, StorageError> {
        let mut sealed = BytesMut::new();
        let mut expected = 0;
        loop {
            let next = self.chunks.next_if(|chunk| match chunk {
                Ok((key, _)) => **key == record_key(index, expected),
                Err(_) => true,
            });
            match next {
                Some(Ok((key, part))) => {
                    sealed.put_slice(&part);
                    for _ in 0..LOOKUPS_TO_EVICT {
                        self.db.contains_key(&key).map_err(|error| sled_error(self.path, error))?;
                    }
                }
                Some(Err(error)) => return Err(sled_error(self.path, error)),
                None => break,
            }
            expected += 1;
        }
        Ok((expected > 0).then(|| sealed.freeze()))
    }
}

/// Splits a framed record into the key-value pairs to store.
pub(super) fn split_into_keyed_chunks(index: u64, sealed: &[u8]) -> impl Iterator<Item = ([u8; 13], &[u8])> {
    (0..).zip(sealed.chunks(CHUNK_BYTES)).map(move |(chunk, part)| (record_key(index, chunk), part))
}

pub(super) fn record_key(index: u64, chunk: u32) -> [u8; 13] {
    let mut key = [b'r'; 13];
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key[9..].copy_from_slice(&chunk.to_be_bytes());
    key
}

pub(super) fn sled_error(path: &Path, error: sled::Error) -> StorageError {
    let path = path.to_owned();
    match error {
        sled::Error::Io(source)
            if !matches!(source.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
        {
            StorageError::Io { path, source }
        }
        error => StorageError::Damaged { path, problem: error.to_string() },
    }
}
