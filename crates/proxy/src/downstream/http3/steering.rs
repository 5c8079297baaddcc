//! Delivers each datagram to the worker that owns its connection.
//!
//! The kernel picks a socket by the client's address, so it picks another one when the client moves, or when
//! a new process binds the port. Therefore a connection ID names its owner, and a worker forwards foreign
//! datagrams over a Unix socket, which works between processes too. A forwarded datagram needs no trust,
//! because QUIC authenticates packets and validates addresses.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr as UnixAddress, UnixDatagram},
    },
    sync::Arc,
    time::Duration,
};

use quinn_proto::{ConnectionId, ConnectionIdGenerator};
use serde::{Deserialize, Serialize};

/// Maximum number of socket sets on one port, such as those of an old and a new process.
const GENERATIONS_MAX: u8 = 16;

const CONNECTION_ID_BYTES: usize = 11;
const LONG_HEADER_FLAG: u8 = 0x80;

/// A batch is forwarded once it has this size. Batching matters, because Linux queues only ten messages for
/// a Unix socket by default.
const BATCH_BYTES: usize = 60 << 10;

/// Identifies one worker's endpoint among all that share a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    generation: u8,
    worker: u16,
}

/// The sockets of one worker for one listener.
#[derive(Debug)]
pub(crate) struct WorkerSockets {
    pub(crate) udp: UdpSocket,
    pub(crate) unix: UnixDatagram,
    pub(crate) owner: Owner,
    /// Shows the process's list of UDP ports that the port is still bound.
    pub(crate) port_guard: Arc<()>,
}

/// A received datagram. Two releases exchange this encoding during an upgrade, so it must not change.
#[derive(Serialize, Deserialize)]
pub(super) struct Datagram<'a> {
    pub(super) source: SocketAddr,
    pub(super) destination: Option<IpAddr>,
    pub(super) ecn_bits: u8,
    pub(super) bytes: &'a [u8],
}

pub(super) struct Forwarder {
    pub(super) socket: tokio::net::UnixDatagram,
    /// The same socket, because tokio cannot send to an abstract address.
    sender: UnixDatagram,
    address: SocketAddr,
    owner: Owner,
    batches: BTreeMap<Owner, Vec<u8>>,
}

/// Binds the Unix sockets of `workers` workers in the first free generation.
pub(crate) fn bind(address: SocketAddr, workers: usize) -> io::Result<Vec<(Owner, UnixDatagram)>> {
    let bind_one = |owner: Owner| {
        let socket = UnixDatagram::bind_addr(&owner.unix_address(address)?)?;
        socket.set_nonblocking(true).map(|()| (owner, socket))
    };
    let mut bound = Ok(Vec::new());
    for generation in 0..GENERATIONS_MAX {
        bound = (0..=u16::MAX).take(workers).map(|worker| bind_one(Owner { generation, worker })).collect();
        if bound.is_ok() {
            break;
        }
    }
    bound
}

/// Iterates over the datagrams of a forwarded batch.
pub(super) fn parse_batch(mut batch: &[u8]) -> impl Iterator<Item = Datagram<'_>> {
    std::iter::from_fn(move || {
        let (datagram, rest) = postcard::take_from_bytes(batch).ok()?;
        batch = rest;
        Some(datagram)
    })
}

impl Owner {
    fn unix_address(self, address: SocketAddr) -> io::Result<UnixAddress> {
        UnixAddress::from_abstract_name(format!("gogate-quic/{address}/{}/{}", self.generation, self.worker))
    }
}

impl ConnectionIdGenerator for Owner {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id: [u8; CONNECTION_ID_BYTES] = rand::random();
        id[0] = self.generation;
        id[1..3].copy_from_slice(&self.worker.to_be_bytes());
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

impl Datagram<'_> {
    pub(super) fn is_handshake(&self) -> bool {
        self.bytes.first().is_some_and(|first| first & LONG_HEADER_FLAG != 0)
    }

    /// Reads the owner from the destination connection ID (RFC 8999, section 5).
    fn owner(&self) -> Option<Owner> {
        let id = match self.bytes {
            [_, id @ ..] if !self.is_handshake() => id,
            [_, _, _, _, _, length, id @ ..] if usize::from(*length) == CONNECTION_ID_BYTES => id,
            _ => return None,
        };
        let [generation, high, low] = *id.first_chunk()?;
        (generation < GENERATIONS_MAX).then(|| Owner { generation, worker: u16::from_be_bytes([high, low]) })
    }
}

impl Forwarder {
    pub(super) fn new(socket: UnixDatagram, address: SocketAddr, owner: Owner) -> io::Result<Self> {
        Ok(Self {
            sender: socket.try_clone()?,
            socket: tokio::net::UnixDatagram::from_std(socket)?,
            address,
            owner,
            batches: BTreeMap::new(),
        })
    }

    /// Forwards a datagram that belongs to another worker. Returns false if this worker must handle it.
    pub(super) fn forward(&mut self, datagram: &Datagram<'_>, is_closing: bool) -> bool {
        let owner = datagram.owner();
        if owner == Some(self.owner) {
            return false;
        }
        if datagram.is_handshake() {
            return self.forward_handshake(datagram, owner, is_closing);
        }
        let Some(owner) = owner else { return false };
        let batch = self.batches.entry(owner).or_default();
        if postcard::to_extend(datagram, batch).is_ok() && batch.len() >= BATCH_BYTES {
            self.flush();
        }
        true
    }

    /// The client chooses the first connection ID at random, so the named owner may not exist. An endpoint
    /// that is closing passes new clients to a successor, if there is one.
    fn forward_handshake(&self, datagram: &Datagram<'_>, owner: Option<Owner>, is_closing: bool) -> bool {
        let generations =
            (0..GENERATIONS_MAX).filter(|generation| is_closing && *generation != self.owner.generation);
        let successors = generations
            .flat_map(|generation| [self.owner.worker, 0].map(|worker| Owner { generation, worker }));
        owner
            .into_iter()
            .chain(successors)
            .any(|owner| postcard::to_vec(datagram).is_ok_and(|batch| self.send(owner, &batch)))
    }

    pub(super) fn flush(&mut self) {
        while let Some((owner, batch)) = self.batches.pop_first() {
            self.send(owner, &batch);
        }
    }

    /// Returns whether `owner` exists. If its queue is full, the batch is lost and the client retransmits it.
    fn send(&self, owner: Owner, batch: &[u8]) -> bool {
        let sent = owner.unix_address(self.address).and_then(|to| self.sender.send_to_addr(batch, &to));
        sent.err().is_none_or(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}
