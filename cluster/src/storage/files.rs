//! The file operations that a data directory needs.

use std::{any::Any, io, path::Path};

use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite};

use super::error::StorageError;

/// Keeps other processes out of a directory until it is dropped.
pub type DirectoryLock = Box<dyn Any + Send + Sync>;

/// A directory that is removed when this value is dropped.
pub type TemporaryDirectory = Box<dyn AsRef<Path> + Send + Sync>;

/// A file that is read or written in chunks.
pub trait OpenFile: AsyncRead + AsyncWrite + AsyncSeek + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + AsyncSeek + Send + Sync + Unpin> OpenFile for T {}

/// A file system. A name that was created, renamed or removed survives a power cut only after [`Files::sync_directory`].
pub trait Files: Send + Sync {
    /// Returns whether there is a file or a directory at `path`.
    fn exists(&self, path: &Path) -> bool;

    /// Returns the names in a directory.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Returns the contents of a file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Opens a file for reading. The file stays readable after it is removed.
    fn open(&self, path: &Path) -> io::Result<Box<dyn OpenFile>>;

    /// Creates or truncates a file, writes `chunks` to it, and syncs its contents.
    fn write(&self, path: &Path, chunks: &[&[u8]]) -> io::Result<()>;

    /// Creates a file for reading and writing at `path` and removes its name, so that it disappears when it is closed.
    fn create_unnamed(&self, path: &Path) -> io::Result<Box<dyn OpenFile>>;

    /// Renames a file or a directory atomically.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory, unless it exists.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory that only its owner can access, unless it exists.
    fn create_private_directory(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with its contents, if it exists.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    /// Copies the contents of a directory into another one.
    fn copy_directory(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Lazily creates an empty temporary directory in each candidate location, starting with a memory-backed
    /// file system.
    fn temporary_directories(&self) -> Box<dyn Iterator<Item = TemporaryDirectory> + '_>;

    /// Syncs a directory, so that file creations, renames and removals in it survive a power cut.
    fn sync_directory(&self, path: &Path) -> Result<(), StorageError>;

    /// Locks a directory. The error is of the kind `WouldBlock` if the directory is already locked.
    fn lock(&self, path: &Path) -> Result<DirectoryLock, StorageError>;

    /// Replaces a file atomically, so that it has either its old or its new contents after a crash.
    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), StorageError> {
        let temporary = path.with_extension("new");
        self.write(&temporary, &[contents])
            .and_then(|()| self.rename(&temporary, path))
            .map_err(|source| StorageError::Io { path: path.to_owned(), source })?;
        self.sync_parent(path)
    }

    /// Syncs the parent directory of `path`, so that its directory entry survives a power cut.
    fn sync_parent(&self, path: &Path) -> Result<(), StorageError> {
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        self.sync_directory(parent.unwrap_or(Path::new(".")))
    }
}
