//! One worker's UDP socket for one listener, with the QUIC connections on it.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    sync::Arc,
    time::Instant,
};

use gogate_http::net::quic::SharedQuic;
use hashbrown::HashMap;
use quinn_proto::{Connection, ConnectionHandle, EndpointConfig, EndpointEvent, Transmit};
use quinn_udp::{EcnCodepoint, UdpSocketState};
use tokio::{io::Interest, net::UdpSocket, sync::Notify};

use super::steering::Owner;
use crate::{downstream::permit::Listener, exchange::server::Server};

/// Maximum number of datagrams in one system call. Together they must stay below 64 KiB.
const DATAGRAMS_PER_SEND_MAX: usize = 40;

/// Maximum number of system calls with which one connection sends before it lets other tasks run.
const SENDS_PER_POLL_MAX: usize = 8;

pub(crate) struct Endpoint {
    pub(super) server: Rc<Server>,
    pub(super) listener: Listener,
    pub(super) socket: UdpSocket,
    pub(super) socket_state: UdpSocketState,
    pub(super) quic: RefCell<quinn_proto::Endpoint>,
    pub(super) connections: RefCell<HashMap<ConnectionHandle, SharedQuic>>,
    /// The number of connections whose handshake is not complete.
    pub(super) handshakes: Cell<usize>,
    is_closing: Cell<bool>,
    /// Notified when the endpoint is closing and has no connection left.
    pub(super) closed: Notify,
    send_buffer: RefCell<Vec<u8>>,
    _port_guard: Arc<()>,
}

pub(super) type UnsentPackets = Box<(Transmit, Vec<u8>)>;

/// The result of sending a connection's packets.
pub(super) enum SendProgress {
    Done,
    /// The connection may have more to send.
    Yielded,
    /// The socket's buffer is full, and these packets are not sent yet.
    Blocked(UnsentPackets),
}

impl Endpoint {
    pub(super) fn new(
        server: Rc<Server>,
        listener: Listener,
        socket: std::net::UdpSocket,
        owner: Owner,
        port_guard: Arc<()>,
    ) -> io::Result<Self> {
        let socket_state = UdpSocketState::new((&socket).into())?;
        let mut config = EndpointConfig::default();
        config.cid_generator(move || Box::new(owner)).supported_versions(vec![1]);
        Ok(Self {
            server,
            listener,
            socket: UdpSocket::from_std(socket)?,
            quic: RefCell::new(quinn_proto::Endpoint::new(
                Arc::new(config),
                None,
                !socket_state.may_fragment(),
                None,
            )),
            socket_state,
            connections: RefCell::default(),
            handshakes: Cell::new(0),
            is_closing: Cell::new(false),
            closed: Notify::new(),
            send_buffer: RefCell::default(),
            _port_guard: port_guard,
        })
    }

    /// Stops accepting connections, and lets the open ones finish their requests.
    pub(super) fn close(&self) {
        self.is_closing.set(true);
        self.connections.borrow().values().for_each(|quic| quic.borrow_mut().wake_driver());
        self.notify_if_closed();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.get()
    }

    pub(super) fn remove(&self, handle: ConnectionHandle) {
        self.quic.borrow_mut().handle_event(handle, EndpointEvent::drained());
        self.connections.borrow_mut().remove(&handle);
        self.notify_if_closed();
    }

    fn notify_if_closed(&self) {
        if self.is_closing() && self.connections.borrow().is_empty() {
            self.closed.notify_one();
        }
    }

    /// Issues and retires the connection's IDs. Only [`Self::remove`] frees `handle`, which may then be reused.
    pub(super) fn exchange_events(&self, handle: ConnectionHandle, connection: &mut Connection) {
        while let Some(event) = connection.poll_endpoint_events() {
            if !event.is_drained()
                && let Some(reply) = self.quic.borrow_mut().handle_event(handle, event)
            {
                connection.handle_event(reply);
            }
        }
    }

    pub(super) fn send_packets(&self, connection: &mut Connection, now: Instant) -> SendProgress {
        let mut buffer = self.send_buffer.borrow_mut();
        for _ in 0..SENDS_PER_POLL_MAX {
            buffer.clear();
            let datagrams_max = self.socket_state.max_gso_segments().min(DATAGRAMS_PER_SEND_MAX);
            let Some(transmit) = connection.poll_transmit(now, datagrams_max, &mut buffer) else {
                return SendProgress::Done;
            };
            if self.try_send(&transmit, &buffer).is_err() {
                return SendProgress::Blocked(Box::new((transmit, buffer.clone())));
            }
        }
        SendProgress::Yielded
    }

    pub(super) async fn send_when_writable(&self, transmit: &Transmit, bytes: &[u8]) {
        // QUIC retransmits what cannot be sent.
        let _ = self.socket.async_io(Interest::WRITABLE, || self.try_send(transmit, bytes)).await;
    }

    /// Sends datagrams from the address that the client used. Fails only if the socket's buffer is full.
    pub(super) fn try_send(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        let Transmit { destination, ecn, size, segment_size, src_ip } = *transmit;
        let ecn = ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8));
        let datagrams =
            quinn_udp::Transmit { destination, ecn, contents: &bytes[..size], segment_size, src_ip };
        match self.socket_state.try_send((&self.socket).into(), &datagrams) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            // QUIC treats any other failure as a lost packet. A probe for the path's MTU is expected to fail in this way.
            _ => Ok(()),
        }
    }
}
