//! Watches the errors after the rotation of a stored secret, and restores the replaced value if they rise.
//!
//! The record of a watch is written before the new value, so no failure can leave that value active without its watch.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{Cause, Command, Decision, RecordWrite, RolloutStep, State, Table, Verdict},
};
use gogate_telemetry::clock::wall_clock_ms;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    change_analysis::{ChangeScope, TrafficCounts},
    controller::{ROUND_INTERVAL, propose},
    hangs::BACKLOG_DELAY_MAX,
    measurements::{LatestReports, Measurements},
    outline::OutlineCache,
    trials::REVERT_AUTHOR_PREFIX,
};
use crate::{
    records::{RecordTable, Stored},
    secrets::stored::{SecretDescription, StoredSecrets},
};

/// The watches, by the name of the secret.
const WATCHES: RecordTable<SecretWatch> = RecordTable::new(Table::SecretWatches);

/// The interval at which the leader removes the replaced values that have expired.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// A watch lasts at most this much longer than requested.
pub const EXTENSION_MAX: Duration = BACKLOG_DELAY_MAX;

/// How long after the end of its watch a new value may still arrive.
const WRITE_ALLOWANCE_MS: u64 = 30_000;

/// The value of a record in [`Table::SecretWatches`].
#[derive(Serialize, Deserialize)]
struct SecretWatch {
    /// The watched version of the secret.
    version: u64,
    /// The end of the watch on the replicated clock.
    ends_at_ms: u64,
    #[serde(default)]
    watch_ms: u64,
    baseline: TrafficCounts,
}

type Judgement = ((Verdict, Cause), String);

/// Returns the command that watches `version` of a secret, which is about to be stored. It supersedes an earlier watch.
pub async fn begin(cluster: &Cluster, name: &str, version: u64, watch_ms: u64) -> Command {
    let baseline = Measurements::gather(cluster).await.baseline();
    let (now_ms, earlier) =
        cluster.read(|state| (state.trial_clock_ms(), WATCHES.get(state.records(), name)));
    let watch = SecretWatch { version, ends_at_ms: now_ms + watch_ms, watch_ms, baseline };
    let write = WATCHES.put(name, &watch);
    match earlier.ok().flatten().map(|earlier| earlier.value).filter(|earlier| earlier.version < version) {
        Some(earlier) => with_decision(write, name, earlier.version, superseded_by(version)),
        None => Command::WriteRecords(vec![write]),
    }
}

/// Returns the start of the reason of a decision about `version` of a secret.
pub fn reason_prefix(version: u64) -> String {
    format!("version {version}: ")
}

fn superseded_by(version: u64) -> Judgement {
    ((Verdict::Superseded, Cause::Operator), format!("version {version} replaced it"))
}

fn with_decision(write: RecordWrite, name: &str, version: u64, (verdict, reason): Judgement) -> Command {
    let decision = Decision::about_secret(name, verdict, reason_prefix(version) + &reason, wall_clock_ms());
    Command::Rollout {
        step: RolloutStep::DecideCanary(decision),
        command: Box::new(Command::WriteRecords(vec![write])),
    }
}

/// Makes the decisions that are due while this node is the leader. Never returns.
pub async fn run(cluster: Cluster, outlines: Arc<OutlineCache>, secrets: StoredSecrets) {
    let (mut next_cleanup, mut reports) = (Instant::now(), LatestReports::default());
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if !cluster.leads() {
            continue;
        }
        if Instant::now() >= next_cleanup {
            secrets.remove_expired_values().await;
            next_cleanup = Instant::now() + CLEANUP_INTERVAL;
        }
        // An unreadable watch stays undecided until the next rotation replaces it.
        let watches = cluster.read(|state| WATCHES.list(state.records(), "")).into_iter();
        let watches: Vec<_> = watches.filter_map(|(name, watch)| Some((name, watch.ok()?))).collect();
        if watches.is_empty() {
            reports = LatestReports::default();
            continue;
        }
        let measurements = Measurements::gather_with(&cluster, outlines.executor, &mut reports).await;
        for (name, Stored { revision, value: watch }) in watches {
            let judge = Judge { cluster: &cluster, outlines: &outlines, secrets: &secrets, name: &name };
            let Some(judgement) = judge.decide(&watch, &measurements, revision).await else {
                continue;
            };
            let removal = WATCHES.remove(name.clone()).if_revision(revision);
            propose(&cluster, with_decision(removal, &name, watch.version, judgement)).await;
        }
    }
}

/// Decides about the watch of one secret.
struct Judge<'a> {
    cluster: &'a Cluster,
    outlines: &'a OutlineCache,
    secrets: &'a StoredSecrets,
    name: &'a str,
}

impl Judge<'_> {
    /// Returns `None` while the watch continues.
    async fn decide(
        &self,
        watch: &SecretWatch,
        measurements: &Measurements,
        revision: u64,
    ) -> Option<Judgement> {
        let since = measurements.since_rotation(revision);
        let &SecretWatch { version, ends_at_ms, watch_ms, ref baseline } = watch;
        let now_ms = self.cluster.read(State::trial_clock_ms);
        let current = self.secrets.get(self.name).map(|secret| secret.description).unwrap_or_default();
        if current.version < version {
            let is_late = now_ms > ends_at_ms + WRITE_ALLOWANCE_MS;
            return is_late.then(|| ((Verdict::Superseded, Cause::Operator), "it is not stored".to_owned()));
        }
        if current.version > version {
            // The revert and its decision are separate writes, so the secret's author carries the reason between them.
            return Some(match current.by.strip_prefix(&revert_author(version)) {
                Some(reason) => ((Verdict::Reverted, Cause::Errors), reason.to_owned()),
                None => superseded_by(current.version),
            });
        }
        let scope = self.scope(&current).await?;
        let Some(jump) = scope.find_jumps(baseline, &since).into_iter().next() else {
            let needs_more_time = scope.awaits_responses(&since)
                || since.is_too_short(watch_ms)
                || measurements.lacks_traffic(baseline, &since);
            let delay_ms = if needs_more_time { EXTENSION_MAX.as_millis() as u64 } else { 0 };
            return (now_ms >= ends_at_ms + delay_ms)
                .then(|| ((Verdict::Accepted, Cause::Healthy), scope.summarize(baseline, &since)));
        };
        let Some(mut undone) = self.secrets.undone(self.name) else {
            let reason = format!("{}, but the previous value is not available", jump.reason);
            return Some(((Verdict::RevertFailed, Cause::Errors), reason));
        };
        undone.description.by = revert_author(version) + &jump.reason;
        // After a failure, or a concurrent rotation, the next round decides again.
        let is_watched_version = undone.description.version == version + 1;
        (is_watched_version && self.secrets.put(self.name, &undone).await.is_ok())
            .then_some(((Verdict::Reverted, Cause::Errors), jump.reason))
    }

    /// Returns the routes of the secret's part, or all routes if the secret belongs to no team.
    async fn scope(&self, secret: &SecretDescription) -> Option<ChangeScope> {
        let current = self.cluster.read(|state| state.documents().stored_current().cloned());
        let Some((part, current)) = secret.part.clone().zip(current) else {
            return Some(ChangeScope::default());
        };
        let outline = self.outlines.get_stored(&current).await?;
        Some(outline.scope_of_change(&outline, &[part].into()))
    }
}

fn revert_author(version: u64) -> String {
    format!("{REVERT_AUTHOR_PREFIX}{version}: ")
}
