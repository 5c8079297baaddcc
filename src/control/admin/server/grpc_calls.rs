//! The methods of `proto/gogate/v1/control.proto`, translated into the calls of the admin API that they stand for.
//!
//! So there is one router, one check of what may be done and of what is written, and one handler, whose response is
//! written as a message. Invariant: a message is read only of who may make the call. Neighbours: `calls` says which
//! method stands for which call; `services` and `watch`, which may have much to tell, write messages themselves.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header, request::Parts};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::calls::CALLS;
use crate::{
    config::{self, tokens::Role},
    control::{
        admin::{
            body::{Incoming, read_body},
            call::Call,
            error::ApiError,
            grpc::{KIND, Rpc, unframed, with_kind},
            query::TIMEOUT_MAX,
            response::{Body, INDEX, Response, VERSION},
        },
        watch::Form,
    },
};

/// Bytes of a message: a registration's body and what surrounds it.
const MESSAGE_MAX: usize = 64 << 10;

/// The same of those who may write a document.
const DOCUMENT_MAX: usize = config::TEXT_BYTES_MAX + MESSAGE_MAX;

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// A method, and the call that it stands for.
#[derive(Clone, Copy)]
pub(crate) struct GrpcCall {
    call: &'static Call,
    rpc: &'static Rpc,
}

fn all() -> impl Iterator<Item = GrpcCall> {
    CALLS.iter().filter_map(|call| Some(GrpcCall { call, rpc: call.grpc.as_ref()? }))
}

// === impl GrpcCall ===

impl GrpcCall {
    /// The method that `head` names; `head` becomes that of its call.
    pub(crate) fn find(head: &mut Parts) -> Result<Self, ApiError> {
        let name = head.uri.path().strip_prefix("/gogate.v1.").unwrap_or_default();
        let found = all().find(|found| found.rpc.has_name(name)).ok_or(ApiError::NotImplemented)?;
        head.method = found.call.method.parse().expect("the table has methods");
        head.uri = Uri::from_static(found.call.path);
        head.extensions.insert(Form::Grpc);
        Ok(found)
    }

    /// Reads the call's message: puts its fields where the admin API has them, and returns the body.
    pub(crate) async fn read(self, head: &mut Parts, body: Incoming) -> Result<Incoming, ApiError> {
        let Self { call, rpc } = self;
        let limit = if call.role >= Some(Role::Write) { DOCUMENT_MAX } else { MESSAGE_MAX };
        let message = unframed(read_body(body, limit, Instant::now() + TIMEOUT_MAX).await?)?;
        let Value::Object(mut fields) = (rpc.request)(message)? else {
            return Err(ApiError::NotImplemented);
        };
        // The body as it is; an empty one is one, too.
        let content = fields.remove("content");
        // What a message does not say is none or empty in it.
        fields.retain(|_, value| !value.is_null() && *value != "");
        let mut path = call.path.to_owned();
        if let Some(variable) = call.variable() {
            let id = fields.remove("id").or_else(|| fields.remove(variable.trim_matches(['{', '}'])));
            let id = id.ok_or_else(|| ApiError::Malformed("the id is empty".into()))?;
            path = path.replace(variable, &gogate_client::encode(&text(id)));
        }
        if let Some(version) = fields.remove("if_version").and_then(|version| version.as_u64()) {
            head.headers.insert(header::IF_MATCH, HeaderValue::from(version));
        }
        let mut fields = fields.into_iter().map(|(name, value)| match name.strip_suffix("_ms") {
            Some(name) => (name.to_owned(), format!("{value}ms").into()),
            None => (name, value),
        });
        let body = match content {
            None if call.method == "POST" => Value::Object(fields.by_ref().collect()).to_string(),
            content => content.map(text).unwrap_or_default(),
        };
        let timeout = timeout(&head.headers)?.map(|timeout| {
            ("timeout".to_owned(), format!("{}ms", timeout.min(TIMEOUT_MAX).as_millis().max(1)).into())
        });
        let query = fields.chain(timeout);
        let query: Vec<String> =
            query.map(|(name, value)| format!("{name}={}", gogate_client::encode(&text(value)))).collect();
        head.uri = format!("{path}?{}", query.join("&"))
            .parse()
            .map_err(|error| ApiError::Malformed(format!("the call has no path: {error}")))?;
        head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(Incoming::Whole(Full::new(body.into())))
    }

    /// `response` as a message, unless its handler wrote it as one, which those do that may have much to tell.
    pub(crate) async fn reply(self, response: Response) -> Result<Response, ApiError> {
        if response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == KIND) {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let Ok(body) = body.collect().await;
        let message = self.message(&head.headers, &body.to_bytes());
        let message = message.map_err(|error| {
            ApiError::Unknown(format!(
                "the response of {} cannot be written as a message: {error}",
                self.rpc.name
            ))
        })?;
        head.status = StatusCode::OK;
        Ok(with_kind(Response::from_parts(head, message)))
    }

    fn message(self, headers: &HeaderMap, body: &[u8]) -> Result<Body, serde_json::Error> {
        let mut value = match body {
            _ if self.rpc.is_text => json!({ "content": String::from_utf8_lossy(body) }),
            [] => json!({}),
            _ => without_nulls(serde_json::from_slice(body)?),
        };
        match &mut value {
            Value::Object(fields) => {
                for (name, header) in [("index", INDEX), ("version", VERSION)] {
                    let number =
                        headers.get(header).and_then(|number| number.to_str().ok()?.parse::<u64>().ok());
                    fields.extend(number.map(|number| (name.to_owned(), number.into())));
                }
            }
            // It is the message's first field: a message is read from the list of its fields as well.
            list => *list = Value::Array(vec![list.take()]),
        }
        (self.rpc.reply)(value)
    }
}

/// A field as paths and queries have it.
fn text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// A message lacks what is null in JSON.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            fields.map(|(name, value)| (name, without_nulls(value))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        other => other,
    }
}

/// Whether the interface has a service of this name, such as `gogate.v1.Registry`.
pub(crate) fn has_service(name: &str) -> bool {
    let own = name.strip_prefix("gogate.v1.");
    own.is_some() && all().any(|call| call.rpc.name.split('/').next() == own)
}

/// What the client gives the call.
fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let Some(value) = headers.get(TIMEOUT) else { return Ok(None) };
    let read = || {
        let text = value.to_str().ok()?;
        let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        let number: u64 = number.parse().ok().filter(|_| number.len() <= 8)?;
        Some(match unit {
            "H" => Duration::from_secs(number * 3600),
            "M" => Duration::from_secs(number * 60),
            "S" => Duration::from_secs(number),
            "m" => Duration::from_millis(number),
            "u" => Duration::from_micros(number),
            "n" => Duration::from_nanos(number),
            _ => return None,
        })
    };
    read().map(Some).ok_or_else(|| ApiError::Malformed("`grpc-timeout` is not a duration".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn refused(result: &Result<impl std::fmt::Debug, ApiError>) {
        assert!(matches!(result, Err(ApiError::Malformed(_))), "{result:?}");
    }

    #[test]
    fn every_call_is_the_line_that_the_interface_says() {
        let (mut service, mut line, mut found) = ("", "", 0);
        for text in include_str!("../../../../proto/gogate/v1/control.proto").lines().map(str::trim) {
            if let Some(text) = text.strip_prefix("service ") {
                service = text.trim_end_matches(" {");
            } else if let Some(text) = text.strip_prefix("// ") {
                line = text.split(": ").next().unwrap();
            } else if let Some(text) = text.strip_prefix("rpc ") {
                let name = format!("/gogate.v1.{service}/{}", text.split('(').next().unwrap());
                let (mut head, ()) = http::Request::builder().uri(&name).body(()).unwrap().into_parts();
                GrpcCall::find(&mut head).unwrap_or_else(|_| panic!("{name} is not in the table"));
                assert_eq!(format!("{} {}", head.method, head.uri), line, "{name}");
                found += 1;
            }
        }
        assert_eq!(found, all().count() + all().filter(|call| call.rpc.former_name.is_some()).count());
    }

    #[test]
    fn deadlines_are_read_as_grpc_writes_them() {
        let read = |text: &'static str| {
            timeout(&HeaderMap::from_iter([(TIMEOUT, HeaderValue::from_bytes(text.as_bytes()).unwrap())]))
        };
        assert_eq!(read("250m"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(read("2S"), Ok(Some(Duration::from_secs(2))));
        assert_eq!(read("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        ["", "5", "S", "1x", "-1S", "123456789S", "é"].into_iter().for_each(|bad| refused(&read(bad)));
    }
}
