//! What a client still sends after its response is read and dropped.
//!
//! Ending at once would reset the connection or the stream, and clients that first send and then read would lose the
//! response (RFC 9112, section 9.6). Invariant: it is bounded in time, in silence and in bytes. Neighbours: `http1` and
//! `http2` call.

use std::{
    future::poll_fn,
    task::{Context, Poll},
    time::Duration,
};

use crate::proxy::{exchange::client::Client, net::io::Io, worker::deadline::Wait};

const BYTES_MAX: usize = 1 << 30;
const SECOND: Duration = Duration::from_secs(1);

/// For how long it is read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Linger {
    time: Duration,
    /// The same when the node stops.
    drain_time: Duration,
    silence: Duration,
}

impl Linger {
    /// For what was on its way already.
    pub(super) const BRIEF: Self = Self { time: SECOND, drain_time: SECOND, silence: SECOND };
    /// For an upload that was refused; as long as nginx does. A node that stops does not wait for what nobody needs.
    pub(super) const UPLOAD: Self =
        Self { time: Duration::from_secs(30), drain_time: SECOND, silence: Duration::from_secs(5) };
    /// For a client of HTTP/2, which writes as long as it reads the last response.
    pub(super) const DOWNLOAD: Self = Self { drain_time: Self::UPLOAD.time, ..Self::UPLOAD };

    /// Ends this direction of a connection, and reads the other to its end.
    pub(super) async fn close(self, client: &Client, io: &Io) {
        let read = |cx: &mut Context<'_>| {
            let read = client.worker.buffers.poll_read_with(io, cx, usize::MAX, |_| {});
            read.map(|read| read.ok().filter(|bytes| *bytes > 0))
        };
        if io.end().is_ok() {
            self.run(client, read).await;
        }
    }

    /// `read` drops some bytes and says how many; none at the end.
    pub(super) async fn run(
        self,
        client: &Client,
        mut read: impl FnMut(&mut Context<'_>) -> Poll<Option<usize>>,
    ) {
        let (deadline, began) = (&client.deadline, client.worker.deadlines.coarse_now());
        let (mut wait, mut left) = (Wait::default(), BYTES_MAX);
        poll_fn(|cx| {
            while let Poll::Ready(bytes) = read(cx) {
                let Some(rest) = bytes.and_then(|bytes| left.checked_sub(bytes)) else {
                    return Poll::Ready(());
                };
                left = rest;
                wait.restart();
            }
            let (time, silence) = if client.worker.is_draining() {
                (self.drain_time, SECOND)
            } else {
                (self.time, self.silence)
            };
            let is_over = deadline.has_come(began + time, cx) || wait.is_over(deadline, cx, silence);
            if is_over || deadline.is_evicted() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
