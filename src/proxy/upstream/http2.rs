//! HTTP/2 to an endpoint: one connection, many requests.
//!
//! Job: [`Session`] is a connection, and [`Http2`] one request's stream on it. Invariants: a session has no more streams
//! than its endpoint wants; one whose endpoint is gone is noticed after [`GONE_AFTER`]; one that ends, or is about to, gets no
//! more requests, and those that the endpoint says it has not looked at may be sent again. Neighbours: `pool` keeps the
//! sessions, `connection` has the requests of both protocols look alike.

use std::{
    cell::Cell,
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker, ready},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use h2::{
    Reason, RecvStream, SendStream,
    client::{Builder, Connection, ResponseFuture, SendRequest},
};
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body::{Body, Frame};
use socket2::{SockRef, TcpKeepalive};
use tokio::task::AbortHandle;

use crate::proxy::{
    framing::response::{HEAD_BYTES_MAX, Part},
    net::io::Io,
    upstream::{body::RequestBody, gathering::Gathering, outgoing::ResponseError},
    worker::memory::{self, UsedMemory},
};

/// After so long in silence an endpoint is asked whether it is still there, and again as often. By TCP: servers of gRPC
/// close connections whose clients ask by HTTP/2 more often than every five minutes.
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// One that does not take what it is sent, or does not respond, is gone after so long.
const GONE_AFTER: Duration = Duration::from_secs(30);
/// Stands for the number of streams of an endpoint that has not said yet how many it takes. It gets one until then: what is
/// too much for it is refused.
const NOT_TOLD: usize = usize::MAX - 1;
/// One that has not said so after this time gets another connection for those that wait.
const TOLD_WITHIN: Duration = Duration::from_secs(2);
/// What is put together with what comes behind it.
const SMALL: usize = 4 << 10;
/// What an endpoint may send of a body before its client takes it.
const STREAM_WINDOW: u32 = 256 << 10;
/// So much that a client that takes nothing holds up no other one's response.
const CONNECTION_WINDOW: u32 = 64 << 20;

const SPEAKS_HTTP1: &str = "the endpoint speaks HTTP/1.1: write `protocol: http1` for its service";

/// A connection that carries many requests at a time.
#[derive(Debug)]
pub(crate) struct Session {
    requests: SendRequest<Bytes>,
    wire: Gathering,
    streams: Cell<usize>,
    /// Requests that it has carried.
    carried: Cell<u64>,
    idle_since: Cell<Instant>,
    /// Takes no more requests.
    is_over: Rc<Cell<bool>>,
    driver: AbortHandle,
}

/// One request on a session.
#[derive(Debug)]
pub(crate) struct Http2 {
    session: Rc<Session>,
    is_reused: bool,
    is_head: bool,
    request: Option<Request<()>>,
    sending: Sending,
    response: Response,
    has_received: bool,
    /// What Content-Length has promised and has not come.
    left: Option<u64>,
    /// The endpoint has done nothing with it.
    is_refused: bool,
    /// Counts the stream's window while the client is sent a chunk, because `h2` then buffers what the endpoint sends.
    memory: UsedMemory,
}

/// The request's body on its way.
#[derive(Debug)]
struct Sending {
    body: RequestBody,
    /// None: not begun, or done.
    stream: Option<SendStream<Bytes>>,
    /// Taken from the body, and not yet sent.
    data: Bytes,
    /// The same, behind the data.
    trailers: Option<HeaderMap>,
}

#[derive(Debug)]
enum Response {
    None,
    Awaited(ResponseFuture),
    Body(RecvStream),
    Ended,
}

// === impl Session ===

impl Session {
    /// Greets the endpoint on a connection that is open. What `settling` gives is dropped once the endpoint has said how
    /// many streams it takes, or others need not wait for that.
    pub(crate) async fn open<T: 'static>(
        io: Io,
        settling: impl FnOnce() -> T,
    ) -> Result<Rc<Self>, h2::Error> {
        let socket = SockRef::from(io.tcp());
        // Without these it is noticed later.
        let _ =
            socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_EVERY).with_interval(PROBE_EVERY));
        let _ = socket.set_tcp_user_timeout(Some(GONE_AFTER));
        let wire = Gathering::new(io);
        let mut greeting = pin!(
            Builder::new()
                .enable_push(false)
                // It counts for a connection's life, also frames that were on their way when a client gave its request up.
                .max_local_error_reset_streams(None)
                .initial_max_send_streams(NOT_TOLD)
                .max_header_list_size(HEAD_BYTES_MAX as u32)
                .initial_window_size(stream_window())
                .max_send_buffer_size(stream_window() as usize)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .handshake(wire.clone())
        );
        let greeted = poll_fn(|cx| {
            let greeted = greeting.as_mut().poll(cx);
            // Who does not take it is noticed by the connection.
            let _ = wire.poll_send(cx);
            greeted
        });
        let (requests, connection) = greeted.await?;
        let is_over = Rc::new(Cell::new(false));
        // It ends with the session, which has its handle.
        let drive = drive(connection, wire.clone(), Rc::clone(&is_over), settling());
        let driver = tokio::task::spawn_local(drive).abort_handle();
        Ok(Rc::new(Self {
            requests,
            wire,
            streams: Cell::new(0),
            carried: Cell::new(0),
            idle_since: Cell::new(Instant::now()),
            is_over,
            driver,
        }))
    }

    /// Whether another request may be sent on it, unless it is over.
    pub(crate) fn has_room(&self) -> bool {
        match self.requests.current_max_send_streams() {
            NOT_TOLD => self.streams.get() == 0,
            streams_max => self.streams.get() < streams_max,
        }
    }

    /// Whether it takes no more requests.
    pub(crate) fn is_over(&self) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        self.is_over.get() || matches!(self.requests.clone().poll_ready(cx), Poll::Ready(Err(_)))
    }

    /// Since when it has nothing to do; none: it has.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        (self.streams.get() == 0).then(|| self.idle_since.get())
    }

    /// A place for a request.
    pub(crate) fn stream(self: &Rc<Self>) -> Http2 {
        self.streams.set(self.streams.get() + 1);
        self.carried.set(self.carried.get() + 1);
        Http2 {
            session: Rc::clone(self),
            is_reused: self.carried.get() > 1,
            is_head: false,
            request: None,
            sending: Sending { body: RequestBody::None, stream: None, data: Bytes::new(), trailers: None },
            response: Response::None,
            has_received: false,
            left: None,
            is_refused: false,
            memory: UsedMemory::default(),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Returns how much of a body `h2` buffers for one stream, in each direction.
fn stream_window() -> u32 {
    STREAM_WINDOW.min(memory::waiting_max())
}

/// Moves a connection's frames.
async fn drive<T>(
    mut connection: Connection<Gathering, Bytes>,
    wire: Gathering,
    is_over: Rc<Cell<bool>>,
    settling: T,
) {
    let mut settling = Some((settling, Box::pin(tokio::time::sleep(TOLD_WITHIN))));
    poll_fn(|cx| {
        let ended = Pin::new(&mut connection).poll(cx);
        if let Some((_, late)) = &mut settling {
            let is_told = connection.max_concurrent_send_streams() != NOT_TOLD;
            if is_told || late.as_mut().poll(cx).is_ready() {
                if !is_told {
                    is_over.set(true);
                }
                settling = None;
            }
        }
        match wire.poll_send(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(()),
            _ => ended.map(drop),
        }
    })
    .await;
    is_over.set(true);
}

// === impl Http2 ===

impl Http2 {
    pub(crate) fn is_reused(&self) -> bool {
        self.is_reused
    }

    pub(crate) fn begin(&mut self, head: &Request<()>, body: RequestBody, logs_in: bool) {
        if logs_in {
            // What comes on it later could be taken for the same user's.
            self.session.is_over.set(true);
        }
        self.is_head = head.method() == Method::HEAD;
        self.request = Some(head.clone());
        self.sending.body = body;
    }

    pub(crate) fn has_left(&self) -> bool {
        self.request.is_none() && !self.is_refused
    }

    /// Whether the endpoint had no room for it.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }

    pub(crate) fn has_received(&self) -> bool {
        self.has_received
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.response, Response::Ended)
    }

    pub(crate) fn data_left(&self) -> Option<u64> {
        // All of it may be here, and its end not.
        if self.has_ended() { Some(0) } else { self.left.filter(|left| *left > 0) }
    }

    /// The next part of the response, none at its end. What is left of the request is sent meanwhile.
    pub(crate) fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Part>, ResponseError>> {
        if let Some(request) = &self.request {
            let mut requests = self.session.requests.clone();
            if ready!(requests.poll_ready(cx)).is_err() {
                return Poll::Ready(Err(self.closed()));
            }
            let is_all = self.sending.body.is_none();
            let Ok((response, stream)) = requests.send_request(request.clone(), is_all) else {
                return Poll::Ready(Err(self.closed()));
            };
            self.request = None;
            self.response = Response::Awaited(response);
            self.sending.stream = (!is_all).then_some(stream);
        }
        if let Poll::Ready(Err(_)) = self.sending.poll(cx) {
            return Poll::Ready(Err(ResponseError::Body));
        }
        let response = self.poll_response(cx);
        let may_buffer = matches!(response, Poll::Ready(Ok(Some(Part::Body(_))))) && !self.has_ended();
        let bytes = if may_buffer { self.left.unwrap_or(u64::MAX).min(stream_window().into()) } else { 0 };
        self.memory.resize(memory::counted(bytes as usize));
        match ready!(response) {
            Ok(part) => Poll::Ready(Ok(part)),
            Err(error) => Poll::Ready(Err(self.failed(&error))),
        }
    }

    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Part>, h2::Error>> {
        let frame = match &mut self.response {
            Response::None | Response::Ended => return Poll::Ready(Ok(None)),
            Response::Awaited(response) => {
                while let Poll::Ready(Some(interim)) = response.poll_informational(cx) {
                    let (head, ()) = interim?.into_parts();
                    if head.status == StatusCode::EARLY_HINTS {
                        return Poll::Ready(Ok(Some(Part::Hints(head))));
                    }
                }
                let (head, body) = ready!(Pin::new(response).poll(cx))?.into_parts();
                self.has_received = true;
                let length = head.headers.get(header::CONTENT_LENGTH);
                self.left = length.and_then(|length| length.to_str().ok()?.parse().ok());
                let has_ended = self.is_head || body.is_end_stream();
                self.response = if has_ended { Response::Ended } else { Response::Body(body) };
                return Poll::Ready(Ok(Some(Part::Head(head))));
            }
            Response::Body(body) => match ready!(body.poll_data(cx)) {
                Some(data) => {
                    let data = data?;
                    // It is on its way to the client before the next piece is asked for.
                    let _ = body.flow_control().release_capacity(data.len());
                    self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
                    if body.is_end_stream() {
                        self.response = Response::Ended;
                    }
                    Some(Frame::data(data))
                }
                None => {
                    let trailers = ready!(body.poll_trailers(cx))?;
                    self.response = Response::Ended;
                    trailers.map(Frame::trailers)
                }
            },
        };
        Poll::Ready(Ok(frame.map(Part::Body)))
    }

    fn failed(&mut self, error: &h2::Error) -> ResponseError {
        // RFC 9113, section 8.7: what is refused so, or is beyond the last stream of a GOAWAY, was not looked at.
        self.is_refused = error.is_remote()
            && (error.reason() == Some(Reason::REFUSED_STREAM)
                || (error.is_go_away() && error.reason() == Some(Reason::NO_ERROR)));
        match self.closed() {
            ResponseError::Closed if error.reason() == Some(Reason::PROTOCOL_ERROR) && !error.is_remote() => {
                ResponseError::Malformed
            }
            closed => closed,
        }
    }

    /// Why the connection has ended.
    fn closed(&self) -> ResponseError {
        if self.session.wire.speaks_http1() {
            return ResponseError::OtherProtocol(SPEAKS_HTTP1);
        }
        ResponseError::Closed
    }
}

impl Drop for Http2 {
    fn drop(&mut self) {
        self.session.streams.set(self.session.streams.get() - 1);
        self.session.idle_since.set(Instant::now());
    }
}

// === impl Sending ===

impl Sending {
    /// Sends what there is of the body, as fast as the endpoint takes it. An error: the body failed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(stream) = &mut self.stream {
            if self.data.is_empty() {
                if let Some(trailers) = self.trailers.take() {
                    let _ = stream.send_trailers(trailers);
                    self.stream = None;
                    continue;
                }
                match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                    None => {
                        // An endpoint that takes no more says so by its response.
                        let _ = stream.send_data(Bytes::new(), true);
                        self.stream = None;
                    }
                    Some(frame) => match frame?.into_data() {
                        Ok(data) if data.len() < SMALL => {
                            (self.data, self.trailers) = gather(&mut self.body, cx, data)?;
                        }
                        Ok(data) => self.data = data,
                        Err(frame) => {
                            let _ = stream.send_trailers(frame.into_trailers().unwrap_or_default());
                            self.stream = None;
                        }
                    },
                }
                continue;
            }
            stream.reserve_capacity(self.data.len());
            while stream.capacity() == 0 {
                if !matches!(ready!(stream.poll_capacity(cx)), Some(Ok(_))) {
                    self.stream = None;
                    return Poll::Ready(Ok(()));
                }
            }
            let piece = self.data.split_to(stream.capacity().min(self.data.len()));
            let ends = self.data.is_empty() && self.trailers.is_none() && self.body.is_end_stream();
            if stream.send_data(piece, ends).is_err() || ends {
                self.stream = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// A small piece and those behind it that are here, too: each frame costs more than a few bytes. And the trailers, if they came.
fn gather(
    body: &mut RequestBody,
    cx: &mut Context<'_>,
    first: Bytes,
) -> io::Result<(Bytes, Option<HeaderMap>)> {
    if body.is_end_stream() {
        return Ok((first, None));
    }
    let mut gathered = BytesMut::from(first);
    while gathered.len() < SMALL && !body.is_end_stream() {
        // An end is asked for again.
        let Poll::Ready(Some(frame)) = Pin::new(&mut *body).poll_frame(cx) else { break };
        match frame?.into_data() {
            Ok(data) => gathered.extend_from_slice(&data),
            Err(frame) => return Ok((gathered.freeze(), frame.into_trailers().ok())),
        }
    }
    Ok((gathered.freeze(), None))
}
