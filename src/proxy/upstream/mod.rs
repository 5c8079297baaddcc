//! A service as one worker lives it.
//!
//! Job: the worker's own pools and turns for each [`Upstream`]. [`LocalUpstream::choose`] is the only way to an endpoint:
//! the [`SelectedEndpoint`] that it returns knows how many requests are under way, and is told how they end.
//! Invariants: what a new plan did not change keeps its pools and counters; a request holds its own endpoint and no other one, so
//! that a stream of days keeps nothing of the deployments meanwhile. Neighbours: `view` has one for each service of
//! the table, `forward` asks for an endpoint, `balance` picks.

pub(super) mod backends;
pub(super) mod balance;
pub(super) mod body;
pub(super) mod breaker;
pub(super) mod connection;
pub(super) mod endpoint;
pub(super) mod forbidden;
mod gathering;
pub(super) mod health;
pub(super) mod http1;
pub(super) mod http2;
pub(super) mod local_endpoint;
pub(super) mod names;
pub(super) mod outgoing;
pub(super) mod outlier;
pub(super) mod plan;
pub(super) mod pool;
pub(super) mod retry;
#[cfg(test)]
mod reuse_tests;
pub(super) mod sticky;
pub(super) mod target;
pub(super) mod transport;

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;

use crate::{
    config::document::Balance,
    proxy::{
        upstream::{
            balance::{Balancer, Dice},
            breaker::Entry,
            endpoint::{Availability, moment, ms},
            local_endpoint::{Candidate, LocalEndpoint, Ramp},
            plan::{PlannedEndpoint, Upstream},
            pool::Pool,
            retry::{Budget, RetryReason},
        },
        worker::{
            Worker,
            error::ProxyError,
            metrics::{ServiceMetrics, WorkerMetrics},
        },
    },
};

/// Endpoints that a request passes over because they do not respond: where all are slow, it looks at no more of them.
const SILENT_MAX: u32 = 3;

/// One worker's part of a service.
#[derive(Debug)]
pub(crate) struct LocalUpstream {
    pub(crate) plan: Arc<Upstream>,
    /// Goes on when a reload replaces the rest.
    choice: Rc<RefCell<Choice>>,
    pub(crate) budget: Rc<Budget>,
    pub(crate) metrics: Rc<ServiceMetrics>,
}

/// What a request wants of an endpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointQuery<'a> {
    /// For `consistent_hash`: the key's hash.
    pub(crate) hash: Option<u64>,
    /// The endpoint that it had before, as [`SelectedEndpoint::pin`] called it.
    pub(crate) pinned: Option<u64>,
    /// The ids of endpoints that are not wanted.
    pub(crate) tried: &'a [u64],
    pub(crate) now: Instant,
}

/// An endpoint with a request on its way to it. Whoever has it says how it went: [`SelectedEndpoint::succeeded`] or
/// [`SelectedEndpoint::failed`]; dropped without either, as when the client leaves, it speaks neither for nor against the
/// endpoint. The request counts as under way until it is dropped.
#[derive(Debug)]
pub(crate) struct SelectedEndpoint {
    /// Gone with the service: nobody is to be told anything then.
    choice: Weak<RefCell<Choice>>,
    endpoint: Rc<LocalEndpoint>,
    since: Instant,
    /// The one request that a half-open breaker let through, until its verdict.
    probe: Cell<bool>,
    /// Until its verdict it waits for the head of a response.
    waits: Cell<bool>,
}

/// The endpoints that may take requests, and whose turn it is.
#[derive(Debug)]
struct Choice {
    plan: Arc<Upstream>,
    /// By the plan's endpoints; empty until `is_used`.
    endpoints: Rc<[Rc<LocalEndpoint>]>,
    candidates: Vec<Candidate>,
    balancer: Balancer,
    dice: Dice,
    /// The worker's number, so that workers begin at different endpoints.
    start: usize,
    /// Places of endpoints of the next priority, which take over what no candidate takes.
    spares: Vec<usize>,
    /// What of the service's news the candidates know.
    version: u64,
    /// When time alone changes who is a candidate.
    until: Option<Instant>,
    /// Breakers keep requests from some.
    broken: bool,
    ramping: bool,
    /// It has made its endpoints. Most workers of a large registry get no request for most of its services.
    is_used: bool,
    /// The table has the service no longer, or with another protocol.
    has_left: bool,
    /// When the latest request came that an endpoint has responded to.
    served: Instant,
}

// === impl LocalUpstream ===

impl LocalUpstream {
    /// The worker's part of `plan`, which is in force `since` then, keeping what it shares with the part before.
    pub(crate) fn new(
        plan: Arc<Upstream>,
        previous: Option<&LocalUpstream>,
        worker: &Worker,
        since: Instant,
    ) -> Self {
        // Who still has the old plan has written its requests for the old protocol.
        let continued = previous.filter(|previous| previous.plan.transport == plan.transport);
        let choice = match continued {
            Some(previous) => Rc::clone(&previous.choice),
            None => {
                previous.inspect(|previous| previous.choice.borrow_mut().leave(&worker.metrics, since));
                Rc::new(RefCell::new(Choice::new(&plan, worker.number)))
            }
        };
        choice.borrow_mut().change(&plan, &worker.metrics, since);
        let (budget, metrics) = match previous {
            Some(previous) => (Rc::clone(&previous.budget), Rc::clone(&previous.metrics)),
            None => (Rc::default(), worker.metrics.take_service(&plan.name)),
        };
        Self { plan, choice, budget, metrics }
    }

    /// In the order of the newest plan; none before the worker has use for them.
    pub(crate) fn endpoints(&self) -> Rc<[Rc<LocalEndpoint>]> {
        Rc::clone(&self.choice.borrow().endpoints)
    }

    /// The table has the service no longer, since then.
    pub(crate) fn leave(&self, metrics: &WorkerMetrics, since: Instant) {
        self.choice.borrow_mut().leave(metrics, since);
        metrics.keep_service(&self.plan.name, &self.metrics, since);
    }

    /// This endpoint and no other one, whatever speaks against it: the client has a connection of its own there.
    pub(crate) fn select(&self, endpoint: Rc<LocalEndpoint>, now: Instant) -> SelectedEndpoint {
        self.choice.borrow_mut().began(&endpoint, now);
        let (probe, waits) = (Cell::new(false), Cell::new(true));
        SelectedEndpoint { choice: Rc::downgrade(&self.choice), endpoint, since: now, probe, waits }
    }

    /// The endpoint for a request.
    pub(crate) fn choose(&self, query: &EndpointQuery<'_>) -> Result<SelectedEndpoint, ProxyError> {
        let (endpoint, probe) = self.choice.borrow_mut().choose(query)?;
        Ok(SelectedEndpoint {
            choice: Rc::downgrade(&self.choice),
            endpoint,
            since: query.now,
            probe: Cell::new(probe),
            waits: Cell::new(true),
        })
    }
}

// === impl SelectedEndpoint ===

impl SelectedEndpoint {
    /// The endpoint's connections.
    pub(crate) fn pool(&self) -> &Rc<Pool> {
        self.endpoint.pool().expect("it was made when the endpoint was selected")
    }

    /// This worker's part of the endpoint.
    pub(crate) fn endpoint(&self) -> &Rc<LocalEndpoint> {
        &self.endpoint
    }

    /// When it was chosen.
    pub(crate) fn since(&self) -> Instant {
        self.since
    }

    /// Counts a request that ends here: another one follows, or its client does not see the response.
    pub(crate) fn count(&self, status: StatusCode) {
        self.endpoint.metrics().count(status.as_u16(), self.since.elapsed());
    }

    /// The endpoint failed before the head of a response, which counts as what the client would be told.
    pub(crate) fn gave_no_response(&self, error: &ProxyError) {
        let detail = error.row().detail;
        match RetryReason::of(error) {
            Some(RetryReason::Connect) => self.refused(detail),
            _ => self.failed(detail),
        }
        self.count(error.row().status);
    }

    /// The endpoint took no connection.
    pub(crate) fn refused(&self, error: &str) {
        self.endpoint.state.refused(ms(Instant::now()));
        self.failed(error);
    }

    fn settle(&self, has_response: bool) {
        if self.waits.take() {
            self.endpoint.load.settle_request(has_response);
        }
    }

    /// Stands for the endpoint among those of its service.
    pub(crate) fn id(&self) -> u64 {
        self.endpoint.id
    }

    /// Stands for the endpoint of this service, on every node and after every start. For whoever still has the service.
    pub(crate) fn pin(&self) -> u64 {
        self.choice.upgrade().map_or(0, |choice| choice.borrow().plan.pin(self.id()))
    }

    /// The endpoint did what it should: it took the connection (TCP) or sent the head of a response (HTTP). `ticked`: a moment
    /// ago, as the worker knows it without asking the clock.
    pub(crate) fn succeeded(&self, ticked: Instant) {
        self.settle(true);
        let Some(choice) = self.choice.upgrade() else { return };
        let mut choice = choice.borrow_mut();
        choice.note_served(self.since);
        let service = &*choice.plan.service;
        if let Some(breaker) = &service.circuit_breaker {
            self.endpoint.successes().count(ms(ticked), breaker);
        }
        self.endpoint.state.succeeded(service, self.probe.take());
        if service.balance == Balance::PeakEwma {
            let now = Instant::now();
            self.endpoint.load.measure(now.saturating_duration_since(self.since), now);
        }
    }

    /// The endpoint failed: no connection, a reset, a malformed response or none in time, or 502, 503, 504.
    pub(crate) fn failed(&self, error: &str) {
        let had_response = !self.waits.get();
        self.settle(false);
        let Some(choice) = self.choice.upgrade() else { return };
        let plan = &choice.borrow().plan;
        let (service, state) = (&*plan.service, &self.endpoint.state);
        if had_response && service.circuit_breaker.is_some() {
            self.endpoint.successes().take_back();
        }
        state.note_error(error);
        let now = Instant::now();
        if state.failed(service, self.probe.take(), ms(now))
            && let Some(outlier) = &service.outlier
        {
            let all = plan.endpoints.iter().map(|endpoint| &endpoint.state);
            if let Some(time) = state.eject(outlier, all, ms(now)) {
                let endpoint = &*self.endpoint.address;
                tracing::warn!(service = %plan.name, endpoint, ejected_for = ?time, "an endpoint is ejected");
            }
        }
        if service.balance == Balance::PeakEwma {
            // Failures are often quick: they must not make the endpoint look good.
            let latency = now.saturating_duration_since(self.since);
            self.endpoint.load.measure(latency.max(service.timeouts.connect), now);
        }
    }
}

impl Drop for SelectedEndpoint {
    fn drop(&mut self) {
        if self.probe.get() {
            self.endpoint.state.breaker.give_back();
        }
        self.settle(false);
        self.endpoint.load.remove_request();
        if let Some(choice) = self.choice.upgrade() {
            choice.borrow_mut().ended(&self.endpoint);
        }
    }
}

// === impl Choice ===

impl Choice {
    fn new(plan: &Arc<Upstream>, start: usize) -> Self {
        Self {
            plan: Arc::clone(plan),
            endpoints: Rc::default(),
            candidates: Vec::new(),
            spares: Vec::new(),
            balancer: Balancer::new(&plan.service.balance, &[], 0),
            dice: Dice::new(rand::random()),
            start,
            version: 0,
            until: None,
            broken: false,
            ramping: false,
            is_used: false,
            has_left: false,
            served: Instant::now(),
        }
    }

    /// Goes on with another plan, which is in force `since` then.
    fn change(&mut self, plan: &Arc<Upstream>, metrics: &WorkerMetrics, since: Instant) {
        let before = std::mem::replace(&mut self.plan, Arc::clone(plan));
        if !self.is_used {
            // Slow start has to see who comes later, and the counters of an endpoint that returns go on.
            if plan.service.slow_start.is_some() || metrics.keeps_endpoints_of(&plan.name) {
                self.make_endpoints(Some(metrics));
            }
            return;
        }
        let mut kept = vec![None; plan.endpoints.len()];
        for (endpoint, was) in self.endpoints.iter().zip(&before.endpoints) {
            endpoint.load.set_candidate(None);
            let is_same = |place: &usize| {
                let PlannedEndpoint { target, state, .. } = &plan.endpoints[*place];
                *target == was.target && Arc::ptr_eq(state, &endpoint.state)
            };
            match plan.place_at(&endpoint.address).filter(is_same) {
                Some(place) => kept[place] = Some(Rc::clone(endpoint)),
                None => endpoint.leave(&plan.name, metrics, since),
            }
        }
        let all = kept.into_iter().zip(&plan.endpoints);
        self.endpoints = all
            .map(|(kept, planned)| kept.unwrap_or_else(|| self.endpoint(planned, Some(metrics))))
            .collect();
        self.refresh(Instant::now());
    }

    #[cold]
    fn make_endpoints(&mut self, metrics: Option<&WorkerMetrics>) {
        self.endpoints = self.plan.endpoints.iter().map(|planned| self.endpoint(planned, metrics)).collect();
        for endpoint in &*self.endpoints {
            // Whoever is there from the beginning has its full share at once.
            endpoint.was_up.set(true);
            // A request may select from the plan that it began with.
            if self.has_left {
                endpoint.close();
            }
        }
        self.is_used = true;
        self.refresh(Instant::now());
    }

    fn endpoint(&self, planned: &PlannedEndpoint, metrics: Option<&WorkerMetrics>) -> Rc<LocalEndpoint> {
        let counted =
            metrics.and_then(|metrics| metrics.take_endpoint(&self.plan.name, &planned.target.address));
        Rc::new(LocalEndpoint::new(&planned.target, Arc::clone(&planned.state), counted))
    }

    fn leave(&mut self, metrics: &WorkerMetrics, since: Instant) {
        self.has_left = true;
        self.endpoints.iter().for_each(|endpoint| endpoint.leave(&self.plan.name, metrics, since));
    }

    /// Finds out who may have requests.
    fn refresh(&mut self, now: Instant) {
        let settings = &*self.plan.service;
        self.plan.limit_ejections(ms(now));
        // Before the rest is read: what comes later is seen at the next request.
        self.version = self.plan.state.version();
        let before = std::mem::take(&mut self.candidates);
        self.spares.clear();
        let last = self.last_priority(now);
        let mut spare_priority = u16::MAX;
        (self.broken, self.ramping) = (false, false);
        let mut until: Option<u64> = None;
        let mut wait = |time: u64| until = Some(until.map_or(time, |until| until.min(time)));
        for (place, (endpoint, planned)) in self.endpoints.iter().zip(&self.plan.endpoints).enumerate() {
            let availability = endpoint.state.availability(settings, ms(now));
            match availability {
                Availability::Up | Availability::Unhealthy | Availability::Unproven => {}
                Availability::HalfOpen => self.broken = true,
                Availability::Ejected(time) | Availability::Refusing(time) => wait(time),
                Availability::Open(time) => {
                    self.broken = true;
                    wait(time);
                }
            }
            let is_up = availability == Availability::Up;
            if is_up && !endpoint.was_up.get() && settings.slow_start.is_some() {
                endpoint.ramp.set(Some(Ramp { since: now, earned: 0.0 }));
            } else if !is_up || settings.slow_start.is_none() {
                endpoint.ramp.set(None);
            }
            endpoint.was_up.set(is_up);
            self.ramping |= endpoint.ramp.get().is_some();
            endpoint.special.set(!is_up || endpoint.ramp.get().is_some());
            if planned.priority > last {
                endpoint.load.set_candidate(None);
                if is_up && planned.priority <= spare_priority {
                    if planned.priority < spare_priority {
                        self.spares.clear();
                    }
                    spare_priority = planned.priority;
                    self.spares.push(place);
                }
            } else if is_up || availability == Availability::HalfOpen {
                endpoint.load.set_candidate(Some(self.candidates.len()));
                self.candidates.push(Candidate { endpoint: Rc::clone(endpoint), weight: planned.weight });
            } else {
                endpoint.load.set_candidate(None);
            }
        }
        if self.candidates.is_empty() {
            self.take_those_left_alone(now);
        }
        self.until = until.map(moment);
        self.balancer.change(&self.plan.service.balance, &before, &self.candidates, self.start);
    }

    /// Nobody else is there: who took no connection lately, or was not checked yet, may do better now.
    fn take_those_left_alone(&mut self, now: Instant) {
        for (endpoint, planned) in self.endpoints.iter().zip(&self.plan.endpoints) {
            let availability = endpoint.state.availability(&self.plan.service, ms(now));
            if matches!(availability, Availability::Unproven | Availability::Refusing(_)) {
                endpoint.load.set_candidate(Some(self.candidates.len()));
                self.candidates.push(Candidate { endpoint: Rc::clone(endpoint), weight: planned.weight });
            }
        }
    }

    /// The last priority whose endpoints are needed, for enough of those until then to be up.
    fn last_priority(&self, now: Instant) -> u16 {
        let settings = &*self.plan.service;
        if self.plan.priorities.len() < 2 {
            return u16::MAX;
        }
        let (mut all, mut up) = (0, 0);
        for priority in &self.plan.priorities {
            for planned in self.plan.endpoints.iter().filter(|planned| planned.priority == *priority) {
                all += 1;
                up += u64::from(planned.state.availability(settings, ms(now)) == Availability::Up);
            }
            if up > 0 && up * 100 >= all * u64::from(settings.min_healthy_percent) {
                return *priority;
            }
        }
        u16::MAX
    }

    /// An endpoint, and whether the request is the one that its half-open breaker lets through.
    fn choose(&mut self, query: &EndpointQuery<'_>) -> Result<(Rc<LocalEndpoint>, bool), ProxyError> {
        if !self.is_used {
            self.make_endpoints(None);
        } else if self.plan.state.version() != self.version
            || self.until.is_some_and(|until| query.now >= until)
        {
            self.refresh(query.now);
        }
        let mut probe = false;
        let mut selected = self.pick(query, self.ramping, SILENT_MAX, &mut probe);
        if selected.is_none() {
            // Nobody has earned a turn, or responds, and somebody must have it.
            selected = self.pick(query, false, 0, &mut probe);
        }
        let endpoint = match selected.or_else(|| self.spare(query.tried)) {
            Some(endpoint) => endpoint,
            None if self.endpoints.is_empty() => return Err(ProxyError::NoEndpoint),
            None if self.broken => return Err(ProxyError::BreakerOpen),
            None => return Err(ProxyError::NoHealthyEndpoint),
        };
        self.began(&endpoint, query.now);
        Ok((endpoint, probe))
    }

    fn began(&mut self, endpoint: &LocalEndpoint, now: Instant) {
        let plan = &self.plan;
        endpoint.make_pool(|| {
            let place =
                plan.place_at(&endpoint.address).expect("an endpoint is first selected from its plan");
            Pool::new(plan.endpoints[place].target.clone(), plan.transport.clone())
        });
        endpoint.load.add_request(now);
        if let Some(place) = endpoint.load.candidate() {
            self.balancer.began(place, &self.candidates);
        }
    }

    /// One that is not needed yet, for a request that the others do not take or have failed.
    fn spare(&mut self, tried: &[u64]) -> Option<Rc<LocalEndpoint>> {
        let start = self.dice.below(self.spares.len());
        let (before, after) = self.spares.split_at(start);
        let mut spares = after.iter().chain(before).map(|place| &self.endpoints[*place]);
        spares.find(|endpoint| !tried.contains(&endpoint.id)).cloned()
    }

    /// `silent_max`: how many endpoints it passes over that do not respond.
    fn pick(
        &mut self,
        query: &EndpointQuery<'_>,
        ramping: bool,
        silent_max: u32,
        probe: &mut bool,
    ) -> Option<Rc<LocalEndpoint>> {
        // A session stays where it is, and so does the key of a hash: its endpoint may only hold long polls.
        let silent_left = Cell::new(0);
        let slow_start = self.plan.service.slow_start.filter(|_| ramping);
        let mut admit = |endpoint: &LocalEndpoint, slow_start: Option<Duration>| {
            if query.tried.contains(&endpoint.id) {
                return false;
            }
            if silent_left.get() > 0 && endpoint.load.is_silent(self.served) {
                silent_left.set(silent_left.get() - 1);
                return false;
            }
            if !endpoint.special.get() {
                return true;
            }
            if slow_start.is_some_and(|slow_start| !endpoint.takes_turn(query.now, slow_start)) {
                return false;
            }
            if self.plan.service.circuit_breaker.is_none() {
                return true;
            }
            let entry = endpoint.state.breaker.enter(ms(query.now));
            *probe = entry == Entry::Probe;
            entry != Entry::Refused
        };
        let usable = |place: usize| self.endpoints[place].load.candidate().is_some();
        if let Some(place) = query.pinned.and_then(|pin| self.plan.place_of(pin))
            && usable(place)
            && admit(&self.endpoints[place], None)
        {
            return Some(Rc::clone(&self.endpoints[place]));
        }
        let endpoint = match (&self.plan.ring, query.hash) {
            (Some(ring), Some(hash)) => {
                let place = ring.find(hash, usable, |place| admit(&self.endpoints[place], None))?;
                &self.endpoints[place]
            }
            _ => {
                silent_left.set(silent_max);
                let admit = |candidate: &Candidate| admit(&candidate.endpoint, slow_start);
                let again = !query.tried.is_empty();
                let place = self.balancer.pick(&self.candidates, &mut self.dice, query.now, again, admit)?;
                &self.candidates[place].endpoint
            }
        };
        Some(Rc::clone(endpoint))
    }

    fn note_served(&mut self, came: Instant) {
        self.served = self.served.max(came);
    }

    fn ended(&mut self, endpoint: &LocalEndpoint) {
        if let Some(place) = endpoint.load.candidate() {
            self.balancer.ended(place, &self.candidates);
        }
    }
}
