//! The state of one HTTP/2 client connection: streams, flow control and shutdown.
//!
//! A stalled stream never blocks another stream, in either direction. Streams send round-robin, one frame
//! each. A stream is tracked from its request headers until [`Session::finish`]. A single task drives the
//! [`Session`], and must write out [`Session::unsent`] after using it.

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use gogate_config::document::Limits;
use hashbrown::HashMap;
use http::{HeaderMap, StatusCode};
use http_body::Frame;

use crate::{
    framing::http2::{
        credit::FloodCredit,
        frame::{self, Code, HeaderBlockStart},
        head::RequestHead,
        hpack::Decoder,
        output::OutputBuffer,
        request_body::{INITIAL_WINDOW, spare_window_bytes},
        stream::Stream,
    },
    memory::{Kind, Reservation, reserve_chunk},
    worker::error::ProxyError,
};

/// The connection's receive window. Each stream's own window limits its buffer, so this window is as large as the protocol
/// allows and is renewed when data arrives. Otherwise stalled streams could use it up.
const CONNECTION_WINDOW: u32 = frame::U31_MAX;
/// Maximum number of locally reset streams to remember.
const RECENTLY_RESET_STREAMS_MAX: usize = 256;
/// The estimated memory of an idle session, including its HPACK tables.
const STATE_BYTES: usize = 1_536;
/// The payload of the PING sent after the first GOAWAY. Its ACK shows that the client has received the
/// GOAWAY.
pub(super) const SHUTDOWN_PING_PAYLOAD: &[u8] = b"last ids";

/// The state of one HTTP/2 server connection. It does no I/O itself.
#[derive(Debug)]
pub struct Session {
    pub(super) limits: Arc<Limits>,
    pub(super) phase: ShutdownPhase,
    pub(super) output: OutputBuffer,
    pub(super) credit: FloodCredit,
    pub(super) input: FrameParserState,

    pub(super) streams: HashMap<u32, Stream>,
    /// The number of streams that count against the concurrency limit.
    pub(super) open: usize,
    /// Requests not yet returned by `next_request`, oldest first.
    pub(super) requests: VecDeque<Request>,
    early_resets: EarlyResets,
    /// The round-robin queue of streams that have data to send.
    pub(super) queue: VecDeque<u32>,
    /// Streams that we reset. Frames still in flight for these streams are ignored (RFC 9113, section 5.1).
    pub(super) recently_reset: VecDeque<u32>,
    /// The highest stream id that the client has opened, including refused streams.
    pub(super) last_id: u32,
    pub(super) last_accepted: u32,
    /// The send window of a new stream, from the client's SETTINGS.
    pub(super) initial_window: u32,

    /// The number of DATA bytes received since we last sent a connection-level WINDOW_UPDATE.
    unrenewed: u32,
    /// The time of the last read from the client.
    pub(super) received_at: Instant,
    /// When the client last accepted bytes from an output buffer that contained response data.
    data_sent_at: Instant,
    /// The number of streams reset for lack of memory since the last [`Session::take_shed_streams`].
    pub(super) shed_streams: u32,
    /// Incomplete frames and header blocks.
    input_memory: Reservation,
    output_memory: Reservation,
    _state_memory: Reservation,
}

/// The shutdown state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownPhase {
    Open,
    /// The client has sent GOAWAY. The connection closes when its streams have finished.
    Leaving,
    /// We have sent the first GOAWAY, and still accept requests that were in flight.
    Closing,
    /// We have sent the final GOAWAY, which names the last accepted stream.
    Closed,
    /// The connection has failed, and all streams were aborted.
    Failed,
}

/// The state of the parser for incoming frames.
#[derive(Debug, Default)]
pub(super) struct FrameParserState {
    /// The bytes of the connection preface that have not arrived yet.
    pub(super) preface: &'static [u8],
    pub(super) has_settings: bool,
    /// A partially received frame.
    pub(super) partial: Vec<u8>,
    /// A header block that awaits CONTINUATION frames, with the total size of its frames so far.
    pub(super) block: Option<(HeaderBlockStart, Vec<u8>, usize)>,
    pub(super) decoder: Decoder,
}

/// A request on a newly opened stream.
#[derive(Debug)]
pub struct Request {
    /// The id of the stream.
    pub id: u32,
    /// Whether the method is HEAD. This is also set for rejected requests.
    pub is_head: bool,
    /// The validated head, or the error with which the request is answered.
    pub head: Result<RequestHead, ProxyError>,
}

/// The error returned when a stream was reset or its connection has closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamResetError;

/// The numbers of requests that the client has reset before [`Session::next_request`] returned them.
#[derive(Debug, Default, Clone, Copy)]
pub struct EarlyResets {
    /// gRPC calls with a deadline.
    pub with_deadline: u32,
    /// All other requests.
    pub without_deadline: u32,
}

// === Connection operations ===

impl Session {
    /// Creates a session, and queues the server's SETTINGS frame.
    pub fn new(limits: Arc<Limits>, now: Instant) -> Self {
        let mut output = OutputBuffer::new();
        output.write_settings(&[
            (frame::MAX_CONCURRENT_STREAMS, limits.streams),
            (frame::INITIAL_WINDOW_SIZE, INITIAL_WINDOW),
            (frame::MAX_HEADER_LIST_SIZE, u32::try_from(limits.header_bytes).unwrap_or(u32::MAX)),
            (frame::ENABLE_CONNECT_PROTOCOL, 1),
        ]);
        output.write_window_update(0, CONNECTION_WINDOW - frame::DEFAULT_WINDOW_BYTES);
        Self {
            limits,
            phase: ShutdownPhase::Open,
            output,
            credit: FloodCredit::new(now),
            input: FrameParserState { preface: frame::PREFACE, ..FrameParserState::default() },
            streams: HashMap::new(),
            open: 0,
            requests: VecDeque::new(),
            early_resets: EarlyResets::default(),
            queue: VecDeque::new(),
            recently_reset: VecDeque::new(),
            last_id: 0,
            last_accepted: 0,
            initial_window: frame::DEFAULT_WINDOW_BYTES,
            unrenewed: 0,
            received_at: now,
            data_sent_at: now,
            shed_streams: 0,
            input_memory: Reservation::empty(Kind::Heads),
            output_memory: Reservation::empty(Kind::Bodies),
            _state_memory: Reservation::new(Kind::Connections, STATE_BYTES),
        }
    }

    /// Returns whether the complete connection preface has arrived.
    pub fn has_received_preface(&self) -> bool {
        self.input.preface.is_empty()
    }

    /// Returns whether to read more from the client. A full output buffer pauses reading, as backpressure.
    pub fn can_accept_input(&self) -> bool {
        !self.output.is_full() && !self.has_failed()
    }

    /// Removes and returns the oldest request whose head has arrived.
    pub fn next_request(&mut self) -> Option<Request> {
        self.requests.pop_front()
    }

    /// Returns how many requests were reset before being dispatched, since the last call.
    pub fn take_early_resets(&mut self) -> EarlyResets {
        mem::take(&mut self.early_resets)
    }

    /// Returns how many streams were reset for lack of memory since the last call.
    pub fn take_shed_streams(&mut self) -> u32 {
        mem::take(&mut self.shed_streams)
    }

    /// Returns the bytes to write to the client. They stay at the front of the buffer until [`Session::mark_bytes_sent`]
    /// is called.
    pub fn unsent(&mut self) -> &[u8] {
        if !self.has_failed() {
            self.send_round_robin();
        }
        if self.phase == ShutdownPhase::Leaving && self.streams.is_empty() {
            self.send_final_goaway();
        }
        self.output.unsent()
    }

    /// Removes `bytes` written bytes from the output buffer and records the time of the progress. `bytes` is
    /// 0 for a partially flushed TLS write.
    pub fn mark_bytes_sent(&mut self, bytes: usize, now: Instant) {
        if self.output.has_data() {
            self.data_sent_at = now;
        }
        self.output.advance(bytes);
        if self.output.unsent().is_empty() {
            // The buffer may be refilled at once, but its release must count as the connection's progress.
            self.output_memory.resize(0);
        }
    }

    /// Frees unused buffers and updates the memory accounting. Call this at the end of each poll.
    pub fn release_unused_buffers(&mut self) {
        if self.streams.is_empty() {
            (self.streams, self.requests, self.queue) = Default::default();
        }
        let block = self.input.block.as_ref().map_or(0, |(_, block, _)| block.capacity());
        self.input_memory.resize(self.input.partial.capacity() + block);
        self.output_memory.resize(self.output.free_if_empty());
    }

    /// Starts a graceful shutdown that still accepts requests in flight (RFC 9113, section 6.8).
    pub fn close(&mut self) {
        if matches!(self.phase, ShutdownPhase::Open | ShutdownPhase::Leaving) {
            self.phase = ShutdownPhase::Closing;
            self.output.write_go_away(frame::U31_MAX, Code::NoError);
            self.output.write(frame::PING, 0, 0, SHUTDOWN_PING_PAYLOAD);
        }
    }

    pub(super) fn send_final_goaway(&mut self) {
        self.phase = ShutdownPhase::Closed;
        self.output.write_go_away(self.last_accepted, Code::NoError);
    }

    /// Aborts all streams and sends GOAWAY with `code`, which is `None` if the client has disconnected.
    /// Returns false if the connection had already failed.
    pub fn fail(&mut self, code: Option<Code>) -> bool {
        if self.has_failed() {
            return false;
        }
        self.phase = ShutdownPhase::Failed;
        if let Some(code) = code {
            self.output.write_go_away(self.last_accepted, code);
        }
        self.requests.clear();
        for stream in self.streams.values_mut() {
            stream.is_cancelled |= code.is_none() && !stream.is_reset;
            stream.is_reset = true;
            stream.wake();
        }
        true
    }

    /// Returns whether a connection error has occurred.
    pub fn has_failed(&self) -> bool {
        self.phase == ShutdownPhase::Failed
    }

    /// Returns whether the connection has failed or completed its graceful shutdown.
    pub fn is_over(&self) -> bool {
        self.has_failed()
            || (self.phase == ShutdownPhase::Closed
                && self.streams.is_empty()
                && self.output.unsent().is_empty())
    }

    fn send_round_robin(&mut self) {
        while self.output.has_capacity_for_data()
            && let Some(id) = self.queue.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            stream.is_queued = false;
            if stream.can_send() {
                self.credit.add_credit_for_data(self.output.write_data(id, stream));
                stream.wake();
                self.update_stream_state(id);
            }
        }
    }

    /// Counts a DATA frame against the connection's window, and renews the window long before it is used up.
    pub(super) fn renew_connection_window(&mut self, length: u32) {
        self.unrenewed += length;
        if self.unrenewed > CONNECTION_WINDOW / 4 {
            self.output.write_window_update(0, mem::take(&mut self.unrenewed));
        }
    }
}

// === Stream operations ===

impl Session {
    /// Polls for the next frame of a request body. Yields `None` at the end of the body.
    pub fn poll_body(
        &mut self,
        id: u32,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, StreamResetError>> {
        let stream = self.streams.get_mut(&id).ok_or(StreamResetError)?;
        // Deliver data received before a reset, because it may be the last message of a WebSocket.
        let Some(chunk) = stream.body.pop() else {
            if stream.is_reset {
                return Poll::Ready(Err(StreamResetError));
            }
            if stream.has_received_all {
                return Poll::Ready(Ok(stream.trailers.take().map(|trailers| Frame::trailers(trailers.0))));
            }
            stream.register_waker(cx.waker());
            return Poll::Pending;
        };
        self.update_window(id);
        Poll::Ready(Ok(Some(Frame::data(reserve_chunk(chunk)))))
    }

    /// Returns whether the whole request body has been consumed.
    pub fn is_read(&self, id: u32) -> bool {
        self.streams.get(&id).is_some_and(Stream::is_read)
    }

    /// Returns whether the client has reset the stream or disconnected.
    pub fn is_cancelled(&self, id: u32) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.is_cancelled)
    }

    /// Returns the number of unsent bytes in the current response chunk. The task is woken when that number
    /// changes or the stream is reset.
    pub fn watch_unsent_bytes(&mut self, id: u32, cx: &Context<'_>) -> Result<usize, StreamResetError> {
        let stream = stream_unless_reset(&mut self.streams, id)?;
        stream.register_waker(cx.waker());
        Ok(stream.unsent.len())
    }

    /// Returns the time at which the connection last sent response data, so that a stream queued behind other
    /// streams is not considered stalled. Returns `None` if stream `id` has no data or no send window.
    pub fn send_queue_progressed_at(&self, id: u32) -> Option<Instant> {
        self.streams.get(&id).filter(|stream| stream.can_send()).map(|_| self.data_sent_at)
    }

    /// Sends response headers, or trailers if `status` is `None`. All preceding data must have been sent.
    pub fn send_fields(
        &mut self,
        id: u32,
        status: Option<StatusCode>,
        fields: &HeaderMap,
        is_last: bool,
    ) -> Result<(), StreamResetError> {
        stream_unless_reset(&mut self.streams, id)?.has_sent_all = is_last;
        // Drop `103 Early Hints` while the output buffer is full. They are optional, and would otherwise
        // accumulate for a client that does not read.
        if status == Some(StatusCode::EARLY_HINTS) && self.output.is_full() {
            return Ok(());
        }
        self.output.write_header_block(id, status, fields, is_last);
        if is_last {
            self.update_stream_state(id);
        }
        Ok(())
    }

    /// Sends a chunk of the response body, and returns how many of its bytes remain queued.
    pub fn send_data(&mut self, id: u32, data: Bytes, is_last: bool) -> Result<usize, StreamResetError> {
        let stream = stream_unless_reset(&mut self.streams, id)?;
        (stream.unsent, stream.is_last) = (data, is_last);
        if is_last && stream.unsent.is_empty() {
            self.output.write_data(id, stream);
        }
        while self.queue.is_empty() && self.output.has_capacity_for_data() && stream.can_send() {
            self.credit.add_credit_for_data(self.output.write_data(id, stream));
        }
        let unsent = stream.unsent.len();
        self.update_stream_state(id);
        Ok(unsent)
    }

    /// Resets a stream unless it is already closed.
    pub fn reset(&mut self, id: u32, code: Code) {
        if let Some(stream) = self.streams.get(&id).filter(|stream| !stream.is_closed()) {
            self.credit.add_credit_for_reset(stream);
            self.send_reset(id, code);
            self.abort_stream(id);
        }
    }

    /// Sends RST_STREAM with PROTOCOL_ERROR for a malformed request whose error response has been sent (RFC
    /// 9113, section 8.1.1).
    pub fn report_malformed(&mut self, id: u32) {
        if stream_unless_reset(&mut self.streams, id).is_ok_and(|stream| stream.is_closed()) {
            self.send_reset(id, Code::Protocol);
        }
    }

    /// Removes a stream, and resets it if it is still open. After a complete response the code is NO_ERROR,
    /// which only stops the client's upload (RFC 9113, section 8.1).
    pub fn finish(&mut self, id: u32) {
        let Some(stream) = self.streams.remove(&id) else { return };
        if !stream.is_closed() {
            self.credit.add_credit_for_reset(&stream);
            self.send_reset(id, if stream.has_sent_all { Code::NoError } else { Code::Cancel });
        }
        self.open -= usize::from(stream.is_open);
        if stream.is_queued {
            self.queue.retain(|queued| *queued != id);
        }
    }

    /// Sends RST_STREAM and remembers the stream id.
    pub(super) fn send_reset(&mut self, id: u32, code: Code) {
        self.output.write_reset(id, code);
        if self.recently_reset.len() == RECENTLY_RESET_STREAMS_MAX {
            self.recently_reset.pop_front();
        }
        self.recently_reset.push_back(id);
    }

    /// Marks a stream as reset by either side, and discards its unsent data.
    pub(super) fn abort_stream(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_closed()) else { return };
        (stream.is_reset, stream.unsent) = (true, Bytes::new());
        stream.wake();
        self.update_stream_state(id);
        if let Ok(index) = self.requests.binary_search_by_key(&id, |request| request.id) {
            let head = self.requests.remove(index).and_then(|request| request.head.ok());
            match head.is_some_and(|head| head.parts.headers.contains_key("grpc-timeout")) {
                true => self.early_resets.with_deadline += 1,
                false => self.early_resets.without_deadline += 1,
            }
            self.finish(id);
        }
    }

    /// Sends a WINDOW_UPDATE for a stream, if one is due.
    pub(super) fn update_window(&mut self, id: u32) {
        if let Ok(stream) = stream_unless_reset(&mut self.streams, id)
            && !stream.has_received_all
            && let Some(increment) = stream.body.update_window(self.received_at, spare_window_bytes)
        {
            self.output.write_window_update(id, increment);
        }
    }

    /// Queues a stream if it can now send, and releases its concurrency slot if it has closed.
    pub(super) fn update_stream_state(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.enqueue_if_sendable(id, &mut self.queue);
        if stream.is_closed() && mem::take(&mut stream.is_open) {
            self.open -= 1;
        }
    }
}

fn stream_unless_reset(streams: &mut HashMap<u32, Stream>, id: u32) -> Result<&mut Stream, StreamResetError> {
    streams.get_mut(&id).filter(|stream| !stream.is_reset).ok_or(StreamResetError)
}
