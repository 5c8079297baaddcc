//! Publishes the view that a node's workers read, and turns their counts into usage reports.
//!
//! Workers add to an open batch. The control plane closes that batch, reports it under a sequence number until the replicated
//! state contains that number, and only then reports the next batch. Because the state ignores a repeated number, a report
//! with an unknown outcome can be sent again without being counted twice.

use std::{
    collections::BTreeMap,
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
    batch_counts::{BatchCounts, BatchEntry, Column, TARGET_COLUMNS, split_entries},
    key_expiries::KeyExpiries,
    model_names::ModelNames,
    period::Hour,
    request_counts::RequestCounts,
    shared_map::SharedMap,
    state::{
        ConsumerState,
        catalog::Catalog,
        consumer::{Consumer, ConsumerId},
        reservations::RENEWAL_INTERVAL_MS,
        target_usage::{BatchWithTargets, UsageTarget},
        token_report::TokenReport,
        usage::{BatchDetails, Reporter, UsageBatch, UsageReport},
    },
    target::Identity,
    view::{Clock, ClosedBatch, Contact, EnforcerView, KEY_USE_INTERVAL_S},
};

/// Maximum number of entries in one report, so that the report fits into a log entry.
const COUNTS_PER_REPORT_MAX: usize = 30_000;

/// A partitioned node closes one batch per hour. Beyond this number of batches, the oldest hours are merged.
const CLOSED_BATCHES_MAX: usize = 100;

/// A change of plans closes the open batch only while fewer batches wait, so that many changes cause few reports.
const BATCHES_CLOSED_BY_CHANGES_MAX: usize = 4;

/// One node's access to consumers and bans, and its count of admitted requests.
#[derive(Debug)]
pub struct Enforcer {
    view: ArcSwap<EnforcerView>,
    /// The revision of the newest ban, or 0 if there is no ban.
    ban_revision: AtomicU64,
    key_expiries: KeyExpiries,
    /// The sequence number of the oldest closed batch. The lock also serializes updates of the view. Requests never take it.
    sequence: Mutex<u64>,
    /// The refunds of requests that have outlasted a change of their plan or a reset, by the revision at their admission. Each is
    /// from a request that was in flight at such a transition, so they are few.
    overtaken_refunds: Mutex<BTreeMap<u64, Vec<(ConsumerId, Hour)>>>,
    pub(crate) model_names: ModelNames<Arc<str>>,
    pub(crate) target_names: ModelNames<UsageTarget>,
    /// The cluster's Unix time at the last call of [`Self::tick`].
    time_ms: AtomicU64,
    /// The time of the last report that had this process's reservations.
    reservations_reported_ms: AtomicU64,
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
            node: 0,
            nodes: 1,
            has_ledger: false,
            revision: 0,
            reported_keys: Arc::new(RequestCounts::with_capacity(0)),
            reported_keys_since_s: 0,
            open: Arc::new(BatchCounts::from_entries(&[])),
            write_permit: Arc::default(),
            closed: Vec::new(),
            credits: Arc::new(RequestCounts::with_capacity(0)),
            recorded_reservations: SharedMap::default(),
        };
        Self {
            view: ArcSwap::from_pointee(view),
            ban_revision: AtomicU64::new(0),
            key_expiries: KeyExpiries::new(),
            sequence: Mutex::new(1),
            overtaken_refunds: Mutex::default(),
            model_names: ModelNames::default(),
            target_names: ModelNames::default(),
            time_ms: AtomicU64::new(clock.unix_ms),
            reservations_reported_ms: AtomicU64::new(0),
        }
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

    /// Returns whether the client's consumer has been disabled or deleted, or whether its key has been revoked or has expired.
    /// If not, the key's expiry stays [watched](Self::watch_key_expiry).
    #[doc(hidden)]
    #[must_use]
    pub fn is_withdrawn(&self, Identity { account: (id, key), .. }: Identity, now: Instant) -> bool {
        if id == 0 {
            return false;
        }
        let view = self.view();
        let consumer = view.catalog.directory.with_id(id).filter(|consumer| !consumer.is_disabled);
        let Some((consumer, key)) = consumer.zip(key) else { return consumer.is_none() };
        let expires_ms =
            consumer.expiry_of_key(key).filter(|expires_ms| *expires_ms > view.clock.unix_ms_at(now));
        expires_ms.inspect(|expires_ms| self.key_expiries.register(*expires_ms)).is_none()
    }

    /// Makes [`Self::access_revision`] change when the consumer's key with the id `key` expires.
    #[doc(hidden)]
    #[inline]
    pub fn watch_key_expiry(&self, consumer: &Consumer, key: u32) {
        consumer.expiry_of_key(key).inspect(|expires_ms| self.key_expiries.register(*expires_ms));
    }

    /// Returns a value that changes when a client whose request is running may have lost its access.
    #[doc(hidden)]
    #[must_use]
    pub fn access_revision(&self, now: Instant) -> [u64; 3] {
        let view = self.view();
        [self.ban_revision(), view.revision, self.key_expiries.revision(view.clock.unix_ms_at(now))]
    }

    /// Takes back the count of a request that a view with this `revision` has admitted in `hour`.
    #[doc(hidden)]
    pub fn refund(&self, consumer: ConsumerId, hour: Hour, revision: u64) {
        let view = self.view();
        if view.catalog.ledger.transitions.has_any_since(consumer, revision) {
            self.overtaken_refunds.lock().entry(revision).or_default().push((consumer, hour));
        } else {
            view.refund(consumer, hour);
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
            (view.catalog, view.node) = (state.catalog().clone(), reporter.node);
            if state.last_sequence(reporter) >= *sequence && !view.closed.is_empty() {
                view.closed.remove(0).counts.apply_reservations(&mut view.recorded_reservations);
                *sequence += 1;
            }
            // A batch ends when one of its consumers changes plans or is reset, so that its requests are billed under the plan that admitted
            // them. Other changes leave it open, because each closed batch delays the next report by one write.
            let ledger = &view.catalog.ledger;
            if view.has_ledger
                && view.revision != state.restriction_revision()
                && view.closed.len() < BATCHES_CLOSED_BY_CHANGES_MAX
                && view.open.billed_consumers().any(|id| {
                    ledger.has_changed_plan_since(id, view.revision)
                        || ledger.transitions.has_any_since(id, view.revision)
                })
            {
                close_open_batch(view);
            }
            (view.has_ledger, view.revision) = (state.has_ledger(), state.restriction_revision());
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
        self.tick(clock.at);
    }

    /// Sets the time at which used tokens and reports are dated. Call this several times per second, also during a partition.
    pub fn tick(&self, now: Instant) {
        self.time_ms.store(self.view().clock.unix_ms_at(now), Ordering::Relaxed);
    }

    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms.load(Ordering::Relaxed)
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
            if view.catalog.directory.count() > 0 || !view.open.is_empty() {
                close_open_batch(view);
            }
            view.hour = hour;
            if view.closed.len() > CLOSED_BATCHES_MAX {
                // The first batch must not change, because the cluster may have recorded it.
                let older = view.closed.remove(1);
                let entries: Vec<_> = older.counts.entries().chain(view.closed[1].counts.entries()).collect();
                view.closed[1] = with_entries(&view.closed[1], &entries);
            }
        });
    }

    /// Closes the open batch if it has anything to report, or if the reservations of running requests must be renewed.
    pub fn close_batch(&self) {
        let age_ms = self.time_ms().abs_diff(self.reservations_reported_ms.load(Ordering::Relaxed));
        let is_renewal_due = age_ms >= RENEWAL_INTERVAL_MS
            && self.view().recorded_reservations.len() > 0
            && !self.has_closed_batch();
        if is_renewal_due || !self.view().open.is_empty() {
            self.update(|view, _| close_open_batch(view));
        }
        let overtaken = std::mem::take(&mut *self.overtaken_refunds.lock());
        for (revision, refunds) in overtaken {
            self.update(|view, _| {
                let column = |hour| if hour == view.hour { Column::Refunds } else { Column::LateRefunds };
                let entries: Vec<_> = refunds.into_iter().map(|(id, hour)| (column(hour), id, 1)).collect();
                let counts = Arc::new(BatchCounts::from_entries(&entries));
                view.closed.push(ClosedBatch { hour: view.hour, revision, counts, writers: Weak::new() });
            });
        }
    }

    /// Returns whether a closed batch waits to be recorded.
    #[must_use]
    pub fn has_closed_batch(&self) -> bool {
        !self.view().closed.is_empty()
    }

    /// Like [`Self::batch`], but returns only the counts of requests.
    #[must_use]
    pub fn report(&self, position: usize, reporter: Reporter) -> Option<UsageReport> {
        self.batch(position, reporter).map(|batch| batch.report)
    }

    /// Returns the closed batch at `position`, where 0 is the oldest. Request the positions in ascending order.
    /// Returns `None` if there is no such batch, or if a worker may still add to it.
    #[must_use]
    pub fn batch(&self, position: usize, reporter: Reporter) -> Option<UsageBatch> {
        self.batch_with_targets(position, reporter).map(|usage| usage.batch)
    }

    /// Like [`Self::batch`], but also returns the targets of the tokens.
    #[doc(hidden)]
    #[must_use]
    pub fn batch_with_targets(&self, position: usize, reporter: Reporter) -> Option<BatchWithTargets> {
        self.update(|view, sequence| {
            view.closed.get(position).filter(|batch| batch.writers.strong_count() == 0)?;
            // The fence pairs with the release of the last write permit, and makes all additions visible.
            fence(Ordering::Acquire);
            self.reservations_reported_ms.store(self.time_ms(), Ordering::Relaxed);
            Some(self.build_report(view, *sequence, position, reporter))
        })
    }

    /// Returns the reports that would follow if the open batch were closed now, but leaves that batch open. Submit them only after
    /// this process has ended, because they have the sequence numbers of its later reports, which contain more requests.
    #[doc(hidden)]
    #[must_use]
    pub fn preview_batches(&self, reporter: Reporter) -> Vec<BatchWithTargets> {
        let (mut view, sequence) = {
            let sequence = self.sequence.lock();
            (EnforcerView::clone(&self.view.load()), *sequence)
        };
        // The permit would delay the report of the open batch.
        view.write_permit = Arc::default();
        if !view.open.is_empty() {
            let counts = Arc::new(BatchCounts::from_entries(&Vec::from_iter(view.open.entries())));
            view.closed.push(ClosedBatch {
                hour: view.hour,
                revision: view.revision,
                counts,
                writers: Weak::new(),
            });
        }
        let mut reports = Vec::new();
        while reports.len() < view.closed.len() {
            reports.push(self.build_report(&mut view, sequence, reports.len(), reporter));
        }
        reports
    }

    /// Builds the report of the closed batch at `position`. A batch that exceeds one report is split into several batches first.
    fn build_report(
        &self,
        view: &mut EnforcerView,
        first_sequence: u64,
        position: usize,
        reporter: Reporter,
    ) -> BatchWithTargets {
        let batch = view.closed[position].clone();
        let mut entries: Vec<_> = batch.counts.entries().collect();
        entries.sort_unstable();
        if entries.len() > COUNTS_PER_REPORT_MAX {
            let parts = entries.chunks(COUNTS_PER_REPORT_MAX).map(|part| with_entries(&batch, part));
            view.closed.splice(position..=position, parts);
            entries.truncate(COUNTS_PER_REPORT_MAX);
        }
        let (counts, details) = split_entries(&entries, batch.revision);
        let details = BatchDetails { tokens: self.token_report(view, position), ..details };
        let report =
            UsageReport { reporter, sequence: first_sequence + position as u64, hour: batch.hour, counts };
        BatchWithTargets {
            batch: UsageBatch { report, details: view.has_ledger.then_some(details) },
            targets: view.closed[position].counts.by_name(&self.target_names, TARGET_COLUMNS),
        }
    }

    /// Returns the tokens of the closed batch at `position`, or `None` if they would not change the replicated state.
    fn token_report(&self, view: &EnforcerView, position: usize) -> Option<TokenReport> {
        let (at_ms, counts) = (self.time_ms(), &view.closed[position].counts);
        let mut reserved = view.recorded_reservations.clone();
        view.closed[..position].iter().for_each(|batch| batch.counts.apply_reservations(&mut reserved));
        let had_reservations = reserved.len() > 0;
        counts.apply_reservations(&mut reserved);
        let reserved = reserved.iter().take(COUNTS_PER_REPORT_MAX).copied().collect();
        let report = TokenReport { reserved, ..counts.token_report(&self.model_names, view.nodes, at_ms) };
        (had_reservations || report != TokenReport { at_ms, ..TokenReport::default() }).then_some(report)
    }
}

fn close_open_batch(view: &mut EnforcerView) {
    let next = Arc::new(BatchCounts::with_capacity_for(view.open.entries()));
    let counts = std::mem::replace(&mut view.open, next);
    renew_reported_keys(view, &counts);
    let writers = Arc::downgrade(&std::mem::take(&mut view.write_permit));
    view.closed.push(ClosedBatch { hour: view.hour, revision: view.revision, counts, writers });
}

/// Replaces the table of reported keys once per interval, so that it holds only the keys that are in use.
fn renew_reported_keys(view: &mut EnforcerView, batch: &BatchCounts) {
    let Some((_, now_s)) = batch.column(Column::KeyUses).iter().next() else { return };
    if view.reported_keys.has_overflowed() || now_s.abs_diff(view.reported_keys_since_s) >= KEY_USE_INTERVAL_S
    {
        view.reported_keys = Arc::new(RequestCounts::with_capacity(view.reported_keys.iter().count()));
        view.reported_keys_since_s = now_s;
    }
}

/// Returns a batch like `batch` with other entries, to which no worker can add.
fn with_entries(batch: &ClosedBatch, entries: &[BatchEntry]) -> ClosedBatch {
    ClosedBatch { counts: Arc::new(BatchCounts::from_entries(entries)), writers: Weak::new(), ..*batch }
}
