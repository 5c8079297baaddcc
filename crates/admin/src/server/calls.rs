//! The table of all calls of the admin API. Routing, required roles, gRPC methods, the OpenAPI document and
//! the list at `GET /` are derived from this table.
//!
//! Each module in `resources` declares its own calls. Only calls in the table are served, so no handler can skip the
//! access check.

use gogate_api::internal as operations;
use gogate_config::tokens::Role::Read;
use http::Method;

use super::openapi;
use crate::{
    call::{Call, json_success, success_with_content_types},
    error::ApiError,
    resources::RESOURCES,
};

/// The calls that describe the API itself.
const DESCRIPTION_CALLS: &[Call] = &[
    Call::new(operations::node::LIST_CALLS, Some(Read), |call| {
        Box::pin(openapi::list_calls_as_text(call, CALLS))
    })
    .named("node", "listCalls", "The calls of this API, for people")
    .with_responses(&[success_with_content_types(
        200,
        "One line per call; browsers get the web console.",
        &["text/plain", "text/html"],
    )]),
    // The OpenAPI document requires a token, because it reveals the build version, which may have known
    // vulnerabilities.
    Call::new(operations::node::OPENAPI_DOCUMENT, Some(Read), |call| {
        Box::pin(openapi::get_openapi_document(call, CALLS))
    })
    .named("node", "getDescription", "This document")
    .with_responses(&[json_success(200, "An OpenAPI document.")]),
];

/// All calls of the admin API.
pub static CALLS: &[Call] = &all_calls();

const CALL_COUNT: usize = {
    let (mut count, mut resource) = (DESCRIPTION_CALLS.len(), 0);
    while resource < RESOURCES.len() {
        count += RESOURCES[resource].len();
        resource += 1;
    }
    count
};

/// Joins the calls of all resources at compile time, because [`CALLS`] is a released static slice.
const fn all_calls() -> [Call; CALL_COUNT] {
    let mut all = [DESCRIPTION_CALLS[0]; CALL_COUNT];
    let (mut filled, mut resource) = (copy_calls(DESCRIPTION_CALLS, &mut all, 0), 0);
    while resource < RESOURCES.len() {
        filled = copy_calls(RESOURCES[resource], &mut all, filled);
        resource += 1;
    }
    all
}

/// Copies `calls` into `table` from the index `start`, and returns the index after the last of them.
const fn copy_calls(calls: &[Call], table: &mut [Call], start: usize) -> usize {
    table.split_at_mut(start).1.split_at_mut(calls.len()).0.copy_from_slice(calls);
    start + calls.len()
}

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
