//! Mirrors requests to a second service and discards its responses.
//!
//! A mirrored request runs in its own task, so it never delays or fails the original. It receives the body as
//! the primary endpoint reads it. The client's credentials are removed unless the route enables
//! `credentials`.

use std::{future::poll_fn, rc::Rc, time::Instant};

use bytes::Bytes;
use gogate_http::{
    framing::{proxy_protocol, response::ResponsePart},
    head::loops,
    memory::{Kind, Reservation, ReservedVec, pressure},
    worker::error::ProxyError,
};
use http::{HeaderMap, Method, Uri};

use crate::{
    exchange::{client::Client, server::Server},
    policy::CredentialRedactor,
    upstream::{
        EndpointQuery, LocalUpstream, SelectedEndpoint, body::RequestBody, outcome::Status,
        outgoing::OutgoingRequest, pool::PooledConnection,
    },
};

/// Maximum number of mirrored requests in flight per worker. Further requests are not mirrored.
const IN_FLIGHT_MIRRORS_MAX: usize = 256;
/// Requests with a larger body are not mirrored.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of response bytes to discard in order to reuse the connection.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The estimated memory of a mirrored request's task and header map.
const STATE_BYTES: usize = 6 << 10;

/// Metric labels for the result of a mirrored request.
const RESULT_LABEL_SENT: &str = "sent";
const RESULT_LABEL_FAILED: &str = "failed";
const RESULT_LABEL_BUSY: &str = "busy";
const RESULT_LABEL_BODY_TOO_LONG: &str = "body_too_long";
const RESULT_LABEL_INCOMPLETE: &str = "incomplete";

#[derive(Debug)]
pub(crate) struct MirroredRequest {
    server: Rc<Server>,
    upstream: Rc<LocalUpstream>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    /// The PROXY protocol header, if the service expects one.
    proxy_header: Option<Vec<u8>>,
    body: ReservedVec,
    _head_memory: Reservation,
    /// The metric label for this mirrored request's result, recorded on drop. It starts as `incomplete`.
    result: &'static str,
}

impl MirroredRequest {
    /// Copies a request head without the `hidden` credentials. Returns `None` if a mirroring limit is
    /// exceeded.
    pub(crate) fn try_new(
        client: &Client,
        upstream: &Rc<LocalUpstream>,
        (method, uri, headers): (&Method, &Uri, &HeaderMap),
        hidden: Option<&CredentialRedactor>,
        bytes_min: u64,
    ) -> Option<Self> {
        let worker = &client.worker;
        let too_much = match () {
            () if worker.mirrors.get() >= IN_FLIGHT_MIRRORS_MAX
                || loops::is_suspected(headers)
                || !pressure::allows_optional_work(BODY_BYTES_MAX) =>
            {
                Some(RESULT_LABEL_BUSY)
            }
            () if bytes_min > BODY_BYTES_MAX as u64 => Some(RESULT_LABEL_BODY_TOO_LONG),
            () => None,
        };
        if let Some(result) = too_much {
            upstream.metrics.count_mirror_result(result);
            return None;
        }
        worker.mirrors.set(worker.mirrors.get() + 1);
        let (mut uri, mut headers) = (uri.clone(), headers.clone());
        if let Some(credentials) = hidden {
            credentials.redact_query(&mut uri);
            credentials.redact_headers(&mut headers);
        }
        let announced = upstream.plan.service.send_proxy_protocol;
        // The head exists twice while it is sent. The kind is `Requests`, because closing the client's connection does not end
        // a mirrored request.
        let head_bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        Some(Self {
            _head_memory: Reservation::new(Kind::Requests, STATE_BYTES + 2 * head_bytes),
            server: Rc::clone(&client.server),
            upstream: Rc::clone(upstream),
            method: method.clone(),
            uri,
            headers,
            proxy_header: announced.map(|version| proxy_protocol::write(version, &client.ends)),
            body: ReservedVec::new(Kind::Requests),
            result: RESULT_LABEL_INCOMPLETE,
        })
    }

    /// Appends a body chunk. Returns `false` if the body has become too large to mirror.
    pub(crate) fn append_body_chunk(&mut self, data: &Bytes) -> bool {
        if self.body.len() + data.len() > BODY_BYTES_MAX {
            self.result = RESULT_LABEL_BODY_TOO_LONG;
            return false;
        }
        self.body.extend_from_slice(data);
        true
    }

    /// Sends the complete request, without trailers, in a task that is bounded by the service's timeouts.
    pub(crate) fn start(self) {
        tokio::task::spawn_local(self.run());
    }

    async fn run(mut self) {
        let timeouts = &self.upstream.plan.service.timeouts;
        let within = timeouts.connect + timeouts.request;
        let body = RequestBody::from_buffered(self.body.take().freeze());
        let scratch = &self.server.worker.buffers.scratch;
        let request = OutgoingRequest::new(
            self.method.clone(),
            &self.uri,
            &self.headers,
            None,
            body,
            scratch,
            &self.upstream.plan.transport,
        );
        let outcome = tokio::time::timeout(within, self.connect_and_send(&request)).await;
        self.result = match outcome {
            Ok(Ok(())) => RESULT_LABEL_SENT,
            // A copy does not wait for `pool.max_requests`.
            Ok(Err(ProxyError::QueueFull)) => RESULT_LABEL_BUSY,
            _ => RESULT_LABEL_FAILED,
        };
    }

    async fn connect_and_send(&self, request: &OutgoingRequest) -> Result<(), ProxyError> {
        let selected = self.upstream.choose(&EndpointQuery::any(Instant::now()))?;
        let bounds = &self.upstream.plan.service.pool;
        // Try an idle pooled connection first. If it turns out to be closed, only an idempotent request is
        // retried on a new connection.
        if let Some(pooled) = selected.pool().take_idle(bounds, Instant::now(), self.method.is_idempotent()) {
            let sent = self.send(&selected, pooled, request).await;
            if sent.is_ok() || !self.method.is_idempotent() {
                return sent;
            }
        }
        let mut pooled = selected.pool().take(bounds).await?;
        if pooled.connection().is_none()
            && let Err(error) = pooled
                .connect(self.proxy_header.as_deref(), &self.server.worker, &self.server.node.forbidden)
                .await
        {
            selected.settle_error(&error);
            return Err(error);
        }
        self.send(&selected, pooled, request).await.inspect_err(|error| selected.settle_error(error))
    }

    async fn send(
        &self,
        selected: &SelectedEndpoint,
        mut pooled: PooledConnection,
        request: &OutgoingRequest,
    ) -> Result<(), ProxyError> {
        let connection = pooled.connection().ok_or(ProxyError::ConnectFailed)?;
        connection.begin(request);
        let head = poll_fn(|cx| connection.poll_head(cx, drop)).await;
        let status = head.map_err(|_| ProxyError::UpstreamReset)?.status;
        selected.record_response_head(Status::Http(status), Instant::now());
        let mut bytes = 0;
        while !connection.has_ended() {
            let part = poll_fn(|cx| connection.poll_part(cx)).await;
            match part.map_err(|_| ProxyError::UpstreamReset)? {
                Some(ResponsePart::Body(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len),
                Some(ResponsePart::Head(_) | ResponsePart::Hints(_)) => {}
                // The response has ended, or the connection has switched protocols.
                None => break,
            }
            if bytes > RESPONSE_BYTES_MAX {
                return Ok(());
            }
        }
        pooled.give_back();
        Ok(())
    }
}

impl Drop for MirroredRequest {
    fn drop(&mut self) {
        self.server.worker.mirrors.set(self.server.worker.mirrors.get() - 1);
        self.upstream.metrics.count_mirror_result(self.result);
    }
}
