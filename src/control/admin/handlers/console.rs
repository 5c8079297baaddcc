//! The web console: its files at `/console/…`, its page at `/` too, and `/v1/caller`, which it asks first.
//!
//! Invariant: only a browser is given the page at `/`; everybody else gets the list of calls. Neighbours: `auth` has the
//! files open to callers without a credential, `crate::console` has them.

use bytes::Bytes;
use gogate_api as api;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header, request::Parts};
use http_body_util::Full;

use crate::{
    clock::wall_clock_ms,
    config::sha256,
    console,
    control::admin::{
        call::Request,
        error::ApiError,
        response::{self, Response},
        time::rfc3339,
    },
};

/// Where its files are.
pub(crate) const FOLDER: &str = "/console/";

/// Marks a request for the page that came to `/`.
#[derive(Clone)]
struct AtRoot;

/// Has a browser that opens the address find the console's page there.
pub(crate) fn lead_browser(head: &mut Parts) {
    let accepts = head.headers.get(header::ACCEPT).and_then(|accepts| accepts.to_str().ok());
    if head.uri.path() == "/" && accepts.is_some_and(|accepts| accepts.contains("text/html")) {
        head.uri = Uri::try_from(format!("{FOLDER}{}", console::PAGE)).expect("the name is a valid path");
        head.extensions.insert(AtRoot);
    }
}

/// `GET /console/{file}`
pub(crate) async fn file(Request { head, .. }: Request<'_>) -> Result<Response, ApiError> {
    open_file(head)
}

/// The same of a node that starts.
pub(crate) fn open_file(head: &Parts) -> Result<Response, ApiError> {
    let path = head.uri.path();
    let file =
        path.strip_prefix(FOLDER).and_then(console::file).ok_or_else(|| ApiError::unknown_path(path))?;
    let content = match head.extensions.get::<AtRoot>() {
        // The page names its files relative to `/`, so that they are found below any path of a proxy.
        None if path.ends_with(console::PAGE) => {
            Bytes::from(String::from_utf8_lossy(file.content).replace("\"console/", "\""))
        }
        Some(AtRoot) | None => Bytes::from_static(file.content),
    };
    let hash = sha256(&content);
    let tag = format!("\"{:032x}\"", u128::from_le_bytes(hash[..16].try_into().expect("16 of 32 bytes")));
    let mut response = if is_known(&head.headers, &tag) {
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
        // After an update of the node the browser has the new files at once.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

fn is_known(headers: &HeaderMap, tag: &str) -> bool {
    let known = headers.get(header::IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    known.is_some_and(|known| known.contains(tag))
}

/// `GET /v1/caller`
pub(crate) async fn caller(Request { context, caller, .. }: Request<'_>) -> Result<Response, ApiError> {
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
