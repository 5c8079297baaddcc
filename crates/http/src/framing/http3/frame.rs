//! HTTP/3 frames (RFC 9114, section 7) and error codes.

use bytes::{Buf, Bytes};
use quinn_proto::{VarInt, coding::Codec};

/// The type of a DATA frame.
pub const DATA: u64 = 0x00;
pub(crate) const HEADERS: u64 = 0x01;
pub(super) const CANCEL_PUSH: u64 = 0x03;
pub(super) const SETTINGS: u64 = 0x04;
pub(super) const GOAWAY: u64 = 0x07;
pub(super) const MAX_PUSH_ID: u64 = 0x0d;

/// The error codes of HTTP/3 and QPACK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// A graceful end.
    NoError = 0x100,
    /// The gateway or the service failed.
    Internal = 0x102,
    /// The peer opened a stream that it may not open.
    StreamCreation = 0x103,
    /// A control or QPACK stream was closed.
    ClosedCriticalStream = 0x104,
    /// A frame is not allowed on this stream, or at this point.
    FrameUnexpected = 0x105,
    /// A frame is malformed.
    Frame = 0x106,
    /// The peer causes excessive load.
    ExcessiveLoad = 0x107,
    /// A stream id or push id is used incorrectly.
    Id = 0x108,
    /// A SETTINGS frame is invalid.
    Settings = 0x109,
    /// The control stream does not begin with SETTINGS.
    MissingSettings = 0x10a,
    /// The request was not processed, so it may be retried.
    RequestRejected = 0x10b,
    /// The stream ended before the request was complete.
    RequestIncomplete = 0x10d,
    /// A header block cannot be decoded.
    Decompression = 0x200,
    /// An instruction on the QPACK encoder stream is invalid.
    EncoderStream = 0x201,
}

impl From<Code> for VarInt {
    fn from(code: Code) -> Self {
        Self::from_u32(code as u32)
    }
}

/// Parses a variable-length integer (RFC 9000, section 16) that may arrive in several chunks.
#[derive(Debug, Default)]
pub(super) struct IntegerParser {
    value: u64,
    missing_bytes: u8,
}

/// Splits a stream into frames without buffering them.
#[derive(Debug, Default)]
pub(super) struct FrameParser {
    integer: IntegerParser,
    kind: Option<u64>,
    /// The unread length of the current frame's payload, or `None` within a frame header.
    payload_left: Option<u64>,
}

/// Each frame yields one `Header` and at least one `Payload`, which may be empty.
pub(super) enum FramePart {
    Header { kind: u64, length: u64 },
    Payload { kind: u64, bytes: Bytes, is_last: bool },
}

/// Returns whether RFC 9114 defines or forbids the frame type. Frames of all other types must be ignored.
pub(super) fn is_assigned(kind: u64) -> bool {
    matches!(kind, 0x00..=0x09 | MAX_PUSH_ID)
}

pub(super) fn write_integer(out: &mut Vec<u8>, value: u64) {
    VarInt::from_u64(value).unwrap_or(VarInt::MAX).encode(out);
}

/// Writes the header of a frame whose payload has `length` bytes.
pub fn write_header(out: &mut Vec<u8>, kind: u64, length: usize) {
    write_integer(out, kind);
    write_integer(out, length as u64);
}

impl IntegerParser {
    /// Returns `None` if `input` ends before the integer does.
    pub(super) fn parse(&mut self, input: &mut impl Buf) -> Option<u64> {
        loop {
            let byte = input.try_get_u8().ok()?;
            (self.value, self.missing_bytes) = match self.missing_bytes {
                0 => (u64::from(byte & 0x3f), (1 << (byte >> 6)) - 1),
                missing => (self.value << 8 | u64::from(byte), missing - 1),
            };
            if self.missing_bytes == 0 {
                return Some(self.value);
            }
        }
    }
}

impl FrameParser {
    /// Returns `None` once `input` is used up.
    pub(super) fn next(&mut self, input: &mut Bytes) -> Option<FramePart> {
        let kind = match self.kind {
            Some(kind) => kind,
            None => *self.kind.insert(self.integer.parse(input)?),
        };
        let Some(left) = &mut self.payload_left else {
            let length = *self.payload_left.insert(self.integer.parse(input)?);
            return Some(FramePart::Header { kind, length });
        };
        if *left > 0 && input.is_empty() {
            return None;
        }
        let bytes = input.split_to((*left).min(input.len() as u64) as usize);
        *left -= bytes.len() as u64;
        let is_last = *left == 0;
        if is_last {
            *self = Self::default();
        }
        Some(FramePart::Payload { kind, bytes, is_last })
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.kind.is_none() && self.integer.missing_bytes == 0
    }
}
