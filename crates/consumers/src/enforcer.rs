//! Publishes the view that a node's workers read, and turns their counts into usage reports.
//!
//! Workers add to an open batch. The control plane closes that batch, reports it under a sequence number until the replicated
//! state contains that number, and only then reports the next batch. Because the state ignores a repeated number, a report
//! with an unknown outcome can be sent again without being counted twice.

use std::{
    net::IpAddr,
    ops::Deref,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering, fence},
    },
    time::Instant,
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::{
    period::Hour,
    request_counts::RequestCounts,
    state::{
        ConsumerState,
        catalog::Catalog,
        consumer::ConsumerId,
        usage::{Reporter, UsageReport},
    },
    target::Identity,
    view::{Clock, ClosedBatch, Contact, EnforcerView},
};

/// Maximum number of consumers in one report, so that the report fits into a log entry.
const COUNTS_PER_REPORT_MAX: usize = 30_000;

/// A partitioned node closes one batch per hour. Beyond this number of batches, the oldest hours are merged.
const CLOSED_BATCHES_MAX: usize = 100;

/// One node's access to consumers and bans, and its count of admitted requests.
#[derive(Debug)]
pub struct Enforcer {
    view: ArcSwap<EnforcerView>,
    /// The revision of the newest ban, or 0 if there is no ban.
    ban_revision: AtomicU64,
    /// The sequence number of the oldest closed batch. The lock also serializes updates of the view. Requests never take it.
    sequence: Mutex<u64>,
}

impl Enforcer {
    /// Creates an enforcer without consumers and bans.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        let view = EnforcerView {
            catalog: Catalog::default(),
            clock,
            hour: Hour::at(clock.unix_ms),
            contact: Contact::Connected,
            nodes: 1,
            open: Arc::new(RequestCounts::with_capacity(0)),
            write_permit: Arc::default(),
            closed: Vec::new(),
            credits: Arc::new(RequestCounts::with_capacity(0)),
        };
        Self { view: ArcSwap::from_pointee(view), ban_revision: AtomicU64::new(0), sequence: Mutex::new(1) }
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> impl Deref<Target = Arc<EnforcerView>> + use<> {
        self.view.load()
    }

    /// Returns a number that changes when a ban is added, or 0 if there is no ban.
    #[inline]
    #[must_use]
    pub fn ban_revision(&self) -> u64 {
        self.ban_revision.load(Ordering::Acquire)
    }

    /// Returns whether the address that `address` returns is banned. The callback is not called while there is no ban.
    #[inline]
    pub fn is_address_banned(&self, address: impl FnOnce() -> IpAddr, now: Instant) -> bool {
        self.ban_revision() != 0 && {
            let view = self.view();
            view.catalog.bans.refuses_address(address(), view.clock.unix_ms_at(now))
        }
    }

    /// Returns whether a consumer, subject or token is banned.
    #[inline]
    #[must_use]
    pub fn is_identity_banned(&self, identity: Identity, now: Instant) -> bool {
        self.ban_revision() != 0 && {
            let view = self.view();
            view.catalog.bans.refuses_identity(identity, view.clock.unix_ms_at(now))
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut EnforcerView, &mut u64) -> T) -> T {
        let mut sequence = self.sequence.lock();
        let mut view = EnforcerView::clone(&self.view.load());
        let result = change(&mut view, &mut sequence);
        self.view.store(Arc::new(view));
        result
    }

    /// Makes requests use `state`, and drops the batch that `state` has recorded for `reporter`.
    pub fn publish(&self, state: &ConsumerState, reporter: Reporter) {
        self.update(|view, sequence| {
            view.catalog = state.catalog().clone();
            if state.last_sequence(reporter) >= *sequence && !view.closed.is_empty() {
                view.closed.remove(0);
                *sequence += 1;
            }
        });
        let has_bans = state.catalog().bans.count() > 0;
        self.ban_revision.store(if has_bans { state.ban_revision() } else { 0 }, Ordering::Release);
    }

    /// Sets the state of the contact with a cluster of `nodes` nodes. A single node knows all usage, so it is always connected.
    pub fn set_contact(&self, contact: Contact, nodes: usize) {
        self.update(|view, _| {
            view.contact = if nodes > 1 { contact } else { Contact::Connected };
            view.nodes = nodes.max(1) as u64;
        });
    }

    /// Sets the cluster's time. This does not change the hour in which requests are counted.
    pub fn set_clock(&self, clock: Clock) {
        self.update(|view, _| view.clock = clock);
    }

    /// Counts requests in `hour`, including those of the open batch.
    pub fn correct_hour(&self, hour: Hour) {
        self.update(|view, _| view.hour = hour);
    }

    /// Counts further requests in `hour`.
    pub fn begin_hour(&self, hour: Hour) {
        if self.view().hour == hour {
            return;
        }
        self.update(|view, _| {
            // Without consumers, nothing is reported, and the empty batches would accumulate.
            if view.catalog.directory.count() > 0 {
                close_open_batch(view);
            }
            view.hour = hour;
            if view.closed.len() > CLOSED_BATCHES_MAX {
                // The first batch must not change, because the cluster may have recorded it.
                let older = view.closed.remove(1);
                let counts: Vec<_> = older.counts.iter().chain(view.closed[1].counts.iter()).collect();
                view.closed[1] = final_batch(view.closed[1].hour, &counts);
            }
        });
    }

    /// Closes the open batch if it has any request.
    pub fn close_batch(&self) {
        if self.view().open.iter().next().is_some() {
            self.update(|view, _| close_open_batch(view));
        }
    }

    /// Returns whether a closed batch waits to be recorded.
    #[must_use]
    pub fn has_closed_batch(&self) -> bool {
        !self.view().closed.is_empty()
    }

    /// Returns the report of the closed batch at `position`, where 0 is the oldest. Request the positions in ascending order.
    /// Returns `None` if there is no such batch, or if a worker may still add to it.
    #[must_use]
    pub fn report(&self, position: usize, reporter: Reporter) -> Option<UsageReport> {
        self.update(|view, sequence| {
            let batch = view.closed.get(position).filter(|batch| batch.writers.strong_count() == 0)?;
            // The fence pairs with the release of the last write permit, and makes all additions visible.
            fence(Ordering::Acquire);
            let (hour, mut counts) = (batch.hour, batch.counts.iter().collect::<Vec<_>>());
            counts.sort_unstable();
            if counts.len() > COUNTS_PER_REPORT_MAX {
                let parts = counts.chunks(COUNTS_PER_REPORT_MAX).map(|part| final_batch(hour, part));
                view.closed.splice(position..=position, parts);
                counts.truncate(COUNTS_PER_REPORT_MAX);
            }
            Some(UsageReport { reporter, sequence: *sequence + position as u64, hour, counts })
        })
    }
}

fn close_open_batch(view: &mut EnforcerView) {
    let next = Arc::new(RequestCounts::with_capacity(view.open.iter().count()));
    let counts = std::mem::replace(&mut view.open, next);
    let writers = Arc::downgrade(&std::mem::take(&mut view.write_permit));
    view.closed.push(ClosedBatch { hour: view.hour, counts, writers });
}

fn final_batch(hour: Hour, counts: &[(ConsumerId, u64)]) -> ClosedBatch {
    ClosedBatch { hour, counts: Arc::new(RequestCounts::from_counts(counts)), writers: Weak::new() }
}
