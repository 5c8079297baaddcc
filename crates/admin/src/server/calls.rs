//! The table of all calls of the admin API. Routing, required roles, gRPC methods, the OpenAPI document and
//! the list at `GET /` are derived from this table.
//!
//! To add a call, add an entry here, its handler, and its types in `gogate_api`. A gRPC method also needs an
//! entry in `control.proto` and two adapters. Only calls in the table are served, so no handler can skip the
//! access check.

use gogate_api::{
    self as api,
    schema::{AnyObject, Binary},
};
use gogate_config::tokens::Role::{Admin, Read, Register, Write};
use http::Method;

use super::{
    consumers, grpc_adapters, http_adapters, openapi, rollout_calls, secret_adapters, site_adapters,
};
use crate::{
    call::{
        Call, RequestBody, SuccessResponse, delete, empty_success, get, json_request_body, json_success,
        patch, post, put,
        query::{
            DRY_RUN, IDEMPOTENCY_KEY, IF_MATCH, MESSAGE, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER,
            boolean_parameter, duration_parameter, header_parameter, integer_parameter, path_parameter,
            repeatable_string_parameter, string_parameter,
        },
        success_with_content_types, text_success,
        trial_options::{BRIEF, CONFIRM_WITHIN, DENY_OPENING, IMPACT, WATCH},
    },
    error::ApiError,
    resources::{
        certificates,
        cluster::{backup, members},
        config::document,
        login,
        node::{console, health, metrics, stats},
        services::{instance_sets, registry},
        sites,
        traffic::{backends, explain, history, observed, routes},
    },
};

const INSTANCE_ID: Parameter = path_parameter("id", "The id of the instance.")
    .with_schema(r#"{ "type": "string", "minLength": 1, "maxLength": 255 }"#);
const REGISTRATION_EPOCH: Parameter = integer_parameter(
    "epoch",
    "The epoch from the registration response. If the id has been registered again since, \
     nothing is changed. The epoch may be sent in a JSON body instead.",
);
const NODE_ID: Parameter = path_parameter("id", "The node id, as in `/v1/cluster`.")
    .with_schema(r##"{ "$ref": "#/components/schemas/Id" }"##);
const PART_NAME: Parameter =
    path_parameter("part", "The name of the part; `default` has all unassigned entries.")
        .with_schema(r#"{ "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$" }"#);
const SECRET_NAME: Parameter =
    path_parameter("name", "The name, as in `${secret:NAME}`.").with_schema(PART_NAME.schema);
const SERVICE_NAME: Parameter =
    path_parameter("name", "The name of the service.").with_schema(PART_NAME.schema);
const SITE_NAME: Parameter = path_parameter("name", "The name of the site.");
const SITE_PART: Parameter = string_parameter(
    "part",
    "The part to which the site belongs; by default its present part, or the token's.",
);
const SERVICE_NAME_FILTER: Parameter = string_parameter("name", "Filter by service.");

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

const INDEX_HEADERS: &[(&str, &str)] = &[("X-Gogate-Index", "Index")];
const UNREACHED_HEADERS: &[(&str, &str)] = &[("X-Gogate-Unreached", "Unreached")];
const VERSION_HEADERS: &[(&str, &str)] = &[("ETag", "ETag"), ("X-Gogate-Version", "Version")];
const APPLY_HEADERS: &[(&str, &str)] =
    &[("ETag", "ETag"), ("X-Gogate-Version", "Version"), ("X-Gogate-Warning", "Warning")];

pub(crate) const READINESS_PARAMETERS: &[Parameter] =
    &[boolean_parameter("verbose", "List each readiness condition."), TIMEOUT_PARAMETER];
const READINESS_RESPONSES: &[SuccessResponse] = &[
    text_success(200, "The node is ready."),
    text_success(503, "The node is not ready, for example because it is starting, draining or removed."),
];

/// All calls of the admin API.
pub static CALLS: &[Call] = &[
    // Probes require no credential, because health checkers usually have no token.
    get("/livez", None, |call| Box::pin(health::liveness(call)))
        .named("node", "isAlive", "Whether the process runs")
        .with_description("It never depends on other nodes.")
        .with_responses(&[text_success(200, "The process is running.")]),
    get("/readyz", None, |call| Box::pin(health::readiness(call)))
        .named("node", "isReady", "Whether this node can serve traffic")
        .with_parameters(READINESS_PARAMETERS)
        .with_responses(READINESS_RESPONSES),
    get("/health", None, |call| Box::pin(health::readiness(call)))
        .named("node", "isHealthy", "The same as /readyz")
        .with_parameters(READINESS_PARAMETERS)
        .with_responses(READINESS_RESPONSES),
    // The console's files require no credential, because the browser loads them before the user enters a
    // token.
    get("/console/{file}", None, |call| Box::pin(console::get_static_file(call))),
    get("/", Some(Read), |call| Box::pin(openapi::list_calls_as_text(call, CALLS)))
        .named("node", "listCalls", "The calls of this API, for people")
        .with_responses(&[success_with_content_types::<String>(
            200,
            "One line per call; browsers get the web console.",
            &["text/plain", "text/html"],
        )]),
    // The OpenAPI document requires a token, because it reveals the build version, which may have known
    // vulnerabilities.
    get("/openapi.json", Some(Read), |call| Box::pin(openapi::get_openapi_document(call, CALLS)))
        .named("node", "getDescription", "This document")
        .with_responses(&[json_success::<AnyObject>(200, "An OpenAPI document.")]),
    get("/metrics", Some(Read), |call| Box::pin(metrics::metrics(call)))
        .named("node", "getMetrics", "This node's metrics for Prometheus")
        .with_responses(&[text_success(200, "In the text format, version 0.0.4.")]),
    get("/backends", Some(Read), |call| Box::pin(stats::list_node_endpoints(call)))
        .named("node", "getNodeBackends", "Every endpoint as this node sees it")
        .with_responses(&[json_success::<api::NodeBackends>(200, "All services of the current document.")]),
    get("/stats", Some(Read), |call| Box::pin(stats::get_node_stats(call)))
        .named("node", "getNodeStats", "What this node has proxied since it started")
        .with_responses(&[json_success::<api::NodeStats>(200, "In total, and by service and endpoint.")]),
    get("/v1/caller", Some(Read), |call| Box::pin(console::get_caller_identity(call)))
        .named("node", "getCaller", "Your name and role")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Caller>(200, "The caller's identity.")]),
    get("/v1/login", None, |call| Box::pin(login::options(call)))
        .named("node", "getLoginOptions", "Whether this node offers single sign-on")
        .with_responses(&[json_success::<api::LoginOptions>(200, "The settings.")])
        .with_error_statuses(&[503]),
    post("/v1/login", None, |call| Box::pin(login::begin(call)))
        .named("node", "beginLogin", "Begin a login with OpenID Connect")
        .with_responses(&[json_success::<api::LoginRedirect>(200, "The login continues at the provider.")])
        .with_error_statuses(&[404, 503]),
    post("/v1/login/finish", None, |call| Box::pin(login::finish(call)))
        .named("node", "finishLogin", "Exchange the provider's response for a session")
        .with_body(json_request_body::<api::LoginCallback>())
        .with_responses(&[json_success::<api::LoginSession>(200, "The new session.")])
        .with_error_statuses(&[403, 404, 503]),
    post("/v1/login/refresh", None, |call| Box::pin(login::refresh(call)))
        .named("node", "refreshLogin", "Replace the expired token of a session")
        .with_body(json_request_body::<api::SessionToken>())
        .with_responses(&[json_success::<api::LoginSession>(200, "The session with a valid token.")])
        .with_error_statuses(&[401, 404, 503]),
    post("/v1/login/end", None, |call| Box::pin(login::end(call)))
        .named("node", "endLogin", "End a session on all nodes")
        .with_body(json_request_body::<api::SessionToken>())
        .with_responses(&[empty_success(204, "The session has ended.")])
        .with_error_statuses(&[401, 404, 503]),
    get("/v1/services", Some(Read), |call| Box::pin(http_adapters::list_instances(call)))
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
        .with_responses(&[json_success::<Vec<api::Instance>>(200, "At the index in `X-Gogate-Index`.")
            .with_headers(&[("X-Gogate-Index", "Index"), ("X-Gogate-Total", "Total")])])
        .grpc(&["Registry/List"], |call| Box::pin(grpc_adapters::list_instances(call))),
    post("/v1/services", Some(Register), |call| Box::pin(http_adapters::register_instance(call)))
        .named("services", "registerInstance", "Register an instance")
        .with_parameters(&[TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::Registration>())
        .with_responses(&[
            json_success::<api::Instance>(200, "An instance with this id was replaced.")
                .with_headers(INDEX_HEADERS),
            json_success::<api::Instance>(201, "The instance was created.").with_headers(INDEX_HEADERS),
        ])
        .with_error_statuses(&[422, 504])
        .grpc(&["Registry/Register"], |call| Box::pin(grpc_adapters::register_instance(call))),
    get("/v1/services/{id}", Some(Read), |call| Box::pin(registry::get(call)))
        .named("services", "getInstance", "One instance")
        .with_parameters(&[INSTANCE_ID, STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[
            json_success::<api::Instance>(200, "The registered instance.").with_headers(INDEX_HEADERS)
        ])
        .with_error_statuses(&[404]),
    delete("/v1/services/{id}", Some(Register), |call| Box::pin(http_adapters::deregister_instance(call)))
        .named("services", "deregisterInstance", "Deregister an instance")
        .with_parameters(&[INSTANCE_ID, REGISTRATION_EPOCH, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_responses(&[
            empty_success(204, "The instance receives no new requests.").with_headers(INDEX_HEADERS)
        ])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Registry/Deregister"], |call| Box::pin(grpc_adapters::deregister_instance(call))),
    put(instance_sets::PATH, Some(Register), |call| Box::pin(http_adapters::replace_instances(call)))
        .named("services", "replaceInstances", "Replace a service's instance set")
        .with_description(
            "Each node switches from the old set to the new set in one step. Instances that were registered \
             individually are not affected.",
        )
        .with_parameters(&[SERVICE_NAME, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_body(json_request_body::<api::InstanceSet>())
        .with_responses(&[
            json_success::<api::SetReplacement>(200, "The set was stored.").with_headers(INDEX_HEADERS)
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Registry/ReplaceInstances"], |call| Box::pin(grpc_adapters::replace_instances(call))),
    put("/v1/services/{id}/heartbeat", Some(Register), |call| Box::pin(http_adapters::heartbeat(call)))
        .heartbeat()
        .named("services", "sendHeartbeat", "Renew an instance")
        .with_description(
            "Send three for each TTL. After 404 register it again. 409, with an `epoch` only: another \
             registration has the id; continue, and register again once it is gone (404).",
        )
        .with_parameters(&[INSTANCE_ID, REGISTRATION_EPOCH, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Heartbeat>(200, "The TTL has restarted.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Registry/Heartbeat", "Registry/Beat"], |call| Box::pin(grpc_adapters::heartbeat(call))),
    put("/v1/services/{id}/disabled", Some(Register), |call| Box::pin(http_adapters::disable_instance(call)))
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
        .grpc(&["Registry/Disable"], |call| Box::pin(grpc_adapters::disable_instance(call))),
    delete("/v1/services/{id}/disabled", Some(Register), |call| {
        Box::pin(http_adapters::enable_instance(call))
    })
    .named("services", "enableInstance", "Send an instance new requests again")
    .with_parameters(&[INSTANCE_ID, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
    .with_responses(&[empty_success(204, "The instance is enabled.").with_headers(INDEX_HEADERS)])
    .with_error_statuses(&[404, 422, 504])
    .grpc(&["Registry/Enable"], |call| Box::pin(grpc_adapters::enable_instance(call))),
    get("/v1/config", Some(Read), |call| Box::pin(http_adapters::get_document(call)))
        .named("config", "getDocument", "The gateway document")
        .with_parameters(&[
            integer_parameter("version", "This version; the current one by default."),
            boolean_parameter("secrets", "Include secrets. Requires the role `admin`."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[success_with_content_types::<AnyObject>(
            200,
            "The document as it was submitted. Secrets are `***`.",
            &["application/yaml", "application/json"],
        )
        .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[404])
        .grpc(&["Config/Get"], |call| Box::pin(grpc_adapters::get_document(call))),
    put("/v1/config", Some(Write), |call| Box::pin(http_adapters::apply_document(call)))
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
        .with_responses(&[json_success::<api::Applied>(200, "Active on every reachable node.")
            .with_headers(APPLY_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/Apply"], |call| Box::pin(grpc_adapters::apply_document(call))),
    patch("/v1/config", Some(Write), |call| Box::pin(http_adapters::patch_document(call)))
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
        .with_responses(&[json_success::<api::Applied>(200, "Active on every reachable node.")
            .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/Patch"], |call| Box::pin(grpc_adapters::patch_document(call))),
    get("/v1/config/parts", Some(Read), |call| Box::pin(http_adapters::list_config_parts(call)))
        .named("config", "listParts", "The parts of the gateway document")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::NamedPart>>(200, "The parts, sorted by name.")])
        .grpc(&["Config/ListParts"], |call| Box::pin(grpc_adapters::list_config_parts(call))),
    get("/v1/config/parts/{part}", Some(Read), |call| Box::pin(http_adapters::get_config_part(call)))
        .named("config", "getPart", "One part of the gateway document")
        .with_parameters(&[
            PART_NAME,
            integer_parameter("version", "As in this version of the document; the current one by default."),
            boolean_parameter("secrets", "Include secrets. Requires the role `admin`."),
            STALE_READ_PARAMETER,
            BRIEF,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[success_with_content_types::<AnyObject>(
            200,
            "The part's entries, and the version of its last change. Secrets are `***`.",
            &["application/yaml", "application/json"],
        )
        .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[404])
        .grpc(&["Config/GetPart"], |call| Box::pin(grpc_adapters::get_config_part(call))),
    put("/v1/config/parts/{part}", Some(Write), |call| Box::pin(http_adapters::apply_config_part(call)))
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
        .with_responses(&[json_success::<api::Applied>(200, "Active on every reachable node.")
            .with_headers(APPLY_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Config/ApplyPart"], |call| Box::pin(grpc_adapters::apply_config_part(call))),
    patch("/v1/config/parts/{part}", Some(Write), |call| Box::pin(http_adapters::patch_config_part(call)))
        .named("config", "patchPart", "Change some entries of one part")
        .with_description(
            "`set` is a document with the entries to add or replace, and `remove` lists names by section. \
             `before` maps a route of `set` to the route that follows it. Other new routes are appended.",
        )
        .with_parameters(&[PART_NAME, DRY_RUN, TIMEOUT_PARAMETER, IF_MATCH, IDEMPOTENCY_KEY, MESSAGE, CONFIRM_WITHIN, WATCH, IMPACT, DENY_OPENING])
        .with_body(PART_PATCH_BODY)
        .with_responses(&[json_success::<api::Applied>(200, "Active on every reachable node.")
            .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Parts/Patch"], |call| Box::pin(grpc_adapters::patch_config_part(call))),
    delete("/v1/config/parts/{part}", Some(Write), |call| Box::pin(http_adapters::remove_config_part(call)))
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
        .with_responses(&[json_success::<api::Applied>(200, "Removed on every reachable node.")
            .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Config/RemovePart"], |call| Box::pin(grpc_adapters::remove_config_part(call))),
    get("/v1/secrets", Some(Read), |call| Box::pin(secret_adapters::list(call)))
        .named("config", "listSecrets", "The stored secrets, without their values")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::StoredSecret>>(200, "Sorted by name.")])
        .grpc(&["Secrets/List"], |call| Box::pin(secret_adapters::grpc_list(call))),
    put("/v1/secrets/{name}", Some(Admin), |call| Box::pin(secret_adapters::put(call)))
        .named("config", "setSecret", "Store or rotate a secret")
        .with_description("The body is the value. A value that the current document cannot use is refused.")
        .with_parameters(&[
            SECRET_NAME,
            string_parameter("part", "The part whose tokens may use it. Empty for none, absent to keep it."),
            WATCH,
            TIMEOUT_PARAMETER,
        ])
        .with_body(RequestBody { content_types: &["text/plain"], ..json_request_body::<String>() })
        .with_responses(&[json_success::<api::StoredSecret>(200, "Every live node uses the value.")
            .with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Secrets/Set"], |call| Box::pin(secret_adapters::grpc_put(call))),
    post("/v1/secrets/{name}/undo", Some(Admin), |call| Box::pin(secret_adapters::undo(call)))
        .named("config", "undoSecret", "Restore the value that the last rotation has replaced")
        .with_description("It works once for each rotation, within a day.")
        .with_parameters(&[SECRET_NAME, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::StoredSecret>(200, "Every live node uses the restored value.")
            .with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[404, 409, 422, 504]),
    delete("/v1/secrets/{name}", Some(Admin), |call| Box::pin(secret_adapters::delete(call)))
        .named("config", "deleteSecret", "Delete a secret that is not in use")
        .with_parameters(&[SECRET_NAME, TIMEOUT_PARAMETER])
        .with_responses(&[empty_success(204, "The secret is deleted.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Secrets/Delete"], |call| Box::pin(secret_adapters::grpc_delete(call))),
    get("/v1/config/schema", Some(Read), |call| Box::pin(document::schema(call)))
        .named("config", "getDocumentSchema", "The JSON Schema of the gateway document")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[success_with_content_types::<AnyObject>(
            200,
            "Draft 2020-12.",
            &["application/schema+json"],
        )]),
    get("/v1/config/versions", Some(Read), |call| Box::pin(http_adapters::list_config_versions(call)))
        .named("config", "listVersions", "The versions that are kept, newest first")
        .with_parameters(&[
            string_parameter("part", "Only versions that changed this part."),
            BRIEF,
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success::<Vec<api::Version>>(200, "Who applied them, and when.")])
        .grpc(&["Config/ListVersions"], |call| Box::pin(grpc_adapters::list_config_versions(call))),
    get("/v1/config/diff", Some(Read), |call| Box::pin(http_adapters::diff_config_versions(call)))
        .named("config", "diffVersions", "What changed between two versions")
        .with_parameters(&[
            integer_parameter("from", "The version before `to` by default."),
            integer_parameter("to", "The current version by default."),
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[text_success(200, "A unified diff.")])
        .with_error_statuses(&[404])
        .grpc(&["Config/Diff"], |call| Box::pin(grpc_adapters::diff_config_versions(call))),
    get("/v1/config/status", Some(Read), |call| Box::pin(http_adapters::document_status(call)))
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
        .with_responses(&[json_success::<api::DocumentStatus>(200, "The result for each node.")])
        .with_error_statuses(&[504])
        .grpc(&["Config/Status"], |call| Box::pin(grpc_adapters::document_status(call))),
    rollout_calls::CONFIRM,
    rollout_calls::GET_ROLLOUTS,
    rollout_calls::LIST_CANARIES,
    rollout_calls::PROMOTE_CANARY,
    rollout_calls::ABORT_CANARY,
    rollout_calls::RETRY_CANARY,
    post("/v1/config/rollback", Some(Write), |call| Box::pin(http_adapters::roll_back_config(call)))
        .named("config", "rollBack", "Apply an earlier version again")
        .with_parameters(&[DRY_RUN, TIMEOUT_PARAMETER, IF_MATCH, IDEMPOTENCY_KEY, MESSAGE, DENY_OPENING])
        .with_body(json_request_body::<api::Rollback>())
        .with_responses(&[json_success::<api::Applied>(200, "It is a new version with the old content.")
            .with_headers(VERSION_HEADERS)])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Config/Rollback"], |call| Box::pin(grpc_adapters::roll_back_config(call))),
    consumers::LIST_CONSUMERS,
    consumers::IMPORT_CONSUMERS,
    consumers::GET_CONSUMER,
    consumers::PUT_CONSUMER,
    consumers::DELETE_CONSUMER,
    consumers::CREATE_KEY,
    consumers::REVOKE_KEY,
    consumers::UPDATE_KEY,
    consumers::CREDIT_USAGE,
    consumers::GET_USAGE,
    consumers::LIST_USAGE,
    consumers::WATCH_USAGE,
    consumers::LIST_PLANS,
    consumers::LIST_BANS,
    consumers::ADD_BAN,
    consumers::IMPORT_BANS,
    consumers::LIFT_BAN,
    get("/v1/budgets", Some(Read), |call| Box::pin(http_adapters::list_rate_limits(call)))
        .named("budgets", "listBudgets", "The cluster-wide budgets")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::Budget>>(200, "With each node's share.")])
        .grpc(&["Budgets/List"], |call| Box::pin(grpc_adapters::list_rate_limits(call))),
    get("/v1/budgets/{name}", Some(Read), |call| Box::pin(http_adapters::get_rate_limit(call)))
        .named("budgets", "getBudget", "One budget")
        .with_parameters(&[path_parameter("name", ""), STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Budget>(200, "With each node's share.")])
        .with_error_statuses(&[404])
        .grpc(&["Budgets/Get"], |call| Box::pin(grpc_adapters::get_rate_limit(call))),
    get("/v1/certificates", Some(Read), |call| Box::pin(http_adapters::list_certificates(call)))
        .named("certificates", "listCertificates", "The certificates of the gateway document")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::Certificate>>(200, "With their state on each node.")])
        .with_error_statuses(&[422])
        .grpc(&["Certificates/List"], |call| Box::pin(grpc_adapters::list_certificates(call))),
    post("/v1/certificates", Some(Write), |call| Box::pin(certificates::import(call)))
        .named(
            "certificates",
            "importCertificate",
            "Take over a certificate, to be served and renewed instead of ordered",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::CertificateWithKey>())
        .with_responses(&[json_success::<api::ImportedCertificate>(
            200,
            "The certificate is stored encrypted.",
        )])
        .with_error_statuses(&[422, 504]),
    post("/v1/certificates/{name}/renew", Some(Write), |call| {
        Box::pin(http_adapters::renew_certificate(call))
    })
    .named("certificates", "renewCertificate", "Order a certificate anew")
    .with_description(
        "For those with `acme`. `timeout` is 60s by default. After 409 for a failed attempt and after \
             504, the cluster goes on trying.",
    )
    .with_parameters(&[path_parameter("name", "The name of the certificate."), TIMEOUT_PARAMETER])
    .with_responses(&[json_success::<api::Certificate>(200, "Every node that responds serves the new one.")])
    .with_error_statuses(&[404, 409, 422, 504])
    .grpc(&["Certificates/Renew"], |call| Box::pin(grpc_adapters::renew_certificate(call))),
    post("/v1/certificates/{name}/export", Some(Admin), |call| {
        Box::pin(http_adapters::export_certificate(call))
    })
    .named("certificates", "exportCertificate", "Export an ACME certificate with its private key")
    .with_parameters(&[path_parameter("name", "The name of the certificate."), TIMEOUT_PARAMETER])
    .with_responses(&[json_success::<api::ExportedCertificate>(200, "The current certificate.")])
    .with_error_statuses(&[404, 409])
    .grpc(&["Certificates/Export"], |call| Box::pin(grpc_adapters::export_certificate(call))),
    get("/v1/acme-accounts", Some(Read), |call| Box::pin(http_adapters::list_acme_accounts(call)))
        .named("certificates", "listAcmeAccounts", "The cluster's accounts at CAs")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::AcmeAccount>>(200, "Without private keys.")])
        .grpc(&["Certificates/ListAccounts"], |call| Box::pin(grpc_adapters::list_acme_accounts(call))),
    post("/v1/acme-accounts", Some(Admin), |call| Box::pin(http_adapters::import_acme_account(call)))
        .named("certificates", "importAcmeAccount", "Use an existing account at a CA")
        .with_description("The node looks up the key at the CA. `timeout` is 60s by default.")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::AcmeAccountKey>())
        .with_responses(&[json_success::<api::AcmeAccount>(200, "Later orders use this account.")])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Certificates/ImportAccount"], |call| Box::pin(grpc_adapters::import_acme_account(call))),
    get("/v1/internal-ca", Some(Read), |call| Box::pin(certificates::get_internal_ca_root(call)))
        .named("certificates", "getInternalCa", "The certificate of the cluster's own CA")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[text_success(200, "In PEM, for clients to trust.")])
        .with_error_statuses(&[404]),
    post("/v1/cache/purge", Some(Write), |call| Box::pin(http_adapters::purge_cache(call)))
        .named("traffic", "purgeCache", "Remove cached responses on all nodes")
        .with_description("A purge covers all variants, both schemes, and responses that are being fetched.")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::CachePurge>())
        .with_responses(&[json_success::<api::CachePurgeResult>(
            200,
            "Every live node has removed the responses.",
        )
        .with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Cache/Purge"], |call| Box::pin(grpc_adapters::purge_cache(call))),
    get("/v1/sites", Some(Read), |call| Box::pin(site_adapters::http_list(call)))
        .named("sites", "listSites", "The published sites")
        .with_parameters(&[boolean_parameter("progress", "List the nodes that still copy an unfinished publication."), STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::Site>>(200, "The sites, sorted by name.")])
        .grpc(&["Sites/List"], |call| Box::pin(site_adapters::grpc_list(call))),
    post("/v1/sites/{name}/missing", Some(Write), |call| Box::pin(sites::find_missing(call)))
        .named("sites", "findMissingContents", "Find the files of a site that this node lacks")
        .with_parameters(&[SITE_NAME, SITE_PART, TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::SiteManifest>())
        .with_responses(&[json_success::<api::MissingContents>(200, "The contents to upload.")])
        .with_error_statuses(&[409, 422]),
    post("/v1/sites/{name}/contents", Some(Write), |call| Box::pin(sites::upload(call)))
        .named("sites", "uploadContents", "Upload files of a site to this node")
        .with_description("Send each file as its SHA-256 (32 bytes), size (8 bytes, big-endian) and content.")
        .with_parameters(&[SITE_NAME, TIMEOUT_PARAMETER])
        .with_body(RequestBody {
            is_required: false,
            content_types: &["application/octet-stream"],
            ..json_request_body::<Binary>()
        })
        .with_responses(&[empty_success(204, "The files can be published at this node for an hour.")]),
    put("/v1/sites/{name}", Some(Write), |call| Box::pin(sites::publish(call)))
        .named("sites", "publishSite", "Publish uploaded files as a version of a site")
        .with_description("The call is idempotent. It fails with 412 if this node lacks a file.")
        .with_parameters(&[SITE_NAME, SITE_PART, TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::SiteManifest>())
        .with_responses(&[json_success::<api::Site>(200, "Every live node serves the version.")
            .with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[409, 412, 422, 504]),
    post("/v1/sites/{name}/rollback", Some(Write), |call| Box::pin(site_adapters::http_roll_back(call)))
        .named("sites", "rollBackSite", "Return to an earlier version of a site")
        .with_parameters(&[
            SITE_NAME,
            integer_parameter("version", "By default, the version that the current one replaced."),
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success::<api::Site>(200, "Every live node serves the version.")
            .with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Sites/Rollback"], |call| Box::pin(site_adapters::grpc_roll_back(call))),
    delete("/v1/sites/{name}", Some(Write), |call| Box::pin(site_adapters::http_delete(call)))
        .named("sites", "deleteSite", "Delete a site that no route serves")
        .with_parameters(&[SITE_NAME, TIMEOUT_PARAMETER])
        .with_responses(&[empty_success(204, "The site was deleted.").with_headers(UNREACHED_HEADERS)])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Sites/Delete"], |call| Box::pin(site_adapters::grpc_delete(call))),
    get("/v1/stats", Some(Read), |call| Box::pin(observed::get_cluster_stats(call)))
        .named("traffic", "getStats", "The traffic of the whole cluster")
        .with_description(
            "The window is about the last ten seconds. In the first response after a while \
             `window_ms` is 0, and with it the rates: ask again after a second.",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Stats>(200, "By node, route, service, endpoint and budget.")]),
    get("/v1/stats/history", Some(Read), |call| Box::pin(history::get_traffic_history(call)))
        .named("traffic", "getStatsHistory", "The traffic of the last five minutes")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::StatsHistory>(200, "Each list has the oldest value first.")]),
    get("/v1/routes", Some(Read), |call| Box::pin(routes::list(call)))
        .named("traffic", "listRoutes", "The routes of the current document")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Routes>(200, "The routes in document order.")])
        .with_error_statuses(&[422]),
    get("/v1/failures", Some(Read), |call| Box::pin(observed::list_failed_requests(call)))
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
        .with_responses(&[json_success::<api::Failures>(
            200,
            "Newest first: 5xx, and what the gateway refused. Each node keeps 200.",
        )]),
    get("/v1/backends", Some(Read), |call| Box::pin(backends::list(call)))
        .named("traffic", "listBackends", "Every endpoint as every node sees it")
        .with_parameters(&[
            string_parameter("service", "Filter by service."),
            string_parameter("search", "Case-insensitive search in the address and service name."),
            integer_parameter("limit", "The maximum number of endpoints, up to 10,000."),
            TIMEOUT_PARAMETER,
        ])
        .with_responses(&[json_success::<api::Backends>(200, "By service, failing endpoints first.")])
        .with_error_statuses(&[404]),
    get("/v1/backends/use", Some(Read), |call| Box::pin(backends::get_use(call)))
        .named("traffic", "getEndpointUse", "Whether an endpoint is ready, and its requests in flight")
        .with_parameters(&[
            string_parameter("service", "The name of the service.").required(),
            string_parameter("address", "The endpoint's address, as it was registered.").required(),
        ])
        .with_responses(&[json_success::<api::EndpointUse>(200, "The endpoint's state on each node.")]),
    get("/v1/explain", Some(Read), |call| Box::pin(explain::explain(call)))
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
        .with_responses(&[json_success::<api::Explanation>(200, "No request is sent.")])
        .with_error_statuses(&[404, 409, 422]),
    get("/v1/cluster", Some(Read), |call| Box::pin(http_adapters::cluster_status(call)))
        .named("cluster", "getCluster", "The nodes and the leader")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Cluster>(200, "The status, available even without a quorum.")])
        .grpc(&["Cluster/Status"], |call| Box::pin(grpc_adapters::cluster_status(call))),
    post("/v1/cluster/members", Some(Admin), |call| Box::pin(http_adapters::add_member(call)))
        .named("cluster", "addMember", "Add a node that waits to join")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::NewMember>())
        .with_responses(&[json_success::<api::Member>(201, "The node was added.")])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Cluster/AddMember"], |call| Box::pin(grpc_adapters::add_member(call))),
    delete("/v1/cluster/members/{id}", Some(Admin), |call| Box::pin(http_adapters::remove_member(call)))
        .named("cluster", "removeMember", "Remove a node for good")
        .with_parameters(&[NODE_ID, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_responses(&[empty_success(204, "The node was removed.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Cluster/RemoveMember"], |call| Box::pin(grpc_adapters::remove_member(call))),
    post("/v1/cluster/members/{id}/promote", Some(Admin), |call| {
        Box::pin(http_adapters::promote_member(call))
    })
    .named("cluster", "promoteMember", "Promote a learner to voter")
    .with_parameters(&[NODE_ID, TIMEOUT_PARAMETER])
    .with_responses(&[json_success::<api::Member>(200, "The node votes, or will once it has caught up.")])
    .with_error_statuses(&[404, 409, 504])
    .grpc(&["Cluster/PromoteMember"], |call| Box::pin(grpc_adapters::promote_member(call))),
    post("/v1/cluster/transfer-leader", Some(Admin), |call| Box::pin(http_adapters::transfer_leader(call)))
        .named("cluster", "transferLeader", "Hand over the leadership")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(RequestBody { is_required: false, ..json_request_body::<api::NewLeader>() })
        .with_responses(&[json_success::<api::Leader>(200, "Another node leads.")])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Cluster/TransferLeader"], |call| Box::pin(grpc_adapters::transfer_leader(call))),
    // A backup requires the admin role, because it contains all secrets.
    get("/v1/cluster/backup", Some(Admin), |call| Box::pin(backup::backup(call)))
        .named("cluster", "backUp", "All instances and documents as one file")
        .with_parameters(&[
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
            header_parameter(
                "X-Gogate-Compact",
                "With `true`, the file is smaller, but the commands of earlier releases may be unable to read it.",
            )
            .with_schema(r#"{ "type": "string" }"#),
        ])
        .with_responses(&[success_with_content_types::<Binary>(
            200,
            "The backup, with secrets.",
            &["application/octet-stream"],
        )
        .with_headers(INDEX_HEADERS)]),
    post("/v1/cluster/restore", Some(Admin), |call| Box::pin(backup::restore(call)))
        .named("cluster", "restore", "Restore a backup, and keep withdrawn access withdrawn")
        .with_parameters(&[
            boolean_parameter("dry_run", "List what the restore would remove and open, without restoring anything."),
            boolean_parameter("force", "Replace the contents of a cluster that is not empty."),
            boolean_parameter(
                "without_secrets",
                "Leaves out the old cluster's certificates and stored secrets, whose key is lost.",
            ),
            boolean_parameter(
                "revive_withdrawn",
                "Also undo the revocations, bans, deletions and changes of secrets since the backup.",
            ),
            TIMEOUT_PARAMETER,
            header_parameter(
                "X-Gogate-Extend-Timeout",
                "With `true`, the timeout starts again whenever the restore progresses, so only a stalled restore fails.",
            )
            .with_schema(r#"{ "type": "string" }"#),
        ])
        .with_body(RequestBody {
            content_types: &["application/octet-stream"],
            ..json_request_body::<Binary>()
        })
        .with_responses(&[json_success::<api::Restored>(200, "The backup was restored.")])
        .with_error_statuses(&[409, 504]),
    get("/v1/cluster/restore", Some(Admin), |call| Box::pin(backup::restore_status(call)))
        .named("cluster", "restoreStatus", "The progress of a restore that was sent to this node")
        .with_responses(&[json_success::<api::RestoreStatus>(200, "The progress.")]),
    post("/v1/cluster/snapshot", Some(Admin), |call| Box::pin(http_adapters::trigger_raft_snapshot(call)))
        .named("cluster", "takeSnapshots", "Have every node take a snapshot")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::Snapshots>(200, "The result for each node.")])
        .grpc(&["Cluster/Snapshot"], |call| Box::pin(grpc_adapters::trigger_raft_snapshot(call))),
    put("/v1/cluster/hold", Some(Admin), |call| Box::pin(members::set_format_upgrades_suspended(call, true)))
        .named(
            "cluster",
            "holdFormat",
            "Keep the storage format during an upgrade, so that the old release can start again",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<api::FormatHold>(200, "The result on each node.")]),
    delete("/v1/cluster/hold", Some(Admin), |call| {
        Box::pin(members::set_format_upgrades_suspended(call, false))
    })
    .named("cluster", "releaseFormat", "Let the storage format rise")
    .with_parameters(&[TIMEOUT_PARAMETER])
    .with_responses(&[json_success::<api::FormatHold>(200, "The result on each node.")]),
    post("/v1/node/drain", Some(Admin), |call| Box::pin(http_adapters::drain_node(call)))
        .named("node", "drain", "Drain this node")
        .with_description(
            "It reports not ready, finishes open requests, and hands over if it leads. It does not \
             end by itself.",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[
            json_success::<api::Drain>(200, "The node is drained and can be stopped."),
            json_success::<api::Drain>(202, "The node is still draining. Repeat the call."),
        ])
        .grpc(&["Cluster/Drain"], |call| Box::pin(grpc_adapters::drain_node(call))),
    get("/v1/events", Some(Read), |call| Box::pin(history::list_recent_events(call)))
        .named("services", "listEvents", "The last 300 changes that this node remembers")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success::<Vec<api::PastEvent>>(200, "Newest first.")]),
    get("/v1/watch", Some(Read), |call| Box::pin(http_adapters::watch_changes(call)))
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
        .with_responses(&[success_with_content_types::<api::Event>(
            200,
            "Server-sent events, until the client disconnects.",
            &["text/event-stream"],
        )
        .with_headers(INDEX_HEADERS)])
        .grpc(&["Registry/Watch"], |call| Box::pin(grpc_adapters::watch_changes(call))),
];

/// Returns the call that matches the method and path, or a 404 or 405 error.
pub(crate) fn find(method: &Method, path: &str) -> Result<&'static Call, ApiError> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let mut allow = Vec::new();
    for call in CALLS.iter().filter(|call| call.matches_path(path)) {
        if call.method == method {
            return Ok(call);
        }
        allow.push(call.method);
        if call.method == "GET" {
            allow.push("HEAD");
        }
    }
    if allow.is_empty() {
        return Err(ApiError::unknown_path(path));
    }
    allow.sort_unstable();
    Err(ApiError::Method { allow: allow.join(", ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_found_by_its_path_and_then_its_method() {
        let find = |method: Method, path: &str| find(&method, path).map(|call| call.path);
        assert_eq!(find(Method::HEAD, "/").unwrap(), "/");
        assert_eq!(find(Method::PUT, "/v1/services/a/heartbeat").unwrap(), "/v1/services/{id}/heartbeat");
        let allow = "GET, HEAD, POST".into();
        assert_eq!(find(Method::PATCH, "/v1/services").unwrap_err(), ApiError::Method { allow });
        assert!(matches!(find(Method::GET, "/v1/services/a/b"), Err(ApiError::NotFound(_))));
        assert!(matches!(find(Method::GET, "/v1"), Err(ApiError::NotFound(_))));
    }
}
