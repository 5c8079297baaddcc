//! Reads files referenced by the gateway document, whose paths are untrusted.
//!
//! Only regular files are opened, so that a pipe or device cannot block the node. Concurrent reads are
//! limited, and both the wait for a permit and the read itself time out. Files in the node's own settings are
//! read elsewhere, because they may be pipes.

use std::{
    fs::{self, File, Metadata},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::mpsc::sync_channel,
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use rustix::fs::{Mode, OFlags, open};

use super::{saved_text, secret_file::SecretFile};

/// Timeout for reading a file, because an unreachable network file system can block forever.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent reads. Each uses a thread, and threads accumulate if a file system hangs.
const CONCURRENT_READS_MAX: usize = 64;

static READS_IN_PROGRESS: Mutex<usize> = Mutex::new(0);
static READ_ENDED: Condvar = Condvar::new();

/// The message to log when a bind-mounted file was replaced outside the container, as detected by
/// [`Stamp::lost_its_name`].
pub const LOST_ITS_NAME: &str = "the file was replaced outside the container, and its mount still shows the old one: restart the container, or mount the directory instead";

/// File metadata used to detect changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    inode: u64,
    modified: (i64, i64),
    /// The inode's change time. It reveals new permissions, and content that was copied with its modification time.
    changed: (i64, i64),
    /// The file's size.
    pub bytes: u64,
    has_name: bool,
}

/// The interval for polling files for changes. Polling is used because network and shared file systems
/// deliver no change events.
pub const LOOK: Duration = Duration::from_secs(1);
/// The number of polls for which a changed file must stay the same before it is used, because its writer may
/// pause.
const STABLE_POLLS_MIN: u32 = 3;

/// Debounces file changes, so that partly written files are not loaded.
#[derive(Debug, Default)]
pub struct FileChangeDebouncer {
    last: Vec<Option<Stamp>>,
    stable_polls: u32,
}

/// A permit for one concurrent read, released on drop.
struct ReadPermit;

/// Returns the metadata used to detect changes to a file, or `None` if the metadata cannot be read.
#[must_use]
pub fn stamp(path: &Path) -> Option<Stamp> {
    if let Some(file) = SecretFile::find(path) {
        return Some(stamp_of_secret(&file));
    }
    fs::metadata(path).ok().as_ref().map(stamp_from_metadata)
}

/// Reads a text file and strips its byte-order mark. Also returns the file's metadata from before the read,
/// for detecting later changes.
///
/// # Errors
/// Fails if the file is not a regular UTF-8 file, exceeds `bytes_max`, or cannot be read in time.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<(String, Stamp)> {
    read_with(path, bytes_max, saved_text::Tolerance::Comments)
}

/// Like [`read`], with a choice of the lines that may have another encoding.
#[doc(hidden)]
pub fn read_with(
    path: &Path,
    bytes_max: u64,
    tolerance: saved_text::Tolerance,
) -> io::Result<(String, Stamp)> {
    if let Some(file) = SecretFile::find(path) {
        return Ok((file.content.clone(), stamp_of_secret(&file)));
    }
    let permit = ReadPermit::acquire()?;
    let (sender, receiver) = sync_channel(1);
    let path = path.to_owned();
    thread::Builder::new().name("named-file".to_owned()).spawn(move || {
        let read = read_regular_file(&path, bytes_max, tolerance);
        drop(permit);
        // Ignore a failed send, because the caller may have timed out and dropped the receiver.
        let _ = sender.send(read);
    })?;
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "its file system does not respond");
    receiver.recv_timeout(READ_TIMEOUT).map_err(late)?
}

fn read_regular_file(
    path: &Path,
    bytes_max: u64,
    tolerance: saved_text::Tolerance,
) -> io::Result<(String, Stamp)> {
    // Check the file type before opening, because opening a device can have side effects. Check again
    // afterwards, because the file may have been replaced.
    require_regular_file(&fs::metadata(path)?)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(open(path, flags, Mode::empty())?);
    let data = file.metadata()?;
    require_regular_file(&data)?;
    let mut bytes = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let problem = format!("it is larger than {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    let bytes = tolerance.repair(bytes);
    let text = saved_text::decode(&bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
    Ok((saved_text::with_line_ends(text), stamp_from_metadata(&data)))
}

fn require_regular_file(data: &Metadata) -> io::Result<()> {
    if data.is_file() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"))
}

/// The stamp of a stored secret is constant, because a new value gets a new path.
fn stamp_of_secret(file: &SecretFile) -> Stamp {
    Stamp { inode: 0, modified: (0, 0), changed: (0, 0), bytes: file.content.len() as u64, has_name: true }
}

fn stamp_from_metadata(data: &Metadata) -> Stamp {
    Stamp {
        inode: data.ino(),
        modified: (data.mtime(), data.mtime_nsec()),
        changed: (data.ctime(), data.ctime_nsec()),
        bytes: data.len(),
        has_name: data.nlink() > 0,
    }
}

impl Stamp {
    /// Returns whether the file's link count dropped to zero, as happens when a bind-mounted file is replaced
    /// outside the container. `before` is needed because some file systems always report zero links.
    #[must_use]
    pub fn lost_its_name(before: Option<Self>, now: Option<Self>) -> bool {
        before.is_some_and(|before| before.has_name) && now.is_some_and(|now| !now.has_name)
    }
}

/// Deprecated alias of [`FileChangeDebouncer`].
#[deprecated(since = "0.4.0", note = "renamed to `FileChangeDebouncer`")]
pub type Changing = FileChangeDebouncer;

impl FileChangeDebouncer {
    /// Records the files' latest metadata, `now`. Returns whether it differs from that of the loaded files,
    /// `used`, and has been stable for several polls.
    pub fn is_done(&mut self, used: &[Option<Stamp>], now: &[Option<Stamp>]) -> bool {
        self.stable_polls = if now == self.last { self.stable_polls.saturating_add(1) } else { 0 };
        if self.stable_polls == 0 {
            self.last = now.to_vec();
        }
        now != used && self.stable_polls >= STABLE_POLLS_MIN
    }
}

impl ReadPermit {
    /// Waits for a permit, because many simultaneous file changes can briefly exhaust the limit.
    fn acquire() -> io::Result<Self> {
        let mut reads = READS_IN_PROGRESS.lock();
        READ_ENDED.wait_while_for(&mut reads, |reads| *reads >= CONCURRENT_READS_MAX, READ_TIMEOUT);
        if *reads >= CONCURRENT_READS_MAX {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "too many files are being read: try again",
            ));
        }
        *reads += 1;
        Ok(Self)
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        *READS_IN_PROGRESS.lock() -= 1;
        READ_ENDED.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, mknodat};

    use super::*;

    #[test]
    fn non_regular_files_are_rejected_without_blocking() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pipe");
        mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(&pipe, &link).unwrap();
        for path in [&*pipe, &link, folder.path(), Path::new("/dev/zero")] {
            let error = read(path, 100).unwrap_err();
            assert_eq!(error.to_string(), "it is not a regular file", "{}", path.display());
        }
    }

    #[test]
    fn a_changed_file_is_used_after_three_stable_polls() {
        let of = |bytes| [Some(Stamp { inode: 1, modified: (0, 0), changed: (0, 0), bytes, has_name: true })];
        let mut changing = FileChangeDebouncer::default();
        let mut look = |now: [Option<Stamp>; 1]| changing.is_done(&of(0), &now);
        for _ in 0..5 {
            assert!(!look(of(0)));
        }
        // Simulate a half-written file that stays unchanged for a few polls. It must not be loaded yet.
        assert_eq!([look(of(1)), look(of(1)), look(of(1))], [false; 3]);
        assert_eq!([look(of(2)), look(of(2)), look(of(2)), look(of(2))], [false, false, false, true]);
    }

    #[test]
    fn a_file_over_the_size_limit_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "12345").unwrap();
        let (text, seen) = read(&path, 5).unwrap();
        assert_eq!((text.as_str(), Some(seen)), ("12345", stamp(&path)));
        assert_eq!(read(&path, 4).unwrap_err().to_string(), "it is larger than 4 bytes");
    }
}
