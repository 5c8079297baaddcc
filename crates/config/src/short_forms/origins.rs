//! Remembers where each generated entry was written, so that a problem names a key that the user can find.

use std::collections::HashMap;

use super::entry::LongEntry;
use crate::field::join_key_path;

/// The written key path for each key path that the expansion has introduced or renumbered.
#[derive(Default)]
pub(super) struct Origins {
    paths: HashMap<String, String>,
    routes: usize,
}

impl Origins {
    /// Records the next route of the expanded list.
    pub(super) fn add_route(&mut self, written: String) {
        self.paths.insert(format!("routes[{}]", self.routes), written);
        self.routes += 1;
    }

    pub(super) fn add_entry(&mut self, entry: &LongEntry, written_entry: &str) {
        let (path, written) =
            (join_key_path(entry.section, &entry.name), format!("{written_entry}{}", entry.origin));
        if entry.section == "services" {
            self.paths.insert(format!("{path}.endpoints[0]"), written.clone());
        }
        self.paths.insert(path, written);
    }

    pub(super) fn written_path(&self, path: &str) -> String {
        // Names may contain dots, so the longest known beginning is the right one.
        let mut ends = [path.len()].into_iter().chain(path.rmatch_indices('.').map(|(end, _)| end));
        let found = ends.find_map(|end| Some(format!("{}{}", self.paths.get(&path[..end])?, &path[end..])));
        found.unwrap_or_else(|| path.to_owned())
    }
}
