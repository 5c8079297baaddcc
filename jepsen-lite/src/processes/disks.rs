//! Copies, restores and inspects the disk of a node, which is a real directory or a simulated disk.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::disk::Disk;

/// A copy of a node's disk. Each node can have one of each kind.
#[derive(Debug, Clone, Copy)]
pub enum DiskCopy {
    /// A disk copy taken during the current fault.
    Recent,
    /// A disk copy taken while the node was a single-node cluster.
    Standalone,
}

/// The disk of one node, and the copies that were taken of it.
pub(super) struct NodeDisk {
    node_dir: PathBuf,
    /// The simulated disk that is mounted over the node's data directory, if any.
    pub(super) simulated: Option<Disk>,
}

impl NodeDisk {
    pub(super) fn new(node_dir: &Path) -> Self {
        Self { node_dir: node_dir.to_owned(), simulated: None }
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.node_dir.join("data")
    }

    pub(super) fn wipe(&mut self) -> io::Result<()> {
        if let Some(disk) = &mut self.simulated {
            *disk = Disk::default();
        }
        remove_directory(&self.data_dir())
    }

    /// Returns the contents of the files in the data directory whose names begin with `prefix`.
    pub(super) fn read_files(&self, prefix: &str) -> io::Result<Vec<Vec<u8>>> {
        if let Some(disk) = &self.simulated {
            return disk.read_files(prefix);
        }
        let entries = fs::read_dir(self.data_dir())?.flatten();
        let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        // A running node may rename or remove a file after it was listed.
        Ok(named.filter_map(|entry| fs::read(entry.path()).ok()).collect())
    }

    pub(super) fn has_snapshot(&self) -> bool {
        fs::read_dir(self.data_dir().join("snapshots")).is_ok_and(|mut files| files.next().is_some())
    }

    /// Copies the contents of the simulated disk to the real data directory.
    pub(super) fn store_simulated(&self) -> io::Result<()> {
        let Some(disk) = &self.simulated else { return Ok(()) };
        remove_directory(&self.data_dir())?;
        disk.store(&self.data_dir())
    }

    pub(super) fn save(&self, copy: DiskCopy) -> io::Result<()> {
        self.store_simulated()?;
        replace_directory(&self.data_dir(), &self.copy_path(copy))
    }

    pub(super) fn restore(&mut self, copy: DiskCopy) -> io::Result<()> {
        let copy = self.copy_path(copy);
        match &mut self.simulated {
            Some(disk) => *disk = Disk::load(&copy)?,
            None => replace_directory(&copy, &self.data_dir())?,
        }
        Ok(())
    }

    /// Returns a real disk in `node_dir` that has the contents of this disk's recent copy.
    pub(super) fn clone_recent_copy(&self, node_dir: &Path) -> io::Result<Self> {
        let clone = Self::new(node_dir);
        replace_directory(&self.copy_path(DiskCopy::Recent), &clone.data_dir())?;
        Ok(clone)
    }

    fn copy_path(&self, copy: DiskCopy) -> PathBuf {
        self.node_dir.join(match copy {
            DiskCopy::Recent => "copy",
            DiskCopy::Standalone => "copy-standalone",
        })
    }
}

fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn replace_directory(from: &Path, to: &Path) -> io::Result<()> {
    remove_directory(to)?;
    copy_directory(from, to)
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}
