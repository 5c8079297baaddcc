//! The bodies of calls, and what handlers read from them.
//!
//! Invariant: a body is never longer than its bound, nor all together than their share of the memory.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde_json::{Map, Value};
use tokio::{sync::Semaphore, time::Instant};

use super::{error::ApiError, server::auth::Validity};
use crate::{
    config::{Problem, StrictJson, problem::shown},
    proxy::memory_max,
};

/// The body of a call. Reading fails once the caller's credential is revoked.
pub(crate) struct Incoming {
    pub(crate) body: hyper::body::Incoming,
    pub(crate) validity: Validity,
}

/// Maximum size of a body with only a few short fields.
pub(crate) const SMALL_BODY_MAX: usize = 4096;

/// Unknown keys of a body that are told one by one.
const UNKNOWN_MAX: usize = 20;

// === impl Incoming ===

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Self { body, validity } = self.get_mut();
        let polled = ready!(Pin::new(body).poll_frame(context));
        validity.check()?;
        Poll::Ready(polled.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// What may have come of all bodies that are being read.
fn room_kib() -> u32 {
    const SHARE: usize = 8;
    u32::try_from(memory_max() / SHARE / 1024).unwrap_or(u32::MAX)
}

/// Reads a body of at most `limit` bytes until `deadline`. What has come of all bodies takes a share of the memory at
/// most, or else one has all of it.
pub(crate) async fn read_body(body: Incoming, limit: usize, deadline: Instant) -> Result<Bytes, ApiError> {
    static ROOM: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(room_kib() as usize));
    let full =
        |_| ApiError::Unavailable("the request bodies being read use all of their memory: try again".into());
    let (mut body, mut read) = (Limited::new(body, limit), BytesMut::new());
    let mut room = ROOM.try_acquire_many(0).map_err(full)?;
    loop {
        let frame = match tokio::time::timeout_at(deadline, body.frame()).await {
            Ok(None) => return Ok(read.freeze()),
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) if error.is::<LengthLimitError>() => {
                return Err(ApiError::TooLarge { limit });
            }
            Ok(Some(Err(error))) => {
                return Err(match error.downcast::<ApiError>() {
                    Ok(revoked) => *revoked,
                    Err(error) => ApiError::Malformed(format!("the body ended early: {error}")),
                });
            }
            Err(_) => {
                return Err(ApiError::Malformed("the body did not arrive within the call's timeout".into()));
            }
        };
        read.extend_from_slice(&frame.into_data().unwrap_or_default());
        let kib = u32::try_from(read.len().div_ceil(1024)).unwrap_or(u32::MAX).min(room_kib());
        let more = kib.saturating_sub(u32::try_from(room.num_permits()).unwrap_or(u32::MAX));
        room.merge(ROOM.try_acquire_many(more).map_err(full)?);
    }
}

/// The JSON of a body.
pub(crate) fn parse(body: &[u8]) -> Result<Value, ApiError> {
    let parsed = serde_json::from_slice(body).map(|StrictJson(value)| value);
    parsed.map_err(|error| ApiError::Malformed(format!("the body cannot be read as JSON: {error}")))
}

/// The fields of a body in JSON; gathers all that is wrong with them.
#[derive(Default)]
pub(crate) struct Fields {
    fields: Map<String, Value>,
    problems: Vec<Problem>,
}

// === impl Fields ===

impl Fields {
    /// Reads an object with no other keys than `known`. What is no JSON is malformed, all else is a problem.
    pub(crate) fn new(body: &[u8], known: &[&str]) -> Result<Self, ApiError> {
        let mut fields = Self::default();
        match parse(body)? {
            Value::Object(map) => fields.fields = map,
            other => fields.wrong("", format!("expected an object, not {}", kind(&other)), ""),
        }
        let unknown: Vec<String> =
            fields.fields.keys().filter(|key| !known.contains(&key.as_str())).cloned().collect();
        for key in unknown.iter().take(UNKNOWN_MAX) {
            fields.wrong(&shown(key), "unknown key".into(), &format!("known keys: {}", known.join(", ")));
        }
        Ok(fields)
    }

    /// Starts the validation of a gRPC message, in which an empty string is a missing field.
    pub(crate) fn requiring(required: &[(&str, &str)]) -> Self {
        let mut fields = Self::default();
        for (key, _) in required.iter().filter(|(_, value)| value.is_empty()) {
            fields.wrong(key, "missing".into(), "");
        }
        fields
    }

    pub(crate) fn has_problem(&self, path: &str) -> bool {
        self.problems.iter().any(|problem| problem.path == path)
    }

    /// Notes a problem with the field at `path`.
    pub(crate) fn wrong(&mut self, path: &str, problem: String, suggestion: &str) {
        let suggestion = Some(suggestion.to_owned()).filter(|text| !text.is_empty());
        self.problems.push(Problem { path: path.into(), ..Problem::general(problem, suggestion) });
    }

    /// The value of `key`, which `read` understands; none if it is missing, null, or wrong, which is noted.
    fn field<T>(&mut self, key: &str, expected: &str, read: impl Fn(Value) -> Result<T, Value>) -> Option<T> {
        let value = self.fields.remove(key).filter(|value| !value.is_null())?;
        match read(value) {
            Ok(value) => Some(value),
            Err(found) => {
                self.wrong(key, format!("expected {expected}, not {}", kind(&found)), "");
                None
            }
        }
    }

    pub(crate) fn text(&mut self, key: &str) -> Option<String> {
        self.field(key, "a string", text_of)
    }

    /// A text that has to be there; it is noted if it is not.
    pub(crate) fn needed(&mut self, key: &str) -> Option<String> {
        if self.fields.get(key).is_none_or(Value::is_null) {
            self.wrong(key, "missing".into(), "");
        }
        self.text(key)
    }

    /// A whole number.
    pub(crate) fn number(&mut self, key: &str) -> Option<u64> {
        self.field(key, "a whole number", |value| value.as_u64().ok_or(value))
    }

    /// A list of texts.
    pub(crate) fn texts(&mut self, key: &str) -> Vec<String> {
        let read = |value| match value {
            Value::Array(items) => items.into_iter().map(text_of).collect(),
            other => Err(other),
        };
        self.field(key, "a list of strings", read).unwrap_or_default()
    }

    pub(crate) fn texts_by_name(&mut self, key: &str) -> BTreeMap<String, String> {
        let read = |value| match value {
            Value::Object(map) => map.into_iter().map(|(key, value)| Ok((key, text_of(value)?))).collect(),
            other => Err(other),
        };
        self.field(key, "an object of strings", read).unwrap_or_default()
    }

    /// All that was wrong; none is Ok.
    pub(crate) fn checked(self) -> Result<(), ApiError> {
        if self.problems.is_empty() { Ok(()) } else { Err(ApiError::Invalid(self.problems)) }
    }
}

fn text_of(value: Value) -> Result<String, Value> {
    match value {
        Value::String(text) => Ok(text),
        other => Err(other),
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "this number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
