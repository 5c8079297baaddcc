//! Handles one request of a client's HTTP/3 connection.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::{Pin, pin},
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
    net::quic::SharedQuic,
    worker::{deadline::TimeLimit, error::ProxyError, listener_state::OpenStream},
};
use http::{HeaderMap, Method, Response, StatusCode, Version};
use http_body::Body;
use quinn_proto::StreamId;

use crate::{
    downstream::{
        http2_stream::{RAPID_RESET_THRESHOLD, StreamOutcome, set_length_and_date},
        linger::Linger,
    },
    exchange::{
        client::Client, early_rejection, http3_request::Http3Request, reader::ClientBody, respond,
        response_body::ResponseBody,
    },
};

/// A smaller chunk is copied, because it would keep its whole read buffer alive until it is acknowledged.
const COPIED_CHUNK_BYTES_MAX: usize = 4 << 10;

/// A request stream. Dropping it resets an unfinished response, so that the response cannot look complete.
struct Stream {
    client: Rc<Client>,
    quic: SharedQuic,
    id: StreamId,
    request: Rc<RefCell<Http3Request>>,
    is_head: bool,
    is_upload: bool,
    /// Encoded frames that are not written yet.
    unsent: Vec<u8>,
    /// The code with which to reset the stream, or `None` once the response is complete.
    reset_code: Option<Code>,
}

pub(super) async fn serve_stream(
    client: Rc<Client>,
    quic: SharedQuic,
    id: StreamId,
    limits: Arc<Limits>,
) -> StreamOutcome {
    let _open = OpenStream::new(&client.listener);
    let began = client.worker.deadlines.coarse_now();
    let request = Rc::new(RefCell::new(Http3Request::new(Rc::clone(&quic), id, Arc::clone(&limits))));
    let mut stream = Stream {
        client,
        quic,
        id,
        request,
        is_head: false,
        is_upload: false,
        unsent: Vec::new(),
        reset_code: Some(Code::RequestIncomplete),
    };
    match stream.serve(&limits).await {
        Some(outcome) => outcome,
        None if stream.client.worker.deadlines.last_tick_time() >= began + RAPID_RESET_THRESHOLD => {
            StreamOutcome::Cancelled
        }
        None => StreamOutcome::Reset,
    }
}

impl Stream {
    /// Returns `None` if the client cancels the request before its response begins.
    async fn serve(&mut self, limits: &Limits) -> Option<StreamOutcome> {
        let client = Rc::clone(&self.client);
        let head = client.deadline.run_with_timeout(limits.header_timeout, self.read_head(limits)).await;
        if poll_fn(|cx| Poll::Ready(self.is_cancelled(cx))).await {
            return None;
        }
        self.reset_code = Some(Code::Internal);
        let outcome = match head.unwrap_or(Err(ProxyError::RequestTimeout)) {
            Ok(head) => {
                let response = self.run_pipeline(head).await?;
                self.send_response(response).await;
                StreamOutcome::Responded
            }
            Err(refusal) => {
                Box::pin(self.send_rejection(&refusal)).await;
                StreamOutcome::Refused
            }
        };
        if self.reset_code.is_none() && self.request.borrow().is_arriving() {
            // Give the response time to arrive, because some clients drop it when their upload is stopped.
            let read = |cx: &mut Context<'_>| {
                self.request.borrow_mut().poll_frame(cx).map(|frame| Some(frame?.ok()?.data_ref()?.len()))
            };
            Box::pin(Linger::BRIEF.discard_input(&client, read)).await;
        }
        Some(outcome)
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

    async fn run_pipeline(&mut self, mut head: RequestHead) -> Option<Response<Box<ResponseBody>>> {
        self.is_upload = self.request.borrow().is_arriving();
        if self.is_upload {
            self.quic.borrow_mut().begin_upload();
        }
        let body = (!self.request.borrow().has_ended()).then(|| ClientBody::Http3(Rc::clone(&self.request)));
        let client = Rc::clone(&self.client);
        let mut pipeline = pin!(respond(&client, &mut head.parts, body));
        poll_fn(|cx| {
            if self.is_cancelled(cx) {
                return Poll::Ready(None);
            }
            let response = pipeline.as_mut().poll(cx);
            if self.request.borrow().is_body_wanted && std::mem::take(&mut head.expects_continue) {
                qpack::write_headers_frame(&mut self.unsent, Some(StatusCode::CONTINUE), &HeaderMap::new());
            }
            self.try_flush(cx);
            // Hints stay in their bounded queue while the client does not read.
            if self.unsent.is_empty() {
                for hint in client.take_early_hints() {
                    qpack::write_headers_frame(&mut self.unsent, Some(hint.status), &hint.headers);
                }
                self.try_flush(cx);
            }
            response.map(|(response, _)| Some(response))
        })
        .await
    }

    fn is_cancelled(&self, cx: &Context<'_>) -> bool {
        self.request.borrow().is_reset || self.quic.borrow_mut().poll_stopped(self.id, cx).is_ready()
    }

    /// Returns `None` if the response was not sent completely.
    async fn send_response(&mut self, response: Response<Box<ResponseBody>>) -> Option<()> {
        let (mut head, mut body) = response.into_parts();
        let (length, timeout) = (body.size_hint().exact(), body.client_read_timeout());
        let has_no_body =
            self.is_head || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        set_length_and_date(&self.client, &mut head, length.filter(|_| !has_no_body));
        qpack::write_headers_frame(&mut self.unsent, Some(head.status), &head.headers);
        drop(head);
        let mut has_ended = has_no_body || length == Some(0);
        while !has_ended {
            let frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(frame) => Poll::Ready(frame.transpose().ok()),
                Poll::Pending => {
                    self.try_flush(cx);
                    self.quic.borrow_mut().poll_stopped(self.id, cx).map(|_| None)
                }
            });
            match frame.await?.map(|frame| frame.into_data()) {
                Some(Ok(data)) => {
                    has_ended = body.is_end_stream();
                    self.send(data, timeout).await?;
                }
                Some(Err(frame)) => {
                    if let Some(trailers) = frame.trailers_ref().filter(|trailers| !trailers.is_empty()) {
                        qpack::write_headers_frame(&mut self.unsent, None, trailers);
                    }
                    break;
                }
                None => break,
            }
        }
        self.finish(Bytes::new(), timeout).await
    }

    /// Responds to a request whose head is malformed, late or too large.
    async fn send_rejection(&mut self, refusal: &ProxyError) {
        let response = early_rejection::reject_stream(&self.client, Version::HTTP_3, refusal, self.is_head);
        let ((head, content), timeout) = (response.into_parts(), self.client.keep_alive.into());
        qpack::write_headers_frame(&mut self.unsent, Some(head.status), &head.headers);
        self.finish(content, timeout).await;
    }

    /// Writes as much of the encoded frames as flow control allows.
    fn try_flush(&mut self, cx: &Context<'_>) {
        if !self.unsent.is_empty() {
            let mut chunks = [Bytes::from(std::mem::take(&mut self.unsent))];
            let mut quic = self.quic.borrow_mut();
            while !chunks[0].is_empty()
                && matches!(quic.poll_write(self.id, &mut chunks, cx), Poll::Ready(Ok(())))
            {}
            self.unsent = chunks[0].to_vec();
        }
    }

    /// Writes the encoded frames and `data`. Returns `None` if the client cancels, or reads nothing in time.
    async fn send(&mut self, mut data: Bytes, timeout: TimeLimit) -> Option<()> {
        if !data.is_empty() {
            frame::write_header(&mut self.unsent, frame::DATA, data.len());
        }
        if data.len() <= COPIED_CHUNK_BYTES_MAX {
            self.unsent.extend_from_slice(&std::mem::take(&mut data));
        }
        let mut chunks = [std::mem::take(&mut self.unsent).into(), data];
        while chunks.iter().any(|chunk| !chunk.is_empty()) {
            let write = poll_fn(|cx| self.quic.borrow_mut().poll_write(self.id, &mut chunks, cx));
            self.client.deadline.run_with_timeout(timeout, write).await?.ok()?;
        }
        Some(())
    }

    async fn finish(&mut self, last_data: Bytes, timeout: TimeLimit) -> Option<()> {
        self.send(last_data, timeout).await?;
        self.quic.borrow_mut().connection.send_stream(self.id).finish().ok()?;
        self.reset_code = None;
        Some(())
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut quic = self.quic.borrow_mut();
        if self.is_upload {
            quic.end_upload();
        }
        quic.release_stream(self.id, Code::NoError.into(), self.reset_code.map(Into::into));
    }
}
