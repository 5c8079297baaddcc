//! Finds and hashes the files to publish. It selects the same files that `files.root` would serve.

use std::{
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use gogate_api as api;
use gogate_config::document::is_servable_path;
use gogate_site::manifest::{Content, check_limits};

use crate::cli::output::printable;

pub(super) struct LocalFile {
    /// The path within the site.
    pub(super) path: String,
    pub(super) source: PathBuf,
    pub(super) content: Content,
}

struct Scanner {
    root: PathBuf,
    /// The directories that remain to be read, each relative to the root and with its links resolved.
    pending: Vec<(PathBuf, PathBuf)>,
    files: Vec<LocalFile>,
    size: u64,
}

impl LocalFile {
    pub(super) fn to_api(&self) -> api::SiteFile {
        api::SiteFile { path: self.path.clone(), sha256: self.content.hash.into(), size: self.content.size }
    }
}

pub(super) fn scan(root: &Path) -> Result<Vec<LocalFile>, String> {
    let failed = |path: &Path, error: io::Error| {
        printable(&format!("cannot publish {}: {error}", root.join(path).display()))
    };
    let resolved = root.canonicalize().map_err(|error| failed(Path::new(""), error))?;
    let mut scanner = Scanner {
        pending: vec![(PathBuf::new(), resolved.clone())],
        root: resolved,
        files: Vec::new(),
        size: 0,
    };
    while let Some((directory, resolved)) = scanner.pending.pop() {
        for entry in fs::read_dir(resolved).map_err(|error| failed(&directory, error))? {
            let entry = entry.map_err(|error| failed(&directory, error))?;
            let path = directory.join(entry.file_name());
            if is_visible(&path) {
                scanner.visit(&path, &entry).map_err(|error| failed(&path, error))?;
            }
        }
    }
    if scanner.files.is_empty() {
        return Err(format!("{} has no files to publish: build the site first", root.display()));
    }
    let indexes =
        scanner.files.iter().map(|file| Path::new(&file.path)).filter(|path| path.ends_with("index.html"));
    let outermost = indexes.filter_map(Path::parent).min_by_key(|directory| directory.iter().count());
    if let Some(directory) = outermost.filter(|directory| !directory.as_os_str().is_empty()) {
        let directory = printable(&root.join(directory).to_string_lossy());
        eprintln!("warning: the site has no index.html at its top; did you mean to publish {directory}?");
    }
    Ok(scanner.files)
}

fn is_visible(path: &Path) -> bool {
    is_servable_path(path.as_os_str().as_bytes())
}

impl Scanner {
    fn visit(&mut self, path: &Path, entry: &fs::DirEntry) -> io::Result<()> {
        // Resolving the whole path fails for a cycle of links, which ends the scan.
        let is_link = entry.file_type()?.is_symlink();
        let source = if is_link { self.root.join(path).canonicalize()? } else { entry.path() };
        let metadata = fs::metadata(&source)?;
        if (is_link && !source.strip_prefix(&self.root).is_ok_and(is_visible))
            || !(metadata.is_dir() || metadata.is_file())
        {
            eprintln!(
                "skipping {}: it is a special file, or links to a dot file or out of the site",
                printable(&path.to_string_lossy())
            );
        } else if metadata.is_dir() {
            self.pending.push((path.to_owned(), source));
        } else {
            self.size = self.size.saturating_add(metadata.len());
            check_limits(self.files.len() + 1, self.size).map_err(io::Error::other)?;
            let path = path.to_str().ok_or_else(|| io::Error::other("its name is not UTF-8"))?.to_owned();
            self.files.push(LocalFile { path, content: Content::from_reader(File::open(&source)?)?, source });
        }
        Ok(())
    }
}
