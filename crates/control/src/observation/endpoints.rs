//! Selects the endpoints that a node reports when there are too many for one response.
//!
//! The filter applies before the limit, and failing endpoints come first. Every matching service is reported
//! with its counts, even if it has no endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use gogate_proxy::{Backend, Proxy, ServiceView, internal::waiting_requests};
use serde::{Deserialize, Serialize};

use crate::search::contains;

/// Maximum number of endpoints in a response.
pub const ENDPOINTS_MAX: usize = 10_000;

/// Endpoint addresses by service name.
pub type Addresses = BTreeMap<Arc<str>, BTreeSet<Arc<str>>>;

/// The filter and limit of a query for endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// Restricts the result to this service.
    pub service: Option<String>,
    /// Lower-case text that the endpoint's address or service name must contain.
    pub search: String,
    /// Maximum number of endpoints to return.
    pub limit: usize,
    /// Endpoints to list first, because some node reports them as failing.
    pub first: Addresses,
}

/// The state of an endpoint on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SeenBackend {
    /// The service's name.
    pub service: Arc<str>,
    /// The address as it was configured or registered.
    pub address: Arc<str>,
    /// Whether the endpoint is declared in the document, as opposed to registered or discovered.
    pub is_declared: bool,
    /// Whether the endpoint was discovered through DNS.
    #[serde(default)]
    pub is_discovered: bool,
    /// The load balancing weight.
    pub weight: u32,
    /// The health, from health checks and from requests: `healthy`, `unhealthy` or `unknown`.
    pub health: String,
    /// The circuit breaker's state (`closed`, `half-open` or `open`), or `None` if there is no breaker.
    pub breaker: Option<String>,
    /// Whether the endpoint is ejected from load balancing because of errors.
    pub ejected: bool,
    /// The most recent error of the endpoint.
    pub last_error: Option<String>,
    /// The Unix time of the most recent error, in milliseconds.
    pub last_error_ms: Option<u64>,
    /// The Unix time of the last state change in milliseconds, or `None` if the state never changed.
    pub since_ms: Option<u64>,
}

/// The endpoint counts of a service on one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SeenService {
    /// The service's name.
    pub name: Arc<str>,
    /// The number of endpoints.
    pub total: usize,
    /// The number of failing endpoints.
    pub failing: usize,
    /// Whether a route or listener forwards requests to the service, or uses it to authorize requests.
    pub is_routed: bool,
}

/// A node's response to a [`Selection`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SelectedEndpoints {
    /// All matching services.
    pub services: Vec<SeenService>,
    /// The matching endpoints up to the limit, with prioritized and failing endpoints first.
    pub endpoints: Vec<SeenBackend>,
    /// The number of matching endpoints, including those beyond the limit.
    pub matching: usize,
    /// The number of matching endpoints that are failing.
    pub matching_failing: usize,
    /// The number of requests that wait for an endpoint, for each matching service that has any.
    #[serde(default)]
    pub waiting: BTreeMap<Arc<str>, usize>,
}

/// All services of a node with their endpoints, sorted by name.
#[derive(Debug, Default)]
pub struct AllEndpoints(Vec<ServiceEndpoints>);

#[derive(Debug)]
struct ServiceEndpoints {
    service: SeenService,
    endpoints: Endpoints,
    /// The sorted indexes of the endpoints that were failing when the service was inspected.
    failing: Vec<usize>,
}

#[derive(Debug)]
enum Endpoints {
    /// A reference to a service in this node's proxy. An endpoint's state is copied only if the query returns
    /// that endpoint.
    Local(ServiceView),
    Remote(Vec<SeenBackend>),
}

impl Default for Selection {
    fn default() -> Self {
        Self { service: None, search: String::new(), limit: ENDPOINTS_MAX, first: Addresses::new() }
    }
}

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

    /// Returns whether the endpoint is unhealthy or ejected, or has a circuit breaker that is not closed.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.health == "unhealthy"
            || self.ejected
            || self.breaker.as_deref().is_some_and(|breaker| breaker != "closed")
    }
}

impl AllEndpoints {
    /// Collects the current services and endpoints of this node.
    pub(super) fn from_proxy(proxy: &Proxy) -> Self {
        let table = proxy.table();
        let by_routes = table.routing.counted.iter().map(|(_, service)| &**service);
        let by_listeners = table.routing.listeners.values().flat_map(|listener| listener.services());
        let routed: BTreeSet<&str> =
            by_routes.chain(by_listeners.chain(table.routing.auth_services()).map(String::as_str)).collect();
        let now = Instant::now();
        let counted = |view: ServiceView| {
            let fails =
                |index: &usize| SeenBackend::new(view.name(), &view.endpoint(*index, now)).is_failing();
            let failing: Vec<usize> = view.impaired(now).filter(fails).collect();
            let (name, is_routed) = (Arc::clone(view.name()), routed.contains(&**view.name()));
            let service = SeenService { name, total: view.count(), failing: failing.len(), is_routed };
            ServiceEndpoints { service, endpoints: Endpoints::Local(view), failing }
        };
        let mut services: Vec<ServiceEndpoints> = proxy.services().into_iter().map(counted).collect();
        services.sort_by(|one, other| one.service.name.cmp(&other.service.name));
        Self(services)
    }

    /// Groups a flat list of endpoints by service. Peers that run version 0.2.0 or older report their
    /// endpoints in that form.
    #[must_use]
    pub fn of_list(endpoints: Vec<SeenBackend>) -> Self {
        let mut services: BTreeMap<Arc<str>, Vec<SeenBackend>> = BTreeMap::new();
        for endpoint in endpoints {
            services.entry(Arc::clone(&endpoint.service)).or_default().push(endpoint);
        }
        let counted = |(name, endpoints): (Arc<str>, Vec<SeenBackend>)| {
            let failing: Vec<usize> =
                (0..endpoints.len()).filter(|index| endpoints[*index].is_failing()).collect();
            let service =
                SeenService { name, total: endpoints.len(), failing: failing.len(), is_routed: false };
            ServiceEndpoints { service, endpoints: Endpoints::Remote(endpoints), failing }
        };
        Self(services.into_iter().map(counted).collect())
    }

    /// Applies `selection`. The result lists the endpoints in `selection.first`, then failing endpoints, then
    /// the other endpoints of the affected services, then the rest.
    #[must_use]
    pub fn select(&self, selection: &Selection) -> SelectedEndpoints {
        let Selection { service: wanted, search, limit, first } = selection;
        let limit = ENDPOINTS_MAX.min(*limit);
        let mut selected = SelectedEndpoints::default();
        let mut ranks: [Vec<(&Endpoints, usize)>; 4] = Default::default();
        for ServiceEndpoints { service, endpoints, failing } in &self.0 {
            if wanted.as_deref().is_some_and(|wanted| *wanted != *service.name) {
                continue;
            }
            let (first, name_matches) = (first.get(&service.name), contains(&service.name, search));
            let before = selected.matching;
            for index in 0..service.total {
                if !name_matches && !contains(endpoints.address(index), search) {
                    continue;
                }
                let is_failing = failing.binary_search(&index).is_ok();
                selected.matching += 1;
                selected.matching_failing += usize::from(is_failing);
                let rank = match first {
                    Some(first) if first.contains(endpoints.address(index)) => 0,
                    _ if is_failing => 1,
                    None if failing.is_empty() => 3,
                    _ => 2,
                };
                if ranks[rank].len() < limit {
                    ranks[rank].push((endpoints, index));
                }
            }
            if name_matches || selected.matching > before {
                selected.services.push(service.clone());
                if let Endpoints::Local(view) = endpoints
                    && let waiting @ 1.. = waiting_requests(view)
                {
                    selected.waiting.insert(Arc::clone(&service.name), waiting);
                }
            }
        }
        let (ranked, now) = (ranks.into_iter().flatten().take(limit), Instant::now());
        selected.endpoints = ranked.map(|(endpoints, index)| endpoints.state(index, now)).collect();
        selected
    }
}

impl Endpoints {
    fn address(&self, index: usize) -> &str {
        match self {
            Self::Local(view) => view.address(index),
            Self::Remote(endpoints) => &endpoints[index].address,
        }
    }

    fn state(&self, index: usize, now: Instant) -> SeenBackend {
        match self {
            Self::Local(view) => SeenBackend::new(view.name(), &view.endpoint(index, now)),
            Self::Remote(endpoints) => endpoints[index].clone(),
        }
    }
}
