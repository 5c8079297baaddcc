//! The subset of Consul's HTTP API that clients need for registration and discovery. The cluster appears as
//! one datacenter, and each node as an agent.
//!
//! These calls use the admin API's router, so roles, limits, host checks and the audit log apply. As in
//! Consul, the token may be in `X-Consul-Token` or the query, unknown parameters are ignored, and errors are
//! plain text.

mod agent;
mod catalog;
mod external;
mod filter;
mod ownership;
mod parameters;
mod registration;
mod shapes;

use gogate_cluster::state::CheckStatus::{Critical, Passing, Warning};
use gogate_config::tokens::Role::{Read, Register};
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use http_body_util::Full;

use self::parameters::Parameters;
use crate::{
    call::{Call, get, put},
    error::ApiError,
    response::{Response, text},
};

/// The path segments after `/v1/` that belong to Consul's API. gogate's own API uses none of them.
const CONSUL_PATH_SEGMENTS: [&str; 14] = [
    "acl",
    "agent",
    "catalog",
    "connect",
    "coordinate",
    "event",
    "health",
    "kv",
    "operator",
    "query",
    "session",
    "snapshot",
    "status",
    "txn",
];

/// The supported Consul calls. A `{parameter}` matches the rest of the path, because clients do not escape
/// slashes in ids.
static CALLS: &[Call] = &[
    put("/v1/agent/service/register", Some(Register), |call| Box::pin(agent::register(call))),
    put("/v1/agent/service/deregister/{id}", Some(Register), |call| Box::pin(agent::deregister(call))),
    put("/v1/agent/service/maintenance/{id}", Some(Register), |call| {
        Box::pin(agent::set_maintenance_mode(call))
    }),
    put("/v1/agent/check/register", Some(Register), |call| Box::pin(agent::add_check(call))),
    put("/v1/agent/check/deregister/{id}", Some(Register), |call| Box::pin(agent::remove_check(call))),
    put("/v1/agent/check/pass/{id}", Some(Register), |call| {
        Box::pin(agent::set_ttl_check_status(call, Passing))
    })
    .heartbeat(),
    put("/v1/agent/check/warn/{id}", Some(Register), |call| {
        Box::pin(agent::set_ttl_check_status(call, Warning))
    })
    .heartbeat(),
    put("/v1/agent/check/fail/{id}", Some(Register), |call| {
        Box::pin(agent::set_ttl_check_status(call, Critical))
    })
    .heartbeat(),
    put("/v1/agent/check/update/{id}", Some(Register), |call| Box::pin(agent::update_ttl_check(call)))
        .heartbeat(),
    put("/v1/catalog/register", Some(Register), |call| Box::pin(external::register(call))),
    put("/v1/catalog/deregister", Some(Register), |call| Box::pin(external::deregister(call))),
    get("/v1/agent/health/service/name/{name}", Some(Read), |call| {
        Box::pin(catalog::agent_health_by_name(call))
    }),
    get("/v1/agent/health/service/id/{id}", Some(Read), |call| Box::pin(catalog::agent_health_by_id(call))),
    get("/v1/agent/self", Some(Read), |call| Box::pin(catalog::agent_self(call))),
    get("/v1/agent/members", Some(Read), |call| Box::pin(catalog::agent_members(call))),
    get("/v1/agent/services", Some(Read), |call| Box::pin(catalog::agent_services(call))),
    get("/v1/agent/service/{id}", Some(Read), |call| Box::pin(catalog::agent_service(call))),
    get("/v1/agent/checks", Some(Read), |call| Box::pin(catalog::agent_checks(call))),
    get("/v1/catalog/datacenters", Some(Read), |_| Box::pin(catalog::list_datacenters())),
    get("/v1/catalog/nodes", Some(Read), |call| Box::pin(catalog::list_nodes(call))),
    get("/v1/catalog/node/{name}", Some(Read), |call| Box::pin(catalog::nodes::get_node(call))),
    get("/v1/catalog/services", Some(Read), |call| Box::pin(catalog::list_services(call))),
    get("/v1/catalog/service/{name}", Some(Read), |call| Box::pin(catalog::list_service_instances(call))),
    get("/v1/health/service/{name}", Some(Read), |call| Box::pin(catalog::list_service_health(call))),
    get("/v1/health/checks/{name}", Some(Read), |call| Box::pin(catalog::list_service_checks(call))),
    get("/v1/health/node/{name}", Some(Read), |call| Box::pin(catalog::nodes::list_node_checks(call))),
    get("/v1/health/state/{state}", Some(Read), |call| Box::pin(catalog::list_checks_in_state(call))),
    get("/v1/status/leader", Some(Read), |call| Box::pin(catalog::get_leader_address(call))),
    get("/v1/status/peers", Some(Read), |call| Box::pin(catalog::list_peer_addresses(call))),
];

/// The calls that succeed without a credential, because Spring's health indicator sends none. They name no service.
static ANONYMOUS_CALLS: &[Call] = &[
    get("/v1/status/leader", None, |call| Box::pin(catalog::get_leader_address(call))),
    get("/v1/catalog/services", None, |call| Box::pin(catalog::list_no_services(call))),
];

/// The fallback for unsupported Consul calls, which responds with 501 to any method.
static UNSUPPORTED_CALL: Call = get("/v1/{other}", Some(Read), |_| {
    let message = "gogate has Consul's calls for services and their health only: for keys, sessions and locks use etcd, or keep \
                Consul; nothing was done";
    Box::pin(async move { Ok(text(StatusCode::NOT_IMPLEMENTED, message)) })
});

/// Returns whether the path belongs to Consul's API.
pub(crate) fn is_consul_api_path(path: &str) -> bool {
    let area = path.strip_prefix("/v1/").and_then(|rest| rest.split('/').next());
    area.is_some_and(|area| CONSUL_PATH_SEGMENTS.contains(&area))
}

/// Finds the Consul call for a method and path.
pub(crate) fn find(method: &Method, path: &str) -> Result<&'static Call, ApiError> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let is_at = |call: &&Call| match call.path.split_once('{') {
        Some((before, _)) => path.starts_with(before),
        None => path == call.path,
    };
    // `CALLS` lists specific paths before general ones, so use the first match.
    match CALLS.iter().find(is_at) {
        None => Ok(&UNSUPPORTED_CALL),
        Some(call) if call.method == method => Ok(call),
        Some(call) => Err(ApiError::Method { allow: call.method.into() }),
    }
}

/// Returns the call that replaces `call` for a caller who lacks the required credential, if there is one.
pub(crate) fn anonymous_variant(call: &Call) -> Option<&'static Call> {
    ANONYMOUS_CALLS.iter().find(|anonymous| anonymous.path == call.path)
}

/// Copies a Consul token from the query or `X-Consul-Token` to the `Authorization` header. The admin API
/// still rejects such a request if it is cross-origin.
pub(crate) fn move_token(head: &mut Parts) {
    let in_query = Parameters::from_request(head).get("token").map(String::into_bytes);
    let in_header = head.headers.get("x-consul-token").map(|token| token.as_bytes().to_vec());
    let token = in_query.into_iter().chain(in_header).find(|token| !token.trim_ascii().is_empty());
    if let Some(token) = token {
        // A token that is not a valid header value becomes an empty token, which fails authentication.
        let bearer = HeaderValue::from_bytes(&[&b"Bearer "[..], &token].concat());
        head.headers.insert(header::AUTHORIZATION, bearer.unwrap_or(HeaderValue::from_static("Bearer")));
    }
}

/// Renders an error as plain text. 401 becomes 403, because Consul clients take 401 to mean that ACLs are
/// disabled.
pub(crate) fn refusal(error: &ApiError) -> Response {
    let mut response = error.response(None);
    let message = match error {
        ApiError::Unauthenticated { .. } => {
            *response.status_mut() = StatusCode::FORBIDDEN;
            response.headers_mut().remove(header::WWW_AUTHENTICATE);
            format!("Permission denied: {error}")
        }
        ApiError::NotAllowed { .. } => format!("Permission denied: {error}"),
        _ => error.to_string(),
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response.map(|_| Full::new(message.into()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_paths_do_not_overlap_consul_paths() {
        let shared = crate::server::calls::CALLS.iter().find(|call| is_consul_api_path(call.path));
        assert!(shared.is_none(), "{shared:?}");
    }

    #[test]
    fn write_calls_reject_methods_that_need_no_cors_preflight() {
        for call in CALLS.iter().filter(|call| call.role != Some(Read)) {
            for method in [Method::GET, Method::HEAD, Method::POST] {
                assert!(matches!(find(&method, call.path), Err(ApiError::Method { .. })), "{}", call.path);
            }
        }
    }
}
