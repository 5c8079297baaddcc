//! Subscriptions to the changes of the replicated state, which continue when Raft restarts.

use std::sync::Arc;

use tokio::sync::{broadcast, watch};

use super::Cluster;
use crate::{
    node::Node,
    state::{Change, ChangeKind, State},
};

/// A subscription to the state changes that this node applies.
pub struct Changes {
    inner: broadcast::Receiver<Arc<[Change]>>,
    node: watch::Receiver<Arc<Node>>,
    stop: watch::Receiver<bool>,
}

/// A subscription that signals when the encrypted secrets may have changed on this node.
pub struct SealedChanges {
    inner: watch::Receiver<()>,
    node: watch::Receiver<Arc<Node>>,
}

impl Cluster {
    /// Subscribes to the changes that this node applies from now on. A subscriber that falls too far behind
    /// receives `Reset`.
    pub fn changes(&self) -> Changes {
        let mut node = self.inner.published.node.subscribe();
        let inner = node.borrow_and_update().replica.subscriptions.changes.subscribe();
        Changes { inner, node, stop: self.inner.stop.subscribe() }
    }

    /// Subscribes to changes of the encrypted secrets ([`State::sealed`]), which [`Self::changes`] does not
    /// report.
    pub fn sealed_changes(&self) -> SealedChanges {
        let mut node = self.inner.published.node.subscribe();
        let inner = node.borrow_and_update().replica.subscriptions.secrets.subscribe();
        SealedChanges { inner, node }
    }
}

impl Changes {
    /// Returns the changes of the next log entry, or `None` after shutdown.
    pub async fn next(&mut self) -> Option<Arc<[Change]>> {
        let received = tokio::select! {
            received = self.inner.recv() => received.ok(),
            Ok(()) = self.node.changed() => None,
            _ = self.stop.wait_for(|stop| *stop) => return None,
        };
        // If the subscriber lagged or Raft was restarted, changes were missed. Subscribe again and return a
        // `Reset` change in that case.
        Some(received.unwrap_or_else(|| self.resubscribe()))
    }

    fn resubscribe(&mut self) -> Arc<[Change]> {
        let node = self.node.borrow_and_update().clone();
        // Subscribe before reading the index, so that a concurrent change is seen twice instead of being
        // missed.
        self.inner = node.replica.subscriptions.changes.subscribe();
        let index = node.replica.read_served(State::index);
        [Change { index, kind: ChangeKind::Reset }].into()
    }
}

impl SealedChanges {
    /// Waits until the secrets may have changed.
    pub async fn next(&mut self) {
        tokio::select! {
            Ok(()) = self.inner.changed() => {}
            // Raft was restarted with a new replica, so subscribe to the changes of that replica's secrets.
            Ok(()) = self.node.changed() => self.inner = self.node.borrow_and_update().replica.subscriptions.secrets.subscribe(),
            else => std::future::pending().await,
        }
    }
}
