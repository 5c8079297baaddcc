//! The only bridge between the planes: what the cluster agreed on becomes what the proxy runs.
//!
//! Invariants: the table always belongs to one document; what of the current one cannot run here refuses its requests, is
//! reported and tried again, and a document that was replaced never runs again; before a version is served, the disk knows that it is the current one, so
//! that a restart never serves an older one (P7); endpoints have a task of their own, and wait for no document. Neighbours:
//! `Cluster::changes` wakes it, `activation` makes ready what is staged, `endpoints` brings tables and their endpoints to the
//! proxy.

mod activation;
mod changes;
pub mod compile;
mod degraded_config;
mod endpoints;
mod published;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use gogate_cluster::{Changes, Cluster, DryRun, state::Version};
use tokio::task::JoinSet;
use tracing::{error, info, warn};

pub use self::published::Published;
use self::{
    activation::{Ready, check_format},
    changes::{Pending, RETRY, Work, follow, retries},
    degraded_config::{FailedPart, Unfit},
    endpoints::Endpoints,
};
use super::{certificates::Certificates, limits::leases::FirstLeases, sources::dns::Discovery};
use crate::{
    config::{check, document::Document},
    proxy::{Proxy, RoutingTable},
};

/// The same at most: a try that waited for a disk or a busy machine must not keep a repaired file unused for minutes.
const RETRY_MAX: Duration = Duration::from_secs(15);

/// What a container says whose port is published before there is a document.
const NO_DOCUMENT: &str = "\
routes:
  - { name: none, respond: { status: 404, body: \"gogate runs, and has no gateway document yet: gogate config apply FILE\\n\" } }
";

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
        self.said(current.version, refusal(current.version, &degraded_config::listed(&failed)), failed);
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

#[cfg(test)]
mod tests;
