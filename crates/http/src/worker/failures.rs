//! A worker's most recent failed requests, for diagnosis without an access log.
//!
//! Client errors and server errors have separate buffers of [`STORED_FAILURES_MAX`] entries, so that one kind cannot
//! evict the other. At most [`FAILURES_PER_TIMER_TICK_MAX`] of each kind are recorded per tick, which keeps a flood cheap.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::Instant,
};

use gogate_telemetry::failures::FailedRequest;
use http::StatusCode;

/// The capacity of each of the two buffers of failed requests, one for 5xx responses and one for the rest.
pub(crate) const STORED_FAILURES_MAX: usize = 200;
/// Maximum number of failed requests stored per 25 ms timer tick. 5xx responses and other failures each have
/// this quota.
const FAILURES_PER_TIMER_TICK_MAX: u32 = 20;

#[derive(Debug)]
pub struct RecentFailures {
    refused: RefCell<VecDeque<FailedRequest>>,
    failed: RefCell<VecDeque<FailedRequest>>,
    /// The start of the current sampling interval and the number of failures in it. Index 0 is for client
    /// errors, and index 1 for 5xx.
    recorded: [Cell<(Instant, u32)>; 2],
}

impl RecentFailures {
    pub(crate) fn new() -> Self {
        Self {
            refused: RefCell::default(),
            failed: RefCell::default(),
            recorded: [(); 2].map(|()| Cell::new((Instant::now(), 0))),
        }
    }

    /// Counts a failed request, and returns whether to store its details. Only the first few failures of each
    /// timer tick are stored.
    pub fn should_store_failure(&self, status: StatusCode, tick: Instant) -> bool {
        let kind = &self.recorded[usize::from(status.is_server_error())];
        let (last, recorded) = kind.get();
        let recorded = if last == tick { recorded } else { 0 };
        kind.set((tick, recorded + 1));
        recorded < FAILURES_PER_TIMER_TICK_MAX
    }

    pub fn add(&self, request: FailedRequest) {
        let mut stored = if request.status < 500 { &self.refused } else { &self.failed }.borrow_mut();
        if stored.len() == STORED_FAILURES_MAX {
            stored.pop_front();
        }
        stored.push_back(request);
    }

    /// Returns copies of all stored failures.
    pub fn recent_requests(&self) -> Vec<FailedRequest> {
        self.refused.borrow().iter().chain(&*self.failed.borrow()).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn failed_request(status: u16, id: usize) -> FailedRequest {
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
    fn client_errors_do_not_evict_server_errors() {
        let failures = RecentFailures::new();
        failures.add(failed_request(503, 0));
        (1..=2 * STORED_FAILURES_MAX).for_each(|id| failures.add(failed_request(404, id)));
        let stored = failures.recent_requests();
        assert_eq!(stored.len(), STORED_FAILURES_MAX + 1);
        assert!(stored.iter().any(|request| request.status == 503));
        assert!(
            stored.iter().any(|request| request.request_id == (2 * STORED_FAILURES_MAX).to_string()),
            "the last ones stay"
        );
    }

    #[test]
    fn recorded_failures_are_limited_per_tick() {
        let (failures, tick) = (RecentFailures::new(), Instant::now());
        let recorded =
            |status, tick| (0..1000).filter(|_| failures.should_store_failure(status, tick)).count();
        for tick in [tick, tick + Duration::from_millis(25)] {
            assert_eq!(recorded(StatusCode::TOO_MANY_REQUESTS, tick), FAILURES_PER_TIMER_TICK_MAX as usize);
            assert_eq!(
                recorded(StatusCode::BAD_GATEWAY, tick),
                FAILURES_PER_TIMER_TICK_MAX as usize,
                "5xx has its own quota"
            );
        }
    }
}
