//! The HTTP client and the zone search that the DNS providers share.

use std::time::Duration;

use bytes::Bytes;
use gogate_tls::http_client::{UrlClient, fetch, url_client};
use http::{Response, request::Builder};
use http_body_util::Full;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(super) struct ProviderApi<'a> {
    pub(super) endpoint: &'a str,
    client: UrlClient<Full<Bytes>>,
}

impl<'a> ProviderApi<'a> {
    pub(super) async fn new(endpoint: &'a str) -> Result<Self, String> {
        Ok(Self { endpoint, client: url_client(!endpoint.starts_with("http://"), None).await? })
    }

    pub(super) async fn send(&self, request: Builder, body: String) -> Result<Response<Bytes>, String> {
        let failed = |reason: String| format!("cannot reach the DNS provider at {}: {reason}", self.endpoint);
        let request = request.body(Bytes::from(body)).map_err(|error| failed(error.to_string()))?;
        let response =
            tokio::time::timeout(REQUEST_TIMEOUT, fetch(&self.client, request, RESPONSE_BYTES_MAX)).await;
        response.unwrap_or_else(|_| Err("no response in time".to_owned())).map_err(failed)
    }
}

/// Returns the names of the zones that could contain `name`, longest first.
pub(super) fn name_and_parents(name: &str) -> Vec<&str> {
    std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1)).collect()
}
