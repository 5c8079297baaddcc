//! Follows the changes of the replicated state and of DNS.
//!
//! Endpoint changes are published here, in a task of their own, so that they never wait for a document to compile. Document
//! changes are queued for the publisher.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use gogate_cluster::{
    Changes, Cluster,
    state::{ChangeKind, Table},
};
use gogate_proxy::Names;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Interval, MissedTickBehavior},
};

use super::endpoints::{ChangedServices, Endpoints};
use crate::published::ActiveConfigStatus;

/// Minimum interval between endpoint updates, so that a burst of registrations is batched. The first change
/// after a quiet period is published immediately.
pub(super) const ENDPOINT_UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Interval of the publisher's retries and periodic checks.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Flags for the configuration changes that this node has yet to compile.
#[derive(Debug, Default)]
pub(super) struct DocumentChanges {
    /// Whether the cluster's active configuration must be loaded into the proxy.
    pub(super) active: bool,
    /// Whether a new configuration awaits activation, or the one that awaited activation was rejected.
    pub(super) staged: bool,
}

/// Passes document changes from the task that follows the cluster to the task that compiles.
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    work: Mutex<DocumentChanges>,
    pub(super) added: Notify,
}

/// Publishes endpoint changes and queues document changes, until the cluster shuts down.
pub(super) async fn follow_state_changes(
    mut changes: Changes,
    mut names: watch::Receiver<Arc<Names>>,
    endpoints: Arc<Endpoints>,
    published: Arc<ActiveConfigStatus>,
    pending: Arc<PendingChanges>,
) {
    let mut retry = retry_timer();
    loop {
        let mut changed = ChangedServices::default();
        tokio::select! {
            mut next = changes.next() => {
                if next.is_none() {
                    return;
                }
                while let Some(batch) = next {
                    for change in batch.iter() {
                        let has_expired = matches!(change.kind, ChangeKind::Expired(_));
                        published.expirations.fetch_add(has_expired.into(), Ordering::Relaxed);
                        pending.add(&change.kind);
                        changed.add(&change.kind);
                    }
                    next = changes.next().now_or_never().flatten();
                }
            }
            _ = retry.tick() => {
                endpoints.refresh_dns_of_failed_endpoints(2 * RETRY_INTERVAL).await;
                changed.canaries = endpoints.has_outdated_fallbacks();
            }
            // The DNS channel closes only when the node shuts down.
            Ok(()) = names.changed() => changed.named = true,
        }
        if endpoints.publish(changed).await {
            tokio::time::sleep(ENDPOINT_UPDATE_INTERVAL_MIN).await;
        }
    }
}

/// Publishes each change of the canaries' records, until the cluster shuts down.
pub(super) async fn follow_canaries(cluster: Cluster, endpoints: Arc<Endpoints>) {
    let (mut revisions, mut followed) = (cluster.record_revisions(), None);
    loop {
        let revision = cluster.read(|state| state.records().table_revision(Table::Canaries));
        if followed.replace(revision) != Some(revision) {
            endpoints.publish_canaries(revision).await;
        }
        // The timeout repeats the check after a snapshot has replaced the state.
        if let Ok(Err(_)) = tokio::time::timeout(RETRY_INTERVAL, revisions.changed()).await {
            return;
        }
    }
}

pub(super) fn retry_timer() -> Interval {
    let mut retry_timer = tokio::time::interval(RETRY_INTERVAL);
    retry_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    retry_timer
}

impl PendingChanges {
    fn add(&self, change: &ChangeKind) {
        let (active, staged) = match change {
            ChangeKind::Reset => (true, true),
            ChangeKind::Document(_) => (true, false),
            ChangeKind::Staged(_) | ChangeKind::Refused(_) => (false, true),
            ChangeKind::Registered(_)
            | ChangeKind::Deregistered(_)
            | ChangeKind::Updated { .. }
            | ChangeKind::Checked(_)
            | ChangeKind::Expired(_) => return,
        };
        let mut work = self.work.lock();
        work.active |= active;
        work.staged |= staged;
        self.added.notify_one();
    }

    pub(super) fn take(&self) -> DocumentChanges {
        std::mem::take(&mut self.work.lock())
    }
}
