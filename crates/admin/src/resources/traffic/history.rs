//! `/v1/stats/history` and `/v1/events`: recent traffic and recent changes.
//!
//! Both calls work without a quorum. Their data is held in memory and is lost when a node restarts.

use std::{collections::BTreeMap, sync::Arc, time::UNIX_EPOCH};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::MemberEvent;
use gogate_control::{
    observation::{
        HISTORY,
        history::{PERIOD, ROUTES_MAX, Sample},
    },
    watch::{Event, EventKind},
};
use gogate_proxy::internal::{HealthEvent, health_events};
use http::StatusCode;

use super::observed::round_to_thousandths;
use crate::{
    call::Request,
    context::views::{NodeReports, serialize_blocking},
    error::ApiError,
    resources::{common::time::rfc3339, rollouts::summary::decision_events},
    response::{self, Response},
};

/// Maximum number of events in a response.
const EVENTS_MAX: usize = 300;

/// `GET /v1/stats/history`
pub(crate) async fn get_traffic_history(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let all = context.views.history.get(async {
        let nodes = NodeReports::query(&context.cluster, HISTORY).await;
        serialize_blocking(move || sum_samples(&nodes)).await
    });
    Ok(response::json_text(Bytes::clone(&*all.await)))
}

fn sum_samples(nodes: &NodeReports<Vec<Sample>>) -> api::StatsHistory {
    let length = nodes.reports.iter().map(|(_, samples)| samples.len()).max().unwrap_or(0);
    let mut sums = vec![Sample::default(); length];
    let mut routes: BTreeMap<&Arc<str>, Vec<f64>> = BTreeMap::new();
    for (_, samples) in &nodes.reports {
        // Align the samples at the end, because a recently started node has only the latest samples.
        for (index, sample) in (length - samples.len()..).zip(samples) {
            let sum = &mut sums[index];
            sum.rate += sample.rate;
            sum.error_rate += sample.error_rate;
            sum.client_error_rate += sample.client_error_rate;
            sum.connections += sample.connections;
            sum.durations.add(&sample.durations);
            for (route, rate) in &sample.routes {
                routes.entry(route).or_insert_with(|| vec![0.0; length])[index] += rate;
            }
        }
    }
    let mut routes: Vec<_> =
        routes.iter().map(|(name, rates)| (rates.iter().sum::<f64>(), name, rates)).collect();
    routes.sort_by(|a, b| b.0.total_cmp(&a.0));
    let routes = routes.into_iter().take(ROUTES_MAX).map(|(_, name, rates)| api::RouteHistory {
        name: name.to_string(),
        rate: rates.iter().copied().map(round_to_thousandths).collect(),
    });
    let p95_ms =
        |sum: &Sample| sum.durations.quantile(0.95).map(|seconds| round_to_thousandths(seconds * 1e3));
    api::StatsHistory {
        period_ms: PERIOD.as_secs() * 1000,
        rate: sums.iter().map(|sum| round_to_thousandths(sum.rate)).collect(),
        error_rate: sums.iter().map(|sum| round_to_thousandths(sum.error_rate)).collect(),
        client_error_rate: sums.iter().map(|sum| round_to_thousandths(sum.client_error_rate)).collect(),
        p95_ms: sums.iter().map(p95_ms).collect(),
        connections: sums.iter().map(|sum| sum.connections).collect(),
        routes: routes.collect(),
        missing: nodes.missing.clone(),
    }
}

/// `GET /v1/events`
pub(crate) async fn list_recent_events(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let describe = |event: &Arc<Event>| api::PastEvent {
        index: event.index,
        at: rfc3339(event.at_ms),
        event: event.kind.name().into(),
        decision: None,
        endpoint: None,
        node: None,
        version: if let EventKind::Config(version) = event.kind { Some(version) } else { None },
        instance: event.instance().map(|instance| api::InstanceSummary {
            id: instance.id.to_string(),
            name: instance.name.to_string(),
            address: instance.address.clone(),
        }),
    };
    let mut events = context.cluster.read(decision_events);
    events.extend(context.watches.latest(EVENTS_MAX).iter().map(describe));
    events.sort_by_key(|event| std::cmp::Reverse(event.index));
    let members = context.cluster.member_events().into_iter().map(describe_member_event);
    for event in health_events(&context.proxy).into_iter().map(describe_health_event).chain(members) {
        // These events are no entries of the log, so they are inserted by time. RFC 3339 timestamps in UTC sort chronologically.
        let position = events.iter().position(|other| other.at <= event.at).unwrap_or(events.len());
        let index = events.get(position).map_or(0, |earlier| earlier.index);
        events.insert(position, api::PastEvent { index, ..event });
    }
    events.truncate(EVENTS_MAX);
    Ok(response::json(StatusCode::OK, &events))
}

fn describe_health_event(change: HealthEvent) -> api::PastEvent {
    let mut endpoint = api::EndpointChange::default();
    (endpoint.service, endpoint.address) = (change.service.to_string(), change.address.to_string());
    endpoint.reason = change.problem;
    api::PastEvent {
        at: rfc3339(change.at_ms),
        event: if endpoint.reason.is_some() { "down" } else { "up" }.into(),
        endpoint: Some(endpoint),
        ..api::PastEvent::default()
    }
}

fn describe_member_event(change: MemberEvent) -> api::PastEvent {
    let since_epoch = change.at.duration_since(UNIX_EPOCH).unwrap_or_default();
    api::PastEvent {
        at: rfc3339(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)),
        event: match (change.is_reachable, change.has_left_consensus) {
            (true, _) => "reachable",
            (false, true) => "stopped",
            (false, false) => "unreachable",
        }
        .into(),
        node: Some(change.name),
        ..api::PastEvent::default()
    }
}
