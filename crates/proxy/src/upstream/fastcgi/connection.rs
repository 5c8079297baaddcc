//! A FastCGI connection that carries one request. Like an HTTP/1.1 connection, it is polled by its request.

use std::{
    fmt, io,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use gogate_http::{
    framing::{
        fastcgi::{ResponseEvent, ResponseParser, StdinRecords},
        line::ParseError,
        response::ResponsePart,
    },
    memory::{Kind, Reservation},
    net::sending::{Framing, MessageWriter, SendError},
    worker::buffers::Buffers,
};
use http::Method;
use http_body::Frame;

use crate::upstream::{
    body::RequestBody,
    fastcgi::{socket::FastCgiSocket, stderr::StderrLog, variables::CgiRequest},
    response_error::ResponseError,
};

/// The estimated memory of a connection, including the registration of its socket.
const STATE_BYTES: usize = 768;

pub(crate) struct FastCgiConnection {
    socket: FastCgiSocket,
    buffers: Rc<Buffers>,
    endpoint: Arc<str>,
    stderr: Rc<StderrLog>,
    request: MessageWriter<StdinRecords<RequestBody>>,
    /// Whether the socket has accepted the start of the request before `request` took over.
    was_sent_early: bool,
    response: ResponseParser,
    /// Received bytes that have not been parsed yet.
    read: Bytes,
    pub(crate) has_received: bool,
    /// Whether the endpoint has reset the connection instead of closing it.
    pub(crate) was_reset: bool,
    _memory: Reservation,
}

impl FastCgiConnection {
    pub(crate) fn new(
        socket: FastCgiSocket,
        buffers: &Rc<Buffers>,
        endpoint: &Arc<str>,
        stderr: &Rc<StderrLog>,
    ) -> Self {
        Self {
            socket,
            buffers: Rc::clone(buffers),
            endpoint: Arc::clone(endpoint),
            stderr: Rc::clone(stderr),
            request: MessageWriter::empty(),
            was_sent_early: false,
            response: ResponseParser::new(false),
            read: Bytes::new(),
            has_received: false,
            was_reset: false,
            _memory: Reservation::new(Kind::Connections, STATE_BYTES),
        }
    }

    /// Starts the request, whose body has `body_bytes`.
    pub(crate) fn begin(&mut self, method: &Method, head: &CgiRequest, body: &RequestBody, body_bytes: u64) {
        let mut encoded = self.buffers.scratch.borrow_empty();
        head.encode(method, body_bytes, &mut encoded);
        let body = (body_bytes > 0).then(|| (StdinRecords::new(body.clone()), Framing::Plain));
        let written = self.socket.begin(&encoded, body.is_some());
        self.was_sent_early = written > 0;
        if written < encoded.len() {
            self.request = MessageWriter::new(Rc::from(&encoded[written..]), body);
        }
        self.response = ResponseParser::new(method == Method::HEAD);
    }

    pub(crate) fn was_sent(&self) -> bool {
        self.was_sent_early || self.request.has_begun()
    }

    /// Returns whether the whole request has been written.
    pub(crate) fn is_request_complete(&self) -> bool {
        self.request.is_done()
    }

    pub(crate) fn data_left(&self) -> Option<u64> {
        self.response.data_left()
    }

    /// Continues sending the request, and polls for the response head or the next chunk. Yields `None` at the end.
    pub(crate) fn poll_part(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<ResponsePart>, ResponseError>> {
        if let FastCgiSocket::ReadWrite(io) = &self.socket {
            match self.request.poll(io, cx, &self.buffers.scratch) {
                // A script may respond without reading the body.
                Poll::Ready(Err(SendError::Closed)) => self.request.discard_unsent(),
                Poll::Ready(Err(SendError::Body)) => return Poll::Ready(Err(ResponseError::Body)),
                Poll::Ready(Ok(())) | Poll::Pending => {}
            }
        }
        loop {
            let part = self.parse_buffered()?;
            if self.response.has_ended() {
                // Log the error output that has already arrived. The response is complete, even if the rest is invalid.
                drop(self.parse_buffered());
            }
            if part.is_some() || self.response.has_ended() {
                return Poll::Ready(Ok(part));
            }
            match ready!(self.buffers.poll_read(&self.socket, cx, &mut self.read, usize::MAX)) {
                Ok(1..) => self.has_received = true,
                ended => {
                    self.was_reset = ended.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
                    return Poll::Ready(Err(ResponseError::Closed));
                }
            }
        }
    }

    fn parse_buffered(&mut self) -> Result<Option<ResponsePart>, ParseError> {
        while let Some(event) = self.response.next(&mut self.read)? {
            match event {
                ResponseEvent::Head(head) => return Ok(Some(ResponsePart::Head(head))),
                ResponseEvent::Body(data) => return Ok(Some(ResponsePart::Body(Frame::data(data)))),
                ResponseEvent::Stderr(output) => self.stderr.write(&self.endpoint, &output),
            }
        }
        Ok(None)
    }
}

impl fmt::Debug for FastCgiConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FastCgi").field("socket", &self.socket).finish_non_exhaustive()
    }
}
