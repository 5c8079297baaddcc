//! Copies popular large bodies into files in memory, because `sendfile` needs about half the CPU time of an
//! ordinary write. The original body remains for TLS, HTTP/2, ranges and compression.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU32, Ordering},
};

use gogate_http::{
    net::file_body::{FileBody, OpenFile},
    worker::descriptors::Descriptors,
};

use super::memory::CacheMemory;

/// A smaller body does not justify a file descriptor, and copying a larger body would stall the worker.
const BODY_BYTES_MIN: usize = 256 << 10;
const BODY_BYTES_MAX: usize = 8 << 20;
/// The number of hits after which a body is copied, or the attempt is repeated.
const HITS_PER_ATTEMPT: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct FileCopy {
    hits: AtomicU32,
    file: OnceLock<Arc<OpenFile>>,
}

impl FileCopy {
    /// Counts a hit, and returns the copy of `body` if there is one.
    pub(super) fn for_hit(&self, body: &[u8], memory: &Arc<CacheMemory>) -> Option<FileBody> {
        if !(BODY_BYTES_MIN..=BODY_BYTES_MAX).contains(&body.len()) {
            return None;
        }
        let file = self.file.get().or_else(|| self.create_if_popular(body, memory))?;
        Some(FileBody::new(Arc::clone(file), 0..body.len() as u64))
    }

    fn create_if_popular(&self, body: &[u8], memory: &Arc<CacheMemory>) -> Option<&Arc<OpenFile>> {
        let is_due = self.hits.fetch_add(1, Ordering::Relaxed) % HITS_PER_ATTEMPT == HITS_PER_ATTEMPT - 1;
        if !is_due || Descriptors::are_scarce() {
            return None;
        }
        let file = OpenFile::in_memory(body, memory.reserve_file_copy(body.len())?).ok()?;
        Some(self.file.get_or_init(|| Arc::new(file)))
    }
}
