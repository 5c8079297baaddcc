//! Handles join requests on the leader.
//!
//! [`NodeAdmission`] assigns an unused id to a joining node, adds the node as a learner, and promotes it once it
//! has caught up. The promotion also removes a dead member of the same name, so a node with a wiped disk
//! replaces its former identity. [`NodeAdmission::update_member_address`] updates the address of a member that
//! has moved.
//!
//! - Every step is idempotent and is driven by the joining node, which retries across leader changes.
//! - Only one membership change runs at a time. It adds all waiting nodes that have distinct names.
//! - A running member is never replaced.
//! - A node that does not support the cluster's data format is refused.

pub(super) mod contents;
mod pending_joins;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_proto::v1;
use tokio::{sync::Mutex, time::Instant};

use self::{contents::ContentsCheck, pending_joins::PendingJoins};
use crate::{
    bugs, compatibility,
    consensus::{
        batch::Proposer,
        group::{Leader, RaftGroup},
    },
    profile::NodeProfile,
    raft::{Membership, PeerLink, Replica, fence, unfenced},
    state::{Command, NewNode, NodeId, Outcome, State},
    storage::codec::NodeRecord,
};

/// Maximum number of entries by which a learner may lag when it is promoted to voter.
const PROMOTION_LAG_ENTRIES_MAX: u64 = 1000;

/// Timeout for committing a new node id or a membership change.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a joining node waits for another membership change to finish.
const MEMBERSHIP_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for forwarding a join request to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(8);

/// Before the leader fences a voter, a majority without that voter must have responded within this time.
const VOTER_RESPONSE_AGE_MAX: Duration = Duration::from_millis(300);

const NO_MAJORITY_MESSAGE: &str = "no majority of the other voters agreed in time";

pub(crate) struct NodeAdmission {
    profile: Arc<NodeProfile>,
    group: RaftGroup<State>,
    replica: Arc<Replica<State>>,
    proposer: Proposer<State>,
    /// How long a member must be unresponsive before a new node with the same name may replace it.
    replacement: Duration,
    /// Serializes membership changes.
    membership_lock: Mutex<()>,
    pending_joins: PendingJoins,
    pub(crate) contents: ContentsCheck,
}

/// The reason why a join request did not succeed.
pub(crate) enum JoinError {
    /// The failure is temporary, and the node should retry.
    Retry(String),
    /// The request is refused permanently.
    Refused(String),
    /// The node was removed from the cluster and cannot rejoin with this data directory.
    Removed(String),
    /// The node's data directory is a copy of that of a running member.
    Copied(String),
}

impl JoinError {
    pub(crate) fn reason(self) -> String {
        let (Self::Retry(reason) | Self::Refused(reason) | Self::Removed(reason) | Self::Copied(reason)) =
            self;
        reason
    }
}

/// Returns the voters after the promotion of `id`, which replaces any voter with the same `name`.
pub(crate) fn voters_after_promotion(id: NodeId, name: &str, membership: &Membership) -> BTreeSet<NodeId> {
    let stays = |voter: &NodeId| membership.nodes.get(voter).is_none_or(|node| node.name != name);
    membership.voters.iter().flatten().copied().filter(stays).chain([id]).collect()
}

impl NodeAdmission {
    pub(crate) fn new(
        profile: Arc<NodeProfile>,
        group: RaftGroup<State>,
        replica: Arc<Replica<State>>,
        proposer: Proposer<State>,
        replacement: Duration,
        contents: ContentsCheck,
    ) -> Self {
        Self {
            profile,
            group,
            replica,
            proposer,
            replacement,
            membership_lock: Mutex::new(()),
            pending_joins: PendingJoins::default(),
            contents,
        }
    }

    /// Waits for the lock on membership changes, and returns `None` at `deadline`. Waiting is worthwhile
    /// because a learner's repeated promotion requests each hold the lock briefly.
    pub(crate) async fn lock_membership_with_deadline(
        &self,
        deadline: Instant,
    ) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        tokio::time::timeout_at(deadline, self.membership_lock.lock()).await.ok()
    }

    /// Takes the lock on membership changes, or returns `None` if a change is in progress.
    pub(crate) fn try_lock_membership(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.membership_lock.try_lock().ok()
    }

    fn cluster_name(&self) -> &str {
        &self.profile.configured.cluster_name
    }

    /// Handles a node's request to join the cluster, to become a voter, or to update its address. A follower
    /// forwards the request to the leader, unless it was already forwarded.
    pub(crate) async fn handle_join_request(&self, request: v1::JoinRequest) -> v1::JoinReply {
        let reply = match self.group.leader() {
            Leader::Here { .. } => self.join_on_leader(&request).await,
            _ if request.passed_on => Err(JoinError::Retry("the leader is changing".to_owned())),
            Leader::There(link) => return forward_to_leader(&link, request).await,
            Leader::Unknown => Err(JoinError::Retry("there is no leader".to_owned())),
        };
        let uuid = self.profile.identity().cluster_uuid.clone();
        match reply {
            Ok(node) => v1::JoinReply { cluster_uuid: uuid, node, ..v1::JoinReply::default() },
            Err(JoinError::Retry(retry)) => v1::JoinReply { retry, ..v1::JoinReply::default() },
            Err(JoinError::Refused(refused)) => v1::JoinReply { refused, ..v1::JoinReply::default() },
            Err(JoinError::Removed(refused)) => {
                v1::JoinReply { refused, removed: true, ..v1::JoinReply::default() }
            }
            Err(JoinError::Copied(refused)) => {
                v1::JoinReply { refused, copied: true, ..v1::JoinReply::default() }
            }
        }
    }

    async fn join_on_leader(&self, request: &v1::JoinRequest) -> Result<NodeId, JoinError> {
        if request.cluster_name != self.cluster_name() {
            return Err(JoinError::Refused(format!("this is cluster `{}`", self.cluster_name())));
        }
        let membership = self.group.core.state_watcher().membership();
        let waiting = is_new_node(request, &membership).then(|| self.pending_joins.add(request)).flatten();
        let membership_lock = match waiting {
            Some(_) => self.lock_membership_with_deadline(Instant::now() + MEMBERSHIP_LOCK_TIMEOUT).await,
            None => self.try_lock_membership(),
        };
        let _membership_lock =
            membership_lock.ok_or_else(|| JoinError::Retry("another node is joining".to_owned()))?;
        self.check_data_format_supported(request)?;
        let membership = self.group.core.state_watcher().membership();
        let known = membership.nodes.iter().find(|(_, node)| node.incarnation == request.incarnation);
        if let Some((id, known)) = known.filter(|(id, _)| !self.is_retired(**id)) {
            let record = joining_node_record(request);
            // Update the member's address if it has changed. Skip older builds, which send no process id,
            // because the id is needed to detect a second process that runs on a copy of the member's disk.
            if request.process != 0 && *known != record {
                self.update_member_address(*id, record, request.process).await?;
                return Ok(*id);
            }
            // Check that the learner already replicates the log before promoting it. If it does not, it may
            // still be waiting to learn its node id from this reply.
            let follows = || self.group.core.progress().matched.get(id).is_some_and(|matched| *matched > 0);
            if request.role == "voter" && !membership.is_voter(*id) && follows() {
                // Repeat the check for a name conflict, because a stopped member with the same name may have
                // restarted since this learner joined.
                self.check_name_available(request, &membership).await?;
                self.promote_to_voter(*id, &request.name, &membership).await.map_err(JoinError::Retry)?;
            }
            return Ok(*id);
        }
        self.check_not_removed(request)?;
        // A node that has lost its disk may have formed a second cluster of the same name.
        if !request.cluster_uuid.is_empty() && request.cluster_uuid != self.profile.identity().cluster_uuid {
            return Err(JoinError::Retry(format!(
                "the caller is a member of another cluster named `{}`",
                self.cluster_name()
            )));
        }
        self.check_name_available(request, &membership).await?;
        self.remove_dead_learners(&request.name, &membership).await.map_err(JoinError::Retry)?;
        let mut others = self.pending_joins.collect_batch(membership.nodes.len()).await;
        others.retain(|other| {
            let is_allowed =
                self.check_data_format_supported(other).and(self.check_not_removed(other)).is_ok();
            let is_another = other.name != request.name && other.incarnation != request.incarnation;
            is_allowed && is_another && is_new_node(other, &membership)
        });
        let requests: Vec<_> = std::iter::once(request).chain(&others).collect();
        let ids = self.assign_node_ids(&requests, &membership).await?;
        // Check again that the joining nodes support the cluster's data format, because a previous leader's
        // format upgrade may have been committed while their ids were assigned.
        requests
            .iter()
            .try_for_each(|request| self.check_data_format_supported(request).map_err(JoinError::reason))
            .map_err(JoinError::Retry)?;
        let nodes: BTreeMap<_, _> =
            ids.iter().copied().zip(requests.into_iter().map(joining_node_record)).collect();
        self.group.core.add_learners(nodes.clone()).await.map_err(JoinError::Retry)?;
        for (id, NodeRecord { name, peer, .. }) in nodes {
            tracing::info!(node = id, name, peer, "node joined as a learner");
        }
        Ok(ids[0])
    }

    /// Writes a member's new address into the membership. The caller holds [`Self::try_lock_membership`].
    ///
    /// Unless the other voters have confirmed the new address, a voter's old address is first fenced. Only a
    /// majority without that voter can commit the fence, so a process that still runs at the old address cannot
    /// complete a majority afterwards. The set of voters stays the same throughout.
    pub(crate) async fn update_member_address(
        &self,
        id: NodeId,
        to: NodeRecord,
        process: u64,
    ) -> Result<(), JoinError> {
        let membership = self.group.core.state_watcher().membership();
        let Some(known) = membership.nodes.get(&id) else { return Ok(()) };
        if known.peer != to.peer {
            self.check_not_cloned(id, known, &to.peer, process).await.map_err(JoinError::Copied)?;
            let [voters] = membership.voters.as_slice() else {
                return Err(JoinError::Retry("the voters are changing".to_owned()));
            };
            let is_confirmed =
                self.group.links.confirmed_new_address(id, &known.peer).as_ref() == Some(&to.peer);
            if id != self.group.id() && voters.contains(&id) && !is_confirmed {
                if !membership.is_majority(&self.probe_remaining_voters(&membership, id).await) {
                    return Err(JoinError::Retry("the other voters are no majority".to_owned()));
                }
                if bugs::is_enabled("move-demotes") {
                    self.change_membership_with_timeout(self.group.core.demote(id)).await?;
                }
                let fenced = NodeRecord { peer: fence(&known.peer, membership.index), ..known.clone() };
                self.change_membership_with_timeout(self.group.core.update_node_record(id, fenced)).await?;
            }
        }
        tracing::info!(
            node = id,
            name = to.name,
            from = unfenced(&known.peer),
            to = to.peer,
            "updated the address of a cluster member"
        );
        self.change_membership_with_timeout(self.group.core.update_node_record(id, to)).await
    }

    /// Probes the voters other than `moved`, which is about to be fenced, and returns this node and those
    /// that respond.
    ///
    /// A fence that the remaining voters cannot commit blocks all writes until the move is confirmed. Recent heartbeats
    /// do not rule that out, because a voter may just have stopped, and a new leader assumes that all voters
    /// respond.
    async fn probe_remaining_voters(&self, membership: &Membership, moved: NodeId) -> BTreeSet<NodeId> {
        let recent = self
            .group
            .responsive_voters(membership, VOTER_RESPONSE_AGE_MAX + self.group.latency().max_round_trip());
        let mut calls = Vec::new();
        for (id, record) in membership.other_voters(self.group.id()) {
            if id != moved && recent.contains(&id) {
                let link = self.group.links.member(id, record);
                calls.push(async move {
                    self.query_process_id(link.address(), record.incarnation).await.map(|_| id)
                });
            }
        }
        join_all(calls).await.into_iter().flatten().chain([self.group.id()]).collect()
    }

    async fn change_membership_with_timeout(
        &self,
        change: impl Future<Output = Result<(), String>>,
    ) -> Result<(), JoinError> {
        let changed = tokio::time::timeout(self.membership_change_timeout(), change).await;
        changed.unwrap_or_else(|_| Err(NO_MAJORITY_MESSAGE.to_owned())).map_err(JoinError::Retry)
    }

    fn membership_change_timeout(&self) -> Duration {
        self.group.latency().extend_timeout(MEMBERSHIP_CHANGE_TIMEOUT)
    }

    /// Returns an error if member `id` is still running as a different process than `process`. The node at
    /// `address` then runs on a copy of that member's data directory.
    pub(crate) async fn check_not_cloned(
        &self,
        id: NodeId,
        known: &NodeRecord,
        address: &str,
        process: u64,
    ) -> Result<(), String> {
        let original = match id == self.group.id() {
            true => Some((self.profile.process, self.profile.configured.advertise.clone())),
            false => {
                let at = self
                    .group
                    .links
                    .confirmed_new_address(id, &known.peer)
                    .unwrap_or_else(|| unfenced(&known.peer).to_owned());
                self.query_process_id(&at, known.incarnation).await.map(|process| (process, at))
            }
        };
        match original.filter(|(original, _)| *original != process) {
            None => Ok(()),
            Some((_, at)) => Err(format!(
                "node {id} (`{}`) runs at {at}, and the node at {address} has a copy of its data: stop the copy, or give it an empty data folder and its own `node.name`",
                known.name
            )),
        }
    }

    /// Returns the process id of the node at `address`, if that node responds and its data directory has the
    /// id `incarnation`.
    async fn query_process_id(&self, address: &str, incarnation: u64) -> Option<u64> {
        let link = self.group.links.for_address(address);
        let message = v1::IdentifyRequest { cluster_name: self.cluster_name().to_owned() };
        let reply = link
            .call_and_measure_round_trip(link.client().identify(link.request(message, None)))
            .await
            .ok()?;
        (reply.incarnation == incarnation).then_some(reply.process)
    }

    fn check_data_format_supported(&self, request: &v1::JoinRequest) -> Result<(), JoinError> {
        let current = self.replica.read(|state| state.format());
        let (format, oldest) = (
            compatibility::format_version_from_message(request.format),
            compatibility::format_version_from_message(request.oldest_format),
        );
        compatibility::check_joining_node_supports_format(format, oldest, current)
            .map_err(|problem| JoinError::Refused(format!("node `{}` cannot join: {problem}", request.name)))
    }

    fn is_retired(&self, id: NodeId) -> bool {
        self.replica.read(|state| state.members().is_retired(id))
    }

    /// Refuses a node that was removed or replaced, because its disk may hold entries that have since been
    /// overwritten.
    fn check_not_removed(&self, request: &v1::JoinRequest) -> Result<(), JoinError> {
        let newer = |id: NodeId| {
            let membership = self.group.core.state_watcher().membership();
            membership.nodes.iter().any(|(other, node)| node.name == request.name && *other > id)
        };
        let known = self.replica.read(|state| {
            let id = state.members().by_incarnation(request.incarnation)?;
            Some((id, state.members().is_retired(id)))
        });
        match known {
            Some((id, true)) => Err(JoinError::Removed(format!(
                "node {id} (`{}`) was removed from the cluster: move its data folder away, and it joins as a new node",
                request.name
            ))),
            Some((id, false)) if newer(id) => Err(JoinError::Refused(format!(
                "node {id} (`{}`) was replaced by a newer node of the same name: move its data folder away",
                request.name
            ))),
            _ => Ok(()),
        }
    }

    async fn check_name_available(
        &self,
        request: &v1::JoinRequest,
        membership: &Membership,
    ) -> Result<(), JoinError> {
        let other = |node: &NodeRecord| node.name == request.name && node.incarnation != request.incarnation;
        for (id, node) in membership.nodes.iter().filter(|(_, node)| other(node)) {
            if self.query_process_id(unfenced(&node.peer), node.incarnation).await.is_some() {
                return Err(JoinError::Refused(format!(
                    "node {id} at {} is also named `{}` and is running: give the new node another `node.name`",
                    unfenced(&node.peer),
                    node.name
                )));
            }
            // Wait before replacing an unresponsive member of the same name, because that member may only be
            // restarting.
            if self.group.core.liveness().time_since_response(*id) < self.replacement {
                return Err(JoinError::Retry(format!(
                    "node {id} at {} is also named `{}`: a new node takes its place once it has been silent for {} s",
                    unfenced(&node.peer),
                    node.name,
                    self.replacement.as_secs()
                )));
            }
        }
        Ok(())
    }

    /// Removes the learners named `name`, which [`Self::check_name_available`] has found to be dead. A dead
    /// voter stays until its replacement can vote.
    async fn remove_dead_learners(&self, name: &str, membership: &Membership) -> Result<(), String> {
        let dead =
            membership.nodes.iter().filter(|(id, node)| node.name == name && !membership.is_voter(**id));
        let dead: BTreeSet<_> = dead.map(|(id, _)| *id).collect();
        if dead.is_empty() {
            return Ok(());
        }
        let retire = dead.iter().map(|node| Command::RetireNode { node: *node }).collect();
        self.proposer
            .propose_as_leader(retire, self.membership_change_timeout())
            .await
            .map_err(|error| error.to_string())?;
        tracing::info!(name, replaced = ?dead, "a new node replaces a learner with the same name");
        self.group.core.remove_learners(dead).await
    }

    /// Commits a new node id for each request, and returns the ids in the same order.
    async fn assign_node_ids(
        &self,
        requests: &[&v1::JoinRequest],
        membership: &Membership,
    ) -> Result<Vec<NodeId>, JoinError> {
        let all_admitted = self.replica.read(|state| {
            membership.nodes.values().all(|node| state.members().by_incarnation(node.incarnation).is_some())
        });
        if !all_admitted {
            return Err(JoinError::Retry("the cluster is being formed".to_owned()));
        }
        let commands = requests.iter().map(|request| {
            Command::AdmitNode(NewNode {
                name: request.name.clone(),
                incarnation: request.incarnation,
                id: None,
            })
        });
        let outcomes =
            self.proposer.propose_as_leader(commands.collect(), self.membership_change_timeout()).await;
        let id = |outcome| match outcome {
            Outcome::Admitted { node } => Ok(node),
            other => Err(JoinError::Retry(format!("no node id was assigned: {other:?}"))),
        };
        outcomes.map_err(|error| JoinError::Retry(error.to_string()))?.into_iter().map(id).collect()
    }

    /// Promotes a learner that has caught up, and removes any dead member with the same name.
    pub(crate) async fn promote_to_voter(
        &self,
        id: NodeId,
        name: &str,
        membership: &Membership,
    ) -> Result<(), String> {
        let progress = self.group.core.progress();
        let matched = progress.matched.get(&id).copied().unwrap_or(0);
        let lag = progress.last_log.saturating_sub(matched);
        if matched == 0 || lag > PROMOTION_LAG_ENTRIES_MAX {
            return Err(format!("{lag} entries behind: it becomes a voter once it has caught up"));
        }
        let [voters] = membership.voters.as_slice() else {
            return Err("the voters are changing".to_owned());
        };
        let same_name = |other: &NodeId| {
            *other != id && membership.nodes.get(other).is_some_and(|node| node.name == name)
        };
        let wanted = voters_after_promotion(id, name, membership);
        self.contents.require_majority(&wanted).await?;
        let replaced: Vec<_> = voters.difference(&wanted).collect();
        self.group.core.change_voters(wanted.clone()).await?;
        tracing::info!(node = id, name, ?replaced, "node promoted to voter");
        for replaced in replaced {
            // Mark the replaced node as removed. A failure is harmless, because that node also cannot rejoin
            // while a newer member has its name.
            let retire = Command::RetireNode { node: *replaced };
            let _ = self.proposer.propose_as_leader(vec![retire], self.membership_change_timeout()).await;
        }
        let old_learners: BTreeSet<_> = membership
            .nodes
            .keys()
            .copied()
            .filter(|other| same_name(other) && !voters.contains(other))
            .collect();
        if !old_learners.is_empty() {
            self.group.core.remove_learners(old_learners).await?;
        }
        Ok(())
    }

    /// Removes nodes from the group: the voters in one change, and then the learners in another. The caller
    /// holds [`Self::try_lock_membership`].
    pub(crate) async fn remove_members(
        &self,
        nodes: BTreeSet<NodeId>,
        membership: &Membership,
    ) -> Result<(), String> {
        let [voters] = membership.voters.as_slice() else {
            return Err("the voters are changing".to_owned());
        };
        let left: BTreeSet<_> = voters.difference(&nodes).copied().collect();
        if left.is_empty() {
            return Err("no voter would be left".to_owned());
        }
        if left.len() < voters.len() {
            self.group.core.change_voters(left).await?;
        }
        let followers: BTreeSet<_> = nodes
            .into_iter()
            .filter(|id| membership.nodes.contains_key(id) && !voters.contains(id))
            .collect();
        if !followers.is_empty() {
            self.group.core.remove_learners(followers).await?;
        }
        Ok(())
    }
}

/// Returns whether no member has the name or the data directory of the joining node.
fn is_new_node(request: &v1::JoinRequest, membership: &Membership) -> bool {
    membership.nodes.values().all(|node| node.name != request.name && node.incarnation != request.incarnation)
}

fn joining_node_record(request: &v1::JoinRequest) -> NodeRecord {
    NodeRecord {
        name: request.name.clone(),
        peer: request.peer.clone(),
        admin: request.admin.clone(),
        incarnation: request.incarnation,
    }
}

async fn forward_to_leader(leader: &PeerLink, mut request: v1::JoinRequest) -> v1::JoinReply {
    request.passed_on = true;
    match leader.client().join(leader.request(request, Some(FORWARD_TIMEOUT))).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            let retry = format!("the leader at {}: {}", leader.address(), status.message());
            v1::JoinReply { retry, ..v1::JoinReply::default() }
        }
    }
}
