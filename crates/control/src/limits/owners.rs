//! Cluster-wide rate limits whose requests are counted by one designated node, the owner, instead of each
//! node receiving a share.
//!
//! [`share_keys`] exchanges the request counts of per-client limits with the owners in the background.
//! [`ask_owners`] has the owner admit each request under a limit that is too small to divide. Only those
//! requests wait for another node, and the wait has a timeout.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use gogate_cluster::Cluster;
use gogate_proxy::{OwnerQuestion, Proxy};
use tokio::sync::{mpsc, watch};

/// Interval at which this node sends its request counts for per-client rate limits to the nodes that sum
/// them.
const KEY_USAGE_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The age of the oldest requests in a report, which are those of the interval before the current one, with a margin for the
/// network. If they were charged on arrival, a client that keeps exactly to its rate would be refused.
const REPORT_AGE: Duration = Duration::from_millis(250);

/// Maximum number of requests that wait for another node's rate limit decision. Further requests are handled
/// according to the rate limit's `on_partition` setting.
pub const OWNER_QUEUE: usize = 4096;

/// Sends this node's request counts for per-client rate limits to the nodes that sum them, and applies the
/// totals that they return. Also returns the refunded tokens of small limits to their owners.
/// Pauses while `in_use` is false, and returns when that channel closes.
pub async fn share_keys(cluster: Cluster, proxy: Arc<Proxy>, mut in_use: watch::Receiver<bool>) {
    let counting = proxy.clone();
    cluster.count_with(move |name, spent| {
        let table = counting.table();
        let Some(budget) = table.cluster_budgets().get(name) else { return Vec::new() };
        // The owner of a small limit counts the admitted requests itself, so a report contains refunds.
        if budget.budget().is_small() {
            spent.iter().for_each(|(_, tokens)| budget.accept_refunds(*tokens));
            return Vec::new();
        }
        let now = Instant::now();
        spent.iter().map(|(key, requests)| budget.count_earlier(*key, *requests, REPORT_AGE, now)).collect()
    });
    while in_use.wait_for(|in_use| *in_use).await.is_ok() {
        tokio::time::sleep(KEY_USAGE_REPORT_INTERVAL).await;
        let budgets = proxy.table().cluster_budgets().clone();
        for budget in budgets.all() {
            let tokens = budget.take_refunds();
            if tokens > 0 {
                cluster.refund_to_owner(&budget.name, tokens).await;
            }
        }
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

/// For rate limits that are too small to divide among the nodes, queries the node that counts the limit
/// whether to admit each request. Requests that arrive during a query are batched into the next query.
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
        let calls = waiting.into_iter().map(|(budget, mut waiting)| {
            waiting.retain(|question| !question.reply.is_closed());
            let cluster = &cluster;
            async move {
                if waiting.is_empty() {
                    return;
                }
                let requests = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
                let admitted = cluster.ask_owner(&budget, requests).await;
                for (index, question) in (0..).zip(waiting) {
                    // Ignore a send error, which means that the client has disconnected. Its request still
                    // counts against the rate limit.
                    let _ = question.reply.send(admitted.map(|admitted| index < admitted));
                }
            }
        });
        join_all(calls).await;
    }
}
