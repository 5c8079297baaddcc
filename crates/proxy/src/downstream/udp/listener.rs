//! Receives the datagrams of clients, and starts a session for each new client address.

use std::{io, net::UdpSocket, pin::pin, rc::Rc, sync::Arc, time::Instant};

use gogate_http::{
    memory::pressure::Relief,
    worker::{descriptors::UdpSessionSlot, error::ProxyError},
};
use tokio::{io::Interest, sync::oneshot};

use super::{
    session::{Session, Sessions},
    socket::{ClientPath, ListenerSocket, ReceiveBuffers},
};
use crate::{
    downstream::permit::{Listener, Permit},
    exchange::server::Server,
    routing::view::View,
};

/// One worker's socket for a `udp` listener.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    pub(crate) socket: UdpSocket,
    /// Shows the process's list of UDP ports that the port is still bound.
    pub(crate) port_guard: Arc<()>,
}

/// Serves a socket until the returned sender is dropped. The sessions end with the listener.
pub(crate) fn start(
    server: Rc<Server>,
    listener: Listener,
    BoundSocket { socket, port_guard }: BoundSocket,
    buffers: Rc<ReceiveBuffers>,
) -> io::Result<oneshot::Sender<()>> {
    // Only the task below owns the socket, so that the port is free as soon as that task ends.
    let socket = Rc::new(ListenerSocket::new(socket)?);
    let sessions = Sessions::new(server, listener, &socket, buffers);
    let (stop, stopped) = oneshot::channel();
    tokio::task::spawn_local(async move {
        receive(&socket, &sessions, stopped).await;
        drop((socket, port_guard));
        sessions.wake_all();
    });
    Ok(stop)
}

async fn receive(socket: &ListenerSocket, sessions: &Rc<Sessions>, stop: oneshot::Receiver<()>) {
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
    sessions: &Rc<Sessions>,
    view: &View,
    path: ClientPath,
    datagram: &[u8],
    now: Instant,
) -> Result<(), ProxyError> {
    let rules = sessions.rules(view).ok_or(ProxyError::NoEndpoint)?;
    sessions.check_client(&rules, path, now)?;
    let session = match sessions.get(path) {
        Some(session) => session,
        None => {
            let (server, listener) = (&sessions.server, &sessions.listener);
            listener.node.check_connection_rate(rules.listener, path.client.ip(), &server.worker)?;
            // Sessions are refused earlier than HTTP requests, because the node never closes a quiet session to free memory.
            if Relief::Degrade.is_needed() {
                return Err(ProxyError::OutOfMemory);
            }
            // The slot comes first, because acquiring a permit may evict an idle HTTP connection.
            let slot = UdpSessionSlot::acquire().ok_or(ProxyError::TooManyConnections)?;
            let node_max = view.table.routing.limits.connections;
            let permit = Permit::new(server, listener, node_max, rules.listener.connections_max)?;
            Session::spawn(sessions, path, permit.without_descriptor(), slot, now)
        }
    };
    session.forward(datagram, &rules, now);
    Ok(())
}
