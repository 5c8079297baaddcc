//! Installs the recorded certificates and challenge responses in this node's proxy, and reports their status.
//!
//! A routing table receives its certificates before it becomes active. A certificate is persisted before it
//! is served, so that a restart never falls back to an older or self-signed one. If a record becomes
//! unreadable, the certificate that was read before stays in use.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_cluster::{CertificateReport, Cluster};
use gogate_config::document::{Acme, Challenge};
use gogate_proxy::{CertificateStore, ChallengeResponses, OnDemandRequest, Proxy, RoutingTable};
use gogate_telemetry::{clock::wall_clock_s, metrics};
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use super::{
    internal,
    inventory::{CachedRecord, Inventory, on_demand_template},
    record::{CERTIFICATE_RECORD_PREFIX, ChallengeAnswer, RENEWAL_REQUEST_PREFIX, StoredRecord},
};
use crate::secrets::{SecretError, Secrets};

/// Timeout for querying which certificate a peer serves. A peer that does not respond in time is considered
/// down.
const NODE_REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval for polling the peers that have not yet received a new certificate or ACME challenge response.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of handshakes whose request for an on-demand certificate has not been received yet.
const ON_DEMAND_QUEUE_MAX: usize = 1024;

/// This node's view of the certificates that the cluster manages. Cheap to clone.
#[derive(Clone)]
pub struct Certificates(Arc<Inner>);

struct Inner {
    secrets: Secrets,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    /// The records as they were last installed in a routing table.
    inventory: Mutex<Arc<Inventory>>,
    /// The numbers of failed and of successful certificate orders on this node, by certificate name.
    counts: Mutex<BTreeMap<String, [u64; 2]>>,
    /// Ensures that only one task at a time installs certificates in a routing table. It is an async mutex
    /// because it is held across an await.
    installed: tokio::sync::Mutex<ProxyData>,
    refreshes: watch::Sender<()>,
    on_demand_queue: tokio::sync::Mutex<mpsc::Receiver<OnDemandRequest>>,
    /// The number of decisions about new on-demand hosts on this node, by result.
    on_demand_counts: Mutex<BTreeMap<&'static str, u64>>,
}

/// The values that the proxy was last given. They are expensive to build, and are reused while their sources
/// are unchanged.
#[derive(Default)]
struct ProxyData {
    store: Arc<CertificateStore>,
    answers: Vec<ChallengeAnswer>,
    responses: Arc<ChallengeResponses>,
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
        let (inventory, counts, refreshes, on_demand_counts) = Default::default();
        let (requests, queue) = mpsc::channel(ON_DEMAND_QUEUE_MAX);
        let mut store = CertificateStore::default();
        store.requests = Some(requests);
        let installed = ProxyData { store: Arc::new(store), ..ProxyData::default() }.into();
        Self(Arc::new(Inner {
            secrets,
            cluster,
            proxy,
            inventory,
            counts,
            installed,
            refreshes,
            on_demand_queue: queue.into(),
            on_demand_counts,
        }))
    }

    /// Refreshes the proxy's certificates whenever a secret changes. Runs until the future is dropped.
    pub async fn run(self) {
        let mut changes = self.0.secrets.changes();
        loop {
            self.refresh().await;
            tokio::time::sleep(self.inventory().pause_between_scans()).await;
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Installs the recorded certificates in the active routing table.
    pub async fn refresh(&self) {
        let mut installed = self.0.installed.lock().await;
        self.install_certificates(&self.0.proxy.table(), &mut installed).await;
        self.0.refreshes.send_replace(());
    }

    /// Installs the recorded certificates in a table that is about to be activated. Call [`Self::refresh`]
    /// after the activation.
    pub async fn prepare(&self, table: &RoutingTable) {
        let mut installed = self.0.installed.lock().await;
        self.install_certificates(table, &mut installed).await;
    }

    async fn install_certificates(&self, table: &RoutingTable, installed: &mut ProxyData) {
        let (certificates, before) = (&table.routing.certificates, self.inventory());
        let inventory = before.reload(&self.0.secrets, table);
        if !inventory.has_same_revisions(&before) {
            self.0.cluster.keep_applied().await;
        }
        installed.update(&inventory, &before, table);
        certificates.answers.store(Arc::clone(&installed.responses));
        certificates.store.store(Arc::clone(&installed.store));
        for (name, managed) in certificates.managed_or_superseded() {
            let (CachedRecord { certified, revision, .. }, domains) =
                (inventory.get(name), &managed.acme.domains);
            let stored = || {
                installed
                    .store
                    .best_for(domains.first()?, wall_clock_s())
                    .filter(|stored| domains.iter().all(|domain| stored.covers(domain)))
                    .cloned()
            };
            managed.show(certified.or_else(stored), revision);
        }
        self.0.counts.lock().retain(|name, _| certificates.get(name).is_some());
        *self.0.inventory.lock() = Arc::new(inventory);
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.0.cluster
    }

    pub(super) fn table(&self) -> Arc<RoutingTable> {
        self.0.proxy.table()
    }

    pub(crate) fn secrets(&self) -> &Secrets {
        &self.0.secrets
    }

    /// Subscribes to refreshes of the active table's certificates.
    pub(super) fn subscribe_to_refreshes(&self) -> watch::Receiver<()> {
        self.0.refreshes.subscribe()
    }

    pub(super) fn inventory(&self) -> Arc<Inventory> {
        Arc::clone(&self.0.inventory.lock())
    }

    /// Returns the revision of a certificate's record in this node's replica, or 0 if there is no record.
    pub(super) fn stored_revision(&self, name: &str) -> u64 {
        self.0.secrets.revision(&format!("{CERTIFICATE_RECORD_PREFIX}{name}")).unwrap_or(0)
    }

    /// Returns the inventory once it includes the latest record of `name` that this node has applied.
    pub(super) async fn inventory_with(&self, name: &str) -> Arc<Inventory> {
        let (mut refreshes, stored) = (self.subscribe_to_refreshes(), self.stored_revision(name));
        // Prefer to wait for the refresh in `run`, which many concurrent orders can share.
        let shared = async {
            while self.inventory().get(name).revision < stored && refreshes.changed().await.is_ok() {}
        };
        if tokio::time::timeout(NODE_REPORT_TIMEOUT, shared).await.is_err() {
            self.refresh().await;
        }
        self.inventory()
    }

    /// Returns the active settings of a certificate, or `None` if the cluster does not order or renew it.
    pub fn settings(&self, name: &str) -> Option<Acme> {
        self.inventory().settings(&self.table(), name)
    }

    /// Returns the settings of all on-demand certificates, by host.
    pub fn on_demand_certificates(&self) -> Vec<(String, Acme)> {
        let (inventory, table) = (self.inventory(), self.table());
        inventory
            .on_demand(&table)
            .into_iter()
            .filter_map(|(host, _)| Some((host.to_owned(), inventory.settings(&table, host)?)))
            .collect()
    }

    /// Returns the state of an on-demand certificate on this node, or `None` if `name` is not an approved
    /// host.
    pub(crate) fn on_demand_report(&self, name: &str) -> Option<CertificateReport> {
        on_demand_template(&self.table(), name)?;
        let CachedRecord { revision, record, certified } = self.inventory().get(name);
        record.approved_at.map(|_| CertificateReport {
            not_after: certified.map(|one| one.not_after()),
            revision,
            ..CertificateReport::default()
        })
    }

    pub(super) async fn next_on_demand_request(&self) -> Option<OnDemandRequest> {
        self.0.on_demand_queue.lock().await.recv().await
    }

    pub(super) fn count_on_demand_decision(&self, result: &'static str) {
        *self.0.on_demand_counts.lock().entry(result).or_default() += 1;
    }

    /// Returns the chain and the private key of a certificate in PEM, or `None` if it has not been issued.
    pub fn export(&self, name: &str) -> Option<(String, String)> {
        StoredRecord::read(&self.0.secrets, name).ok()?.record.issued.map(|issued| (issued.chain, issued.key))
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
        let is_ordered = self.settings(name).is_some();
        self.0.secrets.problem().filter(|_| is_ordered)
    }

    /// Returns the status of the certificate `name` with respect to the settings `acme`.
    #[must_use]
    pub fn progress(&self, name: &str, acme: &Acme) -> Progress {
        let CachedRecord { revision, record, certified } =
            self.inventory().get(name).reload(&self.0.secrets, name, self.stored_revision(name));
        let issuer = record.issued.as_ref().and_then(|issued| issued.directory.clone());
        let is_issued = certified.is_some_and(|one| match &record.issued {
            Some(issued) => issued.fits(&one, acme),
            None => acme.domains.iter().all(|domain| one.covers(domain)),
        });
        let waiting = record.order.as_ref().filter(|order| order.waiting_since.is_some());
        let waiting =
            waiting.map(|order| format!("{}: the CA is still {}", order.directory, order.activity()));
        let next_attempt = match record.error.as_ref().or(waiting.as_ref()) {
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
            error: problem.or_else(|| record.error.clone()).or(waiting),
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
        let read = || StoredRecord::read(secrets, name);
        // An unreadable record is reported below, because storing the request first explains a missing encryption key.
        let before = read().map(|stored| stored.record).unwrap_or_default();
        let replaced = before.issued_fingerprint();
        let request = format!("{RENEWAL_REQUEST_PREFIX}{name}");
        secrets.put(&request, replaced.as_bytes(), None).await?;
        loop {
            // The leader resets `next_step` before it removes the request, so a later retry time belongs to a
            // new failure.
            let has_begun = secrets.revision(&request).is_none();
            let StoredRecord { revision, record, .. } = match read() {
                Ok(stored) => stored,
                Err(unreadable) => return Ok(Renewing::Failed(unreadable.to_string())),
            };
            if record.issued_fingerprint() != replaced {
                return Ok(Renewing::Done(revision));
            }
            if let Some(error) = record.error.filter(|_| has_begun && record.next_step > 0) {
                return Ok(Renewing::Failed(error));
            }
            if before.approved_at.is_some() && record.approved_at.is_none() {
                return Ok(Renewing::Failed("`on_demand.ask` no longer approves the host".into()));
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
        let (inventory, table) = (self.inventory(), self.table());
        let mut families = self.document_families(&inventory, &table);
        if table.routing.certificates.on_demand().is_some() {
            families.extend(self.on_demand_families(&inventory, &table));
        }
        families
    }

    /// Returns totals for the on-demand certificates, because there may be too many for a series each.
    fn on_demand_families(&self, inventory: &Inventory, table: &RoutingTable) -> Vec<MetricFamily> {
        let (hosts, now) = (inventory.on_demand(table), wall_clock_s());
        let state = |cached: &CachedRecord| match cached.record.error {
            Some(_) => "failing",
            None if cached.is_valid_at(now) => "active",
            None => "pending",
        };
        let states = ["active", "pending", "failing"].map(|name| {
            (vec![("state", name)], hosts.iter().filter(|(_, cached)| state(cached) == name).count() as f64)
        });
        let mut counts = self.0.on_demand_counts.lock().clone();
        counts.entry("approved").or_default();
        let decisions = counts.into_iter().map(|(result, count)| (vec![("result", result)], count));
        vec![
            metrics::gauge(
                metrics::ACME_ON_DEMAND_CERTIFICATES,
                "On-demand certificates of the cluster.",
                states,
            ),
            metrics::counter(
                metrics::ACME_ON_DEMAND_REQUESTS_TOTAL,
                "Decisions of this node about new on-demand hosts.",
                decisions,
            ),
        ]
    }

    fn document_families(&self, inventory: &Inventory, table: &RoutingTable) -> Vec<MetricFamily> {
        let cached: BTreeMap<String, CachedRecord> = table
            .routing
            .certificates
            .managed()
            .map(|(name, _)| (name.to_owned(), inventory.get(name)))
            .collect();
        let counts = self.0.counts.lock().clone();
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

impl ProxyData {
    fn update(&mut self, inventory: &Inventory, before: &Inventory, table: &RoutingTable) {
        if !inventory.has_same_store(before) {
            let mut store = inventory.to_store();
            store.requests.clone_from(&self.store.requests);
            self.store = Arc::new(store);
        }
        let orders = inventory.0.iter().filter_map(|(name, one)| {
            one.record.order.as_ref().filter(|_| {
                one.record.approved_at.is_some() || table.routing.certificates.get(name).is_some()
            })
        });
        let answers: Vec<ChallengeAnswer> = orders.flat_map(|order| &order.answers).cloned().collect();
        if answers != self.answers {
            (self.responses, self.answers) = (Arc::new(collect_challenge_responses(&answers)), answers);
        }
    }
}

fn collect_challenge_responses(pending: &[ChallengeAnswer]) -> ChallengeResponses {
    let mut answers = ChallengeResponses::default();
    for answer in pending {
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
