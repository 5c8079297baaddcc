//! Streams a range of an open file without waiting for the disk.
//!
//! A worker reads with `RWF_NOWAIT`, and repeats the read on another thread if the data is not in the page
//! cache. `sendfile` has no such flag, so it is used only for ranges that another thread has just loaded.

use std::{
    fmt,
    fs::File,
    io::{self, ErrorKind, IoSliceMut, Write},
    ops::Range,
    os::unix::fs::FileExt,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use rustix::{
    fs::{MemfdFlags, memfd_create, sendfile},
    io::{ReadWriteFlags, preadv2},
};
use tokio::net::TcpStream;

use crate::{
    memory::{Kind, Reservation, pressure, reserve_chunk},
    net::{page_pipe::PagePipe, socket},
    worker::{descriptors::UsedDescriptors, disk::DiskQueue},
};

const CHUNK_BYTES_MAX: usize = 128 << 10;

/// The bytes that a download reserves while `sendfile` waits for a slow client. They stand for the data in the kernel's
/// queue, because the node frees memory only by closing connections that have reserved buffers.
const UNSENT_BYTES: usize = 8 << 10;

/// The size of the range that is loaded into the page cache ahead of `sendfile`.
const PREFETCH_BYTES: u64 = 2 << 20;

/// How long a loaded range is assumed to stay in the page cache.
const PREFETCH_VALIDITY: Duration = Duration::from_secs(2);

/// A file in memory never has to be loaded.
const IN_MEMORY_VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A file that concurrent responses share.
#[derive(Debug)]
pub struct OpenFile {
    file: Option<File>,
    /// The first pages of a file in memory.
    first_pages: Option<PagePipe>,
    disk: DiskQueue,
    /// The start of the file, or `None` if its file system may block even for cached data.
    prefetched: Option<PrefetchedRange>,
    /// The mutex is never locked. It only allows the guard to be shared between threads.
    _descriptor: Mutex<UsedDescriptors>,
    /// Accounts for the content of a file in memory.
    memory: Option<Box<dyn fmt::Debug + Send + Sync>>,
}

#[derive(Debug, Clone, Copy)]
struct PrefetchedRange {
    end: u64,
    valid_until: Instant,
}

/// The unsent range of a file.
pub struct FileBody {
    source: Arc<OpenFile>,
    range: Range<u64>,
    prefetched: Option<PrefetchedRange>,
    pending_read: Option<(BoxFuture<'static, io::Result<Vec<u8>>>, Reservation)>,
}

impl OpenFile {
    /// Reads from `file`, and therefore blocks. With `loads_start`, the start of the file is loaded into the page cache now,
    /// which saves the first response a wait for another thread.
    pub fn new(file: File, disk: DiskQueue, loads_start: bool) -> Self {
        let read_first_byte = || file.read_at(&mut [0], 0).and_then(|_| read_cached(&file, &mut [0], 0));
        let end = if loads_start { PREFETCH_BYTES } else { 0 };
        let prefetched = read_first_byte().and_then(|_| prefetch(&file, 0..end)).ok();
        Self {
            file: Some(file),
            first_pages: None,
            disk,
            prefetched,
            _descriptor: Mutex::new(UsedDescriptors::new(1)),
            memory: None,
        }
    }

    /// Copies `content` into an anonymous file in memory. `reservation` is dropped together with the file.
    pub fn in_memory(
        content: &[u8],
        reservation: impl fmt::Debug + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let mut file = File::from(memfd_create("gogate-body", MemfdFlags::CLOEXEC)?);
        file.write_all(content)?;
        Ok(Self {
            first_pages: PagePipe::new(&file),
            file: Some(file),
            disk: DiskQueue::default(),
            prefetched: Some(PrefetchedRange {
                end: u64::MAX,
                valid_until: Instant::now() + IN_MEMORY_VALIDITY,
            }),
            _descriptor: Mutex::new(UsedDescriptors::new(1)),
            memory: Some(Box::new(reservation)),
        })
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("the file is taken only on drop")
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        // A file in memory is closed here, because that does not block.
        if let Some(file) = self.file.take().filter(|_| self.memory.is_none()) {
            self.disk.close(file);
        }
    }
}

fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    Ok(preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)?)
}

/// Loads a range into the page cache. Sending it to `/dev/null` waits for the disk, but copies nothing.
fn prefetch(file: &File, Range { mut start, end }: Range<u64>) -> io::Result<PrefetchedRange> {
    let sink = File::options().write(true).open("/dev/null")?;
    while start < end {
        let count = (end - start) as usize;
        if sendfile(&sink, file, Some(&mut start), count)? == 0 {
            break;
        }
    }
    Ok(PrefetchedRange { end, valid_until: Instant::now() + PREFETCH_VALIDITY })
}

impl FileBody {
    /// Creates a body for the bytes in `range`.
    pub fn new(source: Arc<OpenFile>, range: Range<u64>) -> Self {
        Self { prefetched: source.prefetched, source, range, pending_read: None }
    }

    /// Returns the number of bytes that have not been sent.
    pub fn bytes_left(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Reads the next chunk. Fails if the file has been truncated.
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if self.range.is_empty() {
            return Poll::Ready(None);
        }
        let chunk = ready!(self.poll_read(cx))?;
        self.range.start += chunk.len() as u64;
        Poll::Ready(Some(Ok(reserve_chunk(chunk))))
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        loop {
            if let Some((pending, _)) = &mut self.pending_read {
                let read = ready!(pending.as_mut().poll(cx));
                self.pending_read = None;
                return Poll::Ready(read);
            }
            let size = self.bytes_left().min(CHUNK_BYTES_MAX.min(pressure::read_bytes_max()) as u64) as usize;
            let (mut chunk, offset) = (vec![0; size], self.range.start);
            if let Ok(read @ 1..) = read_cached(self.source.file(), &mut chunk, offset) {
                chunk.truncate(read);
                return Poll::Ready(Ok(chunk));
            }
            let source = Arc::clone(&self.source);
            let read = move || source.file().read_exact_at(&mut chunk, offset).map(|()| chunk);
            self.pending_read =
                Some((Box::pin(self.source.disk.clone().run(read)), Reservation::new(Kind::Bodies, size)));
        }
    }

    /// Returns whether the body may be sent with `sendfile`, which requires that its pages can be prefetched.
    pub fn supports_sendfile(&self) -> bool {
        self.prefetched.is_some()
    }

    /// Sends the next bytes with `sendfile`, and returns their number.
    pub async fn send_to(&mut self, tcp: &TcpStream) -> io::Result<usize> {
        loop {
            if tcp.writable().now_or_never().transpose()?.is_none() {
                let _unsent = Reservation::new(Kind::Bodies, UNSENT_BYTES);
                tcp.writable().await?;
            }
            let count = (self.prefetched_end().await?.min(self.range.end) - self.range.start) as usize;
            match self.try_send(tcp, count) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                sent => return sent,
            }
        }
    }

    fn try_send(&mut self, tcp: &TcpStream, count: usize) -> io::Result<usize> {
        let first_pages = self.source.first_pages.as_ref().filter(|_| self.range.start == 0);
        match first_pages.and_then(|pages| pages.try_send(tcp, count)) {
            Some(sent) => sent.inspect(|sent| self.range.start += *sent as u64),
            None => socket::try_sendfile(tcp, self.source.file(), &mut self.range.start, count),
        }
    }

    /// Returns the offset up to which the next bytes are in the page cache, and loads them if necessary.
    async fn prefetched_end(&mut self) -> io::Result<u64> {
        let Range { start, end } = self.range;
        if let Some(range) =
            self.prefetched.filter(|range| start < range.end && Instant::now() < range.valid_until)
        {
            return Ok(range.end);
        }
        let source = Arc::clone(&self.source);
        let load = move || prefetch(source.file(), start..end.min(start + PREFETCH_BYTES));
        let range = Box::pin(self.source.disk.clone().run(load)).await?;
        Ok(self.prefetched.insert(range).end)
    }
}

impl fmt::Debug for FileBody {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("FileBody").field("range", &self.range).finish_non_exhaustive()
    }
}
