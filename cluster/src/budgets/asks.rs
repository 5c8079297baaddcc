//! What the nodes ask the leader for, of cluster-wide budgets.
//!
//! Job: [`Asks`] gathers the questions, and makes grants of them for the log. Neighbours: `leases` asks, `division`
//! divides, `leader` proposes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    budgets::division::{self, Ask},
    raft::Replica,
    state::{Command, Grant, NodeId, State},
};

/// A question that is older is not asked any more: its node is gone, or asks somebody else.
const ASK_AGE_MAX: Duration = Duration::from_secs(1);

/// Names in one question: 10,000 budgets and `ANY_BUDGET`. Further ones count as idle.
const BUDGETS_MAX: usize = 10_001;

/// Names of the budgets whose leases change in one entry.
const GRANT_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Asks {
    latest: Mutex<BTreeMap<NodeId, (Arc<Ask>, Instant)>>,
    news: Notify,
}

fn of_messages(parts: Vec<v1::Want>) -> BTreeMap<Arc<str>, u32> {
    parts.into_iter().take(BUDGETS_MAX).map(|want| (want.budget.into(), want.part)).collect()
}

// === impl Asks ===

impl Asks {
    /// What this node asks for, or another one.
    pub(crate) fn put(&self, node: NodeId, ask: Ask) {
        self.latest.lock().insert(node, (Arc::new(ask), Instant::now()));
        self.news.notify_one();
    }

    /// What another node asks for.
    pub(crate) fn take(&self, request: v1::LeaseRequest) {
        let v1::LeaseRequest { node, turn, number, weight, wanted, held } = request;
        self.put(node, Ask { turn, number, weight, wanted: of_messages(wanted), held: of_messages(held) });
    }

    /// Resolves when somebody asked.
    pub(crate) async fn news(&self) {
        self.news.notified().await;
    }

    /// The leases to be proposed: all that were requested, or those that somebody lacks now.
    pub(crate) fn grants(&self, replica: &Replica, renew: bool) -> Vec<Grant> {
        let mut latest = self.latest.lock();
        let now = Instant::now();
        latest.retain(|_, (_, asked)| now.saturating_duration_since(*asked) < ASK_AGE_MAX);
        let mut asks: BTreeMap<_, _> = latest.iter().map(|(node, (ask, _))| (*node, ask.clone())).collect();
        drop(latest);
        let needed = Command::Lease(Vec::new()).format();
        // One that was removed may still run, and ask.
        replica.read(|state| asks.retain(|node, _| state.members().has(*node)));
        let look = |state: &State| match state.format() {
            format if format < needed => Vec::new(),
            _ => division::grants(state.budgets(), &asks, state.members().count(), renew),
        };
        let mut grants = replica.read(look);
        // What does not fit stays as it is until the next time.
        let mut bytes = 0;
        for grant in &mut grants {
            grant.parts.retain(|(budget, _)| {
                bytes += budget.len();
                bytes <= GRANT_BYTES_MAX
            });
        }
        grants
    }
}
