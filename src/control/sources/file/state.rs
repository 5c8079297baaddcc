//! The reload state of the gateway file, which is saved in the data directory so that it survives a restart.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use serde::{Deserialize, Serialize};
use tracing::warn;

/// What this node knows of its file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReloadState {
    /// Of the content that was last proposed or applied; before that, of what was there at first.
    pub(super) sha256: String,
    /// The version that had it when the file got it, or was current then.
    pub(super) version: u64,
    /// Why the nodes cannot run it; empty: they can.
    pub(super) refused: String,
}

impl ReloadState {
    pub(super) async fn load(file: &Path) -> Option<Self> {
        serde_json::from_slice(&tokio::fs::read(file).await.ok()?).ok()
    }

    pub(super) async fn save(&self, file: &Path) {
        let text = serde_json::to_vec(self).expect("texts and numbers are always JSON");
        let path = file.to_owned();
        let written = tokio::task::spawn_blocking(move || replace(&path, &text)).await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(panic.into())) {
            warn!(file = %file.display(), %error, "after a restart this node will not know what it made of its gateway file");
        }
    }
}

/// Replaces a file whole: after a crash it has its old content or its new one.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(new, path)
}
