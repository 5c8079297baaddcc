//! A client's connection over HTTP/2, from its preface to the last stream.
//!
//! Job: [`serve`] works in turns: it reads, moves every stream on, and sends what they have to say in one piece. Invariants: everything
//! of a connection is one task, and ends with it; what a client may cost without asking for anything is bounded (`limits.streams`,
//! [`RESETS_MAX`], and the session's bounds on frames). Neighbours: `framing::http2` knows the protocol, `http2_stream` responds.

use std::{
    cell::RefCell,
    future::{Future, poll_fn},
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, Stream};
use socket2::SockRef;

use crate::{
    config::document::Limits,
    proxy::{
        downstream::{
            http2_stream::{Ended, exchange},
            large::pin_large,
            linger::Linger,
            permit::Permit,
        },
        exchange::client::Client,
        framing::http2::{
            frame::Code,
            session::{Request, Session},
        },
        net::{io::Io, socket},
        worker::{deadline::Wait, error::ProxyError, memory},
    },
};

/// Requests that a client may give up at once within [`RESETS_WINDOW`] beyond those that it let end: a client that goes on costs, and
/// gets nothing.
const RESETS_MAX: u32 = 200;
const RESETS_WINDOW: Duration = Duration::from_secs(1);

/// How long a client may take to agree that nothing more comes.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// What is read at a turn: other connections of the thread have theirs.
const TURN_BYTES: usize = 32 << 10;

/// Maximum number of unsent bytes in the kernel. Every frame waits behind them, so on a slow link a longer queue would delay
/// window updates and the turns of other streams by minutes.
const KERNEL_UNSENT_MAX: u32 = 128 << 10;

/// The reasons in `gogate_rejections_total` of a connection that was closed for [`RESETS_MAX`], and of one that sent
/// frames that ask for nothing.
const RESETS: &str = "http2_resets";
const FLOOD: &str = "http2_flood";

/// A session and its socket.
#[derive(Clone, Copy)]
struct Wire<'a> {
    client: &'a Client,
    io: &'a Io,
    session: &'a RefCell<Session>,
}

/// The streams of a connection and what it is about to do.
struct Streams<'a, F> {
    wire: Wire<'a>,
    /// Boxed: there is always room for one more, which an idle connection does not need.
    under_way: FuturesUnordered<Pin<Box<F>>>,
    /// Resets that no request that ended makes up for, and since when they are counted.
    resets: u32,
    resets_since: Instant,
    /// Concurrent streams; the client holds back what is beyond them.
    streams_max: u32,
    /// For the next request, or for the client's agreement that there is none.
    wait: Wait,
    /// There was a request at the last turn.
    is_at_work: bool,
    is_closing: bool,
}

/// Serves a client until either side has had enough. `first`: what was read of the connection already.
pub(crate) async fn serve(client: Rc<Client>, limits: Arc<Limits>, io: Io, first: Bytes, permit: Permit) {
    // Without this option the connection still works, with a longer queue.
    let _ = SockRef::from(io.tcp()).set_tcp_notsent_lowat(KERNEL_UNSENT_MAX.min(memory::waiting_max()));
    let now = client.worker.deadlines.ticked();
    let session = Rc::new(RefCell::new(Session::new(Arc::clone(&limits), now)));
    let wire = Wire { client: &client, io: &io, session: &session };
    wire.receive(&first);
    drop(first);
    client.deadline.mark_idle();
    if client.deadline.within(limits.header_timeout, poll_fn(|cx| wire.poll_greeting(cx))).await.is_none() {
        return;
    }
    let mut streams = Streams {
        wire,
        under_way: FuturesUnordered::new(),
        resets: 0,
        resets_since: now,
        streams_max: limits.streams,
        wait: Wait::default(),
        is_at_work: false,
        is_closing: false,
    };
    let begin = |request| exchange(client.exchange(), &session, &permit, request);
    poll_fn(|cx| streams.poll(cx, &begin)).await;
    if session.borrow().has_failed() {
        let _ = io.end();
    } else {
        Box::pin(end(&client, &io)).await;
    }
}

/// Closes once the client has had everything: a WINDOW_UPDATE that meets a closed socket resets it, with all that was still to be sent.
/// While descriptors are scarce, it only waits until the client is silent.
async fn end(client: &Client, io: &Io) {
    client.deadline.mark_idle();
    client.deadline.within(client.keep_alive, socket::all_sent(io.tcp())).await;
    Linger::DOWNLOAD.close(client, io).await;
}

// === impl Wire ===

impl Wire<'_> {
    /// Ready once the client has sent its preface, or never will.
    fn poll_greeting(self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.session.borrow().is_greeted() {
            self.read(cx);
            let _ = self.poll_send(cx, &mut false);
        }
        let session = self.session.borrow();
        if session.is_greeted() || session.has_failed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Reads what is there, up to a turn's share. True: there may be more, for which the socket will wake nobody.
    fn read(self, cx: &mut Context<'_>) -> bool {
        let mut left = TURN_BYTES;
        while left > 0 && self.session.borrow().takes_input() {
            match self.client.worker.buffers.poll_read_with(self.io, cx, left, |bytes| self.receive(bytes)) {
                Poll::Ready(Ok(read @ 1..)) => left -= read,
                Poll::Ready(_) => _ = self.session.borrow_mut().fail(None),
                Poll::Pending => return false,
            }
        }
        true
    }

    fn receive(self, bytes: &[u8]) {
        let worker = &self.client.worker;
        let mut session = self.session.borrow_mut();
        if session.receive(bytes, worker.deadlines.ticked()) == Err(Code::EnhanceYourCalm) {
            worker.metrics.reject(FLOOD);
        }
        for _ in 0..session.take_shed_streams() {
            worker.metrics.reject(ProxyError::OutOfMemory.row().reason);
        }
    }

    /// Ready when all is sent, or the client is gone. `has_moved` is set if it took anything.
    fn poll_send(self, cx: &mut Context<'_>, has_moved: &mut bool) -> Poll<()> {
        let mut session = self.session.borrow_mut();
        while let bytes @ [_, ..] = session.unsent() {
            let written = self.io.poll_write(cx, bytes);
            let now = self.client.worker.deadlines.ticked();
            if self.io.has_moved() || written.is_ready() {
                *has_moved = true;
                session.sent(0, now);
            }
            match ready!(written) {
                Ok(bytes) => session.sent(bytes, now),
                Err(_) => {
                    session.fail(None);
                    break;
                }
            }
        }
        Poll::Ready(())
    }
}

// === impl Streams ===

impl<F: Future<Output = Ended>> Streams<'_, F> {
    /// One turn; ready when the connection is over.
    fn poll(&mut self, cx: &mut Context<'_>, begin: &impl Fn(Request) -> F) -> Poll<()> {
        let Wire { client, session, .. } = self.wire;
        let deadline = &client.deadline;
        deadline.belongs_to(cx.waker());
        // Before another request is begun; the client is told which were, so that it can send the others again.
        if deadline.is_evicted() {
            session.borrow_mut().fail(Some(Code::NoError));
        }
        let has_more = self.wire.read(cx);
        let has_worked = self.accept(begin) | self.advance(cx);
        if client.worker.is_draining() || client.retires_at.is_some_and(|at| deadline.has_come(at, cx)) {
            self.close();
        }
        let mut has_moved = false;
        // The end of a response may still be on its way to a slow client.
        let is_sending = self.wire.poll_send(cx, &mut has_moved).is_pending();
        if session.borrow().is_over() {
            // Each request of a connection that has failed says what became of it.
            self.advance(cx);
            return Poll::Ready(());
        }
        if has_more && session.borrow().takes_input() {
            cx.waker().wake_by_ref();
        }
        session.borrow_mut().end_turn();
        if !self.under_way.is_empty() {
            deadline.mark_busy();
            self.is_at_work = true;
            return Poll::Pending;
        }
        if has_worked || (self.is_at_work && (has_moved || !is_sending)) {
            self.is_at_work = is_sending;
            self.wait.restart();
            if !is_sending {
                deadline.mark_idle();
            }
        }
        let patience = if self.is_closing && !is_sending { CLOSE_WITHIN } else { client.keep_alive };
        if self.wait.is_over(deadline, cx, patience) {
            if self.is_closing {
                return Poll::Ready(());
            }
            self.close();
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Begins with the requests that have come; whether there were any.
    fn accept(&mut self, begin: &impl Fn(Request) -> F) -> bool {
        let Wire { client, session, .. } = self.wire;
        let early_resets = session.borrow_mut().take_early_resets();
        (0..early_resets).for_each(|_| self.count_reset());
        let before = self.under_way.len();
        while let Some(request) = session.borrow_mut().next_request() {
            self.under_way.push(pin_large(|| begin(request)));
            if self.under_way.len() >= self.streams_max as usize {
                client.listener.filled_connection();
            }
        }
        self.under_way.len() > before
    }

    /// Moves on the streams that can be; whether one has ended.
    fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.under_way.len();
        while let Poll::Ready(Some(ended)) = Pin::new(&mut self.under_way).poll_next(cx) {
            self.count(ended);
        }
        self.under_way.len() < before
    }

    fn count(&mut self, ended: Ended) {
        match ended {
            Ended::Responded => self.resets = self.resets.saturating_sub(1),
            Ended::Cancelled | Ended::Refused => {}
            Ended::Reset => self.count_reset(),
        }
    }

    fn count_reset(&mut self) {
        let Wire { client, session, .. } = self.wire;
        let now = client.worker.deadlines.ticked();
        if now.saturating_duration_since(self.resets_since) >= RESETS_WINDOW {
            (self.resets, self.resets_since) = (0, now);
        }
        self.resets += 1;
        // Whoever leaves gives up all that is under way.
        if self.resets >= RESETS_MAX.max(self.streams_max + 1)
            && session.borrow_mut().fail(Some(Code::EnhanceYourCalm))
        {
            client.worker.metrics.reject(RESETS);
        }
    }

    /// Takes no more requests, and ends with the last that is under way.
    fn close(&mut self) {
        if !std::mem::replace(&mut self.is_closing, true) {
            self.wire.session.borrow_mut().close();
            self.wait.restart();
        }
    }
}
