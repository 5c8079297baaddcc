//! Reports the expiry of the certificates in the node file. Open connections hide an expiry until a restart isolates the node.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use gogate_config::node::TlsFiles;
use gogate_telemetry::clock::wall_clock_s;
use tracing::warn;

/// The certificate of `peer.tls` or `admin.tls`.
pub(crate) struct NodeCertificate {
    /// The key in the node file.
    pub(crate) key: &'static str,
    files: TlsFiles,
    not_after_s: AtomicI64,
}

impl NodeCertificate {
    pub(crate) fn read(key: &'static str, files: TlsFiles) -> Self {
        let certificate = Self { key, files, not_after_s: AtomicI64::new(0) };
        certificate.reload();
        certificate
    }

    /// Call this after the files have been loaded successfully.
    pub(crate) fn reload(&self) {
        if let Ok(certificate) = gogate_tls::certified(&self.files.cert, &self.files.key) {
            self.not_after_s.store(certificate.not_after(), Relaxed);
            if let Some(problem) = certificate.warning() {
                warn!(key = self.key, "the node's certificate needs attention: {problem}");
            }
        }
    }

    pub(crate) fn seconds_left(&self) -> i64 {
        self.not_after_s.load(Relaxed) - wall_clock_s()
    }
}
