//! Flood protection for HTTP/2 connections.
//!
//! Every received byte costs [`FloodCredit`]. A client earns credit with requests and with body data in either
//! direction, so a client that sends mostly control frames runs out.

use std::time::{Duration, Instant};

use crate::framing::http2::{frame, stream::Stream};

/// The number of bytes that a client may send per [`CREDIT_REFILL_PERIOD`] without making a request. Sending
/// more is treated as a flood attack.
pub(super) const BASE_CREDIT_BYTES_PER_PERIOD: usize = 256 << 10;
const CREDIT_BYTES_MAX: usize = 64 << 20;
/// How often a connection's byte allowance can be refilled, so that the PINGs of a long-lived connection do
/// not add up to a flood.
pub(super) const CREDIT_REFILL_PERIOD: Duration = Duration::from_secs(60);
/// The bytes that each request adds to the flood protection allowance, in addition to the size of its headers
/// and body.
const CREDIT_BYTES_PER_REQUEST: usize = 128 << 10;

#[derive(Debug)]
pub(super) struct FloodCredit {
    left: usize,
    /// When the flood protection allowance was last refilled.
    since: Instant,
}

impl FloodCredit {
    pub(super) fn new(now: Instant) -> Self {
        Self { left: BASE_CREDIT_BYTES_PER_PERIOD, since: now }
    }

    /// Raises the flood protection allowance for a new request whose header block is `bytes` long.
    pub(super) fn add_credit_for_request(&mut self, bytes: usize) {
        self.add_credit(CREDIT_BYTES_PER_REQUEST + bytes);
    }

    /// Raises the flood protection allowance for a DATA frame with `bytes` of payload. The frame header is
    /// credited too, so that many small messages are not mistaken for a flood.
    pub(super) fn add_credit_for_data(&mut self, bytes: usize) {
        if bytes > 0 {
            self.add_credit(2 * (frame::FRAME_HEADER_BYTES + bytes));
        }
    }

    /// Raises the client's byte allowance when we reset a stream, because a full window of its request body
    /// may still be in flight and must not count as a flood.
    pub(super) fn add_credit_for_reset(&mut self, stream: &Stream) {
        if !stream.has_received_all {
            self.add_credit(stream.body.remaining_window() as usize);
        }
    }

    fn add_credit(&mut self, bytes: usize) {
        self.left = (self.left + bytes).min(CREDIT_BYTES_MAX);
    }

    /// Deducts received bytes. Returns false if the credit is exhausted, which indicates a flood.
    pub(super) fn try_spend_credit(&mut self, bytes: usize, now: Instant) -> bool {
        self.left = self.left.saturating_sub(bytes);
        if self.left == 0 && now.saturating_duration_since(self.since) >= CREDIT_REFILL_PERIOD {
            *self = Self::new(now);
        }
        self.left > 0
    }
}
