//! Handles one request of a client's HTTP/3 connection.

use std::{
    cell::RefCell,
    future::poll_fn,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use gogate_config::document::Limits;
use gogate_http::{
    framing::{
        http2::head::RequestHead,
        http3::{
            frame::{self, Code},
            qpack,
            request::RequestPart,
        },
    },
    memory::{Kind, ReservedVec, SMALL_BUFFER_BYTES},
    net::quic::SharedQuic,
    worker::{deadline::TimeLimit, error::ProxyError, listener_state::OpenStream},
};
use http::{HeaderMap, Method, StatusCode, Version, response};
use http_body::Frame;
use quinn_proto::StreamId;

use crate::{
    downstream::{
        large::reserve_request_state,
        request_stream::{RequestStream, StreamOutcome, await_response, begin_response, send_rejection},
    },
    exchange::{
        client::Client,
        input::{http3_request::Http3Request, reader::ClientBody},
    },
};

/// A request stream. Dropping it resets an unfinished response, so that the response cannot look complete.
struct Stream {
    quic: SharedQuic,
    id: StreamId,
    request: Rc<RefCell<Http3Request>>,
    is_head: bool,
    /// Whether the client is waiting for `100 Continue`.
    awaits_continue: bool,
    /// Encoded frames that are not written yet.
    unsent: ReservedVec,
    /// The code with which to reset the stream, or `None` once the response is complete.
    reset_code: Option<Code>,
}

pub(super) async fn serve_stream(
    client: Rc<Client>,
    quic: SharedQuic,
    id: StreamId,
    limits: Arc<Limits>,
) -> StreamOutcome {
    let _open = (OpenStream::new(&client.listener), reserve_request_state());
    let began = client.worker.deadlines.coarse_now();
    let request = Rc::new(RefCell::new(Http3Request::new(Rc::clone(&quic), id, Arc::clone(&limits))));
    let mut stream = Stream {
        quic,
        id,
        request,
        is_head: false,
        awaits_continue: false,
        unsent: ReservedVec::new(Kind::Bodies),
        reset_code: Some(Code::RequestIncomplete),
    };
    stream.serve(&client, &limits).await.unwrap_or_else(|| StreamOutcome::of_cancellation(&client, began))
}

impl Stream {
    /// Returns `None` if the client cancels the request before its response begins.
    async fn serve(&mut self, client: &Rc<Client>, limits: &Limits) -> Option<StreamOutcome> {
        let head = client.deadline.run_with_timeout(limits.header_timeout, self.read_head(limits)).await;
        if poll_fn(|cx| Poll::Ready(self.is_upload_cancelled(cx))).await {
            return None;
        }
        self.reset_code = Some(Code::Internal);
        let mut head = match head.unwrap_or(Err(ProxyError::RequestTimeout)) {
            Ok(head) => head,
            Err(refusal) => {
                let is_head = self.is_head;
                Box::pin(send_rejection(client, self, &refusal, is_head)).await;
                return Some(StreamOutcome::Refused);
            }
        };
        self.awaits_continue = head.expects_continue;
        let body = (!self.request.borrow().has_ended()).then(|| ClientBody::Http3(Rc::clone(&self.request)));
        let (response, _) = await_response(client, self, &mut head, body).await?;
        drop(head);
        begin_response(client, self, response)?.await;
        Some(StreamOutcome::Responded)
    }

    async fn read_head(&mut self, limits: &Limits) -> Result<RequestHead, ProxyError> {
        let Some(RequestPart::Headers(headers)) =
            poll_fn(|cx| self.request.borrow_mut().poll_part(cx)).await?
        else {
            return Err(ProxyError::Malformed("the stream ends before its request"));
        };
        self.is_head = headers.is_head();
        let mut head = headers.into_request(self.request.borrow().has_ended(), limits)?;
        if head.opens_websocket {
            return Err(ProxyError::Malformed("WebSockets require HTTP/1.1 or HTTP/2"));
        }
        head.parts.version = Version::HTTP_3;
        self.request.borrow_mut().left = head.length;
        // The end of a stream can arrive in a later packet. Wait for it if no body is likely, because the
        // service would otherwise receive an empty chunked body.
        let has_no_body = match head.length {
            Some(length) => length == 0,
            None => head.parts.method.is_safe() || head.parts.method == Method::DELETE,
        };
        if has_no_body && !head.expects_continue {
            poll_fn(|cx| self.request.borrow_mut().poll_peek(cx)).await;
        }
        Ok(head)
    }

    fn queue_headers(&mut self, status: Option<StatusCode>, headers: &HeaderMap) {
        self.unsent.edit(|unsent| qpack::write_headers_frame(unsent, status, headers));
    }

    /// Writes as much of the encoded frames as flow control allows.
    fn try_flush(&mut self, cx: &Context<'_>) {
        if !self.unsent.is_empty() {
            let mut chunks = [self.unsent.take().freeze()];
            let mut quic = self.quic.borrow_mut();
            while !chunks[0].is_empty()
                && matches!(quic.poll_write(self.id, &mut chunks, cx), Poll::Ready(Ok(())))
            {}
            self.unsent.extend_from_slice(&chunks[0]);
        }
    }
}

impl RequestStream for Stream {
    const VERSION: Version = Version::HTTP_3;

    fn is_upload_cancelled(&self, cx: &Context<'_>) -> bool {
        // A reset is noticed only by reading the body, but a client that cancels also stops the response.
        self.request.borrow().is_reset || self.quic.borrow_mut().poll_stopped(self.id, cx).is_ready()
    }

    fn poll_cancelled(&mut self, cx: &Context<'_>) -> bool {
        self.try_flush(cx);
        self.quic.borrow_mut().poll_stopped(self.id, cx).is_ready()
    }

    fn send_informational_responses(&mut self, client: &Client, cx: &Context<'_>) {
        if self.request.borrow().is_body_wanted && std::mem::take(&mut self.awaits_continue) {
            self.queue_headers(Some(StatusCode::CONTINUE), &HeaderMap::new());
        }
        self.try_flush(cx);
        // Hints stay in their bounded queue while the client does not read.
        if self.unsent.is_empty() {
            for hint in client.take_early_hints() {
                self.queue_headers(Some(hint.status), &hint.headers);
            }
        }
    }

    fn send_head(&mut self, head: &response::Parts, _: bool) -> Option<()> {
        self.queue_headers(Some(head.status), &head.headers);
        Some(())
    }

    async fn send_data(
        &mut self,
        client: &Client,
        mut data: Bytes,
        _: bool,
        timeout: TimeLimit,
    ) -> Option<()> {
        if !data.is_empty() {
            self.unsent.edit(|unsent| {
                frame::write_header(unsent, frame::DATA, data.len());
                // A small chunk has no reservation, and could retain a whole read buffer until it is acknowledged.
                if data.len() < SMALL_BUFFER_BYTES {
                    unsent.extend_from_slice(&std::mem::take(&mut data));
                }
            });
        }
        let mut chunks = [self.unsent.take().freeze(), data];
        while chunks.iter().any(|chunk| !chunk.is_empty()) {
            let write = poll_fn(|cx| self.quic.borrow_mut().poll_write(self.id, &mut chunks, cx));
            client.deadline.run_with_timeout(timeout, write).await?.ok()?;
        }
        Some(())
    }

    fn send_trailers(&mut self, trailers: &HeaderMap) -> Option<()> {
        self.queue_headers(None, trailers);
        Some(())
    }

    async fn finish(&mut self, client: &Client, timeout: TimeLimit) -> Option<()> {
        self.send_data(client, Bytes::new(), true, timeout).await?;
        self.quic.borrow_mut().connection.send_stream(self.id).finish().ok()?;
        self.reset_code = None;
        Some(())
    }

    fn abort(&mut self) {
        self.reset_code = Some(Code::Internal);
    }

    fn is_request_arriving(&self) -> bool {
        self.request.borrow().is_arriving()
    }

    fn poll_request_frame(&self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        self.request.borrow_mut().poll_frame(cx)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut quic = self.quic.borrow_mut();
        quic.release_stream(self.id, Code::NoError.into(), self.reset_code.map(Into::into));
    }
}
