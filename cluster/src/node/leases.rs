//! A node's side of the leases that divide cluster-wide rate limits (budgets).
//!
//! [`Leases`] sends the node's demand to the leader, and reads the granted shares from the local replica. A
//! request has no direct response, because grants arrive through the log. [`LeaseTracker`] is the
//! bookkeeping, which needs no network.
//!
//! - A node measures a lease from before it sent the request, so the lease expires on the node before it
//!   expires in the replicated state.
//! - A node must enforce its latest grant ([`LeaseTracker::held`]) before it sends another request. That request
//!   acknowledges the grant, and any released share can then go to other nodes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use gogate_proto::v1;
use tokio::sync::watch;

use crate::{
    budgets::division::LeaseDemand,
    bugs,
    consensus::{election::VotingSuspension, group::Leader},
    node::Node,
    platform,
    state::{ANY_BUDGET, LEASE, NodeId, State, WILDCARD_LEASE_SINCE_FORMAT, floor, places},
};

/// Maximum number of outstanding rate-limit lease requests that are tracked. A lease for an older request
/// would already have expired.
const PENDING_LEASE_REQUESTS_MAX: usize = 256;

/// Timeout for sending a rate-limit lease request. It is short, because the next request follows soon.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(150);

/// A node's current shares of all cluster-wide rate limits, which the leader grants for a limited time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lease {
    /// The node's share of each rate limit, by name. The field `any` holds its share of every unlisted rate
    /// limit.
    parts: BTreeMap<Arc<str>, u32>,
    any: u32,
    /// Whether requests to the leader must also list unused rate limits. This is true for old data formats,
    /// which grant no default share of unlisted rate limits.
    pub needs_all_names: bool,
    /// The time at which the granted rate-limit shares expire, or `None` if this process was granted none.
    pub until: Option<Instant>,
    /// The guaranteed share of each rate limit, which the node may use even without a grant from the leader.
    pub floor: u32,
    /// The number of nodes for which a guaranteed minimum share of each rate limit is reserved.
    pub places: u32,
}

/// A handle for requesting and reading this node's shares of cluster-wide rate limits.
pub struct Leases {
    node: watch::Receiver<Arc<Node>>,
    tracker: LeaseTracker,
    /// The earliest time at which this node may request rate-limit shares from the leader.
    requests_from: Instant,
}

/// Tracks a node's requests for rate-limit shares, and matches them with the leader's grants in the
/// replicated state.
#[derive(Debug, Clone)]
pub struct LeaseTracker {
    node: NodeId,
    /// The number of rate-limit lease grants that this node has seen.
    turn: u64,
    supports_wildcard: bool,
    /// The sequence number of the latest request.
    last: u64,
    /// The sequence numbers and send times of the recent requests.
    sent: VecDeque<(u64, Instant)>,
}

impl Lease {
    /// Returns the granted share of the rate limit `budget`, where [`WHOLE`](crate::state::WHOLE) is 100 %.
    /// The node's guaranteed minimum (`floor`) is not included.
    #[must_use]
    pub fn part(&self, budget: &str) -> u32 {
        self.parts.get(budget).copied().unwrap_or(self.any)
    }
}

impl Leases {
    pub(crate) fn new(node: watch::Receiver<Arc<Node>>) -> Self {
        let id = node.borrow().id;
        let tracker = LeaseTracker::new(id, u64::from(platform::random::<u32>()) << 16);
        Self { node, tracker, requests_from: now() }
    }

    /// Returns this node's current rate-limit shares. The caller must apply them to its limiters before
    /// requesting new shares.
    pub fn held(&mut self) -> Lease {
        let node = self.node.borrow().clone();
        node.replica.read(|state| self.tracker.held(state))
    }

    /// Returns the number of nodes among which `on_partition: share` divides a rate limit.
    #[must_use]
    pub fn node_count(&self) -> u32 {
        let members = self.node.borrow().replica.read(|state| state.members().count());
        u32::try_from(members).unwrap_or(u32::MAX).max(1)
    }

    /// Requests shares of the cluster-wide rate limits from the leader, with a short timeout. The grant
    /// arrives through the replicated state.
    ///
    /// `wanted` is this node's demand for each rate limit, and `held` is the share that it still uses beyond
    /// its current grant.
    pub async fn ask(&mut self, wanted: BTreeMap<Arc<str>, u32>, held: BTreeMap<Arc<str>, u32>, weight: u32) {
        self.boxed_ask(wanted, held, weight).await;
    }

    fn boxed_ask(
        &mut self,
        wanted: BTreeMap<Arc<str>, u32>,
        held: BTreeMap<Arc<str>, u32>,
        weight: u32,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let node = self.node.borrow().clone();
            // Postpone rate-limit requests for one lease duration while this node's address change is
            // unconfirmed. The node may be a clone of a running member, and its request would release the share
            // that the original still uses.
            if node.election.voting_suspension() == Some(VotingSuspension::UnconfirmedMove) {
                self.requests_from = now() + LEASE;
            }
            if now() < self.requests_from {
                return;
            }
            let ask = LeaseDemand { held, ..self.tracker.ask(wanted, weight, now()) };
            let link = match node.group.leader() {
                Leader::Here { .. } => return node.asks.put(node.id, ask),
                Leader::There(link) => link,
                Leader::Unknown => return,
            };
            let LeaseDemand { turn, number, weight, wanted, held } = ask;
            let (wanted, held) = (shares_to_messages(wanted), shares_to_messages(held));
            let request = v1::LeaseRequest { node: node.id, turn, number, weight, wanted, held };
            let mut client = link.client();
            let timeout = REQUEST_TIMEOUT + node.group.latency().round_trip_to(link.peer_id());
            let call = client.lease(link.request(request, Some(timeout)));
            if let Ok(Err(status)) = tokio::time::timeout(timeout, call).await {
                tracing::debug!(leader = link.peer_id(), %status, "cannot send the rate-limit lease request to the leader; retrying");
            }
        })
    }

    /// Waits until the leader has granted new rate-limit shares since the last call of [`Self::held`].
    /// Dropping the future cancels the wait.
    pub async fn changed(&self) {
        let mut next = self.node.clone();
        let node = next.borrow_and_update().clone();
        let mut applied = node.replica.applied();
        let turn = || node.replica.read(|state| state.budgets().turn(node.id));
        tokio::select! {
            waited = applied.wait_for(|_| turn() != self.tracker.turn) => if waited.is_ok() { return },
            Ok(()) = next.changed() => return,
        }
        // Wait forever, because the node is stopping and its rate-limit shares will not change again.
        std::future::pending::<()>().await;
    }
}

/// Returns tokio's current time as a `std::time::Instant`, the type that the rate limiters use for deadlines.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

fn shares_to_messages(parts: BTreeMap<Arc<str>, u32>) -> Vec<v1::Want> {
    parts.into_iter().map(|(budget, part)| v1::Want { budget: budget.to_string(), part }).collect()
}

impl LeaseTracker {
    /// Creates the tracker for `node`. The initial sequence number `first` should be random, so that a
    /// restarted process does not mistake its predecessor's grant for its own.
    #[must_use]
    pub fn new(node: NodeId, first: u64) -> Self {
        Self { node, turn: 0, supports_wildcard: false, last: first, sent: VecDeque::new() }
    }

    /// Returns the node's current rate-limit shares according to `state`. The caller must apply them to its
    /// limiters before creating the next request.
    pub fn held(&mut self, state: &State) -> Lease {
        let (mut holding, spenders) = (state.budgets().holding(self.node), state.spenders(self.node));
        (self.turn, self.supports_wildcard) = (holding.turn, state.format() >= WILDCARD_LEASE_SINCE_FORMAT);
        // Find the request that the leader's grant answers, because the rate-limit lease is measured from its
        // send time. A grant from before a restart matches no request, and is not valid.
        let answered = self.sent.iter().position(|(number, _)| *number == holding.ask);
        let until = answered.map(|index| {
            self.sent.drain(..index);
            let from = if bugs::is_enabled("lease-from-answer") { now() } else { self.sent[0].1 };
            from + LEASE
        });
        let (any, needs_all_names) = (holding.parts.remove(ANY_BUDGET).unwrap_or(0), !self.supports_wildcard);
        Lease {
            parts: holding.parts,
            any,
            needs_all_names,
            until,
            floor: floor(spenders) * if bugs::is_enabled("floors-for-each") { places(spenders) } else { 1 },
            places: places(spenders),
        }
    }

    /// Creates the next request for rate-limit shares, and records `now` as its send time.
    pub fn ask(&mut self, mut wanted: BTreeMap<Arc<str>, u32>, weight: u32, now: Instant) -> LeaseDemand {
        if self.supports_wildcard {
            wanted.insert(ANY_BUDGET.into(), 0);
        }
        self.last += 1;
        if self.sent.len() >= PENDING_LEASE_REQUESTS_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.last, now));
        LeaseDemand { turn: self.turn, number: self.last, weight, wanted, ..LeaseDemand::default() }
    }
}
