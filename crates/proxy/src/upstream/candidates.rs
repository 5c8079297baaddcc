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
    /// half-open circuit breaker does not count as up, because it admits only one request. Neither does an endpoint whose
    /// ejection is overdue.
    pub(super) is_last_resort: bool,
    /// Whether even the last resort has no endpoint without an outage, so that requests must try the endpoints that are down.
    pub(super) are_all_down: bool,
    /// Whether the only endpoints that are up keep failing. An occasional request then ignores its session or key, to try the
    /// ejected endpoints too.
    pub(super) needs_ejected_endpoints: bool,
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
            endpoint.standing.set(Standing::of(availability));
            endpoint.is_candidate.set(false);
            endpoint
                .is_in_other_zone
                .set(zone.is_some() && planned.zone.is_some() && planned.zone.as_ref() != zone);
        }
        let all = || endpoints.iter().zip(&plan.endpoints);
        let is_available = |endpoint: &Rc<LocalEndpoint>| endpoint.standing.get().is_available();
        let has_standing = |standing| endpoints.iter().any(|endpoint| endpoint.standing.get() == standing);
        let is_working = |endpoint: &Rc<LocalEndpoint>| {
            endpoint.standing.get() == Standing::Up
                && !(plan.service.outlier.is_some() && endpoint.state.outlier.is_ejection_overdue())
        };
        candidates.is_last_resort = !endpoints.iter().any(is_working);
        if candidates.is_last_resort {
            candidates.readmit_ejected_endpoints(plan, endpoints, now_ms);
            candidates.needs_ejected_endpoints = has_standing(Standing::Up);
            candidates.are_all_down =
                !has_standing(Standing::Up) && !has_standing(Standing::LastResort(None));
        }
        let has_enough_up = |is_included: &dyn Fn(&PlannedEndpoint) -> bool| {
            let included = all().filter(|(_, planned)| is_included(planned));
            let (count, up) = included
                .fold((0, 0), |(count, up), (endpoint, _)| (count + 1, up + u64::from(is_working(endpoint))));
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
            planned.priority > last_level && endpoint.standing.get() == Standing::Up
        };
        let spare_level =
            all().filter(is_spare).map(|(_, planned)| planned.priority).min().unwrap_or(u16::MAX);
        for (index, (endpoint, planned)) in all().enumerate() {
            if planned.priority > last_level {
                candidates
                    .spares
                    .extend((is_available(endpoint) && planned.priority <= spare_level).then_some(index));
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

    /// Gives each ejected endpoint the standing that its other faults allow, unless the service permits ejecting all endpoints.
    fn readmit_ejected_endpoints(&mut self, plan: &Upstream, endpoints: &[Rc<LocalEndpoint>], now_ms: u64) {
        let service = &plan.service;
        if service.outlier.as_ref().is_none_or(|outlier| outlier.max_ejected_percent == 100) {
            return;
        }
        for endpoint in endpoints {
            if let Availability::Ejected(_) = endpoint.state.availability(service, now_ms) {
                let availability = endpoint.state.availability_unless_ejected(service, now_ms);
                self.until_ms = self.until_ms.into_iter().chain(availability.expires_at_ms()).min();
                endpoint.standing.set(match availability {
                    Availability::Up => Standing::LastResort(None),
                    other => Standing::of(other),
                });
            }
        }
    }
}
