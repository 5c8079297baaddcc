//! The status of the configuration that this node runs. The publisher writes it, and the admin API reads it.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use gogate_cluster::CertificateReport;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::degraded_config::FailedPart;
use crate::{config::document::Document, proxy::Proxy};

/// What this node runs, for `/readyz`, `/metrics` and whoever asks.
#[derive(Debug, Default)]
pub struct Published {
    pub(super) version: AtomicU64,
    pub(super) once: watch::Sender<bool>,
    pub(super) error: Mutex<String>,
    /// What of the current document does not run here.
    pub(super) failed_parts: Mutex<Vec<FailedPart>>,
    pub(super) services: Mutex<Arc<BTreeSet<String>>>,
    pub(super) expirations: AtomicU64,
    /// What was read here last to be proposed, and has not come back to be run.
    proposed: Mutex<Option<(Arc<str>, Document)>>,
}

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
    pub(super) fn certificate(&self, proxy: &Proxy, name: &str) -> CertificateReport {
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
    pub(super) fn proposed(&self, content: &str) -> Option<Document> {
        let mut proposed = self.proposed.lock();
        proposed.take_if(|(known, _)| **known == *content).map(|(_, document)| document)
    }

    /// Instances that expired since this node started.
    #[must_use]
    pub fn expirations(&self) -> u64 {
        self.expirations.load(Ordering::Relaxed)
    }
}
