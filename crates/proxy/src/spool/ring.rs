//! Tracks the unread bytes in the file of a spooled response.
//!
//! A full file is written from its start again. The service can then go on at the client's speed, whereas waiting for the client to
//! read the whole file would exceed the service's send timeout.

use std::{mem, ops::Range};

#[derive(Debug)]
pub(super) struct FileRing {
    /// The bytes that the client reads next.
    front: Range<u64>,
    /// The number of bytes at the start of the file that follow `front`.
    wrapped: u64,
    capacity: u64,
}

impl FileRing {
    pub(super) fn new(capacity: u64) -> Self {
        Self { front: 0..0, wrapped: 0, capacity }
    }

    /// Returns the next unread bytes. The range is empty only if the whole file has been read.
    pub(super) fn unread(&self) -> Range<u64> {
        self.front.clone()
    }

    pub(super) fn mark_read(&mut self, bytes: u64) {
        self.front.start += bytes;
        if self.front.is_empty() {
            self.front = 0..mem::take(&mut self.wrapped);
        }
    }

    /// Returns the offset at which `bytes` can be written now, or `None` if the client must read more first.
    pub(super) fn free_offset(&self, bytes: u64) -> Option<u64> {
        if self.wrapped == 0 && self.front.end + bytes <= self.capacity {
            return Some(self.front.end);
        }
        (self.wrapped + bytes <= self.front.start.min(self.capacity)).then_some(self.wrapped)
    }

    /// Records a write at an offset from [`Self::free_offset`]. The client may have read any amount since that call.
    pub(super) fn mark_written(&mut self, offset: u64, bytes: u64) {
        if self.front.is_empty() {
            self.front = offset..offset + bytes;
        } else if self.front.end == offset {
            self.front.end += bytes;
        } else {
            self.wrapped += bytes;
        }
    }

    /// Sets the offset beyond which nothing is written.
    pub(super) fn limit_to(&mut self, offset: u64) {
        self.capacity = offset;
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn a_full_file_accepts_as_much_as_the_client_has_read() {
        let mut ring = FileRing::new(1_000);
        ring.mark_written(0, 100);
        ring.limit_to(100);
        ring.mark_read(10);
        assert_eq!([10, 11].map(|bytes| ring.free_offset(bytes)), [Some(0), None]);
    }

    #[test]
    fn bytes_are_read_in_order_although_reads_overlap_writes() {
        let (mut rng, mut ring, mut file) = (StdRng::seed_from_u64(1), FileRing::new(32), [0; 32]);
        let (mut written, mut read, mut pending) = (0, 0, None);
        for _ in 0..20_000 {
            let bytes = rng.random_range(1..12);
            if rng.random_bool(0.35) {
                for offset in ring.unread().take(bytes as usize) {
                    assert_eq!(file[offset as usize], read);
                    read += 1;
                    ring.mark_read(1);
                }
            } else if let Some((offset, bytes)) = pending.take() {
                ring.mark_written(offset, bytes);
            } else if let Some(offset) = ring.free_offset(bytes) {
                (0..bytes).for_each(|index| file[(offset + index) as usize] = written + index);
                (written, pending) = (written + bytes, Some((offset, bytes)));
            }
        }
        assert!(read > 10_000 && written - read <= 32, "{read} of {written}");
    }
}
