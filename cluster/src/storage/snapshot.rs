//! Snapshots: the whole state at one log index, each in a file of its own.
//!
//! Invariants: a snapshot that has its name is complete and on the disk; there is one, and what came before it
//! is removed only then. A file that does not check is `Damaged`, never passed over: the log before it is gone.
//! Neighbours: `raft::state_machine` says what is in it, the network sends the file as it lies here.
//!
//! File: magic, version, index, length of the meta, length of the state; the meta; the state; crc32c over all.

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use super::{disk::disk, error::StorageError, files::OpenFile};

const MAGIC: &[u8; 8] = b"gogatesn";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 8 + 1 + 8 + 4 + 8;
const CHECKSUM_BYTES: usize = 4;

/// What the names of complete snapshots end in; the index comes before it.
const SUFFIX: &str = ".snapshot";

/// What the names of unfinished files end in.
const UNFINISHED: &str = ".new";

/// The snapshots of a node.
#[derive(Debug)]
pub struct Snapshots {
    path: PathBuf,
    /// The index of the newest; one writer at a time.
    newest: Mutex<Option<u64>>,
    closed: AtomicBool,
    received: AtomicU64,
}

/// A snapshot that checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The last log index that is in it.
    pub index: u64,
    /// What Raft keeps with it.
    pub meta: Bytes,
    /// The state, encoded.
    pub state: Bytes,
}

// === impl Snapshots ===

impl Snapshots {
    /// Opens the folder, or makes it. Removes what a crash left: unfinished files, and older snapshots once the
    /// newest is found to be sound.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        let disk = disk();
        if !disk.exists(path) {
            disk.create_directory(path).map_err(io)?;
            disk.sync_parent(path)?;
        }
        // A killed process may have given the newest its name and no more; what it covers is removed from the log.
        disk.sync_directory(path)?;
        let mut indexes = Vec::new();
        for name in disk.list(path).map_err(io)? {
            if name.ends_with(UNFINISHED) {
                disk.remove_file(&path.join(name)).map_err(io)?;
            } else if let Some(index) = name.strip_suffix(SUFFIX) {
                let index = index.parse().map_err(|_| StorageError::Damaged {
                    path: path.join(&name),
                    problem: "its name has no index".to_owned(),
                })?;
                indexes.push(index);
            }
        }
        let newest = indexes.iter().max().copied();
        let snapshots = Self {
            path: path.to_owned(),
            newest: Mutex::new(newest),
            closed: AtomicBool::new(false),
            received: AtomicU64::new(0),
        };
        snapshots.newest()?;
        indexes.retain(|index| Some(*index) != newest);
        indexes
            .into_iter()
            .try_for_each(|index| disk.remove_file(&snapshots.file_path(index)))
            .map_err(io)?;
        Ok(snapshots)
    }

    /// Removes all of them from a folder that nobody has open.
    pub(super) fn remove_all(path: &Path) -> Result<(), StorageError> {
        disk().remove_directory(path).map_err(|source| StorageError::Io { path: path.to_owned(), source })
    }

    /// The newest snapshot, read whole and checked.
    pub fn newest(&self) -> Result<Option<Snapshot>, StorageError> {
        let Some(index) = self.newest_index() else { return Ok(None) };
        let path = self.file_path(index);
        let bytes = disk().read(&path).map_err(|source| StorageError::Io { path: path.clone(), source })?;
        let snapshot = Snapshot::decode(&bytes.into())
            .and_then(|snapshot| match snapshot.index == index {
                true => Ok(snapshot),
                false => Err(format!("it holds index {}", snapshot.index)),
            })
            .map_err(|problem| StorageError::Damaged { path, problem })?;
        Ok(Some(snapshot))
    }

    /// The last log index that is in the newest snapshot.
    #[must_use]
    pub fn newest_index(&self) -> Option<u64> {
        *self.newest.lock()
    }

    /// The newest snapshot's file, to send it as it is. It stays readable when a newer one takes its place.
    pub fn newest_file(&self) -> Result<Option<Box<dyn OpenFile>>, StorageError> {
        let Some(index) = self.newest_index() else { return Ok(None) };
        let path = self.file_path(index);
        disk().open(&path).map(Some).map_err(|source| StorageError::Io { path, source })
    }

    /// Keeps a snapshot; returns when it is on the disk, and the older ones are gone. One that is older than
    /// the newest is not kept.
    pub fn write(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        let mut newest = self.newest.lock();
        if self.closed.load(Ordering::Relaxed) {
            let source = io::Error::other("this node has closed its data folder");
            return Err(StorageError::Io { path: self.path.clone(), source });
        }
        if newest.is_some_and(|newest| newest > snapshot.index) {
            return Ok(());
        }
        let path = self.file_path(snapshot.index);
        let unfinished = path.with_extension(&UNFINISHED[1..]);
        snapshot
            .write_to(&unfinished)
            .and_then(|()| disk().rename(&unfinished, &path))
            .map_err(|source| StorageError::Io { path: path.clone(), source })?;
        disk().sync_directory(&self.path)?;
        let older = newest.replace(snapshot.index).filter(|older| *older != snapshot.index);
        if let Some(older) = older.map(|index| self.file_path(index)) {
            disk().remove_file(&older).map_err(|source| StorageError::Io { path: older, source })?;
        }
        Ok(())
    }

    /// Refuses to write from now on, and returns when nobody writes: the library does not wait for a snapshot that it
    /// began.
    pub fn close(&self) {
        let _writer = self.newest.lock();
        self.closed.store(true, Ordering::Relaxed);
    }

    /// A file to receive a peer's snapshot into. It has no name: what is not installed is gone by itself.
    pub fn begin_receiving(&self) -> Result<Box<dyn OpenFile>, StorageError> {
        let number = self.received.fetch_add(1, Ordering::Relaxed);
        let path = self.path.join(format!("received-{number}{UNFINISHED}"));
        disk().create_unnamed(&path).map_err(|source| StorageError::Io { path, source })
    }

    /// Checks what was received and keeps it, as [`Snapshots::write`] does, if `admit` lets it in.
    pub fn install(
        &self,
        received: &Bytes,
        admit: impl FnOnce(&Snapshot) -> Result<(), StorageError>,
    ) -> Result<Snapshot, StorageError> {
        let path = self.path.join("a received snapshot");
        let snapshot =
            Snapshot::decode(received).map_err(|problem| StorageError::Damaged { path, problem })?;
        admit(&snapshot)?;
        self.write(&snapshot)?;
        Ok(snapshot)
    }

    fn file_path(&self, index: u64) -> PathBuf {
        // As many digits as the largest index has, so that a listing is in order.
        self.path.join(format!("{index:020}{SUFFIX}"))
    }
}

// === impl Snapshot ===

impl Snapshot {
    fn write_to(&self, path: &Path) -> io::Result<()> {
        let mut header = BytesMut::with_capacity(HEADER_BYTES);
        header.put_slice(MAGIC);
        header.put_u8(VERSION);
        header.put_u64_le(self.index);
        let meta_len =
            u32::try_from(self.meta.len()).map_err(|_| io::Error::other("its meta is above 4 GiB"))?;
        header.put_u32_le(meta_len);
        header.put_u64_le(self.state.len() as u64);
        let checked: [&[u8]; 3] = [&header, &self.meta, &self.state];
        let crc = checked.into_iter().fold(0, crc32c::crc32c_append);
        disk().write(path, &[&header, &self.meta, &self.state, &crc.to_le_bytes()])
    }

    fn decode(bytes: &Bytes) -> Result<Self, String> {
        let len = bytes.len();
        if len < HEADER_BYTES + CHECKSUM_BYTES {
            return Err(format!("it is cut off after {len} bytes"));
        }
        let checked = bytes.slice(..len - CHECKSUM_BYTES);
        let mut header = bytes.slice(..HEADER_BYTES);
        if header.copy_to_bytes(MAGIC.len()) != MAGIC[..] {
            return Err("it is not a snapshot".to_owned());
        }
        let version = header.get_u8();
        if version != VERSION {
            return Err(format!("its version is {version}, this build reads {VERSION}"));
        }
        let index = header.get_u64_le();
        let (meta_len, state_len) = (u64::from(header.get_u32_le()), header.get_u64_le());
        let body_len = (checked.len() - HEADER_BYTES) as u64;
        if meta_len.checked_add(state_len) != Some(body_len) {
            return Err(format!("it holds {body_len} bytes of {}", meta_len.saturating_add(state_len)));
        }
        if bytes.slice(len - CHECKSUM_BYTES..).get_u32_le() != crc32c::crc32c(&checked) {
            return Err("its checksum does not match".to_owned());
        }
        let mut meta = checked.slice(HEADER_BYTES..);
        let state = meta.split_off(meta_len as usize);
        Ok(Self { index, meta, state })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

    use super::*;

    fn snapshot(index: u64) -> Snapshot {
        let state = (0..100_000_u64).map(|at| (at * index) as u8).collect();
        Snapshot { index, meta: Bytes::from(format!("meta of {index}")), state }
    }

    fn names(path: &Path) -> Vec<String> {
        let entries = fs::read_dir(path).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn only_the_newest_is_kept_and_found_again() {
        let folder = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(folder.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap(), None);
        for index in [3, 7, 7, 5] {
            snapshots.write(&snapshot(index)).unwrap();
        }
        assert_eq!(snapshots.newest().unwrap(), Some(snapshot(7)));
        drop(snapshots);
        let snapshots = Snapshots::open(folder.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap(), Some(snapshot(7)));
        assert_eq!(names(folder.path()), ["00000000000000000007.snapshot"]);
    }

    #[test]
    fn what_a_crash_left_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        Snapshots::open(folder.path()).unwrap().write(&snapshot(7)).unwrap();
        snapshot(3).write_to(&folder.path().join("00000000000000000003.snapshot")).unwrap();
        fs::write(folder.path().join("00000000000000000009.new"), b"gogate").unwrap();
        let snapshots = Snapshots::open(folder.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap(), Some(snapshot(7)));
        assert_eq!(names(folder.path()), ["00000000000000000007.snapshot"]);
    }

    async fn contents(mut file: Box<dyn OpenFile>) -> Bytes {
        let mut bytes = Vec::new();
        file.rewind().await.unwrap();
        file.read_to_end(&mut bytes).await.unwrap();
        bytes.into()
    }

    #[tokio::test]
    async fn one_is_received_in_pieces_and_installed() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let sender = Snapshots::open(from.path()).unwrap();
        sender.write(&snapshot(7)).unwrap();
        let bytes = contents(sender.newest_file().unwrap().unwrap()).await;

        let receiver = Snapshots::open(to.path()).unwrap();
        receiver.write(&snapshot(2)).unwrap();
        let mut file = receiver.begin_receiving().unwrap();
        for piece in bytes.chunks(1000) {
            file.write_all(piece).await.unwrap();
        }
        assert_eq!(receiver.install(&contents(file).await, |_| Ok(())).unwrap(), snapshot(7));
        assert_eq!(Snapshots::open(to.path()).unwrap().newest().unwrap(), Some(snapshot(7)));

        let cut = bytes.slice(..bytes.len() / 2);
        assert!(matches!(receiver.install(&cut, |_| Ok(())), Err(StorageError::Damaged { .. })));
        let refused = || StorageError::Refused { path: PathBuf::new(), problem: String::new() };
        sender.write(&snapshot(9)).unwrap();
        let newer = contents(sender.newest_file().unwrap().unwrap()).await;
        receiver.install(&newer, |_| Err(refused())).unwrap_err();
        assert_eq!(receiver.newest().unwrap(), Some(snapshot(7)));
    }

    #[test]
    fn nothing_is_written_into_a_folder_that_was_closed() {
        let folder = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(folder.path()).unwrap();
        snapshots.write(&snapshot(7)).unwrap();
        snapshots.close();
        snapshots.write(&snapshot(9)).unwrap_err();
        assert_eq!(names(folder.path()), ["00000000000000000007.snapshot"]);
    }

    #[test]
    fn any_flipped_bit_or_cut_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let small =
            Snapshot { index: 7, meta: Bytes::from_static(b"meta"), state: Bytes::from_static(b"state") };
        Snapshots::open(folder.path()).unwrap().write(&small).unwrap();
        let path = folder.path().join("00000000000000000007.snapshot");
        let sound = fs::read(&path).unwrap();
        for at in 0..sound.len() {
            let mut damaged = sound.clone();
            damaged[at] ^= 0x10;
            for content in [&damaged[..], &sound[..at]] {
                fs::write(&path, content).unwrap();
                let found = Snapshots::open(folder.path());
                assert!(matches!(found, Err(StorageError::Damaged { .. })), "at {at}: {found:?}");
            }
        }
    }
}
