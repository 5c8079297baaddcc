//! Transfers the leadership to another voter.
//!
//! The transfer follows section 3.10 of the Raft thesis. The leader:
//!
//! 1. waits until the target has nearly caught up;
//! 2. pauses new proposals and waits for those in flight, so that no response is lost;
//! 3. waits until the target's log matches its own;
//! 4. sends `Campaign`, which makes the target start an election immediately.
//!
//! The voters, including the old leader, grant that vote although they have a leader. Paused proposals then
//! go to the new leader. If the transfer fails, the old leader continues or a normal election follows, and no
//! write is lost.

use std::{sync::Arc, time::Duration};

use gogate_proto::v1;
use tokio::{sync::Notify, time::Instant};

use crate::{
    error::ManageError,
    membership::members::{
        NOT_LEADER_MESSAGE, RETRY_PAUSE, change_in_progress_error, describe_nodes, find_member,
        query_statuses, voters_unless_joint_consensus,
    },
    node::Node,
    raft::Membership,
    state::NodeId,
};

/// A leadership transfer pauses writes only once its target is within this many entries of the leader's log.
const TRANSFER_TARGET_LAG_ENTRIES_MAX: u64 = 2_000;

/// How long a leadership transfer may pause proposals while its target catches up.
const PROPOSAL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Timeout of the `Campaign` call in a leadership transfer. The election itself has a shorter timeout.
const CAMPAIGN_TIMEOUT: Duration = Duration::from_millis(400);

/// Timeout and retry interval of the automatic leadership transfer that starts when a majority cannot connect
/// to the leader.
const UNREACHABLE_LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Transfers the leadership whenever a majority reports that its calls to this leader fail, for example
/// behind a firewall. Those voters hear the leader, so they start no election, but they cannot forward any
/// write.
pub(crate) async fn transfer_leadership_when_unreachable(node: Arc<Node>, unreachable: Arc<Notify>) {
    loop {
        unreachable.notified().await;
        tracing::warn!("a majority cannot connect to this leader's peer port; transferring the leadership");
        let deadline = Instant::now() + UNREACHABLE_LEADER_TRANSFER_TIMEOUT;
        // Ignore the result. Even a successful transfer looks like a failure here, because the new leader
        // cannot connect to this node.
        let _ = transfer_leadership(&node, None, deadline).await;
        tokio::time::sleep_until(deadline).await;
    }
}

pub(super) async fn transfer_leadership(
    node: &Node,
    to: Option<NodeId>,
    deadline: Instant,
) -> Result<NodeId, ManageError> {
    let membership = node.group.core.state_watcher().membership();
    if let Some(to) = to {
        find_member(node, &membership, to)?;
        if to == node.id {
            return Ok(to);
        }
        if !membership.is_voter(to) {
            return Err(ManageError::Refused(format!("node {to} is a learner: promote it first")));
        }
    }
    let Some(_one_at_a_time) = node.admission.lock_membership_with_deadline(deadline).await else {
        return Err(change_in_progress_error());
    };
    let membership = node.group.core.state_watcher().membership();
    let others = voters_unless_joint_consensus(&membership)?.iter().copied().filter(|id| *id != node.id);
    let others: Vec<_> = others.filter(|id| to.is_none_or(|to| to == *id)).collect();
    if others.is_empty() {
        return Err(ManageError::Refused("there is no other voter to become the leader".to_owned()));
    }
    let replies = query_statuses(node, &membership, others.iter().copied()).await;
    let matched = node.group.core.progress().matched;
    let mut candidates: Vec<_> = replies
        .iter()
        .map(|(id, status)| (status.draining, std::cmp::Reverse(matched.get(id).copied()), *id))
        .collect();
    candidates.sort_unstable();
    if let (Some(to), [(true, ..)]) = (to, &candidates[..]) {
        return Err(ManageError::Refused(format!("node {to} is draining: name another voter, or none")));
    }
    let mut why = format!("no response from {}", describe_nodes(&membership, others));
    for (_, _, id) in candidates {
        match transfer_leadership_to(node, &membership, id, deadline).await {
            Ok(()) => return Ok(id),
            Err(problem) => why = problem,
        }
        if node.group.core.state_watcher().term_if_leader_with_quorum().is_none() {
            return Err(ManageError::Unknown(why));
        }
    }
    Err(ManageError::NotDone(why))
}

/// Transfers the leadership to `to`: waits for it to catch up, pauses proposals, and makes it start an
/// election.
async fn transfer_leadership_to(
    node: &Node,
    membership: &Membership,
    to: NodeId,
    deadline: Instant,
) -> Result<(), String> {
    let Some(record) = membership.nodes.get(&to) else {
        return Err(format!("node {to} is no longer a member"));
    };
    loop {
        let progress = node.group.core.progress();
        let lag = progress.last_log.saturating_sub(progress.matched.get(&to).copied().unwrap_or(0));
        if lag <= TRANSFER_TARGET_LAG_ENTRIES_MAX {
            break;
        }
        if Instant::now() + RETRY_PAUSE >= deadline {
            return Err(format!("node {to} is {lag} entries behind"));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    let mut roles = node.group.core.state_watcher();
    let term = roles.term();
    let begun = Instant::now();
    let latency = node.group.latency();
    let (pause_max, campaign_timeout) =
        (latency.extend_timeout(PROPOSAL_PAUSE_MAX), latency.extend_timeout(CAMPAIGN_TIMEOUT));
    let paused = node.proposer.pause();
    let caught_up = async {
        paused.wait_until_drained().await;
        node.group.core.wait_until_caught_up(to).await
    };
    match tokio::time::timeout(pause_max, caught_up).await {
        Ok(true) => {}
        Ok(false) => return Err(NOT_LEADER_MESSAGE.to_owned()),
        Err(_) => return Err(format!("node {to} did not catch up in {} ms", pause_max.as_millis())),
    }
    let last_log = node.group.core.last_log_position();
    let message = v1::CampaignRequest {
        term,
        last_log: last_log.map(|last| v1::LogId { term: last.term, node: last.node, index: last.index }),
    };
    let link = node.group.links.member(to, record);
    let reply = link.client().campaign(link.request(message, Some(campaign_timeout))).await;
    let refused = match reply {
        Ok(reply) => reply.into_inner().refused,
        Err(status) => status.message().to_owned(),
    };
    let taken_over = async {
        while roles.leader() != Some(to) && roles.changed().await {}
        roles.leader() == Some(to)
    };
    // If the transfer's target won the election, wait until this node sees it as the leader. If it refused,
    // do not wait.
    let wait = if refused.is_empty() { campaign_timeout } else { Duration::ZERO };
    if tokio::time::timeout(wait, taken_over).await == Ok(true) {
        let took_ms = begun.elapsed().as_millis();
        tracing::info!(to, took_ms, "Raft leadership transferred");
        return Ok(());
    }
    Err(format!("node {to} did not become the leader: {refused}"))
}
