//! Parses the path and query of Consul requests, including durations in Go's syntax.
//!
//! As in Consul, unknown parameters are ignored, because clients also send parameters for features that they
//! do not use.

use std::time::Duration;

use gogate_config::{percent::decode_strict, problem::shown};
use http::request::Parts;
use tokio::time::Instant;

use crate::{call::query::TIMEOUT_DEFAULT, error::ApiError};

/// Maximum length of an id in a path. It allows for a check id that contains an instance id.
const ID_BYTES_MAX: usize = 300;

/// The query string of a Consul request.
#[derive(Clone, Copy)]
pub(super) struct Parameters<'a>(&'a str);

/// Returns the percent-decoded remainder of the path after the first `segments` segments.
pub(super) fn rest_of_path(head: &Parts, segments: usize) -> Result<String, ApiError> {
    let rest = head.uri.path().splitn(segments + 2, '/').nth(segments + 1).and_then(decode_strict);
    let rest =
        rest.filter(|rest| (1..=ID_BYTES_MAX).contains(&rest.len()) && !rest.contains(char::is_control));
    rest.map(String::from).ok_or_else(|| {
        ApiError::Malformed(format!(
            "the id or name in the path is empty, badly encoded or longer than {ID_BYTES_MAX} bytes"
        ))
    })
}

/// Returns the deadline for a request that starts now.
pub(super) fn default_request_deadline() -> Instant {
    Instant::now() + TIMEOUT_DEFAULT
}

/// Parses a Go duration such as `10s`, `1m30s`, `1.5h` or `0`.
pub(super) fn parse_go_duration(text: &str) -> Option<Duration> {
    let is_number = |char: char| char.is_ascii_digit() || char == '.';
    let (mut rest, mut total) = (text, Duration::ZERO);
    if text == "0" {
        return Some(total);
    }
    loop {
        let (number, after) = rest.split_at(rest.find(|char| !is_number(char))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let seconds = match unit {
            "ns" => 1e-9,
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        total =
            total.checked_add(Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?)?;
        if after.is_empty() {
            return Some(total);
        }
        rest = after;
    }
}

impl<'a> Parameters<'a> {
    pub(super) fn from_request(head: &'a Parts) -> Self {
        Self(head.uri.query().unwrap_or_default())
    }

    /// Yields every value of the parameter `name`, percent-decoded unless its encoding is malformed.
    pub(super) fn all(self, name: &'a str) -> impl Iterator<Item = String> + 'a {
        let pairs = self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter(move |(key, _)| *key == name).map(|(_, value)| {
            let value = value.replace('+', " ");
            decode_strict(&value).map(String::from).unwrap_or(value)
        })
    }

    /// Returns the first non-empty value of the parameter `name`.
    pub(super) fn get(self, name: &'a str) -> Option<String> {
        self.all(name).find(|value| !value.is_empty())
    }

    /// Parses a boolean parameter, which is true if it has no value. Returns `None` if it is absent.
    pub(super) fn boolean(self, name: &'a str) -> Result<Option<bool>, ApiError> {
        let Some(value) = self.all(name).next() else { return Ok(None) };
        match value.to_ascii_lowercase().as_str() {
            "" | "1" | "t" | "true" => Ok(Some(true)),
            "0" | "f" | "false" => Ok(Some(false)),
            _ => Err(ApiError::Malformed(format!("`{name}` must be true or false, not `{}`", shown(&value)))),
        }
    }

    pub(super) fn flag(self, name: &'a str) -> Result<bool, ApiError> {
        Ok(self.boolean(name)?.unwrap_or(false))
    }

    /// Parses the parameter `name` with `read`. `expected` describes valid values in the error message.
    pub(super) fn read<T>(
        self,
        name: &'a str,
        expected: &str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let wrong = || ApiError::Malformed(format!("`{name}` must be {expected}, not `{}`", shown(&value)));
        read(&value).ok_or_else(wrong).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_in_go_syntax() {
        for (text, ms) in [("0", 0), ("10s", 10_000), ("1m0s", 60_000), ("1h1.5s", 3_601_500), ("250ms", 250)]
        {
            assert_eq!(parse_go_duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "s", "-1s", "1d", "1s2", "1..2s", "99999999999999999999999h", "1é"] {
            assert_eq!(parse_go_duration(text), None, "{text}");
        }
    }
}
