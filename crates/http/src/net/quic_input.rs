//! Estimates how much received data a QUIC connection buffers, because `quinn-proto` does not report that.
//!
//! An unread frame retains its whole datagram. Each stream is therefore charged for the datagrams of its frames until it has
//! read them. That includes frames behind a gap, which cannot be read yet.

use hashbrown::HashMap;
use quinn_proto::StreamId;

use crate::memory::{Kind, Reservation, memory_max, pressure::Relief};

/// The bounds of a stream's receive window. `quinn-proto` cannot change it after the handshake.
const STREAM_WINDOW_MIN: usize = 64 << 10;
const STREAM_WINDOW_MAX: usize = 1 << 20;
/// The window is at most this fraction of the node's memory, so that the 128 uploads of one browser fit into memory.
const STREAM_WINDOW_MEMORY_DIVISOR: usize = 512;

/// The bytes of a datagram that a read is assumed to free in addition to a frame's data. Each frame is charged at least this
/// much, so that reading tiny frames cannot cancel the charge for other frames.
const FRAME_OVERHEAD_BYTES: usize = 64;
/// The largest TLS handshake message, and the CRYPTO frames that may wait for a lost packet.
const HANDSHAKE_BYTES_MAX: usize = 80 << 10;

/// Returns the receive window for the streams of a new connection.
pub fn stream_receive_window() -> u32 {
    let affordable = if Relief::Shrink.is_needed() { 0 } else { memory_max() / STREAM_WINDOW_MEMORY_DIVISOR };
    affordable.clamp(STREAM_WINDOW_MIN, STREAM_WINDOW_MAX) as u32
}

#[derive(Debug)]
pub(super) struct BufferedInput {
    stream_window: usize,
    streams: HashMap<StreamId, UnreadFrames>,
    /// The sum of the bytes in `streams`.
    stream_bytes: usize,
    /// The size of the handshake's datagrams, until the handshake is complete.
    handshake_bytes: usize,
    memory: Reservation,
}

#[derive(Debug, Default)]
struct UnreadFrames {
    count: usize,
    bytes: usize,
}

impl BufferedInput {
    pub(super) fn new(stream_window: u32) -> Self {
        Self {
            stream_window: stream_window as usize,
            streams: HashMap::new(),
            stream_bytes: 0,
            handshake_bytes: 0,
            memory: Reservation::empty(Kind::Bodies),
        }
    }

    pub(super) fn add_datagram(&mut self, size: usize, is_handshaking: bool) {
        self.handshake_bytes =
            if is_handshaking { (self.handshake_bytes + size).min(HANDSHAKE_BYTES_MAX) } else { 0 };
    }

    pub(super) fn add_frame(&mut self, id: StreamId, datagram_size: usize) {
        let unread = self.streams.entry(id).or_default();
        // Duplicates can exceed the window, but `quinn-proto` compacts a stream that wastes much memory.
        let bytes = datagram_size.max(FRAME_OVERHEAD_BYTES).min(2 * self.stream_window - unread.bytes);
        (unread.count, unread.bytes) = (unread.count + 1, unread.bytes + bytes);
        self.stream_bytes += bytes;
    }

    /// Subtracts the frames that a stream has read. `is_drained` means that the stream has nothing more to read now.
    pub(super) fn subtract_read(&mut self, id: StreamId, frames: usize, bytes: usize, is_drained: bool) {
        let Some(unread) = self.streams.get_mut(&id) else { return };
        let freed = unread.bytes.min(bytes + frames * FRAME_OVERHEAD_BYTES);
        (unread.count, unread.bytes) = (unread.count.saturating_sub(frames), unread.bytes - freed);
        self.stream_bytes -= freed;
        if is_drained && (unread.count == 0 || unread.bytes == 0) {
            self.remove_stream(id);
        }
    }

    pub(super) fn remove_stream(&mut self, id: StreamId) {
        self.stream_bytes -= self.streams.remove(&id).map_or(0, |unread| unread.bytes);
    }

    /// Updates the reservation. The connection's own task must call this, so that the memory belongs to that connection.
    pub(super) fn update_reservation(&mut self) {
        // The allocator rounds the size of each datagram up, and each frame has an entry in its stream's queue.
        self.memory.resize_unless_small(self.handshake_bytes + self.stream_bytes + self.stream_bytes / 8);
    }
}

#[cfg(test)]
mod tests {
    use quinn_proto::{Dir, Side};

    use super::*;

    fn stream(index: u64) -> StreamId {
        StreamId::new(Side::Client, Dir::Bi, index)
    }

    fn receive(input: &mut BufferedInput, index: u64, datagrams: usize, size: usize) {
        (0..datagrams).for_each(|_| input.add_frame(stream(index), size));
    }

    fn reserved(input: &mut BufferedInput) -> usize {
        input.update_reservation();
        input.memory.bytes()
    }

    #[test]
    fn a_waiting_upload_stays_counted_while_another_flows() {
        let mut input = BufferedInput::new(1 << 20);
        receive(&mut input, 0, 100, 1_200);
        for _ in 0..100 {
            receive(&mut input, 1, 50, 1_200);
            input.subtract_read(stream(1), 50, 50 * 1_170, true);
        }
        assert_eq!(reserved(&mut input), 135_000);
        input.remove_stream(stream(0));
        assert_eq!(reserved(&mut input), 0);
    }

    #[test]
    fn small_frames_that_share_datagrams_leave_no_charge_once_they_are_read() {
        let mut input = BufferedInput::new(1 << 20);
        receive(&mut input, 0, 100, 1_200);
        input.subtract_read(stream(0), 100, 100 * 20, true);
        assert_eq!(reserved(&mut input), 0);
    }

    #[test]
    fn data_behind_a_gap_stays_counted_while_tiny_frames_are_read() {
        let mut input = BufferedInput::new(1 << 20);
        receive(&mut input, 0, 100, 1_200);
        for _ in 0..10_000 {
            receive(&mut input, 0, 1, 30);
            input.subtract_read(stream(0), 1, 1, true);
        }
        assert!(reserved(&mut input) > 120_000);
    }
}
