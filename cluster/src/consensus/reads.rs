//! Linearizable reads: which index a read has to wait for.
//!
//! Job: one round to a majority tells it for every reader that asked before the round began. On a follower
//! the round is one call to the leader. Invariant: a reader is only served by a round that began after it
//! asked. The reader then waits until that index is applied, and compares its history with the leader's, because a node with a
//! restored disk may have applied other entries up to the same index.

use std::{sync::Arc, time::Duration};

use gogate_proto::v1;
use tokio::sync::{mpsc, oneshot};

use crate::{
    bugs,
    consensus::{
        forward,
        group::{Group, Leader},
    },
    raft::{Replica, Roles},
};

/// Readers that wait for a round; when it is full the caller is told so at once.
const QUEUE: usize = 8192;

/// Timeout of one round. A round ends earlier if another node becomes the leader.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// Between two attempts, unless another leader stands earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The way to ask. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Reader {
    queue: mpsc::Sender<oneshot::Sender<v1::ReadIndexReply>>,
    replica: Arc<Replica>,
}

/// The task that makes the rounds.
pub(crate) struct Rounds {
    group: Group,
    roles: Roles,
    queue: mpsc::Receiver<oneshot::Sender<v1::ReadIndexReply>>,
    waiting: Vec<oneshot::Sender<v1::ReadIndexReply>>,
}

// === impl Reader ===

impl Reader {
    /// Returns once this node's state holds every write that was acknowledged before the call. Dropping the future cancels it.
    pub(crate) async fn catch_up(&self) -> Result<(), String> {
        loop {
            let (reply, replied) = oneshot::channel();
            self.queue.try_send(reply).map_err(|_| "too many reads are waiting on this node".to_owned())?;
            let leader: v1::ReadIndexReply = replied.await.map_err(|_| "this node is stopping".to_owned())?;
            self.replica.reaches(leader.index).await;
            match self.replica.held_at(leader.index) {
                _ if leader.entries == 0 || bugs::is("index-only-read") => return Ok(()),
                Some(own) if own.hash == leader.entries => return Ok(()),
                Some(_) => return Err("this node's state differs from the leader's".to_owned()),
                // A snapshot has skipped the index. The next round has a later one.
                None => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }
}

/// Answers another node's round on the leader.
pub(crate) async fn answer(group: &Group, replica: &Replica) -> Result<v1::ReadIndexReply, String> {
    let index = group.core.read_index().await?;
    replica.reaches(index).await;
    let held = replica.held_at(index).ok_or("the leader has installed a snapshot")?;
    Ok(v1::ReadIndexReply { index, entries: held.hash })
}

// === impl Rounds ===

impl Rounds {
    pub(crate) fn new(group: Group, replica: Arc<Replica>) -> (Reader, Self) {
        let (sender, queue) = mpsc::channel(QUEUE);
        let rounds = Self { roles: group.core.roles(), group, queue, waiting: Vec::new() };
        (Reader { queue: sender, replica }, rounds)
    }

    /// Ends when all readers are dropped.
    pub(crate) async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            self.waiting.push(first);
            // Whoever was woken together with the first one is in the same round.
            tokio::task::yield_now().await;
            while !self.waiting.is_empty() {
                while self.waiting.len() < QUEUE
                    && let Ok(next) = self.queue.try_recv()
                {
                    self.waiting.push(next);
                }
                match self.round().await {
                    Some(index) => {
                        for reply in self.waiting.drain(..) {
                            // The reader may have given up.
                            let _ = reply.send(index);
                        }
                    }
                    None => {
                        tokio::select! {
                            () = tokio::time::sleep(RETRY_PAUSE) => {}
                            true = self.roles.changed() => {}
                        }
                        self.waiting.retain(|reply| !reply.is_closed());
                    }
                }
            }
        }
    }

    async fn round(&self) -> Option<v1::ReadIndexReply> {
        let leader = self.roles.leader()?;
        let round = async {
            match self.group.leader() {
                // The leader's own history needs no comparison.
                Leader::Here { .. } => {
                    Some(v1::ReadIndexReply { index: self.group.core.read_index().await.ok()?, entries: 0 })
                }
                Leader::There(link) => {
                    let timeout_ms = u64::try_from(ROUND_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
                    let request = link.request(v1::ReadIndexRequest { timeout_ms }, Some(ROUND_TIMEOUT));
                    Some(link.client().read_index(request).await.ok()?.into_inner())
                }
                Leader::Unknown => None,
            }
        };
        tokio::select! {
            reply = tokio::time::timeout(ROUND_TIMEOUT, round) => reply.ok()?,
            () = forward::replaced(self.roles.clone(), leader) => None,
        }
    }
}
