//! The leader's periodic work: advancing the replicated clock and maintaining the membership.
//!
//! About once a second, the leader proposes a `Tick` command, which advances the clock and carries the
//! buffered instance heartbeats, and grants the requested shares of cluster-wide rate limits. It also records
//! the ids of the initial members, completes membership changes that a previous leader began, and removes
//! unresponsive temporary nodes. Everything goes through the log, so a deposed leader changes nothing.
//! `state::clock` explains why a late `Tick` is harmless.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::broadcast::{Receiver, error::TryRecvError};

use crate::{
    admission::NodeAdmission,
    budgets::asks::LeaseDemands,
    consensus::{batch::Proposer, group::RaftGroup},
    node::inbox::HeartbeatInbox,
    raft::{RaftStateWatcher, Replica},
    state::{Change, ChangeKind, Command, ELAPSED_MS_MAX, NewNode, SPREAD_TICKS, State, TICK_PERIOD},
    storage::Identity,
};

/// The interval at which a leader without a quorum checks whether it has regained one.
const QUORUM_POLL_PERIOD: Duration = Duration::from_millis(50);

/// Timeout for committing the leader's periodic commands. After a timeout, the next attempt includes the
/// elapsed time and the uncommitted instance heartbeats.
const PERIODIC_COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of the instance heartbeats in one command, well below the size limit of a command.
const HEARTBEAT_BATCH_BYTES_MAX: usize = 768 << 10;

/// Maximum number of expired instances that are logged individually each second. The rest are logged as a
/// count.
const EXPIRY_LOG_LINES_MAX: usize = 20;

/// The term that this node leads, and the subscription to state changes from which it logs expired instances.
type TermChangeSubscription = Option<(u64, Receiver<Arc<[Change]>>)>;

/// The leader's task that advances the replicated clock, commits instance heartbeats and maintains the
/// membership. It is idle on other nodes.
pub(crate) struct LeaderDuties {
    group: RaftGroup<State>,
    replica: Arc<Replica<State>>,
    proposer: Proposer<State>,
    inbox: Arc<HeartbeatInbox>,
    asks: Arc<LeaseDemands>,
    admission: Arc<NodeAdmission>,
    /// The services for which a warning was logged that most of their instances are expiring.
    spread: Mutex<BTreeSet<Arc<str>>>,
    /// How long a temporary node may be unresponsive before it is removed.
    silence_max: Duration,
}

impl LeaderDuties {
    pub(crate) fn new(
        group: RaftGroup<State>,
        replica: Arc<Replica<State>>,
        proposer: Proposer<State>,
        inbox: Arc<HeartbeatInbox>,
        asks: Arc<LeaseDemands>,
        admission: Arc<NodeAdmission>,
        silence_max: Duration,
    ) -> Self {
        Self { group, replica, proposer, inbox, asks, admission, spread: Mutex::default(), silence_max }
    }

    fn commit_timeout(&self) -> Duration {
        self.group.latency().extend_timeout(PERIODIC_COMMIT_TIMEOUT)
    }

    /// Does the leader's periodic work in every term that this node leads. Runs until Raft stops.
    pub(crate) async fn run(self) {
        let mut roles = self.group.core.state_watcher();
        let mut changes = None;
        loop {
            if let Some(term) = roles.term_if_leader_with_quorum() {
                tracing::info!(term, "Raft election won: this node is the leader");
                // Do the leader's work until the leadership ends. The buffer of instance heartbeats is not
                // cleared afterwards, because this node may lead again and an old heartbeat is harmless.
                self.run_term(term, &mut roles, &mut changes).await;
            }
            if !roles.is_leader() {
                // Unsubscribe from state changes while not leading, because the channel would retain the
                // unread changes in memory.
                changes = None;
            }
            if roles.term_if_leader_with_quorum().is_none() {
                tokio::select! {
                    changed = roles.changed() => if !changed { return },
                    // Poll, because `RaftStateWatcher::changed` does not signal a regained quorum.
                    () = tokio::time::sleep(QUORUM_POLL_PERIOD), if roles.is_leader() => {}
                }
            }
        }
    }

    /// Does the leader's periodic work until `term` ends or the quorum is lost.
    async fn run_term(&self, term: u64, roles: &mut RaftStateWatcher, changes: &mut TermChangeSubscription) {
        let mut is_first = true;
        let mut ticks = tokio::time::interval(TICK_PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while roles.term_if_leader_with_quorum() == Some(term) {
            tokio::select! {
                _ = ticks.tick() => {
                    if self.commit_heartbeats_and_advance_clock().await {
                        if std::mem::take(&mut is_first) {
                            // After an election, delay the next clock update, which can expire instances.
                            // Other nodes need time to resend the instance heartbeats that the old leader did
                            // not commit.
                            ticks.reset_after(TICK_PERIOD + 4 * self.group.latency().max_round_trip());
                        }
                        self.log_expired_instances(term, changes);
                        self.remove_unresponsive_temporary_nodes(roles).await;
                    }
                    self.record_initial_member_ids(roles).await;
                    self.finish_voter_change(roles).await;
                    self.finish_member_removals(roles).await;
                }
                () = self.asks.wait_for_request() => self.grant_rate_limit_leases().await,
                true = roles.changed() => {}
            }
        }
    }

    /// Commits urgently requested shares of cluster-wide rate limits, without waiting for the periodic
    /// commit.
    async fn grant_rate_limit_leases(&self) {
        let grants = self.asks.grants(&self.replica, false);
        if !grants.is_empty() {
            // Ignore a failure or a timeout, because a node that gets no rate-limit lease repeats its
            // request.
            let _ =
                self.proposer.propose_as_leader(vec![Command::Lease(grants)], self.commit_timeout()).await;
        }
    }

    /// Commits all buffered instance heartbeats, advances the replicated clock, and returns whether that
    /// succeeded.
    ///
    /// If the heartbeats need several commands, only the last one advances the clock. Otherwise instances
    /// whose heartbeats are in a later command could expire.
    async fn commit_heartbeats_and_advance_clock(&self) -> bool {
        let number = self.inbox.begin_heartbeat_commit();
        loop {
            let (part, is_last) = self.inbox.take_heartbeat_batch(HEARTBEAT_BATCH_BYTES_MAX);
            let elapsed_ms = if is_last { ELAPSED_MS_MAX } else { 0 };
            let mut commands = vec![Command::Tick { elapsed_ms, heartbeats: part.heartbeats() }];
            let grants = if is_last { self.asks.grants(&self.replica, true) } else { Vec::new() };
            if !grants.is_empty() {
                commands.push(Command::Lease(grants));
            }
            if let Err(error) = self.proposer.propose_as_leader(commands, self.commit_timeout()).await {
                // Warn about the failed commit only if this node still leads. After a leader change, the
                // instance heartbeats are resent to the new leader.
                if self.group.core.state_watcher().term_if_leader_with_quorum().is_some() {
                    tracing::warn!(%error, "service instance heartbeats could not be committed: retrying");
                }
                self.inbox.put_back(part);
                return false;
            }
            if is_last {
                self.inbox.finish_heartbeat_commit(number);
                self.log_mass_instance_expiry();
                return true;
            }
        }
    }

    /// Logs the service instances that expired since the previous call. The first call in a term only
    /// subscribes to state changes, because no instance has expired under this leader yet.
    fn log_expired_instances(&self, term: u64, changes: &mut TermChangeSubscription) {
        let Some((_, changes)) = changes.as_mut().filter(|(of, _)| *of == term) else {
            *changes = Some((term, self.replica.subscriptions.changes.subscribe()));
            return;
        };
        let mut count = 0;
        loop {
            let applied = match changes.try_recv() {
                Ok(applied) => applied,
                Err(TryRecvError::Lagged(_)) => continue,
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            };
            for change in &*applied {
                let ChangeKind::Expired(instance) = &change.kind else { continue };
                count += 1;
                if count <= EXPIRY_LOG_LINES_MAX {
                    let (id, service, address) = (&*instance.id, &*instance.name, &*instance.address);
                    tracing::info!(id, service, address, "an instance expired: no heartbeat came in time");
                }
            }
        }
        if count > EXPIRY_LOG_LINES_MAX {
            tracing::info!(
                more = count - EXPIRY_LOG_LINES_MAX,
                "in addition to the service instances logged above, further instances expired"
            );
        }
    }

    /// Logs the start and the end of a mass expiry, in which most instances of a service have missed their
    /// heartbeats.
    fn log_mass_instance_expiry(&self) {
        let now: BTreeSet<Arc<str>> = self.replica.read(|state| state.registry().spread().cloned().collect());
        let mut logged = self.spread.lock();
        for service in now.difference(&logged) {
            tracing::warn!(%service, "more than half of a service's instances missed their heartbeats: they expire over {SPREAD_TICKS} s, except those that send one meanwhile");
        }
        for service in logged.difference(&now) {
            tracing::info!(%service, "the mass expiry of a service's instances has ended");
        }
        *logged = now;
    }

    /// Records the initial members' ids as used in the replicated state, because those members never went
    /// through a join.
    async fn record_initial_member_ids(&self, roles: &RaftStateWatcher) {
        let missing: Vec<_> = self.replica.read(|state| {
            let admitted = |incarnation| state.members().by_incarnation(incarnation).is_some();
            let membership = roles.membership();
            let founders = membership.nodes.iter().filter(|(id, _)| membership.is_voter(**id));
            founders
                .filter(|(_, node)| !admitted(node.incarnation))
                .map(|(id, node)| (*id, node.clone()))
                .collect()
        });
        if missing.is_empty() {
            return;
        }
        let commands = missing
            .into_iter()
            .map(|(id, node)| {
                Command::AdmitNode(NewNode { name: node.name, incarnation: node.incarnation, id: Some(id) })
            })
            .collect();
        // Ignore a failure, because the leader calls this function again every second.
        let _ = self.proposer.propose_as_leader(commands, self.commit_timeout()).await;
    }

    /// Removes temporary nodes that have been unresponsive for too long.
    async fn remove_unresponsive_temporary_nodes(&self, roles: &RaftStateWatcher) {
        let membership = roles.membership();
        for (id, node) in &membership.nodes {
            let is_temporary = Identity::is_temporary(node.incarnation) && !membership.is_voter(*id);
            if is_temporary && self.group.core.liveness().time_since_response(*id) >= self.silence_max {
                tracing::info!(node = id, silent_for = ?self.silence_max, "removing an unresponsive temporary node");
                // Mark the node as removed. A failure is ignored, because this check repeats every second.
                let retire = vec![Command::RetireNode { node: *id }];
                let _ = self.proposer.propose_as_leader(retire, self.commit_timeout()).await;
            }
        }
    }

    /// Removes retired nodes from the Raft membership. A previous leader may have failed between committing a
    /// removal and completing it.
    async fn finish_member_removals(&self, roles: &RaftStateWatcher) {
        let membership = roles.membership();
        let retired: BTreeSet<_> = self.replica.read(|state| state.members().retired().collect());
        let left: BTreeSet<_> = membership.nodes.keys().copied().filter(|id| retired.contains(id)).collect();
        // Complete the pending removals unless they include this leader, which must transfer its leadership
        // before it can be removed.
        if !left.is_empty()
            && !left.contains(&self.group.core.id())
            && let Some(_one_at_a_time) = self.admission.try_lock_membership()
        {
            let _ =
                tokio::time::timeout(self.commit_timeout(), self.admission.remove_members(left, &membership))
                    .await;
        }
    }

    /// Completes a joint-consensus change of voters that a failed leader left unfinished.
    async fn finish_voter_change(&self, roles: &RaftStateWatcher) {
        let membership = roles.membership();
        // Leave joint consensus only if the membership lock is free. Otherwise the lock's holder is still
        // making the change, and may intend to keep former voters as learners.
        if let [_, wanted] = membership.voters.as_slice()
            && let Some(_one_at_a_time) = self.admission.try_lock_membership()
        {
            // Use a timeout, because without a majority the membership change would block the leader's
            // periodic work forever.
            let _ =
                tokio::time::timeout(self.commit_timeout(), self.group.core.change_voters(wanted.clone()))
                    .await;
        }
    }
}
