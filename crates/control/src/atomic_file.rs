//! Replaces a file atomically, so that it has either its old or its new content after a crash.
//!
//! The content is written to a temporary file in the same directory, synced, and renamed. Only the owner can access the
//! new file. The temporary file is removed after an error. All functions block on disk I/O.
//!
//! [`replace`] covers the usual case. Use [`StagedFile`] to stream the content, to change the file's owner or mode, or
//! to write several files before the first is renamed.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

/// Replaces or creates the file at `path`. A power cut shortly afterwards may bring back the old content.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    StagedFile::create(path)?.write_and_commit(content)
}

/// Like [`replace`], but also syncs the directory, so that the new content survives a power cut.
pub(crate) fn replace_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content)?;
    File::open(directory_of(path))?.sync_all()
}

/// Like [`replace`], but the temporary file is `path` with the extension `new`, so that repeated crashes leave at most
/// one temporary file. The directory must be private, and the file must have only one writer at a time.
pub(crate) fn replace_as_sole_writer(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let file = tempfile::Builder::new()
        .prefix(temporary.file_name().unwrap_or_default())
        .rand_bytes(0)
        .make_in(directory_of(path), |temporary| {
            File::options().write(true).create(true).truncate(true).mode(0o600).open(temporary)
        })?;
    StagedFile { file, destination: path.to_owned() }.write_and_commit(content)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A temporary file that receives the new content of another file. Dropping it removes the temporary file.
#[derive(Debug)]
pub struct StagedFile {
    file: NamedTempFile,
    destination: PathBuf,
}

impl StagedFile {
    /// Creates an empty temporary file with a random name in the directory of `destination`.
    pub fn create(destination: &Path) -> io::Result<Self> {
        let file = NamedTempFile::new_in(directory_of(destination))?;
        Ok(Self { file, destination: destination.to_owned() })
    }

    /// Returns the open file, for example to change its owner or mode.
    pub fn as_file(&self) -> &File {
        self.file.as_file()
    }

    /// Syncs the file's content and metadata to the disk.
    pub fn sync(self) -> io::Result<SyncedFile> {
        self.as_file().sync_all()?;
        Ok(SyncedFile(self))
    }

    fn write_and_commit(mut self, content: &[u8]) -> io::Result<()> {
        self.write_all(content)?;
        self.sync()?.commit()
    }
}

impl Write for StagedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A [`StagedFile`] whose content is complete and on the disk. Dropping it removes the temporary file.
#[derive(Debug)]
#[must_use = "the destination is replaced only by `commit`"]
pub struct SyncedFile(StagedFile);

impl SyncedFile {
    /// Renames the temporary file to its destination.
    pub fn commit(self) -> io::Result<()> {
        let StagedFile { file, destination } = self.0;
        file.persist(destination)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, Permissions},
        os::unix::fs::PermissionsExt,
    };

    use super::*;

    type Replace = fn(&Path, &[u8]) -> io::Result<()>;

    const REPLACE_FUNCTIONS: [Replace; 3] = [replace, replace_durably, replace_as_sole_writer];

    fn mode_of(file: &Path) -> u32 {
        fs::metadata(file).unwrap().permissions().mode() & 0o777
    }

    fn count_entries(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn a_replaced_file_is_accessible_only_to_its_owner() {
        for replace_file in REPLACE_FUNCTIONS {
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("backup");
            fs::write(&file, "old").unwrap();
            replace_file(&file, b"new").unwrap();
            assert_eq!(fs::read(&file).unwrap(), b"new");
            assert_eq!(mode_of(&file), 0o600);
            assert_eq!(count_entries(directory.path()), 1, "no temporary file remains");
        }
    }

    #[test]
    fn a_failed_rename_leaves_no_temporary_file() {
        for replace_file in REPLACE_FUNCTIONS {
            let directory = tempfile::tempdir().unwrap();
            let obstacle = directory.path().join("obstacle");
            fs::create_dir(&obstacle).unwrap();
            assert!(replace_file(&obstacle, b"new").is_err());
            assert_eq!(count_entries(directory.path()), 1);
        }
    }

    #[test]
    fn a_sole_writer_reuses_the_temporary_file_that_a_crash_left() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("state.json");
        fs::write(directory.path().join("state.new"), "longer than the new content").unwrap();
        replace_as_sole_writer(&file, b"new").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(count_entries(directory.path()), 1);
    }

    #[test]
    fn a_staged_file_replaces_its_destination_only_when_committed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("key");
        fs::write(&file, "old").unwrap();
        let stage = || {
            let mut staged = StagedFile::create(&file).unwrap();
            staged.write_all(b"new").unwrap();
            staged.as_file().set_permissions(Permissions::from_mode(0o640)).unwrap();
            staged.sync().unwrap()
        };

        drop(stage());
        assert_eq!(fs::read(&file).unwrap(), b"old");
        assert_eq!(count_entries(directory.path()), 1);

        stage().commit().unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(mode_of(&file), 0o640);
    }

    #[test]
    fn a_bare_file_name_is_in_the_current_directory() {
        assert_eq!(directory_of(Path::new("backup")), Path::new("."));
        assert_eq!(directory_of(Path::new("data/backup")), Path::new("data"));
    }
}
