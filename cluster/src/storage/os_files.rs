//! Implements the storage layer's file operations on the real file system.

#![expect(clippy::disallowed_methods, reason = "this module makes the calls that `Files` wraps")]

use std::{
    env,
    fs::{self, DirBuilder, File, Permissions, TryLockError},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::{Advice, fadvise};

use super::{
    error::StorageError,
    files::{DirectoryLock, Files, OpenFile, TemporaryDirectory},
};

/// The subdirectory of the data directory that holds the contents of published sites.
pub const SITES_DIRECTORY: &str = "sites";

pub(super) struct OsFiles;

/// An open directory on which this process holds the lock.
struct LockedDirectory(File);

impl Drop for LockedDirectory {
    fn drop(&mut self) {
        // Unlock explicitly, because a forked child process shares the descriptor, and with it the lock,
        // until it calls exec.
        let _ = self.0.unlock();
    }
}

impl Files for OsFiles {
    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn OpenFile>> {
        Ok(Box::new(tokio::fs::File::from_std(File::open(path)?)))
    }

    fn write(&self, path: &Path, chunks: &[&[u8]]) -> io::Result<()> {
        let mut file = File::create(path)?;
        chunks.iter().try_for_each(|chunk| file.write_all(chunk))?;
        file.sync_all()
    }

    fn create_unnamed(&self, path: &Path) -> io::Result<Box<dyn OpenFile>> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        fs::remove_file(path)?;
        Ok(Box::new(tokio::fs::File::from_std(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    /// Creates a directory with mode 0700, because configurations contain secrets and any user who can read
    /// the directory can also lock it. An existing directory is restricted only if it is empty, since one
    /// with contents may be shared on purpose.
    fn create_private_directory(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let is_open = fs::metadata(path)?.permissions().mode() & 0o077 != 0;
        if is_open && fs::read_dir(path)?.next().is_none() {
            // Ignore a failure to restrict the permissions, because a mounted volume may belong to another
            // user.
            let _ = fs::set_permissions(path, Permissions::from_mode(0o700));
        }
        Ok(())
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn copy_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            // The copy may be in memory, and sites are read from the original directory.
            if entry.file_name() == SITES_DIRECTORY {
                continue;
            }
            let (from, to) = (entry.path(), to.join(entry.file_name()));
            if from.is_dir() {
                fs::create_dir(&to)?;
                self.copy_directory(&from, &to)?;
            } else {
                fs::copy(&from, &to)?;
            }
        }
        Ok(())
    }

    fn temporary_directories(&self) -> Box<dyn Iterator<Item = TemporaryDirectory> + '_> {
        // Try /dev/shm first, because it exists even in a minimal container without /tmp.
        let locations = [PathBuf::from("/dev/shm"), env::temp_dir()];
        let create = |location| Some(Box::new(tempfile::tempdir_in(location).ok()?) as TemporaryDirectory);
        Box::new(locations.into_iter().filter_map(create))
    }

    fn sync_directory(&self, path: &Path) -> Result<(), StorageError> {
        File::open(path)
            .and_then(|directory| directory.sync_all())
            .map_err(|source| StorageError::Io { path: path.to_owned(), source })
    }

    fn lock(&self, path: &Path) -> Result<DirectoryLock, StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        let directory = File::open(path).map_err(io)?;
        match directory.try_lock() {
            Ok(()) => Ok(Box::new(LockedDirectory(directory))),
            Err(TryLockError::Error(error)) => Err(io(error)),
            Err(TryLockError::WouldBlock) => Err(io(io::Error::new(
                io::ErrorKind::WouldBlock,
                "another gogate is using this folder: stop it, or give this one a folder of its own",
            ))),
        }
    }
}

/// Drops a file from the page cache, so that later reads return what is on the disk. A missing file is not an error.
///
/// A killed process may have left pages whose write-back failed. The kernel marks those pages as clean, so no later sync
/// writes them, and a power cut would lose them.
pub(super) fn evict_from_page_cache(path: &Path) -> Result<(), StorageError> {
    let io = |source| StorageError::Io { path: path.to_owned(), source };
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file.map_err(io)?,
    };
    // Sync first, because the kernel evicts only clean pages from the page cache.
    file.sync_data().map_err(io)?;
    fadvise(&file, 0, None, Advice::DontNeed).map_err(|error| io(error.into()))
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;

    use rustix::io::{Errno, ReadWriteFlags, preadv2};

    use super::*;

    #[test]
    fn a_file_is_read_from_its_disk_and_not_from_memory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        fs::write(&path, [7; 100_000]).unwrap();
        // With `NOWAIT`, the read succeeds only if the data is in the page cache.
        let read = || {
            let mut bytes = [0; 4096];
            let file = File::open(&path).unwrap();
            preadv2(&file, &mut [IoSliceMut::new(&mut bytes)], 0, ReadWriteFlags::NOWAIT)
        };
        if read().is_err() {
            eprintln!("left out: this file system does not support RWF_NOWAIT");
            return;
        }
        // Retry, because the kernel does not drop pages that are busy.
        assert!((0..100).any(|_| {
            evict_from_page_cache(&path).unwrap();
            read() == Err(Errno::AGAIN)
        }));
        assert_eq!(fs::read(&path).unwrap(), [7; 100_000]);
        evict_from_page_cache(&directory.path().join("missing")).unwrap();
    }
}
