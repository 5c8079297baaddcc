//! A connection of HTTP/2 as `h2` reads and writes it.
//!
//! Job: [`Gathering`] keeps what is written and sends it when [`Gathering::poll_send`] says so, once after each turn: `h2` flushes
//! after every frame of data. Invariant: at most [`GATHERED_MAX`] bytes and one frame wait here.

use std::{
    cell::{Cell, RefCell},
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::proxy::worker::{
    io::Io,
    memory::{self, UsedMemory},
};

const GATHERED_MAX: usize = 64 << 10;
/// What `h2` takes for a connection without streams.
const CONNECTION_BYTES: usize = 16 << 10;
/// What is read at a turn: other connections of the thread have theirs.
const TURN_BYTES: usize = 32 << 10;
/// Bytes that a connection may send for nothing within [`CREDIT_PERIOD`], and the most that one may have earned.
const CREDIT: u64 = 256 << 10;
const CREDIT_MAX: u64 = 64 << 20;
/// A quiet connection of weeks has sent any number of pings.
const CREDIT_PERIOD: Duration = Duration::from_secs(60);

/// The connection, shared by `h2` and whoever sends what it wrote.
#[derive(Debug, Clone)]
pub(crate) struct Gathering(Rc<Inner>);

#[derive(Debug)]
struct Inner {
    io: Io,
    /// Was read before `h2` did.
    first: RefCell<Bytes>,
    gathered: RefCell<Gathered>,
    gathered_max: usize,
    /// The first bytes were those of a response of HTTP/1; none: there were no bytes yet.
    speaks_http1: Cell<Option<bool>>,
    /// Bytes read since the last [`Gathering::poll_send`].
    read: Cell<usize>,
    has_moved: Cell<bool>,
    /// How many more may be read before the connection counts as flooded.
    credit: Cell<u64>,
    /// When it last got some for nothing.
    credited: Cell<Instant>,
    _memory: UsedMemory,
    /// Bytes of bodies that somebody took.
    uploaded: Cell<u64>,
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
    pub(crate) fn new(io: Io, first: Bytes) -> Self {
        Self(Rc::new(Inner {
            io,
            first: RefCell::new(first),
            gathered: RefCell::default(),
            gathered_max: GATHERED_MAX.min(memory::waiting_max() as usize),
            speaks_http1: Cell::new(None),
            read: Cell::new(0),
            has_moved: Cell::new(false),
            credit: Cell::new(CREDIT),
            credited: Cell::new(Instant::now()),
            _memory: UsedMemory::new(CONNECTION_BYTES),
            uploaded: Cell::new(0),
        }))
    }

    pub(crate) fn io(&self) -> &Io {
        &self.0.io
    }

    /// Whether the other side responds in HTTP/1.
    pub(crate) fn speaks_http1(&self) -> bool {
        self.0.speaks_http1.get() == Some(true)
    }

    /// So many bytes were good for something; the other side may send some more that are not.
    pub(crate) fn credit(&self, bytes: u64) {
        self.0.credit.set((self.0.credit.get() + 2 * bytes).min(CREDIT_MAX));
    }

    /// So many bytes of a body were taken.
    pub(crate) fn count_upload(&self, bytes: usize) {
        self.0.uploaded.set(self.0.uploaded.get() + bytes as u64);
    }

    /// How much of the other side's bodies was taken.
    pub(crate) fn uploaded(&self) -> u64 {
        self.0.uploaded.get()
    }

    /// Whether the other side has lately sent far more than its requests and bodies explain.
    pub(crate) fn is_flooded(&self, now: Instant) -> bool {
        let Inner { credit, credited, .. } = &*self.0;
        if credit.get() == 0 && now.saturating_duration_since(credited.get()) >= CREDIT_PERIOD {
            credit.set(CREDIT);
            credited.set(now);
        }
        credit.get() == 0
    }

    /// Whether the other side took anything since the last call.
    pub(crate) fn has_moved(&self) -> bool {
        self.0.has_moved.take()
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
            self.0.has_moved.set(true);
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
        let mut first = self.0.first.borrow_mut();
        if !first.is_empty() {
            let length = first.len().min(buffer.remaining());
            buffer.put_slice(&first.split_to(length));
            return Poll::Ready(Ok(()));
        }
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
        self.0.credit.set(self.0.credit.get().saturating_sub(read as u64));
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

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    #[tokio::test]
    async fn what_asks_for_nothing_is_a_flood_by_its_rate_not_by_its_total() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut wire = Gathering::new(Io::Tcp(listener.accept().await.unwrap().0), Bytes::new());
        let start = Instant::now();
        for (periods, is_flooded) in [(1, false), (2, false), (3, false), (3, true)] {
            for _ in 0..CREDIT / 4096 {
                client.write_all(&[0; 4096]).await.unwrap();
                wire.read_exact(&mut [0; 4096]).await.unwrap();
                std::future::poll_fn(|cx| wire.poll_send(cx)).await.unwrap();
            }
            assert_eq!(wire.is_flooded(start + CREDIT_PERIOD * periods), is_flooded, "{periods}");
        }
    }
}
