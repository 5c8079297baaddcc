//! The options that put a change of the document on trial, restrict it, or select what its response reports.

use std::time::Duration;

use gogate_proto::v1;

use super::query::{Parameter, Query, boolean_parameter, duration_parameter, header_parameter};
use crate::error::ApiError;

const DURATION_MIN: Duration = Duration::from_secs(1);
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) const CONFIRM_WITHIN: Parameter = duration_parameter(
    "confirm_within",
    "Revert the change unless `POST /v1/config/confirm` follows within this time, from 1s to 24h.",
);
pub(crate) const WATCH: Parameter =
    duration_parameter("watch", "Revert the change if errors rise within this time, from 1s to 24h.");

/// This option is a header, because older nodes reject an unknown query parameter.
pub(crate) const IMPACT: Parameter = header_parameter(
    "X-Gogate-Impact",
    "With `true`, the response has an `impact`, as that of a dry run has.",
)
.with_schema(r#"{ "type": "string" }"#);

/// This option is a header for the same reason as [`IMPACT`].
pub(crate) const BRIEF: Parameter = header_parameter(
    "X-Gogate-Brief",
    "With `true`, the response omits what is slow for a large document: comments, hashes, and all but the newest two versions.",
)
.with_schema(r#"{ "type": "string" }"#);

pub(crate) const DENY_OPENING: Parameter =
    boolean_parameter("deny_opening", "Refuse the change with 409 if its `opens` would not be empty.");

/// The form of [`DENY_OPENING`] for gRPC.
pub(crate) const DENY_OPENING_METADATA: &str = "x-gogate-deny-opening";

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TrialOptions {
    pub(crate) confirm_within_ms: Option<u64>,
    pub(crate) watch_ms: Option<u64>,
}

impl TrialOptions {
    pub(crate) fn from_query(query: &Query<'_>) -> Result<Self, ApiError> {
        Self::new(
            query.duration(CONFIRM_WITHIN.name, DURATION_MAX)?,
            query.duration(WATCH.name, DURATION_MAX)?,
        )
    }

    pub(crate) fn from_proto(options: Option<v1::TrialOptions>) -> Result<Self, ApiError> {
        let v1::TrialOptions { confirm_within_ms, watch_ms } = options.unwrap_or_default();
        Self::new(confirm_within_ms.map(Duration::from_millis), watch_ms.map(Duration::from_millis))
    }

    fn new(confirm_within: Option<Duration>, watch: Option<Duration>) -> Result<Self, ApiError> {
        let checked = |name: &str, duration: Option<Duration>| match duration {
            Some(duration) if !(DURATION_MIN..=DURATION_MAX).contains(&duration) => {
                Err(ApiError::Malformed(format!("`{name}` must be a duration from 1s to 24h")))
            }
            _ => Ok(duration.map(|duration| duration.as_millis() as u64)),
        };
        Ok(Self {
            confirm_within_ms: checked(CONFIRM_WITHIN.name, confirm_within)?,
            watch_ms: checked(WATCH.name, watch)?,
        })
    }

    pub(crate) fn is_requested(self) -> bool {
        self.confirm_within_ms.or(self.watch_ms).is_some()
    }
}
