//! One authentication requirement of a route: a single policy, or the alternatives of `any_of`.
//!
//! The methods are tried in order, and the request is modified only after one has accepted it. Unverified
//! credentials are removed, because the endpoint might assume that they were verified. A rejected client
//! receives the most informative error and a challenge for every scheme.

use std::{net::IpAddr, sync::Arc};

use gogate_config::document::{CredentialPlace, PolicyKind, ResourceMetadata};
use gogate_http::{
    head::{networks::Networks, path::PathInterpretations},
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderValue, Uri, header, request::Parts, response};

use crate::{
    auth::{
        credential::{
            AuthGrant, AuthGrantReason, Refusal, RefusalCause, remove_credentials, remove_parameter,
        },
        jwt::Claims,
        oidc::{
            BrowserRequest, LoginCookies, OidcPolicy, SessionContext, Site, is_navigation,
            may_refresh_session,
        },
        passwords::{PasswordCache, PasswordVerifier},
    },
    extension::{header_edits::HeaderEdits, metadata::VerifiedIdentity},
    policy::{
        consumer::Sender,
        ext_authz::{Approval, Authorizer, CheckedRequest, ExtAuthz},
        forward_auth::ForwardAuth,
        resources::CredentialVerifier,
    },
};

#[derive(Debug, Default)]
pub(super) struct Authenticator {
    methods: Vec<AuthMethod>,
    /// The headers, cookies and query parameters from which the authentication methods read credentials.
    locations: Vec<CredentialPlace>,
    /// The query parameters that hold JWTs. They are never forwarded, even if the token is valid.
    token_parameters: Vec<String>,
}

#[derive(Debug)]
pub(super) enum AuthMethod {
    Address(Networks),
    Credential(CredentialVerifier),
    Service(Box<ForwardAuth>),
    Extension(Box<ExtAuthz>),
    Session(Arc<OidcPolicy>),
}

/// A request that is being authenticated.
pub(super) struct AuthRequest<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) uri: &'a mut Uri,
    pub(super) readings: &'a PathInterpretations,
    pub(super) client: IpAddr,
    pub(super) request_id: &'a HeaderValue,
    /// The cookies of the `oidc` policy, which have been removed from `parts`.
    pub(super) login_cookies: LoginCookies,
    /// The `Set-Cookie` values of refreshed sessions. The client receives them even if the request is rejected.
    pub(super) session_cookies: &'a mut Vec<HeaderValue>,
    /// The response headers that `ext_authz` services have set.
    pub(super) response_edits: &'a mut Vec<HeaderEdits>,
    /// All authenticators of the route.
    pub(super) authenticators: &'a [Authenticator],
    /// Whether a token in a cookie is accepted. This is false if the request could be a cross-site forgery.
    pub(super) accepts_cookies: bool,
    /// Whether `Authorization` may hold an API key, because no other policy reads that header.
    pub(super) accepts_bearer_key: bool,
    /// The further headers in which the route's clients may send an API key.
    pub(super) sdk_key_headers: &'static [&'static str],
    /// The claims of the verified JWT.
    pub(super) claims: Option<Box<Claims>>,
    pub(super) sender: Sender<'a>,
    /// The `Set-Cookie` values that authorization services have issued for the client.
    pub(super) cookies: Vec<HeaderValue>,
}

/// The means to verify passwords and sessions and to call other services, which the caller supplies for authentication.
pub(crate) struct Verifiers<'a, F> {
    pub(crate) passwords: &'a PasswordVerifier,
    pub(crate) verified: &'a PasswordCache,
    pub(crate) sessions: SessionContext<'a>,
    pub(crate) authorizer: &'a dyn Authorizer,
    /// Sends a `forward_auth` subrequest with the given headers, and returns the response head and body.
    pub(crate) send_subrequest: F,
}

/// The error for a request that every alternative authentication method has rejected.
#[derive(Debug)]
pub(crate) struct AuthFailure<R> {
    pub(crate) error: ProxyError,
    /// The response of the authorization service, if the reported rejection came from it.
    pub(crate) response: Option<(response::Parts, R)>,
    /// The `oidc` policy, if a browser was refused because it has no valid session.
    pub(crate) missing_login: Option<Arc<OidcPolicy>>,
}

impl<R> From<ProxyError> for AuthFailure<R> {
    fn from(error: ProxyError) -> Self {
        Self { error, response: None, missing_login: None }
    }
}

impl Authenticator {
    /// Adds an alternative authentication method. `kind` is the policy configuration from which it was
    /// compiled.
    pub(super) fn add(&mut self, kind: &PolicyKind, method: AuthMethod) {
        for location in kind.credential_places() {
            match (location, kind) {
                (CredentialPlace::Query(name), PolicyKind::Jwt(_)) => self.token_parameters.push(name),
                (location, _) => self.locations.push(location),
            }
        }
        if let AuthMethod::Service(service) = &method {
            self.locations.extend(service.replaced_credential_headers());
        }
        // A service that expects the provider's token in `Authorization` must not receive one that the client chose.
        if matches!(kind, PolicyKind::Oidc(oidc) if oidc.token_headers().any(|name| name == header::AUTHORIZATION))
        {
            self.locations.push(CredentialPlace::Bearer);
        }
        self.methods.push(method);
    }

    pub(super) fn has_authorization_service(&self) -> bool {
        self.methods.iter().any(|method| matches!(method, AuthMethod::Service(_) | AuthMethod::Extension(_)))
    }

    pub(super) fn has_extension(&self) -> bool {
        self.methods.iter().any(|method| matches!(method, AuthMethod::Extension(_)))
    }

    /// Returns the index of the service of an `ext_authz` policy that reads request bodies.
    pub(super) fn body_inspector(&self) -> Option<usize> {
        self.methods.iter().find_map(|method| match method {
            AuthMethod::Extension(policy) => policy.settings.body.map(|_| policy.extension.upstream),
            _ => None,
        })
    }

    pub(super) fn resource_metadata(&self) -> Option<&ResourceMetadata> {
        self.methods.iter().find_map(|method| match method {
            AuthMethod::Credential(CredentialVerifier::Jwt(jwt)) => jwt.resource_metadata(),
            _ => None,
        })
    }

    pub(super) fn oidc_policies(&self) -> impl Iterator<Item = &Arc<OidcPolicy>> {
        self.methods.iter().filter_map(|method| match method {
            AuthMethod::Session(policy) => Some(policy),
            _ => None,
        })
    }

    /// Authenticates a request and, on success, prepares its headers for the endpoint. `user` is the name that an
    /// earlier authenticator has verified.
    pub(super) async fn authenticate<R>(
        &self,
        request: &mut AuthRequest<'_>,
        user: Option<&[u8]>,
        verifiers: &Verifiers<
            '_,
            impl AsyncFn(&ForwardAuth, HeaderMap) -> Result<(response::Parts, R), ProxyError>,
        >,
    ) -> Result<AuthGrant, AuthFailure<R>> {
        let mut denied = AuthFailure::from(ProxyError::IpDenied);
        let (mut strongest, mut others) = (RefusalCause::Address, Vec::new());
        for method in &self.methods {
            let mut response = None;
            let outcome = match method {
                AuthMethod::Address(networks) if networks.contains(request.client) => {
                    Ok(AuthGrant::without_user(AuthGrantReason::Address))
                }
                AuthMethod::Address(_) => continue,
                AuthMethod::Credential(auth) => {
                    verify(auth, request, verifiers.passwords, verifiers.verified).await
                }
                AuthMethod::Session(policy) => {
                    Box::pin(verify_session(policy, request, verifiers.sessions)).await
                }
                AuthMethod::Extension(policy) => {
                    match Box::pin(self.consult_extension(policy, request, user, verifiers.authorizer)).await
                    {
                        Ok(grant) => return grant.map_err(AuthFailure::from),
                        Err(error) => Err(Refusal { error, cause: RefusalCause::Service }),
                    }
                }
                AuthMethod::Service(service) => {
                    let uri = without_token_parameters(request.uri, request.authenticators);
                    let subrequest = service.subrequest_headers(request.parts, &uri);
                    let verdict = (verifiers.send_subrequest)(service, subrequest).await.and_then(|reply| {
                        service.evaluate_auth_response(&response.insert(reply).0, &mut request.cookies)
                    });
                    if let Some((head, _)) = &mut response {
                        service.redirect_to_sign_in(head, request.parts, &uri);
                    }
                    verdict.map_err(|error| Refusal { error, cause: RefusalCause::Service })
                }
            };
            match outcome {
                Ok(mut grant) => {
                    self.apply_auth_grant(&mut grant, request);
                    return Ok(grant);
                }
                Err(Refusal { error, cause }) if cause > strongest => {
                    let response = response.filter(|_| matches!(error, ProxyError::AuthDenied(_)));
                    others.push(
                        std::mem::replace(&mut denied, AuthFailure { error, response, missing_login: None })
                            .error,
                    );
                    strongest = cause;
                }
                Err(Refusal { error, .. }) => others.push(error),
            }
        }
        if let Some(policy) = self.oidc_policies().next() {
            let site = Site::from_forwarding_headers(&request.parts.headers, &request.login_cookies);
            let browser = BrowserRequest {
                parts: request.parts,
                site,
                sessions: verifiers.sessions.sessions,
                request_id: request.request_id,
            };
            if let ProxyError::Login(response) = &mut denied.error {
                browser.explain_refusal(policy, response);
            } else if strongest == RefusalCause::NoSession {
                let is_browser = is_navigation(request.parts) || !request.login_cookies.is_empty();
                denied.missing_login = is_browser.then(|| Arc::clone(policy));
                if is_navigation(request.parts) {
                    denied.error = Box::pin(browser.redirect_to_login(policy)).await;
                }
            }
        }
        for other in &others {
            denied.error.merge_auth_challenges(other);
        }
        Err(denied)
    }

    /// Calls the service of an `ext_authz` policy. The outer error is a refusal, after which another method may accept the
    /// request. The inner error is final, because the request has been changed.
    async fn consult_extension(
        &self,
        policy: &ExtAuthz,
        request: &mut AuthRequest<'_>,
        user: Option<&[u8]>,
        authorizer: &dyn Authorizer,
    ) -> Result<Result<AuthGrant, ProxyError>, ProxyError> {
        let (claims, consumer) =
            (request.claims.as_deref().map(Claims::as_map), request.sender.consumer.as_deref());
        let checked = CheckedRequest {
            parts: request.parts,
            uri: &without_token_parameters(request.uri, request.authenticators),
            client: request.client,
            request_id: request.request_id,
            identity: VerifiedIdentity { user, claims, consumer },
        };
        let approval: Option<Box<Approval>> = authorizer.check(policy, checked).await?;
        let basis = if approval.is_some() { AuthGrantReason::Service } else { AuthGrantReason::FailedOpen };
        let mut grant = AuthGrant::without_user(basis);
        // Unverified credentials are removed first, so that the service can set a header of the same name.
        self.apply_auth_grant(&mut grant, request);
        let Some(approval) = approval else { return Ok(Ok(grant)) };
        let applied = approval.apply(&mut request.parts.headers, request.uri);
        request.response_edits.extend(Some(approval.response_headers).filter(|edits| !edits.is_empty()));
        Ok(applied.map(|()| grant))
    }

    /// Removes credentials that the endpoint must not see, and adds the identity headers.
    fn apply_auth_grant(&self, grant: &mut AuthGrant, request: &mut AuthRequest<'_>) {
        for name in &self.token_parameters {
            remove_parameter(request.uri, name, None);
        }
        let headers = &mut request.parts.headers;
        let forwarded = match &grant.basis {
            AuthGrantReason::Credential(credential) if credential.is_forwarded => Some(&*credential.text),
            AuthGrantReason::Credential(credential) if credential.is_in_authorization => {
                headers.remove(header::AUTHORIZATION);
                None
            }
            _ => None,
        };
        for location in &self.locations {
            match (&grant.basis, location) {
                // Forward unverified credentials on paths that `skip_paths` exempts from authentication. Also
                // keep `Authorization` if an optional JWT is absent, because the endpoint may handle other
                // schemes.
                (AuthGrantReason::SkippedPath, _) | (AuthGrantReason::Optional, CredentialPlace::Bearer) => {}
                _ => remove_credentials(location, forwarded, headers, request.uri),
            }
        }
        // Remove a bearer token only if it is an API key. Other tokens are meant for the endpoint.
        let is_key = |method: &AuthMethod| matches!(method, AuthMethod::Credential(CredentialVerifier::ApiKey(keys)) if keys.matches_bearer_token(headers, &request.sender));
        if request.accepts_bearer_key && self.methods.iter().any(is_key) {
            remove_credentials(&CredentialPlace::Bearer, forwarded, headers, request.uri);
        }
        for (name, _) in &grant.fields {
            headers.remove(name);
        }
        for (name, value) in grant.fields.drain(..) {
            headers.append(name, value);
        }
    }
}

/// Removes from the URI every query parameter that can carry a JWT for any of the route's authenticators.
fn without_token_parameters(uri: &Uri, authenticators: &[Authenticator]) -> Uri {
    let mut uri = uri.clone();
    for name in authenticators.iter().flat_map(|authenticator| &authenticator.token_parameters) {
        remove_parameter(&mut uri, name, None);
    }
    uri
}

async fn verify_session(
    policy: &OidcPolicy,
    request: &mut AuthRequest<'_>,
    context: SessionContext<'_>,
) -> Result<AuthGrant, Refusal> {
    let site = Site::from_forwarding_headers(&request.parts.headers, &request.login_cookies);
    let may_refresh = may_refresh_session(&request.parts.headers);
    let identity = policy
        .verify_request(site, request.accepts_cookies, may_refresh, context, request.session_cookies)
        .await?;
    request.claims = Some(Box::new(identity.claims.clone()));
    let user = Some(identity.subject.as_bytes().to_vec());
    Ok(AuthGrant { basis: AuthGrantReason::Session, user, fields: identity.headers.clone() })
}

async fn verify(
    auth: &CredentialVerifier,
    request: &mut AuthRequest<'_>,
    passwords: &PasswordVerifier,
    verified: &PasswordCache,
) -> Result<AuthGrant, Refusal> {
    let headers = &request.parts.headers;
    match auth {
        CredentialVerifier::Jwt(jwt) => {
            let (mut grant, claims) =
                jwt.verify_request(headers, request.uri, request.readings, request.accepts_cookies).await?;
            if let Some((claims, settings)) = claims.as_deref().zip(jwt.consumer_settings()) {
                request.sender.accept_claimed_consumer(claims, settings, &mut grant)?;
            }
            request.claims = claims;
            Ok(grant)
        }
        CredentialVerifier::ApiKey(api_key) => {
            let headers = &mut request.parts.headers;
            api_key.adopt_sdk_key(headers, request.uri, request.sdk_key_headers, &request.sender);
            api_key.verify_request(headers, request.uri, request.accepts_bearer_key, &mut request.sender)
        }
        CredentialVerifier::Basic(basic_auth) => {
            let grant = basic_auth.verify_request(headers, request.client, passwords, verified).await?;
            request.sender.set_user(&grant);
            Ok(grant)
        }
    }
}
