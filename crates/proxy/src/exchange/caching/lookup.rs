//! Answers a request from the cache, or prepares it for the service.

use std::{mem, rc::Rc, sync::Arc, time::Instant};

use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    head::{connection_login, headers::is_https, protocol::Capabilities},
    worker::error::ProxyError,
};
use http::{HeaderMap, Method, StatusCode, header, request::Parts};

use super::{
    forwarded::{ForwardedRequest, Miss, Validators},
    refresh::Refresh,
};
use crate::{
    cache::{
        conditional::{adapt_to_request, make_unconditional},
        credential_headers::AuthenticationHeaders,
        digest::Digest,
        fetches::{FetchResult, FetchWaiter},
        purge::URL_BYTES_MAX,
        request::{
            CacheKey, Credentials, Partition, allows_storing, normalize_escapes, requires_service, url_key,
        },
        response::{FetchRequest, StoredResponse},
        status::CacheStatus,
        store::{Fetch, MissAction, ResponseCache},
        variant::VariantSelector,
    },
    exchange::{forward::ForwardOptions, record::Record, routed::RoutedRequest},
    policy::CachePolicy,
    upstream::LocalUpstream,
};

/// Maximum number of fetches that a request waits for. The first may reveal that the request needs another
/// variant, and the client of the second may disconnect.
const WAITS_MAX: usize = 3;

/// A request that has passed the policies of a route with `cache`.
pub(in crate::exchange) struct CacheLookup<'a> {
    pub(crate) policy: &'a CachePolicy,
    pub(crate) parts: &'a mut Parts,
    /// The headers that the client sent. `parts` has the headers for the service.
    pub(crate) presented_headers: HeaderMap,
    pub(crate) request: &'a RoutedRequest<'a>,
    pub(crate) has_body: bool,
    /// The fingerprint of the header edits of a split's share, or 0 if there are none.
    pub(crate) share_fingerprint: u64,
    /// Whether the client is a trusted proxy.
    pub(crate) is_proxied: bool,
    pub(crate) upstream: &'a Rc<LocalUpstream>,
    pub(crate) options: &'a ForwardOptions<'a>,
    pub(crate) record: &'a Record,
}

pub(in crate::exchange) enum LookupResult {
    Response(LocalResponse),
    Forward(Box<ForwardedRequest>),
}

impl<'a> CacheLookup<'a> {
    pub(crate) async fn run(mut self) -> Result<LookupResult, ProxyError> {
        let key = self.key();
        if !self.parts.method.is_safe() {
            return Ok(LookupResult::Forward(Box::new(ForwardedRequest::Modification(key.url))));
        }
        if self.must_bypass(&key) {
            return Ok(LookupResult::Forward(Box::new(ForwardedRequest::Bypass)));
        }
        let now = self.record.started;
        let found =
            self.cache().look_up(&key, &VariantSelector::new(&self.presented_headers, &self.parts.headers));
        match found {
            Ok(stored) if stored.head.freshness.is_fresh(now) => {
                Ok(self.respond(&stored, CacheStatus::Hit, now))
            }
            // Boxed, so that a hit does not allocate the state for waiting.
            _ => Box::pin(self.resolve_miss(key)).await,
        }
    }

    fn cache(&self) -> &'a Arc<ResponseCache> {
        self.record.client().server.node.cache()
    }

    fn key(&self) -> CacheKey {
        let (headers, tls) = (&self.parts.headers, self.record.client().peer.tls.as_ref());
        let is_https = if self.is_proxied { is_https(headers) } else { tls.is_some() };
        let host = self.request.host.as_ref().and_then(|host| host.to_str().ok()).unwrap_or_default();
        let has_certificate = tls.is_some_and(|tls| tls.certificate.is_some());
        // The path is the client's, because purges name public URLs. The query is the service's, from which
        // authentication has removed the credentials, so that one purge covers the responses of all users.
        let (presented_query, query) = (self.parts.uri.query(), self.request.uri.query());
        let mut url = url_key(is_https, host, self.parts.uri.path(), query);
        let spelling = normalize_escapes(&mut url);
        CacheKey {
            url,
            partition: Partition {
                route: Arc::clone(&self.request.route.name),
                service: Arc::clone(&self.upstream.plan.name),
                policies: self.policy.fingerprint ^ self.share_fingerprint,
                is_https,
                is_proxied: self.is_proxied,
                has_origin: headers.contains_key(header::ORIGIN),
                spelling,
                presented_query: (presented_query != query).then(|| Digest::of([presented_query])),
            },
            credentials: Credentials::of_request(headers, self.policy.authenticates || has_certificate),
        }
    }

    fn must_bypass(&self, key: &CacheKey) -> bool {
        // After a login such as NTLM, the connection identifies the user, although requests have no credentials.
        let has_connection_login = connection_login::is_sent(&self.parts.headers)
            || self.record.client().private_connections().is_some_and(|own| !own.is_empty());
        !matches!(self.parts.method, Method::GET | Method::HEAD)
            || self.has_body
            || self.options.is_grpc
            || has_connection_login
            || key.url.len() > URL_BYTES_MAX
            || requires_service(&self.parts.headers)
    }

    async fn resolve_miss(&mut self, key: CacheKey) -> Result<LookupResult, ProxyError> {
        let cache = self.cache();
        let request = Arc::new(FetchRequest {
            key,
            headers: self.parts.headers.clone(),
            presented_headers: mem::take(&mut self.presented_headers),
            authentication: AuthenticationHeaders {
                credentials: Arc::clone(&self.policy.credential_headers),
                identity: Arc::clone(&self.request.route.reserved_fields),
            },
            settings: self.policy.settings.clone(),
        });
        let (mut waits, mut last_fetch) = (0, FetchResult::LookUpAgain);
        loop {
            let (found, now) = (cache.look_up(&request.key, &request.selector()), Instant::now());
            if let Some(result) =
                found.as_ref().ok().and_then(|stored| self.reuse(stored, &request, last_fetch, now))
            {
                return Ok(result);
            }
            if self.options.until.is_some_and(|until| until <= now) {
                return Err(ProxyError::UpstreamTimeout);
            }
            if !self.can_fill_cache() {
                return Ok(self.forward(request, found, None));
            }
            let may_wait = waits < WAITS_MAX
                && last_fetch == FetchResult::LookUpAgain
                && !cache.is_unshared(&request.key);
            match cache.handle_miss(&request, may_wait) {
                MissAction::Respond(stored) => return Ok(self.respond(&stored, CacheStatus::Hit, now)),
                MissAction::Fetch(fetch) => return Ok(self.forward(request, found, Some(fetch))),
                MissAction::Wait(leader) => last_fetch = self.wait_for(leader).await,
            }
            waits += 1;
        }
    }

    /// Responds with a response that has arrived since the first lookup, or that may be served although stale.
    fn reuse(
        &self,
        stored: &Arc<StoredResponse>,
        request: &Arc<FetchRequest>,
        last_fetch: FetchResult,
        now: Instant,
    ) -> Option<LookupResult> {
        let freshness = &stored.head.freshness;
        let status = if freshness.is_fresh(now) {
            CacheStatus::Collapsed
        } else if freshness.is_usable_during_refresh(now) {
            self.refresh(stored, request);
            CacheStatus::StaleDuringRefresh
        } else if last_fetch == FetchResult::ServiceFailed && freshness.is_usable_on_error(now) {
            CacheStatus::StaleAfterError
        } else {
            return None;
        };
        Some(self.respond(stored, status, now))
    }

    fn refresh(&self, stale: &Arc<StoredResponse>, request: &Arc<FetchRequest>) {
        if let Some(fetch) = self.cache().begin_refresh(request) {
            let refresh = Refresh { fetch, stale: Arc::clone(stale), upstream: Rc::clone(self.upstream) };
            refresh.start(self.record.client(), &self.request.uri, request.headers.clone(), self.options);
        }
    }

    /// Waits until the route's deadline. Without a deadline, the timeouts of the leader's request bound the wait.
    async fn wait_for(&self, leader: FetchWaiter) -> FetchResult {
        match self.options.until {
            Some(until) => tokio::time::timeout_at(until.into(), leader.wait())
                .await
                .unwrap_or(FetchResult::ServiceFailed),
            None => leader.wait().await,
        }
    }

    /// A range is forwarded unchanged, because the complete response may be far too large to store.
    fn can_fill_cache(&self) -> bool {
        let headers = &self.parts.headers;
        self.parts.method == Method::GET && !headers.contains_key(header::RANGE) && allows_storing(headers)
    }

    fn forward(
        &mut self,
        request: Arc<FetchRequest>,
        found: Result<Arc<StoredResponse>, CacheStatus>,
        fetch: Option<Box<Fetch>>,
    ) -> LookupResult {
        let status = found.as_ref().err().copied().unwrap_or(CacheStatus::Expired);
        // If the response is unlikely to be stored, the service should still be able to send the client a 304.
        let validators = if fetch.is_none() || (found.is_err() && self.cache().is_unshared(&request.key)) {
            Validators::Client
        } else {
            make_unconditional(&mut self.parts.headers);
            let stale = found.ok().filter(|stale| stale.head.add_validators(&mut self.parts.headers));
            stale.map_or(Validators::None, Validators::Stale)
        };
        let miss = Miss { request, is_head: self.parts.method == Method::HEAD, status, fetch, validators };
        LookupResult::Forward(Box::new(ForwardedRequest::Miss(miss)))
    }

    fn respond(&self, stored: &StoredResponse, status: CacheStatus, now: Instant) -> LookupResult {
        let mut response = stored.to_response(now);
        adapt_to_request(&mut response, &self.parts.headers, self.parts.method == Method::HEAD);
        status.add_to(response.headers_mut());
        self.record.metrics.count_cache_result(status.metric_label());
        let file = if response.status() == StatusCode::OK && self.can_use_sendfile() {
            stored.body_as_file()
        } else {
            None
        };
        LookupResult::Response(
            response.map(|body| file.map_or(LocalBody::Full(body), |file| LocalBody::File(Box::new(file)))),
        )
    }

    /// Returns whether a body reaches the client's socket unchanged, which requires HTTP/1 in clear text.
    fn can_use_sendfile(&self) -> bool {
        self.parts.method == Method::GET
            && !self.policy.compresses
            && self.record.client().peer.tls.is_none()
            && Capabilities::for_http_version(self.parts.version).has_header_lines
    }
}
