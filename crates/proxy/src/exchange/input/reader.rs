//! Reads request heads and bodies from an HTTP/1 connection.
//!
//! A body is read only as fast as it is consumed. `100 Continue` is sent when the body is first polled.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use gogate_config::document::Limits;
use gogate_http::{
    framing::{
        http2::frame::PREFACE,
        request::{RequestFraming, RequestHead},
    },
    net::{io::Io, socket::DisconnectWatch},
    worker::{buffers::Buffers, error::ProxyError},
};
use http_body::Frame;

use super::{http3_request::Http3Request, stream::ClientStream};

/// Maximum number of bytes to read ahead during a request, in order to detect a disconnect.
const READ_AHEAD_BYTES_MAX: usize = 4 << 10;

const CONTINUE_RESPONSE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The reading side of a client's connection.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) io: Io,
    buffers: Rc<Buffers>,
    input: RefCell<ParserInput>,
    /// The bytes of the `100 Continue` response that have not been written yet.
    continue_unsent: Cell<&'static [u8]>,
    /// Whether the bytes so far could still be the HTTP/2 connection preface.
    may_be_http2: Cell<bool>,
    /// Whether the body's consumer is waiting on the socket, and so will notice a disconnect itself.
    is_body_waiting: Cell<bool>,
}

#[derive(Debug)]
struct ParserInput {
    framing: RequestFraming,
    /// Bytes that have been read but not parsed yet.
    read: Bytes,
}

/// A request's body as its client sends it.
#[derive(Debug, Clone)]
pub(crate) enum ClientBody {
    Http1(Rc<Reader>),
    Http2(Rc<ClientStream>),
    Http3(Rc<RefCell<Http3Request>>),
}

impl Reader {
    pub(crate) fn new(io: Io, buffers: Rc<Buffers>, limits: Arc<Limits>) -> Self {
        let input = ParserInput { framing: RequestFraming::new(limits), read: Bytes::new() };
        Self {
            io,
            buffers,
            input: RefCell::new(input),
            continue_unsent: Cell::new(b""),
            may_be_http2: Cell::new(true),
            is_body_waiting: Cell::new(false),
        }
    }

    /// Polls for the next request head. Returns `None` if the client has closed the connection or speaks
    /// HTTP/2.
    pub(crate) fn poll_head(&self, cx: &mut Context<'_>) -> Poll<Result<Option<RequestHead>, ProxyError>> {
        loop {
            let mut input = self.input.borrow_mut();
            let ParserInput { framing, read } = &mut *input;
            if self.may_be_http2.get() && !read.is_empty() {
                let length = read.len().min(PREFACE.len());
                if read[..length] != PREFACE[..length] {
                    self.may_be_http2.set(false);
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
                self.continue_unsent.set(if head.expects_continue && !framing.has_ended() {
                    CONTINUE_RESPONSE
                } else {
                    b""
                });
                return Poll::Ready(Ok(Some(head)));
            }
            if !matches!(ready!(self.poll_read(cx, read, usize::MAX)), Ok(1..)) {
                return Poll::Ready(Ok(None));
            }
        }
    }

    /// Returns whether the connection began with the HTTP/2 preface.
    pub(crate) fn speaks_http2(&self) -> bool {
        self.may_be_http2.get() && self.input.borrow().read.starts_with(PREFACE)
    }

    /// Returns whether a request head has been received in part.
    pub(crate) fn has_partial_head(&self) -> bool {
        let input = self.input.borrow();
        input.framing.in_head() || (self.may_be_http2.get() && !input.read.is_empty())
    }

    /// Discards the buffered part of an unread body. Returns whether the body has ended.
    pub(crate) fn skip_body(&self) -> bool {
        let mut input = self.input.borrow_mut();
        let ParserInput { framing, read } = &mut *input;
        while !framing.has_ended() && matches!(framing.next_body_frame(read), Ok(Some(_))) {}
        framing.has_ended()
    }

    /// Returns whether there is unread input, or an incomplete request of which more will arrive.
    pub(crate) fn has_pending_input(&self) -> bool {
        let input = self.input.borrow();
        !input.framing.has_ended() || input.framing.in_head() || !input.read.is_empty()
    }

    /// Returns whether the client has disconnected. Call this after polling the request, which may itself be
    /// waiting on the socket.
    pub(crate) fn poll_disconnected(&self, cx: &mut Context<'_>, watch: &mut DisconnectWatch<'_>) -> bool {
        if self.is_body_waiting.replace(false) {
            return false;
        }
        let mut input = self.input.borrow_mut();
        let ParserInput { framing, read } = &mut *input;
        if framing.has_ended() && read.is_empty() {
            match self.poll_read(cx, read, READ_AHEAD_BYTES_MAX) {
                Poll::Pending => return false,
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(_) => return true,
            }
        }
        watch.poll_disconnect(cx).is_some()
    }

    /// Takes the rest of a partly written `100 Continue`, which must be sent before the response.
    pub(crate) fn take_unsent_100_continue(&self) -> &'static [u8] {
        let left = self.continue_unsent.replace(b"");
        if left.len() < CONTINUE_RESPONSE.len() || self.io.is_writing() { left } else { b"" }
    }

    /// Returns the connection and the bytes that were read beyond the last request.
    pub(crate) fn into_parts(self) -> (Io, Bytes) {
        (self.io, self.input.into_inner().read)
    }

    fn poll_read(&self, cx: &mut Context<'_>, read: &mut Bytes, bytes_max: usize) -> Poll<io::Result<usize>> {
        self.buffers.poll_read(&self.io, cx, read, bytes_max)
    }

    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        if ready!(self.poll_send_100_continue(cx)).is_err() {
            return Poll::Ready(Some(Err(ProxyError::BROKEN_REQUEST_BODY)));
        }
        let mut input = self.input.borrow_mut();
        let ParserInput { framing, read } = &mut *input;
        loop {
            match framing.next_body_frame(read) {
                Ok(None) if !framing.has_ended() => {}
                part => return Poll::Ready(part.transpose()),
            }
            let more = self.poll_read(cx, read, usize::MAX);
            self.is_body_waiting.set(more.is_pending());
            if !matches!(ready!(more), Ok(1..)) {
                return Poll::Ready(Some(Err(ProxyError::BROKEN_REQUEST_BODY)));
            }
        }
    }

    fn poll_send_100_continue(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.continue_unsent.get().is_empty() {
            let written = ready!(self.io.poll_write(cx, self.continue_unsent.get()))?;
            self.continue_unsent.set(&self.continue_unsent.get()[written..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl ClientBody {
    /// Returns the body of the current HTTP/1 request, if it has one.
    pub(crate) fn from_http1_reader(reader: &Rc<Reader>) -> Option<Self> {
        (!reader.input.borrow().framing.has_ended()).then(|| Self::Http1(Rc::clone(reader)))
    }

    /// Returns the body of an HTTP/2 request, if it has one.
    pub(crate) fn from_http2_stream(stream: &Rc<ClientStream>) -> Option<Self> {
        (!stream.has_ended()).then(|| Self::Http2(Rc::clone(stream)))
    }

    pub(crate) fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        match self {
            Self::Http1(reader) => reader.poll_frame(cx),
            Self::Http2(stream) => stream.poll_frame(cx),
            Self::Http3(request) => request.borrow_mut().poll_frame(cx),
        }
    }

    /// Returns the number of remaining body bytes, if it is known.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Self::Http1(reader) => reader.input.borrow().framing.data_left(),
            Self::Http2(stream) => stream.length(),
            Self::Http3(request) => request.borrow().length(),
        }
    }

    /// Returns whether the whole body has been consumed.
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            Self::Http1(reader) => reader.input.borrow().framing.has_ended(),
            Self::Http2(stream) => stream.has_ended(),
            Self::Http3(request) => request.borrow().has_ended(),
        }
    }
}
