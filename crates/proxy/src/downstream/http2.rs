//! Serves a client's HTTP/2 connection.
//!
//! The connection and all its streams run in one task. Each poll reads from the socket, advances the streams,
//! and writes their frames in one batch. `limits.streams`, [`RapidResets`] and the frame limits of the session
//! bound the work that an abusive client can cause.

use std::{
    cell::RefCell,
    future::{Future, poll_fn},
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, Stream};
use gogate_config::document::Limits;
use gogate_http::{
    framing::http2::{
        frame::Code,
        session::{Request, Session},
    },
    memory::pressure::{self, Relief},
    net::{io::Io, socket},
    worker::{deadline::WaitTimer, error::ProxyError},
};
use socket2::SockRef;

use crate::{
    downstream::{
        http2_stream::serve_stream, large::box_pin_in_place, linger::Linger, permit::Permit,
        rapid_reset::RapidResets, request_stream::StreamOutcome,
    },
    exchange::client::Client,
};

/// Timeout for the client to acknowledge a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum bytes read in one poll, so that the worker's other connections are not starved.
const READ_BYTES_PER_POLL: usize = 32 << 10;

/// Maximum number of unsent bytes in the socket's kernel buffer. On a slow link, a larger buffer would delay
/// window updates and the frames of other streams by minutes.
const KERNEL_UNSENT_BYTES_MAX: u32 = 128 << 10;

/// The `gogate_rejections_total` reasons for connections closed because of rapid resets or a frame flood.
const RAPID_RESET_REASON: &str = "http2_resets";
const FRAME_FLOOD_REASON: &str = "http2_flood";

/// An HTTP/2 session together with its socket.
#[derive(Clone, Copy)]
struct SessionIo<'a> {
    client: &'a Client,
    io: &'a Io,
    session: &'a RefCell<Session>,
}

/// The active streams and the shutdown state of a connection.
struct ActiveStreams<'a, F> {
    wire: SessionIo<'a>,
    /// The futures are boxed because `FuturesUnordered` always allocates one spare node, even when it is
    /// empty.
    in_flight: FuturesUnordered<Pin<Box<F>>>,
    resets: RapidResets,
    /// Maximum number of concurrent streams.
    streams_max: u32,
    /// The timer for the keep-alive timeout or, while closing, the shutdown timeout.
    wait: WaitTimer,
    /// Whether a request or its response was in flight at the last poll.
    is_busy: bool,
    is_closing: bool,
}

/// Serves streams until either side closes the connection. `first` holds the bytes already read from `io`.
pub(crate) async fn serve(client: Rc<Client>, limits: Arc<Limits>, io: Io, first: Bytes, permit: Permit) {
    // Ignore a failure to set TCP_NOTSENT_LOWAT, because the connection still works with a longer kernel send
    // queue.
    let _ = SockRef::from(io.tcp())
        .set_tcp_notsent_lowat(KERNEL_UNSENT_BYTES_MAX.min(pressure::output_buffer_bytes_max()));
    let now = client.worker.deadlines.last_tick_time();
    let session = Rc::new(RefCell::new(Session::new(Arc::clone(&limits), now)));
    let wire = SessionIo { client: &client, io: &io, session: &session };
    wire.feed_session(&first);
    drop(first);
    client.deadline.mark_waiting();
    if client
        .deadline
        .run_with_timeout(limits.header_timeout, poll_fn(|cx| wire.poll_preface(cx)))
        .await
        .is_none()
    {
        return;
    }
    let mut streams = ActiveStreams {
        wire,
        in_flight: FuturesUnordered::new(),
        resets: RapidResets::new(now),
        streams_max: limits.streams,
        wait: WaitTimer::default(),
        is_busy: false,
        is_closing: false,
    };
    let begin = |request| serve_stream(client.clone_for_stream(), &session, &permit, request);
    poll_fn(|cx| streams.poll(cx, &begin)).await;
    if session.borrow().has_failed() {
        // Closing with unread input would reset the connection, and the client could miss the GOAWAY with the reason.
        drop(streams);
        if client.deadline.is_evicted() && Relief::CloseIdle.is_needed() && !Relief::CloseSlow.is_needed() {
            // The connection has counted as idle since the kernel accepted its last byte, which a slow client may not have yet.
            client.deadline.mark_busy();
            Box::pin(flush(&client, &io)).await;
        }
        client.deadline.mark_idle();
        Box::pin(Linger::BRIEF.close(&client, &io)).await;
    } else {
        Box::pin(flush_and_close(&client, &io)).await;
    }
}

/// Closes the socket once all data has been sent, because a WINDOW_UPDATE that arrives at a closed socket
/// resets the connection and discards unsent data. If file descriptors are scarce, it waits only until the
/// client is idle.
async fn flush_and_close(client: &Client, io: &Io) {
    flush(client, io).await;
    Linger::DURING_DOWNLOAD.close(client, io).await;
}

async fn flush(client: &Client, io: &Io) {
    client.deadline.mark_waiting();
    client.deadline.run_with_timeout(client.keep_alive, socket::wait_until_sent(io.tcp())).await;
}

impl SessionIo<'_> {
    /// Returns `Ready` once the client has sent its preface or the session has failed.
    fn poll_preface(self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.session.borrow().has_received_preface() {
            self.read_from_socket(cx);
            let _ = self.poll_send_frames(cx, &mut false);
        }
        let session = self.session.borrow();
        if session.has_received_preface() || session.has_failed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Reads up to [`READ_BYTES_PER_POLL`]. Returns `true` if data may remain, in which case no waker is
    /// registered.
    fn read_from_socket(self, cx: &mut Context<'_>) -> bool {
        let mut left = READ_BYTES_PER_POLL;
        while left > 0 && self.session.borrow().can_accept_input() {
            match self
                .client
                .worker
                .buffers
                .poll_read_with(self.io, cx, left, |bytes| self.feed_session(bytes))
            {
                Poll::Ready(Ok(read @ 1..)) => left -= read,
                Poll::Ready(_) => _ = self.session.borrow_mut().fail(None),
                Poll::Pending => return false,
            }
        }
        true
    }

    fn feed_session(self, bytes: &[u8]) {
        let worker = &self.client.worker;
        let mut session = self.session.borrow_mut();
        if session.receive(bytes, worker.deadlines.last_tick_time()) == Err(Code::EnhanceYourCalm) {
            worker.metrics.count_rejection(FRAME_FLOOD_REASON);
        }
        for _ in 0..session.take_shed_streams() {
            worker.metrics.count_rejection(ProxyError::OutOfMemory.report_info().reason);
        }
    }

    /// Writes pending frames until none are left or the client disconnects. Sets `made_progress` if any bytes
    /// were written.
    fn poll_send_frames(self, cx: &mut Context<'_>, made_progress: &mut bool) -> Poll<()> {
        let mut session = self.session.borrow_mut();
        while let bytes @ [_, ..] = session.unsent() {
            let written = self.io.poll_write(cx, bytes);
            let now = self.client.worker.deadlines.last_tick_time();
            if self.io.made_progress() || written.is_ready() {
                *made_progress = true;
                session.mark_bytes_sent(0, now);
            }
            match ready!(written) {
                Ok(bytes) => session.mark_bytes_sent(bytes, now),
                Err(_) => {
                    session.fail(None);
                    break;
                }
            }
        }
        Poll::Ready(())
    }
}

impl<F: Future<Output = StreamOutcome>> ActiveStreams<'_, F> {
    /// Reads frames, advances the streams and writes their output. Returns `Ready` when the connection is
    /// finished.
    fn poll(&mut self, cx: &mut Context<'_>, begin: &impl Fn(Request) -> F) -> Poll<()> {
        let SessionIo { client, session, .. } = self.wire;
        let deadline = &client.deadline;
        deadline.set_waker(cx.waker());
        // If the connection was evicted to make room for another client, close it before accepting new
        // streams. GOAWAY names the last accepted stream, so that the client can retry later streams.
        if deadline.is_evicted() {
            session.borrow_mut().fail(Some(Code::NoError));
        }
        let has_more = self.wire.read_from_socket(cx);
        let has_worked = self.accept_streams(begin) | self.poll_streams(cx);
        if client.worker.is_draining()
            || client.must_reconnect()
            || client.retires_at.is_some_and(|at| deadline.is_reached(at, cx))
        {
            self.begin_graceful_shutdown();
        }
        let mut made_progress = false;
        // Write pending frames. With a slow client, frames can remain unsent after their stream has finished.
        let is_sending = self.wire.poll_send_frames(cx, &mut made_progress).is_pending();
        if session.borrow().is_over() {
            // The HTTP/2 session has ended. Poll the streams a last time, so that their requests record an
            // outcome for logs and metrics.
            self.poll_streams(cx);
            return Poll::Ready(());
        }
        if has_more && session.borrow().can_accept_input() {
            cx.waker().wake_by_ref();
        }
        session.borrow_mut().release_unused_buffers();
        if !self.in_flight.is_empty() {
            deadline.mark_busy();
            self.is_busy = true;
            return Poll::Pending;
        }
        if has_worked || (self.is_busy && (made_progress || !is_sending)) {
            self.is_busy = is_sending;
            self.wait.restart();
            if !is_sending {
                deadline.mark_idle();
            }
        }
        let timeout = if self.is_closing && !is_sending { SHUTDOWN_TIMEOUT } else { client.keep_alive };
        if self.wait.is_over(deadline, cx, timeout) {
            if self.is_closing {
                return Poll::Ready(());
            }
            self.begin_graceful_shutdown();
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Starts handling the newly received requests. Returns whether there were any.
    fn accept_streams(&mut self, begin: &impl Fn(Request) -> F) -> bool {
        let SessionIo { client, session, .. } = self.wire;
        let early_resets = session.borrow_mut().take_early_resets();
        (0..early_resets.without_deadline).for_each(|_| self.count_rapid_reset(false));
        (0..early_resets.with_deadline).for_each(|_| self.count_rapid_reset(true));
        let before = self.in_flight.len();
        while let Some(request) = session.borrow_mut().next_request() {
            self.in_flight.push(box_pin_in_place(|| begin(request)));
            if self.in_flight.len() >= self.streams_max as usize {
                client.listener.count_stream_limit_hit();
            }
        }
        self.in_flight.len() > before
    }

    /// Polls the active streams. Returns whether any stream finished.
    fn poll_streams(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.in_flight.len();
        while let Poll::Ready(Some(ended)) = Pin::new(&mut self.in_flight).poll_next(cx) {
            self.record_stream_outcome(ended);
        }
        self.in_flight.len() < before
    }

    fn record_stream_outcome(&mut self, ended: StreamOutcome) {
        match ended {
            StreamOutcome::Responded => self.resets.record_response(),
            StreamOutcome::Cancelled | StreamOutcome::Refused => {}
            StreamOutcome::Reset { has_deadline } => self.count_rapid_reset(has_deadline),
        }
    }

    fn count_rapid_reset(&mut self, has_deadline: bool) {
        let SessionIo { client, session, .. } = self.wire;
        let now = client.worker.deadlines.last_tick_time();
        if self.resets.record_reset(now, self.streams_max, has_deadline)
            && session.borrow_mut().fail(Some(Code::EnhanceYourCalm))
        {
            client.worker.metrics.count_rejection(RAPID_RESET_REASON);
        }
    }

    /// Starts a graceful shutdown, which lets in-flight requests finish.
    fn begin_graceful_shutdown(&mut self) {
        if !std::mem::replace(&mut self.is_closing, true) {
            self.wire.session.borrow_mut().close();
            self.wait.restart();
        }
    }
}
