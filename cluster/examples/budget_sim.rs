//! Measures how well nodes share a rate limit, by running the real lease code in simulated time.
//!
//! `cargo run --release -p gogate-cluster --example budget_sim` prints a row for each cluster size and demand
//! pattern. "used" is the admitted traffic relative to a single shared token bucket. "over" is the number of
//! requests by which the worst window exceeds rate × window + burst. For comparison, the same requests go to
//! a static equal split, and to a central counter that is called for each request.
//!
//! The simulated nodes follow `gogate_proxy::limiter` for their buckets, and `gogate_control::limits::leases` for their
//! lease requests.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_cluster::{
    LeaseDemand, LeaseTracker, grants,
    state::{Command, FORMAT, NewNode, NodeId, State, WHOLE},
};

/// The cluster-wide limit in requests per second.
const LIMIT_PER_SEC: f64 = 10_000.0;
const BURST_REQUESTS: f64 = LIMIT_PER_SEC;
const OFFERED_REQUESTS_PER_SEC: f64 = 3.0 * LIMIT_PER_SEC;
/// When the simulated traffic starts. The delay lets the nodes get their first shares of the rate limit,
/// which real nodes also wait for.
const TRAFFIC_START_SECS: f64 = 2.0;
const TRAFFIC_END_SECS: f64 = TRAFFIC_START_SECS + 60.0;
/// The interval in seconds at which moving demand shifts to other nodes.
const DEMAND_SHIFT_SECS: f64 = 5.0;
/// The round-trip time to the central rate-limit counter that serves as a baseline.
const COUNTER_ROUND_TRIP_MS: u32 = 1;

const LEASE_REQUEST_INTERVAL_MS: u64 = 200;
const LEASE_RENEWAL_INTERVAL_MS: u64 = 1000;
/// The time from proposing an entry until all nodes have applied it.
const COMMIT_LATENCY_MS: u64 = 2;

/// How requests are distributed over the nodes.
#[derive(Debug, Clone, Copy)]
enum TrafficPattern {
    /// All nodes receive the same load.
    Even,
    /// The load of the n-th node is roughly proportional to 1/n.
    Skewed,
    /// A tenth of the nodes receives all load, and that set changes every few seconds.
    Moving,
}

#[derive(Debug, Default)]
struct TokenBucket {
    rate: f64,
    burst: f64,
    tokens: f64,
    at: f64,
}

/// Counts the requests that one rate-limiting strategy admits, and how far they exceed the limit.
#[derive(Debug, Default)]
struct AdmissionMeter {
    admitted: f64,
    /// The number of requests currently admitted in excess of the rate.
    ahead: f64,
    ahead_max: f64,
    at: f64,
}

struct Node {
    lease_tracker: LeaseTracker,
    bucket: TokenBucket,
    sampled_ms: u64,
    /// The number of requests since the last demand sample.
    requests: u64,
    /// The node's last two measured request rates, as fractions of the cluster-wide rate limit.
    parts: [u32; 2],
}

struct Cluster {
    start: Instant,
    budget: Arc<str>,
    state: State,
    nodes: Vec<Node>,
    asks: BTreeMap<NodeId, LeaseDemand>,
    has_new_requests: bool,
    ticked_ms: u64,
    /// The log entry in flight, and the time at which it is applied.
    entry: Option<(Vec<Command>, u64)>,
    entries: u32,
}

/// Marsaglia's xorshift64 generator, which makes the results reproducible.
struct Rng(u64);

fn main() {
    println!(
        "| nodes | demand | leases: used | over | log entries/s | static split: used | over | central counter: used | over | calls/s | wait |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|");
    for nodes in [3, 30, 300] {
        for demand in [TrafficPattern::Even, TrafficPattern::Skewed, TrafficPattern::Moving] {
            simulate(nodes, demand);
        }
    }
}

fn simulate(count: usize, demand: TrafficPattern) {
    let mut random = Rng(0x9e37_79b9_7f4a_7c15);
    let mut cluster = Cluster::new(count);
    let mut fixed: Vec<TokenBucket> = (0..count)
        .map(|_| TokenBucket::new_full(LIMIT_PER_SEC / count as f64, BURST_REQUESTS / count as f64))
        .collect();
    let mut central = TokenBucket::new_full(LIMIT_PER_SEC, BURST_REQUESTS);
    let mut meters = [(); 3].map(|()| AdmissionMeter::default());
    let (mut at, mut now_ms) = (TRAFFIC_START_SECS, 0);
    while at < TRAFFIC_END_SECS {
        while now_ms as f64 <= at * 1000.0 {
            cluster.advance_one_ms(now_ms);
            now_ms += 1;
        }
        let node = demand.pick_node(count, at, random.next_fraction());
        let admitted = [
            cluster.nodes[node].try_take_token(at),
            fixed[node].try_take_token(at),
            central.try_take_token(at),
        ];
        for (meter, admitted) in meters.iter_mut().zip(admitted) {
            meter.record_request(at, admitted);
        }
        at -= (1.0 - random.next_fraction()).ln() / OFFERED_REQUESTS_PER_SEC;
    }
    let [leases, fixed, central] = meters.map(|meter| {
        (
            format!(
                "{:.1} %",
                100.0 * meter.admitted
                    / (LIMIT_PER_SEC * (TRAFFIC_END_SECS - TRAFFIC_START_SECS) + BURST_REQUESTS)
            ),
            meter.max_requests_over_limit(),
        )
    });
    let entries = f64::from(cluster.entries) / TRAFFIC_END_SECS;
    println!(
        "| {count} | {demand:?} | {} | {} | {entries:.1} | {} | {} | {} | {} | {OFFERED_REQUESTS_PER_SEC} | {COUNTER_ROUND_TRIP_MS} ms |",
        leases.0, leases.1, fixed.0, fixed.1, central.0, central.1
    );
}

impl TrafficPattern {
    fn pick_node(self, nodes: usize, at: f64, random: f64) -> usize {
        let count = nodes as f64;
        match self {
            Self::Even => (count * random) as usize,
            Self::Skewed => (count + 1.0).powf(random) as usize - 1,
            Self::Moving => {
                let hot = (count / 10.0).ceil();
                ((at / DEMAND_SHIFT_SECS).floor() * hot + hot * random) as usize % nodes
            }
        }
    }
}

impl Rng {
    /// Returns a random number in `[0, 1)`.
    fn next_fraction(&mut self) -> f64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }
}

impl TokenBucket {
    fn new_full(rate: f64, burst: f64) -> Self {
        Self { rate, burst, tokens: burst, at: TRAFFIC_START_SECS }
    }

    fn refill(&mut self, at: f64) {
        self.tokens = (self.tokens + (at - self.at) * self.rate).min(self.burst);
        self.at = at;
    }

    fn try_take_token(&mut self, at: f64) -> bool {
        self.refill(at);
        let is_enough = self.tokens >= 1.0;
        self.tokens -= f64::from(u8::from(is_enough));
        is_enough
    }
}

impl AdmissionMeter {
    fn record_request(&mut self, at: f64, admitted: bool) {
        if admitted {
            self.ahead = (self.ahead - (at - self.at) * LIMIT_PER_SEC).max(0.0) + 1.0;
            self.ahead_max = self.ahead_max.max(self.ahead);
            self.at = at;
            self.admitted += 1.0;
        }
    }

    fn max_requests_over_limit(&self) -> f64 {
        (self.ahead_max - BURST_REQUESTS).max(0.0).floor()
    }
}

impl Node {
    fn try_take_token(&mut self, at: f64) -> bool {
        self.requests += 1;
        self.bucket.try_take_token(at)
    }

    /// Sets the node's token bucket to its leased share of the rate limit, and returns a request for slightly
    /// more than its recent traffic.
    fn refresh_lease(&mut self, now_ms: u64, now: Instant, state: &State, budget: &Arc<str>) -> LeaseDemand {
        let lease = self.lease_tracker.held(state);
        let part = |part: u32| f64::from(part) / f64::from(WHOLE);
        let leased = lease.part(budget);
        let shared = (BURST_REQUESTS - f64::from(lease.places)).max(0.0);
        self.bucket.refill(now_ms as f64 / 1000.0);
        self.bucket.rate = LIMIT_PER_SEC * part(leased + lease.floor);
        self.bucket.burst = 1.0 + shared * part(leased);
        let passed_ms = now_ms - self.sampled_ms;
        if passed_ms >= LEASE_REQUEST_INTERVAL_MS / 4 {
            let rate = self.requests as f64 * 1000.0 / passed_ms as f64;
            self.parts = [(rate / LIMIT_PER_SEC * f64::from(WHOLE)) as u32, self.parts[0]];
            (self.requests, self.sampled_ms) = (0, now_ms);
        }
        let wanted = self.parts[0].max(self.parts[1]);
        self.lease_tracker.ask([(budget.clone(), wanted.saturating_add(wanted / 8))].into(), 1, now)
    }
}

impl Cluster {
    fn new(count: usize) -> Self {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
        let node = |at: usize| {
            let id = at as NodeId + 1;
            let admitted = NewNode { name: format!("n{id}"), incarnation: id, id: Some(id) };
            state.apply(Command::AdmitNode(admitted), 0, &mut Vec::new());
            // Stagger the nodes, so that they do not all request their rate-limit shares at the same time.
            let sampled_ms = at as u64 * LEASE_REQUEST_INTERVAL_MS / count as u64;
            let (lease_tracker, bucket) = (LeaseTracker::new(id, 0), TokenBucket::default());
            Node { lease_tracker, bucket, sampled_ms, requests: 0, parts: [0; 2] }
        };
        let nodes = (0..count).map(node).collect();
        Self {
            start: tokio::time::Instant::now().into_std(),
            budget: "all".into(),
            state,
            nodes,
            asks: BTreeMap::new(),
            has_new_requests: false,
            ticked_ms: 0,
            entry: None,
            entries: 0,
        }
    }

    /// Advances the simulated cluster by one millisecond.
    fn advance_one_ms(&mut self, now_ms: u64) {
        if let Some((commands, _)) = self.entry.take_if(|(_, applied_ms)| *applied_ms <= now_ms) {
            for command in commands {
                let granted = match &command {
                    Command::Lease(grants) => grants.iter().map(|grant| grant.node).collect(),
                    _ => Vec::new(),
                };
                self.state.apply(command, 0, &mut Vec::new());
                granted.into_iter().for_each(|node| self.refresh_lease(node, now_ms));
            }
        }
        for at in 0..self.nodes.len() {
            if now_ms >= self.nodes[at].sampled_ms + LEASE_REQUEST_INTERVAL_MS {
                self.refresh_lease(at as NodeId + 1, now_ms);
            }
        }
        if self.entry.is_none() {
            self.run_leader(now_ms);
        }
    }

    fn refresh_lease(&mut self, node: NodeId, now_ms: u64) {
        let now = self.start + Duration::from_millis(now_ms);
        let ask = self.nodes[node as usize - 1].refresh_lease(now_ms, now, &self.state, &self.budget);
        self.asks.insert(node, ask);
        self.has_new_requests = true;
    }

    /// Simulates the leader, which proposes a clock update once a second and new rate-limit shares when they
    /// are needed.
    fn run_leader(&mut self, now_ms: u64) {
        let elapsed_ms = now_ms - self.ticked_ms;
        let is_tick = elapsed_ms >= LEASE_RENEWAL_INTERVAL_MS;
        let mut commands = Vec::new();
        if is_tick {
            commands.push(Command::Tick { elapsed_ms, heartbeats: Vec::new() });
            self.ticked_ms = now_ms;
        }
        if std::mem::take(&mut self.has_new_requests) || is_tick {
            let grants = grants(self.state.budgets(), &self.asks, self.nodes.len(), is_tick);
            commands.extend((!grants.is_empty()).then_some(Command::Lease(grants)));
        }
        if !commands.is_empty() {
            self.entries += 1;
            self.entry = Some((commands, now_ms + COMMIT_LATENCY_MS));
        }
    }
}
