//! Reads a response as fast as its service sends it, and hands it out as fast as the client reads.
//!
//! A short response is read by its client alone. After [`READ_AHEAD_DELAY`], a task takes the source over and fills a queue. The client
//! can take every byte of the queue at once, so flushed output is not delayed. If the disk is full, the service waits for the client.

use std::{
    cell::RefCell,
    fmt,
    future::poll_fn,
    io,
    ops::Range,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use gogate_http::memory::{Kind, ReservedVec};
use http_body::{Body, Frame, SizeHint};
use tokio::{sync::Notify, task::AbortHandle};

use super::file::{CHUNK_BYTES, PendingRead, SpoolFile, SpoolSpace, memory_allowance};

const READ_AHEAD_DELAY: Duration = Duration::from_millis(50);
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
    /// Notifies the task that the client has taken [`Queue::unwritten`].
    unwritten_taken: Notify,
}

/// The frames that the client has not taken yet. The first four fields are in the order of the body.
struct Queue {
    in_file: Range<u64>,
    /// The chunk that is being written, or that the disk has refused.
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
            in_file: 0..0,
            unwritten: None,
            tail: ReservedVec::new(Kind::Buffer),
            last: None,
            has_source_ended: false,
            client: None,
        };
        let shared = Rc::new(Shared {
            source: RefCell::new(Some(source)),
            queue: RefCell::new(queue),
            file: SpoolFile::new(space),
            unwritten_taken: Notify::new(),
        });
        let task = tokio::task::spawn_local(Rc::clone(&shared).read_ahead()).abort_handle();
        Self { shared, read: None, bytes_left, task }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> FramePoll {
        let Shared { source, queue, file, unwritten_taken } = &*self.shared;
        let mut queue = queue.borrow_mut();
        queue.client = Some(cx.waker().clone());
        if let Some(source) = &mut *source.borrow_mut() {
            return Pin::new(source).poll_frame(cx);
        }
        let chunk = if !queue.in_file.is_empty() {
            let read =
                ready!(self.read.get_or_insert_with(|| file.read(queue.in_file.clone())).as_mut().poll(cx));
            self.read = None;
            read.inspect(|chunk| queue.in_file.start += chunk.len() as u64)?
        } else if let Some(chunk) = queue.unwritten.take() {
            unwritten_taken.notify_one();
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
        let mut may_write = true;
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
            let Some((offset, chunk)) = self.queue.borrow_mut().begin_write() else { continue };
            if may_write && offset < FILE_BYTES_MAX {
                may_write = self.file.write_at(offset, chunk).await.is_ok();
                let mut queue = self.queue.borrow_mut();
                queue.in_file.end +=
                    queue.unwritten.take_if(|_| may_write).map_or(0, |chunk| chunk.len() as u64);
            }
            while self.queue.borrow().unwritten.is_some() {
                self.unwritten_taken.notified().await;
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

    /// Returns the next chunk for the file and its offset, or `None` if the queue may stay in memory.
    fn begin_write(&mut self) -> Option<(u64, Bytes)> {
        if !self.is_tail_full() {
            return None;
        }
        // The client has caught up, so the space of the file can be used again.
        if self.in_file.is_empty() {
            self.in_file = 0..0;
        }
        Some((self.in_file.end, self.unwritten.insert(self.tail.take().freeze()).clone()))
    }

    fn has_ended(&self) -> bool {
        self.has_source_ended && self.in_file.is_empty() && self.tail.is_empty() && self.last.is_none()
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
