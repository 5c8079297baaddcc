//! The first start: how a node gets its identity, and why there is never a second cluster.
//!
//! Job: [`NodeIdentity`] is who this node is, for the peers' server, from before it is anybody; [`first_start`] finds
//! out who it is to be; [`complete_forming`] lets the founders begin. Neighbours: `admission` lets later nodes in,
//! `storage::identity` keeps the response.
//!
//! # How it goes
//!
//! Every node asks every configured peer who it is (`Identify`).
//!
//! - A peer that is a member of a running cluster: this node joins it (`Join`), it never forms one.
//! - All `expect` nodes respond, know the secret, and nothing was ever agreed with any of them (*pristine*: no
//!   vote, no log): the one with the lowest advertised address, and no other, founds. It (1) makes the
//!   cluster's uuid, and the ids 1..n in the order of the addresses, and keeps both on its disk with the list
//!   of founders; (2) asks each other founder to keep the same (`Adopt`); (3) when every one of them has said
//!   that it did, and only then, writes the first membership (`initialize`), which begins the first election.
//!
//! # Why there is one cluster
//!
//! Two clusters would need two first memberships. One is written only by a designated founder, after all other founders
//! have kept its uuid. Nodes with the same list of peers designate the same one. If lists differ, the two designated
//! nodes need an `Adopt` from at least one node in common; that node keeps one uuid at a time, checks that the list it
//! is shown names it and is as long as it expects, and refuses every Raft call of another uuid. It takes another uuid
//! only from the same founder after the loss of its disk (same address, another incarnation), which has forgotten the
//! first one. Once it has voted or has a log it is not pristine and never adopts again.
//!
//! # What a crash leaves
//!
//! - Of the founder before (1): nothing, all are fresh.
//! - Of the founder between (1) and (3): it starts with an identity, a list of founders and a pristine log, and
//!   goes on at (2); `Adopt` with the same uuid succeeds again.
//! - Of the founder between (1) and (3) with the loss of its disk: it comes back fresh; the others are adopted,
//!   but pristine, so they count as fresh: it founds anew, and they adopt the new uuid. They may do so only
//!   because nothing can have been agreed: a first membership needs the votes of a majority, and a vote would
//!   have made them not pristine.
//! - Of another founder before or after (2): the founder asks until it responds. If it lost its disk after
//!   `Adopt` and before (3), its incarnation is another one: the founder asks who is there (`Identify`) and
//!   replaces it in its list before it asks again, which is possible while nothing is initialised.
//! - Of another founder with the loss of its disk after (3): it comes back fresh and finds members: it joins,
//!   under a new id (`admission`).
//! - Of the founder with the loss of its disk after a vote was given and before any log was sent: those who
//!   voted are not pristine and have no log. The founder finds members and waits for a leader that cannot be;
//!   it says so. Nothing was ever acknowledged: wiping the other founders' data folders begins anew. This is
//!   the one case that a person has to solve, and it needs a disk lost in the first second of a cluster.

mod node_identity;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_proto::v1;
use tokio::{sync::watch, time::Instant};
use tonic::{Code, Status};

pub(crate) use self::node_identity::NodeIdentity;
use crate::{
    error::StartError,
    node::Node,
    platform,
    profile::{NodeSettings, role_name},
    raft::never_sent,
    state::{NodeId, OLDEST},
    storage::{Identity, codec::NodeRecord, new_uuid},
};

/// Between two rounds of questions to the peers.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Timeout of `Adopt`, which includes a write to the peer's disk.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);

/// `Join` includes agreement on a new id and a new membership.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a start that waits says for what.
const PROGRESS_PERIOD: Duration = Duration::from_secs(10);

/// Returns once this node has an id in a cluster: its own, one that adopted it, or one that it joined. Until then
/// `waits_for` has what it waits for.
pub(crate) async fn first_start(
    node_identity: &NodeIdentity,
    waits_for: watch::Sender<String>,
) -> Result<(), StartError> {
    let configured = &node_identity.profile.configured;
    let others: BTreeSet<&String> =
        configured.peers.iter().filter(|peer| **peer != configured.advertise).collect();
    if others.len() + 1 < configured.expect {
        return Err(node_identity.error(format!(
            "`cluster.expect` is {}, but `cluster.peers` names {} other nodes",
            configured.expect,
            others.len()
        )));
    }
    let mut progress = Progress::new(waits_for);
    let mut changed = node_identity.changes.subscribe();
    loop {
        if node_identity.profile.identity().node != 0 {
            return Ok(());
        }
        let invited_to = node_identity.invited_to();
        let asked = others.iter().copied().chain(&invited_to);
        let replies = join_all(asked.map(|peer| identify(node_identity, peer))).await;
        let mut seen = Seen::default();
        for reply in replies {
            seen.sort_in(node_identity, reply)?;
        }
        // Another one each round: who was removed, or is cut off, does not know whom to pass it on to.
        if let Some(member) = seen.members.get(platform::random_range(0..seen.members.len().max(1))) {
            match join(node_identity, member).await? {
                None => return Ok(()),
                Some(reason) => {
                    progress.tell_because(&format!("waiting to join through {member}: {reason}"), &reason);
                }
            }
        } else if !configured.learner
            && seen.missing.is_empty()
            && seen.founders.len() + 1 == configured.expect
        {
            if found(node_identity, &seen)? {
                return Ok(());
            }
            progress.tell("all founding nodes are up: the one with the lowest address forms the cluster");
        } else {
            progress.tell(&seen.awaited(configured));
        }
        tokio::select! {
            () = tokio::time::sleep(ROUND_PAUSE) => {}
            _ = changed.changed() => {}
        }
    }
}

/// Says what a start waits for, when that changes and now and then.
struct Progress {
    told: watch::Sender<String>,
    /// When each reason was logged, within the last period. Members give different reasons, in turns.
    logged: BTreeMap<String, Instant>,
}

// === impl Progress ===

impl Progress {
    fn new(told: watch::Sender<String>) -> Self {
        Self { told, logged: BTreeMap::new() }
    }

    fn tell(&mut self, what: &str) {
        self.tell_because(what, what);
    }

    /// Logs `what` once a period for each `reason`, whatever else differs in it.
    fn tell_because(&mut self, what: &str, reason: &str) {
        if self.is_due(reason, Instant::now()) {
            tracing::info!("{what}");
        }
        if *self.told.borrow() != what {
            self.told.send_replace(what.to_owned());
        }
    }

    fn is_due(&mut self, reason: &str, now: Instant) -> bool {
        self.logged.retain(|_, at| now.duration_since(*at) < PROGRESS_PERIOD);
        let is_due = !self.logged.contains_key(reason);
        if is_due {
            self.logged.insert(reason.to_owned(), now);
        }
        is_due
    }
}

/// The peers' replies in one round.
#[derive(Default)]
struct Seen {
    /// The addresses of peers that are part of a running cluster, or were.
    members: Vec<String>,
    /// Those with whom nothing was agreed yet, by incarnation.
    founders: BTreeMap<u64, NodeRecord>,
    /// Who did not respond, and why.
    missing: Vec<String>,
}

// === impl Seen ===

impl Seen {
    fn sort_in(
        &mut self,
        node_identity: &NodeIdentity,
        (address, response): (String, Result<v1::IdentifyReply, Status>),
    ) -> Result<(), StartError> {
        let reply = match response {
            Ok(reply) => reply,
            Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
                return Err(node_identity.error(format!("{address}: {}", status.message())));
            }
            Err(status) => {
                self.missing.push(format!("{address} ({})", reason(&status)));
                return Ok(());
            }
        };
        if reply.incarnation == node_identity.profile.identity().incarnation {
            // One of the configured addresses is this node's own.
            return Ok(());
        }
        if reply.cluster_name != node_identity.profile.configured.cluster_name {
            return Err(node_identity.error(format!(
                "the node at {address} belongs to cluster `{}`: remove it from `cluster.peers`, or set `cluster.name`",
                reply.cluster_name
            )));
        }
        if reply.node != 0 && !reply.pristine {
            self.members.push(address);
        } else if reply.role == role_name(false) {
            if reply.name == node_identity.profile.configured.name {
                return Err(node_identity.error(format!(
                    "the node at {address} is also named `{}`: give each node its own `node.name`",
                    reply.name
                )));
            }
            let v1::IdentifyReply { name, peer, admin, incarnation, .. } = reply;
            self.founders.insert(incarnation, NodeRecord { name, peer, admin, incarnation });
        }
        Ok(())
    }

    fn awaited(&self, configured: &NodeSettings) -> String {
        if configured.expect == 0 {
            return format!(
                "waiting to be added to the cluster: run `gogate cluster add {}` against any member",
                configured.advertise
            );
        }
        let present = self.founders.len() + usize::from(!configured.learner);
        let missing = match self.missing.as_slice() {
            [] => "`cluster.expect` is not the number of voters in `cluster.peers`".to_owned(),
            missing => format!("no response from {}", missing.join(", ")),
        };
        format!("{present} of {} nodes are up to form the cluster; {missing}", configured.expect)
    }
}

/// The shortest true thing about a call that failed.
fn reason(status: &Status) -> String {
    match never_sent(status) {
        true => "cannot be reached".to_owned(),
        false => status.message().to_owned(),
    }
}

pub(super) async fn identify(
    node_identity: &NodeIdentity,
    address: &str,
) -> (String, Result<v1::IdentifyReply, Status>) {
    let link = node_identity.links.stranger(address);
    let message = v1::IdentifyRequest { cluster_name: node_identity.profile.configured.cluster_name.clone() };
    (address.to_owned(), link.probe(link.client().identify(link.request(message, None))).await)
}

/// Step (1), if this node is the one to do it.
fn found(node_identity: &NodeIdentity, seen: &Seen) -> Result<bool, StartError> {
    let mut founders: Vec<NodeRecord> = seen.founders.values().cloned().collect();
    founders.push(node_identity.profile.record());
    founders.sort_by(|left, right| left.peer.cmp(&right.peer));
    if let Some(pair) = founders.windows(2).find(|pair| pair[0].peer == pair[1].peer) {
        return Err(
            node_identity.error(format!("two nodes advertise {}: set `peer.advertise`", pair[0].peer))
        );
    }
    if founders[0].incarnation != node_identity.profile.identity().incarnation {
        return Ok(false);
    }
    let uuid = new_uuid();
    tracing::info!(%uuid, nodes = founders.len(), "this node forms the cluster");
    node_identity
        .keep(|identity| {
            if identity.node.is_none() {
                identity.node = Some(1);
                identity.cluster_uuid = Some(uuid);
                identity.founders = (1..).zip(founders).collect();
            }
            Ok(())
        })
        .map_err(|problem: String| node_identity.error(problem))?;
    Ok(true)
}

/// Asks a member to add this node: `None` once it has, otherwise why not yet.
async fn join(node_identity: &NodeIdentity, address: &str) -> Result<Option<String>, StartError> {
    match ask_to_join(node_identity, address).await {
        Err(status) if status.code() == Code::Unauthenticated => {
            Err(node_identity.error(format!("{address}: {}", status.message())))
        }
        Err(status) => Ok(Some(reason(&status))),
        Ok(reply) if !reply.refused.is_empty() => Err(node_identity.error(reply.refused)),
        Ok(reply) if reply.node == 0 => Ok(Some(reply.retry)),
        Ok(reply) => {
            node_identity.keep(|identity| {
                // It may have been adopted while it waited; what it has become then, it stays.
                if identity.node.is_none() {
                    tracing::info!(node = reply.node, uuid = %reply.cluster_uuid, "this node joins the cluster");
                    identity.node = Some(reply.node);
                    identity.cluster_uuid = Some(reply.cluster_uuid);
                }
                Ok(())
            })
            .map_err(|problem: String| node_identity.error(problem))?;
            Ok(None)
        }
    }
}

/// What a node says that wants to be a member, to vote, or to be known at another address.
pub(crate) fn join_request(node_identity: &NodeIdentity) -> v1::JoinRequest {
    let record = node_identity.profile.record();
    v1::JoinRequest {
        cluster_name: node_identity.profile.configured.cluster_name.clone(),
        name: record.name,
        peer: record.peer,
        admin: record.admin,
        incarnation: record.incarnation,
        role: role_name(!node_identity.profile.wants_vote()).to_owned(),
        passed_on: false,
        format: node_identity.profile.configured.format.into(),
        oldest_format: OLDEST.into(),
        process: node_identity.profile.process,
    }
}

/// One `Join`; it also has a learner that is to vote promoted, and a member that moved known where it is.
pub(crate) async fn ask_to_join(
    node_identity: &NodeIdentity,
    address: &str,
) -> Result<v1::JoinReply, Status> {
    let message = join_request(node_identity);
    let link = node_identity.links.stranger(address);
    let reply = link.client().join(link.request(message, Some(JOIN_TIMEOUT))).await?;
    Ok(reply.into_inner())
}

/// Steps (2) and (3), by the founder, whenever it starts before they are done. Ends when they are.
pub(crate) async fn complete_forming(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let mut progress = Progress::new(watch::Sender::default());
    loop {
        let Some(identity) = node_identity.kept() else { return };
        let founds =
            identity.founders.first().is_some_and(|(_, first)| first.incarnation == identity.incarnation);
        if !founds || !node.group.core.is_pristine().await {
            return;
        }
        let others = &identity.founders[1..];
        let refusals = join_all(others.iter().map(|other| adopt(&node_identity, &identity, other))).await;
        let refusals: Vec<_> = refusals.into_iter().flatten().collect();
        if refusals.is_empty() {
            let nodes = identity.founders.iter().cloned().collect();
            match node.group.core.initialize(nodes).await {
                Ok(()) => return,
                Err(error) => progress.tell(&format!("the initial membership cannot be written: {error}")),
            }
        } else {
            progress.tell(&format!("the cluster is not formed yet: {}", refusals.join("; ")));
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

/// Has one founder keep the identity of the cluster; why it did not.
async fn adopt(
    node_identity: &NodeIdentity,
    identity: &Identity,
    (id, record): &(NodeId, NodeRecord),
) -> Option<String> {
    let (_, response) = identify(node_identity, &record.peer).await;
    match response {
        Err(status) => return Some(format!("`{}` at {}: {}", record.name, record.peer, reason(&status))),
        Ok(reply) if reply.incarnation != record.incarnation && reply.node == 0 => {
            replace_founder(node_identity, *id, &reply);
            return Some(format!("`{}` lost its data and is asked again", record.name));
        }
        Ok(_) => {}
    }
    let request = v1::AdoptRequest {
        cluster_name: identity.cluster_name.clone(),
        cluster_uuid: identity.cluster_uuid.clone().unwrap_or_default(),
        founders: identity.founders.iter().map(node_identity::message).collect(),
    };
    let link = node_identity.links.stranger(&record.peer);
    match link.client().adopt(link.request(request, Some(ADOPT_TIMEOUT))).await {
        Ok(reply) => {
            let reply = reply.into_inner();
            (!reply.adopted).then_some(reply.reason)
        }
        Err(status) => Some(format!("`{}` at {}: {}", record.name, record.peer, reason(&status))),
    }
}

/// A founder that lost its disk before anything was agreed is the same founder with another incarnation.
fn replace_founder(node_identity: &NodeIdentity, id: NodeId, reply: &v1::IdentifyReply) {
    let kept = node_identity.keep(|identity| {
        for (founder, record) in &mut identity.founders {
            if *founder == id && record.peer == reply.peer && record.name == reply.name {
                record.incarnation = reply.incarnation;
            }
        }
        Ok(())
    });
    if let Err(problem) = kept.map_err(|problem: String| problem) {
        tracing::warn!(problem, "the list of founding nodes cannot be saved");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_to_wait_that_take_turns_are_each_logged_once_a_period() {
        let mut progress = Progress::new(watch::Sender::default());
        let start = Instant::now();
        let reasons = ["no leader is known", "cannot be reached"];
        let logged: Vec<u32> = (0..150_u32)
            .filter(|round| {
                progress.is_due(reasons[usize::from(round % 2 == 1)], start + ROUND_PAUSE * *round)
            })
            .collect();
        assert_eq!(logged, [0, 1, 100, 101]);
    }
}
