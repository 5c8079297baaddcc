//! HTTP/2 client connections to endpoints, built on `h2`.
//!
//! [`Http2Session`] is a connection, and [`Http2Stream`] is one request's stream. A session respects the endpoint's
//! stream limit, detects a dead peer after [`DEAD_PEER_TIMEOUT`], and gets no new requests once it is closing.
//! Requests that the endpoint reports as unprocessed may be retried.

use std::{
    cell::{Cell, RefCell},
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    rc::Rc,
    sync::Once,
    task::{Context, Poll, Waker, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_http::{
    framing::response::{HEAD_BYTES_MAX, ResponsePart},
    memory::{Kind, Reservation, ReservedVec, SMALL_BUFFER_BYTES, pressure},
    net::io::Io,
};
use h2::{
    Reason, SendStream, StreamId,
    client::{Builder, Connection, ResponseFuture, SendRequest},
};
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body::Body;
use socket2::{SockRef, TcpKeepalive};
use tokio::task::AbortHandle;

use crate::upstream::{
    body::RequestBody, coalescing_writer::CoalescingWriter, http2_bodies::ResponseBodies,
    outgoing::ResponseError,
};

/// The TCP keep-alive interval. HTTP/2 PINGs are not used, because gRPC servers disconnect clients that ping
/// more often than every five minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long data or keep-alive probes may go unacknowledged before the connection fails.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// A sentinel stream limit until the endpoint's SETTINGS arrive. Only one stream is opened meanwhile, because
/// further streams might be refused.
const STREAM_LIMIT_UNKNOWN: usize = usize::MAX - 1;
/// How long to wait for the endpoint's SETTINGS before queued requests open another connection.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of response bytes that an endpoint may send ahead of the client.
const STREAM_WINDOW: u32 = 256 << 10;
/// The connection-level receive window, which is the largest that HTTP/2 allows.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// Maximum number of streams on a connection. Their windows together are at most half of the connection's window, so that paused
/// responses cannot block the others.
const STREAMS_MAX: usize = (CONNECTION_WINDOW / 2 / STREAM_WINDOW) as usize;
/// If request bodies wait for this long and none advances, the endpoint's connection window may be used up.
const SEND_STALL_TIME: Duration = Duration::from_millis(100);

const UNEXPECTED_HTTP1_HINT: &str = "the endpoint speaks HTTP/1.1: write `protocol: http1` for its service";

/// A multiplexed HTTP/2 connection to an endpoint.
#[derive(Debug)]
pub(crate) struct Http2Session {
    requests: SendRequest<Bytes>,
    wire: CoalescingWriter,
    bodies: Rc<RefCell<ResponseBodies>>,
    streams: Cell<usize>,
    /// The total number of requests assigned to this connection.
    carried: Cell<u64>,
    opened_at: Instant,
    idle_since: Cell<Instant>,
    /// The number of request bodies that wait for the endpoint's flow-control windows.
    blocked_bodies: Rc<Cell<usize>>,
    /// While `blocked_bodies` is above 0, the time at which a request body last advanced.
    blocked_since: Cell<Instant>,
    /// Whether the connection accepts no new requests.
    is_over: Rc<Cell<bool>>,
    driver: AbortHandle,
}

/// One request's stream on an HTTP/2 connection.
#[derive(Debug)]
pub(crate) struct Http2Stream {
    session: Rc<Http2Session>,
    is_reused: bool,
    is_head: bool,
    request: Option<Request<()>>,
    sending: BodySender,
    response: ResponseState,
    has_received: bool,
    /// The remaining response bytes, according to Content-Length.
    left: Option<u64>,
    /// Whether the endpoint refused the stream without processing the request.
    is_refused: bool,
    /// The response data that `h2` buffers. See [`Self::expected_buffered_bytes`].
    memory: Reservation,
}

/// Sends a request body under HTTP/2 flow control.
#[derive(Debug)]
struct BodySender {
    body: RequestBody,
    /// The sending half of the HTTP/2 stream. `None` before the request starts and after its body is sent.
    stream: Option<SendStream<Bytes>>,
    /// Data that was read from the body but not yet sent.
    data: Bytes,
    /// Trailers to send after `data`.
    trailers: Option<HeaderMap>,
    /// Whether data was sent since this flag was last taken.
    has_advanced: bool,
}

#[derive(Debug)]
enum ResponseState {
    None,
    Awaited(ResponseFuture),
    Body(StreamId),
    Ended,
}

impl Http2Session {
    /// Performs the HTTP/2 handshake. `settings_guard` creates a guard that tells the pool, by being dropped, that
    /// the wait for the endpoint's SETTINGS is over: they arrived, timed out, or the connection closed.
    pub(crate) async fn open<T: 'static>(
        io: Io,
        settings_guard: impl FnOnce() -> T,
    ) -> Result<Rc<Self>, h2::Error> {
        let socket = SockRef::from(io.tcp());
        // Ignore errors, because without these options a dead peer is merely detected later.
        let _ = socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL),
        );
        let _ = socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT));
        report_small_window();
        let wire = CoalescingWriter::new(io);
        let mut greeting = pin!(
            Builder::new()
                .enable_push(false)
                // Disable h2's limit on streams reset for errors. It counts late frames of cancelled requests
                // and never resets, so it would close healthy long-lived connections.
                .max_local_error_reset_streams(None)
                .initial_max_send_streams(STREAM_LIMIT_UNKNOWN)
                .max_header_list_size(HEAD_BYTES_MAX as u32)
                .initial_window_size(stream_window_bytes())
                .max_send_buffer_size(stream_window_bytes() as usize)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .handshake(wire.clone())
        );
        let greeted = poll_fn(|cx| {
            let greeted = greeting.as_mut().poll(cx);
            // Ignore write errors here, because the driver task detects them.
            let _ = wire.poll_flush_buffered(cx);
            greeted
        });
        let (requests, connection) = greeted.await?;
        let is_over = Rc::new(Cell::new(false));
        let (bodies, blocked_bodies) = (Rc::default(), Rc::default());
        // Run the connection's I/O in a background task, which is aborted when the session is dropped.
        let drive = drive_connection(
            connection,
            wire.clone(),
            Rc::clone(&bodies),
            Rc::clone(&blocked_bodies),
            Rc::clone(&is_over),
            settings_guard(),
        );
        let driver = tokio::task::spawn_local(drive).abort_handle();
        Ok(Rc::new(Self {
            requests,
            wire,
            bodies,
            streams: Cell::new(0),
            carried: Cell::new(0),
            opened_at: Instant::now(),
            idle_since: Cell::new(Instant::now()),
            blocked_bodies,
            blocked_since: Cell::new(Instant::now()),
            is_over,
            driver,
        }))
    }

    /// Returns when the connection was opened, or `None` if the endpoint has not sent its SETTINGS.
    pub(crate) fn established_at(&self) -> Option<Instant> {
        (self.requests.current_max_send_streams() != STREAM_LIMIT_UNKNOWN).then_some(self.opened_at)
    }

    /// Returns whether the endpoint's stream limit allows another request.
    pub(crate) fn has_stream_capacity(&self) -> bool {
        match self.requests.current_max_send_streams() {
            STREAM_LIMIT_UNKNOWN => self.streams.get() == 0,
            streams_max => self.streams.get() < streams_max.min(STREAMS_MAX),
        }
    }

    /// Returns whether bodies that the endpoint does not read may have used up its window for the whole connection, so that a new
    /// request should use another connection. `h2` does not reveal which window a body waits for.
    pub(crate) fn may_be_out_of_window(&self) -> bool {
        self.blocked_bodies.get() > 0 && self.blocked_since.get().elapsed() >= SEND_STALL_TIME
    }

    /// Records the state of one request body after it has sent what it could.
    fn record_sending(&self, was_blocked: bool, is_blocked: bool, has_advanced: bool) {
        let before = self.blocked_bodies.get();
        self.blocked_bodies.set(before + usize::from(is_blocked) - usize::from(was_blocked));
        if self.blocked_bodies.get() > 0 && (has_advanced || before == 0) {
            self.blocked_since.set(Instant::now());
        }
    }

    /// Returns whether the connection accepts no new requests.
    pub(crate) fn is_closing(&self) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        self.is_over.get() || matches!(self.requests.clone().poll_ready(cx), Poll::Ready(Err(_)))
    }

    /// Returns when the connection became idle, or `None` if it has active streams.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        (self.streams.get() == 0).then(|| self.idle_since.get())
    }

    /// Reserves a stream for one request.
    pub(crate) fn reserve_stream(self: &Rc<Self>) -> Http2Stream {
        self.streams.set(self.streams.get() + 1);
        self.carried.set(self.carried.get() + 1);
        Http2Stream {
            session: Rc::clone(self),
            is_reused: self.carried.get() > 1,
            is_head: false,
            request: None,
            sending: BodySender {
                body: RequestBody::None,
                stream: None,
                data: Bytes::new(),
                trailers: None,
                has_advanced: false,
            },
            response: ResponseState::None,
            has_received: false,
            left: None,
            is_refused: false,
            memory: Reservation::empty(Kind::Bodies),
        }
    }
}

impl Drop for Http2Session {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Returns how much of a body `h2` buffers for one stream, in each direction.
fn stream_window_bytes() -> u32 {
    STREAM_WINDOW.min(pressure::output_buffer_bytes_max())
}

/// `h2` has one window size for all streams of a connection, so a single download cannot get a larger one.
fn report_small_window() {
    static REPORT: Once = Once::new();
    let window_bytes = stream_window_bytes();
    if window_bytes < STREAM_WINDOW {
        REPORT.call_once(|| tracing::info!(window_bytes, "the memory limit restricts how much of a response an HTTP/2 service may send per round trip; for large responses from a distant service, raise the limit or use HTTP/1.1"));
    }
}

/// Returns the memory that received data occupies. Each frame retains one of `h2`'s read buffers, which is not quite full.
/// `benches/overload.py` checks the factor.
fn with_read_buffer_overhead(bytes: usize) -> usize {
    bytes + bytes * 3 / 8
}

fn reserve_received_chunk(data: Bytes) -> Bytes {
    if data.len() < SMALL_BUFFER_BYTES {
        return data;
    }
    Reservation::new(Kind::Bodies, with_read_buffer_overhead(data.len())).attach_to(data)
}

/// Drives the connection's I/O until it closes.
async fn drive_connection<T>(
    mut connection: Connection<CoalescingWriter, Bytes>,
    wire: CoalescingWriter,
    bodies: Rc<RefCell<ResponseBodies>>,
    blocked_bodies: Rc<Cell<usize>>,
    is_over: Rc<Cell<bool>>,
    settings_guard: T,
) {
    let mut settings_guard = Some((settings_guard, Box::pin(tokio::time::sleep(SETTINGS_TIMEOUT))));
    let mut is_flush_deferred = false;
    poll_fn(|cx| {
        // Compact before reading, because requests with a fast client have taken the previous frames by now.
        bodies.borrow_mut().compact(wire.take_read_bytes());
        let ended = Pin::new(&mut connection).poll(cx);
        if let Some((_, late)) = &mut settings_guard {
            let has_settings = connection.max_concurrent_send_streams() != STREAM_LIMIT_UNKNOWN;
            if has_settings || late.as_mut().poll(cx).is_ready() {
                if !has_settings {
                    is_over.set(true);
                }
                settings_guard = None;
            }
        }
        // `h2` grants a stream its window only when it has encoded the request's head. Let the waiting requests add their
        // bodies before the flush, because each gRPC call would otherwise take two packets.
        is_flush_deferred =
            !is_flush_deferred && ended.is_pending() && blocked_bodies.get() > 0 && wire.has_buffered_bytes();
        if is_flush_deferred {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        match wire.poll_flush_buffered(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(()),
            _ => ended.map(drop),
        }
    })
    .await;
    is_over.set(true);
}

impl Http2Stream {
    pub(crate) fn is_reused(&self) -> bool {
        self.is_reused
    }

    pub(crate) fn begin(&mut self, head: &Request<()>, body: RequestBody, authenticates_connection: bool) {
        if authenticates_connection {
            // Send no further requests on this connection, because NTLM-style authentication would make the
            // backend attribute them to this user.
            self.session.is_over.set(true);
        }
        self.is_head = head.method() == Method::HEAD;
        self.request = Some(head.clone());
        self.sending.body = body;
    }

    pub(crate) fn was_sent(&self) -> bool {
        self.request.is_none() && !self.is_refused
    }

    /// Returns whether the endpoint refused the stream without processing the request.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }

    pub(crate) fn has_received(&self) -> bool {
        self.has_received
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.response, ResponseState::Ended)
    }

    pub(crate) fn data_left(&self) -> Option<u64> {
        // All body bytes may have arrived while END_STREAM has not. Report the length as unknown then,
        // because 0 means that the body is complete.
        if self.has_ended() { Some(0) } else { self.left.filter(|left| *left > 0) }
    }

    /// Continues sending the request, and polls for the next response head or frame. Yields `None` at the
    /// end.
    pub(crate) fn poll_part(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<ResponsePart>, ResponseError>> {
        if let Some(request) = &self.request {
            let mut requests = self.session.requests.clone();
            if ready!(requests.poll_ready(cx)).is_err() {
                return Poll::Ready(Err(self.closed_connection_error()));
            }
            let is_all = self.sending.body.is_none();
            let Ok((response, stream)) = requests.send_request(request.clone(), is_all) else {
                return Poll::Ready(Err(self.closed_connection_error()));
            };
            self.request = None;
            self.response = ResponseState::Awaited(response);
            self.sending.stream = (!is_all).then_some(stream);
        }
        if self.sending.stream.is_some() {
            let was_blocked = self.sending.is_blocked();
            let sent = self.sending.poll(cx);
            let has_advanced = std::mem::take(&mut self.sending.has_advanced);
            self.session.record_sending(was_blocked, self.sending.is_blocked(), has_advanced);
            if let Poll::Ready(Err(_)) = sent {
                return Poll::Ready(Err(ResponseError::Body));
            }
        }
        // The previous chunk has been forwarded, and the release counts as the connection's progress.
        self.memory.resize(0);
        let response = self.poll_response(cx);
        // While the stream waits for its endpoint, `h2` buffers nothing.
        if let Poll::Ready(Ok(Some(part))) = &response {
            self.memory.resize_unless_small(with_read_buffer_overhead(self.expected_buffered_bytes(part)));
        }
        match ready!(response) {
            Ok(part) => Poll::Ready(Ok(part)),
            Err(error) => Poll::Ready(Err(self.handle_stream_error(&error))),
        }
    }

    /// Returns how many response bytes `h2` will buffer if the client stops reading. This is the rest of the body, but at most
    /// the stream's flow-control window.
    fn expected_buffered_bytes(&self, forwarded: &ResponsePart) -> usize {
        let left = match self.left {
            _ if self.has_ended() => return 0,
            Some(left) => left,
            None if matches!(forwarded, ResponsePart::Body(_)) => u64::MAX,
            None => return 0,
        };
        left.min(stream_window_bytes().into()) as usize
    }

    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<ResponsePart>, h2::Error>> {
        let frame = match &mut self.response {
            ResponseState::None | ResponseState::Ended => return Poll::Ready(Ok(None)),
            ResponseState::Awaited(response) => {
                while let Poll::Ready(Some(interim)) = response.poll_informational(cx) {
                    let (head, ()) = interim?.into_parts();
                    if head.status == StatusCode::EARLY_HINTS {
                        return Poll::Ready(Ok(Some(ResponsePart::Hints(head))));
                    }
                }
                let (head, body) = ready!(Pin::new(response).poll(cx))?.into_parts();
                self.has_received = true;
                let length = head.headers.get(header::CONTENT_LENGTH);
                self.left = length.and_then(|length| length.to_str().ok()?.parse().ok());
                let has_ended = self.is_head || body.is_end_stream();
                self.response = if has_ended {
                    ResponseState::Ended
                } else {
                    ResponseState::Body(self.session.bodies.borrow_mut().insert(body))
                };
                return Poll::Ready(Ok(Some(ResponsePart::Head(head))));
            }
            ResponseState::Body(id) => {
                let mut bodies = self.session.bodies.borrow_mut();
                let frame = ready!(bodies.poll_frame(*id, cx))?;
                if bodies.has_ended(*id) {
                    self.response = ResponseState::Ended;
                }
                frame
            }
        };
        if let Some(data) = frame.as_ref().and_then(|frame| frame.data_ref()) {
            self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
        }
        Poll::Ready(Ok(frame.map(|frame| ResponsePart::Body(frame.map_data(reserve_received_chunk)))))
    }

    fn handle_stream_error(&mut self, error: &h2::Error) -> ResponseError {
        // A stream that gets REFUSED_STREAM, or is above the last id of a GOAWAY, was not processed (RFC
        // 9113, section 8.7).
        self.is_refused = error.is_remote()
            && (error.reason() == Some(Reason::REFUSED_STREAM)
                || (error.is_go_away() && error.reason() == Some(Reason::NO_ERROR)));
        match self.closed_connection_error() {
            ResponseError::Closed if error.reason() == Some(Reason::PROTOCOL_ERROR) && !error.is_remote() => {
                ResponseError::Malformed("the response violates HTTP/2")
            }
            closed => closed,
        }
    }

    fn closed_connection_error(&self) -> ResponseError {
        if self.session.wire.speaks_http1() {
            return ResponseError::OtherProtocol(UNEXPECTED_HTTP1_HINT);
        }
        ResponseError::Closed
    }
}

impl Drop for Http2Stream {
    fn drop(&mut self) {
        if let ResponseState::Body(id) = self.response {
            self.session.bodies.borrow_mut().remove(id);
        }
        self.session.record_sending(self.sending.is_blocked(), false, false);
        self.session.streams.set(self.session.streams.get() - 1);
        self.session.idle_since.set(Instant::now());
    }
}

impl BodySender {
    /// Returns whether data is waiting for a flow-control window.
    fn is_blocked(&self) -> bool {
        self.stream.is_some() && !self.data.is_empty()
    }

    /// Sends body data as flow control permits. Fails only if reading the body fails.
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
                        // Ignore send errors, because polling the response reports a reset stream.
                        let _ = stream.send_data(Bytes::new(), true);
                        self.stream = None;
                    }
                    Some(frame) => match frame?.into_data() {
                        Ok(data) if data.len() < SMALL_BUFFER_BYTES => {
                            (self.data, self.trailers) = coalesce_chunks(&mut self.body, cx, data)?;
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
            self.has_advanced = true;
            if stream.send_data(piece, ends).is_err() || ends {
                self.stream = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Merges a small chunk with the chunks that are already available, to save frames. Also returns the
/// trailers, if reached. The merged chunk holds a reservation, because `h2` can queue a whole window of such chunks.
fn coalesce_chunks(
    body: &mut RequestBody,
    cx: &mut Context<'_>,
    first: Bytes,
) -> io::Result<(Bytes, Option<HeaderMap>)> {
    if body.is_end_stream() {
        return Ok((first, None));
    }
    let mut gathered = ReservedVec::from_vec(Kind::Bodies, first.into());
    while gathered.len() < SMALL_BUFFER_BYTES && !body.is_end_stream() {
        // Stop merging when no chunk is ready or the body has ended. The caller detects the end on its next
        // poll.
        let Poll::Ready(Some(frame)) = Pin::new(&mut *body).poll_frame(cx) else { break };
        match frame?.into_data() {
            Ok(data) => gathered.extend_from_slice(&data),
            Err(frame) => return Ok((gathered.freeze(), frame.into_trailers().ok())),
        }
    }
    Ok((gathered.freeze(), None))
}

#[cfg(test)]
mod tests;
