//! Handles one request of a client's HTTP/2 connection.
//!
//! Each stream has its own deadlines, and sends the response as fast as the client reads it. The stream is
//! removed from the session when [`serve_stream`] completes or is dropped.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use gogate_http::{
    framing::http2::{
        frame::Code,
        session::{Request, Session},
    },
    worker::{deadline::TimeLimit, error::ProxyError, listener_state::OpenStream},
};
use http::{HeaderValue, Response, StatusCode, Version, header, response};
use http_body::Body;

use crate::{
    downstream::{linger::Linger, permit::Permit},
    exchange::{
        client::Client,
        early_rejection,
        reader::ClientBody,
        respond,
        response_body::ResponseBody,
        stream::ClientStream,
        upgrade::{self, Tunnel},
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
    Reset,
}

/// A stream that the client cancels after this delay does not count as a rapid reset attack. Such
/// cancellations are bounded anyway, to ten per second for each allowed concurrent stream.
pub(super) const RAPID_RESET_THRESHOLD: Duration = Duration::from_millis(100);

/// Removes a stream from its session on drop.
struct StreamRemovalGuard<'a>(&'a RefCell<Session>, u32);

impl Drop for StreamRemovalGuard<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().finish(self.1);
    }
}

pub(super) async fn serve_stream(
    client: Rc<Client>,
    session: &Rc<RefCell<Session>>,
    permit: &Permit,
    mut request: Request,
) -> StreamOutcome {
    let Request { id, is_head, ref mut head } = request;
    let _open = (OpenStream::new(&client.listener), StreamRemovalGuard(session, id));
    let began = client.worker.deadlines.coarse_now();
    let cancel_outcome = || {
        let has_waited = client.worker.deadlines.last_tick_time() >= began + RAPID_RESET_THRESHOLD;
        if has_waited && session.borrow().is_cancelled(id) {
            StreamOutcome::Cancelled
        } else {
            StreamOutcome::Reset
        }
    };
    let (length, expects) = head.as_ref().map_or((None, false), |head| (head.length, head.expects_continue));
    let stream = Rc::new(ClientStream::new(Rc::clone(session), id, length, expects));
    let admitted = head.as_mut().map_err(|refusal| refusal.clone()).and_then(|head| {
        // Acquire a connection permit for a WebSocket tunnel, because the tunnel needs its own upstream
        // connection.
        let tunnel_permit =
            head.opens_websocket.then(|| permit.acquire_for_tunnel(&client.server)).transpose()?;
        Ok((&mut head.parts, tunnel_permit))
    });
    let (parts, tunnel_permit) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            Box::pin(send_rejection(&client, &stream, &refusal, is_head)).await;
            return if session.borrow().is_cancelled(id) { cancel_outcome() } else { StreamOutcome::Refused };
        }
    };
    let body = if tunnel_permit.is_some() {
        upgrade::convert_extended_connect(&mut parts.headers);
        None
    } else {
        ClientBody::from_http2_stream(&stream)
    };
    let responded = {
        let mut respond = pin!(respond(&client, parts, body));
        poll_fn(|cx| {
            // Stop if the client has cancelled the stream during its upload. Polling the handler first would
            // log the truncated request body as malformed.
            if stream.is_upload_cancelled() {
                return Poll::Ready(None);
            }
            let responded = respond.as_mut().poll(cx);
            client
                .take_early_hints()
                .into_iter()
                .for_each(|head| stream.send_informational(head.status, &head.headers));
            match responded {
                Poll::Ready(responded) => Poll::Ready(Some(responded)),
                Poll::Pending if stream.watch_unsent_bytes(cx).is_err() => Poll::Ready(None),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    };
    let Some((response, tunnel)) = responded else { return cancel_outcome() };
    if let Some(tunnel) = tunnel {
        Box::pin(serve_websocket(&client, &stream, response, tunnel)).await;
        return StreamOutcome::Responded;
    }
    // Choose how long unread request data is discarded after the response. A short time suffices after a 2xx
    // response, because the client should have little left to send.
    let linger = if response.status().is_success() { Linger::BRIEF } else { Linger::AFTER_REJECTED_UPLOAD };
    let (mut head, mut body) = response.into_parts();
    let length = body.size_hint().exact();
    let has_no_body = is_head || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let ends_stream = has_no_body || length == Some(0);
    set_length_and_date(&client, &mut head, length.filter(|_| !has_no_body));
    if stream.respond(&head, ends_stream).is_err() {
        return cancel_outcome();
    }
    drop(head);
    if !ends_stream && send_body(&client, &stream, &mut body).await.is_none() {
        // The response body was not sent completely, so reset the stream. This does not count towards the
        // rapid reset limit, because clients normally end a streaming response by cancelling it.
        stream.reset(Code::Internal);
    }
    drop(body);
    if !stream.has_ended() {
        Box::pin(discard_request_body(&client, &stream, linger)).await;
    }
    StreamOutcome::Responded
}

/// Accepts the client's WebSocket request and relays the tunnel until it closes.
async fn serve_websocket(
    client: &Client,
    stream: &ClientStream,
    response: Response<Box<ResponseBody>>,
    tunnel: Box<Tunnel>,
) {
    let mut head = response.into_parts().0;
    upgrade::accept_extended_connect(&mut head);
    set_length_and_date(client, &mut head, None);
    // Sending the response fails only if the client has closed the stream.
    if stream.respond(&head, false).is_ok() {
        upgrade::relay_http2_tunnel(client, stream, tunnel).await;
    }
}

/// Discards the rest of the request body. HTTP/2 allows an immediate reset instead, but some clients then
/// drop the response.
async fn discard_request_body(client: &Client, stream: &ClientStream, linger: Linger) {
    let read = |cx: &mut Context<'_>| {
        stream.poll_frame(cx).map(|frame| Some(frame?.ok()?.data_ref().map_or(0, Bytes::len)))
    };
    linger.discard_input(client, read).await;
}

/// Responds to a request whose head is malformed or exceeds a limit.
async fn send_rejection(client: &Client, stream: &ClientStream, refusal: &ProxyError, is_head: bool) {
    let (head, content) =
        early_rejection::reject_stream(client, Version::HTTP_2, refusal, is_head).into_parts();
    if stream.respond(&head, is_head).is_ok() && !is_head {
        send_chunk(client, stream, content, true, client.keep_alive.into()).await;
    }
    if !stream.has_ended() {
        discard_request_body(client, stream, Linger::AFTER_REJECTED_UPLOAD).await;
    } else if matches!(refusal, ProxyError::Malformed(_)) {
        stream.report_malformed();
    }
}

/// Sends the response body one chunk at a time, with backpressure. Returns `None` if the body was not sent
/// completely.
async fn send_body(client: &Client, stream: &ClientStream, body: &mut ResponseBody) -> Option<()> {
    let patience = body.client_read_timeout();
    loop {
        let frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Pending if stream.watch_unsent_bytes(cx).is_err() => Poll::Ready(None),
            frame => frame.map(|frame| frame.transpose().ok()),
        });
        let (data, is_last) = match frame.await?.map(|frame| frame.into_data()) {
            Some(Ok(data)) => (data, body.is_end_stream()),
            Some(Err(frame)) => return stream.send_trailers(&frame.into_trailers().unwrap_or_default()).ok(),
            None => (Bytes::new(), true),
        };
        send_chunk(client, stream, data, is_last, patience).await?;
        if is_last {
            return Some(());
        }
    }
}

/// Sends one chunk. Returns `None` if the client disconnects or reads nothing within the `patience` timeout.
async fn send_chunk(
    client: &Client,
    stream: &ClientStream,
    data: Bytes,
    is_last: bool,
    patience: TimeLimit,
) -> Option<()> {
    let mut unsent = stream.send_data(data, is_last).ok()?;
    let mut limit = patience;
    while unsent > 0 {
        let less = poll_fn(|cx| match stream.watch_unsent_bytes(cx) {
            Ok(left) if left == unsent => Poll::Pending,
            left => Poll::Ready(left.ok()),
        });
        match client.deadline.run_with_timeout(limit, less).await {
            Some(left) => (unsent, limit) = (left?, patience),
            None => limit = remaining_send_timeout(client, stream, patience)?,
        }
    }
    Some(())
}

/// Extends the expired send timeout of a stream that is only queued behind other streams, which can take
/// minutes on a slow connection. Returns `None` if the client has stopped reading the whole connection.
fn remaining_send_timeout(client: &Client, stream: &ClientStream, patience: TimeLimit) -> Option<TimeLimit> {
    let now = client.worker.deadlines.now();
    let time =
        patience.time.saturating_sub(now.saturating_duration_since(stream.send_queue_progressed_at()?));
    let is_over =
        time.is_zero() || patience.until.is_some_and(|until| until <= now) || client.deadline.is_evicted();
    (!is_over).then_some(TimeLimit { time, ..patience })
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
