//! Fetches and caches a provider's discovery document and signing keys, and sends requests to its endpoints.
//!
//! Nothing is fetched before a login or a refresh needs it, so a node starts while the provider is down.
//! Redirects are not followed, so that credentials reach only the URLs in the discovery document.

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, atomic::AtomicUsize},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_config::{
    document::{Oidc, OidcUrl},
    jose::{self, Algorithm},
};
use gogate_tls::{
    connector,
    http_client::{
        UrlClient, read_body, root_cause,
        throttling::{Pause, requested_delay},
        url_client,
    },
    jose::KeySet,
};
use http::{Request, Response, StatusCode, header, request::Builder};
use http_body_util::Full;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Mutex;

use super::error::{LoginError, quoted};

/// The timeout of one request, from connecting to the last byte.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
pub(super) const RESPONSE_BYTES_MAX: usize = 512 << 10;
pub(super) const CACHE_LIFETIME: Duration = Duration::from_secs(300);
/// The minimum time between a failed fetch and the next one.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest `Retry-After` that a login or a refresh waits for.
const THROTTLING_WAIT_MAX: Duration = Duration::from_secs(2);

/// Stands for the tenant in the issuer of Entra ID's discovery documents for several tenants.
const TENANT_PLACEHOLDER: &str = "{tenantid}";

/// The settings that locate a provider, and decide which of its tokens count.
#[derive(Debug)]
pub struct ProviderSettings {
    /// The issuer of the provider's tokens, or its issuer for several tenants.
    pub issuer: OidcUrl,
    /// The discovery document, if it is not below the issuer.
    pub discovery_url: Option<OidcUrl>,
    /// The accepted values of the claim `tid`, or nothing if the issuer alone decides.
    pub tenants: Vec<String>,
    /// The CAs that verify the provider, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Whether endpoints without HTTPS are allowed beyond loopback.
    pub allows_http: bool,
}

/// An OpenID provider, with its cached metadata and keys.
pub struct Provider {
    pub(super) settings: ProviderSettings,
    /// The position of the client authentication method that the provider has accepted last.
    pub(super) accepted_method: AtomicUsize,
    discovery: FetchCache<Discovery>,
    keys: FetchCache<KeySet>,
    throttling: Arc<Pause>,
}

/// A provider's validated metadata, with the HTTP client for its endpoints.
pub(super) struct Discovery {
    pub(super) metadata: Metadata,
    /// The algorithms that are accepted for ID tokens.
    pub(super) algorithms: Vec<Algorithm>,
    pub(super) client: ProviderClient,
}

/// The members of a discovery document (OpenID Connect Discovery, section 3) that the gateway uses.
#[derive(Deserialize)]
pub(super) struct Metadata {
    issuer: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: String,
    pub(super) token_endpoint: String,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) end_session_endpoint: Option<String>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
    pub(super) authorization_response_iss_parameter_supported: Option<bool>,
    /// The claims that the provider can send. It is only a hint, so any value is accepted.
    #[serde(default)]
    pub(super) claims_supported: Value,
    id_token_signing_alg_values_supported: Option<Vec<String>>,
    code_challenge_methods_supported: Option<Vec<String>>,
}

pub(super) struct ProviderClient {
    client: UrlClient<Full<Bytes>>,
    /// The pause for the discovery document and the keys. The token and userinfo endpoints are never paused,
    /// because their limits may apply to a single user, who could then block the logins of all others.
    throttling: Arc<Pause>,
}

/// A request that did not succeed.
pub(super) struct RequestError {
    pub(super) error: LoginError,
    /// Whether it is certain that the provider has not acted on the request.
    pub(super) had_no_effect: bool,
}

/// Caches the result of a fetch. Concurrent callers share one fetch.
struct FetchCache<T>(Mutex<Option<FetchResult<T>>>);

struct FetchResult<T> {
    finished_at: Instant,
    value: Result<Arc<T>, LoginError>,
}

impl From<&Oidc> for ProviderSettings {
    fn from(policy: &Oidc) -> Self {
        Self {
            issuer: policy.issuer.clone(),
            discovery_url: policy.discovery_url.clone(),
            tenants: policy.tenants.clone(),
            ca_file: policy.ca_file.clone(),
            allows_http: policy.allow_http,
        }
    }
}

impl ProviderSettings {
    fn uses_tls(&self) -> bool {
        self.issuer.parts.is_secure || self.discovery_url.as_ref().is_some_and(|url| url.parts.is_secure)
    }
}

impl Metadata {
    /// Returns the issuer of a tenant's tokens. Most providers have one issuer, whatever the tenant is.
    pub(super) fn issuer_of(&self, tenant: &str) -> String {
        self.issuer.replace(TENANT_PLACEHOLDER, tenant)
    }
}

impl Provider {
    /// Fails if the CAs for an HTTPS provider cannot be loaded.
    pub fn new(settings: ProviderSettings) -> Result<Arc<Self>, String> {
        connector(settings.uses_tls(), settings.ca_file.as_deref(), false)?;
        let (discovery, keys) = (FetchCache(Mutex::default()), FetchCache(Mutex::default()));
        Ok(Arc::new(Self {
            settings,
            accepted_method: AtomicUsize::new(0),
            discovery,
            keys,
            throttling: Arc::default(),
        }))
    }

    pub(super) async fn discovery(&self) -> Result<Arc<Discovery>, LoginError> {
        self.discovery.get(CACHE_LIFETIME, Box::pin(self.discover())).await
    }

    /// Returns the signing keys, and fetches them if the cached ones are older than `age_max`.
    pub(super) async fn keys(
        &self,
        discovery: &Discovery,
        age_max: Duration,
    ) -> Result<Arc<KeySet>, LoginError> {
        let url = &discovery.metadata.jwks_uri;
        let fetch = async {
            let body = discovery.client.fetch(Request::get(url)).await?;
            let keys = KeySet::of_jwks(&body, &discovery.algorithms);
            keys.map_err(|(problem, _)| LoginError::failed(format!("{url}: {problem}")))
        };
        self.keys.get(age_max, Box::pin(fetch)).await
    }

    async fn discover(&self) -> Result<Discovery, LoginError> {
        let client = url_client(self.settings.uses_tls(), self.settings.ca_file.clone()).await;
        let client = ProviderClient {
            client: client.map_err(LoginError::failed)?,
            throttling: Arc::clone(&self.throttling),
        };
        let (url, hint) = match &self.settings.discovery_url {
            Some(url) => (url.text.clone(), "check `discovery_url`"),
            None => (
                format!(
                    "{}/.well-known/openid-configuration",
                    self.settings.issuer.text.trim_end_matches('/')
                ),
                "check `issuer`, or add `discovery_url`",
            ),
        };
        let with_hint = |error: LoginError| LoginError { cause: format!("{}; {hint}", error.cause), ..error };
        let body = client.fetch(Request::get(&url)).await.map_err(with_hint)?;
        let metadata: Metadata = serde_json::from_slice(&body).map_err(|error| {
            with_hint(LoginError::failed(format!("{url} is not a discovery document: {error}")))
        })?;
        self.validate(&metadata).map_err(LoginError::failed)?;
        let announced = metadata.id_token_signing_alg_values_supported.iter().flatten();
        let announced = announced.filter_map(|name| jose::algorithm(name));
        let mut algorithms: Vec<_> = announced.filter(|algorithm| !jose::is_symmetric(*algorithm)).collect();
        if algorithms.is_empty() {
            algorithms.push(Algorithm::RS256);
        }
        Ok(Discovery { metadata, algorithms, client })
    }

    /// Returns whether the provider, or one of the accepted tenants, has this issuer.
    pub(super) fn has_issuer(&self, metadata: &Metadata, issuer: &str) -> bool {
        issuer == self.settings.issuer.text
            || self.settings.tenants.iter().any(|tenant| metadata.issuer_of(tenant) == issuer)
    }

    fn validate_issuer(&self, metadata: &Metadata) -> Result<(), String> {
        let (found, configured) = (quoted(&metadata.issuer), &self.settings.issuer.text);
        if !["common", "organizations", TENANT_PLACEHOLDER]
            .iter()
            .any(|name| metadata.issuer_of(name) == *configured)
        {
            return Err(format!(
                "the provider's issuer is {found}, but `issuer` is `{configured}`: they must be identical, and `discovery_url` can name a document that is not below the issuer"
            ));
        }
        if metadata.issuer.contains(TENANT_PLACEHOLDER) && self.settings.tenants.is_empty() {
            return Err(format!(
                "the issuer {found} serves every organization: list the ids of yours in `tenants`"
            ));
        }
        Ok(())
    }

    fn validate(&self, metadata: &Metadata) -> Result<(), String> {
        self.validate_issuer(metadata)?;
        if metadata
            .code_challenge_methods_supported
            .as_ref()
            .is_some_and(|all| !all.iter().any(|name| name == "S256"))
        {
            return Err("the provider does not offer PKCE with S256: enable it there".into());
        }
        let is_allowed = |url: OidcUrl| {
            self.settings.allows_http
                || if self.settings.uses_tls() { url.parts.is_secure } else { url.is_confidential() }
        };
        let required = [&metadata.authorization_endpoint, &metadata.token_endpoint, &metadata.jwks_uri];
        let mut urls =
            required.into_iter().chain(&metadata.userinfo_endpoint).chain(&metadata.end_session_endpoint);
        match urls.find(|url| !OidcUrl::parse(url).is_some_and(is_allowed)) {
            Some(url) => Err(format!("the provider's endpoint {} is not an https:// URL", quoted(url))),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Provider").field("issuer", &self.settings.issuer.text).finish_non_exhaustive()
    }
}

impl ProviderClient {
    /// Sends a request without a body, and returns the body of its response if the status is 200.
    pub(super) async fn fetch(&self, request: Builder) -> Result<Bytes, LoginError> {
        let url = request.uri_ref().cloned().unwrap_or_default();
        self.throttling
            .check()
            .map_err(|cause| LoginError::unavailable(format!("cannot fetch {url}: {cause}")))?;
        let response = self.exchange(request, String::new()).await.map_err(|failure| failure.error)?;
        self.throttling.observe(&response);
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            status => Err(LoginError::of_status(url, status)),
        }
    }

    /// Sends a request, and returns the status and the body of its response.
    pub(super) async fn send(
        &self,
        request: Builder,
        body: String,
    ) -> Result<(StatusCode, Bytes), RequestError> {
        let response = self.exchange(request, body).await?;
        Ok((response.status(), response.into_body()))
    }

    /// Sends a request on a new connection. If a reused connection were closed by the provider, it would be
    /// unknown whether the provider had received a refresh token. A throttled request is repeated once if its
    /// `Retry-After` is short.
    async fn exchange(&self, request: Builder, body: String) -> Result<Response<Bytes>, RequestError> {
        let url = request.uri_ref().cloned().unwrap_or_default();
        let failure = |cause: String, had_no_effect| RequestError {
            error: LoginError::unavailable(format!("the request to {url} failed: {cause}")),
            had_no_effect,
        };
        let request = request
            .header(header::ACCEPT, "application/json")
            .header(header::CONNECTION, "close")
            .header(header::USER_AGENT, "gogate")
            .body(Full::<Bytes>::from(body))
            .map_err(|error| failure(error.to_string(), true))?;
        let exchange = async {
            let mut response = self.client.request(request.clone()).await;
            let delay = response.as_ref().ok().and_then(requested_delay);
            if let Some(delay) = delay.filter(|delay| *delay <= THROTTLING_WAIT_MAX) {
                tokio::time::sleep(delay).await;
                response = self.client.request(request).await;
            }
            let (head, body) =
                response.map_err(|error| failure(root_cause(&error), error.is_connect()))?.into_parts();
            let body = read_body(body, RESPONSE_BYTES_MAX).await;
            body.map(|body| Response::from_parts(head, body)).map_err(|cause| failure(cause, false))
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        result.unwrap_or_else(|_| {
            Err(failure(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()), false))
        })
    }
}

impl<T> FetchCache<T> {
    async fn get(
        &self,
        age_max: Duration,
        fetch: impl Future<Output = Result<T, LoginError>>,
    ) -> Result<Arc<T>, LoginError> {
        let called_at = Instant::now();
        let mut cached = self.0.lock().await;
        if let Some(FetchResult { finished_at, value }) = &*cached
            && called_at <= *finished_at + if value.is_ok() { age_max } else { RETRY_INTERVAL }
        {
            return value.clone();
        }
        let value = fetch.await.map(Arc::new);
        cached.insert(FetchResult { finished_at: Instant::now(), value }).value.clone()
    }
}
