//! Relays a WebSocket between an HTTP/2 stream (RFC 8441) and an endpoint's connection.
//!
//! Each direction buffers at most one chunk. A half-close is passed on without affecting the other direction,
//! and a reset is passed on as a reset.

use std::{
    future::poll_fn,
    io,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use gogate_http::{
    framing::http2::{frame::Code, session::StreamResetError},
    net::{io::Io, relay::RelayStats, socket::DisconnectWatch, websocket::FrameScanner},
    worker::{deadline::WaitTimer, error::ProxyError},
};

use crate::exchange::{client::Client, input::stream::ClientStream};

pub(crate) struct StreamRelay<'a> {
    client: &'a Client,
    stream: &'a ClientStream,
    endpoint: &'a Io,
    up: RelayDirection,
    down: RelayDirection,
    /// The number of bytes of the last chunk that are still queued on the stream.
    unsent: usize,
    pub(crate) carried: Rc<RelayStats>,
}

struct RelayDirection {
    /// Bytes that have been read but not written yet.
    pending: Bytes,
    has_ended: bool,
    frames: FrameScanner,
}

impl<'a> StreamRelay<'a> {
    /// Creates a relay. `early` holds the bytes that arrived together with the endpoint's 101 response.
    pub(crate) fn new(client: &'a Client, stream: &'a ClientStream, endpoint: &'a Io, early: Bytes) -> Self {
        let [up, down] = [Bytes::new(), early].map(|pending| RelayDirection {
            pending,
            has_ended: false,
            frames: FrameScanner::at_start(),
        });
        Self { client, stream, endpoint, up, down, unsent: 0, carried: Rc::default() }
    }

    /// Relays until both directions have ended, or no bytes are transferred for `idle`.
    pub(crate) async fn run(mut self, idle: Duration) -> Result<(), ProxyError> {
        let mut wait = WaitTimer::default();
        let mut watch = DisconnectWatch::new(self.endpoint.tcp());
        let ended: io::Result<()> = poll_fn(|cx| {
            if self.client.is_newly_banned() {
                return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
            }
            let carried = self.bytes_relayed();
            if self.poll(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            // End the tunnel if an endpoint that had half-closed has now disconnected. Its socket is no
            // longer read, so only a socket error reveals the disconnect.
            if self.down.has_ended && watch.poll_disconnect(cx).is_some() {
                return Poll::Ready(Ok(()));
            }
            if self.bytes_relayed() != carried {
                wait.restart();
            }
            if wait.is_over(&self.client.deadline, cx, idle) {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            Poll::Pending
        })
        .await;
        let Err(error) = ended else { return Ok(()) };
        // Reset both sides, so that neither mistakes the failure for a clean close.
        self.stream.reset(Code::Cancel);
        let _ = self.endpoint.tcp().set_zero_linger();
        if error.kind() == io::ErrorKind::TimedOut {
            return Err(ProxyError::StreamIdle);
        }
        if error.kind() == io::ErrorKind::PermissionDenied {
            return Err(ProxyError::Banned);
        }
        self.carried.reset.set(true);
        Ok(())
    }

    fn update_websocket_state(&self, has_endpoint_left: bool) {
        self.carried
            .websocket
            .update(|state| state.next(&self.up.frames, &self.down.frames, has_endpoint_left));
    }

    fn bytes_relayed(&self) -> (u64, u64) {
        (self.carried.up.get(), self.carried.down.get())
    }

    /// Transfers bytes until both directions have ended. Returns an error if either side has disconnected.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Relay from the endpoint first, so that its final bytes reach the client even if writing to the
        // endpoint then fails.
        let down = if self.down.has_ended { Poll::Ready(Ok(())) } else { self.poll_endpoint_to_client(cx) };
        // Relay from the client even if the other direction has failed, because the client's last message may
        // arrive together with its RST_STREAM.
        if !self.up.has_ended {
            self.up.has_ended = self.poll_client_to_endpoint(cx)?.is_ready();
        }
        self.down.has_ended = down?.is_ready();
        if self.up.has_ended && self.down.has_ended {
            return Poll::Ready(Ok(()));
        }
        self.stream.watch_unsent_bytes(cx).map_err(stream_reset_to_io_error)?;
        Poll::Pending
    }

    fn poll_client_to_endpoint(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.up.pending.is_empty() {
                let written = match ready!(self.endpoint.poll_write(cx, &self.up.pending)) {
                    Ok(written) => written,
                    // The endpoint has stopped reading, but may still send data.
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Poll::Ready(Ok(())),
                    Err(error) => return Poll::Ready(Err(error)),
                };
                self.up.pending.advance(written);
                self.client.listener.bytes_in.add(written as u64);
                self.carried.up.set(self.carried.up.get() + written as u64);
            }
            match ready!(self.stream.poll_frame(cx)) {
                // Trailers have no meaning in a tunnel and are dropped.
                Some(Ok(frame)) => {
                    self.up.pending = frame.into_data().unwrap_or_default();
                    self.up.frames.scan(&self.up.pending);
                    self.update_websocket_state(false);
                }
                Some(Err(_)) => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                None => {
                    // The shutdown can fail if the endpoint has disconnected already, which is harmless.
                    let _ = self.endpoint.end();
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }

    fn poll_endpoint_to_client(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if !self.down.pending.is_empty() {
                self.down.frames.scan(&self.down.pending);
                self.update_websocket_state(false);
                self.unsent = self.down.pending.len();
                self.stream
                    .queue_data(std::mem::take(&mut self.down.pending), false)
                    .map_err(stream_reset_to_io_error)?;
            }
            let unsent = self.stream.watch_unsent_bytes(cx).map_err(stream_reset_to_io_error)?;
            let sent = (std::mem::replace(&mut self.unsent, unsent) - unsent) as u64;
            self.client.listener.bytes_out.add(sent);
            self.carried.down.set(self.carried.down.get() + sent);
            if unsent > 0 {
                return Poll::Pending;
            }
            let buffers = &self.client.worker.buffers;
            let read = ready!(buffers.poll_read(self.endpoint, cx, &mut self.down.pending, usize::MAX));
            self.update_websocket_state(matches!(read, Ok(0) | Err(_)) && !self.up.has_ended);
            if read? == 0 {
                self.stream.queue_data(Bytes::new(), true).map_err(stream_reset_to_io_error)?;
                return Poll::Ready(Ok(()));
            }
        }
    }
}

fn stream_reset_to_io_error(_: StreamResetError) -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}
