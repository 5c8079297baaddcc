//! The protocol-independent input of an admin handler: the caller, the deadline and the options common to
//! HTTP and gRPC.

use std::time::Duration;

use http::{HeaderMap, header, request::Parts};
use tokio::time::Instant;

use super::{
    once::IdempotencyKey,
    query::{Parameter, TIMEOUT_DEFAULT},
    trial_options::{DENY_OPENING_METADATA, TrialOptions},
};
use crate::{auth::Caller, context::Context, error::ApiError};

/// An authorized admin API request, with the options that HTTP and gRPC have in common, such as the deadline.
#[derive(Clone, Copy)]
pub(crate) struct Invocation<'a> {
    pub(crate) context: &'a Context,
    pub(crate) caller: &'a Caller,
    /// The request's method, path and headers. For gRPC, the method and path are those of the equivalent HTTP
    /// call.
    pub(crate) head: &'a Parts,
    /// The timeout that the caller specified, if any.
    pub(crate) requested_timeout: Option<Duration>,
    pub(crate) deadline: Instant,
    /// Whether the caller accepts this node's state without a quorum.
    pub(crate) stale: bool,
    /// The configuration version that a gRPC request expects to be current. It takes precedence over
    /// `If-Match`.
    pub(crate) if_version: Option<u64>,
    /// The conditions under which a change of the document is reverted.
    pub(crate) trial: TrialOptions,
    /// Whether a change of the document is refused if it opens access.
    pub(crate) denies_opening: bool,
}

impl<'a> Invocation<'a> {
    pub(crate) fn new(
        context: &'a Context,
        caller: &'a Caller,
        head: &'a Parts,
        requested_timeout: Option<Duration>,
    ) -> Self {
        let deadline = Instant::now() + requested_timeout.unwrap_or(TIMEOUT_DEFAULT);
        Self {
            context,
            caller,
            head,
            requested_timeout,
            deadline,
            stale: false,
            if_version: None,
            trial: TrialOptions::default(),
            denies_opening: head.headers.get(DENY_OPENING_METADATA).is_some_and(|value| value != "false"),
        }
    }

    pub(crate) fn with_stale(self, stale: bool) -> Self {
        Self { stale, ..self }
    }

    pub(crate) fn with_if_version(self, if_version: Option<u64>) -> Self {
        Self { if_version, ..self }
    }

    pub(crate) fn with_trial(self, trial: TrialOptions) -> Self {
        Self { trial, ..self }
    }

    pub(crate) fn has_flag_header(&self, header: &Parameter) -> bool {
        self.head.headers.get(header.name).is_some_and(|value| value == "true")
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.requested_timeout.unwrap_or(TIMEOUT_DEFAULT)
    }

    /// Waits until a read of this node's state is linearizable, unless the caller accepts stale data.
    pub(crate) async fn ensure_consistent(&self) -> Result<(), ApiError> {
        if self.stale {
            return Ok(());
        }
        let read = self.context.cluster.linearizable(self.timeout()).await;
        // Use the read error's full text, which advises retrying with the `stale` parameter.
        read.map_err(|error| ApiError::Unavailable(error.to_string()))
    }

    /// Returns the version of the document that the caller expects, or `None` if any version is acceptable.
    pub(crate) fn expected_version(&self) -> Result<Option<u64>, ApiError> {
        if self.if_version.is_some() { Ok(self.if_version) } else { parse_if_match(&self.head.headers) }
    }

    /// Returns the call's idempotency key, if it has one. A retry must have the same `content`.
    pub(crate) fn idempotency_key(&self, content: &[u8]) -> Result<Option<IdempotencyKey>, ApiError> {
        match self.if_version {
            Some(version) => {
                IdempotencyKey::with_precondition(self.head, version.to_string().as_bytes(), content)
            }
            None => IdempotencyKey::from_request(self.head, content),
        }
    }
}

/// Parses `If-Match`. Returns `None` if the header is absent or `*`.
fn parse_if_match(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let mut values = headers.get_all(header::IF_MATCH).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(ApiError::Malformed("`If-Match` is repeated".into()));
    }
    let text = value.to_str().unwrap_or_default().trim();
    if text == "*" {
        return Ok(None);
    }
    let version = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text).parse();
    version.map(Some).map_err(|_| {
        ApiError::Malformed("`If-Match` must be a version in quotes, as in `ETag`: \"3\"".into())
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn if_match_must_be_a_single_version_or_a_wildcard() {
        let expected = |text: &'static str| {
            parse_if_match(&HeaderMap::from_iter([(header::IF_MATCH, HeaderValue::from_static(text))]))
        };
        assert_eq!(expected("\"3\""), Ok(Some(3)));
        assert_eq!(expected("3"), Ok(Some(3)));
        assert_eq!(expected("*"), Ok(None));
        assert!(expected("W/\"3\"").is_err());
        assert!(expected("").is_err());
        let mut twice = HeaderMap::new();
        twice.append(header::IF_MATCH, HeaderValue::from_static("*"));
        twice.append(header::IF_MATCH, HeaderValue::from_static("\"3\""));
        assert!(parse_if_match(&twice).is_err());
    }
}
