//! Snapshot files, each with the whole state at one log index.
//!
//! A file gets its final name only when it is complete and durable, and the previous snapshot is removed
//! after that. A corrupt file is reported as `Damaged` and never skipped, because the log that it covers has
//! been purged. Peers receive the file unchanged.
//!
//! A file consists of the magic, the version, the index, the lengths of the metadata and the state, the
//! metadata, the state, and a CRC32C of all these.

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

const SNAPSHOT_FILE_SUFFIX: &str = ".snapshot";

/// The file name suffix of a snapshot that is still being written.
const UNFINISHED_SUFFIX: &str = ".new";

/// The snapshots of a node.
#[derive(Debug)]
pub struct Snapshots {
    path: PathBuf,
    /// The index of the newest snapshot. The lock also serializes writers.
    newest: Mutex<Option<u64>>,
    closed: AtomicBool,
    received: AtomicU64,
}

/// The contents of a snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The last log index that the snapshot includes.
    pub index: u64,
    /// Raft's encoded snapshot metadata.
    pub meta: Bytes,
    /// The state, encoded.
    pub state: Bytes,
}

impl Snapshots {
    /// Opens or creates the snapshot directory. Removes unfinished files, and removes older snapshots once
    /// the newest has been verified.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        let disk = disk();
        if !disk.exists(path) {
            disk.create_directory(path).map_err(io)?;
            disk.sync_parent(path)?;
        }
        // Sync the directory, because a killed process may have renamed the newest snapshot without a sync.
        // The rename must be durable before the log is purged.
        disk.sync_directory(path)?;
        let mut indexes = Vec::new();
        for name in disk.list(path).map_err(io)? {
            if name.ends_with(UNFINISHED_SUFFIX) {
                disk.remove_file(&path.join(name)).map_err(io)?;
            } else if let Some(index) = name.strip_suffix(SNAPSHOT_FILE_SUFFIX) {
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

    /// Removes the snapshot directory, which must not be open.
    pub(super) fn remove_all(path: &Path) -> Result<(), StorageError> {
        disk().remove_directory(path).map_err(|source| StorageError::Io { path: path.to_owned(), source })
    }

    /// Reads and verifies the newest snapshot.
    pub fn newest(&self) -> Result<Option<Snapshot>, StorageError> {
        let Some(index) = self.newest_index() else { return Ok(None) };
        let path = self.file_path(index);
        let bytes = disk().read(&path).map_err(|source| StorageError::Io { path: path.clone(), source })?;
        let snapshot = Snapshot::decode(&bytes.into())
            .and_then(|snapshot| match snapshot.index == index {
                true => Ok(snapshot),
                false => Err(format!("the snapshot's index {} does not match its file name", snapshot.index)),
            })
            .map_err(|problem| StorageError::Damaged { path, problem })?;
        Ok(Some(snapshot))
    }

    /// The last log index that is in the newest snapshot.
    #[must_use]
    pub fn newest_index(&self) -> Option<u64> {
        *self.newest.lock()
    }

    /// Opens the newest snapshot file for sending to a peer. The file stays readable after a newer snapshot
    /// replaces it.
    pub fn newest_file(&self) -> Result<Option<Box<dyn OpenFile>>, StorageError> {
        let Some(index) = self.newest_index() else { return Ok(None) };
        let path = self.file_path(index);
        disk().open(&path).map(Some).map_err(|source| StorageError::Io { path, source })
    }

    /// Stores a snapshot durably and removes the previous one. A snapshot older than the newest is ignored.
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
        let unfinished = path.with_extension(&UNFINISHED_SUFFIX[1..]);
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

    /// Waits for a write in progress and refuses further writes. This is needed because openraft does not
    /// wait for a running snapshot at shutdown.
    pub fn close(&self) {
        let _writer = self.newest.lock();
        self.closed.store(true, Ordering::Relaxed);
    }

    /// Creates a file for receiving a peer's snapshot. The file is unlinked, so an aborted transfer leaves
    /// nothing behind.
    pub fn begin_receiving(&self) -> Result<Box<dyn OpenFile>, StorageError> {
        let number = self.received.fetch_add(1, Ordering::Relaxed);
        let path = self.path.join(format!("received-{number}{UNFINISHED_SUFFIX}"));
        disk().create_unnamed(&path).map_err(|source| StorageError::Io { path, source })
    }

    /// Verifies a received snapshot and, if `admit` accepts it, stores it like [`Snapshots::write`].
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
        // Pad the index to the width of `u64::MAX`, so that the names sort by index.
        self.path.join(format!("{index:020}{SNAPSHOT_FILE_SUFFIX}"))
    }
}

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
            return Err(format!("the snapshot is truncated after {len} bytes"));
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
            return Err(format!(
                "the snapshot has {body_len} bytes, expected {}",
                meta_len.saturating_add(state_len)
            ));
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

    fn test_snapshot(index: u64) -> Snapshot {
        let state = (0..100_000_u64).map(|at| (at * index) as u8).collect();
        Snapshot { index, meta: Bytes::from(format!("meta of {index}")), state }
    }

    fn file_names(path: &Path) -> Vec<String> {
        let entries = fs::read_dir(path).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn only_the_newest_snapshot_is_retained() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(directory.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap(), None);
        for index in [3, 7, 7, 5] {
            snapshots.write(&test_snapshot(index)).unwrap();
        }
        assert_eq!(snapshots.newest().unwrap(), Some(test_snapshot(7)));
        drop(snapshots);
        let snapshots = Snapshots::open(directory.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap(), Some(test_snapshot(7)));
        assert_eq!(file_names(directory.path()), ["00000000000000000007.snapshot"]);
    }

    #[test]
    fn opening_removes_files_left_by_a_crash() {
        let directory = tempfile::tempdir().unwrap();
        Snapshots::open(directory.path()).unwrap().write(&test_snapshot(7)).unwrap();
        test_snapshot(3).write_to(&directory.path().join("00000000000000000003.snapshot")).unwrap();
        fs::write(directory.path().join("00000000000000000009.new"), b"gogate").unwrap();
        let snapshots = Snapshots::open(directory.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap(), Some(test_snapshot(7)));
        assert_eq!(file_names(directory.path()), ["00000000000000000007.snapshot"]);
    }

    async fn read_whole_file(mut file: Box<dyn OpenFile>) -> Bytes {
        let mut bytes = Vec::new();
        file.rewind().await.unwrap();
        file.read_to_end(&mut bytes).await.unwrap();
        bytes.into()
    }

    #[tokio::test]
    async fn a_snapshot_received_in_chunks_is_installed() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let sender = Snapshots::open(from.path()).unwrap();
        sender.write(&test_snapshot(7)).unwrap();
        let bytes = read_whole_file(sender.newest_file().unwrap().unwrap()).await;

        let receiver = Snapshots::open(to.path()).unwrap();
        receiver.write(&test_snapshot(2)).unwrap();
        let mut file = receiver.begin_receiving().unwrap();
        for chunk in bytes.chunks(1000) {
            file.write_all(chunk).await.unwrap();
        }
        assert_eq!(receiver.install(&read_whole_file(file).await, |_| Ok(())).unwrap(), test_snapshot(7));
        assert_eq!(Snapshots::open(to.path()).unwrap().newest().unwrap(), Some(test_snapshot(7)));

        let cut = bytes.slice(..bytes.len() / 2);
        assert!(matches!(receiver.install(&cut, |_| Ok(())), Err(StorageError::Damaged { .. })));
        let refused = || StorageError::Refused { path: PathBuf::new(), problem: String::new() };
        sender.write(&test_snapshot(9)).unwrap();
        let newer = read_whole_file(sender.newest_file().unwrap().unwrap()).await;
        receiver.install(&newer, |_| Err(refused())).unwrap_err();
        assert_eq!(receiver.newest().unwrap(), Some(test_snapshot(7)));
    }

    #[test]
    fn a_closed_snapshot_store_refuses_writes() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(directory.path()).unwrap();
        snapshots.write(&test_snapshot(7)).unwrap();
        snapshots.close();
        snapshots.write(&test_snapshot(9)).unwrap_err();
        assert_eq!(file_names(directory.path()), ["00000000000000000007.snapshot"]);
    }

    #[test]
    fn any_bit_flip_or_truncation_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let small =
            Snapshot { index: 7, meta: Bytes::from_static(b"meta"), state: Bytes::from_static(b"state") };
        Snapshots::open(directory.path()).unwrap().write(&small).unwrap();
        let path = directory.path().join("00000000000000000007.snapshot");
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x10;
            for content in [&damaged[..], &intact[..at]] {
                fs::write(&path, content).unwrap();
                let found = Snapshots::open(directory.path());
                assert!(matches!(found, Err(StorageError::Damaged { .. })), "at {at}: {found:?}");
            }
        }
    }
}
