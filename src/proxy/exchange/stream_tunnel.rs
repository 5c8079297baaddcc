//! A WebSocket whose client uses a stream of HTTP/2 (RFC 8441).
//!
//! Job: [`StreamRelay`] carries bytes between a stream and an endpoint's connection until both ways have ended.
//! Invariants: each way holds one piece at most, and reads no further before that is taken; the end of one way is passed on and
//! leaves the other alone, a reset is passed on as a reset. Neighbours: `upgrade` makes the endpoint's side, `relay` does the
//! same between two sockets.

use std::{
    future::poll_fn,
    io,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};

use crate::proxy::{
    exchange::{client::Client, stream::ClientStream},
    framing::http2::{frame::Code, session::Reset},
    net::{io::Io, relay::Carried, socket::Watch},
    worker::{deadline::Wait, error::ProxyError},
};

/// A stream, a connection, and what is on its way between them.
pub(crate) struct StreamRelay<'a> {
    client: &'a Client,
    stream: &'a ClientStream,
    endpoint: &'a Io,
    up: Way,
    down: Way,
    /// What the stream has of the last piece, and has not sent.
    unsent: usize,
    pub(crate) carried: Rc<Carried>,
}

#[derive(Default)]
struct Way {
    /// Was read, and is not written yet.
    held: Bytes,
    has_ended: bool,
}

// === impl StreamRelay ===

impl<'a> StreamRelay<'a> {
    /// `early`: what the endpoint has sent already.
    pub(crate) fn new(client: &'a Client, stream: &'a ClientStream, endpoint: &'a Io, early: Bytes) -> Self {
        let down = Way { held: early, has_ended: false };
        Self { client, stream, endpoint, up: Way::default(), down, unsent: 0, carried: Rc::default() }
    }

    /// Carries until both ways have ended, or nothing moves for `idle`.
    pub(crate) async fn run(mut self, idle: Duration) -> Result<(), ProxyError> {
        let mut wait = Wait::default();
        let mut watch = Watch::new(self.endpoint.tcp());
        let ended: io::Result<()> = poll_fn(|cx| {
            let carried = self.carried();
            if self.poll(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            // Only an error tells that an endpoint is gone which has ended before.
            if self.down.has_ended && watch.gone(cx).is_some() {
                return Poll::Ready(Ok(()));
            }
            if self.carried() != carried {
                wait.restart();
            }
            if wait.is_over(&self.client.deadline, cx, idle) {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            Poll::Pending
        })
        .await;
        let Err(error) = ended else { return Ok(()) };
        // Who is left is to know that this was no end.
        self.stream.reset(Code::Cancel);
        let _ = self.endpoint.tcp().set_zero_linger();
        if error.kind() == io::ErrorKind::TimedOut {
            return Err(ProxyError::StreamIdle);
        }
        self.carried.reset.set(true);
        Ok(())
    }

    fn carried(&self) -> (u64, u64) {
        (self.carried.up.get(), self.carried.down.get())
    }

    /// Moves what can be moved; ready when both ways have ended. An error: one side is gone.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // First: what an endpoint sent before it closed can still be read when writing to it fails.
        let down = if self.down.has_ended { Poll::Ready(Ok(())) } else { self.poll_down(cx) };
        // Even if that has failed: a client's last message may come with its reset.
        if !self.up.has_ended {
            self.up.has_ended = self.poll_up(cx)?.is_ready();
        }
        self.down.has_ended = down?.is_ready();
        if self.up.has_ended && self.down.has_ended {
            return Poll::Ready(Ok(()));
        }
        self.stream.watch(cx).map_err(gone)?;
        Poll::Pending
    }

    /// From the client to the endpoint.
    fn poll_up(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.up.held.is_empty() {
                let written = match ready!(self.endpoint.poll_write(cx, &self.up.held)) {
                    Ok(written) => written,
                    // It takes no more, and may still have something to say.
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Poll::Ready(Ok(())),
                    Err(error) => return Poll::Ready(Err(error)),
                };
                self.up.held.advance(written);
                self.client.listener.bytes_in.add(written as u64);
                self.carried.up.set(self.carried.up.get() + written as u64);
            }
            match ready!(self.stream.poll_frame(cx)) {
                // Fields after the last byte mean nothing here.
                Some(Ok(frame)) => self.up.held = frame.into_data().unwrap_or_default(),
                Some(Err(_)) => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                None => {
                    // An endpoint that is gone needs no end.
                    let _ = self.endpoint.end();
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }

    /// From the endpoint to the client.
    fn poll_down(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if !self.down.held.is_empty() {
                self.unsent = self.down.held.len();
                self.stream.send_data(std::mem::take(&mut self.down.held), false).map_err(gone)?;
            }
            let unsent = self.stream.watch(cx).map_err(gone)?;
            let sent = (std::mem::replace(&mut self.unsent, unsent) - unsent) as u64;
            self.client.listener.bytes_out.add(sent);
            self.carried.down.set(self.carried.down.get() + sent);
            if unsent > 0 {
                return Poll::Pending;
            }
            let buffers = &self.client.worker.buffers;
            if ready!(buffers.poll_read(self.endpoint, cx, &mut self.down.held, usize::MAX))? == 0 {
                self.stream.send_data(Bytes::new(), true).map_err(gone)?;
                return Poll::Ready(Ok(()));
            }
        }
    }
}

fn gone(_: Reset) -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}
