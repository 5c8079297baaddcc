//! Decides whether a valid gateway file is proposed to the cluster.
//!
//! A file that is unchanged, or that reaches this node late, must never undo a document that was applied elsewhere.

use std::sync::Arc;

use gogate_cluster::{Cluster, state::Documents};

use super::{
    default_part::{self, History},
    state::ReloadState,
};

/// What is to be done with a valid file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileAction {
    /// It is to follow this version; 0: it is to be the first.
    Propose(u64),
    /// It is the current document.
    Runs,
    /// Nobody touched it.
    Unchanged,
    /// It was applied elsewhere as this version, which another one has replaced.
    Replaced(u64),
}

pub(super) async fn next_action(
    cluster: &Cluster,
    known: &ReloadState,
    content: &Arc<str>,
    sha256: &str,
) -> FileAction {
    let (action, kept) = cluster.read(|state| {
        let kept: Vec<_> = state.documents().iter().rev().cloned().collect();
        (FileAction::of(state.documents(), known, sha256), kept)
    });
    let (current, file) = (kept.first().map_or(0, |current| current.version), content.clone());
    match tokio::task::spawn_blocking(move || default_part::history(&kept, &file)).await {
        Ok(History::Current) => FileAction::Runs,
        Ok(History::First) => FileAction::Propose(current),
        Ok(History::Was(version)) if version > known.version && known.sha256 != sha256 => {
            FileAction::Replaced(version)
        }
        _ => action,
    }
}

impl FileAction {
    fn of(documents: &Documents, known: &ReloadState, sha256: &str) -> Self {
        let Some(current) = documents.current() else { return Self::Propose(0) };
        if current.sha256 == sha256 {
            return Self::Runs;
        }
        if known.sha256 == sha256 {
            // What the nodes refused is still to come, unless somebody applied another document since.
            let is_to_come = !known.refused.is_empty() && known.version == current.version;
            return if is_to_come { Self::Propose(current.version) } else { Self::Unchanged };
        }
        // The same file reaches the nodes at different times, and some of them after it was replaced: then it was applied
        // after what this node's file had before. What somebody puts back was applied before that.
        match documents.last_version_of(sha256).filter(|version| *version > known.version) {
            Some(version) => Self::Replaced(version),
            None => Self::Propose(current.version),
        }
    }
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::{Command, FORMAT, NewDocument, State};

    use super::*;
    use crate::config::sha256_hex;

    /// A state to which these contents were applied, the first as version 1.
    fn state(contents: &[&str]) -> State {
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
        let check = |versions: &[&str], known: (&str, u64), file: &str, expected: FileAction| {
            let (content, refused) = known.0.split_once(' ').unwrap_or((known.0, ""));
            let known = ReloadState {
                sha256: sha256_hex(content.as_bytes()),
                version: known.1,
                refused: refused.to_owned(),
            };
            let step = FileAction::of(state(versions).documents(), &known, &sha256_hex(file.as_bytes()));
            assert_eq!(step, expected, "{versions:?} {known:?} {file}");
        };
        check(&[], ("a", 0), "a", FileAction::Propose(0));
        check(&["a"], ("a", 1), "a", FileAction::Runs);
        // Applied elsewhere, or rolled back.
        check(&["a", "b"], ("a", 1), "a", FileAction::Unchanged);
        check(&["a", "b"], ("a", 1), "c", FileAction::Propose(2));
        // Refused, and nothing came after it; then something did.
        check(&["a"], ("b refused", 1), "b", FileAction::Propose(1));
        check(&["a", "c"], ("b refused", 1), "b", FileAction::Unchanged);
        // Back to what it was before.
        check(&["a", "b"], ("b", 2), "a", FileAction::Propose(2));
        // The same file was applied by another node, and taken back or replaced, before it came to this one.
        check(&["a", "b", "a"], ("a", 1), "b", FileAction::Replaced(2));
        check(&["a", "b", "c"], ("a", 1), "b", FileAction::Replaced(2));
        check(&["a", "b", "c"], ("b", 2), "c", FileAction::Runs);
        // Longer ago than texts are kept.
        let many: Vec<String> = (3..=100).map(|number| number.to_string()).collect();
        let many: Vec<&str> = ["a", "b"].into_iter().chain(many.iter().map(|text| &**text)).collect();
        check(&many, ("a", 1), "b", FileAction::Replaced(2));
        check(&many, ("b", 2), "a", FileAction::Propose(100));
    }
}
