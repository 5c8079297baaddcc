//! The parameters that calls take, and the reading of those in a query.
//!
//! Invariant: a parameter that the table does not give to a call is refused, and so is one that is repeated, so that
//! neither `?dryrun` nor `?dry_run=0&dry_run` applies anything. Neighbour: `calls` says which call takes which.

use std::{borrow::Cow, time::Duration};

use tokio::time::Instant;

use super::error::ApiError;
use crate::{
    config::percent::decode_strict,
    config::{parse_duration, problem::shown},
};

/// A parameter of a call, as the table and the OpenAPI document have it.
#[derive(Debug, Clone, Copy)]
pub struct Parameter {
    pub(crate) name: &'static str,
    /// `query`, `header` or `path`.
    pub(crate) place: &'static str,
    pub(crate) description: &'static str,
    /// A JSON Schema.
    pub(crate) schema: &'static str,
    pub(crate) is_required: bool,
}

const TEXT: &str = r#"{ "type": "string" }"#;
const TEXTS: &str = r#"{ "type": "array", "items": { "type": "string" } }"#;
const NUMBER: &str = r#"{ "type": "integer", "format": "int64", "minimum": 0 }"#;
const FLAG: &str = r#"{ "type": "boolean" }"#;
const DURATION: &str = r##"{ "$ref": "#/components/schemas/Duration" }"##;

pub(crate) const TIMEOUT: Parameter = duration("timeout", "How long the call may take, 60s at most.")
    .of(r##"{ "$ref": "#/components/schemas/Duration", "default": "5s" }"##);
pub(crate) const STALE: Parameter =
    flag("stale", "Respond with what this node knows, also without a quorum.");
pub(crate) const DRY_RUN: Parameter = flag("dry_run", "Have every node check it, and change nothing.");
pub(crate) const IF_MATCH: Parameter =
    header("If-Match", "The current version, as in `ETag`. Another one gives 412.")
        .of(r#"{ "type": "string", "pattern": "^(\\*|\"[0-9]+\")$" }"#);
pub(crate) const IDEMPOTENCY_KEY: Parameter = header(
    "Idempotency-Key",
    "A repeated write with the same key is done once, at whichever node, for an hour.",
)
.of(r#"{ "type": "string", "pattern": "^[!-~]{1,255}$" }"#);

/// How long a call may take unless it says so itself.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// The longest that a call may take.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(60);

const fn parameter(
    place: &'static str,
    name: &'static str,
    description: &'static str,
    schema: &'static str,
) -> Parameter {
    Parameter { name, place, description, schema, is_required: false }
}

pub(crate) const fn text(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, TEXT)
}

/// One that may be repeated.
pub(crate) const fn texts(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, TEXTS)
}

pub(crate) const fn number(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, NUMBER)
}

pub(crate) const fn flag(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, FLAG)
}

pub(crate) const fn duration(name: &'static str, description: &'static str) -> Parameter {
    parameter("query", name, description, DURATION)
}

pub(crate) const fn header(name: &'static str, description: &'static str) -> Parameter {
    parameter("header", name, description, NUMBER)
}

/// What stands in braces in the path of a call.
pub(crate) const fn in_path(name: &'static str, description: &'static str) -> Parameter {
    parameter("path", name, description, r#"{ "type": "string", "minLength": 1 }"#).required()
}

/// What is read of a query.
pub(crate) struct Query<'a>(&'a str);

// === impl Parameter ===

impl Parameter {
    /// With another schema.
    pub(crate) const fn of(self, schema: &'static str) -> Self {
        Self { schema, ..self }
    }

    pub(crate) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(crate) fn is_in_query(&self) -> bool {
        self.place == "query"
    }

    /// Whether `?name` alone sets it.
    pub(crate) fn is_flag(&self) -> bool {
        self.schema == FLAG
    }
}

// === impl Query ===

impl<'a> Query<'a> {
    /// Reads `query` for a call that takes `parameters`. One that takes none, such as a scrape, ignores its query.
    pub(crate) fn new(query: Option<&'a str>, parameters: &[Parameter]) -> Result<Self, ApiError> {
        if parameters.is_empty() {
            return Ok(Self(""));
        }
        let known = |name: &str| parameters.iter().find(|own| own.is_in_query() && own.name == name);
        let query = Self(query.unwrap_or_default());
        for (place, (name, _)) in query.pairs().enumerate() {
            let Some(parameter) = known(name) else {
                let list = parameters.iter().filter(|own| own.is_in_query()).map(|own| own.name);
                let (name, list) = (shown(name), list.collect::<Vec<_>>().join(", "));
                return Err(ApiError::Malformed(format!(
                    "unknown query parameter `{name}`: this call takes {list}"
                )));
            };
            let is_repeated = || query.pairs().take(place).any(|(before, _)| before == name);
            if parameter.schema != TEXTS && is_repeated() {
                return Err(ApiError::Malformed(format!("query parameter `{name}` is repeated")));
            }
        }
        // What makes no difference to a call is to make sense all the same.
        query.timeout()?;
        query.flag("stale")?;
        Ok(query)
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let pairs = self.0.split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    /// The value of `name`, decoded.
    pub(crate) fn get(&self, name: &str) -> Result<Option<Cow<'a, str>>, ApiError> {
        self.all(name).next().transpose()
    }

    /// Every value of `name`, decoded.
    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = Result<Cow<'a, str>, ApiError>> {
        let values = self.pairs().filter(move |(key, _)| *key == name);
        values.map(move |(_, value)| {
            decode_strict(value)
                .ok_or_else(|| ApiError::Malformed(format!("query parameter `{name}` is badly encoded")))
        })
    }

    /// The text `name`; an empty one is none.
    pub(crate) fn text(&self, name: &str) -> Result<Option<Cow<'a, str>>, ApiError> {
        Ok(self.get(name)?.filter(|text| !text.is_empty()))
    }

    /// Whether `name` is set: present, and not `false` or `0`.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, ApiError> {
        match self.get(name)?.as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(ApiError::Malformed(format!("`{name}` must be true or false, not `{other}`"))),
        }
    }

    /// The whole number `name`.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(value) = self.get(name)? else { return Ok(None) };
        let wrong = || ApiError::Malformed(format!("`{name}` must be a whole number, not `{value}`"));
        whole_number(&value).ok_or_else(wrong).map(Some)
    }

    /// Until when the call may take, all of it.
    pub(crate) fn deadline(&self) -> Result<Instant, ApiError> {
        Ok(Instant::now() + self.timeout()?)
    }

    /// The duration `name`, at most `max`.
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

    /// How long the call may take.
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

/// A number that has its place in 64 bits with a sign, as it has in most languages.
pub(crate) fn whole_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| i64::try_from(*number).is_ok())
}

/// What is left until the deadline, and at least a little, so that a response can still be taken.
pub(crate) fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_parameter_that_nobody_knows_or_that_is_there_twice_is_refused() {
        let read = |query| Query::new(Some(query), &[DRY_RUN, STALE, texts("header", ""), TIMEOUT, IF_MATCH]);
        for bad in ["dry_run=0&dry_run", "dryrun", "stale=perhaps", "If-Match=1"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        assert!(read("dry_run&timeout=1s").is_ok() && read("header=a&header=b").is_ok());
        assert!(Query::new(Some("anything"), &[]).is_ok(), "a call without parameters ignores its query");
    }

    #[test]
    fn a_timeout_has_bounds() {
        let timeout = |text| Query::new(Some(text), &[TIMEOUT]).and_then(|query| query.timeout());
        assert_eq!(timeout(""), Ok(TIMEOUT_DEFAULT));
        assert_eq!(timeout("timeout=250ms"), Ok(Duration::from_millis(250)));
        for bad in ["timeout=0s", "timeout=61s", "timeout=x", "timeout="] {
            assert!(timeout(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn bad_encodings_are_no_text() {
        assert_eq!(decode_strict("a%2Fb").as_deref(), Some("a/b"));
        for bad in ["%", "%4", "%zz", "%ff"] {
            assert_eq!(decode_strict(bad), None, "{bad}");
        }
    }
}
