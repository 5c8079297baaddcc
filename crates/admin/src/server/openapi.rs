//! Generates the OpenAPI document at `/openapi.json` and the plain-text list of calls at `/`.
//!
//! Operations are generated from the table of calls, and schemas from the types of `gogate_api`. The test
//! harness validates every response against the document, and `.ci/openapi` generates requests from it.

use std::sync::OnceLock;

use bytes::Bytes;
use gogate_api as api;
use http::StatusCode;
use schemars::SchemaGenerator;
use serde_json::{Map, Value, json};

use crate::{
    call::{Call, Request, RequestBody, SuccessResponse, query::Parameter},
    error::ApiError,
    response::{Response, json_bytes, json_text, text},
};

/// The status, component name and description of each error response.
const ERROR_RESPONSES: [(u16, &str, &str); 12] = [
    (400, "Malformed", "The request is malformed."),
    (401, "Unauthenticated", "A token or a client certificate is required."),
    (403, "NotAllowed", "The caller's role does not permit it, or a web page of another host made the call."),
    (404, "NotFound", "The resource does not exist."),
    (409, "Conflict", "A node cannot apply the change, or the change is unsafe. Nothing was changed."),
    (412, "Stale", "The document has changed since the expected version."),
    (413, "TooLarge", "The body is too large."),
    (415, "MediaType", "The content type is not supported: use `Content-Type: application/json`."),
    (422, "Invalid", "The body is invalid: `problems` has everything that is wrong."),
    (429, "TooMany", "Too many changes, or wrong tokens."),
    (503, "Unavailable", "No quorum, or this node cannot take part: try another one. Nothing was written."),
    (504, "Unknown", "The outcome is unknown: the write may have been done, or may yet be."),
];

/// `GET /openapi.json`
pub(crate) async fn get_openapi_document(request: Request<'_>, calls: &[Call]) -> Result<Response, ApiError> {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    let made = DOCUMENT.get_or_init(|| json_bytes(&describe(calls, request.context.build)).into());
    Ok(json_text(made.clone()))
}

/// `GET /`
pub(crate) async fn list_calls_as_text(request: Request<'_>, calls: &[Call]) -> Result<Response, ApiError> {
    let mut lines = format!("gogate {} node {}\n\n", request.context.build, request.context.node);
    for call in calls.iter().filter(|call| !call.id.is_empty()) {
        let query = call.parameters.iter().filter(|parameter| parameter.is_in_query());
        let query =
            query.map(|own| if own.is_flag() { own.name.to_owned() } else { format!("{}=", own.name) });
        let query = query.collect::<Vec<_>>().join("&");
        let target = if query.is_empty() { call.path.to_owned() } else { format!("{}?{query}", call.path) };
        lines.push_str(&format!("{:<6} {target:<60} {}\n", call.method, call.summary));
    }
    Ok(text(StatusCode::OK, lines))
}

/// Generates the OpenAPI document for `calls`.
///
/// # Panics
/// Panics if a schema in the table of calls is not valid JSON.
#[must_use]
pub fn describe(calls: &[Call], version: &str) -> Value {
    let mut generator = api::schema::generator();
    let mut paths = json!({});
    for call in calls.iter().filter(|call| !call.id.is_empty()) {
        paths[call.path][call.method.to_ascii_lowercase()] = openapi_operation(call, &mut generator);
    }
    json!({
        "openapi": "3.1.1",
        "info": {
            "title": "gogate admin API",
            "version": version,
            "summary": "Services, configuration, budgets and the cluster: any node takes every call.",
            "description": "Errors are `application/problem+json` (RFC 9457). 503 means that nothing was written, \
                504 that the outcome is unknown. An unknown query parameter is an error.",
            "license": { "name": "Apache 2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/", "description": "The node that served this document." }],
        "tags": [
            { "name": "traffic", "description": "The whole cluster's traffic. `missing` names unresponsive nodes." },
            { "name": "consumers", "description": "The role `consumers` may make these calls and no others. `write` includes it." },
            { "name": "bans" },
            { "name": "services" }, { "name": "config" }, { "name": "budgets" }, { "name": "certificates" },
            { "name": "sites" },
            { "name": "cluster" }, { "name": "node", "description": "About the node that is called." },
        ],
        "paths": paths,
        "components": openapi_components(generator),
    })
}

fn openapi_components(mut generator: SchemaGenerator) -> Value {
    let (integer, string) = (json!({ "type": "integer", "format": "int64" }), json!({ "type": "string" }));
    let problem =
        json!({ "application/problem+json": { "schema": generator.subschema_for::<api::Problem>() } });
    let mut responses = json!({});
    for (status, name, description) in ERROR_RESPONSES {
        responses[name] = json!({ "description": description, "content": problem });
        match status {
            401 => responses[name]["headers"] = json!({ "WWW-Authenticate": { "schema": string } }),
            429 | 503 => responses[name]["headers"] = json!({ "Retry-After": { "schema": integer } }),
            _ => {}
        }
    }
    json!({
        "schemas": generator.take_definitions(true),
        "responses": responses,
        "headers": {
            "Index": { "description": "The index of the last change that the response includes.", "schema": integer, "required": true },
            "Total": { "description": "The number of matches, ignoring `limit` and `after`.", "schema": integer },
            "Warning": { "description": "A problem that the change may cause later.", "schema": string },
            "Unreached": { "description": "The nodes that did not confirm the change. They apply it when they return.", "schema": string },
            "ETag": { "description": "The version of the document, in quotes; not with `dry_run`.", "schema": string },
            "Version": { "description": "The version of the document; not with `dry_run`.", "schema": integer },
        },
        "securitySchemes": {
            "token": {
                "type": "http",
                "scheme": "bearer",
                "description": "A token of `admin.tokens_file`. Each call names the least role: read, register, write, \
                    admin. Without that file no credential is required. Behind a proxy that uses `Authorization` \
                    itself, send it as `X-Gogate-Token`.",
            },
            "certificate": { "type": "mutualTLS", "description": "A client certificate of the CA in `admin.tls.client_ca`." },
        },
    })
}

/// Returns whether a call can fail with `status`, either in the server or in its handler.
fn can_fail_with_status(call: &Call, status: u16) -> bool {
    match status {
        _ if call.errors.contains(&status) => true,
        400 => !call.parameters.is_empty(),
        401 | 403 | 429 | 503 => call.role.is_some(),
        412 => call.parameters.iter().any(|parameter| parameter.name == "If-Match"),
        413 => call.body.is_some(),
        415 => call.method == "POST",
        _ => false,
    }
}

fn parse_schema(json: &str) -> Value {
    serde_json::from_str(json).expect("the API's own schemas are JSON")
}

fn openapi_operation(call: &Call, generator: &mut SchemaGenerator) -> Value {
    let role = call.role.map(|role| role.word());
    let security = role.map_or(json!([]), |role| json!([{ "token": [role] }, { "certificate": [role] }]));
    let mut responses = Map::new();
    for (status, name, _) in ERROR_RESPONSES {
        if can_fail_with_status(call, status) {
            responses.insert(status.to_string(), component_reference("responses", name));
        }
    }
    responses.extend(
        call.responses.iter().map(|response| {
            (response.status.to_string(), describe_success_response(call, response, generator))
        }),
    );
    let mut operation = json!({
        "operationId": call.id, "tags": [call.tag], "summary": call.summary, "security": security, "responses": responses,
    });
    if !call.description.is_empty() {
        operation["description"] = call.description.into();
    }
    if !call.parameters.is_empty() {
        operation["parameters"] = call.parameters.iter().map(parameter).collect();
    }
    if let Some(body) = call.body {
        operation["requestBody"] = request_body(&body, generator);
    }
    operation
}

fn parameter(parameter: &Parameter) -> Value {
    let Parameter { name, location, description, schema, is_required } = parameter;
    let mut object =
        json!({ "name": name, "in": location, "description": description, "schema": parse_schema(schema) });
    if *is_required {
        object["required"] = true.into();
    }
    if parameter.is_flag() {
        object["allowEmptyValue"] = true.into();
    }
    object
}

fn request_body(body: &RequestBody, generator: &mut SchemaGenerator) -> Value {
    let mut object = json!({ "required": body.is_required });
    for kind in body.content_types {
        object["content"][kind]["schema"] = (body.schema)(generator).into();
        if let Some(example) = body.example {
            object["content"][kind]["example"] = parse_schema(example);
        }
    }
    object
}

fn describe_success_response(
    call: &Call,
    response: &SuccessResponse,
    generator: &mut SchemaGenerator,
) -> Value {
    let mut object = json!({ "description": response.description });
    for kind in response.content_types {
        object["content"][kind]["schema"] = (call.response_schema)(generator).into();
    }
    for (name, header) in response.headers {
        object["headers"][name] = component_reference("headers", header);
    }
    object
}

fn component_reference(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}
