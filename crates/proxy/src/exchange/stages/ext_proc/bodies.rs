//! The processed bodies of a request and a response, which drive the session while they are read.

use std::{
    cell::{Cell, RefCell},
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::{
    flow::Flow,
    messages::Direction,
    session::{Interrupted, Session, Source},
};
use crate::{
    exchange::body::{
        decoding::DecodedBody,
        filter::{BodyFailure, FramePoll},
        reader::BodyReader,
        response::DetachedBody,
    },
    upstream::body::StreamingBody,
};

#[derive(Debug)]
pub(super) struct ProcessedRequestBody {
    session: Rc<Session>,
    source: RefCell<DecodedBody<BodyReader>>,
    /// The body's length, which is known only if the body bypasses the processor.
    length: Option<u64>,
    has_begun: Cell<bool>,
    /// Whether the stage is still waiting for the service's response head.
    is_stage_waiting: Cell<bool>,
}

#[derive(Debug)]
pub(super) struct ProcessedResponseBody {
    pub(super) session: Rc<Session>,
    pub(super) source: DecodedBody<DetachedBody>,
}

impl ProcessedRequestBody {
    pub(super) fn new(
        session: &Rc<Session>,
        source: DecodedBody<BodyReader>,
        length: Option<u64>,
    ) -> Rc<Self> {
        let (has_begun, is_stage_waiting) = (Cell::new(false), Cell::new(true));
        Rc::new(Self {
            session: Rc::clone(session),
            source: RefCell::new(source),
            length,
            has_begun,
            is_stage_waiting,
        })
    }

    pub(super) fn mark_responded(&self) {
        self.is_stage_waiting.set(false);
    }
}

impl StreamingBody for ProcessedRequestBody {
    fn poll_frame(&self, cx: &mut Context<'_>) -> FramePoll {
        self.has_begun.set(true);
        match ready!(poll_output(&self.session, Direction::Request, &mut *self.source.borrow_mut(), cx)) {
            Ok(frame) => Poll::Ready(frame.map(Ok)),
            // The stage cancels the attempt after this poll. An error would be blamed on the service's endpoint.
            Err(Interrupted) if self.is_stage_waiting.get() => Poll::Pending,
            Err(Interrupted) => Poll::Ready(Some(Err(body_error(&self.session)))),
        }
    }

    fn length(&self) -> Option<u64> {
        self.length
    }

    fn has_ended(&self) -> bool {
        has_ended(&self.session.flow(Direction::Request))
    }

    fn is_replayable(&self) -> bool {
        !self.has_begun.get()
    }
}

impl Body for ProcessedResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let Self { session, source } = &mut *self;
        let polled = poll_output(session, Direction::Response, source, cx);
        polled.map(|frame| frame.map_err(|Interrupted| body_error(session)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        has_ended(&self.session.flow(Direction::Response))
    }

    fn size_hint(&self) -> SizeHint {
        self.session
            .flow(Direction::Response)
            .buffered_length()
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

fn poll_output(
    session: &Session,
    direction: Direction,
    source: &mut Source<'_>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, Interrupted>> {
    let polled = session.poll_until(direction, |flow| flow.has_output() || flow.is_complete(), source, cx);
    polled.map_ok(|()| session.flow(direction).take_output())
}

fn has_ended(flow: &Flow) -> bool {
    flow.is_complete() && !flow.has_output()
}

/// Returns the error that aborts a body, after which it is too late for another response.
fn body_error(session: &Session) -> io::Error {
    BodyFailure::wrap(session.error())
}
