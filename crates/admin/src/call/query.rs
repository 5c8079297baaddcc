//! Declares the parameters of calls and parses query strings.
//!
//! Undeclared and repeated parameters are rejected, so that a mistake such as `?dryrun` or
//! `?dry_run=0&dry_run` never applies a change.

use std::{borrow::Cow, time::Duration};

use gogate_config::{parse_duration, percent::decode_strict, problem::shown};
use tokio::time::Instant;

use crate::error::ApiError;

/// The declaration of a call's parameter, used for validation and for the OpenAPI document.
#[derive(Debug, Clone, Copy)]
pub struct Parameter {
    pub(crate) name: &'static str,
    /// The location of the parameter: `query`, `header` or `path`.
    pub(crate) location: &'static str,
    pub(crate) description: &'static str,
    /// The JSON Schema of the parameter's value.
    pub(crate) schema: &'static str,
    pub(crate) is_required: bool,
}

const STRING_SCHEMA: &str = r#"{ "type": "string" }"#;
const STRING_LIST_SCHEMA: &str = r#"{ "type": "array", "items": { "type": "string" } }"#;
const INTEGER_SCHEMA: &str = r#"{ "type": "integer", "format": "int64", "minimum": 0 }"#;
const BOOLEAN_SCHEMA: &str = r#"{ "type": "boolean" }"#;
const DURATION_SCHEMA: &str = r##"{ "$ref": "#/components/schemas/Duration" }"##;

/// The schema of the name of a part, a service or a secret.
pub(crate) const NAME_SCHEMA: &str =
    r#"{ "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$" }"#;

pub(crate) const TIMEOUT_PARAMETER: Parameter =
    duration_parameter("timeout", "How long the call may take, 60s at most.")
        .with_schema(r##"{ "$ref": "#/components/schemas/Duration", "default": "5s" }"##);
pub(crate) const STALE_READ_PARAMETER: Parameter =
    boolean_parameter("stale", "Read this node's local state, even without a quorum.");
pub(crate) const DRY_RUN: Parameter = boolean_parameter(
    "dry_run",
    "Validate the change on every node without applying it. With the role `read`, a document is only validated: no file is opened and no secret is compared.",
);
pub(crate) const MESSAGE: Parameter =
    string_parameter("message", "The reason for the change, shown in the history; at most 2,048 bytes.");
pub(crate) const IF_MATCH: Parameter =
    header_parameter("If-Match", "The expected version, as in `ETag`. A mismatch returns 412.")
        .with_schema(r#"{ "type": "string", "pattern": "^(\\*|\"[0-9]+\")$" }"#);
pub(crate) const IDEMPOTENCY_KEY: Parameter = header_parameter(
    "Idempotency-Key",
    "A write that is retried with the same key within an hour, on any node, is applied only once.",
)
.with_schema(r#"{ "type": "string", "pattern": "^[!-~]{1,255}$" }"#);

/// The timeout of a call that does not specify its own.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum timeout that a call may request.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(60);

const fn parameter(
    location: &'static str,
    name: &'static str,
    description: &'static str,
    schema: &'static str,
) -> Parameter {
    Parameter { name, location, description, schema, is_required: false }
}

pub(crate) const fn string_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, STRING_SCHEMA)
}

/// Declares a string query parameter that may be repeated.
pub(crate) const fn repeatable_string_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, STRING_LIST_SCHEMA)
}

pub(crate) const fn integer_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, INTEGER_SCHEMA)
}

pub(crate) const fn boolean_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, BOOLEAN_SCHEMA)
}

pub(crate) const fn duration_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, DURATION_SCHEMA)
}

pub(crate) const fn header_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("header", name, description, INTEGER_SCHEMA)
}

/// Declares a path parameter, such as `{id}`.
pub(crate) const fn path_parameter(name: &'static str, description: &'static str) -> Parameter {
    parameter("path", name, description, r#"{ "type": "string", "minLength": 1 }"#).required()
}

/// A query string whose parameter names have been validated.
pub(crate) struct Query<'a>(&'a str);

impl Parameter {
    /// Replaces the parameter's JSON Schema.
    pub(crate) const fn with_schema(self, schema: &'static str) -> Self {
        Self { schema, ..self }
    }

    pub(crate) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(crate) fn is_in_query(&self) -> bool {
        self.location == "query"
    }

    /// Returns whether the parameter is a boolean, which `?name` sets without a value.
    pub(crate) fn is_flag(&self) -> bool {
        self.schema == BOOLEAN_SCHEMA
    }
}

impl<'a> Query<'a> {
    /// Validates `query` against the declared `parameters`. A call without parameters, such as `/metrics`,
    /// ignores its query.
    pub(crate) fn new(query: Option<&'a str>, parameters: &[Parameter]) -> Result<Self, ApiError> {
        if parameters.is_empty() {
            return Ok(Self(""));
        }
        let known = |name: &str| parameters.iter().find(|own| own.is_in_query() && own.name == name);
        let query = Self(query.unwrap_or_default());
        for (index, (name, _)) in query.pairs().enumerate() {
            let Some(parameter) = known(name) else {
                let list = parameters.iter().filter(|own| own.is_in_query()).map(|own| own.name);
                let (name, list) = (shown(name), list.collect::<Vec<_>>().join(", "));
                return Err(ApiError::Malformed(format!(
                    "unknown query parameter `{name}`: this call takes {list}"
                )));
            };
            let is_repeated = || query.pairs().take(index).any(|(before, _)| before == name);
            if parameter.schema != STRING_LIST_SCHEMA && is_repeated() {
                return Err(ApiError::Malformed(format!("query parameter `{name}` is repeated")));
            }
        }
        // Validate the common parameters even if the handler does not use them.
        query.timeout()?;
        query.flag("stale")?;
        Ok(query)
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let pairs = self.0.split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    /// Returns the percent-decoded value of the parameter `name`.
    pub(crate) fn get(&self, name: &str) -> Result<Option<Cow<'a, str>>, ApiError> {
        self.all(name).next().transpose()
    }

    /// Returns all percent-decoded values of the parameter `name`.
    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = Result<Cow<'a, str>, ApiError>> {
        let values = self.pairs().filter(move |(key, _)| *key == name);
        values.map(move |(_, value)| {
            decode_strict(value)
                .ok_or_else(|| ApiError::Malformed(format!("query parameter `{name}` is badly encoded")))
        })
    }

    /// Returns the parameter `name`, or `None` if it is absent or empty.
    pub(crate) fn text(&self, name: &str) -> Result<Option<Cow<'a, str>>, ApiError> {
        Ok(self.get(name)?.filter(|text| !text.is_empty()))
    }

    /// Returns whether the parameter `name` is present and is neither `false` nor `0`.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, ApiError> {
        match self.get(name)?.as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(ApiError::Malformed(format!("`{name}` must be true or false, not `{other}`"))),
        }
    }

    /// Parses the parameter `name` as a non-negative integer.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(value) = self.get(name)? else { return Ok(None) };
        let wrong = || ApiError::Malformed(format!("`{name}` must be a whole number, not `{value}`"));
        parse_non_negative_integer(&value).ok_or_else(wrong).map(Some)
    }

    /// Returns the deadline for the whole call, counted from now.
    pub(crate) fn deadline(&self) -> Result<Instant, ApiError> {
        Ok(Instant::now() + self.timeout()?)
    }

    /// Parses the parameter `name` as a duration of at most `max`.
    pub(crate) fn duration(&self, name: &str, max: Duration) -> Result<Option<Duration>, ApiError> {
        let Some(value) = self.get(name)? else { return Ok(None) };
        let duration = parse_duration(&value).ok().filter(|duration| *duration <= max);
        let seconds = max.as_secs();
        let wrong = || {
            ApiError::Malformed(format!(
                "`{name}` must be a duration of at most {seconds}s, not `{}`",
                shown(&value)
            ))
        };
        duration.ok_or_else(wrong).map(Some)
    }

    /// Returns the `timeout` parameter or its default.
    pub(crate) fn timeout(&self) -> Result<Duration, ApiError> {
        let Some(value) = self.get("timeout")? else { return Ok(TIMEOUT_DEFAULT) };
        match parse_duration(&value) {
            Ok(timeout) if !timeout.is_zero() && timeout <= TIMEOUT_MAX => Ok(timeout),
            _ => Err(ApiError::Malformed(format!(
                "`timeout` must be a duration from 1ms to 60s, not `{value}`"
            ))),
        }
    }
}

/// Parses a non-negative integer that fits in an `i64`, because many client languages have no unsigned type.
pub(crate) fn parse_non_negative_integer(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| i64::try_from(*number).is_ok())
}

/// Returns the time until `deadline`, but at least 10 ms, so that a prompt response can still be received.
pub(crate) fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_or_repeated_query_parameter_is_rejected() {
        let read = |query| {
            Query::new(
                Some(query),
                &[
                    DRY_RUN,
                    STALE_READ_PARAMETER,
                    repeatable_string_parameter("header", ""),
                    TIMEOUT_PARAMETER,
                    IF_MATCH,
                ],
            )
        };
        for bad in ["dry_run=0&dry_run", "dryrun", "stale=perhaps", "If-Match=1"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        assert!(read("dry_run&timeout=1s").is_ok() && read("header=a&header=b").is_ok());
        assert!(Query::new(Some("anything"), &[]).is_ok(), "a call without parameters ignores its query");
    }

    #[test]
    fn a_timeout_outside_its_range_is_rejected() {
        let timeout = |text| Query::new(Some(text), &[TIMEOUT_PARAMETER]).and_then(|query| query.timeout());
        assert_eq!(timeout(""), Ok(TIMEOUT_DEFAULT));
        assert_eq!(timeout("timeout=250ms"), Ok(Duration::from_millis(250)));
        for bad in ["timeout=0s", "timeout=61s", "timeout=x", "timeout="] {
            assert!(timeout(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_percent_encoding_is_rejected() {
        assert_eq!(decode_strict("a%2Fb").as_deref(), Some("a/b"));
        for bad in ["%", "%4", "%zz", "%ff"] {
            assert_eq!(decode_strict(bad), None, "{bad}");
        }
    }
}
