//! The last requests that failed on a worker.
//!
//! Job: [`Failures`] answers "why was this request refused?" without an access log. Invariants: it holds at most
//! [`KEPT_MAX`] of each kind, so that what clients do wrong does not drive out what endpoints do wrong; a flood of failures
//! costs [`NOTED_MAX`] notes of its kind a tick. Neighbours: `exchange::record` notes, `thread` hands out.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::Instant,
};

use http::StatusCode;

use crate::telemetry::failures::FailedRequest;

/// Requests that are kept: so many that ended with 5xx, and as many others.
pub(crate) const KEPT_MAX: usize = 200;
/// Requests of each kind that are noted between two ticks of the worker's clock.
const NOTED_MAX: u32 = 20;

#[derive(Debug)]
pub(crate) struct Failures {
    refused: RefCell<VecDeque<FailedRequest>>,
    failed: RefCell<VecDeque<FailedRequest>>,
    /// The tick, and how many of each kind were noted in it.
    noted: [Cell<(Instant, u32)>; 2],
}

// === impl Failures ===

impl Failures {
    pub(crate) fn new() -> Self {
        Self {
            refused: RefCell::default(),
            failed: RefCell::default(),
            noted: [(); 2].map(|()| Cell::new((Instant::now(), 0))),
        }
    }

    /// Whether another one with this status is noted in this tick.
    pub(crate) fn wants(&self, status: StatusCode, tick: Instant) -> bool {
        let kind = &self.noted[usize::from(status.is_server_error())];
        let (last, noted) = kind.get();
        let noted = if last == tick { noted } else { 0 };
        kind.set((tick, noted + 1));
        noted < NOTED_MAX
    }

    pub(crate) fn add(&self, request: FailedRequest) {
        let mut kept = if request.status < 500 { &self.refused } else { &self.failed }.borrow_mut();
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(request);
    }

    /// All that are kept.
    pub(crate) fn copy(&self) -> Vec<FailedRequest> {
        self.refused.borrow().iter().chain(&*self.failed.borrow()).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn request(status: u16, id: usize) -> FailedRequest {
        FailedRequest {
            at_ms: 0,
            request_id: id.to_string(),
            client: String::new(),
            method: String::new(),
            host: String::new(),
            path: String::new(),
            status,
            reason: String::new(),
            route: "".into(),
            service: "".into(),
            endpoint: "".into(),
            duration_ms: 0.0,
        }
    }

    #[test]
    fn what_clients_do_wrong_does_not_drive_out_what_endpoints_do_wrong() {
        let failures = Failures::new();
        failures.add(request(503, 0));
        (1..=2 * KEPT_MAX).for_each(|id| failures.add(request(404, id)));
        let kept = failures.copy();
        assert_eq!(kept.len(), KEPT_MAX + 1);
        assert!(kept.iter().any(|request| request.status == 503));
        assert!(
            kept.iter().any(|request| request.request_id == (2 * KEPT_MAX).to_string()),
            "the last ones stay"
        );
    }

    #[test]
    fn a_flood_costs_a_few_notes_a_tick() {
        let (failures, tick) = (Failures::new(), Instant::now());
        let noted = |status, tick| (0..1000).filter(|_| failures.wants(status, tick)).count();
        for tick in [tick, tick + Duration::from_millis(25)] {
            assert_eq!(noted(StatusCode::TOO_MANY_REQUESTS, tick), NOTED_MAX as usize);
            assert_eq!(noted(StatusCode::BAD_GATEWAY, tick), NOTED_MAX as usize, "each kind has its own");
        }
    }
}
