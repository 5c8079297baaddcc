//! The HTTP client for an ACME server.
//!
//! Every request has a timeout and every response a size limit. Plain HTTP is used only if the directory URL
//! uses it. The client records the CA's `Date` and `Retry-After` headers, which `instant_acme` does not
//! expose.

use std::{
    pin::Pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use serde::{Deserialize, de::DeserializeOwned};

use super::failure::OrderFailure;
use crate::{
    clock::wall_clock_s,
    config::document::Acme,
    http_client::{UrlClient, read_body, root_cause, url_client},
};

/// Timeout for one request to the CA.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response body. A certificate chain takes a few KiB.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// An HTTP client for one CA. Cheap to clone.
#[derive(Clone)]
pub(super) struct Client {
    /// The URL of the ACME directory.
    pub(super) url: String,
    http: UrlClient<BodyWrapper<Bytes>>,
    last: Arc<Mutex<LastResponse>>,
}

/// The fields of an ACME directory that `instant_acme` does not expose.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DirectoryInfo {
    pub(super) renewal_info: Option<String>,
    #[serde(default)]
    pub(super) meta: DirectoryMeta,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DirectoryMeta {
    pub(super) external_account_required: bool,
}

/// Timing information from the CA's latest response, in seconds.
#[derive(Clone, Copy, Default)]
struct LastResponse {
    /// How far the CA's clock is ahead of this machine's.
    clock_offset: i64,
    retry_after: Option<i64>,
}

impl Client {
    /// Creates a client. `ca_file` is read each time, so that a replaced file takes effect.
    pub(super) async fn new(url: &str, acme: &Acme) -> Result<Self, OrderFailure> {
        let http = url_client(!url.starts_with("http://"), acme.ca_file.clone()).await;
        let http = http.map_err(OrderFailure::unreachable)?;
        Ok(Self { url: url.to_owned(), http, last: Arc::default() })
    }

    /// Fetches the CA's directory.
    pub(super) async fn directory_info(&self) -> Result<DirectoryInfo, OrderFailure> {
        self.get(&self.url).await
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, OrderFailure> {
        let request = Request::get(url).body(BodyWrapper::default()).map_err(OrderFailure::unreachable)?;
        let response = self.send(request).await.map_err(OrderFailure::unreachable)?;
        if !response.status().is_success() {
            return Err(OrderFailure::unreachable(format!("the response status is {}", response.status())));
        }
        serde_json::from_slice(response.body()).map_err(|error| Error::Json(error).into())
    }

    /// Estimates the CA's current Unix time from the `Date` header of its latest response.
    pub(super) fn now(&self) -> i64 {
        wall_clock_s().saturating_add(self.last_response_timing().clock_offset)
    }

    /// Returns the `Retry-After` of the latest response, in seconds.
    pub(super) fn retry_after(&self) -> Option<i64> {
        self.last_response_timing().retry_after
    }

    fn last_response_timing(&self) -> LastResponse {
        *self.last.lock()
    }

    async fn send(&self, mut request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>, String> {
        let is_own = |url: Uri| url.scheme() == request.uri().scheme() && url.host() == request.uri().host();
        if request.uri().scheme_str() != Some("https") && !self.url.parse().is_ok_and(is_own) {
            return Err("the CA referred to a URL without HTTPS".into());
        }
        let agent = HeaderValue::from_static(concat!("gogate/", env!("CARGO_PKG_VERSION"), " instant-acme"));
        request.headers_mut().insert(header::USER_AGENT, agent);
        self.last.lock().retry_after = None;
        let exchange = async {
            let response = self.http.request(request).await.map_err(|error| root_cause(&error))?;
            let (head, body) = response.into_parts();
            let body = read_body(body, RESPONSE_BYTES_MAX).await?;
            *self.last.lock() = LastResponse::from_headers(&head.headers, wall_clock_s());
            Ok(Response::from_parts(head, body))
        };
        let late = || format!("no response within {} s", REQUEST_TIMEOUT.as_secs());
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.map_err(|_| late())?
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move {
            let response = client.send(request).await.map_err(|reason| Error::Other(reason.into()))?;
            let (mut parts, body) = response.into_parts();
            // Remove `Retry-After` and validate the `newNonce` URL, because `instant_acme` panics on a very
            // large delay or an invalid URL.
            parts.headers.remove(header::RETRY_AFTER);
            let fields: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            if fields["newNonce"].as_str().is_some_and(|url| url.parse::<Uri>().is_err()) {
                return Err(Error::Other("`newNonce` of its directory is not a URL".into()));
            }
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

impl LastResponse {
    fn from_headers(headers: &HeaderMap, now: i64) -> Self {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let date = |text: &str| {
            let since = httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
            i64::try_from(since.as_secs()).ok()
        };
        let ca_now = text(header::DATE).and_then(date).unwrap_or(now);
        let seconds = |text: &str| text.trim().parse().ok().or_else(|| Some(date(text)? - ca_now));
        Self { clock_offset: ca_now - now, retry_after: text(header::RETRY_AFTER).and_then(seconds) }
    }
}
