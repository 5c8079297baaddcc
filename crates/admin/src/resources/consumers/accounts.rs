//! Creates, changes and deletes consumers.

use std::{sync::Arc, time::Duration};

use gogate_api as api;
use gogate_config::problem::{nearest, shown};
use gogate_consumers::{Consumer, ConsumerChange, Receipt};
use gogate_proxy::RoutingTable;
use tokio::time::Instant;

use super::{
    change::{ChangeResult, cluster_time_ms, commit_dated},
    input::validate_consumer,
    snapshot::ConsumerSnapshot,
};
use crate::{
    call::{body::Fields, invocation::Invocation, query::time_left},
    error::ApiError,
};

const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// `PUT /v1/consumers/{name}`. The result also reports whether the consumer is new.
pub(crate) async fn put(
    call: Invocation<'_>,
    name: String,
    api::ConsumerSettings { plan, metadata, disabled, quota, plan_quota }: api::ConsumerSettings,
) -> Result<ChangeResult<(api::Consumer, bool)>, ApiError> {
    let request = api::ImportedConsumer { name, plan, metadata, disabled, keys: Vec::new(), quota };
    let table = table_with_current_plans(call, std::slice::from_ref(&request)).await?;
    let mut fields = Fields::default();
    check_plan(&mut fields, &request.plan, &table);
    let (update, mut further) = validate_consumer(&mut fields, &request, cluster_time_ms(call.context));
    if plan_quota == Some(true) {
        if quota.is_some() {
            fields.add_problem("plan_quota", "contradicts `quota`".into(), "set only one of them");
        }
        further.push(ConsumerChange::SetQuota(update.name.clone(), None));
    }
    fields.into_result()?;
    // The response describes the request if a concurrent call deletes the consumer, or if this node lags.
    let requested = Consumer { name: update.name.clone(), plan: update.plan.clone(), ..Consumer::default() };
    let put = ConsumerChange::Put { updates: vec![update], document_version: table.version() };
    let changes = [put].into_iter().chain(further).collect();
    // A request without `plan_quota` has the same fingerprint as on nodes of release 0.4.0.
    let result = match plan_quota {
        Some(true) => commit_dated(call, changes, &(&request, plan_quota)).await?,
        _ => commit_dated(call, changes, &request).await?,
    };
    let snapshot = ConsumerSnapshot::local(call.context);
    let consumer = snapshot.describe(snapshot.find(&request.name).unwrap_or(&requested));
    let own_quota = consumer.quota.filter(|_| consumer.has_own_quota).map(|quota| format!(", quota {quota}"));
    let disabled = if consumer.disabled { ", disabled" } else { "" };
    let subject = format!("plan {}{}{disabled}", consumer.plan, own_quota.unwrap_or_default());
    let is_new = result.value.created > 0;
    Ok(result.with((consumer, is_new), subject))
}

/// `DELETE /v1/consumers/{name}`
pub(crate) async fn delete(
    call: Invocation<'_>,
    name: &str,
    erases_usage: bool,
) -> Result<ChangeResult<Receipt>, ApiError> {
    if !erases_usage {
        return commit_dated(call, vec![ConsumerChange::Delete(name.into())], &()).await;
    }
    let result = commit_dated(call, vec![ConsumerChange::Erase(name.into())], &erases_usage).await?;
    let receipt = result.value;
    Ok(result.with(receipt, "with its usage".into()))
}

pub(super) fn check_plan(fields: &mut Fields, plan: &str, table: &RoutingTable) {
    let plans = &table.routing.plans;
    if !plans.contains_key(plan) {
        let suggestion = match nearest(plan, plans.keys().map(String::as_str)) {
            Some(near) => format!("did you mean `{near}`?"),
            None => "declare it under `plans` in the gateway document".into(),
        };
        fields.add_problem("plan", format!("there is no plan `{}`", shown(plan)), &suggestion);
    }
}

/// Returns a routing table against which the consumers' plans can be checked. A plan in use cannot be removed, so any table
/// that has it will do. For other plans, this waits until the node runs the cluster's newest document.
pub(super) async fn table_with_current_plans(
    call: Invocation<'_>,
    consumers: &[api::ImportedConsumer],
) -> Result<Arc<RoutingTable>, ApiError> {
    let (cluster, snapshot) = (&call.context.cluster, ConsumerSnapshot::local(call.context));
    let is_in_use = |plan: &str| {
        snapshot.catalog.directory.uses_plan(plan) && snapshot.table.routing.plans.contains_key(plan)
    };
    if consumers.iter().all(|consumer| is_in_use(&consumer.plan)) {
        return Ok(snapshot.table);
    }
    cluster.linearizable(time_left(call.deadline)).await?;
    while Instant::now() < call.deadline {
        let table = call.context.proxy.table();
        if cluster.read(|state| {
            state.documents().staged_version().is_none()
                && state.documents().current_version() == table.version()
        }) {
            return Ok(table);
        }
        tokio::time::sleep(ACTIVATION_POLL_INTERVAL).await;
    }
    Err(ApiError::Unavailable(
        "this node does not run the newest gateway document yet: try again; nothing was done".into(),
    ))
}
