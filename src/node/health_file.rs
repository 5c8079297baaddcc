//! The file in which a process leaves the health of its endpoints for its successor in a binary upgrade.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use gogate_proxy::{
    Proxy,
    internal::{health_snapshot, inherit_health},
};
use tracing::warn;

const FILE_NAME: &str = "endpoint-health.json";

/// The file is never removed, because a successor that fails is replaced by another one. A snapshot expires by itself.
pub(super) struct HealthFile(PathBuf);

impl HealthFile {
    pub(super) fn in_directory(data_dir: &Path) -> Self {
        Self(data_dir.join(FILE_NAME))
    }

    pub(super) fn save(&self, proxy: &Proxy) {
        let bytes = serde_json::to_vec(&health_snapshot(proxy)).map_err(io::Error::from);
        if let Err(error) = bytes.and_then(|bytes| fs::write(&self.0, bytes)) {
            warn!(file = %self.0.display(), %error, "cannot save the health of endpoints; the new process tries all of them again");
        }
    }

    pub(super) fn restore(&self, proxy: &Proxy) {
        match fs::read(&self.0).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(snapshot) => inherit_health(proxy, snapshot),
            // Releases up to 0.5.0 do not write the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                warn!(file = %self.0.display(), %error, "cannot read the health of endpoints; all of them are tried again");
            }
        }
    }
}
