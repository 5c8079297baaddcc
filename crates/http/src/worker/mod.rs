//! The resources that all connections on one data plane thread share.
//!
//! Each [`Worker`] has its own timers, counters, buffers and random numbers, so that a request stays on one
//! thread and takes no lock. This module does not depend on routing or request handling.

pub mod activity;
pub mod buffers;
pub(super) mod copying;
pub mod deadline;
pub mod descriptors;
pub mod disk;
pub mod error;
pub(super) mod error_response;
pub(super) mod failures;
pub mod gone;
pub(super) mod handshakes;
pub mod html;
pub mod listener_state;
pub mod metrics;
pub(super) mod refused;
pub mod reuse;
pub mod samples;
pub mod warnings;

use std::{cell::Cell, rc::Rc};

use gogate_telemetry::{access_log, traces};

use crate::worker::{
    buffers::Buffers,
    copying::RelayBuffers,
    deadline::WorkerTimers,
    failures::RecentFailures,
    handshakes::TlsHandshakeLimiter,
    metrics::{RouteMetrics, WorkerMetrics},
    samples::RequestSampler,
};

/// The thread-local resources of one data plane thread.
#[derive(Debug)]
pub struct Worker {
    /// The index of this worker.
    pub number: usize,
    /// The timeouts of this worker's connections and requests.
    pub deadlines: WorkerTimers,
    /// This worker's counters.
    pub metrics: WorkerMetrics,
    /// The most recent failed requests.
    pub failures: RecentFailures,
    /// A sample of recent requests, for dry runs.
    pub sampler: RequestSampler,
    /// This worker's access log buffer, or `None` if the access log is disabled.
    pub access_log: Option<access_log::Lines>,
    /// This worker's buffer of trace spans, or `None` if tracing is disabled.
    pub spans: Option<traces::Spans>,
    pub(crate) copying: RelayBuffers,
    /// The metrics of requests that matched no route.
    pub unrouted: Rc<RouteMetrics>,
    /// The number of mirrored requests in flight.
    pub mirrors: Cell<usize>,
    /// Whether an idle connection has been chosen for eviction but has not closed yet.
    pub is_evicting: Cell<bool>,
    /// Whether file descriptors were scarce since the last sweep of the connection pools.
    pub is_short: Cell<bool>,
    /// The read and write buffers that all connections share.
    pub buffers: Rc<Buffers>,
    /// The TLS handshakes in progress.
    pub handshakes: TlsHandshakeLimiter,
    draining: Cell<bool>,
    cut: Cell<bool>,
    random: Cell<u64>,
}

impl Worker {
    /// Creates the resources of the worker with this index. Call this on the worker's thread.
    pub fn new(
        number: usize,
        access_log: Option<&access_log::Handle>,
        traces: Option<&traces::Handle>,
    ) -> Rc<Self> {
        let unnamed = "".into();
        Rc::new(Self {
            number,
            deadlines: WorkerTimers::new(),
            metrics: WorkerMetrics::default(),
            failures: RecentFailures::new(),
            sampler: RequestSampler::new(),
            access_log: access_log.map(access_log::Handle::lines),
            spans: traces.map(traces::Handle::spans),
            copying: RelayBuffers::new(),
            unrouted: Rc::new(RouteMetrics::new(&unnamed, &unnamed)),
            mirrors: Cell::new(0),
            is_evicting: Cell::new(false),
            is_short: Cell::new(false),
            buffers: Rc::default(),
            handshakes: TlsHandshakeLimiter::new(),
            draining: Cell::new(false),
            cut: Cell::new(false),
            random: Cell::new(rand::random()),
        })
    }

    /// Returns whether the worker is shutting down gracefully, so that each connection closes after its
    /// current response.
    pub fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// Starts draining, so that each connection closes after its current response.
    pub fn drain(&self) {
        self.draining.set(true);
        self.deadlines.wake_all();
    }

    /// Returns whether the drain deadline has passed, so that remaining requests are aborted.
    pub fn is_past_drain_deadline(&self) -> bool {
        self.cut.get()
    }

    /// Records that the graceful shutdown has timed out, so that the remaining requests count as aborted.
    pub fn mark_drain_deadline_passed(&self) {
        self.cut.set(true);
    }

    /// Closes the pipes that no transfer is using. Call this periodically, so that a burst of downloads does not occupy file
    /// descriptors for good.
    pub fn close_idle_pipes(&self) {
        self.copying.close_idle_pipes();
    }

    /// Returns a pseudo-random number (SplitMix64). It is suitable for ids, but not for secrets.
    pub fn random(&self) -> u64 {
        let state = self.random.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.random.set(state);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }
}
