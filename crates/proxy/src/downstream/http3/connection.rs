//! Drives one client's HTTP/3 connection and all its requests in one task.
//!
//! The client's address is the one that the handshake validated, even after the client moves. A later source
//! address could be forged, because QUIC delivers data from a new path before it has validated that path.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures_util::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use gogate_config::document::Limits;
use gogate_http::{
    framing::{
        http3::{
            control::{self, OpenedStreamTypes, UnidirectionalParser},
            frame::Code,
        },
        proxy_protocol::Addresses,
    },
    memory::is_closing_connection,
    net::quic::{Interest, SharedQuic},
    worker::deadline::WaitTimer,
};
use quinn_proto::{Connection, ConnectionHandle, Dir, Event, Side, StreamEvent, StreamId};
use tokio::time::{Sleep, sleep};
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::{
    endpoint::{Endpoint, SendProgress, UnsentPackets},
    server_names,
    stream::serve_stream,
};
use crate::{
    downstream::{
        large::box_pin_in_place,
        permit::Permit,
        rapid_reset::RapidResets,
        request_stream::StreamOutcome,
        tls::{RESULT_LABEL_FAILED, RESULT_LABEL_OK, RESULT_LABEL_TIMEOUT, client_tls},
    },
    exchange::client::Client,
};

/// How long a closing connection stays open after its last response, because some clients discard what they
/// have not read when the connection closes.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

/// The interval of pings while a request waits, so that neither the client nor a NAT times out.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// The `gogate_rejections_total` reason for a connection that was closed because of rapid resets.
const RAPID_RESET_REASON: &str = "http3_resets";

pub(super) struct Http3Connection {
    endpoint: Rc<Endpoint>,
    handle: ConnectionHandle,
    quic: SharedQuic,
    client: Rc<Client>,
    limits: Arc<Limits>,
    phase: Phase,
    /// The timer of the current phase.
    wait: WaitTimer,
    requests: FuturesUnordered<LocalBoxFuture<'static, StreamOutcome>>,
    accepted_streams: u64,
    has_sent_goaway: bool,
    resets: RapidResets,
    control_stream: Option<StreamId>,
    unsent_control_bytes: Vec<u8>,
    client_streams: Vec<(StreamId, UnidirectionalParser)>,
    client_stream_types: OpenedStreamTypes,
    _permit: Permit,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Handshake,
    /// Requests are in flight.
    Busy,
    /// All responses are written, but the client has not acknowledged them yet.
    Flushing,
    Idle,
}

impl Http3Connection {
    pub(super) fn new(
        endpoint: Rc<Endpoint>,
        (handle, quic): (ConnectionHandle, SharedQuic),
        ends: Addresses,
        limits: Arc<Limits>,
        permit: Permit,
    ) -> Self {
        endpoint.connections.borrow_mut().insert(handle, Rc::clone(&quic));
        endpoint.handshakes.update(|count| count + 1);
        let client = Client::new(
            Rc::clone(&endpoint.server),
            Rc::clone(&endpoint.listener.state),
            ends,
            None,
            &limits,
        );
        client.deadline.mark_waiting();
        Self {
            resets: RapidResets::new(client.worker.deadlines.last_tick_time()),
            endpoint,
            handle,
            quic,
            client,
            limits,
            phase: Phase::Handshake,
            wait: WaitTimer::default(),
            requests: FuturesUnordered::new(),
            accepted_streams: 0,
            has_sent_goaway: false,
            control_stream: None,
            unsent_control_bytes: control::CONTROL_STREAM_START.to_vec(),
            client_streams: Vec::new(),
            client_stream_types: OpenedStreamTypes::default(),
            _permit: permit,
        }
    }

    pub(super) async fn serve(mut self) {
        let mut timer = pin!(sleep(Duration::ZERO));
        while let Some(blocked) = poll_fn(|cx| self.poll(cx, timer.as_mut())).await {
            self.endpoint.send_when_writable(&blocked.0, &blocked.1).await;
        }
    }

    /// Returns the packets that must wait for the socket, or `None` when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<Option<UnsentPackets>> {
        let now = Instant::now();
        self.handle_events(now);
        if self.client.deadline.is_evicted() || self.quic.borrow().connection.is_drained() {
            return Poll::Ready(None);
        }
        if self.phase == Phase::Handshake {
            if self.wait.is_over(&self.client.deadline, cx, self.limits.header_timeout) {
                self.end_handshake(RESULT_LABEL_TIMEOUT);
                return Poll::Ready(None);
            }
        } else if let Err(code) = self.poll_http(cx) {
            self.quic.borrow_mut().close(code);
        }
        if self.quic.borrow().connection.is_closed() {
            self.requests.clear();
        }
        let mut quic = self.quic.borrow_mut();
        quic.reserve_unread_data();
        match self.endpoint.send_packets(&mut quic.connection, now) {
            SendProgress::Done => quic.driver = Some(cx.waker().clone()),
            SendProgress::Yielded => cx.waker().wake_by_ref(),
            SendProgress::Blocked(packets) => return Poll::Ready(Some(packets)),
        }
        if let Some(due) = quic.connection.poll_timeout() {
            // A timer that is set too early causes only one needless poll, which is cheaper than moving it.
            if timer.is_elapsed() || due < timer.deadline().into_std() {
                timer.as_mut().reset(due.into());
            }
            if timer.poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    fn handle_events(&mut self, now: Instant) {
        let shared = Rc::clone(&self.quic);
        let mut quic = shared.borrow_mut();
        quic.driver = None;
        quic.connection.handle_timeout(now);
        self.endpoint.exchange_events(self.handle, &mut quic.connection);
        let mut is_writable = false;
        while let Some(event) = quic.next_event() {
            match event {
                Event::Connected => self.begin_http(&mut quic.connection),
                Event::Stream(StreamEvent::Writable { id }) => {
                    quic.mark_writable(id);
                    is_writable = true;
                }
                // GOAWAY could not be sent without the control stream (RFC 9114, section 6.2.1).
                Event::Stream(StreamEvent::Stopped { id, .. }) if self.control_stream == Some(id) => {
                    quic.close(Code::ClosedCriticalStream);
                }
                Event::Stream(StreamEvent::Stopped { id, error_code }) => {
                    // A stream that is not accepted yet is reset by its request. The reset fails if it is repeated.
                    if id.dir() == Dir::Bi && id.index() < self.accepted_streams {
                        let _ = quic.connection.send_stream(id).reset(error_code);
                    }
                    quic.wake_stream(id, Interest::Write);
                }
                Event::ConnectionLost { reason } if self.phase == Phase::Handshake => {
                    tracing::debug!(client = %self.client.address, %reason, "a QUIC handshake failed");
                }
                _ => {}
            }
        }
        if is_writable {
            quic.wake_next_writer();
        }
    }

    fn begin_http(&mut self, connection: &mut Connection) {
        self.end_handshake(RESULT_LABEL_OK);
        let identity = connection.crypto_session().peer_identity();
        let chain =
            identity.as_ref().and_then(|identity| identity.downcast_ref::<Vec<CertificateDer<'static>>>());
        let mut tls = client_tls(chain.map(Vec::as_slice));
        tls.selection = server_names::selection(connection);
        let Client { server, listener, ends, .. } = &*self.client;
        self.client = Client::new(Rc::clone(server), Rc::clone(listener), *ends, Some(tls), &self.limits);
        self.client.deadline.mark_waiting();
        self.control_stream = connection.streams().open(Dir::Uni);
    }

    fn end_handshake(&mut self, result: &'static str) {
        self.phase = Phase::Idle;
        self.wait.restart();
        self.endpoint.handshakes.update(|count| count - 1);
        self.client.listener.count_handshake("quic", result);
    }

    /// Advances the requests and the control streams. The error is the code with which to close the connection.
    fn poll_http(&mut self, cx: &mut Context<'_>) -> Result<(), Code> {
        if self.quic.borrow().connection.is_closed() {
            return Ok(());
        }
        self.read_client_streams()?;
        self.accept_requests();
        while let Poll::Ready(Some(outcome)) = self.requests.poll_next_unpin(cx) {
            self.record_outcome(outcome)?;
            self.accept_requests();
        }
        self.update_phase();
        self.poll_timeouts(cx)?;
        self.write_control_stream()
    }

    fn read_client_streams(&mut self) -> Result<(), Code> {
        let mut quic = self.quic.borrow_mut();
        while let Some(id) = quic.connection.streams().accept(Dir::Uni) {
            self.client_streams.push((id, UnidirectionalParser::default()));
        }
        let mut index = 0;
        while let Some((id, parser)) = self.client_streams.get_mut(index) {
            let (bytes, has_ended) = quic.read(*id).unwrap_or((bytes::Bytes::new(), true));
            if bytes.is_empty() && !has_ended {
                index += 1;
                continue;
            }
            parser.receive(bytes, &mut self.client_stream_types)?;
            if has_ended {
                self.client_streams.swap_remove(index).1.finish()?;
            }
        }
        Ok(())
    }

    fn accept_requests(&mut self) {
        let mut quic = self.quic.borrow_mut();
        let streams_max = self.limits.streams as usize;
        while self.requests.len() < streams_max
            && let Some(id) = quic.connection.streams().accept(Dir::Bi)
        {
            if self.has_sent_goaway {
                quic.release_stream(id, Code::RequestRejected.into(), Some(Code::RequestRejected.into()));
                continue;
            }
            self.accepted_streams += 1;
            let (client, limits) = (self.client.clone_for_stream(), Arc::clone(&self.limits));
            self.requests.push(box_pin_in_place(|| serve_stream(client, Rc::clone(&self.quic), id, limits)));
            if self.requests.len() == streams_max {
                self.client.listener.count_stream_limit_hit();
            }
        }
    }

    fn record_outcome(&mut self, outcome: StreamOutcome) -> Result<(), Code> {
        let worker = &self.client.worker;
        self.wait.restart();
        match outcome {
            StreamOutcome::Responded => self.resets.record_response(),
            StreamOutcome::Reset { has_deadline }
                if self.resets.record_reset(
                    worker.deadlines.last_tick_time(),
                    self.limits.streams,
                    has_deadline,
                ) =>
            {
                worker.metrics.count_rejection(RAPID_RESET_REASON);
                return Err(Code::ExcessiveLoad);
            }
            _ => {}
        }
        Ok(())
    }

    fn update_phase(&mut self) {
        let mut quic = self.quic.borrow_mut();
        let phase = match (self.requests.len(), quic.connection.streams().send_streams()) {
            // The control stream is always open.
            (0, ..=1) => Phase::Idle,
            (0, _) => Phase::Flushing,
            _ => Phase::Busy,
        };
        if std::mem::replace(&mut self.phase, phase) == phase {
            return;
        }
        self.wait.restart();
        if phase == Phase::Idle {
            self.client.deadline.mark_idle();
        } else {
            self.client.deadline.mark_busy();
        }
    }

    fn poll_timeouts(&mut self, cx: &mut Context<'_>) -> Result<(), Code> {
        let client = Rc::clone(&self.client);
        client.deadline.set_waker(cx.waker());
        if self.endpoint.is_closing()
            || client.must_reconnect()
            || client.retires_at.is_some_and(|at| client.deadline.is_reached(at, cx))
        {
            self.send_goaway();
        }
        let timeout = match self.phase {
            Phase::Busy => PING_INTERVAL,
            Phase::Idle if self.has_sent_goaway => CLOSE_DELAY,
            _ => client.keep_alive,
        };
        if self.wait.is_over(&client.deadline, cx, timeout) {
            match self.phase {
                Phase::Busy => self.quic.borrow_mut().connection.ping(),
                _ if self.has_sent_goaway => return Err(Code::NoError),
                _ => self.send_goaway(),
            }
            self.wait.restart();
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    fn send_goaway(&mut self) {
        if !std::mem::replace(&mut self.has_sent_goaway, true) {
            let first_rejected = StreamId::new(Side::Client, Dir::Bi, self.accepted_streams);
            control::write_goaway(&mut self.unsent_control_bytes, first_rejected.into());
            self.wait.restart();
        }
    }

    fn write_control_stream(&mut self) -> Result<(), Code> {
        if !self.unsent_control_bytes.is_empty() {
            let id = self.control_stream.ok_or(Code::StreamCreation)?;
            // What flow control holds back is written at a later poll.
            let written = self.quic.borrow_mut().connection.send_stream(id).write(&self.unsent_control_bytes);
            self.unsent_control_bytes.drain(..written.unwrap_or(0));
        }
        Ok(())
    }
}

impl Drop for Http3Connection {
    /// Notifies the client after an eviction or at the end of a drain, because UDP has no reset.
    fn drop(&mut self) {
        if self.phase == Phase::Handshake {
            self.end_handshake(RESULT_LABEL_FAILED);
        }
        self.requests.clear();
        let mut quic = self.quic.borrow_mut();
        quic.close(if is_closing_connection() { Code::ExcessiveLoad } else { Code::NoError });
        self.endpoint.send_packets(&mut quic.connection, Instant::now());
        self.endpoint.remove(self.handle);
    }
}
