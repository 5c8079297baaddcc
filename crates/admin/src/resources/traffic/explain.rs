//! `/v1/explain`: reports the listener, route and service that a request would use, and why other routes do
//! not match.
//!
//! The call uses this node's routing table and needs no quorum. Any other version is compiled separately,
//! without affecting live traffic. The work runs on a blocking thread, for one call at a time.

use std::{collections::BTreeMap, sync::Arc};

use gogate_api as api;
use gogate_config::{check, document::Document, header_text::utf8_header_value, problem::shown};
use gogate_control::document_memory;
use gogate_proxy::{Explanation, RoutingTable};
use http::{HeaderName, Method, StatusCode, Uri, request::Parts};
use tokio::sync::Semaphore;

use crate::{
    call::{Request, query::Query},
    error::ApiError,
    resources::config::document::version_not_found,
    response::{Response, json},
    work::run_with_memory,
};

/// Handles `GET /v1/explain`, which shows how a given request would be routed.
pub(crate) async fn explain(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    /// Allows only one `/v1/explain` request at a time, so that a flood of them cannot take more than one
    /// core from the proxy.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let deadline = query.deadline()?;
    let request = request_from_query(&query)?;
    let listener = query.text("listener")?.map(String::from);
    let running = context.proxy.table();
    let version = query.number("version")?.unwrap_or_else(|| running.version());
    let stored = context.cluster.read(|state| state.documents().stored(version).cloned());
    let stored = stored.ok_or_else(|| match version {
        0 => ApiError::NotFound("this node runs no gateway document yet: apply one".into()),
        _ => version_not_found(version),
    })?;
    let permit = tokio::time::timeout_at(deadline, CONCURRENCY_LIMIT.acquire()).await;
    let permit =
        permit.map_err(|_| ApiError::Unavailable("another request is being explained: try again".into()))?;
    let (proxy, secrets) = (context.proxy.clone(), context.stored_secrets());
    let generated = context.published.generated();
    let is_running = proxy.table().version() == stored.version;
    let estimate = if is_running { document_memory::for_parsing } else { document_memory::for_compiling };
    let explained =
        run_with_memory("the request could not be explained", estimate(&stored.text.render()), move || {
            let _permit = permit.expect("the semaphore is never closed");
            let content = stored.text.render();
            let (mut document, _) = check::stored_document(&content).map_err(ApiError::Invalid)?;
            generated.add_to(&mut document);
            // The routes of containers may have changed since the running table was read.
            let names = document.routes.iter().map(|route| route.name.as_str());
            let has_same_routes = names.eq(running.routing.routes.iter().map(|route| &*route.name));
            let is_running = version == running.version() && (has_same_routes || generated.is_empty());
            let table = if is_running {
                running
            } else {
                // Only the table gets the stored secrets, so that the explanation cannot quote one.
                let (mut resolved, _) = secrets.resolve(&content).map_err(ApiError::Invalid)?;
                generated.add_to(&mut resolved);
                compile_table(version, &resolved)?
            };
            proxy.explain(&document, &table, &request, listener.as_deref()).map_err(ApiError::Malformed)
        });
    Ok(json(StatusCode::OK, &to_api_explanation(explained.await??)))
}

fn to_api_explanation(explanation: Explanation) -> api::Explanation {
    let Explanation { split, steps, response, rejected, .. } = explanation;
    let split = split.into_iter().map(|own| api::SplitShare { service: own.service, percent: own.percent });
    let steps = steps.into_iter().map(|step| api::PolicyStep {
        policy: step.policy,
        kind: step.kind.into(),
        from: step.from.into(),
        members: step.members,
        service: step.service,
        fail_open: step.fail_open,
    });
    let rejected =
        rejected.into_iter().map(|own| api::RejectedRoute { route: own.route, because: own.because });
    api::Explanation {
        version: explanation.version,
        listener: explanation.listener,
        route: explanation.route,
        service: explanation.service,
        path: explanation.path,
        policies: explanation.policies,
        listener_policies: explanation.listener_policies,
        without: explanation.without,
        address: explanation.address.to_string(),
        split: split.collect(),
        steps: steps.collect(),
        rejected: rejected.collect(),
        response: response.map(|response| api::OwnResponse {
            status: response.status,
            reason: response.reason.map(String::from),
            detail: response.detail.into(),
            allow: response.allow,
            location: response.location,
        }),
    }
}

/// Compiles the routing table of an inactive version. The table shares no state with the active table.
fn compile_table(version: u64, document: &Document) -> Result<Arc<RoutingTable>, ApiError> {
    let table = RoutingTable::compile(version, document, &BTreeMap::new(), &RoutingTable::default());
    let table = table.map_err(|error| {
        ApiError::Refused(format!("version {version} cannot run on this node any more: {error}"))
    });
    table.map(Arc::new)
}

/// Builds the request to explain from the query. Errors do not echo the URL or headers, which may contain
/// secrets.
fn request_from_query(query: &Query<'_>) -> Result<Parts, ApiError> {
    let (mut request, ()) = http::Request::new(()).into_parts();
    let url = query.text("url")?.ok_or_else(|| {
        ApiError::Malformed(
            "`url` is missing: say what is requested, as in url=http://api.example.com/v1".into(),
        )
    })?;
    request.uri = parse_absolute_url(&url)?;
    if let Some(method) = query.text("method")? {
        request.method = Method::from_bytes(method.as_bytes())
            .map_err(|_| ApiError::Malformed(format!("`{}` is no HTTP method", shown(&method))))?;
    }
    for header in query.all("header") {
        let header = header?;
        let read = header.split_once(':').and_then(|(name, value)| {
            let name = HeaderName::from_bytes(name.trim().as_bytes()).ok()?;
            Some((name, utf8_header_value(value.trim()).ok()?))
        });
        let (name, value) = read.ok_or_else(|| {
            ApiError::Malformed("`header` must be NAME:VALUE, as in header=X-Beta:1".into())
        })?;
        request.headers.append(name, value);
    }
    Ok(request)
}

fn parse_absolute_url(url: &str) -> Result<Uri, ApiError> {
    let wrong = |problem: &str| Err(ApiError::Malformed(format!("`url` {problem}")));
    let Some((_, rest)) = url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))
    else {
        return wrong("must begin with http:// or https://, as in http://api.example.com/v1");
    };
    let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if host.contains('@') {
        return wrong("names a user: leave that out, and send `Authorization` as a header");
    }
    if !path.starts_with('/') {
        return wrong("has no path: end it with / to ask for the root, as in http://api.example.com/");
    }
    match url.parse() {
        Ok(url) => Ok(url),
        Err(error) => wrong(&format!("cannot be read: {error}; percent-encode what is special")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::query::{repeatable_string_parameter, string_parameter};

    #[test]
    fn an_invalid_request_is_rejected_without_echoing_secrets() {
        for (query, expected) in [
            ("", "`url` is missing"),
            ("url=", "`url` is missing"),
            ("url=api.example.com/v1", "must begin with http://"),
            ("url=ftp://a/", "must begin with http://"),
            ("url=http://a", "has no path"),
            ("url=http://a?b=/", "has no path"),
            ("url=http://ann:hunter2@a/", "names a user"),
            ("url=http:///a", "cannot be read"),
            ("url=http://a/%0d%0aHost:b", "cannot be read"),
            ("url=http://a/&method=G%20T", "`G T` is no HTTP method"),
            ("url=http://a/&header=x", "NAME:VALUE"),
            ("url=http://a/&header=x:hunter2%0d%0ay:1", "NAME:VALUE"),
            ("url=http://a/&header=%20:1", "NAME:VALUE"),
        ] {
            let read = Query::new(
                Some(query),
                &[
                    string_parameter("url", ""),
                    string_parameter("method", ""),
                    repeatable_string_parameter("header", ""),
                ],
            );
            let message = request_from_query(&read.unwrap()).unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("hunter2"), "{query}: {message}");
        }
    }
}
