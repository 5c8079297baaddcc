//! The memory in use, and the sums of all reservations by kind.
//!
//! The memory in use is the latest measurement plus the change of the reservations since then. A worker collects small changes
//! in its own memory, so that ordinary requests do not contend for the shared counters. The sums are therefore late by at most
//! one tick, and wrong by at most [`WORKER_BATCH_BYTES`] for each worker and kind.

use std::{
    cell::Cell,
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering},
    },
};

use super::{
    limit::{limit, memory_max},
    meter::{Meter, Reserved},
};

/// Reservations are only estimates, so a burst is measured whenever it has reserved the limit divided by this number.
const MEASURING_STEP_DIVISOR: usize = 128;
const WORKER_BATCH_BYTES: usize = 32 << 10;

/// The purpose of reserved memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The state of connections to clients and services, including TLS and QUIC sessions.
    Connections,
    /// The kernel's state of sockets, pipes and open files.
    Sockets,
    /// The data of TCP streams and HTTP bodies that waits in the kernel's pipes.
    Pipes,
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
    /// Verified JWTs, sessions and passwords.
    Tokens,
    /// Request bodies of the admin API.
    Admin,
}

/// A sum can be negative for a moment, if one thread releases what another has reserved and not yet published.
static BY_KIND: [AtomicIsize; Kind::ALL.len()] = [const { AtomicIsize::new(0) }; Kind::ALL.len()];
static USED: AtomicIsize = AtomicIsize::new(0);
/// The bytes that were reserved since the last measurement. Releases are not subtracted, because the allocator may be unable to
/// reuse their memory.
static UNMEASURED: AtomicUsize = AtomicUsize::new(0);
static IS_MEASURING: AtomicBool = AtomicBool::new(false);
pub(super) static METER: LazyLock<Meter> =
    LazyLock::new(|| Meter::new(limit(), Path::new("/proc/self/status")));

thread_local! {
    static UNPUBLISHED: [Cell<isize>; Kind::ALL.len()] = const { [const { Cell::new(0) }; Kind::ALL.len()] };
    /// The largest change that this thread may leave unpublished.
    static BATCH_BYTES: Cell<usize> = const { Cell::new(0) };
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 13] = [
        Self::Connections,
        Self::Sockets,
        Self::Pipes,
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

    /// Returns the `kind` label in `gogate_reserved_bytes`. Several kinds can share a label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sockets => "sockets",
            Self::Requests => "requests",
            Self::Handshakes => "handshakes",
            Self::Heads => "heads",
            Self::Bodies | Self::Pipes => "bodies",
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
        matches!(
            self,
            Self::Pipes | Self::Handshakes | Self::Heads | Self::Bodies | Self::Buffer | Self::Compress
        )
    }
}

/// Returns the memory that counts against the node's limit.
#[inline]
pub fn used_bytes() -> usize {
    USED.load(Ordering::Relaxed).max(0).cast_unsigned()
}

/// Returns the bytes that the node has reserved for the kinds that `filter` accepts.
pub(super) fn reserved_bytes(filter: impl Fn(Kind) -> bool) -> usize {
    Kind::ALL.into_iter().filter(|kind| filter(*kind)).map(Kind::reserved_bytes).sum()
}

pub(super) fn reserved_by_location() -> Reserved {
    Reserved {
        in_process: reserved_bytes(|kind| !matches!(kind, Kind::Sockets | Kind::Pipes)),
        sockets: Kind::Sockets.reserved_bytes(),
        pipes: Kind::Pipes.reserved_bytes(),
    }
}

/// Corrects [`used_bytes`] with a new measurement, unless another thread is doing so. This takes some microseconds. If the
/// kernel's statistics cannot be read, the reservations alone count.
pub(super) fn measure() {
    if IS_MEASURING.swap(true, Ordering::Acquire) {
        return;
    }
    UNMEASURED.store(0, Ordering::Relaxed);
    // The difference is added, so that the reservations that other threads publish meanwhile are not lost.
    let assumed = USED.load(Ordering::Relaxed);
    if let Some(measured) = METER.measure(reserved_by_location()) {
        USED.fetch_add(measured.cast_signed() - assumed, Ordering::Relaxed);
    }
    IS_MEASURING.store(false, Ordering::Release);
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
        USED.fetch_add(bytes, Ordering::Relaxed);
    }
    // Below half of the limit, the periodic measurements are accurate enough.
    if bytes > 0 && used_bytes() > memory_max() / 2 {
        let unmeasured = UNMEASURED.fetch_add(bytes.cast_unsigned(), Ordering::Relaxed);
        if unmeasured + bytes.cast_unsigned() > memory_max() / MEASURING_STEP_DIVISOR {
            measure();
        }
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
