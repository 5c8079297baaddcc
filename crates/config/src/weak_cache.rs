//! Shares values that are expensive to build, such as compiled regexes, between validation, the routing table and later
//! versions of the document.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::{interruption::checkpoint, sha256::sha256};

/// The memory of a large value.
const BYTES_PER_VALUE: usize = 128 << 10;

/// The SHA-256 hash of the texts from which a value is built.
pub type SourceHash = [u8; 32];

/// A cache that finds a value only while something else holds it, so it never retains a private key or an unused regex.
pub struct WeakCache<T: ?Sized>(Mutex<CacheEntries<T>>);

struct CacheEntries<T: ?Sized> {
    by_source: BTreeMap<SourceHash, Weak<T>>,
    /// The size at which the entries of dropped values are removed.
    prune_at: usize,
}

/// Returns the key of the value that is built from `texts`.
pub fn source_hash<'a>(texts: impl IntoIterator<Item = &'a str>) -> SourceHash {
    let mut bytes = Vec::new();
    for text in texts {
        bytes.extend_from_slice(text.as_bytes());
        // The separator is unambiguous, because 0xff never occurs in UTF-8.
        bytes.push(0xff);
    }
    sha256(bytes)
}

impl<T: ?Sized> WeakCache<T> {
    /// Creates an empty cache.
    #[expect(clippy::new_without_default, reason = "every cache is a static")]
    pub const fn new() -> Self {
        Self(Mutex::new(CacheEntries { by_source: BTreeMap::new(), prune_at: 0 }))
    }

    /// Returns the cached value, or calls `build` without holding the lock. Errors are not cached.
    pub fn get_or_build<V: Into<Arc<T>>, E>(
        &self,
        source: SourceHash,
        build: impl FnOnce() -> Result<V, E>,
    ) -> Result<Arc<T>, E> {
        if let Some(cached) = self.0.lock().by_source.get(&source).and_then(Weak::upgrade) {
            return Ok(cached);
        }
        checkpoint(BYTES_PER_VALUE);
        let value = build()?.into();
        let mut entries = self.0.lock();
        if entries.by_source.len() >= entries.prune_at {
            entries.by_source.retain(|_, value| value.strong_count() > 0);
            entries.prune_at = 2 * entries.by_source.len();
        }
        entries.by_source.insert(source, Arc::downgrade(&value));
        Ok(value)
    }
}
