//! Simulates partitions, latency and firewalls between nodes, in user space and without privileges.
//!
//! Each node advertises the address of a TCP relay (`peer.advertise`), so all peer connections pass through
//! the relays. A relay identifies the connecting node as `ss -p` does: it looks up the inode of the remote
//! socket, and finds the process that has this inode under `/proc/PID/fd`. This requires Linux, and all
//! processes must belong to one user. Connections from unidentified processes are closed and counted.
//!
//! A cut [`Edge`] carries no bytes and closes no connections, as if its packets were dropped. The kernel
//! still accepts new connections, but they receive no data. Buffered data arrives after [`HealMode::Resume`] and
//! is lost after [`HealMode::Reset`]. A slow edge delays each chunk from the moment it was sent, so that several
//! chunks are in flight at once, as on a real network.

use std::{
    collections::BTreeMap,
    fs, io,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use rand::RngExt;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

/// The maximum size of a chunk that the relay reads at once.
const CHUNK_BYTES: usize = 16 << 10;

/// The maximum number of chunks in flight in one direction of a connection.
const CHUNKS_IN_FLIGHT_MAX: usize = 256;

/// One direction of the link between two nodes, as the node indexes `(from, to)`.
pub type Edge = (usize, usize);

/// The delay of a chunk on a slow link: its transmission time, plus `base`, plus up to `jitter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// The fixed one-way delay.
    pub base: Duration,
    /// The maximum additional random delay.
    pub jitter: Duration,
    /// The bandwidth that all connections in one direction of a link share, or `None` if it is unlimited.
    pub bits_per_second: Option<u32>,
}

/// The effect of a firewall on the connections that one node opens to another, including those that are already open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    /// The connections are closed.
    Reject,
    /// The connections stay open and carry no data.
    Drop,
}

/// The treatment of existing connections when a partition heals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealMode {
    /// Connections continue, and buffered data arrives late.
    Resume,
    /// Connections are closed, and buffered data is lost.
    Reset,
}

/// The relays between the nodes of one cluster. Dropping this value closes them.
pub struct Links {
    shared: Arc<SharedLinkState>,
}

struct SharedLinkState {
    state: Mutex<LinkState>,
    changed: Condvar,
    unattributed: AtomicU64,
}

#[derive(Default)]
struct LinkState {
    /// The real peer address of each node.
    peer_addresses: BTreeMap<usize, SocketAddr>,
    /// The relay address that each node advertises to its peers.
    relay_addresses: BTreeMap<usize, SocketAddr>,
    /// The number of active partitions on each edge, because partitions may overlap.
    cut: BTreeMap<Edge, usize>,
    slow: BTreeMap<Edge, Latency>,
    /// The time at which each slow edge finishes transmitting its queued chunks.
    busy_until: BTreeMap<Edge, Instant>,
    /// Firewalls by the node that connects and the node that it connects to.
    firewalls: BTreeMap<Edge, Firewall>,
    /// The number of chunks and connections that were blocked or delayed on each edge.
    affected: BTreeMap<Edge, u64>,
    /// The process id of each node.
    pids: BTreeMap<usize, u32>,
    connections: Vec<Weak<Connection>>,
    stopped: bool,
}

/// One connection between two nodes.
struct Connection {
    from: usize,
    to: usize,
    dialler: TcpStream,
    reset: AtomicBool,
}

const LOCK_NOT_POISONED_MESSAGE: &str = "no thread panics while it holds the link state's lock";

impl Links {
    /// Starts a relay for each node, given the node's real peer address and the relay's listener.
    pub fn create(ports: Vec<(SocketAddr, TcpListener)>) -> io::Result<Self> {
        let shared = SharedLinkState {
            state: Mutex::default(),
            changed: Condvar::new(),
            unattributed: AtomicU64::new(0),
        };
        let links = Self { shared: Arc::new(shared) };
        for (node, (peer, listener)) in ports.into_iter().enumerate() {
            links.add(node, peer, listener)?;
        }
        Ok(links)
    }

    /// Puts a relay in front of the peer port `peer`. The node replaces any earlier node with the same index.
    pub fn add(&self, node: usize, peer: SocketAddr, listener: TcpListener) -> io::Result<()> {
        self.shared.lock_state().peer_addresses.insert(node, peer);
        self.move_relay(node, listener)
    }

    /// Starts a thread that relays connections to the node `to`, until the relay's address changes or `Links`
    /// is dropped.
    fn accept(&self, to: usize, listener: TcpListener) -> io::Result<()> {
        let (shared, relay) = (self.shared.clone(), listener.local_addr()?);
        thread::spawn(move || {
            while let Ok((dialler, _)) = listener.accept() {
                let state = shared.lock_state();
                if state.stopped || state.relay_addresses[&to] != relay {
                    return;
                }
                drop(state);
                let shared = shared.clone();
                // Ignore relay errors, because nodes must cope with broken connections.
                thread::spawn(move || drop(shared.relay_connection(dialler, to)));
            }
        });
        Ok(())
    }

    /// Moves a node's relay to `listener`. New connections to the old address are no longer relayed.
    pub fn move_relay(&self, node: usize, listener: TcpListener) -> io::Result<()> {
        self.shared.lock_state().relay_addresses.insert(node, listener.local_addr()?);
        self.accept(node, listener)
    }

    /// Registers a node's process id, so that relays can identify its outgoing connections.
    pub fn set_node_pid(&self, node: usize, pid: u32) {
        self.shared.lock_state().pids.insert(node, pid);
        self.shared.changed.notify_all();
    }

    /// Partitions a node from all other nodes, in both directions.
    pub fn isolate_node(&self, node: usize) {
        self.cut_edges(&self.all_edges_of(node));
    }

    /// Ends the partition that [`Self::isolate_node`] started for this node.
    pub fn reconnect_node(&self, node: usize, heal: HealMode) {
        self.heal_edges(&self.all_edges_of(node), heal);
    }

    /// Blocks all traffic on these edges.
    pub fn cut_edges(&self, edges: &[Edge]) {
        let mut state = self.shared.lock_state();
        for edge in edges {
            *state.cut.entry(*edge).or_default() += 1;
        }
    }

    /// Undoes one call of [`Self::cut_edges`]. An edge carries traffic again once no other partition blocks
    /// it.
    pub fn heal_edges(&self, edges: &[Edge], heal: HealMode) {
        let mut state = self.shared.lock_state();
        for edge in edges {
            if let Some(cuts) = state.cut.get_mut(edge) {
                *cuts -= 1;
            }
        }
        state.cut.retain(|_, cuts| *cuts > 0);
        if heal == HealMode::Reset {
            state.reset_matching_connections(|Connection { from, to, .. }| {
                edges.contains(&(*from, *to)) || edges.contains(&(*to, *from))
            });
        }
        self.shared.changed.notify_all();
    }

    pub fn add_latency(&self, edges: &[Edge], latency: Latency) {
        self.shared.lock_state().slow.extend(edges.iter().map(|edge| (*edge, latency)));
    }

    /// Removes the latency and bandwidth limit from these edges.
    pub fn remove_latency(&self, edges: &[Edge]) {
        self.shared.lock_state().slow.retain(|edge, _| !edges.contains(edge));
        self.shared.changed.notify_all();
    }

    /// Blocks the connections that the first node of each edge opens to the second. Connections that the
    /// second node opens keep working in both directions.
    pub fn add_firewall(&self, edges: &[Edge], firewall: Firewall) {
        let mut state = self.shared.lock_state();
        state.firewalls.extend(edges.iter().map(|edge| (*edge, firewall)));
        if firewall == Firewall::Reject {
            state.reset_matching_connections(|connection| edges.contains(&(connection.from, connection.to)));
        }
    }

    pub fn remove_firewall(&self, edges: &[Edge]) {
        self.shared.lock_state().firewalls.retain(|edge, _| !edges.contains(edge));
        self.shared.changed.notify_all();
    }

    /// Returns how many chunks and connections have been blocked or delayed on these edges.
    pub fn blocked_or_delayed_count(&self, edges: &[Edge]) -> u64 {
        let state = self.shared.lock_state();
        edges.iter().filter_map(|edge| state.affected.get(edge)).sum()
    }

    fn all_edges_of(&self, node: usize) -> Vec<Edge> {
        let others = (0..self.shared.lock_state().peer_addresses.len()).filter(|other| *other != node);
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    }

    /// Returns how many connections were closed because the connecting node could not be identified.
    pub fn unidentified_connection_count(&self) -> u64 {
        self.shared.unattributed.load(Ordering::Relaxed)
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        let mut state = self.shared.lock_state();
        state.stopped = true;
        state.reset_matching_connections(|_| true);
        let relay_addresses = state.relay_addresses.clone();
        drop(state);
        self.shared.changed.notify_all();
        for relay in relay_addresses.into_values() {
            // Wake the relay thread from `accept`, so that it sees `stopped` and exits.
            drop(TcpStream::connect(relay));
        }
    }
}

impl LinkState {
    fn is_blocked(&self, connection: &Connection, edge: Edge) -> bool {
        self.cut.contains_key(&edge) || self.firewalls.contains_key(&(connection.from, connection.to))
    }

    fn reset_matching_connections(&mut self, which: impl Fn(&Connection) -> bool) {
        self.connections.retain(|connection| connection.strong_count() > 0);
        for connection in self.connections.iter().filter_map(Weak::upgrade).filter(|one| which(one)) {
            connection.reset.store(true, Ordering::Relaxed);
            // Ignore the error, because the socket may already be closed.
            let _ = connection.dialler.shutdown(Shutdown::Both);
        }
    }
}

impl SharedLinkState {
    fn lock_state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().expect(LOCK_NOT_POISONED_MESSAGE)
    }

    fn relay_connection(&self, dialler: TcpStream, to: usize) -> io::Result<()> {
        let Some(from) = self.connecting_node(&dialler)? else {
            self.unattributed.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        };
        let connection = Arc::new(Connection { from, to, dialler, reset: AtomicBool::new(false) });
        let peer = {
            let mut state = self.lock_state();
            if state.firewalls.get(&(from, to)) == Some(&Firewall::Reject) {
                *state.affected.entry((from, to)).or_default() += 1;
                return Ok(());
            }
            state.connections.push(Arc::downgrade(&connection));
            state.peer_addresses[&to]
        };
        // Simulate the TCP handshake, which needs packets in both directions.
        let edges = [(from, to), (to, from)];
        if !edges
            .into_iter()
            .all(|edge| self.await_delivery(&connection, edge, self.await_transmission(edge, 0)))
        {
            return Ok(());
        }
        let peer = TcpStream::connect(peer)?;
        let dialler = &connection.dialler;
        for stream in [dialler, &peer] {
            stream.set_nodelay(true)?;
        }
        thread::scope(|scope| {
            scope.spawn(|| self.forward(&connection, (from, to), dialler, &peer));
            self.forward(&connection, (to, from), &peer, dialler);
        });
        Ok(())
    }

    /// Forwards bytes in one direction until either end is done. One thread receives and another one delivers, so that
    /// the delays of consecutive chunks overlap.
    fn forward(&self, connection: &Connection, edge: Edge, mut from: &TcpStream, mut to: &TcpStream) {
        let (sender, in_flight) = mpsc::sync_channel(CHUNKS_IN_FLIGHT_MAX);
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut chunk = [0; CHUNK_BYTES];
                while let Ok(received @ 1..) = from.read(&mut chunk) {
                    if sender
                        .send((self.await_transmission(edge, received), chunk[..received].to_vec()))
                        .is_err()
                    {
                        break;
                    }
                }
            });
            for (arrival, chunk) in in_flight {
                if !self.await_delivery(connection, edge, arrival) || to.write_all(&chunk).is_err() {
                    break;
                }
            }
            // Apply the link's latency and partitions to the connection close too, as they would affect a FIN
            // packet.
            self.await_delivery(connection, edge, self.await_transmission(edge, 0));
            for stream in [from, to] {
                let _ = stream.shutdown(Shutdown::Both);
            }
        });
    }

    /// Waits until `bytes` have been transmitted at the link's bandwidth, and returns their arrival time.
    fn await_transmission(&self, edge: Edge, bytes: usize) -> Instant {
        let (mut state, now) = (self.lock_state(), Instant::now());
        let Some(latency) = state.slow.get(&edge).copied() else { return now };
        let duration = latency
            .bits_per_second
            .map_or(Duration::ZERO, |bits| Duration::from_secs(8 * bytes as u64) / bits);
        let sent = state.busy_until.get(&edge).map_or(now, |busy| now.max(*busy)) + duration;
        state.busy_until.insert(edge, sent);
        drop(state);
        thread::sleep(sent - now);
        sent + latency.base + latency.jitter.mul_f64(rand::rng().random())
    }

    /// Waits until `arrival`, and then until the edge is not blocked. Returns false if the connection was
    /// reset.
    fn await_delivery(&self, connection: &Connection, edge: Edge, arrival: Instant) -> bool {
        let is_reset = || connection.reset.load(Ordering::Relaxed);
        let mut state = self.lock_state();
        if state.is_blocked(connection, edge) || state.slow.contains_key(&edge) {
            *state.affected.entry(edge).or_default() += 1;
        }
        let left = arrival.saturating_duration_since(Instant::now());
        let is_slow = |state: &mut LinkState| !is_reset() && state.slow.contains_key(&edge);
        state = self.changed.wait_timeout_while(state, left, is_slow).expect(LOCK_NOT_POISONED_MESSAGE).0;
        let is_blocked = |state: &mut LinkState| !is_reset() && state.is_blocked(connection, edge);
        drop(self.changed.wait_while(state, is_blocked).expect(LOCK_NOT_POISONED_MESSAGE));
        !is_reset()
    }

    /// Returns the node whose process owns the remote end of an accepted connection.
    fn connecting_node(&self, accepted: &TcpStream) -> io::Result<Option<usize>> {
        let (theirs, ours) = (accepted.peer_addr()?, accepted.local_addr()?);
        let Some(inode) = socket_inode(theirs, ours)? else { return Ok(None) };
        let socket = format!("socket:[{inode}]");
        let pids = self.lock_state().pids.clone();
        Ok(pids.into_iter().find(|(_, pid)| owns_socket(*pid, &socket)).map(|(node, _)| node))
    }
}

/// Returns the edges in both directions between each node of `ones` and each node of `others`.
pub fn edges_between(ones: &[usize], others: &[usize]) -> Vec<Edge> {
    let edges = ones.iter().flat_map(|one| others.iter().flat_map(|other| [(*one, *other), (*other, *one)]));
    edges.filter(|(from, to)| from != to).collect()
}

/// Returns whether the process has an open descriptor for `socket`.
fn owns_socket(pid: u32, socket: &str) -> bool {
    let Ok(entries) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    entries
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .any(|link| link.as_os_str() == socket)
}

/// Looks up the inode of the socket from `local` to `remote` with sock_diag(7). Reading `/proc/net/tcp` would
/// be so slow with many connections that nodes would time out and reconnect, making it slower still.
fn socket_inode(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1_u16.to_ne_bytes();
    const IPV4_TCP: [u8; 4] = [2, 6, 0, 0];
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return Ok(None) };
    let header = [&72_u32.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY, &NLM_F_REQUEST, &[0; 8]].concat();
    let ports = [local.port().to_be_bytes(), remote.port().to_be_bytes()].concat();
    let addresses = [&local.ip().octets()[..], &[0; 12], &remote.ip().octets(), &[0; 12]].concat();
    let (any_state, any_interface, no_cookie) = ([0xff; 4], [0; 4], [0xff; 8]);
    let request =
        [&header[..], &IPV4_TCP, &any_state, &ports, &addresses, &any_interface, &no_cookie].concat();
    let kernel = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::io::write(&kernel, &request)?;
    // The response is a netlink header followed by either an error or an `inet_diag_msg`, whose last field is
    // the inode.
    let mut response = [0; 88];
    rustix::io::read(&kernel, &mut response)?;
    let inode = response.last_chunk().filter(|_| response[4..6] == SOCK_DIAG_BY_FAMILY);
    Ok(inode.copied().map(u32::from_ne_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates links for two nodes. The test process acts as node 1 and connects to node 0.
    fn two_node_links() -> (Links, TcpListener, SocketAddr) {
        let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (node, relay) = (listen(), listen());
        let (peer, front_address) = (node.local_addr().unwrap(), relay.local_addr().unwrap());
        let links = Links::create(vec![(peer, relay), (peer, listen())]).unwrap();
        links.set_node_pid(1, std::process::id());
        (links, node, front_address)
    }

    fn connect(node: &TcpListener, relay: SocketAddr) -> (TcpStream, TcpStream) {
        let dialler = TcpStream::connect(relay).unwrap();
        let (accepted, _) = node.accept().unwrap();
        for stream in [&dialler, &accepted] {
            stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        }
        (dialler, accepted)
    }

    fn fixed_latency(base: Duration) -> Latency {
        Latency { base, jitter: Duration::ZERO, bits_per_second: None }
    }

    fn receives_no_data(stream: &TcpStream) -> bool {
        stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let silent = stream.peek(&mut [0]).is_err();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        silent
    }

    #[test]
    fn partition_blocks_both_directions_until_it_is_healed() {
        let (links, node, relay) = two_node_links();
        let (mut dialler, mut accepted) = connect(&node, relay);
        let mut bytes = [0; 2];
        dialler.write_all(b"ab").unwrap();
        accepted.read_exact(&mut bytes).unwrap();
        links.isolate_node(1);
        dialler.write_all(b"cd").unwrap();
        accepted.write_all(b"ef").unwrap();
        assert!(receives_no_data(&accepted) && receives_no_data(&dialler));
        links.reconnect_node(1, HealMode::Resume);
        accepted.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"cd");
        dialler.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"ef");
    }

    #[test]
    fn healing_with_a_reset_discards_buffered_data() {
        let (links, node, relay) = two_node_links();
        let (mut dialler, mut accepted) = connect(&node, relay);
        links.isolate_node(0);
        dialler.write_all(b"ab").unwrap();
        assert!(receives_no_data(&accepted));
        links.reconnect_node(0, HealMode::Reset);
        assert!(!matches!(accepted.read(&mut [0; 2]), Ok(1..)));
        // A new connection works after the reset.
        let (mut dialler, mut accepted) = connect(&node, relay);
        dialler.write_all(b"c").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn one_way_partition_leaves_the_reverse_direction_open_and_counts_blocked_chunks() {
        let (links, node, relay) = two_node_links();
        let (mut dialler, mut accepted) = connect(&node, relay);
        dialler.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        links.cut_edges(&[(1, 0)]);
        assert_eq!(links.blocked_or_delayed_count(&[(1, 0)]), 0);
        dialler.write_all(b"b").unwrap();
        accepted.write_all(b"c").unwrap();
        dialler.read_exact(&mut [0]).unwrap();
        assert!(receives_no_data(&accepted));
        assert_eq!(
            (links.blocked_or_delayed_count(&[(1, 0)]), links.blocked_or_delayed_count(&[(0, 1)])),
            (1, 0)
        );
        links.heal_edges(&[(1, 0)], HealMode::Resume);
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn link_reopens_only_after_all_overlapping_partitions_are_healed() {
        let (links, node, relay) = two_node_links();
        let (mut dialler, mut accepted) = connect(&node, relay);
        dialler.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        links.cut_edges(&[(1, 0)]);
        links.isolate_node(1);
        links.heal_edges(&[(1, 0)], HealMode::Resume);
        dialler.write_all(b"b").unwrap();
        assert!(receives_no_data(&accepted));
        links.reconnect_node(1, HealMode::Resume);
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn slow_link_delays_data_until_the_latency_is_removed() {
        let (links, node, relay) = two_node_links();
        let (mut dialler, mut accepted) = connect(&node, relay);
        let latency =
            Latency { jitter: Duration::from_millis(10), ..fixed_latency(Duration::from_millis(100)) };
        links.add_latency(&[(1, 0)], latency);
        let sent = Instant::now();
        dialler.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        assert!(sent.elapsed() >= latency.base);
        assert_eq!(links.blocked_or_delayed_count(&[(1, 0)]), 1);
        // Removing the latency immediately releases chunks that are being delayed.
        let endless = Latency { base: Duration::from_secs(3600), ..latency };
        links.add_latency(&[(1, 0)], endless);
        dialler.write_all(b"b").unwrap();
        assert!(receives_no_data(&accepted));
        links.remove_latency(&[(1, 0)]);
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn delays_of_consecutive_chunks_overlap() {
        let (links, node, relay) = two_node_links();
        let (mut dialler, mut accepted) = connect(&node, relay);
        let (base, chunks) = (Duration::from_millis(200), 40);
        links.add_latency(&[(1, 0)], fixed_latency(base));
        let (sent, mut bytes) = (Instant::now(), vec![0; chunks as usize * CHUNK_BYTES]);
        dialler.write_all(&bytes).unwrap();
        accepted.read_exact(&mut bytes).unwrap();
        assert!(sent.elapsed() < base * chunks / 2);
    }

    #[test]
    fn connections_share_the_bandwidth_of_a_link() {
        let (links, node, relay) = two_node_links();
        let mut connections = [connect(&node, relay), connect(&node, relay)];
        links.add_latency(
            &[(1, 0)],
            Latency { bits_per_second: Some(800_000), ..fixed_latency(Duration::ZERO) },
        );
        let (sent, mut bytes) = (Instant::now(), [0; 10_000]);
        connections.iter_mut().for_each(|(dialler, _)| dialler.write_all(&bytes).unwrap());
        connections.iter_mut().for_each(|(_, accepted)| accepted.read_exact(&mut bytes).unwrap());
        assert!(sent.elapsed() >= Duration::from_millis(199));
    }

    #[test]
    fn a_firewall_blocks_only_the_connections_that_one_node_opens() {
        let (links, node, relay) = two_node_links();
        links.add_firewall(&[(0, 1)], Firewall::Reject);
        let (mut dialler, mut accepted) = connect(&node, relay);
        accepted.write_all(b"a").unwrap();
        dialler.read_exact(&mut [0]).unwrap();

        links.add_firewall(&[(1, 0)], Firewall::Drop);
        accepted.write_all(b"b").unwrap();
        assert!(receives_no_data(&dialler));
        links.remove_firewall(&[(1, 0)]);
        dialler.read_exact(&mut [0]).unwrap();

        links.add_firewall(&[(1, 0)], Firewall::Reject);
        assert_eq!(dialler.read(&mut [0]).unwrap(), 0);
        assert_eq!(TcpStream::connect(relay).unwrap().read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn connection_from_an_unidentified_process_is_closed() {
        let (links, _node, relay) = two_node_links();
        // No process has pid 0, so the relay cannot identify the connecting node.
        links.set_node_pid(1, 0);
        let mut dialler = TcpStream::connect(relay).unwrap();
        dialler.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        assert!(!matches!(dialler.read(&mut [0]), Ok(1..)));
        assert_eq!(links.unidentified_connection_count(), 1);
    }

    #[test]
    fn a_socket_is_found_by_its_two_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dialler = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (local, remote) = (dialler.local_addr().unwrap(), dialler.peer_addr().unwrap());
        let inode = rustix::fs::fstat(&dialler).unwrap().st_ino;
        assert_eq!(socket_inode(local, remote).unwrap().map(u64::from), Some(inode));
        assert_eq!(socket_inode(local, local).unwrap(), None);
    }
}
