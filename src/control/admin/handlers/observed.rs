//! `/v1/stats` and `/v1/failures`: what the nodes of the cluster see, put together.
//!
//! Served without a quorum too. Invariant: who did not respond is named. Neighbour: `views` asks the nodes.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use gogate_api as api;
use http::StatusCode;

use crate::{
    control::{
        admin::{
            call::Request,
            error::ApiError,
            response::{self, Response},
            time::rfc3339,
            views::{Nodes, beside},
        },
        observation::{BudgetRefusals, Flow, NodeTraffic, TRAFFIC},
    },
    telemetry::failures::FailedRequest,
};

/// Failed requests that are told unless the caller wants fewer.
const FAILURES_MAX: usize = 1000;

/// Keys of a budget that are told: those that it refused most.
const KEYS_MAX: usize = 5;

/// A service's requests, and those of its endpoints.
#[derive(Default)]
struct ServiceFlows {
    flow: Flow,
    retries: BTreeMap<String, u64>,
    endpoints: BTreeMap<Arc<str>, Flow>,
}

/// The requests of a route, and how they divide among its services.
#[derive(Default)]
struct RouteFlows<'a> {
    flow: Flow,
    services: BTreeMap<&'a Arc<str>, Flow>,
}

/// What a budget decided, a second.
#[derive(Default)]
struct BudgetFlows {
    admitted_rate: f64,
    refused_rate: f64,
    refusals: BudgetRefusals,
}

/// `GET /v1/stats`
pub(crate) async fn stats(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let all = context.views.traffic.get(async {
        let nodes = Nodes::ask(&context.cluster, TRAFFIC).await;
        beside(move || traffic_of(&nodes)).await
    });
    Ok(response::json_text(Bytes::clone(&*all.await)))
}

fn traffic_of(nodes: &Nodes<NodeTraffic>) -> api::Stats {
    let mut routes: BTreeMap<&Arc<str>, RouteFlows<'_>> = BTreeMap::new();
    let mut services: BTreeMap<&Arc<str>, ServiceFlows> = BTreeMap::new();
    let mut budgets: BTreeMap<&Arc<str>, BudgetFlows> = BTreeMap::new();
    for (_, said) in &nodes.said {
        for (route, service, flow) in &said.routes {
            let all = routes.entry(route).or_default();
            all.flow.add(flow);
            if !service.is_empty() {
                all.services.entry(service).or_default().add(flow);
                services.entry(service).or_default().flow.add(flow);
            }
        }
        for (service, address, flow) in &said.endpoints {
            let own = services.entry(service).or_default();
            own.endpoints.entry(Arc::clone(address)).or_default().add(flow);
        }
        for (service, reason, count) in &said.retries {
            *services.entry(service).or_default().retries.entry(reason.clone()).or_default() += count;
        }
        for (budget, admitted, refused) in &said.budgets {
            let sum = budgets.entry(budget).or_default();
            sum.admitted_rate += admitted;
            sum.refused_rate += refused;
        }
        for (budget, refusals) in &said.refusals {
            let sum = &mut budgets.entry(budget).or_default().refusals;
            sum.tolerated_rate += refusals.tolerated_rate;
            sum.tolerated += refusals.tolerated;
            for (key, count) in &refusals.keys {
                *sum.keys.entry(Arc::clone(key)).or_default() += count;
            }
        }
    }
    let node = |(name, said): &(String, NodeTraffic)| api::MemberStats {
        name: name.clone(),
        totals: totals(&said.all),
        connections: api::Connections { active: said.connections_active, total: said.connections_total },
        rejections: said.rejections.clone(),
    };
    let route = |(name, all): (&Arc<str>, RouteFlows<'_>)| {
        let services = all
            .services
            .iter()
            .map(|(name, flow)| api::RouteServiceStats { name: name.to_string(), totals: totals(flow) });
        api::RouteStats { name: name.to_string(), totals: totals(&all.flow), services: services.collect() }
    };
    let service = |(name, ServiceFlows { flow, retries, endpoints }): (&Arc<str>, ServiceFlows)| {
        let endpoints = endpoints
            .iter()
            .map(|(address, flow)| api::EndpointStats { address: address.to_string(), totals: totals(flow) })
            .collect();
        api::ServiceStats { name: name.to_string(), totals: totals(&flow), retries, endpoints }
    };
    api::Stats {
        window_ms: nodes.said.iter().map(|(_, said)| said.window_ms).max().unwrap_or(0),
        nodes: nodes.said.iter().map(node).collect(),
        routes: routes.into_iter().map(route).collect(),
        services: services.into_iter().map(service).collect(),
        budgets: budgets.into_iter().map(budget).collect(),
        omitted_routes: nodes.said.iter().map(|(_, said)| said.omitted_routes).max().unwrap_or(0),
        missing: nodes.missing.clone(),
    }
}

fn budget((name, flows): (&Arc<str>, BudgetFlows)) -> api::BudgetStats {
    let BudgetFlows { admitted_rate, refused_rate, refusals } = flows;
    let mut keys: Vec<_> = refusals.keys.into_iter().collect();
    keys.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let keys = keys.into_iter().map(|(key, refused)| api::RefusedKey { key: key.to_string(), refused });
    api::BudgetStats {
        name: name.to_string(),
        admitted_rate: rounded(admitted_rate),
        refused_rate: rounded(refused_rate),
        tolerated_rate: rounded(refusals.tolerated_rate),
        tolerated: refusals.tolerated,
        top_keys: keys.take(KEYS_MAX).collect(),
    }
}

fn totals(flow: &Flow) -> api::Totals {
    let latency_ms = |share| flow.durations.quantile(share).map(|seconds| rounded(seconds * 1e3));
    api::Totals {
        requests: flow.requests(),
        rate: rounded(flow.rate),
        error_rate: rounded(flow.error_rate),
        codes: flow.codes.iter().map(|(code, count)| (code.to_string(), *count)).collect(),
        latency_ms: api::Latencies { p50: latency_ms(0.5), p95: latency_ms(0.95), p99: latency_ms(0.99) },
    }
}

/// To a thousandth: more digits would only look exact.
pub(crate) fn rounded(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

/// `GET /v1/failures`
pub(crate) async fn failures(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let (route, service) = (query.get("route")?, query.get("service")?);
    let (node, reason, id) = (query.text("node")?, query.text("reason")?, query.text("id")?);
    let (status, limit) = (query.number("status")?, query.number("limit")?);
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(FAILURES_MAX);
    let nodes = context.views.failures(&context.cluster).await;
    let is_asked_for = |name: &str, request: &FailedRequest| {
        let is = |wanted: &Option<std::borrow::Cow<'_, str>>, own: &str| {
            wanted.as_deref().is_none_or(|wanted| wanted == own)
        };
        is(&node, name)
            && is(&route, &request.route)
            && is(&service, &request.service)
            && is(&reason, &request.reason)
            && is(&id, &request.request_id)
            && status.is_none_or(|status| status == u64::from(request.status))
    };
    let all = nodes.said.iter().flat_map(|(name, said)| said.iter().map(move |request| (name, request)));
    let mut found: Vec<_> = all.filter(|(name, request)| is_asked_for(name, request)).collect();
    found.sort_by_key(|(_, request)| std::cmp::Reverse(request.at_ms));
    found.truncate(limit.min(FAILURES_MAX));
    let known = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let describe = |(node, request): (&String, &FailedRequest)| api::FailedRequest {
        at: rfc3339(request.at_ms),
        node: node.clone(),
        request_id: request.request_id.clone(),
        client: request.client.clone(),
        status: request.status,
        reason: request.reason.clone(),
        method: known(&request.method),
        host: known(&request.host),
        path: known(&request.path),
        route: known(&request.route),
        service: known(&request.service),
        endpoint: known(&request.endpoint),
        duration_ms: Some(rounded(request.duration_ms)),
    };
    let failures = found.into_iter().map(describe).collect();
    Ok(response::json(StatusCode::OK, &api::Failures { failures, missing: nodes.missing.clone() }))
}
