//! Decides when a node that started without state has caught up with its cluster (docs/design/consensus.md).
//!
//! Such a node replays the cluster's history, including keys that were revoked later. Its state may be served
//! only after a linearizable read has succeeded, which requires nothing but a read index from the leader.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{bugs, membership::bootstrap::NodeIdentity, node::Node};

/// The time within which the node must obtain a commit index and apply it, before the allowance for slow links
/// and disks. A read that takes longer is repeated, because the cluster has moved on during a long replication.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

const READ_RETRY_PAUSE: Duration = Duration::from_millis(50);
const DISK_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Ends each period in which this node is behind. The leader's messages usually do that, but a leader receives none.
pub(crate) async fn catch_up_whenever_behind(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let mut is_behind = node.replica.watch_is_behind();
    while is_behind.wait_for(|is_behind| *is_behind).await.is_ok() {
        tracing::info!(
            "this node is behind its cluster, and serves its own last state until it has caught up"
        );
        while node.replica.is_behind() {
            let limit = node.group.latency().extend_timeout(READ_TIMEOUT);
            if !matches!(timeout(limit, node.reader.wait_for_read_index()).await, Ok(Ok(()))) {
                sleep(READ_RETRY_PAUSE).await;
            }
        }
        tracing::info!(index = *node.replica.applied().borrow(), "this node serves the current state again");
        wait_until_caught_up(&node_identity, &node).await;
    }
}

/// Returns once the data directory records that this node has caught up. Returns immediately for a node that
/// had caught up before it was restarted.
pub(crate) async fn wait_until_caught_up(node_identity: &NodeIdentity, node: &Node) {
    while !node_identity.has_caught_up() && !bugs::is_enabled("catch-up-skipped") {
        let limit = node.group.latency().extend_timeout(READ_TIMEOUT);
        if !matches!(timeout(limit, node.reader.wait_for_read_index()).await, Ok(Ok(()))) {
            sleep(READ_RETRY_PAUSE).await;
            continue;
        }
        // The commit index must reach the disk first, because a restart applies the log only up to that index.
        let saved = match node.committed.persist().await {
            true => node_identity.mark_caught_up(),
            false => Err("the commit index cannot be written".to_owned()),
        };
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot record that this node has caught up with its cluster; retrying");
            sleep(DISK_RETRY_PAUSE).await;
        }
    }
}
