//! The bound sockets with which a worker starts to serve HTTP/3.

use std::{net::UdpSocket, os::unix::net::UnixDatagram, sync::Arc};

use super::steering::Owner;

/// The sockets of one worker for one listener.
#[derive(Debug)]
pub(crate) struct WorkerSockets {
    pub(crate) udp: UdpSocket,
    pub(crate) unix: UnixDatagram,
    pub(crate) owner: Owner,
    /// Shows the process's list of UDP ports that the port is still bound.
    pub(crate) port_guard: Arc<()>,
}
