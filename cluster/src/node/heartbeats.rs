//! Heartbeats, from the node where they arrive to a tick of whoever leads.
//!
//! Job: a node passes the heartbeats of its callers to the leader, which says which of them it took; the leader keeps
//! them for its next tick (`inbox`), other nodes keep them in case it dies before. A heartbeat costs no
//! log entry. Neighbours: `leader` makes the ticks, `reads` the rounds, `forward` carries commands.
//!
//! Invariants, of a heartbeat that [`pass_on`] reports as taken:
//! - **Its instance was there.** The leader looks only after a round to a majority that began when the heartbeat had
//!   arrived, at a state that holds all that was agreed on by then. A leader that was paused or cut off and does not
//!   know yet that it was deposed gets no round, so it says nothing; a node that is behind is not asked.
//! - **No tick that left before it ends its life.** Such a tick does not carry the heartbeat. So the leader looks only
//!   after every tick that it had begun before the heartbeat came is applied (`Inbox::ticked`). Ticks of leaders
//!   before lie in the log before the round's index, or nowhere. A later tick carries it.
//! - **It outlives one node.** Until the tick that carries it is in the log, two nodes have it: the leader, and the
//!   node that took it, or, if that was the leader, a voter that it asked. Whoever has it tells the next
//!   leader, whose first tick that moves the clock comes a second after its first.
//!
//! Whatever else happens, nobody knows: the heartbeat may be in the inbox already, or be carried later with its true age.
//! It is told again, which changes no more than once.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use gogate_proto::v1;
use tokio::time::Instant;
use tonic::Code;

use crate::{
    consensus::{
        forward::{self, Forwarded},
        group::Leader,
    },
    error::ProposeError,
    node::Node,
    raft::Link,
    state::{Heartbeat, NodeId},
    storage::codec::NodeRecord,
};

/// How long the leader may take to confirm heartbeats. The wait ends earlier if it loses its leadership.
const CERTAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout of a call to the leader. The call ends earlier if another node becomes the leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout of a call from a node that has left the consensus, and therefore does not notice a change of leader.
const ABSENT_CALL_TIMEOUT: Duration = Duration::from_millis(700);

/// A voter that has not said by then that it remembers is not the only one asked.
const KEEPER_PATIENCE: Duration = Duration::from_millis(50);

/// Between two attempts to tell a new leader.
const AGAIN_PAUSE: Duration = Duration::from_millis(50);

/// What a leader said of heartbeats.
#[derive(Debug)]
pub(crate) struct Taken {
    /// Which inbox has them; it is lost with the leader's process.
    inbox: u64,
    /// How many ticks it had begun by then, all of them applied: the next one carries the heartbeats.
    ticks: u64,
    /// The places of those whose instance is not there, or lives another life.
    unknown: Vec<usize>,
}

/// The inbox that has heartbeats, how many ticks had begun there, and how many were applied.
struct KeptFrom {
    inbox: u64,
    ticks: u64,
    ticked: u64,
}

fn not_done(reason: impl Into<String>) -> ProposeError {
    ProposeError::NotDone { reason: reason.into() }
}

fn unknown(since: Instant) -> ProposeError {
    ProposeError::Unknown { waited_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX) }
}

/// Passes heartbeats on to the leader and remembers them for the next one. Returns the places of those whose instance is
/// not there, or lives another life; the others are taken.
pub(crate) async fn pass_on(node: &Node, heartbeats: Vec<Heartbeat>) -> Result<Vec<usize>, ProposeError> {
    tell(node, heartbeats).await.map(|taken| taken.unknown)
}

/// The same for a node that has left the consensus: it does not know who leads, and only the leader takes heartbeats,
/// so each voter is asked. An instance must not expire because a disk is full.
pub(crate) async fn pass_on_from_outside(
    node: &Node,
    heartbeats: Vec<Heartbeat>,
) -> Result<Vec<usize>, ProposeError> {
    let begun = Instant::now();
    let mut refused = not_done("no other voter is known");
    for (id, record) in other_voters(node, node.id) {
        let timeout = node.group.latency().extend(ABSENT_CALL_TIMEOUT);
        match call(&node.group.links.member(id, &record), &heartbeats, timeout).await {
            Ok(Taken { inbox, ticks, unknown: gone }) => {
                // This node tells no new leader of them, so another one has to.
                let kept = keep(node, id, KeptFrom { inbox, ticks, ticked: ticks }, &heartbeats).await;
                return kept.map(|()| gone).map_err(|()| unknown(begun));
            }
            Err(ProposeError::NotDone { reason }) => refused = not_done(reason),
            Err(error @ ProposeError::Unknown { .. }) => return Err(error),
        }
    }
    Err(refused)
}

/// Tells every new leader what the one before was told and may have died with. Ends with the core.
pub(crate) async fn tell_new_leaders(node: Arc<Node>) {
    let mut roles = node.group.core.roles();
    loop {
        if roles.leader().is_some() && tell_again(&node).await.is_err() {
            tokio::time::sleep(AGAIN_PAUSE).await;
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

async fn tell_again(node: &Node) -> Result<(), ProposeError> {
    // Without heartbeats it is only asked which inbox there is.
    let mut inbox = tell(node, Vec::new()).await?.inbox;
    node.unlogged.note_inbox(inbox);
    loop {
        let lost = node.unlogged.take_lost(inbox);
        if lost.is_empty() {
            return Ok(());
        }
        let now = Instant::now();
        let heartbeats = lost.iter().map(|heartbeat| heartbeat.again(now)).collect();
        match tell(node, heartbeats).await {
            Ok(taken) => inbox = taken.inbox,
            Err(error) => {
                node.unlogged.put_back(lost);
                return Err(error);
            }
        }
    }
}

/// To the leader, or into the own inbox if that is this node.
async fn tell(node: &Node, heartbeats: Vec<Heartbeat>) -> Result<Taken, ProposeError> {
    let begun = Instant::now();
    let leader = match node.group.leader() {
        Leader::Here { .. } => {
            let ticked = *node.inbox.ticked.borrow();
            let keep = |inbox, ticks| keep(node, node.id, KeptFrom { inbox, ticks, ticked }, &heartbeats);
            return take(node, &heartbeats, keep).await;
        }
        Leader::There(link) => link,
        Leader::Unknown => return Err(not_done("no leader is known")),
    };
    let taken = tokio::select! {
        taken = call(&leader, &heartbeats, CALL_TIMEOUT) => taken?,
        () = forward::deposed(node.group.core.roles(), leader.id()) => return Err(unknown(begun)),
    };
    node.unlogged.note(taken.inbox, taken.ticks, taken.ticks, heartbeats, begun);
    Ok(taken)
}

/// One call to the leader.
async fn call(link: &Link, heartbeats: &[Heartbeat], timeout: Duration) -> Result<Taken, ProposeError> {
    let begun = Instant::now();
    let request = v1::HeartbeatsRequest { heartbeats: messages(heartbeats) };
    let mut client = link.client();
    let call = client.heartbeats(link.request(request, Some(timeout)));
    let status = match tokio::time::timeout(timeout, call).await {
        Ok(Ok(reply)) => {
            let v1::HeartbeatsReply { inbox, unknown, ticks } = reply.into_inner();
            let unknown = unknown.into_iter().filter_map(|place| usize::try_from(place).ok()).collect();
            return Ok(Taken { inbox, ticks, unknown });
        }
        Ok(Err(status)) => status,
        Err(_) => return Err(unknown(begun)),
    };
    match forward::failure(&status) {
        Forwarded::NotDone => {
            Err(not_done(format!("the leader did not accept the heartbeats: {}", status.message())))
        }
        Forwarded::Refused(reason) => Err(not_done(reason)),
        Forwarded::Outcomes(_) | Forwarded::Unknown => Err(unknown(begun)),
    }
}

fn messages(heartbeats: &[Heartbeat]) -> Vec<v1::Heartbeat> {
    heartbeats
        .iter()
        .map(|heartbeat| v1::Heartbeat {
            id: heartbeat.id.to_string(),
            epoch: heartbeat.epoch,
            age_ms: heartbeat.age_ms,
        })
        .collect()
}

/// What another node passed on to this one, and remembers.
pub(crate) async fn take_passed_on(
    node: &Node,
    heartbeats: Vec<v1::Heartbeat>,
) -> Result<v1::HeartbeatsReply, ProposeError> {
    let taken = take(node, &of_messages(heartbeats), |_, _| async { Ok(()) }).await?;
    // As many as came in a message of a few MiB.
    let unknown = taken.unknown.into_iter().map(|place| u32::try_from(place).unwrap_or(u32::MAX)).collect();
    Ok(v1::HeartbeatsReply { inbox: taken.inbox, unknown, ticks: taken.ticks })
}

fn of_messages(heartbeats: Vec<v1::Heartbeat>) -> Vec<Heartbeat> {
    heartbeats
        .into_iter()
        .map(|heartbeat| Heartbeat {
            id: heartbeat.id.into(),
            epoch: heartbeat.epoch,
            age_ms: heartbeat.age_ms,
        })
        .collect()
}

/// On the leader: takes heartbeats in, is sure that it leads, and has them kept by a second node with `keep`, which is
/// told the inbox and how many ticks were begun. What is certainly not done was not taken in; anything else may have
/// been.
async fn take<K: Future<Output = Result<(), ()>>>(
    node: &Node,
    heartbeats: &[Heartbeat],
    keep: impl FnOnce(u64, u64) -> K,
) -> Result<Taken, ProposeError> {
    let begun = Instant::now();
    let roles = node.group.core.roles();
    let Some(term) = roles.leading() else { return Err(not_done("this node is not the leader")) };
    let ticks = node.inbox.put(heartbeats, begun).map_err(not_done)?;
    let mut taken = Taken { inbox: node.inbox.id, ticks, unknown: Vec::new() };
    if heartbeats.is_empty() {
        return Ok(taken);
    }
    // If this node loses the leadership before its next tick, it may be the only one left to tell the next leader.
    let ticked = *node.inbox.ticked.borrow();
    node.unlogged.note(taken.inbox, ticks, ticked, heartbeats.to_vec(), begun);
    let leads = async {
        tokio::time::sleep_until(node.inbox.next_round()).await;
        node.reader.catch_up().await.map_err(drop)?;
        node.inbox.ticked(ticks).await;
        Ok(())
    };
    let kept = keep(taken.inbox, ticks);
    let mut changes = roles.clone();
    let certain = tokio::select! {
        certain = async { tokio::try_join!(leads, kept) } => certain.is_ok(),
        () = async { while changes.leading() == Some(term) && changes.changed().await {} } => false,
        () = tokio::time::sleep(CERTAIN_TIMEOUT) => false,
    };
    // The round may have been another leader's, whom this node only asked. Terms do not go back, so this node's view
    // was the same at both looks only if it was in between, too.
    if !certain || roles.leading() != Some(term) {
        return Err(unknown(begun));
    }
    taken.unknown = node.replica.read(|state| {
        let gone = heartbeats.iter().enumerate().filter(|(_, heartbeat)| !state.registry().takes(heartbeat));
        gone.map(|(place, _)| place).collect()
    });
    Ok(taken)
}

/// All voters but this node and `leader`.
fn other_voters(node: &Node, leader: NodeId) -> Vec<(NodeId, NodeRecord)> {
    let membership = node.group.core.roles().membership();
    membership
        .other_voters(node.id)
        .filter(|(id, _)| *id != leader)
        .map(|(id, node)| (id, node.clone()))
        .collect()
}

/// Has a voter other than `leader`, who took them, remember this node's callers' heartbeats: the one that did so last,
/// then the others. A cluster of one has nobody to outlive it.
async fn keep(node: &Node, leader: NodeId, from: KeptFrom, heartbeats: &[Heartbeat]) -> Result<(), ()> {
    let mut others = other_voters(node, leader);
    if others.is_empty() {
        return Ok(());
    }
    let last = node.inbox.keeper.load(Ordering::Relaxed);
    others.sort_by_key(|(id, _)| *id != last);
    let KeptFrom { inbox, ticks, ticked } = from;
    let request = v1::KeepHeartbeatsRequest { inbox, ticks, ticked, heartbeats: messages(heartbeats) };
    let (mut others, mut asked) = (others.into_iter(), FuturesUnordered::new());
    loop {
        if let Some((id, record)) = others.next() {
            let link = node.group.links.member(id, &record);
            let request = link.request(request.clone(), Some(CERTAIN_TIMEOUT));
            asked.push(async move { (id, link.client().keep_heartbeats(request).await) });
        }
        tokio::select! {
            kept = asked.next() => match kept {
                // A node of a version before keeps nothing; with it there is no more than there was.
                Some((id, Err(status))) if status.code() != Code::Unimplemented => {
                    tracing::debug!(id, %status, "a voter did not store heartbeats");
                }
                Some((id, _)) => {
                    node.inbox.keeper.store(id, Ordering::Relaxed);
                    return Ok(());
                }
                None => return Err(()),
            },
            () = tokio::time::sleep(KEEPER_PATIENCE) => {}
        }
    }
}

/// On another voter: remembers what lies in the leader's inbox only.
pub(crate) fn keep_for_leader(node: &Node, request: v1::KeepHeartbeatsRequest) {
    let v1::KeepHeartbeatsRequest { inbox, ticks, ticked, heartbeats } = request;
    node.unlogged.note(inbox, ticks, ticked, of_messages(heartbeats), Instant::now());
}
