//! Stores responses by URL, and evicts them with the scan-resistant algorithm of `quick_cache`.
//!
//! All variants of a URL form one immutable list, so that a hit needs one lookup under a read lock, and a
//! purge finds every variant. Every change of a list happens under the lock of the [`FetchTable`].

use std::{
    collections::BTreeSet,
    fmt,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_http::memory::pressure;
use gogate_telemetry::metrics::{CACHE_BYTES, CACHE_LIMIT_BYTES, gauge};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;
use quick_cache::{
    OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle},
};

use super::{
    fetches::{FetchResult, FetchTable, FetchWaiter, Registration, RequestGroup},
    memory::{BodyBuffer, CacheMemory},
    purge::Purge,
    query::QueryFilter,
    request::CacheKey,
    response::{FetchRequest, StoredHead, StoredResponse},
    status::CacheStatus,
    variant::VariantSelector,
};

/// Maximum number of responses for one URL. A further response replaces the oldest.
const VARIANTS_MAX: usize = 64;
/// The share of the memory for stored responses. The rest is for bodies that are arriving or have been evicted.
const STORED_PERCENT: usize = 75;
/// The largest shares of the memory for one body and for all responses of one URL, as divisors. A URL must
/// fit into the protected share of one shard.
const BODY_SHARE_DIVISOR: usize = 8;
const URL_SHARE_DIVISOR: usize = 6;
const SHARDS_MAX: usize = 4;
const SHARD_BYTES_MIN: usize = 64 << 20;
/// The share of a shard that is protected from URLs that are requested only once.
const PROTECTED_SHARE: f64 = 0.9;
/// Determines how many evicted URLs the eviction algorithm remembers.
const TYPICAL_RESPONSE_BYTES: usize = 16 << 10;
const UNSHARED_KEYS_MAX: usize = 16 << 10;
/// No background refresh starts while this many URLs are being fetched.
const REFRESHED_URLS_MAX: usize = 1024;
/// A range request starts a background fetch of the whole content. If that fetch stores nothing, the next one for the same
/// key starts no earlier than this.
const COMPLETION_RETRY_INTERVAL: Duration = Duration::from_secs(60);
const FETCH_COUNTERS: usize = 1024;

/// The responses for one URL, newest first.
type Variants = Arc<[Arc<StoredResponse>]>;

#[derive(Clone)]
struct MemoryWeighter;

pub(crate) struct ResponseCache {
    responses: Cache<Arc<str>, Variants, MemoryWeighter, RandomState>,
    /// The current capacity of `responses`. Reading it from the cache itself would lock every shard.
    capacity: AtomicUsize,
    /// The hashes of the keys whose latest response could not be shared. Their requests do not wait for each
    /// other.
    unshared_keys: Cache<u64, ()>,
    /// The hashes of the keys whose complete response was requested for a range and has not been stored, with the time.
    completions: Cache<u64, Instant>,
    hasher: RandomState,
    fetches: Mutex<FetchTable>,
    /// The number of fetches in flight, by the hash of their URL. They let a write to an uncached URL avoid the lock.
    fetch_counts: Box<[AtomicU32]>,
    /// Whether a fetch has had a public URL. The purge of a URL must then visit every response.
    has_public_urls: AtomicBool,
    memory: Arc<CacheMemory>,
}

/// The next step of a request that found no fresh response.
pub(crate) enum MissAction {
    Fetch(Box<Fetch>),
    Wait(FetchWaiter),
    /// Another worker has stored this response in the meantime.
    Respond(Arc<StoredResponse>),
}

/// The permission to store the response of one request. Dropping it releases the requests that wait for it.
#[derive(Debug)]
pub(crate) struct Fetch {
    cache: Arc<ResponseCache>,
    request: Arc<FetchRequest>,
    registration: Registration,
    started: Instant,
}

impl Weighter<Arc<str>, Variants> for MemoryWeighter {
    fn weight(&self, _: &Arc<str>, variants: &Variants) -> u64 {
        variants.iter().map(|response| response.allocated_bytes() as u64).sum()
    }
}

impl ResponseCache {
    /// Creates a cache of `cache.memory` bytes, or of the default size.
    pub(crate) fn new(memory_bytes: Option<u64>) -> Arc<Self> {
        let memory = CacheMemory::new(memory_bytes);
        let capacity = full_capacity(&memory);
        let options = OptionsBuilder::new()
            .shards((memory.limit / SHARD_BYTES_MIN).clamp(1, SHARDS_MAX))
            .weight_capacity(capacity as u64)
            .estimated_items_capacity(memory.limit / TYPICAL_RESPONSE_BYTES)
            .hot_allocation(PROTECTED_SHARE)
            .build()
            .expect("both capacities are set");
        Arc::new(Self {
            responses: Cache::with_options(
                options,
                MemoryWeighter,
                RandomState::new(),
                DefaultLifecycle::default(),
            ),
            capacity: AtomicUsize::new(capacity),
            unshared_keys: Cache::new(UNSHARED_KEYS_MAX),
            completions: Cache::new(UNSHARED_KEYS_MAX),
            hasher: RandomState::new(),
            fetches: Mutex::default(),
            fetch_counts: (0..FETCH_COUNTERS).map(|_| AtomicU32::new(0)).collect(),
            has_public_urls: AtomicBool::new(false),
            memory,
        })
    }

    /// Adapts the capacity to the node's free memory, which evicts responses if the capacity shrinks.
    pub(crate) fn resize(&self) {
        let capacity = pressure::cache_capacity(full_capacity(&self.memory));
        if self.capacity.load(Ordering::Relaxed) != capacity
            && let Some(_exclusive) = self.fetches.try_lock()
        {
            self.capacity.store(capacity, Ordering::Relaxed);
            self.responses.set_capacity(capacity as u64);
        }
    }

    /// Returns the newest response that the request may receive, which may be stale, or the kind of miss. `origins` lists
    /// the settings that now select the service's endpoints.
    pub(crate) fn look_up(
        &self,
        key: &CacheKey,
        request: &VariantSelector<'_>,
        origins: &[u64],
    ) -> Result<Arc<StoredResponse>, CacheStatus> {
        let response = self.look_up_any_release(key, request)?;
        if response.head.is_superseded(origins) { Err(CacheStatus::Expired) } else { Ok(response) }
    }

    /// Returns the response that may replace an error of the service. With `stale_if_error`, this may be the response of an
    /// earlier release.
    pub(crate) fn look_up_after_error(
        &self,
        request: &FetchRequest,
        now: Instant,
    ) -> Option<Arc<StoredResponse>> {
        let response = self.look_up_any_release(&request.key, &request.selector()).ok()?;
        let StoredHead { freshness, .. } = &response.head;
        let is_usable = freshness.is_usable_on_error(&request.settings, now)
            && (!freshness.stale_if_error(&request.settings).is_zero()
                || !response.head.is_superseded(&request.origins));
        is_usable.then_some(response)
    }

    fn look_up_any_release(
        &self,
        key: &CacheKey,
        request: &VariantSelector<'_>,
    ) -> Result<Arc<StoredResponse>, CacheStatus> {
        let variants = self.responses.get(key.url.as_str()).ok_or(CacheStatus::UrlMiss)?;
        variants
            .iter()
            .find(|response| response.head.matches(key, request))
            .cloned()
            .ok_or(CacheStatus::VariantMiss)
    }

    /// Returns whether the latest response for this key could not be shared with other requests.
    pub(crate) fn is_unshared(&self, key: &CacheKey) -> bool {
        self.unshared_keys.get(&self.hasher.hash_one(key)).is_some()
    }

    /// Returns whether the caller should fetch the complete response, given the headers of a part and the complete length.
    /// After a claim, further claims fail until a response is stored or [`COMPLETION_RETRY_INTERVAL`] has passed.
    pub(crate) fn claim_completion(&self, request: &FetchRequest, headers: &HeaderMap, length: u64) -> bool {
        let key = self.hasher.hash_one(&request.key);
        let is_worthwhile = length <= self.body_bytes_max(request) as u64
            && self
                .completions
                .get(&key)
                .is_none_or(|claimed| claimed.elapsed() >= COMPLETION_RETRY_INTERVAL)
            && StoredHead::new(request, StatusCode::OK, headers, None, Duration::ZERO, &self.memory)
                .is_some_and(|head| head.freshness.was_usable_on_arrival(&request.settings));
        if is_worthwhile {
            self.completions.insert(key, Instant::now());
        }
        is_worthwhile
    }

    fn body_bytes_max(&self, request: &FetchRequest) -> usize {
        let configured = usize::try_from(request.settings.max_object).unwrap_or(usize::MAX);
        configured.min(self.memory.limit / BODY_SHARE_DIVISOR)
    }

    fn fetch_count(&self, url: &str) -> &AtomicU32 {
        &self.fetch_counts[self.hasher.hash_one(url) as usize % FETCH_COUNTERS]
    }

    pub(crate) fn handle_miss(self: &Arc<Self>, request: &Arc<FetchRequest>, may_wait: bool) -> MissAction {
        self.join_or_begin_fetch(&mut self.fetches.lock(), request, may_wait)
    }

    /// Returns `None` if the response is being refreshed already, or if too many fetches are in flight.
    pub(crate) fn begin_refresh(self: &Arc<Self>, request: &Arc<FetchRequest>) -> Option<Box<Fetch>> {
        let mut fetches = self.fetches.lock();
        if fetches.url_count() >= REFRESHED_URLS_MAX {
            return None;
        }
        match self.join_or_begin_fetch(&mut fetches, request, true) {
            MissAction::Fetch(fetch) => Some(fetch),
            MissAction::Wait(_) | MissAction::Respond(_) => None,
        }
    }

    fn join_or_begin_fetch(
        self: &Arc<Self>,
        fetches: &mut FetchTable,
        request: &Arc<FetchRequest>,
        may_wait: bool,
    ) -> MissAction {
        let (key, selector, started) = (&request.key, request.selector(), Instant::now());
        let variants = self.responses.peek(key.url.as_str()).unwrap_or_default();
        let stored = variants.iter().find(|response| response.head.matches(key, &selector));
        if let Some(stored) = stored.filter(|stored| is_current(&stored.head, request, started)) {
            return MissAction::Respond(Arc::clone(stored));
        }
        let group = may_wait.then(|| request_group(request, &variants));
        if let Some(leader) = group.as_ref().and_then(|group| fetches.leader(&key.url, group)) {
            return MissAction::Wait(leader);
        }
        if request.public_url.is_some() {
            self.has_public_urls.store(true, Ordering::SeqCst);
        }
        self.fetch_count(&key.url).fetch_add(1, Ordering::SeqCst);
        let registration = fetches.register(&key.url, group);
        MissAction::Fetch(Box::new(Fetch {
            cache: Arc::clone(self),
            request: Arc::clone(request),
            registration,
            started,
        }))
    }

    /// Removes all responses for a URL as a client requests it, including those in flight.
    pub(crate) fn invalidate(&self, url: &str, filters: &BTreeSet<QueryFilter>) {
        self.remove_url(url);
        filters.iter().filter_map(|filter| filter.stored_url(url)).for_each(|url| self.remove_url(&url));
    }

    fn remove_url(&self, url: &str) {
        // The count is read first, because a fetch stores its response before it decrements the count.
        if self.fetch_count(url).load(Ordering::SeqCst) > 0 || self.responses.contains_key(url) {
            let mut fetches = self.fetches.lock();
            fetches.invalidate(url);
            self.responses.remove(url);
        }
    }

    /// Applies purges. This may visit every response, so call it on a thread that may block.
    pub(crate) fn purge(&self, purges: &[Purge], filters: &BTreeSet<QueryFilter>) {
        let mut patterns = Vec::new();
        let portless: Vec<_> = purges.iter().filter_map(Purge::without_port).collect();
        for purge in purges.iter().chain(&portless) {
            let Purge::Url(url) = purge else {
                patterns.push(purge.clone());
                continue;
            };
            self.invalidate(url, filters);
            if self.has_public_urls.load(Ordering::SeqCst) {
                let stored_urls: BTreeSet<_> =
                    filters.iter().filter_map(|filter| filter.stored_url(url)).collect();
                patterns.extend(stored_urls.into_iter().map(Purge::Url).chain([purge.clone()]));
            }
        }
        for purge in &patterns {
            self.fetches.lock().record_purge(purge);
        }
        if patterns.is_empty() {
            return;
        }
        for (url, variants) in self.responses.iter() {
            let is_purged = |response: &StoredHead| patterns.iter().any(|purge| purge.covers(&url, response));
            if variants.iter().any(|response| is_purged(&response.head)) {
                let _exclusive = self.fetches.lock();
                self.replace_variants(&url, is_purged, None);
            }
        }
    }

    /// Removes some responses of a URL and adds `new`. The caller must hold the lock of the fetch table.
    fn replace_variants(
        &self,
        url: &str,
        is_removed: impl Fn(&StoredHead) -> bool,
        new: Option<StoredResponse>,
    ) {
        let previous = self.responses.peek(url).unwrap_or_default();
        if new.is_none() && !previous.iter().any(|response| is_removed(&response.head)) {
            return;
        }
        let retained = previous.iter().filter(|response| !is_removed(&response.head)).cloned();
        let mut bytes = 0;
        let fits = |response: &Arc<StoredResponse>| {
            bytes += response.allocated_bytes();
            bytes <= self.memory.limit / URL_SHARE_DIVISOR
        };
        let variants: Variants =
            new.map(Arc::new).into_iter().chain(retained).take(VARIANTS_MAX).take_while(fits).collect();
        if variants.is_empty() {
            self.responses.remove(url);
        } else {
            self.responses.insert(url.into(), variants);
        }
    }

    pub(crate) fn metric_families(&self) -> [MetricFamily; 2] {
        [
            gauge(
                CACHE_BYTES,
                "memory that the response cache uses",
                [(Vec::new(), self.memory.used() as f64)],
            ),
            gauge(
                CACHE_LIMIT_BYTES,
                "memory that the response cache may use",
                [(Vec::new(), self.memory.limit as f64)],
            ),
        ]
    }
}

fn full_capacity(memory: &CacheMemory) -> usize {
    memory.limit / 100 * STORED_PERCENT
}

fn is_current(response: &StoredHead, request: &FetchRequest, now: Instant) -> bool {
    response.freshness.is_fresh(&request.settings, now) && !response.is_superseded(&request.origins)
}

/// Predicts from the stored responses which requests will receive the same response as `request`.
fn request_group(request: &FetchRequest, variants: &Variants) -> RequestGroup {
    let key = &request.key;
    let newest = variants.iter().find(|response| response.head.partition == key.partition);
    let variant = newest.map(|response| response.head.variant.for_request(&request.selector()));
    (key.partition.clone(), key.credentials, variant)
}

impl fmt::Debug for ResponseCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseCache").field("memory", &self.memory).finish_non_exhaustive()
    }
}

impl Fetch {
    /// Copies the head of the response. Returns `None` if the response cannot be stored.
    pub(crate) fn storable_head(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        origin: Option<u64>,
    ) -> Option<StoredHead> {
        StoredHead::new(&self.request, status, headers, origin, self.started.elapsed(), &self.cache.memory)
    }

    /// Returns a buffer for a body of the announced length, or `None` if the body does not fit.
    pub(crate) fn body_buffer(&self, length: Option<u64>) -> Option<BodyBuffer> {
        let bytes_max = self.cache.body_bytes_max(&self.request);
        BodyBuffer::new(&self.cache.memory, usize::try_from(length.unwrap_or(0)).ok()?, bytes_max)
    }

    /// Stores the response in place of its predecessors, unless it has been purged in the meantime.
    pub(crate) fn store(self, head: StoredHead, body: Bytes) {
        let (key, selector) = (&self.request.key, self.request.selector());
        self.remember_sharing(head.freshness.was_usable_on_arrival(&self.request.settings));
        let fetches = self.cache.fetches.lock();
        if !fetches.is_outdated(&key.url, &self.registration, &head) {
            self.cache.replace_variants(
                &key.url,
                |old| old.matches(key, &selector),
                Some(StoredResponse::new(head, body)),
            );
        }
    }

    /// Ends a fetch whose response cannot be stored, and removes the stale response that it supersedes.
    pub(crate) fn discard(mut self) {
        self.stop_sharing();
        if self.request.has_ignored_parameters {
            // The stale response may still be right for the URL without these parameters.
            return;
        }
        let (key, selector, now) = (&self.request.key, self.request.selector(), Instant::now());
        let _exclusive = self.cache.fetches.lock();
        self.cache.replace_variants(
            &key.url,
            |old| old.matches(key, &selector) && !is_current(old, &self.request, now),
            None,
        );
    }

    /// Ends a fetch whose response is not for other clients. If the request's credentials may be the reason, the stale response
    /// stays, because other clients need it during an outage.
    pub(crate) fn end_unshared(mut self, status: StatusCode) {
        let FetchRequest { key, .. } = &*self.request;
        // A refusal may mean that the page was withdrawn from everybody.
        let may_be_personal =
            key.credentials.are_present() && !matches!(status.as_u16(), 401 | 403 | 404 | 410);
        match self.cache.look_up_any_release(key, &self.request.selector()) {
            Ok(stale) if may_be_personal && !stale.head.variant.depends_on_credentials() => {
                stale.note_personal_version();
            }
            _ => return self.discard(),
        }
        self.stop_sharing();
    }

    /// Ends a fetch that the service has failed. The stale response stays in the cache.
    pub(crate) fn fail(mut self) {
        self.release_followers(FetchResult::ServiceFailed);
    }

    /// Lets other requests receive the stale response at once, while this fetch waits for the service to return.
    pub(crate) fn report_outage(&self) {
        self.registration.report_outage();
    }

    /// Forwards the requests that wait for this fetch, and lets later requests pass without waiting.
    pub(crate) fn stop_sharing(&mut self) {
        self.remember_sharing(false);
        self.release_followers(FetchResult::NotShared);
    }

    fn release_followers(&mut self, result: FetchResult) {
        self.cache.fetches.lock().release_followers(&self.request.key.url, &mut self.registration, result);
    }

    fn remember_sharing(&self, is_shared: bool) {
        let hash = self.cache.hasher.hash_one(&self.request.key);
        if is_shared {
            self.cache.unshared_keys.remove(&hash);
            self.cache.completions.remove(&hash);
        } else {
            self.cache.unshared_keys.insert(hash, ());
        }
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.cache.fetches.lock().unregister(&self.request.key.url, &mut self.registration);
        self.cache.fetch_count(&self.request.key.url).fetch_sub(1, Ordering::SeqCst);
    }
}
