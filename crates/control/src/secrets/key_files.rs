//! The local secrets that wrap and unwrap the cluster's encryption key.
//!
//! Every secret is tried for unwrapping. Only one file is used for wrapping: `secrets.key_file`, or else
//! `peer.secret_file`, or else a secret that the node generates. A generated secret is synced to disk before
//! it wraps anything.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::atomic_file;

/// The file in the data directory that holds the node's generated secret.
const GENERATED_SECRET_FILE: &str = "secrets.key";

/// Maximum number of secrets read from one file, because each adds a wrapped key to the replicated state.
const SECRETS_PER_FILE_MAX: usize = 32;

/// Minimum length of a line in `secrets.key_file`.
const KEY_BYTES_MIN: usize = 32;

/// The file that a secret comes from, in order of preference for wrapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySource {
    /// The file named by `secrets.key_file`.
    KeyFile,
    /// The file named by `peer.secret_file`.
    Peers,
    /// The file that the node generates in its data directory.
    Own,
    /// The file named by `secrets.old_key_file`, which is only used for unwrapping.
    Old,
}

/// The secrets loaded from this node's key files.
pub struct KeyFiles {
    data_dir: PathBuf,
    /// The secrets of each key file, one per line of the file. No list is empty.
    secrets: Mutex<BTreeMap<KeySource, Vec<String>>>,
    /// Serializes the generation of the node's own secret.
    generation_lock: Mutex<()>,
    pub(super) changed: Notify,
}

impl KeyFiles {
    /// Loads the node's generated secret from the data directory, if there is one.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        let files = Self {
            data_dir: data_dir.to_owned(),
            secrets: Mutex::default(),
            generation_lock: Mutex::default(),
            changed: Notify::new(),
        };
        if let Ok(text) = std::fs::read_to_string(data_dir.join(GENERATED_SECRET_FILE)) {
            // Ignore an invalid file here, because `load_or_generate_secret` reports the error if the secret is ever needed.
            let _ = files.replace(KeySource::Own, &text);
        }
        files
    }

    /// Replaces the secrets of `source` with the lines of `text`.
    ///
    /// # Errors
    /// Fails without changing anything if `text` is empty, or if `secrets.key_file` has a guessable line.
    pub fn replace(&self, source: KeySource, text: &str) -> Result<(), String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let lines: Vec<String> = lines.take(SECRETS_PER_FILE_MAX).map(str::to_owned).collect();
        if lines.is_empty() {
            return Err(
                "is empty: put your copy back, or for a new cluster make a key with `openssl rand -hex 32`"
                    .to_owned(),
            );
        }
        // Each line of the key file can decrypt the cluster's encryption key on its own, so a guessable line
        // such as a comment or a PEM header would let anyone decrypt the backups.
        let is_key = |line: &String| {
            line.len() >= KEY_BYTES_MIN && !line.starts_with('#') && !line.contains(char::is_whitespace)
        };
        if source == KeySource::KeyFile && !lines.iter().all(is_key) {
            return Err(format!(
                "has a line that is not one word of at least {KEY_BYTES_MIN} characters: make a key with `openssl rand -hex 32`"
            ));
        }
        self.secrets.lock().insert(source, lines);
        self.changed.notify_one();
        Ok(())
    }

    /// Returns all secrets to try when unwrapping the key.
    pub(super) fn key_unwrapping_secrets(&self) -> Vec<String> {
        self.secrets.lock().values().flatten().cloned().collect()
    }

    /// Returns the secrets to wrap the key with, or `None` if [`Self::load_or_generate_secret`] must generate one first.
    pub(super) fn key_wrapping_secrets(&self) -> Option<Vec<String>> {
        let secrets = self.secrets.lock();
        secrets.iter().find(|(source, _)| **source != KeySource::Old).map(|(_, lines)| lines.clone())
    }

    /// Returns whether the operator has configured a secret for wrapping the key.
    pub(super) fn has_configured_wrapping_secret(&self) -> bool {
        self.secrets.lock().keys().any(|source| matches!(source, KeySource::KeyFile | KeySource::Peers))
    }

    /// Loads the node's own secret, or generates it. Blocks on disk I/O.
    pub(super) fn load_or_generate_secret(&self) -> Result<(), String> {
        let _guard = self.generation_lock.lock();
        let path = self.data_dir.join(GENERATED_SECRET_FILE);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => write_generated_secret(&path),
            read => read,
        };
        let loaded =
            text.map_err(|error| error.to_string()).and_then(|text| self.replace(KeySource::Own, &text));
        loaded.map_err(|problem| format!("{}: {problem}", path.display()))
    }
}

fn write_generated_secret(path: &Path) -> io::Result<String> {
    let text = format!("{}\n", BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
    atomic_file::replace_durably(path, text.as_bytes())?;
    Ok(text)
}
