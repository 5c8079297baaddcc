//! Copies bytes between two connections in both directions, for TCP proxying and WebSockets.
//!
//! The relay behaves like a direct connection: it forwards a half-close as a half-close and a reset as a
//! reset. Each direction starts by copying through the worker's shared buffer, and switches to splice(2) when
//! reads keep filling that buffer.
//!
//! A direction that waits for input holds no buffer or pipe. A direction whose receiver is slow holds one,
//! and stops reading. No task yields while it uses the shared buffer. Sockets that are not being read are
//! watched for resets.

use std::{
    cell::Cell,
    io::{self, ErrorKind},
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::{io::ReadBuf, net::TcpStream};

use crate::{
    memory::{Kind, ReservedVec},
    net::{
        io::Io,
        socket::{self, DisconnectWatch},
        websocket::{FrameScanner, WebSocketState},
    },
    worker::{
        Worker,
        buffers::ByteSource,
        copying::{COPY_BUFFER_BYTES, PIPE_CAPACITY_BYTES, Pipe, RelayBuffers},
        deadline::{Deadline, WaitTimer},
        error::ProxyError,
        listener_state::ListenerState,
        metrics::Counter,
    },
};

/// The number of consecutive full-buffer reads after which a direction switches to splice(2).
const FULL_READS_BEFORE_SPLICE: u8 = 2;
/// A direction of a WebSocket does not use splice(2) for this many bytes, so that its frames can be followed.
const SCANNED_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of copy steps per direction before yielding to other tasks.
const COPY_STEPS_PER_POLL_MAX: usize = 16;
/// How long a relayed connection must last before TCP keep-alive is enabled. The delay saves two system calls
/// on short connections.
const TCP_KEEPALIVE_ENABLE_DELAY: Duration = Duration::from_secs(1);

/// The transfer statistics of a relayed connection.
#[derive(Debug, Default)]
pub struct RelayStats {
    /// The number of bytes sent to the endpoint.
    pub up: Cell<u64>,
    /// The number of bytes sent to the client.
    pub down: Cell<u64>,
    /// Whether the connection ended with a reset.
    pub reset: Cell<bool>,
    /// Whether the service has failed or has not replied, if the connection is a WebSocket.
    pub websocket: Cell<WebSocketState>,
}

/// A bidirectional relay between a client and an endpoint.
#[derive(Debug)]
pub struct Relay {
    client: Io,
    endpoint: Io,
    state: RelayState,
}

/// The state of a relay, separate from its sockets so that both can be borrowed at once.
#[derive(Debug)]
struct RelayState {
    worker: Rc<Worker>,
    listener: Rc<ListenerState>,
    deadline: Rc<Deadline>,
    /// The idle timer, restarted whenever bytes are transferred.
    wait: WaitTimer,
    idle: Duration,
    /// The time to enable TCP keep-alive towards the endpoint, or `None` once it is enabled.
    keep_alive_at: Option<Instant>,
    up: RelayDirection,
    down: RelayDirection,
    /// Receives the transfer statistics, if the caller requested them.
    carried: Option<Rc<RelayStats>>,
}

/// The state of one direction of a relay.
#[derive(Debug)]
struct RelayDirection {
    state: DirectionState,
    held: PendingData,
    /// The number of bytes written to the receiver.
    carried: u64,
    full_reads: u8,
    /// Whether splice(2) is unavailable for this direction.
    copies_only: bool,
    frames: FrameScanner,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectionState {
    Open,
    /// The sender has closed. The EOF is forwarded after the pending bytes.
    Ending,
    Ended,
    /// The receiver accepts no more data. The opposite direction continues, because it may carry an error
    /// message.
    WriteClosed,
    /// The receiver reset the connection without closing it first.
    Reset,
}

/// Bytes that have been read but not yet written.
#[derive(Debug)]
enum PendingData {
    Nothing,
    Bytes { bytes: ReservedVec, written: usize },
    Pipe(Pipe),
}

enum CopyOutcome {
    Moved(usize),
    /// The sender reached EOF.
    End,
    /// Writing to the receiver failed with this error.
    WriteClosed(ErrorKind),
    /// No bytes were written, but the copy loop can continue immediately.
    Again,
}

impl Relay {
    /// Creates a relay that closes when no bytes are transferred for `idle`.
    pub fn new(
        worker: Rc<Worker>,
        listener: Rc<ListenerState>,
        deadline: Rc<Deadline>,
        idle: Duration,
        client: Io,
        endpoint: Io,
    ) -> Self {
        let (up, down) = (RelayDirection::new(), RelayDirection::new());
        let wait = WaitTimer::default();
        let keep_alive_at = Some(worker.deadlines.coarse_now() + TCP_KEEPALIVE_ENABLE_DELAY);
        let state =
            RelayState { worker, listener, deadline, wait, idle, keep_alive_at, up, down, carried: None };
        Self { client, endpoint, state }
    }

    /// Makes the relay report its transfer statistics to `carried`.
    pub fn report_stats_to(&mut self, carried: Rc<RelayStats>) {
        self.state.carried = Some(carried);
    }

    /// Makes the relay follow the frames of a WebSocket. Call this before any bytes are queued.
    pub fn scan_websocket_frames(&mut self) {
        (self.state.up.frames, self.state.down.frames) = (FrameScanner::at_start(), FrameScanner::at_start());
    }

    /// Queues `bytes` for the endpoint, ahead of the client's data.
    pub fn queue_for_endpoint(&mut self, bytes: Vec<u8>) {
        self.state.up.frames.scan(&bytes);
        self.state.up.set_pending_bytes(bytes);
    }

    /// Queues `bytes` for the client, ahead of the endpoint's data.
    pub fn queue_for_client(&mut self, bytes: Vec<u8>) {
        self.state.down.frames.scan(&bytes);
        self.state.down.set_pending_bytes(bytes);
    }

    /// Copies until both directions have ended. The sockets close when the relay is dropped.
    ///
    /// The relay is borrowed, because moving it into this future would store it twice in the caller's task.
    pub async fn run(&mut self) -> Result<(), ProxyError> {
        let state = &mut self.state;
        let mut client = (&self.client, DisconnectWatch::new(self.client.tcp()));
        let mut endpoint = (&self.endpoint, DisconnectWatch::new(self.endpoint.tcp()));
        let mut is_first = true;
        std::future::poll_fn(|cx| {
            let polled = state.poll(cx, &mut client, &mut endpoint);
            if std::mem::take(&mut is_first) {
                socket::finish_handshake(endpoint.0.tcp());
            }
            polled
        })
        .await
    }
}

impl RelayState {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        (client, client_watch): &mut (&Io, DisconnectWatch<'_>),
        (endpoint, endpoint_watch): &mut (&Io, DisconnectWatch<'_>),
    ) -> Poll<Result<(), ProxyError>> {
        let (copying, listener) = (&self.worker.copying, &*self.listener);
        let up = self.up.transfer_available_data(
            cx,
            client,
            endpoint,
            self.down.state,
            copying,
            &listener.bytes_in,
        );
        let down = self.down.transfer_available_data(
            cx,
            endpoint,
            client,
            self.up.state,
            copying,
            &listener.bytes_out,
        );
        if let Some(carried) = &self.carried {
            carried.up.set(self.up.carried);
            carried.down.set(self.down.carried);
            let has_endpoint_left = (down.is_err() || self.down.state == DirectionState::Ended)
                && up.is_ok()
                && !matches!(self.up.state, DirectionState::Ending | DirectionState::Ended);
            carried
                .websocket
                .update(|state| state.next(&self.up.frames, &self.down.frames, has_endpoint_left));
        }
        match (up, down) {
            (Err(_), _) | (_, Err(_)) => return self.reset_both_sockets([client, endpoint]),
            (Ok(false), Ok(false)) => {}
            (Ok(_), Ok(_)) => self.wait.restart(),
        }
        // Return early if both sides have closed cleanly, because the disconnect watches below would allocate
        // and register for nothing.
        if self.up.state == DirectionState::Ended && self.down.state == DirectionState::Ended {
            return Poll::Ready(Ok(()));
        }
        // Detect disconnects on sockets that are not being read, after EOF or under backpressure. The backend
        // socket is checked only after reading from it has ended, so that a slow client still gets the data
        // sent before a reset.
        if !self.up.is_reading()
            && let Some(reason) = client_watch.poll_disconnect(cx)
        {
            self.down.close_write(reason);
        }
        if self.down.state != DirectionState::Open
            && let Some(reason) = endpoint_watch.poll_disconnect(cx)
        {
            self.up.close_write(reason);
        }
        if self.down.state == DirectionState::Reset && self.up.has_pending_data() {
            return self.reset_both_sockets([client, endpoint]);
        }
        if self.up.is_finished() && self.down.is_finished() {
            let was_reset = [&self.up, &self.down].iter().any(|way| way.state == DirectionState::Reset);
            return if was_reset { self.reset_both_sockets([client, endpoint]) } else { Poll::Ready(Ok(())) };
        }
        if self.keep_alive_at.take_if(|at| self.deadline.is_reached(*at, cx)).is_some() {
            socket::enable_tcp_keepalive(endpoint.tcp());
        }
        if self.wait.is_over(&self.deadline, cx, self.idle) {
            return Poll::Ready(Err(ProxyError::StreamIdle));
        }
        Poll::Pending
    }

    /// Makes both sockets close with RST, so that an aborted connection does not look like a clean close.
    fn reset_both_sockets(&self, sides: [&Io; 2]) -> Poll<Result<(), ProxyError>> {
        if let Some(carried) = &self.carried {
            carried.reset.set(true);
        }
        for side in sides {
            // Ignore errors, which mean that this socket is already disconnected.
            let _ = side.tcp().set_zero_linger();
        }
        Poll::Ready(Ok(()))
    }
}

impl RelayDirection {
    fn new() -> Self {
        Self {
            state: DirectionState::Open,
            held: PendingData::Nothing,
            carried: 0,
            full_reads: 0,
            copies_only: false,
            frames: FrameScanner::default(),
        }
    }

    fn set_pending_bytes(&mut self, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.held = PendingData::Bytes { bytes: ReservedVec::from_vec(Kind::Bodies, bytes), written: 0 };
        }
    }

    fn is_finished(&self) -> bool {
        !matches!(self.state, DirectionState::Open | DirectionState::Ending)
    }

    fn has_pending_data(&self) -> bool {
        !matches!(self.held, PendingData::Nothing)
    }

    /// Returns whether this direction is reading from its sender, and so would notice a reset.
    fn is_reading(&self) -> bool {
        self.state == DirectionState::Open && !self.has_pending_data()
    }

    /// Stops this direction and discards its pending data, because the receiver has failed.
    fn close_write(&mut self, reason: ErrorKind) {
        if matches!(self.state, DirectionState::WriteClosed | DirectionState::Reset) {
            return;
        }
        self.held = PendingData::Nothing;
        // Treat EPIPE as a clean close, because the kernel reports it when the peer sent FIN before RST. Any
        // other error is a reset.
        self.state =
            if reason == ErrorKind::BrokenPipe { DirectionState::WriteClosed } else { DirectionState::Reset };
    }

    /// Transfers available data and returns whether there was progress. `other` is the state of the opposite
    /// direction. Fails if reading from `from` fails.
    fn transfer_available_data(
        &mut self,
        cx: &mut Context<'_>,
        from: &Io,
        to: &Io,
        other: DirectionState,
        copying: &RelayBuffers,
        count: &Counter,
    ) -> io::Result<bool> {
        let mut moved = false;
        for _ in 0..COPY_STEPS_PER_POLL_MAX {
            let step = match (&mut self.held, self.state) {
                (_, DirectionState::Ended | DirectionState::WriteClosed | DirectionState::Reset) => {
                    return Ok(moved);
                }
                (PendingData::Bytes { .. } | PendingData::Pipe(_), _) => self.flush(cx, to, copying),
                (PendingData::Nothing, DirectionState::Ending) => {
                    if other == DirectionState::Ended {
                        // Both directions have ended, so send only the TLS `close_notify`. The socket is
                        // about to be closed, which sends the FIN.
                        to.send_close_notify();
                    } else {
                        // Ignore errors, because a disconnected receiver needs no FIN.
                        let _ = to.end();
                    }
                    self.state = DirectionState::Ended;
                    return Ok(true);
                }
                (PendingData::Nothing, DirectionState::Open) => match (from, to) {
                    (Io::Tcp(from), Io::Tcp(to))
                        if self.full_reads >= FULL_READS_BEFORE_SPLICE
                            && !self.copies_only
                            && (!self.frames.is_active() || self.carried > SCANNED_BYTES_MAX) =>
                    {
                        // Spliced bytes cannot be inspected.
                        self.frames = FrameScanner::default();
                        self.copy_through_pipe(cx, from, to, copying)
                    }
                    _ => self.copy_through_buffer(cx, from, to, copying),
                },
            };
            let Poll::Ready(step) = step else { return Ok(moved) };
            match step? {
                CopyOutcome::Moved(bytes) => {
                    count.add(bytes as u64);
                    self.carried += bytes as u64;
                    moved = true;
                }
                CopyOutcome::End => self.state = DirectionState::Ending,
                CopyOutcome::WriteClosed(reason) => self.close_write(reason),
                CopyOutcome::Again => {}
            }
        }
        cx.waker().wake_by_ref();
        Ok(moved)
    }

    /// Reads once from `from` and writes the bytes to `to`. Bytes that `to` does not accept are stored for a
    /// later write.
    fn copy_through_buffer(
        &mut self,
        cx: &mut Context<'_>,
        from: &Io,
        to: &Io,
        copying: &RelayBuffers,
    ) -> Poll<io::Result<CopyOutcome>> {
        let mut buffer = copying.buffer.borrow_mut();
        let mut read = ReadBuf::new(&mut buffer);
        ready!(from.poll_read(cx, &mut read))?;
        let bytes = read.filled();
        if bytes.is_empty() {
            return Poll::Ready(Ok(CopyOutcome::End));
        }
        self.frames.scan(bytes);
        self.full_reads =
            if bytes.len() == COPY_BUFFER_BYTES { self.full_reads.saturating_add(1) } else { 0 };
        // Sending the last bytes in one packet with the FIN matters only for a short connection. On a longer
        // connection, the check would cost more than the packet.
        let may_be_only_chunk = self.carried == 0 && bytes.len() < COPY_BUFFER_BYTES;
        let written = match (from, to) {
            (Io::Tcp(from), Io::Tcp(to)) if may_be_only_chunk && socket::has_peer_closed(from) => {
                socket::poll_write_corked(to, cx, bytes)
            }
            _ => to.poll_write(cx, bytes),
        };
        let written = match written {
            Poll::Ready(Ok(written)) => written,
            Poll::Ready(Err(error)) => return Poll::Ready(Ok(CopyOutcome::WriteClosed(error.kind()))),
            Poll::Pending => 0,
        };
        if written < bytes.len() {
            self.set_pending_bytes(bytes[written..].to_vec());
        }
        Poll::Ready(Ok(CopyOutcome::Moved(written)))
    }

    /// Writes the pending data to the receiver.
    fn flush(
        &mut self,
        cx: &mut Context<'_>,
        to: &Io,
        copying: &RelayBuffers,
    ) -> Poll<io::Result<CopyOutcome>> {
        let (written, done) = match &mut self.held {
            PendingData::Nothing => return Poll::Ready(Ok(CopyOutcome::Again)),
            PendingData::Bytes { bytes, written } => match ready!(to.poll_write(cx, &bytes[*written..])) {
                Ok(more) => {
                    *written += more;
                    (more, *written == bytes.len())
                }
                Err(error) => return Poll::Ready(Ok(CopyOutcome::WriteClosed(error.kind()))),
            },
            PendingData::Pipe(pipe) => match ready!(pipe.poll_splice_to_socket(cx, to.tcp())) {
                Ok(more) => (more, pipe.is_empty()),
                Err(error) => return Poll::Ready(Ok(CopyOutcome::WriteClosed(error.kind()))),
            },
        };
        if done && let PendingData::Pipe(pipe) = std::mem::replace(&mut self.held, PendingData::Nothing) {
            copying.return_pipe_to_pool(pipe);
        }
        Poll::Ready(Ok(CopyOutcome::Moved(written)))
    }

    /// Splices the available bytes of `from` through a pipe to `to`. If `to` does not accept them all, the
    /// pipe becomes the pending data.
    fn copy_through_pipe(
        &mut self,
        cx: &mut Context<'_>,
        from: &TcpStream,
        to: &TcpStream,
        copying: &RelayBuffers,
    ) -> Poll<io::Result<CopyOutcome>> {
        loop {
            ready!(from.poll_read_ready(cx))?;
            let Ok(mut pipe) = copying.take_or_open_pipe() else {
                // No pipe is available for splice(2), for example for lack of file descriptors, so copy
                // through a buffer instead.
                self.copies_only = true;
                return Poll::Ready(Ok(CopyOutcome::Again));
            };
            match pipe.splice_from_socket(from, PIPE_CAPACITY_BYTES) {
                Ok(0) => {
                    copying.return_pipe_to_pool(pipe);
                    return Poll::Ready(Ok(CopyOutcome::End));
                }
                Ok(moved) => {
                    // After a small read, stop using splice(2), because copying through a buffer is cheaper.
                    if moved < COPY_BUFFER_BYTES {
                        self.full_reads = 0;
                    }
                    let outcome = match pipe.poll_splice_to_socket(cx, to) {
                        Poll::Ready(Ok(written)) => CopyOutcome::Moved(written),
                        Poll::Ready(Err(error)) => CopyOutcome::WriteClosed(error.kind()),
                        Poll::Pending => CopyOutcome::Again,
                    };
                    if pipe.is_empty() {
                        copying.return_pipe_to_pool(pipe);
                    } else {
                        self.held = PendingData::Pipe(pipe);
                    }
                    return Poll::Ready(Ok(outcome));
                }
                Err(error) => {
                    copying.return_pipe_to_pool(pipe);
                    match error.kind() {
                        ErrorKind::WouldBlock | ErrorKind::Interrupted => {}
                        ErrorKind::InvalidInput => {
                            self.copies_only = true;
                            return Poll::Ready(Ok(CopyOutcome::Again));
                        }
                        _ => return Poll::Ready(Err(error)),
                    }
                }
            }
        }
    }
}
