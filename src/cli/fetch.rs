//! Calls of the admin API whose responses are parsed into the types of `gogate_api`.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::client::{Call, Client, Error, encode};

/// Makes a call and returns its response, both typed and as JSON. `--output json` prints the latter, so that it includes
/// the fields that only a newer node knows.
pub(super) async fn fetch<T: Serialize + DeserializeOwned>(
    client: &Client,
    call: &Call,
) -> Result<(T, Value), Error> {
    let json = client.call(call).await?.json()?;
    Ok((parse(&json)?, json))
}

/// Requests `path` and returns only the typed response.
pub(super) async fn get<T: Serialize + DeserializeOwned>(client: &Client, path: &str) -> Result<T, Error> {
    Ok(fetch(client, &Call::get(path)).await?.0)
}

/// Makes a change that the admin API confirms with 204. Any other success comes from another server, which has changed nothing.
pub(super) async fn execute(client: &Client, call: &Call) -> Result<(), Error> {
    match client.call(call).await?.status {
        http::StatusCode::NO_CONTENT => Ok(()),
        status => Err(Error::InvalidResponse(format!("the server responded with {status} instead of 204"))),
    }
}

/// Like [`fetch`] for all pages of a list. `path` must have a query, and `key` is the field by which the list is sorted.
pub(super) async fn fetch_pages<T: Serialize + DeserializeOwned>(
    client: &Client,
    path: &str,
    key: &str,
) -> Result<(Vec<T>, Value), Error> {
    const PAGE_SIZE: usize = 10_000;
    let mut items: Vec<Value> = Vec::new();
    loop {
        let after =
            items.last().and_then(|last| last[key].as_str()).map(|last| format!("&after={}", encode(last)));
        let page: Vec<Value> =
            get(client, &format!("{path}&limit={PAGE_SIZE}{}", after.unwrap_or_default())).await?;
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

/// Lets the node omit comments, hashes and older versions, for which it would have to process the whole document.
pub(super) fn brief(mut call: Call) -> Call {
    call.headers.push((http::HeaderName::from_static("x-gogate-brief"), "true".into()));
    call
}

/// Returns at least the newest two versions that the `query` selects.
pub(super) async fn newest_versions(client: &Client, query: &str) -> Result<Vec<gogate_api::Version>, Error> {
    Ok(fetch(client, &brief(Call::get(format!("/v1/config/versions{query}")))).await?.0)
}
