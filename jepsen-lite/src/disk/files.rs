//! Files and folders as a process reads them, and as a power cut leaves them.
//!
//! A sync of a file keeps its content and its length, and not its name; a sync of a folder keeps the names in it. Of the rest, a
//! file keeps nothing, the first sectors that were written, or any of them; a sector is whole. A folder keeps its first changes,
//! as a journal does; a rename is whole. Each file and each folder fares by itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    path::Path,
};

use rand::{Rng, rngs::StdRng};
use rustix::io::Errno;

pub(super) type Inode = u64;

type Names = BTreeMap<OsString, Inode>;

/// As FUSE numbers it.
const ROOT: Inode = 1;

const SECTOR_BYTES: usize = 512;

pub(super) struct Files {
    files: BTreeMap<Inode, File>,
    folders: BTreeMap<Inode, Folder>,
    last: Inode,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    File,
    Folder,
}

/// The changes that a power cut took.
#[derive(Debug, Default, Clone, Copy)]
pub struct Loss {
    /// Sectors and lengths.
    pub of_files: usize,
    /// Creations, renames and removals.
    pub of_folders: usize,
}

#[derive(Default)]
struct File {
    current: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<Change>,
}

enum Change {
    /// All that a sector held after a write.
    Sector {
        offset: usize,
        bytes: Vec<u8>,
    },
    Length(usize),
}

#[derive(Default)]
struct Folder {
    current: Names,
    /// The names before each change since the last sync.
    earlier: Vec<Names>,
}

// === impl Files ===

impl Default for Files {
    fn default() -> Self {
        Self { files: BTreeMap::new(), folders: [(ROOT, Folder::default())].into(), last: ROOT }
    }
}

impl Files {
    pub(super) fn load(path: &Path) -> io::Result<Self> {
        let mut files = Self::default();
        let mut folders = vec![(ROOT, path.to_owned())];
        while let Some((folder, path)) = folders.pop() {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    folders.push((files.create(folder, &entry.file_name(), Kind::Folder)?, entry.path()));
                } else {
                    let inode = files.create(folder, &entry.file_name(), Kind::File)?;
                    let current = fs::read(entry.path())?;
                    *files.file(inode)? = File { synced: current.clone(), current, unsynced: Vec::new() };
                }
            }
            files.sync(folder)?;
        }
        Ok(files)
    }

    pub(super) fn store(&self, path: &Path) -> io::Result<()> {
        let mut left = vec![(ROOT, path.to_owned())];
        while let Some((inode, path)) = left.pop() {
            if let Some(file) = self.files.get(&inode) {
                fs::write(path, &file.current)?;
            } else {
                fs::create_dir_all(&path)?;
                left.extend(self.names(inode)?.iter().map(|(name, inode)| (*inode, path.join(name))));
            }
        }
        Ok(())
    }

    pub(super) fn read_files(&self, prefix: &str) -> Result<Vec<Vec<u8>>, Errno> {
        let named = self.names(ROOT)?.iter().filter(|(name, _)| name.to_string_lossy().starts_with(prefix));
        named.map(|(_, inode)| self.read(*inode, 0, usize::MAX).map(<[u8]>::to_vec)).collect()
    }

    pub(super) fn names(&self, folder: Inode) -> Result<&Names, Errno> {
        Ok(&self.folders.get(&folder).ok_or(Errno::NOTDIR)?.current)
    }

    pub(super) fn find(&self, folder: Inode, name: &OsStr) -> Result<Inode, Errno> {
        self.names(folder)?.get(name).copied().ok_or(Errno::NOENT)
    }

    /// The kernel has checked that the name is free.
    pub(super) fn create(&mut self, folder: Inode, name: &OsStr, kind: Kind) -> Result<Inode, Errno> {
        self.last += 1;
        let inode = self.last;
        self.change_names(folder)?.insert(name.to_owned(), inode);
        match kind {
            Kind::File => drop(self.files.insert(inode, File::default())),
            Kind::Folder => drop(self.folders.insert(inode, Folder::default())),
        }
        Ok(inode)
    }

    pub(super) fn remove(&mut self, folder: Inode, name: &OsStr) -> Result<(), Errno> {
        self.check_empty(self.find(folder, name)?)?;
        self.change_names(folder)?.remove(name);
        Ok(())
    }

    pub(super) fn rename(&mut self, folder: Inode, from: &OsStr, to: &OsStr) -> Result<(), Errno> {
        let inode = self.find(folder, from)?;
        if let Ok(replaced) = self.find(folder, to) {
            self.check_empty(replaced)?;
        }
        let names = self.change_names(folder)?;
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
            // The length may survive without the content, which then reads as zeros.
            self.resize(inode, end)?;
        }
        let File { current, unsynced, .. } = self.file(inode)?;
        current[offset..end].copy_from_slice(bytes);
        for offset in (offset - offset % SECTOR_BYTES..end).step_by(SECTOR_BYTES) {
            let bytes = current[offset..current.len().min(offset + SECTOR_BYTES)].to_vec();
            unsynced.push(Change::Sector { offset, bytes });
        }
        Ok(())
    }

    pub(super) fn resize(&mut self, inode: Inode, size: usize) -> Result<(), Errno> {
        let file = self.file(inode)?;
        file.current.resize(size, 0);
        file.unsynced.push(Change::Length(size));
        Ok(())
    }

    pub(super) fn sync(&mut self, inode: Inode) -> Result<(), Errno> {
        match self.folders.get_mut(&inode) {
            Some(folder) => folder.earlier.clear(),
            None => self.file(inode)?.sync(),
        }
        Ok(())
    }

    /// How many changes of files a power cut could take now.
    pub(super) fn unsynced(&self) -> usize {
        self.files.values().map(|file| file.unsynced.len()).sum()
    }

    pub(super) fn cut_power(&mut self, rng: &mut StdRng) -> Loss {
        Loss {
            of_files: self.files.values_mut().map(|file| file.cut_power(rng)).sum(),
            of_folders: self.folders.values_mut().map(|folder| folder.cut_power(rng)).sum(),
        }
    }

    /// Frees what has no name, and gets none back by a power cut. Nobody may have a file open.
    pub(super) fn forget_removed(&mut self) {
        let (mut named, mut left) = (BTreeSet::new(), vec![ROOT]);
        while let Some(inode) = left.pop() {
            if named.insert(inode)
                && let Some(Folder { current, earlier }) = self.folders.get(&inode)
            {
                left.extend(earlier.iter().chain([current]).flat_map(Names::values));
            }
        }
        self.files.retain(|inode, _| named.contains(inode));
        self.folders.retain(|inode, _| named.contains(inode));
    }

    fn file(&mut self, inode: Inode) -> Result<&mut File, Errno> {
        self.files.get_mut(&inode).ok_or(Errno::ISDIR)
    }

    fn change_names(&mut self, folder: Inode) -> Result<&mut Names, Errno> {
        let folder = self.folders.get_mut(&folder).ok_or(Errno::NOTDIR)?;
        folder.earlier.push(folder.current.clone());
        Ok(&mut folder.current)
    }

    fn check_empty(&self, inode: Inode) -> Result<(), Errno> {
        if self.names(inode).is_ok_and(|names| !names.is_empty()) { Err(Errno::NOTEMPTY) } else { Ok(()) }
    }
}

// === impl File ===

impl File {
    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            match change {
                Change::Length(size) => self.synced.resize(size, 0),
                Change::Sector { offset, bytes } => {
                    let end = offset + bytes.len();
                    self.synced.resize(end.max(self.synced.len()), 0);
                    self.synced[offset..end].copy_from_slice(&bytes);
                }
            }
        }
    }

    /// Returns how many changes are lost.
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

// === impl Folder ===

impl Folder {
    /// Returns how many changes are lost.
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

    /// Checks all that power cuts may leave of the synced file `a`, which holds `oo`, after `act`. A letter stands for a sector.
    fn check(act: impl Fn(&mut Files, Inode), expected: &[&str]) {
        let outcome = |seed| {
            let mut files = Files::default();
            let file = create(&mut files, "a", "oo");
            files.sync(file).and_then(|()| files.sync(ROOT)).unwrap();
            act(&mut files, file);
            files.forget_removed();
            files.cut_power(&mut StdRng::seed_from_u64(seed));
            let content = files.read(files.find(ROOT, "a".as_ref()).ok()?, 0, usize::MAX).unwrap();
            Some(content.chunks(SECTOR_BYTES).map(|sector| char::from(sector[0])).collect::<String>())
        };
        let outcomes: BTreeSet<_> = (0..300).map(|seed| outcome(seed).unwrap_or("missing".into())).collect();
        assert_eq!(outcomes, expected.iter().map(|text| (*text).to_owned()).collect());
    }

    fn sectors(letters: &str) -> Vec<u8> {
        letters.bytes().flat_map(|letter| [letter; SECTOR_BYTES]).collect()
    }

    fn create(files: &mut Files, name: &str, letters: &str) -> Inode {
        let file = files.create(ROOT, name.as_ref(), Kind::File).unwrap();
        files.write(file, 0, &sectors(letters)).unwrap();
        file
    }

    #[test]
    fn a_write_is_lost_torn_or_reordered_until_it_is_synced() {
        check(|files, file| files.write(file, 0, &sectors("nn")).unwrap(), &["oo", "no", "on", "nn"]);
        check(
            |files, file| files.write(file, 0, &sectors("nn")).and_then(|()| files.sync(file)).unwrap(),
            &["nn"],
        );
    }

    #[test]
    fn a_file_is_replaced_for_sure_only_by_a_sync_of_the_new_one_and_of_its_folder() {
        let replace = |syncs_file: bool, syncs_folder: bool| {
            move |files: &mut Files, _| {
                let new = create(files, "b", "n");
                if syncs_file {
                    files.sync(new).unwrap();
                }
                files.rename(ROOT, "b".as_ref(), "a".as_ref()).unwrap();
                if syncs_folder {
                    files.sync(ROOT).unwrap();
                }
            }
        };
        check(replace(true, true), &["n"]);
        check(replace(true, false), &["oo", "n"]);
        check(replace(false, true), &["", "\0", "n"]);
    }

    #[test]
    fn a_removal_and_a_creation_may_be_undone() {
        let anew = |files: &mut Files, _| {
            files.remove(ROOT, "a".as_ref()).unwrap();
            let new = create(files, "a", "n");
            files.sync(new).unwrap();
        };
        check(anew, &["oo", "missing", "n"]);
    }

    #[test]
    fn a_folder_that_was_loaded_loses_nothing() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(from.path().join("log")).unwrap();
        fs::write(from.path().join("log/db"), "content").unwrap();
        let mut files = Files::load(from.path()).unwrap();
        files.cut_power(&mut StdRng::seed_from_u64(1));
        files.store(to.path()).unwrap();
        assert_eq!(fs::read(to.path().join("log/db")).unwrap(), b"content");
    }
}
