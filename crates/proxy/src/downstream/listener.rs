//! Binds listening sockets, accepts connections, and dispatches them by protocol.
//!
//! Workers share each port through SO_REUSEPORT, and even out the result (see `distribution`). Sockets can be inherited from the previous process.
//!
//! - A port that another process uses is an error, unless sharing is configured.
//! - When file descriptors run out, new clients get a 503 and the accept loop backs off.
//! - At the node's connection limit, a new connection evicts the longest idle connection.
//! - A listener accepts its queued connections before it closes.
//! - PROXY headers are accepted only from trusted proxies.

use std::{
    io,
    net::{SocketAddr, TcpListener as StdListener},
    os::fd::{AsFd, OwnedFd},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_http::{
    framing::proxy_protocol::{self, Addresses, Header},
    memory::{
        Kind, Reservation,
        pressure::{self, Relief},
        spawn_connection,
    },
    net::{io::Io, socket::KEEPALIVE},
    worker::{Worker, descriptors::Descriptors, error::ProxyError, listener_state::ListenerState},
};
use rustix::net::{SocketFlags, acceptfrom_with};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

use crate::{
    downstream::{
        client_hello::ReceivedHello,
        http1, http2,
        permit::{Listener, Permit},
        tcp, tls,
    },
    exchange::{client::Client, record::early_rejection, server::Server},
    routing::{listener::CompiledListener, view::View},
};

/// The listen backlog of each worker's socket.
const LISTEN_BACKLOG: i32 = 4096;
/// How long accepting pauses when the process has run out of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum number of queued connections rejected in one batch when file descriptors run out.
const REJECT_BATCH_SIZE: usize = 256;

/// An accepted connection, with the routing table that was active at that time.
struct NewConnection {
    server: Rc<Server>,
    listener: Listener,
    view: Rc<View>,
    settings: Arc<CompiledListener>,
    tcp: TcpStream,
    client: SocketAddr,
    /// The original destination address from the PROXY header, if any.
    destination: Option<SocketAddr>,
    permit: Permit,
}

/// One socket per worker, bound to the same address but not yet listening. This reserves the port without
/// accepting clients.
#[derive(Debug)]
pub(crate) struct BoundSockets {
    /// The bound address, with the actual port if port 0 was requested.
    pub(crate) address: SocketAddr,
    sockets: Vec<Socket>,
    _guard: Option<Socket>,
}

impl BoundSockets {
    /// Binds `count` sockets to `address`, reusing the sockets `taken_over` from the previous process. If
    /// `shares` is set, other processes may listen on the same port.
    pub(crate) fn new(
        address: SocketAddr,
        count: usize,
        taken_over: Vec<StdListener>,
        shares: bool,
    ) -> io::Result<Self> {
        if !taken_over.is_empty() || (shares && address.port() != 0) {
            let mut sockets: Vec<_> = taken_over.into_iter().map(Socket::from).take(count).collect();
            while sockets.len() < count {
                sockets.push(bind_reuse_port(address)?);
            }
            return Ok(Self { address, sockets, _guard: None });
        }
        // Probe without SO_REUSEPORT to detect a port in use. With that option, the bind would silently share
        // the port with another process of the same user.
        let probe = new_tcp_socket(address)?;
        probe.bind(&address.into())?;
        let address = probe.local_addr()?.as_socket().unwrap_or(address);
        drop(probe);
        let sockets = (0..count).map(|_| bind_reuse_port(address)).collect::<io::Result<_>>()?;
        Ok(Self { address, sockets, _guard: bind_exclusive_socket(address) })
    }

    pub(crate) fn listen(self) -> io::Result<Vec<StdListener>> {
        for socket in &self.sockets {
            // Accepted connections inherit these socket options.
            socket.set_tcp_keepalive(&KEEPALIVE)?;
            socket.set_tcp_notsent_lowat(pressure::output_buffer_bytes_max())?;
            socket.listen(LISTEN_BACKLOG)?;
        }
        Ok(self.sockets.into_iter().map(StdListener::from).collect())
    }
}

fn new_tcp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn bind_reuse_port(address: SocketAddr) -> io::Result<Socket> {
    let socket = new_tcp_socket(address)?;
    socket.set_reuse_port(true)?;
    // Accepted connections inherit TCP_NODELAY.
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Binds a socket without SO_REUSEADDR, so that another node's probe of the port fails. Otherwise Linux would
/// let both nodes bind it until one listens. Returns `None` if the bind fails, as it does while connections
/// of an earlier server linger on the port.
fn bind_exclusive_socket(address: SocketAddr) -> Option<Socket> {
    let guard = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP)).ok()?;
    guard.set_reuse_port(true).ok()?;
    guard.bind(&address.into()).ok()?;
    Some(guard)
}

/// Accepts connections until `stop` fires or is dropped, then accepts those still in the backlog.
pub(super) async fn accept(
    server: Rc<Server>,
    listener: Listener,
    socket: Rc<TcpListener>,
    stop: oneshot::Receiver<()>,
) {
    let mut stop = pin!(stop);
    let (mut spare, mut is_logged) = (None, false);
    let mut accepted_since_yield = 0;
    let mut inbox = listener.node.distributor.join(server.worker.number);
    loop {
        spare = spare.or_else(|| socket.as_fd().try_clone_to_owned().ok());
        let accepted = tokio::select! {
            biased;
            _ = &mut stop => break,
            handed_over = inbox.receive() => Ok(Some(handed_over)),
            accepted = socket.accept() => accepted.map(|accepted| inbox.keep_or_hand_over(accepted, &server.worker)),
        };
        match accepted {
            Ok(None) => {}
            Ok(Some((tcp, peer))) => {
                is_logged = false;
                admit_connection(&server, &listener, tcp, peer);
                accepted_since_yield += 1;
                // After an eviction, the idle connection must close before the next connection is accepted.
                if server.worker.is_evicting.take() || pressure::pauses_accepting(accepted_since_yield) {
                    accepted_since_yield = 0;
                    tokio::task::yield_now().await;
                }
            }
            // The client disconnected while it was in the backlog.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(listener = %listener.state.name.borrow(), %error, "cannot accept a connection from a client; retrying");
                }
                // If file descriptors or memory have run out, reject the queued connections. Other accept
                // errors affect only a single connection (see accept(2)).
                if Descriptors::is_exhaustion_error(&error) {
                    reject_queued_connections(&server, &listener.state, &socket, &mut spare);
                }
                // Back off after the accept error, but wake up on `stop`. Otherwise the worker could exit
                // during the backoff, which would reset the queued connections.
                if tokio::time::timeout(ACCEPT_BACKOFF, &mut stop).await.is_ok() {
                    break;
                }
            }
        }
    }
    // The listener is closing, so accept the connections that are still queued. The loop is bounded, because
    // new connections keep arriving if another process has taken over the socket.
    for (tcp, peer) in
        inbox.close().await.into_iter().chain((0..=LISTEN_BACKLOG).map_while(|_| try_accept(&socket)))
    {
        admit_connection(&server, &listener, tcp, peer);
    }
}

/// Accepts a queued connection without blocking, even if tokio has not yet seen the socket become ready.
fn try_accept(socket: &TcpListener) -> Option<(TcpStream, SocketAddr)> {
    let (tcp, peer) = acceptfrom_with(socket, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC).ok()?;
    Some((TcpStream::from_std(tcp.into()).ok()?, peer?.try_into().ok()?))
}

/// Rejects queued connections when file descriptors have run out. Closing `spare` frees one descriptor to
/// accept them with.
fn reject_queued_connections(
    server: &Server,
    state: &ListenerState,
    socket: &TcpListener,
    spare: &mut Option<OwnedFd>,
) {
    drop(spare.take());
    for _ in 0..REJECT_BATCH_SIZE {
        let Some((tcp, peer)) = try_accept(socket) else { break };
        let view = server.view();
        let Some(settings) = view.table.listener(state.id) else { break };
        reject_connection(&server.worker, state, settings, &tcp, peer, &ProxyError::TooManyConnections);
    }
    *spare = socket.as_fd().try_clone_to_owned().ok();
}

fn admit_connection(server: &Rc<Server>, listener: &Listener, tcp: TcpStream, client: SocketAddr) {
    let (state, view) = (&listener.state, server.view());
    let routing = &view.table.routing;
    // Drop the connection if the listener was just removed from the table, because its protocol is then
    // unknown.
    let Some(settings) = view.table.listener(state.id).map(Arc::clone) else { return };
    let permit = match Permit::new(server, listener, routing.limits.connections, settings.connections_max) {
        Ok(permit) => permit,
        Err(error) => return reject_connection(&server.worker, state, &settings, &tcp, client, &error),
    };
    let expects_proxy_header = settings.proxy_protocol && view.table.is_trusted_proxy(client.ip());
    let accepted = NewConnection {
        server: Rc::clone(server),
        listener: listener.clone(),
        view: Rc::clone(&view),
        settings,
        tcp,
        client,
        destination: None,
        permit,
    };
    if expects_proxy_header {
        spawn_connection(accepted.read_proxy_header());
    } else {
        accepted.dispatch_by_protocol();
    }
}

impl NewConnection {
    /// Applies the connection rate limits and spawns the task for the listener's protocol.
    fn dispatch_by_protocol(self) {
        let Self { server, listener, view, settings, tcp, client, destination, permit } = self;
        let Listener { state, node } = listener;
        let worker = &server.worker;
        if let Err(error) = node.check_connection_rate(&settings, client.ip(), worker) {
            return reject_connection(worker, &state, &settings, &tcp, client, &error);
        }
        // TCP streams are refused earlier than HTTP requests, because the node never closes a quiet stream to free memory.
        if Relief::Degrade.is_needed() && !settings.destination.is_routes() {
            return reject_connection(worker, &state, &settings, &tcp, client, &ProxyError::OutOfMemory);
        }
        // Skip the `getsockname` call unless some service needs the address for a PROXY header.
        let local_address =
            || view.table.routing.sends_proxy_protocol.then(|| tcp.local_addr().ok()).flatten();
        let destination = destination.or_else(local_address).unwrap_or(node.address);
        let ends = Addresses { source: client, destination };
        if settings.terminates_tls {
            spawn_connection(serve_tls(server, state, view, settings, tcp, ends, permit));
        } else if settings.destination.is_routes() {
            drop(view);
            spawn_connection(http1::serve(server, state, Io::Tcp(tcp), ends, None, permit));
        } else {
            let client = (Io::Tcp(tcp), None);
            spawn_connection(tcp::serve(server, state, view, settings, client, ends, permit));
        }
    }

    /// Reads the PROXY header and serves the connection with the addresses in it. Closes the connection if
    /// the header is missing or invalid, because payload cannot safely be distinguished from a header.
    async fn read_proxy_header(mut self) {
        let deadline = self.server.worker.deadlines.add();
        deadline.mark_waiting();
        let limit = self.view.table.routing.limits.header_timeout;
        match deadline.run_with_timeout(limit, read_proxy_header(&mut self.tcp)).await {
            Some(Ok(addresses)) => {
                if let Some(Addresses { source, destination }) = addresses {
                    (self.client, self.destination) = (source, Some(destination));
                }
                self.dispatch_by_protocol();
            }
            // The peer closed without sending anything, as TCP health checks do.
            Some(Err(error)) if error.kind() == io::ErrorKind::NotConnected => {}
            None if deadline.is_evicted() => {}
            Some(Err(_)) | None => {
                self.server.worker.metrics.count_rejection(ProxyError::ProxyHeader.report_info().reason);
            }
        }
    }
}

/// Performs the TLS handshake unless the SNI selects passthrough. A new task then serves the connection, so
/// that an idle connection holds memory only for its own protocol.
async fn serve_tls(
    server: Rc<Server>,
    listener: Rc<ListenerState>,
    view: Rc<View>,
    settings: Arc<CompiledListener>,
    tcp: TcpStream,
    ends: Addresses,
    permit: Permit,
) {
    let time = view.table.routing.limits.header_timeout;
    let client = ends.source.ip().to_canonical();
    let mut hello = ReceivedHello::default();
    if settings.selects_by_sni {
        let deadline = server.worker.deadlines.add();
        deadline.mark_waiting();
        match deadline.run_with_timeout(time, hello.read(&tcp)).await {
            Some(Ok(true)) => {}
            // The handshake reports the error to the client, in plain HTTP if necessary.
            Some(Err(_)) if settings.tls.is_some() && !hello.bytes.is_empty() => {}
            Some(_) => return listener.count_handshake("", tls::RESULT_LABEL_FAILED),
            None => return listener.count_handshake("", tls::RESULT_LABEL_TIMEOUT),
        }
    }
    let (Some(tls), destination) = settings.select(hello.server_name.as_deref()) else {
        let client = (Io::Tcp(tcp), Some(hello));
        spawn_connection(tcp::serve(server, listener, view, settings, client, ends, permit));
        return;
    };
    let accepted = tls::accept(&server.worker, &listener, tls, tcp, &hello.bytes, client, time).await;
    let Some(tls::AcceptedTlsConnection { io, tls, is_http2 }) = accepted else { return };
    if is_http2 {
        let limits = Arc::clone(&view.table.routing.limits);
        drop((view, settings));
        let client = Client::new(server, listener, ends, Some(tls), &limits);
        spawn_connection(http2::serve(client, limits, io, Bytes::new(), permit));
    } else if destination.is_routes() {
        drop((view, settings));
        spawn_connection(http1::serve(server, listener, io, ends, Some(tls), permit));
    } else {
        let client = (io, Some(ReceivedHello { server_name: hello.server_name, ..ReceivedHello::default() }));
        spawn_connection(tcp::serve(server, listener, view, settings, client, ends, permit));
    }
}

/// Reads a PROXY header without consuming any bytes after it.
async fn read_proxy_header(tcp: &mut TcpStream) -> io::Result<Option<Addresses>> {
    let mut bytes = vec![0; proxy_protocol::BYTES_MAX];
    let _memory = Reservation::new(Kind::Handshakes, bytes.len());
    let mut taken = 0;
    while taken < bytes.len() {
        let seen = taken + tcp.peek(&mut bytes[taken..]).await?;
        if seen == taken {
            let kind = if taken == 0 { io::ErrorKind::NotConnected } else { io::ErrorKind::UnexpectedEof };
            return Err(kind.into());
        }
        let (belongs, whole) = match proxy_protocol::read(&bytes[..seen]) {
            Header::More => (seen, None),
            Header::Whole { length, addresses } => (length, Some(addresses)),
            Header::Malformed => break,
        };
        tcp.read_exact(&mut bytes[taken..belongs]).await?;
        taken = belongs;
        if let Some(addresses) = whole {
            return Ok(addresses);
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Rejects a connection as cheaply as possible, without reading from it. Only plain HTTP clients get a
/// response.
fn reject_connection(
    worker: &Worker,
    state: &ListenerState,
    settings: &CompiledListener,
    tcp: &TcpStream,
    client: SocketAddr,
    error: &ProxyError,
) {
    if !settings.destination.is_routes() || settings.tls.is_some() {
        return worker.metrics.count_rejection(error.report_info().reason);
    }
    let client = client.ip().to_canonical().to_string();
    let response = early_rejection::reject_http1(worker, state, client.as_bytes(), error);
    // Send the error response with a direct system call, because tokio has not yet seen the new socket become
    // writable. The connection is closed even if the write fails.
    let _ = SockRef::from(tcp).send(&response);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_port_is_reserved_before_it_listens() {
        let taken = BoundSockets::new("127.0.0.1:0".parse().unwrap(), 1, Vec::new(), false).unwrap();
        let address = taken.address;
        assert_eq!(
            BoundSockets::new(address, 1, Vec::new(), false).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
        let listening = taken.listen().unwrap();
        assert_eq!(
            BoundSockets::new(address, 1, Vec::new(), false).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
        drop(listening);
        BoundSockets::new(address, 1, Vec::new(), false).unwrap();
    }
}
