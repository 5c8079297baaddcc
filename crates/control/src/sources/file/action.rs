//! Decides whether a valid gateway file is submitted to the cluster.
//!
//! A file that is unchanged, or that is deployed to this node later than to others, must never undo a newer
//! configuration from another node or the admin API.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::{Cluster, state::Documents};

use super::{
    default_part::{self, HistoryMatch},
    state::ReloadState,
};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileAction {
    /// Propose the file as the successor of this version, or as the first document if the version is 0.
    Propose(u64),
    /// The file matches the active document.
    AlreadyActive,
    /// The file has not changed since this node last processed it.
    Unchanged,
    /// The cluster has already run the file's content as this configuration version, and a newer
    /// configuration has replaced it.
    Replaced(u64),
}

pub(super) async fn next_action(
    cluster: &Cluster,
    saved: &ReloadState,
    content: &Arc<str>,
    sha256: &str,
) -> FileAction {
    let (action, versions, changed_parts) = cluster.read(|state| {
        let versions: Vec<_> = state.documents().stored_recent().rev().cloned().collect();
        let action = FileAction::decide(state.documents(), saved, sha256);
        let is_rejected = action == FileAction::Unchanged && !saved.refused.is_empty();
        let changed_parts = is_rejected.then(|| parts_changed_after(state.documents(), saved.version));
        (action, versions, changed_parts.flatten())
    });
    let (current, file) = (versions.first().map_or(0, |current| current.version), content.clone());
    let search = tokio::task::spawn_blocking(move || {
        // A rejected file stays pending while only other parts change, because it cannot undo those changes.
        let is_pending = changed_parts.is_some_and(|parts| default_part::replaces_none_of(&file, &parts));
        (default_part::find_file_in_history(&versions, &file), is_pending)
    });
    match search.await {
        Ok((HistoryMatch::Current, _)) => FileAction::AlreadyActive,
        Ok((HistoryMatch::First, _) | (_, true)) => FileAction::Propose(current),
        Ok((HistoryMatch::Was(version), _)) if version > saved.version && saved.sha256 != sha256 => {
            FileAction::Replaced(version)
        }
        _ => action,
    }
}

/// Returns the parts that have changed after `version`, or `None` if they are unknown or no version is newer.
fn parts_changed_after(documents: &Documents, version: u64) -> Option<BTreeSet<Arc<str>>> {
    let newer = documents.history_with_notes().rev().take_while(|(stored, _)| stored.version > version);
    let mut parts = BTreeSet::new();
    for (_, note) in newer {
        let changed = note.parts.as_ref()?.iter().filter(|(_, revision)| revision.version > version);
        parts.extend(changed.map(|(part, _)| Arc::clone(part)));
    }
    (documents.current_version() > version).then_some(parts)
}

impl FileAction {
    fn decide(documents: &Documents, saved: &ReloadState, sha256: &str) -> Self {
        let Some(current) = documents.stored_current() else { return Self::Propose(0) };
        if current.sha256() == sha256 {
            return Self::AlreadyActive;
        }
        if saved.sha256 == sha256 {
            // Retry a rejected file, unless another document has been applied since.
            let is_pending = !saved.refused.is_empty() && saved.version == current.version;
            return if is_pending { Self::Propose(current.version) } else { Self::Unchanged };
        }
        // Skip the changed file if the cluster has already run its content since this node last processed the
        // file. That happens when a rollout reaches this node late, and submitting the file would undo newer
        // changes. Content that last ran before then is a deliberate revert, and is submitted.
        match documents.last_version_of(sha256).filter(|version| *version > saved.version) {
            Some(version) => Self::Replaced(version),
            None => Self::Propose(current.version),
        }
    }
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::{Command, FORMAT, NewDocument, State};
    use gogate_config::sha256_hex;

    use super::*;

    /// Returns a state in which `contents` were activated in order, starting at version 1.
    fn state_with_documents(contents: &[&str]) -> State {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
        for (version, content) in (1..).zip(contents) {
            let document =
                NewDocument { expected: None, content: (*content).into(), by: String::new(), at_ms: 0 };
            for command in [Command::PutDocument(document), Command::ActivateDocument { version }] {
                state.apply(command, 0, &mut Vec::new());
            }
        }
        state
    }

    #[test]
    fn a_file_is_proposed_if_it_changed_and_was_not_applied_since() {
        let check = |versions: &[&str], saved: (&str, u64), file: &str, expected: FileAction| {
            let (content, refused) = saved.0.split_once(' ').unwrap_or((saved.0, ""));
            let saved = ReloadState {
                sha256: sha256_hex(content.as_bytes()),
                version: saved.1,
                refused: refused.to_owned(),
                ..ReloadState::default()
            };
            let step = FileAction::decide(
                state_with_documents(versions).documents(),
                &saved,
                &sha256_hex(file.as_bytes()),
            );
            assert_eq!(step, expected, "{versions:?} {saved:?} {file}");
        };
        check(&[], ("a", 0), "a", FileAction::Propose(0));
        check(&["a"], ("a", 1), "a", FileAction::AlreadyActive);
        // An unchanged file does not undo a configuration that was applied or rolled back through the admin
        // API.
        check(&["a", "b"], ("a", 1), "a", FileAction::Unchanged);
        check(&["a", "b"], ("a", 1), "c", FileAction::Propose(2));
        // A rejected file is retried only until another document is applied.
        check(&["a"], ("b refused", 1), "b", FileAction::Propose(1));
        check(&["a", "c"], ("b refused", 1), "b", FileAction::Unchanged);
        // The operator reverts the file to its earlier content.
        check(&["a", "b"], ("b", 2), "a", FileAction::Propose(2));
        // File `b` is skipped, because another node applied it and a newer configuration replaced it before
        // `b` reached this node.
        check(&["a", "b", "a"], ("a", 1), "b", FileAction::Replaced(2));
        check(&["a", "b", "c"], ("a", 1), "b", FileAction::Replaced(2));
        check(&["a", "b", "c"], ("b", 2), "c", FileAction::AlreadyActive);
        // A previously applied file is still recognized after so many newer versions that its text has left
        // the configuration history.
        let many: Vec<String> = (3..=100).map(|number| number.to_string()).collect();
        let many: Vec<&str> = ["a", "b"].into_iter().chain(many.iter().map(|text| &**text)).collect();
        check(&many, ("a", 1), "b", FileAction::Replaced(2));
        check(&many, ("b", 2), "a", FileAction::Propose(100));
    }
}
