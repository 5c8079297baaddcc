//! `/v1/backends`: every endpoint as every node sees it.
//!
//! Served without a quorum too. Invariants: the response says what it left out, nodes and endpoints; an endpoint that one
//! node sees fail has the word of the others beside it. Neighbours: `observation::endpoints` selects on each node.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::{Cluster, state::State};
use serde_json::json;
use tokio::sync::Semaphore;

use crate::{
    config::problem::shown,
    control::{
        admin::{
            call::Request,
            error::ApiError,
            response::{self, Response},
            time::rfc3339,
            views::{Nodes, beside},
        },
        observation::{
            BACKENDS, SELECTED,
            endpoints::{Addresses, AllEndpoints, ENDPOINTS_MAX, SeenBackend, SelectedEndpoints, Selection},
        },
    },
};

/// In a cluster of this format, every node can select its endpoints.
const SELECTS_SINCE: u8 = 6;

/// An endpoint, and what each node says of it.
struct SeenByAll<'a> {
    backend: &'a SeenBackend,
    nodes: Vec<(&'a String, &'a SeenBackend)>,
}

/// `GET /v1/backends`
pub(crate) async fn list(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    /// Reads are not counted, and each of these makes every node look at all its endpoints.
    static TURNS: Semaphore = Semaphore::const_new(4);
    let service = query.text("service")?.map(String::from);
    if let Some(name) = service.as_ref().filter(|name| !context.published.services().contains(*name)) {
        let name = shown(name);
        return Err(ApiError::NotFound(format!("there is no service `{name}`: GET /v1/backends lists them")));
    }
    let limit = query.number("limit")?.and_then(|limit| usize::try_from(limit).ok());
    let selection = Selection {
        service,
        search: query.text("search")?.unwrap_or_default().to_lowercase(),
        limit: limit.map_or(ENDPOINTS_MAX, |limit| limit.min(ENDPOINTS_MAX)),
        first: Addresses::new(),
    };
    let shared = context.views.backends(&selection);
    let all = shared.get(async {
        let _turn = TURNS.acquire().await;
        let limit = selection.limit;
        let nodes = ask_for_the_same(&context.cluster, selection).await;
        beside(move || combined(&nodes, limit)).await
    });
    Ok(response::json_text(Bytes::clone(&*all.await)))
}

/// Asks a second time if a node has left out, as healthy, what another one sees fail.
async fn ask_for_the_same(cluster: &Cluster, mut selection: Selection) -> Nodes<SelectedEndpoints> {
    let nodes = ask(cluster, &selection).await;
    if nodes.said.iter().all(|(_, said)| said.endpoints.len() == said.matching) {
        return nodes;
    }
    let mut is_complete = true;
    for failing in seen_by_all(&nodes, selection.limit).iter().filter(|endpoint| endpoint.is_failing()) {
        let SeenBackend { service, address, .. } = failing.backend;
        selection.first.entry(Arc::clone(service)).or_default().insert(Arc::clone(address));
        is_complete &= failing.nodes.len() == nodes.said.len();
    }
    if is_complete { nodes } else { ask(cluster, &selection).await }
}

async fn ask(cluster: &Cluster, selection: &Selection) -> Nodes<SelectedEndpoints> {
    let view = format!("{SELECTED}{}", json!(selection));
    let mut nodes = Nodes::ask(cluster, &view).await;
    if !nodes.missing.is_empty() && cluster.read(State::format) < SELECTS_SINCE {
        // They may be of an older release, which has only the whole list.
        for (name, list) in Nodes::ask(cluster, BACKENDS).await.said {
            if let Some(place) = nodes.missing.iter().position(|missing| *missing == name) {
                nodes.missing.remove(place);
                nodes.said.push((name, AllEndpoints::of_list(list).select(selection)));
            }
        }
    }
    nodes
}

/// The endpoints that some node tells of, failing ones first.
fn seen_by_all(nodes: &Nodes<SelectedEndpoints>, limit: usize) -> Vec<SeenByAll<'_>> {
    let mut all: Vec<SeenByAll<'_>> = Vec::new();
    let mut places = HashMap::new();
    for (node, said) in &nodes.said {
        for backend in &said.endpoints {
            let place = *places.entry((&backend.service, &backend.address)).or_insert(all.len());
            if place == all.len() {
                all.push(SeenByAll { backend, nodes: Vec::new() });
            }
            all[place].nodes.push((node, backend));
        }
    }
    all.sort_by_key(|endpoint| !endpoint.is_failing());
    all.truncate(limit);
    all
}

fn combined(nodes: &Nodes<SelectedEndpoints>, limit: usize) -> api::Backends {
    let mut services: BTreeMap<&Arc<str>, api::Service> = BTreeMap::new();
    for seen in nodes.said.iter().flat_map(|(_, said)| &said.services) {
        let service = services.entry(&seen.name).or_default();
        service.total = service.total.max(seen.total);
        service.failing = service.failing.max(seen.failing);
        service.routed |= seen.is_routed;
        service.available |= seen.failing < seen.total;
    }
    let endpoints = seen_by_all(nodes, limit);
    let most = |count: fn(&SelectedEndpoints) -> usize| {
        nodes.said.iter().map(|(_, said)| count(said)).max().unwrap_or(0)
    };
    let omitted = most(|said| said.matching).saturating_sub(endpoints.len());
    let omitted_failing = most(|said| said.matching_failing).saturating_sub(count_failing(&endpoints));
    for endpoint in endpoints {
        let backend = endpoint.backend;
        services.entry(&backend.service).or_default().endpoints.push(endpoint.describe());
    }
    for (name, service) in &mut services {
        service.name = name.to_string();
        // Together, the nodes may report more endpoints and more failures than any single node.
        let (up, total) = service.up();
        (service.total, service.failing) = (total, total - up);
    }
    let mut services: Vec<_> = services.into_values().collect();
    services.sort_by_key(|service| (service.failing == 0, service.total == 0));
    api::Backends { services, omitted, omitted_failing, missing: nodes.missing.clone() }
}

fn count_failing(endpoints: &[SeenByAll<'_>]) -> usize {
    endpoints.iter().filter(|endpoint| endpoint.is_failing()).count()
}

// === impl SeenByAll ===

impl SeenByAll<'_> {
    fn is_failing(&self) -> bool {
        self.nodes.iter().any(|(_, seen)| seen.is_failing())
    }

    fn describe(&self) -> api::Endpoint {
        let source = match self.backend {
            SeenBackend { is_declared: true, .. } => "static",
            SeenBackend { is_discovered: true, .. } => "discovered",
            _ => "registered",
        };
        let said = |(node, seen): &(&String, &SeenBackend)| {
            let seen = api::EndpointState {
                health: seen.health.clone(),
                breaker: seen.breaker.as_deref().map(|phase| phase.replace('-', "_")),
                ejected: seen.ejected,
                last_error: seen.last_error.clone(),
                last_error_at: seen.last_error_ms.map(rfc3339),
                since: seen.since_ms.map(rfc3339),
            };
            ((*node).clone(), seen)
        };
        let (address, nodes) = (self.backend.address.to_string(), self.nodes.iter().map(said).collect());
        api::Endpoint { address, source: source.into(), weight: self.backend.weight, nodes }
    }
}
