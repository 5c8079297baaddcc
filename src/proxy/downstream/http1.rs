//! A client's connection over HTTP/1, from first byte to close.
//!
//! Job: [`serve`] takes one request after another from its [`Reader`], has `exchange` respond to it, and writes the response.
//! Invariants: a request is read once the response before it is out; without a request a connection holds its socket and
//! little more, for what an exchange needs is in a box of its own; whoever waits has a deadline, and is given up when its
//! client is gone. Neighbours: `listener` hands over sockets, `upgrade` carries what follows a 101.

use std::{
    future::{Future, poll_fn},
    io,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use http::{Method, StatusCode, Version, header, response};
use http_body::Body;
use hyper::ext::ReasonPhrase;

use crate::{
    config::document::Limits,
    proxy::{
        downstream::{http2, large::pin_large, linger::Linger, permit::Permit},
        exchange::{
            client::Client,
            reader::{ClientBody, Reader},
            record, respond,
            server::Server,
            upgrade::{self, Tunnel},
        },
        framing::{field_lines::FieldLines, proxy_protocol::Addresses, request::RequestHead},
        head::headers::{self, ClientTls},
        net::{
            io::Io,
            sending::{Framing, Sending, write_field},
            socket::Watch,
        },
        worker::{buffers::Date, deadline::Wait, error::ProxyError, listener_state::ListenerState},
    },
    telemetry::metrics::OTHER,
};

/// For how long a client may take to read why its head is refused.
const REFUSAL_WITHIN: Duration = Duration::from_secs(1);

/// For how long an idle connection stays open after the drain began.
const LAST_REQUEST: Duration = Duration::from_secs(1);

/// What follows a request.
enum Next {
    Request,
    /// Nothing: its client was told so, or is gone.
    Close,
    /// The same, and the client may still be sending.
    Linger,
    Tunnel(Box<Tunnel>),
}

/// What a response depends on beside its own head.
struct Asked {
    version: Version,
    is_head: bool,
    takes_trailers: bool,
}

// === a connection ===

/// Serves a client until either side has had enough. The permit goes with the connection.
pub(crate) fn serve(
    server: Rc<Server>,
    listener: Rc<ListenerState>,
    io: Io,
    ends: Addresses,
    tls: Option<ClientTls>,
    permit: Permit,
) -> impl Future<Output = ()> {
    // Before the future, which would keep room for all arguments for as long as the connection lasts.
    let limits = Arc::clone(&server.view().table.routing.limits);
    let reader = Rc::new(Reader::new(io, Rc::clone(&server.worker.buffers), Arc::clone(&limits)));
    serve_requests(Client::new(server, listener, ends, tls, &limits), reader, limits, permit)
}

async fn serve_requests(client: Rc<Client>, reader: Rc<Reader>, limits: Arc<Limits>, permit: Permit) {
    let mut patience = limits.header_timeout;
    let refusal = loop {
        let exchange = match next_head(&client, &reader, patience, &limits).await {
            Ok(Some(head)) => pin_large(|| exchange(&client, &reader, head)),
            Ok(None) if reader.speaks_http2() => {
                // Nobody else has it: there was no request.
                if let Some((io, first)) = Rc::into_inner(reader).map(Reader::into_parts) {
                    tokio::task::spawn_local(http2::serve(client, limits, io, first, permit));
                }
                return;
            }
            Ok(None) => return reader.io.say_end(),
            Err(refusal) => break Some(refusal),
        };
        match exchange.await {
            Next::Request => patience = limits.keep_alive,
            Next::Close => return,
            Next::Linger => break None,
            Next::Tunnel(tunnel) => {
                // Nobody else has it: what becomes a tunnel has been sent whole.
                if let Some((io, first)) = Rc::into_inner(reader).map(Reader::into_parts) {
                    Box::pin(upgrade::carry(&client, io, first, tunnel)).await;
                }
                return;
            }
        }
    };
    Box::pin(send_error_and_close(&client, &reader.io, refusal)).await;
}

/// Waits for a request's head: for its first byte as long as `patience` lasts. None: it did not come, or the connection's
/// place is needed.
async fn next_head(
    client: &Client,
    reader: &Reader,
    patience: Duration,
    limits: &Limits,
) -> Result<Option<RequestHead>, ProxyError> {
    let deadline = &client.deadline;
    deadline.mark_idle();
    let (mut wait, mut limit, mut has_begun) = (Wait::default(), patience, false);
    poll_fn(|cx| {
        // Even if a request has just come: the place is taken.
        if deadline.is_evicted() {
            return Poll::Ready(Ok(None));
        }
        if let Poll::Ready(head) = reader.poll_head(cx) {
            deadline.mark_busy();
            return Poll::Ready(head);
        }
        if !has_begun && reader.in_head() {
            (has_begun, limit) = (true, limits.header_timeout);
            wait.restart();
        } else if !has_begun && limit > LAST_REQUEST && client.worker.is_draining() {
            // Its next request may be on its way already: it gets a response, which closes the connection.
            limit = LAST_REQUEST;
            wait.restart();
        }
        if wait.is_over(deadline, cx, limit) {
            return Poll::Ready(if has_begun { Err(ProxyError::RequestTimeout) } else { Ok(None) });
        }
        Poll::Pending
    })
    .await
}

/// One request, from its head until its response is out.
async fn exchange(client: &Rc<Client>, reader: &Rc<Reader>, mut head: RequestHead) -> Next {
    let RequestHead { parts, keep_alive, .. } = &mut head;
    let asked = Asked {
        version: parts.version,
        is_head: parts.method == Method::HEAD,
        takes_trailers: headers::takes_trailers(&parts.headers),
    };
    let mut watch = Watch::new(reader.io.tcp());
    let responded = {
        let mut respond = pin!(respond(client, parts, ClientBody::of(reader)));
        poll_fn(|cx| match respond.as_mut().poll(cx) {
            Poll::Ready(responded) => Poll::Ready(Some(responded)),
            Poll::Pending if reader.poll_disconnected(cx, &mut watch) => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    };
    let Some((response, tunnel)) = responded else { return Next::Close };
    let (head, mut body) = response.into_parts();
    let end = End::of(head.status, &asked, body.size_hint().exact());
    let closes = head.headers.get(header::CONNECTION).is_some_and(|value| value == "close");
    let stays = *keep_alive && !closes && end != End::Connection && reader.skip_body();
    let buffers = &client.worker.buffers;
    let bytes = {
        let mut out = buffers.scratch.borrow_empty();
        out.extend_from_slice(reader.take_unsent_continue());
        write_head(&mut out, &head, body.lines.take(), &asked, end, stays, &buffers.date);
        Rc::from(&out[..])
    };
    let patience = body.patience();
    let body = match end {
        End::Head => None,
        End::Length(_) | End::Connection => Some((body, Framing::Plain)),
        End::Chunks if asked.takes_trailers => Some((body, Framing::chunks(&head.headers))),
        End::Chunks => Some((body, Framing::Chunks(Rc::default()))),
    };
    drop(head);
    let (mut sending, mut wait) = (Sending::new(bytes, body), Wait::default());
    sending.ends_connection = !stays && tunnel.is_none();
    let is_sent = poll_fn(|cx| {
        if let Poll::Ready(sent) = sending.poll(&reader.io, cx, &buffers.scratch) {
            return Poll::Ready(sent.is_ok());
        }
        if !sending.is_blocked() || sending.has_progressed() {
            wait.restart();
        }
        // A client that takes nothing for as long as a body may stand still is given up.
        if sending.is_blocked() && wait.is_over(&client.deadline, cx, patience) {
            return Poll::Ready(false);
        }
        if reader.poll_disconnected(cx, &mut watch) { Poll::Ready(false) } else { Poll::Pending }
    })
    .await;
    if !is_sent && end == End::Connection {
        // Only a reset says that the response is not whole.
        let _ = reader.io.tcp().set_zero_linger();
    } else if !stays && tunnel.is_none() {
        reader.io.say_end();
    }
    match tunnel {
        _ if !is_sent => Next::Close,
        Some(tunnel) => Next::Tunnel(tunnel),
        None if stays => Next::Request,
        None if reader.has_more() => Next::Linger,
        None => Next::Close,
    }
}

// === a response's head ===

/// Where a response ends for its client (RFC 9112, section 6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// With its head, whatever that says of a body.
    Head,
    Length(u64),
    Chunks,
    Connection,
}

impl End {
    fn of(status: StatusCode, asked: &Asked, length: Option<u64>) -> Self {
        match length {
            _ if asked.is_head || status.is_informational() => Self::Head,
            _ if matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) => Self::Head,
            Some(length) => Self::Length(length),
            None if asked.version == Version::HTTP_10 => Self::Connection,
            None => Self::Chunks,
        }
    }
}

/// Writes a head whose framing is this gateway's own word. `stays`: the client may send another request.
fn write_head(
    out: &mut Vec<u8>,
    head: &response::Parts,
    lines: Option<FieldLines>,
    asked: &Asked,
    end: End,
    stays: bool,
    date: &Date,
) {
    let version: &[u8] = if asked.version == Version::HTTP_10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " };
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
    // A response to HEAD has the length that one to GET would have; 1xx and 204 never have one.
    let may_tell_length =
        end == End::Head && !head.status.is_informational() && head.status != StatusCode::NO_CONTENT;
    let switches = head.status == StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in &head.headers {
        let is_passed_on = match name {
            name if *name == header::CONTENT_LENGTH => may_tell_length,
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
        End::Length(length) => field("content-length", itoa::Buffer::new().format(length).as_bytes()),
        End::Chunks => field("transfer-encoding", b"chunked"),
        End::Head | End::Connection => {}
    }
    if switches {
    } else if !stays {
        field("connection", b"close");
    } else if asked.version == Version::HTTP_10 {
        field("connection", b"keep-alive");
    }
    if !has_date {
        date.with(|now| field("date", now));
    }
    out.extend_from_slice(b"\r\n");
}

// === the end ===

/// Tells the client why it was read no further, and lets what it still sends run out.
async fn send_error_and_close(client: &Client, io: &Io, refusal: Option<ProxyError>) {
    if let Some(refusal) = &refusal {
        let id = record::refuse(
            &client.worker,
            &client.listener,
            client.peer.ip.as_bytes(),
            Version::HTTP_11,
            refusal,
        );
        client.worker.unrouted.count(OTHER, refusal.row().status.as_u16(), Duration::ZERO);
        let response = refusal.raw_response(&id);
        let mut written = 0;
        let write = poll_fn(|cx| {
            while written < response.len() {
                written += ready!(io.poll_write(cx, &response[written..]))?;
            }
            Poll::Ready(io::Result::Ok(()))
        });
        if !matches!(tokio::time::timeout(REFUSAL_WITHIN, write).await, Ok(Ok(()))) {
            return;
        }
    }
    // Its place may go to a new client.
    client.deadline.mark_idle();
    let linger = if refusal.is_some() { Linger::BRIEF } else { Linger::UPLOAD };
    linger.close(client, io).await;
}
