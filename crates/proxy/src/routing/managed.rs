//! ACME certificates and challenge responses, which the control plane supplies and listeners serve.
//!
//! A self-signed placeholder is served until a certificate is issued. Updates apply from the next handshake
//! or request.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use gogate_config::{certificates::ValidatedCertificate, document::Acme};
use gogate_tls::self_signed;
use tokio_rustls::rustls::{
    ServerConfig,
    sign::{CertifiedKey, SingleCertAndKey},
};

/// The ALPN protocol of the tls-alpn-01 challenge (RFC 8737).
pub(crate) const ACME_TLS_ALPN_PROTOCOL: &str = "acme-tls/1";

/// A certificate that the cluster orders and renews through ACME.
#[derive(Debug)]
pub struct ManagedCertificate {
    /// The ACME settings from the document.
    pub acme: Acme,
    /// Whether the certificate was derived from a route's host rather than declared.
    pub(super) is_of_route: bool,
    pub(super) placeholder: Arc<CertifiedKey>,
    issued: ArcSwapOption<ValidatedCertificate>,
    revision: AtomicU64,
}

/// The responses to pending ACME challenges.
#[derive(Debug, Default)]
pub struct ChallengeResponses {
    /// The responses to ACME http-01 challenges, by token.
    http: HashMap<String, Bytes>,
    /// The TLS configurations for tls-alpn-01, by domain.
    tls: HashMap<String, Arc<ServerConfig>>,
}

impl ManagedCertificate {
    pub(super) fn new(acme: &Acme, is_of_route: bool) -> Result<Self, String> {
        Ok(Self {
            acme: acme.clone(),
            is_of_route,
            placeholder: self_signed::placeholder(&acme.domains)?,
            issued: ArcSwapOption::empty(),
            revision: AtomicU64::new(0),
        })
    }

    /// Returns the issued certificate, or `None` while the self-signed placeholder is served.
    #[must_use]
    pub fn issued(&self) -> Option<Arc<ValidatedCertificate>> {
        self.issued.load_full()
    }

    /// Starts serving an issued ACME certificate. `revision` is its version in the cluster's store.
    pub fn show(&self, issued: Option<Arc<ValidatedCertificate>>, revision: u64) {
        self.issued.store(issued);
        self.revision.store(revision, Ordering::Release);
    }

    /// Returns the revision of the installed certificate.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Returns a warning if the certificate has expired or has not been issued yet.
    pub(super) fn warning(&self) -> Option<String> {
        match self.issued() {
            None => Some("a self-signed certificate is served until the CA has issued one".into()),
            Some(issued) if issued.seconds_left() < 0 => issued.warning(),
            Some(_) => None,
        }
    }
}

impl ChallengeResponses {
    /// Adds the response to the challenge http-01.
    pub fn add_http(&mut self, token: &str, key_authorization: &str) {
        self.http.insert(token.to_owned(), Bytes::copy_from_slice(key_authorization.as_bytes()));
    }

    /// Adds the response to a tls-alpn-01 challenge.
    ///
    /// # Errors
    /// Fails if the challenge certificate cannot be generated.
    pub fn add_tls(&mut self, domain: &str, key_authorization: &str) -> Result<(), String> {
        let proof = SingleCertAndKey::from(self_signed::challenge(domain, key_authorization)?);
        let config = gogate_tls::listener(Arc::new(proof), None, false, &[ACME_TLS_ALPN_PROTOCOL]);
        self.tls.insert(validation_server_name(domain), config.map_err(|(problem, _)| problem)?);
        Ok(())
    }

    pub(crate) fn http01_response(&self, token: &str) -> Option<Bytes> {
        self.http.get(token).cloned()
    }

    pub(crate) fn has_tls_alpn01_challenges(&self) -> bool {
        !self.tls.is_empty()
    }

    pub(crate) fn tls_alpn01_config(&self, domain: &str) -> Option<Arc<ServerConfig>> {
        self.tls.get(domain).cloned()
    }
}

/// Returns the SNI with which a CA validates `domain`. For an IP address, that is its reverse DNS name (RFC
/// 8738, section 6).
fn validation_server_name(domain: &str) -> String {
    match domain.parse() {
        Ok(IpAddr::V4(ip)) => {
            ip.octets().iter().fold("in-addr.arpa".to_owned(), |name, byte| format!("{byte}.{name}"))
        }
        Ok(IpAddr::V6(ip)) => ip
            .octets()
            .iter()
            .fold("ip6.arpa".to_owned(), |name, byte| format!("{:x}.{:x}.{name}", byte & 0xf, byte >> 4)),
        Err(_) => domain.to_owned(),
    }
}
