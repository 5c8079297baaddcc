//! Makes random membership changes, both during and between faults.
//!
//! Only one change is in progress at a time, and a change with an unknown outcome is retried until its
//! outcome is known. The acknowledged membership always has at least three voters, and at most one member's
//! disk is wiped at a time.

use std::{
    io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{FINAL_READ_TIMEOUTS, PROBE_TIMEOUTS, Testbed};
use crate::{
    checker::{FINAL_CLIENT, MEMBERSHIP_CLIENT},
    client::{Client, Timeouts},
    history::{Change, Observation, Outcome},
    links::Links,
    nemesis,
    processes::JoinMode,
};

/// Timeouts of a membership change. Some faults end within this time, and some outlast it.
const CHANGE_TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_secs(4)), client: Duration::from_secs(6) };

/// How long each attempt waits for a new node to replace a dead member.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(2);

/// The pause between two changes.
const PAUSE_BETWEEN_CHANGES_MS: std::ops::RangeInclusive<u64> = 50..=500;

/// How long to wait for a new process to respond to `/livez`.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait after the last fault for pending changes to finish and for all members to agree.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum number of voters that removals must leave.
const VOTERS_MIN: usize = 3;

/// Makes membership changes and tracks the acknowledged membership.
pub(super) struct MembershipDriver {
    client: Client,
    /// The membership state of each node, by node index.
    states: Vec<MemberState>,
    /// The advertised address of each node at the start of the run.
    first_addresses: Vec<SocketAddr>,
    /// The unfinished change that must be retried, and the index of the affected node.
    pending: Option<(Change, usize)>,
    bag: Vec<ChangeKind>,
    rng: StdRng,
}

/// A node's role according to the acknowledged changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberState {
    NotMember,
    /// A voter with this member id.
    Voter(u64),
    /// A learner with this member id.
    Learner(u64),
    /// A membership change of this node is in progress.
    Changing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeKind {
    AddVoter,
    AddLearner,
    Promote,
    Remove,
    RemoveLeader,
    Replace,
    Transfer,
}

const CHANGE_KINDS: [ChangeKind; 7] = [
    ChangeKind::AddVoter,
    ChangeKind::AddLearner,
    ChangeKind::Promote,
    ChangeKind::Remove,
    ChangeKind::RemoveLeader,
    ChangeKind::Replace,
    ChangeKind::Transfer,
];

/// Returns the leader according to the node that reports the highest term.
pub(super) fn current_leader(testbed: &Testbed) -> Option<usize> {
    let mut client = testbed.client("observer", PROBE_TIMEOUTS);
    let reported = testbed.running_nodes().into_iter().filter_map(|node| match client.status(node) {
        Outcome::Ok { seen: Observation::Leader { leader: Some(leader), term, .. } } => Some((term, leader)),
        _ => None,
    });
    testbed.processes.node_index_by_name(&reported.max()?.1)
}

impl MembershipDriver {
    /// Reads the initial members from the first node. Returns `None` if the read fails.
    pub(super) fn from_initial_members(testbed: &Testbed, seed: u64) -> Option<Self> {
        let mut client = testbed.client(MEMBERSHIP_CLIENT, CHANGE_TIMEOUTS);
        let Outcome::Ok { seen: Observation::Members { members } } = client.members(0) else { return None };
        let mut states = vec![MemberState::NotMember; testbed.processes.len()];
        for (id, member) in members {
            states[testbed.processes.node_index_by_name(&member.name)?] = MemberState::Voter(id);
        }
        let rng = StdRng::seed_from_u64(seed.wrapping_add(2000));
        let first_addresses =
            (0..states.len()).map(|node| testbed.processes.peer_and_advertised_address(node).1).collect();
        Some(Self { client, states, first_addresses, pending: None, bag: Vec::new(), rng })
    }

    /// Returns the indexes of the nodes that are certainly members.
    pub(super) fn member_nodes(&self) -> Vec<usize> {
        let takes_part =
            |node: &usize| !matches!(self.states[*node], MemberState::NotMember | MemberState::Changing);
        (0..self.states.len()).filter(takes_part).collect()
    }

    /// Makes random membership changes until the deadline, without killing the `held` nodes.
    pub(super) fn change(
        &mut self,
        testbed: &mut Testbed,
        links: &Links,
        held: &[usize],
        until: Instant,
    ) -> io::Result<()> {
        while Instant::now() < until {
            let begun = match self.pending.take() {
                Some(pending) => Some((pending, true)),
                None => self.choose(testbed, links, held)?.map(|chosen| (chosen, false)),
            };
            if let Some(((change, node), is_retry)) = begun {
                self.send_change(testbed, change, node, is_retry);
            }
            let pause = Duration::from_millis(self.rng.random_range(PAUSE_BETWEEN_CHANGES_MS));
            thread::sleep(pause.min(until.saturating_duration_since(Instant::now())));
        }
        Ok(())
    }

    /// Retries the pending change until its outcome is known, or until a timeout.
    pub(super) fn complete_pending_change(&mut self, testbed: &Testbed) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while Instant::now() < deadline
            && let Some((change, node)) = self.pending.take()
        {
            self.send_change(testbed, change, node, true);
        }
    }

    /// After the last fault, completes the pending change, kills removed nodes, and reads the final member
    /// list from all members.
    pub(super) fn finish_pending_changes(mut self, testbed: &mut Testbed) -> io::Result<()> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        self.complete_pending_change(testbed);
        let is_gone = |node: &usize| self.states[*node] == MemberState::NotMember;
        let gone: Vec<usize> = testbed.running_nodes().into_iter().filter(is_gone).collect();
        if !gone.is_empty() {
            nemesis::kill(
                &mut testbed.processes,
                &testbed.recorder,
                &gone,
                "the node is no longer a member",
            )?;
        }
        let member_nodes = self.member_nodes();
        let mut client = testbed.client(FINAL_CLIENT, FINAL_READ_TIMEOUTS);
        loop {
            let reported: Vec<Outcome> = member_nodes.iter().map(|node| client.members(*node)).collect();
            let alike = reported.iter().all(|reported| self.matches_reported_members(testbed, reported));
            if alike || Instant::now() > deadline {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(200));
        }
    }

    /// Returns whether a reported member list matches the acknowledged membership.
    fn matches_reported_members(&self, testbed: &Testbed, reported: &Outcome) -> bool {
        let Outcome::Ok { seen: Observation::Members { members } } = reported else { return false };
        members.len() == self.member_nodes().len()
            && members.iter().all(|(id, member)| {
                let state = testbed.processes.node_index_by_name(&member.name).map(|node| self.states[node]);
                let voter = if member.voter { MemberState::Voter(*id) } else { MemberState::Learner(*id) };
                state == Some(voter)
            })
    }

    fn voter_count(&self) -> usize {
        self.states.iter().filter(|state| matches!(state, MemberState::Voter(_))).count()
    }

    /// Picks a random membership change that is currently possible, and starts a new node if the change needs
    /// one.
    fn choose(
        &mut self,
        testbed: &mut Testbed,
        links: &Links,
        held: &[usize],
    ) -> io::Result<Option<(Change, usize)>> {
        if self.bag.is_empty() {
            self.bag = CHANGE_KINDS.to_vec();
            self.bag.shuffle(&mut self.rng);
        }
        let leader = current_leader(testbed);
        for at in 0..self.bag.len() {
            if let Some(chosen) = self.prepare_change(self.bag[at], testbed, links, held, leader)? {
                self.bag.remove(at);
                return Ok(Some(chosen));
            }
        }
        self.bag.clear();
        Ok(None)
    }

    fn prepare_change(
        &mut self,
        kind: ChangeKind,
        testbed: &mut Testbed,
        links: &Links,
        held: &[usize],
        leader: Option<usize>,
    ) -> io::Result<Option<(Change, usize)>> {
        let spare_voter = self.voter_count() > VOTERS_MIN;
        let suits = |node: &usize| {
            let (is_leader, is_held) = (leader == Some(*node), held.contains(node));
            match (kind, self.states[*node]) {
                (ChangeKind::AddVoter | ChangeKind::AddLearner, MemberState::NotMember) => !is_held,
                (ChangeKind::Promote | ChangeKind::Remove, MemberState::Learner(_)) => true,
                (ChangeKind::Remove, MemberState::Voter(_)) => spare_voter && !is_leader,
                (ChangeKind::RemoveLeader, MemberState::Voter(_)) => spare_voter && is_leader,
                (ChangeKind::Replace, MemberState::Voter(_)) => !is_held,
                (ChangeKind::Transfer, MemberState::Voter(_)) => true,
                _ => false,
            }
        };
        let mut member_nodes: Vec<usize> = (0..self.states.len()).filter(suits).collect();
        member_nodes.shuffle(&mut self.rng);
        let Some(node) = member_nodes.first().copied() else { return Ok(None) };
        let name = testbed.processes.name(node).to_owned();
        let id = match self.states[node] {
            MemberState::Voter(id) | MemberState::Learner(id) => id,
            MemberState::NotMember | MemberState::Changing => 0,
        };
        let change = match kind {
            ChangeKind::AddVoter | ChangeKind::AddLearner => {
                let learner = kind == ChangeKind::AddLearner;
                let joins = if learner { JoinMode::AsLearner } else { JoinMode::AsVoter };
                restart_as_new_node(testbed, links, node, joins, "the node is no longer a member")?;
                Change::Add { name, learner }
            }
            ChangeKind::Promote => Change::Promote { id },
            ChangeKind::Remove | ChangeKind::RemoveLeader => Change::Remove { id },
            ChangeKind::Replace => {
                restart_as_new_node(
                    testbed,
                    links,
                    node,
                    JoinMode::Automatic,
                    "to replace it with a new node with an empty disk",
                )?;
                Change::Replace { name, dead: id }
            }
            ChangeKind::Transfer => Change::Transfer { to: self.rng.random::<bool>().then_some(id) },
        };
        Ok(Some((change, node)))
    }

    /// Sends a change to a random member and reads the resulting member list. `is_retry` means that an earlier
    /// attempt may have succeeded.
    fn send_change(&mut self, testbed: &Testbed, change: Change, node: usize, is_retry: bool) {
        testbed.print_progress(&format!("{change:?}"));
        if is_retry && matches!(change, Change::Replace { .. }) {
            self.confirm_address_changes(testbed);
        }
        let before = self.states[node];
        if !matches!(change, Change::Transfer { .. }) {
            self.states[node] = MemberState::Changing;
        }
        let mut recipient = self.member_nodes();
        if matches!(change, Change::Remove { .. } | Change::Promote { .. }) {
            // A node may also receive the request for its own removal or promotion.
            recipient.push(node);
        }
        let recipient = recipient[self.rng.random_range(0..recipient.len())];
        let client = &mut self.client;
        let outcome = match &change {
            Change::Add { name, learner } => {
                client.add(recipient, name, testbed.processes.peer_and_advertised_address(node).1, *learner)
            }
            Change::Promote { id } => client.promote(recipient, *id),
            Change::Remove { id } => client.remove(recipient, *id),
            Change::Replace { name, dead } => {
                client.await_replacement(recipient, name, *dead, REPLACEMENT_WAIT)
            }
            Change::Transfer { to } => client.transfer_leadership(recipient, *to),
        };
        let member_list = match &outcome {
            Outcome::Ok { .. } => self.client.members(recipient),
            _ => outcome.clone(),
        };
        self.record_outcome(change, node, before, is_retry, &outcome, &member_list);
    }

    /// Confirms the new addresses of moved voters. While another voter is dead, a move needs the operator's
    /// confirmation (docs/design/consensus.md).
    fn confirm_address_changes(&self, testbed: &Testbed) {
        for (node, first) in self.first_addresses.iter().enumerate() {
            if matches!(self.states[node], MemberState::Voter(_))
                && testbed.processes.peer_and_advertised_address(node).1 != *first
            {
                // Ignore a failed confirmation, because it is retried until the dead voter has been replaced.
                let _ = testbed.processes.confirm_address_change(node);
            }
        }
    }

    fn record_outcome(
        &mut self,
        change: Change,
        node: usize,
        before: MemberState,
        is_retry: bool,
        outcome: &Outcome,
        member_list: &Outcome,
    ) {
        let votes = |id: u64| match member_list {
            Outcome::Ok { seen: Observation::Members { members } } => {
                members.get(&id).is_some_and(|it| it.voter)
            }
            _ => false,
        };
        let id = match outcome {
            Outcome::Ok { seen: Observation::Node { id } } => Some(*id),
            _ => None,
        };
        let gone = matches!(outcome, Outcome::Fail { status: Some(404), .. }) && is_retry;
        let refused = matches!(outcome, Outcome::Fail { .. }) && !is_retry;
        self.states[node] = match (&change, id) {
            (Change::Transfer { .. }, _) => return,
            (Change::Add { learner: true, .. }, Some(id)) => MemberState::Learner(id),
            (
                Change::Add { learner: false, .. } | Change::Promote { .. } | Change::Replace { .. },
                Some(id),
            ) if votes(id) => MemberState::Voter(id),
            // The node was added but is still catching up, so its promotion remains pending.
            (Change::Add { .. } | Change::Promote { .. } | Change::Replace { .. }, Some(id)) => {
                self.pending = Some((Change::Promote { id }, node));
                MemberState::Changing
            }
            (Change::Remove { .. }, Some(_)) => MemberState::NotMember,
            (Change::Remove { .. }, None) if gone => MemberState::NotMember,
            (Change::Remove { .. } | Change::Promote { .. }, None) if refused => before,
            (_, None) => {
                self.pending = Some((change, node));
                MemberState::Changing
            }
        };
    }
}

/// Kills the node if it is running, restarts it with an empty disk, and waits until it responds.
fn restart_as_new_node(
    testbed: &mut Testbed,
    links: &Links,
    node: usize,
    joins: JoinMode,
    why: &str,
) -> io::Result<()> {
    if testbed.running_nodes().contains(&node) {
        nemesis::kill(&mut testbed.processes, &testbed.recorder, &[node], why)?;
    }
    testbed.processes.reset_node(node, joins)?;
    for pid in nemesis::start(&mut testbed.processes, &testbed.recorder, &[node])? {
        links.set_node_pid(node, pid);
    }
    let mut probe = testbed.client("probe", PROBE_TIMEOUTS);
    let deadline = Instant::now() + LIVENESS_TIMEOUT;
    while !probe.get_returns_200(node, "/livez") && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
