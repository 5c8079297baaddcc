//! The calls that a node answers about itself, such as its probes, metrics and traffic. The console's files are served here too.

pub(crate) mod console;
pub(crate) mod health;
mod metrics;
mod scrape_size;
mod stats;
mod store_size;

use gogate_api::internal as operations;
use gogate_config::tokens::Role::Read;

use crate::call::{
    Call, SuccessResponse, json_success,
    query::{Parameter, TIMEOUT_PARAMETER, boolean_parameter},
    text_success,
};

pub(crate) const READINESS_PARAMETERS: &[Parameter] =
    &[boolean_parameter("verbose", "List each readiness condition."), TIMEOUT_PARAMETER];
const READINESS_RESPONSES: &[SuccessResponse] = &[
    text_success(200, "The node is ready."),
    text_success(503, "The node is not ready, for example because it is starting, draining or removed."),
];

pub(super) const CALLS: &[Call] = &[
    // Probes require no credential, because health checkers usually have no token.
    Call::new(operations::node::LIVENESS, None, |call| Box::pin(health::liveness(call)))
        .named("node", "isAlive", "Whether the process runs")
        .with_description("It never depends on other nodes.")
        .with_responses(&[text_success(200, "The process is running.")]),
    Call::new(operations::node::READINESS, None, |call| Box::pin(health::readiness(call)))
        .named("node", "isReady", "Whether this node can serve traffic")
        .with_parameters(READINESS_PARAMETERS)
        .with_responses(READINESS_RESPONSES),
    Call::new(operations::node::HEALTH, None, |call| Box::pin(health::readiness(call)))
        .named("node", "isHealthy", "The same as /readyz")
        .with_parameters(READINESS_PARAMETERS)
        .with_responses(READINESS_RESPONSES),
    // The console's files require no credential, because the browser loads them before the user enters a
    // token.
    Call::new(operations::node::CONSOLE_FILE, None, |call| Box::pin(console::get_static_file(call))),
    Call::new(operations::node::METRICS, Some(Read), |call| Box::pin(metrics::metrics(call)))
        .named("node", "getMetrics", "This node's metrics for Prometheus")
        .with_responses(&[text_success(200, "In the text format, version 0.0.4.")]),
    Call::new(operations::node::BACKENDS, Some(Read), |call| Box::pin(stats::list_node_endpoints(call)))
        .named("node", "getNodeBackends", "Every endpoint as this node sees it")
        .with_responses(&[json_success(200, "All services of the current document.")]),
    Call::new(operations::node::STATS, Some(Read), |call| Box::pin(stats::get_node_stats(call)))
        .named("node", "getNodeStats", "What this node has proxied since it started")
        .with_responses(&[json_success(200, "In total, and by service and endpoint.")]),
    Call::new(operations::node::CALLER, Some(Read), |call| Box::pin(console::get_caller_identity(call)))
        .named("node", "getCaller", "Your name and role")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The caller's identity.")]),
];
