//! The calls that show the routes, the endpoints, the traffic and the recent events of the whole cluster.

mod backends;
mod explain;
mod history;
mod observed;
mod routes;

use gogate_api::internal as operations;
use gogate_config::tokens::Role::Read;

use crate::call::{
    Call, json_success,
    query::{TIMEOUT_PARAMETER, integer_parameter, repeatable_string_parameter, string_parameter},
};

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::traffic::STATS, Some(Read), |call| Box::pin(observed::get_cluster_stats(call)))
        .named("traffic", "getStats", "The traffic of the whole cluster")
        .with_description(
            "The window is about the last ten seconds. In the first response after a while \
             `window_ms` is 0, and with it the rates: ask again after a second.",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "By node, route, service, endpoint and budget.")]),
    Call::new(operations::traffic::HISTORY, Some(Read), |call| Box::pin(history::get_traffic_history(call)))
        .named("traffic", "getStatsHistory", "The traffic of the last five minutes")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "Each list has the oldest value first.")]),
    Call::new(operations::routes::LIST, Some(Read), |call| Box::pin(routes::list(call)))
        .named("traffic", "listRoutes", "The routes of the current document")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The routes in document order.")])
        .with_error_statuses(&[422]),
    Call::new(operations::traffic::FAILURES, Some(Read), |call| {
        Box::pin(observed::list_failed_requests(call))
    })
    .named("traffic", "listFailures", "The last failed requests")
    .with_parameters(&[
        string_parameter("node", "Filter by node."),
        string_parameter("route", "Filter by route."),
        string_parameter("service", "Filter by service."),
        string_parameter("reason", "Filter by reason."),
        integer_parameter("status", "Filter by status."),
        string_parameter("id", "Filter by request id."),
        integer_parameter("limit", "The maximum number of results."),
        TIMEOUT_PARAMETER,
    ])
    .with_responses(&[json_success(
        200,
        "Newest first: 5xx, and what the gateway refused. Each node keeps 200.",
    )]),
    Call::new(operations::backends::LIST, Some(Read), |call| Box::pin(backends::list(call)))
        .named("traffic", "listBackends", "Every endpoint as every node sees it")
        .with_parameters(&[
            string_parameter("service", "Filter by service."),
            string_parameter("search", "Case-insensitive search in the address and service name."),
            integer_parameter("limit", "The maximum number of endpoints, up to 10,000."),
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "By service, failing endpoints first.")])
        .with_error_statuses(&[404]),
    Call::new(operations::backends::ENDPOINT_USE, Some(Read), |call| Box::pin(backends::get_use(call)))
        .named("traffic", "getEndpointUse", "Whether an endpoint is ready, and its requests in flight")
        .with_parameters(&[
            string_parameter("service", "The name of the service.").required(),
            string_parameter("address", "The endpoint's address, as it was registered.").required(),
        ])
        .with_responses(&[json_success(200, "The endpoint's state on each node.")]),
    Call::new(operations::routes::EXPLAIN, Some(Read), |call| Box::pin(explain::explain(call)))
        .named("traffic", "explain", "Where a request would go, and why")
        .with_parameters(&[
            string_parameter("method", "The request method.")
                .with_schema(r#"{ "type": "string", "default": "GET" }"#),
            string_parameter("url", "The request URL.").required(),
            repeatable_string_parameter(
                "header",
                "A header of the request, as `NAME:VALUE`; may be repeated.",
            ),
            string_parameter(
                "listener",
                "The receiving listener; by default the listener of the port in `url`.",
            ),
            integer_parameter(
                "version",
                "By this version of the document; by default the one that this node runs.",
            ),
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "No request is sent.")])
        .with_error_statuses(&[404, 409, 422]),
    Call::new(operations::services::EVENTS, Some(Read), |call| Box::pin(history::list_recent_events(call)))
        .named("services", "listEvents", "The last 300 changes that this node remembers")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "Newest first.")]),
];
