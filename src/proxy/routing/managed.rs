//! Certificates that the cluster orders by itself, and the answers to a CA's challenges, as listeners use them.
//!
//! Invariants: there is always something to show, self-signed at first; what is replaced applies from the next handshake
//! or request on. Neighbours: `control::certificates` fills them, `listener_tls` chooses among certificates,
//! `exchange::automatic_https` and `downstream::tls` answer challenges.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use tokio_rustls::rustls::{
    ServerConfig,
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::{
    config::{certificates::Certified, document::Acme},
    tls::{self, self_signed},
};

/// What a CA asks for by ALPN when it checks a domain (RFC 8737).
pub(crate) const ACME_TLS: &str = "acme-tls/1";

/// A certificate with `acme`.
#[derive(Debug)]
pub struct Managed {
    /// How it is ordered.
    pub acme: Acme,
    pub(super) placeholder: Arc<CertifiedKey>,
    issued: ArcSwapOption<Certified>,
    revision: AtomicU64,
}

/// What a CA is told that checks a domain.
#[derive(Debug, Default)]
pub struct ChallengeResponses {
    /// Key authorizations by token.
    http: HashMap<String, Bytes>,
    /// By domain.
    tls: HashMap<String, Arc<ServerConfig>>,
}

// === impl Managed ===

impl Managed {
    pub(super) fn new(acme: &Acme) -> Result<Self, String> {
        Ok(Self {
            acme: acme.clone(),
            placeholder: self_signed::placeholder(&acme.domains)?,
            issued: ArcSwapOption::empty(),
            revision: AtomicU64::new(0),
        })
    }

    /// What clients are shown; none: a self-signed certificate.
    #[must_use]
    pub fn issued(&self) -> Option<Arc<Certified>> {
        self.issued.load_full()
    }

    /// Shows what the cluster has at this revision.
    pub fn show(&self, issued: Option<Arc<Certified>>, revision: u64) {
        self.issued.store(issued);
        self.revision.store(revision, Ordering::Release);
    }

    /// Of what it shows.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Why clients refuse what it shows.
    pub(super) fn warning(&self) -> Option<String> {
        match self.issued() {
            None => Some("a self-signed certificate is shown until the CA has issued one".into()),
            Some(issued) if issued.seconds_left() < 0 => issued.warning(),
            Some(_) => None,
        }
    }
}

// === impl ChallengeResponses ===

impl ChallengeResponses {
    /// Adds the response to the challenge http-01.
    pub fn add_http(&mut self, token: &str, key_authorization: &str) {
        self.http.insert(token.to_owned(), Bytes::copy_from_slice(key_authorization.as_bytes()));
    }

    /// Adds the response to the challenge tls-alpn-01.
    ///
    /// # Errors
    /// That no certificate can be made for it.
    pub fn add_tls(&mut self, domain: &str, key_authorization: &str) -> Result<(), String> {
        let proof = SingleCertAndKey::from(self_signed::challenge(domain, key_authorization)?);
        let config = tls::listener(Arc::new(proof), None, false, &[ACME_TLS]);
        self.tls.insert(domain.to_owned(), config.map_err(|(problem, _)| problem)?);
        Ok(())
    }

    pub(crate) fn http(&self, token: &str) -> Option<Bytes> {
        self.http.get(token).cloned()
    }

    pub(crate) fn has_tls(&self) -> bool {
        !self.tls.is_empty()
    }

    pub(crate) fn tls(&self, domain: &str) -> Option<Arc<ServerConfig>> {
        self.tls.get(domain).cloned()
    }
}
