//! Calls of the admin API whose responses are parsed into the types of `gogate_api`.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::{Call, Client, Error, encode};

/// Makes a call and returns its response, both typed and as JSON. `--output json` prints the latter, so that it includes
/// the fields that only a newer node knows.
pub(super) async fn fetch<T: DeserializeOwned>(client: &Client, call: &Call) -> Result<(T, Value), Error> {
    let json = client.call(call).await?.json()?;
    Ok((parse(&json)?, json))
}

/// Requests `path` and returns only the typed response.
pub(super) async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, Error> {
    Ok(fetch(client, &Call::get(path)).await?.0)
}

/// Like [`fetch`] for all pages of a list. `path` must have a query, and `key` is the field by which the list is sorted.
pub(super) async fn fetch_pages<T: DeserializeOwned>(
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
pub(super) fn find<'a, T: DeserializeOwned>(
    list: &'a Value,
    keys: &[&str],
    wanted: &str,
) -> Result<Option<(T, &'a Value)>, Error> {
    let mut items = list.as_array().into_iter().flatten();
    let found = items.find(|item| keys.iter().any(|key| item[key] == wanted));
    found.map(|item| Ok((parse(item)?, item))).transpose()
}

pub(super) fn parse<T: DeserializeOwned>(json: &Value) -> Result<T, Error> {
    gogate_api::from_json(json)
        .map_err(|error| Error::InvalidResponse(format!("the response is not understood: {error}")))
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
