//! `/v1/rollouts`: the versions on trial, errors that jumped after a change, and the recent decisions.

use std::sync::Arc;

use gogate_api as api;
use gogate_cluster::state::{Decision, State, Verdict};
use gogate_control::rollouts::{
    canaries::failed_routes,
    change_analysis::TrafficCounts,
    measurements::{ChangeMeasurements, Measurements},
    trials::{ActiveTrial, active_trials},
};
use gogate_telemetry::metrics;
use prometheus::proto::MetricFamily;

use crate::{
    call::invocation::Invocation, context::Context, error::ApiError, resources::common::time::rfc3339,
};

/// Maximum number of regressions that are reported for one version.
const REGRESSIONS_MAX: usize = 20;

/// Maximum number of later versions that are searched for a rollback. Nodes measure only the last few changes.
const LATER_VERSIONS_MAX: usize = 8;

/// `GET /v1/rollouts`
pub(crate) async fn get(call: Invocation<'_>) -> Result<api::Rollouts, ApiError> {
    let context = call.context;
    call.ensure_consistent().await?;
    let measurements = cached_measurements(context).await;
    let trials = active_trials(&context.cluster, &context.published.outlines).await;
    let (present, mut regressions) = (measurements.baseline(), Vec::new());
    for (version, change) in measurements.changes().into_iter().rev() {
        if change.after.has_errors() {
            regressions
                .extend(find_regressions(context, version, &change, &present).await.unwrap_or_default());
        }
    }
    // The decisions are read after the trials, so that a trial which has just ended is in at least one list.
    let decisions = context.cluster.read(|state| {
        state.rollouts().decisions().rev().map(|(_, decision)| to_api_decision(decision)).collect()
    });
    Ok(api::Rollouts {
        trials: trials.iter().map(|trial| to_api_trial(trial, &measurements)).collect(),
        regressions,
        decisions,
    })
}

pub(super) async fn cached_measurements(context: &Context) -> Arc<Measurements> {
    context.views.measurements.get(Measurements::gather(&context.cluster)).await
}

/// Returns the errors that jumped after `version` and are still elevated in the `present` traffic. Returns
/// `None` if the version has been rolled back or has left the history.
async fn find_regressions(
    context: &Context,
    version: u64,
    change: &ChangeMeasurements,
    present: &TrafficCounts,
) -> Option<Vec<api::Regression>> {
    let (previous, changed, later) = context.cluster.read(|state| {
        let documents = state.documents();
        let previous = documents.history().rev().find(|stored| stored.version < version)?;
        let later: Vec<_> = documents
            .history()
            .filter(|stored| stored.version > version)
            .take(LATER_VERSIONS_MAX)
            .cloned()
            .collect();
        Some((previous.clone(), documents.stored(version)?.clone(), later))
    })?;
    let outlines = &context.published.outlines;
    let (old, new) = (outlines.get_stored(&previous).await?, outlines.get_stored(&changed).await?);
    let (parts, mut active) = (new.changed_parts(&old), new.clone());
    for version in &later {
        active = outlines.get_stored(version).await?;
        if parts.is_disjoint(&active.changed_parts(&old)) {
            return None;
        }
    }
    // A team can roll back only its part, and a rollback of the whole document would undo other teams' changes.
    let part = parts.first().filter(|part| parts.len() == 1 && old.has_part(part) && active.is_divided());
    let scope = new.scope_of_change(&old, &parts);
    let lasting = scope.find_jumps(&change.before, present);
    let mut jumps = scope.find_jumps(&change.before, &change.after);
    jumps.retain(|jump| lasting.iter().any(|other| other.route == jump.route));
    let regressions = jumps.into_iter().take(REGRESSIONS_MAX).map(|jump| api::Regression {
        version,
        previous: previous.version,
        part: part.cloned(),
        route: jump.route.map(|route| route.to_string()),
        reason: jump.reason,
    });
    Some(regressions.collect())
}

fn to_api_trial(active: &ActiveTrial, measurements: &Measurements) -> api::Trial {
    let trial = &active.trial;
    api::Trial {
        version: trial.version,
        previous: trial.previous.version,
        parts: active.parts.iter().cloned().collect(),
        confirm_left_ms: trial.confirmation_left_ms(active.now_ms),
        watch_left_ms: active.watch_left_ms(measurements),
        reverting: trial.is_reverting(),
        comparison: trial.terms.watch_ms.map(|_| active.comparison(measurements)).unwrap_or_default(),
    }
}

fn to_api_decision(decision: &Decision) -> api::Decision {
    let (Decision { version, route, verdict, cause, reason, at_ms }, secret) =
        (decision.clone(), decision.secret());
    api::Decision {
        at: rfc3339(at_ms),
        version,
        route: route.filter(|_| secret.is_none()),
        secret: secret.map(str::to_owned),
        verdict: verdict.name().into(),
        cause: cause.name().into(),
        reason,
    }
}

/// Returns the decisions that the history shows for `version`, newest first.
pub(crate) fn decisions_about(state: &State, version: u64) -> Vec<api::Decision> {
    let all = state.rollouts().decisions().rev().map(|(_, decision)| decision);
    all.filter(|decision| decision.version == version).map(to_api_decision).collect()
}

/// Returns the recent decisions as events, newest first.
pub(crate) fn decision_events(state: &State) -> Vec<api::PastEvent> {
    let event = |(index, decision): &(u64, Decision)| api::PastEvent {
        index: *index,
        at: rfc3339(decision.at_ms),
        event: "decision".into(),
        decision: Some(to_api_decision(decision)),
        ..api::PastEvent::default()
    };
    state.rollouts().decisions().rev().map(event).collect()
}

pub(crate) fn metric_families(context: &Context) -> Vec<MetricFamily> {
    let (trials, totals) =
        context.cluster.read(|state| (state.rollouts().trials().count(), state.rollouts().totals().clone()));
    let totals = totals
        .into_iter()
        .map(|((verdict, cause), count)| (vec![("verdict", verdict.name()), ("cause", cause.name())], count));
    let table = context.proxy.table();
    let percentages = table
        .canaries()
        .iter()
        .map(|split| (vec![("route", &*split.route)], f64::from(split.percent(&table.upstreams))));
    let (failed, ages) = (
        context.cluster.read(|state| failed_routes(state.records(), &table)),
        context.published.recorder.step_ages(),
    );
    let canaries = || table.canaries().iter().map(|split| (vec![("route", &*split.route)], split));
    let overdue = canaries().map(|(labels, split)| {
        (
            labels,
            ages.get(&split.route)
                .map_or(0.0, |age| age.saturating_sub(split.settings.interval).as_secs_f64()),
        )
    });
    let last_revert_ms = context.cluster.read(|state| {
        let mut decisions = state.rollouts().decisions().map(|(_, decision)| decision);
        decisions
            .rfind(|own| matches!(own.verdict, Verdict::Reverted | Verdict::RevertFailed))
            .map_or(0, |own| own.at_ms)
    });
    let mut families = vec![
        metrics::gauge(
            metrics::CANARY_FAILED,
            "1 if the cluster has given up a route's canary.",
            canaries().map(|(labels, split)| (labels, f64::from(failed.contains(&split.route)))),
        ),
        metrics::gauge(
            metrics::CANARY_OVERDUE_SECONDS,
            "Time by which a canary's current step exceeds its interval.",
            overdue,
        ),
        metrics::gauge(
            metrics::LAST_REVERT_TIMESTAMP_SECONDS,
            "Unix time of the latest automatic revert of a version or a secret.",
            [(vec![], last_revert_ms as f64 / 1e3)],
        ),
        metrics::gauge(
            metrics::CONFIG_TRIALS,
            "Versions that await a confirmation or are watched.",
            [(vec![], trials as f64)],
        ),
        metrics::counter(
            metrics::ROLLOUT_DECISIONS_TOTAL,
            "Decisions about versions on trial and canaries.",
            totals,
        ),
        metrics::gauge(
            metrics::CANARY_PERCENT,
            "Percentage of a route's requests that its canary receives.",
            percentages,
        ),
    ];
    families.retain(|family| !family.get_metric().is_empty());
    families
}
