//! `/v1/services/{id}/disabled`: no new requests for an instance that stays registered, for example while it is maintained.
//!
//! Invariant: it belongs to the id, through new registrations, until it is taken back or its time is over. Neighbours: the
//! cluster's state has it as one of the reasons to hold an instance back.

use std::time::Duration;

use gogate_cluster::state::{Command, HoldReason, Outcome};

use super::services::{check_owner, unexpected, unknown};
use crate::{
    clock::wall_clock_ms,
    config::parse_duration,
    control::admin::{body::Fields, error::ApiError, invocation::Invocation, once::Once, query::left},
};

/// Bytes of `{"for": …}`.
pub(crate) const BODY_MAX: usize = 1 << 10;

/// The longest time with an end: a year.
pub(crate) const FOR_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// `PUT /v1/services/{id}/disabled`
pub(crate) async fn disable(
    call: Invocation<'_>,
    id: &str,
    lasts: Option<Duration>,
    once: Option<Once>,
) -> Result<u64, ApiError> {
    let command = Command::HoldBack {
        id: id.into(),
        reason: HoldReason::Disabled,
        for_ms: lasts.map(|lasts| u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX)),
        at_ms: wall_clock_ms(),
    };
    propose(call, id, Once::command(once, command)).await
}

/// `DELETE /v1/services/{id}/disabled`
pub(crate) async fn enable(call: Invocation<'_>, id: &str) -> Result<u64, ApiError> {
    let command = Command::Release { id: id.into(), reason: HoldReason::Disabled };
    propose(call, id, Once::command(call.once(&[])?, command)).await
}

/// Parses the duration in a JSON body. Returns `None` if the instance is to be disabled indefinitely.
pub(crate) fn parse_body(body: &[u8]) -> Result<Option<Duration>, ApiError> {
    if body.is_empty() {
        return Ok(None);
    }
    let mut fields = Fields::new(body, &["for"])?;
    let written = fields.text("for");
    let lasts = written.as_ref().and_then(|written| parse_duration(written).ok());
    if written.is_some() && lasts.is_none_or(|lasts| lasts > FOR_MAX) {
        fields.wrong("for", "is not a valid duration".into(), "use a value such as 30m, at most 8760h");
    }
    fields.checked()?;
    Ok(lasts)
}

/// Proposes a change to the instance `id`, and returns the index of the change.
async fn propose(call: Invocation<'_>, id: &str, command: Command) -> Result<u64, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let found = check_owner(context, caller, id, left(deadline)).await?;
    if caller.is_limited() && found.is_none() {
        // Whose it was is not known.
        return Err(unknown(id));
    }
    match context.cluster.propose(command, left(deadline)).await? {
        Outcome::Held { index } => Ok(index),
        outcome => Err(unexpected(outcome)),
    }
}
