//! Files that a gateway document names: whoever may write one chooses what this node opens.
//!
//! Invariants: only regular files are opened, and without blocking, so that a pipe or a device holds up nothing; a
//! caller waits no longer than [`READ_TIMEOUT`] for its turn, and as long for its file, whatever the file system does; no more than [`READS_MAX`] reads are
//! under way. Neighbours: `proxy::policy::refresher` reads files of keys and users with it. Files of the node's own
//! settings are the operator's, who may use a pipe: `yaml` and `certificates` read those.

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

use super::saved_text;

/// How long a file may take; one of a network that is gone takes for ever.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Reads at one time, each on a thread. Only those of a file system that does not respond add up.
const READS_MAX: usize = 64;

/// Reads under way in this process.
static READS: Mutex<usize> = Mutex::new(0);
static READ_ENDED: Condvar = Condvar::new();

/// What is said of a file for which [`Stamp::lost_its_name`] is true.
pub const LOST_ITS_NAME: &str = "the file was replaced outside, and its mount still shows the old one: restart the container, or mount the folder instead";

/// Changes when a file does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    inode: u64,
    modified: (i64, i64),
    /// Its size.
    pub bytes: u64,
    has_name: bool,
}

/// How often files are looked at for changes. Events would come sooner, but not from network file systems and shared folders.
pub const LOOK: Duration = Duration::from_secs(1);
/// Looks that find a changed file alike before it is used: its writer may pause.
const SAME_LOOKS: u32 = 3;

/// Files that changed, until nobody writes them any more.
#[derive(Debug, Default)]
pub struct Changing {
    last: Vec<Option<Stamp>>,
    same_looks: u32,
}

/// One of the reads that may be under way.
struct Reading;

/// A file's stamp; none: it cannot be seen.
#[must_use]
pub fn stamp(path: &Path) -> Option<Stamp> {
    fs::metadata(path).ok().as_ref().map(stamp_of)
}

/// The text of a regular file, without its byte-order mark, of at most `bytes_max`, and its stamp from before it was read.
///
/// # Errors
/// When it is no such file, is not UTF-8, or cannot be read in time.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<(String, Stamp)> {
    let reading = Reading::begin()?;
    let (sender, receiver) = sync_channel(1);
    let path = path.to_owned();
    thread::Builder::new().name("named-file".to_owned()).spawn(move || {
        let read = read_regular(&path, bytes_max);
        drop(reading);
        // Whoever asked may have given up.
        let _ = sender.send(read);
    })?;
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "its file system does not respond");
    receiver.recv_timeout(READ_TIMEOUT).map_err(late)?
}

fn read_regular(path: &Path, bytes_max: u64) -> io::Result<(String, Stamp)> {
    // Before it is opened, because opening a device can have effects; and after it, because the name may have got
    // another file meanwhile.
    check_regular(&fs::metadata(path)?)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(open(path, flags, Mode::empty())?);
    let data = file.metadata()?;
    check_regular(&data)?;
    let mut bytes = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let problem = format!("it is larger than {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    let text = saved_text::decode(&bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
    Ok((saved_text::with_line_ends(text), stamp_of(&data)))
}

fn check_regular(data: &Metadata) -> io::Result<()> {
    if data.is_file() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"))
}

fn stamp_of(data: &Metadata) -> Stamp {
    Stamp {
        inode: data.ino(),
        modified: (data.mtime(), data.mtime_nsec()),
        bytes: data.len(),
        has_name: data.nlink() > 0,
    }
}

// === impl Stamp ===

impl Stamp {
    /// Whether it had a name `before`, and has none any more: a single file that is mounted into a container stays the old one
    /// when it is replaced outside. (Some file systems never count names.)
    #[must_use]
    pub fn lost_its_name(before: Option<Self>, now: Option<Self>) -> bool {
        before.is_some_and(|before| before.has_name) && now.is_some_and(|now| !now.has_name)
    }
}

// === impl Changing ===

impl Changing {
    /// Whether the files, which are like `now` at this look, are others than those in use, and are whole by all appearances.
    pub fn is_done(&mut self, used: &[Option<Stamp>], now: &[Option<Stamp>]) -> bool {
        self.same_looks = if now == self.last { self.same_looks.saturating_add(1) } else { 0 };
        if self.same_looks == 0 {
            self.last = now.to_vec();
        }
        now != used && self.same_looks >= SAME_LOOKS
    }
}

// === impl Reading ===

impl Reading {
    /// Waits for its turn: files that change together take all places for a moment.
    fn begin() -> io::Result<Self> {
        let mut reads = READS.lock();
        READ_ENDED.wait_while_for(&mut reads, |reads| *reads >= READS_MAX, READ_TIMEOUT);
        if *reads >= READS_MAX {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "too many files are being read: try again",
            ));
        }
        *reads += 1;
        Ok(Self)
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        *READS.lock() -= 1;
        READ_ENDED.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, mknodat};

    use super::*;

    #[test]
    fn what_is_not_a_regular_file_is_refused_and_holds_up_nobody() {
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
    fn a_file_is_used_once_its_writer_has_been_silent_for_three_looks() {
        let of = |bytes| [Some(Stamp { inode: 1, modified: (0, 0), bytes, has_name: true })];
        let mut changing = Changing::default();
        let mut look = |now: [Option<Stamp>; 1]| changing.is_done(&of(0), &now);
        for _ in 0..5 {
            assert!(!look(of(0)));
        }
        // Half of it, and a pause.
        assert_eq!([look(of(1)), look(of(1)), look(of(1))], [false; 3]);
        assert_eq!([look(of(2)), look(of(2)), look(of(2)), look(of(2))], [false, false, false, true]);
    }

    #[test]
    fn a_file_is_read_up_to_its_bound() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "12345").unwrap();
        let (text, seen) = read(&path, 5).unwrap();
        assert_eq!((text.as_str(), Some(seen)), ("12345", stamp(&path)));
        assert_eq!(read(&path, 4).unwrap_err().to_string(), "it is larger than 4 bytes");
    }
}
