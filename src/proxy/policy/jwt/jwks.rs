//! A JWK set that is fetched.
//!
//! Job: fetch, keep, fetch again when the response's Cache-Control says so or when a token names a key that is not
//! known. Invariants: tokens make a node fetch once in [`NEW_KEY_PAUSE`] at most; those whose key a fetch has not brought have
//! their own, slower pace, so that stale tokens do not stand in the way of an issuer's new key. Keys live
//! until a fetch succeeds without them; a failed one changes nothing. One fetch at a time. Redirects are not followed,
//! so that `https://` never becomes `http://`. Neighbours: `refresher` runs it, `jwt` waits for news.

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
use http::{HeaderMap, Request, header};
use http_body_util::Empty;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{
    config::{document::HttpUrl, jose::Algorithm, sha256},
    http_client::{read_body, root_cause, url_client},
    jose::KeySet,
    proxy::policy::refresher::Kept,
    tls::connector,
};

/// A fetch from the connection to the last byte.
const FETCH_MAX: Duration = Duration::from_secs(5);
/// How long a request waits for one.
const NEWS_MAX: Duration = Duration::from_secs(6);
/// A larger response is not a JWK set.
const BYTES_MAX: usize = 256 << 10;
/// How long a set lives whose response does not say.
const LIFETIME: Duration = Duration::from_secs(300);
/// What a response may say.
const LIFETIME_MIN: Duration = Duration::from_secs(30);
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// Between two fetches for keys that no token has named before.
const NEW_KEY_PAUSE: Duration = Duration::from_secs(1);
/// Before a fetch for a key that an earlier one did not bring.
const STALE_KEY_PAUSE: Duration = Duration::from_secs(10);
/// Such keys that are remembered; the oldest is new again.
const UNKNOWN_KEYS_MAX: usize = 256;
/// After a failed fetch, doubled with each.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Jwks {
    url: HttpUrl,
    ca_file: Option<PathBuf>,
    algorithms: Vec<Algorithm>,
    keys: ArcSwapOption<KeySet>,
    /// The number of the last fetch that has ended, well or not.
    ended: watch::Sender<u64>,
    /// Fetches that have begun.
    begun: AtomicU64,
    /// A token names a key for the first time.
    new_key: Notify,
    /// A token names a key again that was not there, and may be by now.
    stale_key: Notify,
    unknown: Mutex<UnknownKeys>,
}

#[derive(Debug)]
struct UnknownKeys {
    /// The hashes of their ids, the oldest first, each with the number of the first fetch after it was named.
    ids: VecDeque<([u8; 32], u64)>,
    /// When a token last asked for a fetch.
    asked_at: Instant,
}

// === impl Jwks ===

impl Jwks {
    /// Nothing is fetched yet, but an `https://` URL whose server could not be verified is refused.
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
            unknown: Mutex::new(UnknownKeys { ids: VecDeque::new(), asked_at: Instant::now() }),
        }))
    }

    /// The keys, once there was a fetch that succeeded.
    pub(super) fn keys(&self) -> Option<Arc<KeySet>> {
        self.keys.load_full()
    }

    /// The keys after the fetch that a token waits for whose key is not at hand, if there is one.
    pub(super) async fn fetched_for(&self, key_id: Option<&str>) -> Option<Arc<KeySet>> {
        let fetch = match (key_id, self.keys()) {
            // A fetch has brought it since the caller looked.
            (Some(id), Some(keys)) if keys.has(id) => return Some(keys),
            (Some(id), Some(_)) => self.ask_for(id, Instant::now()),
            // The first one, or the one that is under way.
            _ => self.begun.load(Ordering::Acquire).max(1),
        };
        let mut ended = self.ended.subscribe();
        // Late is as good as no news.
        drop(tokio::time::timeout(NEWS_MAX, ended.wait_for(|ended| *ended >= fetch)).await);
        self.keys()
    }

    /// The number of the fetch that says whether there is this key; it may have ended.
    fn ask_for(&self, key_id: &str, now: Instant) -> u64 {
        // No change under this lock can panic halfway.
        let mut unknown = self.unknown.lock();
        let (id, next) = (sha256(key_id), self.begun.load(Ordering::Acquire) + 1);
        let Some(&(_, fetch)) = unknown.ids.iter().find(|(known, _)| *known == id) else {
            if unknown.ids.len() == UNKNOWN_KEYS_MAX {
                unknown.ids.pop_front();
            }
            unknown.ids.push_back((id, next));
            unknown.asked_at = now;
            self.new_key.notify_one();
            return next;
        };
        if now.saturating_duration_since(unknown.asked_at) < STALE_KEY_PAUSE {
            return fetch;
        }
        unknown.asked_at = now;
        self.stale_key.notify_one();
        next
    }

    async fn refresh(&self, failures: u32) -> Result<Duration, Duration> {
        let fetched = tokio::time::timeout(FETCH_MAX, self.fetch()).await;
        let outcome =
            fetched.unwrap_or_else(|_| Err("no response in time".into())).and_then(|(lifetime, body)| {
                let keys = KeySet::of_jwks(&body, &self.algorithms).map_err(|(problem, _)| problem)?;
                Ok((lifetime, keys))
            });
        match outcome {
            Ok((lifetime, keys)) => {
                let known = self.keys.swap(Some(Arc::new(keys)));
                if known.is_none() || failures > 0 {
                    tracing::info!(host = %self.url.host, "keys fetched");
                }
                Ok(lifetime)
            }
            Err(reason) => {
                let (host, known) = (&self.url.host, self.keys.load().is_some());
                tracing::warn!(%host, %reason, known, "keys cannot be fetched: the known keys stay in use");
                let pause = RETRY_MIN.saturating_mul(1 << failures.min(10)).min(RETRY_MAX);
                // Nodes that lost the issuer together do not come back together.
                Err(pause.mul_f64(rand::random_range(0.5..1.0)))
            }
        }
    }

    async fn fetch(&self) -> Result<(Duration, Bytes), String> {
        let HttpUrl { is_secure, address, host, target } = self.url.clone();
        // A new client for each fetch picks up a replaced CA file.
        let client = url_client(is_secure, self.ca_file.clone()).await?;
        let scheme = if is_secure { "https" } else { "http" };
        let request = Request::get(format!("{scheme}://{address}{target}"))
            .header(header::HOST, host)
            .header(header::ACCEPT, "application/jwk-set+json, application/json")
            .header(header::USER_AGENT, "gogate")
            .body(Empty::<Bytes>::new())
            .map_err(|error| error.to_string())?;
        let response = client.request(request).await.map_err(|error| root_cause(&error))?;
        if response.status() != 200 {
            return Err(format!("the response status is {}", response.status()));
        }
        Ok((lifetime(response.headers()), read_body(response.into_body(), BYTES_MAX).await?))
    }
}

impl Kept for Jwks {
    /// Its CAs are files, too, but none is kept in memory.
    fn file_bytes(&self) -> Option<u64> {
        self.url.is_secure.then_some(0)
    }

    fn keep(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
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
                    () = new_key => new_key_from = tokio::time::Instant::now() + NEW_KEY_PAUSE,
                }
            }
        })
    }
}

/// `max-age` within bounds (RFC 9111, section 5.2.2.1).
fn lifetime(headers: &HeaderMap) -> Duration {
    let directives = headers.get_all(header::CACHE_CONTROL).iter().filter_map(|value| value.to_str().ok());
    for directive in directives.flat_map(|value| value.split(',')).map(str::trim) {
        let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
        let seconds = match name.to_ascii_lowercase().as_str() {
            "no-store" | "no-cache" => Some(0),
            "max-age" => value.trim_matches('"').parse().ok(),
            _ => None,
        };
        if let Some(seconds) = seconds {
            return Duration::from_secs(seconds).clamp(LIFETIME_MIN, LIFETIME_MAX);
        }
    }
    LIFETIME
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_responses_lifetime_is_kept_within_bounds() {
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
            assert_eq!(lifetime(&headers).as_secs(), seconds, "{value}");
        }
    }

    fn jwks() -> Arc<Jwks> {
        let url =
            HttpUrl { is_secure: false, address: "127.0.0.1:1".into(), host: "h".into(), target: "/".into() };
        Jwks::new(url, None, Vec::new()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_has_just_come_is_not_fetched_again() {
        let set = br#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
        let jwks = jwks();
        jwks.keys.store(Some(Arc::new(KeySet::of_jwks(set, &[Algorithm::EdDSA]).unwrap())));
        for (id, fetches) in [("one", 0), ("two", 1)] {
            assert!(jwks.fetched_for(Some(id)).await.is_some());
            assert_eq!(jwks.unknown.lock().ids.len(), fetches, "{id}");
        }
    }

    #[test]
    fn a_new_key_asks_at_once_and_a_stale_one_once_in_a_while() {
        let (jwks, now) = (jwks(), Instant::now());
        let fetch = || jwks.begun.fetch_add(1, Ordering::AcqRel);
        assert_eq!([jwks.ask_for("stale", now), jwks.ask_for("stale", now)], [1, 1]);
        fetch();
        assert_eq!([jwks.ask_for("stale", now), jwks.ask_for("new", now)], [1, 2]);
        fetch();
        let later = now + STALE_KEY_PAUSE;
        assert_eq!([jwks.ask_for("stale", later), jwks.ask_for("new", later)], [3, 2]);
        for number in 0..2 * UNKNOWN_KEYS_MAX {
            jwks.ask_for(&number.to_string(), later);
        }
        assert_eq!(jwks.unknown.lock().ids.len(), UNKNOWN_KEYS_MAX);
    }
}
