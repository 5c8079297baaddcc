//! What a client sends on an HTTP/1 connection.
//!
//! Job: [`Reader`] reads heads, and bodies as fast as somebody takes them; [`ClientBody`] is the body of the request
//! under way, for whoever sends it on. Invariants: nothing is read ahead but what came along, and a little more to
//! notice that the client is gone; a client that wants to be told to go on is told when its body is first asked for.
//! Neighbours: `http1` asks for heads and owns the socket's other way, `upload` takes the body, `framing` knows where
//! things end.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::Frame;

use crate::{
    config::document::Limits,
    proxy::{
        exchange::stream::ClientStream,
        framing::{
            http2::frame::PREFACE,
            request::{RequestFraming, RequestHead},
        },
        net::{io::Io, socket::Watch},
        worker::{buffers::Buffers, error::ProxyError},
    },
};

/// What is read of a client whose request is under way, to notice that it is gone.
const AHEAD_MAX: usize = 4 << 10;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The reading side of a client's connection.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) io: Io,
    buffers: Rc<Buffers>,
    input: RefCell<Input>,
    /// What is still to be said of [`CONTINUE`].
    go_on: Cell<&'static [u8]>,
    /// Nothing of the connection was understood yet.
    is_new: Cell<bool>,
    /// The body's reader waits for the socket, and is woken by whatever comes.
    is_listening: Cell<bool>,
}

#[derive(Debug)]
struct Input {
    framing: RequestFraming,
    /// Was read, and belongs to nothing that was given back.
    read: Bytes,
}

/// A request's body as its client sends it.
#[derive(Debug)]
pub(crate) enum ClientBody {
    Http1(Rc<Reader>),
    Http2(Rc<ClientStream>),
}

// === impl Reader ===

impl Reader {
    pub(crate) fn new(io: Io, buffers: Rc<Buffers>, limits: Arc<Limits>) -> Self {
        let input = Input { framing: RequestFraming::new(limits), read: Bytes::new() };
        Self {
            io,
            buffers,
            input: RefCell::new(input),
            go_on: Cell::new(b""),
            is_new: Cell::new(true),
            is_listening: Cell::new(false),
        }
    }

    /// The next request's head. None: the client has ended, or speaks HTTP/2.
    pub(crate) fn poll_head(&self, cx: &mut Context<'_>) -> Poll<Result<Option<RequestHead>, ProxyError>> {
        loop {
            let mut input = self.input.borrow_mut();
            let Input { framing, read } = &mut *input;
            if self.is_new.get() && !read.is_empty() {
                let length = read.len().min(PREFACE.len());
                if read[..length] != PREFACE[..length] {
                    self.is_new.set(false);
                } else if length == PREFACE.len() {
                    return Poll::Ready(Ok(None));
                } else {
                    let mut more = Bytes::new();
                    if !matches!(ready!(self.poll_read(cx, &mut more, usize::MAX)), Ok(1..)) {
                        return Poll::Ready(Ok(None));
                    }
                    *read = [&**read, &*more].concat().into();
                    continue;
                }
            }
            if !read.is_empty()
                && let Some(head) = framing.next_head(read)?
            {
                self.go_on.set(if head.expects_continue && !framing.has_ended() { CONTINUE } else { b"" });
                return Poll::Ready(Ok(Some(head)));
            }
            if !matches!(ready!(self.poll_read(cx, read, usize::MAX)), Ok(1..)) {
                return Poll::Ready(Ok(None));
            }
        }
    }

    /// Whether the connection began as one of HTTP/2.
    pub(crate) fn speaks_http2(&self) -> bool {
        self.is_new.get() && self.input.borrow().read.starts_with(PREFACE)
    }

    /// Whether a head has begun and not ended.
    pub(crate) fn in_head(&self) -> bool {
        let input = self.input.borrow();
        input.framing.in_head() || (self.is_new.get() && !input.read.is_empty())
    }

    /// Passes over what is here of a body that nobody takes; whether that was all of it.
    pub(crate) fn skip_body(&self) -> bool {
        let mut input = self.input.borrow_mut();
        let Input { framing, read } = &mut *input;
        while !framing.has_ended() && matches!(framing.next_of_body(read), Ok(Some(_))) {}
        framing.has_ended()
    }

    /// Whether the client has sent, or will send, what nobody reads.
    pub(crate) fn has_more(&self) -> bool {
        let input = self.input.borrow();
        !input.framing.has_ended() || input.framing.in_head() || !input.read.is_empty()
    }

    /// Whether the client has left while somebody works for it. It is asked after that work had its turn, which may have
    /// waited for the client itself.
    pub(crate) fn poll_left(&self, cx: &mut Context<'_>, watch: &mut Watch<'_>) -> bool {
        if self.is_listening.replace(false) {
            return false;
        }
        let mut input = self.input.borrow_mut();
        let Input { framing, read } = &mut *input;
        if framing.has_ended() && read.is_empty() {
            match self.poll_read(cx, read, AHEAD_MAX) {
                Poll::Pending => return false,
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(_) => return true,
            }
        }
        watch.gone(cx).is_some()
    }

    /// What must leave before anything else does: half of a word was said.
    pub(crate) fn take_unsaid(&self) -> &'static [u8] {
        let left = self.go_on.replace(b"");
        if left.len() < CONTINUE.len() || self.io.is_writing() { left } else { b"" }
    }

    /// The socket, and what was read of it and belongs to no request.
    pub(crate) fn into_parts(self) -> (Io, Bytes) {
        (self.io, self.input.into_inner().read)
    }

    fn poll_read(&self, cx: &mut Context<'_>, read: &mut Bytes, bytes_max: usize) -> Poll<io::Result<usize>> {
        self.buffers.poll_read(&self.io, cx, read, bytes_max)
    }

    /// The next piece of the body under way, none at its end.
    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        const BROKEN: ProxyError = ProxyError::Malformed("the request body is broken or ended early");
        if ready!(self.poll_go_on(cx)).is_err() {
            return Poll::Ready(Some(Err(BROKEN)));
        }
        let mut input = self.input.borrow_mut();
        let Input { framing, read } = &mut *input;
        loop {
            match framing.next_of_body(read) {
                Ok(None) if !framing.has_ended() => {}
                part => return Poll::Ready(part.transpose()),
            }
            let more = self.poll_read(cx, read, usize::MAX);
            self.is_listening.set(more.is_pending());
            if !matches!(ready!(more), Ok(1..)) {
                return Poll::Ready(Some(Err(BROKEN)));
            }
        }
    }

    fn poll_go_on(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.go_on.get().is_empty() {
            let written = ready!(self.io.poll_write(cx, self.go_on.get()))?;
            self.go_on.set(&self.go_on.get()[written..]);
        }
        Poll::Ready(Ok(()))
    }
}

// === impl ClientBody ===

impl ClientBody {
    /// The body of the request whose head came last; none: it has no body.
    pub(crate) fn of(reader: &Rc<Reader>) -> Option<Self> {
        (!reader.input.borrow().framing.has_ended()).then(|| Self::Http1(Rc::clone(reader)))
    }

    /// The body of a stream's request; none: it has no body.
    pub(crate) fn of_stream(stream: &Rc<ClientStream>) -> Option<Self> {
        (!stream.has_ended()).then(|| Self::Http2(Rc::clone(stream)))
    }

    /// The next piece, none at the end.
    pub(crate) fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        match self {
            Self::Http1(reader) => reader.poll_frame(cx),
            Self::Http2(stream) => stream.poll_frame(cx),
        }
    }

    /// How long what is still to come is, where that is known.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Self::Http1(reader) => reader.input.borrow().framing.data_left(),
            Self::Http2(stream) => stream.length(),
        }
    }

    /// Whether all of it was given back.
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            Self::Http1(reader) => reader.input.borrow().framing.has_ended(),
            Self::Http2(stream) => stream.has_ended(),
        }
    }
}
