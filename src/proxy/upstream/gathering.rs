//! A connection of HTTP/2 to an endpoint, as `h2` reads and writes it.
//!
//! Job: [`Gathering`] keeps what is written and sends it when [`Gathering::poll_send`] says so, once after each turn: `h2` flushes
//! after every frame of data. Invariant: at most [`GATHERED_MAX`] bytes and one frame wait here.

use std::{
    cell::{Cell, RefCell},
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::proxy::{
    net::io::Io,
    worker::{
        buffers::ByteSource,
        memory::{self, UsedMemory},
    },
};

const GATHERED_MAX: usize = 64 << 10;
/// What `h2` takes for a connection without streams.
const CONNECTION_BYTES: usize = 16 << 10;
/// What is read at a turn: other connections of the thread have theirs.
const TURN_BYTES: usize = 32 << 10;

/// The connection, shared by `h2` and whoever sends what it wrote.
#[derive(Debug, Clone)]
pub(crate) struct Gathering(Rc<Inner>);

#[derive(Debug)]
struct Inner {
    io: Io,
    gathered: RefCell<Gathered>,
    gathered_max: usize,
    /// The first bytes were those of a response of HTTP/1; none: there were no bytes yet.
    speaks_http1: Cell<Option<bool>>,
    /// Bytes read since the last [`Gathering::poll_send`].
    read: Cell<usize>,
    _memory: UsedMemory,
}

#[derive(Debug, Default)]
struct Gathered {
    bytes: Vec<u8>,
    sent: usize,
    /// What they take while the other side does not.
    memory: Option<UsedMemory>,
}

// === impl Gathering ===

impl Gathering {
    pub(crate) fn new(io: Io) -> Self {
        Self(Rc::new(Inner {
            io,
            gathered: RefCell::default(),
            gathered_max: GATHERED_MAX.min(memory::waiting_max() as usize),
            speaks_http1: Cell::new(None),
            read: Cell::new(0),
            _memory: UsedMemory::new(CONNECTION_BYTES),
        }))
    }

    /// Whether the other side responds in HTTP/1.
    pub(crate) fn speaks_http1(&self) -> bool {
        self.0.speaks_http1.get() == Some(true)
    }

    /// Sends what was gathered, which ends a turn.
    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.read.set(0);
        let mut gathered = self.0.gathered.borrow_mut();
        while gathered.sent < gathered.bytes.len() {
            let Poll::Ready(sent) = self.0.io.poll_write(cx, &gathered.bytes[gathered.sent..]) else {
                // Encrypted, they are there twice.
                let bytes = 2 * gathered.bytes.len();
                gathered.memory.get_or_insert_with(|| UsedMemory::new(bytes));
                return Poll::Pending;
            };
            gathered.sent += sent?;
        }
        // An idle connection holds no buffer.
        *gathered = Gathered::default();
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Gathering {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.read.get() >= TURN_BYTES {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = ready!(self.0.io.poll_read(cx, buffer))?;
        if self.0.speaks_http1.get().is_none() {
            self.0.speaks_http1.set(Some(buffer.filled()[before..].starts_with(b"HTTP/1.")));
        }
        self.0.read.set(self.0.read.get() + read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Gathering {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.0.gathered.borrow().bytes.len() >= self.0.gathered_max {
            ready!(self.poll_send(cx))?;
        }
        self.0.gathered.borrow_mut().bytes.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    /// Later, with what else this turn writes.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Poll::Ready(self.0.io.end())
    }
}
