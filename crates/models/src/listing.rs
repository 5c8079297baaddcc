//! The responses to `GET …/models`. They have the fields that the SDKs of both OpenAI and Anthropic require.

use std::borrow::Cow;

use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    memory::reserve_chunk,
};
use http::{HeaderValue, Response, header};
use serde_json::{Value, json};

/// A request for the models of a route, to which the gateway responds itself.
#[derive(Debug)]
pub enum ListingRequest<'a> {
    /// The list of all models that the client may use.
    All,
    /// The model with this percent-decoded name.
    One(Cow<'a, str>),
}

impl<'a> ListingRequest<'a> {
    /// Returns `None` unless the path ends with `/models` or `/models/NAME`.
    pub fn of_path(path: &'a str) -> Option<Self> {
        let path = path.trim_end_matches('/');
        if path.ends_with("/models") {
            return Some(Self::All);
        }
        let (_, name) = path.split_once("/models/")?;
        Some(Self::One(percent_encoding::percent_decode_str(name).decode_utf8_lossy()))
    }
}

/// Renders the response to [`ListingRequest::All`], which Gemini's SDK can read too.
pub fn list_response(names: &[&str]) -> LocalResponse {
    let data: Vec<_> = names.iter().copied().map(describe).collect();
    let for_gemini: Vec<_> = names.iter().map(|name| json!({ "name": format!("models/{name}") })).collect();
    json_response(&json!({
        "object": "list", "data": data, "has_more": false, "first_id": names.first(), "last_id": names.last(), "models": for_gemini,
    }))
}

/// Renders the response to [`ListingRequest::One`].
pub fn model_response(name: &str) -> LocalResponse {
    json_response(&describe(name))
}

fn describe(name: &str) -> Value {
    json!({
        "id": name, "object": "model", "created": 0, "owned_by": "gogate",
        "type": "model", "display_name": name, "created_at": "1970-01-01T00:00:00Z", "lifecycle": "active",
    })
}

fn json_response(value: &Value) -> LocalResponse {
    let body = reserve_chunk(value.to_string());
    let length = body.len();
    let mut response = Response::new(LocalBody::Full(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::CONTENT_LENGTH, length.into());
    // The list depends on the consumer's plan.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
    response
}
