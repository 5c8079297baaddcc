//! Builds the columns and rows of each `gogate top` view from admin API responses.

use std::collections::{BTreeMap, BTreeSet};

use gogate_api::{
    Backends, Cluster, ClusterNode, Endpoint, EndpointState, FailedRequest, Failures, Rollouts,
    RouteServiceStats, RouteStats, Service, Stats, Totals,
};

use super::row::{
    Cell,
    Column::{self, Number, Text},
    NO_ROUTE_LABEL, Row, TRAFFIC_COLUMNS, View, format_milliseconds,
};
use crate::cli::output::printable;

/// The admin API responses from one refresh.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    /// The time of day of the refresh, in UTC.
    pub(super) at: String,
    pub(super) stats: Stats,
    pub(super) cluster: Cluster,
    pub(super) backends: Backends,
    pub(super) rollouts: Rollouts,
    /// Recent failed requests, or `None` if the current view did not need them.
    pub(super) failures: Option<Failures>,
}

pub(super) struct List {
    /// The columns in order of importance, because a narrow terminal drops the last columns.
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Row>,
    /// Whether the user's sort order applies to these rows.
    pub(super) is_sortable: bool,
}

impl List {
    pub(super) fn new(view: &View, snapshot: &Snapshot) -> Self {
        let with_traffic = |own: &[Column]| [own, &TRAFFIC_COLUMNS].concat();
        let (columns, rows) = match view {
            View::Routes => (with_traffic(&[Text("ROUTE")]), route_rows(&snapshot.stats)),
            View::Route(name) => (with_traffic(&[Text("SERVICE")]), route_detail_rows(&snapshot.stats, name)),
            View::Services => (with_traffic(&[Text("SERVICE"), Number("UP")]), service_rows(snapshot)),
            View::Service(name) => {
                (with_traffic(&[Text("ENDPOINT"), Text("HEALTH")]), endpoint_rows(snapshot, name))
            }
            View::Endpoint { service, address } => {
                let columns = ["NODE", "HEALTH", "BREAKER", "SINCE", "LAST ERROR"].map(Text);
                (columns.into(), endpoint_states_by_node(&snapshot.backends, service, address))
            }
            View::Nodes => {
                let own = [Text("NODE"), Text("STATE"), Number("LAG"), Number("CONFIG"), Number("CONNS")];
                (with_traffic(&own), node_rows(snapshot))
            }
            View::Node(name) => {
                (vec![Text("COUNT"), Number("VALUE")], node_detail_rows(&snapshot.stats, name))
            }
            View::Failures => {
                let columns = ["TIME", "CODE", "REASON", "REQUEST", "ROUTE", "NODE"].map(Text);
                (columns.into(), failure_rows(snapshot.failures.as_ref()))
            }
            View::FailedRequest(failure) => (["FIELD", "VALUE"].map(Text).into(), failure_fields(failure)),
        };
        let is_sortable =
            matches!(view, View::Routes | View::Route(_) | View::Services | View::Service(_) | View::Nodes);
        Self { columns, rows, is_sortable }
    }
}

fn route_rows(stats: &Stats) -> Vec<Row> {
    let row = |route: &RouteStats| {
        let name = if route.name.is_empty() { NO_ROUTE_LABEL } else { &route.name };
        let detail = (!route.services.is_empty()).then(|| View::Route(route.name.clone()));
        Row::new(&route.name, [name.into()], detail).with_traffic_cells(Some(&route.totals))
    };
    stats.routes.iter().map(row).collect()
}

fn route_detail_rows(stats: &Stats, name: &str) -> Vec<Row> {
    let services = stats.routes.iter().filter(|route| route.name == name).flat_map(|route| &route.services);
    let row = |service: &RouteServiceStats| {
        let detail = View::Service(service.name.clone());
        Row::new(&service.name, [service.name.as_str().into()], Some(detail))
            .with_traffic_cells(Some(&service.totals))
    };
    services.map(row).collect()
}

/// Returns a row for each service that is configured or appears in the traffic statistics.
fn service_rows(snapshot: &Snapshot) -> Vec<Row> {
    let known: BTreeMap<&str, &Service> =
        snapshot.backends.services.iter().map(|service| (service.name.as_str(), service)).collect();
    let traffic: BTreeMap<&str, &Totals> =
        snapshot.stats.services.iter().map(|service| (service.name.as_str(), &service.totals)).collect();
    let names: BTreeSet<&str> = known.keys().chain(traffic.keys()).copied().collect();
    let row = |name: &str| {
        let up = known.get(name).map_or_else(Cell::dash, |service| {
            let (up, total) = service.up();
            Cell::from(format!("{up}/{total}")).highlighted_if(up < total || service.lacks_endpoints())
        });
        let detail = View::Service(name.to_owned());
        Row::new(name, [name.into(), up], Some(detail)).with_traffic_cells(traffic.get(name).copied())
    };
    names.into_iter().filter(|name| !name.is_empty()).map(row).collect()
}

/// Returns a row for each endpoint of `service`, including removed endpoints that still have statistics.
fn endpoint_rows(snapshot: &Snapshot, service: &str) -> Vec<Row> {
    let services = snapshot.backends.services.iter().filter(|known| known.name == service);
    let states: BTreeMap<&str, &Endpoint> = services
        .flat_map(|service| &service.endpoints)
        .map(|endpoint| (endpoint.address.as_str(), endpoint))
        .collect();
    let services = snapshot.stats.services.iter().filter(|known| known.name == service);
    let traffic: BTreeMap<&str, &Totals> = services
        .flat_map(|service| &service.endpoints)
        .map(|endpoint| (endpoint.address.as_str(), &endpoint.totals))
        .collect();
    let addresses: BTreeSet<&str> = states.keys().chain(traffic.keys()).copied().collect();
    let absent = if omitted_endpoint_count(&snapshot.backends, service) > 0 { "not listed" } else { "gone" };
    let row = |address: &str| {
        let health = states.get(address).map_or_else(|| absent.into(), |endpoint| health_cell(endpoint));
        let detail = View::Endpoint { service: service.to_owned(), address: address.to_owned() };
        let detail = states.contains_key(address).then_some(detail);
        Row::new(address, [address.into(), health], detail).with_traffic_cells(traffic.get(address).copied())
    };
    addresses.into_iter().map(row).collect()
}

/// Returns how many endpoints of a service were omitted from a truncated API response.
pub(super) fn omitted_endpoint_count(backends: &Backends, name: &str) -> usize {
    let services = backends.services.iter().filter(|service| service.name == name);
    services.map(|service| service.up().1 - service.endpoints.len()).sum()
}

/// Formats the worst reported state of an endpoint. If the nodes disagree, names those that report that
/// state.
fn health_cell(endpoint: &Endpoint) -> Cell {
    let groups = endpoint.state_groups();
    let Some(worst) = groups.first() else { return Cell::dash() };
    let mut text = worst.state.health();
    if let Some(breaker) = worst.state.breaker.as_ref().filter(|_| worst.state.is_breaker_open()) {
        text = format!("breaker {breaker}");
    }
    if groups.len() > 1 {
        text = format!("{}: {text}", worst.nodes.join(","));
    }
    Cell::from(text).highlighted_if(worst.state.is_failing())
}

fn endpoint_states_by_node(backends: &Backends, service: &str, address: &str) -> Vec<Row> {
    let endpoints =
        backends.services.iter().filter(|known| known.name == service).flat_map(|service| &service.endpoints);
    let row = |(node, state): (&String, &EndpointState)| {
        let breaker = Cell::from(&state.breaker).highlighted_if(state.is_breaker_open());
        let health = Cell::from(state.health()).highlighted_if(state.health == "unhealthy" || state.ejected);
        let cells =
            [node.as_str().into(), health, breaker, (&state.since).into(), (&state.last_error).into()];
        Row::new(node, cells, None)
    };
    endpoints.filter(|endpoint| endpoint.address == address).flat_map(|one| &one.nodes).map(row).collect()
}

fn node_rows(snapshot: &Snapshot) -> Vec<Row> {
    let row = |node: &ClusterNode| {
        let mut state = node.state.clone();
        let is_bad = is_unreachable(node, snapshot);
        if is_bad {
            state = "no response".into();
        } else if node.draining {
            state.push_str(", draining");
        }
        let stats = snapshot.stats.nodes.iter().find(|stats| stats.name == node.name);
        let connections = stats.map(|stats| stats.connections.active);
        let numbers = [node.lag, node.config_version, connections];
        let numbers = numbers.map(|number| Cell::from(&number.map(|number| number.to_string())));
        let cells =
            [node.name.as_str().into(), Cell::from(state).highlighted_if(is_bad)].into_iter().chain(numbers);
        let detail = stats.map(|_| View::Node(node.name.clone()));
        Row::new(&node.name, cells, detail).with_traffic_cells(stats.map(|stats| &stats.totals))
    };
    snapshot.cluster.nodes.iter().map(row).collect()
}

pub(super) fn is_unreachable(node: &ClusterNode, snapshot: &Snapshot) -> bool {
    node.state == "unreachable" || snapshot.stats.missing.contains(&node.name)
}

fn node_detail_rows(stats: &Stats, name: &str) -> Vec<Row> {
    let Some(node) = stats.nodes.iter().find(|node| node.name == name) else { return Vec::new() };
    let row = |what: String, value: u64| {
        let cells = [what.as_str().into(), value.to_string().into()];
        Row::new(&what, cells, None)
    };
    let mut rows = vec![
        row("connections now".into(), node.connections.active),
        row("connections since the start".into(), node.connections.total),
        row("requests since the start".into(), node.totals.requests),
    ];
    rows.extend(node.totals.codes.iter().map(|(code, count)| row(format!("responses with {code}"), *count)));
    rows.extend(
        node.rejections.iter().map(|(reason, count)| row(format!("refused or failed: {reason}"), *count)),
    );
    rows
}

fn failure_rows(failures: Option<&Failures>) -> Vec<Row> {
    let row = |failure: &FailedRequest| {
        // Include the request id and endpoint in the row id, because the filter also searches row ids.
        let (request_id, endpoint) = (&failure.request_id, failure.endpoint.as_deref().unwrap_or("-"));
        let id = format!("{} {} {request_id} {endpoint}", failure.node, failure.at);
        let request = [&failure.method, &failure.path].map(|part| part.as_deref().unwrap_or("-")).join(" ");
        // Extract the time of day from a timestamp such as 2026-12-20T22:01:02.123Z.
        let time = failure.at.get(11..19).unwrap_or(&failure.at);
        let cells = [
            time.into(),
            failure.status.to_string().into(),
            failure.reason.as_str().into(),
            request.into(),
            (&failure.route).into(),
            failure.node.as_str().into(),
        ];
        Row::new(&id, cells, Some(View::FailedRequest(Box::new(failure.clone()))))
    };
    failures.into_iter().flat_map(|failures| &failures.failures).map(row).collect()
}

/// Number of characters after which a field value wraps to the next row.
const VALUE_WRAP_WIDTH: usize = 60;

fn failure_fields(failure: &FailedRequest) -> Vec<Row> {
    let fields = [
        ("time", Some(failure.at.clone())),
        ("status", Some(failure.status.to_string())),
        ("reason", Some(failure.reason.clone())),
        ("method", failure.method.clone()),
        ("host", failure.host.clone()),
        ("path", failure.path.clone()),
        ("route", failure.route.clone()),
        ("service", failure.service.clone()),
        ("endpoint", failure.endpoint.clone()),
        ("duration", failure.duration_ms.map(format_milliseconds)),
        ("client", Some(failure.client.clone())),
        ("node", Some(failure.node.clone())),
        ("request id", Some(failure.request_id.clone())),
    ];
    let mut rows = Vec::new();
    for (name, value) in fields {
        let Some(value) = value else { continue };
        let characters: Vec<char> = printable(&value).chars().collect();
        for (index, line) in characters.chunks(VALUE_WRAP_WIDTH).enumerate() {
            let name = if index == 0 { name } else { "" };
            let cells = [name.into(), line.iter().collect::<String>().into()];
            rows.push(Row::new(&format!("{name} {index}"), cells, None));
        }
    }
    rows
}
