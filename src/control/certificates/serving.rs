//! Every node's part: what the records have becomes what the proxy shows and answers, and what operators are told.
//!
//! Invariants: a table has its certificates before it is in force, and the disk knows of a certificate before it is shown, so
//! that no restart shows a self-signed or an older one; a record that cannot be read changes nothing. Neighbours: `publish`
//! shows each new table, `admin::certificates` asks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;
use tokio::{sync::watch, time::Instant};

use super::{
    internal,
    record::{RECORDS, REQUESTS, Record, Stored},
};
use crate::{
    config::{
        certificates::Certified,
        document::{Acme, Challenge},
    },
    control::secrets::{SecretError, Secrets},
    proxy::{ChallengeResponses, Proxy, RoutingTable},
    telemetry::metrics,
};

/// How long a node may take to say anything before it counts as dead.
const ALIVE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Between two questions to nodes that are behind.
const ASK_PAUSE: Duration = Duration::from_millis(50);

/// The certificates that the cluster orders, as this node knows them. Cheap to clone.
#[derive(Clone)]
pub struct Certificates(Arc<Inner>);

struct Inner {
    secrets: Secrets,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    /// Those of the table that was shown last.
    known: Mutex<BTreeMap<String, Known>>,
    /// By certificate: this node's attempts that failed, and that succeeded.
    counts: Mutex<BTreeMap<String, [u64; 2]>>,
    /// One table is shown at a time; it is held across awaits, the others are not.
    showing: tokio::sync::Mutex<()>,
    shown: watch::Sender<()>,
}

#[derive(Clone, Default)]
struct Known {
    revision: u64,
    record: Arc<Record>,
    certified: Option<Arc<Certified>>,
}

/// Where the ordering of a certificate stands. Times are in seconds since 1970.
#[derive(Debug, Default)]
pub struct Progress {
    /// The CA that issued the current one, if the cluster ordered it.
    pub issuer: Option<String>,
    /// Whether the current one is for all domains, and of a CA that the document names.
    pub is_issued: bool,
    /// A node that shows the record at this revision shows the current one.
    pub issued_revision: u64,
    /// Whether the last attempt failed, or none can be made to replace the current one.
    pub is_failing: bool,
    /// Why, or why there has been none yet; and what to do.
    pub error: Option<String>,
    /// When the CA is next asked for a certificate.
    pub next_attempt: Option<i64>,
}

/// How an operator's wish to renew ended.
#[derive(Debug)]
pub enum Renewing {
    /// There is a new certificate, at this revision.
    Done(u64),
    /// The attempt failed, and more will be made.
    Failed(String),
}

// === impl Certificates ===

impl Certificates {
    /// Knows none yet.
    #[must_use]
    pub fn new(secrets: Secrets, cluster: Cluster, proxy: Arc<Proxy>) -> Self {
        let (known, counts, showing, shown) = Default::default();
        Self(Arc::new(Inner { secrets, cluster, proxy, known, counts, showing, shown }))
    }

    /// Shows every change of a record; ends by being dropped.
    pub async fn run(self) {
        let mut changes = self.0.secrets.changes();
        loop {
            self.refresh().await;
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Gives the table in force what the records have.
    pub async fn refresh(&self) {
        let _turn = self.0.showing.lock().await;
        self.fill(&self.0.proxy.table()).await;
        self.0.shown.send_replace(());
    }

    /// The same for a table that is about to be in force; [`Self::refresh`] is to follow once it is.
    pub async fn prepare(&self, table: &RoutingTable) {
        let _turn = self.0.showing.lock().await;
        self.fill(table).await;
    }

    async fn fill(&self, table: &RoutingTable) {
        let certificates = &table.routing.certificates;
        let before = self.0.known.lock().clone();
        let read = |name: &str| (name.to_owned(), self.read(name, before.get(name)));
        let known: BTreeMap<String, Known> = certificates.managed().map(|(name, _)| read(name)).collect();
        let revisions =
            |all: &BTreeMap<String, Known>| all.values().map(|one| one.revision).collect::<Vec<_>>();
        if revisions(&known) != revisions(&before) {
            self.0.cluster.keep_applied().await;
        }
        certificates.answers.store(Arc::new(answers(known.values().map(|one| &*one.record))));
        for (name, managed) in certificates.managed() {
            // A file may have changed meanwhile, and with it which of them are needed.
            let Known { certified, revision, .. } = known.get(name).cloned().unwrap_or_default();
            managed.show(certified, revision);
        }
        self.0.counts.lock().retain(|name, _| known.contains_key(name));
        *self.0.known.lock() = known;
    }

    fn read(&self, name: &str, before: Option<&Known>) -> Known {
        let before = before.cloned().unwrap_or_default();
        if self.0.secrets.revision(&format!("{RECORDS}{name}")).unwrap_or(0) == before.revision {
            return before;
        }
        let Some(Stored { revision, record, .. }) = Stored::read(&self.0.secrets, name) else {
            return before;
        };
        let certified = match &record.issued {
            Some(issued) if record.issued != before.record.issued => {
                Certified::new(&issued.chain, &issued.key).ok().map(Arc::new).or(before.certified)
            }
            // Without one after a restore, what is shown is better than a self-signed one.
            _ => before.certified,
        };
        Known { revision, record: Arc::new(record), certified }
    }

    pub(super) fn secrets(&self) -> &Secrets {
        &self.0.secrets
    }

    /// Tells when the table in force was given something.
    pub(super) fn shown(&self) -> watch::Receiver<()> {
        self.0.shown.subscribe()
    }

    /// An empty one, if the certificate is yet to be read.
    pub(super) fn record(&self, name: &str) -> Arc<Record> {
        self.0.known.lock().get(name).map(|known| Arc::clone(&known.record)).unwrap_or_default()
    }

    pub(super) fn count(&self, name: &str, is_issued: bool) {
        self.0.counts.lock().entry(name.to_owned()).or_default()[usize::from(is_issued)] += 1;
    }

    /// Waits until every live node shows the certificate's record at `revision`; returns those that do not after `timeout`.
    pub async fn nodes_behind(&self, name: &str, revision: u64, timeout: Duration) -> Vec<String> {
        let (deadline, names) = (Instant::now() + timeout, [name.to_owned()]);
        loop {
            let nodes = self.0.cluster.member_certificates(&names, ALIVE_TIMEOUT).await.into_iter();
            let behind =
                nodes.filter(|(_, reports)| reports.iter().flatten().any(|one| one.revision < revision));
            let behind: Vec<String> = behind.map(|(member, _)| member.name).collect();
            if behind.is_empty() || Instant::now() >= deadline {
                return behind;
            }
            tokio::time::sleep(ASK_PAUSE).await;
        }
    }

    /// Why this node cannot read the record of a certificate that the cluster orders.
    #[must_use]
    pub fn problem(&self, name: &str) -> Option<String> {
        let is_ordered = self.0.known.lock().contains_key(name);
        self.0.secrets.problem().filter(|_| is_ordered)
    }

    /// Where the certificate stands that is ordered so.
    #[must_use]
    pub fn progress(&self, name: &str, acme: &Acme) -> Progress {
        let before = self.0.known.lock().get(name).cloned();
        let Known { revision, record, certified } = self.read(name, before.as_ref());
        let issuer = record.issued.as_ref().and_then(|issued| issued.directory.clone());
        let is_issued = certified.is_some_and(|one| acme.domains.iter().all(|domain| one.covers(domain)))
            && issuer
                .as_ref()
                .is_none_or(|issuer| acme.directories().iter().any(|named| named.to_string() == *issuer));
        let next_attempt = match &record.error {
            Some(_) => Some(record.next_step).filter(|at| *at > 0),
            None => record.renew_at.filter(|_| is_issued),
        };
        // A node lacks the key for a moment after the cluster has made it.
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

    /// Has the leader replace the certificate now, and waits for its attempt. The caller bounds the time.
    ///
    /// # Errors
    /// That the wish was not stored, or may not have been.
    pub async fn renew(&self, name: &str) -> Result<Renewing, SecretError> {
        let secrets = &self.0.secrets;
        let mut changes = secrets.changes();
        let read =
            || Stored::read(secrets, name).map(|stored| (stored.revision, stored.record)).unwrap_or_default();
        let (_, before) = read();
        let replaced = before.issued_fingerprint();
        secrets.put(&format!("{REQUESTS}{name}"), replaced.as_bytes(), None).await?;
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

    /// The certificate of the cluster's own CA in PEM; none: it has issued nothing yet.
    #[must_use]
    pub fn root(&self) -> Option<String> {
        internal::root(&self.0.secrets)
    }

    /// For a scrape.
    #[must_use]
    pub fn families(&self) -> Vec<MetricFamily> {
        let (known, counts) = (self.0.known.lock().clone(), self.0.counts.lock().clone());
        if known.is_empty() {
            return Vec::new();
        }
        let orders = known.keys().flat_map(|name| {
            let counts = ["failed", "issued"].into_iter().zip(counts.get(name).copied().unwrap_or_default());
            counts
                .map(move |(result, count)| (vec![("certificate", name.as_str()), ("result", result)], count))
        });
        let gauge = |name, help, value: fn(&Known) -> f64| {
            metrics::gauge(
                name,
                help,
                known.iter().map(|(name, one)| (vec![("certificate", name.as_str())], value(one))),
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

fn answers<'a>(records: impl Iterator<Item = &'a Record>) -> ChallengeResponses {
    let mut answers = ChallengeResponses::default();
    for answer in records.filter_map(|record| record.order.as_ref()).flat_map(|order| &order.answers) {
        if answer.challenge == Challenge::Http01.name() {
            answers.add_http(&answer.token, &answer.key_authorization);
        } else if answer.challenge == Challenge::TlsAlpn01.name()
            && let Err(reason) = answers.add_tls(&answer.domain, &answer.key_authorization)
        {
            tracing::warn!(domain = answer.domain, reason, "this node cannot answer a CA's challenge");
        }
    }
    answers
}
