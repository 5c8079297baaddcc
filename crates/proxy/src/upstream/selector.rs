//! Selects among the endpoints of a service on one worker, for its own requests and for those that wait on any worker.

use std::{
    rc::{Rc, Weak},
    sync::Arc,
    time::Instant,
};

use gogate_http::worker::{error::ProxyError, metrics::WorkerMetrics};
use tokio::sync::Semaphore;

use crate::upstream::{
    admission::{Admission, Choice, Verdict},
    balance::{Balancer, EndpointFilter, FastRng, PickContext},
    candidates::Candidates,
    clock::instant_to_ms,
    load::counts_requests_in_flight,
    local_endpoint::{LocalEndpoint, SessionStanding, Standing},
    outage::Outage,
    plan::{PlannedEndpoint, Upstream},
    pool::Pool,
    query::{EndpointQuery, Refusal},
    queue::{Grant, Wakeup, Wanted},
    traffic::ServiceFamilies,
};

/// An endpoint that has admitted a request. The request already counts in the endpoint's node-wide load.
#[derive(Debug)]
pub(super) struct AdmittedRequest {
    pub(super) endpoint: Rc<LocalEndpoint>,
    /// Whether the request is the trial request of the endpoint's half-open circuit breaker.
    pub(super) is_probe: bool,
}

/// Tracks a service's available endpoints and selects among them.
#[derive(Debug)]
pub(super) struct EndpointSelector {
    pub(super) plan: Arc<Upstream>,
    /// This worker's state for each endpoint, in the order of `plan.endpoints`. It is empty until the service
    /// is first used.
    pub(super) endpoints: Rc<[Rc<LocalEndpoint>]>,
    /// The removed endpoints that still had requests in flight.
    pub(super) draining: Vec<Weak<LocalEndpoint>>,
    candidates: Candidates,
    balancer: Balancer,
    rng: FastRng,
    /// The zone of this node.
    zone: Option<Arc<str>>,
    families: Arc<ServiceFamilies>,
    /// The value of `ServiceState::version` when `candidates` was computed.
    version: u64,
    /// Whether `endpoints` is initialized. This is lazy, because most services of a large registry get no
    /// requests on most workers.
    is_used: bool,
    /// Whether the service was removed or its transport has changed.
    pub(super) is_removed: bool,
    /// The waiting request that holds this permit watches the service for this worker's other waiting requests. The semaphore
    /// is created for the first such request.
    pub(super) watcher: Option<Rc<Semaphore>>,
}

/// Admits every endpoint that is up, without reserving capacity.
struct IsUp;

impl EndpointFilter for IsUp {
    fn may_admit(&self, endpoint: &LocalEndpoint) -> bool {
        endpoint.standing.get() == Standing::Up
    }

    fn admit(&mut self, endpoint: &LocalEndpoint) -> bool {
        self.may_admit(endpoint)
    }
}

impl EndpointSelector {
    pub(super) fn new(plan: &Arc<Upstream>, zone: Option<Arc<str>>, families: Arc<ServiceFamilies>) -> Self {
        Self {
            plan: Arc::clone(plan),
            endpoints: Rc::default(),
            draining: Vec::new(),
            candidates: Candidates::default(),
            balancer: Balancer::new(&plan.service.balance, &[]),
            rng: FastRng::new(rand::random()),
            zone,
            families,
            version: 0,
            is_used: false,
            is_removed: false,
            watcher: None,
        }
    }

    /// Switches to a new service configuration, which became active at `since`.
    pub(super) fn apply_service_config(
        &mut self,
        plan: &Arc<Upstream>,
        metrics: &WorkerMetrics,
        since: Instant,
    ) {
        let before = std::mem::replace(&mut self.plan, Arc::clone(plan));
        if !self.is_used {
            // Create the per-endpoint state now instead of on first use, because a re-added endpoint needs to resume its old
            // metrics.
            if metrics.has_retained_endpoints_of(&plan.name) {
                self.init_local_endpoints(Some(metrics));
            }
            return;
        }
        let mut reused = vec![None; plan.endpoints.len()];
        for (endpoint, was) in self.endpoints.iter().zip(&before.endpoints) {
            let is_same = |index: &usize| {
                let PlannedEndpoint { target, state, .. } = &plan.endpoints[*index];
                *target == was.target && Arc::ptr_eq(state, &endpoint.state)
            };
            match plan.index_of_address(&endpoint.address).filter(is_same) {
                Some(index) => reused[index] = Some(Rc::clone(endpoint)),
                None => {
                    endpoint.retire(&plan.name, metrics, since);
                    self.draining.push(Rc::downgrade(endpoint));
                }
            }
        }
        self.draining.retain(|endpoint| endpoint.upgrade().is_some_and(|endpoint| endpoint.in_flight() > 0));
        let all = reused.into_iter().zip(&plan.endpoints);
        self.endpoints = all
            .map(|(reused, planned)| {
                reused.unwrap_or_else(|| self.new_local_endpoint(planned, Some(metrics)))
            })
            .collect();
        self.refresh_candidates(instant_to_ms(Instant::now()));
    }

    #[cold]
    fn init_local_endpoints(&mut self, metrics: Option<&WorkerMetrics>) {
        self.endpoints =
            self.plan.endpoints.iter().map(|planned| self.new_local_endpoint(planned, metrics)).collect();
        // If a reload has removed the service, keep no idle connections. Requests that predate the reload
        // can still get here.
        if self.is_removed {
            self.endpoints.iter().for_each(|endpoint| endpoint.close());
        }
        self.is_used = true;
        self.refresh_candidates(instant_to_ms(Instant::now()));
    }

    fn new_local_endpoint(
        &self,
        planned: &PlannedEndpoint,
        metrics: Option<&WorkerMetrics>,
    ) -> Rc<LocalEndpoint> {
        let counted = metrics.and_then(|metrics| {
            metrics.take_retained_endpoint_metrics(&self.plan.name, &planned.target.address)
        });
        Rc::new(LocalEndpoint::new(&planned.target, Arc::clone(&planned.state), counted))
    }

    pub(super) fn retire_all_endpoints(&mut self, metrics: &WorkerMetrics, since: Instant) {
        self.is_removed = true;
        self.endpoints.iter().for_each(|endpoint| endpoint.retire(&self.plan.name, metrics, since));
    }

    #[cold]
    fn refresh_candidates(&mut self, now_ms: u64) {
        self.plan.limit_ejections(now_ms);
        self.plan.retry_breakers_as_last_resort(now_ms);
        // Read the change counter before the endpoint states, so that a concurrent health change triggers
        // another refresh.
        self.version = self.plan.state.version();
        let is_counted = counts_requests_in_flight(&self.plan.service);
        if is_counted {
            let family = self.plan.traffic.family.get_or_init(|| self.families.of_service(&self.plan.name));
            for endpoint in &*self.endpoints {
                endpoint.state.load.share_counter(|| family.in_flight_counter(&endpoint.address));
            }
        }
        self.endpoints.iter().for_each(|endpoint| endpoint.set_counted(is_counted));
        self.candidates = Candidates::new(&self.plan, &self.endpoints, self.zone.as_ref(), now_ms);
        self.balancer = Balancer::new(&self.plan.service.balance, &self.candidates.list);
        if !self.candidates.are_all_down {
            // A trial must open a new connection. If the endpoint's machine is gone, a request on an idle connection would time
            // out, instead of failing over.
            let refusing =
                self.endpoints.iter().filter(|own| own.standing.get() == Standing::Down(Outage::Refusing));
            refusing.filter_map(|endpoint| endpoint.pool()).for_each(|pool| pool.close_idle_connections());
        }
    }

    #[inline]
    fn refresh_if_outdated(&mut self, now_ms: u64) {
        if !self.is_used {
            self.init_local_endpoints(None);
        } else if self.plan.state.version() != self.version
            || self.candidates.until_ms.is_some_and(|until_ms| now_ms >= until_ms)
        {
            self.refresh_candidates(now_ms);
        }
    }

    /// Returns whether earlier requests wait for capacity, which a new request must not take from them.
    #[inline]
    pub(super) fn has_queue(&self) -> bool {
        self.plan.service.pool.max_requests.is_some() && self.plan.traffic.queue.queued() > 0
    }

    /// Selects an endpoint by sticky cookie, hash or balancer.
    #[inline]
    pub(super) fn choose(
        &mut self,
        query: &EndpointQuery<'_>,
        is_behind_queue: bool,
        now_ms: u64,
    ) -> Result<AdmittedRequest, Refusal> {
        self.refresh_if_outdated(now_ms);
        let mut admission = Admission::new(&self.plan, query, self.candidates.are_all_down, now_ms);
        admission.is_behind_queue = is_behind_queue;
        if self.candidates.are_all_down {
            // An endpoint that counts as unhealthy may have restarted since its last probe.
            self.plan.state.request_early_probes(self.endpoints.len(), now_ms);
        }
        if (query.pinned.is_some() || query.hash.is_some())
            && !(self.candidates.needs_ejected_endpoints && self.plan.traffic.queue.claim_attempt(now_ms))
            && let Some(result) = self.choose_by_affinity(query, &mut admission)
        {
            return result;
        }
        let (list, turns) = (&self.candidates.list, &self.plan.traffic.turns);
        let mut context =
            PickContext { turns, rng: &mut self.rng, is_retry: !query.tried.is_empty(), now_ms };
        admission.choice = Choice::Free;
        let index = loop {
            let index = self.balancer.pick(list, &mut context, &mut admission);
            if index.is_some() || !admission.has_skipped_endpoint || admission.choice == Choice::Forced {
                break index;
            }
            admission.choice = Choice::Forced;
        };
        let endpoint = index.map(|index| &list[index].endpoint).or_else(|| {
            admission.choice = Choice::Forced;
            [&self.candidates.other_zones, &self.candidates.spares].into_iter().find_map(|indexes| {
                let (before, after) = indexes.split_at(context.rng.random_below(indexes.len()));
                after
                    .iter()
                    .chain(before)
                    .map(|index| &self.endpoints[*index])
                    .find(|own| admission.admit(own))
            })
        });
        match endpoint {
            Some(endpoint) => {
                Ok(AdmittedRequest { endpoint: Rc::clone(endpoint), is_probe: admission.is_probe })
            }
            None if admission.has_met_full_endpoint => {
                Err(Refusal::Full(query.tried.last().map_or(Wanted::Any, |id| Wanted::Except(*id))))
            }
            None if self.endpoints.is_empty() => Err(Refusal::Unavailable(ProxyError::NoEndpoint)),
            None if self.candidates.has_tripped_breaker => Err(Refusal::Unavailable(ProxyError::BreakerOpen)),
            None => {
                self.plan.state.request_early_probes(self.endpoints.len(), now_ms);
                Err(Refusal::Unavailable(ProxyError::NoHealthyEndpoint))
            }
        }
    }

    /// Selects the endpoint of a sticky session that begins without a request to the service, and returns its id.
    pub(super) fn choose_for_session(&mut self, hash: Option<u64>, now_ms: u64) -> Option<u64> {
        self.refresh_if_outdated(now_ms);
        let (list, endpoints) = (&self.candidates.list, &self.endpoints);
        let by_key = self.plan.ring.as_ref().zip(hash).and_then(|(ring, hash)| {
            ring.endpoint_for_key(
                hash,
                |index| endpoints[index].is_candidate.get(),
                |index| IsUp.may_admit(&endpoints[index]),
            )
        });
        let mut context =
            PickContext { turns: &self.plan.traffic.turns, rng: &mut self.rng, is_retry: false, now_ms };
        let endpoint = by_key
            .map(|index| &endpoints[index])
            .or_else(|| Some(&list[self.balancer.pick(list, &mut context, &mut IsUp)?].endpoint));
        // During an outage, any endpoint keeps the client on its side of a split.
        endpoint.or(endpoints.first()).map(|endpoint| endpoint.id)
    }

    /// Selects the endpoint of the request's session or key. Returns `None` if the request must go to another endpoint.
    fn choose_by_affinity(
        &self,
        query: &EndpointQuery<'_>,
        admission: &mut Admission<'_>,
    ) -> Option<Result<AdmittedRequest, Refusal>> {
        let mut result = None;
        let mut takes_request = |index: usize| {
            result = offer(&self.endpoints[index], admission);
            result.is_some()
        };
        let is_candidate = |index: usize| self.endpoints[index].is_candidate.get();
        let pinned = query.pinned.and_then(|pin| self.plan.endpoint_index_for_sticky_value(pin));
        // A session can begin at a backup while the preferred endpoints are available, if those are full.
        let has_limit = self.plan.service.pool.max_requests.is_some();
        let is_usable = |index: &usize| {
            is_candidate(*index)
                || self.candidates.other_zones.binary_search(index).is_ok()
                || (has_limit && self.candidates.spares.binary_search(index).is_ok())
                || (self.plan.service.sticky_backups && self.endpoints[*index].standing.get().is_available())
        };
        if !pinned.filter(is_usable).is_some_and(&mut takes_request) {
            self.plan.ring.as_ref()?.endpoint_for_key(query.hash?, is_candidate, takes_request);
        }
        result
    }

    /// Selects the first of `addresses` that is available and has capacity, regardless of priorities and zones. Returns `None` if
    /// none of them is available and untried.
    pub(super) fn choose_among(
        &mut self,
        addresses: &[impl AsRef<str>],
        query: &EndpointQuery<'_>,
        now_ms: u64,
    ) -> Option<Result<AdmittedRequest, Refusal>> {
        self.refresh_if_outdated(now_ms);
        let mut admission = Admission::new(&self.plan, query, false, now_ms);
        admission.is_behind_queue = self.has_queue() && !query.is_exempt_from_limit;
        let listed = addresses.iter().filter_map(|address| self.endpoint_at(address.as_ref()));
        let available = listed.filter(|endpoint| endpoint.standing.get() == Standing::Up);
        let mut first_refusal = None;
        for result in available.filter_map(|endpoint| offer(endpoint, &mut admission)) {
            if result.is_ok() {
                return Some(result);
            }
            first_refusal.get_or_insert(result);
        }
        first_refusal
    }

    /// Selects an endpoint other than `working` whose outage or half-open circuit breaker is due for a trial.
    pub(super) fn choose_for_trial(&mut self, working: u64, now: Instant) -> Option<AdmittedRequest> {
        let now_ms = instant_to_ms(now);
        self.refresh_if_outdated(now_ms);
        if self.candidates.until_ms.is_none() && !self.candidates.has_tripped_breaker {
            return None;
        }
        let query = EndpointQuery { is_stream: true, ..EndpointQuery::any(now) };
        let mut admission = Admission::new(&self.plan, &query, false, now_ms);
        let endpoint = self.candidates.list.iter().map(|candidate| &candidate.endpoint).find(|own| {
            own.id != working
                && matches!(own.standing.get(), Standing::Down(_) | Standing::HalfOpen)
                && admission.admit(own)
        })?;
        Some(AdmittedRequest { endpoint: Rc::clone(endpoint), is_probe: admission.is_probe })
    }

    /// Returns the current state of an open session's endpoint, or `None` if the endpoint has left the service and is not merely disabled.
    pub(super) fn session_standing(
        &mut self,
        selected: &LocalEndpoint,
        now_ms: u64,
    ) -> Option<SessionStanding> {
        self.refresh_if_outdated(now_ms);
        let endpoint = if !selected.is_removed() {
            selected
        } else if let Some(returned) = self.endpoint_at(&selected.address) {
            &**returned
        } else {
            let is_disabled = self.plan.traffic.disabled.load().contains(&*selected.pool()?.target.host);
            return is_disabled.then_some(SessionStanding::Draining);
        };
        Some(match endpoint.standing.get() {
            Standing::Excluded => SessionStanding::Excluded,
            _ if self.candidates.is_last_resort || self.endpoints.len() == 1 => SessionStanding::LastResort,
            standing => match standing.outage() {
                Some(Outage::Refusing) => SessionStanding::Refusing,
                Some(Outage::Dropping | Outage::Hanging) => SessionStanding::Unresponsive,
                None if endpoint.is_candidate.get() => SessionStanding::Preferred,
                None => SessionStanding::Spare,
            },
        })
    }

    fn endpoint_at(&self, address: &str) -> Option<&Rc<LocalEndpoint>> {
        self.endpoints.get(self.plan.index_of_address(address)?)
    }

    /// Counts a request whose endpoint is reserved as in flight on this worker.
    #[inline]
    pub(super) fn start_request(&self, endpoint: &LocalEndpoint, now_ms: u64) {
        endpoint.ensure_pool(|| {
            let index = self.plan.index_of_address(&endpoint.address);
            let planned = &self.plan.endpoints[index.expect("an endpoint is first selected from its plan")];
            Pool::new(planned.target.clone(), self.plan.transport.clone(), Arc::clone(&planned.state))
        });
        endpoint.start_request();
        endpoint.state.stall.record_request(&self.plan.traffic.responses, now_ms);
    }

    /// Wakes the waiting requests of all workers that can continue.
    pub(super) fn dispatch(&mut self) {
        if self.is_removed {
            return;
        }
        let (traffic, now) = (Arc::clone(&self.plan.traffic), Instant::now());
        let now_ms = instant_to_ms(now);
        self.refresh_if_outdated(now_ms);
        traffic.queue.dispatch(|wanted| {
            let query = EndpointQuery::any(now);
            let result = match wanted {
                Wanted::Recovery => return self.may_have_recovered(now_ms).then_some(Wakeup::Reconsider),
                Wanted::Any => Some(self.choose(&query, false, now_ms)),
                Wanted::Except(id) => {
                    Some(self.choose(&EndpointQuery { tried: &[*id], ..query }, false, now_ms))
                }
                Wanted::Only(address) => {
                    let Candidates { is_last_resort, are_all_down, .. } = self.candidates;
                    let endpoint = self
                        .endpoint_at(address)
                        .filter(|own| own.standing.get().is_candidate(is_last_resort));
                    endpoint.and_then(|own| {
                        offer(own, &mut Admission::new(&self.plan, &query, are_all_down, now_ms))
                    })
                }
            };
            match result {
                Some(Ok(AdmittedRequest { endpoint, is_probe })) => Some(Wakeup::Granted(Grant {
                    address: Arc::clone(&endpoint.address),
                    state: Arc::clone(&endpoint.state),
                    is_counted: endpoint.is_counted(),
                    is_probe,
                })),
                Some(Err(Refusal::Full(_))) => None,
                Some(Err(Refusal::Unavailable(_))) | None => Some(Wakeup::Reconsider),
            }
        });
    }

    /// Returns whether a held request should attempt to connect. All of them should if an endpoint has no known fault. Otherwise,
    /// only an attempt shows whether an endpoint is back, and the number of attempts must not grow with the queue.
    fn may_have_recovered(&self, now_ms: u64) -> bool {
        let mut standings = self.candidates.list.iter().map(|candidate| candidate.endpoint.standing.get());
        standings.any(|standing| matches!(standing, Standing::Up | Standing::LastResort(None)))
            || (!self.candidates.list.is_empty() && self.plan.traffic.queue.claim_attempt(now_ms))
    }

    /// Converts a grant from any worker. Returns `None` if its endpoint has since been removed or excluded.
    pub(super) fn accept(&mut self, mut grant: Grant, now_ms: u64) -> Option<AdmittedRequest> {
        self.refresh_if_outdated(now_ms);
        let endpoint = self.endpoint_at(&grant.address).filter(|endpoint| {
            Arc::ptr_eq(&endpoint.state, &grant.state) && endpoint.standing.get() != Standing::Excluded
        })?;
        // The two workers can disagree during a reload about whether requests are counted.
        if endpoint.is_counted() && !std::mem::take(&mut grant.is_counted) {
            endpoint.try_reserve(None);
        }
        Some(AdmittedRequest { endpoint: Rc::clone(endpoint), is_probe: std::mem::take(&mut grant.is_probe) })
    }
}

/// Offers a request to the endpoint that it belongs to. Returns `None` if the request must go to another endpoint.
fn offer(
    endpoint: &Rc<LocalEndpoint>,
    admission: &mut Admission<'_>,
) -> Option<Result<AdmittedRequest, Refusal>> {
    admission.choice = Choice::Affinity;
    match admission.decide(endpoint) {
        Verdict::Admitted => {
            Some(Ok(AdmittedRequest { endpoint: Rc::clone(endpoint), is_probe: admission.is_probe }))
        }
        Verdict::Full => Some(Err(Refusal::Full(Wanted::Only(Arc::clone(&endpoint.address))))),
        Verdict::Rejected => None,
    }
}
