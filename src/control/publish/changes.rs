//! Follows the changes of the replicated state and of DNS.
//!
//! Endpoint changes are published here, in a task of their own, so that they never wait for a document to compile. Document
//! changes are queued for the publisher.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use gogate_cluster::{Changes, state::ChangeKind};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Interval, MissedTickBehavior},
};

use super::{
    endpoints::{Changed, Endpoints},
    published::Published,
};
use crate::proxy::Names;

/// The least time between two publications of endpoints, so that a storm of registrations is taken in few steps; the first
/// one after a quiet time is published at once.
pub(super) const INTERVAL: Duration = Duration::from_millis(10);

/// Between two tries of what could not be published.
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// What is to be done about documents.
#[derive(Debug, Default)]
pub(super) struct Work {
    /// The current document.
    pub(super) whole: bool,
    /// The staged document: there is another one, or none any more.
    pub(super) staged: bool,
}

/// The same, from the task that takes the cluster's changes to the one that compiles.
#[derive(Debug, Default)]
pub(super) struct Pending {
    work: Mutex<Work>,
    pub(super) added: Notify,
}

/// Publishes endpoints as they change, and passes on what concerns documents, until the cluster is shut down.
pub(super) async fn follow(
    mut changes: Changes,
    mut names: watch::Receiver<Arc<Names>>,
    endpoints: Arc<Endpoints>,
    published: Arc<Published>,
    pending: Arc<Pending>,
) {
    let mut retry = retries();
    loop {
        let mut changed = Changed::default();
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
            _ = retry.tick() => endpoints.look_up_failed(2 * RETRY).await,
            // An error says that the node ends.
            Ok(()) = names.changed() => changed.named = true,
        }
        if endpoints.publish(changed).await {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

pub(super) fn retries() -> Interval {
    let mut retries = tokio::time::interval(RETRY);
    retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
    retries
}

// === impl Pending ===

impl Pending {
    fn add(&self, change: &ChangeKind) {
        let (whole, staged) = match change {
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
        work.whole |= whole;
        work.staged |= staged;
        self.added.notify_one();
    }

    pub(super) fn take(&self) -> Work {
        std::mem::take(&mut self.work.lock())
    }
}
