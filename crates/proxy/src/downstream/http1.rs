//! Serves a client's HTTP/1 connection.
//!
//! [`serve`] reads the next request only after the previous response has been written. The state of a request
//! is boxed, so that an idle connection holds little more than its socket. Every wait has a deadline and is
//! cancelled when the client disconnects.

use std::{
    future::{Future, poll_fn},
    io,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use gogate_config::document::Limits;
use gogate_http::{
    framing::{field_lines::FieldLines, proxy_protocol::Addresses, request::RequestHead},
    head::headers::{self, ClientTls},
    memory::{pressure::Relief, spawn_connection},
    net::{
        body_pipe::BodyPipe,
        io::Io,
        sending::{Framing, MessageWriter, write_field},
        socket::DisconnectWatch,
    },
    worker::{
        buffers::DateHeaderCache, deadline::WaitTimer, error::ProxyError, listener_state::ListenerState,
    },
};
use http::{StatusCode, Version, header, response};
use hyper::ext::ReasonPhrase;

use crate::{
    downstream::{
        http2,
        large::{box_pin_in_place, reserve_request_state},
        linger::Linger,
        permit::Permit,
        sendfile::send_file_response,
        splice::{SPLICED_BYTES_MIN, splice_response},
    },
    exchange::{
        actions::{
            upgrade::{self, Tunnel},
            write_batching::yield_to_ready_tasks,
        },
        body::response::ResponseBody,
        client::Client,
        input::reader::{ClientBody, Reader},
        pipeline::{free_request_head, respond},
        record::early_rejection,
        server::Server,
    },
};

/// Timeout for writing the error response to a rejected request head.
const ERROR_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an idle connection stays open after graceful shutdown has begun.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

enum ActionAfterResponse {
    Request,
    /// Close the connection, because keep-alive is off or the client has disconnected.
    Close,
    /// Discard the data that the client is still sending, then close the connection.
    Linger,
    Tunnel(Box<Tunnel>),
}

/// The properties of a request that determine the framing of its response.
struct RequestFramingInfo {
    version: Version,
    takes_trailers: bool,
}

/// Serves requests until either side closes the connection, and holds `permit` until then.
pub(crate) fn serve(
    server: Rc<Server>,
    listener: Rc<ListenerState>,
    io: Io,
    ends: Addresses,
    tls: Option<ClientTls>,
    permit: Permit,
) -> impl Future<Output = ()> {
    // Create the client's state outside the future, which would otherwise store all arguments for the life of
    // the connection.
    let limits = Arc::clone(&server.view().table.routing.limits);
    let reader = Rc::new(Reader::new(io, Rc::clone(&server.worker.buffers), Arc::clone(&limits)));
    serve_requests(Client::new(server, listener, ends, tls, &limits), reader, limits, permit)
}

async fn serve_requests(client: Rc<Client>, reader: Rc<Reader>, limits: Arc<Limits>, permit: Permit) {
    let mut idle_timeout = limits.header_timeout;
    client.deadline.mark_waiting();
    let refusal = loop {
        let exchange = match read_next_request_head(&client, &reader, idle_timeout, &limits).await {
            Ok(Some(head)) => box_pin_in_place(|| handle_request(&client, &reader, head)),
            Ok(None) if reader.speaks_http2() => {
                // Hand the socket over to the HTTP/2 server. `Rc::into_inner` succeeds, because no request
                // body holds a reference to the reader yet.
                if let Some((io, first)) = Rc::into_inner(reader).map(Reader::into_parts) {
                    spawn_connection(http2::serve(client, limits, io, first, permit));
                }
                return;
            }
            Ok(None) => return reader.io.send_close_notify(),
            Err(refusal) => break Some(refusal),
        };
        match exchange.await {
            ActionAfterResponse::Request => {
                idle_timeout = limits.keep_alive;
                client.deadline.mark_idle();
            }
            ActionAfterResponse::Close => return,
            ActionAfterResponse::Linger => break None,
            ActionAfterResponse::Tunnel(tunnel) => {
                // Hand the socket over to the tunnel. `Rc::into_inner` succeeds, because the upgrade request
                // has been forwarded completely and no longer references the reader.
                if let Some((io, first)) = Rc::into_inner(reader).map(Reader::into_parts) {
                    Box::pin(upgrade::relay_tunnel(&client, io, first, tunnel)).await;
                }
                return;
            }
        }
    };
    Box::pin(send_error_and_close(&client, &reader.io, refusal)).await;
}

/// Reads the next request head. Returns `None` if the client closes the connection, sends nothing within
/// `idle_timeout`, or is evicted.
async fn read_next_request_head(
    client: &Client,
    reader: &Reader,
    idle_timeout: Duration,
    limits: &Limits,
) -> Result<Option<RequestHead>, ProxyError> {
    let deadline = &client.deadline;
    let (mut wait, mut limit, mut has_begun) = (WaitTimer::default(), idle_timeout, false);
    poll_fn(|cx| {
        // Close an evicted connection even if a request has just arrived, because a new connection has
        // already taken its slot under the connection limit.
        if deadline.is_evicted() {
            return Poll::Ready(Ok(None));
        }
        if let Poll::Ready(head) = reader.poll_head(cx) {
            deadline.mark_busy();
            return Poll::Ready(head);
        }
        if !has_begun && reader.has_partial_head() {
            (has_begun, limit) = (true, limits.header_timeout);
            deadline.mark_waiting();
            wait.restart();
        } else if !has_begun && limit > DRAIN_IDLE_TIMEOUT && client.worker.is_draining() {
            // The node is shutting down, so shorten the idle timeout. Do not close immediately, because the
            // client's next request may already be in transit.
            limit = DRAIN_IDLE_TIMEOUT;
            wait.restart();
        }
        if wait.is_over(deadline, cx, limit) {
            return Poll::Ready(if has_begun { Err(ProxyError::RequestTimeout) } else { Ok(None) });
        }
        Poll::Pending
    })
    .await
}

/// Handles one request and writes its response.
async fn handle_request(
    client: &Rc<Client>,
    reader: &Rc<Reader>,
    mut head: RequestHead,
) -> ActionAfterResponse {
    let _state_memory = reserve_request_state();
    let RequestHead { parts, keep_alive, memory: head_memory, .. } = &mut head;
    let request = RequestFramingInfo {
        version: parts.version,
        takes_trailers: headers::accepts_trailers(&parts.headers),
    };
    let mut watch = DisconnectWatch::new(reader.io.tcp());
    let responded = {
        let mut respond = pin!(respond(client, parts, ClientBody::from_http1_reader(reader)));
        poll_fn(|cx| match respond.as_mut().poll(cx) {
            Poll::Ready(responded) => Poll::Ready(Some(responded)),
            Poll::Pending if client.is_yielding.get() => Poll::Pending,
            Poll::Pending if reader.poll_disconnected(cx, &mut watch) => Poll::Ready(None),
            Poll::Pending if client.is_waiting.get() && watch.has_peer_closed() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    };
    let Some((response, tunnel)) = responded else { return ActionAfterResponse::Close };
    let (head, mut body) = response.into_parts();
    let end = BodyDelimiter::for_body(&body, &request);
    let closes = head.headers.get(header::CONNECTION).is_some_and(|value| value == "close");
    let stays_open = *keep_alive && !closes && end != BodyDelimiter::Connection && reader.skip_body();
    let buffers = &client.worker.buffers;
    let bytes = {
        let mut out = buffers.scratch.borrow_empty();
        out.extend_from_slice(reader.take_unsent_100_continue());
        write_response_head(&mut out, &head, body.lines.take(), &request, end, stays_open, &buffers.date);
        Rc::<[u8]>::from(&out[..])
    };
    if head_memory.bytes() > 0 {
        free_request_head(parts);
    }
    head_memory.resize_unless_small(bytes.len());
    if body.as_sendable_file().is_some() && end != BodyDelimiter::Head && matches!(reader.io, Io::Tcp(_)) {
        drop(head);
        return match Box::pin(send_file_response(client, reader.io.tcp(), bytes, body)).await {
            Some(()) => action_after_complete_response(reader, stays_open),
            None => ActionAfterResponse::Close,
        };
    }
    if matches!((end, &reader.io), (BodyDelimiter::Length(SPLICED_BYTES_MIN..), Io::Tcp(_)))
        && body.is_spliceable()
        && let Some(pipe) = BodyPipe::take(&client.worker)
    {
        drop(head);
        return match Box::pin(splice_response(client, reader, bytes, body, pipe)).await {
            Some(()) => action_after_complete_response(reader, stays_open),
            None => ActionAfterResponse::Close,
        };
    }
    let idle_timeout = body.client_read_timeout();
    let body = match end {
        BodyDelimiter::Head => None,
        BodyDelimiter::Length(_) | BodyDelimiter::Connection => Some((body, Framing::Plain)),
        BodyDelimiter::Chunks if request.takes_trailers => Some((body, Framing::chunks(&head.headers))),
        BodyDelimiter::Chunks => Some((body, Framing::Chunks(Rc::default()))),
    };
    drop(head);
    let (mut sending, mut wait) = (MessageWriter::new(bytes, body), WaitTimer::default());
    sending.ends_connection = !stays_open && tunnel.is_none();
    if client.batches_writes.take() {
        yield_to_ready_tasks().await;
    }
    let is_sent = poll_fn(|cx| {
        if let Poll::Ready(sent) = sending.poll(&reader.io, cx, &buffers.scratch) {
            return Poll::Ready(sent.is_ok());
        }
        if !sending.is_blocked() || sending.has_progressed() {
            wait.restart();
        }
        // Disconnect the client if it has stopped reading the response for longer than the idle timeout.
        if sending.is_blocked() && wait.is_over(&client.deadline, cx, idle_timeout) {
            return Poll::Ready(false);
        }
        if reader.poll_disconnected(cx, &mut watch) { Poll::Ready(false) } else { Poll::Pending }
    })
    .await;
    if !is_sent && end == BodyDelimiter::Connection {
        // Abort with a TCP reset, because this response is delimited by closing the connection, and a normal
        // close would make the truncated body look complete.
        let _ = reader.io.tcp().set_zero_linger();
    } else if !stays_open && tunnel.is_none() {
        reader.io.send_close_notify();
    }
    match tunnel {
        _ if !is_sent => ActionAfterResponse::Close,
        Some(tunnel) => ActionAfterResponse::Tunnel(tunnel),
        None => action_after_complete_response(reader, stays_open),
    }
}

#[inline]
fn action_after_complete_response(reader: &Reader, stays_open: bool) -> ActionAfterResponse {
    match stays_open {
        true => ActionAfterResponse::Request,
        false if reader.has_pending_input() => ActionAfterResponse::Linger,
        false => ActionAfterResponse::Close,
    }
}

/// The way in which the end of a response is delimited (RFC 9112, section 6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyDelimiter {
    /// The response has no body, regardless of its headers.
    Head,
    Length(u64),
    Chunks,
    Connection,
}

impl BodyDelimiter {
    fn for_body(body: &ResponseBody, request: &RequestFramingInfo) -> Self {
        match body.sent_length() {
            None if body.is_omitted => Self::Head,
            Some(length) => Self::Length(length),
            None if request.version == Version::HTTP_10 => Self::Connection,
            None => Self::Chunks,
        }
    }
}

/// Serializes a response head. The endpoint's `Content-Length` and `Transfer-Encoding` are replaced to match
/// `end`, the way in which the body is delimited for the client.
fn write_response_head(
    out: &mut Vec<u8>,
    head: &response::Parts,
    lines: Option<FieldLines>,
    request: &RequestFramingInfo,
    end: BodyDelimiter,
    stays_open: bool,
    date: &DateHeaderCache,
) {
    let version: &[u8] = if request.version == Version::HTTP_10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " };
    let own = head.extensions.get::<ReasonPhrase>().map(ReasonPhrase::as_bytes);
    let reason = own.unwrap_or_else(|| head.status.canonical_reason().unwrap_or_default().as_bytes());
    for piece in [version, head.status.as_str().as_bytes(), b" ", reason, b"\r\n"] {
        out.extend_from_slice(piece);
    }
    let mut has_date = false;
    if let Some(lines) = lines {
        out.extend_from_slice(lines.as_bytes());
        has_date = lines.has_date;
    }
    let mut field = |name: &str, value: &[u8]| write_field(out, name, value);
    // Keep the endpoint's `Content-Length` on a bodiless response, such as a response to HEAD, where it gives
    // the size that a GET would return.
    let keeps_content_length = end == BodyDelimiter::Head;
    let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in &head.headers {
        let is_passed_on = match name {
            name if *name == header::CONTENT_LENGTH => keeps_content_length,
            name if *name == header::TRANSFER_ENCODING => false,
            name if *name == header::CONNECTION => switches,
            _ => true,
        };
        has_date |= *name == header::DATE;
        if is_passed_on {
            field(name.as_str(), value.as_bytes());
        }
    }
    match end {
        BodyDelimiter::Length(length) => {
            field("content-length", itoa::Buffer::new().format(length).as_bytes());
        }
        BodyDelimiter::Chunks => field("transfer-encoding", b"chunked"),
        BodyDelimiter::Head | BodyDelimiter::Connection => {}
    }
    if switches {
    } else if !stays_open {
        field("connection", b"close");
    } else if request.version == Version::HTTP_10 {
        field("connection", b"keep-alive");
    }
    if !has_date {
        date.with_header_value(|now| field("date", now));
    }
    out.extend_from_slice(b"\r\n");
}

/// Sends the error response, if any, discards the client's remaining input, and closes the connection.
async fn send_error_and_close(client: &Client, io: &Io, refusal: Option<ProxyError>) {
    if let Some(refusal) = &refusal {
        let response = early_rejection::reject_http1(
            &client.worker,
            &client.listener,
            client.peer.ip.as_bytes(),
            refusal,
        );
        early_rejection::count_as_request(&client.worker, refusal);
        let mut written = 0;
        let write = poll_fn(|cx| {
            while written < response.len() {
                written += ready!(io.poll_write(cx, &response[written..]))?;
            }
            Poll::Ready(io::Result::Ok(()))
        });
        if !matches!(tokio::time::timeout(ERROR_WRITE_TIMEOUT, write).await, Ok(Ok(()))) {
            return;
        }
    }
    // The rejected clients of a flood would fill the memory while their input is discarded.
    if Relief::CloseSlow.is_needed() {
        return;
    }
    // Mark the connection as idle while its input is discarded, so that it can be evicted at the connection
    // limit.
    client.deadline.mark_idle();
    let linger = if refusal.is_some() { Linger::BRIEF } else { Linger::AFTER_REJECTED_UPLOAD };
    linger.close(client, io).await;
}
