//! Reports or refuses the access that a change of the document opens.

use gogate_api as api;
use gogate_config::access::{Opening, summarize};
use gogate_control::change::to_api_opening;

use crate::{call::invocation::Invocation, error::ApiError};

const LISTED_MAX: usize = 1000;

/// Returns the list for the response, or an error if the caller has forbidden openings.
pub(super) fn check(call: Invocation<'_>, openings: &[Opening]) -> Result<Vec<api::Opening>, ApiError> {
    if call.denies_opening && !openings.is_empty() {
        return Err(ApiError::OpensAccess(summarize(openings)));
    }
    Ok(openings.iter().take(LISTED_MAX).map(to_api_opening).collect())
}
