//! Fetches and caches a JWK set.
//!
//! The set is fetched again when `Cache-Control` expires it or a token has an unknown key id. Tokens trigger
//! at most one fetch per [`NEW_KEY_FETCH_INTERVAL`]. Ids that an earlier fetch did not find have a separate, slower
//! limit, so that stale tokens cannot delay an issuer's new key.
//!
//! Only one fetch runs at a time, and a failed fetch leaves the cached keys in use. A set without usable
//! keys is not a failure, and withdraws the cached keys. Redirects are not followed, so that HTTPS cannot be
//! downgraded.

use std::{
    collections::VecDeque,
    future::Future,
    path::PathBuf,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use gogate_backoff::Backoff;
use gogate_config::{document::HttpUrl, jose::Algorithm, sha256};
use gogate_tls::{
    connector,
    http_client::{read_body, root_cause, throttling::Pause, url_client},
    jose::KeySet,
};
use http::{HeaderMap, Request, header};
use http_body_util::Empty;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::reloading::{ReloadStatus, refresher::Refreshable};

/// The timeout for a fetch, from connecting to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time that a request waits for a fetch.
const FETCH_WAIT_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum size of a JWKS response.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// The cache lifetime of a response without `max-age`.
const DEFAULT_CACHE_LIFETIME: Duration = Duration::from_secs(300);
/// The bounds on the cache lifetime that a response can specify.
const CACHE_LIFETIME_MIN: Duration = Duration::from_secs(30);
const CACHE_LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// The minimum interval between fetches triggered by new key ids.
const NEW_KEY_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval before fetching again for a key id that an earlier fetch did not find.
const MISSING_KEY_REFETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of remembered key ids that were missing from the JWKS. A forgotten id can trigger a fetch
/// like a new id.
const UNKNOWN_KEYS_MAX: usize = 256;
/// The backoff after a failed fetch.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

#[derive(Debug)]
pub(super) struct Jwks {
    url: HttpUrl,
    ca_file: Option<PathBuf>,
    algorithms: Vec<Algorithm>,
    keys: ArcSwapOption<KeySet>,
    /// The sequence number of the last finished fetch, whether or not it succeeded.
    ended: watch::Sender<u64>,
    /// The number of fetches that have started.
    begun: AtomicU64,
    /// Notified when a token has a key id that has not been seen before.
    new_key: Notify,
    /// Notified when it is time to fetch again for a key id that is still missing.
    stale_key: Notify,
    unknown: Mutex<UnknownKeys>,
    status: ReloadStatus,
    /// The pause that the issuer has requested with `Retry-After`. It also applies to fetches for new key ids.
    throttling: Pause,
}

#[derive(Debug)]
struct UnknownKeys {
    /// Hashes of key ids that are missing from the JWKS, oldest first. Each has the sequence number of the
    /// first fetch that could supply the key.
    ids: VecDeque<([u8; 32], u64)>,
    /// The time at which a token last triggered a fetch.
    requested_at: Instant,
}

impl Jwks {
    /// Creates the cache without fetching. Fails for an HTTPS URL if its trusted CAs cannot be loaded.
    pub(super) fn new(
        url: HttpUrl,
        ca_file: Option<PathBuf>,
        algorithms: Vec<Algorithm>,
    ) -> Result<Arc<Jwks>, String> {
        if url.is_secure {
            connector(true, ca_file.as_deref(), false)?;
        }
        Ok(Arc::new(Jwks {
            url,
            ca_file,
            algorithms,
            keys: ArcSwapOption::empty(),
            ended: watch::Sender::new(0),
            begun: AtomicU64::new(0),
            new_key: Notify::new(),
            stale_key: Notify::new(),
            unknown: Mutex::new(UnknownKeys { ids: VecDeque::new(), requested_at: Instant::now() }),
            status: ReloadStatus::default(),
            throttling: Pause::default(),
        }))
    }

    /// Returns the cached keys, or `None` before the first successful fetch.
    pub(super) fn keys(&self) -> Option<Arc<KeySet>> {
        self.keys.load_full()
    }

    /// Waits for the fetch that may supply a missing key, and returns the cached keys.
    pub(super) async fn wait_for_key(&self, key_id: Option<&str>) -> Option<Arc<KeySet>> {
        let fetch = match (key_id, self.keys()) {
            // The key is cached now, because a JWKS fetch has completed since the caller's lookup.
            (Some(id), Some(keys)) if keys.has(id) => return Some(keys),
            (Some(id), Some(_)) => self.request_fetch(id, Instant::now()),
            // No keys are cached yet, or the token has no key id. Wait for the initial or current JWKS fetch
            // without triggering another.
            _ => self.begun.load(Ordering::Acquire).max(1),
        };
        let mut ended = self.ended.subscribe();
        // On a timeout, continue with the cached keys.
        drop(tokio::time::timeout(FETCH_WAIT_TIMEOUT, ended.wait_for(|ended| *ended >= fetch)).await);
        self.keys()
    }

    /// Requests a JWKS fetch for an unknown key id, subject to rate limits. Returns the sequence number of
    /// the fetch to wait for, which may have finished already.
    fn request_fetch(&self, key_id: &str, now: Instant) -> u64 {
        let mut unknown = self.unknown.lock();
        let (id, next) = (sha256(key_id), self.begun.load(Ordering::Acquire) + 1);
        let Some(&(_, fetch)) = unknown.ids.iter().find(|(known, _)| *known == id) else {
            if unknown.ids.len() == UNKNOWN_KEYS_MAX {
                unknown.ids.pop_front();
            }
            unknown.ids.push_back((id, next));
            unknown.requested_at = now;
            self.new_key.notify_one();
            return next;
        };
        if now.saturating_duration_since(unknown.requested_at) < MISSING_KEY_REFETCH_INTERVAL {
            return fetch;
        }
        unknown.requested_at = now;
        self.stale_key.notify_one();
        next
    }

    async fn refresh(&self, failures: u32) -> Result<Duration, Duration> {
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch()).await;
        let outcome =
            fetched.unwrap_or_else(|_| Err("no response in time".into())).and_then(|(lifetime, body)| {
                let parsed = KeySet::parse_jwks(&body, &self.algorithms).map_err(|(problem, _)| problem)?;
                Ok((lifetime, parsed))
            });
        match outcome {
            Ok((lifetime, (keys, no_usable_key))) => {
                let is_empty = keys.is_empty();
                let known = self.keys.swap(Some(Arc::new(keys)));
                match no_usable_key {
                    Some((problem, _)) => {
                        self.status
                            .record_skipped_entries(&format!("the JWKS of {}: {problem}", self.url.host));
                    }
                    None => self.status.record_success(),
                }
                if is_empty {
                    if known.is_none_or(|known| !known.is_empty()) {
                        tracing::warn!(host = %self.url.host, "the JWKS has no usable key, so no token is accepted");
                    }
                    // Fetch again soon, because tokens without a key id do not trigger a fetch.
                    return Ok(CACHE_LIFETIME_MIN);
                }
                if known.is_none_or(|known| known.is_empty()) || failures > 0 {
                    tracing::info!(host = %self.url.host, "JWKS fetched: the JWT verification keys are up to date");
                }
                Ok(lifetime)
            }
            Err(reason) => {
                let (host, known) = (&self.url.host, self.keys.load().is_some());
                tracing::warn!(%host, %reason, known, "cannot fetch the JWKS; cached keys stay in use");
                // Name only the host, because the URL's query may contain a secret.
                self.status.record_failure(&format!("cannot fetch the JWKS of {host}: {reason}"));
                // Jitter keeps the nodes from retrying at the same moment.
                let pause = RETRY_BACKOFF.delay_with_equal_jitter(failures, rand::random());
                Err(self.throttling.remaining().unwrap_or_default() + pause)
            }
        }
    }

    async fn fetch(&self) -> Result<(Duration, Bytes), String> {
        self.throttling.check()?;
        let HttpUrl { is_secure, address, host, target } = self.url.clone();
        // Create a new HTTP client for each fetch, so that changes to the CA file take effect.
        let client = url_client(is_secure, self.ca_file.clone()).await?;
        let scheme = if is_secure { "https" } else { "http" };
        let request = Request::get(format!("{scheme}://{address}{target}"))
            .header(header::HOST, host)
            .header(header::ACCEPT, "application/jwk-set+json, application/json")
            .header(header::USER_AGENT, "gogate")
            .body(Empty::<Bytes>::new())
            .map_err(|error| error.to_string())?;
        let response = client.request(request).await.map_err(|error| root_cause(&error))?;
        self.throttling.observe(&response);
        if response.status() != 200 {
            return Err(format!("the response status is {}", response.status()));
        }
        Ok((cache_lifetime(response.headers()), read_body(response.into_body(), RESPONSE_BYTES_MAX).await?))
    }
}

impl Refreshable for Jwks {
    fn status(&self) -> &ReloadStatus {
        &self.status
    }

    /// Returns `Some(0)` for an HTTPS URL, so that its CA file counts towards the maximum number of policy
    /// files but not towards their total size, because it is not held in memory.
    fn total_file_size(&self) -> Option<u64> {
        self.url.is_secure.then_some(0)
    }

    fn refresh_loop(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let (mut failures, mut new_key_from) = (0, tokio::time::Instant::now());
            loop {
                let number = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
                let pause = match self.refresh(failures).await {
                    Ok(lifetime) => {
                        failures = 0;
                        lifetime
                    }
                    Err(pause) => {
                        failures += 1;
                        pause
                    }
                };
                self.ended.send_replace(number);
                let new_key = async {
                    self.new_key.notified().await;
                    tokio::time::sleep_until(new_key_from).await;
                };
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    () = self.stale_key.notified() => {}
                    () = new_key => new_key_from = tokio::time::Instant::now() + NEW_KEY_FETCH_INTERVAL,
                }
            }
        })
    }
}

/// Returns the cache lifetime from `Cache-Control`, clamped to its bounds (RFC 9111, section 5.2.2.1).
fn cache_lifetime(headers: &HeaderMap) -> Duration {
    let directives = headers.get_all(header::CACHE_CONTROL).iter().filter_map(|value| value.to_str().ok());
    for directive in directives.flat_map(|value| value.split(',')).map(str::trim) {
        let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
        let seconds = match name.to_ascii_lowercase().as_str() {
            "no-store" | "no-cache" => Some(0),
            "max-age" => value.trim_matches('"').parse().ok(),
            _ => None,
        };
        if let Some(seconds) = seconds {
            return Duration::from_secs(seconds).clamp(CACHE_LIFETIME_MIN, CACHE_LIFETIME_MAX);
        }
    }
    DEFAULT_CACHE_LIFETIME
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_lifetime_is_clamped() {
        for (value, seconds) in [
            ("", 300),
            ("public", 300),
            ("max-age=600", 600),
            ("public, Max-Age=\"900\", must-revalidate", 900),
            ("max-age=1", 30),
            ("no-store", 30),
            ("max-age=99999999", 86_400),
            ("max-age=-5", 300),
            ("max-age=99999999999999999999999", 300),
        ] {
            let headers = HeaderMap::from_iter([(header::CACHE_CONTROL, value.parse().unwrap())]);
            assert_eq!(cache_lifetime(&headers).as_secs(), seconds, "{value}");
        }
    }

    fn jwks() -> Arc<Jwks> {
        let url =
            HttpUrl { is_secure: false, address: "127.0.0.1:1".into(), host: "h".into(), target: "/".into() };
        Jwks::new(url, None, Vec::new()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_cached_key_does_not_trigger_a_fetch() {
        let set = br#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
        let jwks = jwks();
        jwks.keys.store(Some(Arc::new(KeySet::of_jwks(set, &[Algorithm::EdDSA]).unwrap())));
        for (id, fetches) in [("one", 0), ("two", 1)] {
            assert!(jwks.wait_for_key(Some(id)).await.is_some());
            assert_eq!(jwks.unknown.lock().ids.len(), fetches, "{id}");
        }
    }

    #[test]
    fn a_new_key_id_triggers_a_fetch_and_a_stale_id_is_rate_limited() {
        let (jwks, now) = (jwks(), Instant::now());
        let fetch = || jwks.begun.fetch_add(1, Ordering::AcqRel);
        assert_eq!([jwks.request_fetch("stale", now), jwks.request_fetch("stale", now)], [1, 1]);
        fetch();
        assert_eq!([jwks.request_fetch("stale", now), jwks.request_fetch("new", now)], [1, 2]);
        fetch();
        let later = now + MISSING_KEY_REFETCH_INTERVAL;
        assert_eq!([jwks.request_fetch("stale", later), jwks.request_fetch("new", later)], [3, 2]);
        for number in 0..2 * UNKNOWN_KEYS_MAX {
            jwks.request_fetch(&number.to_string(), later);
        }
        assert_eq!(jwks.unknown.lock().ids.len(), UNKNOWN_KEYS_MAX);
    }
}
