//! The version of the document on which a change builds.

use std::{collections::VecDeque, sync::Arc};

use gogate_cluster::state::{
    Command, EDITS_SINCE, NewDocument, SharedText, State, StoredVersion, VersionSource,
};
use gogate_config::access::Credential;
use gogate_consumers::{Catalog, Removals};
use gogate_telemetry::clock::wall_clock_ms;

/// The version of the gateway document into which a change is merged.
#[derive(Clone)]
pub struct MergeBase {
    /// The active version, or `None` if the cluster has no document yet.
    pub current: Option<Arc<StoredVersion>>,
    /// The storage format of the cluster.
    pub format: u8,
    withdrawn: Arc<VecDeque<(u64, VersionSource)>>,
    consumers: Arc<Catalog>,
    removals: Arc<Removals>,
}

impl MergeBase {
    /// Returns the active version of `state`, even if another version awaits activation.
    pub fn of(state: &State) -> Self {
        let documents = state.documents();
        Self {
            current: documents.stored_current().cloned(),
            format: state.format(),
            withdrawn: Arc::clone(documents.withdrawn_credentials()),
            consumers: Arc::new(state.consumers().catalog().clone()),
            removals: Arc::new(state.consumer_removals().clone()),
        }
    }

    /// Returns the text of the base version, which is empty if there is no document.
    pub fn text(&self) -> SharedText {
        self.current.as_ref().map(|current| current.text.clone()).unwrap_or_default()
    }

    /// Returns the number of the base version, or 0 if there is no document.
    pub fn version(&self) -> u64 {
        self.current.as_ref().map_or(0, |current| current.version)
    }

    /// Returns whether the credential is a key with which a consumer no longer has access.
    pub(crate) fn is_revoked(&self, credential: &Credential) -> bool {
        credential
            .key_sha256
            .is_some_and(|hash| self.removals.is_withdrawn_key(&hash, &self.consumers, wall_clock_ms()))
    }

    /// Returns the source that has withdrawn the credential, if any has. A consumer's key is revoked through the API.
    pub(crate) fn withdrawn_by(&self, credential: &Credential) -> Option<VersionSource> {
        if self.is_revoked(credential) {
            return Some(VersionSource::Api);
        }
        self.withdrawn.iter().find(|(own, _)| *own == credential.fingerprint).map(|(_, source)| *source)
    }

    /// Returns the command that stages `text` if the base version is active. `part` names the only part in which `text` differs.
    pub(super) fn command_for(&self, text: &SharedText, part: Option<Arc<str>>, by: String) -> Command {
        let document =
            NewDocument { expected: Some(self.version()), content: "".into(), by, at_ms: wall_clock_ms() };
        if self.format < EDITS_SINCE {
            return Command::PutDocument(NewDocument { content: text.render(), ..document });
        }
        let base = self.text();
        Command::edit_document(&base, &text.splices_from(&base), part, document)
    }
}
