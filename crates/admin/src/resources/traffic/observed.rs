//! `/v1/stats` and `/v1/failures`: traffic and failed requests, aggregated over all nodes.
//!
//! Both calls work without a quorum, and name the nodes that did not respond.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use gogate_api as api;
use gogate_config::document::declared_name;
use gogate_control::observation::{BudgetRefusals, NodeTraffic, RequestStatistics, TRAFFIC};
use gogate_telemetry::failures::FailedRequest;
use http::StatusCode;

use crate::{
    call::Request,
    context::views::{NodeReports, serialize_blocking},
    error::ApiError,
    resources::common::time::rfc3339,
    response::{self, Response},
};

/// Default and maximum number of failed requests in a response.
const LISTED_FAILED_REQUESTS_MAX: usize = 1000;

/// Maximum number of client keys reported for each rate limit. The keys with the most rejected requests are
/// chosen.
const TOP_RATE_LIMITED_KEYS_MAX: usize = 5;

/// The request statistics of a service and of each of its endpoints.
#[derive(Default)]
struct ServiceTotals {
    flow: RequestStatistics,
    retries: BTreeMap<String, u64>,
    endpoints: BTreeMap<Arc<str>, RequestStatistics>,
}

/// The request statistics of a route, in total and by service.
#[derive(Default)]
struct RouteTotals<'a> {
    flow: RequestStatistics,
    services: BTreeMap<&'a Arc<str>, RequestStatistics>,
}

/// The requests per second that a rate limit admitted and rejected.
#[derive(Default)]
struct RateLimitTotals {
    admitted_rate: f64,
    refused_rate: f64,
    refusals: BudgetRefusals,
}

/// `GET /v1/stats`
pub(crate) async fn get_cluster_stats(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let all = context.views.traffic.get(async {
        let nodes = NodeReports::query(&context.cluster, TRAFFIC).await;
        serialize_blocking(move || aggregate_traffic(&nodes)).await
    });
    Ok(response::json_text(Bytes::clone(&*all.await)))
}

fn aggregate_traffic(nodes: &NodeReports<NodeTraffic>) -> api::Stats {
    let mut routes: BTreeMap<&Arc<str>, RouteTotals<'_>> = BTreeMap::new();
    let mut services: BTreeMap<&Arc<str>, ServiceTotals> = BTreeMap::new();
    let mut budgets: BTreeMap<&Arc<str>, RateLimitTotals> = BTreeMap::new();
    for (_, report) in &nodes.reports {
        for (route, service, flow) in &report.routes {
            let all = routes.entry(route).or_default();
            all.flow.add(flow);
            if !service.is_empty() {
                all.services.entry(service).or_default().add(flow);
                services.entry(service).or_default().flow.add(flow);
            }
        }
        for (service, address, flow) in &report.endpoints {
            let own = services.entry(service).or_default();
            own.endpoints.entry(Arc::clone(address)).or_default().add(flow);
        }
        for (service, reason, count) in &report.retries {
            *services.entry(service).or_default().retries.entry(reason.clone()).or_default() += count;
        }
        for (budget, admitted, refused) in &report.budgets {
            let sum = budgets.entry(budget).or_default();
            sum.admitted_rate += admitted;
            sum.refused_rate += refused;
        }
        for (budget, refusals) in &report.refusals {
            let sum = &mut budgets.entry(budget).or_default().refusals;
            sum.tolerated_rate += refusals.tolerated_rate;
            sum.tolerated += refusals.tolerated;
            for (key, count) in &refusals.keys {
                *sum.keys.entry(Arc::clone(key)).or_default() += count;
            }
        }
    }
    let node = |(name, report): &(String, NodeTraffic)| api::MemberStats {
        name: name.clone(),
        totals: to_request_totals(&report.all),
        connections: api::Connections { active: report.connections_active, total: report.connections_total },
        rejections: report.rejections.clone(),
        listeners: report.listeners.clone(),
    };
    let route = |(name, all): (&Arc<str>, RouteTotals<'_>)| {
        let services = all.services.iter().map(|(name, flow)| api::RouteServiceStats {
            name: name.to_string(),
            totals: to_request_totals(flow),
        });
        api::RouteStats {
            name: name.to_string(),
            totals: to_request_totals(&all.flow),
            cache: all.flow.cache,
            services: services.collect(),
        }
    };
    let service = |(name, ServiceTotals { flow, retries, endpoints }): (&Arc<str>, ServiceTotals)| {
        let endpoints = endpoints
            .iter()
            .map(|(address, flow)| api::EndpointStats {
                address: address.to_string(),
                totals: to_request_totals(flow),
            })
            .collect();
        api::ServiceStats { name: name.to_string(), totals: to_request_totals(&flow), retries, endpoints }
    };
    api::Stats {
        window_ms: nodes.reports.iter().map(|(_, report)| report.window_ms).max().unwrap_or(0),
        nodes: nodes.reports.iter().map(node).collect(),
        routes: routes.into_iter().map(route).collect(),
        services: services.into_iter().map(service).collect(),
        budgets: budgets.into_iter().map(to_rate_limit_stats).collect(),
        omitted_routes: nodes.reports.iter().map(|(_, report)| report.omitted_routes).max().unwrap_or(0),
        missing: nodes.missing.clone(),
    }
}

fn to_rate_limit_stats((name, flows): (&Arc<str>, RateLimitTotals)) -> api::BudgetStats {
    let RateLimitTotals { admitted_rate, refused_rate, refusals } = flows;
    let mut keys: Vec<_> = refusals.keys.into_iter().collect();
    keys.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let keys = keys.into_iter().map(|(key, refused)| api::RefusedKey { key: key.to_string(), refused });
    api::BudgetStats {
        name: name.to_string(),
        admitted_rate: round_to_thousandths(admitted_rate),
        refused_rate: round_to_thousandths(refused_rate),
        tolerated_rate: round_to_thousandths(refusals.tolerated_rate),
        tolerated: refusals.tolerated,
        top_keys: keys.take(TOP_RATE_LIMITED_KEYS_MAX).collect(),
    }
}

fn to_request_totals(flow: &RequestStatistics) -> api::Totals {
    let latency_ms =
        |share| flow.durations.quantile(share).map(|seconds| round_to_thousandths(seconds * 1e3));
    api::Totals {
        requests: flow.requests(),
        rate: round_to_thousandths(flow.rate),
        error_rate: round_to_thousandths(flow.error_rate),
        client_error_rate: round_to_thousandths(flow.client_error_rate),
        codes: flow.codes.iter().map(|(code, count)| (code.to_string(), *count)).collect(),
        latency_ms: api::Latencies { p50: latency_ms(0.5), p95: latency_ms(0.95), p99: latency_ms(0.99) },
    }
}

/// Rounds to three decimal places, because more digits would suggest false precision.
pub(crate) fn round_to_thousandths(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

/// `GET /v1/failures`
pub(crate) async fn list_failed_requests(
    Request { context, query, .. }: Request<'_>,
) -> Result<Response, ApiError> {
    let (route, service) = (query.get("route")?, query.get("service")?);
    let (node, reason, id) = (query.text("node")?, query.text("reason")?, query.text("id")?);
    let (status, limit) = (query.number("status")?, query.number("limit")?);
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LISTED_FAILED_REQUESTS_MAX);
    let nodes = context.views.failures(&context.cluster).await;
    let matches_filter = |name: &str, request: &FailedRequest| {
        let is = |wanted: &Option<std::borrow::Cow<'_, str>>, own: &str| {
            wanted.as_deref().is_none_or(|wanted| wanted == own)
        };
        is(&node, name)
            && is(&route, &request.route)
            && (is(&service, &request.service) || is(&service, declared_name(&request.service)))
            && is(&reason, &request.reason)
            && is(&id, &request.request_id)
            && status.is_none_or(|status| status == u64::from(request.status))
    };
    let all =
        nodes.reports.iter().flat_map(|(name, report)| report.iter().map(move |request| (name, request)));
    let mut found: Vec<_> = all.filter(|(name, request)| matches_filter(name, request)).collect();
    found.sort_by_key(|(_, request)| std::cmp::Reverse(request.at_ms));
    found.truncate(limit.min(LISTED_FAILED_REQUESTS_MAX));
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let describe = |(node, request): (&String, &FailedRequest)| api::FailedRequest {
        at: rfc3339(request.at_ms),
        node: node.clone(),
        request_id: request.request_id.clone(),
        client: request.client.clone(),
        status: request.status,
        reason: request.reason.clone(),
        method: non_empty(&request.method),
        host: non_empty(&request.host),
        path: non_empty(&request.path),
        route: non_empty(&request.route),
        service: non_empty(&request.service),
        endpoint: non_empty(&request.endpoint),
        duration_ms: Some(round_to_thousandths(request.duration_ms)),
    };
    let failures = found.into_iter().map(describe).collect();
    Ok(response::json(StatusCode::OK, &api::Failures { failures, missing: nodes.missing.clone() }))
}
