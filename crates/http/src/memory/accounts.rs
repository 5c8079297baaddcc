//! Records how much data each of a worker's connections buffers, and for how long.
//!
//! A connection gets its account when it first buffers something, so an idle connection costs nothing here.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    num::NonZeroU32,
    task::Waker,
    time::Duration,
};

/// The age that new data has when connections are ranked, so that connections of the same age are ranked by size.
const RANKED_AGE_MS_MIN: u64 = 25;
/// A connection has stalled if its data has waited for this long.
pub(super) const STALLED_AGE: Duration = Duration::from_secs(5);
/// Less memory on standby than this is small compared with the state of the request itself.
pub(super) const CLOSED_STANDBY_BYTES_MIN: usize = 16 << 10;

/// Identifies an account. A reservation can outlive its connection, so the number alone could name a later connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(Rust, packed(2))]
pub(super) struct AccountId {
    /// The position of the account, counted from 1 so that an optional id needs no extra space.
    number: NonZeroU32,
    generation: u16,
}

/// The task that the thread is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunningTask {
    /// A task that does not belong to one client, such as the driver of a connection to a service.
    Shared,
    Connection(Option<AccountId>),
    /// A connection that is being dropped to free its memory.
    ClosingConnection,
}

/// The reason why a connection holds memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The data waits to be completed or sent, so its age shows whether the connection has stalled.
    Transfer,
    /// The memory is kept while a service works, such as a body for a retry. That can take minutes on a healthy connection.
    Standby,
}

#[derive(Debug, Default)]
pub(super) struct Account {
    generation: u16,
    /// The bytes with [`Purpose::Transfer`].
    bytes: usize,
    standby_bytes: usize,
    /// The mean time at which the buffered bytes arrived, on the clock of [`Accounts`].
    since_ms: u64,
    pub(super) must_close: bool,
    pub(super) waker: Option<Waker>,
}

#[derive(Debug)]
pub(super) struct Accounts {
    slots: Vec<Account>,
    free: Vec<NonZeroU32>,
    /// The time of the worker's last tick.
    pub(super) now_ms: u64,
}

thread_local! {
    pub(super) static RUNNING_TASK: Cell<RunningTask> = const { Cell::new(RunningTask::Shared) };
    pub(super) static ACCOUNTS: RefCell<Accounts> = const { RefCell::new(Accounts::new()) };
}

/// Returns whether the calling code is being dropped because its connection is closed to free memory.
#[inline]
pub fn is_closing_connection() -> bool {
    RUNNING_TASK.get() == RunningTask::ClosingConnection
}

/// Changes a reservation from `before` to `after` bytes. The reservation moves from `account` to the running connection,
/// if there is one. Returns the account that holds the reservation now.
pub(super) fn rebook(
    account: Option<AccountId>,
    purpose: Purpose,
    before: usize,
    after: usize,
) -> Option<AccountId> {
    let rebooked = ACCOUNTS.try_with(|accounts| {
        let mut accounts = accounts.borrow_mut();
        let holder = match RUNNING_TASK.get() {
            _ if after == 0 => None,
            RunningTask::Connection(Some(id)) => Some(id),
            RunningTask::Connection(None) => {
                let id = accounts.open();
                RUNNING_TASK.set(RunningTask::Connection(Some(id)));
                Some(id)
            }
            RunningTask::Shared | RunningTask::ClosingConnection => account,
        };
        let mut change = |id, before, after| match purpose {
            Purpose::Transfer => accounts.change(id, before, after),
            Purpose::Standby => accounts.change_standby(id, before, after),
        };
        if holder == account {
            change(holder, before, after);
        } else {
            change(account, before, 0);
            change(holder, 0, after);
        }
        holder
    });
    // The accounts no longer exist while the thread exits.
    rebooked.unwrap_or_default()
}

impl Account {
    pub(super) fn total_bytes(&self) -> usize {
        self.bytes + self.standby_bytes
    }
}

impl Accounts {
    const fn new() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), now_ms: 0 }
    }

    fn open(&mut self) -> AccountId {
        let number = self.free.pop().unwrap_or_else(|| {
            // The generation is random, so that a reservation that is dropped on another thread finds no account there.
            let generation = rand::random();
            self.slots.push(Account { generation, ..Account::default() });
            NonZeroU32::new(self.slots.len() as u32).unwrap_or(NonZeroU32::MIN)
        });
        AccountId { number, generation: self.slots[number.get() as usize - 1].generation }
    }

    pub(super) fn remove(&mut self, id: AccountId) {
        if let Some(account) = self.get(id) {
            let generation = account.generation.wrapping_add(1);
            *account = Account { generation, ..Account::default() };
            self.free.push(id.number);
        }
    }

    pub(super) fn get(&mut self, id: AccountId) -> Option<&mut Account> {
        self.slots
            .get_mut({ id.number }.get() as usize - 1)
            .filter(|account| account.generation == id.generation)
    }

    fn change(&mut self, id: Option<AccountId>, before: usize, after: usize) {
        let now_ms = self.now_ms;
        let Some(account) = id.and_then(|id| self.get(id)).filter(|_| before != after) else { return };
        let bytes = (account.bytes + after).saturating_sub(before);
        // The age falls in proportion to the bytes that arrive or leave. Otherwise a client could keep a large buffer
        // young by transferring one byte now and then.
        let (smaller, larger) = (bytes.min(account.bytes) as u64, bytes.max(account.bytes) as u64);
        let age_ms = (now_ms - account.since_ms).saturating_mul(smaller) / larger.max(1);
        (account.bytes, account.since_ms) = (bytes, now_ms - age_ms);
    }

    fn change_standby(&mut self, id: Option<AccountId>, before: usize, after: usize) {
        if let Some(account) = id.and_then(|id| self.get(id)) {
            account.standby_bytes = (account.standby_bytes + after).saturating_sub(before);
        }
    }

    /// Returns the bytes that all connections of this worker buffer.
    pub(super) fn total_bytes(&self) -> usize {
        self.slots.iter().map(Account::total_bytes).sum()
    }

    /// Returns the bytes of the connections that [`Self::select_for_closing`] may select sooner or later.
    pub(super) fn closable_bytes(&self) -> usize {
        let closable = self
            .slots
            .iter()
            .filter(|account| account.bytes > 0 || account.standby_bytes >= CLOSED_STANDBY_BYTES_MIN);
        closable.map(Account::total_bytes).sum()
    }

    /// Selects connections to close until `bytes` will be freed, and returns their wakers. Connections are ranked by the
    /// size of their data multiplied by its age. Connections whose data is younger than `age_min` are spared. Memory on standby
    /// is a reason to close a connection only if `age_min` is below [`STALLED_AGE`], and the amount is worth it.
    pub(super) fn select_for_closing(&mut self, bytes: usize, age_min: Duration) -> Vec<Waker> {
        let (now_ms, age_ms_min) = (self.now_ms, age_min.as_millis() as u64);
        let closing: usize =
            self.slots.iter().filter(|account| account.must_close).map(Account::total_bytes).sum();
        let mut missing = bytes.saturating_sub(closing);
        let mut candidates: Vec<_> = (self.slots.iter_mut())
            .filter(|account| {
                let is_old = account.bytes > 0 && now_ms - account.since_ms >= age_ms_min;
                let is_large = age_min < STALLED_AGE && account.standby_bytes >= CLOSED_STANDBY_BYTES_MIN;
                !account.must_close && (is_old || is_large)
            })
            .collect();
        candidates.sort_unstable_by_key(|account| {
            let age_ms = if account.bytes > 0 { now_ms - account.since_ms } else { 0 };
            Reverse((account.total_bytes() as u64).saturating_mul(age_ms + RANKED_AGE_MS_MIN))
        });
        let mut wakers = Vec::new();
        for account in candidates {
            if missing == 0 {
                break;
            }
            missing = missing.saturating_sub(account.total_bytes());
            account.must_close = true;
            wakers.extend(account.waker.take());
        }
        wakers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1 << 10;

    fn open_with(accounts: &mut Accounts, bytes: usize) -> AccountId {
        let id = accounts.open();
        accounts.change(Some(id), 0, bytes);
        id
    }

    fn closing<const N: usize>(accounts: &mut Accounts, ids: [AccountId; N]) -> [bool; N] {
        ids.map(|id| accounts.get(id).unwrap().must_close)
    }

    #[test]
    fn the_largest_and_oldest_buffers_are_closed_first_and_only_as_many_as_needed() {
        let mut accounts = Accounts::new();
        let [empty, small, large] = [0, 8 * KIB, 64 * KIB].map(|bytes| open_with(&mut accounts, bytes));
        accounts.now_ms += 1_000;
        let new = open_with(&mut accounts, 256 * KIB);
        for _ in 0..2 {
            accounts.select_for_closing(60 * KIB, Duration::ZERO);
            assert_eq!(closing(&mut accounts, [empty, small, large, new]), [false, false, true, false]);
        }
        accounts.select_for_closing(usize::MAX, Duration::from_millis(100));
        assert_eq!(closing(&mut accounts, [empty, small, large, new]), [false, true, true, false]);
        accounts.select_for_closing(usize::MAX, Duration::ZERO);
        assert_eq!(closing(&mut accounts, [empty, small, large, new]), [false, true, true, true]);
    }

    #[test]
    fn a_request_that_waits_for_its_service_has_not_stalled() {
        let mut accounts = Accounts::new();
        let waiting = [KIB, 512 * KIB].map(|bytes| {
            let id = accounts.open();
            accounts.change_standby(Some(id), 0, bytes);
            id
        });
        accounts.now_ms += 60_000;
        accounts.select_for_closing(usize::MAX, STALLED_AGE);
        assert_eq!(closing(&mut accounts, waiting), [false, false]);
        accounts.select_for_closing(usize::MAX, Duration::ZERO);
        assert_eq!(closing(&mut accounts, waiting), [false, true]);
    }

    #[test]
    fn a_download_stays_young_and_a_trickle_does_not() {
        let mut accounts = Accounts::new();
        let [download, trickle] = [(); 2].map(|()| open_with(&mut accounts, 64 * KIB));
        for _ in 0..100 {
            accounts.now_ms += 100;
            for (id, chunk) in [(download, 16 * KIB), (trickle, 1)] {
                accounts.change(Some(id), chunk, 0);
                accounts.change(Some(id), 0, chunk);
            }
        }
        accounts.select_for_closing(usize::MAX, Duration::from_secs(5));
        assert_eq!(closing(&mut accounts, [download, trickle]), [false, true]);
    }

    #[test]
    fn a_reservation_that_outlives_its_connection_does_not_affect_the_next_connection() {
        let mut accounts = Accounts::new();
        let first = open_with(&mut accounts, 8 * KIB);
        accounts.remove(first);
        open_with(&mut accounts, 16 * KIB);
        accounts.change(Some(first), 8 * KIB, 0);
        assert_eq!(accounts.total_bytes(), 16 * KIB);
    }
}
