//! Linearizable reads, using Raft's read index.
//!
//! One round of messages to a majority yields the read index for all readers that were queued before the
//! round began. Later readers must wait for the next round. On a follower, a round is one call to the leader.
//!
//! The reader waits until the index is applied and then compares its log hash with the leader's, because a
//! node with a restored disk may have applied other entries up to the same index.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use gogate_proto::v1;
use tokio::sync::{mpsc, oneshot};

use crate::{
    bugs,
    consensus::{
        forward,
        group::{Leader, RaftGroup},
    },
    raft::{RaftStateWatcher, Replica, StateMachine},
};

/// Maximum number of queued reads. Further reads fail immediately.
const QUEUE_CAPACITY: usize = 8192;

/// Timeout for obtaining the read index. The wait ends earlier if another node becomes the leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before retrying a failed read index request. A leader change ends the pause early.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A handle for linearizable reads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LinearizableReader<M: StateMachine> {
    queue: mpsc::Sender<oneshot::Sender<v1::ReadIndexReply>>,
    replica: Arc<Replica<M>>,
}

/// The task that obtains one read index for all queued readers.
pub(crate) struct ReadBatcher<M: StateMachine> {
    group: RaftGroup<M>,
    roles: RaftStateWatcher,
    queue: mpsc::Receiver<oneshot::Sender<v1::ReadIndexReply>>,
    waiting: Vec<oneshot::Sender<v1::ReadIndexReply>>,
}

impl<M: StateMachine> LinearizableReader<M> {
    /// Returns once the state that this node serves holds every write that was acknowledged before the call. Dropping the
    /// future cancels it.
    pub(crate) fn wait_for_read_index(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            loop {
                let ((reply, replied), begun) = (oneshot::channel(), tokio::time::Instant::now());
                self.queue
                    .try_send(reply)
                    .map_err(|_| "too many reads are waiting on this node".to_owned())?;
                let leader: v1::ReadIndexReply =
                    replied.await.map_err(|_| "this node is stopping".to_owned())?;
                self.replica.wait_until_applied(leader.index).await;
                match self.replica.log_hash_at(leader.index) {
                    _ if leader.entries == 0 || bugs::is_enabled("index-only-read") => {}
                    Some(own) if own.hash == leader.entries => {}
                    Some(_) => return Err("this node's state differs from the leader's".to_owned()),
                    // The log hash at the read index is unknown, because a snapshot replaced that entry. Retry
                    // the read with a later index.
                    None => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                        continue;
                    }
                }
                self.replica.note_commit(leader.index, begun);
                if *self.replica.served().borrow() >= leader.index {
                    return Ok(());
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        })
    }
}

/// Handles a follower's read index request on the leader.
pub(crate) async fn handle_read_index<M: StateMachine>(
    group: &RaftGroup<M>,
    replica: &Replica<M>,
) -> Result<v1::ReadIndexReply, String> {
    let index = group.core.read_index().await?;
    replica.wait_until_applied(index).await;
    let held = replica.log_hash_at(index).ok_or("the leader has installed a snapshot")?;
    Ok(v1::ReadIndexReply { index, entries: held.hash })
}

impl<M: StateMachine> ReadBatcher<M> {
    pub(crate) fn new(group: RaftGroup<M>, replica: Arc<Replica<M>>) -> (LinearizableReader<M>, Self) {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        let rounds = Self { roles: group.core.state_watcher(), group, queue, waiting: Vec::new() };
        (LinearizableReader { queue: sender, replica }, rounds)
    }

    /// Serves queued reads until all [`LinearizableReader`]s are dropped.
    pub(crate) async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            self.waiting.push(first);
            // Yield, so that readers which were woken at the same time share one read index request.
            tokio::task::yield_now().await;
            while !self.waiting.is_empty() {
                while self.waiting.len() < QUEUE_CAPACITY
                    && let Ok(next) = self.queue.try_recv()
                {
                    self.waiting.push(next);
                }
                match self.fetch_read_index().await {
                    Some(index) => {
                        for reply in self.waiting.drain(..) {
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

    async fn fetch_read_index(&self) -> Option<v1::ReadIndexReply> {
        let leader = self.roles.leader()?;
        let round = async {
            match self.group.leader() {
                // On the leader, get the read index locally. The log hash is left at 0, because only
                // followers compare their log with the leader's.
                Leader::Here { .. } => {
                    Some(v1::ReadIndexReply { index: self.group.core.read_index().await.ok()?, entries: 0 })
                }
                Leader::There(link) => {
                    let timeout_ms = u64::try_from(READ_INDEX_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
                    let request = link.request(v1::ReadIndexRequest { timeout_ms }, Some(READ_INDEX_TIMEOUT));
                    Some(link.client().read_index(request).await.ok()?.into_inner())
                }
                Leader::Unknown => None,
            }
        };
        tokio::select! {
            reply = tokio::time::timeout(READ_INDEX_TIMEOUT, round) => reply.ok()?,
            () = forward::wait_for_new_leader(self.roles.clone(), leader) => None,
        }
    }
}
