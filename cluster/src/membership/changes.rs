//! Adds, promotes and removes members on the leader.
//!
//! No change may leave the cluster without a majority of responsive voters. A removal is first committed as
//! `RetireNode`, so that it is final, the removed node learns of it, and the next leader can complete it.

use std::{collections::BTreeSet, time::Duration};

use gogate_proto::v1;
use tokio::time::Instant;
use tonic::Code;

use crate::{
    admission::{JoinError, voters_after_promotion},
    error::{ManageError, ProposeError},
    membership::{
        admin_port,
        members::{
            RETRY_PAUSE, change_in_progress_error, describe_nodes, find_member, query_statuses,
            voters_unless_joint_consensus,
        },
    },
    node::Node,
    profile::role_name,
    raft::{Membership, was_request_never_sent},
    state::{Command, NewNode, NodeId, Outcome},
    storage::{Identity, codec::NodeRecord},
};

/// How long the leader waits for a running node to apply its own removal.
const REMOVAL_APPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn add_member(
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
    // A member that stopped before it stored its id needs another invitation.
    if let Some(id) = known().filter(|_| reply.node != 0) {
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

pub(super) async fn promote_learner(
    node: &Node,
    id: NodeId,
    deadline: Instant,
) -> Result<NodeId, ManageError> {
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
        wait_for_contents(node, &voters_after_promotion(id, &record.name, &membership), deadline).await?;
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

/// Waits until a majority of `voters` has the contents that records refer to. Half of the time is left for the change itself.
async fn wait_for_contents(
    node: &Node,
    voters: &BTreeSet<NodeId>,
    deadline: Instant,
) -> Result<(), ManageError> {
    let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
    while let Err(problem) = node.admission.contents.require_majority(voters).await {
        if Instant::now() >= until {
            return Err(ManageError::NotDone(problem));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Ok(())
}

pub(super) async fn remove_member(node: &Node, id: NodeId, deadline: Instant) -> Result<NodeId, ManageError> {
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
        wait_for_contents(node, &left, deadline).await?;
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
