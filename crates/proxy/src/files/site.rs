//! The paths of a published site, which refer to files that are named by their content hash.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::PathBuf,
    sync::Arc,
};

use gogate_site::{
    manifest::{ContentHash, FILES_MAX, Manifest},
    rules::{HEADERS_FILE, REDIRECTS_FILE},
};

use super::tree::{DamagedContent, FileTree, LISTED_NAMES_MAX, TreeEntry, TreeFile, join};

/// The files of a site that this node serves.
#[derive(Debug)]
pub struct ServedSite {
    /// Distinguishes this value from earlier ones in the workers' caches.
    pub(super) id: u64,
    directory: PathBuf,
    current: Arc<BTreeMap<Vec<u8>, ContentHash>>,
    /// The paths that only other versions have, each with its version.
    others: BTreeMap<Vec<u8>, (ContentHash, u64)>,
}

impl ServedSite {
    /// Maximum number of paths that are served from versions other than the current one.
    pub const OTHER_PATHS_MAX: usize = 4 * FILES_MAX;

    /// Creates a site whose contents are in `directory`.
    pub fn new(directory: PathBuf, current: &Manifest) -> Self {
        let current = Arc::new(current.files().map(|(path, content)| (path.into(), content.hash)).collect());
        Self { id: rand::random(), directory, current, others: BTreeMap::new() }
    }

    /// Returns a site with the same current version, and without other versions.
    #[must_use]
    pub fn without_other_versions(&self) -> Self {
        let (directory, current) = (self.directory.clone(), Arc::clone(&self.current));
        Self { id: rand::random(), directory, current, others: BTreeMap::new() }
    }

    /// Adds the paths that the site lacks so far, for browsers that have loaded a page of `version`.
    pub fn add_other_version(&mut self, version: u64, files: &[(Box<str>, ContentHash)]) {
        for (path, hash) in files {
            if self.others.len() < Self::OTHER_PATHS_MAX && !self.current.contains_key(path.as_bytes()) {
                self.others.entry(path.as_bytes().into()).or_insert((*hash, version));
            }
        }
    }

    /// Returns whether the current version has `_redirects` or `_headers`.
    pub(super) fn has_rules(&self) -> bool {
        [REDIRECTS_FILE, HEADERS_FILE].iter().any(|file| self.current.contains_key(file.as_bytes()))
    }

    /// Iterates over the current paths below `directory`, relative to that directory.
    fn paths_below(&self, directory: &[u8]) -> impl Iterator<Item = &[u8]> {
        let prefix = join(directory, b"");
        self.current.range(prefix.clone()..).map_while(move |(path, _)| path.strip_prefix(&prefix[..]))
    }
}

impl FileTree for ServedSite {
    fn open(&self, path: &[u8]) -> io::Result<Option<TreeEntry>> {
        let (hash, other_version) = match (self.current.get(path), self.others.get(path)) {
            (Some(hash), _) => (*hash, None),
            _ if self.paths_below(path).next().is_some() => return Ok(Some(TreeEntry::Directory)),
            (None, Some((hash, version))) => (*hash, Some(*version)),
            (None, None) => return Ok(None),
        };
        let file = File::open(hash.path_in(&self.directory)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other(DamagedContent(hash)),
            _ => error,
        })?;
        Ok(Some(TreeEntry::File(TreeFile { file, hash: Some(hash), other_version })))
    }

    fn list(&self, path: &[u8]) -> io::Result<BTreeSet<Vec<u8>>> {
        let names =
            self.paths_below(path).filter_map(|path| path.split_inclusive(|byte| *byte == b'/').next());
        Ok(names.collect::<BTreeSet<_>>().into_iter().take(LISTED_NAMES_MAX + 1).map(Vec::from).collect())
    }
}
