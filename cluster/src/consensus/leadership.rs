//! The leader's heartbeats, and its check that a majority still responds.
//!
//! Heartbeats are sent at a fixed rate without waiting for earlier responses, and bypass the disk on both
//! sides. A follower therefore hears the leader equally often on a long link, behind a large entry, and with
//! a slow disk. Heartbeats only keep elections from starting. No commit or read relies on them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::stream::{FuturesUnordered, StreamExt};
use gogate_proto::v1;
use tokio::{
    sync::Notify,
    time::{Instant, MissedTickBehavior, interval},
};

use crate::{
    bugs,
    config::Timers,
    consensus::{
        election::{Election, VotingSuspension},
        group::RaftGroup,
    },
    raft::{HeartbeatReply, Membership, PeerLink, RaftStateWatcher, Replica, StateMachine, send_heartbeat},
    storage::codec::NodeId,
};

/// A leader refuses writes when no majority has responded for this long, because another node may lead
/// already.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// From this data format version on, the leader sends no Raft heartbeats to learners, because they receive a
/// log entry every second anyway.
const FIRST_FORMAT_WITHOUT_LEARNER_HEARTBEATS: u8 = 6;

/// The task that sends the leader's Raft heartbeats, and steps down when no majority responds. It is idle on
/// other nodes.
pub(crate) struct LeaderHeartbeatTask<M: StateMachine> {
    pub(crate) group: RaftGroup<M>,
    pub(crate) replica: Arc<Replica<M>>,
    pub(crate) election: Arc<Election<M>>,
    pub(crate) timers: Timers,
    /// Signals that a majority of the voters cannot connect to this leader, which triggers a leadership
    /// transfer.
    pub(crate) unreachable: Arc<Notify>,
}

async fn send_heartbeat_to_member(link: PeerLink, vote: v1::Vote) -> (NodeId, Option<HeartbeatReply>) {
    (link.peer_id(), send_heartbeat(&link, vote).await.ok())
}

impl<M: StateMachine> LeaderHeartbeatTask<M> {
    /// Sends heartbeats in every term that this node leads. Runs until Raft stops.
    pub(crate) async fn run(self) {
        let mut roles = self.group.core.state_watcher();
        loop {
            if roles.is_leader() {
                let term = roles.term();
                self.send_heartbeats_for_term(term, &mut roles).await;
                // Wait until openraft reports that this leadership has ended. Writes are refused meanwhile,
                // because the quorum deadline has expired.
                while roles.is_leader() && roles.term() == term {
                    roles.changed().await;
                }
                self.group.core.liveness().clear();
            } else if !roles.changed().await {
                return;
            }
        }
    }

    /// Sends heartbeats until this node no longer leads `term`, or has stepped down.
    async fn send_heartbeats_for_term(&self, term: u64, roles: &mut RaftStateWatcher) {
        let (core, liveness) = (&self.group.core, self.group.core.liveness());
        let vote = v1::Vote { term, node: self.group.id(), committed: true };
        let mut periods = interval(self.timers.heartbeat);
        periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The number of heartbeats in flight is bounded, because each call times out after `PROBE_TIMEOUT`.
        let mut in_flight = FuturesUnordered::new();
        let mut cannot_call = BTreeSet::new();
        while roles.is_leader() && roles.term() == term {
            let membership = roles.membership();
            tokio::select! {
                _ = periods.tick() => {
                    liveness.add_unresponsive_time(self.unresponsive_time_increments(&membership));
                    if let Some(reason) = self.reason_to_step_down(&membership) {
                        tracing::warn!(term, reason, "this node gives up the Raft leadership: the leader steps down");
                        liveness.set_quorum_deadline(Some(Instant::now()));
                        return core.step_down(term).await;
                    }
                    in_flight.extend(self.heartbeat_recipients(&membership).into_iter().map(|link| send_heartbeat_to_member(link, vote)));
                }
                Some((id, reply)) = in_flight.next() => match reply {
                    Some(HeartbeatReply::Accepted { leader_unreachable }) => {
                        liveness.record_response(id);
                        _ = if leader_unreachable { cannot_call.insert(id) } else { cannot_call.remove(&id) };
                        // Check whether a majority cannot connect to this leader. Unresponsive voters count
                        // too, because they may be partitioned from this leader only.
                        if leader_unreachable && membership.is_majority(&(&cannot_call | &liveness.members_unresponsive_for(QUORUM_TIMEOUT))) {
                            self.unreachable.notify_waiters();
                        }
                    }
                    Some(HeartbeatReply::Superseded) => core.trigger_heartbeat().await,
                    None => _ = cannot_call.remove(&id),
                },
                _ = roles.changed() => {}
            }
            liveness.set_quorum_deadline(self.quorum_deadline(&membership));
        }
    }

    /// Returns, for each other member, the duration to add to its time without a response after one heartbeat
    /// interval.
    ///
    /// The duration is zero for learners while the leader's disk is stalled, because they receive no entries
    /// to respond to. They would otherwise count as down, and a new configuration would be activated without
    /// them.
    fn unresponsive_time_increments(
        &self,
        membership: &Membership,
    ) -> impl Iterator<Item = (NodeId, Duration)> {
        let is_stalled = self.group.latency().is_disk_stalled();
        let others = membership.nodes.keys().copied().filter(|id| *id != self.group.id());
        others.map(move |id| {
            (id, if is_stalled && !membership.is_voter(id) { Duration::ZERO } else { self.timers.heartbeat })
        })
    }

    /// Returns the members that get a heartbeat. A leader with a stalled disk sends none, so that another
    /// node takes over.
    fn heartbeat_recipients(&self, membership: &Membership) -> Vec<PeerLink> {
        if self.group.latency().is_disk_stalled() {
            return Vec::new();
        }
        let includes_learners = self.replica.read(M::format) < FIRST_FORMAT_WITHOUT_LEARNER_HEARTBEATS;
        let is_recipient = |id| id != self.group.id() && (includes_learners || membership.is_voter(id));
        let recipients = membership.nodes.iter().filter(|(id, _)| is_recipient(**id));
        recipients.map(|(id, record)| self.group.links.member(*id, record)).collect()
    }

    fn reason_to_step_down(&self, membership: &Membership) -> Option<String> {
        if self.election.voting_suspension() == Some(VotingSuspension::Outdated) {
            return Some(VotingSuspension::Outdated.to_string());
        }
        // Step down if this leader is no longer a voter, which happens when a node is elected during its own
        // demotion. openraft does not do so itself, because its timers are disabled.
        if !membership.is_voter(self.group.id()) && *self.replica.applied().borrow() >= membership.index {
            return Some("it is no longer a voter".to_owned());
        }
        let limit = 2 * (self.timers.campaign_max + self.group.latency().max_round_trip());
        let responsive = self.group.responsive_voters(membership, limit);
        let reason = if self.group.latency().is_disk_stalled() {
            "its disk is stalled"
        } else {
            "no majority responds"
        };
        (!membership.is_majority(&responsive) && !bugs::is_enabled("leader-stays")).then(|| reason.to_owned())
    }

    /// Returns the time at which this leader loses its quorum unless voters respond again, or `None` if this
    /// node is a majority by itself.
    fn quorum_deadline(&self, membership: &Membership) -> Option<Instant> {
        let mut majority = BTreeSet::from([self.group.id()]);
        let last_response = |id| self.group.core.liveness().last_response(id).unwrap_or_else(Instant::now);
        let mut responses: Vec<_> =
            membership.other_voters(self.group.id()).map(|(id, _)| (last_response(id), id)).collect();
        responses.sort_unstable();
        let mut oldest = None;
        while !membership.is_majority(&majority)
            && let Some((at, id)) = responses.pop()
        {
            majority.insert(id);
            oldest = Some(at);
        }
        oldest.map(|at| at + QUORUM_TIMEOUT + 2 * self.group.latency().max_round_trip())
    }
}
