//! This node's part in its group, for as long as its disk lets it take part.
//!
//! Job: a [`Session`] is one opening of the data folder: the node, its tasks, and the log's writer. [`take_part`]
//! closes it when the core has stopped, which it does when the log, a snapshot or the disk fails, and opens the next
//! one as soon as that is possible. Invariants: the process goes on, and so does whoever reads the state: what is shown
//! is what was last known, and never goes back; a store in which a write failed is written anew as a whole before it is
//! used (`storage::renewal`). A node whose state is not the majority's sets it aside and starts over. Neighbours: `handle` starts it and is the callers' side, `node` is what runs.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, task::JoinHandle, time::Instant};

use crate::{
    error::StartError,
    membership::bootstrap::NodeIdentity,
    node::{Divergence, Node, set_aside},
    parts::{Settings, Stores, Tasks, open_node},
    platform::{self, ThreadEnd},
    storage::{DataDir, StorageError},
};

/// Between the end of one session and the next try to begin another: a disk has room again at any moment.
const RETURN_PAUSE: Duration = Duration::from_secs(1);

/// The same after a try that took long: a disk that works again is used within ten seconds.
const RETURN_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Why this node takes no part while its disk works again.
const CATCHES_UP: &str = "its disk works again, and it is catching up";

/// Why it takes none while it takes over another state.
const STARTS_OVER: &str = "its state differed from that of the majority, which it is taking over";

/// How often it is logged that this node takes no part.
const REMINDER_PERIOD: Duration = Duration::from_secs(60);

/// How long the calls of peers may go on after the end was announced.
const GRACE: Duration = Duration::from_millis(500);

/// One opening of the data folder.
pub(crate) struct Session {
    node: Arc<Node>,
    stop: watch::Sender<bool>,
    /// [`own`], which ends when `stop` turned true and they have.
    tasks: JoinHandle<()>,
    writer: ThreadEnd,
}

/// What a node held that was not what the majority holds.
struct Differing {
    divergence: Divergence,
    /// As a backup has it.
    held: Bytes,
    /// Where its log ended.
    last_log: u64,
}

/// What callers see of it.
pub(crate) struct Shown {
    /// The node of the present session, or of the last one while there is none.
    pub(crate) node: watch::Sender<Arc<Node>>,
    /// Why this node takes no part, while it does not.
    pub(crate) absence: watch::Sender<Option<String>>,
}

// === impl Differing ===

impl Differing {
    /// Stops the node's core first, so that the backup contains every entry that the node has acknowledged.
    async fn of(node: &Node, divergence: Divergence) -> std::io::Result<Self> {
        let (state, last_log) = node.group.core.shutdown_with_state().await?;
        Ok(Self { divergence, held: set_aside::backup_file(node, &state), last_log })
    }

    /// Returns once the data folder holds nothing of it but a file to restore it from.
    async fn set_aside(&self, settings: &Settings, node: &Node) -> Result<(), StartError> {
        let (path, held) = (settings.data_dir.clone(), self.held.clone());
        // It may have acknowledged all that its log had.
        let votes_from = self.last_log.max(self.divergence.majority_index);
        let file = blocking(settings, move || DataDir::set_aside(&path, &held, votes_from)).await?;
        let (index, file) = (self.divergence.index, file.display());
        tracing::error!(
            index, %file,
            "this node held another state than the majority, and takes theirs; acknowledged writes may now exist only in this backup file"
        );
        node.differences.note(format!("differed from the majority at entry {index}: kept in {file}"));
        Ok(())
    }
}

// === impl Session ===

impl Session {
    /// `before`: the node of the session before, whose callers go on.
    pub(crate) async fn begin(
        node_identity: &Arc<NodeIdentity>,
        settings: &Settings,
        stores: Stores,
        before: Option<&Node>,
    ) -> Result<Self, StartError> {
        let (parts, writer) = open_node(node_identity, settings, stores, before).await?;
        let (stop, stopping) = watch::channel(false);
        let mut tasks = Tasks::new();
        let node = parts.run(node_identity, &mut tasks, &stopping);
        let core = node.group.core.clone();
        let tasks = tokio::spawn(own(tasks, stopping, async move { core.shutdown().await }));
        Ok(Self { node, stop, tasks, writer })
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns when the data folder is closed.
    async fn end(self, node_identity: &NodeIdentity) {
        let dir = node_identity.close();
        self.stop.send_replace(true);
        self.node.group.core.shutdown().await;
        self.node.group.links.close();
        if self.tasks.await.is_err() {
            tracing::error!("the owner of the node's tasks panicked");
        }
        close(self.writer, dir).await;
    }
}

/// Returns when the data folder of a node whose core has ended is closed.
pub(crate) async fn close(writer: ThreadEnd, dir: Option<DataDir>) {
    // The writer ends when the library's last task has let go of the log, which waits for one call at most.
    if writer.await.is_err() {
        tracing::error!("the log's writer panicked");
    }
    let closed = platform::spawn_blocking(move || {
        if let Some(dir) = dir {
            dir.snapshots.close();
        }
    });
    if closed.await.is_err() {
        tracing::error!("the data folder could not be closed");
    }
}

/// Takes part until `stop` turns true, in one session after another. Without a first one, the node that is shown knows
/// what a copy of the data folder held.
pub(crate) async fn take_part(
    settings: Settings,
    node_identity: Arc<NodeIdentity>,
    shown: Arc<Shown>,
    mut session: Option<Session>,
    mut stop: watch::Receiver<bool>,
) {
    loop {
        let mut differing = None;
        if let Some(present) = session.take() {
            let core = &present.node.group.core;
            let reason = tokio::select! {
                () = ends(&mut stop) => return present.end(&node_identity).await,
                divergence = diverges(&present.node) => match Differing::of(&present.node, divergence).await {
                    Ok(found) => {
                        present.node.differences.count();
                        differing = Some(found);
                        STARTS_OVER.to_owned()
                    }
                    // Nothing is discarded without a file. The next session finds the divergence again.
                    Err(error) => format!("its state differs from the majority's and cannot be saved: {error}"),
                },
                reason = core.stopped() => reason,
            };
            tracing::error!(
                %reason,
                "this node has left the consensus: it serves its last known state and rejoins by itself"
            );
            shown.absence.send_replace(Some(reason));
            present.end(&node_identity).await;
        }
        let next = tokio::select! {
            () = ends(&mut stop) => return drop(node_identity.close()),
            next = return_to_group(&settings, &node_identity, &shown, differing.as_ref()) => next,
        };
        let (why, known) = match &differing {
            Some(differing) => (STARTS_OVER, differing.divergence.majority_index),
            None => (CATCHES_UP, *shown.node.borrow().replica.applied().borrow()),
        };
        shown.absence.send_replace(Some(why.to_owned()));
        let has_caught_up = tokio::select! {
            () = ends(&mut stop) => return next.end(&node_identity).await,
            // It failed once more: what was shown stays.
            _ = next.node.group.core.stopped() => false,
            _ = diverges(&next.node) => false,
            () = next.node.replica.reaches(known) => true,
        };
        if has_caught_up {
            // A drain may have begun meanwhile.
            if shown.node.borrow().election.holds_back() {
                next.node.election.hold_back();
            }
            shown.node.send_replace(next.node.clone());
            shown.absence.send_replace(None);
            tracing::info!("this node has rejoined the consensus");
        }
        session = Some(next);
    }
}

async fn diverges(node: &Node) -> Divergence {
    let mut diverged = node.diverged.subscribe();
    loop {
        if let Some(divergence) = *diverged.borrow_and_update() {
            return divergence;
        }
        // The node holds the sender, so the channel stays open.
        let _ = diverged.changed().await;
    }
}

async fn ends(stop: &mut watch::Receiver<bool>) {
    // Without a sender nobody is left to wait for.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Opens the data folder as often as it takes.
async fn return_to_group(
    settings: &Settings,
    node_identity: &Arc<NodeIdentity>,
    shown: &Shown,
    mut differing: Option<&Differing>,
) -> Session {
    let mut reminded = Instant::now();
    // A disk that failed needs a moment, and one that holds the wrong thing does not.
    let mut pause = if differing.is_some() { Duration::ZERO } else { RETURN_PAUSE };
    loop {
        tokio::time::sleep(pause).await;
        let begun = Instant::now();
        let returned = async {
            if let Some(held) = differing {
                let node = shown.node.borrow().clone();
                held.set_aside(settings, &node).await?;
                differing = None;
            }
            reopen(settings, node_identity, shown).await
        };
        let problem = match returned.await {
            Ok(session) => return session,
            Err(error) => error.to_string(),
        };
        // A large store that is damaged takes long to read: the processors are for the proxy.
        pause = (begun.elapsed() * 4).clamp(RETURN_PAUSE, RETURN_PAUSE_MAX);
        if reminded.elapsed() >= REMINDER_PERIOD {
            tracing::error!(%problem, "this node takes no part in the consensus");
            reminded = Instant::now();
        }
        shown.absence.send_replace(Some(problem));
    }
}

async fn reopen(
    settings: &Settings,
    node_identity: &Arc<NodeIdentity>,
    shown: &Shown,
) -> Result<Session, StartError> {
    let (path, format) = (settings.data_dir.clone(), node_identity.profile.configured.format);
    let dir = blocking(settings, move || DataDir::reopen(&path, format)).await?;
    let stores = Stores::of(&dir);
    node_identity
        .reopen(dir)
        .map_err(|problem| StartError::DataDir { path: settings.data_dir.clone(), problem })?;
    let before = shown.node.borrow().clone();
    let session = Session::begin(node_identity, settings, stores, Some(&*before)).await;
    if session.is_err() {
        drop(node_identity.close());
    }
    session
}

/// Runs what waits for the disk off the tasks' threads.
pub(crate) async fn blocking<T: Send + 'static>(
    settings: &Settings,
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StartError> {
    match platform::spawn_blocking(work).await {
        Ok(done) => done.map_err(StartError::from),
        Err(error) => {
            Err(StartError::DataDir { path: settings.data_dir.clone(), problem: error.to_string() })
        }
    }
}

/// Owns the node's tasks until `stop` turns true. One that panics takes the core with it, and so the session: a leader
/// that takes no writes any more would lead on, and keep the others from it.
async fn own(mut tasks: Tasks, mut stop: watch::Receiver<bool>, end_core: impl Future<Output = ()>) {
    let watched = async {
        while let Some(ended) = tasks.join_next().await {
            if ended.is_err() {
                tracing::error!("a cluster task panicked, which is a bug");
                return end_core.await;
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = watched => {}
    }
    end(tasks).await;
}

/// Gives the tasks a moment to end by themselves.
pub(crate) async fn end(mut tasks: Tasks) {
    let ended = async { while tasks.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(GRACE, ended).await;
    tasks.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_ends_the_core_and_one_that_ends_does_not() {
        let (stop, stopping) = watch::channel(false);
        let (mut sound, mut defective) = (Tasks::new(), Tasks::new());
        sound.spawn(async {});
        defective.spawn(async { panic!("a defect") });
        let core = watch::Sender::new("runs");
        let end_core = |said| {
            let core = core.clone();
            async move { _ = core.send_replace(said) }
        };
        own(defective, stopping.clone(), end_core("ended")).await;
        assert_eq!(*core.borrow(), "ended");
        stop.send_replace(true);
        own(sound, stopping, end_core("ended twice")).await;
        assert_eq!(*core.borrow(), "ended");
    }
}
