//! Reads request bodies and validates their JSON fields.
//!
//! Each body has a size limit, and all bodies that are being read share one memory limit.

use std::{
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use gogate_api::request::{FieldSource, Request};
use gogate_config::{Problem, StrictJson, problem::shown};
use gogate_http::memory::{Claim, Kind, ReservedVec, memory_max};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde_json::{Map, Value};
use tokio::{sync::Semaphore, time::Instant};

use crate::{auth::RevocationWatch, error::ApiError, work::claim_memory};

/// The body of an admin API request. Reading fails once the caller's credential is revoked.
pub(crate) struct Incoming {
    pub(crate) body: hyper::body::Incoming,
    pub(crate) revocation: RevocationWatch,
}

/// Maximum size of a body with only a few short fields.
pub(crate) const SMALL_BODY_BYTES_MAX: usize = 4096;

/// Maximum number of unknown keys that are reported for one body.
const REPORTED_UNKNOWN_KEYS_MAX: usize = 20;

/// Maximum number of problems that are reported for the items of a list.
const REPORTED_ITEM_PROBLEMS_MAX: usize = 20;

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Self { body, revocation } = self.get_mut();
        let polled = ready!(Pin::new(body).poll_frame(context));
        revocation.check()?;
        Poll::Ready(polled.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns the memory limit, in KiB, that all partially read request bodies share.
fn memory_limit_kib() -> u32 {
    const TOTAL_TO_BODY_MEMORY_RATIO: usize = 8;
    u32::try_from(memory_max() / TOTAL_TO_BODY_MEMORY_RATIO / 1024).unwrap_or(u32::MAX)
}

/// Reads a body of at most `limit` bytes before `deadline`. Fails if concurrent bodies exhaust their shared
/// memory limit. A single body may exceed the shared limit if the node has room, but then no other body can be read.
pub(crate) async fn read_body(
    mut body: Incoming,
    limit: usize,
    deadline: Instant,
) -> Result<Bytes, ApiError> {
    read_body_until(&mut body, limit, || deadline, |_| false).await
}

/// Like [`read_body`], but returns as soon as the bytes read so far satisfy `is_enough`. `deadline` is
/// evaluated for each frame of the body.
pub(crate) async fn read_body_until(
    body: &mut Incoming,
    limit: usize,
    deadline: impl Fn() -> Instant,
    is_enough: fn(&[u8]) -> bool,
) -> Result<Bytes, ApiError> {
    static BODY_MEMORY_KIB_PERMITS: LazyLock<Semaphore> =
        LazyLock::new(|| Semaphore::new(memory_limit_kib() as usize));
    let full =
        |_| ApiError::Unavailable("the request bodies being read use all of their memory: try again".into());
    let (mut body, mut read) = (Limited::new(body, limit), ReservedVec::new(Kind::Admin));
    let mut reserved = BODY_MEMORY_KIB_PERMITS.try_acquire_many(0).map_err(full)?;
    loop {
        let frame = match tokio::time::timeout_at(deadline(), body.frame()).await {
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
        let data = frame.into_data().unwrap_or_default();
        let length = read.len() + data.len();
        // A full buffer is copied into one of twice its size, for which the memory must be available beforehand.
        let is_large = length > memory_limit_kib() as usize * 1024;
        let _growth = if is_large && length > read.edit(|bytes| bytes.capacity()) {
            Some(claim_memory("the body is too large for this node", length * 2).await?)
        } else {
            None
        };
        read.extend_from_slice(&data);
        let kib = u32::try_from(read.len().div_ceil(1024)).unwrap_or(u32::MAX).min(memory_limit_kib());
        let more = kib.saturating_sub(u32::try_from(reserved.num_permits()).unwrap_or(u32::MAX));
        reserved.merge(BODY_MEMORY_KIB_PERMITS.try_acquire_many(more).map_err(full)?);
        if is_enough(&read) {
            return Ok(read.freeze());
        }
    }
}

/// Makes room for parsing a large JSON body, which needs many times its size.
pub(crate) async fn claim_for_parsing(body: &[u8]) -> Result<Claim, ApiError> {
    const BYTES_PER_OBJECT: usize = 640;
    const BYTES_PER_ITEM: usize = 192;
    const TEXT_COPIES: usize = 4;
    let bytes = body.iter().map(|byte| match byte {
        b'{' => BYTES_PER_OBJECT,
        b',' => BYTES_PER_ITEM,
        _ => TEXT_COPIES,
    });
    claim_memory("the body is too large for this node", bytes.sum()).await
}

/// Parses a request body as JSON.
pub(crate) fn parse(body: &[u8]) -> Result<Value, ApiError> {
    let parsed = serde_json::from_slice(body).map(|StrictJson(value)| value);
    parsed.map_err(|error| ApiError::Malformed(format!("the body cannot be read as JSON: {error}")))
}

/// Parses a JSON body, and fails with all of its problems if it has any.
pub(crate) fn parse_request<R: Request>(body: &[u8]) -> Result<R, ApiError> {
    let (request, fields) = Fields::from_json(body)?;
    fields.into_result().map(|()| request)
}

/// The fields whose value is a duration, which other registries accept as a number of seconds.
const DURATION_KEYS: [&str; 2] = ["ttl", "for"];

/// Extracts fields from a JSON body and collects all validation errors.
#[derive(Default)]
pub(crate) struct Fields {
    fields: Map<String, Value>,
    problems: Vec<Problem>,
}

impl Fields {
    /// Parses a JSON body. Invalid JSON is an immediate error. Other problems are collected, so that the handler can
    /// report them together with its own.
    pub(crate) fn from_json<R: Request>(body: &[u8]) -> Result<(R, Self), ApiError> {
        let mut fields = Self::from_value(parse(body)?, R::KEYS);
        Ok((R::read(&mut fields), fields))
    }

    /// Like [`Self::from_json`], but an empty body counts as an empty object.
    pub(crate) fn from_optional_json<R: Request>(body: &[u8]) -> Result<(R, Self), ApiError> {
        Self::from_json(if body.is_empty() { b"{}" } else { body })
    }

    fn from_value(value: Value, known: &[&str]) -> Self {
        let mut fields = Self::default();
        match value {
            Value::Object(map) => fields.fields = map,
            other => {
                fields.add_problem("", format!("expected an object, not {}", describe_json_type(&other)), "");
            }
        }
        let unknown: Vec<String> =
            fields.fields.keys().filter(|key| !known.contains(&key.as_str())).cloned().collect();
        for key in unknown.iter().take(REPORTED_UNKNOWN_KEYS_MAX) {
            fields.add_problem(
                &shown(key),
                "unknown key".into(),
                &format!("known keys: {}", known.join(", ")),
            );
        }
        fields
    }

    /// Starts the validation of a request that arrived as a gRPC message, by recording its missing strings.
    pub(crate) fn from_grpc(request: &impl Request) -> Self {
        let mut fields = Self::default();
        for key in request.empty_required_strings() {
            fields.add_problem(key, "missing".into(), "");
        }
        fields
    }

    pub(crate) fn has_problem(&self, path: &str) -> bool {
        self.problems.iter().any(|problem| problem.path == path)
    }

    /// Records a validation error for the field at `path`.
    pub(crate) fn add_problem(&mut self, path: &str, problem: String, suggestion: &str) {
        let suggestion = Some(suggestion.to_owned()).filter(|text| !text.is_empty());
        self.problems.push(Problem { path: path.into(), ..Problem::general(problem, suggestion) });
    }

    /// Runs `validate` for an item of the list `key`, and records its problems below the item's path.
    pub(crate) fn within_item<T>(
        &mut self,
        key: &str,
        index: usize,
        validate: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let mut item = Self::default();
        let result = validate(&mut item);
        let capacity = REPORTED_ITEM_PROBLEMS_MAX.saturating_sub(self.problems.len());
        self.problems.extend(item.problems.into_iter().take(capacity).map(|problem| {
            let separator = if problem.path.is_empty() { "" } else { "." };
            Problem { path: format!("{key}[{index}]{separator}{}", problem.path), ..problem }
        }));
        result
    }

    /// Returns an error with all recorded problems, if there are any.
    pub(crate) fn into_result(self) -> Result<(), ApiError> {
        if self.problems.is_empty() { Ok(()) } else { Err(ApiError::Invalid(self.problems)) }
    }
}

impl FieldSource for Fields {
    fn require(&mut self, key: &str) {
        if self.fields.get(key).is_none_or(Value::is_null) {
            self.add_problem(key, "missing".into(), "");
        }
    }

    fn take<T>(&mut self, key: &str, expected: &str, convert: fn(Value) -> Result<T, Value>) -> Option<T> {
        let value = self.fields.remove(key).filter(|value| !value.is_null())?;
        match convert(value) {
            Ok(value) => Some(value),
            Err(found) => {
                let is_duration = DURATION_KEYS.contains(&key) && found.is_number();
                let suggestion =
                    if is_duration { format!("add a unit, as in \"{found}s\"") } else { String::new() };
                self.add_problem(
                    key,
                    format!("expected {expected}, not {}", describe_json_type(&found)),
                    &suggestion,
                );
                None
            }
        }
    }

    fn read_item<R: Request>(&mut self, key: &str, index: usize, item: Value) -> R {
        self.within_item(key, index, |fields| {
            *fields = Self::from_value(item, R::KEYS);
            R::read(fields)
        })
    }
}

fn describe_json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "this number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
