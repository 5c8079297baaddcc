//! The calls for registered instances and their changes.

mod disabled;
mod grpc;
mod http;
pub(crate) mod instance_sets;
pub(crate) mod instance_warnings;
pub(crate) mod instances;
mod page;
pub(crate) mod registry;
pub(crate) mod watch;

use gogate_api::{self as api, internal as operations};
use gogate_config::tokens::Role::{Read, Register};

use crate::call::{
    Call, INDEX_HEADERS, RequestBody, empty_success, json_request_body, json_success,
    query::{
        IDEMPOTENCY_KEY, NAME_SCHEMA, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, duration_parameter,
        header_parameter, integer_parameter, path_parameter, string_parameter,
    },
    success_with_content_types,
};

const INSTANCE_ID: Parameter = path_parameter("id", "The id of the instance.")
    .with_schema(r#"{ "type": "string", "minLength": 1, "maxLength": 255 }"#);
const REGISTRATION_EPOCH: Parameter = integer_parameter(
    "epoch",
    "The epoch from the registration response. If the id has been registered again since, \
     nothing is changed. The epoch may be sent in a JSON body instead.",
);
const SERVICE_NAME: Parameter = path_parameter("name", "The name of the service.").with_schema(NAME_SCHEMA);
const SERVICE_NAME_FILTER: Parameter = string_parameter("name", "Filter by service.");

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::services::LIST, Some(Read), |call| Box::pin(http::list_instances(call)))
        .named("services", "listInstances", "The registered instances")
        .with_parameters(&[
            SERVICE_NAME_FILTER,
            string_parameter("tag", "Filter by tag."),
            string_parameter("search", "Case-insensitive search in the id, service and address."),
            integer_parameter("limit", "The maximum number of results."),
            string_parameter("after", "The last id of the previous page."),
            string_parameter("sort", "By `id`, the default, or by `expiry`, soonest first.")
                .with_schema(r#"{ "type": "string", "enum": ["id", "expiry"] }"#),
            integer_parameter("index", "Respond once something newer than this index happened."),
            duration_parameter(
                "wait",
                "With `index`: how long to wait, 30s by default, at most 600s. Then the response has the \
                 same index.",
            ),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "At the index in `X-Gogate-Index`.")
            .with_headers(&[("X-Gogate-Index", "Index"), ("X-Gogate-Total", "Total")])])
        .grpc(&["Registry/List"], |call| Box::pin(grpc::list_instances(call))),
    Call::new(operations::services::REGISTER, Some(Register), |call| Box::pin(http::register_instance(call)))
        .named("services", "registerInstance", "Register an instance")
        .with_parameters(&[TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::Registration>())
        .with_responses(&[
            json_success(200, "An instance with this id was replaced.").with_headers(INDEX_HEADERS),
            json_success(201, "The instance was created.").with_headers(INDEX_HEADERS),
        ])
        .with_error_statuses(&[422, 504])
        .grpc(&["Registry/Register"], |call| Box::pin(grpc::register_instance(call))),
    Call::new(operations::services::GET, Some(Read), |call| Box::pin(registry::get(call)))
        .named("services", "getInstance", "One instance")
        .with_parameters(&[INSTANCE_ID, STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The registered instance.").with_headers(INDEX_HEADERS)])
        .with_error_statuses(&[404]),
    Call::new(operations::services::DEREGISTER, Some(Register), |call| {
        Box::pin(http::deregister_instance(call))
    })
    .named("services", "deregisterInstance", "Deregister an instance")
    .with_parameters(&[INSTANCE_ID, REGISTRATION_EPOCH, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
    .with_responses(&[
        empty_success(204, "The instance receives no new requests.").with_headers(INDEX_HEADERS)
    ])
    .with_error_statuses(&[404, 409, 422, 504])
    .grpc(&["Registry/Deregister"], |call| Box::pin(grpc::deregister_instance(call))),
    Call::new(operations::services::REPLACE_SET, Some(Register), |call| {
        Box::pin(http::replace_instances(call))
    })
    .named("services", "replaceInstances", "Replace a service's instance set")
    .with_description(
        "Each node switches from the old set to the new set in one step. Instances that were registered \
             individually are not affected.",
    )
    .with_parameters(&[SERVICE_NAME, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
    .with_body(json_request_body::<api::InstanceSet>())
    .with_responses(&[json_success(200, "The set was stored.").with_headers(INDEX_HEADERS)])
    .with_error_statuses(&[409, 422, 504])
    .grpc(&["Registry/ReplaceInstances"], |call| Box::pin(grpc::replace_instances(call))),
    Call::new(operations::services::HEARTBEAT, Some(Register), |call| Box::pin(http::heartbeat(call)))
        .heartbeat()
        .named("services", "sendHeartbeat", "Renew an instance")
        .with_description(
            "Send three for each TTL. After 404 register it again. 409, with an `epoch` only: another \
             registration has the id; continue, and register again once it is gone (404).",
        )
        .with_parameters(&[INSTANCE_ID, REGISTRATION_EPOCH, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The TTL has restarted.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Registry/Heartbeat", "Registry/Beat"], |call| Box::pin(grpc::heartbeat(call))),
    Call::new(operations::services::DISABLE, Some(Register), |call| Box::pin(http::disable_instance(call)))
        .named("services", "disableInstance", "Send an instance no new requests")
        .with_description(
            "It stays registered. This belongs to the id, through new registrations, until it is enabled \
             or the time is over.",
        )
        .with_parameters(&[
            INSTANCE_ID,
            duration_parameter(
                "for",
                "How long; by default until it is enabled. The body may say it instead.",
            ),
            TIMEOUT_PARAMETER,
            IDEMPOTENCY_KEY,
        ])
        .with_body(RequestBody { is_required: false, ..json_request_body::<api::Disabled>() })
        .with_responses(&[
            empty_success(204, "The instance receives no new requests.").with_headers(INDEX_HEADERS)
        ])
        .with_error_statuses(&[404, 422, 504])
        .grpc(&["Registry/Disable"], |call| Box::pin(grpc::disable_instance(call))),
    Call::new(operations::services::ENABLE, Some(Register), |call| Box::pin(http::enable_instance(call)))
        .named("services", "enableInstance", "Send an instance new requests again")
        .with_parameters(&[INSTANCE_ID, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_responses(&[empty_success(204, "The instance is enabled.").with_headers(INDEX_HEADERS)])
        .with_error_statuses(&[404, 422, 504])
        .grpc(&["Registry/Enable"], |call| Box::pin(grpc::enable_instance(call))),
    Call::new(operations::services::WATCH, Some(Read), |call| Box::pin(http::watch_changes(call)))
        .named("services", "watch", "Changes as they happen")
        .with_parameters(&[
            SERVICE_NAME_FILTER,
            integer_parameter(
                "since",
                "Continue after this index. Without it, or if it is too old, a `snapshot` comes first.",
            ),
            header_parameter("Last-Event-ID", "Like `since`, and takes precedence over it."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[success_with_content_types(
            200,
            "Server-sent events, until the client disconnects.",
            &["text/event-stream"],
        )
        .with_headers(INDEX_HEADERS)])
        .grpc(&["Registry/Watch"], |call| Box::pin(grpc::watch_changes(call))),
];
