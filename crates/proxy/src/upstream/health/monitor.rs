//! Reports each change of an endpoint's condition as one log line and one event.
//!
//! Workers and health checks only change the endpoint's state. This task compares the resulting [`Condition`] with the one that it
//! reported last, so a change is reported once, whichever mechanism and however many requests have caused it.

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_telemetry::clock::wall_clock_ms;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::sleep_until,
};
use tracing::{info, warn};

use super::restarts::RestartWatches;
use crate::{
    shared::Slots,
    upstream::{
        clock::{instant_from_ms, instant_to_ms},
        endpoint::{Availability, Condition},
        forbidden::ForbiddenAddresses,
        outage::Outage,
        plan::{PlannedEndpoint, Upstream},
    },
};

/// Maximum number of events that a node remembers.
const EVENTS_MAX: usize = 300;

/// Minimum time between two scans of the services, which bounds the log lines of an endpoint that flaps.
const SCAN_PAUSE: Duration = Duration::from_millis(250);

/// A change of an endpoint's health on this node.
#[derive(Debug, Clone)]
pub struct HealthEvent {
    /// The Unix time of the change, in milliseconds.
    pub at_ms: u64,
    /// The name of the service.
    pub service: Arc<str>,
    /// The endpoint's address.
    pub address: Arc<str>,
    /// The reason why the endpoint is down, or `None` if it has recovered.
    pub problem: Option<String>,
}

/// The latest changes of the health of this node's endpoints, oldest first.
pub(crate) type HealthEvents = Arc<Mutex<VecDeque<HealthEvent>>>;

pub(super) struct Monitor {
    services: Slots<Arc<Upstream>>,
    events: HealthEvents,
    restarts: RestartWatches,
    /// Notified when the state of any service changes.
    changed: Arc<Notify>,
    /// The earliest time at which a condition changes by itself, such as the end of an ejection.
    expires_at_ms: Option<u64>,
}

impl Monitor {
    /// Reports changes until the sender of `updates` is dropped.
    pub(super) async fn run(
        mut updates: watch::Receiver<Slots<Arc<Upstream>>>,
        events: HealthEvents,
        forbidden: Arc<ForbiddenAddresses>,
    ) {
        let mut monitor = Self {
            services: Slots::default(),
            events,
            restarts: RestartWatches::new(forbidden),
            changed: Arc::default(),
            expires_at_ms: None,
        };
        let mut next_scan = Instant::now();
        loop {
            tokio::select! {
                result = updates.changed() => {
                    if result.is_err() {
                        return;
                    }
                    let services = updates.borrow_and_update().clone();
                    monitor.follow(&services);
                }
                () = monitor.wait_for_change(next_scan) => {
                    monitor.scan();
                    next_scan = Instant::now() + SCAN_PAUSE;
                }
            }
        }
    }

    async fn wait_for_change(&self, earliest: Instant) {
        sleep_until(earliest.into()).await;
        tokio::select! {
            () = self.changed.notified() => {}
            () = sleep_until(instant_from_ms(self.expires_at_ms.unwrap_or(0)).into()), if self.expires_at_ms.is_some() => {}
        }
    }

    /// Inspects the services whose settings or endpoints have changed.
    fn follow(&mut self, services: &Slots<Arc<Upstream>>) {
        let previous = mem::replace(&mut self.services, services.clone());
        let changed = services.differences(&previous, Arc::ptr_eq);
        for upstream in changed.iter().filter_map(|index| previous.get(*index)) {
            self.restarts.remove(&upstream.name);
        }
        for upstream in changed.into_iter().filter_map(|index| services.get(index)) {
            upstream.state.attach_monitor(&self.changed);
            self.inspect(upstream, instant_to_ms(Instant::now()));
            self.note_expiry(upstream);
        }
    }

    /// Inspects the services whose state has changed or expired.
    fn scan(&mut self) {
        let now_ms = instant_to_ms(Instant::now());
        self.expires_at_ms = None;
        for upstream in self.services.clone().iter() {
            if upstream.state.needs_report(now_ms) {
                self.inspect(upstream, now_ms);
            }
            self.note_expiry(upstream);
        }
    }

    fn note_expiry(&mut self, upstream: &Upstream) {
        self.expires_at_ms =
            self.expires_at_ms.into_iter().chain(upstream.state.report_expires_at_ms()).min();
    }

    fn inspect(&mut self, upstream: &Arc<Upstream>, now_ms: u64) {
        let (service, version) = (&*upstream.service, upstream.state.version());
        let mut expires_at_ms = None;
        for endpoint in &upstream.endpoints {
            let (state, availability) = (&endpoint.state, endpoint.state.availability(service, now_ms));
            // A slow start must also begin if no request has seen the endpoint down.
            state.slow_start.note_availability(availability == Availability::Up, service, now_ms);
            expires_at_ms = expires_at_ms.into_iter().chain(availability.expires_at_ms()).min();
            if let Some(condition) = state.condition(service, availability)
                && let Some(before) = state.mark_reported(condition, wall_clock_ms())
            {
                self.report(&upstream.name, endpoint, before, condition);
            }
        }
        self.restarts.update(upstream, now_ms);
        upstream.state.mark_reported(version, expires_at_ms);
    }

    fn report(&self, service: &Arc<str>, planned: &PlannedEndpoint, before: Condition, condition: Condition) {
        let (endpoint, error) = (&*planned.target.address, planned.state.last_error());
        let reason = error.as_deref().map_or("", String::as_str);
        let problem = match condition {
            Condition::Healthy if matches!(before, Condition::Unchecked | Condition::Unhealthy) => {
                info!(%service, endpoint, "upstream health check passed: an endpoint is healthy");
                None
            }
            Condition::Healthy | Condition::Unchecked if before.problem().is_some() => {
                info!(%service, endpoint, "an endpoint receives requests again");
                None
            }
            Condition::Healthy | Condition::Unchecked => None,
            Condition::Unhealthy => Some("upstream health check failed: an endpoint is unhealthy"),
            Condition::Ejected => Some(
                "an endpoint is ejected after consecutive errors: it is temporarily removed from load balancing",
            ),
            Condition::BreakerOpen => Some("the circuit breaker of an endpoint is open"),
            Condition::Down(Outage::Refusing) => Some("an endpoint is down: connections to it fail"),
            Condition::Down(Outage::Dropping) => {
                Some("an endpoint is down: its requests end without a response")
            }
            Condition::Down(Outage::Hanging) => Some("an endpoint is down: it hangs"),
        };
        if let Some(problem) = problem {
            warn!(%service, endpoint, %reason, "{problem}");
        } else if before.problem().is_none() {
            // The first successful probe of each endpoint would otherwise displace all other events at every start.
            return;
        }
        let mut events = self.events.lock();
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(HealthEvent {
            at_ms: wall_clock_ms(),
            service: Arc::clone(service),
            address: Arc::clone(&planned.target.address),
            problem: planned.state.describe_problem(condition),
        });
    }
}
