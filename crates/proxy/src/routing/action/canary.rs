//! Divides a route's requests between its stable side and its canary.
//!
//! The stable side is the last good release while that has usable endpoints, and otherwise the route's own service.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Instant,
};

use gogate_config::document::{Canary, Service};
use http::HeaderMap;

use super::service::ServiceTarget;
use crate::{
    shared::Slots,
    upstream::{
        clock::instant_to_ms,
        endpoint::{Availability, Health},
        plan::Upstream,
        sticky,
    },
};

/// 2^32 divided by the golden ratio. Its multiples spread evenly without a short cycle, so that the canary gets
/// an accurate share and the same mix of requests as the stable service.
const SEQUENCE_STEP: u32 = 0x9e37_79b9;

/// The action of a route with a canary.
#[derive(Debug)]
pub struct CanarySplit {
    /// The name of the route.
    pub route: Arc<str>,
    /// The hash of the canary's settings, to which its progress belongs.
    pub fingerprint: String,
    /// The route's `canary` section.
    pub settings: Canary,
    /// The route's own service.
    pub stable_service: String,
    stable: ServiceTarget,
    last_good: ServiceTarget,
    pub(crate) canary: ServiceTarget,
    /// The control plane updates the percentage in place, so that a step needs no new routing table.
    percent: AtomicU32,
    has_percent: AtomicBool,
    sequence: AtomicU32,
}

impl CanarySplit {
    pub(super) fn new(
        route: &Arc<str>,
        stable: &str,
        settings: &Canary,
        mut target: impl FnMut(&str) -> ServiceTarget,
    ) -> Self {
        Self {
            route: Arc::clone(route),
            fingerprint: settings.fingerprint(stable),
            settings: settings.clone(),
            stable_service: stable.to_owned(),
            stable: target(stable),
            last_good: target(&settings.last_good_service(stable)),
            canary: target(&settings.service),
            percent: AtomicU32::new(0),
            has_percent: AtomicBool::new(false),
            sequence: AtomicU32::new(0),
        }
    }

    /// Sets the percentage of requests that the canary receives while it has endpoints.
    pub fn set_percent(&self, percent: u32) {
        self.percent.store(percent.min(100), Ordering::Relaxed);
        self.has_percent.store(true, Ordering::Relaxed);
    }

    /// Returns whether the percentage has been set.
    pub fn has_percent(&self) -> bool {
        self.has_percent.load(Ordering::Relaxed)
    }

    /// Returns whether the canary is to receive all requests.
    pub fn is_promoted(&self) -> bool {
        self.percent.load(Ordering::Relaxed) == 100
    }

    /// Returns the percentage of requests that the canary receives now.
    pub fn percent(&self, upstreams: &Slots<Arc<Upstream>>) -> u32 {
        if self.has_endpoints(upstreams) { self.percent.load(Ordering::Relaxed) } else { 0 }
    }

    /// Returns whether the canary has an endpoint that passes its health check. Ejected endpoints count,
    /// because a failing canary would otherwise stop producing the errors that end it. A promoted canary does
    /// not wait for its first probe after a restart, because the stable service may be gone.
    pub fn has_endpoints(&self, upstreams: &Slots<Arc<Upstream>>) -> bool {
        let upstream = &upstreams[self.canary.upstream];
        let needs_probe = upstream.service.health_check.is_some() && !self.is_promoted();
        upstream.endpoints.iter().any(|endpoint| {
            let availability = endpoint.state.availability(&upstream.service, 0);
            !matches!(availability, Availability::Unhealthy | Availability::Unproven(_))
                && (!needs_probe || endpoint.state.health() == Health::Healthy)
        })
    }

    /// Returns the canary's service as the gateway document declares it.
    pub fn canary_service<'a>(&self, upstreams: &'a Slots<Arc<Upstream>>) -> &'a Service {
        &upstreams[self.canary.upstream].service
    }

    /// Returns the service that receives the requests that the canary's percentage leaves.
    pub(crate) fn stable_side(&self, upstreams: &Slots<Arc<Upstream>>) -> &ServiceTarget {
        let last_good = &*upstreams[self.last_good.upstream];
        // The last good release has proved itself, so it need not wait for a health check.
        let is_usable = last_good.endpoints.iter().any(|endpoint| {
            let now_ms = instant_to_ms(Instant::now());
            match endpoint.state.availability(&last_good.service, now_ms) {
                Availability::Unhealthy => false,
                // Only a trial request can end the outage.
                Availability::Down(outage) => outage.next_trial_ms <= now_ms,
                _ => true,
            }
        });
        let promoted = match (is_usable, self.is_promoted()) {
            (true, _) => return &self.last_good,
            (false, true) => &self.canary,
            (false, false) if last_good.has_release() => &self.last_good,
            (false, false) => return &self.stable,
        };
        // The promoted release may be restarting. Its requests wait for it, unless the route's own service can take them.
        let waits =
            last_good.service.timeouts.hold.is_some() || upstreams[self.stable.upstream].endpoints.is_empty();
        if waits { promoted } else { &self.stable }
    }

    /// Returns the names of the route's services that are not meant to receive requests now.
    pub(crate) fn idle_services<'a>(
        &self,
        upstreams: &'a Slots<Arc<Upstream>>,
    ) -> impl Iterator<Item = &'a str> {
        let is_replaced = self.is_promoted() || upstreams[self.last_good.upstream].has_release();
        let sides = [(&self.stable, is_replaced), (&self.canary, self.percent.load(Ordering::Relaxed) == 0)];
        sides.into_iter().filter(|(_, is_idle)| *is_idle).map(|(side, _)| &*upstreams[side.upstream].name)
    }

    /// Returns the service of a request, unless the choice is left to the percentage.
    pub(crate) fn fixed_service(
        &self,
        upstreams: &Slots<Arc<Upstream>>,
        headers: &HeaderMap,
    ) -> Option<&ServiceTarget> {
        match self.percent(upstreams) {
            0 => Some(self.stable_side(upstreams)),
            100 => Some(&self.canary),
            _ => {
                let sides = [self.stable_side(upstreams), &self.canary];
                let pinned = sticky::pinned_service_index(
                    sides.iter().map(|side| &*upstreams[side.upstream]),
                    headers,
                );
                pinned.map(|index| sides[index])
            }
        }
    }

    pub(crate) fn select(&self, upstreams: &Slots<Arc<Upstream>>, headers: &HeaderMap) -> &ServiceTarget {
        self.fixed_service(upstreams, headers).unwrap_or_else(|| {
            let position = self.sequence.fetch_add(SEQUENCE_STEP, Ordering::Relaxed) / (u32::MAX / 100);
            if position < self.percent.load(Ordering::Relaxed) {
                &self.canary
            } else {
                self.stable_side(upstreams)
            }
        })
    }
}
