//! A client's connection over HTTP/2, from its preface to the last stream.
//!
//! Job: [`serve`] has `exchange` respond to the requests of all streams, each with deadlines of its own, and writes the
//! responses. Invariants: everything of a connection is one task, and ends with it; a stream that stands still holds up
//! no other; what a client may cost without asking for anything is bounded (`limits.streams`, [`RESETS_MAX`], and `h2`'s
//! own bounds on frames). Neighbours: `framing::http2` holds heads to the rules of all requests, `gathering` sends what a turn wrote.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, Stream};
use h2::{
    Reason, RecvStream, SendStream,
    server::{Builder, Connection, SendResponse},
};
use http::{HeaderValue, Method, Request, Response, StatusCode, header, response};
use http_body::Body;

use crate::{
    config::document::Limits,
    proxy::{
        downstream::{large::pin_large, linger::Linger, permit::Permit},
        exchange::{
            client::Client,
            reader::ClientBody,
            record, respond,
            response_body::ResponseBody,
            stream::ClientStream,
            upgrade::{self, Tunnel},
        },
        framing,
        worker::{
            deadline::{Limit, Wait},
            error::ProxyError,
            gathering::Gathering,
            io::Io,
            listener_state::OpenStream,
            memory,
        },
    },
    telemetry::metrics::OTHER,
};

/// What a client may send of a body before somebody takes it, at first.
const STREAM_WINDOW: u32 = 64 << 10;
/// The same, once some of its bodies were taken.
const STREAM_WINDOW_MAX: u32 = 4 << 20;
/// Requests that a client may give up within [`RESETS_WINDOW`] beyond those that it let end: a client that goes on costs, and
/// gets nothing. One whose calls wait for a service that hangs gives up any number of them, but slowly.
const RESETS_MAX: u32 = 200;
const RESETS_WINDOW: Duration = Duration::from_secs(1);

/// How long a client may take to agree that nothing more comes.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// What a response may have waiting for its client, beside what the system holds.
const UNSENT_MAX: u32 = 64 << 10;
/// Bytes that a request may cost beside its body.
const REQUEST_CREDIT: u64 = 64 << 10;

/// The reasons in `gogate_rejections_total` of a connection that was closed for [`RESETS_MAX`], and of one that sent
/// frames that ask for nothing.
const RESETS: &str = "http2_resets";
const FLOOD: &str = "http2_flood";

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ended {
    /// With a response, whole or not.
    Responded,
    /// The client gave it up.
    Reset,
}

/// The streams of a connection and what it is about to do.
struct Streams<F> {
    /// Boxed: there is always room for one more, which an idle connection does not need.
    under_way: FuturesUnordered<Pin<Box<F>>>,
    /// Resets that no request that ended makes up for, and since when they are counted.
    resets: u32,
    resets_since: Instant,
    /// So many close the connection.
    resets_max: u32,
    /// Concurrent streams; the client holds back what is beyond them.
    streams_max: usize,
    /// For the next request, or for the client's agreement that there is none.
    wait: Wait,
    /// There was a request at the last turn.
    is_at_work: bool,
    is_closing: bool,
    /// What each stream may send before somebody takes it.
    window: u32,
}

// === a connection ===

/// Serves a client until either side has had enough. `first`: what was read of the connection already.
pub(crate) async fn serve(client: Rc<Client>, limits: Arc<Limits>, io: Io, first: Bytes, permit: Permit) {
    let wire = Gathering::new(io, first);
    client.deadline.mark_idle();
    let greeted = client.deadline.within(limits.header_timeout, Box::pin(greet(&wire, &limits))).await;
    let Some(Ok(mut connection)) = greeted else { return };
    let mut streams = Streams {
        under_way: FuturesUnordered::new(),
        resets: 0,
        resets_since: client.worker.deadlines.ticked(),
        resets_max: resets_max(&limits),
        streams_max: limits.streams as usize,
        wait: Wait::default(),
        is_at_work: false,
        is_closing: false,
        window: STREAM_WINDOW,
    };
    let begin = |request, respond| {
        exchange(client.exchange(), Arc::clone(&limits), wire.clone(), &permit, request, respond)
    };
    poll_fn(|cx| streams.poll(cx, &client, &mut connection, &wire, &begin)).await;
}

/// Whoever leaves gives up all that is under way.
fn resets_max(limits: &Limits) -> u32 {
    RESETS_MAX.max(limits.streams + 1)
}

/// Exchanges settings.
async fn greet(wire: &Gathering, limits: &Limits) -> Result<Box<Connection<Gathering, Bytes>>, h2::Error> {
    let mut greeting = pin!(
        Builder::new()
            .max_concurrent_streams(limits.streams)
            .initial_window_size(STREAM_WINDOW)
            // So much that a stream that nobody reads takes nothing from the others.
            .initial_connection_window_size(STREAM_WINDOW * limits.streams)
            .max_header_list_size(u32::try_from(limits.header_bytes).unwrap_or(u32::MAX))
            .max_send_buffer_size(UNSENT_MAX.min(memory::waiting_max()) as usize)
            .max_local_error_reset_streams(Some(RESETS_MAX as usize))
            .max_pending_accept_reset_streams(resets_max(limits) as usize)
            .enable_connect_protocol()
            .handshake(wire.clone())
    );
    poll_fn(|cx| {
        let greeted = greeting.as_mut().poll(cx).map_ok(Box::new);
        // Who does not take it will not respond either.
        let _ = wire.poll_send(cx);
        greeted
    })
    .await
}

// === impl Streams ===

impl<F: Future<Output = Ended>> Streams<F> {
    /// Moves everything on that can be moved; ready when the connection is over.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        connection: &mut Connection<Gathering, Bytes>,
        wire: &Gathering,
        begin: &impl Fn(Request<RecvStream>, SendResponse<Bytes>) -> F,
    ) -> Poll<()> {
        let deadline = &client.deadline;
        deadline.belongs_to(cx.waker());
        self.fit_window(connection, wire);
        let mut has_worked = false;
        let is_over = loop {
            let mut has_moved = false;
            let is_over = loop {
                match connection.poll_accept(cx) {
                    Poll::Ready(Some(Ok((request, respond)))) => {
                        self.under_way.push(pin_large(|| begin(request, respond)));
                        wire.credit(REQUEST_CREDIT);
                        if self.under_way.len() >= self.streams_max {
                            client.listener.filled_connection();
                        }
                        has_moved = true;
                    }
                    // `h2` has met as many resets before their requests were taken.
                    Poll::Ready(Some(Err(error)))
                        if error.is_library() && error.reason() == Some(Reason::ENHANCE_YOUR_CALM) =>
                    {
                        client.worker.metrics.reject(RESETS);
                        break true;
                    }
                    Poll::Ready(_) => break true,
                    Poll::Pending => break false,
                }
            };
            while let Poll::Ready(Some(ended)) = Pin::new(&mut self.under_way).poll_next(cx) {
                has_moved = true;
                self.count(ended, client, connection);
            }
            has_worked |= has_moved;
            if is_over || !has_moved {
                break is_over;
            }
        };
        if wire.is_flooded(client.worker.deadlines.ticked()) && !std::mem::replace(&mut self.is_closing, true)
        {
            client.worker.metrics.reject(FLOOD);
            connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
            cx.waker().wake_by_ref();
        }
        let sent = wire.poll_send(cx);
        if is_over || matches!(sent, Poll::Ready(Err(_))) || deadline.is_evicted() {
            wire.io().say_end();
            return Poll::Ready(());
        }
        if client.worker.is_draining() || client.retires_at.is_some_and(|at| deadline.has_come(at, cx)) {
            self.close(connection, cx);
        }
        // The end of a response may still be on its way to a slow client.
        let is_sending = sent.is_pending();
        if !self.under_way.is_empty() {
            deadline.mark_busy();
            self.is_at_work = true;
            return Poll::Pending;
        }
        if has_worked || self.is_at_work || (is_sending && wire.has_moved()) {
            self.is_at_work = is_sending;
            self.wait.restart();
            if !is_sending {
                deadline.mark_idle();
            }
        }
        let patience = |is_closing| if is_closing && !is_sending { CLOSE_WITHIN } else { client.keep_alive };
        while self.wait.is_over(deadline, cx, patience(self.is_closing)) {
            if self.is_closing {
                return Poll::Ready(());
            }
            self.close(connection, cx);
        }
        Poll::Pending
    }

    /// Once some of a client's bodies were taken, gives its streams half of the connection's window, so that uploads from afar are as
    /// fast as over HTTP/1. The other half is for streams that come.
    fn fit_window(&mut self, connection: &mut Connection<Gathering, Bytes>, wire: &Gathering) {
        if wire.uploaded() < u64::from(STREAM_WINDOW) {
            return;
        }
        let streams = self.under_way.len().max(1).next_power_of_two();
        let share = STREAM_WINDOW as usize * self.streams_max / 2 / streams;
        let window = u32::try_from(share).unwrap_or(u32::MAX).clamp(STREAM_WINDOW, STREAM_WINDOW_MAX);
        // It fails while the client has not agreed to the one before.
        if window != self.window && connection.set_initial_window_size(window).is_ok() {
            self.window = window;
        }
    }

    fn count(&mut self, ended: Ended, client: &Client, connection: &mut Connection<Gathering, Bytes>) {
        if ended == Ended::Responded {
            self.resets = self.resets.saturating_sub(1);
            return;
        }
        let now = client.worker.deadlines.ticked();
        if now.saturating_duration_since(self.resets_since) >= RESETS_WINDOW {
            (self.resets, self.resets_since) = (0, now);
        }
        self.resets += 1;
        if self.resets == self.resets_max {
            client.worker.metrics.reject(RESETS);
            connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        }
    }

    /// Takes no more requests, and ends with the last that is under way.
    fn close(&mut self, connection: &mut Connection<Gathering, Bytes>, cx: &Context<'_>) {
        if !std::mem::replace(&mut self.is_closing, true) {
            connection.graceful_shutdown();
            self.wait.restart();
            cx.waker().wake_by_ref();
        }
    }
}

// === a stream ===

/// One request, from its head until its response is out.
async fn exchange(
    client: Rc<Client>,
    limits: Arc<Limits>,
    wire: Gathering,
    permit: &Permit,
    request: Request<RecvStream>,
    reply: SendResponse<Bytes>,
) -> Ended {
    let _open = OpenStream::new(&client.listener);
    let (mut parts, body) = request.into_parts();
    let judged = framing::http2::head(&mut parts, &limits);
    let (length, expects) =
        judged.as_ref().map_or((None, false), |head| (head.length, head.expects_continue));
    let stream = Rc::new(ClientStream::new(body, reply, wire, length, expects));
    // A tunnel is a connection to everybody but its client.
    let tunnel =
        judged.and_then(|head| head.opens_websocket.then(|| permit.another(&client.server)).transpose());
    let body = match &tunnel {
        Ok(Some(_)) => {
            upgrade::ask_for_websocket(&mut parts.headers);
            None
        }
        Ok(None) => ClientBody::of_stream(&stream),
        Err(refusal) => {
            refuse(&client, &stream, refusal);
            // Who sends nothing else is treated like one who only resets.
            return Ended::Reset;
        }
    };
    let is_head = parts.method == Method::HEAD;
    let responded = {
        let mut respond = pin!(respond(&client, &mut parts, body));
        poll_fn(|cx| {
            let responded = respond.as_mut().poll(cx);
            client.take_hints().into_iter().for_each(|head| stream.hint(head));
            match responded {
                Poll::Ready(responded) => Poll::Ready(Some(responded)),
                Poll::Pending if stream.poll_left(cx) => Poll::Ready(None),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    };
    let Some((response, tunnel)) = responded else { return Ended::Reset };
    if let Some(tunnel) = tunnel {
        Box::pin(switch(&client, &stream, response, tunnel)).await;
        return Ended::Responded;
    }
    // The client of a call that has ended well has nothing more to send, and its stream is needed.
    let linger = if response.status().is_success() { Linger::BRIEF } else { Linger::UPLOAD };
    let ended = send(&client, &stream, response, is_head).await;
    if ended == Ended::Responded {
        pass_over(&client, &stream, linger).await;
    }
    ended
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
    if let Ok(sending) = stream.respond(Response::from_parts(head, ()), false) {
        upgrade::carry_on_stream(client, stream, sending, tunnel).await;
    }
}

/// Lets what the client still sends run out. Resetting the stream at once would say that the response counts all the same,
/// but some clients drop it then.
async fn pass_over(client: &Client, stream: &ClientStream, linger: Linger) {
    if stream.has_ended() {
        return;
    }
    let read = |cx: &mut Context<'_>| {
        stream.poll_frame(cx).map(|frame| Some(frame?.ok()?.data_ref().map_or(0, Bytes::len)))
    };
    linger.run(client, read).await;
}

/// A head that breaks the rules ends its stream; one that only asks for too much is told so.
fn refuse(client: &Client, stream: &ClientStream, refusal: &ProxyError) {
    let id = record::refuse(&client.worker, &client.listener, client.peer.ip.as_bytes(), refusal);
    client.worker.unrouted.count(OTHER, refusal.row().status.as_u16(), Duration::ZERO);
    if matches!(refusal, ProxyError::Malformed(_)) {
        return stream.reset(Reason::PROTOCOL_ERROR);
    }
    let (mut head, content) = refusal.response(&id).into_parts();
    head.headers.remove(header::CONNECTION);
    if let Ok(mut body) = stream.respond(Response::from_parts(head, ()), false) {
        // Who does not take it is gone.
        let _ = body.send_data(content, true);
    }
}

/// Sends a response as fast as its client takes it.
async fn send(
    client: &Client,
    stream: &ClientStream,
    response: Response<Box<ResponseBody>>,
    is_head: bool,
) -> Ended {
    let (mut head, mut body) = response.into_parts();
    let length = body.size_hint().exact();
    let has_no_body = is_head || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let is_all = has_no_body || length == Some(0);
    complete(client, &mut head, length.filter(|_| !has_no_body));
    let patience = body.patience();
    let Ok(mut sending) = stream.respond(Response::from_parts(head, ()), is_all) else { return Ended::Reset };
    if is_all {
        return Ended::Responded;
    }
    match send_body(client, stream, &mut sending, &mut body, patience).await {
        Some(()) => Ended::Responded,
        // Whoever has had a response may end it: a subscription has no other end.
        None if poll_fn(|cx| Poll::Ready(sending.poll_reset(cx).is_ready())).await => Ended::Responded,
        None => {
            // Only a reset says that the response is not whole.
            sending.send_reset(Reason::INTERNAL_ERROR);
            Ended::Responded
        }
    }
}

/// Sends a body piece by piece, each once the client has room for it. None: not all of it.
async fn send_body(
    client: &Client,
    stream: &ClientStream,
    sending: &mut SendStream<Bytes>,
    body: &mut ResponseBody,
    patience: Limit,
) -> Option<()> {
    loop {
        let frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Pending if sending.poll_reset(cx).is_ready() => Poll::Ready(Err(())),
            frame => frame.map(Ok),
        });
        let Some(frame) = frame.await.ok()? else { return sending.send_data(Bytes::new(), true).ok() };
        let mut data = match frame.ok()?.into_data() {
            Ok(data) => data,
            Err(frame) => return sending.send_trailers(frame.into_trailers().unwrap_or_default()).ok(),
        };
        let is_last = body.is_end_stream();
        while !data.is_empty() {
            let room = room(client, sending, data.len(), patience).await?;
            let piece = data.split_to(room.min(data.len()));
            let ends = is_last && data.is_empty();
            stream.credit(piece.len());
            sending.send_data(piece, ends).ok()?;
            if ends {
                return Some(());
            }
        }
    }
}

/// How much the client takes of so many bytes. None: it is gone, or takes nothing for as long as `patience` lasts.
async fn room(
    client: &Client,
    sending: &mut SendStream<Bytes>,
    wanted: usize,
    patience: Limit,
) -> Option<usize> {
    sending.reserve_capacity(wanted);
    while sending.capacity() == 0 {
        client.deadline.within(patience, poll_fn(|cx| sending.poll_capacity(cx))).await??.ok()?;
    }
    Some(sending.capacity())
}

/// What HTTP/1 says by framing, said in fields; and no word that is only HTTP/1's.
fn complete(client: &Client, head: &mut response::Parts, length: Option<u64>) {
    head.headers.remove(header::CONNECTION);
    if let Some(length) = length {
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
