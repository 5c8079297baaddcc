//! Installs the recorded certificates and challenge responses in this node's proxy, and reports their status.
//!
//! A routing table receives its certificates before it becomes active. A certificate is persisted before it
//! is served, so that a restart never falls back to an older or self-signed one. An unreadable record is
//! ignored.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;
use tokio::{sync::watch, time::Instant};

use super::{
    internal,
    record::{CERTIFICATE_RECORD_PREFIX, RENEWAL_REQUEST_PREFIX, Record, StoredRecord},
};
use crate::{
    config::{
        certificates::ValidatedCertificate,
        document::{Acme, Challenge},
    },
    control::secrets::{SecretError, Secrets},
    proxy::{ChallengeResponses, Proxy, RoutingTable},
    telemetry::metrics,
};

/// Timeout for querying which certificate a peer serves. A peer that does not respond in time is considered
/// down.
const NODE_REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval for polling the peers that have not yet received a new certificate or ACME challenge response.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// This node's view of the certificates that the cluster manages. Cheap to clone.
#[derive(Clone)]
pub struct Certificates(Arc<Inner>);

struct Inner {
    secrets: Secrets,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    /// The stored state of each managed certificate in the most recently updated routing table, by
    /// certificate name.
    cached: Mutex<BTreeMap<String, CachedRecord>>,
    /// The numbers of failed and of successful certificate orders on this node, by certificate name.
    counts: Mutex<BTreeMap<String, [u64; 2]>>,
    /// Ensures that only one task at a time installs certificates in a routing table. It is an async mutex
    /// because it is held across an await.
    update_lock: tokio::sync::Mutex<()>,
    refreshes: watch::Sender<()>,
}

#[derive(Clone, Default)]
struct CachedRecord {
    revision: u64,
    record: Arc<Record>,
    certified: Option<Arc<ValidatedCertificate>>,
}

/// The status of a managed certificate. Times are Unix seconds.
#[derive(Debug, Default)]
pub struct Progress {
    /// The CA that issued the current certificate, unless the certificate was imported.
    pub issuer: Option<String>,
    /// Whether the current certificate covers all domains, and was imported or issued by a configured CA.
    pub is_issued: bool,
    /// The revision of this certificate's stored state that a node must have applied in order to serve the
    /// current certificate.
    pub issued_revision: u64,
    /// Whether the latest attempt failed, or renewal is impossible because secrets cannot be decrypted.
    pub is_failing: bool,
    /// The reason why an attempt failed or cannot start, with advice for the operator.
    pub error: Option<String>,
    /// The time of the next order.
    pub next_attempt: Option<i64>,
}

/// The outcome of a renewal that an operator requested.
#[derive(Debug)]
pub enum Renewing {
    /// A new certificate is stored at this revision.
    Done(u64),
    /// The attempt failed with this error, and will be retried.
    Failed(String),
}

impl Certificates {
    /// Creates an empty certificate cache, which [`Self::refresh`] fills.
    #[must_use]
    pub fn new(secrets: Secrets, cluster: Cluster, proxy: Arc<Proxy>) -> Self {
        let (cached, counts, update_lock, refreshes) = Default::default();
        Self(Arc::new(Inner { secrets, cluster, proxy, cached, counts, update_lock, refreshes }))
    }

    /// Refreshes the proxy's certificates whenever a secret changes. Runs until the future is dropped.
    pub async fn run(self) {
        let mut changes = self.0.secrets.changes();
        loop {
            self.refresh().await;
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Installs the recorded certificates in the active routing table.
    pub async fn refresh(&self) {
        let _guard = self.0.update_lock.lock().await;
        self.install_certificates(&self.0.proxy.table()).await;
        self.0.refreshes.send_replace(());
    }

    /// Installs the recorded certificates in a table that is about to be activated. Call [`Self::refresh`]
    /// after the activation.
    pub async fn prepare(&self, table: &RoutingTable) {
        let _guard = self.0.update_lock.lock().await;
        self.install_certificates(table).await;
    }

    async fn install_certificates(&self, table: &RoutingTable) {
        let certificates = &table.routing.certificates;
        let before = self.0.cached.lock().clone();
        let read = |name: &str| (name.to_owned(), self.reload_certificate_if_changed(name, before.get(name)));
        let cached: BTreeMap<String, CachedRecord> =
            certificates.managed().map(|(name, _)| read(name)).collect();
        let revisions =
            |all: &BTreeMap<String, CachedRecord>| all.values().map(|one| one.revision).collect::<Vec<_>>();
        if revisions(&cached) != revisions(&before) {
            self.0.cluster.keep_applied().await;
        }
        certificates
            .answers
            .store(Arc::new(collect_challenge_responses(cached.values().map(|one| &*one.record))));
        for (name, managed) in certificates.managed() {
            // `name` may be missing from `cached`, because a change to a certificate file during the await
            // above can add an ACME-managed certificate.
            let CachedRecord { certified, revision, .. } = cached.get(name).cloned().unwrap_or_default();
            managed.show(certified, revision);
        }
        self.0.counts.lock().retain(|name, _| cached.contains_key(name));
        *self.0.cached.lock() = cached;
    }

    fn reload_certificate_if_changed(&self, name: &str, before: Option<&CachedRecord>) -> CachedRecord {
        let before = before.cloned().unwrap_or_default();
        if self.0.secrets.revision(&format!("{CERTIFICATE_RECORD_PREFIX}{name}")).unwrap_or(0)
            == before.revision
        {
            return before;
        }
        let Some(StoredRecord { revision, record, .. }) = StoredRecord::read(&self.0.secrets, name) else {
            return before;
        };
        let certified = match &record.issued {
            Some(issued) if record.issued != before.record.issued => {
                ValidatedCertificate::new(&issued.chain, &issued.key).ok().map(Arc::new).or(before.certified)
            }
            // Keep serving the cached certificate if the stored one is unchanged, or if restoring a backup
            // has removed it. The only alternative would be a self-signed certificate.
            _ => before.certified,
        };
        CachedRecord { revision, record: Arc::new(record), certified }
    }

    pub(crate) fn secrets(&self) -> &Secrets {
        &self.0.secrets
    }

    /// Subscribes to refreshes of the active table's certificates.
    pub(super) fn subscribe_to_refreshes(&self) -> watch::Receiver<()> {
        self.0.refreshes.subscribe()
    }

    /// Returns the cached record of a certificate, or an empty record if it has not been read yet.
    pub(super) fn record(&self, name: &str) -> Arc<Record> {
        self.0.cached.lock().get(name).map(|cached| Arc::clone(&cached.record)).unwrap_or_default()
    }

    pub(super) fn count_order_outcome(&self, name: &str, is_issued: bool) {
        self.0.counts.lock().entry(name.to_owned()).or_default()[usize::from(is_issued)] += 1;
    }

    /// Waits until every live node serves the record at `revision`. Returns the names of the nodes that still
    /// lag after `timeout`.
    pub async fn nodes_behind(&self, name: &str, revision: u64, timeout: Duration) -> Vec<String> {
        let (deadline, names) = (Instant::now() + timeout, [name.to_owned()]);
        loop {
            let nodes = self.0.cluster.member_certificates(&names, NODE_REPORT_TIMEOUT).await.into_iter();
            let behind =
                nodes.filter(|(_, reports)| reports.iter().flatten().any(|one| one.revision < revision));
            let behind: Vec<String> = behind.map(|(member, _)| member.name).collect();
            if behind.is_empty() || Instant::now() >= deadline {
                return behind;
            }
            tokio::time::sleep(NODE_POLL_INTERVAL).await;
        }
    }

    /// Returns the reason why this node cannot decrypt the record of a managed certificate, if any.
    #[must_use]
    pub fn problem(&self, name: &str) -> Option<String> {
        let is_ordered = self.0.cached.lock().contains_key(name);
        self.0.secrets.problem().filter(|_| is_ordered)
    }

    /// Returns the status of the certificate `name` with respect to the settings `acme`.
    #[must_use]
    pub fn progress(&self, name: &str, acme: &Acme) -> Progress {
        let before = self.0.cached.lock().get(name).cloned();
        let CachedRecord { revision, record, certified } =
            self.reload_certificate_if_changed(name, before.as_ref());
        let issuer = record.issued.as_ref().and_then(|issued| issued.directory.clone());
        let is_issued = certified.is_some_and(|one| acme.domains.iter().all(|domain| one.covers(domain)))
            && issuer
                .as_ref()
                .is_none_or(|issuer| acme.directories().iter().any(|named| named.to_string() == *issuer));
        let next_attempt = match &record.error {
            Some(_) => Some(record.next_step).filter(|at| *at > 0),
            None => record.renew_at.filter(|_| is_issued),
        };
        // Being unable to decrypt the cluster's secrets counts as a failure only once a certificate has been
        // issued. Before that, the encryption key may be new and still on its way to this node.
        let problem = self.0.secrets.problem();
        Progress {
            is_failing: record.error.is_some() || (is_issued && problem.is_some()),
            issuer,
            is_issued,
            issued_revision: record
                .issued
                .as_ref()
                .map_or(revision, |issued| issued.after_revision + 1)
                .min(revision),
            error: problem.or_else(|| record.error.clone()),
            next_attempt,
        }
    }

    /// Requests an immediate renewal and waits for the leader's attempt. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if storing the request failed or has an unknown outcome.
    pub async fn renew(&self, name: &str) -> Result<Renewing, SecretError> {
        let secrets = &self.0.secrets;
        let mut changes = secrets.changes();
        let read = || {
            StoredRecord::read(secrets, name)
                .map(|stored| (stored.revision, stored.record))
                .unwrap_or_default()
        };
        let (_, before) = read();
        let replaced = before.issued_fingerprint();
        secrets.put(&format!("{RENEWAL_REQUEST_PREFIX}{name}"), replaced.as_bytes(), None).await?;
        loop {
            let (revision, record) = read();
            if record.issued_fingerprint() != replaced {
                return Ok(Renewing::Done(revision));
            }
            if let Some(error) =
                record.error.filter(|_| record.is_requested && record.failures != before.failures)
            {
                return Ok(Renewing::Failed(error));
            }
            changes.changed().await.map_err(|_| SecretError::Unknown("this node is stopping".into()))?;
        }
    }

    /// Returns the internal CA's root certificate in PEM, or `None` if that CA has not been used yet.
    #[must_use]
    pub fn root(&self) -> Option<String> {
        internal::root_certificate_pem(&self.0.secrets)
    }

    /// Returns the ACME metrics for a Prometheus scrape.
    #[must_use]
    pub fn families(&self) -> Vec<MetricFamily> {
        let (cached, counts) = (self.0.cached.lock().clone(), self.0.counts.lock().clone());
        if cached.is_empty() {
            return Vec::new();
        }
        let orders = cached.keys().flat_map(|name| {
            let counts = ["failed", "issued"].into_iter().zip(counts.get(name).copied().unwrap_or_default());
            counts
                .map(move |(result, count)| (vec![("certificate", name.as_str()), ("result", result)], count))
        });
        let gauge = |name, help, value: fn(&CachedRecord) -> f64| {
            metrics::gauge(
                name,
                help,
                cached.iter().map(|(name, one)| (vec![("certificate", name.as_str())], value(one))),
            )
        };
        vec![
            metrics::counter(
                metrics::ACME_ORDERS_TOTAL,
                "Attempts of this node to get a certificate.",
                orders,
            ),
            gauge(metrics::ACME_FAILURES, "Attempts in a row that got no certificate.", |one| {
                one.record.failures.into()
            }),
            gauge(metrics::ACME_LIFE_LEFT_RATIO, "The share of a certificate's life that is left.", |one| {
                one.certified.as_ref().map_or(0.0, |certified| certified.life_left())
            }),
        ]
    }
}

fn collect_challenge_responses<'a>(records: impl Iterator<Item = &'a Record>) -> ChallengeResponses {
    let mut answers = ChallengeResponses::default();
    for answer in records.filter_map(|record| record.order.as_ref()).flat_map(|order| &order.answers) {
        if answer.challenge == Challenge::Http01.name() {
            answers.add_http(&answer.token, &answer.key_authorization);
        } else if answer.challenge == Challenge::TlsAlpn01.name()
            && let Err(reason) = answers.add_tls(&answer.domain, &answer.key_authorization)
        {
            tracing::warn!(
                domain = answer.domain,
                reason,
                "cannot prepare the response to an ACME challenge; domain validation may fail"
            );
        }
    }
    answers
}
