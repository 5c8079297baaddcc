//! The manifest of a site's version, which maps paths to contents, and the limits of a version.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::{self, Read},
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{Context, SHA256};
use gogate_api as api;
use gogate_config::{document::is_servable_path, problem::shown};
use serde::{Deserialize, Serialize};

/// Maximum total size of the files of one version.
pub(crate) const SITE_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of files in one version.
pub const FILES_MAX: usize = 50_000;
const PATH_BYTES_MAX: usize = 1024;

/// A SHA-256 hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContentHash(pub(super) [u8; 32]);

/// Identifies the bytes of a file or of a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Content {
    /// The SHA-256 hash of the file.
    pub hash: ContentHash,
    /// The size of the file in bytes.
    pub size: u64,
}

/// The files of one version. Nodes store it as JSON, under its hash like any other content.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    files: BTreeMap<String, Content>,
}

impl ContentHash {
    pub(super) fn finish(hasher: Context) -> Self {
        Self(hasher.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    fn halves(self) -> (u128, u128) {
        let half = |start: usize| u128::from_be_bytes(std::array::from_fn(|index| self.0[start + index]));
        (half(0), half(16))
    }

    /// Returns the path of the content in a node's store.
    pub fn path_in(self, directory: &Path) -> PathBuf {
        directory.join(self.to_string())
    }
}

/// The order of the bytes. It is not derived, because a derived comparison would be compiled into crates with little optimisation,
/// which sort the hashes of tens of thousands of files.
impl Ord for ContentHash {
    #[inline(never)]
    fn cmp(&self, other: &Self) -> Ordering {
        self.halves().cmp(&other.halves())
    }
}

impl PartialOrd for ContentHash {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for ContentHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (high, low) = self.halves();
        write!(formatter, "{high:032x}{low:032x}")
    }
}

impl From<ContentHash> for String {
    fn from(hash: ContentHash) -> Self {
        hash.to_string()
    }
}

impl TryFrom<String> for ContentHash {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (mut hash, mut is_valid) = ([0; 32], text.len() == 64);
        for (index, digit) in text.bytes().take(64).enumerate() {
            let value = char::from(digit).to_digit(16);
            is_valid &= value.is_some();
            hash[index / 2] = hash[index / 2] << 4 | value.unwrap_or(0) as u8;
        }
        is_valid
            .then_some(Self(hash))
            .ok_or_else(|| format!("`{}` is not a SHA-256 hash in hexadecimal", shown(&text)))
    }
}

impl Content {
    /// Hashes a file that is in memory.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let mut hasher = Context::new(&SHA256);
        hasher.update(bytes);
        Self { hash: ContentHash::finish(hasher), size: bytes.len() as u64 }
    }

    /// Hashes a file by reading it to its end.
    pub fn from_reader(mut reader: impl Read) -> io::Result<Self> {
        let (mut hasher, mut size, mut buffer) = (Context::new(&SHA256), 0, vec![0; 64 << 10]);
        loop {
            let read = reader.read(&mut buffer)?;
            if read == 0 {
                return Ok(Self { hash: ContentHash::finish(hasher), size });
            }
            hasher.update(&buffer[..read]);
            size += read as u64;
        }
    }
}

/// Checks the number and the total size of a version's files.
pub fn check_limits(files: usize, bytes: u64) -> Result<(), String> {
    if files > FILES_MAX {
        return Err(format!("a site can have at most {FILES_MAX} files: serve more with `files.root`"));
    }
    if bytes > SITE_BYTES_MAX {
        return Err(format!(
            "a site can have at most {} MiB: serve more with `files.root`",
            SITE_BYTES_MAX >> 20
        ));
    }
    Ok(())
}

/// Encodes the body of the calls that submit a manifest.
pub fn encode_submitted(manifest: &api::SiteManifest) -> Vec<u8> {
    serde_json::to_vec(manifest).expect("a manifest consists of strings and numbers")
}

/// Parses the body of the calls that submit a manifest.
pub fn decode_submitted(json: &[u8]) -> serde_json::Result<api::SiteManifest> {
    serde_json::from_slice(json)
}

impl Manifest {
    /// Parses a stored manifest.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    /// Returns the stored form of the manifest.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest consists of strings and numbers")
    }

    /// Returns whether the version has a file with this path.
    pub fn contains(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    /// Validates the manifest that a caller has submitted.
    pub fn new(submitted: api::SiteManifest) -> Result<Self, String> {
        let mut files = BTreeMap::new();
        for api::SiteFile { path, sha256, size } in submitted.files {
            if path.len() > PATH_BYTES_MAX || !is_servable_path(path.as_bytes()) {
                return Err(format!(
                    "`{}` is not a relative path of at most {PATH_BYTES_MAX} bytes without dot files",
                    shown(&path)
                ));
            }
            if files.contains_key(&path) {
                return Err(format!("`{}` is listed twice", shown(&path)));
            }
            files.insert(path, Content { hash: sha256.try_into()?, size });
        }
        if files.is_empty() {
            return Err("a site requires at least one file".into());
        }
        let manifest = Self { files };
        check_limits(manifest.files.len(), manifest.size()).map(|()| manifest)
    }

    /// Returns the path and the content of each file, sorted by path.
    pub fn files(&self) -> impl ExactSizeIterator<Item = (&str, Content)> {
        self.files.iter().map(|(path, content)| (path.as_str(), *content))
    }

    /// Returns the distinct contents of the files.
    pub fn contents(&self) -> BTreeSet<Content> {
        self.files.values().copied().collect()
    }

    /// Returns the total size of the files in bytes.
    pub fn size(&self) -> u64 {
        self.files.values().map(|content| content.size).fold(0, u64::saturating_add)
    }
}
