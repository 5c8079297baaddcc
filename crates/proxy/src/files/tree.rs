//! The interface that directories and published sites share. All of its calls may block.

use std::{collections::BTreeSet, fs::File, io};

use gogate_site::manifest::ContentHash;

/// Maximum number of names in a directory listing.
pub(super) const LISTED_NAMES_MAX: usize = 10_000;

/// A hierarchy of files. Paths are decoded and have no leading or trailing slash, so the root's path is empty.
pub(super) trait FileTree {
    /// Returns `None` if the path does not exist or must not be served.
    fn open(&self, path: &[u8]) -> io::Result<Option<TreeEntry>>;

    /// Returns the names in a directory, with a slash after those of directories. Stops after more than
    /// [`LISTED_NAMES_MAX`] names.
    fn list(&self, path: &[u8]) -> io::Result<BTreeSet<Vec<u8>>>;
}

pub(super) enum TreeEntry {
    Directory,
    File(TreeFile),
}

pub(super) struct TreeFile {
    pub(super) file: File,
    /// The hash of the content, if it is known without reading the file.
    pub(super) hash: Option<ContentHash>,
    /// The version of the site that contains the file, or `None` if the file is current.
    pub(super) other_version: Option<u64>,
}

pub(super) fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}
