//! Creates a note for every Traefik setting that the translation has not marked.

use super::tree::Tree;
use crate::output::Note;

/// The settings that are dropped without a note, because they configure logs or Traefik's own operation.
const DROPPED_SETTINGS: &str = "accessLog.bufferingSize accessLog.filePath accessLog.format global.checkNewVersion \
    global.sendAnonymousUsage log.filePath log.format log.level providers.file.watch";
/// The settings of a certificate resolver that are dropped without a note, because gogate stores certificates in the
/// cluster and chooses between these challenges by itself.
const DROPPED_RESOLVER_SETTINGS: &str = "acme.httpChallenge.entryPoint acme.storage acme.tlsChallenge";

/// Marks the settings of Traefik's configuration that need no note.
pub(super) fn mark_dropped_settings(root: &Tree) {
    mark_paths(root, DROPPED_SETTINGS);
    for (_, resolver) in root.fields_at("certificatesResolvers") {
        mark_paths(resolver, DROPPED_RESOLVER_SETTINGS);
    }
}

/// Marks the settings at a space-separated list of dotted paths.
pub(super) fn mark_paths(tree: &Tree, paths: &str) {
    paths.split_whitespace().filter_map(|path| tree.get(path)).for_each(Tree::mark);
}

/// Adds a note for each unmarked setting in `tree`, whose dotted name is `path`. The notes omit the values, because
/// they may be credentials.
pub(super) fn collect_unmarked(tree: &Tree, path: &str, notes: &mut Vec<Note>) {
    let items = || tree.list.iter().filter(|item| !item.fields.is_empty());
    if tree.fields.is_empty() && items().next().is_none() && !tree.is_marked.get() && !path.is_empty() {
        notes.push(Note::new(&tree.position, path, ""));
    }
    items().for_each(|item| collect_unmarked(item, path, notes));
    for (key, value) in &tree.fields {
        let separator = if path.is_empty() { "" } else { "." };
        collect_unmarked(value, &format!("{path}{separator}{}", key.trim_end_matches("@docker")), notes);
    }
}
