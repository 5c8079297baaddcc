//! Cluster-wide budgets that are not divided, but counted by one node each.
//!
//! Job: of budgets that every client has for itself, [`share_keys`] tells other nodes what was spent; for those too small to
//! be divided, [`ask_owners`] asks the node that has them. Invariant: only requests of small budgets wait, and for a bounded
//! time. Neighbours: `leases` has the budgets that are divided, `proxy::limiter` spends.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use gogate_cluster::Cluster;
use tokio::sync::{mpsc, watch};

use crate::proxy::{OwnerQuestion, Proxy};

/// Between two reports of what keys spent.
const KEYS_PERIOD: Duration = Duration::from_millis(100);

/// Requests that wait to be admitted by other nodes; one more is refused, or as the budget's `on_partition` says.
pub const OWNER_QUEUE: usize = 4096;

/// Tells the other nodes what keys spent here, and learns what they spent there. Ends with `in_use`, which tells whether
/// this node has any cluster-wide budget.
pub async fn share_keys(cluster: Cluster, proxy: Arc<Proxy>, mut in_use: watch::Receiver<bool>) {
    let counting = proxy.clone();
    cluster.count_with(move |name, spent| {
        let table = counting.table();
        let Some(budget) = table.cluster_budgets().get(name) else { return Vec::new() };
        let now = Instant::now();
        spent.iter().map(|(key, requests)| budget.count(*key, *requests, now)).collect()
    });
    while in_use.wait_for(|in_use| *in_use).await.is_ok() {
        tokio::time::sleep(KEYS_PERIOD).await;
        let budgets = proxy.table().cluster_budgets().clone();
        for budget in budgets.by_key() {
            let spent = budget.take_recent();
            if spent.is_empty() {
                continue;
            }
            let now = Instant::now();
            for (key, used) in cluster.tell_spent(&budget.name, spent).await {
                budget.learn(key, used, now);
            }
        }
    }
}

/// Has requests of small budgets admitted by the nodes that have those for all. Those that come while one question is on
/// its way share the next one. Ends with the proxy.
pub async fn ask_owners(cluster: Cluster, proxy: Arc<Proxy>, mut questions: mpsc::Receiver<OwnerQuestion>) {
    cluster.admit_with(move |name, requests| {
        proxy.table().cluster_budgets().get(name)?.admit(requests, Instant::now())
    });
    while let Some(first) = questions.recv().await {
        let mut waiting: BTreeMap<Arc<str>, Vec<OwnerQuestion>> = BTreeMap::new();
        waiting.entry(first.budget.clone()).or_default().push(first);
        while let Ok(next) = questions.try_recv() {
            waiting.entry(next.budget.clone()).or_default().push(next);
        }
        let asked = waiting.into_iter().map(|(budget, mut waiting)| {
            waiting.retain(|question| !question.reply.is_closed());
            let cluster = &cluster;
            async move {
                if waiting.is_empty() {
                    return;
                }
                let requests = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
                let admitted = cluster.ask_owner(&budget, requests).await;
                for (place, question) in (0..).zip(waiting) {
                    // Its client may have gone: what was admitted for it is spent.
                    let _ = question.reply.send(admitted.map(|admitted| place < admitted));
                }
            }
        });
        join_all(asked).await;
    }
}
