//! The status of the configuration that this node runs. The publisher writes it, and the admin API reads it.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use gogate_cluster::{CertificateReport, state::SharedText};
use gogate_config::document::{Document, generated::GeneratedPart};
use gogate_proxy::{Proxy, Routing};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{
    degraded_config::FailedPart,
    refusals::RecentRefusals,
    rollouts::{outline::OutlineCache, recorder::Recorder},
    running_index::RunningIndex,
};

/// The status of this node's configuration, as reported by `/readyz`, `/metrics` and the admin API.
#[derive(Debug, Default)]
pub struct ActiveConfigStatus {
    pub(super) version: AtomicU64,
    pub(super) once: watch::Sender<bool>,
    /// Counts the responses before and after each activation.
    pub recorder: Arc<Recorder>,
    /// The cached outlines of the stored documents.
    pub outlines: Arc<OutlineCache>,
    /// The index of the running document.
    pub index: RunningIndex,
    /// The reasons why this node has refused recent versions.
    #[doc(hidden)]
    pub refusals: RecentRefusals,
    pub(super) error: Mutex<String>,
    pub(super) failed_parts: Mutex<Vec<FailedPart>>,
    /// Notified after each attempt to load a document into the proxy.
    pub(super) attempted: Notify,
    services: Mutex<ServiceNames>,
    pub(super) expirations: AtomicU64,
    generated: Mutex<(u64, Arc<GeneratedPart>)>,
    /// The running version, and the hosts whose containers lost their routes when it was activated.
    lost_container_hosts: Mutex<(u64, Vec<String>)>,
    /// The last document that this node proposed, cached to avoid parsing it again when it is staged.
    proposed: Mutex<Option<(Arc<str>, Document)>>,
}

/// The services of the running document, which are listed only when they are requested.
#[derive(Debug, Default)]
struct ServiceNames {
    routing: Arc<Routing>,
    names: Option<Arc<BTreeSet<String>>>,
}

impl ActiveConfigStatus {
    /// Returns the document version that this node runs, or 0 if it runs none.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns whether this node has caught up with its cluster, and has then finished its first attempt to load
    /// the stored configuration into the proxy. The result becomes false again if the node discards its state.
    #[must_use]
    pub fn once(&self) -> bool {
        *self.once.borrow()
    }

    /// Waits until [`Self::once`] is true.
    pub async fn first(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.once.subscribe().wait_for(|once| *once).await;
    }

    /// Waits until this node runs `version` or a later one, or reports that it cannot run the active document.
    pub(crate) async fn wait_until_loaded(&self, version: u64) {
        loop {
            let attempted = self.attempted.notified();
            if self.version() >= version || !self.error.lock().is_empty() {
                return;
            }
            attempted.await;
        }
    }

    /// Returns whether the proxy has the cluster's state. `has_read` specifies whether a linearizable read has
    /// succeeded since startup, without which a node that runs no document cannot know that there is none.
    pub fn has_cluster_state(&self, has_read: bool) -> bool {
        self.once() && (self.version() > 0 || has_read)
    }

    /// Returns why this node cannot run the active document, or an empty string if it can.
    #[must_use]
    pub fn error(&self) -> String {
        self.error.lock().clone()
    }

    /// Returns the components of the active document that cannot run on this node.
    #[must_use]
    pub fn failed_parts(&self) -> Vec<FailedPart> {
        self.failed_parts.lock().clone()
    }

    /// The state of a certificate of the current document on this node.
    pub(super) fn certificate(&self, proxy: &Proxy, name: &str) -> CertificateReport {
        let refused = Some(self.error()).filter(|error| !error.is_empty());
        let table = proxy.table();
        let Some(certificate) = table.routing.certificates.get(name) else {
            let problem = refused.unwrap_or_else(|| "this node does not run the current document yet".into());
            return CertificateReport { problem, ..CertificateReport::default() };
        };
        // Read the revision first, so that the certificate is at least as new as the reported revision.
        let (revision, served) = (certificate.revision(), certificate.certified());
        CertificateReport {
            domains: served.as_ref().map(|served| served.domains()).unwrap_or_default(),
            not_after: served.map(|served| served.not_after()),
            problem: certificate.problem().or(refused).or_else(|| certificate.warning()).unwrap_or_default(),
            revision,
        }
    }

    /// Returns the services of the running document.
    #[must_use]
    pub fn services(&self) -> Arc<BTreeSet<String>> {
        let ServiceNames { routing, names } = &mut *self.services.lock();
        Arc::clone(
            names.get_or_insert_with(|| Arc::new(routing.service_names().map(str::to_owned).collect())),
        )
    }

    pub(super) fn set_services(&self, routing: Arc<Routing>) {
        *self.services.lock() = ServiceNames { routing, names: None };
    }

    /// Returns the entries that this node has derived from container labels and added to the running document.
    pub fn generated(&self) -> Arc<GeneratedPart> {
        self.generated_with_revision().1
    }

    /// Like [`Self::generated`], but also returns a number that changes whenever the entries are replaced.
    pub fn generated_with_revision(&self) -> (u64, Arc<GeneratedPart>) {
        self.generated.lock().clone()
    }

    /// Returns the hosts that containers served before `version`, but not with it.
    pub fn lost_container_hosts(&self, version: u64) -> Vec<String> {
        let lost = self.lost_container_hosts.lock();
        if lost.0 == version { lost.1.clone() } else { Vec::new() }
    }

    /// Replaces the generated entries while the document `version` is activated.
    pub(super) fn set_generated_for_version(&self, version: u64, part: Arc<GeneratedPart>) {
        if version != self.version() {
            let before = self.generated();
            let lost = before.hosts().difference(&part.hosts()).map(|host| (*host).to_owned()).collect();
            *self.lost_container_hosts.lock() = (version, lost);
        }
        self.set_generated(part);
    }

    pub(super) fn set_generated(&self, part: Arc<GeneratedPart>) {
        let mut generated = self.generated.lock();
        *generated = (generated.0 + 1, part);
    }

    /// Caches the parsed form of a document that is about to be proposed, so that the publisher need not
    /// parse it again.
    pub fn will_run(&self, content: Arc<str>, document: Document) {
        *self.proposed.lock() = Some((content, document));
    }

    /// Takes the cached document if it was parsed from `text`.
    pub(super) fn take_parsed_document(&self, text: &SharedText) -> Option<Document> {
        let mut proposed = self.proposed.lock();
        proposed
            .take_if(|(cached, _)| cached.len() == text.len() && *cached == text.render())
            .map(|(_, document)| document)
    }

    /// Returns the number of instances that have expired since this node started.
    #[must_use]
    pub fn expirations(&self) -> u64 {
        self.expirations.load(Ordering::Relaxed)
    }
}
