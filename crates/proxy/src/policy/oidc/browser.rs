//! The steps that a browser takes on a route: the redirect to the provider, the callback and the logout.
//!
//! Each pending login has its own cookie, so that several tabs can log in at once. A failed step shows a page
//! and never redirects, so that it cannot cause a loop.

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use gogate_config::{document::OidcUrl, sha256_hex};
use gogate_http::worker::{
    error::{LoginStatus, ProxyError},
    html::{prefers_html, render_error_page},
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use serde::{Deserialize, Serialize};

use super::{
    cookies::VALUE_BYTES_MAX,
    error::{LoginError, quoted},
    key::SessionKey,
    policy::{OidcPolicy, Site},
    relying_party::{CallbackQuery, LOGIN_TIMEOUT, PendingLogin},
    sessions::{SessionEvent, Sessions},
};

const LOGIN_COOKIE_PREFIX: &str = "login-";
/// Maximum total size of the values of a browser's pending logins. The oldest are removed first.
const PENDING_LOGIN_BYTES_MAX: usize = 5000;
/// A browser that needs a login again within this time after completing one may be in a loop.
const LOOP_INTERVAL: Duration = Duration::from_secs(3);
const CONSECUTIVE_LOGINS_MAX: u8 = 3;

/// One request of a browser that logs in or out.
#[derive(Clone, Copy)]
pub(crate) struct BrowserRequest<'a> {
    pub(crate) parts: &'a Parts,
    pub(crate) site: Site<'a>,
    pub(crate) sessions: &'a Sessions,
    pub(crate) request_id: &'a HeaderValue,
}

#[derive(Serialize, Deserialize)]
struct LoginCookie {
    login: PendingLogin,
    /// The path and query that the browser had requested.
    target: String,
    /// The number of logins that directly preceded this one.
    round: u8,
}

/// Returns whether a request loads a page, so that the user would see the provider's login form.
pub(crate) fn is_navigation(parts: &Parts) -> bool {
    let headers = &parts.headers;
    let is_script = || headers.get("x-requested-with").is_some_and(|name| name == "XMLHttpRequest");
    matches!(parts.method, Method::GET | Method::HEAD)
        && headers
            .get("sec-fetch-mode")
            .map_or_else(|| prefers_html(headers) && !is_script(), |mode| mode == "navigate")
}

impl BrowserRequest<'_> {
    /// Returns the redirect to the provider, or the error that prevents a login.
    pub(crate) async fn redirect_to_login(self, policy: &OidcPolicy) -> ProxyError {
        match self.begin_login(policy).await {
            Ok(headers) => ProxyError::login(LoginStatus::Required, "a login is required", headers),
            Err(error) => self.fail(policy, &error, Vec::new()),
        }
    }

    async fn begin_login(self, policy: &OidcPolicy) -> Result<HeaderMap, LoginError> {
        let (jar, uri) = (self.site.jar, &self.parts.uri);
        let round = jar
            .get(&round_cookie_name(policy))
            .and_then(|text| str::from_utf8(text).ok()?.parse::<u8>().ok());
        if round >= Some(CONSECUTIVE_LOGINS_MAX) {
            return Err(LoginError::failed(
                "the browser has no valid session directly after logging in: check the clocks of the nodes, and whether a proxy drops large cookies",
            ));
        }
        let key = self.sessions.require_key().await?;
        let (url, login) = policy.party.begin_login(self.redirect_uri(policy)?).await?;
        let name = login_cookie_name(policy, &policy.party.state(&login));
        let mut cookie = LoginCookie { login, target: String::new(), round: round.unwrap_or(0) };
        // A target that does not fit into the cookie loses its query, and then its path.
        let targets = [uri.path_and_query().map_or("/", |target| target.as_str()), uri.path(), "/"];
        let mut values = targets.into_iter().filter(|target| target.starts_with('/')).map(|target| {
            target.clone_into(&mut cookie.target);
            key.encrypt(&self.site.purpose(&name), &cookie)
        });
        let value = values.find(|value| value.len() <= VALUE_BYTES_MAX).unwrap_or_default();
        let mut cookies = self.evict_pending_logins(&key, value.len());
        cookies.push(jar.set(&name, &value, LOGIN_TIMEOUT));
        Ok(response_headers(Some(url), cookies))
    }

    fn redirect_uri(self, policy: &OidcPolicy) -> Result<String, LoginError> {
        let text = self.site.origin() + &policy.settings.callback_path;
        match OidcUrl::parse(&text).filter(|url| url.parts.target == policy.settings.callback_path) {
            Some(url) if url.is_confidential() || policy.settings.allow_http => Ok(text),
            Some(_) => Err(LoginError::failed(format!(
                "the redirect URI {text} is not HTTPS: add `https_only` to the route, or list the load balancer that terminates TLS in `trusted_proxies`"
            ))),
            None => {
                Err(LoginError::invalid(format!("the redirect URI {} has an invalid host", quoted(&text))))
            }
        }
    }

    /// Returns the `Set-Cookie` values that make space for a pending login of `bytes`.
    fn evict_pending_logins(self, key: &SessionKey, mut bytes: usize) -> Vec<String> {
        let cookies =
            self.site.jar.iter().filter_map(|(name, value)| Some((str::from_utf8(name).ok()?, value)));
        let mut pending: Vec<_> = cookies.filter(|(name, _)| name.starts_with(LOGIN_COOKIE_PREFIX)).collect();
        pending.sort_by_cached_key(|(name, value)| {
            Reverse(
                key.decrypt::<LoginCookie>(&self.site.purpose(name), value)
                    .map(|cookie| cookie.login.begun_ms),
            )
        });
        pending.retain(|(_, value)| {
            bytes += value.len();
            bytes > PENDING_LOGIN_BYTES_MAX
        });
        pending.into_iter().map(|(name, _)| self.site.jar.remove(name)).collect()
    }

    /// Handles the provider's response. If the redirect URI `has_several_issuers`, the response must have `iss`.
    pub(super) async fn callback(
        self,
        policies: &[&OidcPolicy],
        has_several_issuers: bool,
    ) -> Result<Response<Bytes>, ProxyError> {
        let query = CallbackQuery::parse(self.parts.uri.query().unwrap_or_default());
        let state = query.state.as_deref().unwrap_or_default();
        let policy = policies.iter().find(|policy| state.starts_with(&policy.party.state_prefix));
        let policy = *policy.or(policies.first()).ok_or(ProxyError::NoRoute)?;
        // A state is valid once, whatever the outcome is (RFC 9700, section 4.2.4).
        let name = login_cookie_name(policy, state);
        let mut cookies = Vec::from_iter(self.site.jar.get(&name).map(|_| self.site.jar.remove(&name)));
        let target = if has_several_issuers && query.issuer.is_none() {
            // RFC 9700, section 4.4.2.
            Err(LoginError::failed(
                "several providers share this redirect URI, and the response does not name its issuer: give each provider its own `callback_path`",
            ))
        } else {
            self.finish_login(policy, &query, &name, &mut cookies).await
        };
        match target {
            // The URL is absolute, so that a target such as `//example.com` stays on this site.
            Ok(target) => Ok(redirect(self.site.origin() + &target, cookies)),
            Err(error) => Err(self.fail(policy, &error, cookies)),
        }
    }

    /// Adds the cookies of the new session to `cookies`, and returns the target that the browser had requested.
    async fn finish_login(
        self,
        policy: &OidcPolicy,
        query: &CallbackQuery,
        name: &str,
        cookies: &mut Vec<String>,
    ) -> Result<String, LoginError> {
        let (key, jar) = (self.sessions.require_key().await?, self.site.jar);
        let current = policy
            .read_session(self.site, &key)
            .filter(|session| self.sessions.is_open(&policy.party, session));
        let pending = jar.get(name).and_then(|value| key.decrypt(&self.site.purpose(name), value));
        let Some(LoginCookie { login, target, round }) = pending else {
            // The back button repeats the callback of a user who is logged in.
            return current.map(|_| "/".to_owned()).ok_or_else(|| {
                LoginError::invalid("the browser sent no cookie for this `state`: the login has expired, or began on another host or in another browser")
            });
        };
        let completed = policy.party.finish_login(&login, query).await?;
        cookies.push(jar.set(&round_cookie_name(policy), &(round + 1).to_string(), LOOP_INTERVAL));
        // If another tab has logged in meanwhile, its session is retained, because a logout ends only the
        // session that is in the cookie.
        if current.is_some_and(|session| {
            session.expires_ms() > wall_clock_ms() && session.subject() == completed.session.subject()
        }) {
            return Ok(target);
        }
        cookies.extend(policy.session_cookies(self.site, &key, &completed.session)?);
        // The ID token has its own cookie, so that only the request for the logout carries it.
        let hint = key.encrypt(&self.site.purpose(&completed.session.id.to_string()), &completed.logout_hint);
        if hint.len() <= VALUE_BYTES_MAX {
            cookies.push(self.hint_cookie(policy, &hint, policy.settings.session_lifetime));
        }
        self.sessions.count(SessionEvent::Login);
        Ok(target)
    }

    /// Ends the sessions of all `policies`, and continues to the provider of the first session.
    pub(super) async fn logout(self, policies: &[&OidcPolicy]) -> Result<Response<Bytes>, ProxyError> {
        let first = *policies.first().ok_or(ProxyError::NoRoute)?;
        let key = self.sessions.require_key().await.map_err(|error| self.fail(first, &error, Vec::new()))?;
        let (jar, mut cookies, mut ended) = (self.site.jar, Vec::new(), None);
        for &policy in policies {
            let Some(session) = policy.read_session(self.site, &key) else { continue };
            self.sessions.end(session.id).await;
            cookies.extend(jar.set_chunked(policy.cookie_name(), "", Duration::ZERO).unwrap_or_default());
            cookies.extend([
                jar.remove(&round_cookie_name(policy)),
                self.hint_cookie(policy, "", Duration::ZERO),
            ]);
            let hint = jar.get_for_path(&hint_cookie_name(policy));
            let hint = hint
                .and_then(|value| key.decrypt::<String>(&self.site.purpose(&session.id.to_string()), value));
            ended.get_or_insert((policy, hint));
        }
        // Policies that share a session have produced the same lines.
        cookies.sort_unstable();
        cookies.dedup();
        let (policy, hint) = ended.unwrap_or((first, None));
        let after_logout = policy.settings.after_logout.as_ref().map(|url| url.text.as_str());
        let url = policy.party.logout_url(hint.as_deref(), after_logout).await;
        Ok(match url.map(|url| url.or_else(|| after_logout.map(str::to_owned))) {
            Ok(Some(url)) => redirect(url, cookies),
            Ok(None) => self.page("you are logged out of this application", cookies),
            Err(_) => self.page(
                "you are logged out of this application, but not at the login provider, which is unavailable",
                cookies,
            ),
        })
    }

    fn hint_cookie(self, policy: &OidcPolicy, value: &str, lifetime: Duration) -> String {
        self.site.jar.set_for_path(&hint_cookie_name(policy), value, lifetime, &policy.settings.logout_path)
    }

    fn page(self, message: &str, cookies: Vec<String>) -> Response<Bytes> {
        let page = render_error_page(StatusCode::OK, message, self.request_id.to_str().unwrap_or_default());
        let mut headers = response_headers(None, cookies);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        response(StatusCode::OK, headers, page.into())
    }

    fn fail(self, policy: &OidcPolicy, error: &LoginError, cookies: Vec<String>) -> ProxyError {
        self.sessions.report_login_failure(
            &policy.party,
            error,
            self.request_id.to_str().unwrap_or_default(),
        );
        ProxyError::login(error.status, error.message, response_headers(None, cookies))
    }
}

/// The name depends on the session scope, so that a login cannot be finished after its policy has changed the provider.
fn login_cookie_name(policy: &OidcPolicy, state: &str) -> String {
    format!("{LOGIN_COOKIE_PREFIX}{}", &sha256_hex(format!("{} {state}", policy.party.session_scope))[..16])
}

fn round_cookie_name(policy: &OidcPolicy) -> String {
    format!("{}-round", policy.cookie_name())
}

fn hint_cookie_name(policy: &OidcPolicy) -> String {
    format!("{}-logout", policy.cookie_name())
}

fn response_headers(location: Option<String>, cookies: Vec<String>) -> HeaderMap {
    // The callback's URL contains the code, which must reach neither a cache nor another site (RFC 9700, section 4.2.4).
    let mut lines = vec![
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::REFERRER_POLICY, "no-referrer".to_owned()),
    ];
    lines.extend(location.map(|url| (header::LOCATION, url)));
    lines.extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
    lines.into_iter().filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?))).collect()
}

fn redirect(url: String, cookies: Vec<String>) -> Response<Bytes> {
    response(StatusCode::SEE_OTHER, response_headers(Some(url), cookies), Bytes::new())
}

fn response(status: StatusCode, mut headers: HeaderMap, body: Bytes) -> Response<Bytes> {
    headers.insert(header::CONTENT_LENGTH, body.len().into());
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}
