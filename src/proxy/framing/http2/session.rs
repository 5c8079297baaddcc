//! A client's connection of HTTP/2 as a state: its streams, its windows, how it ends.
//!
//! Job: [`Session`] hands out requests and their bodies, and takes their responses. Invariants: a stream that stands still holds up no
//! other, in either direction; streams send in turns, a frame each; a stream is known from its head until [`Session::finish`]; one task
//! does all this, and asks for [`Session::unsent`] afterwards. Neighbours: `receive` acts on what the client sends.

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use hashbrown::HashMap;
use http::{HeaderMap, StatusCode};
use http_body::Frame;

use crate::{
    config::document::Limits,
    proxy::{
        framing::http2::{
            credit::Credit,
            frame::{self, BlockStart, Code},
            head::RequestHead,
            hpack::Decoder,
            output::Output,
            request_body::INITIAL_WINDOW,
            stream::Stream,
        },
        worker::{
            error::ProxyError,
            memory::{self, UsedMemory},
        },
    },
};

/// The connection's receive window. Each stream's own window limits its buffer, so this window is as large as the protocol
/// allows and is renewed when data arrives. Otherwise stalled streams could use it up.
const CONNECTION_WINDOW: u32 = frame::NUMBER_MAX;
/// Streams of which it is remembered that this side has reset them.
const RESET_MAX: usize = 256;
/// What the tables of fields may take.
const TABLES_BYTES: usize = 8 << 10;
/// The estimated memory of a running request's state and endpoint connection. Bodies are counted separately.
const STREAM_BYTES: usize = 12 << 10;
/// The PING whose reply says that the client knows of the end.
pub(super) const LAST_PING: &[u8] = b"last ids";

#[derive(Debug)]
pub(crate) struct Session {
    pub(super) limits: Arc<Limits>,
    pub(super) phase: Phase,
    pub(super) output: Output,
    pub(super) credit: Credit,
    pub(super) input: Input,

    pub(super) streams: HashMap<u32, Stream>,
    /// Those of them that are open for the client, too.
    pub(super) open: usize,
    /// Requests that have not been handed out, the oldest first.
    pub(super) requests: VecDeque<Request>,
    /// How many were reset before that.
    early_resets: u32,
    /// Streams that wait to send.
    pub(super) queue: VecDeque<u32>,
    /// Frames for these may be on their way, and are passed over (RFC 9113, section 5.1).
    pub(super) reset: VecDeque<u32>,
    /// The last stream that the client has begun, and the last that was not refused.
    pub(super) last_id: u32,
    pub(super) last_accepted: u32,
    /// What the client takes of a new stream.
    pub(super) initial_window: u32,

    /// The bytes of DATA frames that arrived since the connection's window was renewed.
    unrenewed: u32,
    /// The time of the last read from the client.
    pub(super) received_at: Instant,
    /// The time of the last write that made progress while response data was waiting.
    data_sent_at: Instant,
    /// The number of streams that were reset for lack of memory and are not reported yet.
    pub(super) shed_streams: u32,
    /// Counts what waits here between two turns.
    memory: UsedMemory,
}

/// How near its end a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// The client has said that it leaves, which it does after its last request.
    Leaving,
    /// The client was asked to begin no more requests. Some may be on their way.
    Closing,
    /// It was told which one is the last.
    Closed,
    /// All streams were given up.
    Failed,
}

/// The place in the client's stream of bytes.
#[derive(Debug, Default)]
pub(super) struct Input {
    /// What is still to come of the preface.
    pub(super) preface: &'static [u8],
    pub(super) has_settings: bool,
    /// A frame that has not come whole.
    pub(super) partial: Vec<u8>,
    /// The same for a field block, and the bytes of its frames.
    pub(super) block: Option<(BlockStart, Vec<u8>, usize)>,
    pub(super) decoder: Decoder,
}

/// A stream that the client has begun.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) id: u32,
    /// Its method is HEAD, even if it is refused.
    pub(crate) is_head: bool,
    pub(crate) head: Result<RequestHead, ProxyError>,
}

/// The stream was reset, or its connection is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reset;

// === the connection ===

impl Session {
    pub(crate) fn new(limits: Arc<Limits>, now: Instant) -> Self {
        let mut output = Output::new();
        output.write_settings(&[
            (frame::MAX_CONCURRENT_STREAMS, limits.streams),
            (frame::INITIAL_WINDOW_SIZE, INITIAL_WINDOW),
            (frame::MAX_HEADER_LIST_SIZE, u32::try_from(limits.header_bytes).unwrap_or(u32::MAX)),
            (frame::ENABLE_CONNECT_PROTOCOL, 1),
        ]);
        output.write_window_update(0, CONNECTION_WINDOW - frame::WINDOW_DEFAULT);
        Self {
            limits,
            phase: Phase::Open,
            output,
            credit: Credit::new(now),
            input: Input { preface: frame::PREFACE, ..Input::default() },
            streams: HashMap::new(),
            open: 0,
            requests: VecDeque::new(),
            early_resets: 0,
            queue: VecDeque::new(),
            reset: VecDeque::new(),
            last_id: 0,
            last_accepted: 0,
            initial_window: frame::WINDOW_DEFAULT,
            unrenewed: 0,
            received_at: now,
            data_sent_at: now,
            shed_streams: 0,
            memory: UsedMemory::new(TABLES_BYTES),
        }
    }

    /// Whether the client has said that it speaks HTTP/2.
    pub(crate) fn is_greeted(&self) -> bool {
        self.input.preface.is_empty()
    }

    /// False: the client asks faster than it reads, and has to wait.
    pub(crate) fn takes_input(&self) -> bool {
        !self.output.is_full() && !self.has_failed()
    }

    pub(crate) fn next_request(&mut self) -> Option<Request> {
        self.requests.pop_front()
    }

    /// How many requests were reset before they were handed out, since the last call.
    pub(crate) fn take_early_resets(&mut self) -> u32 {
        mem::take(&mut self.early_resets)
    }

    /// Returns how many streams were reset for lack of memory since the last call.
    pub(crate) fn take_shed_streams(&mut self) -> u32 {
        mem::take(&mut self.shed_streams)
    }

    /// What is to be sent now. Until [`Session::sent`], the next call begins with the same bytes.
    pub(crate) fn unsent(&mut self) -> &[u8] {
        if !self.has_failed() {
            self.send_in_turns();
        }
        if self.phase == Phase::Leaving && self.streams.is_empty() {
            self.accept_no_more();
        }
        self.output.unsent()
    }

    /// Records that the client accepted output. `bytes` is 0 if a TLS write made progress but is not complete.
    pub(crate) fn sent(&mut self, bytes: usize, now: Instant) {
        if self.output.has_data() {
            self.data_sent_at = now;
        }
        self.output.advance(bytes);
    }

    /// Gives back what an idle connection does not need, and counts the rest.
    pub(crate) fn end_turn(&mut self) {
        if self.streams.is_empty() {
            (self.streams, self.requests, self.queue) = Default::default();
        }
        let block = self.input.block.as_ref().map_or(0, |(_, block, _)| block.capacity());
        // Encrypted, what is being sent is there twice.
        let bytes = TABLES_BYTES + 2 * self.output.shrink() + self.input.partial.capacity() + block;
        self.memory.resize(bytes + self.streams.len() * STREAM_BYTES);
    }

    /// Asks the client to begin no more requests, without losing those that are on their way (RFC 9113, section 6.8).
    pub(crate) fn close(&mut self) {
        if matches!(self.phase, Phase::Open | Phase::Leaving) {
            self.phase = Phase::Closing;
            self.output.write_go_away(frame::NUMBER_MAX, Code::NoError);
            self.output.write(frame::PING, 0, 0, LAST_PING);
        }
    }

    pub(super) fn accept_no_more(&mut self) {
        self.phase = Phase::Closed;
        self.output.write_go_away(self.last_accepted, Code::NoError);
    }

    /// Gives up all streams, and tells the client why, unless it is gone. False: that has happened before.
    pub(crate) fn fail(&mut self, code: Option<Code>) -> bool {
        if self.has_failed() {
            return false;
        }
        self.phase = Phase::Failed;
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

    pub(crate) fn has_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    /// Whether nothing more is to come of it.
    pub(crate) fn is_over(&self) -> bool {
        self.has_failed()
            || (self.phase == Phase::Closed && self.streams.is_empty() && self.output.unsent().is_empty())
    }

    fn send_in_turns(&mut self) {
        while self.output.takes_data()
            && let Some(id) = self.queue.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            stream.is_queued = false;
            if stream.can_send() {
                self.credit.count_data(self.output.write_data(id, stream));
                stream.wake();
                self.settle(id);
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

// === a stream ===

impl Session {
    /// The next piece of a request's body, none at its end.
    pub(crate) fn poll_body(
        &mut self,
        id: u32,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, Reset>> {
        let stream = self.streams.get_mut(&id).ok_or(Reset)?;
        // What came before a reset counts: it may be the last message of a WebSocket.
        let Some(piece) = stream.body.pop() else {
            if stream.is_reset {
                return Poll::Ready(Err(Reset));
            }
            if stream.has_received_all {
                return Poll::Ready(Ok(stream.trailers.take().map(|trailers| Frame::trailers(*trailers))));
            }
            stream.wait(cx.waker());
            return Poll::Pending;
        };
        self.update_window(id);
        Poll::Ready(Ok(Some(Frame::data(piece.into()))))
    }

    /// Whether all of a request's body was given back.
    pub(crate) fn is_read(&self, id: u32) -> bool {
        self.streams.get(&id).is_some_and(Stream::is_read)
    }

    /// Whether the client has reset a stream, or has left.
    pub(crate) fn is_cancelled(&self, id: u32) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.is_cancelled)
    }

    /// How much of its last piece a response has still to send. Its task is woken when that changes, or the stream is reset.
    pub(crate) fn watch(&mut self, id: u32, cx: &Context<'_>) -> Result<usize, Reset> {
        let stream = live(&mut self.streams, id)?;
        stream.wait(cx.waker());
        Ok(stream.unsent.len())
    }

    /// Returns when the connection last sent response data, if this stream waits only for its turn. Returns `None` if the
    /// client keeps the stream's own window closed.
    pub(crate) fn queue_moved_at(&self, id: u32) -> Option<Instant> {
        self.streams.get(&id).filter(|stream| stream.can_send()).map(|_| self.data_sent_at)
    }

    /// Sends a head or, without a status, trailers. All data before them must have been sent.
    pub(crate) fn send_fields(
        &mut self,
        id: u32,
        status: Option<StatusCode>,
        fields: &HeaderMap,
        is_last: bool,
    ) -> Result<(), Reset> {
        live(&mut self.streams, id)?.has_sent_all = is_last;
        // Hints are optional, and a service may send any number of them to a client that does not read.
        if status == Some(StatusCode::EARLY_HINTS) && self.output.is_full() {
            return Ok(());
        }
        self.output.write_fields(id, status, fields, is_last);
        if is_last {
            self.settle(id);
        }
        Ok(())
    }

    /// Sends the next piece of a response, and says how much of it has to wait.
    pub(crate) fn send_data(&mut self, id: u32, data: Bytes, is_last: bool) -> Result<usize, Reset> {
        let stream = live(&mut self.streams, id)?;
        (stream.unsent, stream.is_last) = (data, is_last);
        if is_last && stream.unsent.is_empty() {
            self.output.write_data(id, stream);
        }
        while self.queue.is_empty() && self.output.takes_data() && stream.can_send() {
            self.credit.count_data(self.output.write_data(id, stream));
        }
        let unsent = stream.unsent.len();
        self.settle(id);
        Ok(unsent)
    }

    /// Ends a stream before its time, unless it is over.
    pub(crate) fn reset(&mut self, id: u32, code: Code) {
        if let Some(stream) = self.streams.get(&id).filter(|stream| !stream.is_closed()) {
            self.credit.count_reset(stream);
            self.refuse(id, code);
            self.give_up(id);
        }
    }

    /// Reports a malformed request as an error of its stream, after the response (RFC 9113, section 8.1.1).
    pub(crate) fn report_malformed(&mut self, id: u32) {
        if live(&mut self.streams, id).is_ok_and(|stream| stream.is_closed()) {
            self.refuse(id, Code::Protocol);
        }
    }

    /// Forgets a stream that was handed out. A client that has its response is asked to send no more (RFC 9113, section 8.1).
    pub(crate) fn finish(&mut self, id: u32) {
        let Some(stream) = self.streams.remove(&id) else { return };
        if !stream.is_closed() {
            self.credit.count_reset(&stream);
            self.refuse(id, if stream.has_sent_all { Code::NoError } else { Code::Cancel });
        }
        self.open -= usize::from(stream.is_open);
        if stream.is_queued {
            self.queue.retain(|queued| *queued != id);
        }
    }

    /// Tells the client that nothing more is taken on a stream.
    pub(super) fn refuse(&mut self, id: u32, code: Code) {
        self.output.write_reset(id, code);
        if self.reset.len() == RESET_MAX {
            self.reset.pop_front();
        }
        self.reset.push_back(id);
    }

    /// A stream was reset, by either side.
    pub(super) fn give_up(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_closed()) else { return };
        (stream.is_reset, stream.unsent) = (true, Bytes::new());
        stream.wake();
        self.settle(id);
        if let Ok(place) = self.requests.binary_search_by_key(&id, |request| request.id) {
            self.requests.remove(place);
            self.early_resets += 1;
            self.finish(id);
        }
    }

    /// Sends a WINDOW_UPDATE for a stream, if one is due.
    pub(super) fn update_window(&mut self, id: u32) {
        if let Ok(stream) = live(&mut self.streams, id)
            && !stream.has_received_all
            && let Some(increment) = stream.body.update_window(self.received_at, memory::spare)
        {
            self.output.write_window_update(id, increment);
        }
    }

    /// After a stream has changed: it may wait for its turn now, or have closed.
    pub(super) fn settle(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.join(id, &mut self.queue);
        if stream.is_closed() && mem::take(&mut stream.is_open) {
            self.open -= 1;
        }
    }
}

fn live(streams: &mut HashMap<u32, Stream>, id: u32) -> Result<&mut Stream, Reset> {
    streams.get_mut(&id).filter(|stream| !stream.is_reset).ok_or(Reset)
}
