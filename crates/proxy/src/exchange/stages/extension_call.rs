//! Makes a gRPC call to an extension, through the same balancing, connections and failover as a client's request.
//!
//! The extension receives the head of the request as Envoy presents it, with the pseudo-headers of HTTP/2.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use gogate_http::{
    framing::response::ResponsePart,
    head::{
        grpc,
        headers::{CDN_LOOP, X_REQUEST_ID, is_https},
        trace_context::TRACEPARENT,
    },
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header, request::Parts};
use prost::Message;

use crate::{
    exchange::{
        actions::forward::{ForwardOptions, UpstreamExchange, UpstreamResponse, forward},
        client::Client,
        record::Record,
    },
    extension::{
        call::{CallFailure, Extension},
        envoy_headers::EXTERNAL_ADDRESS,
        framing::MessageSplitter,
    },
    upstream::{
        LocalUpstream,
        body::RequestBody,
        outcome::{Outcome, Status},
        outgoing::OutgoingRequest,
    },
};

const GRPC_CONTENT_TYPE: &str = "application/grpc";
/// The timeout for an extension to close its gRPC stream after it has sent its last answer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of characters of an extension's `grpc-message` that are logged.
const LOGGED_MESSAGE_CHARS_MAX: usize = 200;

/// A call whose response head has arrived. Dropping it cancels the call.
#[derive(Debug)]
pub(in crate::exchange) struct ExtensionCall {
    exchange: UpstreamExchange,
    splitter: MessageSplitter,
    /// Whether the extension has ended the call with the status OK.
    has_ended: bool,
}

/// gRPC servers refuse large or unprintable metadata. A client could otherwise make the call fail, and so pass a policy with `fail_open`.
const COPIED_HEADER_BYTES_MAX: usize = 2048;
const HEADER_OVERHEAD_BYTES: usize = 48;

/// Returns the head of a call for the request that has the headers `original`.
pub(in crate::exchange) fn call_headers(extension: &Extension, original: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(8);
    headers.insert(header::HOST, extension.authority.clone());
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(GRPC_CONTENT_TYPE));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    // `CDN-Loop` ends the recursion if the extension's service leads back to the same route.
    for name in [TRACEPARENT, X_REQUEST_ID, CDN_LOOP] {
        let values = original.get_all(&name);
        if values.iter().map(|value| value.len() + HEADER_OVERHEAD_BYTES).sum::<usize>()
            <= COPIED_HEADER_BYTES_MAX
        {
            headers.extend(
                values
                    .iter()
                    .filter(|value| value.to_str().is_ok_and(|text| !text.contains('\t')))
                    .map(|value| (name.clone(), value.clone())),
            );
        }
    }
    headers
}

impl ExtensionCall {
    /// Begins to send `body` to the gRPC method `path`, and waits for the response head.
    ///
    /// `options` must not have the request's own deadline. Otherwise, a client could make the call fail with a short `grpc-timeout`,
    /// and so bypass an extension that has `fail_open`.
    pub(in crate::exchange) async fn open(
        extension: &Extension,
        (path, headers, body): (&'static str, HeaderMap, RequestBody),
        options: ForwardOptions<'_>,
        (client, upstream, record): (&Client, &Rc<LocalUpstream>, &Record),
    ) -> Result<Self, CallFailure> {
        let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
        if !transport.is_http2 {
            return Err(CallFailure::unavailable("the service does not use HTTP/2: give it `protocol: h2c`"));
        }
        let mut outgoing = OutgoingRequest::new(
            Method::POST,
            &Uri::from_static(path),
            &headers,
            None,
            body,
            scratch,
            transport,
        );
        drop(headers);
        let options = ForwardOptions { is_grpc: true, is_for_extension: true, ..options };
        let UpstreamResponse { head, exchange } = forward(client, upstream, &mut outgoing, &options, record)
            .await
            .map_err(|error| match error {
                ProxyError::UpstreamTimeout => CallFailure::TIMEOUT,
                error => CallFailure::unavailable(error.report_info().detail),
            })?;
        exchange.selected.count(head.status);
        if head.status != StatusCode::OK {
            let cause = format!("the service responded with HTTP status {}", head.status);
            return Err(extension.explain(CallFailure::unavailable(cause), head.status));
        }
        let content_type = head.headers.get(header::CONTENT_TYPE);
        if !content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC_CONTENT_TYPE.as_bytes())) {
            exchange.selected.settle_error(&ProxyError::UpstreamMalformed);
            return Err(CallFailure::invalid("the service's response is not gRPC"));
        }
        // A call without messages has its status in the head.
        let has_ended = exchange.pooled.data_left() == Some(0);
        if has_ended {
            check_status(&head.headers).map_err(|failure| extension.explain(failure, head.status))?;
        }
        Ok(Self { exchange, splitter: MessageSplitter::new(extension.message_bytes_max), has_ended })
    }

    /// Continues to send the request, and polls for the next message. Yields `None` if the call has ended with the status OK.
    pub(in crate::exchange) fn poll_message<M: Message + Default>(
        &mut self,
        extension: &Extension,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<M>, CallFailure>> {
        loop {
            if let Some(message) = self.splitter.next_message()? {
                let length = message.len();
                let decoded = M::decode(message).map_err(|error| CallFailure::invalid(error.to_string()))?;
                // Decoding drops the fields that our copy of the protocol lacks.
                if decoded.encoded_len() < length {
                    extension.log_ignored("a field that this version of gogate does not know");
                }
                return Poll::Ready(Ok(Some(decoded)));
            }
            let connection = self.exchange.pooled.connection().filter(|_| !self.has_ended);
            let Some(connection) = connection else { return Poll::Ready(Ok(None)) };
            let frame = match ready!(connection.poll_part(cx)) {
                Ok(Some(ResponsePart::Body(frame))) => frame,
                Ok(_) => {
                    return Poll::Ready(Err(CallFailure::invalid("the call ended without a gRPC status")));
                }
                Err(_) => return Poll::Ready(Err(CallFailure::unavailable("the endpoint closed the call"))),
            };
            match frame.into_data() {
                Ok(data) => self.splitter.push(data),
                Err(trailers) => {
                    check_status(&trailers.into_trailers().unwrap_or_default())?;
                    if self.splitter.is_inside_message() {
                        return Poll::Ready(Err(CallFailure::invalid("the call ended inside a message")));
                    }
                    self.has_ended = true;
                }
            }
        }
    }

    /// Cancels the call, and settles its attempt with the outcome of `failure`.
    pub(in crate::exchange) fn fail(self, failure: &CallFailure, record: Option<&Record>) {
        let outcome = failure
            .grpc_status
            .map_or(Outcome::FailedAfterOutput, |status| Outcome::of_status(Status::Grpc(status)));
        self.exchange.selected.settle(outcome, "it failed as an extension");
        record.inspect(|record| record.record_failed_endpoint(&self.exchange.selected.pool().target.address));
    }

    /// Lets the extension end the call, because servers limit the rate of cancelled streams, and log them as errors.
    pub(in crate::exchange) fn close(self) {
        let mut pooled = self.exchange.pooled;
        let mut poll_end = move |cx: &mut Context<'_>| {
            while let Some(connection) = pooled.connection().filter(|connection| !connection.has_ended()) {
                if ready!(connection.poll_part(cx)).is_err() {
                    break;
                }
            }
            Poll::Ready(())
        };
        // The number of these tasks is bounded, because each holds a stream of the connection pool and has a timeout.
        if poll_end(&mut Context::from_waker(Waker::noop())).is_pending() {
            tokio::task::spawn_local(tokio::time::timeout(CLOSE_TIMEOUT, poll_fn(poll_end)));
        }
    }
}

fn check_status(headers: &HeaderMap) -> Result<(), CallFailure> {
    match grpc::parse_status(headers) {
        Some(0) => Ok(()),
        Some(grpc::DEADLINE_EXCEEDED) => Err(CallFailure::TIMEOUT),
        Some(status) => {
            let message = headers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
            let message = percent_encoding::percent_decode(message).decode_utf8_lossy();
            let message: String = message.chars().take(LOGGED_MESSAGE_CHARS_MAX).collect();
            let cause = format!("the call ended with gRPC status {status}: {message}");
            Err(CallFailure { grpc_status: Some(status), ..CallFailure::unavailable(cause) })
        }
        None => Err(CallFailure::invalid("the call ended without a gRPC status")),
    }
}

/// The head of a request, as the service would receive it.
#[derive(Debug, Clone, Copy)]
pub(in crate::exchange) struct PresentedRequest<'a> {
    pub(in crate::exchange) parts: &'a Parts,
    pub(in crate::exchange) uri: &'a Uri,
    pub(in crate::exchange) client_address: &'a HeaderValue,
    /// The protocols to which the client wants to switch.
    pub(in crate::exchange) upgrade: Option<&'a HeaderValue>,
}

impl<'a> PresentedRequest<'a> {
    pub(in crate::exchange) fn authority(self) -> &'a [u8] {
        self.parts.headers.get(header::HOST).map_or(&[], HeaderValue::as_bytes)
    }

    pub(in crate::exchange) fn scheme(self) -> &'static str {
        if is_https(&self.parts.headers) { "https" } else { "http" }
    }

    /// Returns the path with its query.
    pub(in crate::exchange) fn target(self) -> &'a str {
        self.uri.path_and_query().map_or("/", |target| target.as_str())
    }

    /// Yields the pseudo-headers, and then each header line.
    pub(in crate::exchange) fn headers(self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let pseudo = [
            (":authority", self.authority()),
            (":path", self.target().as_bytes()),
            (":method", self.parts.method.as_str().as_bytes()),
            (":scheme", self.scheme().as_bytes()),
        ];
        let upgrade = self
            .upgrade
            .map(|protocols| [("connection", &b"Upgrade"[..]), ("upgrade", protocols.as_bytes())]);
        let lacks_address = !self.parts.headers.contains_key(EXTERNAL_ADDRESS);
        let address = lacks_address.then_some((EXTERNAL_ADDRESS, self.client_address.as_bytes()));
        pseudo
            .into_iter()
            .chain(header_lines(&self.parts.headers))
            .chain(address)
            .chain(upgrade.into_iter().flatten())
    }
}

/// Yields the header lines that HTTP/2 would carry as ordinary headers.
pub(in crate::exchange) fn header_lines(headers: &HeaderMap) -> impl Iterator<Item = (&str, &[u8])> {
    static OMITTED: [HeaderName; 3] = [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING];
    headers
        .iter()
        .filter(|(name, _)| !OMITTED.contains(name))
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
}
