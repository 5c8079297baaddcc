//! The policies of one route on one listener, and what they do with a request and its response, in the order of `policy`.
//!
//! Neighbours: `compiler` makes them, `admission` runs them, each kind has a file of its own.

use std::{net::IpAddr, sync::Arc, time::Instant};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri, header, request::Parts, response,
};

use crate::{
    config::document::{BudgetKey, Coding, Compress, HeaderEdit, RequestIdPolicy},
    proxy::{
        framing::local_body::LocalResponse,
        head::{origin, path::Readings},
        limiter::Decision,
        policy::{
            body_limit,
            compress::{self, Compressor},
            cors::Cors,
            credential::{self, Proof},
            error_pages::ErrorPages,
            forward_auth::ForwardAuth,
            guard::{Applicant, Denied, Guard, Verifiers},
            headers::Edit,
            ip_filter::IpFilter,
            jwt::Claims,
            max_in_flight::{InFlight, MaxInFlight},
            rate_limit::{self, RateLimit},
            request_id,
            rewrite::Rewrite,
        },
        worker::{error::ProxyError, metrics::WorkerMetrics},
    },
};

#[derive(Debug, Default)]
pub(crate) struct RoutePolicies {
    /// One of them cannot run on this node, and may be a guard.
    pub(super) is_unavailable: bool,
    pub(super) request_id: Option<RequestIdPolicy>,
    pub(super) ip_filter: IpFilter,
    pub(super) cors: Option<Cors>,
    pub(super) max_in_flight: Vec<MaxInFlight>,
    pub(super) rate_limits: Vec<RateLimit>,
    /// In the order they run in.
    pub(super) guards: Vec<Guard>,
    /// Whether a guard reads Authorization.
    pub(super) reads_authorization: bool,
    pub(super) body_bytes_max: Option<u64>,
    pub(super) buffered_max: Option<u64>,
    pub(super) rewrite: Rewrite,
    pub(super) request_headers: Vec<Edit>,
    pub(super) response_headers: Vec<Edit>,
    pub(super) compress: Option<Compress>,
    pub(super) takes_grpc_web: bool,
    pub(super) is_https_only: bool,
    pub(super) error_pages: Option<Arc<ErrorPages>>,
}

/// A request on its way through the policies of its route.
#[derive(Debug)]
pub(crate) struct PolicyInput<'a> {
    /// As the endpoint will see it.
    pub(crate) parts: &'a mut Parts,
    /// The target that the endpoint will see.
    pub(crate) uri: &'a mut Uri,
    /// Of its path, until it is rewritten.
    pub(crate) readings: &'a Readings,
    /// Whose request it is.
    pub(crate) client: IpAddr,
    /// When it came.
    pub(crate) at: Instant,
    /// A browser asks what it may ask.
    pub(crate) is_preflight: bool,
    /// It asks for a WebSocket, or another protocol.
    pub(crate) is_upgrade: bool,
    /// The least that its body is long.
    pub(crate) body_bytes_min: u64,
    pub(crate) metrics: &'a WorkerMetrics,
    pub(crate) request_id: &'a HeaderValue,
    /// What its token says, once that was verified.
    pub(crate) claims: Option<Box<Claims>>,
    /// Those of its verified credentials that a budget counts by: the endpoint may not get them.
    pub(crate) credentials: Option<Box<HeaderMap>>,
    /// It could have said who it is, and did not: no budget goes by what it says of itself.
    pub(crate) is_anonymous: bool,
    /// The name of its API key or of its user, once that was verified.
    pub(crate) consumer: Option<Vec<u8>>,
}

/// What a request's policies know when its response comes, and hold until its body is gone.
#[derive(Debug)]
pub(crate) struct ResponsePolicies {
    policies: Arc<RoutePolicies>,
    origin: Option<HeaderValue>,
    coding: Option<Coding>,
    is_head: bool,
    /// Places in `rate_limits`, with what became of it.
    decisions: Vec<(usize, Decision)>,
    in_flight: Vec<InFlight>,
    /// What the client is told the request is called.
    request_id: Option<HeaderValue>,
    /// Of the service that has judged the request.
    cookies: Vec<HeaderValue>,
}

// === impl RoutePolicies ===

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
        let by = |limit: &RateLimit| matches!(&limit.limiter.budget().key, BudgetKey::Header(name) if name == field);
        self.rate_limits.iter().any(by)
    }

    /// What happens before it is known who asks; a response if it is not to be sent at all.
    pub(crate) fn admit(
        &self,
        request: &mut PolicyInput<'_>,
        response_policies: &mut ResponsePolicies,
    ) -> Result<Option<Response<Bytes>>, ProxyError> {
        if self.is_unavailable {
            return Err(ProxyError::PartUnavailable);
        }
        if !self.ip_filter.is_empty() {
            self.ip_filter.check(request.client)?;
        }
        if request.is_preflight
            && let Some(response) = self.preflight(&request.parts.headers)
        {
            return Ok(Some(response));
        }
        for limit in &self.max_in_flight {
            response_policies.in_flight.extend(limit.enter(request.at, request.metrics)?);
        }
        self.spend(request, response_policies, false)?;
        Ok(None)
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

    /// What happens before the request is sent.
    pub(crate) fn prepare(
        &self,
        request: &mut PolicyInput<'_>,
        response_policies: &mut ResponsePolicies,
    ) -> Result<(), ProxyError> {
        self.spend(request, response_policies, true)?;
        if let Some(bytes_max) = self.body_bytes_max {
            body_limit::check(request.body_bytes_min, bytes_max)?;
        }
        self.rewrite(request.uri, request.readings, &mut request.parts.headers)?;
        if let Some(policy) = &self.request_id {
            credential::remove_underscore_aliases(&mut request.parts.headers, || {
                std::iter::once(&policy.header)
            });
            request.parts.headers.insert(policy.header.clone(), request.request_id.clone());
        }
        for edit in &self.request_headers {
            let HeaderEdit { remove, set, .. } = &edit.written;
            let spoken_for = || remove.iter().chain(set.iter().map(|(name, _)| name));
            credential::remove_underscore_aliases(&mut request.parts.headers, spoken_for);
            edit.apply(&mut request.parts.headers);
        }
        if self.compress.is_some() {
            compress::restore_tags(&mut request.parts.headers);
        }
        Ok(())
    }

    /// Makes the target the endpoint's.
    pub(crate) fn rewrite(
        &self,
        uri: &mut Uri,
        readings: &Readings,
        headers: &mut HeaderMap,
    ) -> Result<(), ProxyError> {
        if self.rewrite.is_empty() { Ok(()) } else { self.rewrite.apply(uri, readings, headers) }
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
        let small = |(_, limit): &(usize, &RateLimit)| limit.limiter.budget().is_small();
        for (place, limit) in self.rate_limits.iter().enumerate().filter(small) {
            let decision = limit.limiter.ask().await;
            let enforced = limit.limiter.budget().enforce;
            metrics.decide(&limit.name, decision.allowed, enforced);
            if !decision.allowed {
                limit.count_refusal_of(client, metrics, Instant::now());
            }
            if enforced && !decision.allowed {
                response_policies.decisions.push((place, decision));
                return Err(ProxyError::RateLimited(Arc::clone(&limit.name), rate_limit::seconds(&decision)));
            }
        }
        Ok(())
    }

    /// Spends the route's budgets: those that count by who asks, or the others.
    fn spend(
        &self,
        request: &PolicyInput<'_>,
        response_policies: &mut ResponsePolicies,
        by_identity: bool,
    ) -> Result<(), ProxyError> {
        let nothing = HeaderMap::new();
        for (place, limit) in self.rate_limits.iter().enumerate() {
            if limit.is_by_identity() != by_identity || limit.limiter.budget().is_small() {
                continue;
            }
            let claims = request.claims.as_deref();
            let headers = match (&limit.limiter.budget().key, &request.credentials) {
                _ if request.is_anonymous => &nothing,
                (BudgetKey::Header(name), Some(credentials)) if credentials.contains_key(name) => credentials,
                _ => &request.parts.headers,
            };
            let decision = limit.spend(headers, request.client, claims, request.at);
            let enforced = limit.limiter.budget().enforce;
            request.metrics.decide(&limit.name, decision.allowed, enforced);
            if !decision.allowed {
                let who = rate_limit::Refused {
                    headers,
                    client: request.client,
                    claims,
                    consumer: request.consumer.as_deref(),
                };
                limit.count_refusal(&who, request.metrics, request.at);
            }
            if !enforced {
                continue;
            }
            response_policies.decisions.push((place, decision));
            if !decision.allowed {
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
        Box::new(ResponsePolicies {
            policies: Arc::clone(policies),
            origin,
            coding,
            is_head: parts.method == Method::HEAD,
            decisions: Vec::new(),
            in_flight: Vec::new(),
            request_id: policies.request_id.as_ref().map(|_| request_id.clone()),
            cookies: Vec::new(),
        })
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
        for (place, decision) in &self.decisions {
            self.policies.rate_limits[*place].tell(decision, response);
        }
        if let (Some(policy), Some(id)) = (&self.policies.request_id, &self.request_id) {
            response.insert(policy.header.clone(), id.clone());
        }
        for edit in &self.policies.response_headers {
            edit.apply(response);
        }
        if let Some(cors) = &self.policies.cors {
            cors.mark(self.origin.as_ref(), response);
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
