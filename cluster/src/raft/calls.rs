//! The receiving side of Raft's calls: appends, heartbeats, snapshots and votes.
//!
//! A leader's message reaches openraft only after it was compared with this node's history, because a
//! restored disk breaks the assumptions on which openraft removes entries (docs/design/consensus.md).

use gogate_proto::v1::{self, append_reply::Result as Reply};
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use tokio::{
    sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit},
    time::Instant,
};
use tonic::Status;

use super::{
    RaftHandle, convert,
    log_store::LogMatch,
    machine::StateMachine,
    recent_hashes::HashAtIndex,
    types::{LogId, Snapshot, TypeConfig, Vote},
};
use crate::{
    bugs,
    storage::codec::{self, HashCheckpoints, LogPosition, SnapshotRecord},
};

/// An `AppendEntries` request that was verified not to conflict with this node's committed log.
pub(crate) struct CheckedAppend {
    /// The request for openraft, or the reply with which the append is rejected.
    request: Result<AppendEntriesRequest<TypeConfig>, Reply>,
    /// Whether the append overwrites local uncommitted writes that may have been acknowledged to a client.
    pub(crate) replaces_writes: bool,
    /// Prevents this node from electing itself and committing entries between validating the request and
    /// appending it.
    guard: OwnedRwLockReadGuard<()>,
}

/// A chunk of a leader's snapshot that was verified not to conflict with the entries that this node has
/// applied.
pub(crate) struct CheckedSnapshot {
    chunk: v1::SnapshotChunk,
    /// Whether installing the snapshot replaces writes that may have been acknowledged.
    pub(crate) replaces_writes: bool,
    /// Prevents this node from electing itself and committing entries between validating the snapshot and
    /// installing it.
    guard: OwnedRwLockReadGuard<()>,
}

fn parse_required_vote(message: Option<&v1::Vote>) -> Result<Vote, Status> {
    message.map(convert::vote_from_message).ok_or_else(|| Status::invalid_argument("the message has no vote"))
}

/// Parses the vote of a leader's message. openraft requires that vote to be committed.
fn parse_leader_vote(message: Option<&v1::Vote>) -> Result<Vote, Status> {
    parse_required_vote(message.filter(|vote| vote.committed))
}

fn raft_stopped_status(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this node has stopped: {error}"))
}

fn decode<T: serde::de::DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, Status> {
    codec::decode(what, bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

impl<M: StateMachine> RaftHandle<M> {
    /// Returns whether the sender's term and node id (`vote`) are at least as high as any that this node has
    /// seen.
    pub(crate) fn is_sender_term_current(&self, vote: Option<&v1::Vote>) -> bool {
        vote.zip(self.log.saved_vote()).is_some_and(|(vote, saved)| convert::vote_from_message(vote) >= saved)
    }

    /// Returns whether the leader that sent `vote` is outdated, because this node has saved a vote from a
    /// later election.
    fn is_leader_deposed(&self, vote: &Vote) -> Result<bool, Status> {
        Ok(*vote < self.saved_vote()?)
    }

    /// Returns the vote on this node's disk. Returns an error while this node is stopping, because the vote is
    /// then unavailable although openraft still accepts messages.
    fn saved_vote(&self) -> Result<Vote, Status> {
        self.log.saved_vote().ok_or_else(|| raft_stopped_status("its log is closed"))
    }

    /// Answers a leader's heartbeat without involving openraft, which may be waiting for the disk.
    pub(crate) fn handle_raft_heartbeat(&self, vote: Option<&v1::Vote>) -> Result<v1::AppendReply, Status> {
        let (vote, saved) = (parse_required_vote(vote)?, self.saved_vote()?);
        if *self.refused_leader.borrow() == Some(convert::vote_to_message(&vote)) {
            return Err(Status::unavailable("this node has applied another history than the leader"));
        }
        Ok(self.build_append_reply(if vote >= saved {
            Reply::Success(true)
        } else {
            Reply::HigherVote(convert::vote_to_message(&saved))
        }))
    }

    /// Compares a leader's entries with this node's log, and refuses them if they contradict it.
    pub(crate) async fn check_append(&self, message: v1::AppendRequest) -> Result<CheckedAppend, Status> {
        let arrived_at = Instant::now();
        let entries =
            message.entries.iter().map(|bytes| decode("an entry", bytes).map(convert::entry_from_record));
        let mut request = AppendEntriesRequest {
            vote: parse_leader_vote(message.vote.as_ref())?,
            prev_log_id: message.previous.as_ref().map(convert::log_id_from_message),
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: message.commit.as_ref().map(convert::log_id_from_message),
        };
        let guard = self.checked_messages.clone().read_owned().await;
        let log_match = self.log.compare_append(&request).await.map_err(raft_stopped_status)?;
        // Reject a deposed leader without calling openraft, which would still accept its commit index. After a
        // disk was restored, that index can name entries that this node does not have.
        if self.is_leader_deposed(&request.vote)? {
            let reply = Reply::HigherVote(convert::vote_to_message(&self.saved_vote()?));
            return Ok(CheckedAppend { request: Err(reply), replaces_writes: false, guard });
        }
        // A new leader does not know the cluster's commit index before it has committed an entry of its own.
        let current = request.leader_commit.filter(|commit| commit.leader_id == request.vote.leader_id);
        // Commit only entries that were compared with the leader's, because openraft remembers a higher index.
        request.leader_commit = request.leader_commit.min(request.last_log_id());
        let replaces_writes = match log_match {
            LogMatch::Continues => false,
            LogMatch::Mismatch | LogMatch::Replaces(_) if bugs::is_enabled("probe-truncates") => false,
            // The log lacks the leader's preceding entry, so reply with a conflict without calling openraft.
            // openraft would truncate the log before the leader is known to have this node's committed
            // entries.
            LogMatch::Mismatch => {
                return Ok(CheckedAppend {
                    request: Err(Reply::Conflict(true)),
                    replaces_writes: false,
                    guard,
                });
            }
            LogMatch::Replaces(from) => self.has_client_writes_from_index(from).await?,
            LogMatch::Contradicts(index) => return Err(self.refuse_diverged_leader(&request.vote, index)),
        };
        self.replica.note_append(
            request.leader_commit.map_or(0, |id| id.index),
            current.map(|id| id.index),
            arrived_at,
        );
        Ok(CheckedAppend { request: Ok(request), replaces_writes, guard })
    }

    /// Appends a leader's entries. The concurrency `permit` is held until openraft has handled them, even if
    /// the leader cancels the call.
    pub(crate) async fn append(
        &self,
        checked: CheckedAppend,
        permit: OwnedSemaphorePermit,
    ) -> Result<v1::AppendReply, Status> {
        let request = match checked.request {
            Ok(request) => request,
            Err(rejection) => return Ok(self.build_append_reply(rejection)),
        };
        let (raft, guard) = (self.raft.clone(), checked.guard);
        let response = tokio::spawn(async move {
            let _held = (permit, guard);
            raft.append_entries(request).await
        });
        Ok(self.build_append_reply(
            match response.await.map_err(raft_stopped_status)?.map_err(raft_stopped_status)? {
                Ok(_) => Reply::Success(true),
                Err(AppendError::Conflict { .. }) => Reply::Conflict(true),
                Err(AppendError::HigherVote(vote)) => Reply::HigherVote(convert::vote_to_message(&vote)),
            },
        ))
    }

    fn build_append_reply(&self, result: Reply) -> v1::AppendReply {
        let fingerprint =
            matches!(result, Reply::HigherVote(_)).then(|| self.replica.log_fingerprint()).flatten();
        v1::AppendReply { result: Some(result), fingerprint, leader_unreachable: false }
    }

    /// Records that a leader's log conflicts with this node's at `index`, and returns the error for that
    /// leader. `node::comparison` later decides which node has diverged.
    fn refuse_diverged_leader(&self, vote: &Vote, index: u64) -> Status {
        let vote = Some(convert::vote_to_message(vote));
        self.refused_leader.send_if_modified(|refused| std::mem::replace(refused, vote) != vote);
        Status::unavailable(format!("this node and the leader have different histories up to entry {index}"))
    }

    /// Returns whether the log, from index `from` on, holds a write that a leader may have acknowledged.
    async fn has_client_writes_from_index(&self, from: u64) -> Result<bool, Status> {
        let entries = self.log.entries(from..u64::MAX).await.map_err(raft_stopped_status)?;
        Ok(entries.iter().any(|entry| {
            let leader = entry.log_id.leader_id;
            // Skip the uncommitted entries that this process created as the leader, because it knows that it
            // never acknowledged them to a client.
            let is_own = leader.node_id == self.id && leader.term > self.term_at_start;
            !is_own && matches!(convert::decode_batch::<M>(entry), Ok(Some(batch)) if M::has_client_writes(&batch))
        }))
    }

    /// Validates a leader's snapshot chunk, and refuses it if its log hashes conflict with the entries that
    /// this node has applied.
    pub(crate) async fn check_snapshot(&self, chunk: v1::SnapshotChunk) -> Result<CheckedSnapshot, Status> {
        let guard = self.checked_messages.clone().read_owned().await;
        let replaces_writes = self.snapshot_overwrites_local_writes(&chunk).await?;
        Ok(CheckedSnapshot { chunk, replaces_writes, guard })
    }

    /// Returns whether installing the snapshot may overwrite local uncommitted writes, or an error if the
    /// leader's log has diverged from this node's.
    async fn snapshot_overwrites_local_writes(&self, message: &v1::SnapshotChunk) -> Result<bool, Status> {
        if self.is_leader_deposed(&parse_required_vote(message.vote.as_ref())?)? {
            return Ok(false);
        }
        let record: SnapshotRecord = decode("a snapshot's description", &message.meta)?;
        let Some(last) = record.last.map(convert::log_id_from_position) else { return Ok(false) };
        let lineage = match message.lineage.is_empty() {
            true => HashCheckpoints::default(),
            false => decode("a lineage", &message.lineage)?,
        };
        if let Some(HashAtIndex { index, hash }) = self.replica.hash_checkpoint_at(last.index)
            && lineage.hash_at(index).is_some_and(|theirs| theirs != hash)
        {
            return Err(self.refuse_diverged_leader(&parse_required_vote(message.vote.as_ref())?, index));
        }
        let committed = self.log.committed_log_id();
        // Terms never decrease along a log, so a higher term at a committed index proves a divergence.
        if committed.is_some_and(|committed| last > committed && last.index <= committed.index) {
            return Err(self.refuse_diverged_leader(&parse_required_vote(message.vote.as_ref())?, last.index));
        }
        let uncommitted_from = committed.map_or(0, |id| id.index + 1);
        if !message.done
            || Some(last) <= committed
            || !self.has_client_writes_from_index(uncommitted_from).await?
        {
            return Ok(false);
        }
        // If the local log and the snapshot end with entries of different leaders, assume that local writes
        // are overwritten. The snapshot does not record which entries of earlier leaders it contains.
        let Some(own) = self.log.last_log_id().filter(|own| own.leader_id == last.leader_id) else {
            return Ok(true);
        };
        // Compare hashes as well as entry ids, because a node with a restored disk can lead the same term
        // twice and write different entries.
        let (state, end) = (
            self.state_including_uncommitted().await.map_err(raft_stopped_status)?,
            own.index.min(last.index),
        );
        Ok(state
            .hash_checkpoints()
            .hash_at(end)
            .zip(lineage.hash_at(end))
            .is_some_and(|(own, theirs)| own != theirs))
    }

    /// Receives one chunk of a leader's snapshot.
    pub(crate) async fn install_snapshot_chunk(
        &self,
        checked: CheckedSnapshot,
    ) -> Result<v1::SnapshotReply, Status> {
        let CheckedSnapshot { chunk, guard: _guard, .. } = checked;
        let vote = parse_leader_vote(chunk.vote.as_ref())?;
        let record: SnapshotRecord = decode("a snapshot's description", &chunk.meta)?;
        let file = match self.is_leader_deposed(&vote)? {
            true => None,
            false => self.incoming_snapshot.receive(&record.id, &chunk).await?,
        };
        let own_vote = match file {
            None => self.saved_vote()?,
            Some(snapshot) => {
                let meta = convert::snapshot_meta_from_record(record);
                if let Some(last) = meta.last_log_id {
                    self.truncate_entries_conflicting_with_snapshot(last, vote).await?;
                }
                let installed = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
                installed.map_err(raft_stopped_status)?.vote
            }
        };
        Ok(v1::SnapshotReply { vote: Some(convert::vote_to_message(&own_vote)) })
    }

    /// Truncates a deposed leader's uncommitted entries before a snapshot is installed, if they have a higher
    /// term but a lower index than the snapshot's last entry.
    ///
    /// openraft assumes that no such entries exist, and would leave a log whose last index is below its
    /// first.
    async fn truncate_entries_conflicting_with_snapshot(
        &self,
        snapshot: LogId,
        vote: Vote,
    ) -> Result<(), Status> {
        let committed = self.log.committed_log_id();
        if self.log.last_log_id().is_none_or(|last| last < snapshot || last.index >= snapshot.index)
            || committed >= Some(snapshot)
        {
            return Ok(());
        }
        let entries = self
            .log
            .entries(committed.map_or(0, |id| id.index + 1)..u64::MAX)
            .await
            .map_err(raft_stopped_status)?;
        let Some(first) = entries.iter().find(|entry| entry.log_id > snapshot) else { return Ok(()) };
        // Make openraft truncate the log, by sending it an append whose `prev_log_id` conflicts with the
        // first entry to remove.
        let prev_log_id = Some(LogId::new(snapshot.leader_id, first.log_id.index));
        let request = AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
        self.raft.append_entries(request).await.map(drop).map_err(raft_stopped_status)
    }

    /// Handles a candidate's vote request. openraft refuses the request while it follows a leader, so the
    /// caller sets `leaves_leader` if that leader has timed out or is transferring its leadership.
    pub(crate) async fn vote(
        &self,
        message: &v1::VoteRequest,
        leaves_leader: bool,
    ) -> Result<v1::VoteReply, Status> {
        let vote = parse_required_vote(message.vote.as_ref())?;
        let is_candidate = !vote.committed && vote.leader_id.node_id != self.id;
        let request = VoteRequest {
            vote,
            last_log_id: message.last_log.as_ref().map(convert::log_id_from_message),
            // openraft ignores its leader's lease for an election that this leader has authorized.
            leadership_transfer_from: (leaves_leader && is_candidate).then_some(self.saved_vote()?),
        };
        let response = self.raft.vote(request).await.map_err(raft_stopped_status)?;
        Ok(v1::VoteReply {
            vote: Some(convert::vote_to_message(&response.vote)),
            granted: response.vote_granted,
            last_log: response.last_log_id.map(convert::log_id_to_message),
        })
    }

    /// Starts an election on behalf of the leader of `term`, once this node's log is on disk up to `leaders_log`.
    /// The voters grant their votes although they have a leader.
    pub(crate) async fn start_election_for_transfer(
        &self,
        term: u64,
        leaders_log: Option<LogPosition>,
    ) -> Result<(), String> {
        let leader = self.log.saved_vote().filter(|vote| vote.leader_id.term == term);
        let leader = leader.ok_or("it is in another term")?;
        let request =
            TransferLeaderRequest::new(leader, self.id, leaders_log.map(convert::log_id_from_position));
        let started = self.raft.handle_transfer_leader(request).await.map_err(|error| error.to_string())?;
        started.map_err(|_| "it is in another term".to_owned())
    }

    /// Ends this node's leadership of `term`.
    ///
    /// openraft has no call for this, so the function makes it vote for a candidate that does not run. Votes are
    /// ordered by term and then node id, so `id + 1` is the smallest increase and deposes no other leader.
    pub(crate) async fn step_down(&self, term: u64) {
        let request = VoteRequest {
            vote: Vote::new(term, self.id + 1),
            last_log_id: Some(convert::log_id_from_position(LogPosition {
                term,
                node: self.id + 1,
                index: 0,
            })),
            leadership_transfer_from: Some(Vote::new_committed(term, self.id)),
        };
        // Ignore the error, which only means that Raft has stopped.
        let _ = self.raft.vote(request).await;
    }
}
