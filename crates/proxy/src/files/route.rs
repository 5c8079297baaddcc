//! Resolves a path to a file, an index file or a listing. The lookups block, so workers do not run them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use gogate_config::document::{Files, is_servable_path};
use gogate_http::worker::{disk::DiskQueue, warnings::WarningLimiter};
use http::{HeaderMap, HeaderValue, header};
use percent_encoding::percent_decode_str;

use super::{
    directory::DirectoryTree,
    listing, media_type,
    names::{OtherNames, PRECOMPRESSED},
    php,
    representation::{Loader, Representation},
    rules::{PageRules, RULE_FILES, RulesCache, SERVER_FILES},
    tree::{FileTree, TreeEntry, TreeFile, join},
};
use crate::{policy::accept_encoding_quality, upstream::fastcgi::variables::Script};

/// A precompressed file is ignored if it is older than its original by more than this. The margin is needed because a deployment
/// may copy the precompressed file first.
const PRECOMPRESSED_AGE_MARGIN: Duration = Duration::from_secs(3600);

/// A compiled `files` action.
#[derive(Debug)]
pub(crate) struct FileRoute {
    /// Distinguishes this route from all others in the workers' caches.
    pub(super) id: u64,
    pub(crate) settings: Files,
    /// The percent-encoded path of the fallback file.
    pub(super) fallback: Option<String>,
    pub(super) disk: DiskQueue,
    rules: RulesCache,
    /// The id of the directory to which the root last resolved. It is part of the cache key, so that all workers
    /// stop serving a release as soon as one lookup has seen the next release.
    root_id: AtomicU64,
    /// Whether the last attempt to open the root failed. Only the first of several failures is logged.
    is_root_unavailable: AtomicBool,
    link_warnings: WarningLimiter,
}

/// The result of looking up a path.
#[derive(Debug, Default)]
pub(super) struct Resource {
    /// The unencoded file followed by its precompressed variants. The list is empty if nothing was found.
    pub(super) representations: Vec<Representation>,
    /// Whether the path names a directory, which its index file or its listing represents.
    pub(super) is_directory: bool,
    /// Whether the file is absent from the current version of its site.
    pub(super) is_from_other_version: bool,
    /// Whether the file's name is the path with `.html` appended.
    pub(super) is_clean_url: bool,
    /// The result of looking up [`Target::Rules`].
    pub(super) rules: Option<Arc<PageRules>>,
    /// The script that runs for the path. There are no representations then.
    pub(super) script: Option<Arc<Script>>,
    pub(super) names: OtherNames,
}

/// The subject of a lookup.
pub(super) enum Target {
    /// A decoded path, and whether the request has a slash after it.
    Path(Vec<u8>, bool),
    /// The percent-encoded path of a request on a route with `php`.
    PhpPath(String),
    Rules,
}

/// Decodes a request's path into the path of a tree. Returns `None` if the path must not be served.
pub(super) fn decode_path(path: &str) -> Option<Vec<u8>> {
    // Routing does not treat an encoded slash as a separator, so it could bypass the route of a subdirectory.
    let path = path.strip_prefix('/').filter(|path| !path.contains("%2F") && !path.contains("%2f"))?;
    let decoded: Vec<u8> = percent_decode_str(path.strip_suffix('/').unwrap_or(path)).collect();
    (decoded.is_empty() || is_servable_path(&decoded)).then_some(decoded)
}

impl FileRoute {
    pub(crate) fn new(settings: &Files) -> Self {
        let fallback = settings.fallback.as_ref().map(|path| listing::encode_path(path.as_bytes()));
        Self {
            id: rand::random(),
            settings: settings.clone(),
            fallback,
            disk: DiskQueue::default(),
            rules: RulesCache::default(),
            root_id: AtomicU64::new(0),
            is_root_unavailable: AtomicBool::new(false),
            link_warnings: WarningLimiter::new(),
        }
    }

    pub(super) fn root_id(&self) -> u64 {
        self.root_id.load(Ordering::Relaxed)
    }

    /// Resolves the root, and returns its directory and that directory's id.
    pub(super) fn open_root(
        &self,
        root: &Path,
        protected: &[PathBuf],
        script_directories: Arc<[PathBuf]>,
    ) -> io::Result<(DirectoryTree<'_>, u64)> {
        let previous_id = self.root_id();
        let tree =
            DirectoryTree::new(root, protected, script_directories, &self.settings, &self.link_warnings);
        if !self.is_root_unavailable.swap(tree.is_err(), Ordering::Relaxed)
            && let Err(error) = &tree
        {
            tracing::warn!(root = %root.display(), %error, "cannot open the root of a `files` route");
        }
        let tree = tree?;
        let id = tree.id()?;
        // A slow lookup must not overwrite the result of a later one.
        let _ = self.root_id.compare_exchange(previous_id, id, Ordering::Relaxed, Ordering::Relaxed);
        Ok((tree, id))
    }

    pub(super) fn look_up(
        &self,
        tree: &dyn FileTree,
        target: &Target,
        loader: &Loader<'_>,
    ) -> io::Result<Resource> {
        match target {
            Target::Rules => {
                Ok(Resource { rules: Some(self.rules.load(tree, loader.hashes)?), ..Resource::default() })
            }
            Target::PhpPath(path) => match (php::find_script(tree, path)?, decode_path(path)) {
                (None, Some(path)) => self.load_entry(tree, &path, loader),
                (Some((script, path_info)), _) => Ok(self.script_resource(script, path_info)),
                (None, None) => Ok(Resource::default()),
            },
            Target::Path(path, _) if self.is_hidden(path) => Ok(Resource::default()),
            Target::Path(path, has_slash) if self.settings.pages && !path.is_empty() => {
                self.look_up_page(tree, path, *has_slash, loader)
            }
            Target::Path(path, _) => self.load_entry(tree, path, loader),
        }
    }

    fn script_resource(&self, script: Arc<Script>, path_info: &str) -> Resource {
        Resource {
            names: OtherNames::of_script(&script.name, path_info, &self.settings),
            script: Some(script),
            ..Resource::default()
        }
    }

    /// The comparison ignores case, because the file system of a directory may do so.
    fn is_hidden(&self, path: &[u8]) -> bool {
        let top = || path.split(|byte| *byte == b'/').next().unwrap_or_default();
        self.settings.pages
            && RULE_FILES.iter().chain(&SERVER_FILES).any(|file| top().eq_ignore_ascii_case(file.as_bytes()))
    }

    /// Looks up a path that may stand for an HTML file. `/a` prefers `a.html` to `a/index.html`, and `/a/` the reverse.
    fn look_up_page(
        &self,
        tree: &dyn FileTree,
        path: &[u8],
        has_slash: bool,
        loader: &Loader<'_>,
    ) -> io::Result<Resource> {
        let resource = self.load_entry(tree, path, loader)?;
        if !resource.representations.is_empty()
            && !resource.is_from_other_version
            && resource.is_directory == has_slash
        {
            return Ok(resource);
        }
        let page = [path, b".html"].concat();
        match tree.open(&page)? {
            Some(TreeEntry::File(file @ TreeFile { other_version: None, .. })) => {
                Ok(Resource { is_clean_url: true, ..self.load_file(tree, &page, file, loader)? })
            }
            _ => Ok(resource),
        }
    }

    fn load_entry(&self, tree: &dyn FileTree, path: &[u8], loader: &Loader<'_>) -> io::Result<Resource> {
        match tree.open(path)? {
            None | Some(TreeEntry::Script) => Ok(Resource::default()),
            Some(TreeEntry::File(file)) => self.load_file(tree, path, file, loader),
            Some(TreeEntry::Directory) => {
                Ok(Resource { is_directory: true, ..self.load_directory(tree, path, loader)? })
            }
        }
    }

    fn load_directory(&self, tree: &dyn FileTree, path: &[u8], loader: &Loader<'_>) -> io::Result<Resource> {
        for name in &self.settings.index {
            let path = join(path, name.as_bytes());
            match tree.open(&path)? {
                Some(TreeEntry::File(file @ TreeFile { other_version: None, .. })) => {
                    return self.load_file(tree, &path, file, loader);
                }
                Some(TreeEntry::Script) => {
                    return Ok(self.script_resource(php::script(tree, &path, Box::default()), ""));
                }
                _ => {}
            }
        }
        let mut resource = Resource::default();
        if self.settings.browse {
            resource.names = OtherNames::of_listing(path);
            let mut names = tree.list(path)?;
            names.retain(|name| !self.is_hidden(&join(path, name)));
            resource
                .representations
                .push(Representation::generated(listing::render(path, &names).into(), media_type::HTML));
        }
        Ok(resource)
    }

    fn load_file(
        &self,
        tree: &dyn FileTree,
        path: &[u8],
        file: TreeFile,
        loader: &Loader<'_>,
    ) -> io::Result<Resource> {
        let (media_type, version) = (
            media_type::for_path(path, &self.settings.media_types, || {
                media_type::starts_with_utf_8(&file.file)
            }),
            file.other_version,
        );
        let load = |file, coding| Representation::load(file, media_type.clone(), coding, loader);
        let modified = |file: &TreeFile| {
            file.file.metadata().and_then(|metadata| metadata.modified()).ok().filter(|_| file.hash.is_none())
        };
        let outdated_before = modified(&file).and_then(|time| time.checked_sub(PRECOMPRESSED_AGE_MARGIN));
        let mut representations = vec![load(file, None)?];
        for (coding, extension) in PRECOMPRESSED {
            if let Some(TreeEntry::File(variant)) = tree.open(&[path, extension.as_bytes()].concat())?
                && variant.other_version == version
                && modified(&variant).zip(outdated_before).is_none_or(|(time, limit)| time >= limit)
            {
                representations.push(load(variant, Some(coding))?);
            }
        }
        if representations.len() > 1 {
            for representation in &mut representations {
                representation.headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
            }
        }
        let names = OtherNames::of_file(path, &self.settings);
        Ok(Resource {
            representations,
            names,
            is_from_other_version: version.is_some(),
            ..Resource::default()
        })
    }
}

impl Resource {
    /// Selects the representation that the client prefers. Returns `None` if the lookup found nothing.
    pub(super) fn negotiate(&self, request: &HeaderMap) -> Option<&Representation> {
        let (unencoded, variants) = self.representations.split_first()?;
        let rated = variants
            .iter()
            .filter_map(|variant| Some((accept_encoding_quality(variant.coding?.name(), request), variant)));
        let best = rated.filter(|(quality, _)| *quality > 0).max_by_key(|(quality, _)| *quality);
        Some(best.map_or(unencoded, |(_, variant)| variant))
    }
}
