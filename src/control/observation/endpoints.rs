//! Which of its endpoints a node tells of, where there are more than one response should have.
//!
//! Invariants: the filter comes before the limit; failing endpoints come first; every service that fits is told of with
//! its counts, also one without endpoints. Neighbours: `admin::backends` asks and adds up, the proxy knows.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use serde::{Deserialize, Serialize};

use crate::{
    control::search::contains,
    proxy::{Backend, Proxy, ServiceView},
};

/// Endpoints in one response.
pub const ENDPOINTS_MAX: usize = 10_000;

/// Addresses by the names of their services.
pub type Addresses = BTreeMap<Arc<str>, BTreeSet<Arc<str>>>;

/// The endpoints that somebody wants to see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// Of this service only.
    pub service: Option<String>,
    /// With this in their address or their service's name, in lower case.
    pub search: String,
    /// At most so many.
    pub limit: usize,
    /// These come before all others: some node sees them fail.
    pub first: Addresses,
}

/// An endpoint as a node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SeenBackend {
    /// The service's name.
    pub service: Arc<str>,
    /// As written.
    pub address: Arc<str>,
    /// The document has it; else the registry, or DNS.
    pub is_declared: bool,
    /// DNS has it, which the document says to ask.
    #[serde(default)]
    pub is_discovered: bool,
    /// Its share.
    pub weight: u32,
    /// `healthy`, `unhealthy` or `unknown`.
    pub health: String,
    /// `closed`, `half-open` or `open`; none: there is no breaker.
    pub breaker: Option<String>,
    /// It stays out because of errors.
    pub ejected: bool,
    /// What went wrong last.
    pub last_error: Option<String>,
    /// When that was, in ms since 1970.
    pub last_error_ms: Option<u64>,
    /// When it became what it is, in ms since 1970; none: it has always been so.
    pub since_ms: Option<u64>,
}

/// A service as a node sees it, with all its endpoints counted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SeenService {
    /// As in the document.
    pub name: Arc<str>,
    /// Its endpoints.
    pub total: usize,
    /// Those of them that fail.
    pub failing: usize,
    /// A route or a listener leads to it, or asks it whether requests may pass.
    pub is_routed: bool,
}

/// What a node says to a [`Selection`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SelectedEndpoints {
    /// All that fit.
    pub services: Vec<SeenService>,
    /// The most important first.
    pub endpoints: Vec<SeenBackend>,
    /// Endpoints that fit, beyond the limit too.
    pub matching: usize,
    /// Those of them that fail.
    pub matching_failing: usize,
}

/// Every service of a node with its endpoints, by name.
#[derive(Debug, Default)]
pub struct AllEndpoints(Vec<Counted>);

/// A service and its endpoints.
#[derive(Debug)]
struct Counted {
    service: SeenService,
    endpoints: Endpoints,
    /// The places of those that failed when they were counted, in order.
    failing: Vec<usize>,
}

#[derive(Debug)]
enum Endpoints {
    /// This node's: only those are copied that are selected.
    Own(ServiceView),
    Told(Vec<SeenBackend>),
}

// === impl Selection ===

impl Default for Selection {
    fn default() -> Self {
        Self { service: None, search: String::new(), limit: ENDPOINTS_MAX, first: Addresses::new() }
    }
}

// === impl SeenBackend ===

impl SeenBackend {
    fn new(service: &Arc<str>, endpoint: &Backend) -> Self {
        Self {
            service: Arc::clone(service),
            address: Arc::clone(&endpoint.address),
            is_declared: endpoint.source == "static",
            is_discovered: endpoint.source == "discovered",
            weight: endpoint.weight,
            health: endpoint.health.to_owned(),
            breaker: endpoint.breaker.map(str::to_owned),
            ejected: endpoint.ejected_for.is_some(),
            last_error: endpoint.last_error.as_deref().cloned(),
            last_error_ms: endpoint.last_error_ms,
            since_ms: endpoint.since_ms,
        }
    }

    /// Whether it gets fewer requests than it should, or none.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.health == "unhealthy"
            || self.ejected
            || self.breaker.as_deref().is_some_and(|breaker| breaker != "closed")
    }
}

// === impl AllEndpoints ===

impl AllEndpoints {
    /// What this node sees now.
    pub(super) fn of(proxy: &Proxy) -> Self {
        let table = proxy.table();
        let by_routes = table.routing.counted.iter().map(|(_, service)| &**service);
        let by_listeners = table.routing.listeners.values().flat_map(|listener| listener.services());
        let routed: BTreeSet<&str> =
            by_routes.chain(by_listeners.chain(&table.routing.asked).map(String::as_str)).collect();
        let now = Instant::now();
        let counted = |view: ServiceView| {
            let fails =
                |place: &usize| SeenBackend::new(view.name(), &view.endpoint(*place, now)).is_failing();
            let failing: Vec<usize> = view.impaired(now).filter(fails).collect();
            let (name, is_routed) = (Arc::clone(view.name()), routed.contains(&**view.name()));
            let service = SeenService { name, total: view.count(), failing: failing.len(), is_routed };
            Counted { service, endpoints: Endpoints::Own(view), failing }
        };
        let mut services: Vec<Counted> = proxy.services().into_iter().map(counted).collect();
        services.sort_by(|one, other| one.service.name.cmp(&other.service.name));
        Self(services)
    }

    /// Of the plain list with which nodes up to 0.2.0 respond.
    #[must_use]
    pub fn of_list(endpoints: Vec<SeenBackend>) -> Self {
        let mut services: BTreeMap<Arc<str>, Vec<SeenBackend>> = BTreeMap::new();
        for endpoint in endpoints {
            services.entry(Arc::clone(&endpoint.service)).or_default().push(endpoint);
        }
        let counted = |(name, endpoints): (Arc<str>, Vec<SeenBackend>)| {
            let failing: Vec<usize> =
                (0..endpoints.len()).filter(|place| endpoints[*place].is_failing()).collect();
            let service =
                SeenService { name, total: endpoints.len(), failing: failing.len(), is_routed: false };
            Counted { service, endpoints: Endpoints::Told(endpoints), failing }
        };
        Self(services.into_iter().map(counted).collect())
    }

    /// Those that are asked for first, then failing ones, then the others of their services, then the rest.
    #[must_use]
    pub fn select(&self, selection: &Selection) -> SelectedEndpoints {
        let Selection { service: wanted, search, limit, first } = selection;
        let limit = ENDPOINTS_MAX.min(*limit);
        let mut selected = SelectedEndpoints::default();
        let mut ranks: [Vec<(&Endpoints, usize)>; 4] = Default::default();
        for Counted { service, endpoints, failing } in &self.0 {
            if wanted.as_deref().is_some_and(|wanted| *wanted != *service.name) {
                continue;
            }
            let (first, fits_by_name) = (first.get(&service.name), contains(&service.name, search));
            let before = selected.matching;
            for place in 0..service.total {
                if !fits_by_name && !contains(endpoints.address(place), search) {
                    continue;
                }
                let is_failing = failing.binary_search(&place).is_ok();
                selected.matching += 1;
                selected.matching_failing += usize::from(is_failing);
                let rank = match first {
                    Some(first) if first.contains(endpoints.address(place)) => 0,
                    _ if is_failing => 1,
                    None if failing.is_empty() => 3,
                    _ => 2,
                };
                if ranks[rank].len() < limit {
                    ranks[rank].push((endpoints, place));
                }
            }
            if fits_by_name || selected.matching > before {
                selected.services.push(service.clone());
            }
        }
        let (ranked, now) = (ranks.into_iter().flatten().take(limit), Instant::now());
        selected.endpoints = ranked.map(|(endpoints, place)| endpoints.seen(place, now)).collect();
        selected
    }
}

// === impl Endpoints ===

impl Endpoints {
    fn address(&self, place: usize) -> &str {
        match self {
            Self::Own(view) => view.address(place),
            Self::Told(endpoints) => &endpoints[place].address,
        }
    }

    fn seen(&self, place: usize, now: Instant) -> SeenBackend {
        match self {
            Self::Own(view) => SeenBackend::new(view.name(), &view.endpoint(place, now)),
            Self::Told(endpoints) => endpoints[place].clone(),
        }
    }
}
