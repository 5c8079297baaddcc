//! `GET /stats` and `GET /backends`: the traffic and the endpoints of this node alone.
//!
//! `/stats` is computed from the same counters as `/metrics`, so that the two agree.

use std::{collections::BTreeMap, sync::Arc};

use http::StatusCode;
use serde_json::{Value, json};

use super::metrics::gathered;
use crate::{
    control::admin::{
        call::Request,
        error::ApiError,
        response::{self, Response},
        work::turn,
    },
    proxy::{Backend, Backends},
    telemetry::traffic::{Connections, RequestTotals, Traffic},
};

/// `GET /stats`
pub(crate) async fn stats(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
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

/// `GET /backends`
pub(crate) async fn backends(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let _turn = turn().await;
    let endpoint = |backend: &Backend| {
        serde_json::json!({
            "address": &*backend.address,
            "weight": backend.weight,
            "available": backend.available,
            "health": backend.health,
            "ejected_for_ms": backend.ejected_for.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            "circuit_breaker": backend.breaker,
        })
    };
    let service = |service: &Backends| {
        serde_json::json!({
            "name": &*service.service,
            "endpoints": service.endpoints.iter().map(endpoint).collect::<Vec<_>>(),
        })
    };
    let services: Vec<_> = context.proxy.backends().iter().map(service).collect();
    Ok(response::json(StatusCode::OK, &serde_json::json!({ "node": context.node, "services": services })))
}
