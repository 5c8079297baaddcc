//! The admin API described: for programs at `/openapi.json`, for people at `/`.
//!
//! Calls come from the table, schemas from `openapi.json`. Invariant: it says what the code does. The harness of the
//! tests holds every response to it, and `.ci/openapi` makes requests of it.

use std::sync::OnceLock;

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value, json};

use crate::control::admin::{
    call::{Call, Request, Success},
    error::ApiError,
    query::Parameter,
    response::{Response, json_bytes, json_text, text},
};

/// All but the calls and the version.
const COMPONENTS: &str = include_str!("openapi.json");

/// Whether a call may fail with an error whatever it does.
type MayFail = fn(&Call) -> bool;

/// The status of an error, its name among the components, and the calls that may fail with it whatever they do.
const ERRORS: [(u16, &str, MayFail); 12] = [
    (400, "Malformed", |call| !call.parameters.is_empty()),
    (401, "Unauthenticated", |call| call.role.is_some()),
    (403, "NotAllowed", |call| call.role.is_some()),
    (404, "NotFound", |_| false),
    (409, "Conflict", |_| false),
    (412, "Stale", |call| call.parameters.iter().any(|parameter| parameter.name == "If-Match")),
    (413, "TooLarge", |call| call.body.is_some()),
    (415, "MediaType", |call| call.method == "POST"),
    (422, "Invalid", |_| false),
    (429, "TooMany", |call| call.role.is_some()),
    (503, "Unavailable", |call| call.role.is_some()),
    (504, "Unknown", |_| false),
];

/// `GET /openapi.json`
pub(crate) async fn document(request: Request<'_>, calls: &[Call]) -> Result<Response, ApiError> {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    let made = DOCUMENT.get_or_init(|| json_bytes(&describe(calls, request.context.build)).into());
    Ok(json_text(made.clone()))
}

/// `GET /`
pub(crate) async fn index(request: Request<'_>, calls: &[Call]) -> Result<Response, ApiError> {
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

/// The OpenAPI document of these calls.
///
/// # Panics
/// When a schema of the table is no JSON.
#[must_use]
pub fn describe(calls: &[Call], version: &str) -> Value {
    let mut document = read(COMPONENTS);
    document["info"]["version"] = version.into();
    for call in calls.iter().filter(|call| !call.id.is_empty()) {
        document["paths"][call.path][call.method.to_ascii_lowercase()] = operation(call);
    }
    document
}

fn read(json: &str) -> Value {
    serde_json::from_str(json).expect("the API's own schemas are JSON")
}

fn operation(call: &Call) -> Value {
    let role = call.role.map(|role| role.word());
    let security = role.map_or(json!([]), |role| json!([{ "token": [role] }, { "certificate": [role] }]));
    let mut responses = Map::new();
    for (status, name, always) in ERRORS {
        if always(call) || call.errors.contains(&status) {
            responses.insert(status.to_string(), reference("responses", name));
        }
    }
    responses.extend(call.responses.iter().map(|response| (response.status.to_string(), success(response))));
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
        operation["requestBody"] = reference("requestBodies", body);
    }
    operation
}

fn parameter(parameter: &Parameter) -> Value {
    let Parameter { name, place, description, schema, is_required } = parameter;
    let mut shown = json!({ "name": name, "in": place, "description": description, "schema": read(schema) });
    if *is_required {
        shown["required"] = true.into();
    }
    if parameter.is_flag() {
        shown["allowEmptyValue"] = true.into();
    }
    shown
}

fn success(response: &Success) -> Value {
    let mut shown = json!({ "description": response.description });
    let schema = response.schema;
    for kind in response.kinds {
        shown["content"][kind]["schema"] = match schema.strip_prefix('[') {
            _ if schema.starts_with('{') => read(schema),
            Some(items) => {
                json!({ "type": "array", "items": reference("schemas", items.trim_end_matches(']')) })
            }
            None => reference("schemas", schema),
        };
    }
    for (name, header) in response.headers {
        shown["headers"][name] = reference("headers", header);
    }
    shown
}

fn reference(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}
