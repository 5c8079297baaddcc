//! Shared budgets under generated sequences of events, beside nodes that spend by what they know.
//!
//! Each node has its own replica, which follows the log late or not at all, and goes on with the lease that it last
//! saw until that ends on its own clock. Whatever becomes of questions, grants and leaders: at no moment may the nodes
//! spend more than the whole (P9), a grant never outlives its stamp, and replicas with one log hold equal bytes. And the
//! whole is not wasted: with steady demand nobody lacks what is free.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_cluster::{
    Ask, Lease, Questions, divide, grants,
    state::{Command, ELAPSED_MS_MAX, FORMAT, Grant, LEASE, LEASED, NewNode, NodeId, State, WHOLE, floor},
    storage::codec::{decode_state, encode_state},
};
use proptest::{collection::vec, prelude::*};

/// What happens. A node is named by its place among all that there ever were.
#[derive(Debug, Clone)]
enum Event {
    Wait {
        ms: u64,
    },
    /// A node applies the log but for the last `late` entries, puts into force what it finds there, and asks.
    Look {
        node: usize,
        late: usize,
        wanted: [u32; 2],
    },
    /// What happens all day: the nodes ask, the leader ticks, and they see what they got. One of them wants everything, and
    /// one may be away.
    Round {
        ms: u64,
        wants: usize,
        away: usize,
    },
    /// The leader hears a question: the last one, or one from so many before it, once more or at last.
    Hear {
        back: usize,
    },
    Tick,
    /// A tick that is stamped and never agreed on.
    LoseTick,
    /// Grants between two ticks, by the leader's division or by one that gives everybody everything.
    Divide {
        greedy: bool,
    },
    /// Grants that were in the log come into it again, from so many entries ago.
    Repeat {
        back: usize,
    },
    /// Another leader, who was asked nothing yet.
    Lead,
    /// All nodes are upgraded: idle budgets need no names any more.
    Upgrade,
    Join,
    Remove {
        node: usize,
    },
    /// A node's process ends and begins again.
    Restart {
        node: usize,
        first: u64,
    },
}

fn event() -> impl Strategy<Value = Event> {
    let part = prop_oneof![Just(0), 0..WHOLE, Just(4 * WHOLE)];
    let wanted = [part.clone(), part];
    let node = 0..5usize;
    let late = prop_oneof![4 => Just(0), 1 => 0..12usize];
    let back = prop_oneof![4 => Just(0), 1 => 0..12usize];
    prop_oneof![
        6 => prop_oneof![0..300u64, 0..3500u64].prop_map(|ms| Event::Wait { ms }),
        8 => (node.clone(), late, wanted)
            .prop_map(|(node, late, wanted)| Event::Look { node, late, wanted }),
        8 => (0..1200u64, node.clone(), node.clone())
            .prop_map(|(ms, wants, away)| Event::Round { ms, wants, away }),
        6 => back.clone().prop_map(|back| Event::Hear { back }),
        4 => Just(Event::Tick),
        1 => Just(Event::LoseTick),
        4 => any::<bool>().prop_map(|greedy| Event::Divide { greedy }),
        1 => back.prop_map(|back| Event::Repeat { back }),
        1 => Just(Event::Lead),
        1 => Just(Event::Upgrade),
        1 => Just(Event::Join),
        2 => node.clone().prop_map(|node| Event::Remove { node }),
        1 => (node, any::<u32>()).prop_map(|(node, first)| Event::Restart { node, first: u64::from(first) << 16 }),
    ]
}

const BUDGETS: [&str; 2] = ["a", "b"];

fn wants(parts: [u32; 2], lease: &Lease) -> BTreeMap<Arc<str>, u32> {
    let parts = BUDGETS.into_iter().map(Arc::from).zip(parts);
    parts.filter(|(_, part)| *part > 0 || lease.needs_all_names).collect()
}

/// A node as it knows the world.
struct Node {
    id: NodeId,
    replica: State,
    applied: usize,
    questions: Questions,
    /// What it spends by.
    lease: Lease,
}

impl Node {
    fn new(id: NodeId) -> Self {
        let (replica, questions) = (State::default(), Questions::new(id, 0));
        Self { id, replica, applied: 0, questions, lease: Lease::default() }
    }

    fn look(&mut self, log: &[(Command, u64)]) {
        for (command, since_tick_ms) in log.get(self.applied..).unwrap_or_default() {
            self.replica.apply(command.clone(), *since_tick_ms, &mut Vec::new());
        }
        self.applied = self.applied.max(log.len());
        self.lease = self.questions.held(&self.replica);
    }

    /// The part of a budget that it may be spending.
    fn spends(&self, budget: &str, now: Instant) -> u32 {
        let leased = self.lease.until.is_some_and(|until| until > now);
        let part = if leased { self.lease.part(budget) } else { 0 };
        (self.lease.floor + part).min(WHOLE)
    }
}

struct World {
    now: Instant,
    ticked: Option<Instant>,
    nodes: Vec<Node>,
    /// All questions that were ever asked.
    asked: Vec<(NodeId, Ask)>,
    /// What the leader has heard.
    heard: BTreeMap<NodeId, Ask>,
    log: Vec<(Command, u64)>,
    /// After the whole log.
    state: State,
    clock_ms: u64,
    /// When the leases of each node end: on the log clock, and at the latest in the world.
    ends: BTreeMap<NodeId, (u64, Instant)>,
}

impl World {
    fn new(members: u64) -> Self {
        Self::in_format(FORMAT, members)
    }

    fn in_format(format: u8, members: u64) -> Self {
        let mut world = Self {
            now: Instant::now(),
            ticked: None,
            nodes: Vec::new(),
            asked: Vec::new(),
            heard: BTreeMap::new(),
            log: Vec::new(),
            state: State::default(),
            clock_ms: 0,
            ends: BTreeMap::new(),
        };
        world.commit(Command::RaiseFormat { to: format });
        (0..members).for_each(|_| world.join());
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

    fn join(&mut self) {
        let id = self.nodes.len() as u64 + 1;
        let node = NewNode { name: format!("n{id}"), incarnation: id, id: Some(id) };
        let members = self.state.members();
        let alone = members.ids().find(|id| members.has(*id) && members.count() == 1);
        self.commit(Command::AdmitNode(node));
        // A lone node leads, so it knows at once that it is not alone any more.
        if let Some(alone) = self.nodes.iter_mut().find(|node| Some(node.id) == alone) {
            alone.look(&self.log);
        }
        self.nodes.push(Node::new(id));
    }

    fn look(&mut self, at: usize, late: usize, wanted: [u32; 2]) {
        let Some(node) = self.nodes.get_mut(at) else { return };
        node.look(&self.log[..self.log.len().saturating_sub(late)]);
        self.asked.push((node.id, node.questions.ask(wants(wanted, &node.lease), 1, self.now)));
    }

    fn hear(&mut self, back: usize) {
        if let Some((node, ask)) = self.asked.iter().rev().nth(back) {
            self.heard.insert(*node, ask.clone());
        }
    }

    fn tick(&mut self) {
        let elapsed_ms = self.since_tick_ms();
        self.ticked = Some(self.now);
        self.clock_ms += elapsed_ms.min(ELAPSED_MS_MAX);
        self.commit(Command::Tick { elapsed_ms, heartbeats: Vec::new() });
        for (node, (ends_ms, _)) in &self.ends {
            let parts = self.state.budgets().holding(*node).parts;
            assert!(*ends_ms > self.clock_ms || parts.is_empty(), "a grant outlives its stamp");
        }
        self.divide(true);
    }

    fn divide(&mut self, renew: bool) {
        let members = self.state.members().count();
        let grants = grants(self.state.budgets(), &self.heard, members, renew);
        if !grants.is_empty() {
            self.commit(Command::Lease(grants));
        }
    }

    fn step(&mut self, event: &Event) {
        match *event {
            Event::Wait { ms } => self.now += Duration::from_millis(ms),
            Event::Look { node, late, wanted } => self.look(node, late, wanted),
            Event::Round { ms, wants, away } => {
                self.now += Duration::from_millis(ms);
                let look = |world: &mut Self| {
                    for node in (0..world.nodes.len()).filter(|node| *node != away) {
                        world.look(node, 0, if node == wants { [WHOLE; 2] } else { [0; 2] });
                        world.hear(0);
                    }
                };
                look(self);
                self.tick();
                look(self);
            }
            Event::Hear { back } => self.hear(back),
            Event::Tick => self.tick(),
            Event::LoseTick => self.ticked = Some(self.now),
            Event::Divide { greedy: false } => self.divide(false),
            Event::Divide { greedy: true } => {
                let all = |(node, ask): (&NodeId, &Ask)| {
                    let parts = ask.wanted.keys().map(|budget| (budget.clone(), WHOLE)).collect();
                    Grant { node: *node, turn: ask.turn, ask: ask.number, parts, held: Vec::new() }
                };
                self.commit(Command::Lease(self.heard.iter().map(all).collect()));
            }
            Event::Repeat { back } => {
                let grants = self.log.iter().rev().map(|(command, _)| command);
                let grants = grants.filter(|command| matches!(command, Command::Lease(_)));
                if let Some(again) = grants.clone().nth(back).cloned() {
                    self.commit(again);
                }
            }
            Event::Lead => (self.ticked, self.heard) = (None, BTreeMap::new()),
            Event::Upgrade => self.commit(Command::RaiseFormat { to: FORMAT }),
            Event::Join => self.join(),
            Event::Remove { node } => {
                if let Some(node) = self.nodes.get(node).filter(|_| self.state.members().count() > 1) {
                    self.commit(Command::RetireNode { node: node.id });
                }
            }
            Event::Restart { node, first } => {
                if let Some(node) = self.nodes.get_mut(node) {
                    node.replica = decode_state(&bytes(&node.replica)).unwrap();
                    (node.questions, node.lease) = (Questions::new(node.id, first), Lease::default());
                }
            }
        }
    }
}

fn bytes(state: &State) -> bytes::Bytes {
    encode_state(&state.freeze())
}

// === invariants ===

/// Beside the whole there is only the floor of each node that was taken out and runs on, or that has not heard yet that
/// floors became smaller.
fn invariant_nodes_spend_no_more_than_the_whole(world: &World) {
    let members = world.state.members();
    let floor = floor(members.count());
    for budget in BUDGETS.into_iter().chain(["never named"]) {
        let spent = world.nodes.iter().map(|node| u64::from(node.spends(budget, world.now)));
        let outside = world.nodes.iter().filter(|node| !members.has(node.id) || node.lease.floor > floor);
        let outside: u64 = outside.map(|node| u64::from(node.lease.floor)).sum();
        let spent: u64 = spent.sum();
        assert!(spent <= u64::from(WHOLE) + outside, "{spent} of {WHOLE} and {outside}");
    }
}

fn invariant_replicas_with_one_log_hold_equal_bytes(world: &World) {
    let all = bytes(&world.state);
    for node in world.nodes.iter().filter(|node| node.applied == world.log.len()) {
        assert_eq!(bytes(&node.replica), all, "n{}", node.id);
    }
}

fn invariant_a_node_stops_before_its_grant_ends(world: &World) {
    for node in &world.nodes {
        if let (Some(until), Some((_, ends))) = (node.lease.until, world.ends.get(&node.id)) {
            assert!(until <= *ends, "n{} spends {:?} too long", node.id, until - *ends);
        }
    }
}

// === properties ===

#[test]
fn a_node_that_has_not_heard_of_the_others_does_not_take_itself_for_alone() {
    let mut world = World::new(2);
    for late in (0..3).rev() {
        world.step(&Event::Look { node: 1, late, wanted: [0; 2] });
        assert!(world.nodes[1].spends("a", world.now) < WHOLE);
    }
}

#[test]
fn who_is_left_alone_waits_for_the_others_lease_to_end() {
    let mut world = World::new(2);
    let spends = |world: &World| world.nodes[1].spends("a", world.now);
    let look = Event::Look { node: 1, late: 0, wanted: [0; 2] };
    for event in [Event::Round { ms: 0, wants: 0, away: 2 }, Event::Remove { node: 0 }, look.clone()] {
        world.step(&event);
    }
    assert!(spends(&world) < WHOLE, "the first one may still spend its lease");
    for _ in 0..3 {
        world.step(&Event::Wait { ms: 1000 });
        world.step(&Event::Tick);
    }
    world.step(&look);
    assert_eq!(spends(&world), WHOLE);
    invariant_nodes_spend_no_more_than_the_whole(&world);
}

#[test]
fn a_budget_has_a_name_in_the_state_only_while_it_is_in_demand() {
    let mut world = World::in_format(5, 3);
    let rounds = |world: &mut World, wants| {
        (0..4).for_each(|_| world.step(&Event::Round { ms: 1000, wants, away: 9 }));
        let parts = world.nodes.iter().map(|node| node.spends("a", world.now) / (WHOLE / 100)).collect();
        (world.state.budgets().named().len(), parts)
    };
    assert_eq!(rounds(&mut world, 9), (2, vec![33; 3]));
    world.step(&Event::Upgrade);
    for wants in [0, 1, 2, 0] {
        assert_eq!(rounds(&mut world, 9), (1, vec![33; 3]), "there is only the lease of any budget");
        let (names, parts): (usize, Vec<u32>) = rounds(&mut world, wants);
        assert!(names == 3 && parts[wants] >= 95, "{names} names, {parts:?}");
    }
    world.step(&Event::Join);
    rounds(&mut world, 9);
    assert_eq!(rounds(&mut world, 9), (1, vec![25; 4]));
}

#[test]
fn one_more_node_among_many_gets_its_part_of_idle_budgets() {
    let mut world = World::new(70);
    for _ in 0..2 {
        (0..4).for_each(|_| world.step(&Event::Round { ms: 1000, wants: 99, away: 99 }));
        let parts = world.nodes.iter().map(|node| node.lease.part("a"));
        assert!(parts.min() >= Some(LEASED / 72));
        world.step(&Event::Join);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn whatever_happens_nodes_spend_no_more_than_the_whole(
        members in 1..5u64,
        format in 5..=FORMAT,
        events in vec(event(), 1..150),
        cut in 0..150usize,
    ) {
        let mut world = World::in_format(format, members);
        let mut snapshot = None;
        for (at, event) in events.iter().enumerate() {
            if at == cut {
                snapshot = Some((world.log.len(), bytes(&world.state)));
            }
            world.step(event);
            invariant_nodes_spend_no_more_than_the_whole(&world);
            invariant_a_node_stops_before_its_grant_ends(&world);
            invariant_replicas_with_one_log_hold_equal_bytes(&world);
        }
        if let Some((len, snapshot)) = snapshot {
            let mut restored = decode_state(&snapshot).unwrap();
            for (command, since_tick_ms) in world.log.split_off(len) {
                restored.apply(command, since_tick_ms, &mut Vec::new());
            }
            prop_assert_eq!(bytes(&restored), bytes(&world.state), "snapshot and replay make the same");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]

    /// Steady demand after another one: two ticks later everybody has its fair share but for a few hundredths.
    #[test]
    fn nobody_lacks_what_is_free_after_two_ticks(
        demand in vec([0..2 * WHOLE, 0..2 * WHOLE], 2..24),
        is_skewed in any::<bool>(),
    ) {
        let mut world = World::new(demand.len() as u64);
        let weigh = |at: usize, wanted: u32| if is_skewed && at > 0 { wanted / 64 } else { wanted };
        let demand = |at: usize, phase: usize| weigh((at + phase) % demand.len(), demand[at][phase]);
        let nodes = world.nodes.len();
        for (phase, ticks) in [(0, 4), (1, 2)] {
            for _ in 0..ticks {
                for _ in 0..5 {
                    world.now += Duration::from_millis(200);
                    for at in 0..nodes {
                        world.look(at, 0, [demand(at, phase), 0]);
                        world.hear(0);
                        world.divide(false);
                    }
                }
                world.tick();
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
