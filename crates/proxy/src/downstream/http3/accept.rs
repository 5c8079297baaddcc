//! Receives the datagrams of an endpoint, and admits new connections.

use std::{
    io::{self, IoSliceMut},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_config::document::Limits;
use gogate_http::{
    framing::proxy_protocol::Addresses,
    memory::{pressure::Relief, spawn_connection},
    net::{quic::Quic, quic_input::stream_receive_window},
};
use quinn_proto::{DatagramEvent, EcnCodepoint, Incoming, ServerConfig, Transmit, TransportConfig, VarInt};
use quinn_udp::RecvMeta;
use tokio::io::Interest;
use tokio_rustls::rustls;

use super::{
    connection::Http3Connection,
    endpoint::Endpoint,
    server_names,
    steering::{self, Datagram, Forwarder, WorkerSockets},
};
use crate::{
    downstream::{
        permit::{Listener, Permit},
        tls::{CONCURRENT_HANDSHAKES_MAX, RESULT_LABEL_FAILED, RESULT_LABEL_OVERLOAD},
    },
    exchange::server::Server,
};

/// Above this many handshakes, a client must first prove its address with a Retry, which costs no memory.
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// The number of buffers for one system call. The kernel can merge a client's datagrams into one buffer.
const RECEIVE_BUFFERS: usize = 32;
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

/// The three unidirectional streams that HTTP/3 needs, and some for extensions.
const UNIDIRECTIONAL_STREAMS_MAX: u32 = 8;

/// QUIC's own idle timeout exceeds `limits.keep_alive` by this much, so that a live client gets GOAWAY first.
const IDLE_TIMEOUT_MARGIN: Duration = Duration::from_secs(15);

/// A running endpoint, which closes gracefully when this handle is dropped.
pub(crate) struct Http3Handle(pub(super) Rc<Endpoint>);

struct Receiver {
    endpoint: Rc<Endpoint>,
    forwarder: Forwarder,
    /// The active configuration, and what it was built from.
    config: Option<(ServerConfig, Arc<rustls::ServerConfig>, Arc<Limits>)>,
    /// The receive window of a stream in the active configuration.
    stream_window: u32,
}

impl Http3Handle {
    pub(crate) fn start(server: Rc<Server>, listener: Listener, sockets: WorkerSockets) -> io::Result<Self> {
        let WorkerSockets { udp, unix, owner, port_guard } = sockets;
        let forwarder = Forwarder::new(unix, listener.node.address, owner)?;
        let endpoint = Rc::new(Endpoint::new(server, listener, udp, owner, port_guard)?);
        endpoint.listener.state.serves_http3.set(true);
        tokio::task::spawn_local(
            Receiver { endpoint: Rc::clone(&endpoint), forwarder, config: None, stream_window: 0 }.run(),
        );
        Ok(Self(endpoint))
    }
}

impl Drop for Http3Handle {
    fn drop(&mut self) {
        self.0.listener.state.serves_http3.set(false);
        self.0.close();
    }
}

fn transport_config(limits: &Limits, stream_window: u32) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(limits.streams.into())
        .max_concurrent_uni_streams(UNIDIRECTIONAL_STREAMS_MAX.into())
        .max_idle_timeout((limits.keep_alive + IDLE_TIMEOUT_MARGIN).try_into().ok())
        // As with HTTP/2, only each stream's own window limits its buffer. Otherwise, uploads that wait for their
        // service would use up the connection's window, and block the uploads that the service is reading.
        .receive_window(VarInt::MAX)
        .stream_receive_window(stream_window.into())
        .datagram_receive_buffer_size(None);
    config
}

impl Receiver {
    async fn run(mut self) {
        let endpoint = Rc::clone(&self.endpoint);
        let mut buffer = vec![0; RECEIVE_BUFFERS * RECEIVE_BUFFER_BYTES];
        loop {
            tokio::select! {
                _ = endpoint.socket.readable() => self.receive_from_clients(&mut buffer),
                read = self.forwarder.socket.recv(&mut buffer) => {
                    steering::parse_batch(&buffer[..read.unwrap_or(0)]).for_each(|datagram| self.handle(&datagram));
                }
                () = endpoint.closed.notified() => return,
            }
            // Let the connections process their packets, and other listeners accept, even during a flood.
            tokio::task::yield_now().await;
        }
    }

    fn receive_from_clients(&mut self, buffer: &mut [u8]) {
        let mut chunks = buffer.chunks_mut(RECEIVE_BUFFER_BYTES);
        let mut slices = [(); RECEIVE_BUFFERS].map(|()| IoSliceMut::new(chunks.next().unwrap_or_default()));
        let mut details = [RecvMeta::default(); RECEIVE_BUFFERS];
        let Endpoint { socket, socket_state, .. } = &*self.endpoint;
        let count =
            socket.try_io(Interest::READABLE, || socket_state.recv(socket.into(), &mut slices, &mut details));
        for (slice, detail) in slices.iter().zip(details).take(count.unwrap_or(0)) {
            for bytes in slice[..detail.len].chunks(detail.stride.max(1)) {
                let ecn_bits = detail.ecn.map_or(0, |ecn| ecn as u8);
                let datagram = Datagram { source: detail.addr, destination: detail.dst_ip, ecn_bits, bytes };
                if !self.forwarder.forward(&datagram, self.endpoint.is_closing()) {
                    self.handle(&datagram);
                }
            }
        }
        self.forwarder.flush();
    }

    fn handle(&mut self, datagram: &Datagram<'_>) {
        if datagram.is_handshake() {
            self.update_config();
        }
        let Datagram { source, destination, ecn_bits, bytes } = *datagram;
        let (endpoint, ecn, mut reply) = (&self.endpoint, EcnCodepoint::from_bits(ecn_bits), Vec::new());
        let event = endpoint.quic.borrow_mut().handle(
            Instant::now(),
            source,
            destination,
            ecn,
            bytes.into(),
            &mut reply,
        );
        let transmit = match event {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                if let Some(quic) = endpoint.connections.borrow().get(&handle) {
                    quic.borrow_mut().receive(event, bytes.len());
                }
                None
            }
            Some(DatagramEvent::NewConnection(incoming)) => self.admit(incoming, &mut reply),
            Some(DatagramEvent::Response(transmit)) => Some(transmit),
            None => None,
        };
        if let Some(transmit) = transmit {
            // The client repeats its packet if the reply is lost.
            let _ = endpoint.try_send(&transmit, &reply);
        }
    }

    /// Applies the listener's current TLS settings and limits to new connections. Returns `None` if nothing changed.
    fn update_config(&mut self) -> Option<()> {
        let view = self.endpoint.server.view();
        let listener = view.table.listener(self.endpoint.listener.state.id)?;
        let tls = listener.tls.as_ref()?.config();
        let (limits, stream_window) = (&view.table.routing.limits, stream_receive_window());
        if self.config.as_ref().is_some_and(|(_, old_tls, old_limits)| {
            Arc::ptr_eq(old_tls, &tls)
                && Arc::ptr_eq(old_limits, limits)
                && self.stream_window == stream_window
        }) {
            return None;
        }
        let crypto = server_names::select_by_sni(server_names::quic_config(&tls)?, listener);
        // Start from the previous configuration, so that the Retry tokens in flight stay valid.
        let mut config = self
            .config
            .take()
            .map_or_else(|| ServerConfig::with_crypto(Arc::clone(&crypto)), |(config, ..)| config);
        config.crypto = crypto;
        config.transport_config(Arc::new(transport_config(limits, stream_window)));
        self.endpoint.quic.borrow_mut().set_server_config(Some(Arc::new(config.clone())));
        (self.config, self.stream_window) = (Some((config, tls, Arc::clone(limits))), stream_window);
        Some(())
    }

    /// Starts a connection, or returns the packet that refuses it or asks the client to prove its address.
    fn admit(&self, incoming: Incoming, reply: &mut Vec<u8>) -> Option<Transmit> {
        let Endpoint { server, listener, quic, handshakes, .. } = &*self.endpoint;
        let (view, mut quic, source) = (server.view(), quic.borrow_mut(), incoming.remote_address());
        let Some(settings) = view.table.listener(listener.state.id).filter(|_| !self.endpoint.is_closing())
        else {
            return Some(quic.refuse(incoming, reply));
        };
        // A forged source address must not use up another client's rate, or the listener's connections.
        let has_limits =
            settings.rate.is_some() || settings.budget.is_some() || settings.connections_max < usize::MAX;
        let is_busy = handshakes.get() >= UNVALIDATED_HANDSHAKES_MAX || Relief::CloseStalled.is_needed();
        if (has_limits || is_busy) && !incoming.remote_address_validated() {
            return quic.retry(incoming, reply).map_err(|error| quic.ignore(error.into_incoming())).ok();
        }
        if handshakes.get() >= CONCURRENT_HANDSHAKES_MAX {
            listener.state.count_handshake("", RESULT_LABEL_OVERLOAD);
            return Some(quic.refuse(incoming, reply));
        }
        let limits = &view.table.routing.limits;
        let permit = listener
            .node
            .check_connection_rate(settings, source.ip(), &server.worker)
            .and_then(|()| Permit::new(server, listener, limits.connections, settings.connections_max))
            .inspect_err(|error| server.worker.metrics.count_rejection(error.report_info().reason));
        let Ok(permit) = permit else { return Some(quic.refuse(incoming, reply)) };
        let bound = listener.node.address;
        let destination = SocketAddr::new(incoming.local_ip().unwrap_or(bound.ip()), bound.port());
        match quic.accept(incoming, Instant::now(), reply, None) {
            Ok((handle, connection)) => {
                drop(quic);
                let ends = Addresses { source, destination };
                let connection = Http3Connection::new(
                    Rc::clone(&self.endpoint),
                    (handle, Quic::new(connection, self.stream_window)),
                    ends,
                    Arc::clone(limits),
                    permit,
                );
                spawn_connection(connection.serve());
                None
            }
            Err(error) => {
                listener.state.count_handshake("", RESULT_LABEL_FAILED);
                error.response
            }
        }
    }
}
