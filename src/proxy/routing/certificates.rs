//! Loads the certificates of a document and selects one by SNI.
//!
//! Unchanged certificates are reused across documents. A replacement applies from the next handshake and
//! closes no connections. A self-signed placeholder is served only if no other certificate covers the host.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use arc_swap::ArcSwap;
use prometheus::proto::MetricFamily;
use tokio_rustls::rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use crate::{
    config::{
        certificates::ValidatedCertificate,
        document::{Certificate, Document, ListenerTls},
    },
    proxy::{
        policy::refresher::{Refreshable, WatchedFiles},
        routing::managed::{ChallengeResponses, ManagedCertificate},
    },
    telemetry::metrics,
};

/// The certificates of a document, by name.
#[derive(Debug, Default)]
pub(crate) struct Certificates {
    all: BTreeMap<String, (Certificate, CertificateSource)>,
    /// The responses to pending ACME challenges, shared across documents.
    pub(crate) answers: Arc<ArcSwap<ChallengeResponses>>,
    /// Maps a host to the TLS listener to which its plain HTTP requests are redirected.
    redirected: HashMap<String, String>,
    /// Maps a host to the explicitly configured certificates of each listener that serves it.
    others: HashMap<String, Vec<Arc<[CertificateSource]>>>,
}

/// Where a certificate comes from.
#[derive(Debug, Clone)]
pub(crate) enum CertificateSource {
    /// A certificate loaded from files or given inline in the document.
    Given(Arc<WatchedFiles<ValidatedCertificate>>),
    Managed(Arc<ManagedCertificate>),
}

/// Selects among the certificates of one listener by SNI.
#[derive(Debug, PartialEq)]
pub(super) struct CertificateResolver {
    /// The explicitly configured certificates, starting with the default.
    named: Vec<CertificateSource>,
    /// The automatic certificates of route hosts. The key for `*.example.com` is `.example.com`.
    hosts: BTreeMap<String, CertificateSource>,
}

impl Certificates {
    /// Loads the certificates, reusing those that are unchanged from `previous`. An error holds the
    /// certificate's name and the reason.
    pub(super) fn compile(document: &Document, previous: &Self) -> Result<Self, (String, String)> {
        let mut compiled = Self { answers: Arc::clone(&previous.answers), ..Self::default() };
        for (name, certificate) in &document.certificates {
            let source = match previous.all.get(name).filter(|(known, _)| known == certificate) {
                Some((_, source)) => source.clone(),
                None => CertificateSource::open(certificate).map_err(|reason| (name.clone(), reason))?,
            };
            compiled.all.insert(name.clone(), (certificate.clone(), source));
        }
        for (name, listener) in &document.listeners {
            let Some(tls) = &listener.tls else { continue };
            let named: Arc<[CertificateSource]> = compiled.configured_certificates(tls).into();
            for host in tls.hosts() {
                let redirected = compiled.redirected.entry(host_lookup_key(host).to_owned());
                let to = redirected.or_insert_with(|| name.clone());
                if listener.address.port() == 443 {
                    to.clone_from(name);
                }
                compiled.others.entry(host.clone()).or_default().push(Arc::clone(&named));
            }
        }
        Ok(compiled)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&CertificateSource> {
        self.all.get(name).map(|(_, source)| source)
    }

    /// Returns whether the automatic certificate for a route's host is unnecessary, because every listener
    /// has a configured certificate for that host.
    pub(crate) fn is_superseded(&self, name: &str) -> bool {
        let has_other =
            |named: &Arc<[CertificateSource]>| named.iter().any(|source| source.covers_host(name));
        matches!(self.all.get(name), Some((Certificate::Acme { is_of_route: true, .. }, _)))
            && self.others.get(name).is_some_and(|listeners| listeners.iter().all(has_other))
    }

    /// Returns the ACME certificates that the cluster must order and renew.
    pub(crate) fn managed(&self) -> impl Iterator<Item = (&str, &Arc<ManagedCertificate>)> {
        self.needed_certificates().filter_map(|(name, source)| match source {
            CertificateSource::Managed(managed) => Some((name, managed)),
            CertificateSource::Given(_) => None,
        })
    }

    fn needed_certificates(&self) -> impl Iterator<Item = (&str, &CertificateSource)> {
        let all = self.all.iter().map(|(name, (_, source))| (name.as_str(), source));
        all.filter(|(name, _)| !self.is_superseded(name))
    }

    /// Whether requests of some host are redirected to HTTPS.
    pub(crate) fn has_https_redirects(&self) -> bool {
        !self.redirected.is_empty()
    }

    /// Returns the listener that serves `host` with an automatic certificate. `host` must be in lower case.
    pub(crate) fn https_listener_for_host(&self, host: &str) -> Option<&str> {
        // As in route matching, a wildcard matches any number of labels.
        let wildcard = || host.match_indices('.').find_map(|(dot, _)| self.redirected.get(&host[dot..]));
        self.redirected.get(host).or_else(wildcard).map(String::as_str)
    }

    /// Returns the non-fatal problems of the certificates, by name.
    pub(crate) fn warnings(&self) -> BTreeMap<String, String> {
        self.needed_certificates()
            .filter_map(|(name, source)| Some((name.to_owned(), source.warning()?)))
            .collect()
    }

    /// Returns the certificates that the file refresher must watch.
    pub(super) fn refreshables(&self) -> impl Iterator<Item = Arc<dyn Refreshable>> {
        self.all.values().filter_map(|(_, source)| match source {
            CertificateSource::Given(kept) => Some(Arc::clone(kept) as Arc<dyn Refreshable>),
            CertificateSource::Managed(_) => None,
        })
    }

    /// Returns the gauge of seconds until each certificate expires, or `None` if there are no certificates.
    pub(crate) fn expiry_metric_family(&self) -> Option<MetricFamily> {
        let samples = self.needed_certificates().filter_map(|(name, source)| {
            Some((vec![("certificate", name)], source.certified()?.seconds_left() as f64))
        });
        let help = "seconds until a certificate ends";
        let family = metrics::gauge(metrics::CERTIFICATE_NOT_AFTER_SECONDS, help, samples);
        (!family.get_metric().is_empty()).then_some(family)
    }

    pub(super) fn resolver(&self, tls: &ListenerTls) -> CertificateResolver {
        let host = |host: &String| Some((host_lookup_key(host).to_owned(), self.get(host)?.clone()));
        CertificateResolver {
            named: self.configured_certificates(tls),
            hosts: tls.hosts().iter().filter_map(host).collect(),
        }
    }

    fn configured_certificates(&self, tls: &ListenerTls) -> Vec<CertificateSource> {
        tls.certificates.iter().filter_map(|name| self.get(name).cloned()).collect()
    }
}

/// Strips the `*` of a wildcard, so that it can be looked up by a host's suffix without allocating.
fn host_lookup_key(host: &str) -> &str {
    host.trim_start_matches('*')
}

impl CertificateSource {
    fn open(certificate: &Certificate) -> Result<Self, String> {
        match certificate {
            Certificate::Files { cert, key } => {
                let files = vec![cert.clone(), key.clone()];
                WatchedFiles::open_all(files, |texts| ValidatedCertificate::new(&texts[0], &texts[1]))
                    .map(Self::Given)
            }
            Certificate::Inline { cert, key } => {
                let (cert, key) = (cert.clone(), key.0.clone());
                WatchedFiles::open_all(Vec::new(), move |_| ValidatedCertificate::new(&cert, &key))
                    .map(Self::Given)
            }
            Certificate::Acme { acme, .. } => Ok(Self::Managed(Arc::new(ManagedCertificate::new(acme)?))),
        }
    }

    /// Returns the certificate, or `None` if the CA has not issued it yet.
    pub(crate) fn certified(&self) -> Option<Arc<ValidatedCertificate>> {
        match self {
            Self::Given(kept) => Some(Arc::clone(&kept.value())),
            Self::Managed(managed) => managed.issued(),
        }
    }

    /// Returns the error from the latest reload of the certificate's files, if it failed.
    pub(crate) fn problem(&self) -> Option<String> {
        match self {
            Self::Given(kept) => kept.problem().map(|problem| (*problem).clone()),
            Self::Managed(_) => None,
        }
    }

    /// Returns a problem that does not prevent serving the certificate.
    pub(crate) fn warning(&self) -> Option<String> {
        match self {
            Self::Given(kept) => kept.value().warning(),
            Self::Managed(managed) => managed.warning(),
        }
    }

    /// Returns the revision at which the cluster stores this ACME certificate, or 0 if it is not stored in
    /// the cluster.
    pub(crate) fn revision(&self) -> u64 {
        match self {
            Self::Given(_) => 0,
            Self::Managed(managed) => managed.revision(),
        }
    }

    /// Returns whether the certificate covers `host`, or will cover it once issued.
    fn covers_host(&self, host: &str) -> bool {
        match self {
            Self::Given(kept) => kept.value().covers(host),
            Self::Managed(managed) => managed.acme.is_for(host),
        }
    }

    fn certified_key(&self) -> Arc<CertifiedKey> {
        match self {
            Self::Given(kept) => Arc::clone(&kept.value().key),
            Self::Managed(managed) => managed
                .issued()
                .map_or_else(|| Arc::clone(&managed.placeholder), |issued| Arc::clone(&issued.key)),
        }
    }
}

impl PartialEq for CertificateSource {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Given(one), Self::Given(other)) => Arc::ptr_eq(one, other),
            (Self::Managed(one), Self::Managed(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

impl CertificateResolver {
    /// Returns the first certificate that covers `host`, or else the self-signed placeholder of a pending
    /// ACME certificate.
    fn find_for_host(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let wildcard = host.find('.').and_then(|dot| self.hosts.get(&host[dot..]));
        let mut all = self.named.iter().chain(self.hosts.get(host)).chain(wildcard);
        if let Some(certified) =
            all.clone().filter_map(CertificateSource::certified).find(|one| one.covers(host))
        {
            return Some(Arc::clone(&certified.key));
        }
        all.find_map(|source| match source {
            CertificateSource::Managed(managed) if managed.acme.is_for(host) => {
                Some(Arc::clone(&managed.placeholder))
            }
            CertificateSource::Managed(_) | CertificateSource::Given(_) => None,
        })
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = hello.server_name().and_then(|name| self.find_for_host(&name.to_ascii_lowercase()));
        own.or_else(|| {
            self.named.iter().chain(self.hosts.values()).next().map(CertificateSource::certified_key)
        })
    }
}
