//! The logout on a route, and the cookies that retain the ID token for it.

use std::time::Duration;

use bytes::Bytes;
use gogate_http::{
    head::query::{decode_to_bytes, parameters},
    worker::{error::ProxyError, html},
};
use http::{HeaderValue, Response, StatusCode, header, uri::PathAndQuery};

use super::{
    browser::{
        BrowserRequest, LOGIN_AGAIN_PARAMETER, redirect, response, response_headers, round_cookie_name,
    },
    cookies::VALUE_BYTES_MAX,
    key::SessionKey,
    policy::{OidcPolicy, Site, cookie_name_of},
    relying_party::CompletedLogin,
};

/// Maximum size of an encrypted ID token. The request for the logout carries it in addition to the session.
const HINT_BYTES_MAX: usize = 3 * VALUE_BYTES_MAX;
const LOGGED_OUT: &str = "you are logged out of this application";

impl BrowserRequest<'_> {
    /// Returns the cookies with the ID token. They are for the logout path, so that no other request carries them.
    pub(super) fn hint_cookies(
        self,
        policy: &OidcPolicy,
        key: &SessionKey,
        login: &CompletedLogin,
    ) -> Vec<String> {
        let site = hint_site(policy, self.site);
        let hint = key.encrypt(&site.purpose(&login.session.id.to_string()), &login.logout_hint);
        let hint = if hint.len() <= HINT_BYTES_MAX { &hint } else { "" };
        site.jar
            .set_chunked(
                &hint_cookie_name(&policy.party.session_scope),
                hint,
                policy.settings.session_lifetime,
            )
            .unwrap_or_default()
    }

    /// Ends the sessions of all `policies`, and continues to the provider of the first session.
    pub(super) async fn logout(self, policies: &[&OidcPolicy]) -> Result<Response<Bytes>, ProxyError> {
        let first = *policies.first().ok_or(ProxyError::NoRoute)?;
        let key = self
            .sessions
            .require_key()
            .await
            .map_err(|error| self.fail(first, &error, Vec::new(), self.target()))?;
        let (mut cookies, mut ended) = (Vec::new(), None);
        for &policy in policies {
            for scope in policy.scopes() {
                let Some(session) = policy.read_session(self.site, &key, scope) else { continue };
                self.sessions.end(session.id).await;
                let (site, hint_name) = (hint_site(policy, self.site), hint_cookie_name(scope));
                for (site, name) in
                    [(policy.session_site(self.site), cookie_name_of(scope)), (site, &hint_name)]
                {
                    cookies.extend(site.jar.set_chunked(name, "", Duration::ZERO).unwrap_or_default());
                }
                cookies.push(self.site.jar.remove(&round_cookie_name(policy)));
                // The hint stays under the scope of the login, even if a refresh has moved the session.
                let hint = policy.scopes().into_iter().find_map(|login_scope| {
                    let value = site.jar.get_chunked(&hint_cookie_name(login_scope))?;
                    key.decrypt::<String>(&site.purpose(&session.id.to_string()), &value)
                });
                ended.get_or_insert((policy, hint));
            }
        }
        // Policies that share a session have produced the same lines.
        cookies.sort_unstable();
        cookies.dedup();
        if let Some(target) = self.login_again_target() {
            return Ok(redirect(self.site.origin() + target.as_str(), cookies));
        }
        let had_session = ended.is_some();
        let (policy, hint) = ended.unwrap_or((first, None));
        let after_logout = policy.settings.after_logout.as_ref().map(|url| url.text.as_str());
        let home = self.site.origin() + "/";
        let log_in = html::link("Log in again", &home);
        Ok(
            match (
                policy.party.logout_request(hint.as_deref(), after_logout, Some(&home)).await,
                after_logout,
            ) {
                // Without a session there is no ID token, and Okta responds to such a logout with an error page.
                (Ok(Some(request)), _) if !had_session => {
                    let log_out = html::link("Log out at the login provider too", &request.into_url());
                    self.page(LOGGED_OUT, &(log_out + &log_in), cookies)
                }
                (Ok(Some(request)), _) if request.fits_into_url() => redirect(request.into_url(), cookies),
                (Ok(Some(request)), _) => self.page(LOGGED_OUT, &request.into_form(), cookies),
                (Ok(None), Some(url)) => redirect(url.to_owned(), cookies),
                (Ok(None), None) => self.page(LOGGED_OUT, &log_in, cookies),
                (Err(_), _) => {
                    let message =
                        format!("{LOGGED_OUT}, but not at the login provider, which is unavailable");
                    self.page(
                        &message,
                        &html::link("Try again", &(self.site.origin() + self.target())),
                        cookies,
                    )
                }
            },
        )
    }

    fn login_again_target(self) -> Option<PathAndQuery> {
        let (_, value) =
            parameters(self.parts.uri.query()?).find(|(name, _)| *name == LOGIN_AGAIN_PARAMETER)?;
        // A link may contain the target as it is, or encoded once more so that the target can have a query.
        let target = if value.starts_with('/') {
            value.as_bytes().to_vec()
        } else {
            decode_to_bytes(value).into_owned()
        };
        PathAndQuery::try_from(target).ok().filter(|target| target.as_str().starts_with('/'))
    }

    fn page(self, message: &str, actions: &str, cookies: Vec<String>) -> Response<Bytes> {
        let page =
            html::render_page(StatusCode::OK, message, actions, self.request_id.to_str().unwrap_or_default());
        let mut headers = response_headers(None, cookies);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        response(StatusCode::OK, headers, page.into())
    }
}

fn hint_site<'a>(policy: &'a OidcPolicy, site: Site<'a>) -> Site<'a> {
    let mut site = policy.session_site(site);
    site.jar.path = Some(&policy.settings.logout_path);
    site
}

fn hint_cookie_name(scope: &str) -> String {
    format!("{}-logout", cookie_name_of(scope))
}
