//! The HTTP/2 stream of one client request.
//!
//! An unread body blocks only its own stream. `100 Continue` is sent when the body is first polled.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Bytes;
use gogate_http::{
    framing::http2::{
        frame::Code,
        session::{Session, StreamResetError},
    },
    worker::error::ProxyError,
};
use http::{HeaderMap, StatusCode, response};
use http_body::Frame;

#[derive(Debug)]
pub(crate) struct ClientStream {
    session: Rc<RefCell<Session>>,
    id: u32,
    /// The number of bytes announced by `Content-Length` that have not been consumed yet.
    left: Cell<Option<u64>>,
    /// Whether the client is waiting for `100 Continue`.
    awaits_continue: Cell<bool>,
    has_ended: Cell<bool>,
}

impl ClientStream {
    pub(crate) fn new(
        session: Rc<RefCell<Session>>,
        id: u32,
        length: Option<u64>,
        expects_continue: bool,
    ) -> Self {
        let has_ended = Cell::new(session.borrow().is_read(id));
        Self { session, id, left: Cell::new(length), awaits_continue: Cell::new(expects_continue), has_ended }
    }

    /// Returns the unsent size of the last response chunk. Wakes the task when that changes or the stream is
    /// reset.
    pub(crate) fn watch_unsent_bytes(&self, cx: &Context<'_>) -> Result<usize, StreamResetError> {
        self.session.borrow_mut().watch_unsent_bytes(self.id, cx)
    }

    /// Returns the time at which the HTTP/2 connection last sent response data. Returns `None` unless this
    /// stream is only waiting for other streams to send.
    pub(crate) fn send_queue_progressed_at(&self) -> Option<Instant> {
        self.session.borrow().send_queue_progressed_at(self.id)
    }

    /// Returns whether the client cancelled the stream before its body was consumed.
    pub(crate) fn is_upload_cancelled(&self) -> bool {
        !self.has_ended.get() && self.session.borrow().is_cancelled(self.id)
    }

    /// Sends the response head.
    pub(crate) fn respond(&self, head: &response::Parts, ends_stream: bool) -> Result<(), StreamResetError> {
        // `100 Continue` must not follow the final response.
        self.awaits_continue.set(false);
        self.session.borrow_mut().send_fields(self.id, Some(head.status), &head.headers, ends_stream)
    }

    /// Sends an informational (1xx) response.
    pub(crate) fn send_informational(&self, status: StatusCode, fields: &HeaderMap) {
        // Ignore the error if the client has reset the stream, because reading the request body reports the
        // reset.
        let _ = self.session.borrow_mut().send_fields(self.id, Some(status), fields, false);
    }

    /// Sends a response chunk and returns how many bytes remain queued. The next chunk must wait until none
    /// remain.
    pub(crate) fn queue_data(&self, data: Bytes, is_last: bool) -> Result<usize, StreamResetError> {
        self.session.borrow_mut().send_data(self.id, data, is_last)
    }

    /// Ends the response with trailers.
    pub(crate) fn queue_trailers(&self, trailers: &HeaderMap) -> Result<(), StreamResetError> {
        self.session.borrow_mut().send_fields(self.id, None, trailers, true)
    }

    /// Aborts the stream with RST_STREAM.
    pub(crate) fn reset(&self, code: Code) {
        self.session.borrow_mut().reset(self.id, code);
    }

    /// Marks the request as malformed in the HTTP/2 session. Call this after sending the error response.
    pub(crate) fn report_malformed(&self) {
        self.session.borrow_mut().report_malformed(self.id);
    }

    /// Polls for the next frame of the request body.
    pub(crate) fn poll_frame(&self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        if self.awaits_continue.replace(false) {
            self.send_informational(StatusCode::CONTINUE, &HeaderMap::new());
        }
        if self.has_ended.get() {
            return Poll::Ready(None);
        }
        let mut session = self.session.borrow_mut();
        let frame = ready!(session.poll_body(self.id, cx))
            .map_err(|StreamResetError| ProxyError::BROKEN_REQUEST_BODY)?;
        let bytes = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        self.left.set(self.left.get().map(|left| left.saturating_sub(bytes as u64)));
        self.has_ended.set(session.is_read(self.id));
        Poll::Ready(frame.map(Ok))
    }

    /// Returns the number of remaining body bytes, if it is known.
    pub(in crate::exchange) fn length(&self) -> Option<u64> {
        if self.has_ended.get() { Some(0) } else { self.left.get() }
    }

    /// Returns whether the whole request body has been consumed.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.get()
    }
}
