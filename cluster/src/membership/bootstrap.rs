//! The first start of a node, in which it joins a cluster or bootstraps a new one.
//!
//! [`bootstrap_or_join`] obtains the node's id and the cluster's UUID. [`complete_bootstrap`] writes the
//! initial membership. The initial members are called *founders*.
//!
//! # Protocol
//!
//! Every node sends `Identify` to every configured peer. If a peer is a member of a cluster, the node sends
//! it `Join` and never bootstraps. Otherwise the node waits until all `expect` nodes respond, authenticate,
//! and are *pristine*, which means that they have no vote and no log. The node with the lowest advertised
//! address then acts as the coordinator:
//!
//! 1. It generates the cluster's UUID, assigns the ids 1 to n in address order, and persists both with the
//!    list of founders.
//! 2. It sends `Adopt` to every other founder, which persists the same data.
//! 3. Only after all have confirmed, it writes the initial membership, which starts the first election.
//!
//! # Why only one cluster can form
//!
//! Two clusters would need two initial memberships, and a coordinator writes one only after all founders have
//! persisted its UUID. Nodes with the same peer list choose the same coordinator. If the lists differ but
//! overlap, both coordinators need `Adopt` to succeed on a common node. That node stores one UUID at a time,
//! checks that the list of founders includes it and has the expected length, and refuses Raft calls with any
//! other UUID. It accepts a new UUID only from a coordinator with the same address and a new incarnation,
//! which has lost its disk and with it the old UUID. A node that is not pristine never accepts `Adopt`.
//!
//! # Crashes
//!
//! - A crash of the coordinator before step 1 leaves nothing behind.
//! - After a crash between steps 1 and 3, the coordinator resumes at step 2. `Adopt` is idempotent.
//! - If the coordinator also loses its disk, it starts again at step 1, and the others adopt the new UUID.
//!   This is safe because they are still pristine, so nothing can have been committed.
//! - If another founder crashes, the coordinator retries until it responds. If that founder loses its disk
//!   before step 3, `Identify` shows its new incarnation, and the coordinator updates the list.
//! - A founder that loses its disk after step 3 finds members, and joins under a new id.
//! - If the coordinator loses its disk after a vote but before it has replicated any entry, the others are
//!   not pristine and have no log, so no leader can be elected. The coordinator logs that it is waiting. No
//!   write was acknowledged, so the operator can wipe the other founders' data directories. This is the only
//!   case that needs an operator, and it requires a disk loss in the cluster's first second.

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
    raft::was_request_never_sent,
    state::{NodeId, OLDEST},
    storage::{Identity, codec::NodeRecord, new_uuid},
};

/// The pause between two rounds of bootstrap requests to the peers.
const DISCOVERY_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Timeout for sending the new cluster's identity to an initial member, which writes it to disk.
const SEND_IDENTITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of `Join`, which includes committing a new node id and a membership change.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which a new node logs again why it cannot form or join a cluster yet.
const STARTUP_WAIT_LOG_PERIOD: Duration = Duration::from_secs(10);

/// Bootstraps or joins a cluster, and returns once this node has an id. Until then, `waits_for` publishes the
/// reason for the wait.
pub(crate) async fn bootstrap_or_join(
    node_identity: &NodeIdentity,
    waits_for: watch::Sender<String>,
) -> Result<(), StartError> {
    let configured = &node_identity.profile.configured;
    let others: BTreeSet<&String> =
        configured.peers.iter().filter(|peer| **peer != configured.advertise).collect();
    if others.len() + 1 < configured.expect {
        return Err(node_identity.bootstrap_error(format!(
            "`cluster.expect` is {}, but `cluster.peers` names {} other nodes",
            configured.expect,
            others.len()
        )));
    }
    let mut progress = StartupWaitReporter::new(waits_for);
    let mut changed = node_identity.changes.subscribe();
    loop {
        if node_identity.profile.identity().node != 0 {
            return Ok(());
        }
        let inviter_address = node_identity.inviter_address();
        let asked = others.iter().copied().chain(&inviter_address);
        let replies = join_all(asked.map(|peer| request_peer_identity(node_identity, peer))).await;
        let mut discovered = DiscoveredPeers::default();
        for reply in replies {
            discovered.add_reply(node_identity, reply)?;
        }
        // Pick a random member in each round, because a removed or partitioned member cannot forward the
        // request to the leader.
        if let Some(member) =
            discovered.members.get(platform::random_range(0..discovered.members.len().max(1)))
        {
            match try_join_cluster(node_identity, member).await? {
                None => return Ok(()),
                Some(reason) => {
                    progress
                        .report_with_reason(&format!("waiting to join through {member}: {reason}"), &reason);
                }
            }
        } else if !configured.learner
            && discovered.missing.is_empty()
            && discovered.founders.len() + 1 == configured.expect
        {
            if create_cluster_identity(node_identity, &discovered)? {
                return Ok(());
            }
            progress.report("all founding nodes are up: the one with the lowest address forms the cluster");
        } else {
            progress.report(&discovered.wait_reason(configured));
        }
        tokio::select! {
            () = tokio::time::sleep(DISCOVERY_RETRY_PAUSE) => {}
            _ = changed.changed() => {}
        }
    }
}

/// Reports why a new node cannot form or join a cluster yet, on a channel and in rate-limited log lines.
struct StartupWaitReporter {
    published: watch::Sender<String>,
    /// The time at which each recent reason for a delayed startup was logged. Several are tracked, because
    /// different members return different reasons.
    logged: BTreeMap<String, Instant>,
}

impl StartupWaitReporter {
    fn new(published: watch::Sender<String>) -> Self {
        Self { published, logged: BTreeMap::new() }
    }

    fn report(&mut self, what: &str) {
        self.report_with_reason(what, what);
    }

    /// Publishes the message `what`, and logs it at most once per period for each `reason`.
    fn report_with_reason(&mut self, what: &str, reason: &str) {
        if self.should_log(reason, Instant::now()) {
            tracing::info!("cluster startup is pending: {what}");
        }
        if *self.published.borrow() != what {
            self.published.send_replace(what.to_owned());
        }
    }

    fn should_log(&mut self, reason: &str, now: Instant) -> bool {
        self.logged.retain(|_, at| now.duration_since(*at) < STARTUP_WAIT_LOG_PERIOD);
        let is_due = !self.logged.contains_key(reason);
        if is_due {
            self.logged.insert(reason.to_owned(), now);
        }
        is_due
    }
}

/// The peers, classified by their replies to one round of `Identify` requests.
#[derive(Default)]
struct DiscoveredPeers {
    /// The addresses of peers that are part of a running cluster, or were.
    members: Vec<String>,
    /// The voters that have no vote or log yet and can bootstrap the cluster, keyed by the id of their data
    /// directory.
    founders: BTreeMap<u64, NodeRecord>,
    /// The addresses of the peers that did not respond, each with its error.
    missing: Vec<String>,
}

impl DiscoveredPeers {
    fn add_reply(
        &mut self,
        node_identity: &NodeIdentity,
        (address, response): (String, Result<v1::IdentifyReply, Status>),
    ) -> Result<(), StartError> {
        let reply = match response {
            Ok(reply) => reply,
            Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
                return Err(node_identity.bootstrap_error(format!("{address}: {}", status.message())));
            }
            Err(status) => {
                self.missing.push(format!("{address} ({})", describe_call_error(&status)));
                return Ok(());
            }
        };
        if reply.incarnation == node_identity.profile.identity().incarnation {
            // Ignore this node's own reply, because the peer list may include its address.
            return Ok(());
        }
        if reply.cluster_name != node_identity.profile.configured.cluster_name {
            return Err(node_identity.bootstrap_error(format!(
                "the node at {address} belongs to cluster `{}`: remove it from `cluster.peers`, or set `cluster.name`",
                reply.cluster_name
            )));
        }
        if reply.node != 0 && !reply.pristine {
            self.members.push(address);
        } else if reply.role == role_name(false) {
            if reply.name == node_identity.profile.configured.name {
                return Err(node_identity.bootstrap_error(format!(
                    "the node at {address} is also named `{}`: give each node its own `node.name`",
                    reply.name
                )));
            }
            let v1::IdentifyReply { name, peer, admin, incarnation, .. } = reply;
            self.founders.insert(incarnation, NodeRecord { name, peer, admin, incarnation });
        }
        Ok(())
    }

    fn wait_reason(&self, configured: &NodeSettings) -> String {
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

fn describe_call_error(status: &Status) -> String {
    match was_request_never_sent(status) {
        true => "cannot be reached".to_owned(),
        false => status.message().to_owned(),
    }
}

pub(super) async fn request_peer_identity(
    node_identity: &NodeIdentity,
    address: &str,
) -> (String, Result<v1::IdentifyReply, Status>) {
    let link = node_identity.links.for_address(address);
    let message = v1::IdentifyRequest { cluster_name: node_identity.profile.configured.cluster_name.clone() };
    (
        address.to_owned(),
        link.call_and_measure_round_trip(link.client().identify(link.request(message, None))).await,
    )
}

/// Generates and persists the cluster's UUID and the initial node ids, if this node has the lowest address.
/// Returns whether it did.
fn create_cluster_identity(
    node_identity: &NodeIdentity,
    discovered: &DiscoveredPeers,
) -> Result<bool, StartError> {
    let mut founders: Vec<NodeRecord> = discovered.founders.values().cloned().collect();
    founders.push(node_identity.profile.to_node_record());
    founders.sort_by(|left, right| left.peer.cmp(&right.peer));
    if let Some(pair) = founders.windows(2).find(|pair| pair[0].peer == pair[1].peer) {
        return Err(node_identity
            .bootstrap_error(format!("two nodes advertise {}: set `peer.advertise`", pair[0].peer)));
    }
    if founders[0].incarnation != node_identity.profile.identity().incarnation {
        return Ok(false);
    }
    let uuid = new_uuid();
    tracing::info!(%uuid, nodes = founders.len(), "this node is bootstrapping a new cluster");
    node_identity
        .update(|identity| {
            if identity.node.is_none() {
                identity.node = Some(1);
                identity.cluster_uuid = Some(uuid);
                identity.founders = (1..).zip(founders).collect();
            }
            Ok(())
        })
        .map_err(|problem: String| node_identity.bootstrap_error(problem))?;
    Ok(true)
}

/// Sends a join request to a member. Returns `None` once this node has joined, or the reason to retry.
async fn try_join_cluster(node_identity: &NodeIdentity, address: &str) -> Result<Option<String>, StartError> {
    match send_join_request(node_identity, address).await {
        Err(status) if status.code() == Code::Unauthenticated => {
            Err(node_identity.bootstrap_error(format!("{address}: {}", status.message())))
        }
        Err(status) => Ok(Some(describe_call_error(&status))),
        Ok(reply) if !reply.refused.is_empty() => Err(node_identity.bootstrap_error(reply.refused)),
        Ok(reply) if reply.node == 0 => Ok(Some(reply.retry)),
        Ok(reply) => {
            node_identity.update(|identity| {
                // Store the assigned node id only if there is none yet. A concurrent cluster bootstrap may
                // have assigned one, and an id must never change.
                if identity.node.is_none() {
                    tracing::info!(node = reply.node, uuid = %reply.cluster_uuid, "this node joins the cluster");
                    identity.node = Some(reply.node);
                    identity.cluster_uuid = Some(reply.cluster_uuid);
                }
                Ok(())
            })
            .map_err(|problem: String| node_identity.bootstrap_error(problem))?;
            Ok(None)
        }
    }
}

/// Builds the request with which this node joins, requests promotion, or reports a new address.
pub(crate) fn join_request(node_identity: &NodeIdentity) -> v1::JoinRequest {
    let record = node_identity.profile.to_node_record();
    v1::JoinRequest {
        cluster_name: node_identity.profile.configured.cluster_name.clone(),
        name: record.name,
        peer: record.peer,
        admin: record.admin,
        incarnation: record.incarnation,
        role: role_name(!node_identity.profile.should_be_voter()).to_owned(),
        passed_on: false,
        format: node_identity.profile.configured.format.into(),
        oldest_format: OLDEST.into(),
        process: node_identity.profile.process,
        cluster_uuid: node_identity
            .node()
            .map(|_| node_identity.profile.identity().cluster_uuid.clone())
            .unwrap_or_default(),
    }
}

/// Sends one `Join` request, which also serves to request promotion or to report a new address.
pub(crate) async fn send_join_request(
    node_identity: &NodeIdentity,
    address: &str,
) -> Result<v1::JoinReply, Status> {
    let message = join_request(node_identity);
    let link = node_identity.links.for_address(address);
    let reply = link.client().join(link.request(message, Some(JOIN_TIMEOUT))).await?;
    Ok(reply.into_inner())
}

/// On the bootstrap coordinator, distributes the cluster's identity to the other initial members and then
/// writes the initial membership. It runs at every start, so that an interrupted bootstrap resumes.
pub(crate) async fn complete_bootstrap(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let mut progress = StartupWaitReporter::new(watch::Sender::default());
    loop {
        let Some(identity) = node_identity.stored_identity() else { return };
        let is_coordinator =
            identity.founders.first().is_some_and(|(_, first)| first.incarnation == identity.incarnation);
        if !is_coordinator || !node.group.core.has_no_vote_or_log().await {
            return;
        }
        let others = &identity.founders[1..];
        let refusals =
            join_all(others.iter().map(|other| send_cluster_identity(&node_identity, &identity, other)))
                .await;
        let refusals: Vec<_> = refusals.into_iter().flatten().collect();
        if refusals.is_empty() {
            let nodes = identity.founders.iter().cloned().collect();
            match node.group.core.initialize_membership(nodes).await {
                Ok(()) => return,
                Err(error) => progress.report(&format!("the initial membership cannot be written: {error}")),
            }
        } else {
            progress.report(&format!("the cluster is not formed yet: {}", refusals.join("; ")));
        }
        tokio::time::sleep(DISCOVERY_RETRY_PAUSE).await;
    }
}

/// Sends the cluster's identity to one initial member. Returns the reason if that member did not persist it.
async fn send_cluster_identity(
    node_identity: &NodeIdentity,
    identity: &Identity,
    (id, record): &(NodeId, NodeRecord),
) -> Option<String> {
    let (_, response) = request_peer_identity(node_identity, &record.peer).await;
    match response {
        Err(status) => {
            return Some(format!("`{}` at {}: {}", record.name, record.peer, describe_call_error(&status)));
        }
        Ok(reply) if reply.incarnation != record.incarnation && reply.node == 0 => {
            replace_wiped_initial_member(node_identity, *id, &reply);
            return Some(format!("`{}` lost its data and is asked again", record.name));
        }
        Ok(_) => {}
    }
    let request = v1::AdoptRequest {
        cluster_name: identity.cluster_name.clone(),
        cluster_uuid: identity.cluster_uuid.clone().unwrap_or_default(),
        founders: identity.founders.iter().map(node_identity::initial_member_to_message).collect(),
    };
    let link = node_identity.links.for_address(&record.peer);
    match link.client().adopt(link.request(request, Some(SEND_IDENTITY_TIMEOUT))).await {
        Ok(reply) => {
            let reply = reply.into_inner();
            (!reply.adopted).then_some(reply.reason)
        }
        Err(status) => {
            Some(format!("`{}` at {}: {}", record.name, record.peer, describe_call_error(&status)))
        }
    }
}

/// Records the new data directory id of an initial member that lost its disk during bootstrap.
fn replace_wiped_initial_member(node_identity: &NodeIdentity, id: NodeId, reply: &v1::IdentifyReply) {
    let saved = node_identity.update(|identity| {
        for (founder, record) in &mut identity.founders {
            if *founder == id && record.peer == reply.peer && record.name == reply.name {
                record.incarnation = reply.incarnation;
            }
        }
        Ok(())
    });
    if let Err(problem) = saved.map_err(|problem: String| problem) {
        tracing::warn!(problem, "cannot save the list of initial cluster members; retrying the bootstrap");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_wait_reasons_are_each_logged_once_per_period() {
        let mut progress = StartupWaitReporter::new(watch::Sender::default());
        let start = Instant::now();
        let reasons = ["no leader is known", "cannot be reached"];
        let logged: Vec<u32> = (0..150_u32)
            .filter(|round| {
                progress
                    .should_log(reasons[usize::from(round % 2 == 1)], start + DISCOVERY_RETRY_PAUSE * *round)
            })
            .collect();
        assert_eq!(logged, [0, 1, 100, 101]);
    }
}
