//! One connection to an endpoint: HTTP/1.1, one request at a time.
//!
//! Job: write a request as [`Outgoing`] has it, and read its response by `framing::response`. It has no task: whoever
//! holds it for a request polls it, and its socket wakes that request's task. Invariants: between a request and its
//! response it holds its state and no buffer (a thousand requests under way must fit into the processor's caches): what
//! is read goes through one block of the worker, what is written is the request's own. A body is read no faster than
//! the endpoint takes it. Neighbours: `pool` keeps it between requests, `forward` sends on it.

use std::{
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::Method;
use socket2::SockRef;

use crate::proxy::{
    framing::{
        field_lines::FieldLines,
        line::Wrong,
        response::{Due, Part, ResponseFraming},
    },
    head::{
        connection_login,
        headers::{is_read_in_response, keep_alive_timeout},
    },
    net::{
        io::Io,
        sending::{Sending, Unsent},
    },
    upstream::{
        body::RequestBody,
        outgoing::{Outgoing, ResponseError},
    },
    worker::{buffers::Buffers, reuse::Reusable},
};

/// An open connection, with or without a request on it.
pub(crate) struct Http1 {
    io: Io,
    buffers: Rc<Buffers>,
    responses: ResponseFraming,
    /// Was read, and not taken by `responses` yet.
    read: Bytes,
    request: Sending<RequestBody>,
    /// The response's fields may stay lines; and those that have, until somebody takes them.
    keeps_lines: bool,
    pub(crate) lines: Option<FieldLines>,
    /// Whether the endpoint has sent anything since the request began.
    received: bool,
    /// The endpoint takes no more. What it said before that is still to be read, often why it takes no more.
    write_closed: bool,
    /// It carries nothing any more.
    over: bool,
    /// Somebody has logged in on it, or is about to: it is no other client's.
    pub(crate) is_private: bool,
    /// It has carried a request before.
    pub(crate) reused: bool,
    pub(crate) idle_since: Instant,
    /// For how long it can be idle before the endpoint closes it, as far as that is known.
    pub(crate) kept_for: Duration,
}

// === impl Http1 ===

impl Http1 {
    pub(crate) fn new(io: Io, buffers: &Rc<Buffers>) -> Self {
        Self {
            io,
            buffers: Rc::clone(buffers),
            responses: ResponseFraming::default(),
            read: Bytes::new(),
            request: Sending::nothing(),
            keeps_lines: false,
            lines: None,
            received: false,
            write_closed: false,
            over: false,
            is_private: false,
            reused: false,
            idle_since: Instant::now(),
            kept_for: Duration::MAX,
        }
    }

    /// Before the first call of [`Http1::poll_head`] for a request.
    pub(crate) fn begin(&mut self, request: &Outgoing, head: &Rc<[u8]>) {
        let body = (!request.body.is_none()).then(|| (request.body.clone(), request.framing.clone()));
        self.request = Sending::new(Rc::clone(head), body);
        (self.received, self.keeps_lines, self.lines) = (false, request.keeps_lines, None);
        self.is_private |= request.logs_in;
        self.responses.begin(if request.method == Method::HEAD {
            Due::ResponseToHead
        } else {
            Due::Response
        });
    }

    /// Whether any byte of the request has left.
    pub(crate) fn has_left(&self) -> bool {
        self.request.has_begun()
    }

    /// Whether the endpoint has sent anything since [`Http1::begin`].
    pub(crate) fn has_received(&self) -> bool {
        self.received
    }

    /// Whether the response is whole.
    pub(crate) fn has_ended(&self) -> bool {
        self.responses.has_ended()
    }

    /// How much of the response is still to come, in bytes, where that is known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        self.responses.data_left()
    }

    /// After a request, before it waits for the next one.
    pub(crate) fn rest(&mut self) {
        self.reused = true;
        self.read = Bytes::new();
        self.idle_since = Instant::now();
    }

    /// The next part of the response, none at its end. What is left of the request is sent meanwhile.
    pub(crate) fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Part>, ResponseError>> {
        match self.request.poll(&self.io, cx, &self.buffers.scratch) {
            Poll::Ready(Err(Unsent::Closed)) => {
                self.request.give_up();
                self.write_closed = true;
            }
            Poll::Ready(Err(Unsent::Body)) => {
                self.over = true;
                return Poll::Ready(Err(ResponseError::Body));
            }
            Poll::Ready(Ok(())) | Poll::Pending => {}
        }
        loop {
            match self.next_part() {
                Ok(None) if !self.responses.has_ended() && !self.responses.has_switched() => {}
                Ok(part) => {
                    if let Some(Part::Head(head)) = &part {
                        self.is_private |= connection_login::is_wanted(head.status, &head.headers);
                        self.kept_for = kept_for(keep_alive_timeout(&head.headers));
                        if self.read.is_empty() && !self.responses.has_ended() {
                            // An endpoint that writes head and body separately may wait for it before the second write.
                            let _ = SockRef::from(self.io.tcp()).set_tcp_quickack(true);
                        }
                    }
                    return Poll::Ready(Ok(part));
                }
                Err(wrong) => {
                    tracing::debug!(?wrong, "the endpoint's response is refused");
                    self.over = true;
                    return Poll::Ready(Err(match wrong {
                        Wrong::Malformed(_) => ResponseError::Malformed,
                        Wrong::TooLarge => ResponseError::TooLarge,
                        Wrong::OtherProtocol(hint) => ResponseError::OtherProtocol(hint),
                    }));
                }
            }
            // Nothing is left of what was read before.
            match ready!(self.buffers.poll_read(&self.io, cx, &mut self.read, usize::MAX)) {
                Ok(1..) => self.received = true,
                ended => {
                    self.over = true;
                    let is_whole = ended.is_ok() && self.responses.end();
                    return Poll::Ready(if is_whole { Ok(None) } else { Err(ResponseError::Closed) });
                }
            }
        }
    }

    /// The next part of what was read.
    fn next_part(&mut self) -> Result<Option<Part>, Wrong> {
        if self.keeps_lines
            && !self.read.is_empty()
            && let Some(read) = self.responses.next_in_lines(&mut self.read, is_read_in_response)
        {
            let (head, lines) = read?;
            self.lines = Some(lines);
            return Ok(Some(Part::Head(head)));
        }
        self.responses.next(&mut self.read)
    }

    /// The socket, after a response of 101, and what came behind that response.
    pub(crate) fn into_tunnel(self) -> Option<(Io, Bytes)> {
        (self.responses.has_switched() && self.request.is_done()).then_some((self.io, self.read))
    }
}

impl Reusable for Http1 {
    fn is_reusable(&self) -> bool {
        let Self {
            io,
            responses,
            read,
            request,
            write_closed,
            over,
            // The worker's buffers are borrowed empty.
            buffers: _,
            // `begin` resets these fields.
            keeps_lines: _,
            lines: _,
            received: _,
            // The pool decides by these fields.
            is_private: _,
            reused: _,
            idle_since: _,
            kept_for: _,
        } = self;
        let is_free = responses.has_ended() && responses.is_persistent() && request.is_done();
        is_free && !write_closed && !over && read.is_empty() && io.is_reusable()
    }
}

/// How long a connection is used that its endpoint keeps for so long: a request that is sent shortly before the end may meet
/// it.
fn kept_for(timeout: Option<Duration>) -> Duration {
    timeout.map_or(Duration::MAX, |timeout| timeout - (timeout / 2).min(Duration::from_secs(1)))
}

impl std::fmt::Debug for Http1 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Http1").field("io", &self.io).finish_non_exhaustive()
    }
}
