//! Raft's own three calls, as peers make them.
//!
//! Neighbours: `peers` checks who calls, `network` is the other end.

use gogate_proto::v1;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::{Core, Difference, HashAt, convert, types::TypeConfig};
use crate::{
    state::{Lineage, NodeId},
    storage::codec,
};

fn no_vote() -> Status {
    Status::invalid_argument("the message has no vote")
}

fn stopped(error: &impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this node has stopped: {error}"))
}

/// A leader's entries, which fit to what is committed here.
pub(crate) struct Fitting(AppendEntriesRequest<TypeConfig>);

// === impl Core ===

impl Core {
    /// Whether this comes from a leader or a candidate whom nobody has overtaken, as far as this node knows.
    pub(crate) fn is_current(&self, vote: Option<&v1::Vote>) -> bool {
        vote.is_some_and(|vote| convert::message_vote(vote) >= self.raft.server_metrics().borrow().vote)
    }

    /// Refuses a leader that has other entries than those that are committed here: one of both has a disk that was put back.
    pub(crate) async fn check(&self, message: v1::AppendRequest) -> Result<Fitting, Status> {
        let mut entries = Vec::with_capacity(message.entries.len());
        for bytes in &message.entries {
            let record = codec::decode("an entry", bytes)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            entries.push(convert::entry(record));
        }
        let request = AppendEntriesRequest {
            vote: convert::message_vote(&message.vote.ok_or_else(no_vote)?),
            prev_log_id: message.previous.as_ref().map(convert::message_log_id),
            entries,
            leader_commit: message.commit.as_ref().map(convert::message_log_id),
        };
        let Some(index) = self.log.conflict(&request).await else { return Ok(Fitting(request)) };
        let leader = request.vote.leader_id;
        let committed = request.leader_commit;
        // A majority follows it once an entry of its own term is committed. It may have been elected for a longer log, which
        // nobody else has.
        let is_followed = committed.is_some_and(|last| {
            (last.leader_id.term, last.leader_id.node_id) == (leader.term, leader.node_id)
        });
        // Without this node there may be no majority: then the longer log counts.
        let is_right = is_followed || self.is_in_every_majority();
        let committed = committed.map_or(0, |last| last.index);
        if is_right && committed >= index && request.vote >= self.raft.server_metrics().borrow().vote {
            self.note_difference(Difference { index, committed });
        }
        Err(Status::unavailable(format!(
            "entry {index} is committed here, and the leader has another one in its place"
        )))
    }

    /// Whether the others are known to be no majority without this node. For a moment after its start the library names no
    /// members at all.
    pub(super) fn is_in_every_majority(&self) -> bool {
        let membership = self.roles().membership();
        let others = membership.nodes.keys().copied().filter(|id| *id != self.id).collect();
        membership.is_voter(self.id) && !membership.is_majority(&others)
    }

    /// Takes a leader's entries; `permit` is held for as long as the core holds them, also when the leader has given up.
    pub(crate) async fn append(
        &self,
        Fitting(request): Fitting,
        permit: OwnedSemaphorePermit,
    ) -> Result<v1::AppendReply, Status> {
        // A task of its own, which ends with the core's response.
        let raft = self.raft.clone();
        let reply = tokio::spawn(async move {
            let _permit = permit;
            raft.append_entries(request).await
        });
        let response = reply.await.map_err(|error| stopped(&error))?.map_err(|error| stopped(&error))?;
        use v1::append_reply::Result as Reply;
        let result = match response {
            AppendEntriesResponse::Success => Reply::Success(true),
            AppendEntriesResponse::PartialSuccess(Some(id)) => Reply::Partial(convert::log_id_message(id)),
            AppendEntriesResponse::PartialSuccess(None) => return Err(Status::internal("nothing matched")),
            AppendEntriesResponse::Conflict => Reply::Conflict(true),
            AppendEntriesResponse::HigherVote(vote) => Reply::HigherVote(convert::vote_message(&vote)),
        };
        Ok(v1::AppendReply { result: Some(result) })
    }

    /// Gives a candidate this node's vote, or says why not.
    pub(crate) async fn vote(&self, message: &v1::VoteRequest) -> Result<v1::VoteReply, Status> {
        let request = VoteRequest {
            vote: convert::message_vote(message.vote.as_ref().ok_or_else(no_vote)?),
            last_log_id: message.last_log.as_ref().map(convert::message_log_id),
        };
        if message.transfer {
            self.leave_leader_for(&request).await;
        }
        let response = self.raft.vote(request).await.map_err(|error| stopped(&error))?;
        Ok(v1::VoteReply {
            vote: Some(convert::vote_message(&response.vote)),
            granted: response.vote_granted,
            last_log: response.last_log_id.map(convert::log_id_message),
        })
    }

    /// Refuses a snapshot that did not grow out of what is applied here, and would undo that unnoticed: its sender may have been
    /// elected for the long log that it had before the disks of all others were put back. `node::comparison` finds who has to
    /// give way.
    pub(crate) fn check_snapshot(&self, message: &v1::SnapshotChunk) -> Result<(), Status> {
        // A leader that was overtaken learns that from the library, which takes nothing from it.
        if message.lineage.is_empty() || !self.is_current(message.vote.as_ref()) {
            return Ok(());
        }
        let invalid = |error: codec::CodecError| Status::invalid_argument(error.to_string());
        let lineage: Lineage = codec::decode("a lineage", &message.lineage).map_err(invalid)?;
        let record: convert::SnapshotRecord =
            codec::decode("a snapshot's description", &message.meta).map_err(invalid)?;
        let committed = record.last.map_or(0, |last| last.index);
        let Some(HashAt { index, hash }) = self.replica.lineage_at(committed) else { return Ok(()) };
        if lineage.at(index).is_none_or(|theirs| theirs == hash) {
            return Ok(());
        }
        // As in `check`: without this node there may be no majority.
        if self.is_in_every_majority() {
            self.note_difference(Difference { index, committed });
        }
        Err(Status::unavailable(format!(
            "the snapshot was made of other entries than those up to {index} that are committed here"
        )))
    }

    /// Takes a part of a leader's snapshot.
    pub(crate) async fn install(&self, message: v1::SnapshotChunk) -> Result<v1::SnapshotReply, Status> {
        let record = codec::decode("a snapshot's description", &message.meta)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let request = InstallSnapshotRequest {
            vote: convert::message_vote(&message.vote.ok_or_else(no_vote)?),
            meta: convert::snapshot_meta(record),
            offset: message.offset,
            data: message.data.into(),
            done: message.done,
        };
        let response = self.raft.install_snapshot(request).await;
        let response = response.map_err(|error| Status::aborted(error.to_string()))?;
        Ok(v1::SnapshotReply { vote: Some(convert::vote_message(&response.vote)) })
    }

    /// Makes way for a candidate that the leader itself asked to campaign: without this the library refuses every
    /// vote while it hears a leader, and a leader every vote at all. It has no call for that, but any message of a
    /// later vote makes it note that vote, with the same persistence and the same promise as when a vote is given.
    /// Whether the candidate's log is good enough is still for the vote itself to say. This message is one of
    /// entries behind a place where no log can be: nothing else of it is looked at.
    async fn leave_leader_for(&self, request: &VoteRequest<NodeId>) {
        const NOWHERE: u64 = u64::MAX >> 1;
        let vote = request.vote;
        let own_log = self.raft.data_metrics().borrow().last_log;
        let late = vote <= self.raft.server_metrics().borrow().vote;
        if late || vote.committed || vote.leader_id.node_id == self.id || request.last_log_id < own_log {
            return;
        }
        let nothing = AppendEntriesRequest {
            vote,
            prev_log_id: Some(openraft::LogId::new(
                openraft::CommittedLeaderId::new(vote.leader_id.term, vote.leader_id.node_id),
                NOWHERE,
            )),
            entries: Vec::new(),
            leader_commit: None,
        };
        // An error means that the core has stopped, which the vote will tell.
        let _ = self.raft.append_entries(nothing).await;
    }
}
