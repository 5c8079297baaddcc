//! What a client sends on an HTTP/2 stream, and what it is told there.
//!
//! Job: [`ClientStream`] is one request's stream: its body for whoever sends it on, its other way for `http2`. Invariants:
//! what is not taken holds up this stream and no other; a client that wants to be told to go on is told when its body is
//! first asked for. Neighbours: `http2` makes one for each request, `reader` has the body's other form.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Bytes;
use http::{HeaderMap, StatusCode, response};
use http_body::Frame;

use crate::proxy::{
    framing::http2::{
        frame::Code,
        session::{Reset, Session},
    },
    worker::error::ProxyError,
};

/// One request's stream.
#[derive(Debug)]
pub(crate) struct ClientStream {
    session: Rc<RefCell<Session>>,
    id: u32,
    /// What Content-Length has promised and has not been taken.
    left: Cell<Option<u64>>,
    /// The client waits for a word before it sends the body.
    waits: Cell<bool>,
    has_ended: Cell<bool>,
}

// === impl ClientStream ===

impl ClientStream {
    pub(crate) fn new(
        session: Rc<RefCell<Session>>,
        id: u32,
        length: Option<u64>,
        expects_continue: bool,
    ) -> Self {
        let has_ended = Cell::new(session.borrow().is_read(id));
        Self { session, id, left: Cell::new(length), waits: Cell::new(expects_continue), has_ended }
    }

    /// How much of the response's last piece is still to be sent. The task is woken when that changes, or the stream is reset.
    pub(crate) fn watch(&self, cx: &Context<'_>) -> Result<usize, Reset> {
        self.session.borrow_mut().watch(self.id, cx)
    }

    /// Returns when the connection last sent response data, if this stream waits only for its turn.
    pub(crate) fn queue_moved_at(&self) -> Option<Instant> {
        self.session.borrow().queue_moved_at(self.id)
    }

    /// Whether the client has given up before all of its body was taken.
    pub(crate) fn is_upload_cancelled(&self) -> bool {
        !self.has_ended.get() && self.session.borrow().is_cancelled(self.id)
    }

    /// Begins the response.
    pub(crate) fn respond(&self, head: &response::Parts, is_all: bool) -> Result<(), Reset> {
        // Nobody is told to go on after the last word.
        self.waits.set(false);
        self.session.borrow_mut().send_fields(self.id, Some(head.status), &head.headers, is_all)
    }

    /// Says something before the response.
    pub(crate) fn hint(&self, status: StatusCode, fields: &HeaderMap) {
        // A stream that takes it no more tells by its body.
        let _ = self.session.borrow_mut().send_fields(self.id, Some(status), fields, false);
    }

    /// Sends a piece of the response, and says how much of it has to wait. Nothing else may be sent until that is none.
    pub(crate) fn send_data(&self, data: Bytes, is_last: bool) -> Result<usize, Reset> {
        self.session.borrow_mut().send_data(self.id, data, is_last)
    }

    /// Ends the response.
    pub(crate) fn send_trailers(&self, trailers: &HeaderMap) -> Result<(), Reset> {
        if trailers.is_empty() {
            // Some clients take an empty field block for a malformed frame.
            return self.send_data(Bytes::new(), true).map(drop);
        }
        self.session.borrow_mut().send_fields(self.id, None, trailers, true)
    }

    /// Ends the stream without a whole response.
    pub(crate) fn reset(&self, code: Code) {
        self.session.borrow_mut().reset(self.id, code);
    }

    /// Reports the request as malformed, after its response.
    pub(crate) fn report_malformed(&self) {
        self.session.borrow_mut().report_malformed(self.id);
    }

    /// The next piece of the body, none at the end.
    pub(crate) fn poll_frame(&self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        const BROKEN: ProxyError = ProxyError::Malformed("the request body is broken or ended early");
        if self.waits.replace(false) {
            self.hint(StatusCode::CONTINUE, &HeaderMap::new());
        }
        if self.has_ended.get() {
            return Poll::Ready(None);
        }
        let mut session = self.session.borrow_mut();
        let frame = ready!(session.poll_body(self.id, cx)).map_err(|Reset| BROKEN)?;
        let bytes = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        self.left.set(self.left.get().map(|left| left.saturating_sub(bytes as u64)));
        self.has_ended.set(session.is_read(self.id));
        Poll::Ready(frame.map(Ok))
    }

    /// How long what is still to come of the body is, where that is known.
    pub(super) fn length(&self) -> Option<u64> {
        if self.has_ended.get() { Some(0) } else { self.left.get() }
    }

    /// Whether all of the body was given back.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.get()
    }
}
