//! The adapter for `openraft`. No other module uses that library.
//!
//! [`RaftHandle`] is the interface for the rest of the crate. `log_store` and `state_machine` implement
//! openraft's storage, `network` sends its calls, `calls` receives them, and `convert` translates its types.
//! Nothing here retries a write.
//!
//! openraft's timers are off, because they are fixed and tie the timeout of every call to the heartbeat
//! interval. `consensus::election` and `consensus::leadership` replace them, with timeouts that follow the
//! measured latency.

mod calls;
mod convert;
mod fence;
mod handshake;
mod latency;
mod learner;
mod legacy_peers;
mod links;
mod liveness;
mod log_store;
mod network;
mod recent_hashes;
mod recovery;
mod state_machine;
pub(crate) mod stream;
#[cfg(test)]
mod suite;
mod types;
pub(crate) mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use gogate_proto::v1;
use openraft::{
    ChangeMembers, Config, EntryPayload, ServerState, SnapshotPolicy, StoredMembership,
    error::{ClientWriteError, RaftError},
    metrics::{RaftMetrics, RaftServerMetrics},
};
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};

pub use self::recovery::{
    Survivor, check_owner, has_ever_caught_up, has_other_members, owner_of, recover, survivor,
};
pub(crate) use self::{
    convert::log_position_from_message,
    fence::{fence, is_fenced, unfenced},
    latency::LatencyTracker,
    learner::LEARNER_HEARTBEAT_INTERVAL,
    links::{DEDICATED_CONNECTION_IDLE_TIMEOUT, PROBE_TIMEOUT, PeerLink, PeerLinks, was_request_never_sent},
    liveness::PeerLiveness,
    log_store::{CommitIndexWriter, RaftLog},
    network::{HeartbeatReply, send_heartbeat},
    recent_hashes::HashAtIndex,
    state_machine::{Replica, StateMachine},
};
use self::{
    log_store::LogView,
    network::{Network, NetworkContext},
    types::{Proposal, TypeConfig},
};
use crate::{
    config::Timers,
    platform,
    state::{NodeId, Outcome, State},
    storage::codec::{self, Batch, LogPosition, NodeRecord},
};

/// The error of submitting a batch to the Raft log.
#[derive(Debug)]
pub(crate) enum SubmitError {
    /// This node does not lead, and the batch never reached its log.
    NotLeader,
    /// The batch may be in the log, but this node lost the leadership or stopped before it was applied.
    Unknown,
}

/// A handle to the running openraft instance.
#[derive(Clone)]
pub(crate) struct RaftHandle {
    id: NodeId,
    raft: openraft::Raft<TypeConfig>,
    log: LogView,
    replica: Arc<Replica>,
    liveness: Arc<PeerLiveness>,
    /// The term and node id of the last leader that this node refused because their logs had diverged.
    refused_leader: watch::Sender<Option<v1::Vote>>,
    /// The term of the election that this node started for a leadership transfer, or 0 if there was none.
    transfer_term: Arc<AtomicU64>,
    /// This node's term when Raft was started.
    term_at_start: u64,
    /// Keeps a sole voter from electing itself while a leader's message is validated and applied. Message
    /// handlers take the read lock, and [`RaftHandle::start_election`] takes the write lock.
    checked_messages: Arc<RwLock<()>>,
    membership_cache: Arc<MembershipCache>,
}

/// Caches the conversion of openraft's latest membership, because copying hundreds of members on every access
/// is expensive.
type MembershipCache = Mutex<(Arc<StoredMembership<NodeId, NodeRecord>>, Arc<Membership>)>;

/// Watches this node's view of the leader, the term and the membership.
#[derive(Clone)]
pub(crate) struct RaftStateWatcher {
    id: NodeId,
    metrics: watch::Receiver<RaftServerMetrics<NodeId, NodeRecord>>,
    liveness: Arc<PeerLiveness>,
    refused_leader: watch::Receiver<Option<v1::Vote>>,
    membership_cache: Arc<MembershipCache>,
}

/// The voters and learners of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Membership {
    /// The set of voters, or the old and the new set during a joint-consensus change.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// All nodes, learners included.
    pub(crate) nodes: BTreeMap<NodeId, NodeRecord>,
    /// The index of the log entry that holds this membership.
    pub(crate) index: u64,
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

/// The default number of log bytes between snapshots. A limit on entries is not enough, because one entry may
/// have a MiB.
const SNAPSHOT_BYTES_DEFAULT: u64 = 256 << 20;

/// The number of staged documents after which a snapshot is due, checked once per MiB of log. A document's delta is small
/// in the log, but a restart has to rebuild and hash the whole text.
const SNAPSHOT_DOCUMENTS_MAX: u64 = 1000;

/// A requested compaction keeps the entries that a member lacks if that member has responded within this time.
const COMPACTION_RESPONSE_AGE_MAX: Duration = Duration::from_secs(5);

/// How long `gogate cluster snapshot` waits for the log to be purged. The purge then continues in the background.
const PURGE_WAIT: Duration = Duration::from_secs(1);

/// Maximum number of entries in one `AppendEntries` call. `log_store` limits their total size.
const APPEND_ENTRIES_MAX: u64 = 256;

/// The size of the chunks in which a snapshot is sent.
const SNAPSHOT_CHUNK_BYTES: u64 = 1 << 20;

/// openraft's timeout for any call to a peer. It is long enough to send a snapshot chunk at 70 kbit/s.
const CALL_TIMEOUT_MS: u64 = 120_000;

/// Maximum time for which a sole voter blocks incoming appends and snapshots while it elects itself.
/// [`RaftHandle::start_election`] explains why it blocks them.
const SINGLE_VOTER_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

impl RaftHandle {
    /// Starts openraft, which first applies the log up to the last known commit index.
    pub(crate) async fn start(
        id: NodeId,
        cluster: &str,
        timers: &Timers,
        links: PeerLinks,
        log: RaftLog,
        mut machine: StateMachine,
    ) -> Result<Self, String> {
        let config = openraft_config(cluster, timers).validate().map_err(|error| error.to_string())?;
        log.restart_as_follower(id);
        log.raise_commit_index(machine.applied());
        let view = log.view();
        machine.set_durable_index(log.watch_durable_index());
        let replica = machine.replica();
        let (liveness, transfer_term) = (Arc::<PeerLiveness>::default(), Arc::<AtomicU64>::default());
        let network = Network::new(NetworkContext {
            links,
            durable: log.watch_durable_index(),
            log: view.clone(),
            replica: replica.clone(),
            liveness: liveness.clone(),
            transfer_term: transfer_term.clone(),
        });
        let term_at_start = view.saved_vote().map_or(0, |vote| vote.leader_id.term);
        let raft = openraft::Raft::new(id, Arc::new(config), network, log, machine)
            .await
            .map_err(|error| error.to_string())?;
        // Send openraft a no-op request to wait for its initialization. Until then, its metrics show an empty
        // membership and vote.
        raft.with_raft_state(|_| ()).await.map_err(|error| error.to_string())?;
        Ok(Self {
            id,
            raft,
            log: view,
            replica,
            liveness,
            refused_leader: watch::Sender::new(None),
            transfer_term,
            term_at_start,
            checked_messages: Arc::default(),
            membership_cache: Arc::default(),
        })
    }

    /// Submits a batch to the log. Batches are appended in call order, and the returned future completes when
    /// the entry is applied.
    pub(crate) async fn submit(
        &self,
        batch: Bytes,
    ) -> impl Future<Output = Result<Vec<Outcome>, SubmitError>> + use<> {
        let appended = Arc::new(AtomicBool::new(false));
        let proposal = Proposal { batch, appended: Some(appended.clone()) };
        let reply = self.raft.client_write_ff(proposal).await;
        async move {
            let failed = || match appended.load(Ordering::Acquire) {
                true => SubmitError::Unknown,
                false => SubmitError::NotLeader,
            };
            match reply {
                // Raft had already stopped, so the batch was not appended.
                Err(_) => Err(SubmitError::NotLeader),
                Ok(reply) => match reply.await {
                    Ok(Ok(response)) => Ok(response.data.0),
                    Ok(Err(
                        ClientWriteError::ForwardToLeader(_) | ClientWriteError::ChangeMembershipError(_),
                    )) => Err(failed()),
                    // Raft stopped after it received the batch, which may have been appended.
                    Err(_) => Err(SubmitError::Unknown),
                },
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
        RaftStateWatcher {
            id: self.id,
            metrics: self.raft.server_metrics(),
            liveness: self.liveness.clone(),
            refused_leader: self.watch_refused_leader(),
            membership_cache: self.membership_cache.clone(),
        }
    }

    /// Confirms the leadership with a majority, and returns the index that a linearizable read must wait for.
    pub(crate) async fn read_index(&self) -> Result<u64, String> {
        let (index, _) = self.raft.get_read_log_id().await.map_err(|error| error.to_string())?;
        Ok(index.map_or(0, |id| id.index))
    }

    /// Returns the position of this node's last log entry.
    pub(crate) fn last_log_position(&self) -> Option<LogPosition> {
        self.log.last_log_id().map(convert::position_from_log_id)
    }

    /// Returns the term and node id of the current leader, once this node has applied an entry of that
    /// leader.
    pub(crate) fn followed_leader_vote(&self) -> Option<v1::Vote> {
        let vote = self.log.saved_vote().filter(|vote| vote.committed)?;
        let applied = self.raft.data_metrics().borrow().last_applied?;
        let is_followed = applied.leader_id == vote.leader_id
            && self.state_watcher().leader() == Some(vote.leader_id.node_id);
        is_followed.then(|| convert::vote_to_message(&vote))
    }

    /// Returns the state that results from the whole log, including the entries that are not known to be
    /// committed.
    pub(crate) async fn state_including_uncommitted(&self) -> io::Result<State> {
        let (frozen, next) = self.replica.copy_state();
        let entries = self.log.entries(next..u64::MAX).await?;
        let replay = move || {
            let mut state = codec::decode_state(&codec::encode_state(&frozen))?;
            for entry in entries {
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    let Batch { since_tick_ms, commands } =
                        codec::decode("a batch of commands", &proposal.batch)?;
                    for command in commands {
                        state.apply(command, since_tick_ms, &mut Vec::new());
                    }
                }
                let LogPosition { term, node, index } = convert::position_from_log_id(entry.log_id);
                state.extend_log_hash((term, node), index, &convert::entry_digest(&entry));
            }
            Ok::<_, codec::CodecError>(state)
        };
        platform::spawn_blocking(replay).await?.map_err(io::Error::other)
    }

    /// Stops openraft, and returns the final [`Self::state_including_uncommitted`] and the index of the last
    /// entry.
    pub(crate) async fn shutdown_with_state(&self) -> io::Result<(State, u64)> {
        let _log = self.log.keep_open();
        self.shutdown().await;
        Ok((self.state_including_uncommitted().await?, self.last_log_position().map_or(0, |last| last.index)))
    }

    /// Waits until this node's log reaches `position` or Raft stops.
    pub(crate) async fn wait_for_log_position(&self, position: Option<LogPosition>) {
        let _ = self
            .raft
            .data_metrics()
            .wait_for(|data| data.last_log.map(convert::position_from_log_id) >= position)
            .await;
    }

    /// Returns whether this node has neither a vote nor a log, so that it cannot have contributed to any
    /// commit.
    pub(crate) async fn has_no_vote_or_log(&self) -> bool {
        self.raft.is_initialized().await.is_ok_and(|initialized| !initialized)
    }

    /// Makes openraft send an append to every member, so that a deposed leader learns of the newer election
    /// from the responses.
    pub(crate) async fn trigger_heartbeat(&self) {
        // Ignore the error, which only means that Raft has stopped.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Marks this node's election in `term` as a leadership transfer, so that voters grant their vote
    /// although they have a leader.
    pub(crate) fn set_leadership_transfer_term(&self, term: u64) {
        self.transfer_term.store(term, Ordering::Release);
    }

    /// Starts an election immediately.
    ///
    /// A sole voter wins and commits an entry without contacting any peer. If it runs on a restored disk, the
    /// real leader may be sending it entries at the same time, and the commit would invalidate their
    /// divergence check. Incoming appends and snapshots are therefore blocked until the new entry is applied.
    pub(crate) async fn start_election(&self) {
        let is_alone = || self.state_watcher().membership().is_majority(&[self.id].into());
        // Ignore the error, which only means that Raft has stopped.
        let campaign = async || _ = self.raft.trigger().elect().await;
        if !is_alone() {
            return campaign().await;
        }
        let vote = self.log.saved_vote();
        let _exclusive = self.checked_messages.write().await;
        // Skip the election if the vote changed while waiting for the lock, because a leader may have
        // contacted this node.
        if self.log.saved_vote() == vote {
            let (last, mut metrics) = (self.log.last_log_id(), self.raft.data_metrics());
            campaign().await;
            let _ = tokio::time::timeout(
                SINGLE_VOTER_ELECTION_TIMEOUT,
                metrics.wait_for(|data| data.last_applied > last),
            )
            .await;
        }
    }

    /// Writes the first membership. Repeating it is harmless.
    pub(crate) async fn initialize_membership(
        &self,
        nodes: BTreeMap<NodeId, NodeRecord>,
    ) -> Result<(), String> {
        use openraft::error::InitializeError;
        match self.raft.initialize(nodes).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Adds `nodes` as learners, and returns once the change is committed.
    pub(crate) async fn add_learners(&self, nodes: BTreeMap<NodeId, NodeRecord>) -> Result<(), String> {
        let change = ChangeMembers::AddNodes(nodes);
        self.raft.change_membership(change, true).await.map(drop).map_err(|error| error.to_string())
    }

    /// Replaces the set of voters. Former voters are removed from the cluster.
    pub(crate) async fn change_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), String> {
        let change = ChangeMembers::ReplaceAllVoters(voters);
        self.raft.change_membership(change, false).await.map(drop).map_err(|error| error.to_string())
    }

    /// Turns a voter into a learner, which only the deliberate bug `move-demotes` does.
    pub(crate) async fn demote(&self, id: NodeId) -> Result<(), String> {
        let change = ChangeMembers::RemoveVoters([id].into());
        self.raft.change_membership(change, true).await.map(drop).map_err(|error| error.to_string())
    }

    /// Replaces the membership record of node `id`. A voter may get a new address only after its old one was fenced,
    /// or the other voters have confirmed the move.
    pub(crate) async fn update_node_record(&self, id: NodeId, node: NodeRecord) -> Result<(), String> {
        let change = ChangeMembers::SetNodes([(id, node)].into());
        self.raft.change_membership(change, true).await.map(drop).map_err(|error| error.to_string())
    }

    /// Removes learners from the cluster.
    pub(crate) async fn remove_learners(&self, nodes: BTreeSet<NodeId>) -> Result<(), String> {
        let change = ChangeMembers::RemoveNodes(nodes);
        self.raft.change_membership(change, false).await.map(drop).map_err(|error| error.to_string())
    }

    pub(crate) fn progress(&self) -> ReplicationProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        ReplicationProgress {
            term: metrics.current_term,
            leader: metrics.current_leader,
            role: role_name(&metrics),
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

    /// Writes a snapshot of the current state, which lets openraft compact the log. Returns the applied index
    /// that the snapshot covers.
    async fn take_snapshot(&self) -> Result<u64, String> {
        /// The interval at which the snapshot request is repeated, because openraft ignores it while another
        /// snapshot is being written.
        const RETRY_PERIOD: Duration = Duration::from_millis(100);
        let mut metrics = self.raft.metrics();
        let wanted = metrics.borrow().last_applied.map(|id| id.index);
        let index = |id: Option<openraft::LogId<NodeId>>| id.map(|id| id.index);
        loop {
            if index(metrics.borrow().snapshot) >= wanted {
                return Ok(wanted.unwrap_or(0));
            }
            self.raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
            let written = metrics.wait_for(|metrics| index(metrics.snapshot) >= wanted);
            if let Ok(Err(_)) = tokio::time::timeout(RETRY_PERIOD, written).await {
                return Err("this node is stopping".to_owned());
            }
        }
    }

    /// Writes a snapshot, and deletes the entries before it. A leader keeps those that a responsive member still
    /// needs. Returns the index that the snapshot covers.
    pub(crate) async fn compact_log(&self) -> Result<u64, String> {
        let index = self.take_snapshot().await?;
        let unresponsive = self.liveness.members_unresponsive_for(COMPACTION_RESPONSE_AGE_MAX);
        let matched = self.progress().matched.into_iter().filter(|(id, _)| !unresponsive.contains(id));
        // Keep one entry, because the log writer empties a whole log in one step, which would block appends.
        let upto = matched.map(|(_, matched)| matched).fold(index, u64::min).saturating_sub(1);
        self.raft.trigger().purge_log(upto).await.map_err(|error| error.to_string())?;
        let mut metrics = self.raft.metrics();
        let purged = metrics.wait_for(|metrics| metrics.purged.is_some_and(|id| id.index >= upto));
        // Ignore a timeout, because the deletion continues in the background.
        let _ = tokio::time::timeout(PURGE_WAIT, purged).await;
        Ok(index)
    }

    /// Limits the log's size in bytes, because openraft counts only entries. After every `step` appended
    /// bytes or [`SNAPSHOT_DOCUMENTS_MAX`] documents, it writes a snapshot and purges the log up to the previous
    /// snapshot. Runs until Raft stops.
    pub(crate) async fn limit_log_size(self, mut appended_bytes: watch::Receiver<u64>, step: Option<u64>) {
        let step = step.unwrap_or(SNAPSHOT_BYTES_DEFAULT);
        let (mut next_bytes, mut next_documents, mut before) = (step, SNAPSHOT_DOCUMENTS_MAX, None);
        while appended_bytes
            .wait_for(|bytes| *bytes >= next_bytes || self.replica.staged_documents() >= next_documents)
            .await
            .is_ok()
        {
            next_bytes = *appended_bytes.borrow() + step;
            next_documents = self.replica.staged_documents() + SNAPSHOT_DOCUMENTS_MAX;
            let Ok(index) = self.take_snapshot().await else { return };
            if let Some(upto) = before.replace(index)
                && self.raft.trigger().purge_log(upto).await.is_err()
            {
                return;
            }
        }
    }

    /// Waits until Raft has stopped or a log write has failed, and returns the reason. Write errors are
    /// watched separately, because a leader's appends are reported to openraft as complete before they reach
    /// the disk.
    pub(crate) async fn wait_until_stopped(&self) -> String {
        // Detect that Raft has stopped by waiting for a metrics channel to close. The server metrics are used
        // because they rarely change.
        let mut roles = self.raft.server_metrics();
        tokio::select! {
            biased;
            error = self.log.wait_for_write_error() => return format!("the log cannot be written: {error}"),
            () = async { while roles.changed().await.is_ok() {} } => {}
        }
        match &self.raft.metrics().borrow().running_state {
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
        // openraft's timers are disabled, but it also uses the next three settings as RPC timeouts, so set
        // them high. It requires ascending values. `RaftHandle::vote` bypasses the long leader lease that
        // results.
        heartbeat_interval: CALL_TIMEOUT_MS,
        election_timeout_min: CALL_TIMEOUT_MS + 1,
        election_timeout_max: CALL_TIMEOUT_MS + 2,
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        max_payload_entries: APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_entries),
        max_in_snapshot_log_to_keep: snapshot_entries,
        replication_lag_threshold: snapshot_entries.saturating_mul(2),
        purge_batch_size: (snapshot_entries / 10).max(1),
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        install_snapshot_timeout: CALL_TIMEOUT_MS,
        ..Config::default()
    }
}

fn role_name(metrics: &RaftMetrics<NodeId, NodeRecord>) -> &'static str {
    match metrics.state {
        ServerState::Leader => "leader",
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Learner => "learner",
        ServerState::Shutdown => "stopped",
    }
}

impl fmt::Debug for RaftHandle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Core").field("id", &self.id).finish_non_exhaustive()
    }
}

impl RaftStateWatcher {
    /// Returns the last known leader, which may be dead. Returns `None` for a leader whose history
    /// contradicts this node's, and for this node while it has no quorum.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let (leader, vote) = {
            let metrics = self.metrics.borrow();
            (metrics.current_leader?, convert::vote_to_message(&metrics.vote))
        };
        let is_usable = match leader == self.id {
            true => self.term_if_leader_with_quorum().is_some(),
            false => self.is_running() && *self.refused_leader.borrow() != Some(vote),
        };
        is_usable.then_some(leader)
    }

    /// Returns the term in which this node leads, provided that a majority responded to it recently.
    pub(crate) fn term_if_leader_with_quorum(&self) -> Option<u64> {
        (self.is_leader() && self.liveness.has_quorum()).then(|| self.term())
    }

    /// Returns whether this node considers itself the leader, even if it has lost its quorum.
    pub(crate) fn is_leader(&self) -> bool {
        let metrics = self.metrics.borrow();
        metrics.current_leader == Some(self.id) && metrics.state == ServerState::Leader && self.is_running()
    }

    /// Returns whether Raft is still running. After it stops, its metrics keep their last values and must not
    /// be trusted.
    pub(crate) fn is_running(&self) -> bool {
        self.metrics.has_changed().is_ok()
    }

    pub(crate) fn term(&self) -> u64 {
        self.metrics.borrow().vote.leader_id.term
    }

    pub(crate) fn membership(&self) -> Arc<Membership> {
        let stored = self.metrics.borrow().membership_config.clone();
        let mut membership_cache = self.membership_cache.lock();
        if !Arc::ptr_eq(&membership_cache.0, &stored) {
            let voters = stored.membership().get_joint_config().clone();
            let nodes = stored.nodes().map(|(id, node)| (*id, node.clone())).collect();
            let index = stored.log_id().map_or(0, |id| id.index);
            *membership_cache = (stored, Arc::new(Membership { voters, nodes, index }));
        }
        membership_cache.1.clone()
    }

    /// Waits for a change of the role, vote, leader or membership. A lost quorum is not signalled. Returns
    /// false if Raft has stopped.
    pub(crate) async fn changed(&mut self) -> bool {
        self.metrics.changed().await.is_ok()
    }
}

impl Membership {
    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns the voters other than `id`.
    pub(crate) fn other_voters(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        let voters: BTreeSet<NodeId> =
            self.voters.iter().flatten().copied().filter(|voter| *voter != id).collect();
        voters.into_iter().filter_map(|voter| Some((voter, self.nodes.get(&voter)?)))
    }

    /// Returns whether `nodes` are a majority of the voters. During joint consensus, they must be a majority
    /// of both sets.
    pub(crate) fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.voters.is_empty()
            && self.voters.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn while_voters_change_both_sets_must_have_a_majority() {
        let set = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<_>>();
        let mut membership = Membership { voters: vec![set(&[1, 2, 3])], ..Membership::default() };
        assert!(membership.is_majority(&set(&[1, 3])));
        assert!(!membership.is_majority(&set(&[1, 4])));
        membership.voters.push(set(&[1, 3, 4]));
        assert!(!membership.is_majority(&set(&[1, 2])), "no majority of the second set");
        assert!(membership.is_majority(&set(&[1, 3])));
        assert!(!Membership::default().is_majority(&set(&[1])), "an empty membership has no majority");
    }
}
