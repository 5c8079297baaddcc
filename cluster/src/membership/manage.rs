//! Operator commands that add, promote or remove a member, or transfer the leadership.
//!
//! [`execute_cluster_change`] runs on any node and forwards a [`Change`] to the leader. Only one change runs
//! at a time, and no change may leave the cluster without a majority of responsive voters. A leader transfers
//! its leadership before it is removed. A removal is first committed as `RetireNode`, so that it is final,
//! the removed node learns of it, and the next leader can complete it.
//!
//! # Leadership transfer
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

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use gogate_proto::v1::{self, manage_request};
use tokio::{sync::Notify, time::Instant};
use tonic::Code;

use crate::{
    consensus::{
        admission::{JoinError, voters_after_promotion},
        group::Leader,
    },
    error::{ManageError, NO_LEADER_MESSAGE, ProposeError},
    membership::admin_port,
    node::{Node, live_members::collect_replies_from_live_members, status},
    profile::role_name,
    raft::{Membership, PeerLink, was_request_never_sent},
    state::{Command, NewNode, NodeId, Outcome},
    storage::{Identity, codec::NodeRecord},
};

/// A membership or leadership change, which the leader executes.
#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// Transfers the leadership to the given voter, or with `None` to the best candidate.
    Transfer(Option<NodeId>),
    /// Adds the node that is waiting at `address`.
    Add { address: String, learner: bool },
    /// Promotes a learner to voter.
    Promote(NodeId),
    /// Removes a member permanently.
    Remove(NodeId),
}

/// The result of one attempt to execute a [`Change`].
enum AttemptOutcome {
    Done(NodeId),
    Failed(ManageError),
    /// Nothing was changed, and the request should be retried at the current or next leader.
    NotLeader(String),
}

/// Timeout for a member's status reply.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// A leadership transfer pauses writes only once its target is within this many entries of the leader's log.
const TRANSFER_TARGET_LAG_ENTRIES_MAX: u64 = 2_000;

/// How long a leadership transfer may pause proposals while its target catches up.
const PROPOSAL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Timeout of the `Campaign` call in a leadership transfer. The election itself has a shorter timeout.
const CAMPAIGN_TIMEOUT: Duration = Duration::from_millis(400);

/// The pause between retries, and between polls of another node's progress.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How long the leader waits for a running node to apply its own removal.
const REMOVAL_APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout and retry interval of the automatic leadership transfer that starts when a majority cannot connect
/// to the leader.
const UNREACHABLE_LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_LEADER_MESSAGE: &str = "this node is not the leader";

// === Forwarding to the leader ===

/// Executes `change` on the leader, and returns the id of the affected node.
pub(crate) fn execute_cluster_change(
    node: &Node,
    change: Change,
    timeout: Duration,
) -> BoxFuture<'_, Result<NodeId, ManageError>> {
    Box::pin(async move {
        let deadline = Instant::now() + timeout;
        let mut roles = node.group.core.state_watcher();
        let mut last = NO_LEADER_MESSAGE.to_owned();
        // If the node to add is an existing voter at a new address, confirm that address first, because its vote
        // may be needed to elect a leader.
        let confirmed_move = match &change {
            Change::Add { address, .. } => confirm_voter_address_change(node, address).await?,
            _ => false,
        };
        loop {
            let outcome = match node.group.leader() {
                Leader::Here { .. } => execute_on_leader(node, &change, deadline).await,
                Leader::There(link) => forward_to_leader(&link, &change, deadline).await,
                Leader::Unknown => AttemptOutcome::NotLeader(last.clone()),
            };
            match outcome {
                AttemptOutcome::Done(id) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    // Wait for this node to apply the change. A timeout is ignored, because the leader has
                    // already completed the change.
                    let _ = tokio::time::timeout(left, wait_until_change_applied_locally(node, &change, id))
                        .await;
                    return Ok(id);
                }
                AttemptOutcome::Failed(error) => return Err(error),
                AttemptOutcome::NotLeader(reason) => last = reason,
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(if confirmed_move {
                    ManageError::Unknown(last)
                } else {
                    ManageError::NotDone(last)
                });
            }
            let pause = tokio::time::timeout(RETRY_PAUSE, roles.changed());
            if pause.await == Ok(false) {
                return Err(ManageError::NotDone("this node is stopping".to_owned()));
            }
        }
    })
}

/// If the node at `address` is a voter, notifies it that the operator approves that address. Returns whether the node was notified.
async fn confirm_voter_address_change(node: &Node, address: &str) -> Result<bool, ManageError> {
    let (link, cluster_name) = (node.group.links.for_address(address), &node.profile.configured.cluster_name);
    let message = v1::IdentifyRequest { cluster_name: cluster_name.clone() };
    let membership = node.group.core.state_watcher().membership();
    let mut client = link.client();
    let identified = tokio::time::timeout(
        status::extend_timeout_for_connection_setup(node, STATUS_TIMEOUT),
        link.call_and_measure_round_trip(client.identify(link.request(message, None))),
    );
    let Ok(Ok(reply)) = identified.await else { return Ok(false) };
    // Do not compare the addresses, because this node's log may already have an address that the voter's log lacks.
    let is_same_voter =
        |known: &&NodeRecord| known.incarnation == reply.incarnation && membership.is_voter(reply.node);
    let Some(known) = membership.nodes.get(&reply.node).filter(is_same_voter) else { return Ok(false) };
    node.admission
        .check_not_cloned(reply.node, known, &reply.peer, reply.process)
        .await
        .map_err(ManageError::Refused)?;
    let message = v1::InviteRequest {
        cluster_name: cluster_name.clone(),
        address: node.profile.configured.advertise.clone(),
        confirms_move: true,
    };
    Ok(link.call_and_measure_round_trip(link.client().invite(link.request(message, None))).await.is_ok())
}

/// Waits until the change is visible on this node, so that the caller's next status query reflects it.
async fn wait_until_change_applied_locally(node: &Node, change: &Change, id: NodeId) {
    let mut roles = node.group.core.state_watcher();
    if matches!(change, Change::Promote(_)) {
        let _ = node.replica.applied().wait_for(|_| !node.replica.is_learner(id)).await;
    }
    loop {
        let membership = roles.membership();
        let is_visible = match change {
            Change::Transfer(_) => roles.leader() == Some(id),
            Change::Add { .. } => membership.nodes.contains_key(&id),
            Change::Promote(_) => membership.is_voter(id),
            // A node cannot wait for its own removal, because it no longer receives entries.
            Change::Remove(_) => id == node.id || !membership.nodes.contains_key(&id),
        };
        if is_visible || !roles.changed().await {
            return;
        }
    }
}

async fn forward_to_leader(link: &PeerLink, change: &Change, deadline: Instant) -> AttemptOutcome {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let message = v1::ManageRequest {
        change: Some(match change.clone() {
            Change::Transfer(to) => manage_request::Change::Transfer(to.unwrap_or(0)),
            Change::Add { address, learner } => {
                manage_request::Change::Add(v1::Invitation { address, role: role_name(learner).to_owned() })
            }
            Change::Promote(id) => manage_request::Change::Promote(id),
            Change::Remove(id) => manage_request::Change::Remove(id),
        }),
        timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
    };
    let at = link.address().to_owned();
    match link.client().manage(link.request(message, Some(timeout))).await {
        Ok(reply) => AttemptOutcome::from(reply.into_inner()),
        Err(status) if was_request_never_sent(&status) => AttemptOutcome::NotLeader(format!(
            "the leader, node {}, cannot be reached at {at}",
            link.peer_id()
        )),
        Err(status) => match status.code() {
            Code::Unauthenticated | Code::PermissionDenied | Code::NotFound | Code::Unimplemented => {
                AttemptOutcome::Failed(ManageError::NotDone(format!(
                    "the leader at {at}: {}",
                    status.message()
                )))
            }
            _ => AttemptOutcome::Failed(ManageError::Unknown(format!("the leader at {at} did not respond"))),
        },
    }
}

/// Executes a membership or leadership change that a follower has forwarded to this node.
pub(crate) async fn handle_forwarded_change(node: &Node, request: v1::ManageRequest) -> v1::ManageReply {
    let change = match request.change {
        Some(manage_request::Change::Transfer(to)) => Change::Transfer((to > 0).then_some(to)),
        Some(manage_request::Change::Add(v1::Invitation { address, role })) => {
            Change::Add { address, learner: role == role_name(true) }
        }
        Some(manage_request::Change::Promote(id)) => Change::Promote(id),
        Some(manage_request::Change::Remove(id)) => Change::Remove(id),
        None => {
            let not_done =
                "the leader's build does not support this change: upgrade the leader first".to_owned();
            return v1::ManageReply { not_done, ..v1::ManageReply::default() };
        }
    };
    let timeout = Duration::from_millis(request.timeout_ms).min(FORWARDED_REQUEST_TIMEOUT_MAX);
    execute_on_leader(node, &change, Instant::now() + timeout).await.into()
}

/// Maximum timeout that a forwarded request may specify.
const FORWARDED_REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(120);

// === Execution on the leader ===

async fn execute_on_leader(node: &Node, change: &Change, deadline: Instant) -> AttemptOutcome {
    if node.group.core.state_watcher().term_if_leader_with_quorum().is_none() {
        return AttemptOutcome::NotLeader(NOT_LEADER_MESSAGE.to_owned());
    }
    let done = match change {
        Change::Transfer(to) => transfer_leadership(node, *to, deadline).await,
        Change::Add { address, learner } => add_member(node, address, *learner, deadline).await,
        Change::Promote(id) => promote_learner(node, *id, deadline).await,
        Change::Remove(id) if *id == node.id => {
            // The leader cannot remove itself, so it transfers the leadership and the request is retried at
            // the new leader.
            match transfer_leadership(node, None, deadline).await {
                Ok(leader) => return AttemptOutcome::NotLeader(format!("node {leader} is the leader now")),
                Err(ManageError::Refused(_)) => Err(ManageError::Refused(format!(
                    "node {id} is the last voter, and a cluster needs at least one"
                ))),
                Err(error) => Err(error),
            }
        }
        Change::Remove(id) => remove_member(node, *id, deadline).await,
    };
    match done {
        Ok(id) => AttemptOutcome::Done(id),
        // This node lost the leadership before it changed anything, so the request can be retried at the next
        // leader.
        Err(ManageError::NotDone(why))
            if node.group.core.state_watcher().term_if_leader_with_quorum().is_none() =>
        {
            AttemptOutcome::NotLeader(why)
        }
        Err(error) => AttemptOutcome::Failed(error),
    }
}

fn find_member<'a>(
    node: &Node,
    membership: &'a Membership,
    id: NodeId,
) -> Result<&'a NodeRecord, ManageError> {
    membership.nodes.get(&id).ok_or_else(|| {
        let gone = node.replica.read(|state| state.members().knows(id));
        ManageError::UnknownNode(match gone {
            true => format!("node {id} is no longer a member"),
            false => format!("no node has the id {id}"),
        })
    })
}

fn change_in_progress_error() -> ManageError {
    ManageError::Refused("another membership change is in progress: try again when it is done".to_owned())
}

/// Returns the voters, or an error while a change of voters is in progress.
fn voters_unless_joint_consensus(membership: &Membership) -> Result<&BTreeSet<NodeId>, ManageError> {
    match membership.voters.as_slice() {
        [voters] => Ok(voters),
        _ => Err(change_in_progress_error()),
    }
}

/// Queries the status of `nodes`, and returns the replies that arrive in time.
pub(crate) async fn query_statuses(
    node: &Node,
    membership: &Membership,
    nodes: impl IntoIterator<Item = NodeId>,
) -> BTreeMap<NodeId, v1::StatusReply> {
    let timeout = status::extend_timeout_for_connection_setup(node, STATUS_TIMEOUT);
    let status_of = async |id, record: &NodeRecord| match id == node.id {
        true => Some(node.status_reply(status::REQUEST_WITHOUT_RATE_LIMITS)),
        false => tokio::time::timeout(
            timeout,
            status::query_status(&node.group.links.member(id, record), status::REQUEST_WITHOUT_RATE_LIMITS),
        )
        .await
        .ok()?,
    };
    let calls: Vec<_> =
        nodes.into_iter().filter_map(|id| Some((id, status_of(id, membership.nodes.get(&id)?)))).collect();
    let replies = collect_replies_from_live_members(&node.group, calls, |_| false).await;
    replies.into_iter().filter_map(|(id, reply)| Some((id, reply?))).collect()
}

fn describe_nodes(membership: &Membership, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let name = |id| membership.nodes.get(&id).map_or_else(String::new, |node| format!(" (`{}`)", node.name));
    let all: Vec<_> = nodes.into_iter().map(|id| format!("node {id}{}", name(id))).collect();
    all.join(", ")
}

// === Leadership transfer ===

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

async fn transfer_leadership(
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

// === Membership changes ===

async fn add_member(
    node: &Node,
    address: &str,
    learner: bool,
    deadline: Instant,
) -> Result<NodeId, ManageError> {
    let refused = |problem: String| Err(ManageError::Refused(format!("the node at {address} {problem}")));
    let identity = node.profile.identity();
    let link = node.group.links.for_address(address);
    let message = v1::IdentifyRequest { cluster_name: node.profile.configured.cluster_name.clone() };
    let reply = match link
        .call_and_measure_round_trip(link.client().identify(link.request(message, None)))
        .await
    {
        Ok(reply) => reply,
        Err(status) => {
            if let Some(advice) = admin_port::wrong_port_message(node, address).await {
                return Err(ManageError::Refused(advice));
            }
            let is_peer = !was_request_never_sent(&status) && status.code() != Code::Unimplemented;
            return refused(match is_peer {
                true => format!("responded: {}", status.message()),
                false => "does not respond as a peer: start it first, and use the address of its peer port"
                    .to_owned(),
            });
        }
    };
    if reply.cluster_name != node.profile.configured.cluster_name {
        return refused(format!(
            "belongs to cluster `{}`, not to `{}`",
            reply.cluster_name, node.profile.configured.cluster_name
        ));
    }
    let known = || {
        let nodes = node.group.core.state_watcher().membership().nodes.clone();
        nodes.into_iter().find(|(_, record)| record.incarnation == reply.incarnation).map(|(id, _)| id)
    };
    // Take the role from the membership, because a learner that was promoted to voter is still configured as
    // a learner.
    let is_voter = known().is_some_and(|id| node.group.core.state_watcher().membership().is_voter(id));
    if reply.role != role_name(learner) && !is_voter {
        return refused(format!(
            "is configured as a {}, not as a {}: see `cluster.role` in its node file",
            reply.role,
            role_name(learner)
        ));
    }
    if let Some(id) = known() {
        let record = NodeRecord {
            name: reply.name,
            peer: reply.peer,
            admin: reply.admin,
            incarnation: reply.incarnation,
        };
        if reply.process != 0 && node.group.core.state_watcher().membership().nodes.get(&id) != Some(&record)
        {
            let Some(_one_at_a_time) = node.admission.lock_membership_with_deadline(deadline).await else {
                return Err(change_in_progress_error());
            };
            let moved = node.admission.update_member_address(id, record, reply.process).await;
            moved.map_err(|why| match why {
                JoinError::Retry(reason) => ManageError::NotDone(reason),
                why => ManageError::Refused(why.reason()),
            })?;
        }
        return if learner { Ok(id) } else { promote_learner(node, id, deadline).await };
    }
    if node.replica.read(|state| state.members().is_retired(reply.node))
        && identity.cluster_uuid == reply.cluster_uuid
    {
        return refused(format!(
            "was node {} and was removed: move its data folder away and start it again",
            reply.node
        ));
    }
    if reply.node != 0 && !(reply.pristine && reply.cluster_uuid != identity.cluster_uuid) {
        return refused("is already part of a cluster".to_owned());
    }
    let message = v1::InviteRequest {
        cluster_name: node.profile.configured.cluster_name.clone(),
        address: node.profile.configured.advertise.clone(),
        confirms_move: false,
    };
    match link.call_and_measure_round_trip(link.client().invite(link.request(message, None))).await {
        Err(status) => return refused(format!("responded: {}", status.message())),
        Ok(reply) if !reply.refused.is_empty() => return refused(reply.refused),
        Ok(_) => {}
    }
    let mut roles = node.group.core.state_watcher();
    loop {
        if let Some(id) = known() {
            return Ok(id);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        match tokio::time::timeout(left, roles.changed()).await {
            Ok(true) => {}
            Ok(false) => return Err(ManageError::Unknown("this node is stopping".to_owned())),
            Err(_) => {
                return Err(ManageError::Unknown(format!("the node at {address} did not join in time")));
            }
        }
    }
}

async fn promote_learner(node: &Node, id: NodeId, deadline: Instant) -> Result<NodeId, ManageError> {
    loop {
        let membership = node.group.core.state_watcher().membership();
        let record = find_member(node, &membership, id)?;
        if membership.is_voter(id) {
            return Ok(id);
        }
        if Identity::is_temporary(record.incarnation) {
            return Err(ManageError::Refused(format!(
                "{} is temporary: it leaves the cluster when it stops; start a node without `cluster.temporary`",
                record.name
            )));
        }
        if !query_statuses(node, &membership, [id]).await.contains_key(&id) {
            return Err(ManageError::Refused(format!(
                "{} does not respond: only a running node can become a voter",
                describe_nodes(&membership, [id])
            )));
        }
        wait_for_site_contents(node, &voters_after_promotion(id, &record.name, &membership), deadline)
            .await?;
        let problem = match node.admission.try_lock_membership() {
            None => "another membership change is in progress".to_owned(),
            Some(_one_at_a_time) => {
                let left = deadline.saturating_duration_since(Instant::now());
                // The membership may have changed while this call waited without the lock.
                let membership = node.group.core.state_watcher().membership();
                let record = find_member(node, &membership, id)?;
                let promoted = node.admission.promote_to_voter(id, &record.name, &membership);
                match tokio::time::timeout(left, promoted).await {
                    Ok(Ok(())) => return Ok(id),
                    Ok(Err(problem)) => problem,
                    Err(_) => {
                        return Err(ManageError::Unknown("no majority agreed in time".to_owned()));
                    }
                }
            }
        };
        if node.group.core.state_watcher().term_if_leader_with_quorum().is_none() {
            return Err(ManageError::Unknown("this node is no longer the leader".to_owned()));
        }
        if Instant::now() + RETRY_PAUSE >= deadline {
            return Err(ManageError::NotDone(format!("node {id} is not a voter yet: {problem}")));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Waits until a majority of `voters` has the published sites. Half of the time is left for the change itself.
async fn wait_for_site_contents(
    node: &Node,
    voters: &BTreeSet<NodeId>,
    deadline: Instant,
) -> Result<(), ManageError> {
    let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
    while let Err(problem) = node.admission.site_contents.require_majority(voters).await {
        if Instant::now() >= until {
            return Err(ManageError::NotDone(problem));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Ok(())
}

async fn remove_member(node: &Node, id: NodeId, deadline: Instant) -> Result<NodeId, ManageError> {
    let Some(_one_at_a_time) = node.admission.lock_membership_with_deadline(deadline).await else {
        return Err(change_in_progress_error());
    };
    let membership = node.group.core.state_watcher().membership();
    find_member(node, &membership, id)?;
    let voters = voters_unless_joint_consensus(&membership)?;
    if voters.contains(&id) {
        let mut alive: BTreeSet<_> =
            query_statuses(node, &membership, voters.iter().copied()).await.into_keys().collect();
        if alive.len() * 2 <= voters.len() {
            return Err(ManageError::Refused(format!(
                "a majority of the voters must agree to a removal, and only {} of {} respond: start {} first",
                alive.len(),
                voters.len(),
                describe_nodes(&membership, voters.difference(&alive).copied())
            )));
        }
        alive.remove(&id);
        let left: BTreeSet<_> = voters.iter().copied().filter(|voter| *voter != id).collect();
        if alive.len() * 2 <= left.len() {
            return Err(ManageError::Refused(format!(
                "without node {id}, {} voters remain and only {} of them respond, which is no majority: start {} first, or remove it",
                left.len(),
                alive.len(),
                describe_nodes(&membership, left.difference(&alive).copied())
            )));
        }
        wait_for_site_contents(node, &left, deadline).await?;
    }
    let mut commands = vec![Command::RetireNode { node: id }];
    // If the replicated state does not list the node yet, add it before marking it as removed. This can
    // happen to an initial member right after bootstrap.
    if let Some(record) =
        membership.nodes.get(&id).filter(|_| !node.replica.read(|state| state.members().knows(id)))
    {
        let new = NewNode { name: record.name.clone(), incarnation: record.incarnation, id: Some(id) };
        commands.insert(0, Command::AdmitNode(new));
    }
    let left = || deadline.saturating_duration_since(Instant::now());
    match node.proposer.propose_as_leader(commands, left()).await {
        Ok(outcomes) => match outcomes.last() {
            Some(Outcome::Retired { .. }) => {}
            other => return Err(ManageError::NotDone(format!("the removal was refused: {other:?}"))),
        },
        Err(ProposeError::NotDone { reason }) => return Err(ManageError::NotDone(reason)),
        Err(error) => return Err(ManageError::Unknown(error.to_string())),
    }
    // The removal is now committed. If this leader fails, the next leader completes it.
    wait_until_removal_applied(node, &membership, id, deadline).await;
    loop {
        let membership = node.group.core.state_watcher().membership();
        if !membership.nodes.contains_key(&id) {
            tracing::info!(node = id, "cluster membership changed: node removed");
            return Ok(id);
        }
        let change = node.admission.remove_members(BTreeSet::from([id]), &membership);
        let problem = match tokio::time::timeout(left(), change).await {
            Ok(Ok(())) => continue,
            Ok(Err(problem)) => problem,
            Err(_) => "no majority agreed in time".to_owned(),
        };
        if Instant::now() + RETRY_PAUSE >= deadline {
            return Err(ManageError::Unknown(format!(
                "the removal of node {id} is decided but not complete: {problem}"
            )));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Waits briefly for a running node to apply its own removal, because it receives no entries once it has left
/// the membership.
async fn wait_until_removal_applied(node: &Node, membership: &Membership, id: NodeId, deadline: Instant) {
    let removal_index = *node.replica.applied().borrow();
    let until = deadline.min(Instant::now() + REMOVAL_APPLY_TIMEOUT);
    while Instant::now() < until {
        match query_statuses(node, membership, [id]).await.get(&id) {
            Some(status) if status.applied < removal_index => tokio::time::sleep(RETRY_PAUSE).await,
            _ => return,
        }
    }
}

impl From<v1::ManageReply> for AttemptOutcome {
    fn from(reply: v1::ManageReply) -> Self {
        let v1::ManageReply { node, unknown, refused, not_done, elsewhere, unclear } = reply;
        if !elsewhere.is_empty() {
            return Self::NotLeader(elsewhere);
        }
        let failures = [
            ManageError::UnknownNode(unknown),
            ManageError::Refused(refused),
            ManageError::NotDone(not_done),
            ManageError::Unknown(unclear),
        ];
        match failures.into_iter().find(|failure| !failure.reason().is_empty()) {
            Some(failure) => Self::Failed(failure),
            None => Self::Done(node),
        }
    }
}

impl From<AttemptOutcome> for v1::ManageReply {
    fn from(outcome: AttemptOutcome) -> Self {
        let reply = Self::default();
        match outcome {
            AttemptOutcome::Done(node) => Self { node, ..reply },
            AttemptOutcome::NotLeader(elsewhere) => Self { elsewhere, ..reply },
            AttemptOutcome::Failed(ManageError::UnknownNode(unknown)) => Self { unknown, ..reply },
            AttemptOutcome::Failed(ManageError::Refused(refused)) => Self { refused, ..reply },
            AttemptOutcome::Failed(ManageError::NotDone(not_done)) => Self { not_done, ..reply },
            AttemptOutcome::Failed(ManageError::Unknown(unclear)) => Self { unclear, ..reply },
        }
    }
}
