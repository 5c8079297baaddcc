//! Decides whether one endpoint takes one request, and reserves its capacity.

use crate::upstream::{
    balance::EndpointFilter,
    breaker::{BreakerDecision, BreakerState},
    local_endpoint::{LocalEndpoint, Standing},
    outage::Outage,
    plan::Upstream,
    query::EndpointQuery,
    stall::StallVerdict,
};

/// How much of a choice a request has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// Other endpoints would do too, so an endpoint is skipped if it is stalled, in slow start or out of connections.
    Free,
    /// No endpoint has taken the request as a free choice.
    Forced,
    /// The request belongs to this endpoint, which it leaves only on better evidence than a suspected hang.
    Affinity,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The request now counts in the endpoint's node-wide load.
    Admitted,
    /// The endpoint would take the request if it had not reached `pool.max_requests`.
    Full,
    Rejected,
}

/// The state of one request's search for an endpoint.
pub(super) struct Admission<'a> {
    plan: &'a Upstream,
    query: &'a EndpointQuery<'a>,
    now_ms: u64,
    /// See [`Candidates::are_all_down`](super::candidates::Candidates::are_all_down).
    are_all_down: bool,
    /// Whether every endpoint counts as full, because earlier requests are waiting for capacity.
    pub(super) is_behind_queue: bool,
    pub(super) choice: Choice,
    /// Whether an endpoint was full.
    pub(super) has_met_full_endpoint: bool,
    /// Whether an endpoint was skipped that a forced choice would admit.
    pub(super) has_skipped_endpoint: bool,
    /// Whether the request has become the trial request of a half-open circuit breaker.
    pub(super) is_probe: bool,
}

impl<'a> Admission<'a> {
    pub(super) fn new(
        plan: &'a Upstream,
        query: &'a EndpointQuery<'a>,
        are_all_down: bool,
        now_ms: u64,
    ) -> Self {
        Self {
            plan,
            query,
            now_ms,
            are_all_down,
            is_behind_queue: false,
            choice: Choice::Free,
            has_met_full_endpoint: false,
            has_skipped_endpoint: are_all_down,
            is_probe: false,
        }
    }

    #[inline]
    pub(super) fn decide(&mut self, endpoint: &LocalEndpoint) -> Verdict {
        let needs_trial = self.needs_trial(endpoint);
        if !self.is_healthy_enough(endpoint, needs_trial) {
            return Verdict::Rejected;
        }
        if endpoint.standing.get() == Standing::HalfOpen
            && matches!(
                endpoint.state.breaker.phase(self.now_ms),
                BreakerState::HalfOpen { probing: true, .. }
            )
            && self.has_capacity(endpoint)
        {
            // The request must not wait behind the queue for this endpoint, which would reject it at once.
            return Verdict::Rejected;
        }
        // Check the capacity first, so that no trial is used up by a request that is not sent.
        let has_capacity = self.has_capacity(endpoint) && (needs_trial || !self.is_behind_queue);
        if has_capacity && !self.passes_soft_limits(endpoint, needs_trial) {
            return Verdict::Rejected;
        }
        if !has_capacity || !endpoint.try_reserve(self.max_requests()) {
            self.has_met_full_endpoint |= !needs_trial;
            return if needs_trial { Verdict::Rejected } else { Verdict::Full };
        }
        if endpoint.standing.get() == Standing::HalfOpen {
            let decision = endpoint.state.breaker.try_admit_request(self.now_ms);
            if decision == BreakerDecision::Refused {
                endpoint.cancel_reservation();
                return Verdict::Rejected;
            }
            self.is_probe = decision == BreakerDecision::Probe;
        }
        Verdict::Admitted
    }

    /// Returns whether the endpoint takes the request only as the occasional trial of an outage.
    fn needs_trial(&self, endpoint: &LocalEndpoint) -> bool {
        match (endpoint.standing.get().outage(), self.choice) {
            (None, _) | (Some(Outage::Hanging), Choice::Affinity) => false,
            (Some(_), Choice::Free) => true,
            // A held request does not fail over, so its attempts must also reach the other endpoints.
            (Some(_), Choice::Affinity) if self.query.is_held => true,
            (Some(_), Choice::Forced | Choice::Affinity) => !self.are_all_down,
        }
    }

    /// A retry is never a trial, because the request could otherwise spend all its attempts on endpoints that are known to be down.
    fn is_healthy_enough(&self, endpoint: &LocalEndpoint, needs_trial: bool) -> bool {
        match self.query.tried {
            [] => !needs_trial || endpoint.state.outage.is_trial_due(self.now_ms),
            tried => !needs_trial && !tried.contains(&endpoint.id),
        }
    }

    fn max_requests(&self) -> Option<u32> {
        self.plan.service.pool.max_requests.filter(|_| !self.query.is_exempt_from_limit)
    }

    fn has_capacity(&self, endpoint: &LocalEndpoint) -> bool {
        let has_capacity = self.max_requests().is_none_or(|limit| endpoint.state.load.in_flight() < limit);
        if !has_capacity {
            self.check_full_endpoint(endpoint);
        }
        has_capacity
    }

    /// Reports a full endpoint that hangs. It cannot receive trial requests, so only a long silence shows that.
    fn check_full_endpoint(&self, endpoint: &LocalEndpoint) {
        let limit_ms =
            u64::try_from(self.plan.service.timeouts.request.as_millis() / 2).unwrap_or(u64::MAX / 2);
        let state = &endpoint.state;
        if !self.query.is_stream
            && state.stall.is_silent_for(limit_ms, &self.plan.traffic.responses)
            && state.outage.current(self.now_ms).is_none()
        {
            state.record_hang(self.now_ms);
        }
    }

    fn passes_soft_limits(&mut self, endpoint: &LocalEndpoint, needs_trial: bool) -> bool {
        let (service, state) = (&*self.plan.service, &endpoint.state);
        if needs_trial {
            return state.outage.claim_trial(self.now_ms);
        }
        if self.choice != Choice::Free {
            return true;
        }
        let passes = endpoint.has_free_connection(&service.pool, self.query.is_stream)
            && service
                .slow_start
                .is_none_or(|duration| state.slow_start.admits_request(duration, self.now_ms))
            && self.is_responsive(endpoint);
        self.has_skipped_endpoint |= !passes;
        passes
    }

    fn is_responsive(&self, endpoint: &LocalEndpoint) -> bool {
        // A UDP endpoint need not respond, and a TCP connection that stalls fails over after its connect timeout.
        if self.query.is_stream {
            return true;
        }
        let verdict = endpoint.state.stall.check(&self.plan.traffic.responses, self.now_ms);
        if verdict == StallVerdict::Hanging {
            endpoint.state.record_hang(self.now_ms);
        }
        verdict == StallVerdict::Admit
    }
}

impl EndpointFilter for Admission<'_> {
    fn may_admit(&self, endpoint: &LocalEndpoint) -> bool {
        self.is_healthy_enough(endpoint, self.needs_trial(endpoint)) && self.has_capacity(endpoint)
    }

    #[inline]
    fn admit(&mut self, endpoint: &LocalEndpoint) -> bool {
        self.decide(endpoint) == Verdict::Admitted
    }
}
