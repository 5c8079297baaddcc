//! Lingering close: reads and discards the data that a client sends after its response.
//!
//! Closing immediately would reset the connection or stream, and a client that reads only after sending would
//! lose the response (RFC 9112, section 9.6). Total time, idle time and bytes are all limited.

use std::{
    future::poll_fn,
    task::{Context, Poll},
    time::Duration,
};

use gogate_http::{net::io::Io, worker::deadline::WaitTimer};

use crate::exchange::client::Client;

const DISCARDED_BYTES_MAX: usize = 1 << 30;
const SECOND: Duration = Duration::from_secs(1);

/// The time limits of a lingering close.
#[derive(Debug, Clone, Copy)]
pub(super) struct Linger {
    time: Duration,
    /// The maximum duration of a lingering close while the node is shutting down.
    drain_time: Duration,
    idle_timeout: Duration,
}

impl Linger {
    /// Short timeouts for a lingering close, which only discard data that is already in transit.
    pub(super) const BRIEF: Self = Self { time: SECOND, drain_time: SECOND, idle_timeout: SECOND };
    /// Timeouts for discarding the rest of a rejected upload. They are nginx's defaults, but shorter during
    /// shutdown.
    pub(super) const AFTER_REJECTED_UPLOAD: Self =
        Self { time: Duration::from_secs(30), drain_time: SECOND, idle_timeout: Duration::from_secs(5) };
    /// Timeouts for closing an HTTP/2 connection whose client may still be downloading the last response and
    /// sending window updates.
    pub(super) const DURING_DOWNLOAD: Self =
        Self { drain_time: Self::AFTER_REJECTED_UPLOAD.time, ..Self::AFTER_REJECTED_UPLOAD };

    /// Shuts down the write half of the connection, and discards input until EOF or a limit.
    pub(super) async fn close(self, client: &Client, io: &Io) {
        let read = |cx: &mut Context<'_>| {
            let read = client.worker.buffers.poll_read_with(io, cx, usize::MAX, |_| {});
            read.map(|read| read.ok().filter(|bytes| *bytes > 0))
        };
        if io.end().is_ok() {
            self.discard_input(client, read).await;
        }
    }

    /// Calls `read` until EOF or a limit. `read` returns the number of bytes discarded, or `None` at EOF.
    pub(super) async fn discard_input(
        self,
        client: &Client,
        mut read: impl FnMut(&mut Context<'_>) -> Poll<Option<usize>>,
    ) {
        let (deadline, began) = (&client.deadline, client.worker.deadlines.coarse_now());
        let (mut wait, mut left) = (WaitTimer::default(), DISCARDED_BYTES_MAX);
        poll_fn(|cx| {
            while let Poll::Ready(bytes) = read(cx) {
                let Some(rest) = bytes.and_then(|bytes| left.checked_sub(bytes)) else {
                    return Poll::Ready(());
                };
                left = rest;
                wait.restart();
            }
            let (time, idle_timeout) = if client.worker.is_draining() {
                (self.drain_time, SECOND)
            } else {
                (self.time, self.idle_timeout)
            };
            let is_over = deadline.is_reached(began + time, cx) || wait.is_over(deadline, cx, idle_timeout);
            if is_over || deadline.is_evicted() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
