//! Writes HTTP/1 requests and responses.
//!
//! To save system calls, [`MessageWriter`] writes the head together with the first body chunk, and the last chunk
//! together with the terminator. It holds one chunk at a time, so a body is read no faster than the receiver
//! accepts it.

use std::{
    io::IoSlice,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, header};
use http_body::Body;

use crate::{
    net::{io::Io, socket},
    worker::reuse::SharedBuffer,
};

/// Body chunks up to this size are coalesced into one write.
const COALESCIBLE_CHUNK_BYTES_MAX: usize = 1 << 10;
const COALESCED_BYTES_MAX: usize = 3 << 10;
/// Maximum number of names parsed from a `Trailer` header. The rest are ignored, because a parsed name takes
/// many times the memory of its text.
const ANNOUNCED_TRAILERS_MAX: usize = 64;

/// Writes one HTTP/1 request or response to a connection, across as many polls as needed.
pub struct MessageWriter<B> {
    head: Option<Rc<[u8]>>,
    body: Option<Box<BodyEncoder<B>>>,
    /// How many bytes of the current write (the head and one body chunk) the socket has accepted.
    written: usize,
    has_begun: bool,
    has_progressed: bool,
    is_blocked: bool,
    /// Whether this is the last message on its connection.
    pub ends_connection: bool,
}

/// The encoding of an outgoing HTTP/1 body.
#[derive(Debug, Clone)]
pub enum Framing {
    /// The body is delimited by Content-Length or by closing the connection.
    Plain,
    /// Chunked encoding, with the names of the permitted trailers.
    Chunks(Rc<[HeaderName]>),
}

/// The reason why a message could not be sent completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendError {
    /// Writing to the connection failed.
    Closed,
    /// Reading the body from its source failed.
    Body,
}

/// Encodes a body, one chunk at a time.
struct BodyEncoder<B> {
    body: B,
    framing: Framing,
    ended: bool,
    /// Whether the body source has failed. The error is reported after the buffered bytes are written.
    failed: bool,
    /// The bytes to write before `data`: chunk sizes, coalesced small chunks and trailers.
    prefix: Vec<u8>,
    data: Bytes,
    suffix: &'static [u8],
}

/// Appends `name: value` and CRLF to `out`. It uses four calls instead of a loop, so that each constant is
/// copied with one instruction.
pub fn write_field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// Appends the line that begins a chunk. It avoids `write!`, which is slow for a stream of many small events.
fn write_chunk_size(out: &mut Vec<u8>, size: usize) {
    let digits = (0..=(size | 1).ilog2() / 4).rev();
    out.extend(digits.map(|position| b"0123456789abcdef"[size >> (4 * position) & 0xf]));
    out.extend_from_slice(b"\r\n");
}

impl Framing {
    /// Returns chunked framing that permits the trailers named in the `Trailer` header.
    pub fn chunks(head: &HeaderMap) -> Self {
        let lists = head.get_all(header::TRAILER).iter();
        let names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
        let names = names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok());
        Self::Chunks(names.take(ANNOUNCED_TRAILERS_MAX).collect())
    }
}

impl<B> MessageWriter<B> {
    /// Returns a writer that has nothing to write.
    pub fn empty() -> Self {
        Self {
            head: None,
            body: None,
            written: 0,
            has_begun: false,
            has_progressed: false,
            is_blocked: false,
            ends_connection: false,
        }
    }

    /// Creates a writer for an encoded head and an optional body.
    pub fn new(head: Rc<[u8]>, body: Option<(B, Framing)>) -> Self {
        let body = body.map(|(body, framing)| {
            Box::new(BodyEncoder {
                body,
                framing,
                ended: false,
                failed: false,
                prefix: Vec::new(),
                data: Bytes::new(),
                suffix: b"",
            })
        });
        Self { head: Some(head), body, ..Self::empty() }
    }

    /// Discards the rest of the message.
    pub fn discard_unsent(&mut self) {
        (self.head, self.body) = (None, None);
    }

    /// Returns whether the whole message has been written.
    pub fn is_done(&self) -> bool {
        self.head.is_none() && self.body.is_none()
    }

    /// Returns whether any byte has been written.
    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Returns whether the last poll wrote any bytes.
    pub fn has_progressed(&self) -> bool {
        self.has_progressed
    }

    /// Returns whether the last poll was blocked by the receiver, and not by the body source.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }
}

impl<B: Body<Data = Bytes> + Unpin> MessageWriter<B> {
    /// Writes as much as possible, and is ready when the message is complete. Small slices are joined in
    /// `scratch`.
    pub fn poll(
        &mut self,
        io: &Io,
        cx: &mut Context<'_>,
        scratch: &SharedBuffer,
    ) -> Poll<Result<(), SendError>> {
        (self.is_blocked, self.has_progressed) = (false, false);
        while !self.is_done() {
            if let Some(body) = &mut self.body {
                body.load_next_chunk(cx)?;
            }
            let (prefix, data, suffix) = match &self.body {
                Some(body) => (&*body.prefix, &*body.data, body.suffix),
                None => (&[][..], &[][..], &[][..]),
            };
            let pieces = [self.head.as_deref().unwrap_or_default(), prefix, data, suffix];
            let total: usize = pieces.iter().map(|piece| piece.len()).sum();
            if total == 0 {
                if self.body.as_ref().is_some_and(|body| !body.ended) {
                    return Poll::Pending;
                }
                self.body = None;
                break;
            }
            let pieces = skip_written_bytes(pieces, self.written);
            let is_last =
                self.ends_connection && self.body.as_ref().is_none_or(|body| body.ended && !body.failed);
            let written = match io {
                Io::Tcp(tcp) if is_last => socket::poll_write_last(tcp, cx, &pieces, scratch),
                _ => io.poll_write_vectored(cx, &pieces, scratch),
            };
            self.is_blocked = written.is_pending();
            self.has_progressed |= self.is_blocked && io.made_progress();
            let taken = ready!(written).map_err(|_| SendError::Closed)?;
            self.has_progressed |= taken > 0;
            self.has_begun |= taken > 0;
            self.written += taken;
            if self.written == total {
                self.written = 0;
                self.head = None;
                self.body = self.body.take().and_then(BodyEncoder::finish_chunk);
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Returns `pieces` without their first `written` bytes.
fn skip_written_bytes(pieces: [&[u8]; 4], written: usize) -> [IoSlice<'_>; 4] {
    let mut left = written;
    pieces.map(|piece| {
        let skipped = left.min(piece.len());
        left -= skipped;
        IoSlice::new(&piece[skipped..])
    })
}

impl<B: Body<Data = Bytes> + Unpin> BodyEncoder<B> {
    /// Polls the body for the next chunk, unless a chunk is still pending.
    fn load_next_chunk(&mut self, cx: &mut Context<'_>) -> Result<(), SendError> {
        if !self.data.is_empty() || !self.prefix.is_empty() {
            return Ok(());
        }
        if self.failed {
            return Err(SendError::Body);
        }
        while !self.ended && self.data.is_empty() && self.prefix.len() < COALESCED_BYTES_MAX {
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else { break };
            let frame = match frame.transpose() {
                Ok(frame) => frame,
                Err(_) if self.prefix.is_empty() => return Err(SendError::Body),
                Err(_) => {
                    self.failed = true;
                    break;
                }
            };
            self.ended = frame.is_none() || self.body.is_end_stream();
            let Framing::Chunks(announced) = &self.framing else {
                self.data = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
                continue;
            };
            let trailers = match frame.map(|frame| frame.into_data()) {
                Some(Ok(data)) if !data.is_empty() => {
                    write_chunk_size(&mut self.prefix, data.len());
                    if data.len() <= COALESCIBLE_CHUNK_BYTES_MAX && !self.ended {
                        self.prefix.extend_from_slice(&data);
                        self.prefix.extend_from_slice(b"\r\n");
                        continue;
                    }
                    self.data = data;
                    self.suffix = if self.ended { b"\r\n0\r\n\r\n" } else { b"\r\n" };
                    continue;
                }
                Some(Ok(_)) if !self.ended => continue,
                Some(Ok(_)) | None => None,
                Some(Err(frame)) => frame.into_trailers().ok(),
            };
            self.ended = true;
            self.prefix.extend_from_slice(b"0\r\n");
            for (name, value) in trailers.iter().flatten().filter(|(name, _)| announced.contains(name)) {
                write_field(&mut self.prefix, name.as_str(), value.as_bytes());
            }
            self.suffix = b"\r\n";
        }
        Ok(())
    }

    /// Resets the encoder after a chunk has been written. Returns the encoder, or `None` if the body is
    /// complete.
    fn finish_chunk(mut self: Box<Self>) -> Option<Box<Self>> {
        self.prefix.clear();
        (self.data, self.suffix) = (Bytes::new(), b"");
        (!self.ended).then_some(self)
    }
}
