//! An HTTP/1 message on its way out.
//!
//! Job: [`Sending`] writes a head and then a body in pieces, framed as the head says, with as few system calls as the
//! pieces allow: a head leaves with the first piece, a last chunk with the end. Invariants: one piece of the body is
//! held at a time, so a body is read no faster than the receiver takes it. Neighbours: `connection` sends requests with
//! it, `http1` responses.

use std::{
    io::{IoSlice, Write},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, header};
use http_body::Body;

use crate::proxy::{
    net::{io::Io, socket},
    worker::reuse::SharedBuffer,
};

/// Chunks up to this size are put together, as many as are there and fit.
const SMALL_MAX: usize = 1 << 10;
const TOGETHER_MAX: usize = 3 << 10;
/// Further names in a `Trailer` header are ignored, because a parsed name takes many times the memory of its text.
const ANNOUNCED_TRAILERS_MAX: usize = 64;

/// What is still to be written of a message.
pub(crate) struct Sending<B> {
    head: Option<Rc<[u8]>>,
    body: Option<Box<Framed<B>>>,
    /// How much of what is to be written next (head and piece of the body) is written.
    written: usize,
    has_begun: bool,
    has_progressed: bool,
    is_blocked: bool,
    /// Nothing follows it on its connection.
    pub(crate) ends_connection: bool,
}

/// Where a body's end is to be seen.
#[derive(Debug, Clone)]
pub(crate) enum Framing {
    /// It is as long as its head says, or ends with the connection.
    Plain,
    /// It comes in chunks, and these fields may follow it.
    Chunks(Rc<[HeaderName]>),
}

/// Why a message was not sent whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unsent {
    /// The receiver takes no more.
    Closed,
    /// The body failed.
    Body,
}

/// A body, one piece of it at a time.
struct Framed<B> {
    body: B,
    framing: Framing,
    ended: bool,
    /// It breaks off behind what is to be written.
    failed: bool,
    /// What frames the data before and behind it.
    before: Vec<u8>,
    data: Bytes,
    behind: &'static [u8],
}

/// Writes a field's line. One after the other and not in a loop: two bytes whose number is known take one instruction.
pub(crate) fn write_field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

// === impl Framing ===

impl Framing {
    /// Chunks, and the fields that the head announces may follow them.
    pub(crate) fn chunks(head: &HeaderMap) -> Self {
        let lists = head.get_all(header::TRAILER).iter();
        let names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
        let names = names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok());
        Self::Chunks(names.take(ANNOUNCED_TRAILERS_MAX).collect())
    }
}

// === impl Sending ===

impl<B> Sending<B> {
    pub(crate) fn nothing() -> Self {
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

    /// A head, and the body that follows it.
    pub(crate) fn new(head: Rc<[u8]>, body: Option<(B, Framing)>) -> Self {
        let body = body.map(|(body, framing)| {
            Box::new(Framed {
                body,
                framing,
                ended: false,
                failed: false,
                before: Vec::new(),
                data: Bytes::new(),
                behind: b"",
            })
        });
        Self { head: Some(head), body, ..Self::nothing() }
    }

    /// Writes no more of it.
    pub(crate) fn give_up(&mut self) {
        (self.head, self.body) = (None, None);
    }

    /// Whether everything is written.
    pub(crate) fn is_done(&self) -> bool {
        self.head.is_none() && self.body.is_none()
    }

    /// Whether any byte is written.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Whether the receiver took any of it at the last poll.
    pub(crate) fn has_progressed(&self) -> bool {
        self.has_progressed
    }

    /// Whether it is the receiver that everyone waits for.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }
}

impl<B: Body<Data = Bytes> + Unpin> Sending<B> {
    /// Writes what there is of the message; ready when all of it is written. Small pieces are put together in `scratch`.
    pub(crate) fn poll(
        &mut self,
        io: &Io,
        cx: &mut Context<'_>,
        scratch: &SharedBuffer,
    ) -> Poll<Result<(), Unsent>> {
        (self.is_blocked, self.has_progressed) = (false, false);
        while !self.is_done() {
            if let Some(body) = &mut self.body {
                body.fill(cx)?;
            }
            let (before, data, behind) = match &self.body {
                Some(body) => (&*body.before, &*body.data, body.behind),
                None => (&[][..], &[][..], &[][..]),
            };
            let pieces = [self.head.as_deref().unwrap_or_default(), before, data, behind];
            let total: usize = pieces.iter().map(|piece| piece.len()).sum();
            if total == 0 {
                if self.body.as_ref().is_some_and(|body| !body.ended) {
                    return Poll::Pending;
                }
                self.body = None;
                break;
            }
            let pieces = unwritten(pieces, self.written);
            let is_last =
                self.ends_connection && self.body.as_ref().is_none_or(|body| body.ended && !body.failed);
            let written = match io {
                Io::Tcp(tcp) if is_last => socket::poll_write_last(tcp, cx, &pieces, scratch),
                _ => io.poll_write_pieces(cx, &pieces, scratch),
            };
            self.is_blocked = written.is_pending();
            self.has_progressed |= self.is_blocked && io.has_moved();
            let taken = ready!(written).map_err(|_| Unsent::Closed)?;
            self.has_progressed |= taken > 0;
            self.has_begun |= taken > 0;
            self.written += taken;
            if self.written == total {
                self.written = 0;
                self.head = None;
                self.body = self.body.take().and_then(Framed::next);
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// What of `pieces` comes after the first `written` bytes.
fn unwritten(pieces: [&[u8]; 4], written: usize) -> [IoSlice<'_>; 4] {
    let mut left = written;
    pieces.map(|piece| {
        let skipped = left.min(piece.len());
        left -= skipped;
        IoSlice::new(&piece[skipped..])
    })
}

// === impl Framed ===

impl<B: Body<Data = Bytes> + Unpin> Framed<B> {
    /// Fetches the next piece if none is waiting and there is one.
    fn fill(&mut self, cx: &mut Context<'_>) -> Result<(), Unsent> {
        if !self.data.is_empty() || !self.before.is_empty() {
            return Ok(());
        }
        if self.failed {
            return Err(Unsent::Body);
        }
        while !self.ended && self.data.is_empty() && self.before.len() < TOGETHER_MAX {
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else { break };
            let frame = match frame.transpose() {
                Ok(frame) => frame,
                Err(_) if self.before.is_empty() => return Err(Unsent::Body),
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
                    write!(self.before, "{:x}\r\n", data.len()).map_err(|_| Unsent::Body)?;
                    if data.len() <= SMALL_MAX && !self.ended {
                        self.before.extend_from_slice(&data);
                        self.before.extend_from_slice(b"\r\n");
                        continue;
                    }
                    self.data = data;
                    self.behind = if self.ended { b"\r\n0\r\n\r\n" } else { b"\r\n" };
                    continue;
                }
                Some(Ok(_)) if !self.ended => continue,
                Some(Ok(_)) | None => None,
                Some(Err(frame)) => frame.into_trailers().ok(),
            };
            self.ended = true;
            self.before.extend_from_slice(b"0\r\n");
            for (name, value) in trailers.iter().flatten().filter(|(name, _)| announced.contains(name)) {
                write_field(&mut self.before, name.as_str(), value.as_bytes());
            }
            self.behind = b"\r\n";
        }
        Ok(())
    }

    /// The piece is written: what remains, if any.
    fn next(mut self: Box<Self>) -> Option<Box<Self>> {
        self.before.clear();
        (self.data, self.behind) = (Bytes::new(), b"");
        (!self.ended).then_some(self)
    }
}
