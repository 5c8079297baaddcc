//! The receiving side of the calls that a feature makes between nodes. A *topic* is the name under which the
//! feature registers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a node waits for a revision before it replies that it does not enforce that revision yet.
pub(crate) const ENFORCEMENT_POLL_WAIT: Duration = Duration::from_millis(500);

pub(crate) type CallHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// The handler and the enforced revision of each topic.
#[derive(Default)]
pub(crate) struct Topics {
    handlers: Mutex<BTreeMap<&'static str, CallHandler>>,
    /// The topics that are also served while the node has left the consensus.
    permanent: Mutex<BTreeSet<&'static str>>,
    enforced: watch::Sender<BTreeMap<&'static str, u64>>,
}

impl Topics {
    pub(crate) fn set_handler(&self, topic: &'static str, handler: CallHandler) {
        self.handlers.lock().insert(topic, handler);
    }

    pub(crate) fn mark_permanent(&self, topic: &'static str) {
        self.permanent.lock().insert(topic);
    }

    /// Returns whether `topic` is also served while the node has left the consensus.
    pub(crate) fn is_permanent(&self, topic: &str) -> bool {
        self.permanent.lock().contains(topic)
    }

    /// Drops the handlers, which usually hold the cluster's handle and would keep the node alive.
    pub(crate) fn remove_handlers(&self) {
        let handlers = std::mem::take(&mut *self.handlers.lock());
        drop(handlers);
    }

    /// Runs the handler of `topic`. Returns `None` if there is none.
    pub(crate) async fn handle(&self, topic: &str, request: Bytes) -> Option<Bytes> {
        let handler = self.handlers.lock().get(topic).cloned()?;
        Some(handler(request).await)
    }

    pub(crate) fn mark_enforced(&self, topic: &'static str, revision: u64) {
        self.enforced.send_if_modified(|enforced| enforced.insert(topic, revision) != Some(revision));
    }

    pub(crate) fn enforced_revision(&self, topic: &str) -> u64 {
        self.enforced.borrow().get(topic).copied().unwrap_or(0)
    }

    /// Returns whether this node enforces `revision` within [`ENFORCEMENT_POLL_WAIT`].
    pub(crate) async fn poll_enforced(&self, topic: &str, revision: u64) -> bool {
        let mut enforced = self.enforced.subscribe();
        let reached = enforced.wait_for(|enforced| enforced.get(topic).copied().unwrap_or(0) >= revision);
        tokio::time::timeout(ENFORCEMENT_POLL_WAIT, reached).await.is_ok()
    }
}
