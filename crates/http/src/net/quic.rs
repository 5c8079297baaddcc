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
use quinn_proto::{Connection, ReadError, StreamId, VarInt, WriteError};

use crate::worker::memory::{self, UsedMemory};

/// The receive window of a connection without uploads.
pub const INITIAL_RECEIVE_WINDOW: u32 = 64 << 10;

/// The receive window of one stream. The connection's window grows by this much for each concurrent upload,
/// so that a stalled upload does not block the other streams.
pub const STREAM_RECEIVE_WINDOW: u32 = 1 << 20;
const UPLOAD_WINDOWS_MAX: u32 = 16;

/// The bounds of the response bytes that wait for the client's acknowledgement.
const SEND_WINDOW_MIN: u64 = 32 << 10;
const SEND_WINDOW_MAX: u64 = 8 << 20;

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
    uploads: u32,
    /// The number of uploads that the receive window was raised for. A window cannot be taken back.
    upload_windows: u32,
    /// An upper bound of the written bytes that the client has not acknowledged.
    unacknowledged_bytes: u64,
    memory: UsedMemory,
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
    /// Wraps an accepted connection.
    pub fn new(connection: Connection) -> SharedQuic {
        let mut quic = Self {
            connection,
            driver: None,
            wakers: HashMap::new(),
            blocked: VecDeque::new(),
            uploads: 0,
            upload_windows: 0,
            unacknowledged_bytes: 0,
            memory: UsedMemory::default(),
        };
        quic.account_memory();
        Rc::new(RefCell::new(quic))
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
        let (mut bytes, mut is_finished) = (BytesMut::new(), false);
        let bytes_max = READ_BYTES_MAX.min(memory::read_bytes_max());
        while !is_finished && bytes.len() < bytes_max {
            match chunks.next(bytes_max - bytes.len()) {
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk.bytes),
                Ok(None) => is_finished = true,
                Err(ReadError::Blocked) => break,
                Err(ReadError::Reset(_)) => return Err(StreamClosed),
            }
        }
        if chunks.finalize().should_transmit() {
            self.wake_driver();
        }
        Ok((bytes.freeze(), is_finished))
    }

    /// Queues as much of `chunks` as flow control allows, and removes that from them.
    pub fn poll_write(
        &mut self,
        id: StreamId,
        chunks: &mut [Bytes],
        cx: &Context<'_>,
    ) -> Poll<Result<(), StreamClosed>> {
        let wanted =
            if memory::is_half_of_limit_used() { 0 } else { 2 * self.connection.congestion_state().window() };
        let window = wanted.clamp(SEND_WINDOW_MIN, SEND_WINDOW_MAX);
        self.connection.set_send_window(window);
        self.wake_driver();
        match self.connection.send_stream(id).write_chunks(chunks) {
            Ok(written) => {
                self.remove_blocked_writer(id);
                let before = self.unacknowledged_bytes;
                self.unacknowledged_bytes = (before + written.bytes as u64).min(window).max(before);
                self.account_memory();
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
        if let Some(code) = reset_code {
            let _ = self.connection.send_stream(id).reset(code);
        }
        self.wake_stream(id, Interest::Read);
        self.wakers.remove(&id);
        self.remove_blocked_writer(id);
        self.wake_driver();
    }

    /// Counts an upload, and enlarges the connection's receive window if memory allows.
    pub fn begin_upload(&mut self) {
        self.uploads += 1;
        if self.upload_windows < self.uploads.min(UPLOAD_WINDOWS_MAX) && !memory::is_half_of_limit_used() {
            self.upload_windows += 1;
            self.connection.set_receive_window(self.receive_window().into());
            self.account_memory();
        }
    }

    /// Ends an upload that [`Self::begin_upload`] counted.
    pub fn end_upload(&mut self) {
        self.uploads -= 1;
    }

    /// Records that the client has acknowledged all responses.
    pub fn mark_acknowledged(&mut self) {
        self.unacknowledged_bytes = 0;
        self.account_memory();
    }

    fn receive_window(&self) -> u32 {
        INITIAL_RECEIVE_WINDOW + self.upload_windows * STREAM_RECEIVE_WINDOW
    }

    /// Counts what the connection may buffer, because quinn does not report what it does buffer.
    fn account_memory(&mut self) {
        let sending = memory::accounted_bytes(self.unacknowledged_bytes as usize);
        self.memory.resize(STATE_BYTES + self.receive_window() as usize + sending);
    }
}
