//! An in-memory file system that models which changes survive a power cut.
//!
//! Syncing a file makes its content and length durable, but not its name. Syncing a directory makes its
//! entries durable. Of its unsynced writes, a file keeps none, a prefix or a random subset, in whole sectors.
//! A directory keeps a prefix of its changes, like a journal, and renames are atomic. Each file and directory
//! is affected independently.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    path::Path,
};

use rand::{RngExt, rngs::StdRng};
use rustix::io::Errno;

pub(super) type Inode = u64;

type DirectoryEntries = BTreeMap<OsString, Inode>;

/// The inode number of the root directory in FUSE.
const ROOT_INODE: Inode = 1;

const SECTOR_BYTES: usize = 512;

pub(super) struct Files {
    files: BTreeMap<Inode, File>,
    directories: BTreeMap<Inode, Directory>,
    last: Inode,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum InodeKind {
    File,
    Directory,
}

/// The number of changes lost in a power cut.
#[derive(Debug, Default, Clone, Copy)]
pub struct LostChanges {
    /// The number of lost sector writes and length changes.
    pub file_changes: usize,
    /// The number of lost creations, renames and removals.
    pub directory_changes: usize,
}

#[derive(Default)]
struct File {
    current: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<UnsyncedChange>,
}

enum UnsyncedChange {
    /// The complete content of a sector after a write.
    Sector {
        offset: usize,
        bytes: Vec<u8>,
    },
    Length(usize),
}

#[derive(Default)]
struct Directory {
    current: DirectoryEntries,
    /// The directory's entries before each change since the last sync.
    earlier: Vec<DirectoryEntries>,
}

impl Default for Files {
    fn default() -> Self {
        Self {
            files: BTreeMap::new(),
            directories: [(ROOT_INODE, Directory::default())].into(),
            last: ROOT_INODE,
        }
    }
}

impl Files {
    pub(super) fn load(path: &Path) -> io::Result<Self> {
        let mut files = Self::default();
        let mut directories = vec![(ROOT_INODE, path.to_owned())];
        while let Some((directory, path)) = directories.pop() {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    directories.push((
                        files.create(directory, &entry.file_name(), InodeKind::Directory)?,
                        entry.path(),
                    ));
                } else {
                    let inode = files.create(directory, &entry.file_name(), InodeKind::File)?;
                    let current = fs::read(entry.path())?;
                    *files.file_mut(inode)? = File { synced: current.clone(), current, unsynced: Vec::new() };
                }
            }
            files.sync(directory)?;
        }
        Ok(files)
    }

    pub(super) fn store(&self, path: &Path) -> io::Result<()> {
        let mut left = vec![(ROOT_INODE, path.to_owned())];
        while let Some((inode, path)) = left.pop() {
            if let Some(file) = self.files.get(&inode) {
                fs::write(path, &file.current)?;
            } else {
                fs::create_dir_all(&path)?;
                left.extend(
                    self.directory_entries(inode)?.iter().map(|(name, inode)| (*inode, path.join(name))),
                );
            }
        }
        Ok(())
    }

    pub(super) fn read_files(&self, prefix: &str) -> Result<Vec<Vec<u8>>, Errno> {
        let named = self
            .directory_entries(ROOT_INODE)?
            .iter()
            .filter(|(name, _)| name.to_string_lossy().starts_with(prefix));
        named.map(|(_, inode)| self.read(*inode, 0, usize::MAX).map(<[u8]>::to_vec)).collect()
    }

    pub(super) fn directory_entries(&self, directory: Inode) -> Result<&DirectoryEntries, Errno> {
        Ok(&self.directories.get(&directory).ok_or(Errno::NOTDIR)?.current)
    }

    pub(super) fn find(&self, directory: Inode, name: &OsStr) -> Result<Inode, Errno> {
        self.directory_entries(directory)?.get(name).copied().ok_or(Errno::NOENT)
    }

    /// Creates a file or directory. The kernel has already checked that the name does not exist.
    pub(super) fn create(&mut self, directory: Inode, name: &OsStr, kind: InodeKind) -> Result<Inode, Errno> {
        self.last += 1;
        let inode = self.last;
        self.directory_entries_mut(directory)?.insert(name.to_owned(), inode);
        match kind {
            InodeKind::File => drop(self.files.insert(inode, File::default())),
            InodeKind::Directory => drop(self.directories.insert(inode, Directory::default())),
        }
        Ok(inode)
    }

    pub(super) fn remove(&mut self, directory: Inode, name: &OsStr) -> Result<(), Errno> {
        self.check_empty(self.find(directory, name)?)?;
        self.directory_entries_mut(directory)?.remove(name);
        Ok(())
    }

    pub(super) fn rename(&mut self, directory: Inode, from: &OsStr, to: &OsStr) -> Result<(), Errno> {
        let inode = self.find(directory, from)?;
        if let Ok(replaced) = self.find(directory, to) {
            self.check_empty(replaced)?;
        }
        let names = self.directory_entries_mut(directory)?;
        names.remove(from);
        names.insert(to.to_owned(), inode);
        Ok(())
    }

    pub(super) fn size(&self, inode: Inode) -> Result<usize, Errno> {
        self.read(inode, 0, usize::MAX).map(<[u8]>::len)
    }

    pub(super) fn read(&self, inode: Inode, offset: usize, size: usize) -> Result<&[u8], Errno> {
        let rest = self.files.get(&inode).ok_or(Errno::ISDIR)?.current.get(offset..).unwrap_or_default();
        Ok(&rest[..size.min(rest.len())])
    }

    pub(super) fn write(&mut self, inode: Inode, offset: usize, bytes: &[u8]) -> Result<(), Errno> {
        let end = offset + bytes.len();
        if end > self.size(inode)? {
            // Record the new file length as a separate change, because a power cut may keep the length but
            // lose the data, which then reads as zeros.
            self.resize(inode, end)?;
        }
        let File { current, unsynced, .. } = self.file_mut(inode)?;
        current[offset..end].copy_from_slice(bytes);
        for offset in (offset - offset % SECTOR_BYTES..end).step_by(SECTOR_BYTES) {
            let bytes = current[offset..current.len().min(offset + SECTOR_BYTES)].to_vec();
            unsynced.push(UnsyncedChange::Sector { offset, bytes });
        }
        Ok(())
    }

    pub(super) fn resize(&mut self, inode: Inode, size: usize) -> Result<(), Errno> {
        let file = self.file_mut(inode)?;
        file.current.resize(size, 0);
        file.unsynced.push(UnsyncedChange::Length(size));
        Ok(())
    }

    pub(super) fn sync(&mut self, inode: Inode) -> Result<(), Errno> {
        match self.directories.get_mut(&inode) {
            Some(directory) => directory.earlier.clear(),
            None => self.file_mut(inode)?.sync(),
        }
        Ok(())
    }

    /// Returns the number of unsynced changes in all files.
    pub(super) fn unsynced_change_count(&self) -> usize {
        self.files.values().map(|file| file.unsynced.len()).sum()
    }

    pub(super) fn cut_power(&mut self, rng: &mut StdRng) -> LostChanges {
        LostChanges {
            file_changes: self.files.values_mut().map(|file| file.cut_power(rng)).sum(),
            directory_changes: self.directories.values_mut().map(|directory| directory.cut_power(rng)).sum(),
        }
    }

    /// Frees unlinked inodes that a power cut cannot bring back. No file may be open.
    pub(super) fn free_unlinked(&mut self) {
        let (mut named, mut left) = (BTreeSet::new(), vec![ROOT_INODE]);
        while let Some(inode) = left.pop() {
            if named.insert(inode)
                && let Some(Directory { current, earlier }) = self.directories.get(&inode)
            {
                left.extend(earlier.iter().chain([current]).flat_map(DirectoryEntries::values));
            }
        }
        self.files.retain(|inode, _| named.contains(inode));
        self.directories.retain(|inode, _| named.contains(inode));
    }

    fn file_mut(&mut self, inode: Inode) -> Result<&mut File, Errno> {
        self.files.get_mut(&inode).ok_or(Errno::ISDIR)
    }

    fn directory_entries_mut(&mut self, directory: Inode) -> Result<&mut DirectoryEntries, Errno> {
        let directory = self.directories.get_mut(&directory).ok_or(Errno::NOTDIR)?;
        directory.earlier.push(directory.current.clone());
        Ok(&mut directory.current)
    }

    fn check_empty(&self, inode: Inode) -> Result<(), Errno> {
        if self.directory_entries(inode).is_ok_and(|names| !names.is_empty()) {
            Err(Errno::NOTEMPTY)
        } else {
            Ok(())
        }
    }
}

impl File {
    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            match change {
                UnsyncedChange::Length(size) => self.synced.resize(size, 0),
                UnsyncedChange::Sector { offset, bytes } => {
                    let end = offset + bytes.len();
                    self.synced.resize(end.max(self.synced.len()), 0);
                    self.synced[offset..end].copy_from_slice(&bytes);
                }
            }
        }
    }

    /// Discards random unsynced changes of the file, and returns how many were lost.
    fn cut_power(&mut self, rng: &mut StdRng) -> usize {
        let written = self.unsynced.len();
        match rng.random_range(0..3) {
            0 => self.unsynced.clear(),
            1 => self.unsynced.truncate(rng.random_range(0..=written)),
            _ => self.unsynced.retain(|_| rng.random()),
        }
        let lost = written - self.unsynced.len();
        self.sync();
        self.current.clone_from(&self.synced);
        lost
    }
}

impl Directory {
    /// Reverts a random number of the directory's latest unsynced changes, and returns that number.
    fn cut_power(&mut self, rng: &mut StdRng) -> usize {
        let changes = self.earlier.len();
        let kept = rng.random_range(0..=changes);
        if let Some(names) = self.earlier.drain(..).nth(kept) {
            self.current = names;
        }
        changes - kept
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// Runs `act` on a synced file `a` with the content `oo`, and asserts the set of contents that a power
    /// cut can leave. Each letter represents one sector.
    fn assert_contents_after_power_cut(act: impl Fn(&mut Files, Inode), expected: &[&str]) {
        let outcome = |seed| {
            let mut files = Files::default();
            let file = create(&mut files, "a", "oo");
            files.sync(file).and_then(|()| files.sync(ROOT_INODE)).unwrap();
            act(&mut files, file);
            files.free_unlinked();
            files.cut_power(&mut StdRng::seed_from_u64(seed));
            let content = files.read(files.find(ROOT_INODE, "a".as_ref()).ok()?, 0, usize::MAX).unwrap();
            Some(content.chunks(SECTOR_BYTES).map(|sector| char::from(sector[0])).collect::<String>())
        };
        let outcomes: BTreeSet<_> = (0..300).map(|seed| outcome(seed).unwrap_or("missing".into())).collect();
        assert_eq!(outcomes, expected.iter().map(|text| (*text).to_owned()).collect());
    }

    fn sectors_from_letters(letters: &str) -> Vec<u8> {
        letters.bytes().flat_map(|letter| [letter; SECTOR_BYTES]).collect()
    }

    fn create(files: &mut Files, name: &str, letters: &str) -> Inode {
        let file = files.create(ROOT_INODE, name.as_ref(), InodeKind::File).unwrap();
        files.write(file, 0, &sectors_from_letters(letters)).unwrap();
        file
    }

    #[test]
    fn a_write_is_lost_torn_or_reordered_until_it_is_synced() {
        assert_contents_after_power_cut(
            |files, file| files.write(file, 0, &sectors_from_letters("nn")).unwrap(),
            &["oo", "no", "on", "nn"],
        );
        assert_contents_after_power_cut(
            |files, file| {
                files.write(file, 0, &sectors_from_letters("nn")).and_then(|()| files.sync(file)).unwrap();
            },
            &["nn"],
        );
    }

    #[test]
    fn replacing_a_file_is_durable_only_after_syncing_the_file_and_its_directory() {
        let replace = |syncs_file: bool, syncs_directory: bool| {
            move |files: &mut Files, _| {
                let new = create(files, "b", "n");
                if syncs_file {
                    files.sync(new).unwrap();
                }
                files.rename(ROOT_INODE, "b".as_ref(), "a".as_ref()).unwrap();
                if syncs_directory {
                    files.sync(ROOT_INODE).unwrap();
                }
            }
        };
        assert_contents_after_power_cut(replace(true, true), &["n"]);
        assert_contents_after_power_cut(replace(true, false), &["oo", "n"]);
        assert_contents_after_power_cut(replace(false, true), &["", "\0", "n"]);
    }

    #[test]
    fn power_cut_may_undo_an_unsynced_removal_and_creation() {
        let recreate = |files: &mut Files, _| {
            files.remove(ROOT_INODE, "a".as_ref()).unwrap();
            let new = create(files, "a", "n");
            files.sync(new).unwrap();
        };
        assert_contents_after_power_cut(recreate, &["oo", "missing", "n"]);
    }

    #[test]
    fn loaded_directory_survives_a_power_cut() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(from.path().join("log")).unwrap();
        fs::write(from.path().join("log/db"), "content").unwrap();
        let mut files = Files::load(from.path()).unwrap();
        files.cut_power(&mut StdRng::seed_from_u64(1));
        files.store(to.path()).unwrap();
        assert_eq!(fs::read(to.path().join("log/db")).unwrap(), b"content");
    }
}
