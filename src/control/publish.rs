//! The only bridge between the planes: what the cluster agreed on becomes what the proxy runs.
//!
//! Invariants: the table always belongs to one document; what of the current one cannot run here refuses its requests, is
//! reported and tried again, and a document that was replaced never runs again; before a version is served, the disk knows that it is the current one, so
//! that a restart never serves an older one (P7); endpoints have a task of their own, and wait for no document. Neighbours:
//! `Cluster::changes` wakes it, `activation` makes ready what is staged, `endpoints` brings tables and their endpoints to the
//! proxy.

mod endpoints;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use gogate_cluster::{
    CertificateReport, Changes, Cluster, DryRun,
    state::{ChangeKind, Version},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Interval, MissedTickBehavior},
};
use tracing::{error, info, warn};

use self::endpoints::{Changed, Endpoints};
use super::{
    activation::{Ready, check_format},
    certificates::Certificates,
    discovery::Discovery,
    leases::FirstLeases,
    parts::{self, FailedPart, Unfit},
};
use crate::{
    config::{check, document::Document},
    proxy::{Names, Proxy, RoutingTable},
};

/// The least time between two publications of endpoints, so that a storm of registrations is taken in few steps; the first
/// one after a quiet time is published at once.
const INTERVAL: Duration = Duration::from_millis(10);

/// Between two tries of what could not be published.
const RETRY: Duration = Duration::from_secs(1);

/// The same at most: a try that waited for a disk or a busy machine must not keep a repaired file unused for minutes.
const RETRY_MAX: Duration = Duration::from_secs(15);

/// What a container says whose port is published before there is a document.
const NO_DOCUMENT: &str = "\
routes:
  - { name: none, respond: { status: 404, body: \"gogate runs, and has no gateway document yet: gogate config apply FILE\\n\" } }
";

/// What this node runs, for `/readyz`, `/metrics` and whoever asks.
#[derive(Debug, Default)]
pub struct Published {
    version: AtomicU64,
    once: watch::Sender<bool>,
    error: Mutex<String>,
    /// What of the current document does not run here.
    failed_parts: Mutex<Vec<FailedPart>>,
    services: Mutex<Arc<BTreeSet<String>>>,
    expirations: AtomicU64,
    /// What was read here last to be proposed, and has not come back to be run.
    proposed: Mutex<Option<(Arc<str>, Document)>>,
}

/// Carries changes from the cluster to the proxy.
pub struct Publisher {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    published: Arc<Published>,
    first_leases: Arc<FirstLeases>,
    discovery: Discovery,
    certificates: Certificates,
    endpoints: Arc<Endpoints>,
    /// The staged document, if this node can run it.
    ready: Option<Ready>,
    /// When the current document is tried again; none: it runs whole.
    retries_at: Option<Instant>,
    /// What the log last said of each certificate.
    warned: BTreeMap<String, String>,
}

/// What is to be done about documents.
#[derive(Debug, Default)]
struct Work {
    /// The current document.
    whole: bool,
    /// The staged document: there is another one, or none any more.
    staged: bool,
}

/// The same, from the task that takes the cluster's changes to the one that compiles.
#[derive(Debug, Default)]
struct Pending {
    work: Mutex<Work>,
    added: Notify,
}

/// What a node says of a version that it cannot run; [`refusal_of`] reads it.
#[must_use]
pub fn refusal(version: u64, reason: &str) -> String {
    format!("version {version}: {reason}")
}

/// Whether `error`, as a node reported it, is about `version`; the reason then.
#[must_use]
pub fn refusal_of(version: u64, error: &str) -> Option<&str> {
    error.strip_prefix(&format!("version {version}: "))
}

fn no_document() -> RoutingTable {
    let document = check::document(NO_DOCUMENT).expect("a test reads it");
    RoutingTable::compile(0, &document, &BTreeMap::new(), &RoutingTable::default())
        .expect("a test compiles it")
}

/// Publishes endpoints as they change, and passes on what concerns documents, until the cluster is shut down.
async fn follow(
    mut changes: Changes,
    mut names: watch::Receiver<Arc<Names>>,
    endpoints: Arc<Endpoints>,
    published: Arc<Published>,
    pending: Arc<Pending>,
) {
    let mut retry = retries();
    loop {
        let mut changed = Changed::default();
        tokio::select! {
            mut next = changes.next() => {
                if next.is_none() {
                    return;
                }
                while let Some(batch) = next {
                    for change in batch.iter() {
                        let has_expired = matches!(change.kind, ChangeKind::Expired(_));
                        published.expirations.fetch_add(has_expired.into(), Ordering::Relaxed);
                        pending.add(&change.kind);
                        changed.add(&change.kind);
                    }
                    next = changes.next().now_or_never().flatten();
                }
            }
            _ = retry.tick() => endpoints.look_up_failed(2 * RETRY).await,
            // An error says that the node ends.
            Ok(()) = names.changed() => changed.named = true,
        }
        if endpoints.publish(changed).await {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

fn retries() -> Interval {
    let mut retries = tokio::time::interval(RETRY);
    retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
    retries
}

// === impl Published ===

impl Published {
    /// The version that runs here; 0: none.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Whether the state that this node started with has been published.
    #[must_use]
    pub fn once(&self) -> bool {
        *self.once.borrow()
    }

    /// Returns when it has been.
    pub async fn first(&self) {
        // The other end of it is in `self`.
        let _ = self.once.subscribe().wait_for(|once| *once).await;
    }

    /// Why the current document does not run here; empty if it does.
    #[must_use]
    pub fn error(&self) -> String {
        self.error.lock().clone()
    }

    /// What of the document that runs does not, and why.
    #[must_use]
    pub fn failed_parts(&self) -> Vec<FailedPart> {
        self.failed_parts.lock().clone()
    }

    /// The state of a certificate of the current document on this node.
    fn certificate(&self, proxy: &Proxy, name: &str) -> CertificateReport {
        let refused = Some(self.error()).filter(|error| !error.is_empty());
        let table = proxy.table();
        let Some(certificate) = table.routing.certificates.get(name) else {
            let problem = refused.unwrap_or_else(|| "this node does not run the current document yet".into());
            return CertificateReport { problem, ..CertificateReport::default() };
        };
        // The revision first: what is shown is then no older.
        let (revision, shown) = (certificate.revision(), certificate.certified());
        CertificateReport {
            domains: shown.as_ref().map(|shown| shown.domains()).unwrap_or_default(),
            not_after: shown.map(|shown| shown.not_after()),
            problem: certificate.problem().or(refused).or_else(|| certificate.warning()).unwrap_or_default(),
            revision,
        }
    }

    /// The services of the document that runs.
    #[must_use]
    pub fn services(&self) -> Arc<BTreeSet<String>> {
        self.services.lock().clone()
    }

    /// Says that `content`, which is this document, is about to be proposed: it need not be read a second time.
    pub fn will_run(&self, content: Arc<str>, document: Document) {
        *self.proposed.lock() = Some((content, document));
    }

    /// What `content` was read as, if it was the last.
    fn proposed(&self, content: &str) -> Option<Document> {
        let mut proposed = self.proposed.lock();
        proposed.take_if(|(known, _)| **known == *content).map(|(_, document)| document)
    }

    /// Instances that expired since this node started.
    #[must_use]
    pub fn expirations(&self) -> u64 {
        self.expirations.load(Ordering::Relaxed)
    }
}

// === impl Publisher ===

impl Publisher {
    /// Publishes nothing yet.
    #[must_use]
    pub fn new(
        cluster: Cluster,
        proxy: Arc<Proxy>,
        published: Arc<Published>,
        first_leases: Arc<FirstLeases>,
        discovery: Discovery,
        certificates: Certificates,
    ) -> Self {
        Self {
            endpoints: Arc::new(Endpoints::new(cluster.clone(), proxy.clone(), discovery.clone())),
            cluster,
            proxy,
            published,
            first_leases,
            discovery,
            certificates,
            ready: None,
            retries_at: None,
            warned: BTreeMap::new(),
        }
    }

    /// Publishes what is there, then every change, until the cluster is shut down. What could not be published
    /// is tried again: the port that was taken may be free by then.
    pub async fn run(mut self, changes: Changes) {
        let mut dry_runs = self.cluster.dry_runs();
        let (proxy, published) = (self.proxy.clone(), self.published.clone());
        let certificates = self.certificates.clone();
        self.cluster.report_certificates_with(move |name| {
            let mut report = published.certificate(&proxy, name);
            if let Some(problem) = certificates.problem(name) {
                report.problem = problem;
            }
            report
        });
        self.tell_nodes();
        let (pending, mut follower) = (Arc::<Pending>::default(), JoinSet::new());
        let (names, endpoints) = (self.discovery.changes(), self.endpoints.clone());
        follower.spawn(follow(changes, names, endpoints, self.published.clone(), pending.clone()));
        self.publish(Work { whole: true, staged: true }).await;
        self.published.once.send_replace(true);
        let mut retry = retries();
        loop {
            let mut work = Work::default();
            tokio::select! {
                _ = follower.join_next() => return,
                () = pending.added.notified() => work = pending.take(),
                _ = retry.tick() => {
                    self.tell_nodes();
                    self.warn_of_certificates();
                    work.whole = self.retries_at.is_some_and(|at| at <= Instant::now());
                }
                // What is staged holds ports: whether another document could have them is known once that one runs or
                // is refused.
                Some(dry_run) = dry_runs.recv(), if self.ready.is_none() => self.dry_run(dry_run).await,
            }
            self.publish(work).await;
        }
    }

    /// Tells the proxy which addresses are the nodes' own. They come and go without a change of the state.
    fn tell_nodes(&self) {
        let members = self.cluster.status().members;
        let told = members.into_iter().flat_map(|member| [member.admin, member.peer]).collect();
        self.proxy.forbidden().set_nodes(told, self.proxy.addresses().into_values());
    }

    /// Once for each warning: a certificate's file may have been replaced, or its end has come near.
    fn warn_of_certificates(&mut self) {
        let warnings = self.proxy.table().routing.certificates.warnings();
        for (certificate, warning) in &warnings {
            if self.warned.get(certificate) != Some(warning) {
                warn!(certificate, "{warning}");
            }
        }
        self.warned = warnings;
    }

    async fn publish(&mut self, work: Work) {
        if work.whole {
            let begun = Instant::now();
            let is_whole = self.publish_whole().await;
            // A large document takes long to compile: its tries take a small part of the time.
            self.retries_at =
                (!is_whole).then(|| Instant::now() + (begun.elapsed() * 20).clamp(RETRY, RETRY_MAX));
        }
        if work.staged {
            self.prepare().await;
        }
    }

    /// Makes ready what is staged, and tells the leader whether it can run here; drops what is not staged any more.
    async fn prepare(&mut self) {
        let staged = self.cluster.read(|state| state.documents().staged().cloned());
        let Some(staged) = staged else {
            self.ready = None;
            self.say_no_document(true).await;
            return;
        };
        if self.ready.as_ref().is_some_and(|ready| ready.version == staged.version) {
            return;
        }
        // What an earlier one reserved may be what this one needs.
        self.ready = None;
        self.say_no_document(false).await;
        let known = self.published.proposed(&staged.content);
        let made = self.make_new(staged.version, &staged.content, known).await;
        if let Ok(ready) = &made {
            self.first_leases.wait(&ready.table, &self.proxy.table(), true).await;
        }
        let said = made.map(|ready| self.ready = Some(ready)).map_err(|unfit| unfit.to_string());
        self.cluster.ready(staged.version, said);
    }

    /// Validates and compiles a document that is not active yet.
    async fn make_new(
        &self,
        version: u64,
        content: &Arc<str>,
        known: Option<Document>,
    ) -> Result<Ready, Unfit> {
        check_format(&self.cluster, content.clone()).await?;
        Ready::make(&self.cluster, &self.proxy, &self.discovery, version, content, known).await
    }

    /// Says whether a document could run here, as of one that is staged, and keeps nothing of it. Here and nowhere
    /// else, so that the ports that it takes for a moment are missed by none that is staged.
    async fn dry_run(&self, dry_run: DryRun) {
        let DryRun { content, reply } = dry_run;
        if !reply.is_closed() {
            self.say_no_document(false).await;
            let made = self.make_new(0, &content, None).await;
            // An error says that nobody waits for it any more.
            let _ = reply.send(made.map(drop).map_err(|unfit| unfit.to_string()));
            self.say_no_document(true).await;
        }
    }

    /// Where a listener is exposed, has clients told that there is no document yet; or no more, as the first one may want the
    /// port.
    async fn say_no_document(&self, says: bool) {
        if self.published.version() > 0 || !self.proxy.exposes("web") {
            return;
        }
        let has_none = self.cluster.read(|state| state.documents().current().is_none());
        let table = match (says && has_none, self.proxy.addresses().is_empty()) {
            (true, true) => no_document(),
            (false, false) => RoutingTable::default(),
            _ => return,
        };
        if let Err(error) = self.proxy.publish(table).await {
            info!(%error, "clients are not told that there is no gateway document yet");
        }
    }

    /// Puts the current document into force; false if something of it cannot run on this node, which is reported.
    async fn publish_whole(&mut self) -> bool {
        let Some(current) = self.cluster.read(|state| state.documents().current().cloned()) else {
            self.say_no_document(true).await;
            return true;
        };
        self.say_no_document(false).await;
        let unfit = match self.run_version(&current).await {
            Ok(()) => {
                self.said(current.version, String::new(), Vec::new());
                return true;
            }
            Err(unfit) => unfit,
        };
        // The process that this one takes over from runs all of it, and goes on until this one does.
        let unfit = match self.proxy.is_taking_over() {
            true => Some(unfit),
            false => self.run_in_parts(&current).await.err(),
        };
        if let Some(reason) = unfit {
            let running = self.published.version();
            let refused = refusal(current.version, &reason.to_string());
            if refused != self.published.error() {
                error!(version = current.version, running, %reason, "this node cannot run the gateway document: retrying");
            }
            self.said(running, refused, Vec::new());
        }
        false
    }

    /// Runs what can run here of the current document (P1), unless it does already.
    async fn run_in_parts(&mut self, current: &Arc<Version>) -> Result<(), Unfit> {
        let (cluster, proxy, discovery) = (&self.cluster, &self.proxy, &self.discovery);
        let made = Ready::make_in_parts(cluster, proxy, discovery, current.version, &current.content);
        let (ready, failed) = made.await?;
        if self.published.version() == current.version && self.published.failed_parts() == failed {
            return Ok(());
        }
        self.put_in_force(ready, current).await?;
        for FailedPart { part, reason } in &failed {
            error!(version = current.version, %part, %reason, "a part of the gateway document cannot run on this node: its requests are refused, retrying");
        }
        self.said(current.version, refusal(current.version, &parts::listed(&failed)), failed);
        Ok(())
    }

    async fn run_version(&mut self, version: &Arc<Version>) -> Result<(), Unfit> {
        let (cluster, proxy, discovery) = (&self.cluster, &self.proxy, &self.discovery);
        let ready = match self.ready.take_if(|ready| ready.version == version.version) {
            Some(ready) => ready.renewed(cluster, proxy, discovery).await?,
            None => Ready::make(cluster, proxy, discovery, version.version, &version.content, None).await?,
        };
        self.put_in_force(ready, version).await
    }

    async fn put_in_force(&mut self, ready: Ready, version: &Version) -> Result<(), Unfit> {
        self.first_leases.wait(&ready.table, &self.proxy.table(), false).await;
        self.cluster.keep_applied().await;
        self.certificates.prepare(&ready.table).await;
        let services = Arc::new(ready.services);
        let put = self.endpoints.put_in_force(ready.table, ready.reserved, services.clone());
        put.await.map_err(Unfit::Listener)?;
        *self.published.services.lock() = services;
        self.published.version.store(version.version, Ordering::Release);
        self.certificates.refresh().await;
        info!(version = version.version, by = %version.by, "gateway document active");
        for warning in &ready.warnings {
            warn!(version = version.version, %warning, "the gateway document has a mistake: apply a corrected one");
        }
        Ok(())
    }

    fn said(&self, version: u64, error: String, failed: Vec<FailedPart>) {
        *self.published.failed_parts.lock() = failed;
        self.published.error.lock().clone_from(&error);
        self.cluster.report(version, error);
    }
}

// === impl Pending ===

impl Pending {
    fn add(&self, change: &ChangeKind) {
        let (whole, staged) = match change {
            ChangeKind::Reset => (true, true),
            ChangeKind::Document(_) => (true, false),
            ChangeKind::Staged(_) | ChangeKind::Refused(_) => (false, true),
            ChangeKind::Registered(_)
            | ChangeKind::Deregistered(_)
            | ChangeKind::Updated { .. }
            | ChangeKind::Checked(_)
            | ChangeKind::Expired(_) => return,
        };
        let mut work = self.work.lock();
        work.whole |= whole;
        work.staged |= staged;
        self.added.notify_one();
    }

    fn take(&self) -> Work {
        std::mem::take(&mut self.work.lock())
    }
}

#[cfg(test)]
mod tests {
    use gogate_cluster::{
        ClusterConfig, Timers,
        state::{Command, FORMAT, Fate, NewDocument, Outcome, Registration},
    };

    use super::*;
    use crate::{
        control::{
            compile, discovery,
            secrets::{KeyFiles, Secrets},
        },
        proxy::ProxyConfig,
    };

    const TIMEOUT: Duration = Duration::from_secs(10);

    async fn cluster_of_one(folder: &tempfile::TempDir) -> Cluster {
        cluster_in_format(folder, FORMAT).await
    }

    async fn cluster_in_format(folder: &tempfile::TempDir, format: u8) -> Cluster {
        let config = ClusterConfig {
            name: "n1".into(),
            data_dir: folder.path().join("data"),
            cluster_name: "demo".into(),
            expect: 1,
            peers: Vec::new(),
            learner: false,
            temporary: false,
            listener: None,
            strangers: 0,
            advertise: "127.0.0.1:1".into(),
            admin: String::new(),
            secret: None,
            tls: None,
            build: String::new(),
            format,
            timers: Timers::default(),
            waits_for: watch::Sender::default(),
        };
        Cluster::start(config).await.unwrap()
    }

    fn publisher(cluster: &Cluster) -> (Arc<Proxy>, Publisher) {
        let config = ProxyConfig {
            workers: 1,
            bind: BTreeMap::new(),
            exposed: Vec::new(),
            drain_wait: Duration::ZERO,
            drain_deadline: Duration::ZERO,
            shares_ports: false,
            allows_loopback: false,
            own_ports: Vec::new(),
            access_log: None,
            traces: None,
        };
        let proxy = Arc::new(Proxy::start(config).unwrap());
        let (discovery, lookups) = discovery::channel(Vec::new());
        tokio::spawn(lookups.run());
        let secrets = Secrets::new(cluster.clone(), Arc::new(KeyFiles::new("/nonexistent".as_ref())));
        let certificates = Certificates::new(secrets, cluster.clone(), proxy.clone());
        let publisher = Publisher::new(
            cluster.clone(),
            proxy.clone(),
            Arc::default(),
            Arc::default(),
            discovery,
            certificates,
        );
        (proxy, publisher)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_document_with_a_key_of_a_newer_format_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = cluster_in_format(&folder, 5).await;
        cluster.propose(Command::RaiseFormat { to: 5 }, TIMEOUT).await.unwrap();
        let (_, mut publisher) = publisher(&cluster);
        let content = on_any_port("limits: { streams: 10 }");
        let document = NewDocument { expected: None, content, by: String::new(), at_ms: 0 };
        cluster.propose(Command::PutDocument(document), TIMEOUT).await.unwrap();
        publisher.publish(Work { staged: true, ..Work::default() }).await;
        let Fate::Refused { reason } = cluster.fate(1, TIMEOUT).await else { panic!("it was not refused") };
        assert!(reason.contains("`limits.streams` requires the storage format 6"), "{reason}");
        cluster.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_document_that_an_older_release_accepted_runs() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = cluster_of_one(&folder).await;
        let (_, mut publisher) = publisher(&cluster);
        let text = "listeners: { web: { address: '127.0.0.1:0' } }\nroutes: [{ name: a, match: { path: /a/* }, respond: {} }]";
        assert!(compile::check(text).is_err());
        let document = NewDocument { expected: None, content: text.into(), by: String::new(), at_ms: 0 };
        let staged = cluster.propose(Command::PutDocument(document), TIMEOUT).await;
        assert_eq!(staged, Ok(Outcome::Staged { version: 1 }));
        publisher.publish(Work { staged: true, ..Work::default() }).await;
        assert_eq!(cluster.fate(1, TIMEOUT).await, Fate::Activated);
        publisher.publish(Work { whole: true, ..Work::default() }).await;
        assert_eq!(publisher.published.version(), 1);
        cluster.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_registers_while_a_document_is_staged_is_there_once_it_runs() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = cluster_of_one(&folder).await;
        let (proxy, mut publisher) = publisher(&cluster);
        let content = on_any_port("services: { new: {} }");
        let document = NewDocument { expected: None, content, by: String::new(), at_ms: 0 };
        let staged = cluster.propose(Command::PutDocument(document), TIMEOUT).await;
        assert_eq!(staged, Ok(Outcome::Staged { version: 1 }));
        publisher.publish(Work { staged: true, ..Work::default() }).await;

        let registration = Registration {
            id: "a".into(),
            name: "new".into(),
            address: "10.0.0.1:80".into(),
            ttl_ms: 0,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        };
        cluster.propose(Command::Register(registration), TIMEOUT).await.unwrap();

        assert_eq!(cluster.fate(1, TIMEOUT).await, Fate::Activated);
        publisher.publish(Work { whole: true, ..Work::default() }).await;
        let backends = proxy.backends();
        let addresses: Vec<&str> = backends
            .iter()
            .flat_map(|service| &service.endpoints)
            .map(|endpoint| &*endpoint.address)
            .collect();
        assert_eq!(addresses, ["10.0.0.1:80"]);
        cluster.shutdown().await;
    }

    fn on_any_port(rest: &str) -> Arc<str> {
        format!("listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n{rest}").into()
    }

    async fn until_endpoints_are(proxy: &Proxy, expected: &[&str]) {
        let addresses = || {
            let endpoints = proxy.backends().into_iter().flat_map(|service| service.endpoints);
            endpoints.map(|endpoint| endpoint.address.to_string()).collect::<Vec<_>>()
        };
        let deadline = Instant::now() + 6 * TIMEOUT;
        while addresses() != expected {
            assert!(Instant::now() < deadline, "{:?}, not {expected:?}", addresses());
            tokio::time::sleep(INTERVAL).await;
        }
    }

    #[test]
    fn endpoints_change_while_a_document_is_compiled() {
        // Documents are compiled on its one thread for blocking work, which the test can hold. The cluster needs others.
        let mut control = tokio::runtime::Builder::new_multi_thread();
        let control = control.worker_threads(1).max_blocking_threads(1).enable_all().build().unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let folder = tempfile::tempdir().unwrap();
            let cluster = cluster_of_one(&folder).await;
            let (proxy, publisher) = publisher(&cluster);
            control.spawn(publisher.run(cluster.changes()));
            let stage = async |content: &str| {
                let document = NewDocument {
                    expected: None,
                    content: on_any_port(content),
                    by: String::new(),
                    at_ms: 0,
                };
                cluster.propose(Command::PutDocument(document), TIMEOUT).await.unwrap()
            };
            let register = async |name: &str, address: &str| {
                let registration = Registration {
                    id: name.into(),
                    name: name.into(),
                    address: address.into(),
                    ttl_ms: 0,
                    weight: 1,
                    metadata: BTreeMap::new(),
                    tags: Vec::new(),
                };
                cluster.propose(Command::Register(registration), TIMEOUT).await.unwrap();
            };
            stage("services: { a: {} }").await;
            register("a", "127.0.0.1:1").await;
            until_endpoints_are(&proxy, &["127.0.0.1:1"]).await;

            let (release, released) = std::sync::mpsc::channel::<()>();
            control.spawn_blocking(move || released.recv());
            assert_eq!(stage("services: { a: {}, b: {} }").await, Outcome::Staged { version: 2 });
            register("b", "127.0.0.1:2").await;
            register("a", "127.0.0.1:3").await;
            until_endpoints_are(&proxy, &["127.0.0.1:3"]).await;
            drop(release);
            until_endpoints_are(&proxy, &["127.0.0.1:3", "127.0.0.1:2"]).await;
            cluster.shutdown().await;
        });
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_that_a_document_leaves_as_it_is_goes_on_and_another_one_keeps_its_instances() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = cluster_of_one(&folder).await;
        let (proxy, mut publisher) = publisher(&cluster);
        for (name, address) in [("a", "127.0.0.1:1"), ("b", "127.0.0.1:2")] {
            let registration = Registration {
                id: name.into(),
                name: name.into(),
                address: address.into(),
                ttl_ms: 0,
                weight: 1,
                metadata: BTreeMap::new(),
                tags: Vec::new(),
            };
            cluster.propose(Command::Register(registration), TIMEOUT).await.unwrap();
        }
        let mut plans = Vec::new();
        for (version, b) in [(1, "{}"), (2, "{ balance: least_connections }"), (3, "{}")] {
            let content = on_any_port(&format!("services: {{ a: {{}}, b: {b} }}"));
            let document = NewDocument { expected: None, content, by: String::new(), at_ms: 0 };
            cluster.propose(Command::PutDocument(document), TIMEOUT).await.unwrap();
            publisher.publish(Work { staged: true, ..Work::default() }).await;
            assert_eq!(cluster.fate(version, TIMEOUT).await, Fate::Activated);
            publisher.publish(Work { whole: true, ..Work::default() }).await;
            until_endpoints_are(&proxy, &["127.0.0.1:1", "127.0.0.1:2"]).await;
            plans.push(proxy.table().upstreams[0].clone());
        }
        assert!(plans.iter().all(|plan| Arc::ptr_eq(plan, &plans[0])));
        cluster.shutdown().await;
    }

    #[test]
    fn a_refusal_is_about_its_own_version_only() {
        let said = refusal(12, "address in use");
        assert_eq!(refusal_of(12, &said), Some("address in use"));
        assert_eq!(refusal_of(1, &said), None);
        assert_eq!(refusal_of(12, ""), None);
    }
}
