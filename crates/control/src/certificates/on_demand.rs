//! Approves hosts for on-demand certificates, and holds their handshakes until the certificate is issued.
//!
//! The node that sees the handshake calls the `ask` URL and marks the host's record as approved. The leader
//! then orders it like any other certificate, so there is one order however many nodes see the host.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use gogate_config::document::OnDemand;
use gogate_proxy::OnDemandRequest;
use gogate_telemetry::clock::wall_clock_s;
use gogate_tls::http_client::{fetch, url_client};
use http::Request;
use tokio::{
    sync::{Mutex, Semaphore, oneshot},
    time::{Instant, sleep, timeout},
};

use super::{
    inventory::on_demand_template, node_environment::NodeEnvironment, record::StoredRecord,
    serving::Certificates,
};
use crate::secrets::SecretError;

/// Maximum number of on-demand certificates. They share the 32 MiB of the cluster's secrets.
const HOSTS_MAX: usize = 4000;
/// Maximum number of handshakes that wait on one node. It is well below a worker's limit for all handshakes.
const WAITING_HANDSHAKES_MAX: usize = 1024;
const CONCURRENT_ASKS_MAX: usize = 32;
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
const ASK_RESPONSE_BYTES_MAX: usize = 1 << 20;
const CLUSTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time that a TLS handshake waits for its host's certificate.
const WAIT_TIMEOUT: Duration = Duration::from_secs(55);
/// The maximum number of retries of an order that a TLS handshake waits for.
const AWAITED_RETRIES_MAX: u32 = 2;
/// A TLS handshake waits for a retry only if the retry is due within this time.
const AWAITED_RETRY_DELAY_SECONDS_MAX: i64 = 3;
/// Interval at which a waiting host is checked for a certificate.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a rejected host is not evaluated again. This is also the minimum interval between warnings.
const REJECTION_TTL: Duration = Duration::from_secs(5);
const CACHED_REJECTIONS_MAX: usize = 10_000;

enum Rejection {
    /// The `ask` URL did not approve the host.
    Denied,
    Limited(String),
    Failed(String),
}

struct Admission {
    certificates: Certificates,
    asks: Semaphore,
    /// Serializes this node's approvals, so that each counts the previous approvals against the rate limit.
    approving: Mutex<()>,
}

/// Serves the proxy's requests for on-demand certificates until the future is dropped.
pub(super) async fn run(certificates: Certificates) {
    let admission =
        Admission { certificates, asks: Semaphore::new(CONCURRENT_ASKS_MAX), approving: Mutex::new(()) };
    let mut waiters: HashMap<String, Vec<oneshot::Sender<()>>> = HashMap::new();
    let (mut tasks, mut rejections, mut waiting) = (FuturesUnordered::new(), RejectionCache::default(), 0);
    loop {
        tokio::select! {
            Some(OnDemandRequest { host, waiter }) = admission.certificates.next_on_demand_request() => {
                if waiting >= WAITING_HANDSHAKES_MAX {
                    admission.certificates.count_on_demand_decision("limited");
                } else if !rejections.contains(&host) {
                    if !waiters.contains_key(&host) {
                        tasks.push(admission.serve(host.clone()));
                    }
                    waiters.entry(host).or_default().push(waiter);
                    waiting += 1;
                }
            }
            Some((host, rejection)) = tasks.next() => {
                rejections.record(&host, rejection);
                waiting -= waiters.remove(&host).map_or(0, |released| released.len());
            }
        }
    }
}

#[derive(Default)]
struct RejectionCache {
    rejected_at: HashMap<String, Instant>,
    warned_at: Option<Instant>,
}

impl RejectionCache {
    fn contains(&self, host: &str) -> bool {
        self.rejected_at.get(host).is_some_and(|at| at.elapsed() < REJECTION_TTL)
    }

    fn record(&mut self, host: &str, rejection: Option<Rejection>) {
        let Some(rejection) = rejection else { return };
        if let Rejection::Limited(reason) | Rejection::Failed(reason) = rejection
            && self.warned_at.is_none_or(|at| at.elapsed() >= REJECTION_TTL)
        {
            self.warned_at = Some(Instant::now());
            tracing::warn!(host, reason, "cannot order an on-demand certificate");
        }
        if self.rejected_at.len() >= CACHED_REJECTIONS_MAX {
            self.rejected_at.clear();
        }
        self.rejected_at.insert(host.to_owned(), Instant::now());
    }
}

impl Admission {
    /// Returns when the host has a certificate, its order has failed, or it is rejected.
    async fn serve(&self, host: String) -> (String, Option<Rejection>) {
        let rejection = timeout(WAIT_TIMEOUT, self.approve_and_wait(&host)).await.ok().and_then(Result::err);
        (host, rejection)
    }

    async fn approve_and_wait(&self, host: &str) -> Result<(), Rejection> {
        let template =
            on_demand_template(&self.certificates.table(), host).and_then(|acme| acme.on_demand.clone());
        let settings = template.filter(|_| !host.ends_with('.')).ok_or(Rejection::Denied)?;
        if self.certificates.inventory().get(host).record.approved_at.is_none() {
            let decision = self.approve(&settings, host).await;
            self.certificates.count_on_demand_decision(match decision {
                Ok(()) => "approved",
                Err(Rejection::Denied) => "denied",
                Err(Rejection::Limited(_)) => "limited",
                Err(Rejection::Failed(_)) => "failed",
            });
            decision?;
            self.certificates.inventory_with(host).await;
        }
        while self.is_pending(host) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn is_pending(&self, host: &str) -> bool {
        let store = self.certificates.table().routing.certificates.store.load_full();
        let record = self.certificates.inventory().get(host).record;
        // Do not hold handshakes for an order that the CA has left waiting for a long time.
        let waiting_since = record.order.as_ref().and_then(|order| order.waiting_since);
        let is_slow =
            waiting_since.is_some_and(|since| wall_clock_s().abs_diff(since) > WAIT_TIMEOUT.as_secs());
        // The first retries after a temporary failure follow within seconds, so the handshake waits for them.
        let is_retried_soon = record.refusals == 0
            && record.failures <= AWAITED_RETRIES_MAX
            && record.next_step <= wall_clock_s() + AWAITED_RETRY_DELAY_SECONDS_MAX;
        let has_failed = record.error.is_some() && !is_retried_soon;
        store.best_for(host, wall_clock_s()).is_none() && !has_failed && !is_slow
    }

    async fn approve(&self, settings: &OnDemand, host: &str) -> Result<(), Rejection> {
        let permit = self.asks.acquire().await;
        if !is_allowed(settings, host).await.map_err(Rejection::Failed)? {
            return Err(Rejection::Denied);
        }
        drop(permit);
        let failed = |error: String| Rejection::Failed(format!("the approval cannot be stored: {error}"));
        self.certificates
            .cluster()
            .linearizable(CLUSTER_CALL_TIMEOUT)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let _guard = self.approving.lock().await;
        loop {
            let stored = StoredRecord::read(self.certificates.secrets(), host);
            let mut stored = stored.map_err(|unreadable| failed(unreadable.to_string()))?;
            if stored.record.approved_at.is_some() {
                return Ok(());
            }
            self.check_limits(settings)?;
            stored.record.approved_at = Some(wall_clock_s());
            match stored.save(&NodeEnvironment::new(&self.certificates, None)).await {
                Err(SecretError::Conflict { .. }) => {}
                saved => return saved.map_err(|error| failed(error.to_string())),
            }
        }
    }

    fn check_limits(&self, OnDemand { rate, per, .. }: &OnDemand) -> Result<(), Rejection> {
        // The installed inventory may lack the latest approvals.
        let inventory =
            self.certificates.inventory().reload(self.certificates.secrets(), &self.certificates.table());
        let (approvals, now) =
            (inventory.0.values().filter_map(|one| one.record.approved_at), wall_clock_s());
        if approvals.clone().count() >= HOSTS_MAX {
            Err(Rejection::Limited(format!(
                "the cluster has the maximum of {HOSTS_MAX} on-demand certificates"
            )))
        } else if approvals.filter(|at| now.abs_diff(*at) < per.as_secs()).count() >= *rate {
            Err(Rejection::Limited(format!(
                "{rate} new hosts were approved within {per:?}: wait, or raise `on_demand.rate`"
            )))
        } else {
            Ok(())
        }
    }
}

/// Calls the `ask` URL. `host` needs no escaping, because rustls accepts only DNS names as SNI.
pub(super) async fn is_allowed(OnDemand { ask, .. }: &OnDemand, host: &str) -> Result<bool, String> {
    let url = format!("{ask}{}domain={host}", if ask.contains('?') { '&' } else { '?' });
    let exchange = async {
        let request = Request::get(url).body(Bytes::new()).map_err(|error| error.to_string())?;
        let client = url_client(!ask.starts_with("http://"), None).await?;
        fetch(&client, request, ASK_RESPONSE_BYTES_MAX).await
    };
    let response =
        timeout(ASK_TIMEOUT, exchange).await.unwrap_or_else(|_| Err("no response in time".to_owned()));
    let status =
        response.map_err(|reason| format!("the request to `on_demand.ask` failed: {reason}"))?.status();
    match status.as_u16() {
        408 | 429 | 500.. => Err(format!("`on_demand.ask` responds with {status}")),
        _ => Ok(status.is_success()),
    }
}
