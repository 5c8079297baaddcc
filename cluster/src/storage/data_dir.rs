//! A node's data folder, opened in the one order that is safe.
//!
//! Job: lock, formats, identity, log, snapshots; and whether they belong together. Invariant: what was there once and is
//! missing now is damage, never a fresh start. A first start makes the log before the identity: an identity
//! means that all of it was there.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    codec::FORMAT,
    disk::disk,
    error::StorageError,
    files::{DirectoryLock, TemporaryDirectory},
    formats::Formats,
    identity::Identity,
    log::{LogStore, Meta},
    renewal,
    snapshot::Snapshots,
};

const NOBODYS: &str = "no node has its data here";

/// The files of what a node held that was not the cluster's; a number stands between the two.
const SET_ASIDE: &str = "set-aside-";
/// The files with uncommitted entries are numbered separately, so that they never displace a diverged state.
const SET_ASIDE_UNCOMMITTED: &str = "set-aside-uncommitted-";
const SET_ASIDE_SUFFIX: &str = ".backup";

/// More of them are not kept: a disk that lies again and again must not fill up.
const SET_ASIDE_MAX: usize = 8;

/// Whose folder it must be.
#[derive(Debug, Clone, Copy)]
pub struct Owner<'a> {
    /// The cluster's name.
    pub cluster_name: &'a str,
    /// The node's name.
    pub name: &'a str,
    /// Whether a new node follows without a vote; a known one stays what it is.
    pub learner: bool,
    /// Whether a new node leaves the group when it stops.
    pub temporary: bool,
    /// The newest format that it understands.
    pub format: u8,
}

/// All that lies in a data folder. Nobody else can open it until this is dropped.
pub struct DataDir {
    /// Which node of which cluster; [`DataDir::save_identity`] changes it.
    pub identity: Identity,
    /// Which formats it holds.
    pub formats: Arc<Formats>,
    /// The log.
    pub log: Arc<dyn LogStore>,
    /// The snapshots.
    pub snapshots: Arc<Snapshots>,
    /// Whether a vote, a log or a snapshot was there when it was opened.
    pub used: bool,
    path: PathBuf,
    _lock: DirectoryLock,
    /// Where it lies, if it is a copy: removed with this.
    _copy: Option<TemporaryDirectory>,
}

// === impl DataDir ===

impl DataDir {
    /// Opens `path` for `owner`, or makes it on the first start.
    pub fn open(path: &Path, owner: Owner<'_>) -> Result<Self, StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        let damaged = |problem: String| StorageError::Damaged { path: path.to_owned(), problem };
        let disk = disk();
        disk.create_private_directory(path).map_err(io)?;
        let lock = disk.lock(path)?;
        let formats = Formats::open(path, owner.format)?;
        let known = Identity::load(path)?;
        if let Some(identity) = &known {
            identity.check(path, owner.cluster_name, owner.name)?;
        }
        let log_path = path.join("log");
        renewal::complete(&log_path)?;
        let known = match known {
            Some(identity) if identity.starts_over => Some(start_over(path, identity)?),
            known => known,
        };
        if known.is_some() && !disk.has_log(&log_path) {
            return Err(damaged("it has an identity, but its log is missing".to_owned()));
        }
        disk.drop_cached_log(&log_path)?;
        let log = disk.open_log(&log_path)?;
        let snapshots = Snapshots::open(&path.join("snapshots"))?;
        let covered = snapshots.newest_index().map_or(0, |index| index + 1);
        if log.first() > covered.max(1) {
            return Err(damaged(format!(
                "its log begins at {}, but the snapshot of what came before is missing or older",
                log.first()
            )));
        }
        let used = is_used(&*log)? || snapshots.newest_index().is_some();
        let identity = match known {
            Some(identity) => identity,
            None if used => {
                return Err(damaged("it has a log or a snapshot, but its identity is missing".to_owned()));
            }
            None => {
                let identity = Identity::new(owner.cluster_name, owner.name, owner.learner, owner.temporary);
                disk.sync_directory(path)?;
                if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                    disk.sync_directory(parent)?;
                }
                identity.save(path)?;
                identity
            }
        };
        let (formats, snapshots) = (Arc::new(formats), Arc::new(snapshots));
        Ok(Self { identity, formats, log, snapshots, used, path: path.to_owned(), _lock: lock, _copy: None })
    }

    /// Opens `path` again after its disk failed: the log is written anew. Makes nothing that is not there.
    pub fn reopen(path: &Path, format: u8) -> Result<Self, StorageError> {
        {
            let _lock = disk().lock(path)?;
            renewal::renew(&path.join("log"))?;
        }
        Self::open_known(path, format)
    }

    /// Has the node of `path` start over with an empty log, because what it held was not the cluster's. That stays beside
    /// it in a file, whose path is returned. It votes again once its log is as long as `votes_from`.
    pub fn set_aside(path: &Path, held: &[u8], votes_from: u64) -> Result<PathBuf, StorageError> {
        let _lock = disk().lock(path)?;
        let Some(identity) = Identity::load(path)? else {
            return Err(StorageError::Refused { path: path.to_owned(), problem: NOBODYS.to_owned() });
        };
        let file = set_aside_file(path, SET_ASIDE)?;
        disk().replace(&file, held)?;
        let identity = Identity { starts_over: true, votes_from, ..identity };
        identity.save(path)?;
        start_over(path, identity)?;
        Ok(file)
    }

    /// Saves a backup of a running node's uncommitted entries in its data directory, and returns the file's path.
    pub(crate) fn save_uncommitted(path: &Path, backup: &[u8]) -> Result<PathBuf, StorageError> {
        let file = set_aside_file(path, SET_ASIDE_UNCOMMITTED)?;
        disk().replace(&file, backup)?;
        Ok(file)
    }

    /// Opens `path`, or, where it is this node's and its disk does not let it, a copy of what it holds: with why.
    pub fn open_or_copy(path: &Path, owner: Owner<'_>) -> Result<(Self, Option<StorageError>), StorageError> {
        let error = match Self::open(path, owner) {
            Ok(dir) => return Ok((dir, None)),
            Err(error) => error,
        };
        let copy = match &error {
            // Another process uses it, or another build wrote it.
            StorageError::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock => None,
            StorageError::Refused { .. } => None,
            StorageError::Io { .. } | StorageError::Damaged { .. } => Self::open_copy(path, owner),
        };
        match copy {
            Some(copy) => Ok((copy, Some(error))),
            None => Err(error),
        }
    }

    /// What `path` holds, as a copy in memory, for when `path` itself cannot be opened: its disk is full, or read-only,
    /// or lies. What cannot be read is left out, and the log is empty then. None: it is not this node's, or nothing was
    /// kept yet.
    fn open_copy(path: &Path, owner: Owner<'_>) -> Option<Self> {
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

    /// Opens the folder of a node that is stopped, whoever it is; makes nothing.
    pub fn open_existing(path: &Path) -> Result<Self, StorageError> {
        Self::open_known(path, FORMAT)
    }

    fn open_known(path: &Path, format: u8) -> Result<Self, StorageError> {
        // Read before it is locked, and again by `open`: whoever runs keeps it out there.
        match Identity::load(path)? {
            Some(identity) => {
                let Identity { cluster_name, name, learner, .. } = &identity;
                Self::open(path, Owner { cluster_name, name, learner: *learner, temporary: false, format })
            }
            None => Err(StorageError::Refused { path: path.to_owned(), problem: NOBODYS.to_owned() }),
        }
    }

    /// Keeps what was learned about this node; returns when it is on the disk.
    pub fn save_identity(&mut self, identity: Identity) -> Result<(), StorageError> {
        identity.save(&self.path)?;
        self.identity = identity;
        Ok(())
    }
}

/// Removes what the node held; begun again after a crash.
fn start_over(path: &Path, identity: Identity) -> Result<Identity, StorageError> {
    renewal::empty(&path.join("log"))?;
    Snapshots::remove_all(&path.join("snapshots"))?;
    disk().sync_directory(path)?;
    let identity = Identity { starts_over: false, ..identity };
    identity.save(path)?;
    Ok(identity)
}

/// A name that no file has, after the oldest ones were removed of more than there may be.
fn set_aside_file(path: &Path, prefix: &str) -> Result<PathBuf, StorageError> {
    let io = |source| StorageError::Io { path: path.to_owned(), source };
    let mut numbers = Vec::new();
    for name in disk().list(path).map_err(io)? {
        let number = name.strip_prefix(prefix).and_then(|name| name.strip_suffix(SET_ASIDE_SUFFIX));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    let file = |number| path.join(format!("{prefix}{number}{SET_ASIDE_SUFFIX}"));
    let removed = (numbers.len() + 1).saturating_sub(SET_ASIDE_MAX);
    numbers.iter().take(removed).try_for_each(|number| disk().remove_file(&file(*number))).map_err(io)?;
    Ok(file(numbers.last().map_or(1, |last| last + 1)))
}

/// Returns whether anything was ever stored in `log`.
fn is_used(log: &dyn LogStore) -> Result<bool, StorageError> {
    for meta in Meta::ALL {
        if log.get(meta)?.is_some() {
            return Ok(true);
        }
    }
    Ok(log.first() > 0 || !log.indexes().is_empty())
}
