//! Opens files below a root directory and its `link_targets`, and nothing else.
//!
//! A path is resolved first, so that the rules apply to the target of its symbolic links. The resolved path is
//! then opened one component at a time without following links, so that a concurrent change cannot redirect it.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File, Metadata},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gogate_config::document::{Files, is_servable_path};
use gogate_http::worker::warnings::WarningLimiter;
use rustix::{
    fs::{Mode, OFlags, open, openat},
    io::Errno,
};

use super::{
    php,
    tree::{FileTree, LISTED_NAMES_MAX, TreeEntry, TreeFile, join},
};

/// Minimum time between two log lines of one route about refused symbolic links.
const LINK_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A root directory at one moment. If the root is a link, all calls see the same target.
pub(super) struct DirectoryTree<'a> {
    root: PathBuf,
    /// The resolved `link_targets` that exist.
    link_targets: Vec<PathBuf>,
    /// The device and inode numbers of the protected paths, which also identify hard links and bind mounts.
    protected: Vec<(u64, u64)>,
    /// Whether the route has `php`, so that source code is hidden.
    has_scripts: bool,
    /// The directories from which any route or service runs scripts. Their source code is hidden from all routes.
    script_directories: Arc<[PathBuf]>,
    link_warnings: &'a WarningLimiter,
}

fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

impl<'a> DirectoryTree<'a> {
    pub(super) fn new(
        root: &Path,
        protected: &[PathBuf],
        script_directories: Arc<[PathBuf]>,
        settings: &Files,
        link_warnings: &'a WarningLimiter,
    ) -> io::Result<Self> {
        let protected =
            protected.iter().filter_map(|path| Some(identity(&fs::metadata(path).ok()?))).collect();
        let link_targets =
            settings.link_targets.iter().filter_map(|target| target.canonicalize().ok()).collect();
        Ok(Self {
            root: root.canonicalize()?,
            link_targets,
            protected,
            has_scripts: settings.php.is_some(),
            script_directories,
            link_warnings,
        })
    }

    /// Returns a number that changes when the root is switched to another directory.
    pub(super) fn id(&self) -> io::Result<u64> {
        Ok(BuildHasherDefault::<DefaultHasher>::default()
            .hash_one((&self.root, identity(&fs::metadata(&self.root)?))))
    }

    fn resolve_and_open(&self, path: &[u8]) -> io::Result<TreeEntry> {
        let resolved = self.root.join(OsStr::from_bytes(path)).canonicalize()?;
        let is_servable_below = |directory: &PathBuf| {
            let rest = resolved.strip_prefix(directory).map(|path| path.as_os_str().as_bytes());
            rest.is_ok_and(|path| path.is_empty() || is_servable_path(path))
        };
        if !is_servable_below(&self.root) && !self.link_targets.iter().any(is_servable_below) {
            let is_inside =
                self.link_targets.iter().chain([&self.root]).any(|directory| resolved.starts_with(directory));
            let cause = if is_inside {
                "the target has a name that begins with a dot: rename it, or add its directory to `files.link_targets`"
            } else {
                "the target is outside of the root: add its directory to `files.link_targets`"
            };
            return Err(self.refuse_link(path, &resolved, cause));
        }
        let mut directory = File::from(open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
        let mut names = resolved.iter().skip(1);
        while let Some(name) = names.next() {
            // `O_PATH` does not open the file itself, which could have side effects on a FIFO or a device.
            let (child, metadata) = self.open_child(&directory, name, OFlags::PATH)?;
            if metadata.is_file() && names.next().is_none() && resolved != self.root {
                // Both names count, because a link can give a script the name of a picture, or the reverse.
                let both = [path, resolved.as_os_str().as_bytes()];
                if self.has_scripts && both.into_iter().any(php::is_source) {
                    return match both.map(php::is_script) {
                        [true, true] => Ok(TreeEntry::Script),
                        [false, false] => Err(ErrorKind::NotFound.into()),
                        _ => Err(self.refuse_link(
                            path,
                            &resolved,
                            "only one of the link and its target ends in `.php`: rename one of them",
                        )),
                    };
                }
                if php::is_source(both[1]) && self.is_in_script_directory(path, &resolved) {
                    return Err(ErrorKind::NotFound.into());
                }
                let (file, _) =
                    self.open_child(&directory, name, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY)?;
                return Ok(TreeEntry::File(TreeFile { file, hash: None, other_version: None }));
            } else if !metadata.is_dir() {
                return Err(ErrorKind::NotFound.into());
            }
            directory = child;
        }
        Ok(TreeEntry::Directory)
    }

    /// Both the requested name and the target of its links count, because scripts often run through a link to a shared directory.
    fn is_in_script_directory(&self, path: &[u8], resolved: &Path) -> bool {
        let requested = self.root.join(OsStr::from_bytes(path));
        let mut directories =
            self.script_directories.iter().filter_map(|directory| directory.canonicalize().ok());
        directories.any(|directory| resolved.starts_with(&directory) || requested.starts_with(&directory))
    }

    /// Logs why a link is not followed, because a 404 does not reveal that. Returns the error for a missing file.
    fn refuse_link(&self, path: &[u8], target: &Path, cause: &'static str) -> io::Error {
        // A listing also opens hidden names, which are refused whether or not they are links.
        if is_servable_path(path) && self.link_warnings.admit(LINK_WARNING_INTERVAL) {
            let path = self.root.join(OsStr::from_bytes(path));
            tracing::warn!(?path, resolved = ?target, cause, "a `files` route does not follow a symbolic link");
        }
        ErrorKind::NotFound.into()
    }

    /// Opens a regular file or a directory that is not protected.
    fn open_child(&self, directory: &File, name: &OsStr, flags: OFlags) -> io::Result<(File, Metadata)> {
        let child =
            File::from(openat(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
        let metadata = child.metadata()?;
        if self.protected.contains(&identity(&metadata)) || !(metadata.is_file() || metadata.is_dir()) {
            return Err(ErrorKind::NotFound.into());
        }
        Ok((child, metadata))
    }
}

/// Returns whether `error` is caused by the requested path, and not by a failure of the disk or the node.
fn is_caused_by_path(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
        || matches!(
            Errno::from_io_error(error),
            Some(Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG | Errno::ACCESS)
        )
}

impl FileTree for DirectoryTree<'_> {
    fn directory(&self) -> &[u8] {
        self.root.as_os_str().as_bytes()
    }

    fn open(&self, path: &[u8]) -> io::Result<Option<TreeEntry>> {
        match self.resolve_and_open(path) {
            Err(error) if is_caused_by_path(&error) => Ok(None),
            entry => entry.map(Some),
        }
    }

    fn list(&self, path: &[u8]) -> io::Result<BTreeSet<Vec<u8>>> {
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(self.root.join(OsStr::from_bytes(path)))? {
            let mut name = entry?.file_name().as_bytes().to_vec();
            match self.open(&join(path, &name))?.filter(|_| is_servable_path(&name)) {
                Some(TreeEntry::Directory) => name.push(b'/'),
                Some(TreeEntry::File(_)) => {}
                Some(TreeEntry::Script) | None => continue,
            }
            names.insert(name);
            if names.len() > LISTED_NAMES_MAX {
                break;
            }
        }
        Ok(names)
    }
}
