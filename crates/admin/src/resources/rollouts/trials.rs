//! `?confirm_within`, `?watch` and `/v1/config/confirm`: puts a version on trial, and confirms it.

use std::sync::Arc;

use gogate_api as api;
use gogate_cluster::state::{
    Cause, Command, Decision, Outcome, ROLLOUTS_SINCE, RolloutStep, TrialTerms, Verdict,
};
use gogate_config::named_parts::DEFAULT_PART;
use gogate_control::{
    change::NewText,
    rollouts::{
        measurements::Measurements,
        outline::Outline,
        trials::{ActiveTrial, active_trials},
    },
};
use gogate_telemetry::clock::wall_clock_ms;

use crate::{
    call::{invocation::Invocation, once::IdempotencyKey, query::time_left, trial_options::TrialOptions},
    error::ApiError,
    resources::common::{outcome_to_error, required_format::require_format},
    work::run_on_blocking_thread,
};

/// Extends a `command` that stages `new`, so that the version is on trial if the caller has requested that. The trial
/// covers `part`, or else the parts that differ from the base version.
pub(crate) async fn with_trial(
    call: Invocation<'_>,
    part: Option<Arc<str>>,
    new: &NewText,
    command: Command,
) -> Result<Command, ApiError> {
    if !call.trial.is_requested() {
        return Ok(command);
    }
    require_format(call, ROLLOUTS_SINCE, "confirmations and watches").await?;
    let cluster = &call.context.cluster;
    // The leader ends a superseded trial only in its next round, and the new trial must not take that trial over.
    let trials = active_trials(cluster, &call.context.published.outlines).await;
    let superseded: Vec<Decision> = trials.iter().filter_map(ActiveTrial::supersession).collect();
    for decision in superseded {
        cluster.propose(Command::EndTrial(decision), time_left(call.deadline)).await?;
    }
    let (base, text) = (new.base.current.clone(), new.text.clone());
    let measurements = Measurements::gather(cluster).await;
    let TrialOptions { confirm_within_ms, watch_ms } = call.trial;
    let terms =
        run_on_blocking_thread("the change could not be compared with the current version", move || {
            let outline = Outline::parse(&text.render());
            let mut parts = match part {
                Some(part) => [part.to_string()].into(),
                None => outline
                    .changed_parts(&base.map(|base| Outline::parse(&base.text.render())).unwrap_or_default()),
            };
            if parts.is_empty() {
                parts.insert(DEFAULT_PART.to_owned());
            }
            let parts = parts.iter().map(|part| (part.clone(), outline.part_hash(part))).collect();
            let baseline = serde_json::to_vec(&measurements.baseline()).unwrap_or_default().into();
            TrialTerms { parts, confirm_within_ms, watch_ms, baseline }
        });
    Ok(Command::Rollout { step: RolloutStep::BeginTrial(terms.await?), command: Box::new(command) })
}

/// `POST /v1/config/confirm`
pub(crate) async fn confirm(
    call: Invocation<'_>,
    version: Option<u64>,
    part: Option<String>,
) -> Result<api::Confirmation, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let once = call.idempotency_key(format!("{version:?} {part:?}").as_bytes())?;
    let part = part.or_else(|| caller.part_grant().map(|grant| grant.name.clone()));
    caller.check_may_change_part(part.as_deref())?;
    require_format(call, ROLLOUTS_SINCE, "confirmations").await?;
    let mut trials = active_trials(&context.cluster, &context.published.outlines).await;
    trials.retain(|active| {
        version.is_none_or(|version| version == active.trial.version)
            && active.parts.iter().any(|own| part.as_ref().is_none_or(|part| part == own))
    });
    let version = match &trials[..] {
        // Version 0 is never on trial. The cluster refuses it, unless the call is the retry of a confirmation.
        [] => 0,
        [active] => {
            active.parts.iter().try_for_each(|part| caller.check_may_change_part(Some(part)))?;
            active.trial.version
        }
        several => {
            let versions: Vec<String> =
                several.iter().map(|active| active.trial.version.to_string()).collect();
            return Err(ApiError::Refused(format!(
                "the versions {} are on trial: specify the version or the part to confirm",
                versions.join(", ")
            )));
        }
    };
    let (verdict, cause, reason) = (Verdict::Accepted, Cause::Operator, format!("confirmed by {caller}"));
    let command =
        Command::EndTrial(Decision { version, route: None, verdict, cause, reason, at_ms: wall_clock_ms() });
    match context.cluster.propose(IdempotencyKey::wrap_command(once, command), time_left(deadline)).await? {
        Outcome::Documented { version, .. } => Ok(api::Confirmation { version }),
        outcome => Err(outcome_to_error(outcome)),
    }
}
