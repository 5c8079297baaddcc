//! The body of a request to an endpoint, which is empty, buffered or streamed.

use std::{
    cell::Cell,
    fmt, io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame};

#[derive(Debug, Clone)]
pub(crate) enum RequestBody {
    None,
    /// A completely buffered body.
    Whole(Bytes),
    StreamingBody(Rc<dyn StreamingBody>),
}

/// A request body that is forwarded while it arrives. All attempts of a request share it.
pub(crate) trait StreamingBody: fmt::Debug {
    /// Polls for the next frame. Yields `None` at the end of the body.
    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>>;

    /// Returns the length of the body, if it is known in advance.
    fn length(&self) -> Option<u64>;

    /// Returns whether all frames have been consumed.
    fn has_ended(&self) -> bool;

    /// Returns whether the body can be sent again from the start, for a retry.
    fn is_replayable(&self) -> bool;

    /// Returns to the start of a replayable body, because a connection is about to send it. A client's upload is rewound by
    /// the attempt instead.
    fn rewind(&self) {}
}

/// A completely buffered body whose chunks are not joined, so that they can share their memory with another body.
#[derive(Debug)]
struct ChunkedBody {
    chunks: Vec<Bytes>,
    sent: Cell<usize>,
}

impl StreamingBody for ChunkedBody {
    fn poll_frame(&self, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let chunk = self.chunks.get(self.sent.get()).inspect(|_| self.sent.update(|sent| sent + 1));
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk.clone()))))
    }

    fn length(&self) -> Option<u64> {
        Some(self.chunks.iter().map(|chunk| chunk.len() as u64).sum())
    }

    fn has_ended(&self) -> bool {
        self.sent.get() == self.chunks.len()
    }

    fn is_replayable(&self) -> bool {
        true
    }

    fn rewind(&self) {
        self.sent.set(0);
    }
}

impl RequestBody {
    /// Creates a body from buffered chunks, none of which may be empty.
    pub(crate) fn from_chunks(mut chunks: Vec<Bytes>) -> Self {
        if chunks.len() > 1 {
            Self::StreamingBody(Rc::new(ChunkedBody { chunks, sent: Cell::new(0) }))
        } else {
            chunks.pop().map_or(Self::None, Self::Whole)
        }
    }

    /// Creates a body from buffered bytes.
    pub(crate) fn from_buffered(bytes: Bytes) -> Self {
        if bytes.is_empty() { Self::None } else { Self::Whole(bytes) }
    }

    /// See [`StreamingBody::rewind`].
    pub(crate) fn rewind(&self) {
        if let Self::StreamingBody(body) = self {
            body.rewind();
        }
    }

    pub(crate) fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Returns the length of the body, if it is known in advance.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Self::None => Some(0),
            Self::Whole(bytes) => Some(bytes.len() as u64),
            Self::StreamingBody(body) => body.length(),
        }
    }

    /// Returns whether the body can be sent again from the start, for a retry.
    pub(crate) fn is_replayable(&self) -> bool {
        match self {
            Self::None | Self::Whole(_) => true,
            Self::StreamingBody(body) => body.is_replayable(),
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut *self {
            Self::None => Poll::Ready(None),
            Self::Whole(bytes) => {
                let bytes = std::mem::take(bytes);
                *self = Self::None;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::StreamingBody(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::None => true,
            Self::Whole(_) => false,
            Self::StreamingBody(body) => body.has_ended(),
        }
    }
}
