//! This node's secrets that wrap and unwrap the cluster's key.
//!
//! Job: [`KeyFiles`] has the lines of the files that the node file names, and makes a secret of the node's own where it names
//! none. Invariants: all of them unwrap; one file wraps: `secrets.key_file`, else `peer.secret_file`, else the node's own,
//! which is on its disk before anything is wrapped with it. Neighbours: `credentials` reads the files again when they change.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// In the data folder.
const OWN_FILE: &str = "secrets.key";

/// Secrets of one file that count: each is a wrap in the replicated state.
const LINES_MAX: usize = 32;

/// Of a line of `secrets.key_file`.
const KEY_BYTES_MIN: usize = 32;

/// Where secrets are from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySource {
    /// `secrets.key_file`
    KeyFile,
    /// `peer.secret_file`
    Peers,
    /// The file in the data folder.
    Own,
    /// `secrets.old_key_file`, which never wraps.
    Old,
}

/// The secrets that this node has.
pub struct KeyFiles {
    data_dir: PathBuf,
    /// None of the lists is empty.
    secrets: Mutex<BTreeMap<KeySource, Vec<String>>>,
    /// Held while the node's own is made.
    making: Mutex<()>,
    pub(super) changed: Notify,
}

// === impl KeyFiles ===

impl KeyFiles {
    /// With the node's own secret, if it has made one.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        let files = Self {
            data_dir: data_dir.to_owned(),
            secrets: Mutex::default(),
            making: Mutex::default(),
            changed: Notify::new(),
        };
        if let Ok(text) = std::fs::read_to_string(data_dir.join(OWN_FILE)) {
            // `make_own` reports what is wrong with it, if it is ever needed.
            let _ = files.replace(KeySource::Own, &text);
        }
        files
    }

    /// One secret a line.
    ///
    /// # Errors
    /// There is none, or a key file has a line that anybody could guess; nothing has changed then.
    pub fn replace(&self, source: KeySource, text: &str) -> Result<(), String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let lines: Vec<String> = lines.take(LINES_MAX).map(str::to_owned).collect();
        if lines.is_empty() {
            return Err(
                "is empty: put your copy back, or for a new cluster make a key with `openssl rand -hex 32`"
                    .to_owned(),
            );
        }
        // Each line wraps the key, so a comment or the first line of a PEM file would open all backups.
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

    /// Those that may unwrap.
    pub(super) fn all(&self) -> Vec<String> {
        self.secrets.lock().values().flatten().cloned().collect()
    }

    /// Those that wrap; none: [`Self::make_own`] comes first.
    pub(super) fn wrapping(&self) -> Option<Vec<String>> {
        let secrets = self.secrets.lock();
        secrets.iter().find(|(source, _)| **source != KeySource::Old).map(|(_, lines)| lines.clone())
    }

    /// Whether the operator has given this node a secret to wrap with.
    pub(super) fn is_configured(&self) -> bool {
        self.secrets.lock().keys().any(|source| matches!(source, KeySource::KeyFile | KeySource::Peers))
    }

    /// Reads the node's own secret, or makes it. Waits for the disk.
    pub(super) fn make_own(&self) -> Result<(), String> {
        let _alone = self.making.lock();
        let path = self.data_dir.join(OWN_FILE);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.write_own(&path),
            read => read,
        };
        let kept =
            text.map_err(|error| error.to_string()).and_then(|text| self.replace(KeySource::Own, &text));
        kept.map_err(|problem| format!("{}: {problem}", path.display()))
    }

    fn write_own(&self, path: &Path) -> io::Result<String> {
        let text = format!("{}\n", BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
        // Readable by its owner only.
        let mut file = tempfile::NamedTempFile::new_in(&self.data_dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(&self.data_dir)?.sync_all()?;
        Ok(text)
    }
}
