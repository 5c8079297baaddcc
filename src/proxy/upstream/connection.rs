//! A connection to an endpoint as a request has it, whatever is spoken there.
//!
//! Job: [`Connection`] is one of HTTP/1.1, or one stream of HTTP/2. Neighbours: `http1` and `http2` do the work, `pool`
//! lends it, `forward` and `mirror` use it.

use std::{
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::response;

use crate::proxy::{
    framing::{field_lines::FieldLines, response::Part},
    net::io::Io,
    upstream::{
        http1::Http1,
        http2::Http2,
        outgoing::{Head, Outgoing, ResponseError},
    },
    worker::reuse::Reusable,
};

#[derive(Debug)]
pub(crate) enum Connection {
    Http1(Http1),
    Http2(Http2),
}

// === impl Connection ===

impl Connection {
    /// Whether it can carry another request.
    pub(crate) fn is_usable(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_reusable(),
            // The next request has a stream of its own.
            Self::Http2(_) => false,
        }
    }

    /// Whether it belongs to the client that logged in on it.
    pub(crate) fn is_private(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_private,
            // Its session takes no other request.
            Self::Http2(_) => false,
        }
    }

    /// Whether it has carried a request before.
    pub(crate) fn is_reused(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.reused,
            Self::Http2(stream) => stream.is_reused(),
        }
    }

    /// Since when it waits for a request.
    pub(crate) fn idle_since(&self) -> Instant {
        match self {
            Self::Http1(connection) => connection.idle_since,
            Self::Http2(_) => Instant::now(),
        }
    }

    /// For how long it can wait for one before the endpoint closes it, as far as that is known.
    pub(crate) fn kept_for(&self) -> Duration {
        match self {
            Self::Http1(connection) => connection.kept_for,
            Self::Http2(_) => Duration::MAX,
        }
    }

    /// Before the first call of [`Connection::poll_head`] for a request.
    pub(crate) fn begin(&mut self, request: &Outgoing) {
        match (self, &request.head) {
            (Self::Http1(connection), Head::Http1(head)) => connection.begin(request, head),
            (Self::Http2(stream), Head::Http2(head)) => {
                stream.begin(head, request.body.clone(), request.logs_in);
            }
            _ => unreachable!("a service speaks one protocol, and its requests are written for it"),
        }
    }

    /// Whether any byte of the request has left, and the endpoint did not say that it has done nothing with it.
    pub(crate) fn has_left(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.has_left(),
            Self::Http2(stream) => stream.has_left(),
        }
    }

    /// Whether the endpoint said that it has done nothing with the request, for which it had no room.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self, Self::Http2(stream) if stream.is_refused())
    }

    /// Whether the endpoint has sent anything since [`Connection::begin`].
    pub(crate) fn has_received(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.has_received(),
            Self::Http2(stream) => stream.has_received(),
        }
    }

    /// Whether the response is whole.
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.has_ended(),
            Self::Http2(stream) => stream.has_ended(),
        }
    }

    /// How much of the response is still to come, in bytes, where that is known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        match self {
            Self::Http1(connection) => connection.data_left(),
            Self::Http2(stream) => stream.data_left(),
        }
    }

    /// After a request, before it waits for the next one.
    pub(crate) fn rest(&mut self) {
        if let Self::Http1(connection) = self {
            connection.rest();
        }
    }

    /// Sends the request and reads the head of its response; `hint` has what is said before.
    pub(crate) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        mut hint: impl FnMut(response::Parts),
    ) -> Poll<Result<response::Parts, ResponseError>> {
        loop {
            return Poll::Ready(match ready!(self.poll_part(cx)) {
                Ok(Some(Part::Hints(head))) => {
                    hint(head);
                    continue;
                }
                Ok(Some(Part::Head(head))) => Ok(head),
                Ok(_) => Err(ResponseError::Malformed),
                Err(failure) => Err(failure),
            });
        }
    }

    /// The fields of that head which are not in its map.
    pub(crate) fn take_lines(&mut self) -> Option<FieldLines> {
        if let Self::Http1(connection) = self { connection.lines.take() } else { None }
    }

    /// The next part of the response, none at its end. What is left of the request is sent meanwhile.
    pub(crate) fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Part>, ResponseError>> {
        match self {
            Self::Http1(connection) => connection.poll_part(cx),
            Self::Http2(stream) => stream.poll_part(cx),
        }
    }

    /// What is spoken after a response of 101, and what came behind that response.
    pub(crate) fn into_tunnel(self) -> Option<(Io, Bytes)> {
        match self {
            Self::Http1(connection) => connection.into_tunnel(),
            Self::Http2(_) => None,
        }
    }
}
