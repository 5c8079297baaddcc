//! Saves the unreported usage regularly while a node cannot reach the majority, so that a kill or a power cut loses little of it.
//!
//! A checkpoint contains the open batch under the sequence number that this batch will get. Submitting the checkpoint of a running
//! process would make the cluster ignore the complete batch later. The process therefore holds a lock on a second file, which the
//! kernel releases when the process ends. The checkpoint itself cannot carry the lock, because each write replaces that file.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{Metering, storage::codec};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::atomic_file;

/// The extension of a checkpoint, which contains a list of `BatchWithTargets`.
pub(super) const EXTENSION: &str = "checkpoint";

const LOCK_EXTENSION: &str = "checkpoint-lock";

/// The usual pause between two checkpoints.
const INTERVAL: Duration = Duration::from_secs(1);

/// The pause is at least this many times as long as the last write, so that large checkpoints leave the disk to other work.
const PAUSE_FACTOR: u32 = 10;

/// The checkpoint of this process.
pub(super) struct Checkpoint {
    metering: Arc<Metering>,
    path: PathBuf,
    /// Is `None` while this process has no checkpoint.
    written: Mutex<Option<CheckpointFile>>,
}

struct CheckpointFile {
    _lock: File,
    /// The sequence number of the last batch that had usage while the cluster did not respond.
    last_delayed_sequence: u64,
}

impl Checkpoint {
    pub(super) fn new(metering: Arc<Metering>, directory: &Path) -> Self {
        let path = directory.join(format!("{:016x}.{EXTENSION}", metering.process()));
        Self { metering, path, written: Mutex::default() }
    }

    /// Updates the checkpoint until the future is dropped.
    pub(super) async fn run(self: &Arc<Self>) {
        let (mut pause, mut has_failed) = (INTERVAL, false);
        let mut may_exist = false;
        loop {
            sleep(pause).await;
            if self.metering.is_connected() && !may_exist {
                continue;
            }
            let (checkpoint, started_at) = (Arc::clone(self), Instant::now());
            let Ok(result) = tokio::task::spawn_blocking(move || checkpoint.update()).await else { return };
            if let Err(error) = &result
                && !has_failed
            {
                warn!(%error, "cannot save the unreported usage of consumers; it is lost if this node is killed");
            }
            (has_failed, may_exist) = (result.is_err(), result.unwrap_or(true));
            pause = INTERVAL.max(started_at.elapsed() * PAUSE_FACTOR);
        }
    }

    /// Writes the checkpoint, or removes it if the cluster has recorded all delayed usage. Returns whether the checkpoint exists.
    fn update(&self) -> io::Result<bool> {
        let mut written = self.written.lock();
        let batches = self.metering.preview_batches();
        let sequences = || batches.iter().map(|usage| usage.batch.report.sequence);
        if let Some(last_delayed_sequence) = sequences().next_back().filter(|_| !self.metering.is_connected())
        {
            match &mut *written {
                Some(file) => file.last_delayed_sequence = last_delayed_sequence,
                None => *written = Some(CheckpointFile { _lock: lock(&self.path)?, last_delayed_sequence }),
            }
        }
        if written
            .as_ref()
            .zip(sequences().next())
            .is_some_and(|(file, first)| first <= file.last_delayed_sequence)
        {
            atomic_file::replace_durably(&self.path, &codec::encode(&batches))?;
        } else {
            self.remove_files(&mut written);
        }
        Ok(written.is_some())
    }

    /// Removes the checkpoint. Call this when its usage is recorded or saved elsewhere.
    pub(super) fn remove(&self) {
        self.remove_files(&mut self.written.lock());
    }

    fn remove_files(&self, written: &mut Option<CheckpointFile>) {
        if let Some(_locked_until_removed) = written.take() {
            // A checkpoint that remains has no effect, because its sequence numbers are recorded first.
            let _ = fs::remove_file(&self.path);
            let _ = fs::remove_file(self.path.with_extension(LOCK_EXTENSION));
        }
    }

    /// Returns one of the `checkpoints` whose process has ended, and removes that process's lock file.
    pub(super) fn find_abandoned<'a>(
        &self,
        checkpoints: impl Iterator<Item = &'a PathBuf>,
    ) -> Option<&'a PathBuf> {
        let abandoned = checkpoints.filter(|file| **file != self.path).find(|file| !is_locked(file))?;
        let _ = fs::remove_file(abandoned.with_extension(LOCK_EXTENSION));
        Some(abandoned)
    }
}

fn lock(checkpoint: &Path) -> io::Result<File> {
    let lock = File::create(checkpoint.with_extension(LOCK_EXTENSION))?;
    lock.lock()?;
    Ok(lock)
}

fn is_locked(checkpoint: &Path) -> bool {
    File::open(checkpoint.with_extension(LOCK_EXTENSION))
        .is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_locked_only_while_its_writer_holds_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = directory.path().join("0.checkpoint");
        assert!(!is_locked(&checkpoint));
        let held = lock(&checkpoint).unwrap();
        atomic_file::replace_durably(&checkpoint, b"usage").unwrap();
        assert!(is_locked(&checkpoint));
        // Closing the file would not suffice while a process that another test is starting has a copy of the descriptor.
        held.unlock().unwrap();
        assert!(!is_locked(&checkpoint));
    }
}
