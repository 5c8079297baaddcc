//! The adapter for `openraft`. No other module uses that library.
//!
//! [`RaftHandle`] replicates any [`StateMachine`] for the rest of the crate. `log_store` and
//! `state_machine` implement openraft's storage, `network` sends its calls, `calls` receives them, and `convert`
//! translates its types. Nothing here retries a write.
//!
//! openraft's timers are off, because they are fixed (`openraft_limits` has the tests). `consensus::election` and
//! `consensus::leadership` replace them, with timeouts that follow the measured latency.

mod calls;
mod compaction;
mod compat;
mod convert;
mod fence;
mod handshake;
mod held_state;
mod latency;
mod learner;
mod links;
mod liveness;
mod log_limits;
mod log_store;
mod machine;
mod network;
#[cfg(test)]
mod openraft_limits;
mod peer;
mod recent_hashes;
mod recent_text;
mod replica;
mod replication;
mod snapshot_transfer;
mod state_machine;
pub(crate) mod stream;
#[cfg(test)]
mod suite;
mod types;
mod watcher;
pub(crate) mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_proto::v1;
use openraft::{
    ChangeMembers, Config, LinearizerOption, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy,
    StepDownPolicy,
    async_runtime::WatchReceiver,
    errors::{ClientWriteError, InitializeError, RaftError},
    impls::ProgressResponder,
};
use tokio::sync::{RwLock, Semaphore, watch};

use self::{
    log_store::LogView,
    network::Network,
    peer::{CONCURRENT_LARGE_LEARNER_MESSAGES_MAX, NetworkContext},
    snapshot_transfer::SnapshotReceiver,
    types::{Proposal, TypeConfig},
};
use crate::{
    config::Timers,
    platform,
    storage::codec::{self, LogPosition, NodeId, NodeRecord},
};

pub(crate) use self::{
    compaction::LogGrowth,
    convert::log_position_from_message,
    fence::{fence, is_fenced, unfenced},
    latency::LatencyTracker,
    learner::learner_heartbeat_interval,
    links::{DEDICATED_CONNECTION_IDLE_TIMEOUT, PROBE_TIMEOUT, PeerLink, PeerLinks, was_request_never_sent},
    liveness::PeerLiveness,
    log_limits::{LogLimits, LogSpace},
    log_store::{CommitIndexWriter, RaftLog},
    machine::{CommittedEntry, StateMachine},
    peer::{HeartbeatReply, send_heartbeat},
    recent_hashes::HashAtIndex,
    replica::Replica,
    state_machine::StateMachineAdapter,
    watcher::{Membership, RaftStateWatcher},
};

/// The error of submitting a batch to the Raft log.
#[derive(Debug)]
pub(crate) enum SubmitError {
    /// This node does not lead, or no majority has acknowledged its leadership yet. The batch never reached its log.
    NotLeader,
    /// The batch may be in the log, but this node lost the leadership or stopped before it was applied.
    Unknown,
}

/// A handle to the running openraft instance.
#[derive(Clone)]
pub(crate) struct RaftHandle<M: StateMachine> {
    id: NodeId,
    raft: openraft::Raft<TypeConfig, StateMachineAdapter<M>>,
    log: LogView,
    replica: Arc<Replica<M>>,
    liveness: Arc<PeerLiveness>,
    /// The term and node id of the last leader that this node refused because their logs had diverged.
    refused_leader: watch::Sender<Option<v1::Vote>>,
    /// This node's term when Raft was started.
    term_at_start: u64,
    /// Keeps a sole voter from electing itself while a leader's message is validated and applied. Message
    /// handlers take the read lock, and [`RaftHandle::start_election`] takes the write lock.
    checked_messages: Arc<RwLock<()>>,
    roles: RaftStateWatcher,
    incoming_snapshot: Arc<SnapshotReceiver>,
}

/// A snapshot of Raft's replication progress, for status reports and metrics.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplicationProgress {
    pub(crate) term: u64,
    /// The last known leader of this term, which may be down.
    pub(crate) leader: Option<NodeId>,
    pub(crate) role: &'static str,
    pub(crate) last_log: u64,
    /// The index up to which each node's log matches the leader's. Empty unless this node is the leader.
    pub(crate) matched: BTreeMap<NodeId, u64>,
}

/// The default number of entries between snapshots. The same number of entries is retained after compaction,
/// so that a slightly lagging node can catch up without a snapshot.
const SNAPSHOT_ENTRIES_DEFAULT: u64 = 50_000;

/// Maximum number of entries in one `AppendEntries` call. `log_store` limits their total size.
const APPEND_ENTRIES_MAX: u64 = 256;

/// The value of openraft's timeouts and of its leader lease, which must never expire. It is one year.
const NEVER_MS: u64 = 365 * 24 * 3600 * 1000;

/// How long the leader waits for a majority to confirm its leadership for a read.
const READ_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for which a sole voter blocks incoming appends and snapshots while it elects itself.
/// [`RaftHandle::start_election`] explains why it blocks them.
const SINGLE_VOTER_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

impl<M: StateMachine> RaftHandle<M> {
    /// Applies the log up to the last known commit index, and starts openraft.
    pub(crate) async fn start(
        id: NodeId,
        cluster: &str,
        timers: &Timers,
        links: PeerLinks,
        mut log: RaftLog,
        mut machine: StateMachineAdapter<M>,
    ) -> Result<Self, String> {
        let config = openraft_config(cluster, timers).validate().map_err(|error| error.to_string())?;
        log.align_with_snapshot(machine.applied()).await.map_err(|error| error.to_string())?;
        let view = log.view();
        machine.follow_log(log.watch_durable_index());
        machine.replay(&view).await.map_err(|error| error.to_string())?;
        let replica = machine.replica();
        replica.note_start(view.last_log_id().map_or(0, |last| last.index));
        let incoming_snapshot = Arc::new(SnapshotReceiver::new(machine.snapshots()));
        let liveness = Arc::<PeerLiveness>::default();
        let context = NetworkContext {
            durable: log.watch_durable_index(),
            log: view.clone(),
            replica: replica.clone(),
            liveness: liveness.clone(),
            learner_transfers: Semaphore::new(CONCURRENT_LARGE_LEARNER_MESSAGES_MAX),
        };
        let network = Network { links, context: Arc::new(context) };
        let term_at_start = view.saved_vote().map_or(0, |vote| vote.leader_id.term);
        let raft = openraft::Raft::new(id, Arc::new(config), network, log, machine)
            .await
            .map_err(|error| error.to_string())?;
        // Send openraft a no-op request to wait for its initialization. Until then, its metrics show an empty
        // membership and vote.
        raft.with_raft_state(|_| ()).await.map_err(|error| error.to_string())?;
        let (refused_leader, refusals) = watch::channel(None);
        Ok(Self {
            id,
            roles: RaftStateWatcher::start(id, raft.server_metrics(), liveness.clone(), refusals),
            raft,
            log: view,
            replica,
            liveness,
            refused_leader,
            term_at_start,
            checked_messages: Arc::default(),
            incoming_snapshot,
        })
    }

    /// Submits a batch to the log. Batches are appended in call order, and the returned future completes when
    /// the entry is applied.
    pub(crate) async fn submit(
        &self,
        batch: Bytes,
    ) -> impl Future<Output = Result<Vec<M::Outcome>, SubmitError>> + use<M> {
        let (responder, reply) = ProgressResponder::complete_only();
        let submitted = self.raft.client_write_ff(Proposal(batch), Some(responder)).await;
        async move {
            // If Raft had already stopped, the batch was not appended.
            submitted.map_err(|_| SubmitError::NotLeader)?;
            match reply.await {
                Ok(Ok(response)) => {
                    response.data.downcast().map(|outcomes| *outcomes).map_err(|_| SubmitError::Unknown)
                }
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(SubmitError::NotLeader),
                // The entry was replaced in this node's log, or Raft stopped after it received the batch.
                Ok(Err(_)) | Err(_) => Err(SubmitError::Unknown),
            }
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn liveness(&self) -> &PeerLiveness {
        &self.liveness
    }

    /// Watches the term and node id of the last leader that this node refused because their logs had
    /// diverged.
    pub(crate) fn watch_refused_leader(&self) -> watch::Receiver<Option<v1::Vote>> {
        self.refused_leader.subscribe()
    }

    pub(crate) fn state_watcher(&self) -> RaftStateWatcher {
        self.roles.clone()
    }

    /// Confirms the leadership with a majority, and returns the index that a linearizable read must wait for.
    pub(crate) async fn read_index(&self) -> Result<u64, String> {
        let option =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(READ_CONFIRMATION_TIMEOUT);
        let linearizer = self.raft.get_read_linearizer(option).await.map_err(|error| error.to_string())?;
        Ok(linearizer.read_log_id().index())
    }

    /// Returns the position of this node's last log entry.
    pub(crate) fn last_log_position(&self) -> Option<LogPosition> {
        self.log.last_log_id().map(convert::position_from_log_id)
    }

    /// Returns the term and node id of the current leader, once this node has applied an entry of that
    /// leader.
    pub(crate) fn followed_leader_vote(&self) -> Option<v1::Vote> {
        let vote = self.log.saved_vote().filter(|vote| vote.committed)?;
        let applied = self.raft.data_metrics().borrow_watched().last_applied?;
        let is_followed = applied.leader_id == vote.leader_id
            && self.state_watcher().leader() == Some(vote.leader_id.node_id);
        is_followed.then(|| convert::vote_to_message(&vote))
    }

    /// Returns the state that results from the whole log, including the entries that are not known to be
    /// committed.
    pub(crate) async fn state_including_uncommitted(&self) -> io::Result<M> {
        let (frozen, next) = self.replica.copy_state();
        let entries = self.log.entries(next..u64::MAX).await?;
        let replay = move || {
            let mut state = M::decode_snapshot(&M::encode_snapshot(&frozen))?;
            for entry in entries {
                state.apply_entry(convert::decode_entry(&entry)?, &mut M::Changes::default());
            }
            Ok::<_, codec::CodecError>(state)
        };
        platform::spawn_blocking(replay).await?.map_err(io::Error::other)
    }

    /// Stops openraft, and returns the final [`Self::state_including_uncommitted`] and the index of the last
    /// entry.
    pub(crate) async fn shutdown_with_state(&self) -> io::Result<(M, u64)> {
        let _log = self.log.keep_open();
        self.shutdown().await;
        Ok((self.state_including_uncommitted().await?, self.last_log_position().map_or(0, |last| last.index)))
    }

    /// Returns whether this node has neither a vote nor a log, so that it cannot have contributed to any
    /// commit.
    pub(crate) async fn has_no_vote_or_log(&self) -> bool {
        self.raft.is_initialized().await.is_ok_and(|initialized| !initialized)
    }

    /// Makes openraft send an append to every voter, so that a deposed leader learns of the newer election
    /// from the responses.
    pub(crate) async fn trigger_heartbeat(&self) {
        // Ignore the error, which only means that Raft has stopped.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Starts an election immediately.
    ///
    /// A sole voter wins and commits an entry without contacting any peer. If it runs on a restored disk, the
    /// real leader may be sending it entries at the same time, and the commit would invalidate their
    /// divergence check. Incoming appends and snapshots are therefore blocked until the new entry is applied.
    pub(crate) async fn start_election(&self) {
        let is_alone = || self.state_watcher().membership().is_majority(&[self.id].into());
        // Ignore the error, which only means that Raft has stopped.
        let campaign = async || _ = self.raft.trigger().elect(false).await;
        if !is_alone() {
            return campaign().await;
        }
        let vote = self.log.saved_vote();
        let _exclusive = self.checked_messages.write().await;
        // Skip the election if the vote changed while waiting for the lock, because a leader may have
        // contacted this node.
        if self.log.saved_vote() == vote {
            let (last, wait) = (self.log.last_log_id(), self.raft.wait(Some(SINGLE_VOTER_ELECTION_TIMEOUT)));
            campaign().await;
            let _ = wait.metrics(|metrics| metrics.last_applied > last, "the first entry is applied").await;
        }
    }

    /// Writes the first membership. Repeating it is harmless.
    pub(crate) async fn initialize_membership(
        &self,
        nodes: BTreeMap<NodeId, NodeRecord>,
    ) -> Result<(), String> {
        match self.raft.initialize(nodes).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Adds `nodes` as learners, and returns once the change is committed.
    pub(crate) async fn add_learners(&self, nodes: BTreeMap<NodeId, NodeRecord>) -> Result<(), String> {
        self.change_membership(ChangeMembers::AddNodes(nodes), true).await
    }

    /// Replaces the set of voters. Former voters are removed from the cluster.
    pub(crate) async fn change_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), String> {
        self.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await
    }

    /// Turns a voter into a learner, which only the deliberate bug `move-demotes` does.
    pub(crate) async fn demote(&self, id: NodeId) -> Result<(), String> {
        self.change_membership(ChangeMembers::RemoveVoters([id].into()), true).await
    }

    /// Replaces the membership record of node `id`. A voter may get a new address only after its old one was fenced,
    /// or the other voters have confirmed the move.
    pub(crate) async fn update_node_record(&self, id: NodeId, node: NodeRecord) -> Result<(), String> {
        self.change_membership(ChangeMembers::SetNodes([(id, node)].into()), true).await
    }

    /// Removes learners from the cluster.
    pub(crate) async fn remove_learners(&self, nodes: BTreeSet<NodeId>) -> Result<(), String> {
        self.change_membership(ChangeMembers::RemoveNodes(nodes), false).await
    }

    /// Commits `change`. With `keeps_former_voters`, the voters that it removes become learners.
    async fn change_membership(
        &self,
        change: ChangeMembers<NodeId, NodeRecord>,
        keeps_former_voters: bool,
    ) -> Result<(), String> {
        // Wait until a new leader has committed the first entry of its term, because openraft refuses a change
        // before that. An error means that Raft has stopped, which the next call reports.
        let is_established = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.state != ServerState::Leader
                || metrics.last_applied.is_some_and(|id| id.leader_id == metrics.vote.leader_id)
        };
        let _ = self.raft.wait(None).metrics(is_established, "the first entry of the term is applied").await;
        let changed = self.raft.change_membership(change, keeps_former_voters).await;
        changed.map(drop).map_err(|error| error.to_string())
    }

    pub(crate) fn progress(&self) -> ReplicationProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        ReplicationProgress {
            term: metrics.current_term,
            leader: metrics.current_leader,
            role: role_name(metrics.state),
            last_log: metrics.last_log_index.unwrap_or(0),
            matched: metrics
                .replication
                .iter()
                .flatten()
                .map(|(id, matched)| (*id, matched.map_or(0, |id| id.index)))
                .collect(),
        }
    }

    /// Waits until the log of node `id` matches this leader's. Returns false if this node is not the leader
    /// or does not replicate to `id`.
    pub(crate) async fn wait_until_caught_up(&self, id: NodeId) -> bool {
        let mut metrics = self.raft.metrics();
        loop {
            {
                let metrics = metrics.borrow_and_update();
                let Some(matched) = metrics.replication.as_ref().and_then(|all| all.get(&id)) else {
                    return false;
                };
                if matched.map(|id| id.index) >= metrics.last_log_index {
                    return true;
                }
            }
            if metrics.changed().await.is_err() {
                return false;
            }
        }
    }

    /// Waits until Raft has stopped or a log write has failed, and returns the reason. Write errors are
    /// watched separately, because openraft does not wait for the write of the commit index.
    pub(crate) async fn wait_until_stopped(&self) -> String {
        let mut roles = self.state_watcher();
        tokio::select! {
            biased;
            error = self.log.wait_for_write_error() => return format!("the log cannot be written: {error}"),
            () = async { while roles.changed().await {} } => {}
        }
        match &self.raft.metrics().borrow_watched().running_state {
            Ok(()) => "the consensus core has stopped".to_owned(),
            Err(fatal) => fatal.to_string(),
        }
    }

    pub(crate) async fn shutdown(&self) {
        self.log.mark_stopped();
        // An error means that the Raft task has panicked, in which case it has stopped too.
        let _ = self.raft.shutdown().await;
    }
}

fn openraft_config(cluster: &str, timers: &Timers) -> Config {
    let snapshot_entries = timers.snapshot_entries.unwrap_or(SNAPSHOT_ENTRIES_DEFAULT);
    Config {
        cluster_name: cluster.to_owned(),
        // openraft requires ascending values. `RaftHandle::vote` bypasses the long leader lease that results.
        heartbeat_interval: NEVER_MS,
        election_timeout_min: NEVER_MS + 1,
        election_timeout_max: NEVER_MS + 2,
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        // A restarted leader must pass the checks of `consensus::election` before it campaigns.
        enable_leader_restore: Some(false),
        removed_leader_step_down: StepDownPolicy::Never,
        // A follower's log is shorter than before if its disk was restored.
        allow_log_reversion: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_entries),
        max_in_snapshot_log_to_keep: snapshot_entries,
        purge_batch_size: (snapshot_entries / 10).max(1),
        ..Config::default()
    }
}

fn role_name(state: ServerState) -> &'static str {
    match state {
        ServerState::Leader => "leader",
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Learner => "learner",
        ServerState::Shutdown => "stopped",
    }
}

impl<M: StateMachine> fmt::Debug for RaftHandle<M> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Core").field("id", &self.id).finish_non_exhaustive()
    }
}
