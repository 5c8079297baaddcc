//! Loads the files `_redirects` and `_headers` of a tree, and parses them only when they have changed.

use std::{
    io::{self, Read},
    sync::Arc,
};

use gogate_site::{
    manifest::{Content, ContentHash},
    rules::{HEADERS_FILE, HeaderRules, ProtectedPaths, REDIRECTS_FILE, RULES_BYTES_MAX, RedirectRules},
};
use parking_lot::Mutex;

use super::{
    hash_cache::HashCache,
    tree::{DamagedContent, FileTree, TreeEntry, TreeFile},
};

pub(super) const RULE_FILES: [&str; 2] = [REDIRECTS_FILE, HEADERS_FILE];
/// The server code and the settings that Cloudflare Pages and Netlify never serve, and that may therefore contain secrets.
pub(super) const SERVER_FILES: [&str; 3] = ["_worker.js", "_routes.json", "netlify.toml"];

#[derive(Debug, Default)]
pub(super) struct PageRules {
    pub(super) redirects: RedirectRules,
    pub(super) headers: HeaderRules,
    pub(super) protected: ProtectedPaths,
    /// The hashes of the two files.
    sources: [Option<ContentHash>; 2],
}

/// The rules that a route has last loaded. Only blocking threads take the lock.
#[derive(Debug, Default)]
pub(super) struct RulesCache(Mutex<Arc<PageRules>>);

impl RulesCache {
    pub(super) fn load(&self, tree: &dyn FileTree, hashes: &HashCache) -> io::Result<Arc<PageRules>> {
        let files = [open_current(tree, REDIRECTS_FILE)?, open_current(tree, HEADERS_FILE)?];
        let mut sources = [None; 2];
        for (source, file) in sources.iter_mut().zip(&files) {
            *source = match file {
                Some(TreeFile { file, hash: None, .. }) => {
                    Some(hashes.hash(file, &file.metadata()?, false)?)
                }
                Some(TreeFile { hash, .. }) => *hash,
                None => None,
            };
        }
        let mut rules = self.0.lock();
        if rules.sources != sources {
            let is_published = files.iter().flatten().any(|file| file.hash.is_some());
            let [redirects, headers] = files.map(read);
            let (redirects, headers) = (redirects?, headers?);
            let protected = ProtectedPaths::parse(&redirects, &headers);
            let ((redirects, ignored_redirects), (headers, ignored_headers)) =
                (RedirectRules::parse(&redirects), HeaderRules::parse(&headers));
            // `gogate site publish` has already reported the lines of a published site.
            for (file, ignored) in
                RULE_FILES.into_iter().zip([ignored_redirects, ignored_headers]).filter(|_| !is_published)
            {
                if let Some(first) = ignored.first() {
                    let (lines, line, problem) = (ignored.len(), first.line, &first.problem);
                    tracing::warn!(
                        file,
                        lines,
                        line,
                        problem,
                        "ignoring lines in the rules of a `files` route"
                    );
                }
            }
            *rules = Arc::new(PageRules { redirects, headers, protected, sources });
        }
        Ok(Arc::clone(&rules))
    }
}

fn open_current(tree: &dyn FileTree, path: &str) -> io::Result<Option<TreeFile>> {
    Ok(match tree.open(path.as_bytes())? {
        Some(TreeEntry::File(file @ TreeFile { other_version: None, .. })) => Some(file),
        _ => None,
    })
}

fn read(file: Option<TreeFile>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(TreeFile { file, hash, .. }) = file {
        file.take(RULES_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() <= RULES_BYTES_MAX {
            DamagedContent::check(hash, Content::from_bytes(&bytes).hash)?;
        }
    }
    Ok(bytes)
}
