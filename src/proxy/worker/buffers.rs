//! What a worker reads and writes with.
//!
//! Job: one block to read into and one buffer to put small writes together in, for all of a worker's HTTP
//! connections, so that a connection holds memory only for what is on its way. Invariant: no call sees what another
//! one has left there. Neighbours: `reader`, `http2` and `connection` read, `sending` writes.

use std::{
    cell::{Cell, RefCell, RefMut},
    io,
    task::{Context, Poll, ready},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::{BufMut, Bytes, BytesMut};

use crate::proxy::worker::{
    memory::{self, UsedMemory},
    reuse::SharedBuffer,
};

/// So much may be read at once, and so much at least there is room for.
const BLOCK: usize = 128 << 10;
const READ_MIN: usize = 64 << 10;
/// A read of so many bytes is passed on with the block it is in, a smaller one as a copy: it must not hold the block.
const SHARED_MIN: usize = 32 << 10;

/// A connection from which [`Buffers`] can read.
pub(crate) trait ByteSource {
    /// Appends available bytes to `buffer` and returns their number, which is 0 at the end of the stream.
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>>;
}

#[derive(Debug)]
pub(crate) struct Buffers {
    /// Where small writes are put together.
    pub(crate) scratch: SharedBuffer,
    block: SharedBuffer<BytesMut>,
    /// Limits each read, in addition to the limit that the free memory sets.
    read_max: usize,
    pub(crate) date: Date,
}

/// A piece that is counted until it is gone.
struct Counted {
    bytes: Bytes,
    _memory: UsedMemory,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The time as the field Date has it, put together once a second.
#[derive(Debug, Default)]
pub(crate) struct Date {
    second: Cell<u64>,
    text: RefCell<String>,
}

impl Date {
    pub(crate) fn with(&self, write: impl FnOnce(&[u8])) {
        let second = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if self.second.replace(second) != second {
            *self.text.borrow_mut() = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
        }
        write(self.text.borrow().as_bytes());
    }
}

impl Default for Buffers {
    fn default() -> Self {
        Self::with_read_max(BLOCK)
    }
}

impl Buffers {
    pub(crate) fn with_read_max(read_max: usize) -> Self {
        Self {
            scratch: SharedBuffer::default(),
            block: SharedBuffer::default(),
            read_max,
            date: Date::default(),
        }
    }

    /// Reads some of what is there into `read`, which holds nothing any more, and at most `bytes_max`; 0: the other
    /// side has ended.
    pub(crate) fn poll_read(
        &self,
        source: &impl ByteSource,
        cx: &mut Context<'_>,
        read: &mut Bytes,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        // Even empty it would hold the block that it was read with.
        *read = Bytes::new();
        let mut block = self.block();
        let bytes_max = bytes_max.min(self.read_max).min(memory::read_max());
        let taken = ready!(source.poll_read(cx, &mut (&mut *block).limit(bytes_max)))?;
        *read = if taken >= SHARED_MIN { block.split().freeze() } else { Bytes::copy_from_slice(&block) };
        if memory::counted(taken) > 0 {
            let bytes = std::mem::take(read);
            *read = Bytes::from_owner(Counted { bytes, _memory: UsedMemory::new(taken) });
        }
        Poll::Ready(Ok(taken))
    }

    /// The same for somebody who keeps nothing of it.
    pub(crate) fn poll_read_with(
        &self,
        source: &impl ByteSource,
        cx: &mut Context<'_>,
        bytes_max: usize,
        consume: impl FnOnce(&[u8]),
    ) -> Poll<io::Result<usize>> {
        let mut block = self.block();
        let taken = ready!(source.poll_read(cx, &mut (&mut *block).limit(bytes_max)))?;
        consume(&block);
        Poll::Ready(Ok(taken))
    }

    /// The block, empty.
    fn block(&self) -> RefMut<'_, BytesMut> {
        let mut block = self.block.borrow_empty();
        // It is this worker's again once everything that was passed on with it is gone.
        if block.capacity() < READ_MIN && !block.try_reclaim(READ_MIN) {
            *block = BytesMut::with_capacity(BLOCK);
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
    use crate::proxy::net::io::Io;

    #[tokio::test]
    async fn a_connection_that_reads_on_holds_no_block_of_what_it_read_before() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();
        let io = Io::Tcp(tcp);
        let buffers = Buffers::default();
        let (mut read, mut blocks) = (Bytes::new(), Vec::new());
        for _ in 0..4 {
            sender.write_all(&[7; SHARED_MIN]).await.unwrap();
            // All of it is here before it is read.
            while io.tcp().peek(&mut [0; SHARED_MIN]).await.unwrap() < SHARED_MIN {}
            let taken = poll_fn(|cx| buffers.poll_read(&io, cx, &mut read, usize::MAX)).await.unwrap();
            assert_eq!((taken, read.len()), (SHARED_MIN, SHARED_MIN));
            blocks.push(read.as_ptr() as usize);
            let _all_is_taken = read.split_to(SHARED_MIN);
        }
        let (first, last) = (blocks.iter().min().unwrap(), blocks.iter().max().unwrap());
        assert!(last - first < BLOCK, "there is one block: {blocks:x?}");
    }
}
