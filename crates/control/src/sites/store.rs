//! A node's copy of the sites' contents, with one file for each hash.
//!
//! A file gets its name only after it has been verified and synced, so every named file is complete. A file that is later
//! found damaged counts as missing, but stays on the disk until another copy replaces it, because it may be the last copy.

use std::{
    collections::{BTreeSet, HashMap},
    fs::{self, File},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_site::{
    manifest::{Content, ContentHash, Manifest},
    pack::{CHUNK_BYTES, PackEncoder, pack_size},
};
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::{sync::watch, task::spawn_blocking};
use tracing::{info, warn};

use crate::atomic_file;

/// The disk space that sites leave free, because the Raft log shares the disk.
const DISK_RESERVE_BYTES: u64 = 128 << 20;

/// How long an unreferenced file is retained, because a publication or a backup may be using it.
const UNREFERENCED_LIFETIME: Duration = Duration::from_secs(3600);

/// How long a backup waits for the replacement of a damaged file.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a backup checks whether one damaged file has been replaced.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a backup checks whether all its files have arrived. The interval is longer, because that check is expensive.
const BACKUP_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of contents in a group, which limits the size of a request that lists them.
const CONTENTS_PER_GROUP_MAX: usize = 1024;

/// The methods that are not `async` block, and are called through [`Self::run`].
#[derive(Debug, Clone)]
pub struct ContentStore {
    pub(super) directory: Arc<Path>,
    /// The time at which each stored file was last reserved. The lock is also held while a file is removed.
    reservations: Arc<Mutex<HashMap<ContentHash, Instant>>>,
    pub(super) damage: watch::Sender<Damage>,
}

/// The damaged files of a store. Subscribers are notified when a file is found damaged.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// The files that have not been replaced yet.
    pub(super) files: BTreeSet<ContentHash>,
    /// The number of files that were replaced since the process started.
    pub(super) repaired: u64,
}

/// Splits contents into groups that fill about one chunk of a pack. A large file forms a group of its own.
pub(super) fn group_by_size(mut contents: &[Content]) -> impl Iterator<Item = &[Content]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = contents.iter().take(CONTENTS_PER_GROUP_MAX).take_while(|content| {
            bytes += pack_size([**content]);
            bytes <= CHUNK_BYTES as u64
        });
        let (group, rest) = contents.split_at_checked(fitting.count().max(1))?;
        contents = rest;
        Some(group)
    })
}

/// Repeats `check` until it succeeds, while the synchronizer fetches files from other nodes. Returns the last error after `deadline`.
fn wait_for_repair<T>(
    deadline: Instant,
    interval: Duration,
    check: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(interval),
            result => return result,
        }
    }
}

impl ContentStore {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory: directory.into(), reservations: Arc::default(), damage: watch::Sender::default() }
    }

    /// Runs `work` on a blocking thread.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let store = self.clone();
        spawn_blocking(move || work(&store)).await?
    }

    pub(super) fn has_file(&self, content: Content) -> bool {
        fs::metadata(content.hash.path_in(&self.directory)).is_ok_and(|file| file.len() == content.size)
    }

    pub(super) fn contains(&self, content: Content) -> bool {
        self.has_file(content) && !self.is_damaged(content.hash)
    }

    pub(super) fn is_damaged(&self, hash: ContentHash) -> bool {
        self.damage.borrow().files.contains(&hash)
    }

    /// Protects `contents` from removal for an hour, and returns those that are missing.
    pub fn reserve(&self, contents: &BTreeSet<Content>) -> Vec<Content> {
        let (mut reservations, now) = (self.reservations.lock(), Instant::now());
        let (stored, missing): (Vec<_>, _) = contents.iter().partition(|content| self.contains(**content));
        reservations.extend(stored.into_iter().map(|content: Content| (content.hash, now)));
        missing
    }

    /// Reads a file and compares it with its hash. Returns its size, or `None` if the file is missing or damaged, which is
    /// then recorded.
    pub(super) fn verify(&self, hash: ContentHash) -> io::Result<Option<u64>> {
        match File::open(hash.path_in(&self.directory)).and_then(Content::from_reader) {
            Ok(found) if found.hash == hash => return Ok(Some(found.size)),
            Err(error)
                if error.kind() != ErrorKind::NotFound && Errno::from_io_error(&error) != Some(Errno::IO) =>
            {
                return Err(error);
            }
            _ => self.mark_damaged(hash),
        }
        Ok(None)
    }

    fn mark_damaged(&self, hash: ContentHash) {
        if self.damage.send_if_modified(|damage| damage.files.insert(hash)) {
            let file = hash.path_in(&self.directory);
            warn!(file = %file.display(), "a file of a published site is damaged or missing; fetching it from another node");
        }
    }

    /// Gives a verified and synced file its name.
    pub(super) fn persist(&self, file: tempfile::TempPath, hash: ContentHash) -> io::Result<()> {
        file.persist(hash.path_in(&self.directory))?;
        self.mark_intact(hash);
        Ok(())
    }

    fn mark_intact(&self, hash: ContentHash) {
        self.damage.send_if_modified(|damage| {
            if damage.files.remove(&hash) {
                info!(%hash, "replaced a damaged file of a published site");
                damage.repaired += 1;
            }
            false
        });
    }

    /// Reads and parses a stored manifest. Call it on a blocking thread.
    pub fn read_manifest(&self, manifest: Content) -> io::Result<Manifest> {
        Ok(Manifest::from_json(&self.read(manifest)?)?)
    }

    /// Reads a small file, and verifies its hash.
    pub(super) fn read(&self, content: Content) -> io::Result<Vec<u8>> {
        let bytes = fs::read(content.hash.path_in(&self.directory))?;
        if Content::from_bytes(&bytes) != content {
            self.mark_damaged(content.hash);
            return Err(io::Error::other("the file is damaged"));
        }
        Ok(bytes)
    }

    /// Stores a manifest, and returns its hash and size.
    pub fn write_manifest(&self, manifest: &Manifest) -> io::Result<Content> {
        let json = manifest.to_json();
        self.prepare_for_writing()?;
        let content = Content::from_bytes(&json);
        atomic_file::replace(&content.hash.path_in(&self.directory), &json)?;
        self.mark_intact(content.hash);
        Ok(content)
    }

    /// Returns `manifests` and all contents that they refer to.
    fn referenced_contents(
        &self,
        manifests: impl IntoIterator<Item = Content>,
    ) -> io::Result<BTreeSet<Content>> {
        let mut contents = BTreeSet::new();
        for manifest in manifests {
            contents.extend(self.read_manifest(manifest)?.contents());
            contents.insert(manifest);
        }
        Ok(contents)
    }

    /// Reserves and returns `manifests` and all contents that they refer to. If any of them is damaged or missing, this waits until
    /// the node has fetched it, for `timeout` or ten seconds, whichever is shorter. Call it on a blocking thread.
    pub fn reserve_for_backup(&self, manifests: &[Content], timeout: Duration) -> io::Result<Vec<Content>> {
        wait_for_repair(Instant::now() + timeout.min(REPAIR_TIMEOUT), BACKUP_POLL_INTERVAL, || {
            let contents = self.referenced_contents(manifests.iter().copied())?;
            if !self.reserve(&contents).is_empty() {
                return Err(io::Error::other("some files are damaged, or have not been fetched yet"));
            }
            Ok(Vec::from_iter(contents))
        })
    }

    pub(super) fn pack_encoder(
        &self,
        contents: impl IntoIterator<Item = Content>,
        offset: u64,
    ) -> PackEncoder {
        PackEncoder::new(
            contents.into_iter().map(|content| (content, content.hash.path_in(&self.directory))),
            offset,
        )
    }

    /// Yields the chunks of a pack, and verifies each file first. A damaged file is replaced if another node has it.
    pub fn verified_pack(&self, contents: &[Content]) -> impl Iterator<Item = io::Result<Bytes>> + use<> {
        let (store, groups) =
            (self.clone(), group_by_size(contents).map(<[Content]>::to_vec).collect::<Vec<_>>());
        groups.into_iter().flat_map(move |group| {
            let failure =
                group.iter().try_for_each(|content| store.verify_or_wait_for_repair(content.hash)).err();
            failure.map(Err).into_iter().chain(store.pack_encoder(group, 0))
        })
    }

    fn verify_or_wait_for_repair(&self, hash: ContentHash) -> io::Result<()> {
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        self.verify(hash)?;
        wait_for_repair(deadline, FILE_POLL_INTERVAL, || {
            if self.is_damaged(hash) {
                return Err(io::Error::other(format!(
                    "the file {hash} is damaged, and no other node has replaced it"
                )));
            }
            Ok(())
        })
    }

    /// Makes the names of all stored files durable.
    pub(super) fn sync_names(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()?;
        File::open(self.directory.join(".."))?.sync_all()
    }

    /// Returns the hashes of all stored files.
    pub(super) fn hashes(&self) -> io::Result<Vec<ContentHash>> {
        let names = fs::read_dir(&self.directory)?
            .flatten()
            .map(|entry| entry.file_name().to_string_lossy().into_owned());
        Ok(names.filter_map(|name| name.try_into().ok()).collect())
    }

    /// Removes the old files that none of `manifests` refers to, including those of interrupted transfers.
    pub(super) fn remove_unreferenced(&self, manifests: BTreeSet<Content>) -> io::Result<()> {
        let referenced: BTreeSet<_> =
            self.referenced_contents(manifests)?.iter().map(|content| content.hash).collect();
        self.reservations.lock().retain(|_, reserved_at| reserved_at.elapsed() < UNREFERENCED_LIFETIME);
        self.reservations.lock().shrink_to_fit();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let hash = ContentHash::try_from(entry.file_name().to_string_lossy().into_owned());
            let reservations = self.reservations.lock();
            if !hash.is_ok_and(|hash| referenced.contains(&hash) || reservations.contains_key(&hash))
                && entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > UNREFERENCED_LIFETIME)
            {
                fs::remove_file(entry.path())?;
            }
        }
        self.damage.send_if_modified(|damage| {
            damage.files.retain(|hash| referenced.contains(hash) || hash.path_in(&self.directory).exists());
            false
        });
        Ok(())
    }

    /// Creates the directory, and fails if the disk is nearly full.
    pub(super) fn prepare_for_writing(&self) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let disk = rustix::fs::statvfs(&*self.directory)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_RESERVE_BYTES {
            let problem =
                format!("the data directory has less than {} MiB of free space", DISK_RESERVE_BYTES >> 20);
            return Err(io::Error::new(ErrorKind::StorageFull, problem));
        }
        Ok(())
    }
}
