//! Reads a response body into the cache, while the client that requested it receives a copy.
//!
//! The body is read by its own task, so that a slow or disconnected client does not delay the requests that
//! wait for the response. The number of these tasks is bounded, because each holds a pooled connection and
//! memory of the cache. If the body does not fit, the client takes over the connection.

use std::{
    cell::RefCell,
    future::poll_fn,
    io::ErrorKind,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use gogate_http::{
    framing::response::ResponsePart,
    head::headers::prepare_trailers,
    memory::{pressure::read_bytes_max, reserve_chunk},
};
use http_body::Frame;

use crate::{
    cache::{memory::BodyBuffer, response::StoredHead, store::Fetch},
    exchange::actions::forward::UpstreamExchange,
    upstream::outcome::Outcome,
};

/// How long other requests wait for a body. A slower body may be an endless stream.
const FOLLOWER_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a body is read before it is abandoned or left to its client.
const FILL_TIME_MAX: Duration = Duration::from_secs(60);
const COPIED_CHUNK_BYTES_MAX: usize = 64 << 10;

/// A response that is about to be read into the cache.
pub(in crate::exchange) struct Fill {
    pub(in crate::exchange) fetch: Box<Fetch>,
    pub(in crate::exchange) head: StoredHead,
    pub(in crate::exchange) exchange: UpstreamExchange,
    pub(in crate::exchange) idle_timeout: Duration,
}

/// The client's copy of a body that is being read into the cache.
#[derive(Debug)]
pub(crate) struct FillReader {
    progress: Rc<RefCell<FillProgress>>,
    position: usize,
    length: Option<u64>,
    pub(crate) idle_timeout: Duration,
}

/// The next step of a [`FillReader`]. Every step other than `Data` is the last.
#[derive(Debug)]
pub(crate) enum FillStep {
    Data(Bytes),
    /// The body is complete, and these are the bytes that the client has not received yet.
    Complete(Bytes),
    /// The body is not stored. It continues with this frame, and then on the connection.
    Handover(Option<Frame<Bytes>>, Box<UpstreamExchange>),
    Failure(ErrorKind),
}

#[derive(Debug)]
struct FillProgress {
    /// The bytes so far. The buffer is taken when the body is complete.
    buffer: Option<BodyBuffer>,
    last_step: Option<FillStep>,
    reader: Waker,
}

/// The reason why a body was not read completely.
enum Interruption {
    /// The body is too large or too slow, or has trailers. The frame, if any, is not in the buffer.
    NotStorable(Option<Frame<Bytes>>),
    Failure(ErrorKind),
}

impl Fill {
    pub(in crate::exchange) fn start(self, buffer: BodyBuffer) -> FillReader {
        let progress = FillProgress { buffer: Some(buffer), last_step: None, reader: Waker::noop().clone() };
        let progress = Rc::new(RefCell::new(progress));
        let length = self.exchange.pooled.data_left();
        let reader = FillReader {
            progress: Rc::clone(&progress),
            position: 0,
            length,
            idle_timeout: self.idle_timeout,
        };
        let mut task = Box::pin(async move {
            let last_step = self.run(&progress).await;
            let mut progress = progress.borrow_mut();
            progress.last_step = Some(last_step);
            progress.reader.wake_by_ref();
        });
        // Most bodies arrive together with their head, and need no task.
        if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            tokio::task::spawn_local(task);
        }
        reader
    }

    async fn run(mut self, progress: &RefCell<FillProgress>) -> FillStep {
        let body = self.read_within_time_limits(progress).await;
        let Self { fetch, head, exchange, .. } = self;
        match body {
            Ok(body) => {
                exchange.pooled.give_back();
                fetch.store(head, body.clone());
                FillStep::Complete(body)
            }
            Err(Interruption::NotStorable(frame)) => {
                fetch.discard();
                FillStep::Handover(frame, Box::new(exchange))
            }
            Err(Interruption::Failure(kind)) => {
                exchange.selected.settle(Outcome::FailedAfterOutput, "it did not end its response");
                fetch.fail();
                FillStep::Failure(kind)
            }
        }
    }

    async fn read_within_time_limits(
        &mut self,
        progress: &RefCell<FillProgress>,
    ) -> Result<Bytes, Interruption> {
        let mut read = std::pin::pin!(read_body(&mut self.exchange, self.idle_timeout, progress));
        if let Ok(body) = tokio::time::timeout(FOLLOWER_WAIT_MAX, &mut read).await {
            return body;
        }
        self.fetch.stop_sharing();
        tokio::time::timeout(FILL_TIME_MAX - FOLLOWER_WAIT_MAX, read)
            .await
            .unwrap_or(Err(Interruption::NotStorable(None)))
    }
}

async fn read_body(
    exchange: &mut UpstreamExchange,
    idle_timeout: Duration,
    progress: &RefCell<FillProgress>,
) -> Result<Bytes, Interruption> {
    let connection = exchange.pooled.connection().ok_or(Interruption::Failure(ErrorKind::NotConnected))?;
    while !connection.has_ended() {
        match tokio::time::timeout(idle_timeout, poll_fn(|cx| connection.poll_part(cx))).await {
            Ok(Ok(Some(ResponsePart::Body(frame)))) => progress.borrow_mut().append(frame)?,
            Ok(Ok(None)) => break,
            Ok(_) => return Err(Interruption::Failure(ErrorKind::UnexpectedEof)),
            Err(_) => return Err(Interruption::Failure(ErrorKind::TimedOut)),
        }
    }
    let buffer = progress.borrow_mut().buffer.take_if(BodyBuffer::try_shrink);
    buffer.map(BodyBuffer::freeze).ok_or(Interruption::NotStorable(None))
}

impl FillProgress {
    fn append(&mut self, mut frame: Frame<Bytes>) -> Result<(), Interruption> {
        if self.buffer.as_mut().zip(frame.data_ref()).is_some_and(|(buffer, data)| buffer.try_append(data)) {
            self.reader.wake_by_ref();
            return Ok(());
        }
        if let Some(trailers) = frame.trailers_mut() {
            prepare_trailers(trailers);
        }
        Err(Interruption::NotStorable(Some(frame)))
    }
}

impl FillReader {
    /// Returns the number of remaining bytes, if the service has announced a length.
    pub(crate) fn bytes_left(&self) -> Option<u64> {
        self.length.map(|length| length.saturating_sub(self.position as u64))
    }

    /// Waits until the cache has stopped reading, and returns whether the service failed to complete the body.
    pub(crate) async fn is_truncated(&self) -> bool {
        poll_fn(|cx| {
            let mut progress = self.progress.borrow_mut();
            progress.reader.clone_from(cx.waker());
            progress
                .last_step
                .as_ref()
                .map_or(Poll::Pending, |step| Poll::Ready(matches!(step, FillStep::Failure(_))))
        })
        .await
    }

    pub(crate) fn poll_step(&mut self, cx: &Context<'_>) -> Poll<FillStep> {
        let mut progress = self.progress.borrow_mut();
        let unread = progress.buffer.as_ref().map_or(&[][..], |buffer| &buffer.as_ref()[self.position..]);
        if !unread.is_empty() {
            let chunk = &unread[..unread.len().min(COPIED_CHUNK_BYTES_MAX).min(read_bytes_max())];
            self.position += chunk.len();
            return Poll::Ready(FillStep::Data(reserve_chunk(chunk.to_vec())));
        }
        match progress.last_step.take() {
            Some(FillStep::Complete(body)) => Poll::Ready(FillStep::Complete(body.slice(self.position..))),
            Some(step) => Poll::Ready(step),
            None => {
                progress.reader.clone_from(cx.waker());
                Poll::Pending
            }
        }
    }
}
