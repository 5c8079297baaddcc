//! `GET /stats` and `GET /backends`: the traffic and the endpoints of this node alone.
//!
//! `/stats` is computed from the same counters as `/metrics`, so that the two agree.

use std::{collections::BTreeMap, sync::Arc};

use gogate_api as api;
use gogate_proxy::{Backend, Backends};
use gogate_telemetry::traffic::{Connections, RequestTotals, Traffic};
use http::StatusCode;

use super::metrics::gather_from_workers;
use crate::{
    call::Request,
    error::ApiError,
    response::{self, Response},
    work::acquire_full_scan_permit,
};

/// `GET /stats`
pub(crate) async fn get_node_stats(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let (traffic, _permit) = gather_from_workers(context.proxy.traffic()).await?;
    Ok(response::json(StatusCode::OK, &node_stats(&context.node, &traffic)))
}

fn node_stats(node: &str, traffic: &Traffic) -> api::NodeStats {
    let mut all = RequestTotals { bytes: traffic.bytes, ..RequestTotals::default() };
    let mut services: BTreeMap<&Arc<str>, (RequestTotals, Vec<_>)> = BTreeMap::new();
    for (service, connections) in &traffic.upstream_connections {
        let bytes = traffic.services.get(service).copied().unwrap_or_default();
        let totals = RequestTotals { connections: *connections, bytes, ..RequestTotals::default() };
        services.insert(service, (totals, Vec::new()));
    }
    // Requests that matched no route have no service, and count only towards the total.
    for (labels, count) in &traffic.requests {
        let service = services.get_mut(&labels.service).map(|(totals, _)| totals);
        for totals in [Some(&mut all), service].into_iter().flatten() {
            *totals.codes.entry(labels.code).or_default() += count;
        }
    }
    for ((_, service), durations) in &traffic.durations {
        let service = services.get_mut(service).map(|(totals, _)| totals);
        for totals in [Some(&mut all), service].into_iter().flatten() {
            totals.durations.add(durations);
        }
    }
    for ((service, address), totals) in &traffic.endpoints {
        if let Some((_, endpoints)) = services.get_mut(service) {
            let (totals, connections) = (to_node_totals(totals), to_pool_stats(totals));
            endpoints.push(api::NodeEndpointStats { address: address.to_string(), totals, connections });
        }
    }
    let services = services.into_iter().map(|(name, (totals, endpoints))| api::NodeServiceStats {
        name: name.to_string(),
        totals: to_node_totals(&totals),
        connections: to_pool_stats(&totals),
        endpoints,
    });
    let clients = |count: fn(&Connections) -> u64| traffic.connections.values().map(count).sum::<u64>();
    let (r#in, out) = (clients(|own| own.stream_bytes_in), clients(|own| own.stream_bytes_out));
    api::NodeStats {
        node: node.into(),
        totals: to_node_totals(&all),
        connections: api::Connections { active: clients(|own| own.active), total: clients(|own| own.total) },
        stream_bytes: api::Bytes { r#in, out },
        services: services.collect(),
    }
}

fn to_pool_stats(totals: &RequestTotals) -> api::Pool {
    api::Pool { active: totals.connections.active, idle: totals.connections.idle }
}

fn to_node_totals(totals: &RequestTotals) -> api::NodeTotals {
    let latency_ms = |share| totals.durations.quantile(share).map(|seconds| (seconds * 1e6).round() / 1e3);
    api::NodeTotals {
        requests: totals.codes.values().sum(),
        codes: totals.codes.iter().map(|(code, count)| (code.to_string(), *count)).collect(),
        bytes: api::Bytes { r#in: totals.bytes.request, out: totals.bytes.response },
        latency_ms: api::NodeLatencies { p50: latency_ms(0.5), p90: latency_ms(0.9), p99: latency_ms(0.99) },
    }
}

/// `GET /backends`
pub(crate) async fn list_node_endpoints(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let _permit = acquire_full_scan_permit().await;
    let endpoint = |backend: &Backend| api::NodeEndpoint {
        address: backend.address.to_string(),
        weight: backend.weight,
        available: backend.available,
        health: backend.health.into(),
        ejected_for_ms: backend.ejected_for.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
        circuit_breaker: backend.breaker.map(String::from),
    };
    let service = |service: &Backends| api::NodeService {
        name: service.service.to_string(),
        endpoints: service.endpoints.iter().map(endpoint).collect(),
    };
    let services = context.proxy.backends().iter().map(service).collect();
    Ok(response::json(StatusCode::OK, &api::NodeBackends { node: context.node.clone(), services }))
}
