//! `/v1/canaries`: lists the canaries, and lets an operator overrule the cluster's judgement.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use gogate_api as api;
use gogate_cluster::state::{Cause, Outcome, RecordRefusal, Refusal, Table};
use gogate_config::problem::shown;
use gogate_control::rollouts::{
    canaries::{ActiveCanary, Canaries, ENFORCEMENT_TOPIC},
    progress::Phase,
    verdicts::judge_cohorts,
};
use gogate_proxy::{CanarySplit, RoutingTable};
use tokio::time::Instant;

use super::summary::cached_measurements;
use crate::{
    call::{invocation::Invocation, once::IdempotencyKey, query::time_left},
    context::Context,
    error::ApiError,
    resources::common::outcome_to_error,
};

/// A listing tries to connect to at most this many promoted canaries that are down, for at most this long.
const RECHECKS_MAX: usize = 8;
const RECHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// `GET /v1/canaries`
pub(crate) async fn list(call: Invocation<'_>) -> Result<Vec<api::Canary>, ApiError> {
    let (canaries, mut figures) = (active_canaries(call).await?, BTreeMap::new());
    if canaries.active.iter().any(|canary| matches!(canary.progress.phase, Phase::Running(_))) {
        for cohort in judge_cohorts(&canaries, &*cached_measurements(call.context).await) {
            figures.extend(cohort.members.iter().map(|member| (&member.route, cohort.reason.clone())));
        }
    }
    let table = call.context.proxy.table();
    // Without requests or a health check, nothing else shows that a promoted canary has been started.
    let stopped =
        canaries.active.iter().filter(|own| own.progress.phase == Phase::Promoted && is_down(own, &table));
    let checks =
        join_all(stopped.take(RECHECKS_MAX).map(|canary| call.context.proxy.check_canary(&canary.route)));
    drop(tokio::time::timeout(RECHECK_TIMEOUT, checks).await);
    let describe = |canary: &ActiveCanary| {
        let reason = figures.get(&canary.route).unwrap_or(&canary.progress.reason);
        to_api_canary(canary, canary.progress.phase, reason.clone(), &table)
    };
    Ok(canaries.active.iter().map(describe).collect())
}

/// Waits until every live node routes by the progress that this node has stored. Returns the names of the nodes that did not
/// confirm that.
pub(crate) async fn wait_for_nodes(context: &Context) -> Vec<String> {
    let revision = context.cluster.read(|state| state.records().table_revision(Table::Canaries));
    context.cluster.wait_until_enforced(ENFORCEMENT_TOPIC, revision).await
}

/// `POST /v1/canaries/{route}/promote`, `…/abort` and `…/retry`. With `all_routes`, the other routes of the part that test the
/// same release follow. Also returns the names of the nodes that did not confirm the change.
pub(crate) async fn set_phase(
    call: Invocation<'_>,
    route: &str,
    phase: Phase,
    all_routes: bool,
) -> Result<(api::Canary, Vec<String>), ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let (once, reason, mut attempt) = (call.idempotency_key(&[])?, format!("requested by {caller}"), 0);
    let not_found = || {
        ApiError::NotFound(format!(
            "no route `{}` has a canary: `gogate canary list` shows the canaries",
            shown(route)
        ))
    };
    loop {
        let canaries = active_canaries(call).await?;
        let canary = canaries.active.iter().find(|canary| canary.route == route).ok_or_else(not_found)?;
        caller.check_may_change_part(canary.part.as_deref())?;
        if phase == Phase::Promoted {
            context.proxy.check_canary(route).await;
        }
        check_new_side_can_serve(context, canary, phase)?;
        let others = canaries
            .active
            .iter()
            .filter(|other| all_routes && other.route != route && other.has_same_release(canary));
        let moved: Vec<_> = [canary].into_iter().chain(others).collect();
        let command =
            canaries.transition(&moved, phase, Cause::Operator, reason.clone()).ok_or_else(not_found)?;
        let command =
            IdempotencyKey::wrap_command(once.as_ref().map(|once| once.for_attempt(attempt)), command);
        match context.cluster.propose(command, time_left(deadline)).await? {
            Outcome::RecordsWritten { revision } => {
                let unreached = context.cluster.wait_until_enforced(ENFORCEMENT_TOPIC, revision).await;
                return Ok((to_api_canary(canary, phase, reason, &context.proxy.table()), unreached));
            }
            // The cluster decided at the same moment, and the operator's decision takes precedence.
            Outcome::Refused(Refusal::Record(RecordRefusal::Changed { .. })) if Instant::now() < deadline => {
                attempt += 1;
            }
            outcome => return Err(outcome_to_error(outcome)),
        }
    }
}

/// Refuses to move the requests between the canary and the last good release if the receiving side is not running.
fn check_new_side_can_serve(context: &Context, canary: &ActiveCanary, phase: Phase) -> Result<(), ApiError> {
    let (Some(last_good), release) = (&canary.last_good, &canary.definition.release) else { return Ok(()) };
    let problem = match (canary.progress.phase == Phase::Promoted, phase == Phase::Promoted) {
        (false, true) if leaves_requests_to_stable_side(canary, &context.proxy.table()) => {
            format!(
                "`{release}` has no healthy endpoints, so it cannot replace `{last_good}`: see `gogate backends`"
            )
        }
        (true, false) if !context.cluster.read(|state| last_good.has_endpoints(state.registry())) => {
            format!("`{last_good}` has no instances, so it cannot replace `{release}`: start it first")
        }
        _ => return Ok(()),
    };
    Err(ApiError::Refused(format!("{problem}; nothing was changed")))
}

fn split_of<'a>(canary: &ActiveCanary, table: &'a RoutingTable) -> Option<&'a Arc<CanarySplit>> {
    table.canaries().iter().find(|split| *split.route == *canary.route)
}

/// Returns whether the canary has no usable endpoint on this node.
fn is_down(canary: &ActiveCanary, table: &RoutingTable) -> bool {
    split_of(canary, table).is_some_and(|split| !split.can_canary_serve(&table.upstreams))
}

/// Returns whether the canary has no healthy endpoint, or is down while the stable side works.
fn leaves_requests_to_stable_side(canary: &ActiveCanary, table: &RoutingTable) -> bool {
    let upstreams = &table.upstreams;
    is_down(canary, table)
        && split_of(canary, table)
            .is_some_and(|split| !split.has_endpoints(upstreams) || split.can_stable_side_serve(upstreams))
}

async fn active_canaries(call: Invocation<'_>) -> Result<Canaries, ApiError> {
    call.ensure_consistent().await?;
    let published = &call.context.published;
    Ok(Canaries::read(&call.context.cluster, &published.outlines, &published.index).await.unwrap_or_default())
}

fn to_api_canary(
    canary: &ActiveCanary,
    phase: Phase,
    mut reason: String,
    table: &RoutingTable,
) -> api::Canary {
    let (definition, settings) = (&canary.definition, &canary.definition.settings);
    let is_unserved = phase == Phase::Promoted && is_down(canary, table);
    let split = split_of(canary, table);
    let replaces_stable_side = phase != Phase::Promoted
        && split.is_some_and(|split| !split.is_promoted() && split.percent(&table.upstreams) == 100);
    if replaces_stable_side {
        reason = format!(
            "the stable side has no usable endpoint, so the canary receives all requests: start the stable side, or promote the canary; {reason}"
        );
    } else if is_unserved {
        reason =
            format!("`{}` has no healthy endpoints, so it serves no requests; {reason}", settings.service);
    }
    let last_good = canary.last_good.as_ref();
    api::Canary {
        route: canary.route.clone(),
        service: settings.service.clone(),
        stable_service: if last_good.is_some() && phase != Phase::Promoted {
            definition.last_good_service()
        } else {
            definition.stable.clone()
        },
        last_good_release: last_good.map(ToString::to_string),
        release: definition.release.to_string(),
        state: phase.name().into(),
        percent: if is_unserved && leaves_requests_to_stable_side(canary, table) {
            0
        } else if replaces_stable_side {
            100
        } else {
            phase.percent(settings)
        },
        steps: settings.steps.clone(),
        reason,
    }
}
