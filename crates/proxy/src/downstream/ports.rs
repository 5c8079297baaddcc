//! Binds the UDP ports of the listeners that serve HTTP/3 or have the protocol `udp`.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Weak},
};

use socket2::{Domain, Socket, Type};

use crate::{
    downstream::{
        http3::steering::{self, WorkerSockets},
        udp::{listener::BoundSocket, overflows::Overflows},
    },
    upstream::target::enlarge_datagram_buffers,
};

/// The UDP ports that this process has bound. A port stays bound until its last connection has ended.
#[derive(Debug, Default)]
pub(crate) struct UdpPorts(HashMap<SocketAddr, Weak<()>>);

impl UdpPorts {
    /// Checks that no other process uses the port. If `is_shared` is set, only a process without SO_REUSEPORT counts.
    pub(crate) fn check_available(&mut self, address: SocketAddr, is_shared: bool) -> io::Result<()> {
        self.0.retain(|_, guard| guard.strong_count() > 0);
        if self.0.contains_key(&address) {
            return Ok(());
        }
        let probe = if is_shared { bind_udp(address) } else { UdpSocket::bind(address) };
        probe.map(drop)
    }

    /// Binds one set of sockets for each worker.
    pub(crate) fn bind(&mut self, address: SocketAddr, workers: usize) -> io::Result<Vec<WorkerSockets>> {
        let guard = self.guard(address);
        let with_udp = |(owner, unix)| {
            Ok(WorkerSockets { udp: bind_udp(address)?, unix, owner, port_guard: Arc::clone(&guard) })
        };
        steering::bind(address, workers)?.into_iter().map(with_udp).collect()
    }

    /// Binds one socket of a `udp` listener for each worker. Also returns the address, with the actual port if port 0 was
    /// requested. The `inherited` sockets of the previous process are used first, so that their queued datagrams are not lost.
    pub(crate) fn bind_datagram_sockets(
        &mut self,
        mut address: SocketAddr,
        workers: usize,
        inherited: Vec<UdpSocket>,
    ) -> io::Result<(SocketAddr, Vec<BoundSocket>)> {
        if address.port() == 0 {
            // With SO_REUSEPORT, the kernel could choose a port that other sockets with this option already share.
            address = UdpSocket::bind(address)?.local_addr()?;
        }
        let guard = self.guard(address);
        let overflows = if inherited.is_empty() { Overflows::default() } else { Overflows::read() };
        let mut inherited = inherited.into_iter();
        let bind = |_| -> io::Result<BoundSocket> {
            let socket = inherited.next().map_or_else(|| bind_udp(address), Ok)?;
            let earlier_overflows = overflows.total(&socket);
            Ok(BoundSocket { socket, port_guard: Arc::clone(&guard), earlier_overflows })
        };
        Ok((address, (0..workers).map(bind).collect::<io::Result<_>>()?))
    }

    fn guard(&mut self, address: SocketAddr) -> Arc<()> {
        let guard = self.0.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(address, Arc::downgrade(&guard));
        guard
    }
}

fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    enlarge_datagram_buffers(&socket)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}
