//! The links between the machines.
//!
//! turmoil-net provides each machine's TCP stack, and this module carries the packets. That stack counts its retransmission
//! timeout in steps and has no backoff, so its retransmission is turned off. A packet that would be lost is instead delivered
//! when a real stack would have sent it again, and the later packets of its connection wait behind it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use rand::{RngExt, rngs::SmallRng};
use turmoil_net::{
    EnterGuard, HostId, KernelConfig, Net, NetstatState, Packet, TcpFlags, TcpSegment, Transport,
};

use crate::timeline::{self, now};

/// Maximum number of machines in a simulation run, including decommissioned ones.
pub const MACHINES_MAX: usize = 16;

const PEER_PORT: u16 = 7170;

/// Linux's minimum TCP retransmission timeout.
const RETRANSMISSION_TIMEOUT_MIN: Duration = Duration::from_millis(200);
const RETRANSMISSION_TIMEOUT_MAX: Duration = Duration::from_millis(3200);

/// A fault of the link from one machine to another.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Impairment {
    /// Every packet is dropped.
    Cut,
    /// The source machine cannot call the destination's peer port, but can still respond to the destination's
    /// calls.
    Firewall,
    /// Packets take this much longer.
    Delay(Duration),
    /// This share of the packets is lost.
    Loss(f64),
    /// The link carries this many bits per second.
    Bandwidth(u64),
}

/// The source machine, the destination machine, the source port and the destination port.
type FlowId = (usize, usize, u16, u16);

/// The packets of one direction of a connection, each with its earliest time of arrival.
struct Flow {
    packets: VecDeque<(Duration, Packet)>,
    backoff: Duration,
}

#[derive(Default, Clone)]
struct Link {
    impairments: Vec<Impairment>,
    /// The time at which the link has transmitted all packets so far.
    busy_until: Duration,
    last_cut: Duration,
    last_slow: Duration,
}

pub struct Network {
    stack: EnterGuard,
    hosts: Vec<HostId>,
    links: Vec<Vec<Link>>,
    flows: BTreeMap<FlowId, Flow>,
    /// The time of arrival of the first packet of each flow.
    arrivals: BTreeSet<(Duration, FlowId)>,
    /// Machines without power, which neither receive packets nor reset connections.
    unpowered: BTreeSet<usize>,
    jitter: Duration,
    rng: SmallRng,
    outgoing: Vec<Packet>,
}

/// Returns the address of a machine's peer port.
pub fn address(machine: usize) -> String {
    format!("{}:{PEER_PORT}", ip(machine))
}

fn ip(machine: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, 100 + u8::try_from(machine).unwrap())
}

fn machine_at(ip: IpAddr) -> usize {
    let IpAddr::V4(ip) = ip else { unreachable!("the machines have IPv4 addresses") };
    usize::from(ip.octets()[3] - 100)
}

fn tcp_segment(packet: &Packet) -> &TcpSegment {
    let Transport::Tcp(segment) = &packet.payload else { unreachable!("the cluster uses only TCP") };
    segment
}

fn flow_id(packet: &Packet) -> FlowId {
    (
        machine_at(packet.src),
        machine_at(packet.dst),
        tcp_segment(packet).src_port,
        tcp_segment(packet).dst_port,
    )
}

/// Returns whether `packet` is a TCP reset for a connection that is still in its handshake. Such packets must
/// be dropped, because turmoil-net would leak the socket and its port could not be bound again.
fn resets_handshake(packet: &Packet) -> bool {
    let source = SocketAddr::new(packet.src, tcp_segment(packet).src_port);
    tcp_segment(packet).flags.rst
        && turmoil_net::netstat(packet.dst)
            .entries
            .iter()
            .any(|socket| socket.peer == Some(source) && socket.state == Some(NetstatState::SynReceived))
}

impl Impairment {
    fn blocks_traffic(self) -> bool {
        matches!(self, Self::Cut | Self::Firewall)
    }
}

impl Network {
    /// Creates a network in which a packet's latency is one simulation step plus up to `jitter`.
    pub fn new(jitter: Duration, rng: SmallRng) -> Self {
        const BUFFER_BYTES: usize = 64 << 20;
        let config = KernelConfig::default().mtu(9000).retx_threshold(u32::MAX);
        let mut net = Net::with_config(config.send_buf_cap(BUFFER_BYTES).recv_buf_cap(BUFFER_BYTES));
        let hosts = (0..MACHINES_MAX).map(|machine| net.add_host(IpAddr::V4(ip(machine)))).collect();
        Self {
            stack: net.enter(),
            hosts,
            links: vec![vec![Link::default(); MACHINES_MAX]; MACHINES_MAX],
            flows: BTreeMap::new(),
            arrivals: BTreeSet::new(),
            unpowered: BTreeSet::new(),
            jitter,
            rng,
            outgoing: Vec::new(),
        }
    }

    pub fn host(&self, machine: usize) -> HostId {
        self.hosts[machine]
    }

    pub fn set_powered(&mut self, machine: usize, is_powered: bool) {
        if is_powered {
            self.unpowered.remove(&machine);
        } else {
            self.unpowered.insert(machine);
            self.forget_connections(machine);
        }
    }

    pub fn impair(&mut self, (from, to): (usize, usize), impairment: Impairment) {
        self.links[from][to].impairments.push(impairment);
    }

    /// Undoes one call of [`Self::impair`].
    pub fn repair(&mut self, (from, to): (usize, usize), impairment: Impairment) {
        let link = &mut self.links[from][to];
        let position = link.impairments.iter().position(|other| *other == impairment).unwrap();
        link.impairments.remove(position);
        *(if impairment.blocks_traffic() { &mut link.last_cut } else { &mut link.last_slow }) = now();
    }

    /// Returns whether two machines could call each other at all times since `since`.
    pub fn was_connected(&self, one: usize, other: usize, since: Duration) -> bool {
        [&self.links[one][other], &self.links[other][one]].iter().all(|link| {
            link.last_cut <= since && !link.impairments.iter().any(|fault| fault.blocks_traffic())
        })
    }

    /// Returns whether the links between two machines had no delay, loss or bandwidth limit since `since`.
    pub fn had_no_slowdown_since(&self, one: usize, other: usize, since: Duration) -> bool {
        [&self.links[one][other], &self.links[other][one]].iter().all(|link| {
            link.last_slow <= since && link.impairments.iter().all(|fault| fault.blocks_traffic())
        })
    }

    /// Drops all TCP connections of a machine without notifying the peers, as a power cut does.
    ///
    /// A restart also needs this to bind its port again, because turmoil-net has no `SO_REUSEADDR`.
    pub fn forget_connections(&mut self, machine: usize) {
        for socket in turmoil_net::netstat(IpAddr::V4(ip(machine))).entries {
            let Some(peer) = socket.peer else { continue };
            let reset = TcpSegment {
                src_port: peer.port(),
                dst_port: socket.local.port(),
                seq: 0,
                ack: 0,
                flags: TcpFlags { rst: true, ..TcpFlags::default() },
                window: 0,
                payload: Default::default(),
            };
            self.stack.deliver(Packet {
                src: peer.ip(),
                dst: socket.local.ip(),
                ttl: 64,
                payload: Transport::Tcp(reset),
            });
        }
        // Collect the outgoing packets now, because the simulated TCP stack frees closed sockets only in that
        // step.
        self.collect_outgoing_packets();
    }

    /// Collects the packets that the machines have sent, and delivers those that have arrived.
    pub fn step(&mut self) {
        self.collect_outgoing_packets();
        while let Some((_, id)) = self.arrivals.first().copied().filter(|(arrival, _)| *arrival <= now()) {
            self.arrivals.pop_first();
            self.deliver_next_packet(id);
        }
    }

    fn collect_outgoing_packets(&mut self) {
        let mut outgoing = std::mem::take(&mut self.outgoing);
        self.stack.egress_all(&mut outgoing);
        // Sort the packets for determinism, because a dropped runtime closes its sockets in an order that
        // depends on other threads.
        outgoing.sort_by_key(flow_id);
        outgoing.drain(..).for_each(|packet| self.send(packet));
        self.outgoing = outgoing;
    }

    fn send(&mut self, packet: Packet) {
        let id = flow_id(&packet);
        let link = &mut self.links[id.0][id.1];
        let (mut delay, mut loss, mut transmission) = (Duration::ZERO, 0.0_f64, Duration::ZERO);
        for impairment in &link.impairments {
            match *impairment {
                Impairment::Delay(added) => delay = delay.max(added),
                Impairment::Loss(share) => loss = loss.max(share),
                Impairment::Bandwidth(bits) => {
                    let micros = u64::from(packet.size()) * 8_000_000 / bits;
                    transmission = transmission.max(Duration::from_micros(micros));
                }
                Impairment::Cut | Impairment::Firewall => {}
            }
        }
        link.busy_until = link.busy_until.max(now()) + transmission;
        let mut arrival = link.busy_until + delay + self.rng.random_range(Duration::ZERO..=self.jitter);
        // Simulate packet loss as a retransmission delay. Bare ACKs are exempt, because the next ACK makes up
        // for a lost one.
        while !tcp_segment(&packet).payload.is_empty() && self.rng.random_bool(loss) {
            arrival += RETRANSMISSION_TIMEOUT_MIN + 2 * delay;
        }
        let flow = self.flows.entry(id).or_insert_with(|| {
            self.arrivals.insert((arrival, id));
            Flow { packets: VecDeque::new(), backoff: RETRANSMISSION_TIMEOUT_MIN }
        });
        flow.packets.push_back((arrival, packet));
    }

    fn deliver_next_packet(&mut self, id: FlowId) {
        let is_blocked = self.is_blocked(id);
        let flow = self.flows.get_mut(&id).unwrap();
        // Schedule a retransmission if the link is blocked. A SYN is dropped instead, because a node's
        // connect timeout ends before the first retransmission.
        if is_blocked && !tcp_segment(&flow.packets[0].1).flags.syn {
            self.arrivals.insert((now() + flow.backoff, id));
            flow.backoff = RETRANSMISSION_TIMEOUT_MAX.min(2 * flow.backoff);
            return;
        }
        let (_, packet) = flow.packets.pop_front().unwrap();
        flow.backoff = RETRANSMISSION_TIMEOUT_MIN;
        match flow.packets.front() {
            Some((arrival, _)) => _ = self.arrivals.insert((*arrival, id)),
            None => _ = self.flows.remove(&id),
        }
        if !is_blocked && !resets_handshake(&packet) {
            timeline::record_packet(&tcp_segment(&packet).payload);
            self.stack.deliver(packet);
        }
    }

    fn is_blocked(&self, (from, to, _, to_port): FlowId) -> bool {
        let blocks = |fault: &Impairment| {
            *fault == Impairment::Cut || (*fault == Impairment::Firewall && to_port == PEER_PORT)
        };
        self.unpowered.contains(&from)
            || self.unpowered.contains(&to)
            || self.links[from][to].impairments.iter().any(blocks)
    }
}
