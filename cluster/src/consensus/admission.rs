//! Letting nodes into the group, on the leader.
//!
//! Job: [`Admission`] gives a node that joins an id that was never used (`Command::AdmitNode`), has it follow as a
//! learner, and makes it a voter when it has caught up, in one change that also removes the dead node of its name: a
//! wiped disk comes back as somebody new, and its old self is gone. Neighbours: `bootstrap` and `join` ask, `manage`
//! has its own way in.
//!
//! A member that responds at a new address is known there from then on ([`Admission::relocate`]).
//!
//! Invariants: every step is idempotent and is driven by the node that wants in, which asks again through any
//! change of leader; one change of the members at a time, which adds all who wait with names of their own;
//! a living node is never replaced; who does not understand what the cluster
//! writes is not added (`compatibility`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_proto::v1;
use tokio::{sync::Mutex, time::Instant};

use crate::{
    compatibility,
    consensus::{
        batch::Proposer,
        group::{Group, Leader},
        newcomers::Newcomers,
    },
    profile::Profile,
    raft::{Link, Membership, Replica},
    state::{Command, NewNode, NodeId, Outcome},
    storage::codec::NodeRecord,
};

/// A learner this close to the end of the log is caught up.
const PROMOTE_LAG_MAX: u64 = 1000;

/// Agreement on a new id.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a new node waits while others are added.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Passing a join on to the leader.
const PASS_ON_TIMEOUT: Duration = Duration::from_secs(8);

/// A voter counts for the demotion of another one if it responded to the leader within this time.
const RESPONSIVE_WITHIN: Duration = Duration::from_millis(300);

const NO_MAJORITY: &str = "no majority of the other voters agreed in time";

pub(crate) struct Admission {
    profile: Arc<Profile>,
    group: Group,
    replica: Arc<Replica>,
    proposer: Proposer,
    /// How long a member must be silent before a new node of its name takes its place.
    replacement: Duration,
    /// Held while a join is carried out.
    busy: Mutex<()>,
    newcomers: Newcomers,
}

/// Why a join is not done.
pub(crate) enum NotYet {
    /// Ask again.
    Retry(String),
    /// Never.
    Refused(String),
    /// Never again: it was removed.
    Removed(String),
    /// Not while the member runs whose disk it has a copy of.
    Copied(String),
}

// === impl NotYet ===

impl NotYet {
    pub(crate) fn reason(self) -> String {
        let (Self::Retry(reason) | Self::Refused(reason) | Self::Removed(reason) | Self::Copied(reason)) =
            self;
        reason
    }
}

// === impl Admission ===

impl Admission {
    pub(crate) fn new(
        profile: Arc<Profile>,
        group: Group,
        replica: Arc<Replica>,
        proposer: Proposer,
        replacement: Duration,
    ) -> Self {
        Self {
            profile,
            group,
            replica,
            proposer,
            replacement,
            busy: Mutex::new(()),
            newcomers: Newcomers::default(),
        }
    }

    /// The right to change the members, once nobody else is at it: a node that wants a vote asks again and again, which
    /// is short. None: not by `deadline`.
    pub(crate) async fn claim_by(&self, deadline: Instant) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        tokio::time::timeout_at(deadline, self.busy.lock()).await.ok()
    }

    /// The right to change the members, if nobody else is at it.
    pub(crate) fn claim(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.busy.try_lock().ok()
    }

    fn cluster_name(&self) -> &str {
        &self.profile.configured.cluster_name
    }

    /// Takes one step for the node that asks, or passes it on to the leader once.
    pub(crate) async fn join(&self, request: v1::JoinRequest) -> v1::JoinReply {
        let reply = match self.group.leader() {
            Leader::Here { .. } => self.lead_in(&request).await,
            _ if request.passed_on => Err(NotYet::Retry("the leader is changing".to_owned())),
            Leader::There(link) => return pass_on(&link, request).await,
            Leader::Unknown => Err(NotYet::Retry("there is no leader".to_owned())),
        };
        let uuid = self.profile.identity().cluster_uuid.clone();
        match reply {
            Ok(node) => v1::JoinReply { cluster_uuid: uuid, node, ..v1::JoinReply::default() },
            Err(NotYet::Retry(retry)) => v1::JoinReply { retry, ..v1::JoinReply::default() },
            Err(NotYet::Refused(refused)) => v1::JoinReply { refused, ..v1::JoinReply::default() },
            Err(NotYet::Removed(refused)) => {
                v1::JoinReply { refused, removed: true, ..v1::JoinReply::default() }
            }
            Err(NotYet::Copied(refused)) => {
                v1::JoinReply { refused, copied: true, ..v1::JoinReply::default() }
            }
        }
    }

    async fn lead_in(&self, request: &v1::JoinRequest) -> Result<NodeId, NotYet> {
        if request.cluster_name != self.cluster_name() {
            return Err(NotYet::Refused(format!("this is cluster `{}`", self.cluster_name())));
        }
        let membership = self.group.core.roles().membership();
        let waiting = is_unknown(request, &membership).then(|| self.newcomers.add(request)).flatten();
        let busy = match waiting {
            Some(_) => self.claim_by(Instant::now() + TURN_TIMEOUT).await,
            None => self.claim(),
        };
        let _busy = busy.ok_or_else(|| NotYet::Retry("another node is joining".to_owned()))?;
        self.refuse_another_format(request)?;
        let membership = self.group.core.roles().membership();
        let known = membership.nodes.iter().find(|(_, node)| node.incarnation == request.incarnation);
        if let Some((id, known)) = known.filter(|(id, _)| !self.is_retired(**id)) {
            let record = record(request);
            // An older build does not say which process asks.
            if request.process != 0 && *known != record {
                self.relocate(*id, record, request.process).await?;
                return Ok(*id);
            }
            // It takes nothing of the log before it knows its id: another one's call may have added it, or a reply was lost.
            let follows = || self.group.core.progress().matched.get(id).is_some_and(|matched| *matched > 0);
            if request.role == "voter" && !membership.is_voter(*id) && follows() {
                // It asks for as long as it takes: whom it replaces may live again by now.
                self.refuse_a_living_name(request, &membership).await?;
                self.promote(*id, &request.name, &membership).await.map_err(NotYet::Retry)?;
            }
            return Ok(*id);
        }
        self.refuse_the_removed(request)?;
        self.refuse_a_living_name(request, &membership).await?;
        self.remove_dead_learners(&request.name, &membership).await.map_err(NotYet::Retry)?;
        let mut others = self.newcomers.gather(membership.nodes.len()).await;
        others.retain(|other| {
            let is_allowed = self.refuse_another_format(other).and(self.refuse_the_removed(other)).is_ok();
            let is_another = other.name != request.name && other.incarnation != request.incarnation;
            is_allowed && is_another && is_unknown(other, &membership)
        });
        let requests: Vec<_> = std::iter::once(request).chain(&others).collect();
        let ids = self.admit(&requests, &membership).await?;
        // A raise that a leader before this one began may have come ahead of the ids.
        requests
            .iter()
            .try_for_each(|request| self.refuse_another_format(request).map_err(NotYet::reason))
            .map_err(NotYet::Retry)?;
        let nodes: BTreeMap<_, _> = ids.iter().copied().zip(requests.into_iter().map(record)).collect();
        self.group.core.add_learners(nodes.clone()).await.map_err(NotYet::Retry)?;
        for (id, NodeRecord { name, peer, .. }) in nodes {
            tracing::info!(node = id, name, peer, "node joined as a learner");
        }
        Ok(ids[0])
    }

    /// Writes a member's new address into the membership. The caller holds [`Self::claim`].
    ///
    /// Unless the move was confirmed (`membership::moves`), a voter is demoted first and requests its vote again, so that a process
    /// which may still run at the old address counts for nothing.
    pub(crate) async fn relocate(&self, id: NodeId, to: NodeRecord, process: u64) -> Result<(), NotYet> {
        let membership = self.group.core.roles().membership();
        let Some(known) = membership.nodes.get(&id) else { return Ok(()) };
        if known.peer != to.peer {
            self.refuse_a_copy(id, known, &to.peer, process).await.map_err(NotYet::Copied)?;
            let [voters] = membership.voters.as_slice() else {
                return Err(NotYet::Retry("the voters are changing".to_owned()));
            };
            let is_confirmed = self.group.links.moved_to(id, &known.peer).as_ref() == Some(&to.peer);
            if id != self.group.id() && voters.contains(&id) && !is_confirmed {
                if !membership.is_majority(&self.voters_responding_now(&membership, id).await) {
                    return Err(NotYet::Retry("the other voters are no majority".to_owned()));
                }
                let others = voters.iter().copied().filter(|voter| *voter != id).collect();
                self.within_timeout(self.group.core.demote_others(others)).await?;
            }
        }
        tracing::info!(node = id, name = to.name, from = known.peer, to = to.peer, "a node has moved");
        self.within_timeout(self.group.core.set_node(id, to)).await
    }

    /// Returns this node and the voters other than `moved` that respond to a new call.
    ///
    /// A demotion that the remaining voters cannot commit blocks all writes and elections. Recent heartbeats do not rule that out,
    /// because a voter may just have stopped, and a new leader assumes that all voters respond.
    async fn voters_responding_now(&self, membership: &Membership, moved: NodeId) -> BTreeSet<NodeId> {
        let recent =
            self.group.responsive_voters(membership, RESPONSIVE_WITHIN + self.group.latency().round_trip());
        let mut calls = Vec::new();
        for (id, record) in membership.other_voters(self.group.id()) {
            if id != moved && recent.contains(&id) {
                let link = self.group.links.member(id, record);
                calls.push(
                    async move { self.process_at(link.address(), record.incarnation).await.map(|_| id) },
                );
            }
        }
        join_all(calls).await.into_iter().flatten().chain([self.group.id()]).collect()
    }

    async fn within_timeout(&self, change: impl Future<Output = Result<(), String>>) -> Result<(), NotYet> {
        let changed = tokio::time::timeout(self.timeout(), change).await;
        changed.unwrap_or_else(|_| Err(NO_MAJORITY.to_owned())).map_err(NotYet::Retry)
    }

    fn timeout(&self) -> Duration {
        self.group.latency().extend(ADMIT_TIMEOUT)
    }

    /// Refuses `process` at `address` as member `id` if another process of that member responds at the known address.
    pub(crate) async fn refuse_a_copy(
        &self,
        id: NodeId,
        known: &NodeRecord,
        address: &str,
        process: u64,
    ) -> Result<(), String> {
        let original = match id == self.group.id() {
            true => Some((self.profile.process, self.profile.configured.advertise.clone())),
            false => {
                let at = self.group.links.moved_to(id, &known.peer).unwrap_or_else(|| known.peer.clone());
                self.process_at(&at, known.incarnation).await.map(|process| (process, at))
            }
        };
        match original.filter(|(original, _)| *original != process) {
            None => Ok(()),
            Some((_, at)) => Err(format!(
                "node {id} (`{}`) runs at {at}, and the node at {address} has a copy of its data: stop one of them, or give the new one an empty data folder and its own `node.name`",
                known.name
            )),
        }
    }

    /// Returns the process that responds at `address` with the data directory of `incarnation`.
    async fn process_at(&self, address: &str, incarnation: u64) -> Option<u64> {
        let link = self.group.links.stranger(address);
        let message = v1::IdentifyRequest { cluster_name: self.cluster_name().to_owned() };
        let reply = link.probe(link.client().identify(link.request(message, None))).await.ok()?;
        (reply.incarnation == incarnation).then_some(reply.process)
    }

    fn refuse_another_format(&self, request: &v1::JoinRequest) -> Result<(), NotYet> {
        let current = self.replica.read(|state| state.format());
        let (format, oldest) =
            (compatibility::said(request.format), compatibility::said(request.oldest_format));
        compatibility::check(format, oldest, current)
            .map_err(|problem| NotYet::Refused(format!("node `{}` cannot join: {problem}", request.name)))
    }

    fn is_retired(&self, id: NodeId) -> bool {
        self.replica.read(|state| state.members().is_retired(id))
    }

    /// An id that was removed is not taken up again: its disk may hold what was since replaced.
    fn refuse_the_removed(&self, request: &v1::JoinRequest) -> Result<(), NotYet> {
        let newer = |id: NodeId| {
            let membership = self.group.core.roles().membership();
            membership.nodes.iter().any(|(other, node)| node.name == request.name && *other > id)
        };
        let known = self.replica.read(|state| {
            let id = state.members().by_incarnation(request.incarnation)?;
            Some((id, state.members().is_retired(id)))
        });
        match known {
            Some((id, true)) => Err(NotYet::Removed(format!(
                "node {id} (`{}`) was removed from the cluster: move its data folder away, and it joins as a new node",
                request.name
            ))),
            Some((id, false)) if newer(id) => Err(NotYet::Refused(format!(
                "node {id} (`{}`) was replaced by a newer node of the same name: move its data folder away",
                request.name
            ))),
            _ => Ok(()),
        }
    }

    async fn refuse_a_living_name(
        &self,
        request: &v1::JoinRequest,
        membership: &Membership,
    ) -> Result<(), NotYet> {
        let other = |node: &NodeRecord| node.name == request.name && node.incarnation != request.incarnation;
        for (id, node) in membership.nodes.iter().filter(|(_, node)| other(node)) {
            if self.process_at(&node.peer, node.incarnation).await.is_some() {
                return Err(NotYet::Refused(format!(
                    "node {id} at {} is also named `{}` and is running: give the new node another `node.name`",
                    node.peer, node.name
                )));
            }
            // It may just be restarting.
            if self.group.core.liveness().silence_of(*id) < self.replacement {
                return Err(NotYet::Retry(format!(
                    "node {id} at {} is also named `{}`: a new node takes its place once it has been silent for {} s",
                    node.peer,
                    node.name,
                    self.replacement.as_secs()
                )));
            }
        }
        Ok(())
    }

    /// Takes out the learners with this name, which [`Self::refuse_a_living_name`] has found dead. A voter stays until its
    /// successor can vote.
    async fn remove_dead_learners(&self, name: &str, membership: &Membership) -> Result<(), String> {
        let dead =
            membership.nodes.iter().filter(|(id, node)| node.name == name && !membership.is_voter(**id));
        let dead: BTreeSet<_> = dead.map(|(id, _)| *id).collect();
        if dead.is_empty() {
            return Ok(());
        }
        let retire = dead.iter().map(|node| Command::RetireNode { node: *node }).collect();
        self.proposer.propose_as_leader(retire, self.timeout()).await.map_err(|error| error.to_string())?;
        tracing::info!(name, replaced = ?dead, "a new node takes the place of a learner");
        self.group.core.remove_learners(dead).await
    }

    /// An id for each of them.
    async fn admit(
        &self,
        requests: &[&v1::JoinRequest],
        membership: &Membership,
    ) -> Result<Vec<NodeId>, NotYet> {
        let all_admitted = self.replica.read(|state| {
            membership.nodes.values().all(|node| state.members().by_incarnation(node.incarnation).is_some())
        });
        if !all_admitted {
            return Err(NotYet::Retry("the cluster is being formed".to_owned()));
        }
        let commands = requests.iter().map(|request| {
            Command::AdmitNode(NewNode {
                name: request.name.clone(),
                incarnation: request.incarnation,
                id: None,
            })
        });
        let outcomes = self.proposer.propose_as_leader(commands.collect(), self.timeout()).await;
        let id = |outcome| match outcome {
            Outcome::Admitted { node } => Ok(node),
            other => Err(NotYet::Retry(format!("no node id was assigned: {other:?}"))),
        };
        outcomes.map_err(|error| NotYet::Retry(error.to_string()))?.into_iter().map(id).collect()
    }

    /// Makes a learner that has caught up a voter, in the place of the dead one of its name.
    pub(crate) async fn promote(
        &self,
        id: NodeId,
        name: &str,
        membership: &Membership,
    ) -> Result<(), String> {
        let progress = self.group.core.progress();
        let matched = progress.matched.get(&id).copied().unwrap_or(0);
        let lag = progress.last_log.saturating_sub(matched);
        if matched == 0 || lag > PROMOTE_LAG_MAX {
            return Err(format!("{lag} entries behind: it becomes a voter once it has caught up"));
        }
        let [voters] = membership.voters.as_slice() else {
            return Err("the voters are changing".to_owned());
        };
        let same_name = |other: &NodeId| {
            *other != id && membership.nodes.get(other).is_some_and(|node| node.name == name)
        };
        let mut wanted: BTreeSet<_> = voters.iter().copied().filter(|voter| !same_name(voter)).collect();
        wanted.insert(id);
        let replaced: Vec<_> = voters.difference(&wanted).collect();
        self.group.core.change_voters(wanted.clone()).await?;
        tracing::info!(node = id, name, ?replaced, "node promoted to voter");
        for replaced in replaced {
            // Without this it is still refused, by its name.
            let retire = Command::RetireNode { node: *replaced };
            let _ = self.proposer.propose_as_leader(vec![retire], self.timeout()).await;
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

    /// Removes nodes from the group: the voters in one change, and then the learners in another. The caller holds [`Self::claim`].
    pub(crate) async fn take_out(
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

/// Whether no member has its name or its data.
fn is_unknown(request: &v1::JoinRequest, membership: &Membership) -> bool {
    membership.nodes.values().all(|node| node.name != request.name && node.incarnation != request.incarnation)
}

/// Who asks, as all members are to know it.
fn record(request: &v1::JoinRequest) -> NodeRecord {
    NodeRecord {
        name: request.name.clone(),
        peer: request.peer.clone(),
        admin: request.admin.clone(),
        incarnation: request.incarnation,
    }
}

async fn pass_on(leader: &Link, mut request: v1::JoinRequest) -> v1::JoinReply {
    request.passed_on = true;
    match leader.client().join(leader.request(request, Some(PASS_ON_TIMEOUT))).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            let retry = format!("the leader at {}: {}", leader.address(), status.message());
            v1::JoinReply { retry, ..v1::JoinReply::default() }
        }
    }
}
