//! The heartbeats of this node's callers on their way to the leader, and its responses on their way back.
//!
//! Invariants: a caller is told what the leader said of its heartbeat, or that nobody knows, never what this node thinks;
//! one message is on its way at a time and all that comes meanwhile is in the next one, so that heartbeats cost the same
//! however many there are; a heartbeat that may not have been taken is told again with its true age, until its caller's
//! deadline. Neighbours: `admin::services` takes heartbeats in, `Cluster::forward_heartbeats` carries them, and the
//! leader there says how soon the next message may follow.

use std::{collections::VecDeque, mem, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster, ProposeError,
    state::{Heartbeat, Instance},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// Callers that wait to be taken into a message. Beyond it one is told so at once: its next try goes to another node.
const WAITING_MAX: usize = 65_536;

/// Heartbeats in one message to the leader: well below a message's 16 MiB with ids of 255 bytes.
const MESSAGE_MAX: usize = 8_000;

/// Between two attempts to reach a leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A heartbeat that is not on its way this long before its deadline will not be: there is time to say so. A quarter of a
/// time that is shorter.
const GIVE_UP_BEFORE: Duration = Duration::from_millis(30);

/// The way in for heartbeats. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Heartbeats {
    queue: mpsc::Sender<Waiting>,
}

/// The task that passes them on.
#[derive(Debug)]
pub struct Forwarder {
    queue: mpsc::Receiver<Waiting>,
    waiting: VecDeque<Waiting>,
    /// Why the last message was not taken.
    reason: String,
}

#[derive(Debug)]
struct Waiting {
    id: Arc<str>,
    epoch: u64,
    arrived: Instant,
    give_up: Instant,
    /// Whether it may have been taken.
    was_told: bool,
    reply: oneshot::Sender<Result<Renewal, ProposeError>>,
}

/// What the leader said of a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The instance lives for its TTL from when the heartbeat arrived.
    Lives,
    /// It is not there, or it was registered anew.
    Gone,
}

/// Both ends.
#[must_use]
pub fn channel() -> (Heartbeats, Forwarder) {
    let (sender, queue) = mpsc::channel(WAITING_MAX);
    (
        Heartbeats { queue: sender },
        Forwarder {
            queue,
            waiting: VecDeque::new(),
            reason: "the leader could not be reached in time".to_owned(),
        },
    )
}

// === impl Heartbeats ===

impl Heartbeats {
    /// Has the leader told that `instance` was heard from just now.
    ///
    /// # Errors
    /// When it certainly was not told until `deadline`, or nobody knows.
    pub async fn renew(&self, instance: &Instance, deadline: Instant) -> Result<Renewal, ProposeError> {
        self.renew_id(instance.id.clone(), instance.epoch, deadline).await
    }

    /// The same for what has this id in heartbeats: an instance, or a check of one.
    ///
    /// # Errors
    /// As [`Self::renew`].
    pub async fn renew_id(
        &self,
        id: Arc<str>,
        epoch: u64,
        deadline: Instant,
    ) -> Result<Renewal, ProposeError> {
        let not_done = |reason: &str| ProposeError::NotDone { reason: reason.to_owned() };
        let (reply, replied) = oneshot::channel();
        let arrived = Instant::now();
        let give_up = deadline - GIVE_UP_BEFORE.min((deadline - arrived) / 4);
        let heartbeat = Waiting { id, epoch, arrived, give_up, was_told: false, reply };
        self.queue.try_send(heartbeat).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => not_done("too many heartbeats wait for the leader"),
            mpsc::error::TrySendError::Closed(_) => not_done("this node is stopping"),
        })?;
        match tokio::time::timeout_at(deadline, replied).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) | Err(_) => Err(unknown(arrived)),
        }
    }
}

fn unknown(since: Instant) -> ProposeError {
    ProposeError::Unknown { waited_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX) }
}

// === impl Forwarder ===

impl Forwarder {
    /// Passes heartbeats on until all [`Heartbeats`] are gone.
    pub async fn run(mut self, cluster: Cluster) {
        while self.gather().await {
            self.give_up();
            let count = self.waiting.len().min(MESSAGE_MAX);
            if count == 0 {
                continue;
            }
            let told = cluster.forward_heartbeats(self.message(count)).await;
            let failed = told.is_err();
            self.reply(count, told);
            if failed {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Waits for a heartbeat and takes all that have come; false: no more will.
    async fn gather(&mut self) -> bool {
        if self.waiting.is_empty() {
            match self.queue.recv().await {
                Some(heartbeat) => self.waiting.push_back(heartbeat),
                None => return false,
            }
        }
        while self.waiting.len() < WAITING_MAX
            && let Ok(heartbeat) = self.queue.try_recv()
        {
            self.waiting.push_back(heartbeat);
        }
        true
    }

    /// Lets go of those whose caller has gone, or has to be told something now.
    fn give_up(&mut self) {
        let now = Instant::now();
        let is_over = |heartbeat: &Waiting| heartbeat.reply.is_closed() || heartbeat.give_up <= now;
        if !self.waiting.iter().any(is_over) {
            return;
        }
        for heartbeat in mem::take(&mut self.waiting) {
            if !is_over(&heartbeat) {
                self.waiting.push_back(heartbeat);
            } else if heartbeat.was_told {
                let error = unknown(heartbeat.arrived);
                heartbeat.reply(Err(error));
            } else {
                heartbeat.reply(Err(ProposeError::NotDone { reason: self.reason.clone() }));
            }
        }
    }

    /// The first `count`, as old as they are now.
    fn message(&self, count: usize) -> Vec<Heartbeat> {
        let now = Instant::now();
        self.waiting.iter().take(count).map(|heartbeat| heartbeat.aged(now)).collect()
    }

    /// Tells the callers of the first `count` what the leader said; those of which it said nothing wait on.
    fn reply(&mut self, count: usize, told: Result<Vec<usize>, ProposeError>) {
        match told {
            Ok(gone) => {
                let mut gone = gone.into_iter().peekable();
                for (place, heartbeat) in self.waiting.drain(..count).enumerate() {
                    let heard =
                        if gone.next_if_eq(&place).is_some() { Renewal::Gone } else { Renewal::Lives };
                    heartbeat.reply(Ok(heard));
                }
            }
            Err(ProposeError::NotDone { reason }) => self.reason = reason,
            Err(ProposeError::Unknown { .. }) => {
                self.waiting.iter_mut().take(count).for_each(|heartbeat| heartbeat.was_told = true);
            }
        }
    }
}

// === impl Waiting ===

impl Waiting {
    fn aged(&self, now: Instant) -> Heartbeat {
        // Rounded down: an age that is too large would end the life early.
        let age = now.saturating_duration_since(self.arrived);
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Heartbeat { id: self.id.clone(), epoch: self.epoch, age_ms }
    }

    fn reply(self, reply: Result<Renewal, ProposeError>) {
        // The caller may have gone away.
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

    fn not_done(reason: &str) -> ProposeError {
        ProposeError::NotDone { reason: reason.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn each_caller_hears_what_the_leader_said_of_its_heartbeat() {
        let (heartbeats, mut forwarder) = channel();
        let instances = ["a", "b", "c"].map(instance);
        let mut calls = instances
            .each_ref()
            .map(|instance| Box::pin(heartbeats.renew(instance, Instant::now() + TIMEOUT)));
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(forwarder.gather().await);
        // The third one is in the next message.
        forwarder.reply(2, Ok(vec![1]));
        let responses = calls.each_mut().map(|call| call.now_or_never());
        assert_eq!(responses, [Some(Ok(Renewal::Lives)), Some(Ok(Renewal::Gone)), None]);
        assert_eq!(forwarder.message(1)[0].id, "c".into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_that_is_told_again_has_its_true_age() {
        let (heartbeats, mut forwarder) = channel();
        let instance = instance("a");
        let mut call = Box::pin(heartbeats.renew(&instance, Instant::now() + TIMEOUT));
        assert!((&mut call).now_or_never().is_none());
        assert!(forwarder.gather().await);
        forwarder.reply(1, Err(not_done("no leader is known")));
        tokio::time::advance(Duration::from_secs(3)).await;
        forwarder.give_up();
        assert_eq!(forwarder.message(1)[0].age_ms, 3000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_that_nobody_took_until_its_deadline_was_not_taken_or_nobody_knows() {
        let unknown = ProposeError::Unknown { waited_ms: 4980 };
        let left = Duration::from_millis(20);
        for (said, heard) in [
            (not_done("no leader is known"), not_done("no leader is known")),
            (ProposeError::Unknown { waited_ms: 500 }, unknown),
        ] {
            let (heartbeats, mut forwarder) = channel();
            let instance = instance("a");
            let mut call = Box::pin(heartbeats.renew(&instance, Instant::now() + TIMEOUT));
            assert!((&mut call).now_or_never().is_none());
            assert!(forwarder.gather().await);
            forwarder.reply(1, Err(said));
            tokio::time::advance(TIMEOUT - left).await;
            forwarder.give_up();
            assert_eq!(call.now_or_never(), Some(Err(heard)));
            assert!(forwarder.waiting.is_empty());
        }
        let (heartbeats, _forwarder) = channel();
        let reply = heartbeats.renew(&instance("a"), Instant::now() + TIMEOUT).await;
        assert_eq!(reply, Err(ProposeError::Unknown { waited_ms: 5000 }), "it is on its way");
    }

    #[tokio::test(start_paused = true)]
    async fn one_caller_more_than_may_wait_is_told_so_at_once() {
        let (heartbeats, _forwarder) = channel();
        let instance = instance("a");
        let deadline = Instant::now() + TIMEOUT;
        let mut waiting: Vec<_> =
            (0..WAITING_MAX).map(|_| Box::pin(heartbeats.renew(&instance, deadline))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let reply = heartbeats.renew(&instance, deadline).now_or_never();
        assert_eq!(reply, Some(Err(not_done("too many heartbeats wait for the leader"))));
    }
}
