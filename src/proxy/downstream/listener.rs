//! Where clients come in.
//!
//! Job: open sockets that all workers share by SO_REUSEPORT, or take over those of the process before this one, accept under the bound on connections, hand over.
//! Invariants: an address in use by anyone else is refused, not shared; running out of descriptors does not spin, and
//! new clients are told 503; when there is no more room, the connection that has been idle longest is closed for a new one; a
//! listener that closes takes in what already queued; a PROXY header is believed from trusted proxies only.
//! Neighbours: `crate::proxy` opens, `thread` runs [`accept`], `http1` and `tcp` serve.

use std::{
    io,
    net::{SocketAddr, TcpListener as StdListener},
    os::fd::{AsFd, OwnedFd},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::Version;
use rustix::net::{SocketFlags, acceptfrom_with};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

use crate::proxy::{
    downstream::{
        http1, http2,
        permit::{Listener, Permit},
        tcp, tls,
    },
    exchange::{client::Client, record, server::Server},
    framing::proxy_protocol::{self, Addresses, Header},
    head::client_address::subscriber,
    limiter::client_rates::ClientRates,
    net::{io::Io, socket::KEEPALIVE},
    routing::{
        listener_tls::ListenerTls,
        table::{CompiledListener, Destination},
        view::View,
    },
    worker::{Worker, descriptors::Descriptors, error::ProxyError, listener_state::ListenerState, memory},
};

/// Connections the kernel queues for each worker; more are left to their retransmissions.
const BACKLOG: i32 = 4096;
/// Clients of a listener whose rate is remembered.
const CLIENTS_MAX: usize = 32_768;
/// How long accepting pauses when the process has run out of descriptors.
const OUT_OF_DESCRIPTORS_REST: Duration = Duration::from_millis(100);
/// Clients that are told so each time, before the others get their turn.
const REFUSED_AT_ONCE: usize = 256;

/// A connection that was accepted, and by which table.
struct Accepted {
    server: Rc<Server>,
    listener: Listener,
    view: Rc<View>,
    settings: Arc<CompiledListener>,
    tcp: TcpStream,
    client: SocketAddr,
    /// Where the client's connection was opened to, if a PROXY header says so.
    destination: Option<SocketAddr>,
    permit: Permit,
}

// === opening ===

/// Sockets of one address that are bound, one for each worker, and do not listen yet: clients are refused, and
/// nobody else gets the port.
#[derive(Debug)]
pub(crate) struct Bound {
    /// Where they are really bound to.
    pub(crate) address: SocketAddr,
    sockets: Vec<Socket>,
    _guard: Option<Socket>,
}

// === impl Bound ===

impl Bound {
    /// Binds `count` sockets to one address. `taken_over`: those that another process had there, and still may have;
    /// `shares`: with others that do.
    pub(crate) fn new(
        address: SocketAddr,
        count: usize,
        taken_over: Vec<StdListener>,
        shares: bool,
    ) -> io::Result<Self> {
        if !taken_over.is_empty() || (shares && address.port() != 0) {
            let mut sockets: Vec<_> = taken_over.into_iter().map(Socket::from).take(count).collect();
            while sockets.len() < count {
                sockets.push(shared(address)?);
            }
            return Ok(Self { address, sockets, _guard: None });
        }
        // With SO_REUSEPORT another process of the same user could share the port unseen; a socket without it
        // cannot be bound beside anyone.
        let probe = socket(address)?;
        probe.bind(&address.into())?;
        let address = probe.local_addr()?.as_socket().unwrap_or(address);
        drop(probe);
        let sockets = (0..count).map(|_| shared(address)).collect::<io::Result<_>>()?;
        Ok(Self { address, sockets, _guard: guard(address) })
    }

    /// Lets clients connect.
    pub(crate) fn listen(self) -> io::Result<Vec<StdListener>> {
        for socket in &self.sockets {
            // The connections that it accepts inherit these.
            socket.set_tcp_keepalive(&KEEPALIVE)?;
            socket.set_tcp_notsent_lowat(memory::waiting_max())?;
            socket.listen(BACKLOG)?;
        }
        Ok(self.sockets.into_iter().map(StdListener::from).collect())
    }
}

fn socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// One of several that are bound to an address.
fn shared(address: SocketAddr) -> io::Result<Socket> {
    let socket = socket(address)?;
    socket.set_reuse_port(true)?;
    // The connections that it accepts inherit this.
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Keeps another node's probe from passing until this one listens: Linux lets sockets share a port when all of them have
/// SO_REUSEADDR and none listens. It cannot be had while connections of somebody else's server linger there.
fn guard(address: SocketAddr) -> Option<Socket> {
    let guard = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP)).ok()?;
    guard.set_reuse_port(true).ok()?;
    guard.bind(&address.into()).ok()?;
    Some(guard)
}

// === accepting ===

/// Accepts until `stop` is sent or dropped, and then what has queued already.
pub(super) async fn accept(
    server: Rc<Server>,
    listener: Listener,
    socket: Rc<TcpListener>,
    stop: oneshot::Receiver<()>,
) {
    let mut stop = pin!(stop);
    let (mut spare, mut is_told) = (None, false);
    loop {
        spare = spare.or_else(|| socket.as_fd().try_clone_to_owned().ok());
        let accepted = tokio::select! {
            biased;
            _ = &mut stop => break,
            accepted = socket.accept() => accepted,
        };
        match accepted {
            Ok((tcp, peer)) => {
                is_told = false;
                hand_over(&server, &listener, tcp, peer);
                if server.worker.is_evicting.take() {
                    // The evicted connection closes before the next one comes.
                    tokio::task::yield_now().await;
                }
            }
            // The client gave up while it queued.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(listener = %listener.state.name.borrow(), %error, "cannot accept a connection");
                }
                // Other errors are one client's (accept(2)).
                if Descriptors::are_lacking(&error) {
                    refuse_waiting(&server, &listener.state, &socket, &mut spare);
                }
                // A worker that is told to stop may end within the pause, and who has queued would be reset.
                if tokio::time::timeout(OUT_OF_DESCRIPTORS_REST, &mut stop).await.is_ok() {
                    break;
                }
            }
        }
    }
    // No more than can have waited: where another process goes on with the socket, clients keep coming.
    for (tcp, peer) in (0..=BACKLOG).map_while(|_| try_accept(&socket)) {
        hand_over(&server, &listener, tcp, peer);
    }
}

/// The next connection if one waits, whether or not the runtime has heard of it.
fn try_accept(socket: &TcpListener) -> Option<(TcpStream, SocketAddr)> {
    let (tcp, peer) = acceptfrom_with(socket, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC).ok()?;
    Some((TcpStream::from_std(tcp.into()).ok()?, peer?.try_into().ok()?))
}

/// Tells the clients that wait that there is no descriptor for them: each has the place of `spare` for a moment.
fn refuse_waiting(server: &Server, state: &ListenerState, socket: &TcpListener, spare: &mut Option<OwnedFd>) {
    drop(spare.take());
    for _ in 0..REFUSED_AT_ONCE {
        let Some((tcp, peer)) = try_accept(socket) else { break };
        let view = server.view();
        let Some(settings) = view.table.listener(state.id) else { break };
        turn_away(&server.worker, state, settings, &tcp, peer, &ProxyError::TooManyConnections);
    }
    *spare = socket.as_fd().try_clone_to_owned().ok();
}

fn hand_over(server: &Rc<Server>, listener: &Listener, tcp: TcpStream, client: SocketAddr) {
    let (state, view) = (&listener.state, server.view());
    let routing = &view.table.routing;
    // A table without this listener is about to close it: nobody knows what to speak.
    let Some(settings) = view.table.listener(state.id).map(Arc::clone) else { return };
    let permit = match Permit::new(server, listener, routing.limits.connections, settings.connections_max) {
        Ok(permit) => permit,
        Err(error) => return turn_away(&server.worker, state, &settings, &tcp, client, &error),
    };
    let announced = settings.proxy_protocol && view.table.trusts(client.ip());
    let accepted = Accepted {
        server: Rc::clone(server),
        listener: listener.clone(),
        view: Rc::clone(&view),
        settings,
        tcp,
        client,
        destination: None,
        permit,
    };
    if announced {
        tokio::task::spawn_local(accepted.read_header());
    } else {
        accepted.begin();
    }
}

impl Accepted {
    /// Hands over to what the listener's clients speak.
    fn begin(self) {
        let Self { server, listener, view, settings, tcp, client, destination, permit } = self;
        let Listener { state, node } = listener;
        let worker = &server.worker;
        if let Some(rate) = settings.rate {
            let now = Instant::now();
            let rates = node.rates.get_or_init(|| ClientRates::new(CLIENTS_MAX, now));
            if rates.take(subscriber(client.ip()), rate.rate, rate.burst, now).is_err() {
                return turn_away(worker, &state, &settings, &tcp, client, &ProxyError::ConnectionRate);
            }
        }
        if let Some(budget) = &settings.budget
            && !budget.connect(client.ip(), Instant::now(), &worker.metrics)
        {
            return turn_away(worker, &state, &settings, &tcp, client, &ProxyError::ConnectionRate);
        }
        // Asking the system costs a call, which is in vain where no service wants to know.
        let asked = || view.table.routing.announces.then(|| tcp.local_addr().ok()).flatten();
        let destination = destination.or_else(asked).unwrap_or(node.address);
        let ends = Addresses { source: client, destination };
        match (&settings.destination, &settings.tls) {
            (_, Some(tls)) => {
                let tls = Arc::clone(tls);
                tokio::task::spawn_local(serve_tls(server, state, view, settings, tls, tcp, ends, permit));
            }
            (Destination::Routes, None) => {
                drop(view);
                tokio::task::spawn_local(http1::serve(server, state, Io::Tcp(tcp), ends, None, permit));
            }
            (Destination::Service(_) | Destination::Names(_), None) => {
                let io = Io::Tcp(tcp);
                tokio::task::spawn_local(tcp::serve(server, state, view, settings, io, ends, permit));
            }
        }
    }

    /// Begins as the client that the PROXY header names. Without a good one the connection is closed: what it
    /// carries cannot be told from a header.
    async fn read_header(mut self) {
        let deadline = self.server.worker.deadlines.add();
        deadline.mark_idle();
        let limit = self.view.table.routing.limits.header_timeout;
        match deadline.within(limit, read_header(&mut self.tcp)).await {
            Some(Ok(addresses)) => {
                if let Some(Addresses { source, destination }) = addresses {
                    (self.client, self.destination) = (source, Some(destination));
                }
                self.begin();
            }
            // Somebody looked whether the port is open.
            Some(Err(error)) if error.kind() == io::ErrorKind::NotConnected => {}
            None if deadline.is_evicted() => {}
            Some(Err(_)) | None => self.server.worker.metrics.reject(ProxyError::ProxyHeader.row().reason),
        }
    }
}

/// Shakes hands, and then serves as without TLS, in a task of its own: an idle connection has room for its protocol only.
#[expect(clippy::too_many_arguments, reason = "what a connection is served with")]
async fn serve_tls(
    server: Rc<Server>,
    listener: Rc<ListenerState>,
    view: Rc<View>,
    settings: Arc<CompiledListener>,
    tls: Arc<ListenerTls>,
    tcp: TcpStream,
    ends: Addresses,
    permit: Permit,
) {
    let time = view.table.routing.limits.header_timeout;
    let client = ends.source.ip().to_canonical();
    let accepted = tls::accept(&server.worker, &listener, &tls, tcp, client, time).await;
    let Some(tls::Accepted { io, tls, is_http2 }) = accepted else { return };
    if is_http2 {
        let limits = Arc::clone(&view.table.routing.limits);
        drop((view, settings));
        let client = Client::new(server, listener, ends, Some(tls), &limits);
        tokio::task::spawn_local(http2::serve(client, limits, io, Bytes::new(), permit));
    } else if matches!(settings.destination, Destination::Routes) {
        drop((view, settings));
        tokio::task::spawn_local(http1::serve(server, listener, io, ends, Some(tls), permit));
    } else {
        tokio::task::spawn_local(tcp::serve(server, listener, view, settings, io, ends, permit));
    }
}

/// Takes a PROXY header from a connection and nothing of what follows.
async fn read_header(tcp: &mut TcpStream) -> io::Result<Option<Addresses>> {
    let mut bytes = vec![0; proxy_protocol::BYTES_MAX];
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

/// Says no without reading anything: the least that a client in excess may cost.
fn turn_away(
    worker: &Worker,
    state: &ListenerState,
    settings: &CompiledListener,
    tcp: &TcpStream,
    client: SocketAddr,
    error: &ProxyError,
) {
    if !matches!(settings.destination, Destination::Routes) || settings.tls.is_some() {
        return worker.metrics.reject(error.row().reason);
    }
    let client = client.ip().to_canonical().to_string();
    let id = record::refuse(worker, state, client.as_bytes(), Version::HTTP_11, error);
    // Past the runtime, which has not heard yet that one may write. A client whose socket takes not even this is closed
    // all the same.
    let _ = SockRef::from(tcp).send(&error.raw_response(&id));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_was_taken_is_nobody_elses_before_it_listens() {
        let taken = Bound::new("127.0.0.1:0".parse().unwrap(), 1, Vec::new(), false).unwrap();
        let address = taken.address;
        assert_eq!(Bound::new(address, 1, Vec::new(), false).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        let listening = taken.listen().unwrap();
        assert_eq!(Bound::new(address, 1, Vec::new(), false).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listening);
        Bound::new(address, 1, Vec::new(), false).unwrap();
    }
}
