//! `GET /stats`: what this node's proxy has done, for people and scripts without a Prometheus.
//!
//! Invariant: made of what `/metrics` is made of, so that the two agree. Neighbours: `health` has the workers asked,
//! `telemetry::metrics` knows what they count.

use std::{collections::BTreeMap, sync::Arc};

use http::StatusCode;
use serde_json::{Value, json};

use super::{
    call::Request,
    error::ApiError,
    health::gathered,
    response::{self, Response},
};
use crate::telemetry::traffic::{Connections, RequestTotals, Traffic};

/// `GET /stats`
pub(super) async fn stats(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let (traffic, _turn) = gathered(context.proxy.traffic()).await?;
    Ok(response::json(StatusCode::OK, &shown(&context.node, &traffic)))
}

fn shown(node: &str, traffic: &Traffic) -> Value {
    let mut all = RequestTotals { bytes: traffic.bytes, ..RequestTotals::default() };
    let mut services: BTreeMap<&Arc<str>, (RequestTotals, Vec<Value>)> = BTreeMap::new();
    for (service, connections) in &traffic.upstream_connections {
        let bytes = traffic.services.get(service).copied().unwrap_or_default();
        let totals = RequestTotals { connections: *connections, bytes, ..RequestTotals::default() };
        services.insert(service, (totals, Vec::new()));
    }
    // What no route took has no service.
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
            endpoints.push(named("address", address, totals));
        }
    }
    let services = services.into_iter().map(|(name, (totals, endpoints))| {
        let mut service = named("name", name, &totals);
        service["endpoints"] = endpoints.into();
        service
    });
    let services: Vec<Value> = services.collect();
    let clients = |count: fn(&Connections) -> u64| traffic.connections.values().map(count).sum::<u64>();
    let mut stats = named("node", node, &all);
    stats["connections"] = json!({ "active": clients(|own| own.active), "total": clients(|own| own.total) });
    stats["stream_bytes"] =
        json!({ "in": clients(|own| own.stream_bytes_in), "out": clients(|own| own.stream_bytes_out) });
    stats["services"] = services.into();
    stats
}

fn named(key: &str, name: &str, totals: &RequestTotals) -> Value {
    let latency_ms = |share| totals.durations.quantile(share).map(|seconds| (seconds * 1e6).round() / 1e3);
    json!({
        key: name,
        "requests": totals.codes.values().sum::<u64>(),
        "codes": totals.codes,
        "bytes": { "in": totals.bytes.request, "out": totals.bytes.response },
        "latency_ms": { "p50": latency_ms(0.5), "p90": latency_ms(0.9), "p99": latency_ms(0.99) },
        "connections": { "active": totals.connections.active, "idle": totals.connections.idle },
    })
}
