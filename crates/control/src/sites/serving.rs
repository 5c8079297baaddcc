//! Builds the value from which the proxy serves a site, and reuses as much as possible of the previous value.

use std::{io, sync::Arc};

use gogate_proxy::ServedSite;
use gogate_site::{
    manifest::{Content, ContentHash, Manifest},
    retention::Retention,
    rules::{HEADERS_FILE, REDIRECTS_FILE, RULES_BYTES_MAX},
};

use super::store::ContentStore;

/// The versions of a site that this node serves, each with its number and manifest.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ServingPlan {
    pub(super) current: (u64, Content),
    /// The versions whose further paths are served, most recently used first.
    pub(super) others: Vec<(u64, Content)>,
}

#[derive(Clone)]
pub(super) struct LoadedSite {
    pub(super) plan: ServingPlan,
    pub(super) site: Arc<ServedSite>,
    differences: Vec<Arc<Difference>>,
}

/// The files of a version whose paths its predecessor in a plan lacks. Only these can add paths to the site. A new
/// version changes few pairs of neighbours, so most manifests need not be parsed again.
struct Difference {
    /// The manifests of the predecessor and of the version.
    pair: (Content, Content),
    files: Vec<(Box<str>, ContentHash)>,
}

impl ServingPlan {
    pub(super) fn includes(&self, manifest: Content) -> bool {
        self.others.iter().chain([&self.current]).any(|(_, own)| *own == manifest)
    }

    pub(super) fn load(self, store: &ContentStore, previous: Option<&LoadedSite>) -> io::Result<LoadedSite> {
        let mut last_parsed: Option<(Content, Manifest)> = None;
        let mut site = match previous.filter(|previous| previous.plan.current.1 == self.current.1) {
            Some(previous) => previous.site.without_other_versions(),
            None => {
                let (_, manifest) =
                    last_parsed.insert((self.current.1, store.read_manifest(self.current.1)?));
                ServedSite::new(store.directory.to_path_buf(), manifest)
            }
        };
        let (mut differences, mut predecessor, mut paths) = (Vec::new(), self.current.1, 0);
        for (number, manifest) in &self.others {
            let pair = (std::mem::replace(&mut predecessor, *manifest), *manifest);
            let known =
                previous.and_then(|previous| previous.differences.iter().find(|known| known.pair == pair));
            let difference = match known {
                Some(known) => Arc::clone(known),
                None => Arc::new(Difference::read(store, pair, &mut last_parsed)?),
            };
            site.add_other_version(*number, &difference.files);
            paths += difference.files.len();
            differences.push(difference);
            if paths >= ServedSite::OTHER_PATHS_MAX {
                break;
            }
        }
        Ok(LoadedSite { plan: self, site: Arc::new(site), differences })
    }
}

impl Difference {
    /// Compares two manifests, and leaves the second in `last_parsed` for the next comparison.
    fn read(
        store: &ContentStore,
        pair: (Content, Content),
        last_parsed: &mut Option<(Content, Manifest)>,
    ) -> io::Result<Self> {
        let predecessor = match last_parsed.take().filter(|(content, _)| *content == pair.0) {
            Some((_, manifest)) => manifest,
            None => store.read_manifest(pair.0)?,
        };
        let (_, manifest) = last_parsed.insert((pair.1, store.read_manifest(pair.1)?));
        let read_rules = |name| {
            let file = manifest
                .files()
                .find(|(path, content)| *path == name && content.size <= RULES_BYTES_MAX as u64);
            file.map_or(Some(Vec::new()), |(_, content)| store.read(content).ok())
        };
        // Damaged rules of an old version must not keep the current version from being served.
        let retention = read_rules(REDIRECTS_FILE)
            .zip(read_rules(HEADERS_FILE))
            .map(|(redirects, headers)| Retention::new(&redirects, &headers));
        let added = manifest.files().filter(|(path, _)| {
            !predecessor.contains(path) && retention.as_ref().is_some_and(|own| own.retains(path))
        });
        Ok(Self { pair, files: added.map(|(path, content)| (path.into(), content.hash)).collect() })
    }
}
