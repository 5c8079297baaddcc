//! The state of one HTTP/2 stream.
//!
//! A [`Stream`] buffers the request body until the service reads the body, and one response chunk until the chunk is sent.

use std::{collections::VecDeque, task::Waker};

use bytes::Bytes;
use http::HeaderMap;

use crate::{
    framing::http2::{frame, request_body::RequestBody},
    memory::Reservation,
};

#[derive(Debug)]
pub(super) struct Stream {
    /// Whether either side reset the stream, or the connection failed.
    pub(super) is_reset: bool,
    /// Whether the client reset the stream or disconnected, without a protocol error.
    pub(super) is_cancelled: bool,
    /// Whether the stream counts against `limits.streams`.
    pub(super) is_open: bool,
    /// Wakes the request's future, for both reading and writing.
    waker: Option<Waker>,

    pub(super) has_received_all: bool,
    pub(super) body: RequestBody,
    pub(super) trailers: Option<Box<(HeaderMap, Reservation)>>,

    pub(super) has_sent_all: bool,
    /// The stream's send window. A SETTINGS frame can make it negative.
    pub(super) window: i64,
    pub(super) unsent: Bytes,
    /// Whether `unsent` is the last chunk of the response.
    pub(super) is_last: bool,
    /// Whether the stream is in the session's send queue.
    pub(super) is_queued: bool,
}

impl Stream {
    pub(super) fn new(body: RequestBody, has_received_all: bool, window: u32) -> Self {
        Self {
            is_reset: false,
            is_cancelled: false,
            is_open: true,
            waker: None,
            has_received_all,
            body,
            trailers: None,
            has_sent_all: false,
            window: window.into(),
            unsent: Bytes::new(),
            is_last: false,
            is_queued: false,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_reset || (self.has_received_all && self.has_sent_all)
    }

    /// Returns whether the request body and trailers have been consumed.
    pub(super) fn is_read(&self) -> bool {
        self.has_received_all && !self.is_reset && self.body.is_empty() && self.trailers.is_none()
    }

    /// Returns whether the stream has unsent data and an open send window.
    pub(super) fn can_send(&self) -> bool {
        !self.unsent.is_empty() && self.window > 0
    }

    /// Adds the stream to the send queue, if it can send and is not queued yet.
    pub(super) fn enqueue_if_sendable(&mut self, id: u32, queue: &mut VecDeque<u32>) {
        if self.can_send() && !std::mem::replace(&mut self.is_queued, true) {
            queue.push_back(id);
        }
    }

    /// Adjusts the send window. Returns false if the window exceeds the protocol's maximum.
    pub(super) fn adjust_send_window(&mut self, bytes: i64) -> bool {
        self.window += bytes;
        self.window <= frame::U31_MAX.into()
    }

    /// Buffers request data. Returns false if the data contradicts Content-Length (RFC 9113, section 8.1.1).
    pub(super) fn push_request_data(&mut self, data: &[u8], is_last: bool) -> bool {
        if !self.body.push(data, is_last) {
            return false;
        }
        self.has_received_all = is_last;
        self.wake();
        true
    }

    pub(super) fn register_waker(&mut self, waker: &Waker) {
        match &mut self.waker {
            Some(stored) => stored.clone_from(waker),
            None => self.waker = Some(waker.clone()),
        }
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}
