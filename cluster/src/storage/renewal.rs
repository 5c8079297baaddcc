//! A log that is written anew as a whole.
//!
//! Job: after a write or a barrier that failed, [`renew`] makes a new log of the old one. The kernel reports a failed
//! write-back once and may then take the pages for clean: a later barrier succeeds and proves nothing, and what is read
//! may be in memory only. So nothing of the old files stays in use. What followed the last barrier that held was told
//! to nobody: what of it can be read is taken over, as after a crash.
//!
//! | a crash after | leaves | [`complete`] at the next start |
//! |---|---|---|
//! | the new log is begun | `log`, part of `log.new` | removes `log.new` |
//! | the old one is set aside | `log.old`, `log.new` | puts `log.new` in its place: it was durable before |
//! | the new one has its name | `log`, `log.old` | removes `log.old` |

use std::path::{Path, PathBuf};

use super::{
    disk::disk,
    error::StorageError,
    log::{LogStore, Meta},
};

/// Records that are copied at once.
const STEP: u64 = 32;

/// Writes the log in `path` anew. The old one is replaced only when the new one is on the disk.
pub(super) fn renew(path: &Path) -> Result<(), StorageError> {
    complete(path)?;
    // An attempt that must fail would repeatedly take the last free space from the other users of this disk.
    disk().check_space_for_copy(path)?;
    replace(path, |from, to| {
        for meta in Meta::ALL {
            to.put(meta, from.get(meta)?.as_deref())?;
        }
        let indexes = from.indexes();
        let mut next = indexes.start;
        while next < indexes.end {
            let records = from.read(next..indexes.end.min(next + STEP))?;
            to.append(next, &records)?;
            next += records.len() as u64;
        }
        Ok(())
    })
}

/// Puts an empty log in the place of the one in `path`. The vote stays: nobody votes twice in a term.
pub(super) fn empty(path: &Path) -> Result<(), StorageError> {
    complete(path)?;
    replace(path, |from, to| to.put(Meta::Vote, from.get(Meta::Vote)?.as_deref()))
}

fn replace(
    path: &Path,
    fill: impl FnOnce(&dyn LogStore, &dyn LogStore) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let disk = disk();
    if !disk.has_log(path) {
        // Opening it would form an empty one, and the node would have forgotten its votes.
        return Err(StorageError::Damaged { path: path.to_owned(), problem: "it is missing".to_owned() });
    }
    let (new, old) = beside(path);
    {
        let (from, to) = (disk.open_log(path)?, disk.open_log(&new)?);
        fill(&*from, &*to)?;
        to.barrier()?;
    }
    disk.sync_parent(path)?;
    disk.rename(path, &old).map_err(|source| StorageError::Io { path: path.to_owned(), source })?;
    complete(path)
}

/// Brings to its end what a crash may have left of [`renew`].
pub(super) fn complete(path: &Path) -> Result<(), StorageError> {
    let (new, old) = beside(path);
    let io = |source| StorageError::Io { path: path.to_owned(), source };
    let disk = disk();
    if disk.exists(&old) && !disk.exists(path) {
        disk.rename(&new, path).map_err(io)?;
        disk.sync_parent(path)?;
    }
    [new, old].iter().try_for_each(|left| disk.remove_directory(left)).map_err(io)
}

fn beside(path: &Path) -> (PathBuf, PathBuf) {
    (path.with_extension("new"), path.with_extension("old"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;

    use super::*;
    use crate::storage::SledLog;

    fn record(index: u64) -> Bytes {
        Bytes::from(format!("record {index}").repeat(1000))
    }

    fn log(path: &Path) -> SledLog {
        let log = SledLog::open(path).unwrap();
        log.append(1, &(1..100).map(record).collect::<Vec<_>>()).unwrap();
        log.purge(9).unwrap();
        log.put(Meta::Vote, Some(b"a vote")).unwrap();
        log.barrier().unwrap();
        log
    }

    fn check(path: &Path) {
        let log = SledLog::open(path).unwrap();
        assert_eq!(log.indexes(), 10..100);
        assert_eq!(log.read(10..100).unwrap(), (10..100).map(record).collect::<Vec<_>>());
        assert_eq!(log.get(Meta::Vote).unwrap().as_deref(), Some(&b"a vote"[..]));
        assert!(beside(path).0.metadata().is_err() && beside(path).1.metadata().is_err());
    }

    #[test]
    fn the_new_log_has_all_of_the_old_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        drop(log(&path));
        renew(&path).unwrap();
        check(&path);
    }

    #[test]
    fn an_emptied_log_keeps_the_vote() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        drop(log(&path));
        empty(&path).unwrap();
        let emptied = SledLog::open(&path).unwrap();
        assert_eq!((emptied.indexes(), emptied.first()), (0..0, 0));
        assert_eq!(emptied.get(Meta::Vote).unwrap().as_deref(), Some(&b"a vote"[..]));
    }

    #[test]
    fn a_log_that_is_missing_is_damage_and_not_made_anew() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        assert!(matches!(renew(&path), Err(StorageError::Damaged { .. })));
        assert!(!path.exists());
    }

    #[test]
    fn a_crash_at_any_step_leaves_one_whole_log() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let (new, old) = beside(&path);
        drop(log(&path));
        fs::create_dir(&new).unwrap();
        fs::write(new.join("db"), "half").unwrap();
        complete(&path).unwrap();
        check(&path);
        fs::rename(&path, &new).unwrap();
        fs::create_dir(&old).unwrap();
        complete(&path).unwrap();
        check(&path);
        fs::create_dir(&old).unwrap();
        complete(&path).unwrap();
        check(&path);
    }
}
