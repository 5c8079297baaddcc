//! In-memory files, through which keys such as `ca_file` read a stored secret that never touches the disk.
//!
//! The same secret value keeps its path, and a new value gets a new path. Comparing settings therefore
//! restarts exactly the components whose secret was rotated.

use std::{
    collections::BTreeMap,
    fmt,
    path::Path,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::reference_syntax::SECRET_OPENER;

/// The index of the files that a document currently owns. It is global because a path is all that the readers
/// of files receive.
static OPEN_FILES: Mutex<FileIndex> = Mutex::new(FileIndex { by_path: BTreeMap::new(), created: 0 });

struct FileIndex {
    by_path: BTreeMap<String, Weak<SecretFile>>,
    created: u64,
}

/// A stored secret that is readable at `path` until it is dropped.
#[derive(PartialEq, Eq)]
pub(crate) struct SecretFile {
    pub(crate) path: String,
    pub(crate) content: String,
}

impl SecretFile {
    pub(crate) fn open(name: &str, content: &str) -> Arc<Self> {
        let prefix = format!("{SECRET_OPENER}{name}}}#");
        let mut index = OPEN_FILES.lock();
        let same_name =
            index.by_path.range(prefix.clone()..).take_while(|(path, _)| path.starts_with(&prefix));
        let existing = same_name.filter_map(|(_, file)| file.upgrade()).find(|file| file.content == content);
        existing.unwrap_or_else(|| {
            index.by_path.retain(|_, file| file.strong_count() > 0);
            index.created += 1;
            let file =
                Arc::new(Self { path: format!("{prefix}{}", index.created), content: content.to_owned() });
            index.by_path.insert(file.path.clone(), Arc::downgrade(&file));
            file
        })
    }

    /// Returns `None` if `path` is an ordinary path.
    pub(crate) fn find(path: &Path) -> Option<Arc<Self>> {
        let path = path.to_str().filter(|path| Self::is_reserved_path(path))?;
        OPEN_FILES.lock().by_path.get(path)?.upgrade()
    }

    /// Returns whether `text` has the form of an in-memory path. Validation rejects such values, because an
    /// error page could otherwise serve a secret.
    pub(crate) fn is_reserved_path(text: &str) -> bool {
        text.starts_with(SECRET_OPENER) && text.contains("}#")
    }
}

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)
    }
}
