//! Per-worker metrics.
//!
//! Counters are plain integers that only one thread touches, keyed by values that a request already holds.
//! Labels are built only when a scrape copies the counters into [`Traffic`].

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_telemetry::{
    histogram::{Histogram, StreamDurations},
    metrics::OTHER,
    outcomes::{
        ErrorClass, Evidence, LOGINS_SUFFIX, NEW_SESSIONS_SUFFIX, Outcomes, ResponseCounts, RouteOutcomes,
    },
    traffic::{Bytes, RequestLabels, RequestTotals, Traffic},
};
use http::Method;

use super::{
    activity::Activity,
    gone::{MetricsOwner, RetainedMetrics},
    refused::TopRateLimitedKeys,
};

/// The metric labels of rate limit decisions. `tolerated` counts requests that exceeded a dry-run limit.
const RATE_LIMIT_DECISION_LABELS: [&str; 3] = ["allowed", "refused", "tolerated"];

/// A single-threaded monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(Cell<u64>);

/// The metrics of a worker as a whole.
#[derive(Debug, Default)]
pub struct WorkerMetrics {
    /// The body bytes that this worker has transferred between clients and endpoints.
    pub bytes: BodyByteCounters,
    /// The keys that rate limits have refused most often.
    pub refused: TopRateLimitedKeys,
    rejections: RefCell<BTreeMap<&'static str, u64>>,
    budgets: RefCell<BTreeMap<Arc<str>, BudgetMetrics>>,
    gone: RefCell<RetainedMetrics<RetainedCounters>>,
    /// The routes that have pending outcomes, so that collecting the outcomes does not visit every route.
    routes_with_outcomes: RefCell<Vec<Weak<RouteMetrics>>>,
}

/// The retained counters of a removed route, endpoint, service or budget.
#[derive(Debug)]
enum RetainedCounters {
    Route(Rc<RouteMetrics>),
    Endpoint(Rc<EndpointMetrics>),
    Service(Rc<ServiceMetrics>),
    Budget(BudgetMetrics),
}

/// The counters of one rate limit, in the order of [`RATE_LIMIT_DECISION_LABELS`].
#[derive(Debug, Default)]
struct BudgetMetrics([Counter; RATE_LIMIT_DECISION_LABELS.len()]);

/// A service's counts of retries, mirrored requests, calls as an extension and requests to other zones.
#[derive(Debug, Default)]
pub struct ServiceMetrics {
    retries: RefCell<BTreeMap<&'static str, u64>>,
    mirrors: RefCell<BTreeMap<&'static str, u64>>,
    extension_calls: RefCell<BTreeMap<&'static str, u64>>,
    cross_zone: Counter,
}

/// The body bytes transferred between clients and endpoints.
#[derive(Debug, Default)]
pub struct BodyByteCounters {
    /// The bytes of request bodies.
    pub request: Counter,
    /// The bytes of response bodies.
    pub response: Counter,
}

/// One worker's counters for an endpoint.
#[derive(Debug, Default)]
pub struct EndpointMetrics {
    /// Response counts by status code.
    responses: RefCell<Vec<(u16, u64)>>,
    durations: RefCell<Histogram>,
    /// The body bytes that were exchanged with the endpoint.
    pub bytes: BodyByteCounters,
}

/// One worker's counters for a route and one of its services.
#[derive(Debug)]
pub struct RouteMetrics {
    route: Arc<str>,
    service: Arc<str>,
    /// The body bytes that the route has transferred between clients and endpoints.
    pub bytes: BodyByteCounters,
    /// Response counts by method and status. A route has few combinations, so a list is cheaper than a map.
    responses: RefCell<Vec<(&'static str, u16, u64)>>,
    /// Request counts by cache result.
    cache: RefCell<Vec<(&'static str, u64)>>,
    /// The usage of each language model.
    models: RefCell<BTreeMap<Arc<str>, ModelCounters>>,
    /// Call counts by `grpc-status`.
    grpc: RefCell<Vec<(u8, u64)>>,
    durations: RefCell<Histogram>,
    /// The durations of WebSockets and other streams, allocated lazily because few routes have any.
    streams: RefCell<Option<Box<StreamDurations>>>,
    /// The outcomes since the last call of `take_outcomes`, allocated only for routes with traffic.
    outcomes: RefCell<Option<Box<PendingOutcomes>>>,
}

/// The tokens and the charged requests of one language model.
#[derive(Debug, Default)]
struct ModelCounters {
    input_tokens: u64,
    output_tokens: u64,
    reported_requests: u64,
    estimated_requests: u64,
}

/// The outcomes from which changes and canaries are judged.
#[derive(Debug, Default)]
struct PendingOutcomes {
    uncached: Outcomes,
    /// The cache hits. They are counted separately, because a canary must be judged only by the requests that it handled.
    cached: ResponseCounts,
    logins: Option<Box<Outcomes>>,
    new_sessions: Option<Box<Outcomes>>,
}

impl Counter {
    /// Increases the count.
    pub fn add(&self, more: u64) {
        self.0.set(self.0.get() + more);
    }

    /// Returns the count.
    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

impl WorkerMetrics {
    /// Counts a request that the gateway refused or that failed.
    pub fn count_rejection(&self, reason: &'static str) {
        *self.rejections.borrow_mut().entry(reason).or_default() += 1;
    }

    /// Counts a rate limit decision. `enforced` is false for a dry-run limit.
    pub fn count_rate_limit_decision(&self, budget: &Arc<str>, allowed: bool, enforced: bool) {
        let count =
            |metrics: &BudgetMetrics| metrics.0[if allowed { 0 } else { 1 + usize::from(!enforced) }].add(1);
        let mut budgets = self.budgets.borrow_mut();
        if let Some(metrics) = budgets.get(budget) {
            return count(metrics);
        }
        match self.gone.borrow().get(&MetricsOwner::Budget(Arc::clone(budget))) {
            Some(RetainedCounters::Budget(metrics)) => count(metrics),
            _ => count(budgets.entry(Arc::clone(budget)).or_default()),
        }
    }

    /// Sets the names of the configured rate limits. The counters of all other limits are retained for a
    /// while, with `since` as their removal time.
    pub fn update_configured_budgets(&self, names: &BTreeSet<Arc<str>>, since: Instant) {
        let (mut budgets, mut gone) = (self.budgets.borrow_mut(), self.gone.borrow_mut());
        for (name, metrics) in std::mem::take(&mut *budgets) {
            gone.insert(MetricsOwner::Budget(name), since, RetainedCounters::Budget(metrics));
        }
        for name in names {
            if let Some(RetainedCounters::Budget(metrics)) =
                gone.take(&MetricsOwner::Budget(Arc::clone(name)))
            {
                budgets.insert(Arc::clone(name), metrics);
            }
        }
    }

    /// Retains the counters of a route that was removed at `since`.
    pub fn retain_removed_route(&self, metrics: &Rc<RouteMetrics>, since: Instant) {
        // Retain the counters only if the route had traffic, or a request in flight still references them.
        if metrics.durations.borrow().count() > 0 || Rc::strong_count(metrics) > 1 {
            let subject = MetricsOwner::Route(Arc::clone(&metrics.route), Arc::clone(&metrics.service));
            self.gone.borrow_mut().insert(subject, since, RetainedCounters::Route(Rc::clone(metrics)));
        }
    }

    /// Returns the counters for an added route, resuming those of a recently removed route with the same
    /// names.
    pub fn take_retained_route_metrics(&self, route: &Arc<str>, service: &Arc<str>) -> Rc<RouteMetrics> {
        match self.gone.borrow_mut().take(&MetricsOwner::Route(Arc::clone(route), Arc::clone(service))) {
            Some(RetainedCounters::Route(metrics)) => metrics,
            _ => Rc::new(RouteMetrics::new(route, service)),
        }
    }

    /// Retains the counters of a service that has left the routing table, so that the next scrapes see their last values.
    pub fn retain_removed_service(&self, service: &Arc<str>, metrics: &Rc<ServiceMetrics>, since: Instant) {
        if !metrics.retries.borrow().is_empty()
            || !metrics.mirrors.borrow().is_empty()
            || !metrics.extension_calls.borrow().is_empty()
            || metrics.cross_zone.get() > 0
        {
            let subject = MetricsOwner::Service(Arc::clone(service));
            self.gone.borrow_mut().insert(subject, since, RetainedCounters::Service(Rc::clone(metrics)));
        }
    }

    /// Returns the retained counters of a service that has returned, or else new counters.
    pub fn take_retained_service_metrics(&self, service: &Arc<str>) -> Rc<ServiceMetrics> {
        match self.gone.borrow_mut().take(&MetricsOwner::Service(Arc::clone(service))) {
            Some(RetainedCounters::Service(metrics)) => metrics,
            _ => Rc::default(),
        }
    }

    /// Retains the counters of an endpoint that has left its service, so that the next scrapes see their last values.
    pub fn retain_removed_endpoint(
        &self,
        service: &Arc<str>,
        address: &Arc<str>,
        metrics: &Rc<EndpointMetrics>,
        since: Instant,
    ) {
        let subject = MetricsOwner::Endpoint(Arc::clone(service), Arc::clone(address));
        self.gone.borrow_mut().insert(subject, since, RetainedCounters::Endpoint(Rc::clone(metrics)));
    }

    /// Returns whether counters of a removed endpoint of `service` are retained.
    pub fn has_retained_endpoints_of(&self, service: &Arc<str>) -> bool {
        self.gone.borrow().has_endpoints_of(service)
    }

    /// Removes and returns the retained counters of an endpoint that has returned.
    pub fn take_retained_endpoint_metrics(
        &self,
        service: &Arc<str>,
        address: &Arc<str>,
    ) -> Option<Rc<EndpointMetrics>> {
        match self.gone.borrow_mut().take(&MetricsOwner::Endpoint(Arc::clone(service), Arc::clone(address))) {
            Some(RetainedCounters::Endpoint(metrics)) => Some(metrics),
            _ => None,
        }
    }

    /// Drops the metrics of removed routes, services, endpoints and rate limits once they expire or are too
    /// numerous.
    pub fn sweep(&self, now: Instant) {
        self.gone.borrow_mut().sweep(now);
        self.routes_with_outcomes.borrow_mut().retain(|route| route.strong_count() > 0);
    }

    /// Counts the result of a request for the analysis of changes and canaries.
    pub fn count_outcome(&self, route: &Rc<RouteMetrics>, evidence: Evidence, duration: Duration) {
        self.pending_outcomes(route).uncached.record(evidence, duration);
    }

    /// Like [`Self::count_outcome`], for the callback that completes a login to the route.
    pub fn count_login_outcome(&self, route: &Rc<RouteMetrics>, evidence: Evidence, duration: Duration) {
        self.pending_outcomes(route).logins.get_or_insert_default().record(evidence, duration);
    }

    /// Counts a redirect to the identity provider of the route's login.
    pub fn count_begun_login(&self, route: &Rc<RouteMetrics>) {
        self.pending_outcomes(route).logins.get_or_insert_default().counts.logins.begun += 1;
    }

    /// Counts a request whose session has ended. Its response is counted separately.
    pub fn count_lost_session(&self, route: &Rc<RouteMetrics>) {
        self.pending_outcomes(route).uncached.counts.logins.lost_sessions += 1;
    }

    /// Counts a result a second time, for a sticky session that began during the current step of the route's canary.
    pub fn count_new_session_outcome(
        &self,
        route: &Rc<RouteMetrics>,
        evidence: Evidence,
        duration: Duration,
    ) {
        self.pending_outcomes(route).new_sessions.get_or_insert_default().record(evidence, duration);
    }

    /// Counts the end of a stream, which has already been counted as a response.
    pub fn count_stream_end(&self, route: &Rc<RouteMetrics>, evidence: Evidence, duration: Duration) {
        let counts = &mut self.pending_outcomes(route).uncached.counts;
        match evidence {
            Evidence::Abandonment => counts.waits.record_abandoned(duration),
            Evidence::Response(Some(ErrorClass::Server)) => counts.add_truncated(1),
            Evidence::Response(_) => counts.waits.record_answered(duration),
        }
    }

    /// Changes the number of the route's requests that wait for a response from their service.
    #[inline]
    pub fn count_open_requests(&self, route: &Rc<RouteMetrics>, change: i32) {
        self.pending_outcomes(route).uncached.counts.waits.add_open(change);
    }

    /// Like [`Self::count_outcome`], for a response that the cache produced without the service.
    pub fn count_cached_outcome(&self, route: &Rc<RouteMetrics>, status: u16) {
        self.pending_outcomes(route).cached.record(status, 1);
    }

    /// Counts a redirect as part of a loop. The response itself is counted when it ends.
    pub fn count_redirect_loop(&self, route: &Rc<RouteMetrics>, is_cached: bool) {
        let pending = &mut *self.pending_outcomes(route);
        let counts = if is_cached { &mut pending.cached } else { &mut pending.uncached.counts };
        counts.add_errors(ErrorClass::RedirectLoop, 1);
    }

    #[inline]
    fn pending_outcomes<'a>(&self, route: &'a Rc<RouteMetrics>) -> RefMut<'a, PendingOutcomes> {
        RefMut::map(route.outcomes.borrow_mut(), |pending| {
            &mut **pending.get_or_insert_with(|| self.begin_outcomes(route))
        })
    }

    #[cold]
    fn begin_outcomes(&self, route: &Rc<RouteMetrics>) -> Box<PendingOutcomes> {
        self.routes_with_outcomes.borrow_mut().push(Rc::downgrade(route));
        Box::default()
    }

    /// Returns the outcomes since the previous call. Cached responses are reported without the service's name.
    pub fn take_outcomes(&self) -> Vec<RouteOutcomes> {
        let mut rows = Vec::new();
        for route in self.routes_with_outcomes.take().iter().filter_map(Weak::upgrade) {
            let Some(pending) = route.outcomes.take() else { continue };
            let cached = Outcomes { counts: pending.cached, ..Outcomes::default() };
            for (service, outcomes) in
                [(Arc::clone(&route.service), pending.uncached), (Arc::default(), cached)]
            {
                if outcomes.counts != ResponseCounts::default() {
                    rows.push(RouteOutcomes { route: Arc::clone(&route.route), service, outcomes });
                }
            }
            rows.extend(pending.new_sessions.map(|outcomes| RouteOutcomes {
                route: format!("{}{NEW_SESSIONS_SUFFIX}", route.route).into(),
                service: Arc::clone(&route.service),
                outcomes: *outcomes,
            }));
            rows.extend(pending.logins.map(|logins| RouteOutcomes {
                route: format!("{}{LOGINS_SUFFIX}", route.route).into(),
                service: Arc::default(),
                outcomes: *logins,
            }));
        }
        rows
    }

    /// Copies the metrics for a scrape.
    pub fn copy_to(&self, traffic: &mut Traffic) {
        traffic.bytes.add(self.bytes.get());
        traffic.rejections.clone_from(&self.rejections.borrow());
        self.budgets.borrow().iter().for_each(|(name, metrics)| metrics.copy_to(name, traffic));
    }

    /// Copies the metrics of recently removed routes, services, endpoints and rate limits for a scrape.
    pub fn copy_retained(&self) -> RetainedMetrics<Traffic> {
        self.gone.borrow().snapshot_with(|subject, counters, traffic| match (subject, counters) {
            (_, RetainedCounters::Route(metrics)) => metrics.copy_to(traffic),
            (MetricsOwner::Endpoint(service, address), RetainedCounters::Endpoint(metrics)) => {
                traffic
                    .endpoints
                    .insert((Arc::clone(service), Arc::clone(address)), metrics.request_totals());
            }
            (MetricsOwner::Service(name), RetainedCounters::Service(metrics)) => {
                metrics.copy_to(name, traffic);
            }
            (MetricsOwner::Budget(name), RetainedCounters::Budget(metrics)) => metrics.copy_to(name, traffic),
            _ => {}
        })
    }
}

impl BudgetMetrics {
    fn copy_to(&self, budget: &Arc<str>, traffic: &mut Traffic) {
        let counts = RATE_LIMIT_DECISION_LABELS.into_iter().zip(&self.0);
        traffic
            .decisions
            .extend(counts.map(|(decision, count)| ((Arc::clone(budget), decision), count.get())));
    }
}

impl ServiceMetrics {
    /// Counts a retry by its reason.
    pub fn count_retry(&self, reason: &'static str) {
        *self.retries.borrow_mut().entry(reason).or_default() += 1;
    }

    /// Counts the result of a mirrored request.
    pub fn count_mirror_result(&self, result: &'static str) {
        *self.mirrors.borrow_mut().entry(result).or_default() += 1;
    }

    /// Counts the result of a request's call of this service as an extension.
    pub fn count_extension_call(&self, result: &'static str) {
        *self.extension_calls.borrow_mut().entry(result).or_default() += 1;
    }

    /// Counts a request or a stream that is sent to an endpoint in another zone.
    pub fn count_cross_zone_request(&self) {
        self.cross_zone.add(1);
    }

    /// Copies the metrics for a scrape.
    pub fn copy_to(&self, service: &Arc<str>, traffic: &mut Traffic) {
        if self.cross_zone.get() > 0 {
            traffic.cross_zone.insert(Arc::clone(service), self.cross_zone.get());
        }
        for (own, copy) in [
            (&self.retries, &mut traffic.retries),
            (&self.mirrors, &mut traffic.mirrors),
            (&self.extension_calls, &mut traffic.extension_calls),
        ] {
            copy.extend(own.borrow().iter().map(|(label, count)| ((Arc::clone(service), *label), *count)));
        }
    }
}

impl BodyByteCounters {
    fn get(&self) -> Bytes {
        Bytes { request: self.request.get(), response: self.response.get() }
    }
}

impl EndpointMetrics {
    /// Counts a request by the status of its response.
    pub fn count(&self, code: u16, duration: Duration) {
        self.durations.borrow_mut().observe(duration);
        let mut responses = self.responses.borrow_mut();
        match responses.iter_mut().find(|(seen, _)| *seen == code) {
            Some((_, count)) => *count += 1,
            None => responses.push((code, 1)),
        }
    }

    /// Copies the endpoint's metrics for a scrape.
    pub fn request_totals(&self) -> RequestTotals {
        RequestTotals {
            codes: self.responses.borrow().iter().copied().collect(),
            durations: *self.durations.borrow(),
            bytes: self.bytes.get(),
            ..RequestTotals::default()
        }
    }
}

impl RouteMetrics {
    /// Creates counters that start at zero.
    pub fn new(route: &Arc<str>, service: &Arc<str>) -> Self {
        Self {
            route: Arc::clone(route),
            service: Arc::clone(service),
            bytes: BodyByteCounters::default(),
            responses: RefCell::default(),
            cache: RefCell::default(),
            models: RefCell::default(),
            grpc: RefCell::default(),
            streams: RefCell::default(),
            outcomes: RefCell::default(),
            durations: RefCell::default(),
        }
    }

    /// Returns the route name and the service name.
    pub fn route_and_service_names(&self) -> (&Arc<str>, &Arc<str>) {
        (&self.route, &self.service)
    }

    /// Counts a response.
    pub fn count(&self, method: &'static str, code: u16, duration: Duration) {
        self.durations.borrow_mut().observe(duration);
        let mut responses = self.responses.borrow_mut();
        let same = |(known, seen, _): &&mut (&'static str, u16, u64)| *seen == code && *known == method;
        match responses.iter_mut().find(same) {
            Some((_, _, count)) => *count += 1,
            None => responses.push((method, code, 1)),
        }
    }

    /// Counts a WebSocket or another stream that has ended.
    pub fn count_stream(&self, duration: Duration) {
        self.streams.borrow_mut().get_or_insert_default().observe(duration);
    }

    /// Adds the route's response counts to `activity`.
    pub fn add_to(&self, activity: &mut Activity) {
        let responses = self.responses.borrow();
        if !responses.is_empty() {
            let from =
                |least| responses.iter().filter(|(_, code, _)| *code >= least).map(|own| own.2).sum::<u64>();
            activity.count(Arc::clone(&self.route), [from(0), from(500)]);
            activity.client_errors += from(400) - from(500);
            activity.durations.add(&self.durations.borrow());
        }
    }

    /// Counts a request with this result of the cache lookup, such as `hit`.
    pub fn count_cache_result(&self, result: &'static str) {
        let mut cache = self.cache.borrow_mut();
        match cache.iter_mut().find(|(seen, _)| *seen == result) {
            Some((_, count)) => *count += 1,
            None => cache.push((result, 1)),
        }
    }

    /// Counts the tokens of a request to a language model.
    pub fn count_tokens(&self, model: &Arc<str>, input: u64, output: u64, is_estimated: bool) {
        let mut models = self.models.borrow_mut();
        let own = models.entry(Arc::clone(model)).or_default();
        own.input_tokens = own.input_tokens.saturating_add(input);
        own.output_tokens = own.output_tokens.saturating_add(output);
        *(if is_estimated { &mut own.estimated_requests } else { &mut own.reported_requests }) += 1;
    }

    /// Counts a gRPC call by its status.
    pub fn count_grpc(&self, status: u8) {
        let mut grpc = self.grpc.borrow_mut();
        match grpc.iter_mut().find(|(seen, _)| *seen == status) {
            Some((_, count)) => *count += 1,
            None => grpc.push((status, 1)),
        }
    }

    /// Copies the metrics for a scrape.
    pub fn copy_to(&self, traffic: &mut Traffic) {
        let names = || (Arc::clone(&self.route), Arc::clone(&self.service));
        for (result, count) in self.cache.borrow().iter() {
            let (route, service) = names();
            *traffic.cache.entry((route, service, *result)).or_default() += count;
        }
        for (model, own) in self.models.borrow().iter() {
            let labels =
                |value| (Arc::clone(&self.route), Arc::clone(&self.service), Arc::clone(model), value);
            for (kind, count) in [("input", own.input_tokens), ("output", own.output_tokens)] {
                *traffic.model_tokens.entry(labels(kind)).or_default() += count;
            }
            for (usage, count) in [("reported", own.reported_requests), ("estimated", own.estimated_requests)]
            {
                *traffic.model_requests.entry(labels(usage)).or_default() += count;
            }
        }
        for (status, count) in self.grpc.borrow().iter() {
            let (route, service) = names();
            *traffic.grpc.entry((route, service, *status)).or_default() += count;
        }
        for (method, code, count) in self.responses.borrow().iter() {
            let (route, service) = names();
            *traffic.requests.entry(RequestLabels { route, service, method, code: *code }).or_default() +=
                count;
        }
        traffic.streams.extend(self.streams.borrow().as_deref().map(|streams| (names(), *streams)));
        if self.durations.borrow().count() > 0 {
            traffic.durations.insert(names(), *self.durations.borrow());
            traffic.services.entry(Arc::clone(&self.service)).or_default().add(self.bytes.get());
        }
    }
}

/// Returns the metric label of a method. Non-standard methods share one label, to bound the cardinality.
pub fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        Method::HEAD => "HEAD",
        Method::OPTIONS => "OPTIONS",
        Method::CONNECT => "CONNECT",
        Method::TRACE => "TRACE",
        _ => OTHER,
    }
}
