//! Receives the datagrams of clients, and starts a session for each new client address.

use std::{
    io,
    net::UdpSocket,
    os::fd::AsFd,
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_http::{
    memory::pressure::Relief,
    worker::{deadline::TICK, descriptors::UdpSessionSlot, error::ProxyError},
};
use tokio::{io::Interest, sync::oneshot};

use super::{
    overflows::Overflows,
    session::{Session, SessionTable},
    session_task,
    socket::{ClientPath, ListenerSocket, ReceiveBuffers},
};
use crate::{
    downstream::permit::{Listener, Permit},
    exchange::server::Server,
    routing::view::View,
};

/// How long a node that stops or replaces its binary waits for outstanding responses. The time is short, because the kernel may
/// still give new datagrams to this socket, which no longer reads them.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(2);

/// One worker's socket for a `udp` listener.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    pub(crate) socket: UdpSocket,
    /// Shows the process's list of UDP ports that the port is still bound.
    pub(crate) port_guard: Arc<()>,
    /// The kernel's drops on an inherited socket before this process took it over.
    pub(crate) earlier_overflows: u32,
}

/// A worker's access to a running `udp` listener.
pub(crate) struct UdpHandle(Rc<SessionTable>);

impl UdpHandle {
    /// Returns a duplicate of the listener's socket, or `None` if the socket has closed or cannot be duplicated.
    pub(crate) fn duplicate_socket(&self) -> Option<UdpSocket> {
        let own = self.0.socket.upgrade()?;
        own.socket.as_fd().try_clone_to_owned().ok().map(UdpSocket::from)
    }

    pub(crate) fn count_overflows(&self, overflows: &Overflows) {
        self.0.count_overflows(overflows);
    }
}

/// Serves a socket until the returned sender is dropped. The sessions end with the listener.
pub(crate) fn start(
    server: Rc<Server>,
    listener: Listener,
    BoundSocket { socket, port_guard, earlier_overflows }: BoundSocket,
    buffers: Rc<ReceiveBuffers>,
) -> io::Result<(oneshot::Sender<()>, UdpHandle)> {
    // Only the task below owns the socket, so that the port is free as soon as that task ends.
    let socket = Rc::new(ListenerSocket::new(socket, earlier_overflows)?);
    let sessions = SessionTable::new(server, listener, &socket, buffers);
    let (stop, stopped) = oneshot::channel();
    let handle = UdpHandle(Rc::clone(&sessions));
    tokio::task::spawn_local(async move {
        receive(&socket, &sessions, stopped).await;
        let end = Instant::now() + DRAIN_TIME_MAX;
        while sessions.server.worker.is_draining() && sessions.are_busy() && Instant::now() < end {
            tokio::time::sleep(TICK).await;
        }
        drop((socket, port_guard));
        sessions.wake_all();
    });
    Ok((stop, handle))
}

async fn receive(socket: &ListenerSocket, sessions: &Rc<SessionTable>, stop: oneshot::Receiver<()>) {
    let mut stop = pin!(stop);
    loop {
        tokio::select! {
            biased;
            _ = &mut stop => return,
            Ok(()) = socket.socket.readable() => {}
        }
        let has_more = {
            let (view, now) = (sessions.server.view(), sessions.server.worker.deadlines.now());
            socket.receive_from(&socket.socket, Interest::READABLE, &sessions.buffers, |path, datagram| {
                if let Err(error) = dispatch(sessions, &view, path, datagram, now) {
                    sessions.count_drop(error.report_info().reason);
                }
            })
        };
        // An error concerns a single datagram, and others may wait behind it.
        if has_more.unwrap_or(true) {
            tokio::task::yield_now().await;
        }
    }
}

fn dispatch(
    sessions: &Rc<SessionTable>,
    view: &View,
    path: ClientPath,
    datagram: &[u8],
    now: Instant,
) -> Result<(), ProxyError> {
    let rules = sessions.rules(view).ok_or(ProxyError::NoEndpoint)?;
    sessions.check_client(&rules, path, now)?;
    if sessions.get(path).is_some_and(|session| session.forward(datagram, &rules, now)) {
        return Ok(());
    }
    let (server, listener) = (&sessions.server, &sessions.listener);
    listener.node.check_connection_rate(rules.listener, path.client.ip(), &server.worker)?;
    // Sessions are refused earlier than HTTP requests, because the node never closes a quiet session to free memory. With
    // `responses`, a session is short, and must not fail just because WebSockets have filled the node up to their own limit.
    let relief = if rules.datagrams.responses.is_some() { Relief::CloseSlow } else { Relief::Degrade };
    if relief.is_needed() {
        return Err(ProxyError::OutOfMemory);
    }
    // The slot comes first, because acquiring a permit may evict an idle HTTP connection.
    let Some(slot) = UdpSessionSlot::acquire() else {
        // The evicted session's task must close its socket first, so only a later datagram gets the slot.
        sessions.evict_for_new_client();
        return Err(ProxyError::TooManyConnections);
    };
    let node_max = view.table.routing.limits.connections;
    let acquire = || Permit::new(server, listener, node_max, rules.listener.connections_max);
    let permit =
        acquire().or_else(|error| if sessions.evict_for_new_client() { acquire() } else { Err(error) })?;
    let session = Session::register(sessions, path, permit.without_descriptor(), now);
    session_task::spawn(&session, slot);
    session.forward(datagram, &rules, now);
    Ok(())
}
