//! Finds the routes that publish more of their files in a new version of the document.

use std::path::PathBuf;

use super::{
    counterparts::Counterparts,
    opening::{Loss, Opening, Subject},
};
use crate::document::{Action, Document, FileSource, Route};

pub(super) fn lists_directories(route: &Route) -> bool {
    matches!(&route.action, Action::Files(files) if files.browse)
}

/// Returns the keys by which `new` publishes files that `old` does not.
pub(super) fn widened_file_keys(old: &Route, new: &Route) -> Vec<&'static str> {
    let mut keys = vec![("browse", lists_directories(new) && !lists_directories(old))];
    if let (Action::Files(old), Action::Files(new)) = (&old.action, &new.action)
        && let (FileSource::Root(old_root), FileSource::Root(new_root)) = (&old.source, &new.source)
    {
        let is_known = |target: &PathBuf| {
            old.link_targets.iter().chain([old_root]).any(|known| target.starts_with(known))
        };
        keys.extend([
            ("root", old_root != new_root && old_root.starts_with(new_root)),
            // Without `php`, a route serves the source code of scripts.
            ("php", new_root.starts_with(old_root) && old.php.is_some() && new.php.is_none()),
            ("link_targets", !new.link_targets.iter().all(is_known)),
        ]);
    }
    keys.into_iter().filter_map(|(key, is_widened)| is_widened.then_some(key)).collect()
}

pub(super) fn routes_with_further_files(before: &Document, after: &Document) -> Vec<Opening> {
    let mut routes = before.routes.iter().filter(|route| matches!(route.action, Action::Files(_))).peekable();
    if routes.peek().is_none() {
        return Vec::new();
    }
    let (mut successors, mut openings) = (Counterparts::new(before, after), Vec::new());
    for old in routes {
        let keys = successors.of(old).into_iter().flat_map(|new| widened_file_keys(old, new));
        openings
            .extend(keys.map(|key| Opening::new(Subject::Route(old.name.clone()), key, Loss::FurtherFiles)));
    }
    openings.extend(successors.is_exhausted().then(Opening::unknown));
    openings
}
