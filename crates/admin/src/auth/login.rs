//! Single sign-on for the console and the admin API (`admin.oidc`).
//!
//! A session is a token instead of a cookie. Browsers send cookies to every port of a host, so a caller with
//! the role `write` could otherwise add a route that collects the sessions of administrators.

use std::{sync::Arc, time::Duration};

use gogate_config::{
    admin_oidc::AdminOidc,
    document::Secret,
    sha256,
    tokens::{Credential, Proof, Role},
};
use gogate_proxy::oidc::{
    ClientSettings, NeededClaims, Provider, ProviderSettings, RelyingParty, Session, SessionId, SessionKey,
    Sessions, describe_mismatch, has_any_value,
};
use gogate_telemetry::clock::wall_clock_ms;
use serde_json::Value;

use crate::error::ApiError;

/// Distinguishes sessions from the tokens of the tokens file.
const TOKEN_PREFIX: &str = "gogate-session.";
/// The tokens file allows no colon in a name, so the audit log cannot confuse a person with a token.
const NAME_PREFIX: &str = "oidc:";
const NAME_CHARACTERS_MAX: usize = 200;
/// How often a long-running call checks whether its session has ended.
const END_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Single sign-on for the admin API and the web console.
#[derive(Debug)]
pub struct AdminLogin {
    pub(crate) settings: AdminOidc,
    pub(crate) party: Arc<RelyingParty>,
    pub(crate) sessions: Arc<Sessions>,
}

/// Detects that the session of a call in flight has expired or ended.
#[derive(Debug, Clone)]
pub(crate) struct SessionWatch {
    sessions: Arc<Sessions>,
    id: SessionId,
    expires_ms: u64,
}

impl AdminLogin {
    /// Creates the login from the `admin.oidc` section of the node file and its client secret.
    pub fn new(settings: &AdminOidc, secret: Option<&str>, sessions: Arc<Sessions>) -> Result<Self, String> {
        let mut needed_claims = NeededClaims::default();
        needed_claims.add_whole(&settings.name_claim);
        // The flag is part of the fingerprint, which must equal that of release 0.4.0 during an upgrade.
        needed_claims.add_whole("email_verified");
        settings
            .roles
            .by_rank()
            .for_each(|(_, groups)| needed_claims.add_compared(&settings.groups_claim, groups));
        let client = ClientSettings {
            name: "admin.oidc".into(),
            id: settings.client_id.clone(),
            secret: secret.map(|text| Secret(text.trim().to_owned())),
            trusted_audiences: settings.trusted_audiences.clone(),
            scopes: settings.scopes.clone(),
            login_parameters: settings.login_parameters.clone(),
            session_lifetime: settings.session_lifetime,
            clock_skew: settings.clock_skew,
            needed_claims,
            trusts_unverified: settings.trust_unverified_email,
        };
        let provider = Provider::new(ProviderSettings {
            issuer: settings.issuer.clone(),
            discovery_url: settings.discovery_url.clone(),
            tenants: settings.tenants.clone(),
            ca_file: settings.ca_file.clone(),
            allows_http: settings.allow_http,
        })?;
        Ok(Self { settings: settings.clone(), party: RelyingParty::new(provider, client), sessions })
    }

    pub(crate) fn is_session_token(token: &[u8]) -> bool {
        token.starts_with(TOKEN_PREFIX.as_bytes())
    }

    pub(crate) fn authenticate(&self, token: &[u8]) -> Result<(Credential, SessionWatch), ApiError> {
        let session = self.open_session(token)?;
        let watch = SessionWatch {
            sessions: Arc::clone(&self.sessions),
            id: session.id,
            expires_ms: self.party.valid_until_ms(&session),
        };
        watch.check()?;
        let credential = Credential {
            name: self.name(&session),
            proof: Proof::Token(sha256(token)),
            role: self.role(&session).map_err(|detail| ApiError::NotAllowed { detail })?,
            services: Vec::new(),
            max_instances: u64::MAX,
            max_bytes: u64::MAX,
            part: None,
        };
        Ok((credential, watch))
    }

    /// Returns the highest role of the person's groups, or the reason why there is none.
    pub(crate) fn role(&self, session: &Session) -> Result<Role, String> {
        let (claim, claims) = (&self.settings.groups_claim, self.party.claims(session));
        let found = self.settings.roles.by_rank().find(|(_, groups)| has_any_value(&claims, claim, groups));
        found.map(|(role, _)| role).ok_or_else(|| {
            let problem = if claims.contains_key(claim) {
                "has no group of `admin.oidc.roles`"
            } else {
                describe_mismatch(&session.trusted_claims(true), &claims, claim)
            };
            format!("the claim `{claim}` of `{}` {problem}", self.name(session))
        })
    }

    pub(crate) fn name(&self, session: &Session) -> String {
        let claims = self.party.claims(session);
        let name =
            claims.get(&self.settings.name_claim).and_then(Value::as_str).filter(|name| !name.is_empty());
        let name = name.unwrap_or(session.subject()).chars().filter(|character| !character.is_control());
        NAME_PREFIX.chars().chain(name.take(NAME_CHARACTERS_MAX)).collect()
    }

    /// Separates the admin API's encrypted values from those of routes, even if both use the same client.
    pub(crate) fn purpose(&self, kind: &str) -> String {
        format!("admin {kind} {}", self.party.session_scope)
    }

    pub(crate) fn issue_token(&self, key: &SessionKey, session: &Session) -> String {
        format!("{TOKEN_PREFIX}{}", key.encrypt(&self.purpose("session"), session))
    }

    /// Returns the session of a token, which may need a refresh.
    pub(crate) fn open_session(&self, token: &[u8]) -> Result<Session, ApiError> {
        let session =
            self.decrypt_session(token).filter(|session| self.sessions.is_open(&self.party, session));
        session.ok_or_else(session_ended_error)
    }

    /// Returns the session of a token, even if it has ended.
    pub(crate) fn decrypt_session(&self, token: &[u8]) -> Option<Session> {
        self.sessions.key()?.decrypt(&self.purpose("session"), token.strip_prefix(TOKEN_PREFIX.as_bytes())?)
    }
}

impl SessionWatch {
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        if wall_clock_ms() >= self.expires_ms || self.sessions.has_ended(&self.id) {
            return Err(session_ended_error());
        }
        Ok(())
    }

    pub(crate) async fn wait_until_ended(&self) {
        while self.check().is_ok() {
            tokio::time::sleep(END_POLL_INTERVAL).await;
        }
    }
}

pub(crate) fn session_ended_error() -> ApiError {
    ApiError::Unauthenticated {
        detail: "this session has expired or ended: log in again".into(),
        is_wrong: true,
    }
}
