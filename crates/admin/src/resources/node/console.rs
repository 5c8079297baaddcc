//! Serves the web console's files at `/console/…`, and `/v1/caller`, which the console requests first.
//!
//! At `/`, browsers receive the console's page, while other clients receive the list of calls. The files
//! require no credential.

use bytes::Bytes;
use gogate_api as api;
use gogate_config::sha256;
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header, request::Parts};
use http_body_util::Full;

use crate::{
    call::Request,
    console,
    error::ApiError,
    resources::common::time::rfc3339,
    response::{self, Response},
};

/// The URL path prefix of the console's files.
pub(crate) const PATH_PREFIX: &str = "/console/";

/// Marks a request for the console's page whose original path was `/`.
#[derive(Clone)]
struct RequestedAtRoot;

/// Rewrites a browser's request for `/` to the console's page.
pub(crate) fn route_browser_to_console(head: &mut Parts) {
    let accepts = head.headers.get(header::ACCEPT).and_then(|accepts| accepts.to_str().ok());
    if head.uri.path() == "/" && accepts.is_some_and(|accepts| accepts.contains("text/html")) {
        head.uri =
            Uri::try_from(format!("{PATH_PREFIX}{}", console::PAGE)).expect("the name is a valid path");
        head.extensions.insert(RequestedAtRoot);
    }
}

/// `GET /console/{file}`
pub(crate) async fn get_static_file(Request { head, .. }: Request<'_>) -> Result<Response, ApiError> {
    serve_file(head)
}

/// Serves a static file of the web console. It uses no cluster state, so that it also works during startup.
pub(crate) fn serve_file(head: &Parts) -> Result<Response, ApiError> {
    let path = head.uri.path();
    let file =
        path.strip_prefix(PATH_PREFIX).and_then(console::file).ok_or_else(|| ApiError::unknown_path(path))?;
    let content = match head.extensions.get::<RequestedAtRoot>() {
        // The page uses links relative to the root, so that it works under any path prefix of a reverse
        // proxy. Adjust the links if the page is requested from `/console/`.
        None if path.ends_with(console::PAGE) => {
            Bytes::from(String::from_utf8_lossy(file.content).replace("\"console/", "\""))
        }
        Some(RequestedAtRoot) | None => Bytes::from_static(file.content),
    };
    let hash = sha256(&content);
    let tag = format!("\"{:032x}\"", u128::from_le_bytes(hash[..16].try_into().expect("16 of 32 bytes")));
    let mut response = if matches_etag(&head.headers, &tag) {
        let mut response = Response::new(Full::default().into());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        Response::new(Full::new(content).into())
    };
    let tag = HeaderValue::try_from(tag).expect("digits and quotes make a header value");
    let headers = response.headers_mut();
    headers.insert(header::ETAG, tag);
    for (name, value) in [
        (header::CONTENT_TYPE, file.kind),
        (header::CONTENT_SECURITY_POLICY, console::POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Require revalidation, so that browsers load the new files immediately after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

fn matches_etag(headers: &HeaderMap, tag: &str) -> bool {
    let tags = headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    tags.is_some_and(|tags| tags.contains(tag))
}

/// Handles `GET /v1/caller`, which returns the caller's own identity and role.
pub(crate) async fn get_caller_identity(
    Request { context, caller, .. }: Request<'_>,
) -> Result<Response, ApiError> {
    let identity = api::Caller {
        name: caller.name().map(String::from),
        role: caller.role().word().into(),
        part: caller.part_grant().map(|grant| grant.name.to_string()),
        node: context.node.clone(),
        cluster: context.cluster_name.clone(),
        now: rfc3339(wall_clock_ms()),
    };
    Ok(response::json(StatusCode::OK, &identity))
}
