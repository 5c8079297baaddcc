//! What a connection of HTTP/2 knows of one stream.
//!
//! Job: [`Stream`] has a request's body until somebody takes it, and one piece of the response until the client does. Invariant: the
//! first is no larger than the largest window that was announced. Neighbours: `receive` fills it, `session` and `output` empty it.

use std::{collections::VecDeque, task::Waker};

use bytes::Bytes;
use http::HeaderMap;

use crate::proxy::framing::http2::frame;

/// Frames of a body are put together up to this size: a frame of one byte takes one byte.
const PIECE_MAX: usize = 32 << 10;

#[derive(Debug, Default)]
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
    /// What Content-Length has promised and has not come.
    promised: Option<u64>,
    pub(super) pieces: VecDeque<Vec<u8>>,
    pub(super) trailers: Option<Box<HeaderMap>>,
    /// Bytes that the client has not got back for its window, and those of them that are gone from here.
    pub(super) received: u32,
    pub(super) taken: u32,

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
    /// One whose head has come.
    pub(super) fn new(promised: Option<u64>, has_received_all: bool, window: u32) -> Self {
        Self { is_open: true, has_received_all, promised, window: window.into(), ..Self::default() }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_reset || (self.has_received_all && self.has_sent_all)
    }

    /// Whether all of the request was given back.
    pub(super) fn is_read(&self) -> bool {
        self.has_received_all && !self.is_reset && self.pieces.is_empty() && self.trailers.is_none()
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
        if let Some(promised) = &mut self.promised {
            match promised.checked_sub(data.len() as u64) {
                Some(left) if left == 0 || !is_last => *promised = left,
                _ => return false,
            }
        }
        match self.pieces.back_mut() {
            Some(piece) if piece.len() + data.len() <= PIECE_MAX => piece.extend_from_slice(data),
            _ if data.is_empty() => {}
            _ => self.pieces.push_back(data.to_vec()),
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
