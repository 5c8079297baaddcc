//! How much a client may send that asks for nothing.
//!
//! Job: [`Credit`] grows with requests and with bodies in both directions, and shrinks with every byte that comes.
//! Neighbours: `receive` and `session` count.

use std::time::{Duration, Instant};

use crate::proxy::framing::http2::{frame, stream::Stream};

/// Bytes that a connection may send for nothing within [`PERIOD`], and the most that one may have earned.
pub(super) const FREE: usize = 256 << 10;
const EARNED_MAX: usize = 64 << 20;
/// A quiet connection of weeks has sent any number of pings.
pub(super) const PERIOD: Duration = Duration::from_secs(60);
/// Bytes that a request may cost beside its head and body.
const REQUEST: usize = 128 << 10;

#[derive(Debug)]
pub(super) struct Credit {
    left: usize,
    /// When it last got some for nothing.
    since: Instant,
}

impl Credit {
    pub(super) fn new(now: Instant) -> Self {
        Self { left: FREE, since: now }
    }

    /// A request came with a field block of so many bytes.
    pub(super) fn count_request(&mut self, bytes: usize) {
        self.earn(REQUEST + bytes);
    }

    /// A frame had so much of a body. Many small messages are no flood, so their frames count as well.
    pub(super) fn count_data(&mut self, bytes: usize) {
        if bytes > 0 {
            self.earn(2 * (frame::HEAD + bytes));
        }
    }

    /// This side has reset a stream, of whose body a whole window may be on its way.
    pub(super) fn count_reset(&mut self, stream: &Stream) {
        if !stream.has_received_all {
            self.earn(stream.body.credit() as usize);
        }
    }

    fn earn(&mut self, bytes: usize) {
        self.left = (self.left + bytes).min(EARNED_MAX);
    }

    /// So many bytes came. False: lately that was far more than requests and bodies explain.
    pub(super) fn spend(&mut self, bytes: usize, now: Instant) -> bool {
        self.left = self.left.saturating_sub(bytes);
        if self.left == 0 && now.saturating_duration_since(self.since) >= PERIOD {
            *self = Self::new(now);
        }
        self.left > 0
    }
}
