//! Finds the routes that publish more of their files in a new version of the document.

use std::path::{Path, PathBuf};

use super::{
    counterparts::Counterparts,
    opening::{Loss, Opening, Subject},
};
use crate::document::{Action, Document, FileSource, Files, PolicyKind, Route};

/// A route with the version of the document that defines its policies.
type RouteIn<'a> = (&'a Document, &'a Route);

pub(super) fn lists_directories(route: &Route) -> bool {
    matches!(&route.action, Action::Files(files) if files.browse)
}

pub(super) fn serves_files(route: &Route) -> bool {
    matches!(route.action, Action::Files(_))
}

/// Returns whether `root` contains `other`, or lies beside a directory that does, as the directory of the next release would.
fn is_wider(root: &Path, other: &Path) -> bool {
    let surroundings = root.parent().filter(|parent| parent.parent().is_some()).unwrap_or(root);
    root.components().count() < other.components().count() && other.starts_with(surroundings)
}

/// Returns the subdirectory to which `add_prefix` confines the requests of a route. The path is relative, and may be empty.
pub(super) fn added_prefix<'a>(document: &'a Document, route: &Route) -> &'a Path {
    let mut kinds =
        route.policies.iter().filter_map(|name| document.policies.get(name)).flat_map(|policy| &policy.kinds);
    let prefix =
        kinds.find_map(|kind| if let PolicyKind::AddPrefix(prefix) = kind { Some(prefix) } else { None });
    Path::new(prefix.map_or("", |prefix| prefix.trim_start_matches('/')))
}

/// Returns the settings of a route that serves files, and the directory that its clients can reach.
fn published((document, route): RouteIn<'_>) -> Option<(&Files, PathBuf)> {
    let Action::Files(files) = &route.action else { return None };
    let root = match &files.source {
        FileSource::Root(root) => root.as_path(),
        FileSource::Site(name) => Path::new(name),
    };
    Some((files, root.join(added_prefix(document, route))))
}

/// Returns the keys by which `new` publishes files that `old` does not. The key `root` also stands for `add_prefix`.
pub(super) fn widened_file_keys(old: RouteIn<'_>, new: RouteIn<'_>) -> Vec<&'static str> {
    let mut keys = vec![("browse", lists_directories(new.1) && !lists_directories(old.1))];
    if let Some(((old, old_root), (new, new_root))) = published(old).zip(published(new)) {
        let is_known = |target: &PathBuf| {
            old.link_targets.iter().chain([&old_root]).any(|known| target.starts_with(known))
        };
        keys.extend([
            ("root", is_wider(&new_root, &old_root)),
            // Without `php`, a route serves the source code of scripts.
            ("php", old.php.is_some() && new.php.is_none()),
            ("link_targets", !new.link_targets.iter().all(is_known)),
        ]);
    }
    keys.into_iter().filter_map(|(key, is_widened)| is_widened.then_some(key)).collect()
}

/// Returns the keys by which `new` publishes more of the directory of `old`, if it takes requests from that route.
pub(super) fn widened_keys_of_rival(old: RouteIn<'_>, new: RouteIn<'_>) -> Vec<&'static str> {
    let Some(((_, own), (_, rival))) = published(old).zip(published(new)) else { return Vec::new() };
    let has_same_files = own.starts_with(&rival) || rival.starts_with(&own);
    // A route without `php` is how operators keep uploads from running, and `gogate check` warns if it serves scripts.
    widened_file_keys(old, new).into_iter().filter(|key| has_same_files && *key != "php").collect()
}

pub(super) fn routes_with_further_files(before: &Document, after: &Document) -> Vec<Opening> {
    let mut routes = before.routes.iter().filter(|route| serves_files(route)).peekable();
    if routes.peek().is_none() {
        return Vec::new();
    }
    let (mut successors, mut openings) = (Counterparts::new(before, after), Vec::new());
    for old in routes {
        let keys =
            successors.of(old).into_iter().flat_map(|new| widened_file_keys((before, old), (after, new)));
        openings
            .extend(keys.map(|key| Opening::new(Subject::Route(old.name.clone()), key, Loss::FurtherFiles)));
    }
    openings.extend(successors.is_exhausted().then(Opening::unknown));
    openings
}
