//! An HTTP/1.1 client connection to an endpoint.
//!
//! The connection has no task of its own; the request that holds it polls it. It owns no buffer while it
//! waits for a response, so that a thousand concurrent requests fit in the CPU caches. A request body is read
//! no faster than the endpoint accepts it.

use std::{
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_http::{
    framing::{
        field_lines::FieldLines,
        line::ParseError,
        response::{ResponseFraming, ResponseKind, ResponsePart},
    },
    head::{
        connection_login,
        headers::{is_read_in_response, keep_alive_timeout},
    },
    memory::{Kind, Reservation},
    net::{
        body_pipe::BodyPipe,
        io::Io,
        sending::{MessageWriter, SendError},
    },
    worker::{buffers::Buffers, reuse::Reusable},
};
use http::Method;
use socket2::SockRef;

use crate::upstream::{
    body::RequestBody,
    outgoing::{OutgoingRequest, ResponseError},
};

/// The estimated memory of a connection, including the registration of its socket.
const STATE_BYTES: usize = 768;

/// An open HTTP/1.1 connection to an endpoint, idle or carrying one request.
pub(crate) struct Http1Connection {
    io: Io,
    buffers: Rc<Buffers>,
    responses: ResponseFraming,
    /// Received bytes that have not been parsed yet.
    read: Bytes,
    request: MessageWriter<RequestBody>,
    /// Whether response headers may be stored as raw lines instead of in the header map.
    keeps_lines: bool,
    pub(crate) lines: Option<FieldLines>,
    /// Whether the endpoint has sent anything since the request began.
    received: bool,
    /// Whether the endpoint has reset the connection instead of closing it.
    pub(super) was_reset: bool,
    /// Whether writing has failed. Reading continues, because the endpoint may have sent an error response.
    write_closed: bool,
    /// Whether the connection has failed or reached EOF.
    is_closed: bool,
    /// Whether connection-based authentication, such as NTLM, binds the connection to one client.
    pub(crate) is_bound_to_client: bool,
    /// Whether the connection has carried an earlier request.
    pub(crate) reused: bool,
    pub(crate) idle_since: Instant,
    /// How long the connection may be idle and still be reused.
    pub(crate) idle_reuse_limit: Duration,
    _memory: Reservation,
}

impl Http1Connection {
    pub(crate) fn new(io: Io, buffers: &Rc<Buffers>) -> Self {
        Self {
            io,
            buffers: Rc::clone(buffers),
            responses: ResponseFraming::default(),
            read: Bytes::new(),
            request: MessageWriter::empty(),
            keeps_lines: false,
            lines: None,
            received: false,
            was_reset: false,
            write_closed: false,
            is_closed: false,
            is_bound_to_client: false,
            reused: false,
            idle_since: Instant::now(),
            idle_reuse_limit: Duration::MAX,
            _memory: Reservation::new(Kind::Connections, STATE_BYTES),
        }
    }

    /// Starts a request. Call this before [`Http1Connection::poll_part`].
    pub(crate) fn begin(&mut self, request: &OutgoingRequest, head: &Rc<[u8]>) {
        let body = (!request.body.is_none()).then(|| (request.body.clone(), request.framing.clone()));
        self.request = MessageWriter::new(Rc::clone(head), body);
        (self.received, self.keeps_lines, self.lines) = (false, request.keeps_lines, None);
        self.is_bound_to_client |= request.authenticates_connection;
        self.responses.begin(if request.method == Method::HEAD {
            ResponseKind::ResponseToHead
        } else {
            ResponseKind::Response
        });
    }

    /// Returns whether any byte of the request has been written.
    pub(crate) fn was_sent(&self) -> bool {
        self.request.has_begun()
    }

    /// Whether the endpoint has sent anything since [`Http1Connection::begin`].
    pub(crate) fn has_received(&self) -> bool {
        self.received
    }

    /// Returns whether the response is complete.
    pub(crate) fn has_ended(&self) -> bool {
        self.responses.has_ended()
    }

    /// Returns the number of remaining response bytes, if known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        self.responses.data_left()
    }

    /// Returns whether the response has a length, and that many bytes have been read.
    pub(crate) fn has_whole_body(&self) -> bool {
        self.data_left().is_some_and(|left| left <= self.read.len() as u64)
    }

    /// Returns whether the whole request has been written.
    pub(crate) fn is_request_complete(&self) -> bool {
        self.request.is_done() && !self.write_closed
    }

    /// Marks the connection as idle after a request.
    pub(crate) fn mark_idle(&mut self) {
        self.reused = true;
        self.read = Bytes::new();
        self.idle_since = Instant::now();
    }

    /// Continues sending the request, and polls for the next response head or frame. Yields `None` at the
    /// end.
    pub(crate) fn poll_part(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<ResponsePart>, ResponseError>> {
        match self.request.poll(&self.io, cx, &self.buffers.scratch) {
            Poll::Ready(Err(SendError::Closed)) => {
                self.request.discard_unsent();
                self.write_closed = true;
            }
            Poll::Ready(Err(SendError::Body)) => {
                self.is_closed = true;
                return Poll::Ready(Err(ResponseError::Body));
            }
            Poll::Ready(Ok(())) | Poll::Pending => {}
        }
        loop {
            match self.parse_buffered_response() {
                Ok(None) if !self.responses.has_ended() && !self.responses.has_switched_protocols() => {}
                Ok(part) => {
                    if let Some(ResponsePart::Head(head)) = &part {
                        self.is_bound_to_client |= connection_login::is_wanted(head.status, &head.headers);
                        // uvicorn closes the connection after an exception without announcing that, which would fail the next POST.
                        self.idle_reuse_limit = match head.status {
                            http::StatusCode::INTERNAL_SERVER_ERROR => Duration::ZERO,
                            _ => idle_reuse_limit(keep_alive_timeout(&head.headers)),
                        };
                        if self.read.is_empty() && !self.responses.has_ended() {
                            // Send a TCP ACK for the response head now, because Nagle's algorithm may make
                            // the backend delay the body until then.
                            let _ = SockRef::from(self.io.tcp()).set_tcp_quickack(true);
                        }
                    }
                    return Poll::Ready(Ok(part));
                }
                Err(wrong) => {
                    self.is_closed = true;
                    return Poll::Ready(Err(wrong.into()));
                }
            }
            // Read more input. This overwrites `self.read`, which the parser has fully consumed.
            match ready!(self.buffers.poll_read(&self.io, cx, &mut self.read, usize::MAX)) {
                Ok(1..) => self.received = true,
                ended => {
                    self.is_closed = true;
                    self.was_reset = ended
                        .as_ref()
                        .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset);
                    let is_whole = ended.is_ok() && self.responses.handle_eof();
                    return Poll::Ready(if is_whole { Ok(None) } else { Err(ResponseError::Closed) });
                }
            }
        }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }

    /// Moves body bytes from the socket into `pipe`, and returns their number. If it returns 0, the caller must continue with
    /// [`Self::poll_part`], which also returns buffered bytes, sends the rest of the request, and reports errors.
    pub(crate) fn splice_into(&mut self, cx: &mut Context<'_>, pipe: &mut BodyPipe<'_>) -> usize {
        let (Io::Tcp(tcp), Some(left @ 1..)) = (&self.io, self.data_left()) else { return 0 };
        if !self.read.is_empty() || !self.request.is_done() {
            return 0;
        }
        let moved = pipe.fill(cx, tcp, left);
        self.responses.skip_data(moved as u64);
        moved
    }

    /// Parses the next head or frame from the buffered input, trying the fast path first.
    fn parse_buffered_response(&mut self) -> Result<Option<ResponsePart>, ParseError> {
        if self.keeps_lines
            && !self.read.is_empty()
            && let Some(read) = self.responses.next_head_fast(&mut self.read, is_read_in_response)
        {
            let (head, lines) = read?;
            self.lines = Some(lines);
            return Ok(Some(ResponsePart::Head(head)));
        }
        self.responses.next(&mut self.read)
    }

    /// After a 101 response, returns the raw connection and the bytes already read beyond the response.
    pub(crate) fn into_tunnel(self) -> Option<(Io, Bytes)> {
        (self.responses.has_switched_protocols() && self.request.is_done()).then_some((self.io, self.read))
    }
}

impl Reusable for Http1Connection {
    fn is_reusable(&self) -> bool {
        let Self {
            io,
            responses,
            read,
            request,
            write_closed,
            is_closed,
            // A connection that was reset is closed too.
            was_reset: _,
            // The worker's shared buffers need no check for leftover bytes, because they are cleared before
            // each use.
            buffers: _,
            // These fields do not affect reuse, because `begin` resets them for each request.
            keeps_lines: _,
            lines: _,
            received: _,
            // The pool checks these fields itself before it reuses the connection.
            is_bound_to_client: _,
            reused: _,
            idle_since: _,
            idle_reuse_limit: _,
            _memory,
        } = self;
        let is_free = responses.has_ended() && responses.is_persistent() && request.is_done();
        is_free && !write_closed && !is_closed && read.is_empty() && io.is_reusable()
    }
}

/// Returns how long an idle connection may be reused, given the endpoint's keep-alive timeout. The limit is
/// up to a second shorter, so that a request does not race with the endpoint closing the connection.
fn idle_reuse_limit(timeout: Option<Duration>) -> Duration {
    timeout.map_or(Duration::MAX, |timeout| timeout - (timeout / 2).min(Duration::from_secs(1)))
}

impl std::fmt::Debug for Http1Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Http1").field("io", &self.io).finish_non_exhaustive()
    }
}
