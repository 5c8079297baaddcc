//! One request of a client's HTTP/2 connection, from its head until its response is out.
//!
//! Job: [`exchange`] has the request responded to, with deadlines of its own, and sends the response as fast as the client takes it.
//! Invariant: the session forgets the stream when this ends. Neighbours: `http2` polls it, `exchange::stream` is the stream.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, Version, header, response};
use http_body::Body;

use crate::{
    proxy::{
        downstream::{linger::Linger, permit::Permit},
        exchange::{
            client::Client,
            reader::ClientBody,
            record, respond,
            response_body::ResponseBody,
            stream::ClientStream,
            upgrade::{self, Tunnel},
        },
        framing::http2::{
            frame::Code,
            session::{Request, Session},
        },
        worker::{deadline::Limit, error::ProxyError, listener_state::OpenStream},
    },
    telemetry::metrics::OTHER,
};

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// With a response, whole or not.
    Responded,
    /// The client gave it up after it had waited for it: a deadline, or a user who left the page.
    Cancelled,
    /// Its head was refused with a response. A balancer passes on such requests from any visitor, so they are not held against
    /// the connection.
    Refused,
    /// The client gave it up at once, or broke a rule.
    Reset,
}

/// Who waits so long before it cancels can give up no more than ten times `limits.streams` requests a second.
const WAITED_MIN: Duration = Duration::from_millis(100);

/// Has a session forget a stream when it is dropped.
struct Finish<'a>(&'a RefCell<Session>, u32);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().finish(self.1);
    }
}

pub(super) async fn exchange(
    client: Rc<Client>,
    session: &Rc<RefCell<Session>>,
    permit: &Permit,
    mut request: Request,
) -> Ended {
    let Request { id, is_head, ref mut head } = request;
    let _open = (OpenStream::new(&client.listener), Finish(session, id));
    let began = client.worker.deadlines.coarse_now();
    let given_up = || {
        let has_waited = client.worker.deadlines.ticked() >= began + WAITED_MIN;
        if has_waited && session.borrow().is_cancelled(id) { Ended::Cancelled } else { Ended::Reset }
    };
    let (length, expects) = head.as_ref().map_or((None, false), |head| (head.length, head.expects_continue));
    let stream = Rc::new(ClientStream::new(Rc::clone(session), id, length, expects));
    let admitted = head.as_mut().map_err(|refusal| refusal.clone()).and_then(|head| {
        // A tunnel is a connection to everybody but its client.
        let place = head.opens_websocket.then(|| permit.another(&client.server)).transpose()?;
        Ok((&mut head.parts, place))
    });
    let (parts, place) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            Box::pin(refuse(&client, &stream, &refusal, is_head)).await;
            return if session.borrow().is_cancelled(id) { given_up() } else { Ended::Refused };
        }
    };
    let body = if place.is_some() {
        upgrade::convert_extended_connect(&mut parts.headers);
        None
    } else {
        ClientBody::of_stream(&stream)
    };
    let responded = {
        let mut respond = pin!(respond(&client, parts, body));
        poll_fn(|cx| {
            // Before its body is found to end early, which would be logged as a malformed request.
            if stream.is_upload_cancelled() {
                return Poll::Ready(None);
            }
            let responded = respond.as_mut().poll(cx);
            client.take_hints().into_iter().for_each(|head| stream.hint(head.status, &head.headers));
            match responded {
                Poll::Ready(responded) => Poll::Ready(Some(responded)),
                Poll::Pending if stream.watch(cx).is_err() => Poll::Ready(None),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    };
    let Some((response, tunnel)) = responded else { return given_up() };
    if let Some(tunnel) = tunnel {
        Box::pin(switch(&client, &stream, response, tunnel)).await;
        return Ended::Responded;
    }
    // The client of a call that has ended well has nothing more to send, and its stream is needed.
    let linger = if response.status().is_success() { Linger::BRIEF } else { Linger::UPLOAD };
    let (mut head, mut body) = response.into_parts();
    let length = body.size_hint().exact();
    let has_no_body = is_head || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let is_all = has_no_body || length == Some(0);
    complete(&client, &mut head, length.filter(|_| !has_no_body));
    if stream.respond(&head, is_all).is_err() {
        return given_up();
    }
    drop(head);
    if !is_all && send_body(&client, &stream, &mut body).await.is_none() {
        // Only a reset says that the response is not whole. Whoever has had a response may also end it: a subscription has no other end.
        stream.reset(Code::Internal);
    }
    drop(body);
    if !stream.has_ended() {
        Box::pin(pass_over(&client, &stream, linger)).await;
    }
    Ended::Responded
}

/// Opens a WebSocket for the client, and carries its bytes to the end.
async fn switch(
    client: &Client,
    stream: &ClientStream,
    response: Response<Box<ResponseBody>>,
    tunnel: Box<Tunnel>,
) {
    let mut head = response.into_parts().0;
    upgrade::grant_on_stream(&mut head);
    complete(client, &mut head, None);
    // Who takes no response is gone.
    if stream.respond(&head, false).is_ok() {
        upgrade::carry_on_stream(client, stream, tunnel).await;
    }
}

/// Lets what the client still sends run out. Resetting the stream at once would say that the response counts all the same,
/// but some clients drop it then.
async fn pass_over(client: &Client, stream: &ClientStream, linger: Linger) {
    let read = |cx: &mut Context<'_>| {
        stream.poll_frame(cx).map(|frame| Some(frame?.ok()?.data_ref().map_or(0, Bytes::len)))
    };
    linger.run(client, read).await;
}

/// Responds to a request whose head is malformed or exceeds a limit.
async fn refuse(client: &Client, stream: &ClientStream, refusal: &ProxyError, is_head: bool) {
    let id =
        record::refuse(&client.worker, &client.listener, client.peer.ip.as_bytes(), Version::HTTP_2, refusal);
    client.worker.unrouted.count(OTHER, refusal.row().status.as_u16(), Duration::ZERO);
    let (head, content) = refusal.response(&id).into_parts();
    if stream.respond(&head, is_head).is_ok() && !is_head {
        send_piece(client, stream, content, true, client.keep_alive.into()).await;
    }
    if !stream.has_ended() {
        pass_over(client, stream, Linger::UPLOAD).await;
    } else if matches!(refusal, ProxyError::Malformed(_)) {
        stream.report_malformed();
    }
}

/// Sends a body piece by piece, each once the client has taken the one before. None: not all of it.
async fn send_body(client: &Client, stream: &ClientStream, body: &mut ResponseBody) -> Option<()> {
    let patience = body.patience();
    loop {
        let frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Pending if stream.watch(cx).is_err() => Poll::Ready(None),
            frame => frame.map(|frame| frame.transpose().ok()),
        });
        let (data, is_last) = match frame.await?.map(|frame| frame.into_data()) {
            Some(Ok(data)) => (data, body.is_end_stream()),
            Some(Err(frame)) => return stream.send_trailers(&frame.into_trailers().unwrap_or_default()).ok(),
            None => (Bytes::new(), true),
        };
        send_piece(client, stream, data, is_last, patience).await?;
        if is_last {
            return Some(());
        }
    }
}

/// None: the client is gone, or takes nothing for as long as `patience` lasts.
async fn send_piece(
    client: &Client,
    stream: &ClientStream,
    data: Bytes,
    is_last: bool,
    patience: Limit,
) -> Option<()> {
    let mut unsent = stream.send_data(data, is_last).ok()?;
    let mut limit = patience;
    while unsent > 0 {
        let less = poll_fn(|cx| match stream.watch(cx) {
            Ok(left) if left == unsent => Poll::Pending,
            left => Poll::Ready(left.ok()),
        });
        match client.deadline.within(limit, less).await {
            Some(left) => (unsent, limit) = (left?, patience),
            None => limit = remaining_patience(client, stream, patience)?,
        }
    }
    Some(())
}

/// Returns how much longer a stream that has timed out may wait for its turn. On a slow connection with many responses a turn
/// can take minutes, and the client is not idle as long as it reads the other responses.
fn remaining_patience(client: &Client, stream: &ClientStream, patience: Limit) -> Option<Limit> {
    let now = client.worker.deadlines.now();
    let time = patience.time.saturating_sub(now.saturating_duration_since(stream.queue_moved_at()?));
    let is_over =
        time.is_zero() || patience.until.is_some_and(|until| until <= now) || client.deadline.is_evicted();
    (!is_over).then_some(Limit { time, ..patience })
}

/// What HTTP/1 says by framing, said in fields.
fn complete(client: &Client, head: &mut response::Parts, length: Option<u64>) {
    let says =
        |length| head.headers.get_all(header::CONTENT_LENGTH).iter().eq([itoa::Buffer::new().format(length)]);
    if let Some(length) = length.filter(|length| !says(*length)) {
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    if !head.headers.contains_key(header::DATE) {
        client.worker.buffers.date.with(|now| {
            if let Ok(now) = HeaderValue::from_bytes(now) {
                head.headers.insert(header::DATE, now);
            }
        });
    }
}
