//! Decides when this node campaigns and when it votes.
//!
//! A voter that has not heard a leader for a while first checks whether a majority would vote for it
//! (pre-vote, section 9.6 of the Raft thesis). Without that check, a follower that returns from a partition
//! would depose a healthy leader with its higher term. The candidate's term is ignored in a pre-vote, because
//! refusing a low term could leave no node electable.
//!
//! All timeouts are extended by the measured latencies, and a campaign that times out gets twice as long the
//! next time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::stream::{FuturesUnordered, StreamExt};
use gogate_backoff::Backoff;
use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    bugs,
    config::Timers,
    consensus::group::RaftGroup,
    platform,
    raft::{
        PROBE_TIMEOUT, PeerLink, RaftStateWatcher, Replica, StateMachine, learner_heartbeat_interval,
        log_position_from_message,
    },
    storage::codec::{LogPosition, NodeId},
};

/// The bounds of the random pause after a refused pre-vote or a campaign.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(40);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(160);

/// How long the target of a leadership transfer waits for its log to catch up with the leader's.
const TRANSFER_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum number of times that the timeout of a campaign is doubled.
const ELECTION_TIMEOUT_DOUBLINGS_MAX: u32 = 5;

/// The reason why a node neither votes nor campaigns (docs/design/consensus.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VotingSuspension {
    /// The node is at another address than the membership states, so it may be a copy of a member that still
    /// runs.
    UnconfirmedMove,
    /// The node runs on an old copy of its disk, made before other voters joined, and has since applied
    /// entries that the cluster does not have.
    Outdated,
    /// The node has discarded a diverged log and is replicating the leader's. It may still lack entries that
    /// it acknowledged earlier.
    CatchingUp,
}

/// This node's election state, as a candidate and as a voter.
pub(crate) struct Election<M: StateMachine> {
    group: RaftGroup<M>,
    replica: Arc<Replica<M>>,
    timers: Timers,
    /// This node's peer address.
    advertise: String,
    /// The time of the last message from a leader. It is initialized to the start time, so that a restarted
    /// node waits one election timeout before it campaigns.
    leader_contact: Mutex<Instant>,
    /// This node does not campaign before this time, because it has supported another candidate.
    yields_until: Mutex<Instant>,
    /// The voters from which this node has requested a pre-vote, each with a deadline. To avoid a split vote,
    /// this node refuses their pre-votes until then, unless their last log id and node id are higher than its
    /// own.
    precedence: Mutex<BTreeMap<NodeId, Instant>>,
    /// This node is about to stop, so other voters campaign first.
    is_draining: AtomicBool,
    /// This node was removed, and never campaigns again.
    removed: AtomicBool,
    is_outdated: AtomicBool,
    /// The index that this node's log must reach before the node may vote.
    votes_from: AtomicU64,
}

fn random_duration(min: Duration, max: Duration) -> Duration {
    if min < max { platform::random_range(min..max) } else { min }
}

impl fmt::Display for VotingSuspension {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::UnconfirmedMove => "its new address is not confirmed",
            Self::Outdated => "its data directory is older than the cluster",
            Self::CatchingUp => "it has lost its log and is catching up",
        })
    }
}

impl<M: StateMachine> Election<M> {
    pub(crate) fn new(
        group: RaftGroup<M>,
        replica: Arc<Replica<M>>,
        timers: Timers,
        advertise: String,
        votes_from: u64,
    ) -> Self {
        Self {
            group,
            replica,
            timers,
            advertise,
            leader_contact: Mutex::new(Instant::now()),
            yields_until: Mutex::new(Instant::now()),
            precedence: Mutex::default(),
            is_draining: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            is_outdated: AtomicBool::new(false),
            votes_from: AtomicU64::new(votes_from),
        }
    }

    /// Returns why this node must neither vote nor campaign now, if there is a reason.
    pub(crate) fn voting_suspension(&self) -> Option<VotingSuspension> {
        if self.is_outdated.load(Ordering::Acquire) {
            return Some(VotingSuspension::Outdated);
        }
        let membership = self.group.core.state_watcher().membership();
        // A node without other members cannot conflict with a copy of itself.
        if let Some(record) = membership.nodes.get(&self.group.id()).filter(|_| membership.nodes.len() > 1)
            && *self
                .group
                .links
                .confirmed_new_address(self.group.id(), &record.peer)
                .as_ref()
                .unwrap_or(&record.peer)
                != self.advertise
            && !bugs::is_enabled("clone-votes")
        {
            return Some(VotingSuspension::UnconfirmedMove);
        }
        let last_log = self.group.core.last_log_position().map_or(0, |last| last.index);
        (last_log < self.votes_from.load(Ordering::Acquire)).then_some(VotingSuspension::CatchingUp)
    }

    /// Stops this node from voting and campaigning, because it runs on an outdated copy of its disk. Returns
    /// false if it was already marked.
    pub(crate) fn mark_data_dir_outdated(&self) -> bool {
        !self.is_outdated.swap(true, Ordering::AcqRel)
    }

    /// Allows this node to vote as soon as its log reaches `index`. Returns false, and changes nothing, if
    /// the required index was not higher than that.
    pub(crate) fn lower_log_index_required_to_vote(&self, index: u64) -> bool {
        self.votes_from.fetch_min(index, Ordering::AcqRel) > index
    }

    /// Delays this node's future campaigns, so that it becomes the leader only if no other voter does.
    pub(crate) fn mark_draining(&self) {
        self.is_draining.store(true, Ordering::Release);
    }

    /// Returns whether this node is about to stop, and therefore lets other voters start an election first.
    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// Stops this node from campaigning, because it was removed from the cluster.
    pub(crate) fn stop_campaigning(&self) {
        self.removed.store(true, Ordering::Release);
    }

    /// Records a message from a leader that this node accepts.
    pub(crate) fn record_leader_contact(&self) {
        *self.leader_contact.lock() = Instant::now();
    }

    /// Returns whether a message from a leader arrived within the maximum election timeout.
    pub(crate) fn has_leader_contact(&self) -> bool {
        self.leader_overdue_by() <= self.timers.campaign_max
    }

    /// Returns the time since the leader's last message, less the expected network delay and a learner's
    /// longer heartbeat interval.
    pub(crate) fn leader_overdue_by(&self) -> Duration {
        let is_voter = self.group.core.state_watcher().membership().is_voter(self.group.id());
        self.time_without_leader().saturating_sub(if is_voter {
            Duration::ZERO
        } else {
            learner_heartbeat_interval::<M>()
        })
    }

    /// Returns the time since a leader's last message, less two round trips for a lost packet and its
    /// retransmission.
    fn time_without_leader(&self) -> Duration {
        let leader = self.group.core.state_watcher().leader();
        let round_trip = leader.map_or(Duration::ZERO, |leader| self.group.latency().round_trip_to(leader));
        self.leader_contact.lock().elapsed().saturating_sub(2 * round_trip)
    }

    /// Returns whether this node is a leader with a quorum or has recent contact with a leader, so that no
    /// election is needed.
    fn has_leader(&self) -> bool {
        let roles = self.group.core.state_watcher();
        match roles.is_leader() {
            true => roles.term_if_leader_with_quorum().is_some(),
            false => self.time_without_leader() <= self.timers.election_max,
        }
    }

    /// Postpones this node's next campaign by `needed`, so that another candidate can finish its election.
    /// Random jitter is added to avoid split votes.
    fn delay_campaign(&self, needed: Duration) {
        let until =
            Instant::now() + needed + random_duration(self.timers.campaign_min, self.timers.campaign_max) / 2;
        let mut yields_until = self.yields_until.lock();
        *yields_until = until.max(*yields_until);
    }

    pub(crate) fn handle_pre_vote(&self, request: &v1::VoteRequest) -> v1::PreVoteReply {
        let refusal = self.pre_vote_refusal(request);
        if refusal.is_none() {
            // After granting a pre-vote, postpone this node's own campaign, so that the candidate has time to
            // persist its vote and request votes.
            self.delay_campaign(
                2 * self.group.latency().max_round_trip() + self.group.latency().disk_sync_time(),
            );
        }
        let fingerprint = self.replica.log_fingerprint();
        v1::PreVoteReply { granted: refusal.is_none(), reason: refusal.unwrap_or_default(), fingerprint }
    }

    fn pre_vote_refusal(&self, request: &v1::VoteRequest) -> Option<String> {
        let candidate = request.vote.map_or(0, |vote| vote.node);
        let (their_log, own_log) =
            (request.last_log.as_ref().map(log_position_from_message), self.group.core.last_log_position());
        let is_competing =
            self.precedence.lock().get(&candidate).is_some_and(|until| Instant::now() < *until);
        let reason = if let Some(suspension) = self.voting_suspension() {
            return Some(suspension.to_string());
        } else if self.has_leader() {
            "it has a leader"
        } else if self.group.latency().is_disk_stalled() {
            // A vote counts only when it is on disk. Granting the pre-vote would let a candidate that cannot
            // win raise the term, and so interrupt the campaign of one that can.
            "its disk does not respond"
        } else if their_log < own_log {
            "its log is longer"
        } else if self.replica.has_diverged_from(request.fingerprint) {
            "it has applied another history"
        } else if is_competing && (their_log, candidate) < (own_log, self.group.id()) {
            "it is a candidate too and has precedence"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    pub(crate) async fn handle_vote_request(
        &self,
        request: &v1::VoteRequest,
    ) -> Result<v1::VoteReply, tonic::Status> {
        if let Some(suspension) = self.voting_suspension() {
            return Err(tonic::Status::unavailable(format!("this node does not vote: {suspension}")));
        }
        let reply = self.group.core.vote(request, request.transfer || !self.has_leader()).await?;
        if reply.granted {
            self.delay_campaign(self.group.latency().extend_timeout(Duration::ZERO));
        }
        Ok(reply)
    }

    /// Campaigns without a pre-vote, at the request of the leader of `term`, whose log ends at `leaders_log`.
    /// Returns when this node leads, or the reason why it does not.
    pub(crate) async fn campaign_for_transfer(
        &self,
        term: u64,
        leaders_log: Option<LogPosition>,
    ) -> Result<(), String> {
        let mut roles = self.group.core.state_watcher();
        if roles.term() != term || roles.is_leader() {
            return Err("it is in another term".to_owned());
        }
        if !roles.membership().is_voter(self.group.id()) {
            return Err("it is not a voter".to_owned());
        }
        if let Some(suspension) = self.voting_suspension() {
            return Err(suspension.to_string());
        }
        tracing::info!(term = term + 1, "leadership is being transferred to this node: starting an election");
        let limit = self.group.latency().extend_timeout(self.timers.election_min);
        self.delay_campaign(limit);
        let started = self.group.core.start_election_for_transfer(term, leaders_log);
        timeout(TRANSFER_CATCH_UP_TIMEOUT, started).await.map_err(|_| "its log is shorter")??;
        let elected = async {
            while !roles.is_leader() && roles.term() <= term + 1 && roles.changed().await {}
            roles.is_leader()
        };
        match timeout(limit, elected).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err("it was not elected".to_owned()),
        }
    }

    /// Campaigns whenever the leader's heartbeats stop. Runs until Raft stops or this node is removed.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut roles = self.group.core.state_watcher();
        let mut failed_campaigns = 0;
        while roles.is_running() {
            let (leads, membership) = (roles.is_leader(), roles.membership());
            let is_voter = membership.is_voter(self.group.id());
            self.group
                .links
                .set_learner(!leads && !is_voter && membership.nodes.contains_key(&self.group.id()));
            if leads || !is_voter {
                failed_campaigns = 0;
                roles.changed().await;
                if leads {
                    // Restart the election timer, so that the node which deposed this leader can campaign
                    // first.
                    self.record_leader_contact();
                }
                continue;
            }
            // Choose a new random election timeout for every campaign, to avoid repeated split votes.
            let mut limit = random_duration(self.timers.campaign_min, self.timers.campaign_max);
            if self.is_draining() {
                limit += self.timers.campaign_max;
            }
            if self.time_without_leader() < self.timers.campaign_min {
                failed_campaigns = 0;
            }
            tokio::select! {
                () = self.wait_until_campaign_due(limit) => {}
                _ = roles.changed() => continue,
            }
            if self.removed.load(Ordering::Acquire) {
                return;
            }
            let may_campaign = self.voting_suspension().is_none() && !self.group.latency().is_disk_stalled();
            if may_campaign
                && self.try_win_pre_vote().await
                && self.time_until_campaign(self.timers.election_max).is_zero()
            {
                self.campaign(&mut roles, failed_campaigns).await;
                failed_campaigns = ELECTION_TIMEOUT_DOUBLINGS_MAX.min(failed_campaigns + 1);
            }
            self.precedence.lock().clear();
            sleep(random_duration(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)).await;
        }
    }

    /// Returns the time until this node may campaign: the leader must be unresponsive for `limit`, and any
    /// delay in favour of another candidate must be over.
    fn time_until_campaign(&self, limit: Duration) -> Duration {
        let yields_for = self.yields_until.lock().saturating_duration_since(Instant::now());
        limit.saturating_sub(self.time_without_leader()).max(yields_for)
    }

    async fn wait_until_campaign_due(&self, limit: Duration) {
        while let wait = self.time_until_campaign(limit)
            && !wait.is_zero()
        {
            sleep(wait).await;
        }
    }

    /// Starts an election, and waits until this node leads, another node leads, or the campaign times out.
    async fn campaign(&self, roles: &mut RaftStateWatcher, failed_campaigns: u32) {
        tracing::info!(term = roles.term() + 1, "no heartbeat from a leader: starting an election");
        let started = Instant::now();
        let campaign_timeout = Backoff::unbounded(self.timers.election_min).delay(failed_campaigns);
        let deadline = started + self.group.latency().extend_timeout(campaign_timeout);
        self.precedence.lock().values_mut().for_each(|until| *until = deadline);
        self.group.core.start_election().await;
        let decided = async {
            while !roles.is_leader() && *self.leader_contact.lock() < started && roles.changed().await {}
        };
        tokio::select! {
            () = decided => {}
            () = sleep_until(deadline) => {}
        }
    }

    /// Polls the other voters until a majority would vote for this node. Returns false if a leader is heard
    /// first, or after [`PROBE_TIMEOUT`].
    async fn try_win_pre_vote(&self) -> bool {
        let membership = self.group.core.state_watcher().membership();
        // Set the deadline until which this node refuses pre-votes from competing candidates that lose the
        // tie-break. It is only half the pre-vote timeout, so that a node which cannot win does not block the
        // others forever.
        let precedence = Instant::now() + PROBE_TIMEOUT / 2;
        let voters = membership.other_voters(self.group.id());
        let mut polls: FuturesUnordered<_> = voters
            .map(|(id, record)| {
                self.request_pre_vote_until_granted(self.group.links.member(id, record), precedence)
            })
            .collect();
        let mut supporters = BTreeSet::from([self.group.id()]);
        let majority = async {
            while !membership.is_majority(&supporters) {
                supporters.insert(polls.next().await??);
            }
            Some(())
        };
        timeout(PROBE_TIMEOUT, majority).await.is_ok_and(|majority| majority.is_some())
    }

    /// Repeats the pre-vote at one voter until it is granted, and returns the voter's id. Returns `None` if a
    /// leader is heard.
    async fn request_pre_vote_until_granted(&self, link: PeerLink, precedence: Instant) -> Option<NodeId> {
        while !self.has_leader() {
            let last_log = self.group.core.last_log_position();
            let request = v1::VoteRequest {
                vote: Some(v1::Vote { term: 0, node: self.group.id(), committed: false }),
                last_log: last_log.map(|last| v1::LogId {
                    term: last.term,
                    node: last.node,
                    index: last.index,
                }),
                transfer: false,
                fingerprint: self.replica.log_fingerprint(),
            };
            self.precedence.lock().insert(link.peer_id(), precedence);
            let reply =
                link.call_and_measure_round_trip(link.client().pre_vote(link.request(request, None))).await;
            if reply.is_ok_and(|reply| reply.granted && !self.replica.has_diverged_from(reply.fingerprint)) {
                return Some(link.peer_id());
            }
            self.precedence.lock().remove(&link.peer_id());
            sleep(random_duration(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)).await;
        }
        None
    }
}
