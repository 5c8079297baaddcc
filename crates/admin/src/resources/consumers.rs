//! The calls for consumers, their keys and usage, and bans. A change returns when every live node enforces it.

mod accounts;
mod bans;
mod change;
mod credits;
mod export;
mod grpc;
mod http;
mod import;
mod input;
mod keys;
pub(crate) mod metrics;
mod snapshot;
mod usage;
mod usage_watch;

use gogate_api::{self as api, internal as operations};
use gogate_config::tokens::Role::{Consumers, Read, Write};

use crate::call::{
    BANS_TAG, CONSUMERS_TAG, Call, RequestBody, UNREACHED_HEADERS, empty_success, json_request_body,
    json_success,
    query::{
        IDEMPOTENCY_KEY, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, boolean_parameter,
        integer_parameter, path_parameter, repeatable_string_parameter, string_parameter,
    },
    success_with_content_types,
};

const NAME: Parameter = path_parameter("name", "The name of the consumer.")
    .with_schema(r#"{ "type": "string", "minLength": 1, "maxLength": 255 }"#);
const AFTER_NAME: Parameter = string_parameter("after", "The last name of the previous page.");
const LIMIT: Parameter = integer_parameter("limit", "The maximum number of results.")
    .with_schema(r#"{ "type": "integer", "minimum": 0, "maximum": 10000, "default": 1000 }"#);
const PER: Parameter =
    string_parameter("per", "The length of the periods; by default the plan's `quota_per`.")
        .with_schema(r#"{ "type": "string", "enum": ["hour", "day", "month"] }"#);
const AGO: Parameter = integer_parameter("ago", "0 is the current period, and 1 the last complete period.")
    .with_schema(r#"{ "type": "integer", "minimum": 0, "maximum": 13, "default": 0 }"#);
const METADATA: Parameter = repeatable_string_parameter("metadata", "The name of metadata to include.");
const ABOVE: Parameter = integer_parameter(
    "above",
    "Only consumers that have used at least this percentage of their quota or their token quota.",
);
const KEY_ID: Parameter = path_parameter("id", "The id of the key, or its SHA-256 hash.");

const TOTAL: &[(&str, &str)] = &[("X-Gogate-Total", "Total")];

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::consumers::LIST, Some(Read), |call| Box::pin(http::list_consumers(call)))
        .named(CONSUMERS_TAG, "listConsumers", "The consumers, by name")
        .with_parameters(&[
            string_parameter("search", "Case-insensitive search in the name and the metadata."),
            string_parameter("plan", "Filter by plan."),
            LIMIT,
            AFTER_NAME,
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "One page.").with_headers(TOTAL)])
        .grpc(&["Consumers/List"], |call| Box::pin(grpc::list_consumers(call))),
    Call::new(operations::consumers::IMPORT, Some(Consumers), |call| Box::pin(http::import_consumers(call)))
        .named(CONSUMERS_TAG, "importConsumers", "Create or change many consumers, with their existing keys")
        .with_parameters(&[
            boolean_parameter("dry_run", "Report the result without importing anything."),
            boolean_parameter("keep_metadata", "Keep the metadata that the import does not mention."),
            boolean_parameter("skip_deleted", "Leave out the consumers that have been deleted."),
            TIMEOUT_PARAMETER,
            IDEMPOTENCY_KEY,
        ])
        .with_body(json_request_body::<api::ConsumerImport>())
        .with_responses(&[
            json_success(200, "Every live node accepts the keys.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Consumers/Import"], |call| Box::pin(grpc::import_consumers(call))),
    Call::new(operations::consumers::GET, Some(Read), |call| Box::pin(http::get_consumer(call)))
        .named(CONSUMERS_TAG, "getConsumer", "One consumer")
        .with_parameters(&[NAME, STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With the ids of its keys.")])
        .with_error_statuses(&[404])
        .grpc(&["Consumers/Get"], |call| Box::pin(grpc::get_consumer(call))),
    Call::new(operations::consumers::SET, Some(Consumers), |call| Box::pin(http::put_consumer(call)))
        .named(CONSUMERS_TAG, "putConsumer", "Create or change a consumer")
        .with_parameters(&[NAME, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::ConsumerSettings>())
        .with_responses(&[
            json_success(200, "The consumer was changed.").with_headers(UNREACHED_HEADERS),
            json_success(201, "The consumer was created.").with_headers(UNREACHED_HEADERS),
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Consumers/Put"], |call| Box::pin(grpc::put_consumer(call))),
    Call::new(operations::consumers::DELETE, Some(Consumers), |call| Box::pin(http::delete_consumer(call)))
        .named(CONSUMERS_TAG, "deleteConsumer", "Delete a consumer with its keys")
        .with_parameters(&[
            NAME,
            boolean_parameter("erase", "Also erase the usage, even that of an already deleted consumer."),
            TIMEOUT_PARAMETER,
            IDEMPOTENCY_KEY,
        ])
        .with_responses(&[
            empty_success(204, "Every live node refuses its keys.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Consumers/Delete"], |call| Box::pin(grpc::delete_consumer(call))),
    Call::new(operations::consumers::CREATE_KEY, Some(Consumers), |call| Box::pin(http::create_key(call)))
        .named(CONSUMERS_TAG, "createKey", "Generate or import an API key")
        .with_parameters(&[NAME, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(RequestBody { is_required: false, ..json_request_body::<api::NewKey>() })
        .with_responses(&[
            json_success(201, "Every live node accepts the key.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Consumers/CreateKey"], |call| Box::pin(grpc::create_key(call))),
    Call::new(operations::consumers::REVOKE_KEY, Some(Consumers), |call| Box::pin(http::revoke_key(call)))
        .named(CONSUMERS_TAG, "revokeKey", "Revoke an API key")
        .with_parameters(&[NAME, KEY_ID, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_responses(&[
            empty_success(204, "Every live node refuses the key.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Consumers/RevokeKey"], |call| Box::pin(grpc::revoke_key(call))),
    Call::new(operations::consumers::UPDATE_KEY, Some(Consumers), |call| Box::pin(http::update_key(call)))
        .named(CONSUMERS_TAG, "updateKey", "Change the label or the expiry of an API key")
        .with_parameters(&[NAME, KEY_ID, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::KeySettings>())
        .with_responses(&[
            json_success(200, "Every live node applies the expiry.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Consumers/UpdateKey"], |call| Box::pin(grpc::update_key(call))),
    Call::new(operations::consumers::CREDIT_USAGE, Some(Consumers), |call| {
        Box::pin(http::credit_usage(call))
    })
    .named(CONSUMERS_TAG, "creditUsage", "Credit or reset the current usage of a consumer")
    .with_parameters(&[
        NAME,
        path_parameter("id", "Your name for the credit. A second call with the same id has no effect."),
        TIMEOUT_PARAMETER,
        IDEMPOTENCY_KEY,
    ])
    .with_body(json_request_body::<api::NewCredit>())
    .with_responses(&[
        json_success(200, "Every live node uses the corrected usage.").with_headers(UNREACHED_HEADERS)
    ])
    .with_error_statuses(&[404, 409, 422, 504])
    .grpc(&["Consumers/CreditUsage"], |call| Box::pin(grpc::credit_usage(call))),
    Call::new(operations::consumers::GET_USAGE, Some(Read), |call| Box::pin(http::get_usage(call)))
        .named(CONSUMERS_TAG, "getUsage", "The usage of one consumer")
        .with_parameters(&[NAME, PER, AGO, METADATA, STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With the earlier periods.")])
        .with_error_statuses(&[404])
        .grpc(&["Consumers/GetUsage"], |call| Box::pin(grpc::get_usage(call))),
    Call::new(operations::consumers::LIST_USAGE, Some(Read), |call| Box::pin(http::list_usage(call)))
        .named(CONSUMERS_TAG, "listUsage", "The usage of all consumers, as JSON or CSV")
        .with_parameters(&[
            string_parameter("format", "If absent or empty: JSON, or CSV with `Accept: text/csv`.")
                .with_schema(r#"{ "type": "string", "enum": ["json", "csv", ""] }"#),
            PER,
            AGO,
            boolean_parameter(
                "by_plan",
                "In CSV, one row for each plan of a consumer, with the columns `credited`, `overage`, \
                 `final` and `deleted`.",
            ),
            boolean_parameter(
                "by_model",
                "In CSV, one row for each model that a consumer has used, with its requests and tokens.",
            ),
            boolean_parameter(
                "by_target",
                "In CSV, one row for each service and provider's model that a consumer has used, with \
                 cached input and cache writes.",
            ),
            boolean_parameter(
                "tokens",
                "In CSV, add the columns `input_tokens`, `output_tokens` and `token_quota`.",
            ),
            METADATA,
            ABOVE,
            integer_parameter("limit", "The maximum number of consumers; by default all."),
            AFTER_NAME,
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[success_with_content_types(
            200,
            "CSV has no column for `previous`.",
            &["application/json", "text/csv"],
        )])
        .grpc(&["Consumers/ListUsage"], |call| Box::pin(grpc::list_usage(call))),
    Call::new(operations::consumers::WATCH_USAGE, Some(Read), |call| Box::pin(http::watch_usage(call)))
        .named(CONSUMERS_TAG, "watchUsage", "Watch for consumers that reach a share of their quota")
        .with_parameters(&[ABOVE.required(), METADATA, TIMEOUT_PARAMETER])
        .with_responses(&[success_with_content_types(
            200,
            "A server-sent event `above` for each consumer that is above the share, and then for \
             each that reaches it.",
            &["text/event-stream"],
        )])
        .grpc(&["Consumers/WatchUsage"], |call| Box::pin(grpc::watch_usage(call))),
    Call::new(operations::consumers::LIST_PLANS, Some(Read), |call| Box::pin(http::list_plans(call)))
        .named(CONSUMERS_TAG, "listPlans", "The plans of the gateway document")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With their numbers of consumers.")])
        .grpc(&["Consumers/ListPlans"], |call| Box::pin(grpc::list_plans(call))),
    Call::new(operations::bans::LIST, Some(Read), |call| Box::pin(http::list_bans(call)))
        .named(BANS_TAG, "listBans", "The bans, oldest first")
        .with_parameters(&[
            string_parameter("search", "Case-insensitive search in the target and the reason."),
            LIMIT,
            integer_parameter("after", "The last id of the previous page."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "One page.").with_headers(TOTAL)])
        .grpc(&["Bans/List"], |call| Box::pin(grpc::list_bans(call))),
    Call::new(operations::bans::ADD, Some(Write), |call| Box::pin(http::add_ban(call)))
        .named(BANS_TAG, "addBan", "Ban a network, consumer, subject or token")
        .with_parameters(&[TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::NewBan>())
        .with_responses(&[
            json_success(201, "Every live node refuses the client.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Bans/Add"], |call| Box::pin(grpc::add_ban(call))),
    Call::new(operations::bans::IMPORT, Some(Write), |call| Box::pin(http::import_bans(call)))
        .named(BANS_TAG, "importBans", "Add many bans")
        .with_parameters(&[TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::BanImport>())
        .with_responses(&[
            json_success(200, "Every live node refuses the clients.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Bans/Import"], |call| Box::pin(grpc::import_bans(call))),
    Call::new(operations::bans::LIFT, Some(Write), |call| Box::pin(http::lift_ban(call)))
        .named(BANS_TAG, "liftBan", "Lift a ban")
        .with_parameters(&[path_parameter("id", "The id of the ban."), TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_responses(&[
            empty_success(204, "No live node enforces the ban.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Bans/Lift"], |call| Box::pin(grpc::lift_ban(call))),
];
