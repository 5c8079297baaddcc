//! Decides when a group of files is completely written and must be read again.

use std::path::PathBuf;

use gogate_config::named_file::{self, FileChangeDebouncer, LOST_ITS_NAME, Stamp};

use super::{status::ReloadStatus, writers::WriterWatch};

/// The number of polls between attempts to repeat a failed reload. The cause may end without a change of the
/// files, as a lack of file descriptors does.
const RETRY_POLLS: u32 = 5;

/// Maximum number of polls that a change waits for its writer to finish. The limit keeps a program that never
/// closes the file from preventing a revocation.
const PENDING_POLLS_MAX: u32 = 30;

/// Tracks the changes of files that are reloaded together. The owner polls it once a second.
#[derive(Debug)]
pub struct ReloadTrigger {
    paths: Vec<PathBuf>,
    /// The metadata of the files when they were last read, whether or not their content was valid.
    read: Vec<Option<Stamp>>,
    debouncer: FileChangeDebouncer,
    /// Created by the first poll, because many files are opened only to validate a document.
    writers: Option<WriterWatch>,
    /// The number of consecutive polls at which the files differed from `read`.
    pending_polls: u32,
    polls_since_read: u32,
    /// Whether a mounted file was replaced outside the container. Reading it again would return the old content.
    is_detached: bool,
}

/// The result of polling a group of files.
#[derive(Debug)]
pub enum FileState {
    /// The files are unchanged, or are still being written.
    NotDue,
    /// The owner must read the files now.
    Due,
    /// The files have changed, but cannot be read for this reason.
    Unusable(String),
}

impl ReloadTrigger {
    /// Starts tracking files that had the metadata `read` when the caller loaded them.
    pub fn new(paths: Vec<PathBuf>, read: Vec<Option<Stamp>>) -> Self {
        Self {
            paths,
            read,
            debouncer: FileChangeDebouncer::default(),
            writers: None,
            pending_polls: 0,
            polls_since_read: 0,
            is_detached: false,
        }
    }

    /// Checks the files. With `is_forced`, they are due even if they are unchanged or have only just changed,
    /// unless a program is still writing them.
    pub fn poll(&mut self, status: &ReloadStatus, is_forced: bool) -> FileState {
        let now = self.current_stamps();
        let is_stable = self.debouncer.is_done(&self.read, &now);
        let writers = self.writers.get_or_insert_with(|| WriterWatch::new(&self.paths));
        if now == self.read {
            self.pending_polls = 0;
            self.polls_since_read = self.polls_since_read.saturating_add(1);
            if self.is_detached || !(is_forced || self.is_retry_due(status)) {
                return FileState::NotDue;
            }
        } else {
            self.pending_polls = self.pending_polls.saturating_add(1);
            let is_overdue = self.pending_polls > PENDING_POLLS_MAX;
            let is_complete = (is_stable || is_forced) && (is_overdue || !writers.has_open_writer());
            if !is_complete {
                return if is_overdue { self.never_stable() } else { FileState::NotDue };
            }
            let detached =
                self.read.iter().zip(&now).position(|(read, now)| Stamp::lost_its_name(*read, *now));
            (self.read, self.pending_polls, self.is_detached) = (now, 0, detached.is_some());
            if let Some(index) = detached {
                return FileState::Unusable(format!("{}: {LOST_ITS_NAME}", self.paths[index].display()));
            }
        }
        self.polls_since_read = 0;
        // Watch the paths again, because a file that was replaced has a new inode.
        self.writers = Some(WriterWatch::new(&self.paths));
        FileState::Due
    }

    /// Returns whether the files are unchanged since the poll that returned [`FileState::Due`]. If not, the
    /// caller must discard what it has read, which may be incomplete, and the files become due again.
    pub(crate) fn confirm_read(&mut self) -> bool {
        let is_unchanged = self.current_stamps() == self.read;
        if !is_unchanged {
            self.read.clear();
        }
        is_unchanged
    }

    fn current_stamps(&self) -> Vec<Option<Stamp>> {
        self.paths.iter().map(|path| named_file::stamp(path)).collect()
    }

    /// Only regular files are retried, because opening a pipe can block.
    fn is_retry_due(&self, status: &ReloadStatus) -> bool {
        self.polls_since_read >= RETRY_POLLS
            && status.problem().is_some_and(|problem| problem.keeps_previous)
            && self.paths.iter().all(|path| path.is_file())
    }

    fn never_stable(&self) -> FileState {
        let files: Vec<_> = self.paths.iter().map(|path| path.display().to_string()).collect();
        FileState::Unusable(format!(
            "{}: the file changes all the time, and is read only after it has been unchanged for 3 s",
            files.join(" or ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write};

    use super::*;

    fn watched_file() -> (tempfile::NamedTempFile, ReloadTrigger) {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "old").unwrap();
        let mut trigger = ReloadTrigger::new(vec![file.path().into()], vec![named_file::stamp(file.path())]);
        assert!(matches!(trigger.poll(&ReloadStatus::default(), false), FileState::NotDue));
        (file, trigger)
    }

    fn polls_until_due(trigger: &mut ReloadTrigger, status: &ReloadStatus) -> Option<u32> {
        (1..100).find(|_| matches!(trigger.poll(status, false), FileState::Due))
    }

    #[test]
    fn a_change_waits_for_its_writer_but_not_forever() {
        let ((file, mut trigger), status) = (watched_file(), ReloadStatus::default());
        let mut writer = fs::File::create(file.path()).unwrap();
        assert!(matches!(trigger.poll(&status, true), FileState::NotDue));
        assert_eq!(polls_until_due(&mut trigger, &status), Some(PENDING_POLLS_MAX));
        writer.write_all(b"new").unwrap();
        drop(writer);
        assert_eq!(polls_until_due(&mut trigger, &status), Some(4));
    }

    #[test]
    fn a_file_that_never_stops_changing_is_reported() {
        let ((file, mut trigger), status) = (watched_file(), ReloadStatus::default());
        let reported = (1..100).find(|poll| {
            fs::write(file.path(), "x".repeat(10 + *poll as usize)).unwrap();
            !matches!(trigger.poll(&status, false), FileState::NotDue)
        });
        assert_eq!(reported, Some(PENDING_POLLS_MAX + 1));
    }

    #[test]
    fn an_unchanged_file_is_read_again_only_after_a_failure() {
        let ((_file, mut trigger), status) = (watched_file(), ReloadStatus::default());
        assert_eq!(polls_until_due(&mut trigger, &status), None);
        status.record_failure("too many open files");
        assert_eq!(polls_until_due(&mut trigger, &status), Some(1));
        assert_eq!(polls_until_due(&mut trigger, &status), Some(RETRY_POLLS));
    }
}
