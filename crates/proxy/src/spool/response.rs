//! Reads a response as fast as its service sends it, and hands it out as fast as the client reads.
//!
//! A short response is read by its client alone. After [`READ_AHEAD_DELAY`], a task takes the source over and fills a queue. The client
//! can take every byte of the queue at once, so flushed output is not delayed. If the disk is full, the service waits for the client.

use std::{
    cell::RefCell,
    fmt,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use gogate_http::memory::{Kind, ReservedVec};
use http_body::{Body, Frame, SizeHint};
use tokio::{
    sync::Notify,
    task::AbortHandle,
    time::{Instant, timeout_at},
};

use super::{
    file::{CHUNK_BYTES, Direction, PendingRead, SpoolFile, SpoolSpace, memory_allowance},
    ring::FileRing,
};

const READ_AHEAD_DELAY: Duration = Duration::from_millis(50);
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the file of one response.
const FILE_BYTES_MAX: u64 = 1 << 30;

type FramePoll = Poll<Option<io::Result<Frame<Bytes>>>>;

pub(crate) struct SpooledResponse<B> {
    shared: Rc<Shared<B>>,
    read: Option<PendingRead>,
    bytes_left: Option<u64>,
    task: AbortHandle,
}

struct Shared<B> {
    /// The service's body, until the task takes it.
    source: RefCell<Option<B>>,
    queue: RefCell<Queue>,
    file: SpoolFile,
    /// Notifies the task that the client has taken [`Queue::unwritten`] or a chunk of the file.
    chunk_taken: Notify,
}

/// The frames that the client has not taken yet. The first four fields are in the order of the body.
struct Queue {
    in_file: FileRing,
    /// The chunk that is being written, or that waits for space in the file.
    unwritten: Option<Bytes>,
    tail: ReservedVec,
    /// The trailers, or the error that has ended the body.
    last: Option<io::Result<Frame<Bytes>>>,
    has_source_ended: bool,
    client: Option<Waker>,
}

impl<B: Body<Data = Bytes, Error = io::Error> + Unpin + 'static> SpooledResponse<B> {
    pub(crate) fn new(source: B, bytes_left: Option<u64>, space: &Arc<SpoolSpace>) -> Self {
        let queue = Queue {
            in_file: FileRing::new(FILE_BYTES_MAX),
            unwritten: None,
            tail: ReservedVec::new(Kind::Buffer),
            last: None,
            has_source_ended: false,
            client: None,
        };
        let shared = Rc::new(Shared {
            source: RefCell::new(Some(source)),
            queue: RefCell::new(queue),
            file: SpoolFile::new(space, Direction::Response),
            chunk_taken: Notify::new(),
        });
        let task = tokio::task::spawn_local(Rc::clone(&shared).read_ahead()).abort_handle();
        Self { shared, read: None, bytes_left, task }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> FramePoll {
        let Shared { source, queue, file, chunk_taken } = &*self.shared;
        let mut queue = queue.borrow_mut();
        queue.client = Some(cx.waker().clone());
        if let Some(source) = &mut *source.borrow_mut() {
            return Pin::new(source).poll_frame(cx);
        }
        let chunk = if !queue.in_file.unread().is_empty() {
            let read =
                ready!(self.read.get_or_insert_with(|| file.read(queue.in_file.unread())).as_mut().poll(cx));
            self.read = None;
            chunk_taken.notify_one();
            read.inspect(|chunk| queue.in_file.mark_read(chunk.len() as u64))?
        } else if let Some(chunk) = queue.unwritten.take() {
            chunk_taken.notify_one();
            chunk
        } else if !queue.tail.is_empty() {
            queue.tail.take().freeze()
        } else if queue.has_source_ended {
            return Poll::Ready(queue.last.take());
        } else {
            return Poll::Pending;
        };
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

impl<B: Body<Data = Bytes, Error = io::Error> + Unpin> Shared<B> {
    async fn read_ahead(self: Rc<Self>) {
        tokio::time::sleep(READ_AHEAD_DELAY).await;
        let Some(mut source) = self.source.take() else { return };
        let mut retry_at = None;
        loop {
            let frame = poll_fn(|cx| Pin::new(&mut source).poll_frame(cx)).await;
            self.queue.borrow_mut().push(frame, source.is_end_stream());
            if self.queue.borrow().has_source_ended {
                return;
            }
            // Let the client run first, because a fast client makes the write unnecessary.
            if self.queue.borrow().is_tail_full() {
                tokio::task::yield_now().await;
            }
            let Some(chunk) = self.queue.borrow_mut().begin_write() else { continue };
            self.store(chunk, &mut retry_at).await;
        }
    }

    /// Returns when the unwritten `chunk` is in the file, or the client has taken it. `retry_at` is the time at which the file
    /// may try to grow again after the disk was full.
    async fn store(&self, chunk: Bytes, retry_at: &mut Option<Instant>) {
        let bytes = chunk.len() as u64;
        while self.queue.borrow().unwritten.is_some() {
            let Some(offset) = self.queue.borrow().in_file.free_offset(bytes) else {
                match *retry_at {
                    Some(time) if time <= Instant::now() => {
                        *retry_at = None;
                        self.queue.borrow_mut().in_file.limit_to(FILE_BYTES_MAX);
                    }
                    Some(time) => drop(timeout_at(time, self.chunk_taken.notified()).await),
                    None => self.chunk_taken.notified().await,
                }
                continue;
            };
            let result = self.file.write_at(offset, chunk.clone()).await;
            let mut queue = self.queue.borrow_mut();
            match result {
                Ok(()) => {
                    if queue.unwritten.take().is_some() {
                        queue.in_file.mark_written(offset, bytes);
                    }
                }
                Err(error) => {
                    let is_full = error.kind() == io::ErrorKind::StorageFull;
                    queue.in_file.limit_to(if is_full { offset } else { 0 });
                    *retry_at = is_full.then(|| Instant::now() + FULL_DISK_RETRY_INTERVAL);
                }
            }
        }
    }
}

impl Queue {
    fn push(&mut self, frame: Option<io::Result<Frame<Bytes>>>, is_last: bool) {
        match frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            Some(data) => {
                self.tail.extend_from_slice(data);
                self.has_source_ended = is_last;
            }
            None => (self.last, self.has_source_ended) = (frame, true),
        }
        self.client.take().into_iter().for_each(Waker::wake);
    }

    fn is_tail_full(&self) -> bool {
        self.tail.len() > memory_allowance(CHUNK_BYTES)
    }

    /// Returns the next chunk for the file, or `None` if the queue may stay in memory.
    fn begin_write(&mut self) -> Option<Bytes> {
        self.is_tail_full().then(|| self.unwritten.insert(self.tail.take().freeze()).clone())
    }

    fn has_ended(&self) -> bool {
        self.has_source_ended
            && self.in_file.unread().is_empty()
            && self.tail.is_empty()
            && self.last.is_none()
    }
}

impl<B: Body<Data = Bytes, Error = io::Error> + Unpin + 'static> Body for SpooledResponse<B> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        self.poll_next(cx).map_ok(|frame| {
            let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
            self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(bytes));
            frame
        })
    }

    fn is_end_stream(&self) -> bool {
        self.shared
            .source
            .borrow()
            .as_ref()
            .map_or_else(|| self.shared.queue.borrow().has_ended(), B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.bytes_left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl<B> Drop for SpooledResponse<B> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<B> fmt::Debug for SpooledResponse<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpooledResponse").field("bytes_left", &self.bytes_left).finish_non_exhaustive()
    }
}
