//! Decompresses request and response bodies while they stream.

use std::{
    cell::{Cell, RefCell},
    io::ErrorKind,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use gogate_http::worker::error::ProxyError;
use http::response;
use http_body::{Body, Frame};

use crate::{
    decoder::Decoder,
    exchange::body_filter::{BodyFailure, BodyFilter, BodySize, FramePoll},
    upstream::body::{RequestBody, StreamingBody},
};

impl BodyFilter for Decoder {
    fn begin(&mut self, _: &mut response::Parts, _: BodySize) -> bool {
        true
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut dyn FnMut(&mut Context<'_>) -> FramePoll,
    ) -> FramePoll {
        loop {
            // A small input can cause much work without any I/O.
            ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
            match self.next_chunk()? {
                Some(chunk) if chunk.is_empty() => continue,
                Some(chunk) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None => {}
            }
            match ready!(source(cx)).transpose()?.map(Frame::into_data) {
                Some(Ok(input)) => self.set_input(input),
                _ if !self.is_complete() => return Poll::Ready(Some(Err(ErrorKind::UnexpectedEof.into()))),
                end => return Poll::Ready(end.and_then(Result::err).map(Ok)),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct DecodedRequestBody {
    source: RefCell<(Decoder, RequestBody)>,
    bytes_left: Cell<u64>,
    has_ended: Cell<bool>,
}

/// Returns the decompressed form of `body`, which fails once it exceeds `bytes_max`.
pub(super) fn decode_request(decoder: Decoder, body: RequestBody, bytes_max: u64) -> RequestBody {
    RequestBody::StreamingBody(Rc::new(DecodedRequestBody {
        source: RefCell::new((decoder, body)),
        bytes_left: Cell::new(bytes_max),
        has_ended: Cell::new(false),
    }))
}

impl StreamingBody for DecodedRequestBody {
    fn poll_frame(&self, cx: &mut Context<'_>) -> FramePoll {
        let (decoder, body) = &mut *self.source.borrow_mut();
        let frame =
            ready!(decoder.poll_frame(cx, &mut |cx| Pin::new(&mut *body).poll_frame(cx))).transpose()?;
        match frame.as_ref().and_then(Frame::data_ref) {
            Some(data) => {
                let left = self.bytes_left.get().checked_sub(data.len() as u64);
                self.bytes_left.set(left.ok_or_else(|| BodyFailure::wrap(ProxyError::BodyTooLarge))?);
            }
            None => self.has_ended.set(true),
        }
        Poll::Ready(frame.map(Ok))
    }

    fn length(&self) -> Option<u64> {
        None
    }

    fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    fn is_replayable(&self) -> bool {
        false
    }
}
