//! What operators see of endpoints: `/backends`, and the gauges of each endpoint.
//!
//! Invariant: no more than [`SERIES_MAX`] endpoints have metrics of their own, so that a registry of many instances
//! does not become as many time series; the first ones of the document have them. Neighbours: `endpoint` knows,
//! `control::admin::health` shows.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use prometheus::proto::MetricFamily;

use crate::{
    config::document::Service,
    proxy::upstream::{
        breaker::Phase,
        endpoint::{Availability, Health, ms, unix_ms},
        plan::{PlannedEndpoint, Source, Upstream},
    },
    telemetry::metrics::{BACKEND_HEALTH, CIRCUIT_BREAKER_STATE, ENDPOINTS_AVAILABLE, gauge},
};

/// Endpoints with metrics of their own.
pub(crate) const SERIES_MAX: usize = 10_000;

/// A service's endpoints.
#[derive(Debug)]
pub struct Backends {
    /// The service's name.
    pub service: Arc<str>,
    /// In the order in which they take turns.
    pub endpoints: Vec<Backend>,
}

/// An endpoint as this node sees it.
#[derive(Debug)]
pub struct Backend {
    /// `host:port`, as written or found.
    pub address: Arc<str>,
    /// Its share.
    pub weight: u32,
    /// Whether it may have requests.
    pub available: bool,
    /// What the health check says: `healthy`, `unhealthy`, or `unknown` if it has said nothing or there is none.
    pub health: &'static str,
    /// How long it stays out because of errors.
    pub ejected_for: Option<Duration>,
    /// `closed`, `half-open` or `open`; none: there is no breaker.
    pub breaker: Option<&'static str>,
    /// Who knows of it: `static`, `discovered` or `registered`.
    pub source: &'static str,
    /// When it became what it is, in ms since 1970; none: it has always been so.
    pub since_ms: Option<u64>,
    /// What went wrong last, with a health check or a request.
    pub last_error: Option<Arc<String>>,
    /// When that was, in ms since 1970.
    pub last_error_ms: Option<u64>,
}

/// A service whose endpoints are looked at one by one: there may be a million.
#[derive(Debug)]
pub struct ServiceView(pub(crate) Arc<Upstream>);

// === impl Backends, Backend ===

impl Backends {
    /// Of each service.
    pub(crate) fn of(upstreams: &[Arc<Upstream>], now: Instant) -> Vec<Self> {
        let now = ms(now);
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
        Self {
            address: Arc::clone(&endpoint.target.address),
            weight: endpoint.weight,
            available: matches!(availability, Availability::Up | Availability::HalfOpen),
            health: match state.health() {
                Health::Unknown => "unknown",
                Health::Healthy => "healthy",
                Health::Unhealthy => "unhealthy",
            },
            ejected_for: ejected.map(|until| Duration::from_millis(until - now)),
            breaker: service.circuit_breaker.as_ref().map(|_| match state.breaker.phase(now) {
                Phase::Closed => "closed",
                Phase::HalfOpen { .. } => "half-open",
                Phase::Open(_) => "open",
            }),
            source: match endpoint.source {
                Source::Static => "static",
                Source::Discovered => "discovered",
                Source::Registered => "registered",
            },
            since_ms: state.since(availability),
            last_error: state.last_error(),
            last_error_ms: state.last_error_ms(),
        }
    }
}

// === impl ServiceView ===

impl ServiceView {
    /// The service's name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    /// How many endpoints it has.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.endpoints.len()
    }

    /// Of the endpoint at this place.
    #[must_use]
    pub fn address(&self, place: usize) -> &str {
        &self.0.endpoints[place].target.address
    }

    /// The endpoint at this place.
    #[must_use]
    pub fn endpoint(&self, place: usize, now: Instant) -> Backend {
        Backend::new(&self.0.service, &self.0.endpoints[place], ms(now))
    }

    /// The places of those that may not have all their requests: far quicker than a look at each.
    pub fn impaired(&self, now: Instant) -> impl Iterator<Item = usize> {
        let (Upstream { service, endpoints, .. }, now) = (&*self.0, ms(now));
        let is_watched =
            service.health_check.is_some() || service.outlier.is_some() || service.circuit_breaker.is_some();
        let places = 0..if is_watched { endpoints.len() } else { 0 };
        places.filter(move |place| {
            !matches!(endpoints[*place].state.availability(service, now), Availability::Up)
        })
    }
}

/// The addresses of endpoints to which something has failed within `time`, of the services that have names to look up.
pub(crate) fn failed(upstreams: &[Arc<Upstream>], time: Duration) -> BTreeSet<SocketAddr> {
    let since_ms = unix_ms().saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let named = upstreams.iter().filter(|upstream| !upstream.names.is_empty());
    let endpoints = named.flat_map(|upstream| &upstream.endpoints);
    let failed = endpoints.filter(|endpoint| endpoint.state.last_error_ms() >= Some(since_ms));
    failed.filter_map(|endpoint| endpoint.target.address.parse().ok()).collect()
}

/// The gauges of each endpoint, and one for each `routed` service, which it has also without any.
pub(crate) fn families(backends: &[Backends], routed: &BTreeSet<&str>) -> Vec<MetricFamily> {
    let mut all: Vec<(&str, &Backend)> = Vec::new();
    for backends in backends {
        let left = SERIES_MAX - all.len();
        all.extend(backends.endpoints.iter().take(left).map(|endpoint| (&*backends.service, endpoint)));
    }
    let all = || all.iter().copied();
    let labels = |service, endpoint| vec![("service", service), ("endpoint", endpoint)];
    let health = gauge(
        BACKEND_HEALTH,
        "1 if an endpoint's health check passes, 0 if it fails or the endpoint is ejected; none: it was never checked",
        all().filter_map(|(service, endpoint)| {
            let health = match endpoint.health {
                _ if endpoint.ejected_for.is_some() => 0.0,
                "healthy" => 1.0,
                "unhealthy" => 0.0,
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
