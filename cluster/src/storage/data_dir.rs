//! Opens a node's data directory and checks that its files are consistent.
//!
//! The only safe order is lock, format file, identity, log, snapshots. A missing component is reported as
//! damage and never causes a fresh start. The first start writes the identity last, so an identity proves
//! that the log once existed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    catch_up_marker,
    codec::FORMAT,
    disk::disk,
    error::StorageError,
    files::{DirectoryLock, TemporaryDirectory},
    formats::Formats,
    identity::Identity,
    log::{LogStore, Meta},
    renewable::RenewableLog,
    renewal,
    snapshot::Snapshots,
};

const NO_IDENTITY_MESSAGE: &str = "no node has its data here";

/// The prefix of the numbered files in which a node saves a diverged state.
const DIVERGED_BACKUP_PREFIX: &str = "set-aside-";
/// The prefix of the backup files with uncommitted writes. They are rotated separately, so that they never
/// displace the backup of a diverged state.
const UNCOMMITTED_BACKUP_PREFIX: &str = "set-aside-uncommitted-";
const BACKUP_SUFFIX: &str = ".backup";

/// Maximum number of backup files of each kind (diverged state, uncommitted writes), so that repeated
/// divergence cannot fill the disk.
const BACKUP_FILES_MAX: usize = 8;

/// The node that opens a data directory. An existing directory must belong to this node.
#[derive(Debug, Clone, Copy)]
pub struct Owner<'a> {
    /// The cluster's name.
    pub cluster_name: &'a str,
    /// The node's name.
    pub name: &'a str,
    /// Whether a new node joins as a learner. An existing node keeps its role.
    pub learner: bool,
    /// Whether a new node leaves the group when it stops.
    pub temporary: bool,
    /// The newest format that the node supports.
    pub format: u8,
}

/// An open data directory. It stays locked until this value is dropped.
pub struct DataDir {
    /// The identity of the node and its cluster. Change it with [`DataDir::save_identity`].
    pub identity: Identity,
    /// Tracks the newest storage format that has been written to the directory.
    pub formats: Arc<Formats>,
    /// The Raft log.
    pub log: Arc<dyn LogStore>,
    /// The same log as `log`, with the means to return its space.
    pub(crate) renewable_log: Arc<RenewableLog>,
    /// The snapshot store.
    pub snapshots: Arc<Snapshots>,
    /// Whether the directory contained a vote, log entries or a snapshot when it was opened.
    pub used: bool,
    /// Whether the node has ever caught up with its cluster since the directory was created or emptied.
    has_caught_up: bool,
    path: PathBuf,
    _lock: DirectoryLock,
    /// The temporary copy of the data directory that is used after a disk failure. It is removed on drop.
    _copy: Option<TemporaryDirectory>,
}

impl DataDir {
    /// Opens `path` for `owner`, and creates it on the first start.
    pub fn open(path: &Path, owner: Owner<'_>) -> Result<Self, StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        let damaged = |problem: String| StorageError::Damaged { path: path.to_owned(), problem };
        let disk = disk();
        disk.create_private_directory(path).map_err(io)?;
        let lock = disk.lock(path)?;
        let formats = Formats::open(path, owner.format)?;
        let stored_identity = Identity::load(path)?;
        if let Some(identity) = &stored_identity {
            identity.check(path, owner.cluster_name, owner.name)?;
        }
        let log_path = path.join("log");
        renewal::recover_interrupted_rewrite(&log_path)?;
        let stored_identity = match stored_identity {
            Some(identity) if identity.starts_over => Some(clear_log_and_snapshots(path, identity)?),
            stored_identity => stored_identity,
        };
        if stored_identity.is_some() && !disk.has_log(&log_path) {
            return Err(damaged("it has an identity, but its log is missing".to_owned()));
        }
        disk.drop_cached_log(&log_path)?;
        let renewable_log = Arc::new(RenewableLog::open(&log_path)?);
        let log: Arc<dyn LogStore> = renewable_log.clone();
        let snapshots = Snapshots::open(&path.join("snapshots"))?;
        let covered = snapshots.newest_index().map_or(0, |index| index + 1);
        if log.first() > covered.max(1) {
            return Err(damaged(format!(
                "its log begins at {}, but the snapshot of what came before is missing or older",
                log.first()
            )));
        }
        let used = log_was_ever_written(&*log)? || snapshots.newest_index().is_some();
        if !used {
            catch_up_marker::create(path)?;
        }
        let identity = match stored_identity {
            Some(identity) => identity,
            None if used => {
                return Err(damaged("it has a log or a snapshot, but its identity is missing".to_owned()));
            }
            None => {
                let identity = Identity::new(owner.cluster_name, owner.name, owner.learner, owner.temporary);
                // Creating the marker has synced the directory, and with it the names of the log and the snapshots.
                if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                    disk.sync_directory(parent)?;
                }
                identity.save(path)?;
                identity
            }
        };
        let (formats, snapshots) = (Arc::new(formats), Arc::new(snapshots));
        let (has_caught_up, path) = (!catch_up_marker::exists(path), path.to_owned());
        Ok(Self {
            identity,
            formats,
            log,
            renewable_log,
            snapshots,
            used,
            has_caught_up,
            path,
            _lock: lock,
            _copy: None,
        })
    }

    /// Reopens `path` after a disk failure, rewriting the log. A missing directory or log is an error.
    ///
    /// If the disk has some space, but not enough for a second log, the log is only read again from the device, as at a
    /// restart. The node can then take a snapshot and compact the log.
    pub fn reopen(path: &Path, format: u8) -> Result<Self, StorageError> {
        {
            let _lock = disk().lock(path)?;
            let has_space_to_run =
                || disk().free_bytes(path).is_some_and(|free| free >= renewal::FREE_BYTES_MIN);
            match renewal::rewrite_log(&path.join("log")) {
                Err(StorageError::Io { source, .. })
                    if source.kind() == io::ErrorKind::StorageFull && has_space_to_run() => {}
                result => result?,
            }
        }
        Self::open_with_stored_identity(path, format)
    }

    /// Saves the diverged state `backup` to a file, empties the log and the snapshots, and returns the file's
    /// path. The node does not vote until its log reaches `votes_from`.
    pub fn set_aside(path: &Path, backup: &[u8], votes_from: u64) -> Result<PathBuf, StorageError> {
        let _lock = disk().lock(path)?;
        let Some(identity) = Identity::load(path)? else {
            return Err(StorageError::Refused {
                path: path.to_owned(),
                problem: NO_IDENTITY_MESSAGE.to_owned(),
            });
        };
        let file = next_backup_path(path, DIVERGED_BACKUP_PREFIX)?;
        disk().replace(&file, backup)?;
        let identity = Identity { starts_over: true, votes_from, ..identity };
        identity.save(path)?;
        clear_log_and_snapshots(path, identity)?;
        Ok(file)
    }

    /// Saves a backup of a running node's uncommitted entries in its data directory, and returns the file's path.
    pub(crate) fn save_uncommitted(path: &Path, backup: &[u8]) -> Result<PathBuf, StorageError> {
        let file = next_backup_path(path, UNCOMMITTED_BACKUP_PREFIX)?;
        disk().replace(&file, backup)?;
        Ok(file)
    }

    /// Opens `path`. If the directory belongs to this node but its disk fails, opens a temporary copy and
    /// also returns the original error.
    pub fn open_or_copy(path: &Path, owner: Owner<'_>) -> Result<(Self, Option<StorageError>), StorageError> {
        let error = match Self::open(path, owner) {
            Ok(dir) => return Ok((dir, None)),
            Err(error) => error,
        };
        let copy = match &error {
            // Do not copy a directory that another process uses, or that another node or an incompatible
            // build wrote.
            StorageError::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock => None,
            StorageError::Refused { .. } => None,
            StorageError::Io { .. } | StorageError::Damaged { .. } => Self::open_temporary_copy(path, owner),
        };
        match copy {
            Some(copy) => Ok((copy, Some(error))),
            None => Err(error),
        }
    }

    /// Opens a temporary copy of `path`, for a disk that is full, read-only or corrupt. If the full copy is
    /// unusable, only the identity is copied and the log is empty. Returns `None` if the directory is not
    /// this node's, or the node never joined a cluster.
    fn open_temporary_copy(path: &Path, owner: Owner<'_>) -> Option<Self> {
        let identity = Identity::load(path).ok()??;
        identity.check(path, owner.cluster_name, owner.name).ok()?;
        identity.node?;
        let disk = disk();
        let copied = |all: bool| {
            disk.temporary_directories().find_map(|copy| {
                let copy_path: &Path = (*copy).as_ref();
                if all {
                    disk.copy_directory(path, copy_path).ok()?;
                } else {
                    disk.open_log(&copy_path.join("log")).ok()?;
                    identity.save(copy_path).ok()?;
                }
                let dir = Self::open(copy_path, owner).ok()?;
                Some(Self { _copy: Some(copy), ..dir })
            })
        };
        copied(true).or_else(|| copied(false))
    }

    /// Opens the existing data directory of any stopped node.
    pub fn open_existing(path: &Path) -> Result<Self, StorageError> {
        Self::open_with_stored_identity(path, FORMAT)
    }

    fn open_with_stored_identity(path: &Path, format: u8) -> Result<Self, StorageError> {
        // Read the identity file without locking the directory. That is safe, because `open` then takes the
        // lock and reads the file again.
        match Identity::load(path)? {
            Some(identity) => {
                let Identity { cluster_name, name, learner, .. } = &identity;
                Self::open(path, Owner { cluster_name, name, learner: *learner, temporary: false, format })
            }
            None => {
                Err(StorageError::Refused { path: path.to_owned(), problem: NO_IDENTITY_MESSAGE.to_owned() })
            }
        }
    }

    /// Returns whether the node has ever caught up with its cluster since the directory was created or emptied.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Records durably that the node has caught up. The commit index must already be on the disk.
    pub(crate) fn mark_caught_up(&mut self) -> Result<(), StorageError> {
        catch_up_marker::remove(&self.path)?;
        self.has_caught_up = true;
        Ok(())
    }

    /// Records durably that the stored state must not be served after a restart, because the node has only replayed it.
    pub(crate) fn mark_replayed(&mut self) -> Result<(), StorageError> {
        if std::mem::take(&mut self.has_caught_up) {
            catch_up_marker::create(&self.path)?;
        }
        Ok(())
    }

    /// Replaces the node's identity durably.
    pub fn save_identity(&mut self, identity: Identity) -> Result<(), StorageError> {
        identity.save(&self.path)?;
        self.identity = identity;
        Ok(())
    }
}

/// Removes the log entries and the snapshots. If a crash interrupts the removal, the next start repeats it.
fn clear_log_and_snapshots(path: &Path, identity: Identity) -> Result<Identity, StorageError> {
    catch_up_marker::create(path)?;
    renewal::replace_with_empty_log(&path.join("log"))?;
    Snapshots::remove_all(&path.join("snapshots"))?;
    disk().sync_directory(path)?;
    let identity = Identity { starts_over: false, ..identity };
    identity.save(path)?;
    Ok(identity)
}

/// Returns an unused path for a backup of discarded state, after deleting the oldest such backups beyond the
/// limit.
fn next_backup_path(path: &Path, prefix: &str) -> Result<PathBuf, StorageError> {
    let io = |source| StorageError::Io { path: path.to_owned(), source };
    let mut numbers = Vec::new();
    for name in disk().list(path).map_err(io)? {
        let number = name.strip_prefix(prefix).and_then(|name| name.strip_suffix(BACKUP_SUFFIX));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    let file = |number| path.join(format!("{prefix}{number}{BACKUP_SUFFIX}"));
    let removed = (numbers.len() + 1).saturating_sub(BACKUP_FILES_MAX);
    numbers.iter().take(removed).try_for_each(|number| disk().remove_file(&file(*number))).map_err(io)?;
    Ok(file(numbers.last().map_or(1, |last| last + 1)))
}

fn log_was_ever_written(log: &dyn LogStore) -> Result<bool, StorageError> {
    for meta in Meta::ALL {
        if log.get(meta)?.is_some() {
            return Ok(true);
        }
    }
    Ok(log.first() > 0 || !log.indexes().is_empty())
}
