//! Answers a request from the cache, or prepares it for the service.

use std::{rc::Rc, sync::Arc, time::Instant};

use gogate_http::{
    framing::local_body::LocalBody,
    head::{connection_login, protocol::Capabilities},
    worker::error::ProxyError,
};
use http::{Method, StatusCode, header};

use super::{
    key::{cache_key, public_url},
    miss::{Miss, Validators},
    refresh::Refresh,
};
use crate::{
    cache::{
        conditional::{adapt_to_request, has_range_of_everything, make_unconditional},
        credential_headers::AuthenticationHeaders,
        fetches::{FetchResult, FetchWaiter},
        purge::URL_BYTES_MAX,
        request::{CacheKey, allows_storing, requires_service},
        response::{FetchRequest, StoredResponse},
        status::CacheStatus,
        store::{Fetch, MissAction, ResponseCache},
        variant::VariantSelector,
    },
    exchange::{record::provenance::Responder, reply::Reply, state::Exchange},
    policy::CachePolicy,
    upstream::LocalUpstream,
};

/// Maximum number of fetches that a request waits for. The first may reveal that the request needs another
/// variant, and the client of the second may disconnect.
const WAITS_MAX: usize = 3;

/// A request that has passed the policies of a route with `cache`.
pub(super) struct CacheLookup<'a, 'e> {
    pub(super) policy: &'a CachePolicy,
    pub(super) upstream: &'a Rc<LocalUpstream>,
    pub(super) exchange: &'e mut Exchange<'a>,
}

#[expect(clippy::large_enum_variant, reason = "boxing the reply would cost every hit an allocation")]
pub(super) enum LookupResult {
    Hit(CacheStatus, Reply),
    Bypass(CacheStatus),
    Miss(Box<Miss>),
}

impl<'a> CacheLookup<'a, '_> {
    pub(super) async fn run(mut self) -> Result<LookupResult, ProxyError> {
        let Exchange { parts, request, context, .. } = &*self.exchange;
        if !parts.method.is_safe() {
            return Ok(LookupResult::Bypass(CacheStatus::UncacheableMethod));
        }
        let key = cache_key(self.exchange, self.policy, self.upstream);
        let Some(presented) = request.presented_headers.as_deref().filter(|_| !self.must_bypass(&key)) else {
            return Ok(LookupResult::Bypass(CacheStatus::Bypass));
        };
        let now = context.record.started;
        let found = self.cache().look_up(
            &key,
            &VariantSelector::new(presented, &parts.headers),
            &self.upstream.plan.origins.ids,
        );
        match found {
            Ok(stored) if stored.head.freshness.is_fresh(&self.policy.settings, now) => {
                Ok(self.respond(&stored, CacheStatus::Hit, now))
            }
            // Boxed, so that a hit does not allocate the state for waiting.
            _ => Box::pin(self.resolve_miss(key)).await,
        }
    }

    fn cache(&self) -> &'a Arc<ResponseCache> {
        self.exchange.client.server.node.cache()
    }

    fn must_bypass(&self, key: &CacheKey) -> bool {
        let Exchange { client, parts, context, .. } = &*self.exchange;
        // After a login such as NTLM, the connection identifies the user, although requests have no credentials.
        let has_connection_login = connection_login::is_sent(&parts.headers)
            || client.private_connections().is_some_and(|own| !own.is_empty());
        !matches!(parts.method, Method::GET | Method::HEAD)
            || self.exchange.has_body()
            || context.is_grpc
            || has_connection_login
            || key.url.len() > URL_BYTES_MAX
            || requires_service(&parts.headers)
    }

    async fn resolve_miss(&mut self, key: CacheKey) -> Result<LookupResult, ProxyError> {
        let public_url = public_url(self.exchange, &key);
        let (cache, routed) = (self.cache(), &mut self.exchange.request);
        let query = routed.uri.query();
        let request = Arc::new(FetchRequest {
            key,
            public_url,
            headers: self.exchange.parts.headers.clone(),
            presented_headers: *routed.presented_headers.take().unwrap_or_default(),
            has_ignored_parameters: self.policy.query.significant_query(query).as_deref() != query,
            authentication: AuthenticationHeaders {
                credentials: Arc::clone(&self.policy.credential_headers),
                identity: Arc::clone(&routed.route.reserved_fields),
            },
            settings: Arc::clone(&self.policy.settings),
            origins: Arc::clone(&self.upstream.plan.origins.ids),
        });
        let (until, lock_expiry) = (routed.until, Instant::now() + self.policy.settings.lock_timeout);
        let (mut waits, mut last_fetch) = (0, FetchResult::LookUpAgain);
        loop {
            let (found, now) =
                (cache.look_up(&request.key, &request.selector(), &request.origins), Instant::now());
            if let Some(result) = found.as_ref().ok().and_then(|stored| self.reuse(stored, &request, now)) {
                return Ok(result);
            }
            if last_fetch == FetchResult::ServiceFailed
                && let Some(stale) = cache.look_up_after_error(&request, now)
            {
                return Ok(self.respond(&stale, CacheStatus::StaleAfterError, now));
            }
            if until.is_some_and(|until| until <= now) {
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
                MissAction::Wait(leader) => last_fetch = wait_for(leader, lock_expiry, until).await,
            }
            waits += 1;
        }
    }

    /// Responds with a response that has arrived since the first lookup, or that may be served although stale.
    fn reuse(
        &mut self,
        stored: &Arc<StoredResponse>,
        request: &Arc<FetchRequest>,
        now: Instant,
    ) -> Option<LookupResult> {
        let status = if stored.head.freshness.is_fresh(&request.settings, now) {
            CacheStatus::Collapsed
        } else if stored.is_usable_during_refresh(request, now) {
            if let Some(fetch) = self.cache().begin_refresh(request) {
                let refresh = Refresh::new(self.exchange, self.upstream, Some(Arc::clone(stored)));
                refresh.counted_in(&self.exchange.context.record.metrics).start(
                    fetch,
                    self.exchange.client,
                    request.headers.clone(),
                );
            }
            CacheStatus::StaleDuringRefresh
        } else {
            return None;
        };
        Some(self.respond(stored, status, now))
    }

    /// Returns whether the request can produce a complete response that may be stored.
    fn can_fill_cache(&self) -> bool {
        let headers = &self.exchange.parts.headers;
        self.may_store() && (!headers.contains_key(header::RANGE) || has_range_of_everything(headers))
    }

    fn may_store(&self) -> bool {
        self.exchange.parts.method == Method::GET && allows_storing(&self.exchange.parts.headers)
    }

    fn forward(
        &mut self,
        request: Arc<FetchRequest>,
        found: Result<Arc<StoredResponse>, CacheStatus>,
        fetch: Option<Box<Fetch>>,
    ) -> LookupResult {
        let status = found.as_ref().err().copied().unwrap_or(CacheStatus::Expired);
        self.exchange.has_stale_response = status == CacheStatus::Expired
            && self.cache().look_up_after_error(&request, Instant::now()).is_some();
        let has_hold = self.upstream.plan.service.timeouts.hold.is_some();
        let held_refresh = (self.exchange.has_stale_response && has_hold)
            .then(|| Refresh::new(self.exchange, self.upstream, found.as_ref().ok().cloned()));
        // A range is forwarded unchanged, because the complete response may be far too large to store.
        let range = self.exchange.parts.headers.get(header::RANGE).cloned();
        let completion = (range.is_some() && self.may_store())
            .then(|| Refresh::new(self.exchange, self.upstream, found.as_ref().ok().cloned()));
        // If the response is unlikely to be stored, the service should still be able to send the client a 304.
        let validators = if fetch.is_none() || (found.is_err() && self.cache().is_unshared(&request.key)) {
            Validators::Client
        } else {
            let headers = &mut self.exchange.parts.headers;
            make_unconditional(headers);
            headers.extend(range.map(|range| (header::RANGE, range)));
            let stale = found.ok().filter(|stale| stale.head.add_validators(headers));
            stale.map_or(Validators::None, Validators::Stale)
        };
        LookupResult::Miss(Box::new(Miss { request, status, fetch, validators, completion, held_refresh }))
    }

    fn respond(&mut self, stored: &StoredResponse, status: CacheStatus, now: Instant) -> LookupResult {
        let (parts, mut response) = (&*self.exchange.parts, stored.to_response(now));
        adapt_to_request(&mut response, &parts.headers, parts.method == Method::HEAD);
        let file = if response.status() == StatusCode::OK && self.can_use_sendfile() {
            stored.body_as_file()
        } else {
            None
        };
        let is_stale = matches!(status, CacheStatus::StaleDuringRefresh | CacheStatus::StaleAfterError);
        self.exchange.context.record.set_responder(if is_stale {
            Responder::StaleCache
        } else {
            Responder::Cache
        });
        let response =
            response.map(|body| file.map_or(LocalBody::Full(body), |file| LocalBody::File(Box::new(file))));
        LookupResult::Hit(status, Reply::stored(response))
    }

    /// Returns whether a body reaches the client's socket unchanged, which requires HTTP/1 in clear text.
    fn can_use_sendfile(&self) -> bool {
        let Exchange { client, parts, .. } = &*self.exchange;
        parts.method == Method::GET
            && !self.policy.transforms_body
            && client.peer.tls.is_none()
            && Capabilities::for_http_version(parts.version).has_header_lines
    }
}

/// Waits for another request's fetch. That request may be a long poll, so the wait ends at `lock_expiry`, or at the route's
/// deadline `until`.
async fn wait_for(leader: FetchWaiter, lock_expiry: Instant, until: Option<Instant>) -> FetchResult {
    let (end, late) = match until {
        Some(until) if until <= lock_expiry => (until, FetchResult::ServiceFailed),
        _ => (lock_expiry, FetchResult::NotShared),
    };
    tokio::time::timeout_at(end.into(), leader.wait()).await.unwrap_or(late)
}
