//! The read and write buffers that all HTTP connections of a worker share, so that a connection holds memory
//! only for data in transit.
//!
//! The buffers are always borrowed empty, so no connection sees another connection's bytes.

use std::{
    cell::{Cell, RefCell, RefMut},
    io,
    task::{Context, Poll, ready},
    time::{Duration, UNIX_EPOCH},
};

use bytes::{BufMut, Bytes, BytesMut};
use gogate_telemetry::clock::wall_clock;

use crate::{
    memory::{
        Kind, Reservation,
        pressure::{self, Relief},
        reserve_chunk,
    },
    worker::reuse::SharedBuffer,
};

/// The size of the shared read buffer, and so the maximum size of one read.
const READ_BUFFER_BYTES: usize = 128 << 10;
const READ_BUFFER_FREE_BYTES_MIN: usize = 64 << 10;
/// Reads of at least this size are passed on without copying. Smaller reads are copied, so that they do not
/// keep the whole buffer alive. Under memory pressure, all reads are copied.
const ZERO_COPY_BYTES_MIN: usize = 32 << 10;

/// A connection from which [`Buffers`] can read.
pub trait ByteSource {
    /// Appends available bytes to `buffer` and returns their number, which is 0 at the end of the stream.
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>>;
}

/// The buffers that all HTTP connections of a worker use in turn.
#[derive(Debug)]
pub struct Buffers {
    /// A buffer for joining small writes.
    pub scratch: SharedBuffer,
    block: SharedBuffer<BytesMut>,
    /// Maximum number of bytes per read. Memory pressure can lower the read size further.
    read_max: usize,
    /// The current value of the `Date` header.
    pub date: DateHeaderCache,
}

/// Caches the value of the Date header, which is formatted at most once per second.
#[derive(Debug, Default)]
pub struct DateHeaderCache {
    second: Cell<u64>,
    text: RefCell<String>,
}

impl DateHeaderCache {
    /// Calls `write` with the current date, which is formatted at most once a second.
    pub fn with_header_value(&self, write: impl FnOnce(&[u8])) {
        let second = wall_clock().as_secs();
        if self.second.replace(second) != second {
            *self.text.borrow_mut() = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
        }
        write(self.text.borrow().as_bytes());
    }
}

impl Default for Buffers {
    fn default() -> Self {
        Self::with_read_max(READ_BUFFER_BYTES)
    }
}

impl Buffers {
    /// Creates buffers that read at most `read_max` bytes at a time.
    pub fn with_read_max(read_max: usize) -> Self {
        Self {
            scratch: SharedBuffer::default(),
            block: SharedBuffer::default(),
            read_max,
            date: DateHeaderCache::default(),
        }
    }

    /// Replaces `read` with up to `bytes_max` newly read bytes, and returns their number. Returns 0 at EOF.
    pub fn poll_read(
        &self,
        source: &impl ByteSource,
        cx: &mut Context<'_>,
        read: &mut Bytes,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        // Drop the previous chunk, because even an empty `Bytes` slice keeps the underlying allocation alive.
        *read = Bytes::new();
        let mut block = self.borrow_read_buffer();
        let bytes_max = bytes_max.min(self.read_max).min(pressure::read_bytes_max());
        let taken = ready!(source.poll_read(cx, &mut (&mut *block).limit(bytes_max)))?;
        *read = if taken >= ZERO_COPY_BYTES_MIN && !Relief::Shrink.is_needed() {
            let chunk = block.split().freeze();
            // The chunk also retains the rest of the buffer if that is too small for another read.
            let abandoned = if block.capacity() < READ_BUFFER_FREE_BYTES_MIN { block.capacity() } else { 0 };
            Reservation::new(Kind::Bodies, taken + abandoned).attach_to(chunk)
        } else {
            reserve_chunk(Bytes::copy_from_slice(&block))
        };
        Poll::Ready(Ok(taken))
    }

    /// Reads into the shared buffer and lends the bytes to `consume`, without copying.
    pub fn poll_read_with(
        &self,
        source: &impl ByteSource,
        cx: &mut Context<'_>,
        bytes_max: usize,
        consume: impl FnOnce(&[u8]),
    ) -> Poll<io::Result<usize>> {
        let mut block = self.borrow_read_buffer();
        let taken = ready!(source.poll_read(cx, &mut (&mut *block).limit(bytes_max)))?;
        consume(&block);
        Poll::Ready(Ok(taken))
    }

    fn borrow_read_buffer(&self) -> RefMut<'_, BytesMut> {
        let mut block = self.block.borrow_empty();
        // If the read buffer has too little capacity left, reuse its allocation. Allocate a new buffer if
        // earlier chunks still reference the old one.
        if block.capacity() < READ_BUFFER_FREE_BYTES_MIN && !block.try_reclaim(READ_BUFFER_FREE_BYTES_MIN) {
            *block = BytesMut::with_capacity(READ_BUFFER_BYTES);
        }
        block
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::{
        io::AsyncWriteExt,
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::net::io::Io;

    #[tokio::test]
    async fn consecutive_reads_reuse_one_allocation() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();
        let io = Io::Tcp(tcp);
        let buffers = Buffers::default();
        let (mut read, mut blocks) = (Bytes::new(), Vec::new());
        for _ in 0..4 {
            sender.write_all(&[7; ZERO_COPY_BYTES_MIN]).await.unwrap();
            // Wait until all bytes have arrived, so that one read returns them.
            while io.tcp().peek(&mut [0; ZERO_COPY_BYTES_MIN]).await.unwrap() < ZERO_COPY_BYTES_MIN {}
            let taken = poll_fn(|cx| buffers.poll_read(&io, cx, &mut read, usize::MAX)).await.unwrap();
            assert_eq!((taken, read.len()), (ZERO_COPY_BYTES_MIN, ZERO_COPY_BYTES_MIN));
            blocks.push(read.as_ptr() as usize);
            let _all_is_taken = read.split_to(ZERO_COPY_BYTES_MIN);
        }
        let (first, last) = (blocks.iter().min().unwrap(), blocks.iter().max().unwrap());
        assert!(last - first < READ_BUFFER_BYTES, "there is one block: {blocks:x?}");
    }
}
