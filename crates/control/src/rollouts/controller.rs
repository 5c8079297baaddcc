//! The leader's task that decides about versions on trial and about canaries.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{
    Changes, Cluster,
    state::{ChangeKind, Command, Decision, Outcome, Refusal, RolloutStep, Table, Verdict},
};
use tracing::{debug, info, warn};

use super::{
    canaries::Canaries,
    first_releases,
    measurements::{LatestReports, Measurements},
    outline::OutlineCache,
    progress::Phase,
    trials::active_trials,
    verdicts::due_decisions,
};
use crate::{change_priority::PriorityRequest, running_index::RunningIndex};

pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the decisions that are due while this node is the leader. Never returns.
pub async fn run(cluster: Cluster, outlines: Arc<OutlineCache>, index: RunningIndex) {
    let (mut changes, mut idle_at, mut seen_version) = (cluster.changes(), None, 0);
    let (mut reports, mut priority) = (LatestReports::default(), PriorityRequest::new(&cluster));
    loop {
        // The timeout is the usual way for a round to begin.
        let _ = tokio::time::timeout(ROUND_INTERVAL, next_activation(&mut changes)).await;
        // A trial begins only with a new version, and a canary only with a new version or a new record. After an
        // upgrade of the storage format, the records must name their releases before the next release arrives.
        let position = cluster.read(|state| {
            (
                state.documents().current_version(),
                state.records().table_revision(Table::Canaries),
                state.format(),
            )
        });
        if cluster.leads() && idle_at != Some(position) {
            idle_at = (!decide(&cluster, &outlines, &index, &mut seen_version, &mut reports, &mut priority)
                .await)
                .then_some(position);
        }
    }
}

async fn next_activation(changes: &mut Changes) {
    while let Some(batch) = changes.next().await {
        if batch.iter().any(|change| matches!(change.kind, ChangeKind::Document(_))) {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Proposes the decisions that are due, and returns whether anything was in progress. `seen_version` is the version of the
/// document in the previous round.
async fn decide(
    cluster: &Cluster,
    outlines: &OutlineCache,
    index: &RunningIndex,
    seen_version: &mut u64,
    reports: &mut LatestReports,
    priority: &mut PriorityRequest<'_>,
) -> bool {
    let (begun, mut was_overtaken) = (tokio::time::Instant::now(), false);
    let canaries = Canaries::read(cluster, outlines, index).await.unwrap_or_default();
    if std::mem::replace(seen_version, canaries.version) != canaries.version
        && let Some(writes) = first_releases::preserve(cluster, &canaries, outlines, index).await
        && !writes.is_empty()
    {
        propose(cluster, Command::WriteRecords(writes)).await;
    }
    let is_running = canaries.active.iter().any(|canary| matches!(canary.progress.phase, Phase::Running(_)));
    let (trials, [past, writes]) = (active_trials(cluster, outlines).await, canaries.reconcile());
    let is_busy = is_running || !writes.is_empty() || !trials.is_empty();
    // These are separate commands, so that a full table of past results cannot prevent the removals.
    for writes in [past, writes].into_iter().filter(|writes| !writes.is_empty()) {
        propose(cluster, Command::WriteRecords(writes)).await;
    }
    let is_measuring = is_running || trials.iter().any(|active| active.trial.terms.watch_ms.is_some());
    let measurements = if is_measuring {
        Measurements::gather_with(cluster, outlines.executor, reports).await
    } else {
        *reports = LatestReports::default();
        Measurements::default()
    };
    let commands = outlines.executor.run(move || {
        let of_trials =
            trials.iter().filter_map(|trial| Some(trial.command_for(trial.judge(&measurements)?)));
        of_trials.chain(due_decisions(&canaries, &measurements)).collect::<Vec<_>>()
    });
    for command in commands.await.unwrap_or_default() {
        was_overtaken |= propose(cluster, command).await;
    }
    priority.after_attempt(was_overtaken, begun.elapsed() + ROUND_INTERVAL).await;
    is_busy
}

/// Proposes a command once. After a failure, the next round decides again from the state at that time. Returns whether
/// another change of the document came first.
pub(super) async fn propose(cluster: &Cluster, command: Command) -> bool {
    let decision = match &command {
        Command::EndTrial(decision)
        | Command::Rollout {
            step: RolloutStep::Revert(decision) | RolloutStep::DecideCanary(decision),
            ..
        } => Some(decision.clone()),
        _ => None,
    };
    match cluster.propose(command, PROPOSE_TIMEOUT).await {
        Ok(Outcome::Refused(refusal)) => {
            debug!(%refusal, "a rollout decision was overtaken by another change");
            return matches!(refusal, Refusal::StaleDocument { .. } | Refusal::Staging { .. });
        }
        Ok(_) => decision.iter().for_each(log_decision),
        Err(error) => warn!(%error, "cannot commit a rollout decision: retrying"),
    }
    false
}

fn log_decision(decision: &Decision) {
    let (Decision { version, route, verdict, reason, .. }, secret) = (decision, decision.secret());
    let (subject, route) = match (secret, route) {
        (Some(_), _) => ("rotation of a secret", None),
        (None, Some(route)) => ("canary", Some(route.as_str())),
        (None, None) => ("configuration version", None),
    };
    if matches!(verdict, Verdict::Reverted | Verdict::RevertFailed | Verdict::Failed) {
        warn!(version, route, secret, %reason, "{subject} {}", verdict.name());
    } else {
        info!(version, route, secret, %reason, "{subject} {}", verdict.name());
    }
}
