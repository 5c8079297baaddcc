//! Copies of requests, sent to a second service for its own good.
//!
//! Job: [`Copy`] is a request's copy from its head to the end of its response, which is read and dropped.
//! Invariants: the request never waits for its copy and never fails by it: the copy has a task of its own, takes what
//! the request's endpoint reads and no more, and is given up where it grows too long or too many are under way. Every
//! copy is counted once, when it is dropped; a client's credentials are for the request's endpoint, and not copied
//! unless the document says so. Neighbours: `exchange` begins copies, `upload` feeds them, `action` says which
//! requests have one.

use std::{future::poll_fn, rc::Rc, time::Instant};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Method, Uri};

use crate::proxy::{
    exchange::{client::Client, server::Server},
    framing::{proxy_protocol, response::Part},
    policy::Credentials,
    upstream::{
        EndpointQuery, LocalUpstream, body::RequestBody, outgoing::Outgoing, pool::PooledConnection,
        retry::RetryReason,
    },
    worker::error::ProxyError,
};

/// Copies under way on one worker; one more is dropped.
const COPIES_MAX: usize = 256;
/// Bytes of a body that are kept for a copy; a longer one has none.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Bytes of a response that are read so that its connection can be used again; after more it is closed.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// What became of a copy: a label.
const SENT: &str = "sent";
const FAILED: &str = "failed";
const BUSY: &str = "busy";
const BODY_TOO_LONG: &str = "body_too_long";
const INCOMPLETE: &str = "incomplete";

/// A copy on its way.
#[derive(Debug)]
pub(crate) struct Copy {
    server: Rc<Server>,
    upstream: Rc<LocalUpstream>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    /// The PROXY header, if the service asks for one.
    announcement: Option<Vec<u8>>,
    body: BytesMut,
    /// Counted at the end; the request left before its body was whole, unless another is known.
    result: &'static str,
}

// === impl Copy ===

impl Copy {
    /// A copy of a request without what is `hidden`, whose body is at least so many bytes long. None: it has none.
    pub(crate) fn of(
        client: &Client,
        upstream: &Rc<LocalUpstream>,
        (method, uri, headers): (&Method, &Uri, &HeaderMap),
        hidden: Option<&Credentials>,
        bytes_min: u64,
    ) -> Option<Self> {
        let worker = &client.worker;
        let too_much = match () {
            () if worker.mirrors.get() >= COPIES_MAX => Some(BUSY),
            () if bytes_min > BODY_BYTES_MAX as u64 => Some(BODY_TOO_LONG),
            () => None,
        };
        if let Some(result) = too_much {
            upstream.metrics.mirror(result);
            return None;
        }
        worker.mirrors.set(worker.mirrors.get() + 1);
        let (mut uri, mut headers) = (uri.clone(), headers.clone());
        if let Some(credentials) = hidden {
            credentials.leave_target(&mut uri);
            credentials.leave_headers(&mut headers);
        }
        let announced = upstream.plan.service.send_proxy_protocol;
        Some(Self {
            server: Rc::clone(&client.server),
            upstream: Rc::clone(upstream),
            method: method.clone(),
            uri,
            headers,
            announcement: announced.map(|version| proxy_protocol::write(version, &client.ends)),
            body: BytesMut::new(),
            result: INCOMPLETE,
        })
    }

    /// Takes more of the body; none if it is too long for a copy.
    pub(crate) fn take(mut self, data: &Bytes) -> Option<Copy> {
        if self.body.len() + data.len() > BODY_BYTES_MAX {
            self.result = BODY_TOO_LONG;
            return None;
        }
        self.body.extend_from_slice(data);
        Some(self)
    }

    /// Sends the copy, its body being whole, trailers aside.
    ///
    /// The task ends within the service's timeouts, or with the worker.
    pub(crate) fn start(self) {
        tokio::task::spawn_local(self.run());
    }

    async fn run(mut self) {
        let timeouts = &self.upstream.plan.service.timeouts;
        let within = timeouts.connect + timeouts.request;
        let body = RequestBody::whole(std::mem::take(&mut self.body).freeze());
        let scratch = &self.server.worker.buffers.scratch;
        let request = Outgoing::new(
            self.method.clone(),
            &self.uri,
            &self.headers,
            None,
            body,
            scratch,
            &self.upstream.plan.transport,
        );
        let outcome = tokio::time::timeout(within, self.exchange(&request)).await;
        self.result = if matches!(outcome, Ok(Ok(()))) { SENT } else { FAILED };
    }

    async fn exchange(&self, request: &Outgoing) -> Result<(), ProxyError> {
        let selected = self.upstream.choose(&EndpointQuery {
            hash: None,
            pinned: None,
            tried: &[],
            now: Instant::now(),
        })?;
        let bounds = &self.upstream.plan.service.pool;
        // An idle connection may turn out to be closed; what is not idempotent is not sent twice.
        if let Some(pooled) = selected.pool().take_idle(bounds, Instant::now(), self.method.is_idempotent()) {
            let sent = self.send(pooled, request).await;
            if sent.is_ok() {
                selected.succeeded(Instant::now());
            }
            if sent.is_ok() || !self.method.is_idempotent() {
                return sent;
            }
        }
        let mut pooled = selected.pool().take(bounds).await?;
        if pooled.connection().is_none()
            && let Err(error) = pooled
                .connect(self.announcement.as_deref(), &self.server.worker, &self.server.node.forbidden)
                .await
        {
            if RetryReason::of(&error).is_some() {
                selected.failed(error.row().detail);
            }
            return Err(error);
        }
        let sent = self.send(pooled, request).await;
        match &sent {
            Ok(()) => selected.succeeded(Instant::now()),
            Err(error) => selected.failed(error.row().detail),
        }
        sent
    }

    async fn send(&self, mut pooled: PooledConnection, request: &Outgoing) -> Result<(), ProxyError> {
        let connection = pooled.connection().ok_or(ProxyError::ConnectFailed)?;
        connection.begin(request);
        let head = poll_fn(|cx| connection.poll_head(cx, drop)).await;
        head.map_err(|_| ProxyError::UpstreamReset)?;
        let mut bytes = 0;
        while !connection.has_ended() {
            let part = poll_fn(|cx| connection.poll_part(cx)).await;
            match part.map_err(|_| ProxyError::UpstreamReset)? {
                Some(Part::Body(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len),
                Some(Part::Head(_) | Part::Hints(_)) => {}
                // At the end, or where another protocol begins.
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

impl Drop for Copy {
    fn drop(&mut self) {
        self.server.worker.mirrors.set(self.server.worker.mirrors.get() - 1);
        self.upstream.metrics.mirror(self.result);
    }
}
