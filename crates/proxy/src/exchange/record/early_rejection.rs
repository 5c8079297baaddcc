//! Builds, counts and logs the error response for a connection or stream that has no parsed request.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_http::{
    framing::bodiless,
    head::headers::RequestId,
    net::sending::write_field,
    worker::{Worker, error::ProxyError, listener_state::ListenerState},
};
use gogate_telemetry::{
    access_log::{Entry, LoggedHeaders},
    clock::wall_clock_ms,
    failures::FailedRequest,
    metrics::OTHER,
    outcomes::{ErrorClass, Evidence},
};
use http::{HeaderMap, HeaderValue, Response, Version};

use super::{http_version_name, logged_headers, logged_response_headers, provenance::Responder};
use crate::{exchange::client::Client, policy::CredentialRedactor};

/// Reports the rejection of an HTTP/1 connection, and returns the serialized response.
pub(crate) fn reject_http1(
    worker: &Worker,
    listener: &ListenerState,
    client: &[u8],
    refusal: &ProxyError,
) -> Vec<u8> {
    let id = new_request_id(worker);
    let response = refusal.response(&id);
    report(worker, listener, client, Version::HTTP_11, refusal, &id, &response);
    let mut raw = format!("HTTP/1.1 {}\r\n", response.status()).into_bytes();
    for (name, value) in response.headers() {
        write_field(&mut raw, name.as_str(), value.as_bytes());
    }
    raw.extend_from_slice(b"\r\n");
    raw.extend_from_slice(response.body());
    raw
}

/// Reports the rejection of an HTTP/2 or HTTP/3 stream, and returns the response. The response to a HEAD
/// request has an empty body.
pub(crate) fn reject_stream(
    client: &Client,
    version: Version,
    refusal: &ProxyError,
    is_head: bool,
) -> Response<Bytes> {
    let id = new_request_id(&client.worker);
    let mut response = refusal.response(&id);
    if !bodiless::has_body(is_head, response.status()) {
        response.body_mut().clear();
    }
    report(&client.worker, &client.listener, client.peer.ip.as_bytes(), version, refusal, &id, &response);
    count_as_request(&client.worker, refusal);
    response
}

/// Counts the rejection of a request head as a request without a route.
pub(crate) fn count_as_request(worker: &Worker, refusal: &ProxyError) {
    let status = refusal.report_info().status.as_u16();
    worker.unrouted.count(OTHER, status, Duration::ZERO);
    worker.metrics.count_outcome(
        &worker.unrouted,
        Evidence::Response(ErrorClass::of_status(status)),
        Duration::ZERO,
    );
}

fn new_request_id(worker: &Worker) -> HeaderValue {
    RequestId::with_trace(&HeaderMap::new(), || worker.random(), |_| false).id
}

/// Adds a rejection to the metrics, the recent failures and the access log.
fn report(
    worker: &Worker,
    listener: &ListenerState,
    client: &[u8],
    version: Version,
    refusal: &ProxyError,
    id: &HeaderValue,
    response: &Response<Bytes>,
) {
    let info = refusal.report_info();
    worker.metrics.count_rejection(info.reason);
    if worker.failures.should_store_failure(info.status, worker.deadlines.last_tick_time()) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        worker.failures.add(FailedRequest {
            at_ms: wall_clock_ms(),
            request_id: text(id.as_bytes()),
            client: text(client),
            method: String::new(),
            host: String::new(),
            path: String::new(),
            status: info.status.as_u16(),
            reason: info.reason.to_owned(),
            route: Arc::default(),
            service: Arc::default(),
            endpoint: Arc::default(),
            duration_ms: 0.0,
        });
    }
    if let Some(lines) = &worker.access_log {
        let entry = Entry {
            client,
            listener: &listener.name.borrow(),
            protocol: http_version_name(version),
            status: Some(info.status.as_u16()),
            response_bytes: response.body().len() as u64,
            reason: info.reason,
            request_id: Some(id.as_bytes()),
            responder: Some(Responder::Gateway.name()),
            ..Entry::default()
        };
        // gogate has generated every header of this response, so none of them contains a credential.
        let credentials = CredentialRedactor::default();
        let headers = logged_headers::copy(logged_response_headers(worker), response.headers(), &credentials);
        lines.add_with_headers(&entry, &LoggedHeaders { request: Vec::new(), response: headers });
    }
}
