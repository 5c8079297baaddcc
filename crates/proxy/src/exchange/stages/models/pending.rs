//! Stores the background responses that have not been charged yet, so that a restarted node can still charge them.
//!
//! Each response has a file, which the task that follows the response keeps locked. All functions block.

use std::{
    fs::{self, File},
    io::{self, BufReader, Write},
    path::{Path, PathBuf},
};

use gogate_consumers::ConsumerId;
use serde::{Deserialize, Serialize};

/// The facts that polling and charging need. The provider's key comes from the current document.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PendingResponse {
    pub(super) consumer: Option<ConsumerId>,
    /// The listener and the route whose policies set further headers. Their values are not stored, because they may be secrets.
    pub(super) listener: String,
    pub(super) route: String,
    /// The name of the model, as the client sent it.
    pub(super) model: String,
    pub(super) service: String,
    pub(super) target_model: String,
    pub(super) endpoint: String,
    pub(super) uri: String,
    /// The headers that select the account.
    pub(super) headers: Vec<(String, String)>,
    /// The reserved input and output.
    pub(super) estimate: (u64, u64),
    pub(super) started_ms: u64,
}

pub(super) struct PendingFile {
    path: PathBuf,
    _lock: File,
}

impl PendingFile {
    pub(super) fn create(directory: &Path, pending: &PendingResponse) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let path = directory.join(format!("{:032x}.json", rand::random::<u128>()));
        let mut file = File::create_new(&path)?;
        let written = file
            .lock()
            .and_then(|()| file.write_all(&serde_json::to_vec(pending)?))
            .and_then(|()| file.sync_data());
        written.inspect_err(|_| drop(fs::remove_file(&path)))?;
        Ok(Self { path, _lock: file })
    }

    /// Locks up to `count_max` files that no task follows.
    pub(super) fn adopt(directory: &Path, count_max: usize) -> Vec<(Self, PendingResponse)> {
        let adopt = |path: PathBuf| {
            // The previous owner may have removed the file between the opening and the locking.
            let file = File::open(&path).ok().filter(|file| file.try_lock().is_ok() && path.exists())?;
            let pending = serde_json::from_reader(BufReader::new(&file)).ok()?;
            Some((Self { path, _lock: file }, pending))
        };
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .filter_map(|entry| adopt(entry.ok()?.path()))
            .take(count_max)
            .collect()
    }

    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}
