//! Leases of cluster-wide budgets, from a node's question to what it may spend.
//!
//! Job: [`Leases`] is a node's own end: it tells the leader what the node has use for, and reads from the node's own
//! replica what it has; [`Questions`] is the part of it that needs no network. A question has no response of its own: the
//! reply is in the log, or there is none. Neighbours: `asks` has the leader's end, `state::budget` grants.
//!
//! Invariants:
//! - A lease is counted from before its question left, so it ends here before it ends in the state.
//! - Whoever asks has put into force what it was told last ([`Questions::held`]): its question says so, and the state
//!   gives the difference to others then.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_proto::v1;
use tokio::sync::watch;

use crate::{
    budgets::division::Ask,
    bugs,
    consensus::{election::Suspension, group::Leader},
    node::Node,
    platform,
    state::{ANY_BUDGET, ANY_BUDGET_SINCE, LEASE, NodeId, State, floor, places},
};

/// Questions whose response may yet come; a lease is over before there are more.
const ASKED_MAX: usize = 256;

/// How long a question may take to the leader. The next one follows soon.
const ASK_TIMEOUT: Duration = Duration::from_millis(150);

/// What a node may spend of every budget.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lease {
    /// Of the budgets that it has by name, and of any other.
    parts: BTreeMap<Arc<str>, u32>,
    any: u32,
    /// Whether a question has to name idle budgets, too: the cluster's format has no lease of all of them at once.
    pub needs_all_names: bool,
    /// When the parts end; none: they have, or there were none yet.
    pub until: Option<Instant>,
    /// The part that is the node's own whatever happens.
    pub floor: u32,
    /// How many floors there may be.
    pub places: u32,
}

/// This node's leases.
pub struct Leases {
    node: watch::Receiver<Arc<Node>>,
    questions: Questions,
    /// No lease is requested before this time.
    requests_from: Instant,
}

/// What a node has asked, and what it may spend by what came of it.
#[derive(Debug, Clone)]
pub struct Questions {
    node: NodeId,
    /// How many grants it has seen.
    turn: u64,
    takes_any: bool,
    /// The number of the last question.
    last: u64,
    /// Its questions, and when it asked them.
    asked: VecDeque<(u64, Instant)>,
}

// === impl Lease ===

impl Lease {
    /// Its part of [`WHOLE`](crate::state::WHOLE), beside the floor.
    #[must_use]
    pub fn part(&self, budget: &str) -> u32 {
        self.parts.get(budget).copied().unwrap_or(self.any)
    }
}

// === impl Leases ===

impl Leases {
    pub(crate) fn new(node: watch::Receiver<Arc<Node>>) -> Self {
        let id = node.borrow().id;
        let questions = Questions::new(id, u64::from(platform::random::<u32>()) << 16);
        Self { node, questions, requests_from: now() }
    }

    /// What this node may spend now. The caller puts it into force before it asks again.
    pub fn held(&mut self) -> Lease {
        let node = self.node.borrow().clone();
        node.replica.read(|state| self.questions.held(state))
    }

    /// Tells the leader of what this node has use for, by budget as parts of the whole, and what it holds beyond its
    /// leases. Takes no longer than a moment; what comes of it shows in the state.
    pub async fn ask(&mut self, wanted: BTreeMap<Arc<str>, u32>, held: BTreeMap<Arc<str>, u32>, weight: u32) {
        let node = self.node.borrow().clone();
        // A node at a new address may be a clone. Its request would declare the original's lease ended, so it waits for that end.
        if node.election.suspension() == Some(Suspension::UnconfirmedMove) {
            self.requests_from = now() + LEASE;
        }
        if now() < self.requests_from {
            return;
        }
        let ask = Ask { held, ..self.questions.ask(wanted, weight, now()) };
        let link = match node.group.leader() {
            Leader::Here { .. } => return node.asks.put(node.id, ask),
            Leader::There(link) => link,
            Leader::Unknown => return,
        };
        let Ask { turn, number, weight, wanted, held } = ask;
        let (wanted, held) = (messages(wanted), messages(held));
        let request = v1::LeaseRequest { node: node.id, turn, number, weight, wanted, held };
        let mut client = link.client();
        let timeout = ASK_TIMEOUT + node.group.latency().round_trip_to(link.id());
        let call = client.lease(link.request(request, Some(timeout)));
        if let Ok(Err(status)) = tokio::time::timeout(timeout, call).await {
            tracing::debug!(leader = link.id(), %status, "the leader did not receive this node's request for leases");
        }
    }

    /// Returns once the state has other leases for this node than [`Self::held`] said. Cancelled by dropping it.
    pub async fn changed(&self) {
        let mut next = self.node.clone();
        let node = next.borrow_and_update().clone();
        let mut applied = node.replica.applied();
        let turn = || node.replica.read(|state| state.budgets().turn(node.id));
        tokio::select! {
            waited = applied.wait_for(|_| turn() != self.questions.turn) => if waited.is_ok() { return },
            Ok(()) = next.changed() => return,
        }
        // The node is stopping: nothing changes any more.
        std::future::pending::<()>().await;
    }
}

/// Returns the runtime's time as the standard type, in which the limiters keep their deadlines.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

fn messages(parts: BTreeMap<Arc<str>, u32>) -> Vec<v1::Want> {
    parts.into_iter().map(|(budget, part)| v1::Want { budget: budget.to_string(), part }).collect()
}

// === impl Questions ===

impl Questions {
    /// `first`: by chance, so that a process does not take for its own what the one before had asked for.
    #[must_use]
    pub fn new(node: NodeId, first: u64) -> Self {
        Self { node, turn: 0, takes_any: false, last: first, asked: VecDeque::new() }
    }

    /// What the node may spend by its replica of the state. It puts that into force before it asks again.
    pub fn held(&mut self, state: &State) -> Lease {
        let (mut holding, spenders) = (state.budgets().holding(self.node), state.spenders(self.node));
        (self.turn, self.takes_any) = (holding.turn, state.format() >= ANY_BUDGET_SINCE);
        // What the process before this one asked is not among them.
        let answered = self.asked.iter().position(|(number, _)| *number == holding.ask);
        let until = answered.map(|place| {
            self.asked.drain(..place);
            let from = if bugs::is("lease-from-answer") { now() } else { self.asked[0].1 };
            from + LEASE
        });
        let (any, needs_all_names) = (holding.parts.remove(ANY_BUDGET).unwrap_or(0), !self.takes_any);
        Lease {
            parts: holding.parts,
            any,
            needs_all_names,
            until,
            floor: floor(spenders),
            places: places(spenders),
        }
    }

    /// The next question.
    pub fn ask(&mut self, mut wanted: BTreeMap<Arc<str>, u32>, weight: u32, now: Instant) -> Ask {
        if self.takes_any {
            wanted.insert(ANY_BUDGET.into(), 0);
        }
        self.last += 1;
        if self.asked.len() >= ASKED_MAX {
            self.asked.pop_front();
        }
        self.asked.push_back((self.last, now));
        Ask { turn: self.turn, number: self.last, weight, wanted, ..Ask::default() }
    }
}
