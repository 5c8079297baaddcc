//! Network links between nodes that can be cut, in user space and without privileges.
//!
//! Job: a TCP relay in front of each node's peer port. The nodes are told the relay's address
//! (`peer.advertise`), so every connection between two of them passes here. Which node dialled is found out
//! like `ss -p` does: the other end of the accepted connection is a socket whose inode the kernel names, and
//! the process that holds that socket has it under `/proc/PID/fd`. Needs Linux and one user, nothing else.
//!
//! Invariants: nothing is forwarded for a dialler who is not known: the connection is closed, and counted.
//! While a way from one node to another is cut, no byte passes on it and nothing is closed, as if packets were
//! lost; new connections on it are accepted by the kernel, and then silent. What the kernels' buffers and the
//! relay hold at that time arrives after a [`Heal::Resume`] and is lost with a [`Heal::Reset`]. A slow way delays
//! each chunk from the moment it was sent, so that several chunks are in flight at once, as on a real network.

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

use rand::Rng;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

/// The maximum size of a chunk that the relay reads at once.
const CHUNK_BYTES: usize = 16 << 10;

/// The maximum number of chunks in flight in one direction of a connection.
const IN_FLIGHT_MAX: usize = 256;

/// A way from one node to another.
pub type Way = (usize, usize);

/// The time that a chunk takes on a way: its transmission, then `base`, and up to `jitter` more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// At least.
    pub base: Duration,
    /// At most so much more.
    pub jitter: Duration,
    /// The bandwidth that all connections on the way share, or `None` if it is unlimited.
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

/// How the links come back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heal {
    /// Connections go on where they stood: what was held arrives late.
    Resume,
    /// Connections that were cut are closed: what was held is lost.
    Reset,
}

/// The links of one cluster. They are closed when it is dropped.
pub struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    gate: Mutex<Gate>,
    changed: Condvar,
    unattributed: AtomicU64,
}

#[derive(Default)]
struct Gate {
    /// node → its peer port.
    backs: BTreeMap<usize, SocketAddr>,
    /// node → where the others reach it.
    fronts: BTreeMap<usize, SocketAddr>,
    /// How many cuts there are on a way: several may overlap.
    cut: BTreeMap<Way, usize>,
    slow: BTreeMap<Way, Latency>,
    /// The time at which each slow way has transmitted all chunks that were sent on it.
    busy_until: BTreeMap<Way, Instant>,
    /// Firewalls by the node that connects and the node that it connects to.
    firewalls: BTreeMap<Way, Firewall>,
    /// The number of chunks and connections that found their way cut, slow or behind a firewall.
    affected: BTreeMap<Way, u64>,
    /// node → its process.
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

/// Why the gate's lock is never poisoned.
const UNBROKEN: &str = "no thread panics while it holds the gate";

// === impl Links ===

impl Links {
    /// A relay for each node: its peer port, and the listener that stands in front of it.
    pub fn create(ports: Vec<(SocketAddr, TcpListener)>) -> io::Result<Self> {
        let shared =
            Shared { gate: Mutex::default(), changed: Condvar::new(), unattributed: AtomicU64::new(0) };
        let links = Self { shared: Arc::new(shared) };
        for (node, (back, listener)) in ports.into_iter().enumerate() {
            links.add(node, back, listener)?;
        }
        Ok(links)
    }

    /// Puts a relay in front of the peer port `back`. The node replaces any earlier node with the same index.
    pub fn add(&self, node: usize, back: SocketAddr, listener: TcpListener) -> io::Result<()> {
        self.shared.gate().backs.insert(node, back);
        self.move_to(node, listener)
    }

    /// Relays what comes there for as long as the node is reached there.
    fn accept(&self, to: usize, listener: TcpListener) -> io::Result<()> {
        let (shared, front) = (self.shared.clone(), listener.local_addr()?);
        thread::spawn(move || {
            while let Ok((dialler, _)) = listener.accept() {
                let gate = shared.gate();
                if gate.stopped || gate.fronts[&to] != front {
                    return;
                }
                drop(gate);
                let shared = shared.clone();
                // A connection that breaks is the nodes' business.
                thread::spawn(move || drop(shared.relay(dialler, to)));
            }
        });
        Ok(())
    }

    /// From now on a node is reached there, and nobody where it was.
    pub fn move_to(&self, node: usize, listener: TcpListener) -> io::Result<()> {
        self.shared.gate().fronts.insert(node, listener.local_addr()?);
        self.accept(node, listener)
    }

    /// Tells which process is this node: connections from it are its own.
    pub fn set_process(&self, node: usize, pid: u32) {
        self.shared.gate().pids.insert(node, pid);
        self.shared.changed.notify_all();
    }

    /// Cuts a node off from all others, in both directions.
    pub fn cut(&self, node: usize) {
        self.cut_ways(&self.all_ways_of(node));
    }

    /// Lets it back.
    pub fn heal(&self, node: usize, heal: Heal) {
        self.heal_ways(&self.all_ways_of(node), heal);
    }

    /// Cuts these ways.
    pub fn cut_ways(&self, ways: &[Way]) {
        let mut gate = self.shared.gate();
        for way in ways {
            *gate.cut.entry(*way).or_default() += 1;
        }
    }

    /// Opens them again.
    pub fn heal_ways(&self, ways: &[Way], heal: Heal) {
        let mut gate = self.shared.gate();
        for way in ways {
            if let Some(cuts) = gate.cut.get_mut(way) {
                *cuts -= 1;
            }
        }
        gate.cut.retain(|_, cuts| *cuts > 0);
        if heal == Heal::Reset {
            gate.reset(|Connection { from, to, .. }| {
                ways.contains(&(*from, *to)) || ways.contains(&(*to, *from))
            });
        }
        self.shared.changed.notify_all();
    }

    /// Makes these ways slow.
    pub fn slow_down(&self, ways: &[Way], latency: Latency) {
        self.shared.gate().slow.extend(ways.iter().map(|way| (*way, latency)));
    }

    /// Makes them as fast as they were.
    pub fn speed_up(&self, ways: &[Way]) {
        self.shared.gate().slow.retain(|way, _| !ways.contains(way));
        self.shared.changed.notify_all();
    }

    /// Blocks the connections that the first node of each way opens to the second. Connections that the second node
    /// opens keep working in both directions.
    pub fn add_firewall(&self, ways: &[Way], firewall: Firewall) {
        let mut gate = self.shared.gate();
        gate.firewalls.extend(ways.iter().map(|way| (*way, firewall)));
        if firewall == Firewall::Reject {
            gate.reset(|connection| ways.contains(&(connection.from, connection.to)));
        }
    }

    /// Removes the firewalls from these ways.
    pub fn remove_firewall(&self, ways: &[Way]) {
        self.shared.gate().firewalls.retain(|way, _| !ways.contains(way));
        self.shared.changed.notify_all();
    }

    /// How often something was held up on these ways so far.
    pub fn affected(&self, ways: &[Way]) -> u64 {
        let gate = self.shared.gate();
        ways.iter().filter_map(|way| gate.affected.get(way)).sum()
    }

    fn all_ways_of(&self, node: usize) -> Vec<Way> {
        let others = (0..self.shared.gate().backs.len()).filter(|other| *other != node);
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    }

    /// Connections that were closed because nobody could tell whose they were.
    pub fn unattributed(&self) -> u64 {
        self.shared.unattributed.load(Ordering::Relaxed)
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        let mut gate = self.shared.gate();
        gate.stopped = true;
        gate.reset(|_| true);
        let fronts = gate.fronts.clone();
        drop(gate);
        self.shared.changed.notify_all();
        for front in fronts.into_values() {
            // Wakes the relay from accept(); it sees that it is over.
            drop(TcpStream::connect(front));
        }
    }
}

// === impl Gate ===

impl Gate {
    fn blocks(&self, connection: &Connection, way: Way) -> bool {
        self.cut.contains_key(&way) || self.firewalls.contains_key(&(connection.from, connection.to))
    }

    fn reset(&mut self, which: impl Fn(&Connection) -> bool) {
        self.connections.retain(|connection| connection.strong_count() > 0);
        for connection in self.connections.iter().filter_map(Weak::upgrade).filter(|one| which(one)) {
            connection.reset.store(true, Ordering::Relaxed);
            // It may be closed already.
            let _ = connection.dialler.shutdown(Shutdown::Both);
        }
    }
}

// === impl Shared ===

impl Shared {
    fn gate(&self) -> MutexGuard<'_, Gate> {
        self.gate.lock().expect(UNBROKEN)
    }

    fn relay(&self, dialler: TcpStream, to: usize) -> io::Result<()> {
        let Some(from) = self.dialler_of(&dialler)? else {
            self.unattributed.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        };
        let connection = Arc::new(Connection { from, to, dialler, reset: AtomicBool::new(false) });
        let back = {
            let mut gate = self.gate();
            if gate.firewalls.get(&(from, to)) == Some(&Firewall::Reject) {
                *gate.affected.entry((from, to)).or_default() += 1;
                return Ok(());
            }
            gate.connections.push(Arc::downgrade(&connection));
            gate.backs[&to]
        };
        // To connect takes packets both ways.
        let ways = [(from, to), (to, from)];
        if !ways.into_iter().all(|way| self.deliver(&connection, way, self.transmit(way, 0))) {
            return Ok(());
        }
        let back = TcpStream::connect(back)?;
        let dialler = &connection.dialler;
        for stream in [dialler, &back] {
            stream.set_nodelay(true)?;
        }
        thread::scope(|scope| {
            scope.spawn(|| self.pump(&connection, (from, to), dialler, &back));
            self.pump(&connection, (to, from), &back, dialler);
        });
        Ok(())
    }

    /// Forwards bytes in one direction until either end is done. One thread receives and another one delivers, so that
    /// the delays of consecutive chunks overlap.
    fn pump(&self, connection: &Connection, way: Way, mut from: &TcpStream, mut to: &TcpStream) {
        let (sender, in_flight) = mpsc::sync_channel(IN_FLIGHT_MAX);
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut chunk = [0; CHUNK_BYTES];
                while let Ok(received @ 1..) = from.read(&mut chunk) {
                    if sender.send((self.transmit(way, received), chunk[..received].to_vec())).is_err() {
                        break;
                    }
                }
            });
            for (arrival, chunk) in in_flight {
                if !self.deliver(connection, way, arrival) || to.write_all(&chunk).is_err() {
                    break;
                }
            }
            // The end of a connection is delayed and blocked like its bytes.
            self.deliver(connection, way, self.transmit(way, 0));
            for stream in [from, to] {
                let _ = stream.shutdown(Shutdown::Both);
            }
        });
    }

    /// Waits until the way has transmitted `bytes` at its bandwidth, and returns the time at which they arrive.
    fn transmit(&self, way: Way, bytes: usize) -> Instant {
        let (mut gate, now) = (self.gate(), Instant::now());
        let Some(latency) = gate.slow.get(&way).copied() else { return now };
        let duration = latency
            .bits_per_second
            .map_or(Duration::ZERO, |bits| Duration::from_secs(8 * bytes as u64) / bits);
        let sent = gate.busy_until.get(&way).map_or(now, |busy| now.max(*busy)) + duration;
        gate.busy_until.insert(way, sent);
        drop(gate);
        thread::sleep(sent - now);
        sent + latency.base + latency.jitter.mul_f64(rand::rng().random())
    }

    /// Waits until `arrival`, and then until the way is open. Returns false if the connection was reset.
    fn deliver(&self, connection: &Connection, way: Way, arrival: Instant) -> bool {
        let is_reset = || connection.reset.load(Ordering::Relaxed);
        let mut gate = self.gate();
        if gate.blocks(connection, way) || gate.slow.contains_key(&way) {
            *gate.affected.entry(way).or_default() += 1;
        }
        let left = arrival.saturating_duration_since(Instant::now());
        let is_slow = |gate: &mut Gate| !is_reset() && gate.slow.contains_key(&way);
        gate = self.changed.wait_timeout_while(gate, left, is_slow).expect(UNBROKEN).0;
        let is_blocked = |gate: &mut Gate| !is_reset() && gate.blocks(connection, way);
        drop(self.changed.wait_while(gate, is_blocked).expect(UNBROKEN));
        !is_reset()
    }

    /// The node whose process holds the other end.
    fn dialler_of(&self, accepted: &TcpStream) -> io::Result<Option<usize>> {
        let (theirs, ours) = (accepted.peer_addr()?, accepted.local_addr()?);
        let Some(inode) = inode_of(theirs, ours)? else { return Ok(None) };
        let socket = format!("socket:[{inode}]");
        let pids = self.gate().pids.clone();
        Ok(pids.into_iter().find(|(_, pid)| holds(*pid, &socket)).map(|(node, _)| node))
    }
}

/// Returns the ways from each of `ones` to each of `others`, and back.
pub fn both_ways(ones: &[usize], others: &[usize]) -> Vec<Way> {
    let ways = ones.iter().flat_map(|one| others.iter().flat_map(|other| [(*one, *other), (*other, *one)]));
    ways.filter(|(from, to)| from != to).collect()
}

/// Whether a process has this open.
fn holds(pid: u32, socket: &str) -> bool {
    let Ok(entries) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    entries
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .any(|link| link.as_os_str() == socket)
}

/// The inode of the socket at `local`, connected to `remote`, by sock_diag(7). To read `/proc/net/tcp` takes so long on a machine
/// with many connections that nodes give up and dial again, which makes it take longer.
fn inode_of(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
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
    // A header and `inet_diag_msg`, which ends with the inode; or an error.
    let mut response = [0; 88];
    rustix::io::read(&kernel, &mut response)?;
    let inode = response.last_chunk().filter(|_| response[4..6] == SOCK_DIAG_BY_FAMILY);
    Ok(inode.copied().map(u32::from_ne_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two nodes; this process is the second, and dials the first.
    fn links() -> (Links, TcpListener, SocketAddr) {
        let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (node, front) = (listen(), listen());
        let (back, front_address) = (node.local_addr().unwrap(), front.local_addr().unwrap());
        let links = Links::create(vec![(back, front), (back, listen())]).unwrap();
        links.set_process(1, std::process::id());
        (links, node, front_address)
    }

    fn connect(node: &TcpListener, front: SocketAddr) -> (TcpStream, TcpStream) {
        let dialler = TcpStream::connect(front).unwrap();
        let (accepted, _) = node.accept().unwrap();
        for stream in [&dialler, &accepted] {
            stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        }
        (dialler, accepted)
    }

    fn delay(base: Duration) -> Latency {
        Latency { base, jitter: Duration::ZERO, bits_per_second: None }
    }

    fn is_silent(stream: &TcpStream) -> bool {
        stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let silent = stream.peek(&mut [0]).is_err();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        silent
    }

    #[test]
    fn a_cut_holds_bytes_back_in_both_directions_until_it_is_healed() {
        let (links, node, front) = links();
        let (mut dialler, mut accepted) = connect(&node, front);
        let mut bytes = [0; 2];
        dialler.write_all(b"ab").unwrap();
        accepted.read_exact(&mut bytes).unwrap();
        links.cut(1);
        dialler.write_all(b"cd").unwrap();
        accepted.write_all(b"ef").unwrap();
        assert!(is_silent(&accepted) && is_silent(&dialler));
        links.heal(1, Heal::Resume);
        accepted.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"cd");
        dialler.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"ef");
    }

    #[test]
    fn a_reset_loses_what_was_held_back() {
        let (links, node, front) = links();
        let (mut dialler, mut accepted) = connect(&node, front);
        links.cut(0);
        dialler.write_all(b"ab").unwrap();
        assert!(is_silent(&accepted));
        links.heal(0, Heal::Reset);
        assert!(!matches!(accepted.read(&mut [0; 2]), Ok(1..)));
        // The next connection is whole.
        let (mut dialler, mut accepted) = connect(&node, front);
        dialler.write_all(b"c").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn a_way_that_is_cut_leaves_the_way_back_open_and_counts_what_it_held() {
        let (links, node, front) = links();
        let (mut dialler, mut accepted) = connect(&node, front);
        dialler.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        links.cut_ways(&[(1, 0)]);
        assert_eq!(links.affected(&[(1, 0)]), 0);
        dialler.write_all(b"b").unwrap();
        accepted.write_all(b"c").unwrap();
        dialler.read_exact(&mut [0]).unwrap();
        assert!(is_silent(&accepted));
        assert_eq!((links.affected(&[(1, 0)]), links.affected(&[(0, 1)])), (1, 0));
        links.heal_ways(&[(1, 0)], Heal::Resume);
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn a_way_that_is_cut_twice_is_open_once_both_are_healed() {
        let (links, node, front) = links();
        let (mut dialler, mut accepted) = connect(&node, front);
        dialler.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        links.cut_ways(&[(1, 0)]);
        links.cut(1);
        links.heal_ways(&[(1, 0)], Heal::Resume);
        dialler.write_all(b"b").unwrap();
        assert!(is_silent(&accepted));
        links.heal(1, Heal::Resume);
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn a_slow_way_takes_its_time() {
        let (links, node, front) = links();
        let (mut dialler, mut accepted) = connect(&node, front);
        let latency = Latency { jitter: Duration::from_millis(10), ..delay(Duration::from_millis(100)) };
        links.slow_down(&[(1, 0)], latency);
        let sent = Instant::now();
        dialler.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        assert!(sent.elapsed() >= latency.base);
        assert_eq!(links.affected(&[(1, 0)]), 1);
        // It is not waited for what is fast again.
        let endless = Latency { base: Duration::from_secs(3600), ..latency };
        links.slow_down(&[(1, 0)], endless);
        dialler.write_all(b"b").unwrap();
        assert!(is_silent(&accepted));
        links.speed_up(&[(1, 0)]);
        accepted.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn chunks_on_a_slow_way_do_not_wait_for_each_other() {
        let (links, node, front) = links();
        let (mut dialler, mut accepted) = connect(&node, front);
        let (base, chunks) = (Duration::from_millis(200), 40);
        links.slow_down(&[(1, 0)], delay(base));
        let (sent, mut bytes) = (Instant::now(), vec![0; chunks as usize * CHUNK_BYTES]);
        dialler.write_all(&bytes).unwrap();
        accepted.read_exact(&mut bytes).unwrap();
        assert!(sent.elapsed() < base * chunks / 2);
    }

    #[test]
    fn connections_share_the_bandwidth_of_a_way() {
        let (links, node, front) = links();
        let mut connections = [connect(&node, front), connect(&node, front)];
        links.slow_down(&[(1, 0)], Latency { bits_per_second: Some(800_000), ..delay(Duration::ZERO) });
        let (sent, mut bytes) = (Instant::now(), [0; 10_000]);
        connections.iter_mut().for_each(|(dialler, _)| dialler.write_all(&bytes).unwrap());
        connections.iter_mut().for_each(|(_, accepted)| accepted.read_exact(&mut bytes).unwrap());
        assert!(sent.elapsed() >= Duration::from_millis(199));
    }

    #[test]
    fn a_firewall_blocks_only_the_connections_that_one_node_opens() {
        let (links, node, front) = links();
        links.add_firewall(&[(0, 1)], Firewall::Reject);
        let (mut dialler, mut accepted) = connect(&node, front);
        accepted.write_all(b"a").unwrap();
        dialler.read_exact(&mut [0]).unwrap();

        links.add_firewall(&[(1, 0)], Firewall::Drop);
        accepted.write_all(b"b").unwrap();
        assert!(is_silent(&dialler));
        links.remove_firewall(&[(1, 0)]);
        dialler.read_exact(&mut [0]).unwrap();

        links.add_firewall(&[(1, 0)], Firewall::Reject);
        assert_eq!(dialler.read(&mut [0]).unwrap(), 0);
        assert_eq!(TcpStream::connect(front).unwrap().read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_connection_of_nobody_is_closed() {
        let (links, _node, front) = links();
        // No process holds this one's descriptors: pid 0 is nobody.
        links.set_process(1, 0);
        let mut dialler = TcpStream::connect(front).unwrap();
        dialler.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        assert!(!matches!(dialler.read(&mut [0]), Ok(1..)));
        assert_eq!(links.unattributed(), 1);
    }

    #[test]
    fn a_socket_is_found_by_its_two_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dialler = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (local, remote) = (dialler.local_addr().unwrap(), dialler.peer_addr().unwrap());
        let inode = rustix::fs::fstat(&dialler).unwrap().st_ino;
        assert_eq!(inode_of(local, remote).unwrap().map(u64::from), Some(inode));
        assert_eq!(inode_of(local, local).unwrap(), None);
    }
}
