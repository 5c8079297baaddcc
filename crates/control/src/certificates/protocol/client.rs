//! HTTP exchanges with a CA. Every request has a timeout, and plain HTTP is used only if the directory URL
//! uses it.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use gogate_tls::http_client::throttling::retry_after_seconds;
use http::{HeaderMap, HeaderName, Request, Uri, header, request::Builder};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{account_key::AccountKey, messages::DirectoryObject};
use crate::certificates::{
    environment::Environment,
    failure::{FailureKind, OrderFailure},
};

/// Initial timeout for the directory. It is shorter than other timeouts, so that an unresponsive CA is
/// detected early.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial timeout for other requests. It is long, because repeating a request may create a second order.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeouts grow with each failed attempt, up to this factor.
const TIMEOUT_FACTOR_MAX: u32 = 4;
/// Maximum number of times that a request is repeated because the CA rejects its nonce.
const BAD_NONCE_RETRIES_MAX: usize = 20;

/// A client for one CA.
pub(crate) struct Client<'a> {
    pub(crate) environment: &'a dyn Environment,
    /// The URL of the ACME directory.
    pub(crate) url: &'a str,
    pub(crate) directory: DirectoryObject,
    /// The number of seconds by which the CA's clock is ahead of this machine's.
    clock_offset: i64,
    timeout: Duration,
    nonce: Mutex<Option<String>>,
}

/// An account at a CA.
pub(crate) struct Account {
    pub(crate) url: String,
    pub(crate) key: AccountKey,
}

/// A response of a CA.
pub(crate) struct Reply {
    status: http::StatusCode,
    headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The Unix time of the response by the CA's clock.
    date: i64,
}

impl<'a> Client<'a> {
    /// Fetches the directory. `failures` is the number of failed attempts so far.
    pub(crate) async fn connect(
        environment: &'a dyn Environment,
        url: &'a str,
        failures: u32,
    ) -> Result<Self, OrderFailure> {
        let factor = failures.saturating_add(1).min(TIMEOUT_FACTOR_MAX);
        let reply = exchange(environment, Request::get(url), Bytes::new(), DIRECTORY_TIMEOUT * factor).await;
        let reply = reply.and_then(Reply::into_success).map_err(OrderFailure::before_order)?;
        Ok(Self {
            environment,
            url,
            directory: reply.json().map_err(OrderFailure::before_order)?,
            clock_offset: reply.date - environment.now(),
            timeout: REQUEST_TIMEOUT * factor,
            nonce: Mutex::default(),
        })
    }

    /// Estimates the current Unix time by the CA's clock.
    pub(crate) fn now(&self) -> i64 {
        self.environment.now() + self.clock_offset
    }

    pub(crate) async fn get(&self, url: &str) -> Result<Reply, OrderFailure> {
        self.send(Request::get(url), Bytes::new()).await
    }

    /// Sends a signed request. Without a payload, it only reads the resource.
    pub(crate) async fn post(
        &self,
        account: &Account,
        url: &str,
        payload: Option<&Value>,
    ) -> Result<Reply, OrderFailure> {
        self.send_signed(&account.key, json!({ "kid": account.url }), url, payload).await
    }

    /// Creates or looks up the account of `key`, and returns the account's URL.
    pub(crate) async fn register(&self, key: &AccountKey, payload: &Value) -> Result<String, OrderFailure> {
        self.send_signed(key, json!({ "jwk": key.jwk() }), &self.directory.new_account, Some(payload))
            .await?
            .location()
    }

    async fn send_signed(
        &self,
        key: &AccountKey,
        mut protected: Value,
        url: &str,
        payload: Option<&Value>,
    ) -> Result<Reply, OrderFailure> {
        protected["url"] = url.into();
        let mut retries = 0;
        loop {
            let nonce = self.take_nonce().await.map_err(OrderFailure::before_order)?;
            protected["nonce"] = nonce.into();
            let body = key.sign(protected.clone(), payload)?.to_string();
            let request = Request::post(url).header(header::CONTENT_TYPE, "application/jose+json");
            match self.send(request, body.into()).await {
                Err(failure) if failure.kind == FailureKind::BadNonce && retries < BAD_NONCE_RETRIES_MAX => {
                    retries += 1;
                }
                outcome => return outcome,
            }
        }
    }

    async fn take_nonce(&self) -> Result<String, OrderFailure> {
        let url = &self.directory.new_nonce;
        let is_missing = self.nonce.lock().is_none();
        // The response to HEAD has no body, so a rejected request is repeated with GET to obtain the problem
        // document.
        if is_missing && let Err(failure) = self.send(Request::head(url), Bytes::new()).await {
            if failure.kind == FailureKind::NoResponse {
                return Err(failure);
            }
            self.get(url).await?;
        }
        self.nonce.lock().take().ok_or_else(|| OrderFailure::no_response("it sent no nonce"))
    }

    async fn send(&self, request: Builder, body: Bytes) -> Result<Reply, OrderFailure> {
        let is_allowed = |target: &Uri| {
            let is_own = |own: Uri| own.scheme() == target.scheme() && own.host() == target.host();
            target.scheme_str() == Some("https") || self.url.parse().is_ok_and(is_own)
        };
        if !request.uri_ref().is_some_and(is_allowed) {
            return Err(OrderFailure::no_response("it referred to a URL without HTTPS"));
        }
        let reply = exchange(self.environment, request, body, self.timeout).await?;
        *self.nonce.lock() = reply.header(HeaderName::from_static("replay-nonce")).map(str::to_owned);
        reply.into_success()
    }
}

async fn exchange(
    environment: &dyn Environment,
    request: Builder,
    body: Bytes,
    timeout: Duration,
) -> Result<Reply, OrderFailure> {
    let request = request.body(body).map_err(OrderFailure::no_response)?;
    let response = tokio::time::timeout(timeout, environment.send(request)).await;
    let response = response
        .map_err(|_| OrderFailure::no_response(format!("no response within {} s", timeout.as_secs())))?;
    let (head, body) = response.map_err(OrderFailure::with_own_remedy)?.into_parts();
    let date = head.headers.get(header::DATE).and_then(|date| parse_date(date.to_str().ok()?));
    Ok(Reply {
        status: head.status,
        headers: head.headers,
        body,
        date: date.unwrap_or_else(|| environment.now()),
    })
}

fn parse_date(text: &str) -> Option<i64> {
    httpdate::parse_http_date(text)
        .ok()?
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok()?
        .as_secs()
        .try_into()
        .ok()
}

impl Reply {
    fn into_success(self) -> Result<Self, OrderFailure> {
        if self.status.is_success() {
            return Ok(self);
        }
        Err(OrderFailure {
            retry_after: self.retry_after(),
            ..OrderFailure::from_response(self.status, &self.body)
        })
    }

    fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, OrderFailure> {
        serde_json::from_slice(&self.body)
            .map_err(|_| OrderFailure::no_response("its response is not one of ACME"))
    }

    pub(crate) fn location(&self) -> Result<String, OrderFailure> {
        let location = self.header(header::LOCATION).filter(|url| (1..=2048).contains(&url.len()));
        location
            .map(str::to_owned)
            .ok_or_else(|| OrderFailure::no_response("its response has no usable Location header"))
    }

    /// Returns `Retry-After` in seconds.
    pub(crate) fn retry_after(&self) -> Option<i64> {
        retry_after_seconds(&self.headers, self.date)
    }

    /// Returns the URLs of a certificate's other chains (RFC 8555, section 7.4.2).
    pub(crate) fn alternate_links(&self) -> Vec<String> {
        let headers = self.headers.get_all(header::LINK).iter().filter_map(|value| value.to_str().ok());
        let links = headers.flat_map(|value| value.split('<')).filter_map(|link| link.split_once('>'));
        links
            .filter(|(_, parameters)| parameters.contains("alternate"))
            .map(|(url, _)| url.to_owned())
            .collect()
    }
}
