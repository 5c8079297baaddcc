//! The response bodies that one HTTP/2 connection is receiving from an endpoint.
//!
//! Flow control limits only the payload that waits for a slow client. For each waiting frame, `h2` also allocates about 250 bytes and
//! retains a read buffer, so a window full of small events would need many times its size. [`ResponseBodies::compact`] merges such frames.

use std::{
    collections::VecDeque,
    mem,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use gogate_http::memory::pressure::Relief;
use h2::{RecvStream, StreamId};
use hashbrown::HashMap;
use http_body::Frame;

/// Frames below this size are merged into chunks of this size. It is half of one of `h2`'s read buffers.
const MERGED_CHUNK_BYTES: usize = 8 << 10;
/// Compacting visits every body, so it happens only after the connection has read this many bytes for each body.
const READ_BYTES_PER_VISIT: usize = 1 << 10;

/// The unfinished response bodies of a connection.
#[derive(Debug, Default)]
pub(super) struct ResponseBodies {
    bodies: HashMap<StreamId, ResponseBody>,
    /// The bytes that the connection has read since the last compaction.
    read_bytes: usize,
}

#[derive(Debug)]
struct ResponseBody {
    stream: RecvStream,
    /// Data that was taken from `stream`, and that still counts against the stream's window.
    chunks: VecDeque<Bytes>,
    /// The merged frames that follow `chunks`.
    last_chunk: Vec<u8>,
    /// The task that waits for data. `h2` stores one waker for each stream, so compacting must poll with this one.
    reader: Option<Waker>,
}

impl ResponseBodies {
    pub(super) fn insert(&mut self, stream: RecvStream) -> StreamId {
        let id = stream.stream_id();
        self.bodies.insert(
            id,
            ResponseBody { stream, chunks: VecDeque::new(), last_chunk: Vec::new(), reader: None },
        );
        id
    }

    pub(super) fn remove(&mut self, id: StreamId) {
        self.bodies.remove(&id);
    }

    /// Returns whether the last frame of the body has been returned.
    pub(super) fn has_ended(&self, id: StreamId) -> bool {
        !self.bodies.contains_key(&id)
    }

    /// Polls for the next frame of a body, and removes the body after its last frame.
    pub(super) fn poll_frame(
        &mut self,
        id: StreamId,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let Some(body) = self.bodies.get_mut(&id) else { return Poll::Ready(Ok(None)) };
        let frame = body.poll_frame(cx);
        body.reader = frame.is_pending().then(|| cx.waker().clone());
        let frame = ready!(frame)?;
        if frame.as_ref().is_none_or(Frame::is_trailers) || body.has_ended() {
            self.remove(id);
        }
        Poll::Ready(Ok(frame))
    }

    /// Merges the small frames that wait for their clients. `read_bytes` is what the connection has read since the previous call.
    pub(super) fn compact(&mut self, read_bytes: usize) {
        self.read_bytes += read_bytes;
        if self.read_bytes >= self.bodies.len() * READ_BYTES_PER_VISIT {
            self.read_bytes = 0;
            self.bodies.values_mut().for_each(ResponseBody::compact);
        }
    }
}

impl ResponseBody {
    fn has_ended(&self) -> bool {
        self.chunks.is_empty() && self.last_chunk.is_empty() && self.stream.is_end_stream()
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let data = match self.chunks.pop_front().or_else(|| self.take_last_chunk()) {
            Some(data) => data,
            None => match ready!(self.stream.poll_data(cx)) {
                Some(data) => data?,
                None => {
                    return self.stream.poll_trailers(cx).map_ok(|trailers| trailers.map(Frame::trailers));
                }
            },
        };
        // Return the chunk's flow-control capacity immediately. Buffering stays bounded, because
        // the caller forwards each chunk before it polls for the next.
        let _ = self.stream.flow_control().release_capacity(data.len());
        Poll::Ready(Ok(Some(Frame::data(data))))
    }

    fn compact(&mut self) {
        // `h2` reports an error or the end of the data again when the reader gets there.
        while let Poll::Ready(Some(Ok(data))) =
            self.stream.poll_data(&mut Context::from_waker(self.reader.as_ref().unwrap_or(Waker::noop())))
        {
            let is_large = data.len() >= MERGED_CHUNK_BYTES;
            if (is_large || self.last_chunk.len() + data.len() > MERGED_CHUNK_BYTES)
                && let Some(full) = self.take_last_chunk()
            {
                self.chunks.push_back(full);
            }
            if is_large && Relief::ReleaseFreePages.is_needed() {
                // A frame can retain twice its size, because it shares its read buffer with the frames of other streams.
                self.chunks.push_back(Bytes::copy_from_slice(&data));
            } else if is_large {
                self.chunks.push_back(data);
            } else {
                self.last_chunk.extend_from_slice(&data);
            }
        }
    }

    fn take_last_chunk(&mut self) -> Option<Bytes> {
        (!self.last_chunk.is_empty()).then(|| mem::take(&mut self.last_chunk).into_boxed_slice().into())
    }
}
