//! A FastCGI connection that carries one request. Like an HTTP/1.1 connection, it is polled by its request.

use std::{
    fmt,
    future::poll_fn,
    io, mem,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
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
    worker::{
        buffers::Buffers,
        descriptors::{Descriptors, UsedDescriptors},
    },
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

/// Limits on reading after a complete response. The number of connections is that of one worker to one endpoint.
const LATE_OUTPUT_TIMEOUT: Duration = Duration::from_secs(30);
const LATE_OUTPUT_BYTES_MAX: usize = 1 << 20;
const CONNECTIONS_WITH_LATE_OUTPUT_MAX: usize = 1024;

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
                if self.parse_buffered().is_ok()
                    && let Some(rest) = self.response.split_off_rest()
                {
                    self.log_late_output(rest);
                }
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

    /// Reads on in a task of its own, because a script can fail after the bytes of its `Content-Length`. The task ends by its timeout.
    #[cold]
    fn log_late_output(&mut self, mut parser: ResponseParser) {
        if Rc::strong_count(&self.stderr) > CONNECTIONS_WITH_LATE_OUTPUT_MAX || Descriptors::are_scarce() {
            return;
        }
        let socket = mem::replace(&mut self.socket, FastCgiSocket::Closed);
        let (buffers, stderr, endpoint) =
            (Rc::clone(&self.buffers), Rc::clone(&self.stderr), Arc::clone(&self.endpoint));
        tokio::task::spawn_local(tokio::time::timeout(LATE_OUTPUT_TIMEOUT, async move {
            let (_descriptor, mut read, mut total) = (UsedDescriptors::new(1), Bytes::new(), 0);
            while total < LATE_OUTPUT_BYTES_MAX
                && let Ok(bytes @ 1..) =
                    poll_fn(|cx| buffers.poll_read(&socket, cx, &mut read, usize::MAX)).await
            {
                total += bytes;
                while let Ok(Some(ResponseEvent::Stderr(output))) = parser.next(&mut read) {
                    stderr.write(&endpoint, &output);
                }
            }
        }));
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
