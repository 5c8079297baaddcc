//! Distributes the cluster's changes to the watchers on this node.
//!
//! Each node has one hub, which receives every change once and appends it to a ring buffer of recent events.
//! A watcher is only a cursor into the ring, so a slow watcher delays no other watcher. If its next event has
//! been evicted, its stream ends. Watchers are grouped by the service that they watch, so that a change wakes
//! only the affected watchers.
//!
//! - A watcher receives every matching event after its start index exactly once, in index order. After a
//!   reset, which happens if a Raft snapshot is installed or the hub falls behind, the watcher must read the
//!   whole state again.
//! - An event is added to the ring before watchers are woken, and a watcher clears its wakeup before it reads
//!   the ring, so no wakeup is lost.
//! - Watchers are woken in batches, and other tasks of the control plane run between the batches. Each pass
//!   over the watchers is followed by an equally long pause, during which new events accumulate.
//! - The number of watchers is bounded, and a watcher holds no lock while it waits for events.

mod event;
mod ring;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
pub use event::{Event, EventKind, Form};
use gogate_cluster::{
    Changes,
    state::{Change, ChangeKind},
};
use gogate_http::worker::descriptors::Descriptors;
use parking_lot::{Mutex, RwLock};
use ring::{Cursor, ReadOutcome, Ring};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, watch},
    task,
    time::{Instant, MissedTickBehavior},
};

/// Maximum number of watchers on one node, including blocking queries.
pub const WATCHERS_MAX: usize = 10_000;

/// Number of watchers that are woken before yielding to other tasks. Each woken watcher writes to its socket,
/// so waking all of them at once would stall the control plane.
const WAKE_BATCH_SIZE: usize = 128;

/// Minimum pause between two rounds of waking watchers, so that a burst of changes is delivered in batches.
/// The first change after an idle period is delivered immediately.
const WAKE_PAUSE_MIN: Duration = Duration::from_millis(5);

/// Maximum pause between two rounds of waking watchers. Below this limit, the pause grows with the duration
/// of the previous round.
const WAKE_PAUSE_MAX: Duration = Duration::from_millis(250);

/// Interval between heartbeats to idle watchers.
pub const HEARTBEAT: Duration = Duration::from_secs(15);

/// How long watches continue without a leader. During this time they may lag behind changes on other nodes.
pub const LEADERLESS_MAX: Duration = Duration::from_secs(5);

/// Interval between checks whether there is a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Memory limit in KiB for all snapshots that are being sent. At the limit, a new snapshot waits.
const SNAPSHOT_MEMORY_KIB_MAX: u32 = 256 << 10;

/// The hub that buffers change events and wakes this node's watchers.
pub struct Watches {
    ring: RwLock<Ring>,
    topics: Mutex<WatchersByService>,
    /// Notified when there are watchers to wake.
    dirty: Notify,
    closed: AtomicBool,
    /// There has been no leader for [`LEADERLESS_MAX`].
    leaderless: AtomicBool,
    without_leader_ms: AtomicU64,
    watchers: AtomicUsize,
    cut: AtomicU64,
    snapshot_kib: Arc<Semaphore>,
}

/// The watchers, grouped by the service that they watch.
#[derive(Default)]
struct WatchersByService {
    everything: Topic,
    /// The watchers of each service that has any, by service name.
    services: HashMap<Arc<str>, Topic>,
    /// The services whose watchers must be woken.
    dirty: BTreeSet<Arc<str>>,
    everything_dirty: bool,
}

#[derive(Default)]
struct Topic {
    watchers: usize,
    groups: Vec<WakeGroup>,
    snapshots: SnapshotCacheByFormat,
}

/// A channel that wakes up to [`WAKE_BATCH_SIZE`] watchers.
type WakeGroup = Arc<watch::Sender<()>>;

/// The cached state snapshots that watchers of the same service share, one for each wire format. The lock is
/// held while a snapshot is encoded, so that concurrent watchers wait and reuse the result if it is recent
/// enough.
type SnapshotCacheByFormat = Arc<[tokio::sync::Mutex<std::sync::Weak<Snapshot>>; Form::COUNT]>;

/// The encoded state of one service, or of all services, at one index.
#[derive(Debug)]
pub struct Snapshot {
    /// The index at which the state was read.
    pub index: u64,
    /// The snapshot in its wire format.
    pub bytes: Bytes,
    /// The event buffer's generation before the state was read. A different generation later means that the
    /// buffer was cleared and this snapshot is outdated.
    generation: u64,
    _memory_permit: OwnedSemaphorePermit,
}

/// A subscription to the changes of one service, or to all changes.
pub struct Watcher {
    watches: Arc<Watches>,
    service: Option<Arc<str>>,
    woken: watch::Receiver<()>,
    cursor: Option<Cursor>,
    snapshots: SnapshotCacheByFormat,
    heartbeat: Instant,
    is_stale: bool,
    ignores_case: bool,
}

/// The next item that a watcher receives.
#[derive(Debug)]
pub enum Notification {
    /// One or more new events.
    Events(Vec<Arc<Event>>),
    /// The watcher has received all matching events up to this index.
    Heartbeat(u64),
    /// The whole state may have changed, so the watcher must continue from a snapshot.
    Reset,
    /// The watch ends, because its next event has been evicted from the buffer.
    TooSlow,
    /// The watch ends, because this node has had no leader for [`LEADERLESS_MAX`]. A
    /// [`stale`](Watcher::stale) watcher never receives this notification.
    Leaderless,
    /// The watch ends, because this node is stopping or was removed from the cluster.
    Stopping,
}

/// The reason why a new watcher is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The node has reached its limit on watchers.
    #[error("this node already has {0} watchers: use another node")]
    Full(usize),
    /// The node is stopping or was removed from the cluster.
    #[error("this node no longer receives changes: use another node")]
    Stopping,
}

impl Watches {
    /// Creates an empty event buffer, without watchers, for the state changes after `index`.
    #[must_use]
    pub fn new(index: u64) -> Self {
        Self {
            ring: RwLock::new(Ring::new(index)),
            topics: Mutex::default(),
            dirty: Notify::new(),
            closed: AtomicBool::new(false),
            leaderless: AtomicBool::new(false),
            without_leader_ms: AtomicU64::new(0),
            watchers: AtomicUsize::new(0),
            cut: AtomicU64::new(0),
            snapshot_kib: Arc::new(Semaphore::new(SNAPSHOT_MEMORY_KIB_MAX as usize)),
        }
    }

    /// Distributes `changes` to the watchers until the stream ends. The stream must include every change
    /// after the index that was passed to [`Watches::new`].
    pub async fn run(&self, mut changes: Changes) {
        let feed = async {
            while let Some(changes) = changes.next().await {
                self.publish(&changes);
            }
        };
        tokio::select! {
            () = feed => {}
            () = self.wake_watchers_loop() => {}
        }
        self.close();
    }

    /// Polls `has_leader`, and ends watches once it has returned false for [`LEADERLESS_MAX`]. Never returns.
    pub async fn follow_leader(&self, has_leader: impl Fn() -> bool) {
        let mut leader_seen_at = Instant::now();
        loop {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            if has_leader() {
                leader_seen_at = Instant::now();
            }
            let without_leader_ms = u64::try_from(leader_seen_at.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.without_leader_ms.store(without_leader_ms, Ordering::Relaxed);
            let is_leaderless = leader_seen_at.elapsed() >= LEADERLESS_MAX;
            if is_leaderless && !self.leaderless.swap(true, Ordering::SeqCst) {
                self.topics.lock().mark_all_dirty();
                self.dirty.notify_one();
            } else if !is_leaderless {
                self.leaderless.store(false, Ordering::SeqCst);
            }
        }
    }

    /// Whether there has been no leader for [`LEADERLESS_MAX`].
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.leaderless.load(Ordering::SeqCst)
    }

    /// Returns how long this node has had no leader, with a resolution of half a second.
    #[must_use]
    pub fn without_leader_ms(&self) -> u64 {
        self.without_leader_ms.load(Ordering::Relaxed)
    }

    /// Returns up to `count` of the most recent events, newest first.
    #[must_use]
    pub fn latest(&self, count: usize) -> Vec<Arc<Event>> {
        self.read_ring(|ring| ring.latest(count))
    }

    /// Returns the current number of watchers.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.watchers.load(Ordering::Relaxed)
    }

    /// Returns the number of watchers that were disconnected for being too slow.
    #[must_use]
    pub fn cut(&self) -> u64 {
        self.cut.load(Ordering::Relaxed)
    }

    /// Counts a watcher that was disconnected for being too slow.
    pub fn count_cut(&self) {
        self.cut.fetch_add(1, Ordering::Relaxed);
    }

    /// Creates a watcher of `service`, or of all changes. The watcher has no position until
    /// [`Watcher::resume`] or [`Watcher::snapshot`] is called.
    ///
    /// # Errors
    /// Returns an error if the limit on watchers is reached or the hub is closed.
    pub fn join(self: &Arc<Self>, service: Option<&str>) -> Result<Watcher, Refused> {
        let watchers_max = WATCHERS_MAX.min(Descriptors::get().watchers_max());
        if self.watchers.fetch_add(1, Ordering::AcqRel) >= watchers_max {
            self.watchers.fetch_sub(1, Ordering::AcqRel);
            return Err(Refused::Full(watchers_max));
        }
        let service: Option<Arc<str>> = service.map(Into::into);
        let (woken, snapshots) = self.topics.lock().join(service.as_ref());
        let heartbeat = Instant::now();
        let watcher = Watcher {
            watches: self.clone(),
            service,
            woken,
            cursor: None,
            snapshots,
            heartbeat,
            is_stale: false,
            ignores_case: false,
        };
        // Check for shutdown only after registering the watcher, so that a concurrent `close` is either seen
        // here or wakes this watcher.
        if self.is_closed() { Err(Refused::Stopping) } else { Ok(watcher) }
    }

    /// Like [`Self::join`], but the watcher receives the events of all services whose names equal `service`
    /// apart from case. It is not meant for [`Watcher::snapshot`].
    ///
    /// # Errors
    /// Returns an error if the limit on watchers is reached or the hub is closed.
    pub fn join_ignoring_case(self: &Arc<Self>, service: Option<&str>) -> Result<Watcher, Refused> {
        let mut watcher = self.join(service.map(str::to_ascii_lowercase).as_deref())?;
        watcher.ignores_case = true;
        Ok(watcher)
    }

    /// Ends all watches, and refuses new ones.
    pub fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        let mut topics = self.topics.lock();
        topics.mark_all_dirty();
        for group in topics.take_groups_to_wake() {
            group.send_replace(());
        }
    }

    /// Returns whether all watches have been ended, because this node is stopping or was removed from the
    /// cluster.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    fn read_ring<R>(&self, read: impl FnOnce(&Ring) -> R) -> R {
        read(&self.ring.read())
    }

    /// Appends the changes of one log entry to the ring, and schedules a wakeup of the affected watchers.
    fn publish(&self, changes: &[Change]) {
        let mut touched = Vec::new();
        {
            let mut ring = self.ring.write();
            for change in changes {
                ring.push(change, |event| touched.extend(event.instance().map(|found| found.name.clone())));
            }
        }
        let mut topics = self.topics.lock();
        if changes.iter().any(|change| change.kind == ChangeKind::Reset) {
            topics.mark_all_dirty();
        } else {
            topics.mark_dirty(&touched);
        }
        drop(topics);
        self.dirty.notify_one();
    }

    /// Wakes watchers in batches after changes, and periodically for heartbeats. Never returns.
    async fn wake_watchers_loop(&self) {
        let mut heartbeat = tokio::time::interval(HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.dirty.notified() => {}
                _ = heartbeat.tick() => self.topics.lock().mark_all_dirty(),
            }
            let began = Instant::now();
            let groups = self.topics.lock().take_groups_to_wake();
            let mut batch_size = 0;
            for group in groups {
                batch_size += group.receiver_count();
                group.send_replace(());
                if batch_size >= WAKE_BATCH_SIZE {
                    batch_size = 0;
                    task::yield_now().await;
                }
            }
            tokio::time::sleep(began.elapsed().clamp(WAKE_PAUSE_MIN, WAKE_PAUSE_MAX)).await;
        }
    }
}

impl WatchersByService {
    fn join(&mut self, service: Option<&Arc<str>>) -> (watch::Receiver<()>, SnapshotCacheByFormat) {
        let topic = match service {
            None => &mut self.everything,
            Some(service) => self.services.entry(service.clone()).or_default(),
        };
        topic.watchers += 1;
        topic.groups.retain(|group| group.receiver_count() > 0);
        let free = topic.groups.iter().find(|group| group.receiver_count() < WAKE_BATCH_SIZE);
        let woken = if let Some(group) = free {
            group.subscribe()
        } else {
            let (group, woken) = watch::channel(());
            topic.groups.push(Arc::new(group));
            woken
        };
        (woken, topic.snapshots.clone())
    }

    fn leave(&mut self, service: Option<&Arc<str>>) {
        let Some(service) = service else {
            self.everything.watchers -= 1;
            return;
        };
        if let Some(topic) = self.services.get_mut(service) {
            topic.watchers -= 1;
            if topic.watchers == 0 {
                self.services.remove(service);
            }
        }
    }

    fn mark_dirty(&mut self, services: &[Arc<str>]) {
        self.everything_dirty = true;
        for service in services {
            if let Some((service, _)) = self.services.get_key_value(service) {
                self.dirty.insert(service.clone());
            }
            // Watchers that ignore case are grouped under the lower-case name.
            if service.bytes().any(|byte| byte.is_ascii_uppercase())
                && let Some((service, _)) = self.services.get_key_value(service.to_ascii_lowercase().as_str())
            {
                self.dirty.insert(service.clone());
            }
        }
    }

    fn mark_all_dirty(&mut self) {
        self.everything_dirty = true;
        self.dirty.extend(self.services.keys().cloned());
    }

    /// Returns the wakeup channels of the watchers that have pending notifications, and marks those
    /// notifications as handled.
    fn take_groups_to_wake(&mut self) -> Vec<WakeGroup> {
        let mut groups = Vec::new();
        if std::mem::take(&mut self.everything_dirty) {
            groups.extend(self.everything.groups.iter().cloned());
        }
        for service in std::mem::take(&mut self.dirty) {
            groups.extend(
                self.services.get(&service).into_iter().flat_map(|topic| topic.groups.iter().cloned()),
            );
        }
        groups
    }
}

impl Watcher {
    /// Returns the node-wide event distributor that this watcher is subscribed to.
    #[must_use]
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Returns the watched service, or `None` if all changes are watched.
    #[must_use]
    pub fn service(&self) -> Option<&str> {
        self.service.as_deref()
    }

    /// Sets whether the watch continues while this node has no leader.
    #[must_use]
    pub fn stale(mut self, is_stale: bool) -> Self {
        self.is_stale = is_stale;
        self
    }

    /// Positions the watcher after `index`. Returns false if the events after `index` are no longer buffered.
    pub fn resume(&mut self, index: u64) -> bool {
        self.cursor = self.watches.read_ring(|ring| ring.cursor_after(index));
        self.cursor.is_some()
    }

    /// Like [`Self::resume`], but the watcher also receives updates of health checks.
    pub fn resume_with_checks(&mut self, index: u64) -> bool {
        self.resume(index);
        self.cursor = self.cursor.map(|mut cursor| {
            cursor.reads_checks = true;
            cursor
        });
        self.cursor.is_some()
    }

    /// Returns a snapshot at the index `now` or later, and positions the watcher after the snapshot.
    ///
    /// `render` reads and encodes the state. Concurrent watchers of the same service and `form` share the
    /// result. Returns `None` if no snapshot is available before `deadline`, usually because of the memory
    /// limit.
    pub async fn snapshot<F>(
        &mut self,
        form: Form,
        deadline: Instant,
        now: u64,
        render: impl Fn() -> F,
    ) -> Option<Arc<Snapshot>>
    where
        F: Future<Output = (u64, Bytes)>,
    {
        tokio::time::timeout_at(deadline, async {
            loop {
                let snapshot = self.shared_snapshot(form, now, &render).await?;
                // Position the watcher at the first event after the snapshot. If that event left the buffer
                // while the snapshot was being encoded, take another snapshot.
                let cursor = self.watches.read_ring(|ring| {
                    let cursor = ring.cursor_after(snapshot.index);
                    cursor.filter(|_| ring.generation() == snapshot.generation)
                });
                if let Some(cursor) = cursor {
                    self.cursor = Some(cursor);
                    return Some(snapshot);
                }
            }
        })
        .await
        .ok()
        .flatten()
    }

    async fn shared_snapshot<F>(&self, form: Form, now: u64, render: impl Fn() -> F) -> Option<Arc<Snapshot>>
    where
        F: Future<Output = (u64, Bytes)>,
    {
        let mut cell = self.snapshots[form.index()].lock().await;
        let current = self.watches.read_ring(Ring::generation);
        if let Some(shared) = cell.upgrade()
            && shared.index >= now
            && shared.generation == current
        {
            return Some(shared);
        }
        let (index, bytes) = render().await;
        let kib = u32::try_from(bytes.len() >> 10)
            .unwrap_or(u32::MAX)
            .saturating_add(1)
            .min(SNAPSHOT_MEMORY_KIB_MAX);
        // Reserve memory for the snapshot. Acquiring cannot fail, because the semaphore is never closed.
        let permit = self.watches.snapshot_kib.clone().acquire_many_owned(kib).await.ok()?;
        let snapshot = Arc::new(Snapshot { index, bytes, generation: current, _memory_permit: permit });
        *cell = Arc::downgrade(&snapshot);
        Some(snapshot)
    }

    /// Waits for the next notification. Cancel-safe: no event is lost if the future is dropped.
    pub async fn next(&mut self) -> Notification {
        loop {
            // Clear the wakeup before reading the ring, so that a later event wakes this watcher again.
            self.woken.borrow_and_update();
            if self.watches.is_closed() {
                return Notification::Stopping;
            }
            if self.watches.is_leaderless() && !self.is_stale {
                return Notification::Leaderless;
            }
            let Some(cursor) = &mut self.cursor else { return Notification::Reset };
            cursor.ignores_case = self.ignores_case;
            let service = self.service.as_deref();
            let last = match self.watches.read_ring(|ring| ring.read(cursor, service)) {
                ReadOutcome::Events(events) => {
                    self.heartbeat = Instant::now();
                    return Notification::Events(events);
                }
                ReadOutcome::Reset => {
                    self.cursor = None;
                    return Notification::Reset;
                }
                ReadOutcome::Lagged => {
                    self.watches.count_cut();
                    return Notification::TooSlow;
                }
                ReadOutcome::Nothing(last) => last.max(cursor.after),
            };
            // Send a heartbeat to an idle watcher. Watchers are woken once per `HEARTBEAT`, so comparing with
            // the full interval would skip a heartbeat whenever the wakeup is slightly early.
            if self.heartbeat.elapsed() >= HEARTBEAT / 2 {
                self.heartbeat = Instant::now();
                return Notification::Heartbeat(last);
            }
            if self.woken.changed().await.is_err() {
                return Notification::Stopping;
            }
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.watches.topics.lock().leave(self.service.as_ref());
        self.watches.watchers.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use gogate_cluster::state::Instance;

    use super::*;

    fn registration_change(index: u64, name: &str) -> Change {
        let instance = Instance {
            id: format!("i{index}").into(),
            name: name.into(),
            address: "h:1".into(),
            ttl_ms: 0,
            weight: 1,
            metadata: std::collections::BTreeMap::new(),
            tags: Vec::new(),
            epoch: index,
            held: None,
        };
        Change { index, kind: ChangeKind::Registered(Arc::new(instance)) }
    }

    fn start_watch_hub() -> Arc<Watches> {
        let watches = Arc::new(Watches::new(0));
        let waking = watches.clone();
        tokio::spawn(async move { waking.wake_watchers_loop().await });
        watches
    }

    fn event_indexes(notification: Notification) -> Vec<u64> {
        match notification {
            Notification::Events(events) => events.iter().map(|event| event.index).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_receives_only_the_events_of_its_service() {
        let watches = start_watch_hub();
        let mut watchers: Vec<_> =
            [None, Some("a"), Some("b")].map(|service| watches.join(service).unwrap()).into();
        watchers.iter_mut().for_each(|watcher| assert!(watcher.resume(0)));
        watches.publish(&[registration_change(1, "a"), registration_change(2, "c")]);
        assert_eq!(event_indexes(watchers[0].next().await), [1, 2]);
        assert_eq!(event_indexes(watchers[1].next().await), [1]);
        assert!(watchers[2].next().now_or_never().is_none());
        watches.publish(&[registration_change(3, "b")]);
        assert_eq!(event_indexes(watchers[2].next().await), [3]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_watcher_receives_a_heartbeat_with_the_latest_index() {
        let watches = start_watch_hub();
        let mut watcher = watches.join(Some("a")).unwrap();
        assert!(watcher.resume(0));
        watches.publish(&[registration_change(7, "b")]);
        let began = Instant::now();
        assert!(matches!(watcher.next().await, Notification::Heartbeat(7)));
        assert!(began.elapsed() <= HEARTBEAT * 2);
        assert!(watcher.resume(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_continues_from_a_snapshot_after_a_reset() {
        let watches = start_watch_hub();
        let mut watcher = watches.join(Some("a")).unwrap();
        assert!(watcher.resume(0));
        watches.publish(&[Change { index: 5, kind: ChangeKind::Reset }]);
        assert!(matches!(watcher.next().await, Notification::Reset));
        let render = || async { (5, Bytes::from_static(b"state")) };
        let snapshot = watcher.snapshot(Form::Json, Instant::now() + HEARTBEAT, 5, render).await.unwrap();
        assert_eq!(snapshot.index, 5);
        watches.publish(&[registration_change(6, "a")]);
        assert_eq!(event_indexes(watcher.next().await), [6]);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_watchers_share_a_snapshot() {
        let watches = start_watch_hub();
        let mut watchers: Vec<_> = (0..100).map(|_| watches.join(None).unwrap()).collect();
        let made = AtomicUsize::new(0);
        let render = || async {
            made.fetch_add(1, Ordering::SeqCst);
            task::yield_now().await;
            (3, Bytes::from_static(b"state"))
        };
        let deadline = Instant::now() + HEARTBEAT;
        let asked = watchers.iter_mut().map(|watcher| watcher.snapshot(Form::Json, deadline, 3, render));
        let snapshots = futures_util::future::join_all(asked).await;
        assert!(snapshots.iter().all(Option::is_some));
        assert_eq!(made.load(Ordering::SeqCst), 1);
        // A watcher that needs a newer index must not receive the cached snapshot.
        assert!(watchers[0].snapshot(Form::Json, deadline, 4, render).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_leader_watches_end_after_a_while_unless_they_are_stale() {
        let (watches, has_leader) = (start_watch_hub(), Arc::new(AtomicBool::new(false)));
        let (following, leads) = (watches.clone(), has_leader.clone());
        tokio::spawn(async move { following.follow_leader(|| leads.load(Ordering::SeqCst)).await });
        let began = Instant::now();
        let mut stale = watches.join(None).unwrap().stale(true);
        for cut in 1..=2 {
            let mut watcher = watches.join(None).unwrap();
            assert!(watcher.resume(0) && stale.resume(0));
            watches.publish(&[registration_change(cut, "a")]);
            assert!(
                matches!(watcher.next().await, Notification::Events(_)),
                "{cut}: the watch must continue until the timeout"
            );
            assert!(matches!(watcher.next().await, Notification::Leaderless));
            assert!(began.elapsed() >= LEADERLESS_MAX && watches.is_leaderless());
            assert!(matches!(stale.next().await, Notification::Events(_)));
            has_leader.store(true, Ordering::SeqCst);
            tokio::time::sleep(2 * LEADER_POLL_INTERVAL).await;
            assert!(!watches.is_leaderless(), "the leader's return must be detected");
            has_leader.store(false, Ordering::SeqCst);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watchers_are_limited_in_number_and_notified_on_close() {
        let watches = start_watch_hub();
        let mut watchers: Vec<_> = (0..WATCHERS_MAX).map(|_| watches.join(Some("a")).unwrap()).collect();
        assert_eq!(watches.join(None).err(), Some(Refused::Full(WATCHERS_MAX)));
        drop(watchers.pop());
        drop(watches.join(None).unwrap());
        assert!(watchers.iter_mut().all(|watcher| watcher.resume(0)));
        let first = watchers[0].next();
        watches.close();
        assert!(matches!(first.await, Notification::Stopping));
        assert_eq!(watches.join(None).err(), Some(Refused::Stopping));
        drop(watchers);
        assert!(watches.topics.lock().services.is_empty(), "topics without watchers must be removed");
        assert_eq!(watches.watchers(), 0);
    }
}
