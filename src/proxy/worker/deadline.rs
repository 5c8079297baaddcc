//! Limits on waiting that cost a store.
//!
//! Job: whoever waits says for how long: [`Deadline::within`] for a future, [`Wait`] for what is polled. Each client
//! connection, and each stream of HTTP/2, has one [`Deadline`], which wakes its task when the first of its waits is over.
//! A timer of the runtime would cost a registration and a cancellation for every step of every request; here a wait writes
//! a cell, and nothing else while an earlier moment is noted. The worker's tick looks at the deadlines whose turn it is:
//! each has one valid note in a wheel of ticks, at its time or at most [`SPAN`] ahead; so an idle connection costs a look
//! every [`SPAN`], not one at every tick. Without any deadline there need be no ticks ([`Deadlines::pause`]).
//! Invariant: a wait never ends early, and at most two ticks late. Neighbours:
//! `worker` owns the [`Deadlines`], `thread` ticks.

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

/// How often deadlines are looked at.
pub(crate) const TICK: Duration = Duration::from_millis(25);
/// How far ahead, in ticks, a deadline is noted.
const SPAN: u64 = 80;
/// After so many looks within a tick there is no further search for idle connections: new clients beside many that
/// are busy must not cost more the more there are.
const LOOKS_PER_TICK: usize = 4096;

/// What wakes a task whose wait is over.
#[derive(Debug)]
pub(crate) struct Deadline {
    /// When the task is woken: no later than the first of its waits is over.
    alarm: Cell<Option<Instant>>,
    waker: RefCell<Waker>,
    activity: Cell<Activity>,
    /// When the wheel looks at it next; none: it has no note there.
    looked_at: Cell<Option<Instant>>,
    wheel: Rc<Wheel>,
    /// Its place in the wheel's list.
    place: usize,
}

/// How long a wait may last.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit {
    pub(crate) time: Duration,
    /// However long that is, not beyond this moment.
    pub(crate) until: Option<Instant>,
}

/// One wait of something that is polled.
#[derive(Debug, Default)]
pub(crate) struct Wait {
    /// None: it has not begun.
    until: Option<Instant>,
}

/// Whether a connection waits for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Busy,
    IdleSince(Instant),
    /// Another connection takes its place.
    Evicted,
}

#[derive(Debug)]
pub(crate) struct Deadlines {
    wheel: Rc<Wheel>,
    ticked: Cell<Instant>,
    /// Since when which places were idle at the last search, the longest at the end.
    idle: RefCell<Vec<(Instant, usize)>>,
    /// Places looked at in this tick for that.
    looks: Cell<usize>,
    /// There are no ticks, so the time that is known may be old.
    is_paused: Cell<bool>,
    resumed: Notify,
}

#[derive(Debug)]
struct Wheel {
    began: Instant,
    /// The latest moment that is known to have come.
    now: Cell<Instant>,
    /// The last tick that was looked at.
    tick: Cell<u64>,
    deadlines: RefCell<Places>,
    /// Notes by tick, modulo [`SPAN`] + 1: the current one is being read while others are written.
    notes: RefCell<Vec<Vec<Note>>>,
}

#[derive(Debug, Default)]
struct Places {
    taken: Vec<Place>,
    free: Vec<usize>,
    /// Since the last look at this.
    was_taken: bool,
}

#[derive(Debug)]
struct Place {
    deadline: Weak<Deadline>,
    /// Only the note with this number is valid: a place is used again, a deadline is noted again.
    note: u64,
}

#[derive(Debug, Clone, Copy)]
struct Note {
    place: usize,
    number: u64,
}

// === impl Limit, Wait ===

impl From<Duration> for Limit {
    fn from(time: Duration) -> Self {
        Self { time, until: None }
    }
}

impl Wait {
    /// Whether it has lasted as long as `limit` allowed when it began. Until then its task is woken in time.
    pub(crate) fn is_over(&mut self, deadline: &Deadline, cx: &Context<'_>, limit: impl Into<Limit>) -> bool {
        let until = *self.until.get_or_insert_with(|| {
            let Limit { time, until } = limit.into();
            let end = deadline.wheel.coarse_now() + time;
            until.map_or(end, |until| until.min(end))
        });
        deadline.has_come(until, cx)
    }

    /// Something came: what is waited for next has a time of its own.
    pub(crate) fn restart(&mut self) {
        self.until = None;
    }
}

// === impl Deadline ===

impl Deadline {
    /// Waits for `work` as long as `limit` allows. None: the time is over, or the connection is evicted.
    pub(crate) async fn within<T>(
        &self,
        limit: impl Into<Limit>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let (limit, mut wait, mut work) = (limit.into(), Wait::default(), pin!(work));
        poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending if wait.is_over(self, cx, limit) || self.is_evicted() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// Whether this moment is here. Until then its task is woken in time.
    pub(crate) fn has_come(&self, at: Instant, cx: &Context<'_>) -> bool {
        let is_here = at <= self.wheel.now.get();
        if !is_here {
            self.wake_at(at, cx.waker());
        }
        is_here
    }

    /// Says which task to wake.
    pub(crate) fn belongs_to(&self, waker: &Waker) {
        self.waker.borrow_mut().clone_from(waker);
    }

    fn wake_at(&self, at: Instant, waker: &Waker) {
        self.belongs_to(waker);
        if self.alarm.get().is_some_and(|alarm| alarm <= at) {
            return;
        }
        self.alarm.set(Some(at));
        if self.looked_at.get().is_none_or(|looked_at| at < looked_at) {
            self.looked_at.set(Some(self.wheel.note(self.place, at)));
        }
    }

    /// Its connection waits for its client, and may be closed for another one.
    pub(crate) fn mark_idle(&self) {
        if self.activity.get() == Activity::Busy {
            self.activity.set(Activity::IdleSince(self.wheel.coarse_now()));
        }
    }

    /// Its connection has work again.
    pub(crate) fn mark_busy(&self) {
        self.activity.set(Activity::Busy);
    }

    /// Whether [`Deadlines::evict_longest_idle`] chose its connection.
    pub(crate) fn is_evicted(&self) -> bool {
        self.activity.get() == Activity::Evicted
    }

    /// Wakes the task that it belongs to.
    pub(crate) fn wake(&self) {
        self.waker.borrow().wake_by_ref();
    }

    /// Wakes its task if it is time, else is noted again.
    fn look(&self, now: Instant) {
        self.looked_at.set(None);
        match self.alarm.get() {
            Some(at) if at <= now => {
                self.alarm.set(None);
                self.wake();
            }
            Some(at) => self.looked_at.set(Some(self.wheel.note(self.place, at))),
            None => {}
        }
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        self.wheel.deadlines.borrow_mut().give_back(self.place);
    }
}

// === impl Deadlines ===

impl Deadlines {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let wheel = Rc::new(Wheel::new(now));
        let (is_paused, resumed) = (Cell::new(false), Notify::new());
        Self {
            wheel,
            ticked: Cell::new(now),
            idle: RefCell::default(),
            looks: Cell::new(0),
            is_paused,
            resumed,
        }
    }

    /// A new deadline, looked at until it is dropped.
    pub(crate) fn add(&self) -> Rc<Deadline> {
        if self.is_paused.take() {
            self.tick();
            self.resumed.notify_one();
        }
        Rc::new_cyclic(|deadline| Deadline {
            alarm: Cell::new(None),
            waker: RefCell::new(Waker::noop().clone()),
            activity: Cell::new(Activity::Busy),
            looked_at: Cell::new(None),
            place: self.wheel.deadlines.borrow_mut().take(deadline.clone()),
            wheel: Rc::clone(&self.wheel),
        })
    }

    /// Now, exactly. What waits from here on goes by it, too, however late the next tick is.
    pub(crate) fn now(&self) -> Instant {
        let now = Instant::now();
        self.wheel.now.set(now);
        now
    }

    /// A moment not before now, good enough for a limit.
    pub(crate) fn coarse_now(&self) -> Instant {
        self.wheel.coarse_now()
    }

    /// When the last tick was.
    pub(crate) fn ticked(&self) -> Instant {
        self.ticked.get()
    }

    /// Wakes whoever is due.
    pub(crate) fn tick(&self) {
        let now = self.now();
        self.ticked.set(now);
        self.looks.set(0);
        self.wheel.turn(now);
    }

    /// Lets ticks cease if there was no deadline since the last one. False: there was.
    pub(crate) fn pause(&self) -> bool {
        let mut places = self.wheel.deadlines.borrow_mut();
        let is_unused = !std::mem::take(&mut places.was_taken) && places.free.len() == places.taken.len();
        self.is_paused.set(is_unused);
        is_unused
    }

    /// Returns when ticks are needed again.
    pub(crate) async fn resumed(&self) {
        self.resumed.notified().await;
    }

    /// Has the connection close that waits for a request for longest; false: none does.
    pub(crate) fn evict_longest_idle(&self) -> bool {
        let mut idle = self.idle.borrow_mut();
        let places = &self.wheel.deadlines.borrow().taken;
        loop {
            if idle.is_empty() && self.looks.get() < LOOKS_PER_TICK {
                self.looks.set(self.looks.get() + places.len());
                idle.extend(places.iter().enumerate().filter_map(|(place, taken)| {
                    match taken.deadline.upgrade()?.activity.get() {
                        Activity::IdleSince(since) => Some((since, place)),
                        Activity::Evicted | Activity::Busy => None,
                    }
                }));
                idle.sort_unstable_by_key(|place| Reverse(*place));
            }
            let Some((since, place)) = idle.pop() else { return false };
            // Who has been busy since then is idle for less long than all that are left.
            if let Some(deadline) = places[place].deadline.upgrade()
                && deadline.activity.get() == Activity::IdleSince(since)
            {
                deadline.activity.set(Activity::Evicted);
                deadline.wake();
                return true;
            }
        }
    }

    /// Wakes every task, for news that concern all of them.
    pub(crate) fn wake_all(&self) {
        for deadline in
            self.wheel.deadlines.borrow().taken.iter().filter_map(|place| place.deadline.upgrade())
        {
            deadline.wake();
        }
    }
}

// === impl Wheel, Places ===

impl Wheel {
    fn new(began: Instant) -> Self {
        let notes = (0..=SPAN).map(|_| Vec::new()).collect();
        Self {
            began,
            now: Cell::new(began),
            tick: Cell::new(0),
            deadlines: RefCell::default(),
            notes: RefCell::new(notes),
        }
    }

    fn coarse_now(&self) -> Instant {
        self.now.get() + TICK
    }

    /// Notes a deadline at the tick after `at`, or as far ahead as the wheel goes; when that is.
    fn note(&self, place: usize, at: Instant) -> Instant {
        let next = self.tick.get() + 1;
        let ahead = at.saturating_duration_since(self.began);
        let tick = ticks(ahead + TICK - Duration::from_nanos(1)).clamp(next, next + SPAN - 1);
        let number = {
            let mut deadlines = self.deadlines.borrow_mut();
            let place = &mut deadlines.taken[place];
            place.note += 1;
            place.note
        };
        self.notes.borrow_mut()[Self::slot(tick)].push(Note { place, number });
        self.began + TICK * u32::try_from(tick).unwrap_or(u32::MAX)
    }

    /// Looks at every deadline noted at a tick up to now.
    fn turn(&self, now: Instant) {
        let ticks = ticks(now.saturating_duration_since(self.began));
        // After a pause longer than the wheel once around is enough.
        let first = (self.tick.get() + 1).max(ticks.saturating_sub(SPAN));
        for tick in first..=ticks {
            self.tick.set(tick);
            let mut notes = std::mem::take(&mut self.notes.borrow_mut()[Self::slot(tick)]);
            for note in notes.drain(..) {
                let deadline = self.deadlines.borrow().noted(note);
                if let Some(deadline) = deadline {
                    deadline.look(now);
                }
            }
            // For its memory; what was noted meanwhile went to other ticks.
            self.notes.borrow_mut()[Self::slot(tick)] = notes;
        }
    }

    fn slot(tick: u64) -> usize {
        usize::try_from(tick % (SPAN + 1)).unwrap_or(0)
    }
}

/// Whole ticks in `time`; a sum, because a division of 128 bits is slow.
fn ticks(time: Duration) -> u64 {
    const PER_SECOND: u64 = Duration::from_secs(1).as_millis() as u64 / TICK.as_millis() as u64;
    time.as_secs() * PER_SECOND + u64::from(time.subsec_millis()) / TICK.as_millis() as u64
}

impl Places {
    fn take(&mut self, deadline: Weak<Deadline>) -> usize {
        self.was_taken = true;
        if let Some(place) = self.free.pop() {
            let taken = &mut self.taken[place];
            taken.deadline = deadline;
            taken.note += 1;
            return place;
        }
        self.taken.push(Place { deadline, note: 0 });
        self.taken.len() - 1
    }

    fn give_back(&mut self, place: usize) {
        // Even a weak reference would keep the deadline's memory.
        self.taken[place].deadline = Weak::new();
        self.free.push(place);
    }

    fn noted(&self, note: Note) -> Option<Rc<Deadline>> {
        self.taken.get(note.place).filter(|place| place.note == note.number)?.deadline.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(count: u32) -> Duration {
        TICK * count
    }

    /// A wait that is polled by hand.
    struct Waiting {
        deadline: Rc<Deadline>,
        wait: Wait,
    }

    impl Waiting {
        fn new(deadlines: &Deadlines) -> Self {
            Self { deadline: deadlines.add(), wait: Wait::default() }
        }

        fn is_over(&mut self, limit: Duration) -> bool {
            self.wait.is_over(&self.deadline, &Context::from_waker(Waker::noop()), limit)
        }
    }

    fn turn(deadlines: &Deadlines, at: Duration) {
        let now = deadlines.wheel.began + at;
        deadlines.wheel.now.set(now);
        deadlines.wheel.turn(now);
    }

    #[test]
    fn a_wait_is_over_in_time_and_its_task_is_woken_however_far_the_wheel_reaches() {
        for limit in [1, 10, 79, 80, 81, 300, 1_000] {
            let deadlines = Deadlines::new();
            let mut waiting = Waiting::new(&deadlines);
            assert!(!waiting.is_over(after(limit)));
            for tick in 1..=limit {
                turn(&deadlines, after(tick));
                assert!(waiting.deadline.alarm.get().is_some(), "{limit}: woken at {tick}");
                assert!(!waiting.is_over(Duration::ZERO), "{limit}: over at {tick}");
            }
            turn(&deadlines, after(limit + 1));
            assert!(waiting.deadline.alarm.get().is_none() && waiting.is_over(Duration::ZERO), "{limit}");
        }
    }

    #[test]
    fn two_waits_of_a_task_do_not_change_each_others_limits() {
        let deadlines = Deadlines::new();
        let (mut short, cx) = (Waiting::new(&deadlines), Context::from_waker(Waker::noop()));
        let deadline = Rc::clone(&short.deadline);
        let mut long = Wait::default();
        assert!(!short.is_over(after(10)) && !long.is_over(&deadline, &cx, after(200)));
        turn(&deadlines, after(11));
        assert!(short.is_over(after(10)) && !long.is_over(&deadline, &cx, after(200)));
        short.wait.restart();
        assert!(!short.is_over(after(10)), "the next step has a time of its own");
        let bounded = Limit { time: after(100), until: Some(deadlines.wheel.began + after(12)) };
        assert!(!Wait::default().is_over(&deadline, &cx, bounded));
        turn(&deadlines, after(13));
        assert!(deadline.alarm.get().is_none(), "the earliest moment wakes the task");
        assert!(Wait::default().is_over(&deadline, &cx, bounded));
    }

    #[test]
    fn the_longest_idle_connection_is_evicted_first_and_busy_ones_never() {
        let deadlines = Deadlines::new();
        let all: Vec<_> = (0..4).map(|_| deadlines.add()).collect();
        for place in [1, 2, 0] {
            deadlines.wheel.now.set(deadlines.wheel.now.get() + TICK);
            all[place].mark_idle();
        }
        let order = [1, 2, 0].map(|next| deadlines.evict_longest_idle() && all[next].is_evicted());
        assert_eq!(order, [true; 3]);
        assert!(!deadlines.evict_longest_idle() && !all[3].is_evicted());
    }

    #[test]
    fn an_idle_connection_is_found_among_many_that_are_busy_or_gone() {
        let deadlines = Deadlines::new();
        let mut all: Vec<_> = (0..1_000).map(|_| deadlines.add()).collect();
        let idle = all.split_off(998);
        idle.iter().for_each(|deadline| deadline.mark_idle());
        all.truncate(500);
        let evicted = [(); 3].map(|()| deadlines.evict_longest_idle());
        assert_eq!(evicted, [true, true, false]);
        assert!(idle.iter().all(|deadline| deadline.is_evicted()));
    }

    #[test]
    fn a_pause_of_the_worker_loses_no_wait() {
        let deadlines = Deadlines::new();
        let mut all: Vec<_> = (0..200)
            .map(|ticks| {
                let mut waiting = Waiting::new(&deadlines);
                assert!(!waiting.is_over(after(ticks)));
                waiting
            })
            .collect();
        turn(&deadlines, after(100));
        let woken = |all: &[Waiting]| all.iter().filter(|one| one.deadline.alarm.get().is_none()).count();
        assert_eq!(woken(&all), 100);
        turn(&deadlines, after(1_000));
        assert_eq!(woken(&all), 200);
        assert!(all.iter_mut().all(|waiting| waiting.is_over(Duration::ZERO)));
    }

    #[test]
    fn a_note_of_a_deadline_that_is_gone_does_not_reach_the_next_in_its_place() {
        let deadlines = Deadlines::new();
        let mut gone = Waiting::new(&deadlines);
        assert!(!gone.is_over(after(5)));
        drop(gone);
        let mut next = Waiting::new(&deadlines);
        assert_eq!(next.deadline.place, 0);
        assert!(!next.is_over(after(50)));
        turn(&deadlines, after(50));
        assert!(next.deadline.alarm.get().is_some());
        turn(&deadlines, after(51));
        assert!(next.deadline.alarm.get().is_none());
    }
}
