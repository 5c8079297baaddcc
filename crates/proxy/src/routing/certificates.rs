//! Loads the certificates of a document and selects one by SNI.
//!
//! Unchanged certificates are reused across documents. A replacement applies from the next handshake and
//! closes no connections. A self-signed placeholder is served only if no other certificate covers the host.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use arc_swap::ArcSwap;
use gogate_config::{
    certificates::ValidatedCertificate,
    document::{Acme, Certificate, Document, ListenerTls},
};
use gogate_telemetry::{clock::wall_clock_s, metrics};
use prometheus::proto::MetricFamily;
use tokio::sync::oneshot;
use tokio_rustls::rustls::{
    SupportedCipherSuite,
    crypto::aws_lc_rs::ALL_CIPHER_SUITES,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use crate::{
    reloading::refresher::{NamedRefreshable, Refreshable, WatchedFiles},
    routing::{
        certificate_store::CertificateStore,
        managed::{ChallengeResponses, ManagedCertificate},
    },
};

/// How long before the expiry of an operator's own certificate a listener with `acme` orders replacements for
/// its hosts.
const TAKEOVER_SECONDS_MAX: i64 = 3 * 24 * 3600;

/// The certificates of a document, by name.
#[derive(Debug, Default)]
pub struct Certificates {
    all: BTreeMap<String, (Certificate, CertificateSource)>,
    /// The responses to pending ACME challenges, shared across documents.
    pub answers: Arc<ArcSwap<ChallengeResponses>>,
    /// All certificates that the cluster has obtained, shared across documents.
    pub store: Arc<ArcSwap<CertificateStore>>,
    /// The name of a listener with `on_demand`, and the settings that all such listeners share.
    on_demand: Option<(String, Acme)>,
    /// Maps a host to the TLS listener to which its plain HTTP requests are redirected.
    redirected: HashMap<String, String>,
    /// Maps a host to the other certificates that each of its listeners could serve for it.
    others: HashMap<String, Vec<Arc<[CertificateSource]>>>,
}

/// Where a certificate comes from.
#[derive(Debug, Clone)]
pub enum CertificateSource {
    /// A certificate loaded from files or given inline in the document.
    Given(Arc<WatchedFiles<ValidatedCertificate>>),
    Managed(Arc<ManagedCertificate>),
}

/// Selects among the certificates of one listener by SNI.
#[derive(Debug)]
pub(super) struct CertificateResolver {
    /// The explicitly configured certificates, starting with the default.
    named: Vec<CertificateSource>,
    /// The automatic certificates of route hosts. The key for `*.example.com` is `.example.com`.
    hosts: BTreeMap<String, CertificateSource>,
    /// The first ACME certificate with an IP address, because clients that connect to an address send no SNI.
    for_addresses: Option<CertificateSource>,
    store: Arc<ArcSwap<CertificateStore>>,
    is_on_demand: bool,
}

impl Certificates {
    /// Loads the certificates, reusing those that are unchanged from `previous`. An error holds the
    /// certificate's name and the reason.
    pub(super) fn compile(document: &Document, previous: &Self) -> Result<Self, (String, String)> {
        let mut compiled = Self {
            answers: Arc::clone(&previous.answers),
            store: Arc::clone(&previous.store),
            ..Self::default()
        };
        for (name, certificate) in &document.certificates {
            let source = match previous.all.get(name).filter(|(known, _)| known == certificate) {
                Some((_, source)) => source.clone(),
                None => CertificateSource::open(certificate).map_err(|reason| (name.clone(), reason))?,
            };
            compiled.all.insert(name.clone(), (certificate.clone(), source));
        }
        for (name, listener) in &document.listeners {
            let Some(tls) = &listener.tls else { continue };
            let named: Arc<[CertificateSource]> = compiled.configured_certificates(&tls.certificates).into();
            if let Some(acme) = tls.acme.as_ref().filter(|acme| acme.on_demand.is_some())
                && (compiled.on_demand.is_none() || listener.address.port() == 443)
            {
                compiled.on_demand = Some((name.clone(), Acme { domains: Vec::new(), ..acme.clone() }));
            }
            for host in tls.hosts() {
                let redirected = compiled.redirected.entry(host_lookup_key(host).to_owned());
                let to = redirected.or_insert_with(|| name.clone());
                if listener.address.port() == 443 {
                    to.clone_from(name);
                }
                let others = match compiled.wildcard_above(host, tls) {
                    Some(wildcard) => named.iter().chain([wildcard]).cloned().collect(),
                    None => Arc::clone(&named),
                };
                compiled.others.entry(host.clone()).or_default().push(others);
            }
        }
        Ok(compiled)
    }

    pub fn get(&self, name: &str) -> Option<&CertificateSource> {
        self.all.get(name).map(|(_, source)| source)
    }

    /// Returns the certificate of the listener's wildcard route that covers `host`.
    fn wildcard_above(&self, host: &str, tls: &ListenerTls) -> Option<&CertificateSource> {
        let wildcard = format!("*{}", &host[host.find('.')?..]);
        self.get(&wildcard).filter(|_| wildcard != host && tls.hosts().contains(&wildcard))
    }

    /// Returns whether the automatic certificate for a route's host is unnecessary, because every listener
    /// has another certificate for that host. A host that already has a certificate keeps renewing it until
    /// the other certificate is issued.
    pub fn is_superseded(&self, name: &str) -> bool {
        let Some(own) = self.get(name).and_then(CertificateSource::as_managed).filter(|own| own.is_of_route)
        else {
            return false;
        };
        let has_certificate = own.revision() > 0 && own.issued().is_some();
        let replaces = |source: &CertificateSource| match source {
            CertificateSource::Given(kept) => {
                let given = kept.value();
                given.covers(name) && given.seconds_left() > TAKEOVER_SECONDS_MAX.min(given.lifetime() / 10)
            }
            CertificateSource::Managed(other) => {
                other.acme.is_for(name)
                    && (!has_certificate || other.issued().is_some_and(|issued| issued.covers(name)))
            }
        };
        self.others
            .get(name)
            .is_some_and(|listeners| listeners.iter().all(|others| others.iter().any(replaces)))
    }

    /// Returns the ACME certificates of the document that the cluster must order and renew.
    pub fn managed(&self) -> impl Iterator<Item = (&str, &Arc<ManagedCertificate>)> {
        self.managed_or_superseded().filter(|(name, _)| !self.is_superseded(name))
    }

    pub fn managed_or_superseded(&self) -> impl Iterator<Item = (&str, &Arc<ManagedCertificate>)> {
        self.all.iter().filter_map(|(name, (_, source))| Some((name.as_str(), source.as_managed()?)))
    }

    /// Returns the settings for on-demand certificates, without domains.
    pub fn on_demand(&self) -> Option<&Acme> {
        self.on_demand.as_ref().map(|(_, acme)| acme)
    }

    fn needed_certificates(&self) -> impl Iterator<Item = (&str, &CertificateSource)> {
        let all = self.all.iter().map(|(name, (_, source))| (name.as_str(), source));
        all.filter(|(name, _)| !self.is_superseded(name))
    }

    /// Whether requests of some host are redirected to HTTPS.
    pub(crate) fn has_https_redirects(&self) -> bool {
        !self.redirected.is_empty() || self.on_demand.is_some()
    }

    /// Returns the listener that serves `host` with an automatic certificate. `host` must be in lower case.
    pub(crate) fn https_listener_for_host(&self, host: &str) -> Option<&str> {
        // As in route matching, a wildcard matches any number of labels.
        let wildcard = || host.match_indices('.').find_map(|(dot, _)| self.redirected.get(&host[dot..]));
        let on_demand = || {
            self.on_demand
                .as_ref()
                .map(|(listener, _)| listener)
                .filter(|_| self.store.load().approved_hosts.contains(host))
        };
        self.redirected.get(host).or_else(wildcard).or_else(on_demand).map(String::as_str)
    }

    /// Returns the non-fatal problems of the certificates, by name.
    pub fn warnings(&self) -> BTreeMap<String, String> {
        self.needed_certificates()
            .filter_map(|(name, source)| Some((name.to_owned(), source.warning()?)))
            .collect()
    }

    /// Returns the certificates that the file refresher must watch.
    pub(super) fn refreshables(&self) -> impl Iterator<Item = NamedRefreshable> {
        self.all.iter().filter_map(|(name, (_, source))| match source {
            CertificateSource::Given(kept) => {
                Some((format!("certificate {name}"), Arc::clone(kept) as Arc<dyn Refreshable>))
            }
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

    pub(super) fn resolver(&self, names: &[String], acme: Option<&Acme>) -> CertificateResolver {
        let host = |host: &String| Some((host_lookup_key(host).to_owned(), self.get(host)?.clone()));
        let named = self.configured_certificates(names);
        let has_address = |source: &&CertificateSource| {
            source.as_managed().is_some_and(|managed| managed.acme.first_address().is_some())
        };
        CertificateResolver {
            for_addresses: named.iter().find(has_address).cloned(),
            store: Arc::clone(&self.store),
            is_on_demand: acme.is_some_and(|acme| acme.on_demand.is_some()),
            named,
            hosts: acme.iter().flat_map(|acme| &acme.domains).filter_map(host).collect(),
        }
    }

    fn configured_certificates(&self, names: &[String]) -> Vec<CertificateSource> {
        names.iter().filter_map(|name| self.get(name).cloned()).collect()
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
            Certificate::Acme { acme, is_of_route } => {
                Ok(Self::Managed(Arc::new(ManagedCertificate::new(acme, *is_of_route)?)))
            }
        }
    }

    /// Returns the certificate, or `None` if the CA has not issued it yet.
    pub fn certified(&self) -> Option<Arc<ValidatedCertificate>> {
        match self {
            Self::Given(kept) => Some(Arc::clone(&kept.value())),
            Self::Managed(managed) => managed.issued(),
        }
    }

    /// Returns the error from the latest reload of the certificate's files, if it failed.
    pub fn problem(&self) -> Option<String> {
        match self {
            Self::Given(kept) => kept.problem(),
            Self::Managed(_) => None,
        }
    }

    /// Returns a problem that does not prevent serving the certificate.
    pub fn warning(&self) -> Option<String> {
        match self {
            Self::Given(kept) => kept.value().warning(),
            Self::Managed(managed) => managed.warning(),
        }
    }

    /// Returns the revision at which the cluster stores this ACME certificate, or 0 if it is not stored in
    /// the cluster.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Given(_) => 0,
            Self::Managed(managed) => managed.revision(),
        }
    }

    pub fn as_managed(&self) -> Option<&Arc<ManagedCertificate>> {
        match self {
            Self::Given(_) => None,
            Self::Managed(managed) => Some(managed),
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

impl PartialEq for CertificateResolver {
    fn eq(&self, other: &Self) -> bool {
        (&self.named, &self.hosts, self.is_on_demand) == (&other.named, &other.hosts, other.is_on_demand)
            && Arc::ptr_eq(&self.store, &other.store)
    }
}

impl CertificateResolver {
    pub(super) fn is_on_demand(&self) -> bool {
        self.is_on_demand
    }

    /// Requests an on-demand certificate if the listener has no certificate for `host`, and returns a
    /// receiver to wait on.
    pub(super) fn request_if_missing(&self, host: &str) -> Option<oneshot::Receiver<()>> {
        if !self.is_on_demand || self.find_for_host(host, |_| true).is_some() {
            return None;
        }
        self.store.load().request(host)
    }

    /// Returns the first valid certificate of the listener that covers `host`, preferably a usable one, or else the best
    /// stored certificate. If neither exists, returns an invalid certificate or the self-signed placeholder of a
    /// pending ACME certificate.
    fn find_for_host(
        &self,
        host: &str,
        is_usable: impl Fn(&CertifiedKey) -> bool,
    ) -> Option<Arc<CertifiedKey>> {
        let mut automatic =
            [self.hosts.get(host), host.find('.').and_then(|dot| self.hosts.get(&host[dot..]))];
        if automatic[0].and_then(CertificateSource::as_managed).is_some_and(|own| own.is_of_route) {
            // The wildcard takes precedence, because the host's own certificate is no longer renewed.
            automatic.reverse();
        }
        let all = self.named.iter().chain(automatic.into_iter().flatten());
        let mut covering =
            all.clone().filter_map(CertificateSource::certified).filter(|one| one.covers(host));
        let now = wall_clock_s();
        let mut valid = covering.clone().filter(|one| one.is_valid_at(now));
        if let Some(valid) = valid.clone().find(|one| is_usable(&one.key)).or_else(|| valid.next()) {
            return Some(Arc::clone(&valid.key));
        }
        let managed = all.filter_map(CertificateSource::as_managed).find(|managed| managed.acme.is_for(host));
        let store = self.store.load();
        // A listener serves stored certificates only for its own hosts, so that it does not reveal those of
        // other listeners.
        let is_own = managed.is_some() || (self.is_on_demand && store.approved_hosts.contains(host));
        let found = store.best_for(host, now).filter(|_| is_own).cloned().or_else(|| covering.next());
        found
            .map(|one| Arc::clone(&one.key))
            .or_else(|| managed.map(|managed| Arc::clone(&managed.placeholder)))
    }

    /// Returns the listener's first certificate that has not expired, or else its first certificate.
    fn default_source(&self) -> Option<&CertificateSource> {
        let is_current = |source: &&CertificateSource| {
            source.certified().is_none_or(|one| one.not_after() > wall_clock_s())
        };
        let first_host = self.hosts.values().next();
        self.named.iter().chain(first_host).find(is_current).or(self.named.first()).or(first_host)
    }
}

/// Returns whether a client supports the type of a key, so that a host can have both an ECDSA and an RSA certificate.
fn is_usable_by(hello: &ClientHello<'_>, certified: &CertifiedKey) -> bool {
    let suits_key = |suite: &SupportedCipherSuite| {
        suite.usable_for_signature_algorithm(certified.key.algorithm())
            && hello.cipher_suites().contains(&suite.suite())
    };
    certified.key.choose_scheme(hello.signature_schemes()).is_some()
        && ALL_CIPHER_SUITES.iter().any(suits_key)
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = match hello.server_name() {
            Some(name) => self.find_for_host(&name.to_ascii_lowercase(), |key| is_usable_by(&hello, key)),
            None => self.for_addresses.as_ref().map(CertificateSource::certified_key),
        };
        own.or_else(|| self.default_source().map(CertificateSource::certified_key))
    }
}
