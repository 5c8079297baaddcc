//! The reload state of the gateway file, which is saved in the data directory so that it survives a restart.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::atomic_file::replace_as_sole_writer;

/// The result of the last reload of the gateway file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReloadState {
    /// The hash of the gateway file at the last reload, or at the first startup if there has been no reload.
    pub(super) sha256: String,
    /// The configuration version that contains the gateway file's content. If there is none, it is the
    /// version that was active when the file was processed.
    pub(super) version: u64,
    /// The reason why the cluster rejected the content, or an empty string.
    pub(super) refused: String,
    /// The hash of the content that has had to wait for an operator, or an empty string.
    #[serde(default)]
    pub(super) waiting_sha256: String,
}

impl ReloadState {
    pub(super) async fn load(file: &Path) -> Option<Self> {
        serde_json::from_slice(&tokio::fs::read(file).await.ok()?).ok()
    }

    pub(super) fn write(&self, file: &Path) -> io::Result<()> {
        replace_as_sole_writer(file, &serde_json::to_vec(self).expect("strings and numbers always serialize"))
    }

    pub(super) async fn save(&self, file: &Path) {
        let (state, path) = (self.clone(), file.to_owned());
        let written = tokio::task::spawn_blocking(move || state.write(&path)).await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(panic.into())) {
            warn!(file = %file.display(), %error, "cannot save the checksum of the gateway configuration file; after a restart, this node may misjudge whether the file has changed");
        }
    }
}

/// The copy of the content that the gateway file had when it was last applied.
pub(super) struct AppliedCopy(PathBuf);

impl AppliedCopy {
    pub(super) fn beside(state_file: &Path) -> Self {
        Self(state_file.with_extension("applied"))
    }

    pub(super) async fn load(&self) -> Option<Arc<str>> {
        tokio::fs::read_to_string(&self.0).await.ok().map(Arc::from)
    }

    /// Replaces the copy with the content that was generated last time, and records `content` for the next time.
    pub(super) fn reset_to_generated(&self, content: &str) -> io::Result<()> {
        let generated = self.0.with_extension("generated");
        replace_as_sole_writer(&self.0, &fs::read(&generated).unwrap_or_default())?;
        replace_as_sole_writer(&generated, content.as_bytes())
    }

    pub(super) async fn save(self, content: Arc<str>) {
        let written = tokio::task::spawn_blocking(move || {
            // An outdated copy could pass off a protection from another source as the file's own.
            replace_as_sole_writer(&self.0, content.as_bytes())
                .inspect_err(|_| drop(fs::remove_file(&self.0)))
        });
        if let Err(error) = written.await.unwrap_or_else(|panic| Err(panic.into())) {
            warn!(%error, "cannot save a copy of the gateway file; its next change may wait needlessly if it removes a protection");
        }
    }
}
