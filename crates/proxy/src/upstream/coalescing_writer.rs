//! The I/O adapter between `h2` and an endpoint connection.
//!
//! `h2` flushes after every DATA frame, so [`CoalescingWriter`] buffers the writes until [`CoalescingWriter::poll_flush_buffered`] is
//! called, once per poll. The buffer holds at most [`BUFFERED_BYTES_MAX`] bytes plus one frame.

use std::{
    cell::{Cell, RefCell},
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use gogate_http::{
    memory::{Kind, Reservation, pressure},
    net::io::Io,
    worker::buffers::ByteSource,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// The estimated memory that `h2` uses for an idle connection.
const CONNECTION_MEMORY_BYTES: usize = 32 << 10;
/// Maximum number of bytes to read before yielding to the thread's other connections.
const READ_BYTES_PER_POLL: usize = 32 << 10;

/// A connection that buffers writes, shared by `h2` and the task that flushes it.
#[derive(Debug, Clone)]
pub(crate) struct CoalescingWriter(Rc<SharedWriterState>);

#[derive(Debug)]
struct SharedWriterState {
    io: Io,
    buffered: RefCell<WriteBuffer>,
    buffered_max: usize,
    /// Whether the endpoint's first bytes were an HTTP/1 response. `None` before the first read.
    speaks_http1: Cell<Option<bool>>,
    /// Bytes read since the last [`CoalescingWriter::poll_flush_buffered`].
    read: Cell<usize>,
    /// Bytes read since the last [`CoalescingWriter::take_read_bytes`].
    unreported_read: Cell<usize>,
    _memory: Reservation,
}

#[derive(Debug, Default)]
struct WriteBuffer {
    bytes: Vec<u8>,
    sent: usize,
    /// Counts the buffer against the memory limit while the socket is blocked.
    memory: Option<Reservation>,
}

impl CoalescingWriter {
    pub(crate) fn new(io: Io) -> Self {
        Self(Rc::new(SharedWriterState {
            io,
            buffered: RefCell::default(),
            buffered_max: BUFFERED_BYTES_MAX.min(pressure::output_buffer_bytes_max() as usize),
            speaks_http1: Cell::new(None),
            read: Cell::new(0),
            unreported_read: Cell::new(0),
            _memory: Reservation::new(Kind::Connections, CONNECTION_MEMORY_BYTES),
        }))
    }

    /// Returns whether the endpoint responded with HTTP/1.
    pub(crate) fn speaks_http1(&self) -> bool {
        self.0.speaks_http1.get() == Some(true)
    }

    /// Returns the number of bytes read since the previous call.
    pub(crate) fn take_read_bytes(&self) -> usize {
        self.0.unreported_read.take()
    }

    /// Returns whether written bytes wait for [`Self::poll_flush_buffered`].
    pub(crate) fn has_buffered_bytes(&self) -> bool {
        !self.0.buffered.borrow().bytes.is_empty()
    }

    /// Writes the buffered bytes to the socket, and resets the count for [`READ_BYTES_PER_POLL`].
    pub(crate) fn poll_flush_buffered(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.read.set(0);
        let mut buffered = self.0.buffered.borrow_mut();
        while buffered.sent < buffered.bytes.len() {
            let Poll::Ready(sent) = self.0.io.poll_write(cx, &buffered.bytes[buffered.sent..]) else {
                let bytes = buffered.bytes.capacity();
                buffered.memory = Some(Reservation::new(Kind::Bodies, bytes));
                return Poll::Pending;
            };
            buffered.sent += sent?;
        }
        // Free the flushed buffer, so that an idle connection does not keep its memory.
        *buffered = WriteBuffer::default();
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for CoalescingWriter {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.read.get() >= READ_BYTES_PER_POLL {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = ready!(self.0.io.poll_read(cx, buffer))?;
        if self.0.speaks_http1.get().is_none() {
            self.0.speaks_http1.set(Some(buffer.filled()[before..].starts_with(b"HTTP/1.")));
        }
        self.0.read.set(self.0.read.get() + read);
        self.0.unreported_read.set(self.0.unreported_read.get() + read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CoalescingWriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.0.buffered.borrow().bytes.len() >= self.0.buffered_max {
            ready!(self.poll_flush_buffered(cx))?;
        }
        self.0.buffered.borrow_mut().bytes.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    /// Does nothing, because `poll_flush_buffered` flushes all writes together.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush_buffered(cx))?;
        Poll::Ready(self.0.io.end())
    }
}
