//! Parses and serializes HTTP/2 frames (RFC 9113, sections 4 and 6).
//!
//! `parse_frame` validates each frame in isolation. Checks that depend on the connection state are in `receive`.

/// The client connection preface (RFC 9113, section 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) const FRAME_HEADER_BYTES: usize = 9;
/// Maximum frame payload in both directions. Every HTTP/2 implementation must accept this size.
pub(super) const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The protocol's initial size of a flow-control window.
pub(super) const DEFAULT_WINDOW_BYTES: u32 = 65_535;
/// The largest window size and the largest stream id.
pub(super) const U31_MAX: u32 = u32::MAX >> 1;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

pub(super) const END_STREAM: u8 = 0x1;
pub(super) const ACK: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const HAS_PRIORITY: u8 = 0x20;

pub(super) const HEADER_TABLE_SIZE: u16 = 1;
pub(super) const ENABLE_PUSH: u16 = 2;
pub(super) const MAX_CONCURRENT_STREAMS: u16 = 3;
pub(super) const INITIAL_WINDOW_SIZE: u16 = 4;
pub(super) const MAX_FRAME_SIZE: u16 = 5;
pub(super) const MAX_HEADER_LIST_SIZE: u16 = 6;
/// The setting that enables WebSockets over HTTP/2 (RFC 8441, section 3).
pub(super) const ENABLE_CONNECT_PROTOCOL: u16 = 8;

/// The error code in RST_STREAM and GOAWAY (RFC 9113, section 7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// A graceful end.
    NoError = 0,
    /// The peer violated the protocol.
    Protocol = 1,
    /// The gateway or the service failed.
    Internal = 2,
    /// The peer exceeded a flow control window.
    FlowControl = 3,
    /// A frame arrived for a stream that was already half-closed.
    StreamClosed = 5,
    /// A frame has an invalid size.
    FrameSize = 6,
    /// The stream was not processed, so its request may be retried.
    RefusedStream = 7,
    /// The stream is no longer needed.
    Cancel = 8,
    /// A header block cannot be decoded.
    Compression = 9,
    /// The peer causes excessive load.
    EnhanceYourCalm = 11,
}

/// A parsed frame received from a client.
#[derive(Debug)]
pub(super) enum Frame<'a> {
    /// A DATA frame. `length` is the flow-controlled size, which includes padding.
    Data {
        id: u32,
        data: &'a [u8],
        length: u32,
        is_last: bool,
    },
    Headers {
        start: HeaderBlockStart,
        piece: &'a [u8],
        is_whole: bool,
    },
    Continuation {
        id: u32,
        piece: &'a [u8],
        is_whole: bool,
    },
    Priority {
        id: u32,
        depends_on_itself: bool,
    },
    Reset {
        id: u32,
    },
    Settings(&'a [[u8; 6]]),
    SettingsAck,
    Ping {
        payload: &'a [u8],
        is_ack: bool,
    },
    GoAway,
    WindowUpdate {
        id: u32,
        increment: u32,
    },
    /// An extension frame, which is ignored.
    Unknown,
}

/// The stream id and flags of the HEADERS frame that starts a header block.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeaderBlockStart {
    pub(super) id: u32,
    /// Whether END_STREAM is set.
    pub(super) is_last: bool,
    pub(super) depends_on_itself: bool,
}

/// Returns the total length of the frame that starts with `begin`, or the header size if the length field is
/// incomplete.
pub(super) fn total_frame_length(begin: &[u8]) -> Result<usize, Code> {
    let [high, middle, low, ..] = *begin else { return Ok(FRAME_HEADER_BYTES) };
    let payload = u32::from_be_bytes([0, high, middle, low]) as usize;
    if payload > PAYLOAD_BYTES_MAX { Err(Code::FrameSize) } else { Ok(FRAME_HEADER_BYTES + payload) }
}

pub(super) fn parse_frame(frame: &[u8]) -> Result<Frame<'_>, Code> {
    let (&[_, _, _, kind, flags, id @ ..], payload) =
        frame.split_first_chunk::<FRAME_HEADER_BYTES>().ok_or(Code::FrameSize)?;
    let (id, has) = (read_u31(id), |flag: u8| flags & flag != 0);
    let depends_on_itself = |fields: &[u8]| fields.first_chunk().is_some_and(|other| read_u31(*other) == id);
    Ok(match (kind, id, payload) {
        (DATA, 1.., _) => {
            let (_, data) = strip_padding(payload, has(PADDED), 0)?;
            Frame::Data { id, data, length: payload.len() as u32, is_last: has(END_STREAM) }
        }
        (HEADERS, 1.., _) => {
            let (priority, piece) =
                strip_padding(payload, has(PADDED), if has(HAS_PRIORITY) { 5 } else { 0 })?;
            let start = HeaderBlockStart {
                id,
                is_last: has(END_STREAM),
                depends_on_itself: depends_on_itself(priority),
            };
            Frame::Headers { start, piece, is_whole: has(END_HEADERS) }
        }
        (CONTINUATION, 1.., _) => Frame::Continuation { id, piece: payload, is_whole: has(END_HEADERS) },
        (PRIORITY, 1.., [_, _, _, _, _]) => {
            Frame::Priority { id, depends_on_itself: depends_on_itself(payload) }
        }
        (RST_STREAM, 1.., [_, _, _, _]) => Frame::Reset { id },
        (SETTINGS, 0, []) if has(ACK) => Frame::SettingsAck,
        (SETTINGS, 0, _) if !has(ACK) && payload.len() % 6 == 0 => Frame::Settings(payload.as_chunks().0),
        (PING, 0, _) if payload.len() == 8 => Frame::Ping { payload, is_ack: has(ACK) },
        (GOAWAY, 0, _) if payload.len() >= 8 => Frame::GoAway,
        (WINDOW_UPDATE, _, &[a, b, c, d]) => Frame::WindowUpdate { id, increment: read_u31([a, b, c, d]) },
        (PRIORITY | RST_STREAM, 1.., _) | (SETTINGS | PING | GOAWAY, 0, _) | (WINDOW_UPDATE, ..) => {
            return Err(Code::FrameSize);
        }
        // Reject a standard frame whose stream id is invalid for its type. Also reject PUSH_PROMISE, which
        // only servers may send.
        (..=CONTINUATION, ..) => return Err(Code::Protocol),
        _ => Frame::Unknown,
    })
}

/// Removes the padding from a frame payload. Returns the first `fixed` bytes, such as the priority fields of
/// HEADERS, and the remaining content.
fn strip_padding(mut payload: &[u8], is_padded: bool, fixed: usize) -> Result<(&[u8], &[u8]), Code> {
    let padding = if is_padded { *payload.split_off_first().ok_or(Code::FrameSize)? } else { 0 };
    let (fields, rest) = payload.split_at_checked(fixed).ok_or(Code::FrameSize)?;
    Ok((fields, &rest[..rest.len().checked_sub(padding.into()).ok_or(Code::Protocol)?]))
}

/// Decodes a 31-bit integer, ignoring the reserved top bit.
fn read_u31(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & U31_MAX
}

/// Encodes a frame header. `length` must not exceed [`PAYLOAD_BYTES_MAX`].
pub(super) fn encode_frame_header(kind: u8, flags: u8, id: u32, length: usize) -> [u8; FRAME_HEADER_BYTES] {
    let ([high, low], [a, b, c, d]) = ((length as u16).to_be_bytes(), id.to_be_bytes());
    [0, high, low, kind, flags, a, b, c, d]
}

pub(super) fn write(out: &mut Vec<u8>, kind: u8, flags: u8, id: u32, payload: &[u8]) {
    out.extend_from_slice(&encode_frame_header(kind, flags, id, payload.len()));
    out.extend_from_slice(payload);
}
