//! Carries the health of endpoints over to the process that replaces this one in a binary upgrade.
//!
//! A snapshot lists only the endpoints that are not available, because a new process sends requests to all others anyway.

use std::{sync::Arc, time::Instant};

use gogate_telemetry::clock::wall_clock_ms;
use serde::{Deserialize, Serialize};

use crate::upstream::{
    breaker::BreakerState,
    clock::instant_to_ms,
    endpoint::{Availability, Health},
    outage::Outage,
    plan::{PlannedEndpoint, Upstream},
};

/// An older snapshot is ignored, because it describes the past.
const AGE_MAX_MS: u64 = 120_000;

/// The unavailable endpoints of a node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthSnapshot {
    /// The Unix time of the snapshot, in milliseconds.
    taken_at_ms: u64,
    endpoints: Vec<UnavailableEndpoint>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct UnavailableEndpoint {
    service: String,
    address: String,
    is_unhealthy: bool,
    is_unproven: bool,
    outage: Option<Outage>,
    ejected_for_ms: Option<u64>,
    /// The time until the circuit breaker is half-open, or `None` if it is closed.
    breaker_open_for_ms: Option<u64>,
    last_error: Option<String>,
    /// The Unix time at which the endpoint entered its condition, in milliseconds.
    since_ms: Option<u64>,
}

impl HealthSnapshot {
    pub(crate) fn take<'a>(upstreams: impl Iterator<Item = &'a Arc<Upstream>>) -> Self {
        let now_ms = instant_to_ms(Instant::now());
        let endpoints = upstreams.flat_map(|upstream| {
            upstream
                .endpoints
                .iter()
                .filter_map(move |endpoint| UnavailableEndpoint::of(upstream, endpoint, now_ms))
        });
        Self { taken_at_ms: wall_clock_ms(), endpoints: endpoints.collect() }
    }

    /// Applies and removes the entries of the endpoints that exist. The others stay for a later routing table, because their
    /// addresses may not have been resolved yet.
    pub(crate) fn restore<'a>(&mut self, find_service: impl Fn(&str) -> Option<&'a Arc<Upstream>>) {
        if self.endpoints.is_empty() {
            return;
        }
        let (age_ms, now_ms) = (wall_clock_ms().abs_diff(self.taken_at_ms), instant_to_ms(Instant::now()));
        if age_ms > AGE_MAX_MS {
            *self = Self::default();
        }
        self.endpoints.retain(|saved| {
            let Some(upstream) = find_service(&saved.service) else { return true };
            let Some(index) = upstream.index_of_address(&saved.address) else { return true };
            saved.restore(upstream, &upstream.endpoints[index], age_ms, now_ms);
            false
        });
    }
}

impl UnavailableEndpoint {
    fn of(upstream: &Upstream, endpoint: &PlannedEndpoint, now_ms: u64) -> Option<Self> {
        let (service, state) = (&*upstream.service, &endpoint.state);
        let availability = state.availability(service, now_ms);
        (availability != Availability::Up).then(|| Self {
            service: upstream.name.to_string(),
            address: endpoint.target.address.to_string(),
            is_unhealthy: availability == Availability::Unhealthy,
            is_unproven: matches!(availability, Availability::Unproven(_)),
            outage: state.outage.current(now_ms).map(|outage| outage.kind),
            ejected_for_ms: state.outlier.ejected_until(now_ms).map(|until_ms| until_ms - now_ms),
            breaker_open_for_ms: match state.breaker.phase(now_ms) {
                BreakerState::Closed => None,
                BreakerState::Open(until_ms) => Some(until_ms - now_ms),
                BreakerState::HalfOpen { .. } => Some(0),
            },
            last_error: state.last_error().map(|error| error.to_string()),
            since_ms: state.condition(service, availability).and_then(|condition| state.since_ms(condition)),
        })
    }

    fn restore(&self, upstream: &Upstream, endpoint: &PlannedEndpoint, age_ms: u64, now_ms: u64) {
        let (service, state) = (&*upstream.service, &endpoint.state);
        let end_after = |time_ms: u64| now_ms.saturating_add(time_ms.saturating_sub(age_ms));
        if let Some(error) = &self.last_error {
            state.record_last_error(error);
        }
        if self.is_unproven {
            state.require_health_check();
        }
        if self.is_unhealthy {
            state.set_health(Health::Unhealthy);
        }
        if let Some(kind) = self.outage {
            state.outage.record(kind, false, now_ms);
        }
        if let Some(time_ms) = self.ejected_for_ms {
            state.outlier.resume_ejection(end_after(time_ms));
        }
        if let Some(time_ms) = self.breaker_open_for_ms {
            state.breaker.open_until(end_after(time_ms));
        }
        // The previous process has already reported the condition.
        if let Some(condition) = state.condition(service, state.availability(service, now_ms)) {
            state.mark_reported(condition, self.since_ms.unwrap_or(0));
        }
        upstream.state.bump_version();
    }
}
