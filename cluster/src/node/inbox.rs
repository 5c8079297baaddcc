//! Buffers for the heartbeats of service instances that are not in the Raft log yet.
//!
//! The leader collects heartbeats in the [`HeartbeatInbox`], and commits them once a second in a `Tick`
//! command. Every node retains the heartbeats that it has sent in [`UncommittedHeartbeats`], in case the
//! leader fails before committing them.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{
    platform,
    raft::RaftStateWatcher,
    state::{Heartbeat, command_size::heartbeat_size},
};

/// Maximum number of instance heartbeats that the leader buffers before committing them. Further heartbeats
/// are refused and must be retried.
const PENDING_HEARTBEATS_MAX: usize = 500_000;

/// Minimum interval between the quorum checks that the leader makes before it acknowledges instance
/// heartbeats. All heartbeats that arrive in between share one check.
const LEADERSHIP_CHECK_PERIOD: Duration = Duration::from_millis(20);

/// Maximum number of heartbeats that are retained for resending. At the limit, the oldest are dropped.
const RETAINED_HEARTBEATS_MAX: usize = 500_000;

/// Maximum number of heartbeats that are resent to a new leader in one call.
const RESEND_BATCH_MAX: usize = 10_000;

/// The leader's buffer of instance heartbeats, which it commits to the log about once a second.
pub(crate) struct HeartbeatInbox {
    /// The random id of this heartbeat buffer. A changed id shows peers that the leader has restarted and
    /// lost the buffered heartbeats, even within one term.
    pub(crate) id: u64,
    roles: RaftStateWatcher,
    waiting: Mutex<PendingHeartbeats>,
    /// The sequence number of the last heartbeat batch (`Tick`) that this node has committed and applied as
    /// the leader.
    pub(crate) ticked: watch::Sender<u64>,
    /// The scheduled start of the latest quorum check, which must succeed before instance heartbeats are
    /// acknowledged. It may be in the future.
    round: Mutex<Instant>,
    /// The id of the voter that last stored a copy of this node's heartbeats.
    pub(crate) last_copy_holder: AtomicU64,
}

#[derive(Default)]
struct PendingHeartbeats {
    heartbeats: BTreeMap<Arc<str>, LastHeartbeat>,
    /// The number of heartbeat batches (`Tick`) that this node has started to commit.
    begun: u64,
}

/// The latest heartbeat of one registration (`epoch`) of an instance.
struct LastHeartbeat {
    epoch: u64,
    received_at: Instant,
}

/// The instance heartbeats that are committed together in one command.
#[derive(Default)]
pub(crate) struct HeartbeatBatch(BTreeMap<Arc<str>, LastHeartbeat>);

/// Heartbeats that were sent to a leader and are not known to be committed yet.
#[derive(Debug, Default)]
pub(crate) struct UncommittedHeartbeats {
    retained: Mutex<RetainedHeartbeats>,
    /// Wakes the resend task when heartbeats were accepted by a different leader process than the last known
    /// one.
    pub(crate) other_inbox: Notify,
}

#[derive(Debug, Default)]
struct RetainedHeartbeats {
    heartbeats: VecDeque<UncommittedHeartbeat>,
    /// The last known id of the leader's heartbeat buffer.
    inbox: u64,
}

#[derive(Debug)]
pub(crate) struct UncommittedHeartbeat {
    inbox: u64,
    ticks: u64,
    id: Arc<str>,
    epoch: u64,
    received_at: Instant,
}

fn heartbeat_with_age(id: &Arc<str>, epoch: u64, received_at: Instant, now: Instant) -> Heartbeat {
    // Round down, because an overstated age would expire the instance early.
    let age_ms = u64::try_from(now.saturating_duration_since(received_at).as_millis()).unwrap_or(u64::MAX);
    Heartbeat { id: id.clone(), epoch, age_ms }
}

/// Returns the time at which a heartbeat was received, computed from its age at `now`.
fn received_at(heartbeat: &Heartbeat, now: Instant) -> Instant {
    // Fall back to `now` if the age reaches back beyond the range of the monotonic clock.
    now.checked_sub(Duration::from_millis(heartbeat.age_ms)).unwrap_or(now)
}

impl UncommittedHeartbeat {
    /// Returns the heartbeat for resending, with its age at `now`.
    pub(crate) fn to_heartbeat(&self, now: Instant) -> Heartbeat {
        heartbeat_with_age(&self.id, self.epoch, self.received_at, now)
    }
}

impl HeartbeatInbox {
    pub(crate) fn new(roles: RaftStateWatcher) -> Self {
        Self {
            id: platform::random(),
            roles,
            waiting: Mutex::default(),
            ticked: watch::Sender::new(0),
            round: Mutex::new(Instant::now()),
            last_copy_holder: AtomicU64::new(0),
        }
    }

    /// Buffers heartbeats, keeping only the newest of each instance. Returns the sequence number of the last
    /// batch that the leader has started to commit.
    pub(crate) fn buffer_heartbeats(&self, heartbeats: &[Heartbeat], now: Instant) -> Result<u64, String> {
        if self.roles.term_if_leader_with_quorum().is_none() {
            return Err("this node is not the leader".to_owned());
        }
        let mut waiting = self.waiting.lock();
        if waiting.heartbeats.len() + heartbeats.len() > PENDING_HEARTBEATS_MAX {
            return Err("too many heartbeats are waiting".to_owned());
        }
        for heartbeat in heartbeats {
            let newest = LastHeartbeat { epoch: heartbeat.epoch, received_at: received_at(heartbeat, now) };
            insert_if_newer(&mut waiting.heartbeats, heartbeat.id.clone(), newest);
        }
        Ok(waiting.begun)
    }

    /// Records that the leader starts to commit a batch of heartbeats, and returns the batch's sequence
    /// number. Later heartbeats may have to wait for the next batch.
    pub(crate) fn begin_heartbeat_commit(&self) -> u64 {
        let mut waiting = self.waiting.lock();
        waiting.begun += 1;
        waiting.begun
    }

    /// Removes as many heartbeats as fit into `bytes_max`, but at least one. Also returns whether the inbox
    /// is now empty.
    pub(crate) fn take_heartbeat_batch(&self, bytes_max: usize) -> (HeartbeatBatch, bool) {
        let mut waiting = self.waiting.lock();
        let rest = split_off_excess_heartbeats(&mut waiting.heartbeats, bytes_max);
        let is_all = rest.is_empty();
        (HeartbeatBatch(mem::replace(&mut waiting.heartbeats, rest)), is_all)
    }

    /// Returns the heartbeats of a failed proposal to the inbox, unless newer ones have arrived.
    pub(crate) fn put_back(&self, batch: HeartbeatBatch) {
        let mut waiting = self.waiting.lock();
        for (id, heartbeat) in batch.0 {
            insert_if_newer(&mut waiting.heartbeats, id, heartbeat);
        }
    }

    /// Records that the heartbeat batch `number` is fully applied. Every earlier batch is then applied too,
    /// or never will be.
    pub(crate) fn finish_heartbeat_commit(&self, number: u64) {
        self.ticked.send_replace(number);
    }

    /// Waits until the heartbeat batch with sequence number `number`, or a later batch, is applied.
    pub(crate) async fn wait_for_heartbeat_commit(&self, number: u64) {
        let _ = self.ticked.subscribe().wait_for(|ticked| *ticked >= number).await;
    }

    /// Returns when the leader should next verify its quorum before acknowledging heartbeats. The checks are
    /// at least [`LEADERSHIP_CHECK_PERIOD`] apart, so that concurrent callers share one.
    pub(crate) fn schedule_leadership_check(&self) -> Instant {
        let mut round = self.round.lock();
        let now = Instant::now();
        if *round <= now {
            *round = now.max(*round + LEADERSHIP_CHECK_PERIOD);
        }
        *round
    }
}

/// Splits off and returns the heartbeats that do not fit into `bytes_max`. At least one heartbeat remains.
fn split_off_excess_heartbeats(
    heartbeats: &mut BTreeMap<Arc<str>, LastHeartbeat>,
    bytes_max: usize,
) -> BTreeMap<Arc<str>, LastHeartbeat> {
    let mut bytes = 0;
    let first_too_many = heartbeats.keys().enumerate().find(|(at, id)| {
        bytes += heartbeat_size(id);
        *at > 0 && bytes > bytes_max
    });
    match first_too_many.map(|(_, id)| id.clone()) {
        Some(id) => heartbeats.split_off(&id),
        None => BTreeMap::new(),
    }
}

fn insert_if_newer(
    heartbeats: &mut BTreeMap<Arc<str>, LastHeartbeat>,
    id: Arc<str>,
    heartbeat: LastHeartbeat,
) {
    let newest = heartbeats
        .get(&id)
        .is_none_or(|kept| (kept.epoch, kept.received_at) < (heartbeat.epoch, heartbeat.received_at));
    if newest {
        heartbeats.insert(id, heartbeat);
    }
}

impl HeartbeatBatch {
    /// Returns the heartbeats with their current ages.
    pub(crate) fn heartbeats(&self) -> Vec<Heartbeat> {
        let now = Instant::now();
        self.0
            .iter()
            .map(|(id, heartbeat)| heartbeat_with_age(id, heartbeat.epoch, heartbeat.received_at, now))
            .collect()
    }
}

impl UncommittedHeartbeats {
    /// Retains heartbeats that the leader has accepted, so that they can be resent if it fails, and drops
    /// those that are now committed.
    ///
    /// `inbox` identifies the leader's buffer. `ticks` and `ticked` count the `Tick` commands that it has
    /// started and applied. Heartbeats that went to a previous leader stay until they are resent.
    pub(crate) fn retain_for_resend(
        &self,
        inbox: u64,
        ticks: u64,
        ticked: u64,
        heartbeats: Vec<Heartbeat>,
        now: Instant,
    ) {
        let mut retained = self.retained.lock();
        if inbox != retained.inbox {
            self.other_inbox.notify_one();
        }
        retained.heartbeats.extend(heartbeats.into_iter().map(|heartbeat| {
            let received_at = received_at(&heartbeat, now);
            UncommittedHeartbeat { inbox, ticks, id: heartbeat.id, epoch: heartbeat.epoch, received_at }
        }));
        while let Some(oldest) = retained.heartbeats.front() {
            let is_in_log = oldest.inbox == inbox && oldest.ticks < ticked;
            if retained.heartbeats.len() <= RETAINED_HEARTBEATS_MAX && !is_in_log {
                break;
            }
            retained.heartbeats.pop_front();
        }
    }

    pub(crate) fn set_leader_inbox_id(&self, inbox: u64) {
        self.retained.lock().inbox = inbox;
    }

    /// Removes and returns the oldest heartbeats that were sent to a previous leader. `inbox` is the id of
    /// the current leader's heartbeat buffer.
    pub(crate) fn take_for_resend(&self, inbox: u64) -> Vec<UncommittedHeartbeat> {
        let mut retained = self.retained.lock();
        let (mut lost, mut kept) = (Vec::new(), VecDeque::with_capacity(retained.heartbeats.len()));
        for heartbeat in retained.heartbeats.drain(..) {
            if heartbeat.inbox != inbox && lost.len() < RESEND_BATCH_MAX {
                lost.push(heartbeat);
            } else {
                kept.push_back(heartbeat);
            }
        }
        retained.heartbeats = kept;
        lost
    }

    pub(crate) fn put_back(&self, lost: Vec<UncommittedHeartbeat>) {
        let mut retained = self.retained.lock();
        for heartbeat in lost.into_iter().rev() {
            retained.heartbeats.push_front(heartbeat);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retain_for_resend(
        unlogged: &UncommittedHeartbeats,
        inbox: u64,
        ticks: u64,
        ids: &[&str],
        now: Instant,
    ) {
        let heartbeat = |id: &&str| Heartbeat { id: (*id).into(), epoch: 1, age_ms: 10 };
        unlogged.retain_for_resend(inbox, ticks, ticks, ids.iter().map(heartbeat).collect(), now);
    }

    fn instance_ids(heartbeats: &[UncommittedHeartbeat]) -> Vec<&str> {
        heartbeats.iter().map(|heartbeat| &*heartbeat.id).collect()
    }

    #[test]
    fn heartbeats_sent_to_a_previous_leader_are_resent_with_their_current_age() {
        let unlogged = UncommittedHeartbeats::default();
        let start = Instant::now();
        retain_for_resend(&unlogged, 7, 0, &["a"], start);
        retain_for_resend(&unlogged, 8, 0, &["b"], start);
        // Commits by the new leader (id 8) must not drop the heartbeats that were sent to the old leader (id
        // 7).
        retain_for_resend(&unlogged, 8, 50, &["c"], start);
        let lost = unlogged.take_for_resend(8);
        assert_eq!(instance_ids(&lost), ["a"]);
        let resent = lost[0].to_heartbeat(start + Duration::from_millis(2500));
        assert_eq!(resent.age_ms, 2510);
        assert!(unlogged.take_for_resend(8).is_empty());
        unlogged.put_back(lost);
        assert_eq!(instance_ids(&unlogged.take_for_resend(8)), ["a"], "the heartbeat was not resent yet");
    }

    #[test]
    fn a_buffered_heartbeat_is_dropped_once_the_next_clock_tick_is_applied() {
        let unlogged = UncommittedHeartbeats::default();
        let now = Instant::now();
        retain_for_resend(&unlogged, 7, 3, &["a"], now);
        retain_for_resend(&unlogged, 7, 3, &["b"], now);
        assert_eq!(unlogged.retained.lock().heartbeats.len(), 2, "the fourth tick carries them");
        retain_for_resend(&unlogged, 7, 4, &["c"], now);
        assert_eq!(instance_ids(&unlogged.take_for_resend(0)), ["c"]);
    }

    #[tokio::test]
    async fn a_late_acknowledgement_from_a_previous_leader_triggers_a_resend() {
        let unlogged = UncommittedHeartbeats::default();
        unlogged.set_leader_inbox_id(8);
        // The old leader's response arrives late, after the other heartbeats were already resent.
        retain_for_resend(&unlogged, 7, 0, &["a"], Instant::now());
        unlogged.other_inbox.notified().await;
    }
}
