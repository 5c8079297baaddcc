//! A timer wheel for request timeouts. Setting a timeout usually costs one memory write, where a tokio timer
//! must be registered and cancelled.
//!
//! Each client connection and HTTP/2 stream has one [`Deadline`], which wakes its task at the earliest of its
//! timeouts. Use [`Deadline::run_with_timeout`] for a future and [`WaitTimer`] in poll functions. A timeout never fires
//! early, and at most two ticks late.
//!
//! A deadline has one valid wheel entry, at most `WHEEL_SPAN_TICKS` ticks ahead, so an idle connection is checked only
//! once per revolution. Ticking can stop while there are no deadlines ([`WorkerTimers::pause`]).

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    future::{Future, poll_fn},
    pin::pin,
    rc::{Rc, Weak},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use tokio::sync::Notify;

/// The resolution of the timer wheel.
pub const TICK: Duration = Duration::from_millis(25);
/// Maximum number of ticks that a wheel entry is scheduled ahead.
const WHEEL_SPAN_TICKS: u64 = 80;
/// Limits how many connections are scanned for idle ones to evict. Beyond this number, no new scan starts
/// until the next timer tick, so that accepting stays cheap with many busy connections.
const IDLE_SCAN_SLOTS_PER_TICK_MAX: usize = 4096;

/// A connection counts as idle for some time only if the worker has also processed this many ticks meanwhile. On an overloaded
/// worker, the client's handshake or request may still be waiting to be read.
const IDLE_TICKS_MIN: usize = 8;

/// A task's timer, shared by all of that task's timeouts.
#[derive(Debug)]
pub struct Deadline {
    /// The wake-up time, which is no later than the task's earliest timeout.
    alarm: Cell<Option<Instant>>,
    waker: RefCell<Waker>,
    activity: Cell<ConnectionIdleState>,
    /// Whether a ban was added since the task last checked the bans.
    needs_ban_check: Cell<bool>,
    /// The time of this deadline's wheel entry, or `None` if it is not scheduled.
    scheduled_at: Cell<Option<Instant>>,
    wheel: Rc<TimerWheel>,
    /// The index of this deadline in the wheel's slab.
    index: usize,
}

/// A timeout, with an optional absolute deadline.
#[derive(Debug, Clone, Copy)]
pub struct TimeLimit {
    /// The maximum duration of the wait.
    pub time: Duration,
    /// An absolute deadline that applies even if `time` has not elapsed.
    pub until: Option<Instant>,
}

/// A timeout for use in poll functions. It starts when it is first polled.
#[derive(Debug, Default)]
pub struct WaitTimer {
    /// The expiry time, or `None` before the first poll.
    until: Option<Instant>,
}

/// Whether a client connection is idle, and so may be closed to free resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionIdleState {
    Busy,
    IdleSince(Instant),
    /// The connection has no request, but waits for its client to finish a handshake or a head, or to read the last bytes.
    WaitingSince(Instant),
    /// The connection must close to free resources for a new connection.
    Evicted,
}

/// The timer wheel of one worker.
#[derive(Debug)]
pub struct WorkerTimers {
    wheel: Rc<TimerWheel>,
    last_tick_time: Cell<Instant>,
    /// The times of the ticks before the last, oldest first.
    earlier_ticks: RefCell<[Instant; IDLE_TICKS_MIN]>,
    /// The eviction candidates from the last scan for idle connections, as (idle since, slab index), with the
    /// longest idle last.
    idle: RefCell<Vec<(Instant, usize)>>,
    /// The number of connections scanned for eviction since the last timer tick.
    scanned: Cell<usize>,
    /// Whether the timer wheel is paused, in which case its cached current time may be stale.
    is_paused: Cell<bool>,
    resumed: Notify,
}

#[derive(Debug)]
struct TimerWheel {
    began: Instant,
    /// The cached current time.
    now: Cell<Instant>,
    /// The number of the last timer wheel tick that was processed.
    tick: Cell<u64>,
    deadlines: RefCell<DeadlineSlab>,
    /// The buckets of the timer wheel, indexed by tick modulo their number. There is one more than
    /// [`WHEEL_SPAN_TICKS`], so that new entries never land in the bucket being processed.
    entries: RefCell<Vec<Vec<WheelEntry>>>,
}

#[derive(Debug, Default)]
struct DeadlineSlab {
    taken: Vec<SlabSlot>,
    free: Vec<usize>,
    /// Whether a deadline was added since the last call of `pause`.
    was_taken: bool,
}

#[derive(Debug)]
struct SlabSlot {
    deadline: Weak<Deadline>,
    /// Incremented when the timer is rescheduled or the slot is reused, so that timer wheel entries with an
    /// older generation are ignored.
    generation: u64,
}

#[derive(Debug, Clone, Copy)]
struct WheelEntry {
    index: usize,
    generation: u64,
}

impl From<Duration> for TimeLimit {
    fn from(time: Duration) -> Self {
        Self { time, until: None }
    }
}

impl WaitTimer {
    /// Returns whether the timeout has expired, and otherwise schedules a wake-up. `limit` is read only when
    /// the timeout starts.
    pub fn is_over(&mut self, deadline: &Deadline, cx: &Context<'_>, limit: impl Into<TimeLimit>) -> bool {
        let until = *self.until.get_or_insert_with(|| {
            let TimeLimit { time, until } = limit.into();
            let end = deadline.wheel.coarse_now() + time;
            until.map_or(end, |until| until.min(end))
        });
        deadline.is_reached(until, cx)
    }

    /// Resets the timeout, so that it starts again at the next poll.
    pub fn restart(&mut self) {
        self.until = None;
    }
}

impl Deadline {
    /// Runs `work` with a timeout. Returns `None` if the timeout expires or the connection is evicted.
    pub async fn run_with_timeout<T>(
        &self,
        limit: impl Into<TimeLimit>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let (limit, mut wait, mut work) = (limit.into(), WaitTimer::default(), pin!(work));
        poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending if wait.is_over(self, cx, limit) || self.is_evicted() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// Returns whether `at` has been reached, and otherwise schedules a wake-up.
    pub fn is_reached(&self, at: Instant, cx: &Context<'_>) -> bool {
        let is_here = at <= self.wheel.now.get();
        if !is_here {
            self.wake_at(at, cx.waker());
        }
        is_here
    }

    /// Sets the task that is woken when the deadline passes.
    pub fn set_waker(&self, waker: &Waker) {
        self.waker.borrow_mut().clone_from(waker);
    }

    fn wake_at(&self, at: Instant, waker: &Waker) {
        self.set_waker(waker);
        if self.alarm.get().is_some_and(|alarm| alarm <= at) {
            return;
        }
        self.alarm.set(Some(at));
        if self.scheduled_at.get().is_none_or(|scheduled_at| at < scheduled_at) {
            self.scheduled_at.set(Some(self.wheel.schedule(self.index, at)));
        }
    }

    /// Marks the connection as idle, which makes it eligible for eviction.
    pub fn mark_idle(&self) {
        if matches!(self.activity.get(), ConnectionIdleState::Busy | ConnectionIdleState::WaitingSince(_)) {
            self.activity.set(ConnectionIdleState::IdleSince(self.wheel.coarse_now()));
        }
    }

    /// Like [`Self::mark_idle`], for a connection whose client would notice the eviction. A shortage of memory evicts it later.
    pub fn mark_waiting(&self) {
        if matches!(self.activity.get(), ConnectionIdleState::Busy | ConnectionIdleState::IdleSince(_)) {
            self.activity.set(ConnectionIdleState::WaitingSince(self.wheel.coarse_now()));
        }
    }

    /// Marks the connection as busy, which protects it from eviction.
    pub fn mark_busy(&self) {
        self.activity.set(ConnectionIdleState::Busy);
    }

    /// Returns whether [`WorkerTimers::evict_longest_idle`] chose this connection.
    pub fn is_evicted(&self) -> bool {
        self.activity.get() == ConnectionIdleState::Evicted
    }

    /// Returns whether [`WorkerTimers::request_ban_checks`] was called since the last call of this method.
    pub fn take_ban_check(&self) -> bool {
        self.needs_ban_check.take()
    }

    pub(crate) fn wake(&self) {
        self.waker.borrow().wake_by_ref();
    }

    fn fire_or_reschedule(&self, now: Instant) {
        self.scheduled_at.set(None);
        match self.alarm.get() {
            Some(at) if at <= now => {
                self.alarm.set(None);
                self.wake();
            }
            Some(at) => self.scheduled_at.set(Some(self.wheel.schedule(self.index, at))),
            None => {}
        }
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        self.wheel.deadlines.borrow_mut().release_slot(self.index);
    }
}

impl WorkerTimers {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let wheel = Rc::new(TimerWheel::new(now));
        let (is_paused, resumed) = (Cell::new(false), Notify::new());
        Self {
            wheel,
            last_tick_time: Cell::new(now),
            earlier_ticks: RefCell::new([now; IDLE_TICKS_MIN]),
            idle: RefCell::default(),
            scanned: Cell::new(0),
            is_paused,
            resumed,
        }
    }

    /// Registers a new deadline, which stays registered until it is dropped.
    pub fn add(&self) -> Rc<Deadline> {
        if self.is_paused.take() {
            self.tick();
            self.resumed.notify_one();
        }
        Rc::new_cyclic(|deadline| Deadline {
            alarm: Cell::new(None),
            waker: RefCell::new(Waker::noop().clone()),
            activity: Cell::new(ConnectionIdleState::Busy),
            needs_ban_check: Cell::new(false),
            scheduled_at: Cell::new(None),
            index: self.wheel.deadlines.borrow_mut().allocate_slot(deadline.clone()),
            wheel: Rc::clone(&self.wheel),
        })
    }

    /// Reads the clock and updates the cached time, so that new timeouts are correct even if the next tick is
    /// late.
    pub fn now(&self) -> Instant {
        let now = Instant::now();
        self.wheel.now.set(now);
        now
    }

    /// Returns the approximate current time without reading the clock. It is rounded up by one [`TICK`], so
    /// that a timeout based on it does not fire early.
    pub fn coarse_now(&self) -> Instant {
        self.wheel.coarse_now()
    }

    /// Returns when the timer wheel last advanced.
    pub fn last_tick_time(&self) -> Instant {
        self.last_tick_time.get()
    }

    /// Advances the wheel and wakes the tasks whose timeouts have expired.
    pub fn tick(&self) {
        let now = self.now();
        self.earlier_ticks.borrow_mut()[0] = self.last_tick_time.replace(now);
        self.earlier_ticks.borrow_mut().rotate_left(1);
        self.scanned.set(0);
        self.wheel.advance(now);
    }

    /// Pauses the timer wheel if it has had no timers since the last call. Returns whether the wheel is
    /// paused.
    pub fn pause(&self) -> bool {
        let mut slab = self.wheel.deadlines.borrow_mut();
        let is_unused = !std::mem::take(&mut slab.was_taken) && slab.free.len() == slab.taken.len();
        self.is_paused.set(is_unused);
        is_unused
    }

    /// Waits until a timer is added to the paused timer wheel.
    pub async fn wait_until_resumed(&self) {
        self.resumed.notified().await;
    }

    /// Evicts the connection that has been idle longest. Returns false if no idle connection is found.
    pub fn evict_longest_idle(&self) -> bool {
        self.evict_idle_since(None, Duration::ZERO)
    }

    /// Like [`Self::evict_longest_idle`], but spares connections that have been idle for less than `time`, or that have been
    /// [waiting](Deadline::mark_waiting) for less than `waiting_time`.
    pub fn evict_idle_for(&self, time: Duration, waiting_time: Duration) -> bool {
        let examined_since = self.earlier_ticks.borrow()[0];
        self.coarse_now()
            .checked_sub(time)
            .is_some_and(|latest| self.evict_idle_since(Some(latest.min(examined_since)), waiting_time))
    }

    fn evict_idle_since(&self, latest: Option<Instant>, waiting_time: Duration) -> bool {
        let mut may_scan = self.scanned.get() < IDLE_SCAN_SLOTS_PER_TICK_MAX;
        let mut idle = self.idle.borrow_mut();
        let slab = &self.wheel.deadlines.borrow().taken;
        loop {
            if idle.is_empty() && std::mem::take(&mut may_scan) {
                self.scanned.set(self.scanned.get() + slab.len());
                idle.extend(slab.iter().enumerate().filter_map(|(index, taken)| {
                    match taken.deadline.upgrade()?.activity.get() {
                        ConnectionIdleState::IdleSince(since) | ConnectionIdleState::WaitingSince(since) => {
                            Some((since, index))
                        }
                        ConnectionIdleState::Evicted | ConnectionIdleState::Busy => None,
                    }
                }));
                idle.sort_unstable_by_key(|entry| Reverse(*entry));
            }
            let is_old_enough =
                |(since, _): &mut (Instant, usize)| latest.is_none_or(|latest| *since <= latest);
            let Some((since, index)) = idle.pop_if(is_old_enough) else { return false };
            // Evict the connection only if it has stayed idle since the list of candidates was built.
            if let Some(deadline) = slab[index].deadline.upgrade()
                && (deadline.activity.get() == ConnectionIdleState::IdleSince(since)
                    || (deadline.activity.get() == ConnectionIdleState::WaitingSince(since)
                        && since + waiting_time <= self.coarse_now()))
            {
                deadline.activity.set(ConnectionIdleState::Evicted);
                deadline.wake();
                return true;
            }
        }
    }

    /// Wakes the tasks of busy connections, so that they check the bans. An idle connection checks them with its next request.
    pub fn request_ban_checks(&self) {
        for deadline in self.wheel.deadlines.borrow().taken.iter().filter_map(|slot| slot.deadline.upgrade())
        {
            deadline.needs_ban_check.set(true);
            if deadline.activity.get() == ConnectionIdleState::Busy {
                deadline.wake();
            }
        }
    }

    /// Wakes every registered task, for example to start draining.
    pub(crate) fn wake_all(&self) {
        for deadline in self.wheel.deadlines.borrow().taken.iter().filter_map(|slot| slot.deadline.upgrade())
        {
            deadline.wake();
        }
    }
}

impl TimerWheel {
    fn new(began: Instant) -> Self {
        let entries = (0..=WHEEL_SPAN_TICKS).map(|_| Vec::new()).collect();
        Self {
            began,
            now: Cell::new(began),
            tick: Cell::new(0),
            deadlines: RefCell::default(),
            entries: RefCell::new(entries),
        }
    }

    fn coarse_now(&self) -> Instant {
        self.now.get() + TICK
    }

    /// Schedules timer `index` for the first wheel tick at or after `at`, and returns that tick's time. If
    /// `at` is too far ahead, the wheel's last tick is used.
    fn schedule(&self, index: usize, at: Instant) -> Instant {
        let next = self.tick.get() + 1;
        let ahead = at.saturating_duration_since(self.began);
        let tick = duration_to_ticks(ahead + TICK - Duration::from_nanos(1))
            .clamp(next, next + WHEEL_SPAN_TICKS - 1);
        let generation = {
            let mut deadlines = self.deadlines.borrow_mut();
            let slot = &mut deadlines.taken[index];
            slot.generation += 1;
            slot.generation
        };
        self.entries.borrow_mut()[Self::bucket_index(tick)].push(WheelEntry { index, generation });
        self.began + TICK * u32::try_from(tick).unwrap_or(u32::MAX)
    }

    /// Processes all wheel entries that are due by `now`.
    fn advance(&self, now: Instant) {
        let ticks = duration_to_ticks(now.saturating_duration_since(self.began));
        // Process at most one revolution of the timer wheel, even after a long stall, because that visits
        // every bucket.
        let first = (self.tick.get() + 1).max(ticks.saturating_sub(WHEEL_SPAN_TICKS));
        for tick in first..=ticks {
            self.tick.set(tick);
            let mut entries = std::mem::take(&mut self.entries.borrow_mut()[Self::bucket_index(tick)]);
            for entry in entries.drain(..) {
                let deadline = self.deadlines.borrow().deadline_for_entry(entry);
                if let Some(deadline) = deadline {
                    deadline.fire_or_reschedule(now);
                }
            }
            // Put the emptied bucket back to reuse its allocation. This overwrites nothing, because
            // rescheduled timers go to other buckets.
            self.entries.borrow_mut()[Self::bucket_index(tick)] = entries;
        }
    }

    fn bucket_index(tick: u64) -> usize {
        usize::try_from(tick % (WHEEL_SPAN_TICKS + 1)).unwrap_or(0)
    }
}

/// Returns the number of whole ticks in `time`, avoiding a slow 128-bit division.
fn duration_to_ticks(time: Duration) -> u64 {
    const TICKS_PER_SECOND: u64 = Duration::from_secs(1).as_millis() as u64 / TICK.as_millis() as u64;
    time.as_secs() * TICKS_PER_SECOND + u64::from(time.subsec_millis()) / TICK.as_millis() as u64
}

impl DeadlineSlab {
    fn allocate_slot(&mut self, deadline: Weak<Deadline>) -> usize {
        self.was_taken = true;
        if let Some(index) = self.free.pop() {
            let taken = &mut self.taken[index];
            taken.deadline = deadline;
            taken.generation += 1;
            return index;
        }
        self.taken.push(SlabSlot { deadline, generation: 0 });
        self.taken.len() - 1
    }

    fn release_slot(&mut self, index: usize) {
        // Clear the slot, because even a weak reference would keep the deadline's memory allocated.
        self.taken[index].deadline = Weak::new();
        self.free.push(index);
    }

    fn deadline_for_entry(&self, entry: WheelEntry) -> Option<Rc<Deadline>> {
        self.taken.get(entry.index).filter(|slot| slot.generation == entry.generation)?.deadline.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticks_to_duration(count: u32) -> Duration {
        TICK * count
    }

    /// A timeout that the tests poll manually.
    struct TestTimeout {
        deadline: Rc<Deadline>,
        wait: WaitTimer,
    }

    impl TestTimeout {
        fn new(deadlines: &WorkerTimers) -> Self {
            Self { deadline: deadlines.add(), wait: WaitTimer::default() }
        }

        fn is_over(&mut self, limit: Duration) -> bool {
            self.wait.is_over(&self.deadline, &Context::from_waker(Waker::noop()), limit)
        }
    }

    fn advance(deadlines: &WorkerTimers, at: Duration) {
        let now = deadlines.wheel.began + at;
        deadlines.wheel.now.set(now);
        deadlines.wheel.advance(now);
    }

    #[test]
    fn timeouts_fire_on_time_within_and_beyond_the_wheel_span() {
        for limit in [1, 10, 79, 80, 81, 300, 1_000] {
            let deadlines = WorkerTimers::new();
            let mut waiting = TestTimeout::new(&deadlines);
            assert!(!waiting.is_over(ticks_to_duration(limit)));
            for tick in 1..=limit {
                advance(&deadlines, ticks_to_duration(tick));
                assert!(waiting.deadline.alarm.get().is_some(), "{limit}: woken at {tick}");
                assert!(!waiting.is_over(Duration::ZERO), "{limit}: over at {tick}");
            }
            advance(&deadlines, ticks_to_duration(limit + 1));
            assert!(waiting.deadline.alarm.get().is_none() && waiting.is_over(Duration::ZERO), "{limit}");
        }
    }

    #[test]
    fn two_timeouts_of_one_task_are_independent() {
        let deadlines = WorkerTimers::new();
        let (mut short, cx) = (TestTimeout::new(&deadlines), Context::from_waker(Waker::noop()));
        let deadline = Rc::clone(&short.deadline);
        let mut long = WaitTimer::default();
        assert!(
            !short.is_over(ticks_to_duration(10)) && !long.is_over(&deadline, &cx, ticks_to_duration(200))
        );
        advance(&deadlines, ticks_to_duration(11));
        assert!(
            short.is_over(ticks_to_duration(10)) && !long.is_over(&deadline, &cx, ticks_to_duration(200))
        );
        short.wait.restart();
        assert!(!short.is_over(ticks_to_duration(10)), "the next step has a time of its own");
        let bounded = TimeLimit {
            time: ticks_to_duration(100),
            until: Some(deadlines.wheel.began + ticks_to_duration(12)),
        };
        assert!(!WaitTimer::default().is_over(&deadline, &cx, bounded));
        advance(&deadlines, ticks_to_duration(13));
        assert!(deadline.alarm.get().is_none(), "the earliest moment wakes the task");
        assert!(WaitTimer::default().is_over(&deadline, &cx, bounded));
    }

    #[test]
    fn the_longest_idle_connection_is_evicted_first_and_busy_ones_never() {
        let deadlines = WorkerTimers::new();
        let all: Vec<_> = (0..4).map(|_| deadlines.add()).collect();
        for index in [1, 2, 0] {
            deadlines.wheel.now.set(deadlines.wheel.now.get() + TICK);
            all[index].mark_idle();
        }
        let order = [1, 2, 0].map(|next| deadlines.evict_longest_idle() && all[next].is_evicted());
        assert_eq!(order, [true; 3]);
        assert!(!deadlines.evict_longest_idle() && !all[3].is_evicted());
    }

    #[test]
    fn a_connection_is_not_idle_just_because_its_worker_was_busy() {
        let deadlines = WorkerTimers::new();
        let connection = deadlines.add();
        connection.mark_idle();
        let later = deadlines.wheel.now.get() + Duration::from_secs(10);
        deadlines.wheel.now.set(later);
        assert!(!deadlines.evict_idle_for(Duration::from_secs(1), Duration::ZERO));
        deadlines.earlier_ticks.replace([later; IDLE_TICKS_MIN]);
        assert!(deadlines.evict_idle_for(Duration::from_secs(1), Duration::ZERO));
    }

    #[test]
    fn a_waiting_connection_outlasts_a_younger_idle_one_except_at_the_connection_limit() {
        let (deadlines, second) = (WorkerTimers::new(), Duration::from_secs(1));
        let pass = |time| {
            deadlines.wheel.now.update(|now| now + time);
            deadlines.earlier_ticks.replace([deadlines.wheel.now.get(); IDLE_TICKS_MIN]);
        };
        let [first, other, idle] = [(); 3].map(|()| deadlines.add());
        for connection in [&first, &other] {
            connection.mark_waiting();
            pass(TICK);
        }
        idle.mark_idle();
        pass(2 * second);
        let evict = || deadlines.evict_idle_for(second, 5 * second);
        assert!(evict() && idle.is_evicted() && !evict());
        assert!(deadlines.evict_longest_idle() && first.is_evicted());
        pass(3 * second);
        assert!(evict() && other.is_evicted());
    }

    #[test]
    fn an_idle_connection_is_found_among_busy_and_closed_ones() {
        let deadlines = WorkerTimers::new();
        let mut all: Vec<_> = (0..1_000).map(|_| deadlines.add()).collect();
        let idle = all.split_off(998);
        idle.iter().for_each(|deadline| deadline.mark_idle());
        all.truncate(500);
        let evicted = [(); 3].map(|()| deadlines.evict_longest_idle());
        assert_eq!(evicted, [true, true, false]);
        assert!(idle.iter().all(|deadline| deadline.is_evicted()));
    }

    #[test]
    fn timeouts_fire_after_the_worker_stalls() {
        let deadlines = WorkerTimers::new();
        let mut all: Vec<_> = (0..200)
            .map(|ticks| {
                let mut waiting = TestTimeout::new(&deadlines);
                assert!(!waiting.is_over(ticks_to_duration(ticks)));
                waiting
            })
            .collect();
        advance(&deadlines, ticks_to_duration(100));
        let woken = |all: &[TestTimeout]| all.iter().filter(|one| one.deadline.alarm.get().is_none()).count();
        assert_eq!(woken(&all), 100);
        advance(&deadlines, ticks_to_duration(1_000));
        assert_eq!(woken(&all), 200);
        assert!(all.iter_mut().all(|waiting| waiting.is_over(Duration::ZERO)));
    }

    #[test]
    fn a_stale_wheel_entry_does_not_fire_a_reused_slot() {
        let deadlines = WorkerTimers::new();
        let mut gone = TestTimeout::new(&deadlines);
        assert!(!gone.is_over(ticks_to_duration(5)));
        drop(gone);
        let mut next = TestTimeout::new(&deadlines);
        assert_eq!(next.deadline.index, 0);
        assert!(!next.is_over(ticks_to_duration(50)));
        advance(&deadlines, ticks_to_duration(50));
        assert!(next.deadline.alarm.get().is_some());
        advance(&deadlines, ticks_to_duration(51));
        assert!(next.deadline.alarm.get().is_none());
    }
}
