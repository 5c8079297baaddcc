//! Divides a route's requests between its stable side and its canary.
//!
//! The stable side is the last good release while that has usable endpoints, and otherwise the route's own service. No request
//! goes to a side without a usable endpoint while the other side has one.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

use gogate_config::document::{Canary, Service};
use http::HeaderMap;

use super::service::ServiceTarget;
use crate::{
    shared::Slots,
    upstream::{
        endpoint::{Availability, Health},
        health::usability::{has_usable_endpoint, is_running},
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
    pub(super) stable: ServiceTarget,
    last_good: ServiceTarget,
    pub(crate) canary: ServiceTarget,
    /// The control plane updates the percentage in place, so that a step needs no new routing table.
    percent: AtomicU32,
    has_percent: AtomicBool,
    sequence: AtomicU32,
}

/// The side that receives a request.
pub(crate) struct SideChoice<'a> {
    pub(crate) target: &'a ServiceTarget,
    /// Whether the request would have failed at the canary, for which it was meant. That must count against the canary, which would
    /// otherwise wait forever instead of failing.
    pub(crate) avoids_broken_canary: bool,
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

    /// Returns the number that marks the sticky sessions which begin during the current step, or `None` if no step is running.
    pub(crate) fn step_mark(&self) -> Option<u64> {
        let percent =
            Some(self.percent.load(Ordering::Relaxed)).filter(|percent| (1..100).contains(percent))?;
        Some(u64::from_str_radix(self.fingerprint.get(..16)?, 16).ok()? ^ u64::from(percent))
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
        match self.forced_side(upstreams) {
            None => self.percent.load(Ordering::Relaxed),
            Some(side) if side.upstream == self.canary.upstream => 100,
            Some(_) => 0,
        }
    }

    /// Returns whether the canary is likely to serve a request.
    pub fn can_canary_serve(&self, upstreams: &Slots<Arc<Upstream>>) -> bool {
        self.has_endpoints(upstreams) && is_running(&upstreams[self.canary.upstream])
    }

    /// Returns whether the stable side is likely to serve a request.
    pub fn can_stable_side_serve(&self, upstreams: &Slots<Arc<Upstream>>) -> bool {
        let side = self.stable_side(upstreams);
        side.upstream != self.canary.upstream && has_usable_endpoint(&upstreams[side.upstream])
    }

    /// Returns whether the canary is promoted but down, and does not make its requests wait for its return.
    pub fn needs_fallback(&self, upstreams: &Slots<Arc<Upstream>>) -> bool {
        self.is_promoted() && !self.can_canary_serve(upstreams) && !holds_requests(&self.canary, upstreams)
    }

    /// Returns whether the control plane has supplied a last good release.
    pub fn has_last_good_release(&self, upstreams: &Slots<Arc<Upstream>>) -> bool {
        upstreams[self.last_good.upstream].has_release()
    }

    /// Returns the services that are meant to receive requests, or that must replace those.
    pub(crate) fn wanted_services<'a>(
        &self,
        upstreams: &'a Slots<Arc<Upstream>>,
    ) -> impl Iterator<Item = &'a Arc<Upstream>> {
        let percent = self.percent.load(Ordering::Relaxed);
        let needs_stable_side = percent < 100 || !self.can_canary_serve(upstreams);
        let sides = [
            (&self.canary, percent > 0 || !self.can_stable_side_serve(upstreams)),
            (&self.last_good, needs_stable_side),
            (&self.stable, needs_stable_side && !is_running(&upstreams[self.last_good.upstream])),
        ];
        sides.into_iter().filter(|(_, is_wanted)| *is_wanted).map(|(side, _)| &upstreams[side.upstream])
    }

    /// Returns whether the canary has an endpoint that passes its health check. Ejected endpoints count,
    /// because a failing canary would otherwise stop producing the errors that end it. A promoted canary does
    /// not wait for its first probe after a restart, because the stable service may be gone.
    pub fn has_endpoints(&self, upstreams: &Slots<Arc<Upstream>>) -> bool {
        let upstream = &upstreams[self.canary.upstream];
        let has_check = upstream.service.health_check.is_some();
        upstream.endpoints.iter().any(|endpoint| {
            let availability = endpoint.state.availability(&upstream.service, 0);
            !matches!(availability, Availability::Unhealthy | Availability::Unproven(_))
                && (endpoint.state.health() == Health::Healthy
                    || !has_check
                    || (self.is_promoted() && endpoint.state.last_error_ms().is_none()))
        })
    }

    /// Returns the canary's service as the gateway document declares it.
    pub fn canary_service<'a>(&self, upstreams: &'a Slots<Arc<Upstream>>) -> &'a Service {
        &upstreams[self.canary.upstream].service
    }

    /// Returns the service that receives the requests that the canary's percentage leaves.
    pub(crate) fn stable_side(&self, upstreams: &Slots<Arc<Upstream>>) -> &ServiceTarget {
        let last_good = &*upstreams[self.last_good.upstream];
        let promoted = match (is_running(last_good), self.is_promoted()) {
            (true, _) => return &self.last_good,
            (false, true) => &self.canary,
            (false, false) if last_good.has_release() => &self.last_good,
            (false, false) => return &self.stable,
        };
        // The promoted release may be restarting. Its requests wait for it, unless the route's own service can take them.
        let waits =
            holds_requests(promoted, upstreams) || !has_usable_endpoint(&upstreams[self.stable.upstream]);
        if waits { promoted } else { &self.stable }
    }

    /// Returns the names of the route's services that are not meant to receive requests now.
    pub(crate) fn idle_services<'a>(
        &self,
        upstreams: &'a Slots<Arc<Upstream>>,
    ) -> impl Iterator<Item = &'a str> {
        let is_replaced = self.is_promoted() || self.has_last_good_release(upstreams);
        let sides = [(&self.stable, is_replaced), (&self.canary, self.percent.load(Ordering::Relaxed) == 0)];
        sides.into_iter().filter(|(_, is_idle)| *is_idle).map(|(side, _)| &*upstreams[side.upstream].name)
    }

    /// Returns the side that receives all requests, or `None` if both sides receive their shares.
    fn forced_side(&self, upstreams: &Slots<Arc<Upstream>>) -> Option<&ServiceTarget> {
        if !self.can_canary_serve(upstreams) {
            return Some(self.stable_side(upstreams));
        }
        let percent = self.percent.load(Ordering::Relaxed);
        if percent == 100 {
            return Some(&self.canary);
        }
        let stable = self.stable_side(upstreams);
        match (percent, has_usable_endpoint(&upstreams[stable.upstream])) {
            // Waiting for a restart is better than a release that has failed or was aborted.
            (0, _) if is_running(&upstreams[stable.upstream]) || holds_requests(stable, upstreams) => {
                Some(stable)
            }
            (_, true) => None,
            (_, false) => Some(&self.canary),
        }
    }

    /// Returns the service of a request, unless the choice is left to the percentage.
    pub(crate) fn fixed_service(
        &self,
        upstreams: &Slots<Arc<Upstream>>,
        headers: &HeaderMap,
    ) -> Option<&ServiceTarget> {
        self.forced_side(upstreams).or_else(|| {
            let sides = [self.stable_side(upstreams), &self.canary];
            let pinned =
                sticky::pinned_service_index(sides.iter().map(|side| &*upstreams[side.upstream]), headers);
            pinned.map(|index| sides[index])
        })
    }

    pub(crate) fn select(&self, upstreams: &Slots<Arc<Upstream>>, headers: &HeaderMap) -> SideChoice<'_> {
        let target = self.fixed_service(upstreams, headers).unwrap_or_else(|| {
            if self.is_canarys_turn() { &self.canary } else { self.stable_side(upstreams) }
        });
        // A canary that fails its health check or holds requests may still be starting.
        let avoids_broken_canary = target.upstream != self.canary.upstream
            && !is_running(&upstreams[self.canary.upstream])
            && self.has_endpoints(upstreams)
            && !holds_requests(&self.canary, upstreams)
            && self.is_canarys_turn();
        SideChoice { target, avoids_broken_canary }
    }

    fn is_canarys_turn(&self) -> bool {
        self.sequence.fetch_add(SEQUENCE_STEP, Ordering::Relaxed) / (u32::MAX / 100)
            < self.percent.load(Ordering::Relaxed)
    }
}

fn holds_requests(side: &ServiceTarget, upstreams: &Slots<Arc<Upstream>>) -> bool {
    upstreams[side.upstream].service.timeouts.hold.is_some()
}
