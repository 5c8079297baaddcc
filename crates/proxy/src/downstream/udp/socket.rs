//! The system calls of a `udp` listener: receiving in batches, and responding from the address that a client used.

use std::{
    cell::{Cell, RefCell},
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use gogate_http::memory::{Kind, ReservedVec};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::{
    io::Errno,
    net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery},
};
use socket2::{MsgHdr, SockAddr, SockRef};
use tokio::{io::Interest, net::UdpSocket};

use super::drop_reason;

/// The number of messages that one system call can receive.
const BATCH_MESSAGES: usize = 16;
/// The size of a receive buffer. It holds the largest datagram, or a run of datagrams that the kernel has merged.
const MESSAGE_BYTES: usize = 1 << 16;

/// Linux's numbers for the control messages of [`send_fragmented`].
const IPPROTO_IPV6: i32 = 41;
const IPV6_PKTINFO: i32 = 50;
const IPV6_DONTFRAG: i32 = 62;

/// The two addresses that identify a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ClientPath {
    pub(super) client: SocketAddr,
    /// The address of this machine to which the client sends.
    local_ip: Option<IpAddr>,
}

/// The receive buffers that all `udp` listeners and sessions of a worker share.
#[derive(Debug)]
pub(crate) struct ReceiveBuffers(RefCell<ReservedVec>);

/// One worker's socket on the port of a listener.
#[derive(Debug)]
pub(super) struct ListenerSocket {
    pub(super) socket: UdpSocket,
    state: UdpSocketState,
    /// The kernel's drops on this socket that the metrics already include.
    pub(super) counted_overflows: Cell<u32>,
}

impl Default for ReceiveBuffers {
    fn default() -> Self {
        Self(RefCell::new(ReservedVec::from_vec(Kind::Connections, vec![0; BATCH_MESSAGES * MESSAGE_BYTES])))
    }
}

impl ListenerSocket {
    pub(super) fn new(socket: std::net::UdpSocket, counted_overflows: u32) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        // `quinn-udp` forbids fragmentation, as QUIC requires. Other protocols, such as DNS, rely on fragmentation.
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::WANT)?;
        if socket.local_addr()?.is_ipv6() {
            sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::WANT)?;
        }
        Ok(Self {
            socket: UdpSocket::from_std(socket)?,
            state,
            counted_overflows: Cell::new(counted_overflows),
        })
    }

    /// Receives one batch from `socket`, which is the listener's or a session's, and calls `handle` for each datagram. Returns
    /// whether more datagrams may be waiting. `event` is the single kind of readiness that the caller has seen.
    pub(super) fn receive_from(
        &self,
        socket: &UdpSocket,
        event: Interest,
        buffers: &ReceiveBuffers,
        handle: impl FnMut(ClientPath, &[u8]),
    ) -> io::Result<bool> {
        // A batch that is not full has emptied the socket. Reporting that saves the system call that would find it out.
        let received = socket.try_io(event, || match self.receive_batch(socket, buffers, handle)? {
            BATCH_MESSAGES => Ok(true),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        });
        received
            .or_else(|error| if error.kind() == io::ErrorKind::WouldBlock { Ok(false) } else { Err(error) })
    }

    fn receive_batch(
        &self,
        socket: &UdpSocket,
        buffers: &ReceiveBuffers,
        mut handle: impl FnMut(ClientPath, &[u8]),
    ) -> io::Result<usize> {
        let mut buffers = buffers.0.borrow_mut();
        let mut messages = [RecvMeta::default(); BATCH_MESSAGES];
        let count = buffers.edit(|bytes| {
            let mut chunks = bytes.as_chunks_mut::<MESSAGE_BYTES>().0.iter_mut().map(|chunk| &mut chunk[..]);
            let mut slices: [_; BATCH_MESSAGES] =
                std::array::from_fn(|_| IoSliceMut::new(chunks.next().unwrap_or_default()));
            self.state.recv(socket.into(), &mut slices, &mut messages)
        })?;
        for (message, bytes) in messages[..count].iter().zip(buffers.as_chunks::<MESSAGE_BYTES>().0) {
            let path = ClientPath { client: message.addr, local_ip: message.dst_ip };
            if message.len == 0 {
                handle(path, &[]);
            }
            bytes[..message.len].chunks(message.stride.max(1)).for_each(|datagram| handle(path, datagram));
        }
        Ok(count)
    }

    /// Sends a datagram to a client. The error is the reason why the datagram was dropped.
    pub(super) fn respond(&self, path: ClientPath, datagram: &[u8]) -> Result<(), &'static str> {
        let socket = &self.socket;
        let transmit = Transmit {
            destination: path.client,
            ecn: None,
            contents: datagram,
            segment_size: None,
            src_ip: path.local_ip,
        };
        let sent = match (self.state.try_send(socket.into(), &transmit), path.local_ip) {
            (Err(error), Some(IpAddr::V6(source)))
                if Errno::from_io_error(&error) == Some(Errno::MSGSIZE) =>
            {
                send_fragmented(socket, source, path.client, datagram)
            }
            (sent, _) => sent,
        };
        sent.map_err(|error| local_drop_reason(&error).unwrap_or(drop_reason::CLIENT_UNREACHABLE))
    }
}

/// Returns the reason for a send error that says nothing about the receiver, or `None` for any other error.
pub(super) fn local_drop_reason(error: &io::Error) -> Option<&'static str> {
    match Errno::from_io_error(error)? {
        Errno::AGAIN | Errno::NOBUFS | Errno::NOMEM => Some(drop_reason::BUFFER_FULL),
        Errno::MSGSIZE => Some(drop_reason::TOO_LARGE),
        _ => None,
    }
}

/// Sends a datagram that exceeds the MTU of an IPv6 path. `quinn-udp` sets `IPV6_DONTFRAG` on the socket, and none of our
/// libraries can clear that option, so a control message overrides it.
#[cold]
fn send_fragmented(
    socket: &UdpSocket,
    source: Ipv6Addr,
    client: SocketAddr,
    datagram: &[u8],
) -> io::Result<()> {
    let (any_interface, off) = (0_u32.to_ne_bytes(), 0_i32.to_ne_bytes());
    let packet_info = [&source.octets()[..], &any_interface].concat();
    let control =
        [control_message(IPV6_PKTINFO, &packet_info), control_message(IPV6_DONTFRAG, &off)].concat();
    let (client, contents) = (SockAddr::from(client), [IoSlice::new(datagram)]);
    let message = MsgHdr::new().with_addr(&client).with_buffers(&contents).with_control(&control);
    SockRef::from(socket).sendmsg(&message, 0).map(drop)
}

/// Encodes a `cmsghdr` of the IPv6 level, with its data and padding (see cmsg(3)).
fn control_message(kind: i32, data: &[u8]) -> Vec<u8> {
    let length = size_of::<usize>() + 2 * size_of::<i32>() + data.len();
    let mut message =
        [&length.to_ne_bytes()[..], &IPPROTO_IPV6.to_ne_bytes(), &kind.to_ne_bytes(), data].concat();
    message.resize(length.next_multiple_of(size_of::<usize>()), 0);
    message
}
