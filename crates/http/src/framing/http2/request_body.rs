//! The buffer and the flow-control window of one request body.
//!
//! Every stream starts with [`INITIAL_WINDOW`], which never changes after the handshake: some clients hang when SETTINGS raises
//! it, and others fail when SETTINGS lowers it. A window grows only by WINDOW_UPDATE, in proportion to what the service has
//! recently read. Only buffered data is reserved, but the enlarged windows of a node are limited too, because clients may fill
//! them at any time.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

use crate::memory::{Kind, Reservation, pressure::Relief};

/// The receive window of a new stream. It exceeds HTTP/2's default window, so a client cannot overrun it
/// before receiving our SETTINGS.
pub(super) const INITIAL_WINDOW: u32 = 64 << 10;
/// The largest window, which allows 40 MiB per second at a round trip of 100 ms.
pub(super) const WINDOW_MAX: u32 = 4 << 20;
/// A stream's receive window is this multiple of the bytes that the service has recently read, so a fast
/// upload reaches the maximum window in two round trips.
const WINDOW_GROWTH_FACTOR: u32 = 8;
/// One update may grow a stream's receive window by at most the node's spare memory divided by this number,
/// which leaves memory for other uploads.
const WINDOW_GROWTH_SPARE_MEMORY_DIVISOR: usize = 8;
/// Maximum size of a buffered body chunk. DATA payloads are merged into chunks, so that tiny frames do not
/// each need an allocation.
const CHUNK_BYTES_MAX: usize = 32 << 10;

/// The sum of [`RequestBody::extra_credit`] over all workers.
static EXTRA_CREDIT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns the memory that the node has for larger windows, if clients fill the windows that they already have.
pub(super) fn spare_window_bytes() -> usize {
    Relief::Shrink.bytes_until_needed().saturating_sub(EXTRA_CREDIT_BYTES.load(Ordering::Relaxed))
}

#[derive(Debug)]
pub(super) struct RequestBody {
    chunks: VecDeque<Vec<u8>>,
    /// The total size of the buffered body chunks, in bytes.
    buffered: u32,
    /// The unused flow-control window: the number of bytes that the client may still send.
    credit: u32,
    /// The bytes that were consumed since the last WINDOW_UPDATE.
    consumed: u32,
    /// The bytes that are still to come, or `None` if the request has no Content-Length and has not ended.
    expected: Option<u64>,
    /// A decaying count of the body bytes that the service has read, halved every second. It determines the
    /// window size.
    recent: u32,
    halved_at: Instant,
    /// The credit beyond the initial window, as of the last window update.
    extra_credit: u32,
    memory: Reservation,
}

impl RequestBody {
    /// Creates an empty body buffer. `length` is the request's Content-Length.
    pub(super) fn new(length: Option<u64>, now: Instant) -> Self {
        Self {
            chunks: VecDeque::new(),
            buffered: 0,
            credit: INITIAL_WINDOW,
            consumed: 0,
            expected: length,
            recent: 0,
            halved_at: now,
            extra_credit: 0,
            memory: Reservation::empty(Kind::Bodies),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    pub(super) fn remaining_window(&self) -> u32 {
        self.credit
    }

    /// Returns how many bytes count against the node's memory limit.
    pub(super) fn reserved_memory(&self) -> usize {
        self.memory.bytes()
    }

    /// Deducts a DATA frame from the window. Returns false if the frame exceeds the window.
    pub(super) fn deduct_from_window(&mut self, length: u32, padding: u32) -> bool {
        let Some(credit) = self.credit.checked_sub(length) else { return false };
        (self.credit, self.consumed) = (credit, self.consumed + padding);
        true
    }

    /// Buffers received data. Returns false if the data contradicts Content-Length (RFC 9113, section 8.1.1).
    pub(super) fn push(&mut self, data: &[u8], is_last: bool) -> bool {
        match self.expected.map(|expected| expected.checked_sub(data.len() as u64)) {
            Some(Some(left)) if left == 0 || !is_last => self.expected = Some(left),
            Some(_) => return false,
            None => self.expected = is_last.then_some(0),
        }
        let mut rest = data;
        if let Some(chunk) = self.chunks.back_mut() {
            // Append to the last chunk until it is full, because unused chunk capacity is not counted against
            // the memory limit.
            let length = CHUNK_BYTES_MAX.min(chunk.len() + data.len());
            rest = &data[length - chunk.len()..];
            chunk.reserve_exact(length.next_power_of_two() - chunk.len());
            chunk.extend_from_slice(&data[..length - chunk.len()]);
        }
        if !rest.is_empty() {
            self.chunks.push_back(rest.to_vec());
        }
        self.buffered += data.len() as u32;
        self.memory.resize_unless_small(self.buffered as usize);
        if self.expected == Some(0) {
            self.set_extra_credit(0);
        }
        true
    }

    /// Removes the next buffered chunk for forwarding. The caller must already have forwarded the previous
    /// chunk.
    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        let chunk = self.chunks.pop_front();
        let length = chunk.as_ref().map_or(0, |chunk| chunk.len() as u32);
        (self.buffered, self.consumed) = (self.buffered - length, self.consumed + length);
        self.memory.resize_unless_small(self.buffered as usize);
        chunk
    }

    /// Returns the increment of a WINDOW_UPDATE, if one is due. `spare` is the memory that the node has for larger windows.
    pub(super) fn update_window(&mut self, now: Instant, spare: impl FnOnce() -> usize) -> Option<u32> {
        let promised = self.credit + self.buffered;
        let window = promised + self.consumed;
        // Send no WINDOW_UPDATE until enough bytes are consumed, because each update costs a write. The
        // threshold grows with the window.
        if self.consumed < (INITIAL_WINDOW / 2).max(window / 16) {
            return None;
        }
        let wanted = u64::from(self.update_recent_read_bytes(now)) * u64::from(WINDOW_GROWTH_FACTOR);
        let useful = self.expected.map_or(u64::MAX, |expected| expected.saturating_add(self.buffered.into()));
        let affordable = u64::from(window) + (spare() / WINDOW_GROWTH_SPARE_MEMORY_DIVISOR) as u64;
        let window =
            wanted.min(useful).min(affordable).clamp(INITIAL_WINDOW.into(), WINDOW_MAX.into()) as u32;
        // HTTP/2 cannot revoke a granted window, so shrink the window by sending a smaller WINDOW_UPDATE or
        // none.
        let increment = window.saturating_sub(promised);
        self.credit += increment;
        self.set_extra_credit(self.credit.saturating_sub(INITIAL_WINDOW));
        (increment > 0).then_some(increment)
    }

    /// Updates and returns the estimate of how many body bytes the backend has read recently, from which the
    /// receive window is sized.
    fn update_recent_read_bytes(&mut self, now: Instant) -> u32 {
        let mut consumed = std::mem::take(&mut self.consumed);
        if let seconds @ 1.. = now.saturating_duration_since(self.halved_at).as_secs().min(31) as u32 {
            // Halve the count of recently read bytes for each elapsed second. Divide the new bytes by those
            // seconds too, so that a slow upload does not get a large receive window.
            (self.recent, consumed, self.halved_at) = (self.recent >> seconds, consumed / seconds, now);
        }
        self.recent = (self.recent + consumed).min(WINDOW_MAX);
        self.recent
    }

    fn set_extra_credit(&mut self, bytes: u32) {
        let before = std::mem::replace(&mut self.extra_credit, bytes);
        if bytes != before {
            // Wrapping arithmetic makes this a subtraction if the credit shrinks.
            EXTRA_CREDIT_BYTES.fetch_add((bytes as usize).wrapping_sub(before as usize), Ordering::Relaxed);
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.set_extra_credit(0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const AMPLE_MEMORY_BYTES: usize = 1 << 30;

    fn push_data_frames(body: &mut RequestBody, bytes: u32) {
        for frame in vec![0; bytes as usize].chunks(16 << 10) {
            assert!(body.deduct_from_window(frame.len() as u32, 0) && body.push(frame, false));
        }
    }

    /// Sends `bytes`, has the service read them, and returns the client's window afterwards.
    fn upload_and_consume(body: &mut RequestBody, bytes: u32, now: Instant, spare: usize) -> u32 {
        push_data_frames(body, bytes);
        while body.pop().is_some() {
            body.update_window(now, || spare);
        }
        body.remaining_window()
    }

    #[test]
    fn the_window_reaches_its_maximum_in_two_round_trips_and_limits_other_windows() {
        let now = Instant::now();
        let mut body = RequestBody::new(None, now);
        assert_eq!(upload_and_consume(&mut body, INITIAL_WINDOW, now, AMPLE_MEMORY_BYTES), 512 << 10);
        assert!(upload_and_consume(&mut body, 512 << 10, now, AMPLE_MEMORY_BYTES) > WINDOW_MAX / 8 * 7);
        assert_eq!(body.extra_credit + INITIAL_WINDOW, body.remaining_window());
        assert_eq!(body.reserved_memory(), 0, "an empty window occupies no memory");
    }

    #[test]
    fn the_window_does_not_grow_without_spare_memory_or_beyond_the_body() {
        let now = Instant::now();
        assert_eq!(
            upload_and_consume(&mut RequestBody::new(None, now), INITIAL_WINDOW, now, 0),
            INITIAL_WINDOW
        );
        assert_eq!(
            upload_and_consume(
                &mut RequestBody::new(Some(200 << 10), now),
                INITIAL_WINDOW,
                now,
                AMPLE_MEMORY_BYTES
            ),
            136 << 10
        );
    }

    #[test]
    fn a_stream_that_becomes_slow_returns_its_memory() {
        let mut now = Instant::now();
        let mut body = RequestBody::new(None, now);
        assert_eq!(body.reserved_memory(), 0);
        upload_and_consume(&mut body, INITIAL_WINDOW, now, AMPLE_MEMORY_BYTES);
        for _ in 0..200 {
            now += Duration::from_secs(2);
            upload_and_consume(&mut body, 4 << 10, now, AMPLE_MEMORY_BYTES);
        }
        assert!(body.remaining_window() <= INITIAL_WINDOW, "{}", body.remaining_window());
        assert_eq!((body.reserved_memory(), body.extra_credit), (0, 0));
    }

    proptest! {
        #[test]
        fn buffered_data_is_counted_and_an_empty_buffer_has_an_open_window(
            length in prop::option::of(0..20_u64 << 20),
            steps in prop::collection::vec((0..300_u32 << 10, 0..12_usize, 0..3_u64, 0..16_usize << 20), 0..40),
        ) {
            let mut now = Instant::now();
            let mut body = RequestBody::new(length, now);
            for (bytes, reads, seconds, spare) in steps {
                let bytes = u64::from(bytes.min(body.remaining_window())).min(body.expected.unwrap_or(u64::MAX));
                push_data_frames(&mut body, bytes as u32);
                now += Duration::from_secs(seconds);
                for _ in 0..reads {
                    body.pop();
                    body.update_window(now, || spare);
                }
                let buffered: usize = body.chunks.iter().map(Vec::len).sum();
                prop_assert!(body.chunks.iter().map(Vec::capacity).sum::<usize>() <= buffered + CHUNK_BYTES_MAX);
                prop_assert_eq!(body.reserved_memory(), Reservation::unless_small(Kind::Bodies, buffered).bytes());
                prop_assert!(body.remaining_window() as usize + buffered <= WINDOW_MAX as usize);
                prop_assert!(body.remaining_window() > 0 || buffered > 0);
            }
        }
    }
}
