//! Runs the compiled policies of one route on one listener.

use std::{fmt, net::IpAddr, sync::Arc, time::Instant};

use bytes::Bytes;
use gogate_config::document::{BudgetKey, Compress, RequestIdPolicy, ResourceMetadata};
use gogate_http::{
    framing::local_body::LocalResponse,
    head::{cache_control::forbid_caching, origin, path::PathInterpretations},
    worker::{error::ProxyError, metrics::WorkerMetrics},
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Uri, header, request::Parts, response};

use crate::{
    auth::{
        credential::AuthGrantReason,
        oidc::{LoginCookies, OidcPolicy},
    },
    extension::header_edits::HeaderEdits,
    policy::{
        authenticator::{AuthFailure, AuthRequest, Authenticator, Verifiers},
        cache::CachePolicy,
        cors::Cors,
        error_pages::ErrorPages,
        error_service::ErrorServicePolicy,
        ext_proc::ExtProc,
        forward_auth::ForwardAuth,
        rate_limit::{self, RateLimit},
        request_id,
        rewrite::Rewrite,
        step::{BilledRequest, PolicyInput, PolicyState, RequestStep, ResponseStep, StepResult},
        usage::Dependency,
    },
};

/// The compiled policies of a route: request and response handlers, and settings that affect routing and
/// forwarding.
#[derive(Default)]
pub(crate) struct RoutePolicies {
    pub(super) before_auth: Vec<RequestStep>,
    pub(super) after_auth: Vec<RequestStep>,
    /// The headers that `request_headers` sets or adds. The polls of background responses need them too.
    pub(crate) added_request_headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) on_response: Vec<ResponseStep>,
    pub(super) request_id: Option<RequestIdPolicy>,
    pub(super) cors: Option<Arc<Cors>>,
    pub(super) rate_limits: Vec<Arc<RateLimit>>,
    /// The authenticators in execution order. A request must satisfy all of them.
    pub(super) authenticators: Vec<Authenticator>,
    /// The `oidc` policies among the authenticators.
    pub(crate) oidc: Vec<Arc<OidcPolicy>>,
    /// Whether one `oidc` policy is the route's only policy.
    pub(super) has_only_oidc: bool,
    /// Whether an authentication policy reads the `Authorization` header.
    pub(super) reads_authorization: bool,
    /// The index of the service of an `ext_authz` policy that reads request bodies.
    pub(super) body_inspector: Option<usize>,
    /// The `ext_proc` policies in execution order.
    pub(super) processors: Vec<Arc<ExtProc>>,
    /// Whether a request's trailers are forwarded, because every policy of the route receives them.
    pub(super) keeps_trailers: bool,
    pub(super) body_bytes_max: Option<u64>,
    pub(super) buffered_body_bytes_max: Option<u64>,
    /// The route's `buffer.spool`, if it is set.
    pub(crate) spool: Option<bool>,
    /// The route's `buffer.stream_larger`.
    pub(crate) streams_larger_bodies: bool,
    /// The names of the policies that admit only some clients.
    pub(crate) protections: Box<[String]>,
    pub(super) rewrite: Option<Arc<Rewrite>>,
    pub(super) cache: Option<Box<CachePolicy>>,
    pub(super) compress: Option<Arc<Compress>>,
    pub(super) error_service: Option<ErrorServicePolicy>,
    pub(super) accepts_grpc_web: bool,
    pub(super) is_https_only: bool,
    /// The header in which an authorization service names the user.
    pub(super) service_user_header: Option<HeaderName>,
    pub(super) error_pages: Option<Arc<ErrorPages>>,
    pub(crate) dependencies: Box<[Dependency]>,
}

/// A route's policies together with their state for one request. It lives until the response has been sent.
#[derive(Debug)]
pub(crate) struct ResponsePolicies {
    policies: Arc<RoutePolicies>,
    state: PolicyState,
    /// The `Set-Cookie` values from the `forward_auth` service, and from `ext_authz` services before an internal redirect.
    cookies: Vec<HeaderValue>,
    /// The `Set-Cookie` values of sessions that this request has refreshed.
    session_cookies: Vec<HeaderValue>,
    /// The response headers that `ext_authz` services have set.
    header_edits: Vec<HeaderEdits>,
}

impl fmt::Debug for RoutePolicies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoutePolicies").finish_non_exhaustive()
    }
}

impl RoutePolicies {
    /// Returns whether the gateway answers CORS preflights, even if the route does not match `OPTIONS`.
    pub(crate) fn handles_preflights(&self) -> bool {
        self.cors.is_some()
    }

    pub(crate) fn allows_origin(&self, origin: &HeaderValue) -> bool {
        self.cors.as_ref().is_some_and(|cors| cors.allows(origin))
    }

    /// Returns the response to a preflight, if the route has `cors`.
    pub(crate) fn preflight_response(&self, headers: &HeaderMap) -> Option<Response<Bytes>> {
        self.cors.as_ref().map(|cors| cors.preflight_response(headers))
    }

    pub(crate) fn accepts_grpc_web(&self) -> bool {
        self.accepts_grpc_web
    }

    pub(crate) fn cache(&self) -> Option<&CachePolicy> {
        self.cache.as_deref()
    }

    pub(crate) fn compress(&self) -> Option<&Arc<Compress>> {
        self.compress.as_ref()
    }

    pub(crate) fn error_service(&self) -> Option<&ErrorServicePolicy> {
        self.error_service.as_ref()
    }

    pub(crate) fn processors(&self) -> &[Arc<ExtProc>] {
        &self.processors
    }

    pub(crate) fn body_inspector(&self) -> Option<usize> {
        self.body_inspector
    }

    pub(crate) fn keeps_trailers(&self) -> bool {
        self.keeps_trailers
    }

    pub(crate) fn has_steps_before_auth(&self) -> bool {
        !self.before_auth.is_empty()
    }

    pub(crate) fn has_steps_after_auth(&self) -> bool {
        !self.after_auth.is_empty()
    }

    pub(crate) fn is_https_only(&self) -> bool {
        self.is_https_only
    }

    /// Returns the route's `body_limit`, which overrides the global limit.
    pub(crate) fn body_bytes_max(&self) -> Option<u64> {
        self.body_bytes_max
    }

    /// Returns the maximum size of a buffered request body, or `None` if bodies are streamed.
    pub(crate) fn buffered_body_bytes_max(&self) -> Option<u64> {
        self.buffered_body_bytes_max
    }

    pub(crate) fn strips_prefix(&self, prefix: &str) -> bool {
        self.rewrite.as_ref().is_some_and(|rewrite| rewrite.strips_prefix(prefix))
    }

    /// Returns the prefix that the route strips, which may be empty. Returns `None` if the route changes paths in another way.
    pub(crate) fn mount_prefix(&self) -> Option<&str> {
        self.rewrite.as_ref().map_or(Some(""), |rewrite| rewrite.only_stripped_prefix())
    }

    /// Selects the request's id, if the route has the `request_id` policy.
    pub(crate) fn request_id(
        &self,
        headers: &HeaderMap,
        peer_is_trusted: bool,
        given: &HeaderValue,
        new: impl FnOnce() -> HeaderValue,
    ) -> Option<HeaderValue> {
        let policy = self.request_id.as_ref()?;
        Some(request_id::choose_request_id(policy, headers, peer_is_trusted, given, new))
    }

    /// Returns whether a rate limit of the route is keyed by this header.
    fn has_rate_limit_keyed_by_header(&self, field: &HeaderName) -> bool {
        let by = |limit: &Arc<RateLimit>| matches!(&limit.limiter.budget().key, BudgetKey::Header(name) if name == field);
        self.rate_limits.iter().any(by)
    }

    pub(crate) fn has_authentication(&self) -> bool {
        !self.authenticators.is_empty()
    }

    pub(crate) fn has_oidc(&self) -> bool {
        !self.oidc.is_empty()
    }

    /// Returns the metadata of the route's first `jwt` policy that has some.
    pub(crate) fn resource_metadata(&self) -> Option<&ResourceMetadata> {
        self.authenticators.iter().find_map(Authenticator::resource_metadata)
    }

    /// Returns the route's `oidc` policy if the route has no other policy.
    pub(crate) fn sole_oidc_policy(&self) -> Option<&Arc<OidcPolicy>> {
        self.oidc.first().filter(|_| self.has_only_oidc)
    }

    /// Returns whether another service decides on requests.
    pub(crate) fn has_authorization_service(&self) -> bool {
        self.authenticators.iter().any(Authenticator::has_authorization_service)
    }

    /// Runs all authenticators, and reports each verified user name to `set_user`, with the id of a consumer's key.
    pub(crate) async fn authenticate<R>(
        &self,
        request: &mut PolicyInput<'_>,
        response_policies: &mut ResponsePolicies,
        verifiers: &Verifiers<
            '_,
            impl AsyncFn(&ForwardAuth, HeaderMap) -> Result<(response::Parts, R), ProxyError>,
        >,
        set_user: &dyn Fn(&[u8], Option<u32>),
    ) -> Result<(), AuthFailure<R>> {
        let mut auth_request = AuthRequest {
            authenticators: &self.authenticators,
            accepts_cookies: self.accepts_cookie_credentials(request),
            sdk_key_headers: request.sdk_key_headers,
            accepts_bearer_key: !self.reads_authorization,
            request_id: request.request_id,
            login_cookies: if self.has_oidc() {
                LoginCookies::take(&mut request.parts.headers)
            } else {
                LoginCookies::default()
            },
            session_cookies: &mut response_policies.session_cookies,
            response_edits: &mut response_policies.header_edits,
            parts: &mut *request.parts,
            uri: &mut *request.uri,
            readings: request.readings,
            client: request.client,
            claims: None,
            sender: request.sender.clone(),
            cookies: std::mem::take(&mut response_policies.cookies),
        };
        let caller = &mut *request.caller;
        caller.is_anonymous = true;
        for authenticator in &self.authenticators {
            let grant =
                authenticator.authenticate(&mut auth_request, caller.name.as_deref(), verifiers).await?;
            if let Some(user) = &grant.user {
                set_user(user, auth_request.sender.key_id);
            }
            auth_request.sender.check_bans(auth_request.claims.as_deref())?;
            // Save the user or API key name for rate limit rejection statistics. A JWT's subject is not
            // saved, because claims may be secret.
            if auth_request.claims.is_none() && caller.name.is_none() {
                caller.name = grant.user;
            }
            caller.is_anonymous &= !matches!(
                grant.basis,
                AuthGrantReason::Credential(_) | AuthGrantReason::Service | AuthGrantReason::Session
            );
            let AuthGrantReason::Credential(credential) = grant.basis else { continue };
            caller.basic_user = caller.basic_user.take().or(credential.basic_user);
            if self.has_rate_limit_keyed_by_header(&credential.field)
                && let Ok(text) = HeaderValue::try_from(credential.text)
            {
                caller.credentials.get_or_insert_default().insert(credential.field, text);
            }
        }
        caller.named_by_service =
            self.service_user_header.as_ref().and_then(|name| auth_request.parts.headers.get(name).cloned());
        caller.consumer = auth_request.sender.consumer;
        (caller.claims, response_policies.cookies) = (auth_request.claims, auth_request.cookies);
        Ok(())
    }

    /// Protects against cross-site request forgery. Cookies do not authenticate an unsafe method or a
    /// WebSocket from another origin, unless `cors` allows that origin explicitly.
    fn accepts_cookie_credentials(&self, request: &PolicyInput<'_>) -> bool {
        let headers = &request.parts.headers;
        (request.parts.method.is_safe() && !request.is_upgrade)
            || self
                .cors
                .as_ref()
                .zip(headers.get(header::ORIGIN))
                .is_some_and(|(cors, origin)| cors.allows_origin_explicitly(origin))
            || !origin::is_cross_origin(headers)
    }

    /// Applies the route's path policies to the target.
    pub(crate) fn rewrite(
        &self,
        uri: &mut Uri,
        readings: &PathInterpretations,
        headers: &mut HeaderMap,
    ) -> Result<(), ProxyError> {
        self.rewrite.as_ref().map_or(Ok(()), |rewrite| rewrite.apply(uri, readings, headers))
    }

    pub(crate) fn has_remote_rate_limits(&self) -> bool {
        self.rate_limits.iter().any(|limit| limit.limiter.budget().is_small())
    }

    /// Checks the cluster-wide rate limits whose quota is too small to divide among nodes. Each check is a
    /// remote call to the node that holds the limit's counter.
    pub(crate) async fn check_remote_rate_limits(
        &self,
        client: IpAddr,
        metrics: &WorkerMetrics,
        response_policies: &mut ResponsePolicies,
    ) -> Result<(), ProxyError> {
        let small = |(_, limit): &(usize, &Arc<RateLimit>)| limit.limiter.budget().is_small();
        for (index, limit) in self.rate_limits.iter().enumerate().filter(small) {
            if response_policies.state.was_charged(&limit.limiter) {
                continue;
            }
            let decision = limit.limiter.request_admission_from_owner().await;
            let enforced = limit.limiter.budget().enforce;
            metrics.count_rate_limit_decision(&limit.name, decision.allowed, enforced);
            if !decision.allowed {
                limit.count_refusal_by_address(client, metrics, Instant::now());
            }
            if enforced && !decision.allowed {
                response_policies.state.decisions.push((index, decision));
                let error = ProxyError::RateLimited(
                    Arc::clone(&limit.name),
                    rate_limit::seconds_until_reset(&decision),
                );
                response_policies.refund_shared_limits(&error);
                return Err(error);
            }
            response_policies.state.remote_limits_passed = index + 1;
        }
        Ok(())
    }
}

impl ResponsePolicies {
    /// Captures the request headers on which the response policies depend.
    pub(crate) fn new(
        policies: &Arc<RoutePolicies>,
        parts: &Parts,
        request_id: &HeaderValue,
    ) -> Box<ResponsePolicies> {
        let headers = &parts.headers;
        let origin = policies.cors.as_ref().and_then(|_| headers.get(header::ORIGIN).cloned());
        let request_id = policies.request_id.as_ref().map(|_| request_id.clone());
        Box::new(ResponsePolicies {
            policies: Arc::clone(policies),
            state: PolicyState { origin, request_id, ..PolicyState::default() },
            session_cookies: Vec::new(),
            header_edits: Vec::new(),
            cookies: Vec::new(),
        })
    }

    /// Takes over from the route before an internal redirect, so that the request is not counted twice and refreshed sessions
    /// reach the client. `next` is the state of the new route, if that route has policies.
    pub(crate) fn continue_after_redirect(self, next: Option<Box<Self>>) -> Box<Self> {
        let Self { policies, state, mut cookies, session_cookies, header_edits } = self;
        // Only cookies are retained, because an `ext_authz` policy of both routes would add its other headers twice.
        let mut added = HeaderMap::new();
        for edits in header_edits.iter().rev() {
            edits.apply(&mut added);
        }
        cookies.extend(added.get_all(header::SET_COOKIE).iter().cloned());
        let (next_policies, mut next_state) = next.map(|own| (own.policies, own.state)).unwrap_or_default();
        let mut charges = state.earlier_charges.unwrap_or_default();
        charges.limiters.extend(policies.rate_limits.iter().map(|limit| Arc::clone(&limit.limiter)));
        charges.has_plan |= state.plan.is_some();
        next_state.earlier_charges = Some(charges);
        Box::new(Self {
            policies: next_policies,
            state: next_state,
            cookies,
            session_cookies,
            header_edits: Vec::new(),
        })
    }

    pub(crate) fn run_before_auth(&mut self, request: &mut PolicyInput<'_>) -> StepResult {
        self.state
            .run(&self.policies.before_auth, request)
            .inspect_err(|error| self.refund_shared_limits(error))
    }

    pub(crate) fn run_after_auth(&mut self, request: &mut PolicyInput<'_>) -> StepResult {
        self.state
            .run(&self.policies.after_auth, request)
            .inspect_err(|error| self.refund_shared_limits(error))
    }

    /// Refunds a request that a later limit has refused. Otherwise one client beyond its own limit could use up the limit of all.
    #[cold]
    fn refund_shared_limits(&self, error: &ProxyError) {
        if error.report_info().status != StatusCode::TOO_MANY_REQUESTS {
            return;
        }
        let charged = self.state.decisions.iter().filter(|(_, decision)| decision.allowed);
        charged.for_each(|(index, _)| self.policies.rate_limits[*index].limiter.refund());
        for limit in self.policies.rate_limits.iter().take(self.state.remote_limits_passed) {
            let budget = limit.limiter.budget();
            if budget.is_small() && budget.enforce && !self.state.was_charged(&limit.limiter) {
                limit.limiter.refund();
            }
        }
    }

    /// Replaces a built-in HTML error page if the route has its own page for the status.
    pub(crate) fn apply_error_page(
        &self,
        response: &mut LocalResponse,
        error: &ProxyError,
        request_id: &HeaderValue,
    ) {
        if let Some(pages) = &self.policies.error_pages {
            pages.replace(response, error, request_id);
        }
    }

    /// Returns the usage that the request has added to its consumer. The caller must refund it if the request turns out to be free.
    pub(crate) fn take_bill(&mut self) -> Option<BilledRequest> {
        self.state.plan.as_mut()?.billed.take()
    }

    /// Applies the response policies to the headers of an endpoint's or the gateway's response.
    pub(crate) fn apply_response_policies(&self, response: &mut HeaderMap) {
        for cookie in &self.cookies {
            response.append(header::SET_COOKIE, cookie.clone());
        }
        // A response passes the `ext_authz` policies in reverse, as in Envoy.
        for edits in self.header_edits.iter().rev() {
            edits.apply(response);
        }
        for (index, decision) in &self.state.decisions {
            self.policies.rate_limits[*index].add_headers(decision, response);
        }
        for step in &self.policies.on_response {
            step(&self.state, response);
        }
        for cookie in &self.session_cookies {
            response.append(header::SET_COOKIE, cookie.clone());
            // A shared cache would pass the session cookie to other users.
            forbid_caching(response);
        }
    }
}
