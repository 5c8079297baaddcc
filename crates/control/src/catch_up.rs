//! Decides whether this node may serve its replicated state.
//!
//! A new node, and a node that has discarded its state, replays the cluster's history and must serve none of it.
//! Once the cluster reports that the node is current, [`CatchUp`] loads the consumers, bans and ended sessions into
//! the proxy. Only then does the publisher open the listeners, and the admin API accept calls that use the state.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{Cluster, Metering};
use gogate_proxy::Proxy;
use tokio::{sync::watch, time::timeout};
use tracing::{info, warn};

use super::sessions;

/// The interval at which a node logs why it does not serve yet.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks whether this node has caught up with its cluster, and the proxy has the resulting access rules.
pub struct CatchUp {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    metering: Arc<Metering>,
    is_complete: watch::Sender<bool>,
}

impl CatchUp {
    /// Creates the tracker. The catch-up of a restarted member is complete from the start.
    pub fn new(cluster: Cluster, proxy: Arc<Proxy>, metering: Arc<Metering>) -> Self {
        let catch_up = Self { cluster, proxy, metering, is_complete: watch::Sender::new(false) };
        if catch_up.cluster.is_current() {
            catch_up.complete();
        }
        catch_up
    }

    /// Returns whether this node may serve its state.
    pub fn is_complete(&self) -> bool {
        *self.is_complete.borrow() && self.cluster.is_current()
    }

    /// Watches [`Self::is_complete`], which becomes false again if the node discards its state.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_complete.subscribe()
    }

    /// Waits until this node may serve its state.
    pub async fn wait_until_complete(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.subscribe().wait_for(|is_complete| *is_complete && self.cluster.is_current()).await;
    }

    /// Returns why this node serves nothing, or `None` if it may serve its state.
    pub fn reason_to_wait(&self) -> Option<String> {
        if self.is_complete() {
            return None;
        }
        let applied = self.cluster.applied();
        let progress = match (self.cluster.absence(), self.cluster.leader()) {
            (Some(absence), _) => absence,
            (None, None) => "no leader is known".to_owned(),
            (None, Some(leader)) => {
                format!("it has applied entry {applied}, and the leader is node {leader}")
            }
        };
        Some(format!("this node serves nothing until it has caught up with its cluster: {progress}"))
    }

    /// Follows the cluster until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut is_current = self.cluster.watch_is_current();
        loop {
            while !*is_current.borrow_and_update() {
                self.stop_serving();
                if timeout(LOG_INTERVAL, is_current.changed()).await.is_err()
                    && let Some(reason) = self.reason_to_wait()
                {
                    info!("{reason}");
                }
            }
            if !self.is_complete() {
                self.complete();
                info!(index = self.cluster.applied(), "this node has caught up with its cluster");
            }
            // The wait cannot fail, because `self.cluster` holds the sender. Any change means that the state was
            // discarded, even if the node is already current again.
            let _ = is_current.changed().await;
            self.stop_serving();
        }
    }

    fn stop_serving(&self) {
        if self.is_complete.send_if_modified(|is_complete| std::mem::replace(is_complete, false)) {
            warn!("this node discards its state, and serves nothing until it has caught up with its cluster");
        }
    }

    /// Loads the access rules directly, because the tasks that follow them may not have seen the latest entries.
    fn complete(&self) {
        self.metering.publish();
        sessions::load_ended(&self.cluster, self.proxy.sessions());
        self.is_complete.send_replace(true);
    }
}
