//! Typed calls of the admin API, which are built from the operations of `gogate_api`.

use std::{fmt::Display, marker::PhantomData, ops::Deref};

use bytes::Bytes;
use gogate_api::internal::Operation;
use http::{HeaderName, Method};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::client::{Call, Client, Error, encode};

/// A call whose successful response has the type `R`. It escapes the values in its path and its query.
pub(super) struct Request<R> {
    call: Call,
    response: PhantomData<fn() -> R>,
}

impl<R> Request<R> {
    /// Creates a request for `operation`, with one value for each parameter of its path.
    pub(super) fn new<const N: usize>(operation: Operation<R, N>, values: [&str; N]) -> Self {
        let method =
            Method::from_bytes(operation.method.as_bytes()).expect("an operation has a valid method");
        let mut values = values.into_iter();
        let segments = operation.path.split('/').map(|segment| {
            if segment.starts_with('{') {
                encode(values.next().unwrap_or_default())
            } else {
                segment.to_owned()
            }
        });
        Self::from_call(Call::new(method, segments.collect::<Vec<_>>().join("/")))
    }

    fn from_call(call: Call) -> Self {
        Self { call, response: PhantomData }
    }

    /// Adds a query parameter.
    pub(super) fn query(self, name: &str, value: impl Display) -> Self {
        self.append_to_query(&format!("{name}={}", encode(&value.to_string())))
    }

    /// Adds a query parameter if it has a value.
    pub(super) fn optional(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Adds a query parameter without a value if `is_set`. An unset flag is omitted, because an older node refuses a
    /// parameter that it does not know.
    pub(super) fn flag(self, name: &str, is_set: bool) -> Self {
        if is_set { self.append_to_query(name) } else { self }
    }

    fn append_to_query(mut self, parameter: &str) -> Self {
        let separator = if self.call.path.contains('?') { '&' } else { '?' };
        self.call.path.push(separator);
        self.call.path.push_str(parameter);
        self
    }

    pub(super) fn header(mut self, name: HeaderName, value: &str) -> Self {
        self.call.headers.push((name, value.to_owned()));
        self
    }

    pub(super) fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        self.call.body = body.into();
        self
    }

    /// See [`Call::json`].
    pub(super) fn json(self, body: &Value) -> Self {
        Self::from_call(self.call.json(body))
    }

    /// See [`Call::once`].
    pub(super) fn once(self) -> Self {
        Self::from_call(self.call.once())
    }

    /// See [`Call::repeatable()`].
    pub(super) fn repeatable(self) -> Self {
        Self::from_call(self.call.repeatable())
    }

    /// See [`Call::if_version`].
    pub(super) fn if_version(self, version: u64) -> Self {
        Self::from_call(self.call.if_version(version))
    }
}

/// Lets a command pass a request to the client directly, for example to stream the response.
impl<R> Deref for Request<R> {
    type Target = Call;

    fn deref(&self) -> &Call {
        &self.call
    }
}

/// Makes a call and returns its response, both typed and as JSON. `--output json` prints the latter, so that it includes
/// the fields that only a newer node knows.
pub(super) async fn fetch<T: Serialize + DeserializeOwned>(
    client: &Client,
    request: &Request<T>,
) -> Result<(T, Value), Error> {
    let json = client.call(request).await?.json()?;
    Ok((parse(&json)?, json))
}

/// Makes a call and returns only the typed response.
pub(super) async fn get<T: Serialize + DeserializeOwned>(
    client: &Client,
    request: &Request<T>,
) -> Result<T, Error> {
    Ok(fetch(client, request).await?.0)
}

/// Makes a change that the admin API confirms without content.
pub(super) async fn execute(client: &Client, request: &Request<()>) -> Result<(), Error> {
    client.expecting_no_content().call(request).await.map(drop)
}

/// Like [`fetch`] for all pages of a list. `key` is the field by which the list is sorted.
pub(super) async fn fetch_pages<T: Serialize + DeserializeOwned>(
    client: &Client,
    request: &Request<Vec<T>>,
    key: &str,
) -> Result<(Vec<T>, Value), Error> {
    const PAGE_SIZE: usize = 10_000;
    let mut items: Vec<Value> = Vec::new();
    loop {
        let after = items.last().and_then(|last| last[key].as_str());
        let next = Request::<Vec<Value>>::from_call(request.call.clone())
            .query("limit", PAGE_SIZE)
            .optional("after", after);
        let page = get(client, &next).await?;
        let is_last = page.len() < PAGE_SIZE;
        items.extend(page);
        if is_last {
            let json = Value::Array(items);
            return Ok((parse(&json)?, json));
        }
    }
}

/// Returns the first item of the JSON array `list` that has `wanted` in one of `keys`, both typed and as JSON.
pub(super) fn find<'a, T: Serialize + DeserializeOwned>(
    list: &'a Value,
    keys: &[&str],
    wanted: &str,
) -> Result<Option<(T, &'a Value)>, Error> {
    let mut items = list.as_array().into_iter().flatten();
    let found = items.find(|item| keys.iter().any(|key| item[key] == wanted));
    found.map(|item| Ok((parse(item)?, item))).transpose()
}

pub(super) fn parse<T: Serialize + DeserializeOwned>(json: &Value) -> Result<T, Error> {
    let invalid =
        |problem: &str| Error::InvalidResponse(format!("the response is not understood: {problem}"));
    let parsed = gogate_api::from_json(json).map_err(|error| invalid(&error.to_string()))?;
    if has_only_unknown_fields(json, &parsed) {
        Err(invalid("it has none of the expected fields"))
    } else {
        Ok(parsed)
    }
}

/// Every field of a response is optional, so that any application's JSON object would otherwise pass as a response of a node.
fn has_only_unknown_fields(json: &Value, parsed: &impl Serialize) -> bool {
    let Some(received) = json.as_object().filter(|fields| !fields.is_empty()) else { return false };
    let Ok(Value::Object(known)) = serde_json::to_value(parsed) else { return false };
    !known.is_empty() && !received.keys().any(|name| known.contains_key(name))
}

/// Makes a call and returns its response as text.
pub(super) async fn text(client: &Client, call: &Call) -> Result<String, Error> {
    Ok(String::from_utf8_lossy(&client.call(call).await?.body).into_owned())
}
