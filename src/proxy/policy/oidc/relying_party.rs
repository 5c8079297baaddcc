//! The authorization code flow with PKCE, refreshes and logout URLs (OpenID Connect Core and RFC 9700).
//!
//! This module does not know how pending logins and sessions are stored, so routes and the admin API share it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use http::{Request, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{
    claims::{ClaimMap, NeededClaims},
    error::{LoginError, quoted},
    id_token::{IdToken, IdTokenRules, TokenBinding},
    provider::{Discovery, Provider, RequestError},
    session::{Session, SessionId},
};
use crate::{
    clock::wall_clock_ms,
    config::{StrictJson, document::Secret, sha256, sha256_hex},
    proxy::head::query::{decode_to_bytes, parameters},
};

/// How long a user may take to log in at the provider.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(1800);
/// Maximum number of codes that are exchanged at the same time, because any client can request an exchange.
const CONCURRENT_LOGINS_MAX: usize = 256;
/// The time until the next refresh if the provider states no lifetime.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(300);
/// Longer ID tokens are not used as logout hints, because they would fit neither a cookie nor a URL.
const LOGOUT_HINT_BYTES_MAX: usize = 3600;
const ESCAPED_IN_FORMS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The gateway's registration at a provider.
#[derive(Debug)]
pub(crate) struct ClientSettings {
    /// The name of the policy or section that has these settings.
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) secret: Option<Secret>,
    pub(crate) trusted_audiences: Vec<String>,
    pub(crate) scopes: Vec<String>,
    pub(crate) login_parameters: Vec<(String, String)>,
    pub(crate) session_lifetime: Duration,
    pub(crate) clock_skew: Duration,
    pub(crate) needed_claims: NeededClaims,
}

/// The gateway in its role as a client of one provider.
#[derive(Debug)]
pub(crate) struct RelyingParty {
    pub(super) provider: Arc<Provider>,
    client: ClientSettings,
    /// The result of [`session_scope`] for this client.
    pub(crate) session_scope: String,
    /// The beginning of every `state`, by which a callback finds its policy.
    pub(super) state_prefix: String,
    logins: Semaphore,
}

/// A login that waits for the provider's response. Only the browser that began the login has this value.
#[derive(Serialize, Deserialize)]
pub(crate) struct PendingLogin {
    /// The random value from which the state, the nonce and the PKCE verifier are derived.
    seed: String,
    redirect_uri: String,
    pub(super) begun_ms: u64,
}

/// The parameters of an authorization response.
#[derive(Default)]
pub(crate) struct CallbackQuery {
    pub(super) state: Option<String>,
    pub(super) issuer: Option<String>,
    code: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
    has_duplicates: bool,
}

pub(crate) struct CompletedLogin {
    pub(crate) session: Session,
    /// The ID token, with which a later logout identifies the session to the provider.
    pub(crate) logout_hint: Option<String>,
}

pub(crate) struct RefreshError {
    pub(crate) cause: String,
    /// Whether the provider has certainly not consumed the refresh token, so that it may be sent again.
    pub(crate) is_token_unused: bool,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: String,
    token_type: String,
    id_token: Option<String>,
    refresh_token: Option<String>,
    /// Some providers send this number as a string.
    #[serde(default)]
    expires_in: Value,
}

/// Returns a hash of the settings that determine a user's claims. Clients with the same hash share sessions.
pub(super) fn session_scope(issuer: &str, client_id: &str, scopes: &[String]) -> String {
    sha256_hex(encode_form([("issuer", issuer), ("client", client_id), ("scope", &scope_parameter(scopes))]))
}

impl RelyingParty {
    pub(crate) fn new(provider: Arc<Provider>, client: ClientSettings) -> Arc<Self> {
        let session_scope = session_scope(&provider.issuer.text, &client.id, &client.scopes);
        let state_prefix = sha256_hex(&client.name)[..16].to_owned();
        Arc::new(Self {
            provider,
            client,
            session_scope,
            state_prefix,
            logins: Semaphore::new(CONCURRENT_LOGINS_MAX),
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.client.name
    }

    /// Returns the Unix time at which this client stops accepting a session, which another policy may have begun.
    pub(crate) fn session_end_ms(&self, session: &Session) -> u64 {
        session.id.ends_ms.min(add_duration(session.id.login_ms, self.client.session_lifetime))
    }

    /// Returns `false` if the session stores only the claims that another configuration needed.
    pub(super) fn has_needed_claims(&self, session: &Session) -> bool {
        session.selected_by.as_ref().is_none_or(|rules| *rules == self.client.needed_claims.fingerprint())
    }

    pub(super) fn state(&self, login: &PendingLogin) -> String {
        format!("{}{}", self.state_prefix, login.derive("state"))
    }

    /// Returns the URL of an authorization request, and the value that is needed to finish the login.
    pub(crate) async fn begin_login(
        &self,
        redirect_uri: String,
    ) -> Result<(String, PendingLogin), LoginError> {
        let discovery = self.provider.discovery().await?;
        let seed = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
        let login = PendingLogin { seed, redirect_uri, begun_ms: wall_clock_ms() };
        let (scope, state, nonce) =
            (scope_parameter(&self.client.scopes), self.state(&login), login.derive("nonce"));
        let challenge = URL_SAFE_NO_PAD.encode(sha256(login.derive("verifier")));
        let mut query: Vec<(&str, &str)> = vec![
            ("response_type", "code"),
            ("client_id", &self.client.id),
            ("redirect_uri", &login.redirect_uri),
            ("scope", &scope),
            ("state", &state),
            ("nonce", &nonce),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ];
        query
            .extend(self.client.login_parameters.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        Ok((with_query(&discovery.metadata.authorization_endpoint, query), login))
    }

    /// Validates an authorization response, and exchanges its code for a session.
    pub(crate) async fn finish_login(
        &self,
        login: &PendingLogin,
        query: &CallbackQuery,
    ) -> Result<CompletedLogin, LoginError> {
        let discovery = self.provider.discovery().await?;
        let code = self.validate_callback(login, query, &discovery)?;
        let busy = |_| {
            LoginError::unavailable(format!("{CONCURRENT_LOGINS_MAX} logins already wait for the provider"))
        };
        let _permit = self.logins.try_acquire().map_err(busy)?;
        let verifier = login.derive("verifier");
        let form: [(&str, &str); 4] = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &login.redirect_uri),
            ("code_verifier", &verifier),
        ];
        let tokens =
            self.request_tokens(&discovery, &form).await.map_err(|RequestError { error, .. }| {
                LoginError {
                    cause: format!("{}; the redirect URI is {}", error.cause, login.redirect_uri),
                    ..error
                }
            })?;
        let missing =
            || LoginError::failed("the provider sent no ID token: allow the scope `openid` for this client");
        let text = tokens.id_token.as_deref().ok_or_else(missing)?;
        let id_token =
            self.validate_id_token(text, &discovery, TokenBinding::Nonce(&login.derive("nonce"))).await?;
        let login_ms = wall_clock_ms();
        let ends_ms = add_duration(login_ms, self.client.session_lifetime);
        let id = SessionId { login_ms, ends_ms, random: rand::random() };
        let session = self.build_session(id, &discovery, &tokens, id_token).await?;
        Ok(CompletedLogin {
            session,
            logout_hint: tokens.id_token.filter(|text| text.len() <= LOGOUT_HINT_BYTES_MAX),
        })
    }

    /// Returns the authorization code of a valid response.
    fn validate_callback<'a>(
        &self,
        login: &PendingLogin,
        query: &'a CallbackQuery,
        discovery: &Discovery,
    ) -> Result<&'a str, LoginError> {
        let state = query.state.as_deref().unwrap_or_default();
        if query.has_duplicates
            || verify_slices_are_equal(state.as_bytes(), self.state(login).as_bytes()).is_err()
        {
            return Err(LoginError::invalid("the callback has a wrong `state` or a repeated parameter"));
        }
        if wall_clock_ms() > add_duration(login.begun_ms, LOGIN_TIMEOUT) {
            return Err(LoginError::invalid(format!(
                "the login took more than {} s",
                LOGIN_TIMEOUT.as_secs()
            )));
        }
        // RFC 9207 prevents a mix-up attack, in which the code of one provider is sent to another.
        match &query.issuer {
            Some(issuer) if *issuer != self.provider.issuer.text => {
                return Err(LoginError::invalid(format!(
                    "the callback is from another issuer, {}",
                    quoted(issuer)
                )));
            }
            None if discovery.metadata.authorization_response_iss_parameter_supported == Some(true) => {
                return Err(LoginError::invalid(
                    "the callback lacks the parameter `iss`, which the provider announces",
                ));
            }
            Some(_) | None => {}
        }
        if let Some(error) = &query.error {
            let refusal = describe_refusal(error, query.error_description.as_deref().unwrap_or_default());
            let cause = format!(
                "the provider refused the login: {refusal}; the redirect URI is {}",
                login.redirect_uri
            );
            let concerns_user = error == "access_denied" || error.ends_with("_required");
            return Err(if concerns_user { LoginError::denied(cause) } else { LoginError::failed(cause) });
        }
        query.code.as_deref().ok_or_else(|| LoginError::invalid("the callback has no `code`"))
    }

    /// Exchanges the session's refresh token. The caller must ensure that this happens once for each generation.
    pub(crate) async fn refresh(&self, session: &Session) -> Result<Session, RefreshError> {
        let failure =
            |error: LoginError, is_token_unused| RefreshError { cause: error.cause, is_token_unused };
        let discovery = self.provider.discovery().await.map_err(|error| failure(error, true))?;
        let form = [
            ("grant_type", "refresh_token"),
            ("refresh_token", session.refresh_token.as_deref().unwrap_or_default()),
        ];
        let tokens = self.request_tokens(&discovery, &form).await;
        let tokens = tokens.map_err(|refusal| failure(refusal.error, refusal.had_no_effect))?;
        self.build_successor(session, &discovery, &tokens).await.map_err(|error| failure(error, false))
    }

    async fn build_successor(
        &self,
        previous: &Session,
        discovery: &Discovery,
        tokens: &TokenResponse,
    ) -> Result<Session, LoginError> {
        let id_token = match &tokens.id_token {
            Some(text) => {
                self.validate_id_token(text, discovery, TokenBinding::Subject(previous.subject())).await?
            }
            // A refresh need not return an ID token. The claims that userinfo cannot supply are then retained.
            None => {
                let mut claims = previous.claims.clone();
                claims.retain(|name, _| name == "sub" || previous.token_claims.contains(name));
                IdToken { claims, lifetime: tokens.lifetime().unwrap_or(DEFAULT_TOKEN_LIFETIME) }
            }
        };
        let mut next = self.build_session(previous.id, discovery, tokens, id_token).await?;
        // A missing claim was either withdrawn or merely omitted, and only a new login shows which.
        let is_lost =
            |name: &&String| self.client.needed_claims.contains(name) && !next.claims.contains_key(*name);
        if let Some(name) = previous.claims.keys().find(is_lost) {
            return Err(LoginError::failed(format!("the provider no longer sends the claim `{name}`")));
        }
        next.generation = previous.generation + 1;
        next.refresh_token = next.refresh_token.or_else(|| previous.refresh_token.clone());
        next.selected_by = next.selected_by.or_else(|| previous.selected_by.clone());
        Ok(next)
    }

    /// Combines the claims of the ID token with those of the userinfo endpoint. The ID token takes precedence.
    async fn build_session(
        &self,
        id: SessionId,
        discovery: &Discovery,
        tokens: &TokenResponse,
        id_token: IdToken,
    ) -> Result<Session, LoginError> {
        let needed = &self.client.needed_claims;
        let mut claims = match fetch_userinfo(discovery, &tokens.access_token).await {
            // OpenID Connect Core, section 5.3.2.
            Ok(Some(userinfo)) if userinfo.get("sub") != id_token.claims.get("sub") => {
                return Err(LoginError::failed(
                    "the userinfo response has another subject than the ID token",
                ));
            }
            Ok(userinfo) => userinfo.unwrap_or_default(),
            Err(_) if needed.are_all_in(&id_token.claims) => ClaimMap::new(),
            Err(error) => return Err(error),
        };
        let mut token_claims: Vec<String> =
            id_token.claims.keys().filter(|name| !claims.contains_key(*name)).cloned().collect();
        claims.extend(id_token.claims);
        let selected_by = needed.select(&mut claims).then(|| needed.fingerprint());
        token_claims.retain(|name| claims.contains_key(name));
        let lifetime = tokens.lifetime().unwrap_or(Duration::MAX).min(id_token.lifetime);
        let expires_ms = add_duration(wall_clock_ms(), lifetime).min(id.ends_ms);
        let refresh_token = tokens.refresh_token.clone().filter(|token| !token.is_empty());
        Ok(Session { id, generation: 0, expires_ms, refresh_token, claims, token_claims, selected_by })
    }

    async fn validate_id_token(
        &self,
        text: &str,
        discovery: &Discovery,
        binding: TokenBinding<'_>,
    ) -> Result<IdToken, LoginError> {
        let (client_id, clock_skew) = (self.client.id.as_str(), self.client.clock_skew);
        let trusted_audiences = self.client.trusted_audiences.as_slice();
        IdTokenRules { provider: &self.provider, client_id, trusted_audiences, clock_skew, binding }
            .validate(text, discovery)
            .await
    }

    async fn request_tokens(
        &self,
        discovery: &Discovery,
        grant: &[(&str, &str)],
    ) -> Result<TokenResponse, RequestError> {
        let (metadata, id, mut form) = (&discovery.metadata, self.client.id.as_str(), grant.to_vec());
        let mut request = Request::post(&metadata.token_endpoint)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let offers = |method: &str| {
            metadata.token_endpoint_auth_methods_supported.iter().flatten().any(|name| name == method)
        };
        match &self.client.secret {
            None => form.push(("client_id", id)),
            Some(Secret(secret)) if offers("client_secret_post") && !offers("client_secret_basic") => {
                form.extend([("client_id", id), ("client_secret", secret.as_str())]);
            }
            Some(Secret(secret)) => {
                // Both values are form-encoded first (RFC 6749, section 2.3.1).
                let credentials = STANDARD.encode(format!("{}:{}", escape(id), escape(secret)));
                request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
            }
        }
        let (status, body) = discovery.client.send(request, encode_form(form)).await?;
        TokenResponse::parse(status, &body)
    }

    /// Returns the URL that ends the user's session at the provider, or `None` if the provider has none.
    pub(crate) async fn logout_url(
        &self,
        hint: Option<&str>,
        return_to: Option<&str>,
    ) -> Result<Option<String>, LoginError> {
        let discovery = self.provider.discovery().await?;
        let mut query = vec![("client_id", self.client.id.as_str())];
        query.extend(hint.map(|hint| ("id_token_hint", hint)));
        query.extend(return_to.map(|url| ("post_logout_redirect_uri", url)));
        Ok(discovery.metadata.end_session_endpoint.as_ref().map(|url| with_query(url, query)))
    }
}

impl PendingLogin {
    fn derive(&self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(sha256(format!("{purpose} {}", self.seed)))
    }
}

impl CallbackQuery {
    pub(crate) fn parse(text: &str) -> Self {
        let mut query = Self::default();
        for (name, value) in parameters(text) {
            let field = match name {
                "state" => &mut query.state,
                "iss" => &mut query.issuer,
                "code" => &mut query.code,
                "error" => &mut query.error,
                "error_description" => &mut query.error_description,
                _ => continue,
            };
            query.has_duplicates |=
                field.replace(String::from_utf8_lossy(&decode_to_bytes(value)).into_owned()).is_some();
        }
        query
    }
}

impl TokenResponse {
    fn parse(status: StatusCode, body: &[u8]) -> Result<Self, RequestError> {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        if status == StatusCode::OK && json["error"].is_null() {
            let tokens = Self::deserialize(json)
                .ok()
                .filter(|tokens| tokens.token_type.eq_ignore_ascii_case("bearer"));
            let error = LoginError::failed("the response of the token endpoint has no bearer token");
            return tokens.ok_or(RequestError { error, had_no_effect: false });
        }
        let [code, description] =
            ["error", "error_description"].map(|name| json[name].as_str().unwrap_or_default());
        let cause = format!(
            "the token endpoint responded with status {status}: {}",
            describe_refusal(code, description)
        );
        let error =
            if code == "invalid_grant" { LoginError::invalid(cause) } else { LoginError::failed(cause) };
        let is_overloaded = matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
        Err(RequestError { error, had_no_effect: is_overloaded || code == "invalid_client" })
    }

    fn lifetime(&self) -> Option<Duration> {
        let seconds = self.expires_in.as_u64().or_else(|| self.expires_in.as_str()?.parse().ok());
        seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }
}

/// Returns `None` if the provider has no userinfo endpoint.
async fn fetch_userinfo(discovery: &Discovery, access_token: &str) -> Result<Option<ClaimMap>, LoginError> {
    let Some(url) = &discovery.metadata.userinfo_endpoint else { return Ok(None) };
    let request = Request::get(url).header(header::AUTHORIZATION, format!("Bearer {access_token}"));
    match serde_json::from_slice(&discovery.client.fetch(request).await?) {
        Ok(StrictJson(Value::Object(claims))) => Ok(Some(claims)),
        Ok(_) | Err(_) => Err(LoginError::failed(format!("{url} did not respond with a JSON object"))),
    }
}

fn describe_refusal(code: &str, description: &str) -> String {
    let hint = match code {
        "invalid_client" | "unauthorized_client" => " (check `client_id` and the client secret)",
        "invalid_scope" => " (check `scopes`)",
        _ => "",
    };
    format!("{} {}{hint}", quoted(code), quoted(description))
}

fn scope_parameter(scopes: &[String]) -> String {
    let others: BTreeSet<&str> =
        scopes.iter().map(String::as_str).filter(|scope| *scope != "openid").collect();
    ["openid"].into_iter().chain(others).collect::<Vec<_>>().join(" ")
}

fn add_duration(time_ms: u64, duration: Duration) -> u64 {
    time_ms.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED_IN_FORMS).to_string()
}

fn encode_form<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    pairs
        .into_iter()
        .map(|(name, value)| format!("{}={}", escape(name), escape(value)))
        .collect::<Vec<_>>()
        .join("&")
}

fn with_query(url: &str, query: Vec<(&str, &str)>) -> String {
    format!("{url}{}{}", if url.contains('?') { '&' } else { '?' }, encode_form(query))
}
