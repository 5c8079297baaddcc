//! The authorization code flow with PKCE, refreshes and logout URLs (OpenID Connect Core and RFC 9700).
//!
//! This module does not know how pending logins and sessions are stored, so routes and the admin API share it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use gogate_config::{document::Secret, sha256, sha256_hex};
use gogate_http::head::query::{decode_to_bytes, parameters};
use gogate_telemetry::clock::wall_clock_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{
    claims::{ClaimMap, NeededClaims},
    client_authentication::ClientCredentials,
    error::{LoginError, describe_refusal, quoted},
    form::with_query,
    id_token::{IdToken, IdTokenRules, TokenBinding, nonce_hash},
    provider::{Discovery, Provider},
    provider_logout::{HINT_PARAMETER, ProviderLogout},
    scope::{ForwardedTokens, SessionScope, parameters_hash, scope_parameter},
    session::{Session, SessionId},
    token_response::{TokenError, TokenExpiry, TokenResponse, add_duration},
    userinfo::{collect_claims, distrust_lost_flags, fetch_current_claims},
};
use crate::auth::unverified_claims::VerifiableClaim;

/// How long a user may take to log in at the provider.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(1800);
/// Maximum number of codes that are exchanged at the same time, because any client can request an exchange.
const CONCURRENT_LOGINS_MAX: usize = 256;
/// The time until the next refresh if the provider states no lifetime.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(300);
/// A longer list of granted scopes is not stored in the session, whose refreshes then use the requested scopes.
const GRANTED_SCOPE_BYTES_MAX: usize = 1024;

/// The gateway's registration at a provider.
#[derive(Debug)]
pub struct ClientSettings {
    /// The name of the policy or section that has these settings.
    pub name: String,
    /// The client id at the provider.
    pub id: String,
    /// The client secret, or `None` for a public client.
    pub secret: Option<Secret>,
    /// The audiences that an ID token may name in addition to the client.
    pub trusted_audiences: Vec<String>,
    /// The scopes that a login requests.
    pub scopes: Vec<String>,
    /// Further query parameters of the authorization request.
    pub login_parameters: Vec<(String, String)>,
    /// The time after which a session ends, even if it is refreshed.
    pub session_lifetime: Duration,
    /// The tolerated difference between the provider's clock and this node's.
    pub clock_skew: Duration,
    /// The claims that the configuration reads. A session stores only these if all claims together are too large.
    pub needed_claims: NeededClaims,
    /// Whether an email address counts even if the provider has not verified it.
    pub trusts_unverified: bool,
}

/// The gateway in its role as a client of one provider.
#[derive(Debug)]
pub struct RelyingParty {
    pub(super) provider: Arc<Provider>,
    client: ClientSettings,
    /// The hash of the settings that clients must have in common to share sessions.
    pub session_scope: String,
    forwarded: ForwardedTokens,
    parameters_hash: String,
    /// The beginning of every `state`, by which a callback finds its policy.
    pub(super) state_prefix: String,
    logins: Semaphore,
    /// When a refresh has last failed in a way that allows another attempt.
    temporary_failure_ms: AtomicU64,
}

/// A login that waits for the provider's response. Only the browser that began the login has this value.
#[derive(Serialize, Deserialize)]
pub struct PendingLogin {
    /// The random value from which the state, the nonce and the PKCE verifier are derived.
    seed: String,
    redirect_uri: String,
    pub(super) begun_ms: u64,
}

/// The parameters of an authorization response.
#[derive(Default)]
pub struct CallbackQuery {
    pub(super) state: Option<String>,
    pub(super) issuer: Option<String>,
    code: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
    has_duplicates: bool,
}

pub struct CompletedLogin {
    pub session: Session,
    /// The ID token, with which a later logout identifies the session to the provider.
    pub logout_hint: Option<String>,
}

/// A failed refresh of a session.
pub struct RefreshError {
    /// The reason, for the log.
    pub cause: String,
    /// The way in which the session can continue.
    pub recovery: RefreshRecovery,
}

/// The way in which a session continues after a failed refresh.
pub enum RefreshRecovery {
    /// The user must log in again.
    None,
    /// The provider has not consumed the refresh token, so the token may be sent again.
    SameToken,
    /// The provider has replaced the refresh token, and failed afterwards. This successor has expired, and holds the new token.
    Successor(Box<Session>),
}

impl RelyingParty {
    /// Creates a client of `provider`. Nothing is fetched until the first login or refresh.
    pub fn new(provider: Arc<Provider>, client: ClientSettings) -> Arc<Self> {
        let scope = SessionScope::new(&provider.settings, &client.id, &client.scopes);
        Self::with_scope(provider, client, &scope)
    }

    pub(super) fn with_scope(
        provider: Arc<Provider>,
        client: ClientSettings,
        scope: &SessionScope,
    ) -> Arc<Self> {
        let state_prefix = sha256_hex(&client.name)[..16].to_owned();
        Arc::new(Self {
            provider,
            parameters_hash: parameters_hash(&client.login_parameters),
            client,
            session_scope: scope.hash(),
            forwarded: scope.forwarded,
            state_prefix,
            temporary_failure_ms: AtomicU64::new(0),
            logins: Semaphore::new(CONCURRENT_LOGINS_MAX),
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.client.name
    }

    /// Returns the Unix time at which this client stops accepting a session, which another policy may have begun.
    pub(super) fn session_end_ms(&self, session: &Session) -> u64 {
        session.id.ends_ms.min(add_duration(session.id.login_ms, self.client.session_lifetime))
    }

    /// Returns the Unix time until which this client accepts a session without a refresh.
    pub fn valid_until_ms(&self, session: &Session) -> u64 {
        session.expires_ms().min(self.session_end_ms(session))
    }

    /// Returns `false` if the session began with other login parameters, or stores only the claims that another configuration needed.
    pub(super) fn suits(&self, session: &Session) -> bool {
        session.parameters_hash.as_ref().is_none_or(|hash| *hash == self.parameters_hash)
            && session
                .selected_by
                .as_ref()
                .is_none_or(|rules| *rules == self.client.needed_claims.fingerprint())
    }

    /// Returns the claims that may identify the user or grant access. A needed nested claim is included under its path.
    pub fn claims(&self, session: &Session) -> ClaimMap {
        let mut claims = session.trusted_claims(self.client.trusts_unverified);
        self.client.needed_claims.copy_nested(&mut claims);
        claims
    }

    pub(super) fn state(&self, login: &PendingLogin) -> String {
        format!("{}{}", self.state_prefix, login.derive("state"))
    }

    /// Returns the URL of an authorization request, and the value that is needed to finish the login.
    pub async fn begin_login(&self, redirect_uri: String) -> Result<(String, PendingLogin), LoginError> {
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
    pub async fn finish_login(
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
            self.request_tokens(&discovery, &form).await.map_err(|TokenError { error, .. }| LoginError {
                cause: format!("{}; the redirect URI is {}", error.cause, login.redirect_uri),
                ..error
            })?;
        let missing =
            || LoginError::failed("the provider sent no ID token: allow the scope `openid` for this client");
        let text = tokens.id_token.as_deref().ok_or_else(missing)?;
        let nonce = login.derive("nonce");
        let id_token = self.validate_id_token(text, &discovery, TokenBinding::Nonce(&nonce)).await?;
        let login_ms = wall_clock_ms();
        let ends_ms = add_duration(login_ms, self.client.session_lifetime);
        let id = SessionId { login_ms, ends_ms, random: rand::random() };
        let claims = self.user_claims(&discovery, &tokens, id_token.claims).await?;
        let (session, _) = self.build_session(id, &tokens, claims, id_token.lifetime)?;
        let session = Session { nonce_hash: Some(nonce_hash(&nonce)), ..session };
        Ok(CompletedLogin { session, logout_hint: tokens.id_token })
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
            Some(issuer) if !self.provider.has_issuer(&discovery.metadata, issuer) => {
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
            if query.is_expired_at_provider() {
                return Err(LoginError::invalid(cause));
            }
            let concerns_user = error == "access_denied" || error.ends_with("_required");
            return Err(if concerns_user { LoginError::denied(cause) } else { LoginError::failed(cause) });
        }
        query.code.as_deref().ok_or_else(|| LoginError::invalid("the callback has no `code`"))
    }

    /// Exchanges the session's refresh token. The caller must ensure that this happens once for each generation.
    pub async fn refresh(&self, session: &Session) -> Result<Session, RefreshError> {
        let failure = |error: LoginError, recovery| {
            if !matches!(recovery, RefreshRecovery::None) {
                self.temporary_failure_ms.store(wall_clock_ms(), Relaxed);
            }
            RefreshError { cause: error.cause, recovery }
        };
        let discovery =
            self.provider.discovery().await.map_err(|error| failure(error, RefreshRecovery::SameToken))?;
        let grant = ("grant_type", "refresh_token");
        let token = ("refresh_token", session.refresh_token.as_deref().unwrap_or_default());
        // Some providers return an ID token only if the request has the scope `openid`. The request must not
        // name a scope that was not granted (RFC 6749, section 6).
        let scope = session.granted_scope.clone().unwrap_or_else(|| scope_parameter(&self.client.scopes));
        let mut tokens = self.request_tokens(&discovery, &[grant, token, ("scope", &scope)]).await;
        // Other providers refuse the parameter. They have issued nothing then, so the token is still unused.
        if tokens.as_ref().is_err_and(|refusal| refusal.may_concern_scope) {
            tokens = self.request_tokens(&discovery, &[grant, token]).await;
        }
        let tokens = tokens.map_err(|refusal| {
            failure(
                refusal.error,
                if refusal.may_repeat { RefreshRecovery::SameToken } else { RefreshRecovery::None },
            )
        })?;
        self.build_successor(session, &discovery, &tokens).await.map_err(|error| {
            let recovery = match error.is_temporary {
                true => RefreshRecovery::Successor(Box::new(
                    session.expired_successor(tokens.new_refresh_token()),
                )),
                false => RefreshRecovery::None,
            };
            failure(error, recovery)
        })
    }

    /// Returns whether a refresh has just failed because of the provider, so that a failed refresh need not mean that its session has ended.
    #[doc(hidden)]
    #[must_use]
    pub fn is_provider_unavailable(&self) -> bool {
        const MEMORY_MS: u64 = 5_000;
        wall_clock_ms() < self.temporary_failure_ms.load(Relaxed) + MEMORY_MS
    }

    /// Builds the next generation of a session. It takes over no claim, because any may have been withdrawn.
    async fn build_successor(
        &self,
        previous: &Session,
        discovery: &Discovery,
        tokens: &TokenResponse,
    ) -> Result<Session, LoginError> {
        let (needed, subject) = (&self.client.needed_claims, previous.subject());
        let has_id_token = tokens.id_token.is_some();
        let (mut claims, lifetime) = match &tokens.id_token {
            Some(text) => {
                let IdToken { claims, lifetime } =
                    self.validate_id_token(text, discovery, TokenBinding::Session(previous)).await?;
                (self.user_claims(discovery, tokens, claims).await?, lifetime)
            }
            None => (
                fetch_current_claims(discovery, &tokens.access_token, subject).await?,
                tokens.lifetime().unwrap_or(DEFAULT_TOKEN_LIFETIME),
            ),
        };
        // A missing claim was either withdrawn or merely omitted, and only a new login shows which. A claim that is only forwarded
        // is not worth a login, unless the provider has left out the whole ID token.
        let lost = needed.lost_claims(&previous.claims, &claims);
        let lost_claim_error = |name: &str| {
            let reason = if has_id_token { "" } else { ", because its refresh returns no ID token" };
            LoginError::failed(format!("the provider no longer sends the claim `{name}`{reason}"))
        };
        if let Some(name) = lost
            .iter()
            .find(|name| if has_id_token { needed.decides_access(name) } else { needed.contains(name) })
        {
            return Err(lost_claim_error(name));
        }
        let had_flag = |claim: VerifiableClaim| {
            claim.is_verified(&previous.claims).is_some() || (!has_id_token && previous.may_have_lost_flags())
        };
        if let Some(flag) = distrust_lost_flags(&mut claims, needed, had_flag) {
            return Err(lost_claim_error(flag));
        }
        let (mut next, expiry) = self.build_session(previous.id, tokens, claims, lifetime)?;
        if self.forwarded != ForwardedTokens::default() && expiry.expires_ms <= wall_clock_ms() {
            return Err(LoginError::failed(
                "the provider returned a token that has expired: check the clocks of this node and of the provider",
            ));
        }
        next.generation = previous.generation + 1;
        next.nonce_hash.clone_from(&previous.nonce_hash);
        next.refresh_token = next.refresh_token.or_else(|| previous.refresh_token.clone());
        next.granted_scope = next.granted_scope.or_else(|| previous.granted_scope.clone());
        next.selected_by = next.selected_by.or_else(|| previous.selected_by.clone());
        // A later configuration may need the claims that only ID tokens have. It must then cause a new login.
        if !has_id_token && !lost.is_empty() {
            next.selected_by = Some(needed.fingerprint());
        }
        Ok(next)
    }

    async fn user_claims(
        &self,
        discovery: &Discovery,
        tokens: &TokenResponse,
        id_claims: ClaimMap,
    ) -> Result<ClaimMap, LoginError> {
        let ClientSettings { needed_claims, trusts_unverified, .. } = &self.client;
        collect_claims(discovery, &tokens.access_token, id_claims, needed_claims, *trusts_unverified).await
    }

    /// Builds the first generation of a session, whose `claims` are valid for at most `lifetime`.
    fn build_session(
        &self,
        id: SessionId,
        tokens: &TokenResponse,
        mut claims: ClaimMap,
        lifetime: Duration,
    ) -> Result<(Session, TokenExpiry), LoginError> {
        let needed = &self.client.needed_claims;
        let selected_by = needed.select(&mut claims).then(|| needed.fingerprint());
        let granted_scope = tokens.granted_scopes().map(|scopes| scope_parameter(&scopes)).filter(|scope| {
            scope.len() <= GRANTED_SCOPE_BYTES_MAX && *scope != scope_parameter(&self.client.scopes)
        });
        let forwarded = |is_forwarded: bool, token: &str, key: &str| match (is_forwarded, token) {
            (false, _) => Ok(None),
            (true, token) if !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) => {
                Ok(Some(token.to_owned()))
            }
            (true, _) => Err(LoginError::failed(format!("the provider sent no token for `{key}`"))),
        };
        let access_token =
            forwarded(self.forwarded.access_token, &tokens.access_token, "forward_access_token")?;
        let id_token = forwarded(
            self.forwarded.id_token,
            tokens.id_token.as_deref().unwrap_or_default(),
            "forward_id_token",
        )?;
        let expiry = TokenExpiry::new(tokens, lifetime, access_token.iter().chain(&id_token));
        let session = Session {
            id,
            generation: 0,
            tokens_expire_ms: expiry.refresh_ms.min(id.ends_ms),
            refresh_token: tokens.new_refresh_token(),
            granted_scope,
            claims,
            selected_by,
            retains_flags: true,
            nonce_hash: None,
            parameters_hash: Some(self.parameters_hash.clone()),
            access_token,
            id_token,
        };
        Ok((session, expiry))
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
    ) -> Result<TokenResponse, TokenError> {
        let credentials = ClientCredentials { id: &self.client.id, secret: self.client.secret.as_ref() };
        let requested_ms = wall_clock_ms();
        let mut tokens = credentials.request_tokens(&self.provider, discovery, grant).await?;
        tokens.requested_ms = requested_ms;
        Ok(tokens)
    }

    /// Returns `None` if the provider has no logout. `home` replaces a missing `return_to` at providers that need a URL.
    pub async fn logout_request<'a>(
        &'a self,
        hint: Option<&'a str>,
        return_to: Option<&'a str>,
        home: Option<&'a str>,
    ) -> Result<Option<ProviderLogout<'a>>, LoginError> {
        let endpoint = self.provider.discovery().await?.metadata.end_session_endpoint.clone();
        let mut parameters = vec![("client_id", self.client.id.as_str())];
        parameters.extend(hint.map(|hint| (HINT_PARAMETER, hint)));
        parameters.extend(return_to.map(|url| ("post_logout_redirect_uri", url)));
        // Amazon Cognito requires this parameter instead of the standard one, and other providers ignore it.
        parameters.extend(return_to.or(home).map(|url| ("logout_uri", url)));
        Ok(endpoint.map(|endpoint| ProviderLogout { endpoint, parameters }))
    }
}

impl PendingLogin {
    fn derive(&self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(sha256(format!("{purpose} {}", self.seed)))
    }
}

impl CallbackQuery {
    /// Parses the query with which the provider returned the browser.
    pub fn parse(text: &str) -> Self {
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

    /// Returns whether Keycloak reports that its login form has expired, in which case a client should begin again.
    pub(super) fn is_expired_at_provider(&self) -> bool {
        self.error.as_deref() == Some("temporarily_unavailable")
            && self.error_description.as_deref() == Some("authentication_expired")
    }
}
