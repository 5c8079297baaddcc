//! Parses the responses of a provider's token endpoint (RFC 6749, section 5), and decides when their tokens need a refresh, so that no
//! service receives a token that has expired.

use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use super::{
    error::{LoginError, describe_refusal},
    provider::RequestError,
};
use crate::auth::jwt::token::unverified_expiry;

/// A forwarded token is replaced this long before it expires, because a request takes time to reach its service.
const MARGIN_MAX_MS: u64 = 10_000;
/// The margin takes at most this fraction of a short lifetime.
const MARGIN_DIVISOR: u64 = 4;

#[derive(Deserialize)]
pub(super) struct TokenResponse {
    /// Empty if there is none. Azure AD B2C sends an access token only if a scope belongs to an API.
    #[serde(default)]
    pub(super) access_token: String,
    #[serde(default)]
    token_type: String,
    pub(super) id_token: Option<String>,
    refresh_token: Option<String>,
    /// Some providers send this number as a string.
    #[serde(default)]
    expires_in: Value,
    /// The granted scopes. Some providers send a list instead of a string.
    #[serde(default)]
    scope: Value,
    /// The Unix time before the request was sent, from which the lifetimes count.
    #[serde(skip)]
    pub(super) requested_ms: u64,
}

/// A request for tokens that did not succeed.
pub(super) struct TokenError {
    pub(super) error: LoginError,
    /// Whether the request may be sent again, because the provider has probably not acted on it.
    pub(super) may_repeat: bool,
    /// Whether the provider has refused the request in a way that the parameter `scope` can cause.
    pub(super) may_concern_scope: bool,
    /// Whether the provider has not accepted the client's credentials.
    pub(super) refuses_client: bool,
}

impl From<RequestError> for TokenError {
    fn from(RequestError { error, had_no_effect }: RequestError) -> Self {
        Self { error, may_repeat: had_no_effect, may_concern_scope: false, refuses_client: false }
    }
}

impl TokenResponse {
    pub(super) fn parse(status: StatusCode, body: &[u8]) -> Result<Self, TokenError> {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        if status == StatusCode::OK && json["error"].is_null() {
            let tokens = Self::deserialize(json).ok().filter(|tokens| match tokens.access_token.as_str() {
                "" => tokens.id_token.is_some(),
                _ => tokens.token_type.eq_ignore_ascii_case("bearer"),
            });
            let error = LoginError::failed("the response of the token endpoint has no bearer token");
            return tokens.ok_or(RequestError { error, had_no_effect: false }.into());
        }
        let [code, description] =
            ["error", "error_description"].map(|name| json[name].as_str().unwrap_or_default());
        let cause = format!(
            "the token endpoint responded with status {status}: {}",
            describe_refusal(code, description)
        );
        let error =
            if code == "invalid_grant" { LoginError::invalid(cause) } else { LoginError::failed(cause) };
        // While the provider restarts, the proxy in front of it responds with 502, or with a page such as a 404. While its
        // database restarts, the provider itself responds with 500.
        let is_unavailable = status.is_server_error()
            || status == StatusCode::TOO_MANY_REQUESTS
            || code == "temporarily_unavailable"
            || (code.is_empty() && !matches!(status.as_u16(), 200 | 400 | 401));
        // Providers that find no credentials in the form report that in several ways.
        let refuses_client = !status.is_server_error()
            && match code {
                "invalid_client" | "unauthorized_client" => true,
                "invalid_grant" => false,
                _ => {
                    status == StatusCode::UNAUTHORIZED
                        || ["client_id", "client_secret"].iter().any(|name| description.contains(name))
                }
            };
        Err(TokenError {
            error,
            refuses_client,
            may_repeat: is_unavailable || code == "invalid_client",
            may_concern_scope: !status.is_server_error()
                && matches!(code, "invalid_scope" | "invalid_request"),
        })
    }

    pub(super) fn new_refresh_token(&self) -> Option<String> {
        self.refresh_token.clone().filter(|token| !token.is_empty())
    }

    pub(super) fn lifetime(&self) -> Option<Duration> {
        let seconds = self.expires_in.as_u64().or_else(|| self.expires_in.as_str()?.parse().ok());
        seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// Returns `None` if the response names no scopes, which means that the requested ones were granted.
    pub(super) fn granted_scopes(&self) -> Option<Vec<String>> {
        let scopes: Vec<String> = match &self.scope {
            Value::Array(scopes) => scopes.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            scope => scope.as_str()?.split_ascii_whitespace().map(str::to_owned).collect(),
        };
        (!scopes.is_empty()).then_some(scopes)
    }
}

/// The Unix times at which the tokens of one response cease to be useful.
pub(super) struct TokenExpiry {
    pub(super) refresh_ms: u64,
    pub(super) expires_ms: u64,
}

impl TokenExpiry {
    /// `claims_lifetime` is the lifetime of the ID token, and `forwarded` yields the tokens that services receive.
    pub(super) fn new<'a>(
        tokens: &TokenResponse,
        claims_lifetime: Duration,
        forwarded: impl Iterator<Item = &'a String>,
    ) -> Self {
        let lifetime = tokens.lifetime().unwrap_or(Duration::MAX).min(claims_lifetime);
        let (mut expires_ms, mut margin_ms) = (add_duration(tokens.requested_ms, lifetime), 0);
        for token in forwarded {
            // A service reads the token's own `exp`, which is earlier if the provider has returned a token that it issued before.
            expires_ms = unverified_expiry(token)
                .map_or(expires_ms, |seconds| expires_ms.min((seconds * 1000.0) as u64));
            margin_ms = (expires_ms.saturating_sub(tokens.requested_ms) / MARGIN_DIVISOR).min(MARGIN_MAX_MS);
        }
        Self { refresh_ms: expires_ms - margin_ms, expires_ms }
    }
}

pub(super) fn add_duration(time_ms: u64, duration: Duration) -> u64 {
    time_ms.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
