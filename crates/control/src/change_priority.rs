//! Keeps quick changes of the document on other nodes from starving a slow change.
//!
//! A change must be prepared again if another change is staged meanwhile. After a slow attempt has lost that race, the other nodes
//! delay their changes for the time of the next attempt. This affects only the order of changes, so a lost message does no harm.

use std::time::Duration;

use bytes::Bytes;
use gogate_cluster::Cluster;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// The topic of the calls that delay changes.
pub const TOPIC: &str = "change-priority";
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// A quicker attempt soon succeeds by itself.
const SLOW_ATTEMPT: Duration = Duration::from_millis(20);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The time until which this node delays its own changes.
#[derive(Debug, Default)]
pub struct ChangePriority(watch::Sender<Option<Instant>>);

/// The priority of one change of this node. It expires if the caller leaves before it is released.
pub struct PriorityRequest<'a> {
    cluster: &'a Cluster,
    is_requested: bool,
}

impl ChangePriority {
    /// Handles a call with [`TOPIC`], whose body is the delay.
    pub fn delay_changes(&self, body: &[u8]) {
        let delay: Duration = serde_json::from_slice(body).unwrap_or_default();
        self.0.send_replace(Some(Instant::now() + delay.min(DELAY_MAX)));
    }

    /// Waits until no other change has the priority.
    pub async fn wait_for_others(&self) {
        let mut end = self.0.subscribe();
        loop {
            let Some(until) = end.borrow_and_update().filter(|until| *until > Instant::now()) else { return };
            drop(timeout_at(until, end.changed()).await);
        }
    }
}

impl<'a> PriorityRequest<'a> {
    /// Returns a value that has not requested the priority yet.
    #[must_use]
    pub fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, is_requested: false }
    }

    /// Requests the priority after an attempt has failed, whose preparation `took` this long.
    pub async fn request(&mut self, took: Duration, deadline: Instant) {
        if took >= SLOW_ATTEMPT {
            self.is_requested = true;
            self.send((2 * (took + CALL_TIMEOUT)).min(deadline.saturating_duration_since(Instant::now())))
                .await;
        }
    }

    /// Requests the priority if an attempt of an automatic change `was_overtaken`, and releases the priority otherwise. `time` is the
    /// duration of the attempt and of the pause before the next one.
    pub(crate) async fn after_attempt(&mut self, was_overtaken: bool, time: Duration) {
        if was_overtaken {
            self.request(time, Instant::now() + DELAY_MAX).await;
        } else {
            self.release().await;
        }
    }

    /// Lets the delayed changes continue.
    pub async fn release(&mut self) {
        if std::mem::take(&mut self.is_requested) {
            self.send(Duration::ZERO).await;
        }
    }

    async fn send(&self, delay: Duration) {
        self.cluster
            .call_live_members(
                TOPIC,
                Bytes::from(serde_json::to_vec(&delay).unwrap_or_default()),
                CALL_TIMEOUT,
            )
            .await;
    }
}
