//! Connects a node's [`Enforcer`] with the replicated consumers, usage and bans.
//!
//! Separate loops publish every change of the state to the enforcer, report the enforcer's counts to the log, and keep its
//! [`clock`] in agreement with the other nodes. A slow disk or a missing leader therefore never delays a revocation.

mod clock;

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join5};
use gogate_consumers::{
    ConsumerChange, ConsumerState, Contact, Enforcer, Reporter, UsageBatch, UsageReport,
    internal::BatchWithTargets,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use self::clock::ClockKeeper;
use crate::{
    error::ProposeError,
    handle::Cluster,
    platform,
    state::{Command, LEASE, State, TARGET_USAGE_SINCE},
};

/// The topic for [`Cluster::wait_until_enforced`] after a change of consumers or bans.
pub const CONSUMERS_TOPIC: &str = "consumers";

/// The interval between two usage reports of a node. Together with the commit latency, it bounds the excess over a quota.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// The interval at which a node that has nothing to report checks that its state is current.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// After waiting this long for the cluster, a node limits itself to its share of each quota.
const DELAY_THRESHOLD: Duration = Duration::from_secs(1);

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The pause while a worker finishes counting a request in a batch that was just closed.
const WORKER_PAUSE: Duration = Duration::from_millis(1);

/// The task that supplies a node's [`Enforcer`] and reports its counts.
pub struct Metering {
    cluster: Cluster,
    enforcer: Arc<Enforcer>,
    reporter: Reporter,
    clock: ClockKeeper,
    /// The state that the enforcer uses.
    published: watch::Sender<ConsumerState>,
}

impl Metering {
    /// Publishes this node's current state to `enforcer`, so that it is complete before the first request.
    #[must_use]
    pub fn new(cluster: Cluster, enforcer: Arc<Enforcer>) -> Self {
        let reporter = Reporter { node: cluster.node_id(), process: platform::random() };
        let clock = ClockKeeper::new(cluster.clone(), enforcer.clone());
        let metering = Self { cluster, enforcer, reporter, clock, published: watch::Sender::default() };
        metering.publish();
        if metering.has_consumers() {
            metering.set_contact(Contact::Delayed);
        }
        metering
    }

    /// Runs until the future is dropped.
    pub async fn run(&self) {
        self.boxed_run().await;
    }

    fn boxed_run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (clock, ticks) = (self.clock.run(), self.tick());
            join5(self.follow_state(), self.confirm_enforcement(), self.exchange_usage(), clock, ticks).await;
        })
    }

    /// Returns once the cluster has recorded all requests that were counted before the call. [`Self::run`] must be running.
    pub async fn flush(&self) {
        if self.cluster.is_removed() || self.cluster.absence().is_some() {
            // This node's state never shows the batches as recorded, and it may be unable to save them for a later process.
            for usage in self.unconfirmed_batches_with_targets() {
                if !self.cluster.propose_at_former_members(&self.command_for(usage), CALL_TIMEOUT).await {
                    tracing::warn!(
                        "cannot report the last usage of this node, which is no longer a working member"
                    );
                    break;
                }
            }
            return;
        }
        self.enforcer.close_batch();
        self.report_closed_batches().await;
    }

    /// Returns the batches that the cluster has not confirmed, in order. Call this after the last request of the process.
    #[must_use]
    pub fn unconfirmed_batches(&self) -> Vec<UsageBatch> {
        self.unconfirmed_batches_with_targets().into_iter().map(|usage| usage.batch).collect()
    }

    /// Like [`Self::unconfirmed_batches`], but with the targets of the tokens if the storage format records them.
    #[doc(hidden)]
    #[must_use]
    pub fn unconfirmed_batches_with_targets(&self) -> Vec<BatchWithTargets> {
        self.enforcer.close_batch();
        let batches = (0..).map_while(|position| self.enforcer.batch_with_targets(position, self.reporter));
        batches.map(|usage| if self.records_targets() { usage } else { usage.batch.into() }).collect()
    }

    /// Returns the usage that the cluster has not confirmed yet, for a later process to submit if this process is killed.
    #[doc(hidden)]
    #[must_use]
    pub fn preview_batches(&self) -> Vec<BatchWithTargets> {
        self.enforcer.preview_batches(self.reporter)
    }

    /// Returns whether the cluster records this node's usage promptly.
    #[doc(hidden)]
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.enforcer.view().contact == Contact::Connected
    }

    /// Returns the random number that identifies this process in its reports.
    #[doc(hidden)]
    #[must_use]
    pub fn process(&self) -> u64 {
        self.reporter.process
    }

    /// Like [`Self::unconfirmed_batches`], but returns only the counts of requests.
    #[must_use]
    pub fn unconfirmed_reports(&self) -> Vec<UsageReport> {
        self.unconfirmed_batches().into_iter().map(|batch| batch.report).collect()
    }

    /// Waits until a majority has confirmed the time, and returns that Unix time in milliseconds.
    pub async fn confirmed_time_ms(&self) -> u64 {
        self.clock.wait_until_confirmed().await;
        self.clock.now_ms()
    }

    /// Commits a batch, which may be from an earlier process. Repeating the call never counts a request twice.
    pub async fn submit_batch(&self, batch: UsageBatch) -> Result<(), ProposeError> {
        self.submit_with_targets(batch.into()).await
    }

    /// Like [`Self::submit_batch`], but also commits the targets of the tokens if the storage format records them.
    #[doc(hidden)]
    pub async fn submit_with_targets(&self, usage: BatchWithTargets) -> Result<(), ProposeError> {
        self.cluster.propose(self.command_for(usage), CALL_TIMEOUT).await.map(drop)
    }

    fn command_for(&self, usage: BatchWithTargets) -> Command {
        if usage.has_targets() && self.records_targets() {
            Command::RecordUsage(Box::new(usage))
        } else {
            Command::Consumers(usage.batch.into())
        }
    }

    /// Like [`Self::submit_batch`] for a batch without details.
    pub async fn submit(&self, report: UsageReport) -> Result<(), ProposeError> {
        self.submit_batch(UsageBatch { report, details: None }).await
    }

    fn records_targets(&self) -> bool {
        self.cluster.read(State::format) >= TARGET_USAGE_SINCE
    }

    fn has_consumers(&self) -> bool {
        self.published.borrow().catalog().directory.count() > 0
    }

    /// Publishes this node's state to the enforcer now. [`Self::run`] does so shortly after each change.
    pub fn publish(&self) {
        // The channel's lock keeps a concurrent call from replacing the state with an older one.
        self.published.send_modify(|published| {
            *published = self.cluster.read(|state| state.consumers().clone());
            self.enforcer.publish(published, self.reporter);
        });
    }

    async fn follow_state(&self) {
        // This subscription also fires when the whole state is replaced, which need not change the revision.
        let mut replacements = self.cluster.sealed_changes();
        loop {
            let mut applied = self.cluster.watch_applied_index();
            self.publish();
            let version_of = |state: &ConsumerState| (state.revision(), state.has_ledger());
            let published = version_of(&self.published.borrow());
            let changed = async {
                while self.cluster.read(|state| version_of(state.consumers())) == published {
                    applied.changed().await.ok()?;
                }
                Some(())
            };
            tokio::select! {
                Some(()) = changed => {}
                () = replacements.next() => {}
            }
        }
    }

    /// Confirms each published revision to the admin calls that wait for it. A revocation is confirmed only after the commit
    /// index is on disk, because a node that restarts without its peers would otherwise accept the key again.
    async fn confirm_enforcement(&self) {
        let (mut published, mut persisted) = (self.published.subscribe(), 0);
        loop {
            let (revision, restriction) = {
                let state = published.borrow_and_update();
                (state.revision(), state.restriction_revision())
            };
            if restriction != persisted && !self.cluster.persist_commit_index().await {
                sleep(PROBE_INTERVAL).await;
                continue;
            }
            persisted = restriction;
            self.cluster.mark_enforced(CONSUMERS_TOPIC, revision);
            // The sender is a field of `self`, so the channel cannot close.
            let _ = published.changed().await;
        }
    }

    /// Advances the time at which the enforcer dates used tokens. This is a loop of its own, because an exchange with the
    /// cluster lasts as long as a partition.
    async fn tick(&self) {
        loop {
            let _ = self.published.subscribe().wait_for(|state| !state.catalog().is_empty()).await;
            self.enforcer.tick(Instant::now().into_std());
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn exchange_usage(&self) {
        let (mut next_probe, mut lateness) = (Instant::now(), Duration::ZERO);
        loop {
            let _ = self.published.subscribe().wait_for(|state| !state.catalog().is_empty()).await;
            let next_report = Instant::now() + REPORT_INTERVAL;
            self.while_watching_contact(lateness, async {
                self.clock.wait_until_confirmed().await;
                self.enforcer.close_batch();
                if self.enforcer.has_closed_batch() {
                    self.report_closed_batches().await;
                } else if self.has_consumers() && next_probe <= Instant::now() {
                    while self.cluster.linearizable(CALL_TIMEOUT).await.is_err() {
                        sleep(RETRY_PAUSE).await;
                    }
                    next_probe = Instant::now() + PROBE_INTERVAL;
                }
                self.remove_ended_bans().await;
            })
            .await;
            lateness = next_report.elapsed();
            sleep_until(next_report).await;
        }
    }

    /// Runs one exchange with the cluster, and restricts the enforcer for as long as the exchange is overdue.
    /// `lateness` is the time by which the previous exchange has delayed this one. It counts as waiting, because the
    /// requests of that time are unreported too.
    async fn while_watching_contact(&self, lateness: Duration, exchange: impl Future<Output = ()>) {
        let (mut exchange, partitioned_at) = (std::pin::pin!(exchange), Instant::now() + LEASE);
        if timeout(DELAY_THRESHOLD.saturating_sub(lateness), exchange.as_mut()).await.is_err() {
            self.set_contact(Contact::Delayed);
            if timeout_at(partitioned_at, exchange.as_mut()).await.is_err() {
                self.set_contact(Contact::Partitioned);
                tracing::warn!(
                    "cannot exchange the usage of consumers with the cluster; quotas follow each plan's `on_partition`"
                );
                exchange.await;
                tracing::info!("the usage of consumers is exchanged with the cluster again");
            }
        }
        self.set_contact(Contact::Connected);
    }

    fn set_contact(&self, contact: Contact) {
        self.enforcer.set_contact(contact, self.cluster.read(|state| state.spenders(self.reporter.node)));
    }

    fn report_closed_batches(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while self.enforcer.has_closed_batch() {
                let Some(usage) = self.enforcer.batch_with_targets(0, self.reporter) else {
                    sleep(WORKER_PAUSE).await;
                    continue;
                };
                let (sequence, mut published) = (usage.batch.report.sequence, self.published.subscribe());
                let recorded = async {
                    let _ = published.wait_for(|state| state.last_sequence(self.reporter) >= sequence).await;
                };
                let attempt = async {
                    let is_committed = self.submit_with_targets(usage).await.is_ok();
                    sleep(if is_committed { CALL_TIMEOUT } else { RETRY_PAUSE }).await;
                };
                tokio::select! {
                    () = recorded => {}
                    () = attempt => {}
                }
            }
        })
    }

    /// On the leader, frees the memory of ended bans. Every node stops enforcing a ban at its end without this.
    async fn remove_ended_bans(&self) {
        let now_ms = self.clock.now_ms();
        let has_ended_bans = self.published.borrow().catalog().bans.has_ended_bans(now_ms);
        if has_ended_bans && self.cluster.leads() {
            // Ignore a failure, because the next round repeats the command.
            let _ = self
                .cluster
                .propose(Command::Consumers(ConsumerChange::RemoveEndedBans(now_ms)), CALL_TIMEOUT)
                .await;
        }
    }
}
