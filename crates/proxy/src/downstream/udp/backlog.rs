//! The datagrams of a session that wait for an endpoint.

use std::collections::VecDeque;

use gogate_http::memory::{Kind, ReservedVec};

/// The most bytes and datagrams that one session queues.
const BYTES_MAX: usize = 256 << 10;
const DATAGRAMS_MAX: usize = 1024;

/// A bounded queue of datagrams.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    datagrams: VecDeque<ReservedVec>,
    bytes: usize,
}

/// Copies a datagram. Returns `None` if the node has no memory for the copy.
pub(super) fn copy_datagram(datagram: &[u8]) -> Option<ReservedVec> {
    let mut copy = ReservedVec::new(Kind::Bodies);
    copy.try_extend_from_slice(datagram).then_some(copy)
}

impl Backlog {
    /// Appends a datagram. Returns `false` if there is no room.
    pub(super) fn push(&mut self, datagram: &[u8]) -> bool {
        let fits = self.datagrams.len() < DATAGRAMS_MAX && self.bytes + datagram.len() <= BYTES_MAX;
        let Some(copy) = fits.then(|| copy_datagram(datagram)).flatten() else { return false };
        self.bytes += copy.len();
        self.datagrams.push_back(copy);
        true
    }

    /// Returns the oldest datagram.
    pub(super) fn front(&self) -> Option<&ReservedVec> {
        self.datagrams.front()
    }

    /// Puts a datagram that an endpoint has refused before all others.
    pub(super) fn push_front(&mut self, datagram: ReservedVec) {
        self.bytes += datagram.len();
        self.datagrams.push_front(datagram);
    }

    /// Removes the oldest datagram. An empty queue frees its memory, because most sessions never queue again.
    pub(super) fn pop(&mut self) -> Option<ReservedVec> {
        let Some(datagram) = self.datagrams.pop_front() else {
            *self = Self::default();
            return None;
        };
        self.bytes -= datagram.len();
        Some(datagram)
    }
}
