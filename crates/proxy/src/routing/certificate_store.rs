//! An index of all certificates that the cluster has obtained, by the names that they cover.
//!
//! Handshakes use it for on-demand hosts, and whenever an ACME entry of the document has no valid certificate
//! of its own.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use gogate_config::certificates::ValidatedCertificate;
use tokio::sync::{mpsc, oneshot};

/// An immutable snapshot that the control plane replaces when a certificate changes.
#[derive(Debug, Default)]
pub struct CertificateStore {
    /// The certificates for each name. The key for `*.example.com` is `.example.com`.
    by_name: HashMap<String, Vec<StoredCertificate>>,
    /// The hosts that are approved for on-demand certificates.
    pub approved_hosts: HashSet<String>,
    /// The queue in which handshakes request on-demand certificates.
    pub requests: Option<mpsc::Sender<OnDemandRequest>>,
}

#[derive(Debug)]
struct StoredCertificate {
    certificate: Arc<ValidatedCertificate>,
    /// Whether the CA is trusted, the start of the validity period, and the revision. The highest rank is
    /// served.
    rank: (bool, i64, u64),
}

/// A handshake that waits for an on-demand certificate.
#[derive(Debug)]
pub struct OnDemandRequest {
    /// The server name that the client requested.
    pub host: String,
    /// The handshake continues when this sender is dropped.
    pub waiter: oneshot::Sender<()>,
}

impl CertificateStore {
    /// Adds a certificate that was stored after `revision`. `is_trusted` is false for a CA that browsers are
    /// known not to trust.
    pub fn insert(&mut self, certificate: &Arc<ValidatedCertificate>, is_trusted: bool, revision: u64) {
        for name in certificate.covered_names() {
            let stored = StoredCertificate {
                certificate: Arc::clone(certificate),
                rank: (is_trusted, certificate.not_before(), revision),
            };
            self.by_name.entry(name.trim_start_matches('*').to_owned()).or_default().push(stored);
        }
    }

    /// Returns an unexpired certificate for `host`, preferring one that is already valid, a trusted CA, and
    /// then the newest.
    pub fn best_for(&self, host: &str, now: i64) -> Option<&Arc<ValidatedCertificate>> {
        let keys = [Some(host), host.find('.').map(|dot| &host[dot..])];
        let candidates = keys.into_iter().filter_map(|key| self.by_name.get(key?)).flatten();
        let unexpired = candidates.filter(|one| one.certificate.not_after() > now);
        unexpired.max_by_key(|one| (one.certificate.is_valid_at(now), one.rank)).map(|one| &one.certificate)
    }

    /// Requests a certificate for `host`, and returns a receiver to wait on. Returns `None` if the queue is
    /// full.
    pub(super) fn request(&self, host: &str) -> Option<oneshot::Receiver<()>> {
        let (waiter, receiver) = oneshot::channel();
        self.requests.as_ref()?.try_send(OnDemandRequest { host: host.to_owned(), waiter }).ok()?;
        Some(receiver)
    }
}
