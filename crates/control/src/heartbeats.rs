//! Batches the instance heartbeats that this node receives, and forwards them to the leader.
//!
//! Only the leader decides whether a heartbeat is accepted. One batch is in flight at a time, and heartbeats
//! that arrive meanwhile form the next batch, so the number of messages does not grow with the load. An
//! unacknowledged heartbeat is resent with its current age until the caller's deadline.

use std::{collections::VecDeque, mem, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster, ProposeError,
    state::{Heartbeat, Instance},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// Maximum number of queued heartbeats. Further callers fail immediately, so that they can retry on another
/// node.
const QUEUED_HEARTBEATS_MAX: usize = 65_536;

/// Maximum number of heartbeats per message. With ids of 255 bytes, this stays well below the message limit
/// of 16 MiB.
const HEARTBEATS_PER_MESSAGE_MAX: usize = 8_000;

/// Delay between attempts to reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A queued heartbeat is abandoned this long before its deadline, to leave time for the error response. The
/// margin is at most a quarter of the caller's timeout.
const REPLY_MARGIN_BEFORE_DEADLINE: Duration = Duration::from_millis(30);

/// A handle for submitting heartbeats. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Heartbeats {
    queue: mpsc::Sender<PendingHeartbeat>,
}

/// The task that forwards queued heartbeats to the leader.
#[derive(Debug)]
pub struct Forwarder {
    queue: mpsc::Receiver<PendingHeartbeat>,
    waiting: VecDeque<PendingHeartbeat>,
    /// The reason why the last batch was not delivered.
    reason: String,
}

#[derive(Debug)]
struct PendingHeartbeat {
    id: Arc<str>,
    epoch: u64,
    arrived: Instant,
    give_up: Instant,
    /// Whether an attempt with an unknown outcome may have delivered this heartbeat to the leader.
    may_be_delivered: bool,
    reply: oneshot::Sender<Result<Renewal, ProposeError>>,
}

/// The leader's response to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The instance stays registered for its TTL, counted from the arrival of the heartbeat.
    Lives,
    /// The instance is not registered, or has been registered again with a new epoch.
    Gone,
}

/// Creates the heartbeat queue and the task that forwards it.
#[must_use]
pub fn channel() -> (Heartbeats, Forwarder) {
    let (sender, queue) = mpsc::channel(QUEUED_HEARTBEATS_MAX);
    (
        Heartbeats { queue: sender },
        Forwarder {
            queue,
            waiting: VecDeque::new(),
            reason: "the leader could not be reached in time".to_owned(),
        },
    )
}

impl Heartbeats {
    /// Sends a heartbeat of `instance` to the leader and waits for the response.
    ///
    /// # Errors
    /// Fails if the heartbeat was not delivered by `deadline`, or if the outcome is unknown.
    pub async fn renew(&self, instance: &Instance, deadline: Instant) -> Result<Renewal, ProposeError> {
        self.renew_id(instance.id.clone(), instance.epoch, deadline).await
    }

    /// Like [`Self::renew`], but takes the id of the instance or Consul TTL check whose TTL is renewed.
    ///
    /// # Errors
    /// See [`Self::renew`].
    pub async fn renew_id(
        &self,
        id: Arc<str>,
        epoch: u64,
        deadline: Instant,
    ) -> Result<Renewal, ProposeError> {
        let not_applied_error = |reason: &str| ProposeError::NotDone { reason: reason.to_owned() };
        let (reply, replied) = oneshot::channel();
        let arrived = Instant::now();
        let give_up = deadline - REPLY_MARGIN_BEFORE_DEADLINE.min((deadline - arrived) / 4);
        let heartbeat = PendingHeartbeat { id, epoch, arrived, give_up, may_be_delivered: false, reply };
        self.queue.try_send(heartbeat).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                not_applied_error("too many heartbeats wait for the leader")
            }
            mpsc::error::TrySendError::Closed(_) => not_applied_error("this node is stopping"),
        })?;
        match tokio::time::timeout_at(deadline, replied).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) | Err(_) => Err(unknown_outcome_error(arrived)),
        }
    }
}

fn unknown_outcome_error(since: Instant) -> ProposeError {
    ProposeError::Unknown { waited_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX) }
}

impl Forwarder {
    /// Forwards heartbeats until all [`Heartbeats`] handles are dropped.
    pub async fn run(mut self, cluster: Cluster) {
        while self.receive_queued_heartbeats().await {
            self.fail_overdue_heartbeats();
            let count = self.waiting.len().min(HEARTBEATS_PER_MESSAGE_MAX);
            if count == 0 {
                continue;
            }
            let result = cluster.forward_heartbeats(self.build_batch(count)).await;
            let failed = result.is_err();
            self.reply(count, result);
            if failed {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Waits for at least one heartbeat and collects all that are queued. Returns `false` if the queue is
    /// closed.
    async fn receive_queued_heartbeats(&mut self) -> bool {
        if self.waiting.is_empty() {
            match self.queue.recv().await {
                Some(heartbeat) => self.waiting.push_back(heartbeat),
                None => return false,
            }
        }
        while self.waiting.len() < QUEUED_HEARTBEATS_MAX
            && let Ok(heartbeat) = self.queue.try_recv()
        {
            self.waiting.push_back(heartbeat);
        }
        true
    }

    /// Fails the heartbeats whose deadline is near, and drops those whose caller has disconnected.
    fn fail_overdue_heartbeats(&mut self) {
        let now = Instant::now();
        let is_over = |heartbeat: &PendingHeartbeat| heartbeat.reply.is_closed() || heartbeat.give_up <= now;
        if !self.waiting.iter().any(is_over) {
            return;
        }
        for heartbeat in mem::take(&mut self.waiting) {
            if !is_over(&heartbeat) {
                self.waiting.push_back(heartbeat);
            } else if heartbeat.may_be_delivered {
                let error = unknown_outcome_error(heartbeat.arrived);
                heartbeat.reply(Err(error));
            } else {
                heartbeat.reply(Err(ProposeError::NotDone { reason: self.reason.clone() }));
            }
        }
    }

    /// Builds a batch of the first `count` queued heartbeats, each with the time that has passed since it
    /// arrived.
    fn build_batch(&self, count: usize) -> Vec<Heartbeat> {
        let now = Instant::now();
        self.waiting.iter().take(count).map(|heartbeat| heartbeat.with_current_age(now)).collect()
    }

    /// Sends the leader's response to the first `count` callers. After an error, their heartbeats stay queued
    /// for a retry.
    fn reply(&mut self, count: usize, result: Result<Vec<usize>, ProposeError>) {
        match result {
            Ok(gone) => {
                let mut gone = gone.into_iter().peekable();
                for (index, heartbeat) in self.waiting.drain(..count).enumerate() {
                    let outcome =
                        if gone.next_if_eq(&index).is_some() { Renewal::Gone } else { Renewal::Lives };
                    heartbeat.reply(Ok(outcome));
                }
            }
            Err(ProposeError::NotDone { reason }) => self.reason = reason,
            Err(ProposeError::Unknown { .. }) => {
                self.waiting.iter_mut().take(count).for_each(|heartbeat| heartbeat.may_be_delivered = true);
            }
        }
    }
}

impl PendingHeartbeat {
    fn with_current_age(&self, now: Instant) -> Heartbeat {
        // Round down, because an overstated age would make the instance expire early.
        let age = now.saturating_duration_since(self.arrived);
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Heartbeat { id: self.id.clone(), epoch: self.epoch, age_ms }
    }

    fn reply(self, reply: Result<Renewal, ProposeError>) {
        // Ignore a send error, which only means that the caller has stopped waiting.
        let _ = self.reply.send(reply);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn instance(id: &str) -> Instance {
        Instance {
            id: id.into(),
            name: "api".into(),
            address: "10.0.0.1:80".into(),
            ttl_ms: 30_000,
            weight: 1,
            metadata: std::collections::BTreeMap::new(),
            tags: Vec::new(),
            epoch: 1,
            held: None,
        }
    }

    fn not_applied_error(reason: &str) -> ProposeError {
        ProposeError::NotDone { reason: reason.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn each_caller_receives_the_result_of_its_own_heartbeat() {
        let (heartbeats, mut forwarder) = channel();
        let instances = ["a", "b", "c"].map(instance);
        let mut calls = instances
            .each_ref()
            .map(|instance| Box::pin(heartbeats.renew(instance, Instant::now() + TIMEOUT)));
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(forwarder.receive_queued_heartbeats().await);
        // Respond to the first two heartbeats, reporting the second instance as not registered. The third
        // heartbeat stays queued.
        forwarder.reply(2, Ok(vec![1]));
        let responses = calls.each_mut().map(|call| call.now_or_never());
        assert_eq!(responses, [Some(Ok(Renewal::Lives)), Some(Ok(Renewal::Gone)), None]);
        assert_eq!(forwarder.build_batch(1)[0].id, "c".into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_resent_heartbeat_carries_its_current_age() {
        let (heartbeats, mut forwarder) = channel();
        let instance = instance("a");
        let mut call = Box::pin(heartbeats.renew(&instance, Instant::now() + TIMEOUT));
        assert!((&mut call).now_or_never().is_none());
        assert!(forwarder.receive_queued_heartbeats().await);
        forwarder.reply(1, Err(not_applied_error("no leader is known")));
        tokio::time::advance(Duration::from_secs(3)).await;
        forwarder.fail_overdue_heartbeats();
        assert_eq!(forwarder.build_batch(1)[0].age_ms, 3000);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unacknowledged_heartbeat_fails_as_not_done_or_unknown_at_its_deadline() {
        let unknown = ProposeError::Unknown { waited_ms: 4980 };
        let left = Duration::from_millis(20);
        for (failure, outcome) in [
            (not_applied_error("no leader is known"), not_applied_error("no leader is known")),
            (ProposeError::Unknown { waited_ms: 500 }, unknown),
        ] {
            let (heartbeats, mut forwarder) = channel();
            let instance = instance("a");
            let mut call = Box::pin(heartbeats.renew(&instance, Instant::now() + TIMEOUT));
            assert!((&mut call).now_or_never().is_none());
            assert!(forwarder.receive_queued_heartbeats().await);
            forwarder.reply(1, Err(failure));
            tokio::time::advance(TIMEOUT - left).await;
            forwarder.fail_overdue_heartbeats();
            assert_eq!(call.now_or_never(), Some(Err(outcome)));
            assert!(forwarder.waiting.is_empty());
        }
        let (heartbeats, _forwarder) = channel();
        let reply = heartbeats.renew(&instance("a"), Instant::now() + TIMEOUT).await;
        assert_eq!(reply, Err(ProposeError::Unknown { waited_ms: 5000 }), "the heartbeat may be in flight");
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_fails_immediately_when_the_queue_is_full() {
        let (heartbeats, _forwarder) = channel();
        let instance = instance("a");
        let deadline = Instant::now() + TIMEOUT;
        let mut waiting: Vec<_> =
            (0..QUEUED_HEARTBEATS_MAX).map(|_| Box::pin(heartbeats.renew(&instance, deadline))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let reply = heartbeats.renew(&instance, deadline).now_or_never();
        assert_eq!(reply, Some(Err(not_applied_error("too many heartbeats wait for the leader"))));
    }
}
