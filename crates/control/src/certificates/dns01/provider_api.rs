//! The HTTP client that the DNS providers share. It paces the requests of an account, and repeats a throttled
//! request.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_backoff::Backoff;
use gogate_config::document::DnsProvider;
use gogate_tls::http_client::{
    UrlClient, fetch,
    throttling::{Pause, requested_delay},
    url_client,
};
use http::{Request, Response};
use http_body_util::Full;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::zones::ZoneCache;

/// Maximum number of pages that are read of one list.
pub(super) const PAGES_MAX: usize = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const ACCOUNTS_MAX: usize = 32;
/// Route 53 allows an account five requests a second, and Cloudflare 1,200 in five minutes.
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// The pauses after a throttled request without `Retry-After`.
const THROTTLING_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(16));
const TRIES_MAX: u32 = 8;
/// A request fails instead of waiting for a longer pause, so that the operator sees the reason.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The recently used accounts, newest first.
#[derive(Default)]
pub(super) struct ProviderAccounts(Mutex<VecDeque<(DnsProvider, Arc<ProviderAccount>)>>);

/// The state that all orders with the same credentials share.
#[derive(Default)]
pub(super) struct ProviderAccount {
    /// The earliest time of the next request. The lock is fair, so requests are sent in their order of arrival.
    next_request_at: tokio::sync::Mutex<Option<Instant>>,
    pause: Pause,
    pub(super) zones: ZoneCache,
}

pub(super) struct ProviderApi<'a> {
    pub(super) endpoint: &'a str,
    pub(super) account: Arc<ProviderAccount>,
    client: UrlClient<Full<Bytes>>,
}

impl ProviderAccounts {
    pub(super) fn get(&self, provider: &DnsProvider) -> Arc<ProviderAccount> {
        let mut accounts = self.0.lock();
        let index = accounts.iter().position(|(own, _)| own == provider);
        let account = index.and_then(|index| accounts.remove(index)).map(|(_, account)| account);
        let account = account.unwrap_or_default();
        accounts.push_front((provider.clone(), Arc::clone(&account)));
        accounts.truncate(ACCOUNTS_MAX);
        account
    }
}

impl ProviderAccount {
    /// Waits until the account may send a request.
    async fn acquire_request_slot(&self) -> Result<(), String> {
        let mut next_request_at = self.next_request_at.lock().await;
        if let Some(at) = *next_request_at {
            sleep_until(at).await;
        }
        while let Some(rest) = self.pause.remaining() {
            if rest > PAUSE_WAIT_MAX {
                return self.pause.check();
            }
            sleep(rest).await;
        }
        *next_request_at = Some(Instant::now() + REQUEST_INTERVAL);
        Ok(())
    }
}

impl<'a> ProviderApi<'a> {
    pub(super) async fn new(endpoint: &'a str, account: Arc<ProviderAccount>) -> Result<Self, String> {
        Ok(Self { endpoint, account, client: url_client(!endpoint.starts_with("http://"), None).await? })
    }

    /// Sends a request, and repeats it after a pause while `is_throttled` accepts the response. `build` runs for
    /// each try, because a signature expires.
    pub(super) async fn send(
        &self,
        build: impl Fn() -> http::Result<Request<Bytes>>,
        is_throttled: fn(&Response<Bytes>) -> bool,
    ) -> Result<Response<Bytes>, String> {
        let failed = |reason: String| format!("cannot reach the DNS provider at {}: {reason}", self.endpoint);
        for retry in 0..TRIES_MAX {
            self.account.acquire_request_slot().await.map_err(failed)?;
            let request = build().map_err(|error| failed(error.to_string()))?;
            let response = timeout(REQUEST_TIMEOUT, fetch(&self.client, request, RESPONSE_BYTES_MAX)).await;
            let response =
                response.unwrap_or_else(|_| Err("no response in time".to_owned())).map_err(failed)?;
            if !is_throttled(&response) {
                return Ok(response);
            }
            // Jitter keeps the pause out of step with other programs that use the account.
            let jittered = THROTTLING_BACKOFF.delay_with_equal_jitter(retry, rand::random());
            self.account.pause.extend(requested_delay(&response).unwrap_or(jittered));
        }
        Err(format!(
            "the DNS provider at {} has throttled a request {TRIES_MAX} times: check which other programs use the account's rate limit",
            self.endpoint
        ))
    }
}

/// Returns the names of the zones that could contain `name`, longest first.
pub(super) fn name_and_parents(name: &str) -> Vec<&str> {
    std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1)).collect()
}
