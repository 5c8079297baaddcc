//! Delivers the heartbeats of service instances to the leader.
//!
//! A heartbeat needs no log entry of its own. The leader buffers heartbeats in memory (its *inbox*), and
//! commits them once a second in a *tick*, the command that also advances the replicated clock and expires
//! instances. A second node retains a copy in case the leader fails first. For every heartbeat that
//! [`deliver_to_leader`] reports as accepted:
//!
//! - **The instance was registered.** The leader checks the registry after a linearizable read that began
//!   after the heartbeat arrived. A deposed leader cannot complete that read, so it accepts nothing.
//! - **No earlier tick expires the instance.** The leader checks the registry only after all ticks that it
//!   began before the heartbeat are applied (`HeartbeatInbox::wait_for_heartbeat_commit`). Ticks of previous leaders precede the
//!   read index or never commit, and any later tick carries the heartbeat.
//! - **The heartbeat survives the failure of one node.** Until it is committed, it is held by the leader and
//!   by the receiving node, or by another voter if the leader received it directly. The holder resends it to
//!   a new leader, which first advances the clock a second after its first tick.
//!
//! After an error, the heartbeat may or may not be in the inbox. Resending it with its true age is
//! idempotent.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use gogate_proto::v1;
use tokio::time::Instant;
use tonic::Code;

use crate::{
    consensus::{
        forward::{self, ForwardOutcome},
        group::Leader,
    },
    error::ProposeError,
    node::Node,
    raft::PeerLink,
    state::{Heartbeat, NodeId},
    storage::codec::NodeRecord,
};

/// Timeout for the leader to verify its leadership and copy instance heartbeats to a second node, before it
/// acknowledges them.
const HEARTBEAT_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout of a call to the leader. The call ends earlier if another node becomes the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for forwarding instance heartbeats while Raft is stopped on this node. It is short, because the
/// node cannot notice a leader change.
const FORWARD_TIMEOUT_WHILE_RAFT_STOPPED: Duration = Duration::from_millis(700);

/// Instance heartbeats are copied to one voter in case the leader fails. If that voter does not respond
/// within this time, another voter is tried in parallel.
const HEARTBEAT_COPY_HEDGE_DELAY: Duration = Duration::from_millis(50);

/// The pause between two attempts to resend heartbeats to a new leader.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The leader's acknowledgement of a batch of heartbeats.
#[derive(Debug)]
pub(crate) struct HeartbeatAck {
    /// The id of the leader's in-memory inbox that holds the heartbeats.
    inbox: u64,
    /// The sequence number of the last heartbeat batch (`Tick`) that the leader had started when these
    /// heartbeats arrived. That batch is applied, and the next one commits these heartbeats.
    ticks: u64,
    /// The indexes of the heartbeats that match no current registration of an instance.
    unknown: Vec<usize>,
}

/// The id of the leader's heartbeat buffer, with the sequence numbers of the last heartbeat batch that the
/// leader has started (`ticks`) and applied (`ticked`).
struct HeartbeatCommitProgress {
    inbox: u64,
    ticks: u64,
    ticked: u64,
}

fn not_written_error(reason: impl Into<String>) -> ProposeError {
    ProposeError::NotDone { reason: reason.into() }
}

fn unknown_outcome_error(since: Instant) -> ProposeError {
    ProposeError::Unknown { waited_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX) }
}

/// Sends instance heartbeats to the leader, and retains them for resending after a leader change. Returns the
/// indexes of the heartbeats that match no current registration.
pub(crate) fn deliver_to_leader(
    node: &Node,
    heartbeats: Vec<Heartbeat>,
) -> BoxFuture<'_, Result<Vec<usize>, ProposeError>> {
    Box::pin(async move { send_to_leader(node, heartbeats).await.map(|ack| ack.unknown) })
}

/// Forwards instance heartbeats while Raft is stopped on this node, so that a full disk does not make
/// instances expire. The leader is unknown then, so each voter is tried.
pub(crate) fn deliver_while_raft_stopped(
    node: &Node,
    heartbeats: Vec<Heartbeat>,
) -> BoxFuture<'_, Result<Vec<usize>, ProposeError>> {
    Box::pin(async move {
        let begun = Instant::now();
        let mut refused = not_written_error("no other voter is known");
        for (id, record) in other_voters(node, node.id) {
            let timeout = node.group.latency().extend_timeout(FORWARD_TIMEOUT_WHILE_RAFT_STOPPED);
            match call_heartbeats_rpc(&node.group.links.member(id, &record), &heartbeats, timeout).await {
                Ok(HeartbeatAck { inbox, ticks, unknown: unregistered }) => {
                    // Copy the heartbeats to another voter, which resends them if the leader fails. This node
                    // cannot do that, because it notices no leader change while Raft is stopped.
                    let copied = copy_heartbeats_to_voter(
                        node,
                        id,
                        HeartbeatCommitProgress { inbox, ticks, ticked: ticks },
                        &heartbeats,
                    )
                    .await;
                    return copied.map(|()| unregistered).map_err(|()| unknown_outcome_error(begun));
                }
                Err(ProposeError::NotDone { reason }) => refused = not_written_error(reason),
                Err(error @ ProposeError::Unknown { .. }) => return Err(error),
            }
        }
        Err(refused)
    })
}

/// Resends to each new leader the heartbeats that the previous leader may not have committed. Runs until Raft
/// stops.
pub(crate) async fn resend_to_new_leaders(node: Arc<Node>) {
    let mut roles = node.group.core.state_watcher();
    loop {
        if roles.leader().is_some() && resend_uncommitted(&node).await.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        tokio::select! {
            runs = roles.changed() => if !runs {
                return;
            },
            () = node.unlogged.other_inbox.notified() => {}
        }
    }
}

async fn resend_uncommitted(node: &Node) -> Result<(), ProposeError> {
    // Send an empty batch to learn the id of the current leader's heartbeat buffer. Heartbeats that went to
    // another buffer must be resent.
    let mut inbox = send_to_leader(node, Vec::new()).await?.inbox;
    node.unlogged.set_leader_inbox_id(inbox);
    loop {
        let lost = node.unlogged.take_for_resend(inbox);
        if lost.is_empty() {
            return Ok(());
        }
        let now = Instant::now();
        let heartbeats = lost.iter().map(|heartbeat| heartbeat.to_heartbeat(now)).collect();
        match send_to_leader(node, heartbeats).await {
            Ok(ack) => inbox = ack.inbox,
            Err(error) => {
                node.unlogged.put_back(lost);
                return Err(error);
            }
        }
    }
}

/// Sends heartbeats to the leader, or puts them into the local inbox if this node is the leader.
async fn send_to_leader(node: &Node, heartbeats: Vec<Heartbeat>) -> Result<HeartbeatAck, ProposeError> {
    let begun = Instant::now();
    let leader = match node.group.leader() {
        Leader::Here { .. } => {
            let ticked = *node.inbox.ticked.borrow();
            let copy_heartbeats_to_voter = |inbox, ticks| {
                copy_heartbeats_to_voter(
                    node,
                    node.id,
                    HeartbeatCommitProgress { inbox, ticks, ticked },
                    &heartbeats,
                )
            };
            return accept_on_leader(node, &heartbeats, copy_heartbeats_to_voter).await;
        }
        Leader::There(link) => link,
        Leader::Unknown => return Err(not_written_error("no leader is known")),
    };
    let ack = tokio::select! {
        ack = call_heartbeats_rpc(&leader, &heartbeats, FORWARD_TIMEOUT) => ack?,
        () = forward::wait_for_new_leader_with_grace(node.group.core.state_watcher(), leader.peer_id()) => return Err(unknown_outcome_error(begun)),
    };
    node.unlogged.retain_for_resend(ack.inbox, ack.ticks, ack.ticks, heartbeats, begun);
    Ok(ack)
}

/// Sends instance heartbeats to one peer. The error distinguishes a definite failure from an unknown outcome.
async fn call_heartbeats_rpc(
    link: &PeerLink,
    heartbeats: &[Heartbeat],
    timeout: Duration,
) -> Result<HeartbeatAck, ProposeError> {
    let begun = Instant::now();
    let request = v1::HeartbeatsRequest { heartbeats: to_messages(heartbeats) };
    let mut client = link.client();
    let call = client.heartbeats(link.request(request, Some(timeout)));
    let status = match tokio::time::timeout(timeout, call).await {
        Ok(Ok(reply)) => {
            let v1::HeartbeatsReply { inbox, unknown, ticks } = reply.into_inner();
            let unknown = unknown.into_iter().filter_map(|index| usize::try_from(index).ok()).collect();
            return Ok(HeartbeatAck { inbox, ticks, unknown });
        }
        Ok(Err(status)) => status,
        Err(_) => return Err(unknown_outcome_error(begun)),
    };
    match forward::classify_failure::<()>(&status) {
        ForwardOutcome::NotDone => {
            Err(not_written_error(format!("the leader did not accept the heartbeats: {}", status.message())))
        }
        ForwardOutcome::Refused(reason) => Err(not_written_error(reason)),
        ForwardOutcome::Outcomes(_) | ForwardOutcome::Unknown => Err(unknown_outcome_error(begun)),
    }
}

fn to_messages(heartbeats: &[Heartbeat]) -> Vec<v1::Heartbeat> {
    heartbeats
        .iter()
        .map(|heartbeat| v1::Heartbeat {
            id: heartbeat.id.to_string(),
            epoch: heartbeat.epoch,
            age_ms: heartbeat.age_ms,
        })
        .collect()
}

/// Buffers instance heartbeats that a peer has forwarded to this leader. They are not copied to another
/// voter, because the peer retains them for resending.
pub(crate) async fn accept_forwarded(
    node: &Node,
    heartbeats: Vec<v1::Heartbeat>,
) -> Result<v1::HeartbeatsReply, ProposeError> {
    let ack = accept_on_leader(node, &from_messages(heartbeats), |_, _| async { Ok(()) }).await?;
    // The indexes fit into `u32`, because a message has only a few MiB.
    let unknown = ack.unknown.into_iter().map(|index| u32::try_from(index).unwrap_or(u32::MAX)).collect();
    Ok(v1::HeartbeatsReply { inbox: ack.inbox, unknown, ticks: ack.ticks })
}

fn from_messages(heartbeats: Vec<v1::Heartbeat>) -> Vec<Heartbeat> {
    heartbeats
        .into_iter()
        .map(|heartbeat| Heartbeat {
            id: heartbeat.id.into(),
            epoch: heartbeat.epoch,
            age_ms: heartbeat.age_ms,
        })
        .collect()
}

/// Buffers instance heartbeats on the leader, and acknowledges them once the leadership is verified and
/// `copy_heartbeats_to_voter` has stored them on a second node.
///
/// The callback receives the buffer's id and its current batch number. Only a `NotDone` error guarantees that
/// the heartbeats were not buffered.
async fn accept_on_leader<K: Future<Output = Result<(), ()>>>(
    node: &Node,
    heartbeats: &[Heartbeat],
    copy_heartbeats_to_voter: impl FnOnce(u64, u64) -> K,
) -> Result<HeartbeatAck, ProposeError> {
    let begun = Instant::now();
    let roles = node.group.core.state_watcher();
    let Some(term) = roles.term_if_leader_with_quorum() else {
        return Err(not_written_error("this node is not the leader"));
    };
    let ticks = node.inbox.buffer_heartbeats(heartbeats, begun).map_err(not_written_error)?;
    let mut ack = HeartbeatAck { inbox: node.inbox.id, ticks, unknown: Vec::new() };
    if heartbeats.is_empty() {
        return Ok(ack);
    }
    // Retain the heartbeats for resending to the next leader, in case this node is deposed before it commits
    // them.
    let ticked = *node.inbox.ticked.borrow();
    node.unlogged.retain_for_resend(ack.inbox, ticks, ticked, heartbeats.to_vec(), begun);
    let leads = async {
        tokio::time::sleep_until(node.inbox.schedule_leadership_check()).await;
        node.reader.wait_for_read_index().await.map_err(drop)?;
        node.inbox.wait_for_heartbeat_commit(ticks).await;
        Ok(())
    };
    let copied = copy_heartbeats_to_voter(ack.inbox, ticks);
    let mut changes = roles.clone();
    let confirmed = tokio::select! {
        confirmed = async { tokio::try_join!(leads, copied) } => confirmed.is_ok(),
        () = async { while changes.term_if_leader_with_quorum() == Some(term) && changes.changed().await {} } => false,
        () = tokio::time::sleep(HEARTBEAT_ACK_TIMEOUT) => false,
    };
    // Check that this node still leads the same term, and so was the leader throughout. The linearizable read
    // above does not prove that, because it also succeeds on a follower.
    if !confirmed || roles.term_if_leader_with_quorum() != Some(term) {
        return Err(unknown_outcome_error(begun));
    }
    ack.unknown = node.replica.read(|state| {
        let unregistered =
            heartbeats.iter().enumerate().filter(|(_, heartbeat)| !state.registry().takes(heartbeat));
        unregistered.map(|(index, _)| index).collect()
    });
    Ok(ack)
}

/// Returns all voters except this node and `leader`.
fn other_voters(node: &Node, leader: NodeId) -> Vec<(NodeId, NodeRecord)> {
    let membership = node.group.core.state_watcher().membership();
    membership
        .other_voters(node.id)
        .filter(|(id, _)| *id != leader)
        .map(|(id, node)| (id, node.clone()))
        .collect()
}

/// Stores a copy of the heartbeats on one voter other than `leader`, starting with the voter that stored the
/// last copy. Succeeds immediately if there is no such voter.
async fn copy_heartbeats_to_voter(
    node: &Node,
    leader: NodeId,
    from: HeartbeatCommitProgress,
    heartbeats: &[Heartbeat],
) -> Result<(), ()> {
    let mut others = other_voters(node, leader);
    if others.is_empty() {
        return Ok(());
    }
    let last = node.inbox.last_copy_holder.load(Ordering::Relaxed);
    others.sort_by_key(|(id, _)| *id != last);
    let HeartbeatCommitProgress { inbox, ticks, ticked } = from;
    let request = v1::KeepHeartbeatsRequest { inbox, ticks, ticked, heartbeats: to_messages(heartbeats) };
    let (mut others, mut in_flight) = (others.into_iter(), FuturesUnordered::new());
    loop {
        if let Some((id, record)) = others.next() {
            let link = node.group.links.member(id, &record);
            let request = link.request(request.clone(), Some(HEARTBEAT_ACK_TIMEOUT));
            in_flight.push(async move { (id, link.client().keep_heartbeats(request).await) });
        }
        tokio::select! {
            copied = in_flight.next() => match copied {
                // `Unimplemented` counts as success, because an older build cannot store copies and
                // heartbeats must keep working during an upgrade.
                Some((id, Err(status))) if status.code() != Code::Unimplemented => {
                    tracing::debug!(id, %status, "cannot copy instance heartbeats to a voter");
                }
                Some((id, _)) => {
                    node.inbox.last_copy_holder.store(id, Ordering::Relaxed);
                    return Ok(());
                }
                None => return Err(()),
            },
            () = tokio::time::sleep(HEARTBEAT_COPY_HEDGE_DELAY) => {}
        }
    }
}

/// Stores a copy of instance heartbeats that the leader has not committed yet, so that this node can resend
/// them if the leader fails.
pub(crate) fn store_heartbeats_for_resend(node: &Node, request: v1::KeepHeartbeatsRequest) {
    let v1::KeepHeartbeatsRequest { inbox, ticks, ticked, heartbeats } = request;
    node.unlogged.retain_for_resend(inbox, ticks, ticked, from_messages(heartbeats), Instant::now());
}
