//! `/v1/backends`: the state of every endpoint on every node.
//!
//! The call works without a quorum. The response reports unresponsive nodes and the number of omitted
//! endpoints. If an endpoint fails on one node, the response includes its state on the other nodes too.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::{Cluster, state::State};
use gogate_config::problem::shown;
use gogate_control::{
    endpoint_use,
    observation::{
        BACKENDS, SELECTED,
        endpoints::{Addresses, AllEndpoints, ENDPOINTS_MAX, SeenBackend, SelectedEndpoints, Selection},
    },
};
use gogate_http::memory::pressure::Relief;
use serde_json::json;
use tokio::sync::Semaphore;

use crate::{
    call::Request,
    context::views::{NodeReports, serialize_blocking},
    error::ApiError,
    resources::common::time::rfc3339,
    response::{self, Response},
};

/// The first storage format version that guarantees that all nodes support filtered endpoint queries.
const ENDPOINT_FILTER_MIN_FORMAT: u8 = 6;

/// The memory for listing one endpoint, and the further memory for each node's report about it.
const BYTES_PER_LISTED_ENDPOINT: usize = 3 << 10;
const BYTES_PER_REPORT: usize = 1 << 10;
const LISTED_ENDPOINTS_MIN: usize = 128;

/// An endpoint, and its state as reported by each node.
struct EndpointReports<'a> {
    backend: &'a SeenBackend,
    nodes: Vec<(&'a String, &'a SeenBackend)>,
}

/// Returns how many endpoints a listing can have in half of the free memory. The steps are coarse, so that concurrent calls still
/// share their result.
fn affordable_endpoints(cluster: &Cluster) -> usize {
    let bytes = BYTES_PER_LISTED_ENDPOINT + cluster.read(|state| state.members().count()) * BYTES_PER_REPORT;
    let count = (Relief::Refuse.bytes_until_needed() / 2 / bytes).max(LISTED_ENDPOINTS_MIN);
    (1 << count.ilog2()).min(ENDPOINTS_MAX)
}

/// `GET /v1/backends`
pub(crate) async fn list(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    /// Bounds concurrent queries, because reads have no rate limit and each query makes every node scan all
    /// its endpoints.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(4);
    let service = query.text("service")?.map(String::from);
    if let Some(name) = service.as_ref().filter(|name| !context.published.services().contains(*name)) {
        let name = shown(name);
        return Err(ApiError::NotFound(format!("there is no service `{name}`: GET /v1/backends lists them")));
    }
    let limit = query.number("limit")?.and_then(|limit| usize::try_from(limit).ok());
    let selection = Selection {
        service,
        search: query.text("search")?.unwrap_or_default().to_lowercase(),
        limit: limit.unwrap_or(usize::MAX).min(affordable_endpoints(&context.cluster)),
        first: Addresses::new(),
    };
    let shared = context.views.backends(&selection);
    let all = shared.get(async {
        let _permit = CONCURRENCY_LIMIT.acquire().await;
        let limit = selection.limit;
        let nodes = query_endpoints_prioritizing_failures(&context.cluster, selection).await;
        serialize_blocking(move || merge_reports(&nodes, limit)).await
    });
    Ok(response::json_text(Bytes::clone(&*all.await)))
}

/// `GET /v1/backends/use`
pub(crate) async fn get_use(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let (Some(service), Some(address)) = (query.text("service")?, query.text("address")?) else {
        return Err(ApiError::Malformed("the parameters `service` and `address` are required".into()));
    };
    Ok(response::json(http::StatusCode::OK, &endpoint_use::query(&context.cluster, &service, &address).await))
}

/// Queries all nodes for their endpoints. If an endpoint fails on one node but was cut from another node's
/// size-limited report, queries again with that endpoint listed first.
async fn query_endpoints_prioritizing_failures(
    cluster: &Cluster,
    mut selection: Selection,
) -> NodeReports<SelectedEndpoints> {
    let nodes = query_nodes(cluster, &selection).await;
    if nodes.reports.iter().all(|(_, report)| report.endpoints.len() == report.matching) {
        return nodes;
    }
    let mut is_complete = true;
    for failing in group_by_endpoint(&nodes, selection.limit).iter().filter(|endpoint| endpoint.is_failing())
    {
        let SeenBackend { service, address, .. } = failing.backend;
        selection.first.entry(Arc::clone(service)).or_default().insert(Arc::clone(address));
        is_complete &= failing.nodes.len() == nodes.reports.len();
    }
    if is_complete { nodes } else { query_nodes(cluster, &selection).await }
}

async fn query_nodes(cluster: &Cluster, selection: &Selection) -> NodeReports<SelectedEndpoints> {
    let view = format!("{SELECTED}{}", json!(selection));
    let mut nodes = NodeReports::query(cluster, &view).await;
    if !nodes.missing.is_empty() && cluster.read(State::format) < ENDPOINT_FILTER_MIN_FORMAT {
        // Request the unfiltered endpoint list from the nodes that did not respond, because they may run an
        // older release without filter support.
        for (name, list) in NodeReports::query(cluster, BACKENDS).await.reports {
            if let Some(index) = nodes.missing.iter().position(|missing| *missing == name) {
                nodes.missing.remove(index);
                nodes.reports.push((name, AllEndpoints::of_list(list).select(selection)));
            }
        }
    }
    nodes
}

/// Groups the nodes' reports by endpoint, with failing endpoints first.
fn group_by_endpoint(nodes: &NodeReports<SelectedEndpoints>, limit: usize) -> Vec<EndpointReports<'_>> {
    let mut all: Vec<EndpointReports<'_>> = Vec::new();
    let mut indexes = HashMap::new();
    for (node, report) in &nodes.reports {
        for backend in &report.endpoints {
            let index = *indexes.entry((&backend.service, &backend.address)).or_insert(all.len());
            if index == all.len() {
                all.push(EndpointReports { backend, nodes: Vec::new() });
            }
            all[index].nodes.push((node, backend));
        }
    }
    all.sort_by_key(|endpoint| !endpoint.is_failing());
    all.truncate(limit);
    all
}

fn merge_reports(nodes: &NodeReports<SelectedEndpoints>, limit: usize) -> api::Backends {
    let mut services: BTreeMap<&Arc<str>, api::Service> = BTreeMap::new();
    for seen in nodes.reports.iter().flat_map(|(_, report)| &report.services) {
        let service = services.entry(&seen.name).or_default();
        service.total = service.total.max(seen.total);
        service.failing = service.failing.max(seen.failing);
        service.routed |= seen.is_routed;
        service.available |= seen.failing < seen.total;
    }
    for (name, waiting) in nodes.reports.iter().flat_map(|(_, report)| &report.waiting) {
        services.entry(name).or_default().waiting += waiting;
    }
    let endpoints = group_by_endpoint(nodes, limit);
    let most = |count: fn(&SelectedEndpoints) -> usize| {
        nodes.reports.iter().map(|(_, report)| count(report)).max().unwrap_or(0)
    };
    let omitted = most(|report| report.matching).saturating_sub(endpoints.len());
    let omitted_failing = most(|report| report.matching_failing).saturating_sub(count_failing(&endpoints));
    for endpoint in endpoints {
        let backend = endpoint.backend;
        services.entry(&backend.service).or_default().endpoints.push(endpoint.to_api_endpoint());
    }
    for (name, service) in &mut services {
        service.name = name.to_string();
        // Recompute the service's endpoint counts from the merged reports, because different nodes may see
        // different endpoints and failures.
        let (up, total) = service.up();
        (service.total, service.failing) = (total, total - up);
    }
    let mut services: Vec<_> = services.into_values().collect();
    services.sort_by_key(|service| (service.failing == 0, service.total == 0));
    api::Backends { services, omitted, omitted_failing, missing: nodes.missing.clone() }
}

fn count_failing(endpoints: &[EndpointReports<'_>]) -> usize {
    endpoints.iter().filter(|endpoint| endpoint.is_failing()).count()
}

impl EndpointReports<'_> {
    fn is_failing(&self) -> bool {
        self.nodes.iter().any(|(_, seen)| seen.is_failing())
    }

    fn to_api_endpoint(&self) -> api::Endpoint {
        let source = match self.backend {
            SeenBackend { is_declared: true, .. } => "static",
            SeenBackend { is_discovered: true, .. } => "discovered",
            _ => "registered",
        };
        let node_state = |(node, seen): &(&String, &SeenBackend)| {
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
        let (address, nodes) =
            (self.backend.address.to_string(), self.nodes.iter().map(node_state).collect());
        api::Endpoint { address, source: source.into(), weight: self.backend.weight, nodes }
    }
}
