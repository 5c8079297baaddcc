//! A simulated file system that can lose unsynced changes in a power cut.
//!
//! Each change appends a copy of the whole file tree to a history, and a power cut reverts to a random copy.
//! Syncing a directory discards the copies from before that directory's last change.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    io::{self, Cursor, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::storage::{
    DirectoryLock, Disk, Files, LogStore, OpenFile, StorageError, TemporaryDirectory,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    device::Device,
    log::{DiskEvent, LogFile, SimLog},
};

pub const DATA_DIR: &str = "/data";

/// The files below this directory are in memory, so the faults of the device do not affect them.
const IN_MEMORY_DIR: &str = "/memory";

#[derive(Clone)]
enum Entry {
    Directory,
    File(Bytes),
    Log(Arc<Mutex<LogFile>>),
}

type FileTree = BTreeMap<PathBuf, Entry>;

pub struct SimDisk {
    device: Arc<Mutex<Device>>,
    /// The states of the file tree to which a power cut may revert, each with the path that changed. Reads
    /// see the newest state.
    versions: Mutex<Vec<(PathBuf, FileTree)>>,
    locks: Mutex<BTreeMap<PathBuf, Weak<()>>>,
    events: Arc<Mutex<Vec<DiskEvent>>>,
}

fn storage_error(path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    |source| StorageError::Io { path: path.to_owned(), source }
}

impl Entry {
    fn deep_copy(&self) -> Self {
        match self {
            Self::Log(log) => Self::Log(Arc::new(Mutex::new(log.lock().unwrap().clone()))),
            other => other.clone(),
        }
    }
}

impl SimDisk {
    pub fn new(latency: Duration, rng: SmallRng) -> Self {
        Self {
            device: Arc::new(Mutex::new(Device::new(latency, rng))),
            versions: Mutex::new(vec![Default::default()]),
            locks: Mutex::default(),
            events: Arc::default(),
        }
    }

    pub fn device(&self) -> MutexGuard<'_, Device> {
        self.device.lock().unwrap()
    }

    /// Returns a crash-consistent copy of the disk, with the contents that a power cut would leave now.
    pub fn crash_consistent_copy(&self) -> Self {
        let image = Self::new(Duration::from_millis(5), SmallRng::from_rng(&mut self.device().rng));
        let copy = |(path, entry): (&PathBuf, &Entry)| (path.clone(), entry.deep_copy());
        *image.versions.lock().unwrap() =
            vec![(PathBuf::new(), self.with_tree(|tree| tree.iter().map(copy).collect()))];
        image.crash(true);
        image
    }

    /// Replaces the disk's contents with those of `other`. Injected disk faults stay active.
    pub fn overwrite_with(&self, other: &Self) {
        self.versions.lock().unwrap().clone_from(&other.crash_consistent_copy().versions.lock().unwrap());
    }

    /// Discards the data that a process crash or a power cut would lose. Returns the number of lost log
    /// writes.
    pub fn crash(&self, loses_power: bool) -> usize {
        let (mut device, mut versions) = (self.device(), self.versions.lock().unwrap());
        if loses_power {
            device.operations_until_power_cut = None;
            let survivor = device.rng.random_range(0..versions.len());
            *versions = vec![versions.swap_remove(survivor)];
        }
        self.locks.lock().unwrap().clear();
        let (_, tree) = versions.last_mut().unwrap();
        tree.retain(|path, _| !path.starts_with(IN_MEMORY_DIR));
        let crash_log = |entry: &Entry| match entry {
            Entry::Log(log) => log.lock().unwrap().crash(loses_power, &mut device.rng),
            Entry::Directory | Entry::File(_) => 0,
        };
        tree.values().map(crash_log).sum()
    }

    pub fn take_events(&self) -> Vec<DiskEvent> {
        std::mem::take(&mut self.events.lock().unwrap())
    }

    /// Inspects the node's log. Returns `None` if the node has none.
    pub fn with_log<T>(&self, inspect: impl FnOnce(&LogFile) -> Option<T>) -> Option<T> {
        let Some(Entry::Log(log)) = self.entry(&Path::new(DATA_DIR).join("log")) else { return None };
        inspect(&log.lock().unwrap())
    }

    fn with_tree<T>(&self, inspect: impl FnOnce(&FileTree) -> T) -> T {
        inspect(&self.versions.lock().unwrap().last().unwrap().1)
    }

    fn entry(&self, path: &Path) -> Option<Entry> {
        self.with_tree(|tree| tree.get(path).cloned())
    }

    fn begin_operation(&self, path: &Path, needs_space: bool) -> io::Result<()> {
        if path.starts_with(IN_MEMORY_DIR) { Ok(()) } else { self.device().begin_operation(needs_space) }
    }

    fn modify_file_tree(&self, path: &Path, change: impl FnOnce(&mut FileTree)) {
        let mut tree = self.with_tree(FileTree::clone);
        change(&mut tree);
        self.versions.lock().unwrap().push((path.to_owned(), tree));
    }

    fn insert(&self, path: &Path, entry: Entry) {
        self.modify_file_tree(path, |tree| _ = tree.insert(path.to_owned(), entry));
    }
}

impl Files for SimDisk {
    fn exists(&self, path: &Path) -> bool {
        self.entry(path).is_some()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let name = |child: &PathBuf| child.file_name().unwrap().to_string_lossy().into_owned();
        Ok(self
            .with_tree(|tree| tree.keys().filter(|child| child.parent() == Some(path)).map(name).collect()))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let Some(Entry::File(contents)) = self.entry(path) else { return Err(ErrorKind::NotFound.into()) };
        Ok(contents.to_vec())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn OpenFile>> {
        Ok(Box::new(Cursor::new(self.read(path)?)))
    }

    fn write(&self, path: &Path, chunks: &[&[u8]]) -> io::Result<()> {
        let mut contents = chunks.concat();
        self.begin_operation(path, false)?;
        let result = self.begin_operation(path, true);
        if result.is_err() {
            // Simulate a torn write by keeping only a random prefix of the contents.
            contents.truncate(self.device().rng.random_range(0..=contents.len()));
        }
        self.insert(path, Entry::File(contents.into()));
        self.device().syncs += 1;
        result
    }

    fn create_unnamed(&self, path: &Path) -> io::Result<Box<dyn OpenFile>> {
        self.begin_operation(path, true)?;
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin_operation(to, false)?;
        let entry = self.entry(from).ok_or(ErrorKind::NotFound)?;
        let event = match (&entry, to.extension().and_then(OsStr::to_str)) {
            (Entry::File(contents), Some("backup")) => Some(DiskEvent::SetAside(contents.clone())),
            (Entry::File(contents), Some("snapshot")) => Some(DiskEvent::Snapshot(contents.clone())),
            _ => None,
        };
        self.events.lock().unwrap().extend(event);
        if let Entry::Log(log) = &entry {
            log.lock().unwrap().is_copy = false;
        }
        // A lock belongs to its directory, and not to the name.
        let mut locks = self.locks.lock().unwrap();
        if let Some(holder) = locks.remove(from) {
            locks.insert(to.to_owned(), holder);
        }
        self.modify_file_tree(to, |tree| {
            tree.remove(from);
            tree.insert(to.to_owned(), entry);
        });
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.entry(path).ok_or(ErrorKind::NotFound)?;
        self.remove_directory(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        if !self.exists(path) {
            self.begin_operation(path, true)?;
            self.insert(path, Entry::Directory);
        }
        Ok(())
    }

    fn create_private_directory(&self, path: &Path) -> io::Result<()> {
        self.create_directory(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        if self.exists(path) {
            self.begin_operation(path, false)?;
            self.modify_file_tree(path, |tree| tree.retain(|other, _| !other.starts_with(path)));
        }
        Ok(())
    }

    fn copy_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.modify_file_tree(to, |tree| {
            let copy = |(path, entry): (&PathBuf, &Entry)| {
                Some((to.join(path.strip_prefix(from).ok()?), entry.deep_copy()))
            };
            let copies: FileTree = tree.iter().filter_map(copy).collect();
            tree.extend(copies);
        });
        Ok(())
    }

    fn temporary_directories(&self) -> Box<dyn Iterator<Item = TemporaryDirectory> + '_> {
        let path = Path::new(IN_MEMORY_DIR).join(self.device().rng.random::<u32>().to_string());
        self.insert(&path, Entry::Directory);
        Box::new(std::iter::once(Box::new(path) as TemporaryDirectory))
    }

    fn sync_directory(&self, path: &Path) -> Result<(), StorageError> {
        self.begin_operation(path, false).map_err(storage_error(path))?;
        self.device().syncs += 1;
        let mut versions = self.versions.lock().unwrap();
        let last_change = versions.iter().rposition(|(changed, _)| changed.parent() == Some(path));
        versions.drain(..last_change.unwrap_or(0));
        Ok(())
    }

    fn lock(&self, path: &Path) -> Result<DirectoryLock, StorageError> {
        let mut locks = self.locks.lock().unwrap();
        locks.retain(|_, holder| holder.strong_count() > 0);
        if locks.contains_key(path) {
            return Err(storage_error(path)(io::Error::new(
                ErrorKind::WouldBlock,
                "the directory is locked",
            )));
        }
        let holder = Arc::new(());
        locks.insert(path.to_owned(), Arc::downgrade(&holder));
        Ok(Box::new(holder))
    }
}

impl Disk for SimDisk {
    fn has_log(&self, path: &Path) -> bool {
        matches!(self.entry(path), Some(Entry::Log(_)))
    }

    fn open_log(&self, path: &Path) -> Result<Arc<dyn LogStore>, StorageError> {
        let lock = self.lock(path)?;
        self.begin_operation(path, true).map_err(storage_error(path))?;
        if !self.has_log(path) {
            self.insert(path, Entry::Log(Arc::new(Mutex::new(LogFile::new(path.extension().is_some())))));
        }
        let Some(Entry::Log(file)) = self.entry(path) else { unreachable!("the log was just created") };
        let device = (!path.starts_with(IN_MEMORY_DIR)).then(|| self.device.clone());
        let log = SimLog { file, device, events: self.events.clone(), _lock: lock };
        // Like the real log, sync any unsynced writes of a killed process when opening.
        log.barrier()?;
        Ok(Arc::new(log))
    }

    fn drop_cached_log(&self, _: &Path) -> Result<(), StorageError> {
        Ok(())
    }

    fn check_space_for_copy(&self, path: &Path) -> Result<(), StorageError> {
        self.begin_operation(path, true).map_err(storage_error(path))
    }
}
