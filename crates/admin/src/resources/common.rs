//! Checks and conversions that several resources share.

pub(crate) mod required_format;
pub(crate) mod state_growth;
pub(crate) mod time;

use gogate_cluster::state::Outcome;
use http::StatusCode;
use serde::Serialize;

use crate::{
    error::ApiError,
    response::{Response, json},
};

/// Returns `body` as JSON with the status 200.
pub(crate) fn ok_json(body: &impl Serialize) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, body))
}

/// Converts the outcome of an unsuccessful Raft command to an API error. An outcome other than a refusal does
/// not match the command, and indicates a bug.
pub(crate) fn outcome_to_error(outcome: Outcome) -> ApiError {
    match outcome {
        Outcome::Refused(refusal) => refusal.into(),
        other => ApiError::Unknown(format!("unexpected response from the cluster: {other:?}")),
    }
}
