//! What everything on one thread of the data plane shares.
//!
//! Job: [`Worker`] has the deadlines, counters, buffers and random numbers of one core, so that a request crosses no
//! thread and takes no lock. Invariant: it is never seen by another thread, and knows nothing of requests or tables.
//! Neighbours: `thread` makes it, all that serves clients uses it.

pub(super) mod activity;
pub(super) mod buffers;
pub(super) mod copying;
pub(super) mod deadline;
pub(super) mod descriptors;
pub(super) mod error;
pub(super) mod failures;
pub(super) mod gone;
pub(super) mod handshakes;
pub(super) mod html;
pub(super) mod listener_state;
pub(super) mod memory;
pub(super) mod metrics;
pub(super) mod refused;
pub(super) mod reuse;

use std::{cell::Cell, rc::Rc};

use crate::{
    proxy::worker::{
        buffers::Buffers,
        copying::Copying,
        deadline::Deadlines,
        failures::Failures,
        handshakes::Handshakes,
        metrics::{RouteMetrics, WorkerMetrics},
    },
    telemetry::{access_log, traces},
};

/// One thread's part of everything.
#[derive(Debug)]
pub(crate) struct Worker {
    /// Its place among the workers.
    pub(crate) number: usize,
    pub(crate) deadlines: Deadlines,
    pub(crate) metrics: WorkerMetrics,
    pub(crate) failures: Failures,
    /// None: requests are not logged.
    pub(crate) access_log: Option<access_log::Lines>,
    /// None: nothing is traced.
    pub(crate) spans: Option<traces::Spans>,
    pub(crate) copying: Copying,
    /// Requests that no route took.
    pub(crate) unrouted: Rc<RouteMetrics>,
    /// Copies of requests under way.
    pub(crate) mirrors: Cell<usize>,
    /// An idle connection is being evicted, and has not had a turn since.
    pub(crate) is_evicting: Cell<bool>,
    /// Descriptors were scarce since the last sweep.
    pub(crate) is_short: Cell<bool>,
    pub(crate) buffers: Rc<Buffers>,
    pub(crate) handshakes: Handshakes,
    draining: Cell<bool>,
    cut: Cell<bool>,
    random: Cell<u64>,
}

impl Worker {
    pub(crate) fn new(
        number: usize,
        access_log: Option<&access_log::Handle>,
        traces: Option<&traces::Handle>,
    ) -> Rc<Self> {
        let nobody = "".into();
        Rc::new(Self {
            number,
            deadlines: Deadlines::new(),
            metrics: WorkerMetrics::default(),
            failures: Failures::new(),
            access_log: access_log.map(access_log::Handle::lines),
            spans: traces.map(traces::Handle::spans),
            copying: Copying::new(),
            unrouted: Rc::new(RouteMetrics::new(&nobody, &nobody)),
            mirrors: Cell::new(0),
            is_evicting: Cell::new(false),
            is_short: Cell::new(false),
            buffers: Rc::default(),
            handshakes: Handshakes::new(),
            draining: Cell::new(false),
            cut: Cell::new(false),
            random: Cell::new(rand::random()),
        })
    }

    /// Whether responses should close their connections.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// From now on responses close their connections.
    pub(crate) fn drain(&self) {
        self.draining.set(true);
        self.deadlines.wake_all();
    }

    /// Whether what is still under way is cut off: the drain's deadline has passed.
    pub(crate) fn is_cut(&self) -> bool {
        self.cut.get()
    }

    /// Cuts off what is still under way.
    pub(crate) fn cut(&self) {
        self.cut.set(true);
    }

    /// The next of a sequence that nobody outside can guess to be wrong about (splitmix64): ids, not secrets.
    pub(crate) fn random(&self) -> u64 {
        let state = self.random.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.random.set(state);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }
}
