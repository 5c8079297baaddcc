//! Decides which of a service's endpoints may receive requests, given their health.
//!
//! The priorities decide first which endpoints are in use. With `prefer_zone`, the node's zone then narrows these down.

use std::{rc::Rc, sync::Arc};

use crate::upstream::{
    endpoint::Availability,
    local_endpoint::{CandidateEndpoint, LocalEndpoint, Standing},
    plan::{PlannedEndpoint, Upstream},
};

/// One worker's snapshot of the endpoints that may receive requests.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// The endpoints among which the balancer picks. Those with an outage are included, so that they receive trial requests.
    pub(super) list: Vec<CandidateEndpoint>,
    /// The indexes of the backup endpoints in the next priority level, in ascending order. They are used when no
    /// preferred endpoint can take a request.
    pub(super) spares: Vec<usize>,
    /// The indexes of the available endpoints that are no candidates only because this node prefers its own zone, in
    /// ascending order. They receive retries and their sticky sessions.
    pub(super) other_zones: Vec<usize>,
    /// Whether no endpoint is up, so that those with an outage, an ejection or no health check result are better than none. A
    /// half-open circuit breaker does not count as up, because it admits only one request.
    pub(super) is_last_resort: bool,
    /// Whether any endpoint's circuit breaker is open or half-open.
    pub(super) has_tripped_breaker: bool,
    /// When the snapshot becomes outdated, because an ejection, an outage or an open circuit breaker expires.
    pub(super) until_ms: Option<u64>,
}

impl Candidates {
    /// Takes a snapshot, and stores each endpoint's standing in `endpoints`, which is parallel to `plan.endpoints`.
    pub(super) fn new(
        plan: &Upstream,
        endpoints: &[Rc<LocalEndpoint>],
        zone: Option<&Arc<str>>,
        now_ms: u64,
    ) -> Self {
        let mut candidates = Self::default();
        for (endpoint, planned) in endpoints.iter().zip(&plan.endpoints) {
            let (state, availability) = (&planned.state, planned.state.availability(&plan.service, now_ms));
            state.slow_start.note_availability(availability == Availability::Up, &plan.service, now_ms);
            candidates.has_tripped_breaker |=
                matches!(availability, Availability::HalfOpen | Availability::Open(_));
            candidates.until_ms = candidates.until_ms.into_iter().chain(availability.expires_at_ms()).min();
            endpoint.standing.set(match availability {
                // A held request waits for another endpoint first.
                Availability::Ejected(_)
                    if plan.service.timeouts.hold.is_none()
                        && state.may_serve_while_ejected(&plan.service, now_ms) =>
                {
                    Standing::LastResort(state.outage.current(now_ms).map(|outage| outage.kind))
                }
                _ => Standing::of(availability),
            });
            endpoint.is_candidate.set(false);
            endpoint
                .is_in_other_zone
                .set(zone.is_some() && planned.zone.is_some() && planned.zone.as_ref() != zone);
        }
        let all = || endpoints.iter().zip(&plan.endpoints);
        let is_available = |endpoint: &Rc<LocalEndpoint>| {
            matches!(endpoint.standing.get(), Standing::Up | Standing::HalfOpen)
        };
        candidates.is_last_resort = !endpoints.iter().any(|endpoint| endpoint.standing.get() == Standing::Up);
        let has_enough_up = |is_included: &dyn Fn(&PlannedEndpoint) -> bool| {
            let included = all().filter(|(_, planned)| is_included(planned));
            let (count, up) = included.fold((0, 0), |(count, up), (endpoint, _)| {
                (count + 1, up + u64::from(endpoint.standing.get() == Standing::Up))
            });
            up > 0 && up * 100 >= count * u64::from(plan.service.min_healthy_percent)
        };
        // Backup levels are added until `min_healthy_percent` of the included endpoints are available.
        let is_last_level =
            |last: &u16| plan.priorities.len() > 1 && has_enough_up(&|own| own.priority <= *last);
        let last_level = plan.priorities.iter().copied().find(is_last_level).unwrap_or(u16::MAX);
        let stays_in_zone = plan.service.prefer_zone
            && zone.is_some()
            && has_enough_up(&|own| own.priority <= last_level && own.zone.as_ref() == zone);
        let is_spare = |(endpoint, planned): &(&Rc<LocalEndpoint>, &PlannedEndpoint)| {
            planned.priority > last_level && is_available(endpoint)
        };
        let spare_level = all().filter(is_spare).map(|(_, planned)| planned.priority).min();
        for (index, (endpoint, planned)) in all().enumerate() {
            if planned.priority > last_level {
                candidates.spares.extend(
                    (is_available(endpoint) && Some(planned.priority) == spare_level).then_some(index),
                );
            } else if stays_in_zone && planned.zone.as_ref() != zone {
                candidates.other_zones.extend(is_available(endpoint).then_some(index));
            } else if endpoint.standing.get().is_candidate(candidates.is_last_resort) {
                endpoint.is_candidate.set(true);
                candidates
                    .list
                    .push(CandidateEndpoint { endpoint: Rc::clone(endpoint), weight: planned.weight });
            }
        }
        candidates
    }
}
