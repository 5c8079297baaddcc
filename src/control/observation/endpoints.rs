//! Which of its endpoints a node tells of, where there are more than one response should have.
//!
//! Invariants: the filter comes before the limit; failing endpoints come first; every service that fits is told of with
//! its counts, also one without endpoints. Neighbours: `admin::backends` asks and adds up, the proxy knows.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::proxy::{Backend, Backends, Proxy};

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
pub struct AllEndpoints(Vec<(SeenService, Vec<SeenBackend>)>);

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
        let seen = |Backends { service, endpoints }: Backends| {
            let endpoints = endpoints.iter().map(|endpoint| SeenBackend::new(&service, endpoint)).collect();
            (service, endpoints)
        };
        Self::new(proxy.backends().into_iter().map(seen).collect(), &routed)
    }

    /// Of the plain list with which nodes up to 0.2.0 respond.
    #[must_use]
    pub fn of_list(endpoints: Vec<SeenBackend>) -> Self {
        let mut services: BTreeMap<Arc<str>, Vec<SeenBackend>> = BTreeMap::new();
        for endpoint in endpoints {
            services.entry(Arc::clone(&endpoint.service)).or_default().push(endpoint);
        }
        Self::new(services, &BTreeSet::new())
    }

    fn new(services: BTreeMap<Arc<str>, Vec<SeenBackend>>, routed: &BTreeSet<&str>) -> Self {
        let counted = |(name, endpoints): (Arc<str>, Vec<SeenBackend>)| {
            let failing = endpoints.iter().filter(|endpoint| endpoint.is_failing()).count();
            let is_routed = routed.contains(&*name);
            (SeenService { name, total: endpoints.len(), failing, is_routed }, endpoints)
        };
        Self(services.into_iter().map(counted).collect())
    }

    /// Those that are asked for first, then failing ones, then the others of their services, then the rest.
    #[must_use]
    pub fn select(&self, selection: &Selection) -> SelectedEndpoints {
        let Selection { service: wanted, search, limit, first } = selection;
        let fits = |text: &str| search.is_empty() || text.to_lowercase().contains(search.as_str());
        let mut selected = SelectedEndpoints::default();
        let mut ranked = Vec::new();
        for (service, endpoints) in &self.0 {
            if wanted.as_deref().is_some_and(|wanted| *wanted != *service.name) {
                continue;
            }
            let (first, fits_by_name, before) = (first.get(&service.name), fits(&service.name), ranked.len());
            for endpoint in endpoints.iter().filter(|endpoint| fits_by_name || fits(&endpoint.address)) {
                let is_first = first.is_some_and(|first| first.contains(&endpoint.address));
                let is_concerned = first.is_some() || service.failing > 0;
                ranked.push(((!is_first, !is_first && !endpoint.is_failing(), !is_concerned), endpoint));
            }
            if fits_by_name || ranked.len() > before {
                selected.services.push(service.clone());
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let endpoints = || ranked.iter().map(|(_, endpoint)| *endpoint);
        selected.matching = ranked.len();
        selected.matching_failing = endpoints().filter(|endpoint| endpoint.is_failing()).count();
        selected.endpoints = endpoints().take(ENDPOINTS_MAX.min(*limit)).cloned().collect();
        selected
    }
}
