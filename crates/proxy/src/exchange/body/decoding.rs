//! Decompresses request and response bodies while they stream.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use gogate_http::{
    memory::{Kind, ReservedVec},
    worker::error::ProxyError,
};
use http::response;
use http_body::{Body, Frame};

use super::filter::{BodyFailure, BodyFilter, BodySize, FramePoll};
use crate::{
    decoder::{Decode, Decoder},
    upstream::body::RequestBody,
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
        poll_decoded(self, cx, source)
    }

    fn is_end_stream(&self) -> bool {
        false
    }
}

fn poll_decoded(
    decoder: &mut dyn Decode,
    cx: &mut Context<'_>,
    source: &mut dyn FnMut(&mut Context<'_>) -> FramePoll,
) -> FramePoll {
    loop {
        // A small input can cause much work without any I/O.
        ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
        match decoder.next_chunk()? {
            Some(chunk) if chunk.is_empty() => continue,
            Some(chunk) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
            None => {}
        }
        match ready!(source(cx)).transpose()?.map(Frame::into_data) {
            Some(Ok(input)) => decoder.set_input(input),
            _ if !decoder.is_complete() => return Poll::Ready(Some(Err(ErrorKind::UnexpectedEof.into()))),
            end => return Poll::Ready(end.and_then(Result::err).map(Ok)),
        }
    }
}

/// A body that is decompressed while it is read, unless `decoding` is `None`.
#[derive(Debug)]
pub(in crate::exchange) struct DecodedBody<B> {
    pub(in crate::exchange) source: B,
    pub(in crate::exchange) decoding: Option<Box<Decoding>>,
}

/// The state and the limits of the decompression of one body.
#[derive(Debug)]
pub(in crate::exchange) struct Decoding {
    decoder: Box<dyn Decode>,
    output_bytes_left: u64,
    /// A copy of the compressed bytes that have been read, until it is taken or exceeds its limit.
    original: Option<ReservedVec>,
    original_bytes_max: usize,
    pub(in crate::exchange) size_error: ProxyError,
    pub(in crate::exchange) format_error: ProxyError,
}

impl Decoding {
    /// Creates a decoding with the errors of a request body.
    pub(in crate::exchange) fn new(
        decoder: Box<dyn Decode>,
        output_bytes_max: u64,
        original_bytes_max: usize,
    ) -> Self {
        Self {
            decoder,
            output_bytes_left: output_bytes_max,
            original: Some(ReservedVec::new(Kind::Buffer)),
            original_bytes_max,
            size_error: ProxyError::BodyTooLarge,
            format_error: ProxyError::BROKEN_REQUEST_BODY,
        }
    }

    /// Returns the compressed bytes that have been read, and stops copying them. Returns `None` if they did not fit.
    pub(in crate::exchange) fn take_original(&mut self) -> Option<Bytes> {
        self.original.take().map(|original| original.on_standby().freeze())
    }

    fn poll_frame<B>(&mut self, source: &mut B, cx: &mut Context<'_>) -> FramePoll
    where
        B: Body<Data = Bytes, Error = io::Error> + Unpin,
    {
        let (original, bytes_max, mut has_source_failed) =
            (&mut self.original, self.original_bytes_max, false);
        let polled = poll_decoded(&mut *self.decoder, cx, &mut |cx| {
            let frame = ready!(Pin::new(&mut *source).poll_frame(cx));
            has_source_failed = matches!(frame, Some(Err(_)));
            if let Some(Ok(frame)) = &frame
                && let Some(data) = frame.data_ref()
            {
                original
                    .take_if(|copy| copy.len() + data.len() > bytes_max || !copy.try_extend_from_slice(data));
            }
            Poll::Ready(frame)
        });
        let frame = ready!(polled).transpose().map_err(|error| match error.kind() {
            _ if has_source_failed => error,
            ErrorKind::FileTooLarge => BodyFailure::wrap(self.size_error.clone()),
            ErrorKind::OutOfMemory => BodyFailure::wrap(ProxyError::OutOfMemory),
            _ => BodyFailure::wrap(self.format_error.clone()),
        })?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            let left = self.output_bytes_left.checked_sub(data.len() as u64);
            self.output_bytes_left = left.ok_or_else(|| BodyFailure::wrap(self.size_error.clone()))?;
        }
        Poll::Ready(frame.map(Ok))
    }
}

impl<B: Body<Data = Bytes, Error = io::Error> + Unpin> Body for DecodedBody<B> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let Self { source, decoding } = &mut *self;
        match decoding {
            Some(decoding) => Decoding::poll_frame(decoding, source, cx),
            None => Pin::new(source).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
            && self.decoding.as_ref().is_none_or(|decoding| decoding.decoder.is_complete())
    }
}

/// Returns the decompressed form of a whole request body. Fails if that exceeds `bytes_max`.
pub(in crate::exchange) async fn decode_request(
    decoder: Box<dyn Decode>,
    body: Bytes,
    bytes_max: u64,
) -> Result<Bytes, ProxyError> {
    let (mut decoding, mut source) = (Decoding::new(decoder, bytes_max, 0), RequestBody::from_buffered(body));
    let mut whole = ReservedVec::new(Kind::Buffer);
    while let Some(frame) = poll_fn(|cx| decoding.poll_frame(&mut source, cx)).await {
        let frame = frame
            .map_err(|error| BodyFailure::cause_of(&error).unwrap_or(ProxyError::BROKEN_REQUEST_BODY))?;
        if !whole.try_extend_from_slice(&frame.into_data().unwrap_or_default()) {
            return Err(ProxyError::OutOfMemory);
        }
    }
    Ok(whole.on_standby().freeze())
}
