//! Runs the compiled policies of one route on one listener.

use std::{fmt, net::IpAddr, sync::Arc, time::Instant};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri, header, request::Parts, response,
};

use crate::{
    config::document::{BudgetKey, Coding, Compress, RequestIdPolicy},
    proxy::{
        framing::local_body::LocalResponse,
        head::{origin, path::Readings},
        policy::{
            compress::{self, Compressor},
            cors::Cors,
            credential::Proof,
            error_pages::ErrorPages,
            forward_auth::ForwardAuth,
            guard::{Applicant, Denied, Guard, Verifiers},
            rate_limit::{self, RateLimit},
            request_id,
            rewrite::Rewrite,
            step::{PolicyInput, PolicyState, RequestStep, ResponseStep, StepResult},
        },
        worker::{error::ProxyError, metrics::WorkerMetrics},
    },
};

/// The steps of a route's policies, and the settings that routing and forwarding need to know.
#[derive(Default)]
pub(crate) struct RoutePolicies {
    pub(super) before_auth: Vec<RequestStep>,
    pub(super) after_auth: Vec<RequestStep>,
    pub(super) on_response: Vec<ResponseStep>,
    pub(super) request_id: Option<RequestIdPolicy>,
    pub(super) cors: Option<Arc<Cors>>,
    pub(super) rate_limits: Vec<Arc<RateLimit>>,
    /// In the order they run in.
    pub(super) guards: Vec<Guard>,
    /// Whether a guard reads Authorization.
    pub(super) reads_authorization: bool,
    pub(super) body_bytes_max: Option<u64>,
    pub(super) buffered_max: Option<u64>,
    pub(super) rewrite: Option<Arc<Rewrite>>,
    pub(super) compress: Option<Compress>,
    pub(super) takes_grpc_web: bool,
    pub(super) is_https_only: bool,
    pub(super) error_pages: Option<Arc<ErrorPages>>,
}

/// What a request's policies know when its response comes, and hold until its body is gone.
#[derive(Debug)]
pub(crate) struct ResponsePolicies {
    policies: Arc<RoutePolicies>,
    state: PolicyState,
    coding: Option<Coding>,
    is_head: bool,
    /// Of the service that has judged the request.
    cookies: Vec<HeaderValue>,
}

impl fmt::Debug for RoutePolicies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoutePolicies").finish_non_exhaustive()
    }
}

impl RoutePolicies {
    /// Whether preflights are handled here, whatever methods the route takes.
    pub(crate) fn handles_preflights(&self) -> bool {
        self.cors.is_some()
    }

    /// Whether pages of this origin may send requests.
    pub(crate) fn allows_origin(&self, origin: &HeaderValue) -> bool {
        self.cors.as_ref().is_some_and(|cors| cors.allows(origin))
    }

    /// The response to a preflight, if it is handled here.
    pub(crate) fn preflight(&self, headers: &HeaderMap) -> Option<Response<Bytes>> {
        self.cors.as_ref().map(|cors| cors.preflight(headers))
    }

    /// Whether browsers may make calls of gRPC.
    pub(crate) fn takes_grpc_web(&self) -> bool {
        self.takes_grpc_web
    }

    /// Whether requests in clear text are redirected.
    pub(crate) fn is_https_only(&self) -> bool {
        self.is_https_only
    }

    /// The longest body that the route takes, where that is not the document's bound.
    pub(crate) fn body_bytes_max(&self) -> Option<u64> {
        self.body_bytes_max
    }

    /// How long a body may be that is read before it is sent; none: it is sent as it comes.
    pub(crate) fn buffered_max(&self) -> Option<u64> {
        self.buffered_max
    }

    /// The id that the request goes by on this route.
    pub(crate) fn request_id(
        &self,
        headers: &HeaderMap,
        peer_is_trusted: bool,
        given: &HeaderValue,
        new: impl FnOnce() -> HeaderValue,
    ) -> Option<HeaderValue> {
        let policy = self.request_id.as_ref()?;
        Some(request_id::choose(policy, headers, peer_is_trusted, given, new))
    }

    /// Whether a budget has a key for each value of this field.
    fn counts_by(&self, field: &HeaderName) -> bool {
        let by = |limit: &Arc<RateLimit>| matches!(&limit.limiter.budget().key, BudgetKey::Header(name) if name == field);
        self.rate_limits.iter().any(by)
    }

    /// Whether [`RoutePolicies::authenticate`] has anything to do.
    pub(crate) fn authenticates(&self) -> bool {
        !self.guards.is_empty()
    }

    /// Whether a service says who may pass.
    pub(crate) fn asks_service(&self) -> bool {
        self.guards.iter().any(Guard::asks_service)
    }

    /// Asks who it is; `called_by` hears whose request it is.
    pub(crate) async fn authenticate<R>(
        &self,
        request: &mut PolicyInput<'_>,
        response_policies: &mut ResponsePolicies,
        verifiers: &Verifiers<
            '_,
            impl AsyncFn(&ForwardAuth, HeaderMap) -> Result<(response::Parts, R), ProxyError>,
        >,
        called_by: &dyn Fn(&[u8]),
    ) -> Result<(), Denied<R>> {
        let mut applicant = Applicant {
            guards: &self.guards,
            cookies_count: self.cookies_count(request),
            bearer_is_free: !self.reads_authorization,
            parts: &mut *request.parts,
            uri: &mut *request.uri,
            readings: request.readings,
            client: request.client,
            claims: None,
            cookies: Vec::new(),
        };
        request.is_anonymous = true;
        for guard in &self.guards {
            let grant = guard.pass(&mut applicant, verifiers).await?;
            if let Some(user) = &grant.user {
                called_by(user);
            }
            // A token's subject is a claim, whose value may be a budget's key.
            if applicant.claims.is_none() && request.consumer.is_none() {
                request.consumer = grant.user;
            }
            request.is_anonymous &= !matches!(grant.proof, Proof::Credential(_) | Proof::Service);
            if let Proof::Credential(credential) = grant.proof
                && self.counts_by(&credential.field)
                && let Ok(text) = HeaderValue::try_from(credential.text)
            {
                request.credentials.get_or_insert_default().insert(credential.field, text);
            }
        }
        (request.claims, response_policies.cookies) = (applicant.claims, applicant.cookies);
        Ok(())
    }

    /// Browsers send cookies with the requests of other pages, too: these may not change anything by them, nor read a
    /// WebSocket, which CORS does not protect.
    fn cookies_count(&self, request: &PolicyInput<'_>) -> bool {
        let headers = &request.parts.headers;
        (request.parts.method.is_safe() && !request.is_upgrade)
            || self
                .cors
                .as_ref()
                .zip(headers.get(header::ORIGIN))
                .is_some_and(|(cors, origin)| cors.names(origin))
            || !origin::is_foreign(headers)
    }

    /// Makes the target the endpoint's.
    pub(crate) fn rewrite(
        &self,
        uri: &mut Uri,
        readings: &Readings,
        headers: &mut HeaderMap,
    ) -> Result<(), ProxyError> {
        self.rewrite.as_ref().map_or(Ok(()), |rewrite| rewrite.apply(uri, readings, headers))
    }

    /// Whether [`RoutePolicies::ask_owners`] has anything to do.
    pub(crate) fn asks_owners(&self) -> bool {
        self.rate_limits.iter().any(|limit| limit.limiter.budget().is_small())
    }

    /// Spends budgets that are too small to be divided among nodes.
    pub(crate) async fn ask_owners(
        &self,
        client: IpAddr,
        metrics: &WorkerMetrics,
        response_policies: &mut ResponsePolicies,
    ) -> Result<(), ProxyError> {
        let small = |(_, limit): &(usize, &Arc<RateLimit>)| limit.limiter.budget().is_small();
        for (place, limit) in self.rate_limits.iter().enumerate().filter(small) {
            let decision = limit.limiter.ask().await;
            let enforced = limit.limiter.budget().enforce;
            metrics.decide(&limit.name, decision.allowed, enforced);
            if !decision.allowed {
                limit.count_refusal_of(client, metrics, Instant::now());
            }
            if enforced && !decision.allowed {
                response_policies.state.decisions.push((place, decision));
                return Err(ProxyError::RateLimited(Arc::clone(&limit.name), rate_limit::seconds(&decision)));
            }
        }
        Ok(())
    }
}

// === impl ResponsePolicies ===

impl ResponsePolicies {
    /// Notes of the request what its response depends on.
    pub(crate) fn new(
        policies: &Arc<RoutePolicies>,
        parts: &Parts,
        request_id: &HeaderValue,
    ) -> Box<ResponsePolicies> {
        let headers = &parts.headers;
        let coding = policies.compress.as_ref().and_then(|policy| compress::coding_for(policy, headers));
        let origin = policies.cors.as_ref().and_then(|_| headers.get(header::ORIGIN).cloned());
        let request_id = policies.request_id.as_ref().map(|_| request_id.clone());
        Box::new(ResponsePolicies {
            policies: Arc::clone(policies),
            state: PolicyState { origin, request_id, ..PolicyState::default() },
            coding,
            is_head: parts.method == Method::HEAD,
            cookies: Vec::new(),
        })
    }

    pub(crate) fn run_before_auth(&mut self, request: &mut PolicyInput<'_>) -> StepResult {
        self.state.run(&self.policies.before_auth, request)
    }

    pub(crate) fn run_after_auth(&mut self, request: &mut PolicyInput<'_>) -> StepResult {
        self.state.run(&self.policies.after_auth, request)
    }

    /// Puts the route's own page in the place of what a browser would be told of a failure.
    pub(crate) fn put_page(
        &self,
        response: &mut LocalResponse,
        error: &ProxyError,
        request_id: &HeaderValue,
    ) {
        if let Some(pages) = &self.policies.error_pages {
            pages.replace(response, error, request_id);
        }
    }

    /// What happens to the head of the response, whoever gave it.
    pub(crate) fn finish(&self, response: &mut HeaderMap) {
        for cookie in &self.cookies {
            response.append(header::SET_COOKIE, cookie.clone());
        }
        for (place, decision) in &self.state.decisions {
            self.policies.rate_limits[*place].tell(decision, response);
        }
        for step in &self.policies.on_response {
            step(&self.state, response);
        }
    }

    /// Encodes the endpoint's response, if its client gains by it. `length`: the body's, if known.
    pub(crate) fn compress(
        &self,
        status: StatusCode,
        response: &mut HeaderMap,
        length: Option<u64>,
    ) -> Option<Compressor> {
        let policy = self.policies.compress.as_ref().filter(|_| !self.is_head)?;
        compress::begin(policy, self.coding, status, response, length)
    }
}
