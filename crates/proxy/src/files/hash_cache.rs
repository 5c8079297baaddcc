//! The hashes of files, so that a node reads a file for its entity tag or its verification only once while it is unchanged.
//! Only blocking threads use the cache.

use std::{
    fs::{File, Metadata},
    io::{self, Read, Seek},
    os::unix::fs::MetadataExt,
};

use gogate_http::memory::memory_max;
use gogate_site::manifest::{Content, ContentHash};
use gogate_telemetry::clock::wall_clock_s;
use quick_cache::sync::Cache;

const FILES_MAX: usize = 65_536;
/// The cache holds one file for this much of the node's memory, which keeps the cache below one percent of it. The cache does not
/// shrink, because its entries are stored in one table whose memory would not be freed.
const MEMORY_BYTES_PER_FILE: usize = 16 << 10;

/// The coarsest resolution of file times. A file that is younger could change again without getting a new time.
const TIME_RESOLUTION_S: i64 = 2;

#[derive(Debug)]
pub(super) struct HashCache(Cache<FileStamp, ContentHash>);

/// The metadata that changes when a file is replaced or written.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct FileStamp {
    inode: (u64, u64),
    size: u64,
    changed: (i64, i64),
}

impl Default for HashCache {
    fn default() -> Self {
        Self(Cache::new(FILES_MAX.min(memory_max() / MEMORY_BYTES_PER_FILE)))
    }
}

impl HashCache {
    /// Returns the hash of a file. Concurrent calls for one file read it once. `is_immutable` declares that the file is
    /// never written in place, so that its hash is cached even if the file is young.
    pub(super) fn hash(
        &self,
        mut file: &File,
        metadata: &Metadata,
        is_immutable: bool,
    ) -> io::Result<ContentHash> {
        let mut read = || {
            let content = Content::from_reader(file.take(metadata.len()))?;
            file.rewind().map(|()| content.hash)
        };
        if !is_immutable && metadata.ctime() >= wall_clock_s() - TIME_RESOLUTION_S {
            return read();
        }
        let stamp = FileStamp {
            inode: (metadata.dev(), metadata.ino()),
            size: metadata.len(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        };
        self.0.get_or_insert_with(&stamp, read)
    }
}
