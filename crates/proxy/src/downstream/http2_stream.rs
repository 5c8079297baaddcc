//! Handles one request of a client's HTTP/2 connection.
//!
//! Each stream has its own deadlines. The stream is removed from the session when [`serve_stream`] completes or is dropped.

use std::{
    cell::RefCell,
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
};

use bytes::Bytes;
use gogate_http::{
    framing::http2::{
        frame::Code,
        session::{Request, Session},
    },
    worker::{deadline::TimeLimit, error::ProxyError, listener_state::OpenStream},
};
use http::{HeaderMap, Response, Version, response};
use http_body::Frame;

use crate::{
    downstream::{
        large::reserve_request_state,
        permit::Permit,
        request_stream::{
            RequestStream, StreamOutcome, await_response, begin_response, send_rejection, set_length_and_date,
        },
    },
    exchange::{
        actions::upgrade::{self, Tunnel},
        body::response::ResponseBody,
        client::Client,
        input::{reader::ClientBody, stream::ClientStream},
    },
};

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
    let _open = (OpenStream::new(&client.listener), StreamRemovalGuard(session, id), reserve_request_state());
    let began = client.worker.deadlines.coarse_now();
    let cancel_outcome = || match session.borrow().is_cancelled(id) {
        true => StreamOutcome::of_cancellation(&client, began),
        false => StreamOutcome::Reset { has_deadline: false },
    };
    let (length, expects) = head.as_ref().map_or((None, false), |head| (head.length, head.expects_continue));
    let shared = Rc::new(ClientStream::new(Rc::clone(session), id, length, expects));
    let stream = &mut &*shared;
    let admitted = head.as_mut().map_err(|refusal| refusal.clone()).and_then(|head| {
        // Acquire a connection permit for a WebSocket tunnel, because the tunnel needs its own upstream
        // connection.
        let tunnel_permit =
            head.opens_websocket.then(|| permit.acquire_for_tunnel(&client.server)).transpose()?;
        Ok((head, tunnel_permit))
    });
    let (head, tunnel_permit) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            let had_ended = stream.has_ended();
            Box::pin(send_rejection(&client, stream, &refusal, is_head)).await;
            if had_ended && matches!(refusal, ProxyError::Malformed(_)) {
                stream.report_malformed();
            }
            return if session.borrow().is_cancelled(id) { cancel_outcome() } else { StreamOutcome::Refused };
        }
    };
    let body = if tunnel_permit.is_some() {
        upgrade::convert_extended_connect(&mut head.parts.headers);
        None
    } else {
        ClientBody::from_http2_stream(&shared)
    };
    let rest = match await_response(&client, stream, head, body).await {
        Some((response, None)) => begin_response(&client, stream, response),
        Some((response, Some(tunnel))) => {
            Box::pin(serve_websocket(&client, stream, response, tunnel)).await;
            return StreamOutcome::Responded;
        }
        None => None,
    };
    let Some(rest) = rest else { return cancel_outcome() };
    rest.await;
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

impl RequestStream for &ClientStream {
    const VERSION: Version = Version::HTTP_2;

    fn is_upload_cancelled(&self, _: &Context<'_>) -> bool {
        ClientStream::is_upload_cancelled(self)
    }

    fn poll_cancelled(&mut self, cx: &Context<'_>) -> bool {
        self.watch_unsent_bytes(cx).is_err()
    }

    fn send_informational_responses(&mut self, client: &Client, _: &Context<'_>) {
        client
            .take_early_hints()
            .into_iter()
            .for_each(|head| self.send_informational(head.status, &head.headers));
    }

    fn send_head(&mut self, head: &response::Parts, is_last: bool) -> Option<()> {
        self.respond(head, is_last).ok()
    }

    async fn send_data(
        &mut self,
        client: &Client,
        data: Bytes,
        is_last: bool,
        timeout: TimeLimit,
    ) -> Option<()> {
        let mut unsent = self.queue_data(data, is_last).ok()?;
        let mut limit = timeout;
        while unsent > 0 {
            let less = poll_fn(|cx| match self.watch_unsent_bytes(cx) {
                Ok(left) if left == unsent => Poll::Pending,
                left => Poll::Ready(left.ok()),
            });
            match client.deadline.run_with_timeout(limit, less).await {
                Some(left) => (unsent, limit) = (left?, timeout),
                None => limit = remaining_send_timeout(client, self, timeout)?,
            }
        }
        Some(())
    }

    fn send_trailers(&mut self, trailers: &HeaderMap) -> Option<()> {
        self.queue_trailers(trailers).ok()
    }

    async fn finish(&mut self, _: &Client, _: TimeLimit) -> Option<()> {
        // The last frame has already ended the stream.
        Some(())
    }

    fn abort(&mut self) {
        self.reset(Code::Internal);
    }

    fn is_request_arriving(&self) -> bool {
        !self.has_ended()
    }

    fn poll_request_frame(&self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        self.poll_frame(cx)
    }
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
