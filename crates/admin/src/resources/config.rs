//! The calls for the gateway document, its parts and its versions.

pub(crate) mod activation;
mod change;
mod containers;
pub(crate) mod document;
mod generated_part;
mod grpc;
mod http;
mod memory;
mod named_parts;
mod openings;
mod review;
pub(crate) mod secret_use;
mod version_messages;

use gogate_api::{self as api, internal as operations, schema::AnyObject};
use gogate_config::tokens::Role::{Read, Write};

use crate::call::{
    Call, RequestBody, json_request_body, json_success,
    query::{
        DRY_RUN, IDEMPOTENCY_KEY, IF_MATCH, MESSAGE, NAME_SCHEMA, Parameter, STALE_READ_PARAMETER,
        TIMEOUT_PARAMETER, boolean_parameter, integer_parameter, path_parameter, string_parameter,
    },
    success_with_content_types, text_success,
    trial_options::{BRIEF, CONFIRM_WITHIN, DENY_OPENING, IMPACT, WATCH},
};

const PART_NAME: Parameter =
    path_parameter("part", "The name of the part; `default` has all unassigned entries.")
        .with_schema(NAME_SCHEMA);

const DOCUMENT_BODY: RequestBody = RequestBody {
    content_types: &["application/yaml", "application/json"],
    example: Some(
        r#"{
            "listeners": { "web": { "address": "127.0.0.1:8080" } },
            "services": { "api": { "endpoints": [{ "address": "127.0.0.1:9000" }] } },
            "routes": [{ "name": "api", "match": { "path_prefix": "/" }, "service": "api" }]
        }"#,
    ),
    ..json_request_body::<AnyObject>()
};
const MERGE_PATCH_BODY: RequestBody = RequestBody {
    content_types: &["application/merge-patch+json"],
    example: Some(r#"{ "services": { "old": null } }"#),
    ..json_request_body::<AnyObject>()
};
const PART_PATCH_BODY: RequestBody = RequestBody {
    example: Some(r#"{ "set": { "services": { "cart": {} } }, "remove": { "routes": ["old"] } }"#),
    ..json_request_body::<AnyObject>()
};

const VERSION_HEADERS: &[(&str, &str)] = &[("ETag", "ETag"), ("X-Gogate-Version", "Version")];
const APPLY_HEADERS: &[(&str, &str)] =
    &[("ETag", "ETag"), ("X-Gogate-Version", "Version"), ("X-Gogate-Warning", "Warning")];

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::config::GET, Some(Read), |call| Box::pin(http::get_document(call)))
        .named("config", "getDocument", "The gateway document")
        .with_parameters(&[
            integer_parameter("version", "This version; the current one by default."),
            boolean_parameter("secrets", "Include secrets. Requires the role `admin`."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[success_with_content_types(
            200,
            "The document as it was submitted. Secrets are `***`.",
            &["application/yaml", "application/json"],
        )
        .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[404])
        .grpc(&["Config/Get"], |call| Box::pin(grpc::get_document(call))),
    Call::new(operations::config::APPLY, Some(Write), |call| Box::pin(http::apply_document(call)))
        .reviewable()
        .named("config", "applyDocument", "Replace the gateway document")
        .with_description(
            "Its JSON Schema is at `/v1/config/schema`. It takes effect on all nodes or on none. A \
             secret that is `***` is kept.",
        )
        .with_parameters(&[
            DRY_RUN,
            TIMEOUT_PARAMETER,
            IF_MATCH,
            IDEMPOTENCY_KEY,
            MESSAGE,
            CONFIRM_WITHIN,
            WATCH,
            IMPACT,
            DENY_OPENING,
        ])
        .with_body(DOCUMENT_BODY)
        .with_responses(&[json_success(200, "Active on every reachable node.").with_headers(APPLY_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/Apply"], |call| Box::pin(grpc::apply_document(call))),
    Call::new(operations::config::PATCH, Some(Write), |call| Box::pin(http::patch_document(call)))
        .reviewable()
        .named("config", "patchDocument", "Change some keys of the gateway document")
        .with_description("A JSON merge patch (RFC 7396): null removes a key, a list is replaced as a whole.")
        .with_parameters(&[
            DRY_RUN,
            TIMEOUT_PARAMETER,
            IF_MATCH,
            IDEMPOTENCY_KEY,
            MESSAGE,
            CONFIRM_WITHIN,
            WATCH,
            IMPACT,
            DENY_OPENING,
        ])
        .with_body(MERGE_PATCH_BODY)
        .with_responses(&[json_success(200, "Active on every reachable node.").with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/Patch"], |call| Box::pin(grpc::patch_document(call))),
    Call::new(operations::config::LIST_PARTS, Some(Read), |call| Box::pin(http::list_config_parts(call)))
        .named("config", "listParts", "The parts of the gateway document")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The parts, sorted by name.")])
        .grpc(&["Config/ListParts"], |call| Box::pin(grpc::list_config_parts(call))),
    Call::new(operations::config::GET_PART, Some(Read), |call| Box::pin(http::get_config_part(call)))
        .named("config", "getPart", "One part of the gateway document")
        .with_parameters(&[
            PART_NAME,
            integer_parameter("version", "As in this version of the document; the current one by default."),
            boolean_parameter("secrets", "Include secrets. Requires the role `admin`."),
            STALE_READ_PARAMETER,
            BRIEF,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[success_with_content_types(
            200,
            "The part's entries, and the version of its last change. Secrets are `***`.",
            &["application/yaml", "application/json"],
        )
        .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[404])
        .grpc(&["Config/GetPart"], |call| Box::pin(grpc::get_config_part(call))),
    Call::new(operations::config::APPLY_PART, Some(Write), |call| Box::pin(http::apply_config_part(call)))
        .reviewable()
        .handler_checks_part()
        .named("config", "applyPart", "Replace one part of the gateway document")
        .with_description(
            "Other parts stay as they are. `If-Match` takes any version since which this part is unchanged.",
        )
        .with_parameters(&[
            PART_NAME,
            DRY_RUN,
            TIMEOUT_PARAMETER,
            IF_MATCH,
            IDEMPOTENCY_KEY,
            MESSAGE,
            CONFIRM_WITHIN,
            WATCH,
            IMPACT,
            DENY_OPENING,
        ])
        .with_body(DOCUMENT_BODY)
        .with_responses(&[json_success(200, "Active on every reachable node.").with_headers(APPLY_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/ApplyPart"], |call| Box::pin(grpc::apply_config_part(call))),
    Call::new(operations::config::PATCH_PART, Some(Write), |call| Box::pin(http::patch_config_part(call)))
        .handler_checks_part()
        .named("config", "patchPart", "Change some entries of one part")
        .with_description(
            "`set` is a document with the entries to add or replace, and `remove` lists names by section. \
             `before` maps a route of `set` to the route that follows it. Other new routes are appended.",
        )
        .with_parameters(&[
            PART_NAME,
            DRY_RUN,
            TIMEOUT_PARAMETER,
            IF_MATCH,
            IDEMPOTENCY_KEY,
            MESSAGE,
            CONFIRM_WITHIN,
            WATCH,
            IMPACT,
            DENY_OPENING,
        ])
        .with_body(PART_PATCH_BODY)
        .with_responses(&[json_success(200, "Active on every reachable node.").with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Parts/Patch"], |call| Box::pin(grpc::patch_config_part(call))),
    Call::new(operations::config::REMOVE_PART, Some(Write), |call| Box::pin(http::remove_config_part(call)))
        .handler_checks_part()
        .named("config", "removePart", "Remove one part of the gateway document")
        .with_parameters(&[
            PART_NAME,
            DRY_RUN,
            TIMEOUT_PARAMETER,
            IF_MATCH,
            IDEMPOTENCY_KEY,
            MESSAGE,
            CONFIRM_WITHIN,
            WATCH,
            IMPACT,
            DENY_OPENING,
        ])
        .with_responses(
            &[json_success(200, "Removed on every reachable node.").with_headers(VERSION_HEADERS)],
        )
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Config/RemovePart"], |call| Box::pin(grpc::remove_config_part(call))),
    Call::new(operations::config::SCHEMA, Some(Read), |call| Box::pin(document::schema(call)))
        .named("config", "getDocumentSchema", "The JSON Schema of the gateway document")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[success_with_content_types(200, "Draft 2020-12.", &["application/schema+json"])]),
    Call::new(operations::config::LIST_VERSIONS, Some(Read), |call| {
        Box::pin(http::list_config_versions(call))
    })
    .named("config", "listVersions", "The versions that are kept, newest first")
    .with_parameters(&[
        string_parameter("part", "Only versions that changed this part."),
        BRIEF,
        STALE_READ_PARAMETER,
        TIMEOUT_PARAMETER,
    ])
    .with_responses(&[json_success(200, "Who applied them, and when.")])
    .grpc(&["Config/ListVersions"], |call| Box::pin(grpc::list_config_versions(call))),
    Call::new(operations::config::DIFF, Some(Read), |call| Box::pin(http::diff_config_versions(call)))
        .named("config", "diffVersions", "What changed between two versions")
        .with_parameters(&[
            integer_parameter("from", "The version before `to` by default."),
            integer_parameter("to", "The current version by default."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[text_success(200, "A unified diff.")])
        .with_error_statuses(&[404])
        .grpc(&["Config/Diff"], |call| Box::pin(grpc::diff_config_versions(call))),
    Call::new(operations::config::STATUS, Some(Read), |call| Box::pin(http::document_status(call)))
        .named("config", "getDocumentStatus", "What each node runs")
        .with_parameters(&[
            integer_parameter(
                "wait",
                "Respond once every node that responds runs this version, or a later one; 504 if that \
                 takes longer than `timeout`.",
            ),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success(200, "The result for each node.")])
        .with_error_statuses(&[504])
        .grpc(&["Config/Status"], |call| Box::pin(grpc::document_status(call))),
    Call::new(operations::config::MEMORY, Some(Read), |call| Box::pin(memory::get(call)))
        .named("config", "getDocumentMemory", "The memory for changes of the gateway document")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(
            200,
            "A change of a listener may be refused if `compile_bytes` exceeds `free_bytes`.",
        )]),
    Call::new(operations::config::ROLL_BACK, Some(Write), |call| Box::pin(http::roll_back_config(call)))
        .handler_checks_part()
        .named("config", "rollBack", "Apply an earlier version again")
        .with_parameters(&[DRY_RUN, TIMEOUT_PARAMETER, IF_MATCH, IDEMPOTENCY_KEY, MESSAGE, DENY_OPENING])
        .with_body(json_request_body::<api::Rollback>())
        .with_responses(&[
            json_success(200, "It is a new version with the old content.").with_headers(VERSION_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Config/Rollback"], |call| Box::pin(grpc::roll_back_config(call))),
];
