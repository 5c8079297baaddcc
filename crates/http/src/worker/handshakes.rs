//! Counts a worker's TLS handshakes and serializes their expensive steps.

use std::cell::Cell;

use tokio::sync::Semaphore;

#[derive(Debug)]
pub struct TlsHandshakeLimiter {
    /// Lets one handshake at a time do its cryptographic work.
    pub turns: Semaphore,
    count: Cell<usize>,
}

/// Counts a handshake as in progress until it is dropped.
#[derive(Debug)]
pub struct HandshakeGuard<'a>(&'a Cell<usize>);

impl TlsHandshakeLimiter {
    pub(super) fn new() -> Self {
        Self { turns: Semaphore::new(1), count: Cell::new(0) }
    }

    /// Registers a new handshake in progress.
    pub fn track_handshake(&self) -> HandshakeGuard<'_> {
        self.count.set(self.count.get() + 1);
        HandshakeGuard(&self.count)
    }
}

impl HandshakeGuard<'_> {
    /// Returns the number of handshakes in progress, including this one.
    pub fn count(&self) -> usize {
        self.0.get()
    }
}

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
