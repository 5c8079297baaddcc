//! Reports the status of endpoints, for `/backends` and the per-endpoint gauges.
//!
//! Only the first [`ENDPOINT_METRIC_SERIES_MAX`] endpoints get their own metrics, so that a large registry does not create an
//! unbounded number of time series.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use gogate_config::document::Service;
use gogate_telemetry::{
    clock::wall_clock_ms,
    metrics::{
        BACKEND_HEALTH, CIRCUIT_BREAKER_STATE, ENDPOINTS_AVAILABLE, HELD_REQUESTS, QUEUED_REQUESTS, gauge,
    },
};
use prometheus::proto::MetricFamily;

use crate::{
    shared::Slots,
    upstream::{
        breaker::BreakerState,
        clock::instant_to_ms,
        endpoint::{Availability, Condition, Health},
        plan::{EndpointSource, PlannedEndpoint, Upstream},
    },
};

/// Maximum number of endpoints that have their own metric series.
pub(crate) const ENDPOINT_METRIC_SERIES_MAX: usize = 10_000;

/// The status of all endpoints of a service.
#[derive(Debug)]
pub struct Backends {
    /// The service's name.
    pub service: Arc<str>,
    /// The endpoints, in round-robin order.
    pub endpoints: Vec<Backend>,
}

/// The status of an endpoint on this node.
#[derive(Debug)]
pub struct Backend {
    /// The configured or resolved `host:port`.
    pub address: Arc<str>,
    /// The load-balancing weight.
    pub weight: u32,
    /// Whether the endpoint may receive requests.
    pub available: bool,
    /// `unhealthy` if the health check fails or requests have shown that the endpoint is down. Otherwise `healthy` if the health
    /// check passes, and `unknown` if there is no check or no result yet.
    pub health: &'static str,
    /// The remaining ejection time, if outlier detection has ejected the endpoint.
    pub ejected_for: Option<Duration>,
    /// The circuit breaker state, if a breaker is configured: `closed`, `half-open` or `open`.
    pub breaker: Option<&'static str>,
    /// The origin of the endpoint: `static`, `discovered` or `registered`.
    pub source: &'static str,
    /// The Unix time in milliseconds of the last status change, if any.
    pub since_ms: Option<u64>,
    /// The latest error of a health check or request.
    pub last_error: Option<Arc<String>>,
    /// The Unix time in milliseconds of `last_error`.
    pub last_error_ms: Option<u64>,
}

/// Gives access to a service's endpoints by index, to avoid copying a list that may have a million entries.
#[derive(Debug)]
pub struct ServiceView(pub(crate) Arc<Upstream>);

impl Backends {
    /// Collects the endpoint status of each service.
    pub(crate) fn from_upstreams(upstreams: &[Arc<Upstream>], now: Instant) -> Vec<Self> {
        let now = instant_to_ms(now);
        let backends = |upstream: &Arc<Upstream>| {
            let backend = |endpoint| Backend::new(&upstream.service, endpoint, now);
            let endpoints = upstream.endpoints.iter().map(backend).collect();
            Backends { service: Arc::clone(&upstream.name), endpoints }
        };
        upstreams.iter().map(backends).collect()
    }
}

impl Backend {
    fn new(service: &Service, endpoint: &PlannedEndpoint, now: u64) -> Self {
        let state = &endpoint.state;
        let ejected = state.outlier.ejected_until(now).filter(|_| service.outlier.is_some());
        let availability = state.availability(service, now);
        let condition = state.condition(service, availability);
        Self {
            address: Arc::clone(&endpoint.target.address),
            weight: endpoint.weight,
            available: matches!(availability, Availability::Up | Availability::HalfOpen),
            health: match state.health() {
                _ if matches!(condition, Some(Condition::Down(_))) => "unhealthy",
                Health::Unknown => "unknown",
                Health::Healthy => "healthy",
                Health::Unhealthy => "unhealthy",
            },
            ejected_for: ejected.map(|until| Duration::from_millis(until - now)),
            breaker: service.circuit_breaker.as_ref().map(|_| match state.breaker.phase(now) {
                BreakerState::Closed => "closed",
                BreakerState::HalfOpen { .. } => "half-open",
                BreakerState::Open(_) => "open",
            }),
            source: match endpoint.source {
                EndpointSource::Static => "static",
                EndpointSource::Discovered => "discovered",
                EndpointSource::Registered => "registered",
            },
            since_ms: condition.and_then(|condition| state.since_ms(condition)),
            last_error: state.last_error(),
            last_error_ms: state.last_error_ms(),
        }
    }
}

impl ServiceView {
    /// The service's name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    /// Returns the number of endpoints.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.endpoints.len()
    }

    /// Returns the address of the endpoint at `index`.
    #[must_use]
    pub fn address(&self, index: usize) -> &str {
        &self.0.endpoints[index].target.address
    }

    /// Returns the status of the endpoint at `index`.
    #[must_use]
    pub fn endpoint(&self, index: usize, now: Instant) -> Backend {
        Backend::new(&self.0.service, &self.0.endpoints[index], instant_to_ms(now))
    }

    /// Returns the indexes of endpoints that are not fully available. This is much faster than calling
    /// [`Self::endpoint`] for each.
    pub fn impaired(&self, now: Instant) -> impl Iterator<Item = usize> {
        let (Upstream { service, endpoints, state, .. }, now) = (&*self.0, instant_to_ms(now));
        // Without a health check, every endpoint is available until the service's state changes for the first time.
        let may_be_impaired = service.health_check.is_some() || state.version() > 0;
        let indexes = 0..if may_be_impaired { endpoints.len() } else { 0 };
        indexes.filter(move |index| {
            !matches!(endpoints[*index].state.availability(service, now), Availability::Up)
        })
    }
}

/// Returns the addresses of endpoints that failed within the last `time`, in services that use DNS names.
pub(crate) fn recently_failed_addresses(
    upstreams: &Slots<Arc<Upstream>>,
    time: Duration,
) -> BTreeSet<SocketAddr> {
    let since_ms = wall_clock_ms().saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let named = upstreams.iter().filter(|upstream| !upstream.names.is_empty());
    let endpoints = named.flat_map(|upstream| &upstream.endpoints);
    let failed = endpoints.filter(|endpoint| endpoint.state.last_error_ms() >= Some(since_ms));
    failed.filter_map(|endpoint| endpoint.target.address.parse().ok()).collect()
}

/// Returns the numbers of held and of queued requests, for the services whose settings let requests wait.
pub(crate) fn waiting_requests_metric_families(upstreams: &Slots<Arc<Upstream>>) -> Vec<MetricFamily> {
    let holding = upstreams.iter().filter(|upstream| upstream.service.timeouts.hold.is_some());
    let held = holding
        .map(|own| (vec![("service", &*own.name)], own.traffic.queue.held.load(Ordering::Relaxed) as f64));
    let limited = upstreams.iter().filter(|upstream| upstream.service.pool.max_requests.is_some());
    let queued = limited.map(|own| (vec![("service", &*own.name)], own.traffic.queue.queued() as f64));
    let mut families = vec![
        gauge(HELD_REQUESTS, "requests that wait for an endpoint", held),
        gauge(
            QUEUED_REQUESTS,
            "requests that wait because the endpoints have reached pool.max_requests",
            queued,
        ),
    ];
    families.retain(|family| !family.get_metric().is_empty());
    families
}

/// Builds the Prometheus gauges for endpoint health and circuit breaker state. Also counts the available
/// endpoints of each service named in `routed`, even if it has none.
pub(crate) fn endpoint_metric_families(backends: &[Backends], routed: &BTreeSet<&str>) -> Vec<MetricFamily> {
    let mut all: Vec<(&str, &Backend)> = Vec::new();
    for backends in backends {
        let left = ENDPOINT_METRIC_SERIES_MAX - all.len();
        all.extend(backends.endpoints.iter().take(left).map(|endpoint| (&*backends.service, endpoint)));
    }
    let all = || all.iter().copied();
    let labels = |service, endpoint| vec![("service", service), ("endpoint", endpoint)];
    let is_down = |endpoint: &Backend| endpoint.health == "unhealthy" || endpoint.ejected_for.is_some();
    let impaired: BTreeSet<&str> =
        all().filter(|(_, endpoint)| is_down(endpoint)).map(|(service, _)| service).collect();
    let health = gauge(
        BACKEND_HEALTH,
        "0 if an endpoint is unhealthy or ejected, otherwise 1; none: nothing is known about its service",
        all().filter_map(|(service, endpoint)| {
            let health = match endpoint.health {
                _ if is_down(endpoint) => 0.0,
                "healthy" => 1.0,
                // Without these series, one failed endpoint would look like the failure of its whole service.
                _ if endpoint.available && impaired.contains(service) => 1.0,
                _ => return None,
            };
            Some((labels(service, &*endpoint.address), health))
        }),
    );
    let breaker = gauge(
        CIRCUIT_BREAKER_STATE,
        "circuit breakers of endpoints: 0 closed, 1 half-open, 2 open",
        all().filter_map(|(service, endpoint)| {
            let state = match endpoint.breaker? {
                "closed" => 0.0,
                "half-open" => 1.0,
                _ => 2.0,
            };
            Some((labels(service, &*endpoint.address), state))
        }),
    );
    let available = gauge(
        ENDPOINTS_AVAILABLE,
        "endpoints that may have requests, of each service that a route or a listener leads to",
        backends.iter().filter(|own| routed.contains(&*own.service)).map(|own| {
            let available = own.endpoints.iter().filter(|endpoint| endpoint.available).count();
            (vec![("service", &*own.service)], available as f64)
        }),
    );
    let mut families = vec![health, breaker, available];
    families.retain(|family| !family.get_metric().is_empty());
    families
}
