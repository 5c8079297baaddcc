//! Replaces the log with a copy in new files.
//!
//! A running node does that to return space (`renewable`). It is also needed after a failed write or sync.
//! The kernel reports a failed write-back once and may then mark the pages as clean. A later sync then
//! succeeds without writing them, and reads may return data that is only in memory. [`rewrite_log`] therefore stops
//! using the old files. Records after the last successful barrier were never acknowledged, and are copied if
//! they are readable, as after a crash.
//!
//! | crash after | files left | [`recover_interrupted_rewrite`] at the next start |
//! |---|---|---|
//! | creating the new log | `log`, a partial `log.new` | removes `log.new` |
//! | renaming the old log | `log.old`, `log.new` | renames `log.new`, which is already durable |
//! | renaming the new log | `log`, `log.old` | removes `log.old` |

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use super::{
    codec::{self, LogPosition},
    disk::disk,
    error::StorageError,
    log::{LogStore, Meta},
};

const COPY_BATCH_BYTES: usize = 512 << 10;
const COPY_BATCH_RECORDS: u64 = 2048;

/// A copy is abandoned if less space is free, so that the log that is in use can still be written.
pub(super) const FREE_BYTES_MIN: u64 = 4 << 20;

/// Rewrites the log at `path`. The old log is replaced only after the new one is durable.
pub(super) fn rewrite_log(path: &Path) -> Result<(), StorageError> {
    recover_interrupted_rewrite(path)?;
    // Check the free space before copying the log. Otherwise every retry on a nearly full disk would fill it
    // up for other programs too.
    disk().check_space_for_copy(path)?;
    replace_log_with(path, |from, to| {
        let purged =
            from.get(Meta::Purged)?.map(|bytes| codec::decode::<LogPosition>("a log position", &bytes));
        let purged = purged.transpose().map_err(|error| StorageError::from_codec_error(path, &error))?;
        let indexes = from.indexes();
        copy_metadata(from, to)?;
        copy_records(from, to, purged.map_or(0, |last| last.index + 1).max(indexes.start)..indexes.end, path)
            .map(drop)
    })
}

pub(super) fn copy_metadata(from: &dyn LogStore, to: &dyn LogStore) -> Result<(), StorageError> {
    Meta::ALL.into_iter().try_for_each(|meta| to.put(meta, from.get(meta)?.as_deref()))
}

/// Appends the records in `range` to `to`, and returns their size. `path` is that of the log `from`.
pub(super) fn copy_records(
    from: &dyn LogStore,
    to: &dyn LogStore,
    range: Range<u64>,
    path: &Path,
) -> Result<usize, StorageError> {
    let failure = |kind, problem: &str| StorageError::Io {
        path: path.to_owned(),
        source: io::Error::new(kind, problem),
    };
    let (mut next, mut bytes) = (range.start, 0);
    while next < range.end {
        if disk().free_bytes(path).is_some_and(|free| free < FREE_BYTES_MIN) {
            return Err(failure(io::ErrorKind::StorageFull, "the disk has no space for a copy"));
        }
        let records = from.read_limited(next..range.end.min(next + COPY_BATCH_RECORDS), COPY_BATCH_BYTES)?;
        if records.is_empty() || !from.indexes().contains(&next) {
            return Err(failure(io::ErrorKind::NotFound, "records were removed while they were copied"));
        }
        to.append(next, &records)?;
        next += records.len() as u64;
        bytes += records.iter().map(bytes::Bytes::len).sum::<usize>();
    }
    Ok(bytes)
}

/// Replaces the log at `path` with an empty one. The vote is retained, so that the node cannot vote twice in
/// a term.
pub(super) fn replace_with_empty_log(path: &Path) -> Result<(), StorageError> {
    recover_interrupted_rewrite(path)?;
    replace_log_with(path, |from, to| to.put(Meta::Vote, from.get(Meta::Vote)?.as_deref()))
}

fn replace_log_with(
    path: &Path,
    fill: impl FnOnce(&dyn LogStore, &dyn LogStore) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let disk = disk();
    if !disk.has_log(path) {
        // Report a missing log as damage. Opening it would create an empty log, and the node would forget its
        // Raft vote.
        return Err(StorageError::Damaged {
            path: path.to_owned(),
            problem: "the log is missing".to_owned(),
        });
    }
    let (new, old) = new_and_old_paths(path);
    {
        let (from, to) = (disk.open_log(path)?, disk.open_log(&new)?);
        fill(&*from, &*to)?;
        to.barrier()?;
    }
    disk.sync_parent(path)?;
    disk.rename(path, &old).map_err(|source| StorageError::Io { path: path.to_owned(), source })?;
    recover_interrupted_rewrite(path)
}

/// Finishes or rolls back a [`rewrite_log`] that a crash interrupted.
pub(super) fn recover_interrupted_rewrite(path: &Path) -> Result<(), StorageError> {
    let (new, old) = new_and_old_paths(path);
    let io = |source| StorageError::Io { path: path.to_owned(), source };
    let disk = disk();
    if disk.exists(&old) {
        if !disk.exists(path) {
            disk.rename(&new, path).map_err(io)?;
        }
        // Also sync after a rename by a process that was then killed. Otherwise, a power cut could bring the old log back.
        disk.sync_parent(path)?;
    }
    [new, old].iter().try_for_each(|left| disk.remove_directory(left)).map_err(io)
}

pub(super) fn new_and_old_paths(path: &Path) -> (PathBuf, PathBuf) {
    (path.with_extension("new"), path.with_extension("old"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;

    use super::*;
    use crate::storage::SledLog;

    fn test_record(index: u64) -> Bytes {
        Bytes::from(format!("record {index}").repeat(1000))
    }

    fn create_filled_log(path: &Path) -> SledLog {
        let log = SledLog::open(path).unwrap();
        log.append(1, &(1..100).map(test_record).collect::<Vec<_>>()).unwrap();
        log.purge(9).unwrap();
        log.put(Meta::Vote, Some(b"a vote")).unwrap();
        log.barrier().unwrap();
        log
    }

    fn assert_log_intact(path: &Path) {
        let log = SledLog::open(path).unwrap();
        assert_eq!(log.indexes(), 10..100);
        assert_eq!(log.read(10..100).unwrap(), (10..100).map(test_record).collect::<Vec<_>>());
        assert_eq!(log.get(Meta::Vote).unwrap().as_deref(), Some(&b"a vote"[..]));
        assert!(
            new_and_old_paths(path).0.metadata().is_err() && new_and_old_paths(path).1.metadata().is_err()
        );
    }

    #[test]
    fn a_rewritten_log_has_the_same_records_and_vote() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        drop(create_filled_log(&path));
        rewrite_log(&path).unwrap();
        assert_log_intact(&path);
    }

    #[test]
    fn an_emptied_log_keeps_the_vote() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        drop(create_filled_log(&path));
        replace_with_empty_log(&path).unwrap();
        let emptied = SledLog::open(&path).unwrap();
        assert_eq!((emptied.indexes(), emptied.first()), (0..0, 0));
        assert_eq!(emptied.get(Meta::Vote).unwrap().as_deref(), Some(&b"a vote"[..]));
    }

    #[test]
    fn a_missing_log_is_reported_as_damage_and_not_recreated() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        assert!(matches!(rewrite_log(&path), Err(StorageError::Damaged { .. })));
        assert!(!path.exists());
    }

    #[test]
    fn a_crash_at_any_step_leaves_one_whole_log() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let (new, old) = new_and_old_paths(&path);
        drop(create_filled_log(&path));
        fs::create_dir(&new).unwrap();
        fs::write(new.join("db"), "half").unwrap();
        recover_interrupted_rewrite(&path).unwrap();
        assert_log_intact(&path);
        fs::rename(&path, &new).unwrap();
        fs::create_dir(&old).unwrap();
        recover_interrupted_rewrite(&path).unwrap();
        assert_log_intact(&path);
        fs::create_dir(&old).unwrap();
        recover_interrupted_rewrite(&path).unwrap();
        assert_log_intact(&path);
    }
}
