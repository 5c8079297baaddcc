//! Reads a request body for a stage, under the timeouts and limits of an upload.

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use gogate_http::{
    memory::{Kind, ReservedVec},
    worker::{
        deadline::{Deadline, TimeLimit, WaitTimer},
        error::ProxyError,
    },
};
use http_body::{Body, Frame};

use super::{filter::BodyFailure, upload::Upload};
use crate::{
    spool::{RequestSpool, SpoolSpace},
    upstream::body::{RequestBody, StreamingBody},
};

/// A request body that a stage reads before any service does.
#[derive(Debug)]
pub(in crate::exchange) struct BodyReader {
    /// The client's body, or the version of it that an earlier stage has produced.
    body: RequestBody,
    upload: Option<Rc<Upload>>,
    deadline: Rc<Deadline>,
    /// The timer of the upload's timeout, or `None` if the attempt that forwards the body applies that timeout.
    wait: Option<WaitTimer>,
    until: Option<Instant>,
}

/// A body whose beginning a stage has already read.
#[derive(Debug)]
struct ResumedBody {
    /// The chunks that were read and have not been forwarded yet, in reverse order.
    unsent: RefCell<Vec<Bytes>>,
    /// The initial length of `unsent`.
    chunks_read: usize,
    rest: RefCell<BodyReader>,
}

impl BodyReader {
    pub(in crate::exchange) fn new(
        body: RequestBody,
        upload: Option<Rc<Upload>>,
        deadline: &Rc<Deadline>,
        until: Option<Instant>,
    ) -> Self {
        Self { body, upload, deadline: Rc::clone(deadline), wait: Some(WaitTimer::default()), until }
    }

    /// Returns the remaining length of the body, if it is known.
    pub(in crate::exchange) fn length(&self) -> Option<u64> {
        self.body.length()
    }

    /// Returns the reader for a stage that goes on reading while the request is forwarded.
    pub(in crate::exchange) fn without_timeout(self) -> Self {
        self.upload.as_ref().inspect(|upload| upload.disable_replay_buffer());
        Self { wait: None, ..self }
    }

    /// Reads the whole body, and discards its trailers.
    pub(in crate::exchange) async fn read_to_end(&mut self, bytes_max: u64) -> Result<Bytes, ProxyError> {
        let mut whole = ReservedVec::new(Kind::Buffer);
        while let Some(frame) = poll_fn(|cx| self.poll_next(cx)).await? {
            let Some(data) = frame.data_ref() else { continue };
            if (whole.len() + data.len()) as u64 > bytes_max {
                return Err(ProxyError::BodyTooLarge);
            }
            if !whole.try_extend_from_slice(data) {
                return Err(ProxyError::OutOfMemory);
            }
        }
        Ok(whole.on_standby().freeze())
    }

    /// Like [`Self::read_to_end`], but returns a body of unknown length if the body exceeds `bytes_max` or the free memory.
    pub(in crate::exchange) async fn read_unless_larger(
        mut self,
        bytes_max: u64,
    ) -> Result<RequestBody, ProxyError> {
        let mut start = ReservedVec::new(Kind::Buffer);
        while let Some(frame) = poll_fn(|cx| self.poll_next(cx)).await? {
            let Ok(data) = frame.into_data() else { continue };
            if (start.len() + data.len()) as u64 > bytes_max || !start.try_extend_from_slice(&data) {
                let unsent: Vec<_> =
                    [data, start.freeze()].into_iter().filter(|own| !own.is_empty()).collect();
                return Ok(RequestBody::StreamingBody(Rc::new(ResumedBody {
                    chunks_read: unsent.len(),
                    unsent: RefCell::new(unsent),
                    rest: RefCell::new(self.without_timeout()),
                })));
            }
        }
        Ok(RequestBody::from_buffered(start.on_standby().freeze()))
    }

    /// Like [`Self::read_to_end`], but stores a large body on disk.
    pub(in crate::exchange) async fn spool(
        mut self,
        space: &Arc<SpoolSpace>,
        bytes_max: u64,
    ) -> Result<RequestBody, ProxyError> {
        let mut spool = RequestSpool::new(space, self.length()).await?;
        while let Some(frame) = poll_fn(|cx| self.poll_next(cx)).await? {
            let Ok(data) = frame.into_data() else { continue };
            if spool.length() + data.len() as u64 > bytes_max {
                return Err(ProxyError::BodyTooLarge);
            }
            spool.append(data).await?;
        }
        let upload = self.upload;
        Ok(spool.finish(move |result| {
            if let Some(upload) = &upload {
                upload.record_spool_read(result);
            }
        }))
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, ProxyError>> {
        let upload = self.upload.as_deref();
        // A retry must not send the bytes again that a stage has consumed.
        upload.inspect(|upload| upload.disable_replay_buffer());
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.wait.iter_mut().for_each(WaitTimer::restart);
            let cause = |error| upload.and_then(Upload::failure).or_else(|| BodyFailure::cause_of(&error));
            return Poll::Ready(
                frame.transpose().map_err(|error| cause(error).unwrap_or(ProxyError::BROKEN_REQUEST_BODY)),
            );
        }
        // Without a client to wait for, the earlier stage that produces the body has its own timeout.
        let upload = upload.filter(|upload| !upload.is_fully_read());
        let Some((upload, wait)) = upload.zip(self.wait.as_mut()) else { return Poll::Pending };
        if upload.take_progress_flag() {
            wait.restart();
        }
        match wait.is_over(&self.deadline, cx, TimeLimit { time: upload.timeout(), until: self.until }) {
            true => Poll::Ready(Err(ProxyError::RequestTimeout)),
            false => Poll::Pending,
        }
    }
}

impl Body for BodyReader {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.poll_next(cx).map(|frame| frame.map_err(BodyFailure::wrap).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl StreamingBody for ResumedBody {
    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.unsent.borrow_mut().pop() {
            Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
            None => Pin::new(&mut *self.rest.borrow_mut()).poll_frame(cx),
        }
    }

    fn length(&self) -> Option<u64> {
        None
    }

    fn has_ended(&self) -> bool {
        self.unsent.borrow().is_empty() && self.rest.borrow().is_end_stream()
    }

    fn is_replayable(&self) -> bool {
        self.chunks_read > 0 && self.unsent.borrow().len() == self.chunks_read
    }
}
