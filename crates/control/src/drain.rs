//! Graceful shutdown: the node reports not ready, transfers leadership and lets its requests finish.
//!
//! A drain is started by SIGTERM or `POST /v1/node/drain`, runs once and cannot be undone. Every wait has a
//! timeout, so that the drain always completes.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{Cluster, ManageError};
use gogate_proxy::Proxy;
use tokio::sync::watch;
use tracing::{info, warn};

/// Timeout of the leadership transfer. After it, the other nodes hold an election as they would after a
/// crash.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to keep running after a leadership transfer. Followers forward writes here until they learn of
/// the new leader, and stopping sooner would leave those writes with an unknown outcome.
const LEADERSHIP_TRANSFER_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Coordinates the graceful shutdown of a node.
pub struct Drain {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    requested: watch::Sender<bool>,
    done: watch::Sender<bool>,
}

impl Drain {
    /// Creates the shutdown coordinator. Draining does not start until [`Drain::begin`] is called.
    #[must_use]
    pub fn new(cluster: Cluster, proxy: Arc<Proxy>) -> Self {
        Self { cluster, proxy, requested: watch::Sender::new(false), done: watch::Sender::new(false) }
    }

    /// Requests the drain. Further calls have no effect.
    pub fn begin(&self) {
        self.requested.send_replace(true);
    }

    /// Returns whether a drain has been requested.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        *self.requested.borrow()
    }

    /// Waits until the drain is complete.
    pub async fn done(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.done.subscribe().wait_for(|done| *done).await;
    }

    /// Waits for [`Drain::begin`] and then drains the node. Never returns, because a drained node runs until
    /// it is stopped.
    pub async fn run(self: Arc<Self>) {
        let _ = self.requested.subscribe().wait_for(|requested| *requested).await;
        info!("draining: this node is no longer ready");
        self.cluster.hold_back();
        tokio::join!(hand_over(&self.cluster), self.proxy.drain());
        info!("node drained; it can be stopped now");
        self.done.send_replace(true);
        std::future::pending::<()>().await;
    }
}

/// Transfers leadership if this node is the leader and the cluster has another voter.
pub async fn hand_over(cluster: &Cluster) {
    let status = cluster.status();
    let others = status.members.iter().any(|member| member.voter && member.id != status.node);
    if status.leader != Some(status.node) || !others {
        return;
    }
    match cluster.transfer_leader(None, LEADERSHIP_TRANSFER_TIMEOUT).await {
        Ok(leader) => {
            info!(leader, "leadership transferred to another node");
            tokio::time::sleep(LEADERSHIP_TRANSFER_GRACE_PERIOD).await;
        }
        Err(ManageError::Refused(reason) | ManageError::NotDone(reason)) => {
            warn!(
                reason,
                "leadership transfer failed; the other nodes must elect a leader after this node stops"
            );
        }
        Err(error) => warn!(%error, "leadership may not have been transferred"),
    }
}
