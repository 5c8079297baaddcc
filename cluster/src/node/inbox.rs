//! The heartbeats that a node has for the log.
//!
//! Job: a leader keeps those of all nodes for its next tick ([`Inbox`]); every node keeps what it told leaders, in case
//! one dies before that tick ([`UnloggedHeartbeats`]). Neighbours: `heartbeats` fills both and says what they promise,
//! `leader` makes the ticks.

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

use crate::{consensus::batch::heartbeat_weight, platform, raft::Roles, state::Heartbeat};

/// Instances whose heartbeat waits for the next tick; beyond, whoever passes more on is told to come again.
const INBOX_MAX: usize = 500_000;

/// From one round for heartbeats to the next: what comes meanwhile shares the next one, however many nodes it comes from.
const ROUND_PERIOD: Duration = Duration::from_millis(20);

/// Heartbeats that are remembered for the next leader; of more, the oldest are forgotten.
const TOLD_MAX: usize = 500_000;

/// Heartbeats that a new leader is told at once.
const AGAIN_MAX: usize = 10_000;

/// The heartbeats that wait for the leader's next tick.
pub(crate) struct Inbox {
    /// By chance: a leader that starts again, even in the same term, has another one.
    pub(crate) id: u64,
    roles: Roles,
    waiting: Mutex<Waiting>,
    /// The last tick that was begun here and is applied, and with it all before.
    pub(crate) ticked: watch::Sender<u64>,
    /// When the last round for heartbeats began or will begin.
    round: Mutex<Instant>,
    /// The voter that remembered heartbeats last.
    pub(crate) keeper: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    heartbeats: BTreeMap<Arc<str>, LastHeartbeat>,
    /// How many ticks were begun.
    begun: u64,
}

/// When a life was heard from.
struct LastHeartbeat {
    epoch: u64,
    heard: Instant,
}

/// The heartbeats of one tick, or of a part of it.
#[derive(Default)]
pub(crate) struct Part(BTreeMap<Arc<str>, LastHeartbeat>);

/// What leaders were told lately and have not put into the log.
#[derive(Debug, Default)]
pub(crate) struct UnloggedHeartbeats {
    lately: Mutex<Lately>,
    /// Something lies in another inbox than the present leader's.
    pub(crate) other_inbox: Notify,
}

#[derive(Debug, Default)]
struct Lately {
    heartbeats: VecDeque<UnloggedHeartbeat>,
    /// Of the leader that was last asked for it.
    inbox: u64,
}

#[derive(Debug)]
pub(crate) struct UnloggedHeartbeat {
    inbox: u64,
    ticks: u64,
    id: Arc<str>,
    epoch: u64,
    heard: Instant,
}

fn aged(id: &Arc<str>, epoch: u64, heard: Instant, now: Instant) -> Heartbeat {
    // Rounded down: an age that is too large would end the life early.
    let age_ms = u64::try_from(now.saturating_duration_since(heard).as_millis()).unwrap_or(u64::MAX);
    Heartbeat { id: id.clone(), epoch, age_ms }
}

/// When a heartbeat was heard that is so old `now`.
fn heard(heartbeat: &Heartbeat, now: Instant) -> Instant {
    // A clock that began less than that ago: as old as can be told.
    now.checked_sub(Duration::from_millis(heartbeat.age_ms)).unwrap_or(now)
}

// === impl UnloggedHeartbeat ===

impl UnloggedHeartbeat {
    /// As old as it is `now`.
    pub(crate) fn again(&self, now: Instant) -> Heartbeat {
        aged(&self.id, self.epoch, self.heard, now)
    }
}

// === impl Inbox ===

impl Inbox {
    pub(crate) fn new(roles: Roles) -> Self {
        Self {
            id: platform::random(),
            roles,
            waiting: Mutex::default(),
            ticked: watch::Sender::new(0),
            round: Mutex::new(Instant::now()),
            keeper: AtomicU64::new(0),
        }
    }

    /// Takes in heartbeats as old as they say. Of one instance the newest counts. Returns how many ticks were begun.
    pub(crate) fn put(&self, heartbeats: &[Heartbeat], now: Instant) -> Result<u64, String> {
        if self.roles.leading().is_none() {
            return Err("this node is not the leader".to_owned());
        }
        let mut waiting = self.waiting.lock();
        if waiting.heartbeats.len() + heartbeats.len() > INBOX_MAX {
            return Err("too many heartbeats are waiting".to_owned());
        }
        for heartbeat in heartbeats {
            let newest = LastHeartbeat { epoch: heartbeat.epoch, heard: heard(heartbeat, now) };
            keep_newest(&mut waiting.heartbeats, heartbeat.id.clone(), newest);
        }
        Ok(waiting.begun)
    }

    /// Begins a tick: whatever is taken in from now on may come too late for it. Returns its number.
    pub(crate) fn begin_tick(&self) -> u64 {
        let mut waiting = self.waiting.lock();
        waiting.begun += 1;
        waiting.begun
    }

    /// Takes out all, or as many as fit into `bytes_max`, at least one; also whether that is all.
    pub(crate) fn take(&self, bytes_max: usize) -> (Part, bool) {
        let mut waiting = self.waiting.lock();
        let rest = split_off_rest(&mut waiting.heartbeats, bytes_max);
        let is_all = rest.is_empty();
        (Part(mem::replace(&mut waiting.heartbeats, rest)), is_all)
    }

    /// A part was not agreed on: its heartbeats wait for the next tick, unless newer ones came.
    pub(crate) fn put_back(&self, part: Part) {
        let mut waiting = self.waiting.lock();
        for (id, heartbeat) in part.0 {
            keep_newest(&mut waiting.heartbeats, id, heartbeat);
        }
    }

    /// All parts of this tick are applied, so all ticks before are, too, or never will be.
    pub(crate) fn note_ticked(&self, number: u64) {
        self.ticked.send_replace(number);
    }

    /// Returns once this tick, or a later one, is applied.
    pub(crate) async fn ticked(&self, number: u64) {
        // The other end is this inbox's own.
        let _ = self.ticked.subscribe().wait_for(|ticked| *ticked >= number).await;
    }

    /// When the next round for heartbeats begins: at once, unless there was one just now.
    pub(crate) fn next_round(&self) -> Instant {
        let mut round = self.round.lock();
        let now = Instant::now();
        if *round <= now {
            *round = now.max(*round + ROUND_PERIOD);
        }
        *round
    }
}

/// Leaves in `heartbeats` what fits one tick of `bytes_max`, at least one, and returns the others.
fn split_off_rest(
    heartbeats: &mut BTreeMap<Arc<str>, LastHeartbeat>,
    bytes_max: usize,
) -> BTreeMap<Arc<str>, LastHeartbeat> {
    let mut bytes = 0;
    let first_too_many = heartbeats.keys().enumerate().find(|(at, id)| {
        bytes += heartbeat_weight(id);
        *at > 0 && bytes > bytes_max
    });
    match first_too_many.map(|(_, id)| id.clone()) {
        Some(id) => heartbeats.split_off(&id),
        None => BTreeMap::new(),
    }
}

fn keep_newest(heartbeats: &mut BTreeMap<Arc<str>, LastHeartbeat>, id: Arc<str>, heartbeat: LastHeartbeat) {
    let newest =
        heartbeats.get(&id).is_none_or(|kept| (kept.epoch, kept.heard) < (heartbeat.epoch, heartbeat.heard));
    if newest {
        heartbeats.insert(id, heartbeat);
    }
}

// === impl Part ===

impl Part {
    /// The heartbeats, as old as they are now.
    pub(crate) fn heartbeats(&self) -> Vec<Heartbeat> {
        let now = Instant::now();
        self.0.iter().map(|(id, heartbeat)| aged(id, heartbeat.epoch, heartbeat.heard, now)).collect()
    }
}

// === impl UnloggedHeartbeats ===

impl UnloggedHeartbeats {
    /// Remembers what an inbox took when so many ticks had been begun there, and forgets what it took before the
    /// last but one of the `ticked`, which are applied. What lies in a lost inbox stays until it is told again.
    pub(crate) fn note(&self, inbox: u64, ticks: u64, ticked: u64, heartbeats: Vec<Heartbeat>, now: Instant) {
        let mut lately = self.lately.lock();
        if inbox != lately.inbox {
            self.other_inbox.notify_one();
        }
        lately.heartbeats.extend(heartbeats.into_iter().map(|heartbeat| {
            let heard = heard(&heartbeat, now);
            UnloggedHeartbeat { inbox, ticks, id: heartbeat.id, epoch: heartbeat.epoch, heard }
        }));
        while let Some(oldest) = lately.heartbeats.front() {
            let is_in_log = oldest.inbox == inbox && oldest.ticks < ticked;
            if lately.heartbeats.len() <= TOLD_MAX && !is_in_log {
                break;
            }
            lately.heartbeats.pop_front();
        }
    }

    pub(crate) fn note_inbox(&self, inbox: u64) {
        self.lately.lock().inbox = inbox;
    }

    /// Takes out the oldest that other inboxes than `inbox` took.
    pub(crate) fn take_lost(&self, inbox: u64) -> Vec<UnloggedHeartbeat> {
        let mut lately = self.lately.lock();
        let (mut lost, mut kept) = (Vec::new(), VecDeque::with_capacity(lately.heartbeats.len()));
        for heartbeat in lately.heartbeats.drain(..) {
            if heartbeat.inbox != inbox && lost.len() < AGAIN_MAX {
                lost.push(heartbeat);
            } else {
                kept.push_back(heartbeat);
            }
        }
        lately.heartbeats = kept;
        lost
    }

    pub(crate) fn put_back(&self, lost: Vec<UnloggedHeartbeat>) {
        let mut lately = self.lately.lock();
        for heartbeat in lost.into_iter().rev() {
            lately.heartbeats.push_front(heartbeat);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(unlogged: &UnloggedHeartbeats, inbox: u64, ticks: u64, ids: &[&str], now: Instant) {
        let heartbeat = |id: &&str| Heartbeat { id: (*id).into(), epoch: 1, age_ms: 10 };
        unlogged.note(inbox, ticks, ticks, ids.iter().map(heartbeat).collect(), now);
    }

    fn ids(heartbeats: &[UnloggedHeartbeat]) -> Vec<&str> {
        heartbeats.iter().map(|heartbeat| &*heartbeat.id).collect()
    }

    #[test]
    fn what_a_lost_inbox_took_is_told_again_with_its_age() {
        let unlogged = UnloggedHeartbeats::default();
        let start = Instant::now();
        note(&unlogged, 7, 0, &["a"], start);
        note(&unlogged, 8, 0, &["b"], start);
        // However long the election took, and however many ticks there were since.
        note(&unlogged, 8, 50, &["c"], start);
        let lost = unlogged.take_lost(8);
        assert_eq!(ids(&lost), ["a"]);
        let again = lost[0].again(start + Duration::from_millis(2500));
        assert_eq!(again.age_ms, 2510);
        assert!(unlogged.take_lost(8).is_empty());
        unlogged.put_back(lost);
        assert_eq!(ids(&unlogged.take_lost(8)), ["a"], "it was not told yet");
    }

    #[test]
    fn a_heartbeat_is_forgotten_once_the_tick_after_it_is_applied() {
        let unlogged = UnloggedHeartbeats::default();
        let now = Instant::now();
        note(&unlogged, 7, 3, &["a"], now);
        note(&unlogged, 7, 3, &["b"], now);
        assert_eq!(unlogged.lately.lock().heartbeats.len(), 2, "the fourth tick carries them");
        note(&unlogged, 7, 4, &["c"], now);
        assert_eq!(ids(&unlogged.take_lost(0)), ["c"]);
    }

    #[tokio::test]
    async fn what_was_noted_of_another_inbox_than_the_present_one_is_news() {
        let unlogged = UnloggedHeartbeats::default();
        unlogged.note_inbox(8);
        // Its response came late: the next leader was told of all else already.
        note(&unlogged, 7, 0, &["a"], Instant::now());
        unlogged.other_inbox.notified().await;
    }
}
