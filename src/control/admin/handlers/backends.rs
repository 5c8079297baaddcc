//! `/v1/backends`: every endpoint as every node sees it.
//!
//! Served without a quorum too. Invariants: the response says what it left out, nodes and endpoints; an endpoint that one
//! node sees fail has the word of the others beside it. Neighbours: `observation::endpoints` selects on each node.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use gogate_cluster::{Cluster, state::State};
use serde_json::{Map, Value, json};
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

/// A service by the word of all nodes.
#[derive(Default)]
struct Service<'a> {
    total: usize,
    failing: usize,
    is_routed: bool,
    /// Some node has an endpoint of it that does not fail.
    is_available: bool,
    endpoints: Vec<SeenByAll<'a>>,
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

fn combined(nodes: &Nodes<SelectedEndpoints>, limit: usize) -> Value {
    let mut services: BTreeMap<&Arc<str>, Service<'_>> = BTreeMap::new();
    for seen in nodes.said.iter().flat_map(|(_, said)| &said.services) {
        let service = services.entry(&seen.name).or_default();
        service.total = service.total.max(seen.total);
        service.failing = service.failing.max(seen.failing);
        service.is_routed |= seen.is_routed;
        service.is_available |= seen.failing < seen.total;
    }
    let endpoints = seen_by_all(nodes, limit);
    let most = |count: fn(&SelectedEndpoints) -> usize| {
        nodes.said.iter().map(|(_, said)| count(said)).max().unwrap_or(0)
    };
    let omitted = most(|said| said.matching).saturating_sub(endpoints.len());
    let omitted_failing = most(|said| said.matching_failing).saturating_sub(count_failing(&endpoints));
    for endpoint in endpoints {
        let backend = endpoint.backend;
        services.entry(&backend.service).or_default().endpoints.push(endpoint);
    }
    let mut services: Vec<_> = services.into_iter().collect();
    for (_, service) in &mut services {
        // Nodes may know different ones, and see different ones fail.
        service.total = service.total.max(service.endpoints.len());
        service.failing = service.failing.max(count_failing(&service.endpoints));
    }
    services.sort_by_key(|(_, service)| (service.failing == 0, service.total == 0));
    let service = |(name, service): &(&Arc<str>, Service<'_>)| {
        json!({
            "name": name, "routed": service.is_routed, "available": service.is_available,
            "total": service.total, "failing": service.failing,
            "endpoints": service.endpoints.iter().map(SeenByAll::json).collect::<Vec<_>>(),
        })
    };
    let mut all = json!({ "omitted": omitted, "omitted_failing": omitted_failing, "missing": nodes.missing });
    all["services"] = services.iter().map(service).collect();
    all
}

fn count_failing(endpoints: &[SeenByAll<'_>]) -> usize {
    endpoints.iter().filter(|endpoint| endpoint.is_failing()).count()
}

// === impl SeenByAll ===

impl SeenByAll<'_> {
    fn is_failing(&self) -> bool {
        self.nodes.iter().any(|(_, seen)| seen.is_failing())
    }

    fn json(&self) -> Value {
        let source = match self.backend {
            SeenBackend { is_declared: true, .. } => "static",
            SeenBackend { is_discovered: true, .. } => "discovered",
            _ => "registered",
        };
        let said = |(node, seen): &(&String, &SeenBackend)| {
            let seen = json!({
                "health": seen.health,
                "breaker": seen.breaker.as_deref().map(|phase| phase.replace('-', "_")),
                "ejected": seen.ejected,
                "last_error": seen.last_error,
                "last_error_at": seen.last_error_ms.map(rfc3339),
                "since": seen.since_ms.map(rfc3339),
            });
            ((*node).clone(), seen)
        };
        let nodes: Map<String, Value> = self.nodes.iter().map(said).collect();
        json!({ "address": self.backend.address, "source": source, "weight": self.backend.weight, "nodes": nodes })
    }
}
