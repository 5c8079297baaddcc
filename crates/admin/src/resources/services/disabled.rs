//! `/v1/services/{id}/disabled`: stops new requests to an instance that stays registered, for example during
//! maintenance.
//!
//! The disabled state belongs to the id. It survives re-registration until the instance is enabled or the
//! duration ends.

use std::time::Duration;

use gogate_api as api;
use gogate_cluster::state::{Command, HoldReason, Outcome};
use gogate_config::parse_duration;
use gogate_telemetry::clock::wall_clock_ms;

use super::registry::{authorize_instance_change, instance_not_found};
use crate::{
    call::{body::Fields, invocation::Invocation, once::IdempotencyKey, query::time_left},
    error::ApiError,
    resources::common::outcome_to_error,
};

/// Maximum size in bytes of the body `{"for": …}`.
pub(crate) const BODY_BYTES_MAX: usize = 1 << 10;

/// Maximum duration for which an instance can be temporarily disabled.
pub(crate) const DISABLE_DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// `PUT /v1/services/{id}/disabled`
pub(crate) async fn disable(
    call: Invocation<'_>,
    id: &str,
    duration: Option<Duration>,
    once: Option<IdempotencyKey>,
) -> Result<u64, ApiError> {
    let command = Command::HoldBack {
        id: id.into(),
        reason: HoldReason::Disabled,
        for_ms: duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        at_ms: wall_clock_ms(),
    };
    propose_instance_change(call, id, IdempotencyKey::wrap_command(once, command)).await
}

/// `DELETE /v1/services/{id}/disabled`. If the instance is not disabled but has lost its address, it gets the address back,
/// because an instance without a TTL sends no heartbeat that would prove it to be running.
pub(crate) async fn enable(call: Invocation<'_>, id: &str) -> Result<u64, ApiError> {
    let release = |reason| Command::Release { id: id.into(), reason };
    let command = IdempotencyKey::wrap_command(call.idempotency_key(&[])?, release(HoldReason::Disabled));
    let hold = call.context.cluster.read(|state| state.registry().get(id).and_then(|instance| instance.held));
    let index = propose_instance_change(call, id, command).await?;
    if hold.is_some_and(|hold| hold.reason == HoldReason::AddressTaken) {
        return propose_instance_change(call, id, release(HoldReason::AddressTaken)).await;
    }
    Ok(index)
}

/// Parses the duration in a JSON body. Returns `None` if the instance is to be disabled indefinitely.
pub(crate) fn parse_body(body: &[u8]) -> Result<Option<Duration>, ApiError> {
    let (api::Disabled { r#for: written }, mut fields) = Fields::from_optional_json(body)?;
    let duration = written.as_ref().and_then(|written| parse_duration(written).ok());
    if written.is_some() && duration.is_none_or(|duration| duration > DISABLE_DURATION_MAX) {
        fields.add_problem("for", "is not a valid duration".into(), "use a value such as 30m, at most 8760h");
    }
    fields.into_result()?;
    Ok(duration)
}

/// Proposes a change to the instance `id`, and returns the index of the change.
async fn propose_instance_change(call: Invocation<'_>, id: &str, command: Command) -> Result<u64, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let found = authorize_instance_change(context, caller, id, time_left(deadline)).await?;
    if caller.is_limited() && found.is_none() {
        // A token that is restricted to certain services may not change an unregistered id, because the id's
        // service is unknown.
        return Err(instance_not_found(id));
    }
    match context.cluster.propose(command, time_left(deadline)).await? {
        Outcome::Held { index } => Ok(index),
        outcome => Err(outcome_to_error(outcome)),
    }
}
