//! Collects the nodes' requests for shares (leases) of cluster-wide rate limits on the leader, and computes
//! the grants that the leader proposes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    budgets::division::{self, LeaseDemand},
    raft::Replica,
    state::{Command, Grant, NodeId, State},
};

/// Maximum age of a node's rate-limit lease request. Older requests are dropped, because their node is down
/// or follows another leader.
const LEASE_REQUEST_AGE_MAX: Duration = Duration::from_secs(1);

/// Maximum number of rate limits of which a node can request a share at once: 10,000 and the wildcard.
/// Further rate limits are treated as having no traffic.
const BUDGETS_PER_REQUEST_MAX: usize = 10_001;

/// Maximum total length of the rate-limit names in one batch of lease grants, which bounds the size of the
/// log entry.
const BUDGET_NAME_BYTES_PER_ENTRY_MAX: usize = 256 << 10;

/// Each node's latest request for shares of the cluster-wide rate limits.
#[derive(Debug, Default)]
pub(crate) struct LeaseDemands {
    latest: Mutex<BTreeMap<NodeId, (Arc<LeaseDemand>, Instant)>>,
    news: Notify,
}

fn shares_by_budget_name(parts: Vec<v1::Want>) -> BTreeMap<Arc<str>, u32> {
    parts.into_iter().take(BUDGETS_PER_REQUEST_MAX).map(|want| (want.budget.into(), want.part)).collect()
}

impl LeaseDemands {
    /// Stores a node's request for rate-limit shares and wakes the leader task.
    pub(crate) fn put(&self, node: NodeId, ask: LeaseDemand) {
        self.latest.lock().insert(node, (Arc::new(ask), Instant::now()));
        self.news.notify_one();
    }

    pub(crate) fn store_peer_request(&self, request: v1::LeaseRequest) {
        let v1::LeaseRequest { node, turn, number, weight, wanted, held } = request;
        self.put(
            node,
            LeaseDemand {
                turn,
                number,
                weight,
                wanted: shares_by_budget_name(wanted),
                held: shares_by_budget_name(held),
            },
        );
    }

    pub(crate) async fn wait_for_request(&self) {
        self.news.notified().await;
    }

    /// Returns the rate-limit lease grants that the leader should propose. With `renew`, every requesting
    /// node gets a grant. Otherwise only urgent changes are granted.
    pub(crate) fn grants(&self, replica: &Replica<State>, renew: bool) -> Vec<Grant> {
        let mut latest = self.latest.lock();
        let now = Instant::now();
        latest.retain(|_, (_, asked)| now.saturating_duration_since(*asked) < LEASE_REQUEST_AGE_MAX);
        let mut asks: BTreeMap<_, _> = latest.iter().map(|(node, (ask, _))| (*node, ask.clone())).collect();
        drop(latest);
        let needed = Command::Lease(Vec::new()).format();
        // Ignore requests from removed nodes, which may still be running.
        replica.read(|state| asks.retain(|node, _| state.members().has(*node)));
        let compute_grants = |state: &State| match state.format() {
            format if format < needed => Vec::new(),
            _ => division::grants(state.budgets(), &asks, state.members().count(), renew),
        };
        let mut grants = replica.read(compute_grants);
        // Limit the size of the Raft log entry. Rate-limit changes that do not fit are left for a later
        // entry.
        let mut bytes = 0;
        for grant in &mut grants {
            grant.parts.retain(|(budget, _)| {
                bytes += budget.len();
                bytes <= BUDGET_NAME_BYTES_PER_ENTRY_MAX
            });
        }
        grants
    }
}
