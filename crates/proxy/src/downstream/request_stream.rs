//! The lifecycle of a request stream, which is the same for HTTP/2 and HTTP/3.
//!
//! A stream waits for the pipeline, sends the response as fast as the client reads it, and then discards the rest of the
//! request body. Each protocol implements [`RequestStream`], which only encodes and transfers frames.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_http::{
    framing::http2::head::RequestHead,
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version, header, response};
use http_body::{Body, Frame};

use crate::{
    downstream::linger::Linger,
    exchange::{
        body::response::ResponseBody, client::Client, input::reader::ClientBody, pipeline,
        record::early_rejection, response::ClientResponse,
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamOutcome {
    /// A response was sent, possibly truncated.
    Responded,
    /// The client cancelled the stream after waiting, for example because of a timeout or a closed page.
    Cancelled,
    /// The request head was rejected with an error response. This does not count towards the connection's
    /// reset limit, because a load balancer forwards invalid requests from any visitor on a shared
    /// connection.
    Refused,
    /// The client reset the stream immediately or violated the protocol.
    Reset {
        /// Whether the stream was a gRPC call with a deadline, which the call may have missed.
        has_deadline: bool,
    },
}

/// A stream that the client cancels after this delay does not count as a rapid reset attack. Such
/// cancellations are bounded anyway, to ten per second for each allowed concurrent stream.
const RAPID_RESET_THRESHOLD: Duration = Duration::from_millis(100);

/// One request of a multiplexed connection. A method returns `None` if the client has cancelled the stream, or has read
/// nothing within the timeout.
pub(super) trait RequestStream {
    const VERSION: Version;

    /// Returns whether the client has cancelled the stream before its request body was consumed.
    fn is_upload_cancelled(&self, cx: &Context<'_>) -> bool;

    /// Returns whether the client has cancelled the stream. Otherwise, writes what is pending, and wakes the task on a
    /// cancellation.
    fn poll_cancelled(&mut self, cx: &Context<'_>) -> bool;

    /// Sends `100 Continue` and the client's early hints, as far as they are due.
    fn send_informational_responses(&mut self, client: &Client, cx: &Context<'_>);

    fn send_head(&mut self, head: &response::Parts, is_last: bool) -> Option<()>;

    async fn send_data(
        &mut self,
        client: &Client,
        data: Bytes,
        is_last: bool,
        timeout: TimeLimit,
    ) -> Option<()>;

    fn send_trailers(&mut self, trailers: &HeaderMap) -> Option<()>;

    /// Ends the stream after the last frame of a complete response.
    async fn finish(&mut self, client: &Client, timeout: TimeLimit) -> Option<()>;

    /// Resets the stream, so that an incomplete response cannot look complete.
    fn abort(&mut self);

    fn is_request_arriving(&self) -> bool;

    fn poll_request_frame(&self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>>;
}

impl StreamOutcome {
    /// Classifies the cancellation of a stream that began at `began`.
    pub(super) fn of_cancellation(client: &Client, began: Instant) -> Self {
        let has_waited = client.worker.deadlines.last_tick_time() >= began + RAPID_RESET_THRESHOLD;
        if has_waited {
            Self::Cancelled
        } else {
            Self::Reset { has_deadline: client.has_grpc_deadline.get() }
        }
    }
}

/// Runs the pipeline. Returns `None` if the client cancels the stream first.
pub(super) async fn await_response(
    client: &Rc<Client>,
    stream: &mut impl RequestStream,
    head: &mut RequestHead,
    body: Option<ClientBody>,
) -> Option<ClientResponse> {
    let response = {
        let mut response = pin!(pipeline::respond(client, &mut head.parts, body));
        poll_fn(|cx| {
            // Polling the pipeline first would log the truncated request body as malformed.
            if stream.is_upload_cancelled(cx) {
                return Poll::Ready(None);
            }
            let response = response.as_mut().poll(cx);
            stream.send_informational_responses(client, cx);
            match response {
                Poll::Pending if stream.poll_cancelled(cx) => Poll::Ready(None),
                response => response.map(Some),
            }
        })
        .await
    };
    if head.memory.bytes() > 0 {
        pipeline::free_request_head(&mut head.parts);
        head.memory.resize(0);
    }
    response
}

/// Sends the head of a response, and returns the future that sends the rest. Returns `None` if the client has cancelled
/// the stream.
pub(super) fn begin_response<'a, S: RequestStream>(
    client: &'a Client,
    stream: &'a mut S,
    response: Response<Box<ResponseBody>>,
) -> Option<impl Future<Output = ()> + use<'a, S>> {
    let (mut head, mut body) = response.into_parts();
    let (status, length) = (head.status, body.sent_length());
    let is_last = body.is_omitted || length == Some(0);
    set_length_and_date(client, &mut head, length);
    stream.send_head(&head, is_last)?;
    Some(async move {
        let timeout = body.client_read_timeout();
        let is_sent = (is_last || send_body(client, stream, &mut body, timeout).await.is_some())
            && stream.finish(client, timeout).await.is_some();
        drop(body);
        if !is_sent {
            // This does not count as a rapid reset, because clients normally end a streaming response by cancelling it.
            stream.abort();
        } else if stream.is_request_arriving() {
            Box::pin(discard_request_body(client, stream, status)).await;
        }
    })
}

/// Responds to a request whose head is malformed, late or too large.
pub(super) async fn send_rejection<S: RequestStream>(
    client: &Client,
    stream: &mut S,
    refusal: &ProxyError,
    is_head: bool,
) -> Option<()> {
    let (head, content) = early_rejection::reject_stream(client, S::VERSION, refusal, is_head).into_parts();
    let timeout = client.keep_alive.into();
    stream.send_head(&head, content.is_empty())?;
    if !content.is_empty() {
        stream.send_data(client, content, true, timeout).await?;
    }
    stream.finish(client, timeout).await?;
    if stream.is_request_arriving() {
        discard_request_body(client, stream, head.status).await;
    }
    Some(())
}

/// Sends the response body one chunk at a time, with backpressure. Returns `None` if the body was not sent completely.
async fn send_body(
    client: &Client,
    stream: &mut impl RequestStream,
    body: &mut ResponseBody,
    timeout: TimeLimit,
) -> Option<()> {
    loop {
        let frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Pending if stream.poll_cancelled(cx) => Poll::Ready(None),
            frame => frame.map(|frame| frame.transpose().ok()),
        });
        let (data, is_last) = match frame.await?.map(Frame::into_data) {
            Some(Ok(data)) => (data, body.is_end_stream()),
            Some(Err(frame)) => match frame.trailers_ref().filter(|trailers| !trailers.is_empty()) {
                Some(trailers) => return stream.send_trailers(trailers),
                // Some clients reject an empty HEADERS frame.
                None => (Bytes::new(), true),
            },
            None => (Bytes::new(), true),
        };
        stream.send_data(client, data, is_last, timeout).await?;
        if is_last {
            return Some(());
        }
    }
}

/// Discards the rest of the request body. Both protocols allow stopping the upload at once, but some clients then drop
/// the response. A short time suffices after a 2xx response, because the client should have little left to send.
async fn discard_request_body(client: &Client, stream: &impl RequestStream, status: StatusCode) {
    let linger = if status.is_success() { Linger::BRIEF } else { Linger::AFTER_REJECTED_UPLOAD };
    let read = |cx: &mut Context<'_>| {
        stream.poll_request_frame(cx).map(|frame| Some(frame?.ok()?.data_ref().map_or(0, Bytes::len)))
    };
    linger.discard_input(client, read).await;
}

pub(super) fn set_length_and_date(client: &Client, head: &mut response::Parts, length: Option<u64>) {
    let has_length =
        |length| head.headers.get_all(header::CONTENT_LENGTH).iter().eq([itoa::Buffer::new().format(length)]);
    if let Some(length) = length.filter(|length| !has_length(*length)) {
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    if !head.headers.contains_key(header::DATE) {
        client.worker.buffers.date.with_header_value(|now| {
            if let Ok(now) = HeaderValue::from_bytes(now) {
                head.headers.insert(header::DATE, now);
            }
        });
    }
}
