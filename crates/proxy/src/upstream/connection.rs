//! One interface for sending a request over an HTTP/1.1 connection, an HTTP/2 stream or a FastCGI connection.

use std::{
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_http::{
    framing::{field_lines::FieldLines, response::ResponsePart},
    net::io::Io,
    worker::reuse::Reusable,
};
use http::response;

use crate::upstream::{
    fastcgi::connection::FastCgiConnection,
    http1::Http1Connection,
    http2::Http2Stream,
    outgoing::{EncodedRequestHead, OutgoingRequest, ResponseError},
};

#[derive(Debug)]
pub(crate) enum Connection {
    Http1(Http1Connection),
    Http2(Http2Stream),
    FastCgi(FastCgiConnection),
}

impl Connection {
    /// Returns whether the connection can carry another request.
    pub(crate) fn is_usable(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_reusable(),
            // An HTTP/2 stream and a FastCGI connection are never reused.
            Self::Http2(_) | Self::FastCgi(_) => false,
        }
    }

    /// Returns whether connection-based authentication, such as NTLM, has bound the connection to one client.
    pub(crate) fn is_bound_to_client(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_bound_to_client,
            // HTTP/2 connections are never reserved for one client. After NTLM or similar authentication,
            // they stop accepting requests instead.
            Self::Http2(_) | Self::FastCgi(_) => false,
        }
    }

    /// Returns whether the connection has carried an earlier request.
    pub(crate) fn is_reused(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.reused,
            Self::Http2(stream) => stream.is_reused(),
            Self::FastCgi(_) => false,
        }
    }

    /// Returns when the connection became idle.
    pub(crate) fn idle_since(&self) -> Instant {
        match self {
            Self::Http1(connection) => connection.idle_since,
            Self::Http2(_) | Self::FastCgi(_) => Instant::now(),
        }
    }

    /// Returns how long the connection may be idle and still be reused, given the endpoint's keep-alive
    /// timeout.
    pub(crate) fn idle_reuse_limit(&self) -> Duration {
        match self {
            Self::Http1(connection) => connection.idle_reuse_limit,
            Self::Http2(_) | Self::FastCgi(_) => Duration::MAX,
        }
    }

    /// Starts a request. Call this before [`Connection::poll_head`].
    pub(crate) fn begin(&mut self, request: &OutgoingRequest) {
        request.body.rewind();
        match (self, &request.head) {
            (Self::Http1(connection), EncodedRequestHead::Http1(head)) => connection.begin(request, head),
            (Self::Http2(stream), EncodedRequestHead::Http2(head)) => {
                stream.begin(head, request.body.clone(), request.authenticates_connection);
            }
            (Self::FastCgi(connection), EncodedRequestHead::FastCgi(head, body_bytes)) => {
                connection.begin(&request.method, head, &request.body, *body_bytes);
            }
            _ => unreachable!("a service speaks one protocol, and its requests are written for it"),
        }
    }

    /// Returns whether the endpoint may have processed the request, because bytes were sent and the stream
    /// was not refused.
    pub(crate) fn was_sent(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.was_sent(),
            Self::Http2(stream) => stream.was_sent(),
            Self::FastCgi(connection) => connection.was_sent(),
        }
    }

    /// Returns whether an HTTP/2 endpoint refused the stream without processing the request.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self, Self::Http2(stream) if stream.is_refused())
    }

    /// Whether the endpoint has sent anything since [`Connection::begin`].
    pub(crate) fn has_received(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.has_received(),
            Self::Http2(stream) => stream.has_received(),
            Self::FastCgi(connection) => connection.has_received,
        }
    }

    /// Returns whether the response is complete.
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.has_ended(),
            Self::Http2(stream) => stream.has_ended(),
            Self::FastCgi(connection) => connection.data_left() == Some(0),
        }
    }

    /// Returns the number of remaining response bytes, if known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        match self {
            Self::Http1(connection) => connection.data_left(),
            Self::Http2(stream) => stream.data_left(),
            Self::FastCgi(connection) => connection.data_left(),
        }
    }

    /// Returns whether the endpoint is likely to finish the request even if this connection is dropped.
    pub(crate) fn outlives_cancellation(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_request_complete(),
            // Dropping a stream resets it, which cancels the call.
            Self::Http2(_) => false,
            Self::FastCgi(connection) => connection.is_request_complete(),
        }
    }

    /// Marks the connection as idle after a request.
    pub(crate) fn mark_idle(&mut self) {
        if let Self::Http1(connection) = self {
            connection.mark_idle();
        }
    }

    /// Sends the request and reads the response head. `103 Early Hints` responses are passed to `hint`.
    pub(crate) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        mut hint: impl FnMut(response::Parts),
    ) -> Poll<Result<response::Parts, ResponseError>> {
        loop {
            return Poll::Ready(match ready!(self.poll_part(cx)) {
                Ok(Some(ResponsePart::Hints(head))) => {
                    hint(head);
                    continue;
                }
                Ok(Some(ResponsePart::Head(head))) => Ok(head),
                Ok(_) => Err(ResponseError::Malformed("the response has no head")),
                Err(failure) => Err(failure),
            });
        }
    }

    /// Returns whether the endpoint has reset an HTTP/1 or FastCGI connection, which it does if it closes with unread data.
    pub(crate) fn was_reset(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.was_reset,
            Self::Http2(_) => false,
            Self::FastCgi(connection) => connection.was_reset,
        }
    }

    /// Takes the response headers that were stored as raw lines instead of in the header map.
    pub(crate) fn take_raw_header_lines(&mut self) -> Option<FieldLines> {
        if let Self::Http1(connection) = self { connection.lines.take() } else { None }
    }

    /// Continues sending the request, and polls for the next response head or frame. Yields `None` at the
    /// end.
    pub(crate) fn poll_part(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<ResponsePart>, ResponseError>> {
        match self {
            Self::Http1(connection) => connection.poll_part(cx),
            Self::Http2(stream) => stream.poll_part(cx),
            Self::FastCgi(connection) => connection.poll_part(cx),
        }
    }

    /// After a 101 response, returns the raw connection and the bytes already read beyond the response.
    pub(crate) fn into_tunnel(self) -> Option<(Io, Bytes)> {
        match self {
            Self::Http1(connection) => connection.into_tunnel(),
            Self::Http2(_) | Self::FastCgi(_) => None,
        }
    }
}
