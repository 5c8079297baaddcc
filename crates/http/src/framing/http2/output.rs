//! Buffers the outgoing frames of a connection, so that one system call sends them all.
//!
//! DATA frames are added only while the buffer is below its limit, and within the stream and connection
//! windows. An idle connection holds no buffer.

use bytes::Buf;
use http::{HeaderMap, StatusCode};

use crate::{
    framing::http2::{
        frame::{self, Code},
        head::is_connection_specific,
        hpack::Encoder,
        stream::Stream,
    },
    memory::pressure,
};

/// The buffer size at which no more DATA frames are added.
const BUFFERED_DATA_BYTES_MAX: usize = 64 << 10;
/// Extra buffer space for frames other than DATA. When it is used up, we stop reading from the client.
const BUFFERED_CONTROL_FRAME_BYTES_MAX: usize = 64 << 10;
const INITIAL_CAPACITY: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct OutputBuffer {
    bytes: Vec<u8>,
    sent: usize,
    data_max: usize,
    has_data: bool,
    pub(super) encoder: Encoder,
    /// The connection-level send window.
    pub(super) window: u32,
}

impl OutputBuffer {
    pub(super) fn new() -> Self {
        Self {
            bytes: Vec::new(),
            sent: 0,
            data_max: BUFFERED_DATA_BYTES_MAX.min(pressure::output_buffer_bytes_max() as usize),
            has_data: false,
            encoder: Encoder::default(),
            window: frame::DEFAULT_WINDOW_BYTES,
        }
    }

    /// Returns the bytes not yet written to the client. New frames are only ever appended.
    pub(super) fn unsent(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }

    /// Marks `bytes` bytes as written.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.sent += bytes;
        if self.sent == self.bytes.len() {
            self.bytes.clear();
            (self.sent, self.has_data) = (0, false);
        }
    }

    /// Frees the output buffer if it is empty. Returns the number of bytes that remain allocated.
    pub(super) fn free_if_empty(&mut self) -> usize {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
        }
        self.bytes.capacity()
    }

    /// Returns whether the buffer contains response data, and not only control frames.
    pub(super) fn has_data(&self) -> bool {
        self.has_data
    }

    pub(super) fn has_capacity_for_data(&self) -> bool {
        self.bytes.len() < self.data_max && self.window > 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes.len() >= self.data_max + BUFFERED_CONTROL_FRAME_BYTES_MAX
    }

    pub(super) fn write(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        frame::write(&mut self.bytes, kind, flags, id, payload);
    }

    pub(super) fn write_reset(&mut self, id: u32, code: Code) {
        self.write(frame::RST_STREAM, 0, id, &(code as u32).to_be_bytes());
    }

    pub(super) fn write_go_away(&mut self, last_id: u32, code: Code) {
        self.write(frame::GOAWAY, 0, 0, [last_id, code as u32].map(u32::to_be_bytes).as_flattened());
    }

    pub(super) fn write_window_update(&mut self, id: u32, increment: u32) {
        self.write(frame::WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
    }

    pub(super) fn write_settings(&mut self, settings: &[(u16, u32)]) {
        let pairs = settings
            .iter()
            .flat_map(|(name, value)| name.to_be_bytes().into_iter().chain(value.to_be_bytes()));
        self.write(frame::SETTINGS, 0, 0, &pairs.collect::<Vec<_>>());
    }

    /// Writes response headers, or trailers if `status` is `None`.
    pub(super) fn write_header_block(
        &mut self,
        id: u32,
        status: Option<StatusCode>,
        fields: &HeaderMap,
        is_last: bool,
    ) {
        let Self { bytes, encoder, data_max, .. } = self;
        if bytes.capacity() == 0 {
            bytes.reserve(INITIAL_CAPACITY.min(*data_max));
        }
        let begin = bytes.len();
        bytes.extend_from_slice(&[0; frame::FRAME_HEADER_BYTES]);
        encoder.start_header_block(bytes, status);
        for (name, value) in fields.iter().filter(|(name, value)| !is_connection_specific(name, value)) {
            encoder.write(bytes, name, value);
        }
        let payload = begin + frame::FRAME_HEADER_BYTES;
        let rest = bytes.split_off(bytes.len().min(payload + frame::PAYLOAD_BYTES_MAX));
        let flags = flag_if(frame::END_STREAM, is_last) | flag_if(frame::END_HEADERS, rest.is_empty());
        let head = frame::encode_frame_header(frame::HEADERS, flags, id, bytes.len() - payload);
        bytes[begin..payload].copy_from_slice(&head);
        let mut pieces = rest.chunks(frame::PAYLOAD_BYTES_MAX);
        while let Some(piece) = pieces.next() {
            frame::write(
                bytes,
                frame::CONTINUATION,
                flag_if(frame::END_HEADERS, pieces.len() == 0),
                id,
                piece,
            );
        }
    }

    /// Writes one DATA frame, as large as the windows allow, and returns its payload length.
    pub(super) fn write_data(&mut self, id: u32, stream: &mut Stream) -> usize {
        let room = stream.window.clamp(0, self.window.into()) as usize;
        let length = stream.unsent.len().min(room).min(frame::PAYLOAD_BYTES_MAX);
        stream.has_sent_all = stream.is_last && length == stream.unsent.len();
        self.write(
            frame::DATA,
            flag_if(frame::END_STREAM, stream.has_sent_all),
            id,
            &stream.unsent[..length],
        );
        self.has_data |= length > 0;
        stream.unsent.advance(length);
        if stream.unsent.is_empty() {
            // Drop the sent chunk, because even an empty `Bytes` slice keeps the underlying allocation alive.
            stream.unsent = bytes::Bytes::new();
        }
        stream.window -= length as i64;
        self.window -= length as u32;
        length
    }
}

fn flag_if(flag: u8, is_set: bool) -> u8 {
    if is_set { flag } else { 0 }
}
