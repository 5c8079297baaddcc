//! Bytes from one socket to another, both ways, until both ways have ended.
//!
//! Job: copy as a connection without a gateway in between would carry it: the end of one direction is passed on
//! and leaves the other alone, a reset is passed on as a reset. A direction begins by reading into the one buffer
//! of its worker and writing at once; when reads keep filling it, it goes on with splice(2), which moves pages
//! instead of bytes. Invariants: a direction that waits for its reader holds neither buffer nor pipe, one that
//! waits for its writer holds one of them and reads no further; nothing here awaits in the middle of a copy. A side
//! that is not read is watched where that is how its reset shows. Neighbours: `tcp` and `upgrade` make the two ends,
//! `socket` reads, writes and watches, `worker` owns the [`Copying`].

use std::{
    cell::Cell,
    io::{self, ErrorKind},
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::{io::ReadBuf, net::TcpStream};

use crate::proxy::{
    net::{
        io::Io,
        socket::{self, Watch},
    },
    worker::{
        Worker,
        buffers::ByteSource,
        copying::{BUFFER_BYTES, Copying, Pipe},
        deadline::{Deadline, Wait},
        error::ProxyError,
        listener_state::ListenerState,
        memory::UsedMemory,
        metrics::Counter,
    },
};

/// After so many reads in a row that filled the buffer, pages are moved instead.
const FULL_READS_MAX: u8 = 2;
/// Rounds of one direction before other tasks get their turn.
const ROUNDS_MAX: usize = 16;
/// A stream that ends earlier saves the two system calls for keep-alive probes.
const KEEP_ALIVE_AFTER: Duration = Duration::from_secs(1);

/// What a stream has carried so far.
#[derive(Debug, Default)]
pub(crate) struct Carried {
    /// Bytes to the endpoint.
    pub(crate) up: Cell<u64>,
    /// Bytes to the client.
    pub(crate) down: Cell<u64>,
    /// It did not end as both sides wanted.
    pub(crate) reset: Cell<bool>,
}

/// Two sockets, and what is on its way between them.
#[derive(Debug)]
pub(crate) struct Relay {
    client: Io,
    endpoint: Io,
    ways: Ways,
}

/// What becomes of a relay's bytes.
#[derive(Debug)]
struct Ways {
    worker: Rc<Worker>,
    listener: Rc<ListenerState>,
    deadline: Rc<Deadline>,
    /// For anything to move.
    wait: Wait,
    idle: Duration,
    /// None: the endpoint's connection has keep-alive probes by now.
    keep_alive_at: Option<Instant>,
    up: Direction,
    down: Direction,
    /// Where it is told what was carried, if anybody wants to know.
    carried: Option<Rc<Carried>>,
}

/// One way from socket to socket.
#[derive(Debug)]
struct Direction {
    state: DirectionState,
    held: Held,
    /// Bytes that the receiver took.
    carried: u64,
    full_reads: u8,
    /// Splice does not work here.
    copies_only: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectionState {
    Open,
    /// The sender has ended; the receiver is told when what is held has been written.
    Ending,
    Ended,
    /// The receiver takes no more. What it sends is still carried: it may say why.
    WriteClosed,
    /// It takes no more, and did not end before that.
    Reset,
}

/// What was read and is not written yet.
#[derive(Debug)]
enum Held {
    Nothing,
    Bytes { bytes: Vec<u8>, written: usize, _memory: UsedMemory },
    Pipe(Pipe),
}

enum CopyStep {
    Moved(usize),
    /// The sender has ended.
    End,
    /// The receiver takes no more, because of this.
    WriteClosed(ErrorKind),
    /// Read it another way.
    Again,
}

// === impl Relay ===

impl Relay {
    /// Between `client` and `endpoint`; both directions end if nothing moves for `idle`.
    pub(crate) fn new(
        worker: Rc<Worker>,
        listener: Rc<ListenerState>,
        deadline: Rc<Deadline>,
        idle: Duration,
        client: Io,
        endpoint: Io,
    ) -> Self {
        let (up, down) = (Direction::new(), Direction::new());
        let wait = Wait::default();
        let keep_alive_at = Some(worker.deadlines.coarse_now() + KEEP_ALIVE_AFTER);
        let ways = Ways { worker, listener, deadline, wait, idle, keep_alive_at, up, down, carried: None };
        Self { client, endpoint, ways }
    }

    /// Has what is carried counted there, too.
    pub(crate) fn count_in(&mut self, carried: Rc<Carried>) {
        self.ways.carried = Some(carried);
    }

    /// Has `bytes` go to the endpoint before what the client sends.
    pub(crate) fn send_first(&mut self, bytes: Vec<u8>) {
        self.ways.up.hold(bytes);
    }

    /// Has `bytes` go to the client before what the endpoint sends.
    pub(crate) fn send_back_first(&mut self, bytes: Vec<u8>) {
        self.ways.down.hold(bytes);
    }

    /// Copies until both directions have ended.
    pub(crate) async fn run(mut self) -> Result<(), ProxyError> {
        // Not moved out, which would take their room a second time.
        let ways = &mut self.ways;
        let mut client = (&self.client, Watch::new(self.client.tcp()));
        let mut endpoint = (&self.endpoint, Watch::new(self.endpoint.tcp()));
        let mut is_first = true;
        std::future::poll_fn(|cx| {
            let polled = ways.poll(cx, &mut client, &mut endpoint);
            if std::mem::take(&mut is_first) {
                socket::finish_handshake(endpoint.0.tcp());
            }
            polled
        })
        .await
    }
}

// === impl Ways ===

impl Ways {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        (client, client_watch): &mut (&Io, Watch<'_>),
        (endpoint, endpoint_watch): &mut (&Io, Watch<'_>),
    ) -> Poll<Result<(), ProxyError>> {
        let (copying, listener) = (&self.worker.copying, &*self.listener);
        let up = self.up.advance(cx, client, endpoint, self.down.state, copying, &listener.bytes_in);
        let down = self.down.advance(cx, endpoint, client, self.up.state, copying, &listener.bytes_out);
        if let Some(carried) = &self.carried {
            carried.up.set(self.up.carried);
            carried.down.set(self.down.carried);
        }
        match (up, down) {
            (Err(_), _) | (_, Err(_)) => return self.reset([client, endpoint]),
            (Ok(false), Ok(false)) => {}
            (Ok(_), Ok(_)) => self.wait.restart(),
        }
        // Only an error tells of one who is not read: because it has ended, or the endpoint does not take its bytes.
        // What an endpoint said before its reset is read first, however slow the client is.
        if !self.up.reads()
            && let Some(reason) = client_watch.gone(cx)
        {
            self.down.close_write(reason);
        }
        if self.down.state != DirectionState::Open
            && let Some(reason) = endpoint_watch.gone(cx)
        {
            self.up.close_write(reason);
        }
        if self.down.state == DirectionState::Reset && self.up.is_held() {
            return self.reset([client, endpoint]);
        }
        if self.up.is_over() && self.down.is_over() {
            let was_reset = [&self.up, &self.down].iter().any(|way| way.state == DirectionState::Reset);
            return if was_reset { self.reset([client, endpoint]) } else { Poll::Ready(Ok(())) };
        }
        if self.keep_alive_at.take_if(|at| self.deadline.has_come(*at, cx)).is_some() {
            socket::keep_alive(endpoint.tcp());
        }
        if self.wait.is_over(&self.deadline, cx, self.idle) {
            return Poll::Ready(Err(ProxyError::StreamIdle));
        }
        Poll::Pending
    }

    /// One side is gone without an end: the other is to know that it was not one.
    fn reset(&self, sides: [&Io; 2]) -> Poll<Result<(), ProxyError>> {
        if let Some(carried) = &self.carried {
            carried.reset.set(true);
        }
        for side in sides {
            // A side that cannot be told is gone itself.
            let _ = side.tcp().set_zero_linger();
        }
        Poll::Ready(Ok(()))
    }
}

// === impl Direction ===

impl Direction {
    fn new() -> Self {
        Self {
            state: DirectionState::Open,
            held: Held::Nothing,
            carried: 0,
            full_reads: 0,
            copies_only: false,
        }
    }

    fn hold(&mut self, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            let _memory = UsedMemory::new(bytes.len());
            self.held = Held::Bytes { bytes, written: 0, _memory };
        }
    }

    fn is_over(&self) -> bool {
        !matches!(self.state, DirectionState::Open | DirectionState::Ending)
    }

    fn is_held(&self) -> bool {
        !matches!(self.held, Held::Nothing)
    }

    /// Whether it waits for its sender, and is woken by whatever comes.
    fn reads(&self) -> bool {
        self.state == DirectionState::Open && !self.is_held()
    }

    /// The receiver takes no more.
    fn close_write(&mut self, reason: ErrorKind) {
        if matches!(self.state, DirectionState::WriteClosed | DirectionState::Reset) {
            return;
        }
        self.held = Held::Nothing;
        // After an end the system says that the pipe is broken.
        self.state =
            if reason == ErrorKind::BrokenPipe { DirectionState::WriteClosed } else { DirectionState::Reset };
    }

    /// Moves what can be moved now; whether anything was. `other`: the opposite direction. An error: `from` is gone.
    fn advance(
        &mut self,
        cx: &mut Context<'_>,
        from: &Io,
        to: &Io,
        other: DirectionState,
        copying: &Copying,
        count: &Counter,
    ) -> io::Result<bool> {
        let mut moved = false;
        for _ in 0..ROUNDS_MAX {
            let step = match (&mut self.held, self.state) {
                (_, DirectionState::Ended | DirectionState::WriteClosed | DirectionState::Reset) => {
                    return Ok(moved);
                }
                (Held::Bytes { .. } | Held::Pipe(_), _) => self.flush(cx, to, copying),
                (Held::Nothing, DirectionState::Ending) => {
                    if other == DirectionState::Ended {
                        // The relay ends with this poll, and closing the socket sends the end.
                        to.say_end();
                    } else {
                        // A receiver that is gone needs no end.
                        let _ = to.end();
                    }
                    self.state = DirectionState::Ended;
                    return Ok(true);
                }
                (Held::Nothing, DirectionState::Open) => match (from, to) {
                    (Io::Tcp(from), Io::Tcp(_)) if self.full_reads >= FULL_READS_MAX && !self.copies_only => {
                        self.fill_pipe(cx, from, copying)
                    }
                    _ => self.copy(cx, from, to, copying),
                },
            };
            let Poll::Ready(step) = step else { return Ok(moved) };
            match step? {
                CopyStep::Moved(bytes) => {
                    count.add(bytes as u64);
                    self.carried += bytes as u64;
                    moved = true;
                }
                CopyStep::End => self.state = DirectionState::Ending,
                CopyStep::WriteClosed(reason) => self.close_write(reason),
                CopyStep::Again => {}
            }
        }
        cx.waker().wake_by_ref();
        Ok(moved)
    }

    /// Reads into the worker's buffer and writes at once; what is not taken is held.
    fn copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &Io,
        to: &Io,
        copying: &Copying,
    ) -> Poll<io::Result<CopyStep>> {
        let mut buffer = copying.buffer.borrow_mut();
        let mut read = ReadBuf::new(&mut buffer);
        ready!(from.poll_read(cx, &mut read))?;
        let bytes = read.filled();
        if bytes.is_empty() {
            return Poll::Ready(Ok(CopyStep::End));
        }
        self.full_reads = if bytes.len() == BUFFER_BYTES { self.full_reads.saturating_add(1) } else { 0 };
        let written = match (from, to) {
            (Io::Tcp(from), Io::Tcp(to)) if bytes.len() < BUFFER_BYTES && socket::has_ended(from) => {
                socket::poll_write_before_end(to, cx, bytes)
            }
            _ => to.poll_write(cx, bytes),
        };
        let written = match written {
            Poll::Ready(Ok(written)) => written,
            Poll::Ready(Err(error)) => return Poll::Ready(Ok(CopyStep::WriteClosed(error.kind()))),
            Poll::Pending => 0,
        };
        self.hold(bytes[written..].to_vec());
        Poll::Ready(Ok(CopyStep::Moved(written)))
    }

    /// Writes what is held.
    fn flush(&mut self, cx: &mut Context<'_>, to: &Io, copying: &Copying) -> Poll<io::Result<CopyStep>> {
        let (written, done) = match &mut self.held {
            Held::Nothing => return Poll::Ready(Ok(CopyStep::Again)),
            Held::Bytes { bytes, written, .. } => match ready!(to.poll_write(cx, &bytes[*written..])) {
                Ok(more) => {
                    *written += more;
                    (more, *written == bytes.len())
                }
                Err(error) => return Poll::Ready(Ok(CopyStep::WriteClosed(error.kind()))),
            },
            Held::Pipe(pipe) => match ready!(pipe.poll_drain(cx, to.tcp())) {
                Ok(more) => (more, pipe.is_empty()),
                Err(error) => return Poll::Ready(Ok(CopyStep::WriteClosed(error.kind()))),
            },
        };
        if done && let Held::Pipe(pipe) = std::mem::replace(&mut self.held, Held::Nothing) {
            copying.give_back(pipe);
        }
        Poll::Ready(Ok(CopyStep::Moved(written)))
    }

    /// Moves what `from` has into a pipe, which is then held.
    fn fill_pipe(
        &mut self,
        cx: &mut Context<'_>,
        from: &TcpStream,
        copying: &Copying,
    ) -> Poll<io::Result<CopyStep>> {
        loop {
            ready!(from.poll_read_ready(cx))?;
            let Ok(mut pipe) = copying.pipe() else {
                // Out of descriptors, perhaps: copying needs none.
                self.copies_only = true;
                return Poll::Ready(Ok(CopyStep::Again));
            };
            match pipe.fill(from) {
                Ok(0) => {
                    copying.give_back(pipe);
                    return Poll::Ready(Ok(CopyStep::End));
                }
                Ok(moved) => {
                    // What comes in small pieces is cheaper to copy.
                    if moved < BUFFER_BYTES {
                        self.full_reads = 0;
                    }
                    self.held = Held::Pipe(pipe);
                    return Poll::Ready(Ok(CopyStep::Again));
                }
                Err(error) => {
                    copying.give_back(pipe);
                    match error.kind() {
                        ErrorKind::WouldBlock | ErrorKind::Interrupted => {}
                        ErrorKind::InvalidInput => {
                            self.copies_only = true;
                            return Poll::Ready(Ok(CopyStep::Again));
                        }
                        _ => return Poll::Ready(Err(error)),
                    }
                }
            }
        }
    }
}
