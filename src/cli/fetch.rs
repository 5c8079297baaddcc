//! Calls of the admin API whose responses are parsed into the types of `gogate_api`.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::{Call, Client, Error};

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

pub(super) fn parse<T: DeserializeOwned>(json: &Value) -> Result<T, Error> {
    gogate_api::from_json(json)
        .map_err(|error| Error::InvalidResponse(format!("the response is not understood: {error}")))
}

/// Makes a call and returns its response as text.
pub(super) async fn text(client: &Client, call: &Call) -> Result<String, Error> {
    Ok(String::from_utf8_lossy(&client.call(call).await?.body).into_owned())
}
