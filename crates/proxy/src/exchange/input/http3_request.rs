//! Reads one request from an HTTP/3 stream.
//!
//! A body ends without an error only if the client finished the stream, and sent as many bytes as its
//! `Content-Length` announced.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use gogate_config::document::Limits;
use gogate_http::{
    framing::http3::request::{ParseError, RequestParser, RequestPart},
    memory::{Reservation, pressure::refuses_growth},
    net::quic::{Interest, SharedQuic},
    worker::error::ProxyError,
};
use http_body::Frame;
use quinn_proto::StreamId;

const BROKEN_REQUEST: ProxyError = ProxyError::Malformed("the request is broken or ended early");

/// The next part of a request, or `None` at its end.
type NextPart = Result<Option<RequestPart>, ProxyError>;

#[derive(Debug)]
pub(crate) struct Http3Request {
    quic: SharedQuic,
    id: StreamId,
    limits: Arc<Limits>,
    parser: RequestParser,
    input: Bytes,
    /// Whether the stream ends after `input`.
    is_finished: bool,
    /// A part that was read ahead. An error and the end of the request stay here.
    peeked: Option<NextPart>,
    /// The memory of trailers in `peeked`.
    peeked_memory: Option<Reservation>,
    /// The number of bytes announced by `Content-Length` that have not been consumed yet.
    pub(crate) left: Option<u64>,
    /// Whether the client has reset the stream.
    pub(crate) is_reset: bool,
    /// Whether the body was polled, which is the time for `100 Continue`.
    pub(crate) is_body_wanted: bool,
}

impl Http3Request {
    pub(crate) fn new(quic: SharedQuic, id: StreamId, limits: Arc<Limits>) -> Self {
        Self {
            quic,
            id,
            limits,
            parser: RequestParser::default(),
            input: Bytes::new(),
            is_finished: false,
            peeked: None,
            peeked_memory: None,
            left: None,
            is_reset: false,
            is_body_wanted: false,
        }
    }

    pub(crate) fn poll_part(&mut self, cx: &Context<'_>) -> Poll<NextPart> {
        ready!(self.poll_peek(cx));
        let part = match &self.peeked {
            Some(Err(error)) => Err(error.clone()),
            Some(Ok(None)) => Ok(None),
            _ => self.peeked.take().unwrap_or(Ok(None)),
        };
        // Read ahead, so that the last part is known to be the last.
        let _ = self.poll_peek(&Context::from_waker(Waker::noop()));
        Poll::Ready(part)
    }

    /// Waits until the next part, an error or the end of the request has arrived.
    pub(crate) fn poll_peek(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.peeked.is_none() {
            self.peeked_memory = None;
            let part = ready!(self.poll_parser(cx));
            if let Ok(Some(RequestPart::Headers(headers))) = &part {
                self.peeked_memory = Some(headers.reserve());
            }
            self.peeked = Some(part.map_err(|error| match error {
                ParseError::Request(error) => error,
                ParseError::Connection(code) => {
                    self.quic.borrow_mut().close(code);
                    BROKEN_REQUEST
                }
            }));
        }
        Poll::Ready(())
    }

    fn poll_parser(&mut self, cx: &Context<'_>) -> Poll<Result<Option<RequestPart>, ParseError>> {
        loop {
            let part = self.parser.next(&mut self.input, &self.limits)?;
            if self.input.is_empty() {
                // Even an empty slice retains its allocation.
                self.input = Bytes::new();
            }
            if let Some(part) = part {
                return Poll::Ready(Ok(Some(part)));
            }
            if self.is_finished {
                return Poll::Ready(self.parser.finish().map(|()| None));
            }
            if refuses_growth() {
                return Poll::Ready(Err(ParseError::Request(ProxyError::OutOfMemory)));
            }
            let mut quic = self.quic.borrow_mut();
            let read = quic.read(self.id);
            self.is_reset = read.is_err();
            (self.input, self.is_finished) =
                read.map_err(|_| ParseError::Request(ProxyError::BROKEN_REQUEST_BODY))?;
            if self.input.is_empty() && !self.is_finished {
                quic.wake_on(self.id, Interest::Read, cx);
                return Poll::Pending;
            }
        }
    }

    /// Polls for the next frame of the request body.
    pub(crate) fn poll_frame(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        if !std::mem::replace(&mut self.is_body_wanted, true) {
            self.quic.borrow_mut().wake_stream(self.id, Interest::Write);
        }
        let frame = match ready!(self.poll_part(cx))? {
            Some(RequestPart::Data(data)) => self.consume(data.len()).map(|()| Some(Frame::data(data))),
            _ if self.left > Some(0) => None,
            Some(RequestPart::Headers(headers)) => {
                headers.into_trailers().map(|trailers| Some(Frame::trailers(trailers)))
            }
            None => Some(None),
        };
        if frame.is_none() {
            self.peeked = Some(Err(ProxyError::BROKEN_REQUEST_BODY));
        }
        Poll::Ready(frame.ok_or(ProxyError::BROKEN_REQUEST_BODY).transpose())
    }

    /// Counts body bytes. Returns `None` if the body is known to exceed its `Content-Length`.
    fn consume(&mut self, bytes: usize) -> Option<()> {
        let Some(left) = &mut self.left else { return Some(()) };
        *left = left.checked_sub(bytes as u64)?;
        (*left > 0 || !matches!(self.peeked, Some(Ok(Some(RequestPart::Data(_))) | Err(_)))).then_some(())
    }

    /// Returns the number of remaining body bytes, if it is known.
    pub(in crate::exchange) fn length(&self) -> Option<u64> {
        if self.has_ended() { Some(0) } else { self.left }
    }

    /// Returns whether the whole request has been consumed.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.peeked, Some(Ok(None))) && self.left <= Some(0)
    }

    /// Returns whether more of the request is still to arrive.
    pub(crate) fn is_arriving(&self) -> bool {
        !self.is_finished && !self.is_reset
    }
}
