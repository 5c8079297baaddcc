//! The sums of all reservations, by kind.
//!
//! A worker collects small changes in its own memory, so that ordinary requests do not contend for the shared counters.
//! The sums are therefore late by at most one tick, and wrong by at most [`WORKER_BATCH_BYTES`] for each worker and kind.

use std::{
    cell::Cell,
    sync::atomic::{AtomicIsize, Ordering},
};

const WORKER_BATCH_BYTES: usize = 32 << 10;

/// The purpose of reserved memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The state of connections to clients and services, including TLS and QUIC sessions.
    Connections,
    /// The kernel's state of sockets, pipes and open files. It counts against the limit, but is not part of the process.
    Sockets,
    /// The state of requests in flight.
    Requests,
    /// Unfinished TLS handshakes.
    Handshakes,
    /// Unfinished heads, and large heads of requests in flight.
    Heads,
    /// Data in transit, in either direction.
    Bodies,
    /// Request bodies of the `buffer` policy.
    Buffer,
    /// Encoders of the `compress` policy.
    Compress,
    /// Cached responses and small static files.
    Cache,
    /// The tables of rate limits per key or per client.
    RateLimits,
    /// Verified JWTs.
    Tokens,
    /// Request bodies of the admin API.
    Admin,
}

/// A sum can be negative for a moment, if one thread releases what another has reserved and not yet published.
static TOTAL: AtomicIsize = AtomicIsize::new(0);
static BY_KIND: [AtomicIsize; Kind::ALL.len()] = [const { AtomicIsize::new(0) }; Kind::ALL.len()];

thread_local! {
    static UNPUBLISHED: [Cell<isize>; Kind::ALL.len()] = const { [const { Cell::new(0) }; Kind::ALL.len()] };
    /// The largest change that this thread may leave unpublished.
    static BATCH_BYTES: Cell<usize> = const { Cell::new(0) };
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 12] = [
        Self::Connections,
        Self::Sockets,
        Self::Requests,
        Self::Handshakes,
        Self::Heads,
        Self::Bodies,
        Self::Buffer,
        Self::Compress,
        Self::Cache,
        Self::RateLimits,
        Self::Tokens,
        Self::Admin,
    ];

    /// Returns the `kind` label in `gogate_reserved_bytes`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sockets => "sockets",
            Self::Requests => "requests",
            Self::Handshakes => "handshakes",
            Self::Heads => "heads",
            Self::Bodies => "bodies",
            Self::Buffer => "buffer",
            Self::Compress => "compress",
            Self::Cache => "cache",
            Self::RateLimits => "rate_limits",
            Self::Tokens => "tokens",
            Self::Admin => "admin",
        }
    }

    /// Returns the bytes of this kind that the node has reserved.
    pub fn reserved_bytes(self) -> usize {
        BY_KIND[self as usize].load(Ordering::Relaxed).max(0).cast_unsigned()
    }

    /// Returns whether this memory holds a client's data, and is therefore a reason to close that client's connection.
    #[inline]
    pub(super) fn is_client_data(self) -> bool {
        matches!(self, Self::Handshakes | Self::Heads | Self::Bodies | Self::Buffer | Self::Compress)
    }
}

/// Returns the bytes of all kinds that the node has reserved.
#[inline]
pub(super) fn total_bytes() -> usize {
    TOTAL.load(Ordering::Relaxed).max(0).cast_unsigned()
}

/// Changes the sum of `kind`.
#[inline]
pub(crate) fn add(kind: Kind, bytes: isize) {
    let unpublished = UNPUBLISHED.with(|all| {
        all[kind as usize].update(|sum| sum + bytes);
        all[kind as usize].get()
    });
    if unpublished.unsigned_abs() > BATCH_BYTES.get() {
        publish(kind);
    }
}

#[cold]
fn publish(kind: Kind) {
    let bytes = UNPUBLISHED.with(|all| all[kind as usize].take());
    if bytes != 0 {
        BY_KIND[kind as usize].fetch_add(bytes, Ordering::Relaxed);
        TOTAL.fetch_add(bytes, Ordering::Relaxed);
    }
}

pub(super) fn publish_all() {
    Kind::ALL.into_iter().for_each(publish);
}

/// Enables or disables batching for this thread, which must call [`publish_all`] regularly while it is enabled.
pub(super) fn set_batching(is_enabled: bool) {
    BATCH_BYTES.set(if is_enabled { WORKER_BATCH_BYTES } else { 0 });
    publish_all();
}
