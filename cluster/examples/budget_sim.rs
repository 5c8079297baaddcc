//! How well nodes share a budget: the real state, division and questions in simulated time.
//!
//! `cargo run --release -p gogate-cluster --example budget_sim` prints a row for each number of nodes and way of demand:
//! how much is admitted of what one bucket for all would admit ("used"), and by how many requests the worst window
//! exceeds rate × window + burst ("over"). Beside it a static split, where each node has its equal part for ever, and a
//! central counter that is asked over the network for each request. The same requests come to all three.
//!
//! A node's bucket follows the rules of `src/proxy/limiter.rs`, and what it asks for those of `src/control/leases.rs`.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_cluster::{
    Ask, Questions, grants,
    state::{Command, FORMAT, NewNode, NodeId, State, WHOLE},
};

/// Requests a second, and at once, for all nodes together.
const RATE: f64 = 10_000.0;
const BURST: f64 = RATE;
/// Requests that come in a second.
const DEMAND: f64 = 3.0 * RATE;
/// The first leases are there by then, as they are when a document comes into force.
const BEGIN: f64 = 2.0;
const END: f64 = BEGIN + 60.0;
/// After so long the demand moves to other nodes.
const MOVES: f64 = 5.0;
/// To the central counter and back.
const HOP_MS: u32 = 1;

/// Between two questions of a node, and two ticks of the leader.
const ASK_MS: u64 = 200;
const TICK_MS: u64 = 1000;
/// From a proposal to its entry on all nodes.
const ENTRY_MS: u64 = 2;

/// Where requests come.
#[derive(Debug, Clone, Copy)]
enum Demand {
    /// To all nodes alike.
    Even,
    /// To the second node half as often as to the first, to the third a third as often, and so on.
    Skewed,
    /// To one node in ten, and to others every few seconds.
    Moving,
}

/// A token bucket.
#[derive(Debug, Default)]
struct Bucket {
    rate: f64,
    burst: f64,
    tokens: f64,
    at: f64,
}

/// What one way to share admits.
#[derive(Debug, Default)]
struct Meter {
    admitted: f64,
    /// How much was admitted beyond the rate: now, and at most.
    ahead: f64,
    ahead_max: f64,
    at: f64,
}

struct Node {
    questions: Questions,
    bucket: Bucket,
    looked_ms: u64,
    /// Requests since it looked.
    requests: u64,
    /// What came in the last two looks, as parts of the whole.
    parts: [u32; 2],
}

/// The nodes and their leader.
struct Cluster {
    start: Instant,
    budget: Arc<str>,
    state: State,
    nodes: Vec<Node>,
    asks: BTreeMap<NodeId, Ask>,
    is_news: bool,
    ticked_ms: u64,
    /// The entry that is on its way, and when it is there.
    entry: Option<(Vec<Command>, u64)>,
    entries: u32,
}

/// Marsaglia's xorshift64: the same table every time.
struct Chance(u64);

fn main() {
    println!(
        "| nodes | demand | leases: used | over | log entries/s | static split: used | over | central counter: used | over | calls/s | wait |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|");
    for nodes in [3, 30, 300] {
        for demand in [Demand::Even, Demand::Skewed, Demand::Moving] {
            simulate(nodes, demand);
        }
    }
}

fn simulate(count: usize, demand: Demand) {
    let mut chance = Chance(0x9e37_79b9_7f4a_7c15);
    let mut cluster = Cluster::new(count);
    let mut fixed: Vec<Bucket> =
        (0..count).map(|_| Bucket::full(RATE / count as f64, BURST / count as f64)).collect();
    let mut central = Bucket::full(RATE, BURST);
    let mut meters = [(); 3].map(|()| Meter::default());
    let (mut at, mut now_ms) = (BEGIN, 0);
    while at < END {
        while now_ms as f64 <= at * 1000.0 {
            cluster.step(now_ms);
            now_ms += 1;
        }
        let node = demand.node(count, at, chance.next());
        let admitted = [cluster.nodes[node].spend(at), fixed[node].spend(at), central.spend(at)];
        for (meter, admitted) in meters.iter_mut().zip(admitted) {
            meter.count(at, admitted);
        }
        at -= (1.0 - chance.next()).ln() / DEMAND;
    }
    let [leases, fixed, central] = meters.map(|meter| {
        (format!("{:.1} %", 100.0 * meter.admitted / (RATE * (END - BEGIN) + BURST)), meter.over())
    });
    let entries = f64::from(cluster.entries) / END;
    println!(
        "| {count} | {demand:?} | {} | {} | {entries:.1} | {} | {} | {} | {} | {DEMAND} | {HOP_MS} ms |",
        leases.0, leases.1, fixed.0, fixed.1, central.0, central.1
    );
}

// === impl Demand, Chance ===

impl Demand {
    /// The node that a request comes to.
    fn node(self, nodes: usize, at: f64, chance: f64) -> usize {
        let count = nodes as f64;
        match self {
            Self::Even => (count * chance) as usize,
            Self::Skewed => (count + 1.0).powf(chance) as usize - 1,
            Self::Moving => {
                let hot = (count / 10.0).ceil();
                ((at / MOVES).floor() * hot + hot * chance) as usize % nodes
            }
        }
    }
}

impl Chance {
    /// From 0 to 1, without 1.
    fn next(&mut self) -> f64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }
}

// === impl Bucket, Meter ===

impl Bucket {
    fn full(rate: f64, burst: f64) -> Self {
        Self { rate, burst, tokens: burst, at: BEGIN }
    }

    fn fill(&mut self, at: f64) {
        self.tokens = (self.tokens + (at - self.at) * self.rate).min(self.burst);
        self.at = at;
    }

    fn spend(&mut self, at: f64) -> bool {
        self.fill(at);
        let is_enough = self.tokens >= 1.0;
        self.tokens -= f64::from(u8::from(is_enough));
        is_enough
    }
}

impl Meter {
    fn count(&mut self, at: f64, admitted: bool) {
        if admitted {
            self.ahead = (self.ahead - (at - self.at) * RATE).max(0.0) + 1.0;
            self.ahead_max = self.ahead_max.max(self.ahead);
            self.at = at;
            self.admitted += 1.0;
        }
    }

    fn over(&self) -> f64 {
        (self.ahead_max - BURST).max(0.0).floor()
    }
}

// === impl Node ===

impl Node {
    fn spend(&mut self, at: f64) -> bool {
        self.requests += 1;
        self.bucket.spend(at)
    }

    /// Puts its share into force, and asks for a little more than what came lately.
    fn look(&mut self, now_ms: u64, now: Instant, state: &State, budget: &Arc<str>) -> Ask {
        let lease = self.questions.held(state);
        let part = |part: u32| f64::from(part) / f64::from(WHOLE);
        let leased = lease.part(budget);
        let shared = (BURST - f64::from(lease.places)).max(0.0);
        self.bucket.fill(now_ms as f64 / 1000.0);
        self.bucket.rate = RATE * part(leased + lease.floor);
        self.bucket.burst = 1.0 + shared * part(leased);
        let passed_ms = now_ms - self.looked_ms;
        if passed_ms >= ASK_MS / 4 {
            let rate = self.requests as f64 * 1000.0 / passed_ms as f64;
            self.parts = [(rate / RATE * f64::from(WHOLE)) as u32, self.parts[0]];
            (self.requests, self.looked_ms) = (0, now_ms);
        }
        let wanted = self.parts[0].max(self.parts[1]);
        self.questions.ask([(budget.clone(), wanted.saturating_add(wanted / 8))].into(), 1, now)
    }
}

// === impl Cluster ===

impl Cluster {
    fn new(count: usize) -> Self {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
        let node = |at: usize| {
            let id = at as NodeId + 1;
            let admitted = NewNode { name: format!("n{id}"), incarnation: id, id: Some(id) };
            state.apply(Command::AdmitNode(admitted), 0, &mut Vec::new());
            // They do not ask all at once.
            let looked_ms = at as u64 * ASK_MS / count as u64;
            let (questions, bucket) = (Questions::new(id, 0), Bucket::default());
            Node { questions, bucket, looked_ms, requests: 0, parts: [0; 2] }
        };
        let nodes = (0..count).map(node).collect();
        Self {
            start: tokio::time::Instant::now().into_std(),
            budget: "all".into(),
            state,
            nodes,
            asks: BTreeMap::new(),
            is_news: false,
            ticked_ms: 0,
            entry: None,
            entries: 0,
        }
    }

    /// One millisecond of all but the requests.
    fn step(&mut self, now_ms: u64) {
        if let Some((commands, _)) = self.entry.take_if(|(_, there_ms)| *there_ms <= now_ms) {
            for command in commands {
                let granted = match &command {
                    Command::Lease(grants) => grants.iter().map(|grant| grant.node).collect(),
                    _ => Vec::new(),
                };
                self.state.apply(command, 0, &mut Vec::new());
                granted.into_iter().for_each(|node| self.look(node, now_ms));
            }
        }
        for at in 0..self.nodes.len() {
            if now_ms >= self.nodes[at].looked_ms + ASK_MS {
                self.look(at as NodeId + 1, now_ms);
            }
        }
        if self.entry.is_none() {
            self.lead(now_ms);
        }
    }

    fn look(&mut self, node: NodeId, now_ms: u64) {
        let now = self.start + Duration::from_millis(now_ms);
        let ask = self.nodes[node as usize - 1].look(now_ms, now, &self.state, &self.budget);
        self.asks.insert(node, ask);
        self.is_news = true;
    }

    /// What the leader proposes.
    fn lead(&mut self, now_ms: u64) {
        let elapsed_ms = now_ms - self.ticked_ms;
        let is_tick = elapsed_ms >= TICK_MS;
        let mut commands = Vec::new();
        if is_tick {
            commands.push(Command::Tick { elapsed_ms, heartbeats: Vec::new() });
            self.ticked_ms = now_ms;
        }
        if std::mem::take(&mut self.is_news) || is_tick {
            let grants = grants(self.state.budgets(), &self.asks, self.nodes.len(), is_tick);
            commands.extend((!grants.is_empty()).then_some(Command::Lease(grants)));
        }
        if !commands.is_empty() {
            self.entries += 1;
            self.entry = Some((commands, now_ms + ENTRY_MS));
        }
    }
}
