//! `/v1/services/{id}/disabled`: no new requests for an instance that stays registered, for example while it is maintained.
//!
//! Invariant: it belongs to the id, through new registrations, until it is taken back or its time is over. Neighbours: the
//! cluster's state has it as one of the reasons to hold an instance back.

use std::time::Duration;

use bytes::Bytes;
use gogate_cluster::state::{Command, HoldReason, Outcome};
use http::{HeaderValue, StatusCode};
use http_body_util::Full;
use tokio::time::Instant;

use super::services::{check_owner, unexpected, unknown};
use crate::{
    config::parse_duration,
    control::{
        admin::{
            body::{Fields, read_body},
            call::Request,
            context::Context,
            error::ApiError,
            once::Once,
            query::left,
            response::{INDEX, Response},
            server::auth::Caller,
        },
        reload::wall_clock_ms,
    },
};

/// Bytes of `{"for": …}`.
const BODY_MAX: usize = 1 << 10;

/// The longest time with an end: a year.
const FOR_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// `PUT /v1/services/{id}/disabled`
pub(crate) async fn disable(request: Request<'_>) -> Result<Response, ApiError> {
    let (id, deadline) = (request.id()?, request.query.deadline()?);
    let Request { context, caller, head, query, body, .. } = request;
    let body = read_body(body, BODY_MAX, deadline).await?;
    let lasts = match query.duration("for", FOR_MAX)? {
        None => lasts(&body)?,
        lasts => lasts,
    };
    let command = Command::HoldBack {
        id: (*id).into(),
        reason: HoldReason::Disabled,
        for_ms: lasts.map(|lasts| u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX)),
        at_ms: wall_clock_ms(),
    };
    propose(context, caller, &id, Once::command(Once::of(head, &body)?, command), deadline).await
}

/// `DELETE /v1/services/{id}/disabled`
pub(crate) async fn enable(request: Request<'_>) -> Result<Response, ApiError> {
    let (id, deadline) = (request.id()?, request.query.deadline()?);
    let command = Command::Release { id: (*id).into(), reason: HoldReason::Disabled };
    let command = Once::command(Once::of(request.head, &[])?, command);
    propose(request.context, request.caller, &id, command, deadline).await
}

/// How long it is to be disabled, as the body says; none: until it is enabled.
fn lasts(body: &[u8]) -> Result<Option<Duration>, ApiError> {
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

async fn propose(
    context: &Context,
    caller: &Caller,
    id: &str,
    command: Command,
    deadline: Instant,
) -> Result<Response, ApiError> {
    let found = check_owner(context, caller, id, left(deadline)).await?;
    if caller.is_limited() && found.is_none() {
        // Whose it was is not known.
        return Err(unknown(id));
    }
    match context.cluster.propose(command, left(deadline)).await? {
        Outcome::Held { index } => {
            let mut response = Response::new(Full::new(Bytes::new()).into());
            *response.status_mut() = StatusCode::NO_CONTENT;
            response.headers_mut().insert(INDEX, HeaderValue::from(index));
            Ok(response)
        }
        outcome => Err(unexpected(outcome)),
    }
}
