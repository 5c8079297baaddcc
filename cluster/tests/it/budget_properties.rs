//! Property tests of cluster-wide rate limits, with simulated nodes that act on possibly stale replicas.
//!
//! Each node applies the log late or not at all, and uses its last known share (lease) until that expires on
//! its own clock. Despite lost, delayed and repeated messages and leader changes, the nodes never exceed the
//! limit, leases expire on time, and replicas with the same log are identical. Under steady demand, no node
//! runs short while capacity is free.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_cluster::{
    Lease, LeaseDemand, LeaseTracker, divide, grants,
    state::{Command, ELAPSED_MS_MAX, FORMAT, Grant, LEASE, LEASED, NewNode, NodeId, State, WHOLE, floor},
    storage::codec::{decode_state, encode_state},
};
use proptest::{collection::vec, prelude::*};

/// A generated event. Nodes are identified by their index in `SimulatedCluster::nodes`.
#[derive(Debug, Clone)]
enum Event {
    Wait {
        ms: u64,
    },
    /// A node applies all but the last `late` log entries, and requests new rate-limit shares.
    Refresh {
        node: usize,
        late: usize,
        wanted: [u32; 2],
    },
    /// The nodes request rate-limit shares, the leader grants them, and the nodes apply the grants. The node
    /// at index `wants` requests the whole limit, and the node at index `away` is unreachable.
    Round {
        ms: u64,
        wants: usize,
        away: usize,
    },
    /// The leader receives a node's request for rate-limit shares, possibly late or twice. `back` selects the
    /// request, where 0 is the newest.
    Deliver {
        back: usize,
    },
    Tick,
    /// The leader proposes an update of the replicated clock that is never committed.
    LoseTick,
    /// The leader rebalances the rate limits outside its periodic renewal. With `greedy`, it proposes 100 %
    /// for every node.
    Divide {
        greedy: bool,
    },
    /// An earlier grant of rate-limit shares is committed a second time. `back` selects the grant, where 0 is
    /// the newest.
    Repeat {
        back: usize,
    },
    /// A new leader takes over, so the rate-limit requests that the old leader had received are lost.
    ChangeLeader,
    /// The cluster upgrades to the newest storage format, in which one wildcard share covers all idle rate
    /// limits.
    Upgrade,
    Join,
    Remove {
        node: usize,
    },
    Restart {
        node: usize,
        first: u64,
    },
}

fn event_strategy() -> impl Strategy<Value = Event> {
    let part = prop_oneof![Just(0), 0..WHOLE, Just(4 * WHOLE)];
    let wanted = [part.clone(), part];
    let node = 0..5usize;
    let late = prop_oneof![4 => Just(0), 1 => 0..12usize];
    let back = prop_oneof![4 => Just(0), 1 => 0..12usize];
    prop_oneof![
        6 => prop_oneof![0..300u64, 0..3500u64].prop_map(|ms| Event::Wait { ms }),
        8 => (node.clone(), late, wanted)
            .prop_map(|(node, late, wanted)| Event::Refresh { node, late, wanted }),
        8 => (0..1200u64, node.clone(), node.clone())
            .prop_map(|(ms, wants, away)| Event::Round { ms, wants, away }),
        6 => back.clone().prop_map(|back| Event::Deliver { back }),
        4 => Just(Event::Tick),
        1 => Just(Event::LoseTick),
        4 => any::<bool>().prop_map(|greedy| Event::Divide { greedy }),
        1 => back.prop_map(|back| Event::Repeat { back }),
        1 => Just(Event::ChangeLeader),
        1 => Just(Event::Upgrade),
        1 => Just(Event::Join),
        2 => node.clone().prop_map(|node| Event::Remove { node }),
        1 => (node, any::<u32>()).prop_map(|(node, first)| Event::Restart { node, first: u64::from(first) << 16 }),
    ]
}

const BUDGET_NAMES: [&str; 2] = ["a", "b"];

fn demand_by_budget(parts: [u32; 2], lease: &Lease) -> BTreeMap<Arc<str>, u32> {
    let parts = BUDGET_NAMES.into_iter().map(Arc::from).zip(parts);
    parts.filter(|(_, part)| *part > 0 || lease.needs_all_names).collect()
}

/// A simulated node with its own replica.
struct Node {
    id: NodeId,
    replica: State,
    applied: usize,
    lease_tracker: LeaseTracker,
    lease: Lease,
}

impl Node {
    fn new(id: NodeId) -> Self {
        let (replica, lease_tracker) = (State::default(), LeaseTracker::new(id, 0));
        Self { id, replica, applied: 0, lease_tracker, lease: Lease::default() }
    }

    fn catch_up_with_log(&mut self, log: &[(Command, u64)]) {
        for (command, since_tick_ms) in log.get(self.applied..).unwrap_or_default() {
            self.replica.apply(command.clone(), *since_tick_ms, &mut Vec::new());
        }
        self.applied = self.applied.max(log.len());
        self.lease = self.lease_tracker.held(&self.replica);
    }

    /// Returns the share of the rate limit `budget` that the node may be using at `now`.
    fn usable_share(&self, budget: &str, now: Instant) -> u32 {
        let leased = self.lease.until.is_some_and(|until| until > now);
        let part = if leased { self.lease.part(budget) } else { 0 };
        (self.lease.floor + part).min(WHOLE)
    }
}

struct SimulatedCluster {
    now: Instant,
    ticked: Option<Instant>,
    nodes: Vec<Node>,
    /// Every request for rate-limit shares that a node has sent.
    sent: Vec<(NodeId, LeaseDemand)>,
    /// The latest request for rate-limit shares that the leader has received from each node.
    received: BTreeMap<NodeId, LeaseDemand>,
    log: Vec<(Command, u64)>,
    /// The state after applying the whole log.
    state: State,
    clock_ms: u64,
    /// When each node's rate-limit shares must have expired, as a replicated-clock time and as a real time.
    ends: BTreeMap<NodeId, (u64, Instant)>,
}

impl SimulatedCluster {
    fn new(members: u64) -> Self {
        Self::with_storage_format(FORMAT, members)
    }

    fn with_storage_format(format: u8, members: u64) -> Self {
        let mut world = Self {
            now: Instant::now(),
            ticked: None,
            nodes: Vec::new(),
            sent: Vec::new(),
            received: BTreeMap::new(),
            log: Vec::new(),
            state: State::default(),
            clock_ms: 0,
            ends: BTreeMap::new(),
        };
        world.commit(Command::RaiseFormat { to: format });
        (0..members).for_each(|_| world.add_node());
        world
    }

    fn since_tick_ms(&self) -> u64 {
        self.ticked.map_or(0, |ticked| (self.now - ticked).as_millis() as u64)
    }

    fn commit(&mut self, command: Command) {
        let since_tick_ms = match command {
            Command::Tick { .. } => 0,
            _ => self.since_tick_ms(),
        };
        let turns = |state: &State| -> Vec<u64> {
            self.nodes.iter().map(|node| state.budgets().turn(node.id)).collect()
        };
        let before = turns(&self.state);
        self.state.apply(command.clone(), since_tick_ms, &mut Vec::new());
        let after = turns(&self.state);
        self.log.push((command, since_tick_ms));
        for ((node, before), after) in self.nodes.iter().zip(before).zip(after) {
            if after > before {
                let stamp_ms = self.clock_ms + since_tick_ms.min(ELAPSED_MS_MAX);
                self.ends.insert(node.id, (stamp_ms + LEASE.as_millis() as u64, self.now + LEASE));
            }
        }
    }

    fn add_node(&mut self) {
        let id = self.nodes.len() as u64 + 1;
        let node = NewNode { name: format!("n{id}"), incarnation: id, id: Some(id) };
        let members = self.state.members();
        let alone = members.ids().find(|id| members.has(*id) && members.count() == 1);
        self.commit(Command::AdmitNode(node));
        // If the cluster had only one node, update its replica now, because as the leader it learns of the
        // new member immediately.
        if let Some(alone) = self.nodes.iter_mut().find(|node| Some(node.id) == alone) {
            alone.catch_up_with_log(&self.log);
        }
        self.nodes.push(Node::new(id));
    }

    fn send_lease_request(&mut self, at: usize, late: usize, wanted: [u32; 2]) {
        let Some(node) = self.nodes.get_mut(at) else { return };
        node.catch_up_with_log(&self.log[..self.log.len().saturating_sub(late)]);
        self.sent.push((node.id, node.lease_tracker.ask(demand_by_budget(wanted, &node.lease), 1, self.now)));
    }

    fn deliver_lease_request(&mut self, back: usize) {
        if let Some((node, ask)) = self.sent.iter().rev().nth(back) {
            self.received.insert(*node, ask.clone());
        }
    }

    fn advance_clock_and_renew_leases(&mut self) {
        let elapsed_ms = self.since_tick_ms();
        self.ticked = Some(self.now);
        self.clock_ms += elapsed_ms.min(ELAPSED_MS_MAX);
        self.commit(Command::Tick { elapsed_ms, heartbeats: Vec::new() });
        for (node, (ends_ms, _)) in &self.ends {
            let parts = self.state.budgets().holding(*node).parts;
            assert!(*ends_ms > self.clock_ms || parts.is_empty(), "a lease outlived its expiry time");
        }
        self.grant_leases(true);
    }

    fn grant_leases(&mut self, renew: bool) {
        let members = self.state.members().count();
        let grants = grants(self.state.budgets(), &self.received, members, renew);
        if !grants.is_empty() {
            self.commit(Command::Lease(grants));
        }
    }

    fn apply_event(&mut self, event: &Event) {
        match *event {
            Event::Wait { ms } => self.now += Duration::from_millis(ms),
            Event::Refresh { node, late, wanted } => self.send_lease_request(node, late, wanted),
            Event::Round { ms, wants, away } => {
                self.now += Duration::from_millis(ms);
                let refresh = |world: &mut Self| {
                    for node in (0..world.nodes.len()).filter(|node| *node != away) {
                        world.send_lease_request(node, 0, if node == wants { [WHOLE; 2] } else { [0; 2] });
                        world.deliver_lease_request(0);
                    }
                };
                refresh(self);
                self.advance_clock_and_renew_leases();
                refresh(self);
            }
            Event::Deliver { back } => self.deliver_lease_request(back),
            Event::Tick => self.advance_clock_and_renew_leases(),
            Event::LoseTick => self.ticked = Some(self.now),
            Event::Divide { greedy: false } => self.grant_leases(false),
            Event::Divide { greedy: true } => {
                let all = |(node, ask): (&NodeId, &LeaseDemand)| {
                    let parts = ask.wanted.keys().map(|budget| (budget.clone(), WHOLE)).collect();
                    Grant { node: *node, turn: ask.turn, ask: ask.number, parts, held: Vec::new() }
                };
                self.commit(Command::Lease(self.received.iter().map(all).collect()));
            }
            Event::Repeat { back } => {
                let grants = self.log.iter().rev().map(|(command, _)| command);
                let grants = grants.filter(|command| matches!(command, Command::Lease(_)));
                if let Some(again) = grants.clone().nth(back).cloned() {
                    self.commit(again);
                }
            }
            Event::ChangeLeader => (self.ticked, self.received) = (None, BTreeMap::new()),
            Event::Upgrade => self.commit(Command::RaiseFormat { to: FORMAT }),
            Event::Join => self.add_node(),
            Event::Remove { node } => {
                if let Some(node) = self.nodes.get(node).filter(|_| self.state.members().count() > 1) {
                    self.commit(Command::RetireNode { node: node.id });
                }
            }
            Event::Restart { node, first } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.replica = decode_state(&encoded_state(&node.replica)).unwrap();
                    (node.lease_tracker, node.lease) = (LeaseTracker::new(node.id, first), Lease::default());
                }
            }
        }
    }
}

fn encoded_state(state: &State) -> bytes::Bytes {
    encode_state(&state.freeze())
}

/// Asserts that the nodes' shares add up to at most the rate limit. The only allowed excess is the guaranteed
/// minimum share of a removed node, or of a node that has not yet seen that minimum shrink.
fn assert_shares_stay_within_rate_limit(world: &SimulatedCluster) {
    let members = world.state.members();
    let floor = floor(members.count());
    for budget in BUDGET_NAMES.into_iter().chain(["never named"]) {
        let spent = world.nodes.iter().map(|node| u64::from(node.usable_share(budget, world.now)));
        let outside = world.nodes.iter().filter(|node| !members.has(node.id) || node.lease.floor > floor);
        let outside: u64 = outside.map(|node| u64::from(node.lease.floor)).sum();
        let spent: u64 = spent.sum();
        assert!(spent <= u64::from(WHOLE) + outside, "{spent} of {WHOLE} and {outside}");
    }
}

fn invariant_replicas_with_one_log_hold_equal_bytes(world: &SimulatedCluster) {
    let all = encoded_state(&world.state);
    for node in world.nodes.iter().filter(|node| node.applied == world.log.len()) {
        assert_eq!(encoded_state(&node.replica), all, "n{}", node.id);
    }
}

fn assert_no_lease_is_used_after_expiry(world: &SimulatedCluster) {
    for node in &world.nodes {
        if let (Some(until), Some((_, ends))) = (node.lease.until, world.ends.get(&node.id)) {
            assert!(until <= *ends, "n{} spends {:?} too long", node.id, until - *ends);
        }
    }
}

#[test]
fn a_node_with_a_stale_replica_does_not_assume_that_it_is_alone() {
    let mut world = SimulatedCluster::new(2);
    for late in (0..3).rev() {
        world.apply_event(&Event::Refresh { node: 1, late, wanted: [0; 2] });
        assert!(world.nodes[1].usable_share("a", world.now) < WHOLE);
    }
}

#[test]
fn the_last_member_waits_for_a_removed_nodes_lease_to_expire() {
    let mut world = SimulatedCluster::new(2);
    let spends = |world: &SimulatedCluster| world.nodes[1].usable_share("a", world.now);
    let refresh = Event::Refresh { node: 1, late: 0, wanted: [0; 2] };
    for event in [Event::Round { ms: 0, wants: 0, away: 2 }, Event::Remove { node: 0 }, refresh.clone()] {
        world.apply_event(&event);
    }
    assert!(spends(&world) < WHOLE, "the first one may still spend its lease");
    for _ in 0..3 {
        world.apply_event(&Event::Wait { ms: 1000 });
        world.apply_event(&Event::Tick);
    }
    world.apply_event(&refresh);
    assert_eq!(spends(&world), WHOLE);
    assert_shares_stay_within_rate_limit(&world);
}

#[test]
fn a_budget_has_named_leases_only_while_it_is_in_demand() {
    let mut world = SimulatedCluster::with_storage_format(5, 3);
    let rounds = |world: &mut SimulatedCluster, wants| {
        (0..4).for_each(|_| world.apply_event(&Event::Round { ms: 1000, wants, away: 9 }));
        let parts =
            world.nodes.iter().map(|node| node.usable_share("a", world.now) / (WHOLE / 100)).collect();
        (world.state.budgets().named().len(), parts)
    };
    assert_eq!(rounds(&mut world, 9), (2, vec![33; 3]));
    world.apply_event(&Event::Upgrade);
    for wants in [0, 1, 2, 0] {
        assert_eq!(rounds(&mut world, 9), (1, vec![33; 3]), "there is only the lease of any budget");
        let (names, parts): (usize, Vec<u32>) = rounds(&mut world, wants);
        assert!(names == 3 && parts[wants] >= 95, "{names} names, {parts:?}");
    }
    world.apply_event(&Event::Join);
    rounds(&mut world, 9);
    assert_eq!(rounds(&mut world, 9), (1, vec![25; 4]));
}

#[test]
fn a_node_joining_a_large_cluster_gets_its_share_of_idle_budgets() {
    let mut world = SimulatedCluster::new(70);
    for _ in 0..2 {
        (0..4).for_each(|_| world.apply_event(&Event::Round { ms: 1000, wants: 99, away: 99 }));
        let parts = world.nodes.iter().map(|node| node.lease.part("a"));
        assert!(parts.min() >= Some(LEASED / 72));
        world.apply_event(&Event::Join);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn nodes_never_spend_more_than_the_whole_budget(
        members in 1..5u64,
        format in 5..=FORMAT,
        events in vec(event_strategy(), 1..150),
        cut in 0..150usize,
    ) {
        let mut world = SimulatedCluster::with_storage_format(format, members);
        let mut snapshot = None;
        for (at, event) in events.iter().enumerate() {
            if at == cut {
                snapshot = Some((world.log.len(), encoded_state(&world.state)));
            }
            world.apply_event(event);
            assert_shares_stay_within_rate_limit(&world);
            assert_no_lease_is_used_after_expiry(&world);
            invariant_replicas_with_one_log_hold_equal_bytes(&world);
        }
        if let Some((len, snapshot)) = snapshot {
            let mut restored = decode_state(&snapshot).unwrap();
            for (command, since_tick_ms) in world.log.split_off(len) {
                restored.apply(command, since_tick_ms, &mut Vec::new());
            }
            prop_assert_eq!(encoded_state(&restored), encoded_state(&world.state), "snapshot plus replay gives the same state");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]

    /// Two seconds after the traffic changes, the nodes have their fair shares of the rate limit to within a
    /// few percent.
    #[test]
    fn leases_converge_to_fair_shares_within_two_ticks(
        demand in vec([0..2 * WHOLE, 0..2 * WHOLE], 2..24),
        is_skewed in any::<bool>(),
    ) {
        let mut world = SimulatedCluster::new(demand.len() as u64);
        let weigh = |at: usize, wanted: u32| if is_skewed && at > 0 { wanted / 64 } else { wanted };
        let demand = |at: usize, phase: usize| weigh((at + phase) % demand.len(), demand[at][phase]);
        let nodes = world.nodes.len();
        for (phase, ticks) in [(0, 4), (1, 2)] {
            for _ in 0..ticks {
                for _ in 0..5 {
                    world.now += Duration::from_millis(200);
                    for at in 0..nodes {
                        world.send_lease_request(at, 0, [demand(at, phase), 0]);
                        world.deliver_lease_request(0);
                        world.grant_leases(false);
                    }
                }
                world.advance_clock_and_renew_leases();
            }
        }
        let wanted: Vec<(u32, u32)> = (0..nodes).map(|at| (demand(at, 1), 1)).collect();
        let fair = divide(LEASED, &wanted);
        let held = world.nodes.iter().map(|node| world.state.budgets().part(node.id, "a"));
        let lacks = held.zip(&fair).zip(&wanted).map(|((held, fair), (wanted, _))| fair.min(wanted).saturating_sub(held));
        let lacks: u32 = lacks.sum();
        prop_assert!(lacks <= LEASED / 32, "{} % is lacking", lacks / (LEASED / 100));
    }
}
