//! What only the leader does: it ticks the log clock and tidies the membership.
//!
//! Job: about once a second propose a tick with the heartbeats that arrived at any node since and the leases of budgets
//! that nodes requested; see that every founder is admitted, that a change of voters which a dead leader began is
//! finished, and that temporary nodes which are gone are no members any more. Invariants: all of it is proposed, nothing is done; a node that was deposed meanwhile proposes in vain.
//! Neighbours: `inbox` has the heartbeats, `batch` fills in the time, `state::clock` says why a late tick is harmless
//! and an early one cannot be.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::broadcast::{Receiver, error::TryRecvError};

use crate::{
    budgets::asks::Asks,
    consensus::{admission::Admission, batch::Proposer, group::Group},
    node::inbox::Inbox,
    raft::{Replica, Roles},
    state::{Change, ChangeKind, Command, ELAPSED_MS_MAX, NewNode, SPREAD_TICKS, TICK_PERIOD},
    storage::Identity,
};

/// How often a leader that no majority hears looks whether one does again.
const SILENCE_PERIOD: Duration = Duration::from_millis(50);

/// A tick that is not agreed on by then is given up; the next one carries its time and its heartbeats.
const TICK_TIMEOUT: Duration = Duration::from_secs(2);

/// Heartbeats of one tick: well within a command.
const TICK_BYTES_MAX: usize = 768 << 10;

/// Instances that expired at one tick and have a line in the log each; of more it has the number.
const EXPIRED_TOLD_MAX: usize = 20;

/// The changes since the first tick of a term.
type TermChanges = Option<(u64, Receiver<Arc<[Change]>>)>;

/// The leader's duties; idle on every other node.
pub(crate) struct Duties {
    group: Group,
    replica: Arc<Replica>,
    proposer: Proposer,
    inbox: Arc<Inbox>,
    asks: Arc<Asks>,
    admission: Arc<Admission>,
    /// The services that were reported to expire over several ticks.
    spread: Mutex<BTreeSet<Arc<str>>>,
    /// How long a temporary node may be silent.
    silence_max: Duration,
}

// === impl Duties ===

impl Duties {
    pub(crate) fn new(
        group: Group,
        replica: Arc<Replica>,
        proposer: Proposer,
        inbox: Arc<Inbox>,
        asks: Arc<Asks>,
        admission: Arc<Admission>,
        silence_max: Duration,
    ) -> Self {
        Self { group, replica, proposer, inbox, asks, admission, spread: Mutex::default(), silence_max }
    }

    fn timeout(&self) -> Duration {
        self.group.latency().extend(TICK_TIMEOUT)
    }

    /// Ends with the core.
    pub(crate) async fn run(self) {
        let mut roles = self.group.core.roles();
        let mut changes = None;
        loop {
            if let Some(term) = roles.leading() {
                tracing::info!(term, "this node is the leader");
                // What is left in the inbox then stays: it may lead again, and an old heartbeat does no harm.
                self.lead(term, &mut roles, &mut changes).await;
            }
            if !roles.is_leader() {
                // They are kept for as long as somebody may ask for them.
                changes = None;
            }
            if roles.leading().is_none() {
                tokio::select! {
                    changed = roles.changed() => if !changed { return },
                    // A majority that hears this node again is no change of roles.
                    () = tokio::time::sleep(SILENCE_PERIOD), if roles.is_leader() => {}
                }
            }
        }
    }

    /// Returns when another term began.
    async fn lead(&self, term: u64, roles: &mut Roles, changes: &mut TermChanges) {
        let mut is_first = true;
        let mut ticks = tokio::time::interval(TICK_PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while roles.leading() == Some(term) {
            tokio::select! {
                _ = ticks.tick() => {
                    if self.tick().await {
                        if std::mem::take(&mut is_first) {
                            // The next tick moves the clock, so the other nodes get time to resend the old leader's heartbeats.
                            ticks.reset_after(TICK_PERIOD + 4 * self.group.latency().round_trip());
                        }
                        self.report_expired(term, changes);
                        self.retire_silent(roles).await;
                    }
                    self.admit_founders(roles).await;
                    self.finish_change(roles).await;
                    self.finish_removals(roles).await;
                }
                () = self.asks.news() => self.lease().await,
                true = roles.changed() => {}
            }
        }
    }

    /// Leases that somebody lacks now, between two ticks.
    async fn lease(&self) {
        let grants = self.asks.grants(&self.replica, false);
        if !grants.is_empty() {
            // In vain, or unknown: whoever asked asks again.
            let _ = self.proposer.propose_as_leader(vec![Command::Lease(grants)], self.timeout()).await;
        }
    }

    /// All heartbeats, in as many ticks as they need. Only the last one carries time: an earlier one would let those
    /// expire whose heartbeats are in a later one. Heartbeats that come meanwhile are in the last one, too. Whether
    /// they were agreed on.
    async fn tick(&self) -> bool {
        let number = self.inbox.begin_tick();
        loop {
            let (part, is_last) = self.inbox.take(TICK_BYTES_MAX);
            let elapsed_ms = if is_last { ELAPSED_MS_MAX } else { 0 };
            let mut commands = vec![Command::Tick { elapsed_ms, heartbeats: part.heartbeats() }];
            let grants = if is_last { self.asks.grants(&self.replica, true) } else { Vec::new() };
            if !grants.is_empty() {
                commands.push(Command::Lease(grants));
            }
            if let Err(error) = self.proposer.propose_as_leader(commands, self.timeout()).await {
                // Whoever leads next is told of its heartbeats by those who remember them.
                if self.group.core.roles().leading().is_some() {
                    tracing::warn!(%error, "heartbeats could not be committed: retrying");
                }
                self.inbox.put_back(part);
                return false;
            }
            if is_last {
                self.inbox.note_ticked(number);
                self.report_spread();
                return true;
            }
        }
    }

    /// Says who expired since the last tick. The first one of a term carries no time: what was applied until then is
    /// the past, which a leader before this one has told.
    fn report_expired(&self, term: u64, changes: &mut TermChanges) {
        let Some((_, changes)) = changes.as_mut().filter(|(of, _)| *of == term) else {
            *changes = Some((term, self.replica.changes()));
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
                if count <= EXPIRED_TOLD_MAX {
                    let (id, service, address) = (&*instance.id, &*instance.name, &*instance.address);
                    tracing::info!(id, service, address, "an instance expired: no heartbeat came in time");
                }
            }
        }
        if count > EXPIRED_TOLD_MAX {
            tracing::info!(more = count - EXPIRED_TOLD_MAX, "further instances expired");
        }
    }

    /// Says when most of a service begins and ends to expire.
    fn report_spread(&self) {
        let now: BTreeSet<Arc<str>> = self.replica.read(|state| state.registry().spread().cloned().collect());
        let mut told = self.spread.lock();
        for service in now.difference(&told) {
            tracing::warn!(%service, "more than half of a service's instances missed their heartbeats: they expire over {SPREAD_TICKS} s, except those that send one meanwhile");
        }
        for service in told.difference(&now) {
            tracing::info!(%service, "no more instances of the service are due to expire");
        }
        *told = now;
    }

    /// The first members were not admitted by anybody: their ids are noted as used now.
    async fn admit_founders(&self, roles: &Roles) {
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
        // Tried again at the next tick.
        let _ = self.proposer.propose_as_leader(commands, self.timeout()).await;
    }

    /// Removes temporary nodes that have taken nothing of the log for too long.
    async fn retire_silent(&self, roles: &Roles) {
        let membership = roles.membership();
        for (id, node) in &membership.nodes {
            let is_temporary = Identity::is_temporary(node.incarnation) && !membership.is_voter(*id);
            if is_temporary && self.group.core.liveness().silence_of(*id) >= self.silence_max {
                tracing::info!(node = id, silent_for = ?self.silence_max, "a temporary node is gone: it is removed");
                // Tried again at the next tick.
                let retire = vec![Command::RetireNode { node: *id }];
                let _ = self.proposer.propose_as_leader(retire, self.timeout()).await;
            }
        }
    }

    /// A removal is decided before it is carried out: a leader may have died in between.
    async fn finish_removals(&self, roles: &Roles) {
        let membership = roles.membership();
        let retired: BTreeSet<_> = self.replica.read(|state| state.members().retired().collect());
        let left: BTreeSet<_> = membership.nodes.keys().copied().filter(|id| retired.contains(id)).collect();
        // Itself it cannot take out: an operator's removal hands over first.
        if !left.is_empty()
            && !left.contains(&self.group.core.id())
            && let Some(_one_at_a_time) = self.admission.claim()
        {
            let _ = tokio::time::timeout(self.timeout(), self.admission.take_out(left, &membership)).await;
        }
    }

    /// A leader that died between the two steps of a change of voters left two sets of them.
    async fn finish_change(&self, roles: &Roles) {
        let membership = roles.membership();
        // A change that still holds the claim completes itself, and may want to keep the former voters as learners.
        if let [_, wanted] = membership.voters.as_slice()
            && let Some(_one_at_a_time) = self.admission.claim()
        {
            // Without a majority the change would never end, and would block the ticks.
            let _ = tokio::time::timeout(self.timeout(), self.group.core.change_voters(wanted.clone())).await;
        }
    }
}
