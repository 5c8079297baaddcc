//! Supervises this node's participation in Raft, and restarts it after a disk failure or a divergence.
//!
//! A [`RaftSession`] lasts from opening the data directory until closing it. When Raft stops because storage
//! has failed, [`supervise_raft`] closes the session and opens a new one as soon as possible. A store with a
//! failed write is rewritten completely before it is used again (`storage::renewal`).
//!
//! The process keeps running meanwhile. Readers see the last known state until the new session has caught up,
//! so the state does not go backwards. A node that has diverged from the majority saves its state to a backup
//! file and replicates the majority's state from scratch. Like a new node, it is not current until it has
//! caught up.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, task::JoinHandle, time::Instant};

use crate::{
    assemble::{RaftStores, StartupSettings, Tasks, open_node},
    error::StartError,
    membership::{bootstrap::NodeIdentity, catch_up},
    node::{Divergence, Node, set_aside},
    platform::{self, ThreadExitReceiver},
    storage::{DataDir, StorageError},
};

/// Minimum pause between attempts to reopen the data directory. It is short, because a full disk may get
/// space at any time.
const DATA_DIR_REOPEN_PAUSE_MIN: Duration = Duration::from_secs(1);

/// Maximum pause between attempts to reopen the data directory, so that a repaired disk is used within ten
/// seconds.
const DATA_DIR_REOPEN_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The status message of a node that is catching up after a disk failure.
const CATCHING_UP_REASON: &str = "its disk works again, and it is catching up";

/// The status message of a node that is replacing its diverged state.
const DIVERGED_REASON: &str = "its state differed from that of the majority, which it is taking over";

/// The interval at which a node that has left the consensus repeats the error in its log.
const ERROR_LOG_REPEAT_PERIOD: Duration = Duration::from_secs(60);

/// How long tasks and peer calls may keep running after the stop signal.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// The node, its tasks and its log writer, from opening the data directory until closing it.
pub(crate) struct RaftSession {
    node: Arc<Node>,
    stop: watch::Sender<bool>,
    /// The task that supervises the node's background tasks. It ends once they have all stopped.
    tasks: JoinHandle<()>,
    writer: ThreadExitReceiver,
}

/// The state of a node that has diverged from the majority, captured before it is discarded.
struct DivergedState {
    divergence: Divergence,
    /// The state, encoded as a backup file.
    backup: Bytes,
    /// The index of the last entry in the diverged log.
    last_log: u64,
}

/// The `Node` that serves calls on the public `Cluster` handle, and its Raft availability. The `Node` is
/// replaced when Raft restarts.
pub(crate) struct CurrentNode {
    /// The `Node` that serves reads. After a restart of Raft, the old `Node` stays here until the new one has
    /// caught up.
    pub(crate) node: watch::Sender<Arc<Node>>,
    /// The reason why Raft is unavailable on this node, such as a disk failure, or `None` in normal
    /// operation.
    pub(crate) absence: watch::Sender<Option<String>>,
    /// Whether the state of `node` may be served. It is false until a new or emptied node has caught up.
    pub(crate) is_current: watch::Sender<bool>,
}

impl CurrentNode {
    /// Sets whether the state may be served. Subscribers are notified only of a real change.
    fn set_current(&self, is_current: bool) {
        self.is_current.send_if_modified(|known| std::mem::replace(known, is_current) != is_current);
    }
}

impl DivergedState {
    /// Captures the node's state. Raft is stopped first, so that the backup contains every entry that the
    /// node has acknowledged.
    async fn stop_raft_and_capture(node: &Node, divergence: Divergence) -> std::io::Result<Self> {
        let (state, last_log) = node.group.core.shutdown_with_state().await?;
        Ok(Self { divergence, backup: set_aside::encode_state_as_backup(node, &state), last_log })
    }

    /// Writes the diverged state to a backup file, and clears the log and the snapshots.
    async fn back_up_and_discard(&self, settings: &StartupSettings, node: &Node) -> Result<(), StartError> {
        let (path, backup) = (settings.data_dir.clone(), self.backup.clone());
        // Compute the log index that the node must reach before it may vote again. It is at least the end of
        // the discarded log, because the node may have acknowledged all of those entries.
        let votes_from = self.last_log.max(self.divergence.majority_index);
        let file = run_blocking_io(settings, move || DataDir::set_aside(&path, &backup, votes_from)).await?;
        let (index, file) = (self.divergence.index, file.display());
        tracing::error!(
            index, %file,
            "replica diverged from the majority; replacing its state; acknowledged writes may now exist only in this backup file"
        );
        node.differences
            .set_latest_description(format!("differed from the majority at entry {index}: kept in {file}"));
        Ok(())
    }
}

impl RaftSession {
    /// Starts Raft and the node's background tasks. On a restart, the new node inherits the callbacks and
    /// metrics of the old node, `before`.
    pub(crate) async fn start(
        node_identity: &Arc<NodeIdentity>,
        settings: &StartupSettings,
        stores: RaftStores,
        before: Option<&Node>,
    ) -> Result<Self, StartError> {
        let (assembled, writer) = open_node(node_identity, settings, stores, before).await?;
        let (stop, stopping) = watch::channel(false);
        let mut tasks = Tasks::new();
        let node = assembled.spawn_tasks(node_identity, &mut tasks, &stopping);
        let core = node.group.core.clone();
        let tasks = tokio::spawn(supervise_tasks(tasks, stopping, async move { core.shutdown().await }));
        Ok(Self { node, stop, tasks, writer })
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Stops Raft and all tasks, and closes the data directory.
    async fn shutdown(self, node_identity: &NodeIdentity) {
        let dir = node_identity.close();
        self.stop.send_replace(true);
        self.node.group.core.shutdown().await;
        self.node.group.links.close();
        if self.tasks.await.is_err() {
            tracing::error!("the supervisor of the cluster tasks panicked");
        }
        close_storage(self.writer, dir).await;
    }
}

/// Waits for the log writer to exit, and closes the data directory. Raft must already be stopped.
pub(crate) async fn close_storage(writer: ThreadExitReceiver, dir: Option<DataDir>) {
    // Wait for the log writer thread, which exits when openraft's last task drops the log. That task may
    // first have to finish a call to a peer.
    if writer.await.is_err() {
        tracing::error!("the Raft log writer thread panicked");
    }
    let closed = platform::spawn_blocking(move || {
        if let Some(dir) = dir {
            dir.snapshots.close();
        }
    });
    if closed.await.is_err() {
        tracing::error!("cannot close the data directory");
    }
}

/// Restarts Raft after every disk failure or divergence, until `stop` turns true. `session` is the running
/// Raft instance, or `None` if the data directory was unwritable at startup.
pub(crate) async fn supervise_raft(
    settings: StartupSettings,
    node_identity: Arc<NodeIdentity>,
    published: Arc<CurrentNode>,
    mut session: Option<RaftSession>,
    mut stop: watch::Receiver<bool>,
) {
    // The index that replaces a discarded state. It is retained if Raft stops again before reaching the index.
    let mut majority_index = None;
    loop {
        let mut diverged_state = None;
        if let Some(present) = session.take() {
            let core = &present.node.group.core;
            let reason = tokio::select! {
                () = wait_for_stop(&mut stop) => return present.shutdown(&node_identity).await,
                divergence = wait_for_divergence(&present.node) => match DivergedState::stop_raft_and_capture(&present.node, divergence).await {
                    Ok(found) => {
                        present.node.differences.increment();
                        published.set_current(false);
                        majority_index = Some(found.divergence.majority_index);
                        diverged_state = Some(found);
                        DIVERGED_REASON.to_owned()
                    }
                    // The diverged state could not be backed up, so restart Raft without discarding it. The
                    // divergence will be detected again.
                    Err(error) => format!("its state differs from the majority's and cannot be saved: {error}"),
                },
                reason = core.wait_until_stopped() => reason,
                never = become_current(&node_identity, &published, &present.node) => match never {},
            };
            if *published.is_current.borrow() {
                tracing::error!(
                    %reason,
                    "this node has left the consensus: it serves its last known state and rejoins by itself"
                );
            } else {
                tracing::error!(%reason, "this node has left the consensus and rejoins by itself");
            }
            published.absence.send_replace(Some(reason));
            present.shutdown(&node_identity).await;
        }
        let next = tokio::select! {
            () = wait_for_stop(&mut stop) => return drop(node_identity.close()),
            next = restart_raft_with_retries(&settings, &node_identity, &published, diverged_state.as_ref()) => next,
        };
        let (why, target_index) = match majority_index {
            Some(index) => (DIVERGED_REASON, index),
            None => (CATCHING_UP_REASON, *published.node.borrow().replica.served().borrow()),
        };
        published.absence.send_replace(Some(why.to_owned()));
        let has_caught_up = tokio::select! {
            () = wait_for_stop(&mut stop) => return next.shutdown(&node_identity).await,
            _ = next.node.group.core.wait_until_stopped() => false,
            _ = wait_for_divergence(&next.node) => false,
            is_reached = wait_until_servable(&node_identity, &published, &next.node, target_index) => is_reached,
        };
        if has_caught_up {
            // Copy the draining flag from the old node to its replacement, because a shutdown may have begun
            // while the replacement was catching up.
            if published.node.borrow().election.is_draining() {
                next.node.election.mark_draining();
            }
            majority_index = None;
            published.node.send_replace(next.node.clone());
            // Notify the subscribers even if the revision is unchanged, because the records may differ.
            let replica = &next.node.replica;
            replica
                .subscriptions
                .record_revision
                .send_replace(replica.read_served(|state| state.records().revision()));
            published.absence.send_replace(None);
            tracing::info!("this node has rejoined the consensus");
        }
        session = Some(next);
    }
}

/// Waits until the restarted `node` may replace the published one. Returns `false` if the node stops first.
async fn wait_until_servable(
    node_identity: &NodeIdentity,
    published: &CurrentNode,
    node: &Node,
    target_index: u64,
) -> bool {
    // If the disk failed while the node was behind, the stored state can be one that the node has only replayed.
    if *published.is_current.borrow() {
        catch_up::wait_until_caught_up(node_identity, node).await;
    }
    node.replica.served().wait_for(|index| *index >= target_index).await.is_ok()
}

/// Marks this node as current once `node` has caught up, unless readers still see an earlier `Node`.
async fn become_current(
    node_identity: &NodeIdentity,
    published: &CurrentNode,
    node: &Arc<Node>,
) -> Infallible {
    let is_published = Arc::ptr_eq(&published.node.borrow(), node);
    if is_published {
        catch_up::wait_until_caught_up(node_identity, node).await;
        published.set_current(true);
    }
    std::future::pending().await
}

async fn wait_for_divergence(node: &Node) -> Divergence {
    let mut diverged = node.diverged.subscribe();
    loop {
        if let Some(divergence) = *diverged.borrow_and_update() {
            return divergence;
        }
        let _ = diverged.changed().await;
    }
}

async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    // A dropped sender also counts as a stop signal.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Retries opening the data directory and starting Raft until both succeed.
async fn restart_raft_with_retries(
    settings: &StartupSettings,
    node_identity: &Arc<NodeIdentity>,
    published: &CurrentNode,
    mut diverged_state: Option<&DivergedState>,
) -> RaftSession {
    let mut reminded = Instant::now();
    // Pause before the first attempt after a disk failure, so that the disk can recover. After a divergence,
    // reopen the data directory immediately.
    let mut pause = if diverged_state.is_some() { Duration::ZERO } else { DATA_DIR_REOPEN_PAUSE_MIN };
    loop {
        tokio::time::sleep(pause).await;
        let begun = Instant::now();
        let returned = async {
            if let Some(state) = diverged_state {
                let node = published.node.borrow().clone();
                state.back_up_and_discard(settings, &node).await?;
                diverged_state = None;
            }
            restart_raft(settings, node_identity, published).await
        };
        let problem = match returned.await {
            Ok(session) => return session,
            Err(error) => error.to_string(),
        };
        // Pause longer after a slow attempt, so that rereading a large damaged store does not take CPU time
        // from the proxy.
        pause = (begun.elapsed() * 4).clamp(DATA_DIR_REOPEN_PAUSE_MIN, DATA_DIR_REOPEN_PAUSE_MAX);
        if reminded.elapsed() >= ERROR_LOG_REPEAT_PERIOD {
            tracing::error!(%problem, "cannot reopen the data directory; this node takes no part in the consensus and keeps retrying");
            reminded = Instant::now();
        }
        published.absence.send_replace(Some(problem));
    }
}

async fn restart_raft(
    settings: &StartupSettings,
    node_identity: &Arc<NodeIdentity>,
    published: &CurrentNode,
) -> Result<RaftSession, StartError> {
    let (path, format) = (settings.data_dir.clone(), node_identity.profile.configured.format);
    let dir = run_blocking_io(settings, move || DataDir::reopen(&path, format)).await?;
    let stores = RaftStores::from_data_dir(&dir);
    node_identity
        .reopen(dir)
        .map_err(|problem| StartError::DataDir { path: settings.data_dir.clone(), problem })?;
    let before = published.node.borrow().clone();
    let session = RaftSession::start(node_identity, settings, stores, Some(&*before)).await;
    if session.is_err() {
        drop(node_identity.close());
    }
    session
}

/// Runs blocking disk I/O outside the async worker threads.
pub(crate) async fn run_blocking_io<T: Send + 'static>(
    settings: &StartupSettings,
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StartError> {
    match platform::spawn_blocking(work).await {
        Ok(done) => done.map_err(StartError::from),
        Err(error) => {
            Err(StartError::DataDir { path: settings.data_dir.clone(), problem: error.to_string() })
        }
    }
}

/// Supervises the node's tasks until `stop` turns true. If a task panics, Raft is stopped so that it
/// restarts, because a leader with a missing task would keep its leadership without processing writes.
async fn supervise_tasks(
    mut tasks: Tasks,
    mut stop: watch::Receiver<bool>,
    end_core: impl Future<Output = ()>,
) {
    let watched = async {
        while let Some(ended) = tasks.join_next().await {
            if ended.is_err() {
                tracing::error!("a cluster task panicked, which is a bug; restarting Raft on this node");
                return end_core.await;
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = watched => {}
    }
    join_or_abort(tasks).await;
}

/// Waits briefly for the tasks to finish, and then aborts the rest.
pub(crate) async fn join_or_abort(mut tasks: Tasks) {
    let ended = async { while tasks.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, ended).await;
    tasks.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn raft_is_stopped_when_a_task_panics_but_not_when_it_finishes() {
        let (stop, stopping) = watch::channel(false);
        let (mut sound, mut defective) = (Tasks::new(), Tasks::new());
        sound.spawn(async {});
        defective.spawn(async { panic!("a defect") });
        let core = watch::Sender::new("runs");
        let end_core = |status| {
            let core = core.clone();
            async move { _ = core.send_replace(status) }
        };
        supervise_tasks(defective, stopping.clone(), end_core("ended")).await;
        assert_eq!(*core.borrow(), "ended");
        let mut supervisor = std::pin::pin!(supervise_tasks(sound, stopping, end_core("ended twice")));
        // The supervisor must keep running after a task finishes normally. tokio's paused clock guarantees
        // that the task has finished before this timeout.
        assert!(tokio::time::timeout(SHUTDOWN_GRACE, &mut supervisor).await.is_err());
        stop.send_replace(true);
        supervisor.await;
        assert_eq!(*core.borrow(), "ended");
    }
}
