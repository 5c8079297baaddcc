//! What each view of `gogate top` lists, made from the responses of the admin API.
//!
//! Neighbours: `state` orders and filters the rows, `draw` finds room for the columns.

use std::collections::{BTreeMap, BTreeSet};

use gogate_api::{
    Backends, Cluster, ClusterNode, Endpoint, EndpointState, FailedRequest, Failures, RouteServiceStats,
    RouteStats, Service, Stats, Totals,
};

use super::row::{
    Cell,
    Column::{self, Number, Text},
    NO_ROUTE, Row, TRAFFIC, View, milliseconds,
};
use crate::cli::output::printable;

/// What was seen of the cluster at one time.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    /// The time of day.
    pub(super) at: String,
    pub(super) stats: Stats,
    pub(super) cluster: Cluster,
    pub(super) backends: Backends,
    /// None: not requested, as no view needed them.
    pub(super) failures: Option<Failures>,
}

pub(super) struct List {
    /// The most important first: what finds no room is left out from the end.
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Row>,
    /// Whether the rows may be put into another order.
    pub(super) is_sortable: bool,
}

// === impl List ===

impl List {
    pub(super) fn new(view: &View, seen: &Snapshot) -> Self {
        let with_traffic = |own: &[Column]| [own, &TRAFFIC].concat();
        let (columns, rows) = match view {
            View::Routes => (with_traffic(&[Text("ROUTE")]), routes(&seen.stats)),
            View::Route(name) => (with_traffic(&[Text("SERVICE")]), route(&seen.stats, name)),
            View::Services => (with_traffic(&[Text("SERVICE"), Number("UP")]), services(seen)),
            View::Service(name) => (with_traffic(&[Text("ENDPOINT"), Text("HEALTH")]), endpoints(seen, name)),
            View::Endpoint { service, address } => {
                let columns = ["NODE", "HEALTH", "BREAKER", "SINCE", "LAST ERROR"].map(Text);
                (columns.into(), opinions(&seen.backends, service, address))
            }
            View::Nodes => {
                let own = [Text("NODE"), Text("STATE"), Number("LAG"), Number("CONFIG"), Number("CONNS")];
                (with_traffic(&own), nodes(seen))
            }
            View::Node(name) => (vec![Text("COUNT"), Number("VALUE")], node(&seen.stats, name)),
            View::Failures => {
                let columns = ["TIME", "CODE", "REASON", "REQUEST", "ROUTE", "NODE"].map(Text);
                (columns.into(), failures(seen.failures.as_ref()))
            }
            View::FailedRequest(failure) => (["FIELD", "VALUE"].map(Text).into(), failure_fields(failure)),
        };
        let is_sortable =
            matches!(view, View::Routes | View::Route(_) | View::Services | View::Service(_) | View::Nodes);
        Self { columns, rows, is_sortable }
    }
}

fn routes(stats: &Stats) -> Vec<Row> {
    let row = |route: &RouteStats| {
        let name = if route.name.is_empty() { NO_ROUTE } else { &route.name };
        let detail = (!route.services.is_empty()).then(|| View::Route(route.name.clone()));
        Row::new(&route.name, [name.into()], detail).traffic(Some(&route.totals))
    };
    stats.routes.iter().map(row).collect()
}

fn route(stats: &Stats, name: &str) -> Vec<Row> {
    let services = stats.routes.iter().filter(|route| route.name == name).flat_map(|route| &route.services);
    let row = |service: &RouteServiceStats| {
        let detail = View::Service(service.name.clone());
        Row::new(&service.name, [service.name.as_str().into()], Some(detail)).traffic(Some(&service.totals))
    };
    services.map(row).collect()
}

/// Those of the document, and those that only have had traffic.
fn services(seen: &Snapshot) -> Vec<Row> {
    let known: BTreeMap<&str, &Service> =
        seen.backends.services.iter().map(|service| (service.name.as_str(), service)).collect();
    let traffic: BTreeMap<&str, &Totals> =
        seen.stats.services.iter().map(|service| (service.name.as_str(), &service.totals)).collect();
    let names: BTreeSet<&str> = known.keys().chain(traffic.keys()).copied().collect();
    let row = |name: &str| {
        let up = known.get(name).map_or_else(Cell::none, |service| {
            let (up, total) = service.up();
            Cell::from(format!("{up}/{total}")).bad(up < total || service.lacks_endpoints())
        });
        let detail = View::Service(name.to_owned());
        Row::new(name, [name.into(), up], Some(detail)).traffic(traffic.get(name).copied())
    };
    names.into_iter().filter(|name| !name.is_empty()).map(row).collect()
}

/// Those that there are, and those that have had traffic and are gone.
fn endpoints(seen: &Snapshot, service: &str) -> Vec<Row> {
    let services = seen.backends.services.iter().filter(|known| known.name == service);
    let states: BTreeMap<&str, &Endpoint> = services
        .flat_map(|service| &service.endpoints)
        .map(|endpoint| (endpoint.address.as_str(), endpoint))
        .collect();
    let services = seen.stats.services.iter().filter(|known| known.name == service);
    let traffic: BTreeMap<&str, &Totals> = services
        .flat_map(|service| &service.endpoints)
        .map(|endpoint| (endpoint.address.as_str(), &endpoint.totals))
        .collect();
    let addresses: BTreeSet<&str> = states.keys().chain(traffic.keys()).copied().collect();
    let absent = if omitted(&seen.backends, service) > 0 { "not listed" } else { "gone" };
    let row = |address: &str| {
        let health = states.get(address).map_or_else(|| absent.into(), |endpoint| health(endpoint));
        let detail = View::Endpoint { service: service.to_owned(), address: address.to_owned() };
        let detail = states.contains_key(address).then_some(detail);
        Row::new(address, [address.into(), health], detail).traffic(traffic.get(address).copied())
    };
    addresses.into_iter().map(row).collect()
}

/// Endpoints of a service that the node has left out of its list.
pub(super) fn omitted(backends: &Backends, name: &str) -> usize {
    let services = backends.services.iter().filter(|service| service.name == name);
    services.map(|service| service.up().1 - service.endpoints.len()).sum()
}

/// The worst state of an endpoint, and which nodes see it if not all do.
fn health(endpoint: &Endpoint) -> Cell {
    let opinions = endpoint.state_groups();
    let Some(worst) = opinions.first() else { return Cell::none() };
    let mut text = worst.state.health();
    if let Some(breaker) = worst.state.breaker.as_ref().filter(|_| worst.state.is_breaker_open()) {
        text = format!("breaker {breaker}");
    }
    if opinions.len() > 1 {
        text = format!("{}: {text}", worst.nodes.join(","));
    }
    Cell::from(text).bad(worst.state.is_failing())
}

fn opinions(backends: &Backends, service: &str, address: &str) -> Vec<Row> {
    let endpoints =
        backends.services.iter().filter(|known| known.name == service).flat_map(|service| &service.endpoints);
    let row = |(node, state): (&String, &EndpointState)| {
        let breaker = Cell::from(&state.breaker).bad(state.is_breaker_open());
        let health = Cell::from(state.health()).bad(state.health == "unhealthy" || state.ejected);
        let cells =
            [node.as_str().into(), health, breaker, (&state.since).into(), (&state.last_error).into()];
        Row::new(node, cells, None)
    };
    endpoints.filter(|endpoint| endpoint.address == address).flat_map(|one| &one.nodes).map(row).collect()
}

fn nodes(seen: &Snapshot) -> Vec<Row> {
    let row = |node: &ClusterNode| {
        let mut state = node.state.clone();
        let is_bad = is_lost(node, seen);
        if is_bad {
            state = "no response".into();
        } else if node.draining {
            state.push_str(", draining");
        }
        let stats = seen.stats.nodes.iter().find(|stats| stats.name == node.name);
        let connections = stats.map(|stats| stats.connections.active);
        let numbers = [node.lag, node.config_version, connections];
        let numbers = numbers.map(|number| Cell::from(&number.map(|number| number.to_string())));
        let cells = [node.name.as_str().into(), Cell::from(state).bad(is_bad)].into_iter().chain(numbers);
        let detail = stats.map(|_| View::Node(node.name.clone()));
        Row::new(&node.name, cells, detail).traffic(stats.map(|stats| &stats.totals))
    };
    seen.cluster.nodes.iter().map(row).collect()
}

/// Whether a node does not respond to the others.
pub(super) fn is_lost(node: &ClusterNode, seen: &Snapshot) -> bool {
    node.state == "unreachable" || seen.stats.missing.contains(&node.name)
}

fn node(stats: &Stats, name: &str) -> Vec<Row> {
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

fn failures(failures: Option<&Failures>) -> Vec<Row> {
    let row = |failure: &FailedRequest| {
        // The filter finds what stands in here, too.
        let (request_id, endpoint) = (&failure.request_id, failure.endpoint.as_deref().unwrap_or("-"));
        let id = format!("{} {} {request_id} {endpoint}", failure.node, failure.at);
        let request = [&failure.method, &failure.path].map(|part| part.as_deref().unwrap_or("-")).join(" ");
        // Of 2026-12-20T22:01:02.123Z the time of day.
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

/// Characters of a value in one line: a longer one takes several.
const VALUE_CHARS: usize = 60;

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
        ("duration", failure.duration_ms.map(milliseconds)),
        ("client", Some(failure.client.clone())),
        ("node", Some(failure.node.clone())),
        ("request id", Some(failure.request_id.clone())),
    ];
    let mut rows = Vec::new();
    for (name, value) in fields {
        let Some(value) = value else { continue };
        let characters: Vec<char> = printable(&value).chars().collect();
        for (place, line) in characters.chunks(VALUE_CHARS).enumerate() {
            let name = if place == 0 { name } else { "" };
            let cells = [name.into(), line.iter().collect::<String>().into()];
            rows.push(Row::new(&format!("{name} {place}"), cells, None));
        }
    }
    rows
}
