//! The `oidc` policy, which admits requests that have a session with the required claims.

use std::{rc::Rc, sync::Arc, time::Duration};

use gogate_config::{
    document::{BudgetKey, Document, Oidc, PolicyKind},
    header_text::utf8_header_value,
};
use gogate_http::{
    head::{
        headers::{X_FORWARDED_HOST, is_https, without_port},
        origin::{client_authority, client_origin},
    },
    worker::error::{LoginResponse, LoginStatus, ProxyError},
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{
    cache::{CacheKey, Identity, SessionCache},
    claims::{ClaimMap, NeededClaims, describe_mismatch, has_any_value},
    cookies::{CHUNKS_MAX, CookieJar, LoginCookies, VALUE_BYTES_MAX},
    error::{LoginError, quoted},
    key::SessionKey,
    provider::Provider,
    relying_party::{ClientSettings, RelyingParty},
    scope::{SessionScope, parameters_hash},
    session::Session,
    sessions::Sessions,
};
use crate::auth::{
    credential::{Refusal, RefusalCause},
    jwt::{Claims, claim_to_header_value},
    unverified_claims::WithheldClaimLog,
};

/// The number of digits of the session scope that distinguish the cookies of different clients.
const COOKIE_NAME_DIGITS: usize = 8;

#[derive(Debug)]
pub(crate) struct OidcPolicy {
    pub(super) settings: Oidc,
    pub(super) party: Arc<RelyingParty>,
    /// The session scope that this policy does not use at present. A scope includes the login parameters only while another
    /// policy differs in them. Adding or removing that policy changes the scope, so sessions are read from the cookies of both.
    alternate_scope: String,
    /// The session scope without the login parameters, which depends neither on other policies nor on the node's release.
    pub(super) common_scope: String,
    /// Distinguishes this policy in the workers' caches, also from its versions in other documents.
    cache_id: u64,
    withheld_claims: WithheldClaimLog,
}

/// The session state of the node and of the current worker.
#[derive(Clone, Copy)]
pub(crate) struct SessionContext<'a> {
    pub(crate) sessions: &'a Sessions,
    pub(crate) cache: &'a SessionCache,
}

/// The site that a browser has requested, and its cookies for that site.
#[derive(Clone, Copy)]
pub(crate) struct Site<'a> {
    pub(super) is_https: bool,
    host: &'a [u8],
    pub(super) jar: CookieJar<'a>,
}

impl<'a> Site<'a> {
    pub(crate) fn new(is_https: bool, host: Option<&'a HeaderValue>, cookies: &'a LoginCookies) -> Self {
        Self::of_host(is_https, host.map_or(&[][..], HeaderValue::as_bytes), cookies)
    }

    pub(super) fn of_host(is_https: bool, host: &'a [u8], cookies: &'a LoginCookies) -> Self {
        Self { is_https, host, jar: cookies.jar(is_https) }
    }

    /// Returns whether the host is `domain` or one of its subdomains.
    fn is_within(&self, domain: &str) -> bool {
        let name = self.host.split(|byte| matches!(byte, b':' | b',')).next().unwrap_or_default();
        let parts = name.len().checked_sub(domain.len()).map(|start| name.split_at(start));
        parts.is_some_and(|(labels, end)| {
            end.eq_ignore_ascii_case(domain.as_bytes()) && matches!(labels.last(), None | Some(b'.'))
        })
    }

    /// Reads the site from the forwarding headers, which the gateway must already have set.
    pub(crate) fn from_forwarding_headers(headers: &'a HeaderMap, cookies: &'a LoginCookies) -> Self {
        Self::new(is_https(headers), headers.get(X_FORWARDED_HOST), cookies)
    }

    pub(super) fn origin(&self) -> String {
        client_origin(self.is_https, self.host)
    }

    /// Binds an encrypted value to this site. The port is left out, because cookies are not specific to a port.
    pub(super) fn purpose(&self, kind: &str) -> String {
        match self.jar.domain {
            Some(domain) => format!("domain {kind} {domain}"),
            None => format!("route {kind} {}", without_port(&client_authority(self.host))),
        }
    }
}

impl OidcPolicy {
    /// Compiles a policy. `unchanged` is the same policy in the previous document, whose cached data is reused.
    pub(crate) fn new(
        name: &str,
        settings: &Oidc,
        document: &Document,
        unchanged: Option<&Self>,
    ) -> Result<Self, String> {
        let provider = match unchanged {
            Some(policy) => Arc::clone(&policy.party.provider),
            None => Provider::new(settings.into())?,
        };
        let parameters = parameters_hash(&settings.login_parameters);
        let (sharing, separate): (Vec<_>, Vec<_>) = policies_of_scope(settings, document)
            .partition(|other| parameters_hash(&other.login_parameters) == parameters);
        let (common, mut separated) = (SessionScope::of_policy(settings), SessionScope::of_policy(settings));
        separated.separate_by(&settings.login_parameters);
        let common_scope = common.hash();
        let (scope, alternate) = if separate.is_empty() { (common, separated) } else { (separated, common) };
        let client = ClientSettings {
            name: name.to_owned(),
            id: settings.client_id.clone(),
            secret: settings.client_secret.clone(),
            trusted_audiences: settings.trusted_audiences.clone(),
            scopes: settings.scopes.clone(),
            login_parameters: settings.login_parameters.clone(),
            session_lifetime: settings.session_lifetime,
            clock_skew: settings.clock_skew,
            needed_claims: needed_claims(&sharing, document),
            trusts_unverified: settings.trust_unverified_email,
        };
        Ok(Self {
            settings: settings.clone(),
            party: RelyingParty::with_scope(provider, client, &scope),
            alternate_scope: alternate.hash(),
            common_scope,
            cache_id: rand::random(),
            withheld_claims: WithheldClaimLog::new(name),
        })
    }

    /// Returns the user of a request if this worker has already verified the same cookie.
    pub(crate) fn cached_identity(
        &self,
        site: Site<'_>,
        context: SessionContext<'_>,
    ) -> Option<Rc<Identity>> {
        let cookie = self.session_site(site).jar.get_chunked(self.cookie_name())?;
        let key = CacheKey { policy: self.cache_id, host: site.host, cookie: &cookie };
        context.cache.get(key, context.sessions, wall_clock_ms())
    }

    /// Verifies the session of a request. If that needs a refresh, the new cookies are added to `set_cookies`.
    pub(crate) async fn verify_request(
        &self,
        site: Site<'_>,
        accepts_cookies: bool,
        may_refresh: bool,
        context: SessionContext<'_>,
        set_cookies: &mut Vec<HeaderValue>,
    ) -> Result<Rc<Identity>, Refusal> {
        if !accepts_cookies {
            return Err(unauthorized(
                RefusalCause::Cookie,
                "a session does not count for this request from another origin",
            ));
        }
        if let Some(identity) = self.cached_identity(site, context) {
            return Ok(identity);
        }
        let (sessions, no_session) =
            (context.sessions, || unauthorized(RefusalCause::NoSession, "a login is required"));
        let key = sessions.key().ok_or_else(no_session)?;
        let (session, scope) = self.find_open_session(site, &key, sessions).ok_or_else(no_session)?;
        if wall_clock_ms() >= session.expires_ms() {
            if !may_refresh {
                return Err(no_session());
            }
            let session = Box::pin(sessions.refresh(&self.party, session)).await.ok_or_else(no_session)?;
            let lines = self.session_cookies(site, &key, &session).map_err(|_| no_session())?;
            set_cookies.extend(lines.into_iter().filter_map(|line| utf8_header_value(line).ok()));
            return self.authorize(&session);
        }
        let identity = self.authorize(&session)?;
        // The cache's key is the cookie of the current scope, so it must not lead to a session from the other cookie.
        if scope != self.party.session_scope.as_str() {
            return Ok(identity);
        }
        let cookie = self.session_site(site).jar.get_chunked(self.cookie_name()).unwrap_or_default();
        context.cache.insert(
            CacheKey { policy: self.cache_id, host: site.host, cookie: &cookie },
            key,
            Rc::clone(&identity),
        );
        Ok(identity)
    }

    /// Checks `require`, and builds the identity headers.
    fn authorize(&self, session: &Session) -> Result<Rc<Identity>, Refusal> {
        let claims = self.party.claims(session);
        if let Some((claim, problem)) = self.unmet_requirement(session, &claims) {
            let detail = "your account does not have access to this page";
            let mut response = LoginResponse::new(LoginStatus::Denied, detail, HeaderMap::new());
            let (policy, user) = (self.party.name(), quoted(session.subject()));
            response.cause =
                Some(format!("the policy `{policy}` refuses {user}, whose claim `{claim}` {problem}"));
            return Err(Refusal {
                error: ProxyError::Login(Box::new(response)),
                cause: RefusalCause::Claims,
            });
        }
        if !self.settings.trust_unverified_email {
            let is_forwarded =
                |claim: &str| self.settings.forward_claims.iter().any(|(name, _)| name == claim);
            self.withheld_claims.report(&session.claims, is_forwarded);
        }
        let expires_ms = self.party.valid_until_ms(session);
        let (subject, claims) = (session.subject().to_owned(), Claims::from_map(claims));
        let forwarded = self.settings.forward_claims.iter();
        let tokens = [
            (&self.settings.forward_access_token, &session.access_token),
            (&self.settings.forward_id_token, &session.id_token),
        ];
        let headers = forwarded
            .filter_map(|(claim, name)| Some((name.clone(), claim_to_header_value(claim, &claims)?)))
            .chain(
                tokens.into_iter().filter_map(|(name, token)| token_header(name.as_ref()?, token.as_ref()?)),
            )
            .collect();
        Ok(Rc::new(Identity { session: session.id, expires_ms, subject, claims, headers }))
    }

    /// Returns the first claim that fails `require` or `email_domains`, and its problem.
    fn unmet_requirement(&self, session: &Session, claims: &ClaimMap) -> Option<(&str, &'static str)> {
        let Oidc { require, email_domains, .. } = &self.settings;
        let has_domain = || {
            let parts = claims.get("email").and_then(|email| email.as_str()?.rsplit_once('@'));
            parts.is_some_and(|(name, own)| {
                !name.is_empty() && email_domains.iter().any(|domain| domain.eq_ignore_ascii_case(own))
            })
        };
        let unmet = require.iter().find(|(claim, accepted)| !has_any_value(claims, claim, accepted));
        let claim = match unmet {
            Some((claim, _)) => claim,
            None if email_domains.is_empty() || has_domain() => return None,
            None if claims.contains_key("email") => {
                return Some(("email", "has none of the `email_domains`"));
            }
            None => "email",
        };
        Some((claim, describe_mismatch(&session.claims, claims, claim)))
    }

    /// Returns the site with the cookies of the session, which belong to `cookie_domain` if the host is within that domain.
    pub(super) fn session_site<'a>(&'a self, mut site: Site<'a>) -> Site<'a> {
        site.jar.domain = self.settings.cookie_domain.as_deref().filter(|domain| site.is_within(domain));
        site
    }

    pub(super) fn cookie_name(&self) -> &str {
        cookie_name_of(&self.party.session_scope)
    }

    /// Returns the scopes whose cookies may hold a session of this policy. New cookies have the first scope.
    pub(super) fn scopes(&self) -> [&str; 2] {
        [self.party.session_scope.as_str(), self.alternate_scope.as_str()]
    }

    /// Decrypts the session in the cookie of `scope`, which may have expired or ended.
    pub(super) fn read_session(&self, site: Site<'_>, key: &SessionKey, scope: &str) -> Option<Session> {
        let site = self.session_site(site);
        key.decrypt(&site.purpose(scope), &site.jar.get_chunked(cookie_name_of(scope))?)
    }

    /// Returns the newest session of a request that may be used or refreshed, and the scope of its cookie.
    pub(super) fn find_open_session(
        &self,
        site: Site<'_>,
        key: &SessionKey,
        sessions: &Sessions,
    ) -> Option<(Session, &str)> {
        let [current, alternate] = self.scopes();
        // A session of release 0.5.0 does not record its login parameters, so it may belong to another policy.
        let alternate_session =
            self.read_session(site, key, alternate).filter(|session| session.parameters_hash.is_some());
        // Of two equal sessions, `max_by_key` returns the last, which can be cached.
        [(alternate_session, alternate), (self.read_session(site, key, current), current)]
            .into_iter()
            .filter_map(|(session, scope)| Some((session?, scope)))
            .filter(|(session, _)| sessions.is_open(&self.party, session))
            .max_by_key(|(session, _)| (session.id, session.generation))
    }

    /// Returns the `Set-Cookie` values that store a session, and that remove its predecessor from the cookie of the alternate scope.
    pub(super) fn session_cookies(
        &self,
        site: Site<'_>,
        key: &SessionKey,
        session: &Session,
    ) -> Result<Vec<String>, LoginError> {
        // A cookie of release 0.5.0 is retained, because nodes that still run that release read no other cookie.
        let has_predecessor = self.read_session(site, key, &self.alternate_scope).is_some_and(|other| {
            other.parameters_hash.is_some() && other.parameters_hash == session.parameters_hash
        });
        let site = self.session_site(site);
        let value = key.encrypt(&site.purpose(&self.party.session_scope), session);
        let mut lines = site.jar.set_chunked(self.cookie_name(), &value, session.id.time_left(wall_clock_ms())).ok_or_else(|| {
            let (bytes, limit) = (value.len(), CHUNKS_MAX * VALUE_BYTES_MAX);
            LoginError::failed(format!(
                "the session needs {bytes} bytes of cookies, and the limit is {limit}: forward fewer claims or tokens"
            ))
        })?;
        // Two copies of a large session would exceed the limit on the size of request headers.
        if has_predecessor {
            let name = cookie_name_of(&self.alternate_scope);
            lines.extend(site.jar.set_chunked(name, "", Duration::ZERO).unwrap_or_default());
        }
        Ok(lines)
    }
}

pub(super) fn cookie_name_of(scope: &str) -> &str {
    &scope[..COOKIE_NAME_DIGITS]
}

fn token_header(name: &HeaderName, token: &str) -> Option<(HeaderName, HeaderValue)> {
    let scheme = if name == header::AUTHORIZATION { "Bearer " } else { "" };
    let mut value = utf8_header_value([scheme, token].concat()).ok()?;
    value.set_sensitive(true);
    Some((name.clone(), value))
}

fn unauthorized(cause: RefusalCause, reason: &'static str) -> Refusal {
    Refusal {
        error: ProxyError::unauthorized(HeaderValue::from_static("Cookie realm=\"gogate\""), reason),
        cause,
    }
}

/// Iterates over the policies whose sessions are like those of `own`, apart from their login parameters.
fn policies_of_scope<'a>(own: &'a Oidc, document: &'a Document) -> impl Iterator<Item = &'a Oidc> {
    let scope = SessionScope::of_policy(own);
    document.policies.values().flat_map(|policy| &policy.kinds).filter_map(move |kind| match kind {
        PolicyKind::Oidc(policy)
            if policy.client_id == own.client_id && SessionScope::of_policy(policy) == scope =>
        {
            Some(&**policy)
        }
        _ => None,
    })
}

/// Collects the claims that rate limits read, and those of the policies that share their sessions.
fn needed_claims(sharing: &[&Oidc], document: &Document) -> NeededClaims {
    let mut needed = NeededClaims::default();
    for policy in sharing {
        policy.forward_claims.iter().for_each(|(claim, _)| needed.add_whole(claim));
        policy.require.iter().for_each(|(claim, accepted)| needed.add_compared(claim, accepted));
        if !policy.email_domains.is_empty() {
            needed.add_required("email");
        }
    }
    for budget in document.budgets.values() {
        if let BudgetKey::Claim(claim) = &budget.key {
            needed.add_whole(claim);
        }
    }
    needed
}
