//! Collects a whole request body, and sends it to each endpoint that is tried.

use std::{
    cell::{Cell, RefCell},
    fmt, io,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use gogate_http::{
    memory::{Kind, ReservedVec, pressure},
    worker::error::ProxyError,
};
use http_body::Frame;

use super::file::{CHUNK_BYTES, Direction, PendingRead, SpoolFile, SpoolSpace, memory_allowance};
use crate::upstream::body::{RequestBody, StreamingBody};

/// A body of at most this size stays in memory, unless memory is scarce.
const IN_MEMORY_BYTES_MAX: usize = 1 << 20;

/// A request body that is arriving.
pub(crate) struct RequestSpool {
    file: SpoolFile,
    file_bytes: u64,
    /// The bytes that follow those in the file.
    tail: ReservedVec,
    /// Whether the rest must fit into memory, because the disk is full or failing.
    has_disk_failed: bool,
}

/// A complete request body that begins on disk.
struct SpooledRequest<F> {
    file: SpoolFile,
    file_bytes: u64,
    tail: Bytes,
    sent_bytes: Cell<u64>,
    read: RefCell<Option<PendingRead>>,
    on_read: F,
}

impl RequestSpool {
    /// Fails at once if a body of the announced `length` cannot be stored, so that the client does not upload it in vain.
    pub(crate) async fn new(space: &Arc<SpoolSpace>, length: Option<u64>) -> Result<Self, ProxyError> {
        let file = SpoolFile::new(space, Direction::Request);
        if let Some(length) = length.filter(|length| *length > pressure::share_of(Kind::Buffer) as u64) {
            file.check_capacity(length).await.map_err(|_| ProxyError::SpoolFull)?;
        }
        Ok(Self { file, file_bytes: 0, tail: ReservedVec::new(Kind::Buffer), has_disk_failed: false })
    }

    pub(crate) fn length(&self) -> u64 {
        self.file_bytes + self.tail.len() as u64
    }

    pub(crate) async fn append(&mut self, data: Bytes) -> Result<(), ProxyError> {
        if self.has_disk_failed {
            return self.append_in_memory(&data);
        }
        self.tail.extend_from_slice(&data);
        drop(data);
        if self.tail.len()
            <= memory_allowance(if self.file_bytes == 0 { IN_MEMORY_BYTES_MAX } else { CHUNK_BYTES })
        {
            return Ok(());
        }
        let chunk = self.tail.take().freeze();
        if self.file.write_at(self.file_bytes, chunk.clone()).await.is_err() {
            self.has_disk_failed = true;
            return self.append_in_memory(&chunk);
        }
        self.file_bytes += chunk.len() as u64;
        Ok(())
    }

    fn append_in_memory(&mut self, data: &[u8]) -> Result<(), ProxyError> {
        if self.tail.try_extend_from_slice(data) { Ok(()) } else { Err(ProxyError::SpoolFull) }
    }

    /// Returns the complete body, which reports the result of each read from the disk to `on_read`.
    pub(crate) fn finish(self, on_read: impl Fn(Result<(), ProxyError>) + 'static) -> RequestBody {
        let (file, file_bytes, tail) = (self.file, self.file_bytes, self.tail.on_standby().freeze());
        if file_bytes == 0 {
            return RequestBody::from_buffered(tail);
        }
        RequestBody::StreamingBody(Rc::new(SpooledRequest {
            file,
            file_bytes,
            tail,
            sent_bytes: Cell::new(0),
            read: RefCell::new(None),
            on_read,
        }))
    }
}

impl<F: Fn(Result<(), ProxyError>)> StreamingBody for SpooledRequest<F> {
    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let unsent = self.sent_bytes.get()..self.file_bytes;
        let chunk = if self.has_ended() {
            return Poll::Ready(None);
        } else if unsent.is_empty() {
            self.tail.clone()
        } else {
            let read = ready!(
                self.read.borrow_mut().get_or_insert_with(|| self.file.read(unsent)).as_mut().poll(cx)
            );
            self.read.take();
            (self.on_read)(if read.is_ok() { Ok(()) } else { Err(ProxyError::SpoolFull) });
            read?
        };
        self.sent_bytes.set(self.sent_bytes.get() + chunk.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn length(&self) -> Option<u64> {
        Some(self.file_bytes + self.tail.len() as u64)
    }

    fn has_ended(&self) -> bool {
        Some(self.sent_bytes.get()) == self.length()
    }

    fn is_replayable(&self) -> bool {
        true
    }

    fn rewind(&self) {
        self.read.take();
        self.sent_bytes.set(0);
    }
}

impl<F> fmt::Debug for SpooledRequest<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpooledRequest").field("file_bytes", &self.file_bytes).finish_non_exhaustive()
    }
}
