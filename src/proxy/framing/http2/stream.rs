//! The state of one HTTP/2 stream.
//!
//! A [`Stream`] buffers the request body until the service reads the body, and one response chunk until the chunk is sent.

use std::{collections::VecDeque, task::Waker};

use bytes::Bytes;
use http::HeaderMap;

use crate::proxy::framing::http2::{frame, request_body::RequestBody};

#[derive(Debug)]
pub(super) struct Stream {
    /// By either side, or with its connection.
    pub(super) is_reset: bool,
    /// By the client, which has broken no rule.
    pub(super) is_cancelled: bool,
    /// It counts towards `limits.streams`.
    pub(super) is_open: bool,
    /// Of the request's future, whatever that waits for.
    waker: Option<Waker>,

    pub(super) has_received_all: bool,
    pub(super) body: RequestBody,
    pub(super) trailers: Option<Box<HeaderMap>>,

    pub(super) has_sent_all: bool,
    /// What the client takes. SETTINGS may make it less than nothing.
    pub(super) window: i64,
    pub(super) unsent: Bytes,
    /// The response ends with that.
    pub(super) is_last: bool,
    /// It waits for its turn to send.
    pub(super) is_queued: bool,
}

impl Stream {
    /// Returns a stream whose head has arrived.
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

    /// Whether all of the request was given back.
    pub(super) fn is_read(&self) -> bool {
        self.has_received_all && !self.is_reset && self.body.is_empty() && self.trailers.is_none()
    }

    /// Whether it has data that its own window has room for.
    pub(super) fn can_send(&self) -> bool {
        !self.unsent.is_empty() && self.window > 0
    }

    /// Has it wait for its turn, if it can send and does not wait yet.
    pub(super) fn join(&mut self, id: u32, queue: &mut VecDeque<u32>) {
        if self.can_send() && !std::mem::replace(&mut self.is_queued, true) {
            queue.push_back(id);
        }
    }

    /// False: no window may be so large.
    pub(super) fn widen(&mut self, bytes: i64) -> bool {
        self.window += bytes;
        self.window <= frame::NUMBER_MAX.into()
    }

    /// Takes some of the body. False: Content-Length says otherwise (RFC 9113, section 8.1.1).
    pub(super) fn add(&mut self, data: &[u8], is_last: bool) -> bool {
        if !self.body.push(data, is_last) {
            return false;
        }
        self.has_received_all = is_last;
        self.wake();
        true
    }

    pub(super) fn wait(&mut self, waker: &Waker) {
        match &mut self.waker {
            Some(known) => known.clone_from(waker),
            None => self.waker = Some(waker.clone()),
        }
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}
