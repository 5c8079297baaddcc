//! One QUIC connection, shared by the task that drives it and by its streams.

use std::{
    cell::RefCell,
    collections::VecDeque,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use quinn_proto::{Connection, ConnectionEvent, Event, ReadError, StreamEvent, StreamId, VarInt, WriteError};

use crate::{
    memory::{
        Kind, Reservation,
        pressure::{self, Relief},
        reserve_chunk,
    },
    net::quic_input::BufferedInput,
};

/// The bounds of the response bytes that wait for the client's acknowledgement.
const SEND_WINDOW_MIN: u64 = 32 << 10;
const SEND_WINDOW_MAX: u64 = 8 << 20;
/// One connection's send window is at most this fraction of the memory that can be reserved before memory is scarce.
const SEND_WINDOW_MEMORY_DIVISOR: usize = 8;

/// Estimated size of the state of a connection.
const STATE_BYTES: usize = 32 << 10;
const READ_BYTES_MAX: usize = 64 << 10;

/// The handle that the driving task and the streams of a connection share.
pub type SharedQuic = Rc<RefCell<Quic>>;

/// A QUIC connection, with the tasks that wait for it.
#[derive(Debug)]
pub struct Quic {
    /// The state machine of the protocol.
    pub connection: Connection,
    /// The waker of the driving task. It is `None` while that task runs or is already scheduled.
    pub driver: Option<Waker>,
    /// The tasks that wait to read and to write each stream.
    wakers: HashMap<StreamId, [Option<Waker>; 2]>,
    /// The streams that wait for flow control, in the order in which they may write. quinn's own order would
    /// let one large response starve the others.
    blocked: VecDeque<BlockedWriter>,
    /// The events that [`Self::receive`] has taken from the connection for the driving task.
    events: VecDeque<Event>,
    input: BufferedInput,
    _state_memory: Reservation,
}

#[derive(Debug)]
struct BlockedWriter {
    id: StreamId,
    /// Whether the stream's own window is known to be open, so that only the connection's window can block it.
    has_stream_credit: bool,
}

/// The client has reset or stopped the stream, or the connection is closed.
#[derive(Debug)]
pub struct StreamClosed;

/// The event for which a stream waits.
#[derive(Clone, Copy)]
pub enum Interest {
    /// Data has arrived.
    Read,
    /// Flow control allows more data to be sent.
    Write,
}

impl Quic {
    /// Wraps an accepted connection, whose streams have the receive window `stream_window`.
    pub fn new(connection: Connection, stream_window: u32) -> SharedQuic {
        Rc::new(RefCell::new(Self {
            connection,
            driver: None,
            wakers: HashMap::new(),
            blocked: VecDeque::new(),
            events: VecDeque::new(),
            input: BufferedInput::new(stream_window),
            _state_memory: Reservation::new(Kind::Connections, STATE_BYTES),
        }))
    }

    /// Passes a datagram of `size` bytes to the connection.
    pub fn receive(&mut self, datagram: ConnectionEvent, size: usize) {
        self.connection.handle_event(datagram);
        self.input.add_datagram(size, self.connection.is_handshaking());
        // Take the events now, because only they show for which streams this datagram has frames.
        while let Some(event) = self.connection.poll() {
            if let Event::Stream(StreamEvent::Readable { id }) = event {
                self.input.add_frame(id, size);
                self.wake_stream(id, Interest::Read);
            } else {
                self.events.push_back(event);
            }
        }
        self.wake_driver();
    }

    /// Returns the next event for the driving task.
    pub fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front().or_else(|| self.connection.poll())
    }

    /// Reserves the received data that the streams have not read.
    pub fn reserve_unread_data(&mut self) {
        self.input.update_reservation();
    }

    /// Wakes the driving task, so that it sends the pending packets.
    pub fn wake_driver(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    /// Wakes the task that waits for `interest` on the stream `id`, if there is one.
    pub fn wake_stream(&mut self, id: StreamId, interest: Interest) {
        if let Some(waker) = self.wakers.get_mut(&id).and_then(|wakers| wakers[interest as usize].take()) {
            waker.wake();
        }
    }

    /// Records that both the connection's window and the window of this stream are open.
    pub fn mark_writable(&mut self, id: StreamId) {
        if let Some(writer) = self.blocked.iter_mut().find(|writer| writer.id == id) {
            writer.has_stream_credit = true;
        }
    }

    /// Wakes one blocked stream, which wakes the next after it has written. Waking all streams would cost a poll
    /// of each for every acknowledgement, although the first stream usually fills the window.
    pub fn wake_next_writer(&mut self) {
        if let Some(writer) = self.blocked.iter().find(|writer| writer.has_stream_credit) {
            self.wake_stream(writer.id, Interest::Write);
        }
    }

    fn remove_blocked_writer(&mut self, id: StreamId) {
        if let Some(index) = self.blocked.iter().position(|writer| writer.id == id) {
            self.blocked.remove(index);
            self.wake_next_writer();
        }
    }

    /// Registers the current task to be woken by [`Self::wake_stream`].
    pub fn wake_on(&mut self, id: StreamId, interest: Interest, cx: &Context<'_>) {
        let slot = &mut self.wakers.entry(id).or_default()[interest as usize];
        if !slot.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *slot = Some(cx.waker().clone());
        }
    }

    /// Closes the connection with an application error code.
    pub fn close(&mut self, code: impl Into<VarInt>) {
        self.connection.close(Instant::now(), code.into(), Bytes::new());
        self.wake_driver();
    }

    /// Returns the bytes that have arrived, which may be none, and whether the stream ends after them.
    pub fn read(&mut self, id: StreamId) -> Result<(Bytes, bool), StreamClosed> {
        let mut stream = self.connection.recv_stream(id);
        let mut chunks = stream.read(true).map_err(|_| StreamClosed)?;
        // Join the chunks, because each one holds only a packet and would cost a write to the service.
        let (mut bytes, mut frames, mut end) = (BytesMut::new(), 0, None);
        let bytes_max = READ_BYTES_MAX.min(pressure::read_bytes_max());
        while end.is_none() && bytes.len() < bytes_max {
            match chunks.next(bytes_max - bytes.len()) {
                Ok(Some(chunk)) => {
                    bytes.extend_from_slice(&chunk.bytes);
                    frames += 1;
                }
                Ok(None) => end = Some(Ok(())),
                Err(ReadError::Blocked) => break,
                Err(ReadError::Reset(_)) => end = Some(Err(StreamClosed)),
            }
        }
        if chunks.finalize().should_transmit() {
            self.wake_driver();
        }
        match end {
            Some(_) => self.input.remove_stream(id),
            None => self.input.subtract_read(id, frames, bytes.len(), bytes.len() < bytes_max),
        }
        Ok((reserve_chunk(bytes), end.transpose()?.is_some()))
    }

    /// Queues as much of `chunks` as flow control allows, and removes that from them. The chunks must hold their own
    /// reservations, because they stay queued until the client acknowledges them.
    pub fn poll_write(
        &mut self,
        id: StreamId,
        chunks: &mut [Bytes],
        cx: &Context<'_>,
    ) -> Poll<Result<(), StreamClosed>> {
        let affordable = (Relief::CloseStalled.bytes_until_needed() / SEND_WINDOW_MEMORY_DIVISOR) as u64;
        let wanted = 2 * self.connection.congestion_state().window();
        self.connection.set_send_window(wanted.min(affordable).clamp(SEND_WINDOW_MIN, SEND_WINDOW_MAX));
        self.wake_driver();
        match self.connection.send_stream(id).write_chunks(chunks) {
            Ok(_) => {
                self.remove_blocked_writer(id);
                Poll::Ready(Ok(()))
            }
            Err(WriteError::Blocked) => {
                if self.blocked.iter().all(|writer| writer.id != id) {
                    self.blocked.push_back(BlockedWriter { id, has_stream_credit: false });
                }
                self.poll_stopped(id, cx).map(Err)
            }
            Err(_) => Poll::Ready(Err(StreamClosed)),
        }
    }

    /// Becomes ready when the client no longer wants the response.
    pub fn poll_stopped(&mut self, id: StreamId, cx: &Context<'_>) -> Poll<StreamClosed> {
        if self.connection.is_closed() || !matches!(self.connection.send_stream(id).stopped(), Ok(None)) {
            return Poll::Ready(StreamClosed);
        }
        self.wake_on(id, Interest::Write, cx);
        Poll::Pending
    }

    /// Stops reading a stream, and resets its sending side if there is a `reset_code`.
    pub fn release_stream(&mut self, id: StreamId, stop_code: VarInt, reset_code: Option<VarInt>) {
        // Both calls fail only if that direction has already ended.
        let _ = self.connection.recv_stream(id).stop(stop_code);
        self.input.remove_stream(id);
        if let Some(code) = reset_code {
            let _ = self.connection.send_stream(id).reset(code);
        }
        self.wake_stream(id, Interest::Read);
        self.wakers.remove(&id);
        self.remove_blocked_writer(id);
        self.wake_driver();
    }
}
