//! The steps that a browser takes on a route: the redirect to the provider and the callback.
//!
//! Each pending login has its own cookie, so that several tabs can log in at once. A failed step shows a page
//! with a link instead of redirecting, so that it cannot cause a loop.

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use gogate_config::{document::OidcUrl, header_text::utf8_header_value, sha256_hex};
use gogate_http::worker::{
    error::{LoginResponse, LoginStatus, ProxyError},
    html::prefers_html,
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::{
    cookies::VALUE_BYTES_MAX,
    error::{LoginError, quoted},
    form::with_query,
    key::SessionKey,
    policy::{OidcPolicy, Site},
    prefetch::is_prefetch,
    relying_party::{CallbackQuery, LOGIN_TIMEOUT, PendingLogin},
    sessions::{SessionEvent, Sessions},
};

/// With this parameter, the logout path ends the session only in the gateway, and returns to the parameter's value.
pub(super) const LOGIN_AGAIN_PARAMETER: &str = "login_again";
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
    // A service worker that rebuilds a page's request changes its mode, but retains `Accept`. Browsers rank XML below
    // HTML only when they load a page, unlike libraries that fetch fragments of HTML.
    let accepts_like_a_page = || {
        headers
            .get(header::ACCEPT)
            .is_some_and(|accept| memmem::find(accept.as_bytes(), b"application/xml;q=").is_some())
    };
    matches!(parts.method, Method::GET | Method::HEAD)
        && !is_prefetch(headers)
        && match headers.get("sec-fetch-mode") {
            Some(mode) if mode == "navigate" => true,
            mode => prefers_html(headers) && !is_script() && (mode.is_none() || accepts_like_a_page()),
        }
}

impl BrowserRequest<'_> {
    /// Returns the redirect to the provider, or the error that prevents a login.
    pub(crate) async fn redirect_to_login(self, policy: &OidcPolicy) -> ProxyError {
        match self.begin_login(policy).await {
            Ok(headers) => ProxyError::login(LoginStatus::Required, "a login is required", headers),
            Err(error) => self.fail(policy, &error, Vec::new(), self.target()),
        }
    }

    /// Logs why a user with a session is not admitted, and adds the links that lead on from the error page.
    pub(crate) fn explain_refusal(self, policy: &OidcPolicy, response: &mut LoginResponse) {
        let Some(cause) = response.cause.take() else { return };
        self.sessions.report_refusal(&cause, self.request_id.to_str().unwrap_or_default());
        let logout = self.site.origin() + &policy.settings.logout_path;
        let again = with_query(&logout, vec![(LOGIN_AGAIN_PARAMETER, self.target())]);
        response.links = vec![
            ("Log in again, if your access has changed", again),
            ("Log out, to use another account", logout),
        ];
    }

    /// Refuses the prefetch of a callback or a logout. The page has a link, in case the user sees this response after a click.
    pub(super) fn refuse_prefetch(self) -> ProxyError {
        let detail = "a prefetch cannot log in or out";
        let mut response =
            LoginResponse::new(LoginStatus::Denied, detail, response_headers(None, Vec::new()));
        response.links.push(("Continue", self.site.origin() + self.target()));
        ProxyError::Login(Box::new(response))
    }

    /// Returns the path and query of the request.
    pub(super) fn target(&self) -> &str {
        self.parts
            .uri
            .path_and_query()
            .map(|target| target.as_str())
            .filter(|target| target.starts_with('/'))
            .unwrap_or("/")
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
        let targets = [self.target(), uri.path(), "/"];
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
        let mut target = "/".to_owned();
        let result = if has_several_issuers && query.issuer.is_none() {
            // RFC 9700, section 4.4.2.
            Err(LoginError::failed(
                "several providers share this redirect URI, and the response does not name its issuer: give each provider its own `callback_path`",
            ))
        } else {
            self.finish_login(policy, &query, &name, &mut cookies, &mut target).await
        };
        match result {
            // The URL is absolute, so that a target such as `//example.com` stays on this site.
            Ok(()) => Ok(redirect(self.site.origin() + &target, cookies)),
            Err(error) => Err(self.fail(policy, &error, cookies, &target)),
        }
    }

    /// Adds the cookies of the new session to `cookies`. Sets `target` to the page that the browser had requested, if that is known.
    async fn finish_login(
        self,
        policy: &OidcPolicy,
        query: &CallbackQuery,
        name: &str,
        cookies: &mut Vec<String>,
        target: &mut String,
    ) -> Result<(), LoginError> {
        let (key, jar) = (self.sessions.require_key().await?, self.site.jar);
        let current = policy.find_open_session(self.site, &key, self.sessions).map(|(session, _)| session);
        let pending = jar.get(name).and_then(|value| key.decrypt(&self.site.purpose(name), value));
        let Some(LoginCookie { login, target: requested, round }) = pending else {
            // The back button repeats the callback of a user who is logged in.
            return current.map(drop).ok_or_else(|| {
                LoginError::invalid("the browser sent no cookie for this `state`: the login has expired, or began on another host or in another browser")
            });
        };
        *target = requested;
        let round_cookie = jar.set(&round_cookie_name(policy), &(round + 1).to_string(), LOOP_INTERVAL);
        // The target shows its page if another tab has logged in meanwhile, and otherwise begins a new login.
        if query.is_expired_at_provider() {
            cookies.push(round_cookie);
            return Ok(());
        }
        let completed = policy.party.finish_login(&login, query).await?;
        cookies.push(round_cookie);
        // If another tab has logged in meanwhile, its session is retained, because a logout ends only the
        // session that is in the cookie.
        if current.is_some_and(|session| {
            session.expires_ms() > wall_clock_ms() && session.subject() == completed.session.subject()
        }) {
            return Ok(());
        }
        cookies.extend(policy.session_cookies(self.site, &key, &completed.session)?);
        cookies.extend(self.hint_cookies(policy, &key, &completed));
        self.sessions.count(SessionEvent::Login);
        Ok(())
    }

    /// Logs a failure, and returns an error whose page links to `target`.
    pub(super) fn fail(
        self,
        policy: &OidcPolicy,
        error: &LoginError,
        cookies: Vec<String>,
        target: &str,
    ) -> ProxyError {
        self.sessions.report_login_failure(
            &policy.party,
            error,
            self.request_id.to_str().unwrap_or_default(),
        );
        let mut response = LoginResponse::new(error.status, error.message, response_headers(None, cookies));
        response.links.push(("Try again", self.site.origin() + target));
        if error.status == LoginStatus::Denied {
            response
                .links
                .push(("Log out, to use another account", self.site.origin() + &policy.settings.logout_path));
        }
        ProxyError::Login(Box::new(response))
    }
}

/// The name depends on the common scope, so that a login cannot be finished after its policy has changed the provider.
fn login_cookie_name(policy: &OidcPolicy, state: &str) -> String {
    format!("{LOGIN_COOKIE_PREFIX}{}", &sha256_hex(format!("{} {state}", policy.common_scope))[..16])
}

pub(super) fn round_cookie_name(policy: &OidcPolicy) -> String {
    format!("{}-round", policy.cookie_name())
}

pub(super) fn response_headers(location: Option<String>, cookies: Vec<String>) -> HeaderMap {
    // The callback's URL contains the code, which must reach neither a cache nor another site (RFC 9700, section 4.2.4).
    let mut lines = vec![
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::REFERRER_POLICY, "no-referrer".to_owned()),
    ];
    lines.extend(location.map(|url| (header::LOCATION, url)));
    lines.extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
    lines.into_iter().filter_map(|(name, value)| Some((name, utf8_header_value(value).ok()?))).collect()
}

pub(super) fn redirect(url: String, cookies: Vec<String>) -> Response<Bytes> {
    response(StatusCode::SEE_OTHER, response_headers(Some(url), cookies), Bytes::new())
}

pub(super) fn response(status: StatusCode, mut headers: HeaderMap, body: Bytes) -> Response<Bytes> {
    headers.insert(header::CONTENT_LENGTH, body.len().into());
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}
